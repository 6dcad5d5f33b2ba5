-- Stores each result whose task has none. Returns the positions of the other results, which need `record`, and the
-- position and the reply of each follow-up that has run.
--
-- `attempt_keys` has the keys of an attempt and of its starts for each registered attempt. `notifications` has a
-- channel and then its payload for each channel. The bodies share one argument, because redis-py is slow per argument.
-- Each ends with a NUL byte, which JSON escapes. If any result has a submission, `claim_keys` has each result's attempt
-- key, and `marks` has each result's submission. Each item of `requests` is the position of a result, the name of a
-- follow-up and its argument, separated by spaces.

--- @include results/_recording
--- @include results/_submissions
--- @import fogactors.store.results: RESULT_PREFIX
--- @keys result_keys:list, attempt_keys:list, claim_keys:list
--- @args ttl_ms, bodies, notifications:list, chunks:list, marks:list, requests:list

local refused = refusal(true)
if refused then return refused end

local count, others, holds, keys, bytes = #result_keys, {}, {}, {}, 0
local function id_of(i) return string.sub(result_keys[i], #RESULT_PREFIX + 1) end
for i = 1, count do holds[i] = hold_key(id_of(i)) end
local has_holds = #holds > 0 and redis.call('EXISTS', unpack(holds)) > 0
local find, sub, stop, is_stored = string.find, string.sub, 0, {}
for i = 1, count do
  local start = stop + 1
  stop = find(bodies, '\0', start, true)
  local body = sub(bodies, start, stop - 1)
  local set = not hooks.flow_must_wait(id_of(i), body) and redis.pcall('SET', result_keys[i], body, 'NX', 'PX', ttl_ms)
  if set and set.ok then
    if marks[i] then finish_claim(claim_keys[i], marks[i]) end
    if has_holds and redis.call('EXISTS', holds[i]) == 1 then
      retain(id_of(i), {result_keys[i]}, #body, ttl_ms)
      wake_holders(id_of(i))
    else
      keys[#keys + 1], bytes = result_keys[i], bytes + #body
    end
    -- A corrupt flow must not affect the other results. `record` reports its error.
    is_stored[i] = pcall(hooks.flow_on_recorded, result_keys[i], body)
    hooks.payloads_on_recorded(id_of(i), body)
  end
  if not is_stored[i] then others[#others + 1] = i end
end
for i = 1, #attempt_keys, 2 do
  if redis.call('PEXPIRE', attempt_keys[i], ttl_ms) == 1 then keys[#keys + 1] = attempt_keys[i] end
  redis.call('UNLINK', attempt_keys[i + 1])
end
if #keys > 0 then index_results(keys, bytes, ttl_ms) end
add_finished(chunks)
if #others < count then
  for i = 1, #notifications, 2 do redis.call('PUBLISH', notifications[i], notifications[i + 1]) end
end

local replies, has_run = {}, {}
for i, request in ipairs(requests) do
  local position, call, name, argument = string.match(request, '^(%d+) ((%S+) (.*))$')
  if is_stored[tonumber(position)] and not has_run[call] then
    local has_succeeded, reply = pcall(follow_ups[name], argument)
    has_run[call], replies[#replies + 1] = true, {i, has_succeeded and reply or false}
  end
end
return {others, replies}
