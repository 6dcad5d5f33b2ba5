-- Returns 1 if a timer or wakeup is more than `late_s` overdue, and no worker is busy.

--- @include actors/_inspection
--- @args service, late_s:number

local limit = string.format('%.0f', (call('TIME')[1] - late_s) * 1000)
for _, key in ipairs({'timers:', 'wakeups:'}) do
  if call('ZCOUNT', P .. key .. service, '-inf', limit) > 0 then return has_busy_worker(service) and 0 or 1 end
end
return 0
