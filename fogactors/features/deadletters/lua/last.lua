-- Returns the offset and the checksum of the last indexed record.

--- @include deadletters/_index

return redis.call('GET', LAST)
