"""The `chain` and `gather` functions, and the plan that converts a flow into nodes for the store.

`chain` and `gather` correspond to Celery's chain and chord. `errors="return"` works like `return_exceptions` in
`asyncio.gather`.
"""

from __future__ import annotations

import itertools
from collections.abc import Generator, Iterable, Iterator, Sequence
from typing import Any, Final, Generic, Literal, NamedTuple, TypeAlias, TypeVar, cast, overload

from fogactors.calls import from_json
from fogactors.errors import FlowDefinitionError
from fogactors.store.flows import END, START, FlowNode
from fogactors.tasks.context import step_decoder
from fogactors.tasks.flows.handle import FlowClient, FlowHandle
from fogactors.tasks.flows.results import Outcome, paged_type
from fogactors.tasks.flows.typecheck import fits, type_name
from fogactors.tasks.task import PartialCall, TaskCall, TaskDef

R = TypeVar("R")

MAX_DEPTH: Final = 100
"""The maximum nesting depth of `gather` calls. The depth is limited because nested flows are traversed recursively."""


class Flow(Generic[R]):
    """A group of tasks that run in sequence or in parallel. Create one with `chain` or `gather`.

    Nothing runs until the flow is submitted::

        flow = chain(fetch.call(url), resize.partial(width=64), upload)
        handle = await flow.submit()
        location = await handle.result(timeout=60)

    A flow can also be a step of another flow. The type parameter `R` is the type of the flow's result.

    Args:
        kind: `chain` or `gather`, which is used in the flow's name.
        first: The first step of the flow.

    Attributes:
        first: The task of the first step.
        name: The name shown in the flow's result and status, such as `chain(shop.fetch)`.
    """

    def __init__(self, kind: str, first: object) -> None:
        step = _checked(first)
        self.first: TaskDef[..., Any] = step.first if isinstance(step, Flow) else step.task
        self.name = f"{kind}({self.first.name})"

    def __repr__(self) -> str:
        return f"<flow {self.name}>"

    @step_decoder(lambda self, stored, _: self.restore_handle(from_json(stored, str), self.first.service))
    async def submit(self) -> FlowHandle[R]:
        """Submit the flow to the service that its tasks belong to.

        This method returns once the whole flow is in the store, and does not wait for the steps to finish. Large flows
        are stored in batches, so the first steps may start before the method returns. If an error occurs after the
        first batch has been stored, but before the last, the flow fails.

        Returns:
            A handle for getting the flow's result, checking its status or cancelling it.

        Raises:
            FlowDefinitionError: A step's parameters do not match its inputs, or the tasks do not all belong to the
                same service.
            StoreUnavailable: The store is unavailable. If it failed while the flow was being stored, and did not
                recover within 20 seconds, the flow may still run. The message then contains the flow's ID.
            MessageTooLarge: The encoded message of a step, including its arguments, exceeds 512 KiB.
            Exception: Any exception that a generator of `gather` members raises is propagated.
        """
        if self.first.service is None:
            raise FlowDefinitionError(f"task {self.first.name} is not registered with a service; use `@service.task`")
        return await self.first.service.submit(self)

    def restore_handle(self, flow_id: str, service: FlowClient) -> FlowHandle[R]:
        """Rebuild the handle of an earlier submission of this flow. `Context.step` uses this method internally.

        Args:
            flow_id: The ID of the submitted flow.
            service: The service to which the flow was submitted.

        Returns:
            A handle that decodes the result according to this flow's result type.
        """
        plan = Plan(self, is_trial=True)
        for _ in plan:  # The plan determines the result type as a side effect of iteration.
            pass
        return FlowHandle(flow_id, service, name=self.name, returns=plan.returns)


Step: TypeAlias = TaskDef[..., R] | TaskCall[R] | PartialCall[R] | Flow[R]


class _Chain(Flow[R]):
    def __init__(self, kind: str, steps: tuple[object, ...]) -> None:
        super().__init__(kind, steps[0])
        self.steps: list[object] = []
        # Flatten nested chains, so that extending a chain in a loop does not increase its depth.
        for step in map(_checked, steps):
            self.steps += step.steps if isinstance(step, _Chain) else [step]


class _Gather(Flow[R]):
    """The parallel part of a `gather` flow, excluding its `into` step.

    `known` holds the members that can be read without consuming a generator.
    """

    def __init__(self, members: Iterable[object], returns_errors: bool) -> None:
        rest = iter(members)
        first = list(itertools.islice(rest, 1))
        if not first:
            raise FlowDefinitionError(_EMPTY)
        super().__init__("gather", first[0])
        self.returns_errors = returns_errors
        # An iterable that is not a sequence, such as a progress bar, may wrap a generator.
        self.known, self._rest = (members, None) if isinstance(members, Sequence) else (first, rest)
        self._is_read = False

    def read(self) -> Iterable[object]:
        """Return all members."""
        if self._rest is None:
            return self.known
        if self._is_read:
            raise FlowDefinitionError(
                f"the generator passed to {self.name} has already been consumed; "
                "call gather() again with a new generator, or pass a list"
            )
        self._is_read = True
        return itertools.chain(self.known, self._rest)


_EMPTY: Final = "cannot create a gather with no members; check for empty input before you create the flow"


def chain(*steps: *tuple[*tuple[Step[Any], ...], Step[R]]) -> Flow[R]:
    """Create a flow that runs its steps in sequence.

    Each step starts after the previous step succeeds, and can receive that step's result::

        handle = await chain(fetch.call(url), resize.partial(width=64), upload).submit()

    Args:
        *steps: The steps to run, in order. A task or a `task.partial(...)` receives the previous result in its first
            unbound parameter. A `task.call(...)` already has all its arguments, so it ignores the previous result.
            A nested flow passes the previous result to its own first steps.

    Returns:
        A flow whose result is the result of the last step.

    Raises:
        FlowDefinitionError: There are no steps, or a step is not a task, a call, a partial call or a flow.
    """
    if not steps:
        raise FlowDefinitionError("cannot create an empty chain; pass at least one step")
    return _Chain("chain", steps)


@overload
def gather(members: Iterable[Step[Any]], *, into: Step[R], errors: Literal["raise", "return"] = "raise") -> Flow[R]: ...
@overload
def gather(members: Iterable[Step[R]], *, errors: Literal["raise"] = "raise") -> Flow[list[R]]: ...
@overload
def gather(members: Iterable[Step[R]], *, errors: Literal["return"]) -> Flow[list[Outcome[R]]]: ...
def gather(members: object, *, into: Step[Any] | None = None, errors: str = "raise") -> Flow[Any]:
    """Create a flow that runs its members in parallel and collects their results.

    For example, this measures each URL and then passes the list of sizes to `total`::

        handle = await gather((measure.call(url) for url in urls), into=total).submit()

    Args:
        members: The steps to run, in any form that `chain` accepts. If this is a generator, its first item is read
            immediately and the rest are read when the flow is submitted.
        into: An optional step that runs after all members have finished. It receives their results in member order,
            as a list or as `Results`, depending on its annotation.
        errors: How to handle a failed member. With `"raise"` (the default), the whole flow fails. With `"return"`,
            the flow continues, and each result is an `Outcome` that holds either a value or an error.

    Returns:
        A flow whose result is the result of `into`, or the list of member results if `into` is omitted.

    Raises:
        FlowDefinitionError: There are no members, or an argument is invalid.
    """
    if errors not in ("raise", "return"):
        raise FlowDefinitionError(f"errors must be 'raise' or 'return', not {errors!r}")
    if not isinstance(members, Iterable):
        raise FlowDefinitionError(f"cannot gather {members!r:.80}; pass a list or a generator of steps")
    gathered = _Gather[Any](cast("Iterable[object]", members), errors == "return")
    return gathered if into is None else _Chain("gather", (gathered, into))


def _checked(step: object) -> TaskCall[Any] | PartialCall[Any] | _Chain[Any] | _Gather[Any]:
    if isinstance(step, TaskDef):
        return cast("TaskDef[..., Any]", step).partial()
    if not isinstance(step, (TaskCall, PartialCall, _Chain, _Gather)):
        raise FlowDefinitionError(f"{step!r:.80} is not a valid flow step; use a task, a task.call(...) or a flow")
    return cast("Any", step)


# -- the plan


class Planned(NamedTuple):
    """A flow node whose message has not been built yet.

    If the node is a step, `call` is its task call, and `parameter` is the parameter that receives the previous result,
    if any.
    """

    node: FlowNode
    call: TaskCall[Any] | PartialCall[Any] | None = None
    parameter: str | None = None


class _Output(NamedTuple):
    """The final node of a subflow.

    `types` maps each possible result type to the name of a step that returns that type.
    """

    node: int
    types: dict[Any, str]


class Plan:
    """An iterable over the nodes of a flow, in the order that `FlowStore.add` expects.

    Iteration consumes the flow's generators and does not keep the nodes in memory.

    Args:
        flow: The flow to plan.
        is_trial: Whether to read only the first member of each generator. This finds errors before any step runs.

    Attributes:
        returns: The type of the flow's result. It is set once the iteration is complete.

    Raises:
        FlowDefinitionError: The iteration reached an invalid step.
    """

    def __init__(self, flow: Flow[Any], *, is_trial: bool = False) -> None:
        self.returns: Any = Any
        self._flow = flow
        self._is_dry_run = is_trial
        self._steps = itertools.count(1)
        self._gathers = itertools.count(-1, -1)
        self._inside: list[Flow[Any]] = []

    def __iter__(self) -> Iterator[Planned]:
        output = yield from self._part(self._flow, _Output(START, {}), END, END)
        if len(output.types) == 1:
            (self.returns,) = output.types

    def _part(self, part: object, before: _Output, slot: str, error_slot: str) -> Generator[Planned, None, _Output]:
        step = _checked(part)
        if isinstance(step, _Gather):
            return (yield from self._gather(step, before, slot, error_slot))
        if isinstance(step, _Chain):
            for each in step.steps[:-1]:
                before = yield from self._part(each, before, "", error_slot)
            return (yield from self._part(step.steps[-1], before, slot, error_slot))
        task, first = step.task, self._flow.first
        if task.service is not first.service:
            raise FlowDefinitionError(f"a flow cannot mix tasks from different services: {first.name}, {task.name}")
        if task.settings.unique or task.settings.idempotency_key is not None:
            raise FlowDefinitionError(
                f"step {task.name} cannot use an idempotency key or the unique option; "
                "use .options() to set idempotency_key and unique to None"
            )
        node = FlowNode(number=next(self._steps), slot=slot, error_slot=error_slot, after=before.node, name=task.name)
        yield Planned(node, step, _parameter(step, before) if isinstance(step, PartialCall) else None)
        return _Output(node.number, {task.returns: task.name})

    def _gather(
        self, flow: _Gather[Any], before: _Output, slot: str, error_slot: str
    ) -> Generator[Planned, None, _Output]:
        if flow in self._inside:
            raise FlowDefinitionError(f"{flow.name} contains itself, so it would never finish; remove the cycle")
        if len(self._inside) == MAX_DEPTH:
            raise FlowDefinitionError(f"{flow.name} is nested inside {MAX_DEPTH} other gathers; flatten the flow")
        self._inside.append(flow)
        number, members, types = next(self._gathers), 0, dict[Any, str]()
        for member in flow.known if self._is_dry_run else flow.read():
            own = f"{number}:{members}"
            types |= (yield from self._part(member, before, own, own if flow.returns_errors else error_slot)).types
            members += 1
        if not members:
            raise FlowDefinitionError(_EMPTY)
        self._inside.pop()
        yield Planned(FlowNode(number=number, slot=slot, members=members, returns_errors=flow.returns_errors))
        if flow.returns_errors:
            types = {Outcome[kind]: name for kind, name in types.items()}
        return _Output(number, {list[kind]: f"gather({name})" for kind, name in types.items()})


def _parameter(step: PartialCall[Any], before: _Output) -> str | None:
    """Return the name of the parameter that receives the previous step's result, or `None` if there is none.

    Raises `FlowDefinitionError` if a required argument is missing or the types are incompatible.
    """
    task = step.task
    receiver = step.open[0] if step.open and before.node != START else None
    for name in step.open:
        if name != receiver and task.parameters[name].is_required:
            how = "call" if receiver is None else "partial"
            raise FlowDefinitionError(f"step {task.name} is missing argument {name!r}; pass it with .{how}({name}=...)")
    if receiver is None:
        return None
    declared = wanted = task.parameters[receiver].type
    if (item := paged_type(declared)) is not None:
        if before.node > START or task.mode != "async":
            raise FlowDefinitionError(
                f"step {task.name}: a Results parameter requires an async task that directly follows a gather; "
                f"annotate {receiver!r} as a list instead"
            )
        wanted = list[item]
    for given, source in before.types.items():
        if not fits(given, wanted):
            raise FlowDefinitionError(
                f"{source} returns {type_name(given)}, but the next step {task.name} takes "
                f"{receiver}: {type_name(declared)}; change one of the annotations"
            )
    return receiver
