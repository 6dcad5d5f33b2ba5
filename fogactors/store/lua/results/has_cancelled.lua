-- Returns 1 if any of the tasks is cancelled.

--- @keys cancelled
--- @args members:list

for _, member in ipairs(members) do
  if type(redis.pcall('ZSCORE', cancelled, member)) == 'string' then return 1 end
end
return 0
