-- Stores a worker's rules, unless a worker that started later has announced other rules. `rules` has the name,
-- `at_once` and the interval of each task. Returns the number of tasks that have a limit or a backlog.

--- @include limits/_list
--- @import fogactors.features.limits.store: NAMES
--- @args channel, owner, uptime:number, ttl:number, rules:list

checked('ZREMRANGEBYSCORE', NAMES, '-inf', now)
local since, count = now - uptime, 0
for i = 1, #rules, 3 do
  local name, at_once, interval = rules[i], tonumber(rules[i + 1]), tonumber(rules[i + 2])
  select_limit(name)
  if at_once > 0 or interval > 0 or checked('ZRANGE', tickets, now, '+inf', 'BYSCORE', 'LIMIT', 0, 1)[1] then
    count = count + 1
    local old = checked('HMGET', rule, 'owner', 'since', 'until', 'at_once', 'interval')
    if old[1] == owner or since >= (tonumber(old[2]) or 0) or now >= (tonumber(old[3]) or 0) then
      checked('HSET', rule, 'owner', owner, 'since', since, 'until', now + ttl, 'at_once', at_once,
        'interval', interval)
      redis.call('PEXPIRE', rule, KEEP_LIST * 1000)
      if old[4] and (tonumber(old[4]) ~= at_once or tonumber(old[5]) ~= interval) then
        checked('HSET', rule, 'changed', now)
        redis.call('PUBLISH', channel, '{"subject":' .. quoted(name) .. '}')
      end
    end
  end
end
return count
