-- Returns the subject and the body of each report, and the actor classes whose states may have been lost.

--- @import fogactors.store.damage: ALL_CLASSES, CLASSES, REPORTS

local reports, classes = redis.pcall('HGETALL', REPORTS), redis.pcall('SMEMBERS', CLASSES)
local rows = {}
for i = 1, #reports, 2 do rows[#rows + 1] = {reports[i], reports[i + 1]} end
table.sort(rows, function(a, b) return a[1] < b[1] end)
if classes.err then classes = {ALL_CLASSES} end
table.sort(classes)
return {rows, classes}
