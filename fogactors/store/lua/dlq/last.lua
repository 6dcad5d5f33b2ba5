-- Returns the offset and the checksum of the last indexed record.

--- @include dlq/_index

return redis.call('GET', LAST)
