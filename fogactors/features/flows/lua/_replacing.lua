-- The common part of the scripts that replace a step with the flow that it returned.

--- @include flows/_flow
--- @import fogactors.features.flows.model: END
--- @args step, step_generation:number, token

if is_replaced(flow, step) then return 'replaced' end
if not has(flow, 'task:' .. step) or has(flow, 'result:' .. step) then return 'obsolete' end
if step_generation < number_at(flow, 'generation:' .. step) then return 'obsolete' end
if has(flow, END) and not is_resumable(flow, id) then return 'obsolete' end
if measure().is_full or has(flow, 'lease') then return 'wait' end -- The submitter is still choosing node numbers.
revive(flow, id)
