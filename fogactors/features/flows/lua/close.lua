-- Makes a finished flow expire in `ttl_ms`, or in `failed_ttl_ms` if that is later and the flow can be resumed. If
-- `waits_for_dead_letters` is set, such a flow is kept until the dead letters of its steps have been handled.
-- `generation` is the generation that has finished, or nil for a corrupt flow. Returns nothing, unless the flow stays
-- open because it has handlers to publish.

--- @include flows/_flow
--- @include flows/_failed
--- @import fogactors.features.flows.model: END
--- @args ttl_ms:number, generation:number, failed_ttl_ms:number, waits_for_dead_letters:boolean

if generation and not has(flow, END) then return end
if generation and generation < number_at(flow, 'generation:0') then return end
if generation and redis.call('EXISTS', handlers) == 1 then return 'has handlers' end
local is_kept = generation and is_resumable(flow, id)
if redis.call('ZREM', DUE, id) == 0 then return end
local bytes = tonumber(redis.pcall('HGET', flow, 'bytes')) or 0
set_size('flows', flow, 0)
if is_kept then
  redis.call('HSET', flow, 'kept', 1)
  redis.call('HSETNX', flow, 'expires', now_ms() + math.max(ttl_ms, failed_ttl_ms))
  if waits_for_dead_letters and #failed_steps(flow, id) > 0 then return protect(flow) end
  return make_evictable(flow)
end
redis.call('UNLINK', flow .. ':open', flow .. ':pending', ready, handlers)
redis.call('ZREMRANGEBYSCORE', taken, '-inf', '(inf')
retain(id, {flow, redis.call('EXISTS', taken) == 1 and taken or nil}, bytes, ttl_ms)
