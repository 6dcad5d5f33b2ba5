"""Storage for flow state.

`model` defines the data types, and `operations` runs the scripts in `store/lua/flows`. The state transitions are in
`_advancing.lua`, and `take.lua` selects the steps to publish next.

**Nodes and slots.** A flow is stored as numbered nodes. Steps are numbered upward from 1, and gathers and error
handlers downward from -1. A node may fill a *slot*, which is the position of one member in the results of a gather.
Filling the special slot `END` finishes the flow. Each slot is filled only once.

    chain(a, gather([b, c], into=d))      node        1: a   2: b   3: c   -1: gather   4: d
                                          after       START  1      1                   -1
                                          slot               -1:0   -1:1                END
                                          skip_slot   END

There is no method for finishing a step. Instead, `Store.record`, `record_new` and `cancel` recognize a step by its ID
and advance the flow in the same atomic operation that stores the result, regardless of which process records it:

- A successful step fills its slot, and the nodes that wait for it become ready. A step that raised `Skip` fills its
  `skip_slot` instead, so the rest of its chain never becomes ready. Any other outcome fills the step's `error_slot`.
- A gather succeeds when its set of open slots is empty. A set is used because a counter would count a redelivered step
  twice. An empty gather has no members that could wait for the previous node, so it waits for that node itself.
- A result recorded under the ID of the flow itself, such as a cancellation, fills `END`. A step whose result has the
  code `flow_cancelled` also fills `END`. This is needed because only the executors, and not the store, learn of a
  cancellation during a store outage.

Ready steps form a transactional outbox: a client calls `take`, publishes the steps, and calls `confirm`. The flow keeps
a copy of each result, and its keys do not expire until `close` is called, so a flow can outlive the result TTL.

`take` returns only the steps that fit in the window of their queue (see `fogactors.store.windows`). To find them, it
sorts `ready` into ranges of scores: new entries, then one range for each queue, and then the steps that `defer` has
returned to the store. Within the range of a queue, the flow's tasks alternate, so that no task blocks the others.

**Returned flows.** The nodes that a step returns join the same flow under new numbers, and the last of them takes over
the step's slot. A step that has no slot acts as a gather with the single slot `<step>:0` instead. The nodes are first
*staged* in batches, and wait for a *gate*, which is a number that has no node. The last batch opens the gate and
finishes the step. If another run of the step starts staging or records a result before then, they are discarded.

**Error handlers.** Each step refers to its innermost handler, and each handler refers to the handler that encloses it.
A failure adds these handlers to a second outbox, once per generation of the flow. The flow is not closed until that
outbox is empty.

**Resuming.** A failed flow continues to accept the results of its running steps, but `take` returns no more steps.
A step that fails the flow, or is cancelled because of the failure, is *halted*: it keeps its message, and is added to a
list. `resume` empties `END`, and makes the halted steps ready in their next generation. Results from earlier
generations are ignored from then on.

**Memory.** A flow fails if its own size exceeds half of the flow memory (see `fogactors.store.budget`). If flows
together have used up their share, a result that would enlarge a flow waits in the broker instead. Partially finished
flows could then deadlock, so the flow that crossed the limit becomes the *lead flow*, and may keep growing until it is
closed. The lead flow may stall, so the last part of the share is reserved for flows that are smaller than the average.
A closed flow counts as a result, and can be evicted.

| Key | Type | Content |
|---|---|---|
| `fog:flow:<id>` | hash | The fields in the next table |
| `fog:flow:<id>:open` | sorted set | Open slots, scored by gather |
| `fog:flow:<id>:pending` | sorted set | Pending nodes, scored by the node that they are waiting for |
| `fog:flow:<id>:ready` | sorted set | Ready steps, scored as described above |
| `fog:flow:<id>:taken` | sorted set | Taken steps, scored by lease expiry time, or infinity once confirmed |
| `fog:flow:<id>:handlers` | sorted set | Handler runs to publish, scored by lease expiry time |
| `fog:flow:due` | sorted set | Flows that are not closed, scored by the time at which `take` may have work |
| `fog:flow:resumed` | sorted set | `<generation>:<step id>` for dead letters to mark as replayed, scored by time |
| `fog:budget:lead` | string | The ID of the lead flow, which only executors and the reaper may read |

| Field | Content |
|---|---|
| `head`, `lease` | The `FlowHead`, and the deadline for the next batch while the flow is being submitted |
| `steps`, `gathers` | The highest and the lowest node number in use |
| `ended`, `unused` | The number of steps that have a result, and of step numbers that were discarded |
| `bytes` | The size of the flow |
| `indexed`, `expires` | The size of a failed flow in the eviction index, and its expiry time there |
| `<gather>:<position>` | The node that filled a slot |
| `node:<n>`, `task:<n>`, `result:<n>`, `ok:<n>` | A node, its message, its result, and whether it has succeeded |
| `staged:<n>` | The token, the number ranges and the size of the nodes that are staged for a step |
| `gap`, `gap:<n>` | Whether the next returned flow must skip step numbers, and where a skipped range ends |
| `handler`, `fired:<n>`, `failure:<run>` | The flow's innermost handler, when each handler last fired, and why |
| `generation:<n>` | The generation of a resumed step, or of the flow for `START` |
| `halted`, `halted:<i>` | The list of halted steps |
| `last` | The node that has the flow's value, even if a failure has filled `END` |
| `kept` | Whether `close` kept all keys |

Times are in milliseconds and use the store's clock.
"""

from fogactors.store.flows.model import (
    END,
    FLOW,
    PAGE,
    PAGE_BYTES,
    START,
    FlowHead,
    FlowNode,
    FlowState,
    FlowWork,
    HandlerRun,
    ReadyStep,
    Replacement,
    Reservation,
    ResultPage,
    ResumedStep,
    Resumption,
    StepState,
    StepStatus,
    WindowTurn,
    node_of,
)
from fogactors.store.flows.operations import FlowStore

__all__ = [
    "END",
    "FLOW",
    "PAGE",
    "PAGE_BYTES",
    "START",
    "FlowHead",
    "FlowNode",
    "FlowState",
    "FlowStore",
    "FlowWork",
    "HandlerRun",
    "ReadyStep",
    "Replacement",
    "Reservation",
    "ResultPage",
    "ResumedStep",
    "Resumption",
    "StepState",
    "StepStatus",
    "WindowTurn",
    "node_of",
]
