-- The feature hooks that run when a result is stored. See `store/lua/results/_hooks.lua`.

--- @include flows/_hooks
--- @include limits/unique/_hooks
--- @include steps/_hooks
--- @include payloads/_hooks
--- @include actors/_hooks
