-- The feature hook that runs when a task enters or leaves a fair queue. See `fogactors.features.limits`.

--- @include flows/_stored_steps

local on_stored = count_stored_step
