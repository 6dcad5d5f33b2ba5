-- The common part of the scripts for one unique task.

--- @include limits/unique/_locks
--- @keys window, lock
--- @args key, id

local task = select(3, unique_keys(key, id))

local function result_of(task_id) return redis.pcall('GET', 'fog:result:' .. task_id) end

local function take(state, generation, deadline, lock_ttl, window_ttl)
  rewrite({lock, task}, {state .. id, generation .. ' ' .. deadline .. ' ' .. key}, lock_ttl)
  if window_ttl > 0 and not holder_of(window) then rewrite({window}, {state .. id}, window_ttl) end
end

local function confirm_window()
  if redis.pcall('GET', window) == 'p:' .. id then redis.call('SET', window, 'c:' .. id, 'KEEPTTL') end
end
