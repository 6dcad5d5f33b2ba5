-- Replaces the message of a step that failed in this generation.

--- @include flows/_flow
--- @import fogactors.features.flows.model: END
--- @args step, failed_generation:number, message

local old = redis.call('HGET', flow, 'task:' .. step)
if not old or number_at(flow, 'generation:' .. step) > failed_generation then return end
if has(flow, END) and not is_resumable(flow, id) then return end
if measure().is_full then return out_of_memory() end
revive(flow, id)
grow(flow, #message - #old)
redis.call('HSET', flow, 'task:' .. step, message)
