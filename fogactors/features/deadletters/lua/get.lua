-- Returns an entry, its offset and its update. Each is nil if it is missing.

--- @include deadletters/_index
--- @args id

return {redis.call('HGET', ENTRIES, id), redis.call('ZSCORE', ORDER, id), redis.call('HGET', UPDATES, id)}
