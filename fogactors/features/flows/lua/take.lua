-- Takes the steps and error handlers that are ready to publish. See `take_work`.

--- @include flows/_taking
--- @keys flow
--- @args id, window_size:number, lease_ms:number, turn_queue, turn_steps:number

return take_work(flow, id, window_size, lease_ms, turn_queue, turn_steps)
