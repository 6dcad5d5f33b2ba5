-- Returns the offset up to which the stream has been indexed, or nil.

--- @include dlq/_index

return position()
