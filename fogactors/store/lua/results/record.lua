-- Stores a result unless the task already has one. Returns 1 if it was recorded, 0 if it is a duplicate, or a negative
-- number if it must wait or be copied first.
--
-- The attempt record expires with the result. If it were kept for longer, a resubmission of the same task would be
-- treated as a duplicate.

--- @include results/_recording
--- @include results/_submissions
--- @import fogactors.store.pending: REVIEW_S
--- @import fogactors.store.results: CANCELLED, FLOW_MUST_WAIT
--- @keys result_key, attempt_key, starts_key
--- @args body, generation:number, ttl_ms, notification, task_id, can_wait:boolean, is_provisional:boolean
--- @args mark, is_discarded:boolean, chunks:list

-- A cancellation no longer waits for a task whose message has been discarded. It stays a while for any duplicates.
local function release_cancellation()
  local member = generation .. ':' .. task_id
  if is_discarded and type(redis.pcall('ZSCORE', CANCELLED, member)) == 'string' then
    redis.call('ZADD', CANCELLED, 'LT', now_ms() + REVIEW_S * 1000, member)
  end
end

local known = redis.pcall('GET', result_key)
if type(known) == 'string' then -- Anything that is not a result is replaced.
  local readable, old = pcall(cjson.decode, known)
  local old_generation = readable and type(old) == 'table' and (tonumber(old['generation']) or 0)
  -- A task that was published twice may have been mistaken for a duplicate, so its outcome replaces the redirect.
  local is_redirect = old_generation and old['code'] == 'duplicate'
  if known == body or (old_generation and old_generation >= generation and not is_redirect) then
    -- The client that cancelled the task may not have known its `result_ttl`.
    local is_same = is_discarded and old_generation == generation and old['state'] == 'cancelled'
    if is_same and not old['result_ttl'] and string.find(body, '"result_ttl":', 1, true) then
      retain(task_id, {result_key}, #known, ttl_ms)
    end
    release_cancellation()
    local rest = redis.call('PTTL', result_key)
    if rest > 0 then redis.call('PEXPIRE', attempt_key, math.min(rest, ttl_ms)) end
    add_finished(chunks)
    finish_claim(attempt_key, mark)
    -- Redis has no rollback, and an earlier call may have failed after its SET.
    hooks.flow_on_recorded(result_key, known)
    hooks.unique_on_recorded(task_id, known)
    hooks.payloads_on_recorded(task_id, known)
    return known == body and 1 or 0
  end
end
if hooks.is_open_flow(task_id) then
  if hooks.is_resumed_since(task_id, generation) then return 0 end
  ignore_memory_limit() -- Finishing a flow frees its memory.
elseif can_wait and hooks.flow_must_wait(task_id, body) then
  return FLOW_MUST_WAIT
else
  local refused = refusal(can_wait)
  if refused then return refused end
end
add_finished(chunks)
redis.call('SET', result_key, body, 'PX', ttl_ms)
redis.call('UNLINK', starts_key)
release_cancellation()
finish_claim(attempt_key, mark)
if not is_provisional then retain(task_id, keys_of(result_key, attempt_key), #body, ttl_ms) end
hooks.flow_on_recorded(result_key, body)
hooks.unique_on_recorded(task_id, body)
hooks.payloads_on_recorded(task_id, body)
wake_holders(task_id)
announce(notification)
return 1
