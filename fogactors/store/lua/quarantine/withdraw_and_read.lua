-- Deletes a worker's own records. Returns the positions of the tasks that another worker vouches for.

--- @keys tasks:list
--- @args worker

local others = {}
for i, key in ipairs(tasks) do
  local voucher = redis.call('GET', key)
  if voucher == worker then redis.call('DEL', key) elseif voucher then others[#others + 1] = i end
end
return others
