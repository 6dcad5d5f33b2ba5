-- Resumes a failed flow, and returns a `Resumption`. `step` is a replayed step, or 0, and `wanted` is its new
-- generation.

--- @include flows/_flow
--- @import fogactors.features.flows.model: END
--- @import fogactors.features.flows.store: RESUMED, RESUMED_TTL_MS
--- @args step:number, wanted:number

if not has(flow, 'head') then return 'gone' end
local is_running = not has(flow, END)
if step > 0 and number_at(flow, 'generation:' .. step) >= wanted then return 'unchanged' end
if not is_running and not has_failed(flow) then return 'not needed' end
local is_abandoned = (tonumber(redis.call('HGET', flow, 'lease')) or math.huge) <= now_ms()
local is_intact = is_running and redis.call('ZSCORE', DUE, id) or is_resumable(flow, id)
if is_abandoned or not is_intact then return 'incomplete' end
if step > 0 and not has(flow, 'task:' .. step) then return 'not needed' end
if step == 0 and is_running then return 'unchanged' end
local rejected = has(flow, 'kept') and rejection('flows') or measure().is_full and out_of_memory()
if rejected then return rejected end
revive(flow, id)
for i = 1, number_at(flow, 'halted') do
  local number = number_at(flow, 'halted:' .. i)
  local state, generation = state_of(redis.call('HGET', flow, 'result:' .. number))
  generation = math.max(generation, number_at(flow, 'generation:' .. number))
  if state ~= 'cancelled' and state ~= 'succeeded' then
    redis.call('ZADD', RESUMED, now_ms(), generation .. ':' .. id .. '.' .. number)
    redis.call('PEXPIRE', RESUMED, RESUMED_TTL_MS)
  end
  -- After a restore, the step may have finished in a later generation, which executors would discard as a duplicate.
  local latest = redis.pcall('GET', 'fog:result:' .. id .. '.' .. number)
  if type(latest) == 'string' then generation = math.max(generation, (select(2, state_of(latest)))) end
  restart(flow, number, generation + 1)
  redis.call('HDEL', flow, 'halted:' .. i)
end
-- A dead letter is published before the result is recorded, so the replayed step may not have been halted yet.
if step > 0 and number_at(flow, 'generation:' .. step) < wanted then restart(flow, step, wanted) end
redis.call('ZADD', DUE, 'LT', now_ms(), id)
if is_running then return 'unchanged' end
redis.call('HDEL', flow, END, 'result:0', 'halted', 'indexed', 'expires')
redis.call('HINCRBY', flow, 'generation:0', 1)
redis.call('PEXPIRE', 'fog:result:' .. id, 0)
if has(flow, 'last') then fill(flow, END, number_at(flow, 'last')) end
return 'resumed'
