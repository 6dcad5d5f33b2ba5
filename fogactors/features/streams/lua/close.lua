-- Closes an open stream, unless it belongs to a replay of the task.

--- @include streams/_closing
--- @keys stream
--- @args generation:number, result_ttl_ms:number

local head = checked('HMGET', stream, 'generation', 'state', '')
if head[2] == '' and (integer(head[1]) or 0) <= generation then
  close_stream(stream, 'closed', integer(head[3]) or 0, result_ttl_ms)
end
