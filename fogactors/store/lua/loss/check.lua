-- Checks for data loss without writing a mark.

--- @include loss/_check

return reply(0)
