-- Returns 0 if a flow was not erased, 1 if it was erased, and 2 if it was both erased and cancelled. `has_step` is true
-- if the ID comes from a step's message.

--- @include loss/_check
--- @import fogactors.store.loss: EVENTS, SURVIVORS
--- @import fogactors.store.results: CANCELLED, RESULT_PREFIX
--- @args flow_id, flow_mark:number, has_step:boolean

local function is_lost()
  for _, event in ipairs(redis.call('ZRANGE', EVENTS, 0, -1)) do
    -- The period includes its start, because a flow is stored shortly after its mark.
    local since, upto = string.match(event, '^(%d+) (%d+)')
    if since and tonumber(since) <= flow_mark and flow_mark < tonumber(upto) then return true end
  end
  -- This store cannot have issued a mark that is in the future.
  local is_forgotten = gap_around(flow_mark) or score(MARKS, -1) < flow_mark and flow_mark < now
  if is_forgotten and has_step then lose(flow_mark) end
  return is_forgotten
end

-- The result is checked last, so that a step reveals the loss even if a handle has already failed the flow.
if redis.call('EXISTS', 'fog:flow:' .. flow_id) == 1 or redis.call('SISMEMBER', SURVIVORS, flow_id) == 1
  or not is_lost() or redis.call('PTTL', RESULT_PREFIX .. flow_id) ~= -2 then return reply(0) end
return reply(type(redis.pcall('ZSCORE', CANCELLED, '0:' .. flow_id)) == 'string' and 2 or 1)
