-- Returns the offset up to which the stream has been indexed, or nil.

--- @include deadletters/_index

return position()
