-- The hook that releases the key of a unique task when its result is stored.

--- @include limits/unique/_locks

hooks.unique_on_recorded = unique_on_recorded
