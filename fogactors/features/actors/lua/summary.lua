-- Returns the counts of each actor type, and up to `max_listed` problems.

--- @include actors/_inspection
--- @import fogactors.features.actors.inspection: MAX_PROBLEMS
--- @import fogactors.features.actors.store: BLOCKED, OUTBOX
--- @args max_listed:number

local rows, services, listed = {}, {}, {}
for _, name in ipairs(call('SMEMBERS', P .. 'types')) do
  local function size(command, kind) return tonumber(redis.pcall(command, P .. kind .. name)) or 0 end
  local ready = size('LLEN', 'ready:') + size('LLEN', 'suspects:') + size('LLEN', 'outboxes:')
  rows[name] = {name, size('HLEN', 'state:'), ready, 0, 0, 0}
  services[string.match(name, '^[^/]*')] = true
end
for service in pairs(services) do
  for address, problem in pairs(scan(P .. 'problems:' .. service, MAX_PROBLEMS)) do
    local column = string.find(problem, BLOCKED, 1, true) and 4 or 5
    local name, key = string.match(address, '^([^/]*/[^/]*)/(.*)$')
    local row = rows[name or '']
    if row then
      row[column], listed[column .. address] = row[column] + 1, problem
      if column == 4 and string.sub(key, 1, #OUTBOX) == OUTBOX then
        row[6] = row[6] + 1
        -- A type's outboxes usually have the same error, and must not displace the errors of its actors.
        if row[6] > 1 then listed[column .. address], listed['6' .. address] = nil, problem end
      end
    end
  end
end
local types, problems = {}, {}
for i, name in ipairs(sorted_keys(rows)) do types[i] = rows[name] end
for i, key in ipairs(sorted_keys(listed)) do
  if i > max_listed then break end
  problems[i] = {string.sub(key, 2), listed[key]}
end
return {types, problems}
