-- Returns the store's time in milliseconds.

--- @include budget/_core

return now_ms()
