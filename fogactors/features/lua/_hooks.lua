-- The features that take part in storing a result. See `store/lua/results/_hooks.lua`.

--- @include flows/_hooks
--- @include limits/unique/_hooks
