-- Deletes the position, so that the stream is read again from its start.

--- @include deadletters/_index

redis.call('DEL', POSITION, LAST)
