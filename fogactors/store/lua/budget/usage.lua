-- Returns the used, maximum and available memory, the age of evicted results (0 for none), whether results had to wait,
-- whether a hold was rejected, whether the results of flows had to wait, the size of the history and of each kind, and
-- the share of each kind of live data.

--- @include budget/_core
--- @include budget/_dead_letters
--- @import fogactors.store.budget: HEADROOM

measure()
local dead_letters = count_dead_letters()
budget.spare, budget.dead_letters = budget.spare + budget.dead_letters - dead_letters, dead_letters
local now, last = now_ms(), redis.call('HMGET', USAGE, 'evicted_at', 'waited_at', 'unheld_at', 'flow_waited_at')
local ages = redis.call('HMGET', USAGE, 'evicted_age', 'earlier_age')
local is_short = budget.free < 2 * HEADROOM * budget.available -- The limit may have been raised in the meantime.
local function is_recent(time) return now - (integer(time) or -60000) < 60000 end
local age = is_short and is_recent(last[1]) and math.min(integer(ages[1]) or 0, integer(ages[2]) or math.huge) or 0
local has_waited, has_unheld = is_short and is_recent(last[2]) and 1 or 0, is_recent(last[3]) and 1 or 0
local flow_waited = is_recent(last[4]) and 1 or 0
local reply = {budget.used, budget.limit, budget.available, age, has_waited, has_unheld, flow_waited, budget.history}
for _, kind in ipairs(KINDS) do reply[#reply + 1] = budget[kind] end
for i = 2, #KINDS do reply[#reply + 1] = share_of(KINDS[i]) end
return reply
