-- Counts a flow's steps that are in fair queues, which do not count toward `UNFINISHED_WINDOWS`. Ignores other tasks.
local function count_stored_step(task_id, change)
  local id = string.match(task_id, '^(.+%.flow)%.%d+$')
  if id and redis.call('EXISTS', 'fog:flow:' .. id) == 1 then
    redis.pcall('HINCRBY', 'fog:flow:' .. id, 'stored', change)
  end
end
