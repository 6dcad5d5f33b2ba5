-- Makes a finished flow expire in `ttl_ms`, or in `failed_ttl_ms` if that is later and the flow can be resumed.
-- `generation` is the generation that has finished, or nil for a corrupt flow.

--- @include flows/_flow
--- @import fogactors.features.flows.model: END
--- @args ttl_ms:number, generation:number, failed_ttl_ms:number

if generation and not has(flow, END) then return end
if generation and (generation < number_at(flow, 'generation:0') or redis.call('EXISTS', handlers) == 1) then return end
local is_kept = generation and is_resumable(flow, id)
if redis.call('ZREM', DUE, id) == 0 then return end
local bytes = tonumber(redis.pcall('HGET', flow, 'bytes')) or 0
set_size('flows', flow, 0)
if is_kept then
  -- Index only the growth. A late result does not change the expiry time, so the earlier index entries stay valid.
  local now, indexed = now_ms(), number_at(flow, 'indexed')
  local expires = tonumber(redis.call('HGET', flow, 'expires')) or now + math.max(ttl_ms, failed_ttl_ms)
  local ttl = math.max(1, expires - now)
  redis.call('HSET', flow, 'kept', 1, 'indexed', math.max(bytes, indexed), 'expires', now + ttl)
  index_results(keys_of_flow(flow), math.max(0, bytes - indexed), ttl)
  for _, key in ipairs(keys_of_flow(flow)) do redis.call('PEXPIRE', key, ttl) end
  return
end
redis.call('UNLINK', flow .. ':open', flow .. ':pending', ready, handlers)
redis.call('ZREMRANGEBYSCORE', taken, '-inf', '(inf')
retain(id, {flow, redis.call('EXISTS', taken) == 1 and taken or nil}, bytes, ttl_ms)
