-- The common part of the scripts that change one holder's list of held results.

--- @include holds/_retain
--- @keys held_list
--- @args holder, ttl_ms:number

-- Applies `retain` to a task's result and, for a finished flow, to the flow, unless it is kept for resuming.
local function retain_existing(id, ttl_of)
  local key, flow = 'fog:result:' .. id, 'fog:flow:' .. id
  local body = redis.pcall('GET', key)
  if type(body) ~= 'string' then return end
  retain(id, {key}, #body, ttl_of(key, body))
  if redis.call('PTTL', flow) > 0 and redis.pcall('HEXISTS', flow, 'kept') ~= 1 then
    retain(id, {flow}, tonumber(redis.pcall('HGET', flow, 'bytes')) or 0, ttl_of(key, body))
  end
end
