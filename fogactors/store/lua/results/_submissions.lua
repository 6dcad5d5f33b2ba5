-- Shared code for recording tasks that have a submission. See `fogactors.tasks.executor.submissions`.

--- @import fogactors.store.results: FINISHED_HOPS

-- Marks a submission's attempt as finished, because another submission may later replace the stored result.
local function finish_claim(key, submission)
  local claim = submission ~= '' and redis.pcall('GET', key)
  local attempt, known = string.match(type(claim) == 'string' and claim or '', '^(%d+) %d+ (.*)$')
  if known == submission then redis.pcall('SET', key, attempt .. ' ' .. FINISHED_HOPS .. ' ' .. known, 'KEEPTTL') end
end
