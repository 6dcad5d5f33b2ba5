"""`chain` and `gather`, and the plan that turns them into the nodes of the store.

The two shapes are Celery's chain and chord; `errors="return"` is `return_exceptions` of `asyncio.gather`.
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
"""Levels of nesting. The plan and the store follow them by recursion."""


class Flow(Generic[R]):
    """A `chain` or a `gather` that is not submitted yet. `R` is the type of its result.

    Attributes:
        first: the task of its first step.
        name: its name in its result and its status.
    """

    def __init__(self, kind: str, first: object) -> None:
        step = _checked(first)
        self.first: TaskDef[..., Any] = step.first if isinstance(step, Flow) else step.task
        self.name = f"{kind}({self.first.name})"

    def __repr__(self) -> str:
        return f"<flow {self.name}>"

    @step_decoder(lambda self, stored, _: self.restore_handle(from_json(stored, str), self.first.service))
    async def submit(self) -> FlowHandle[R]:
        """Submit the flow to the service of its tasks, and return when the store has all of it.

        Raises:
            FlowDefinitionError: its steps do not fit together, or are not all of one service.
            StoreUnavailable: the store cannot be reached.
            MessageTooLarge: the arguments of a step are too large.
            Exception: an error of a generator. After any error, a flow that has begun ends as `failed`.
        """
        if self.first.service is None:
            raise FlowDefinitionError(f"task {self.first.name} belongs to no service; define it with `@service.task`")
        return await self.first.service.submit(self)

    def restore_handle(self, flow_id: str, service: FlowClient) -> FlowHandle[R]:
        """Return the handle of an earlier submission of this flow, for `Context.step`."""
        plan = Plan(self, is_trial=True)
        for _ in plan:  # Iterating determines the result type.
            pass
        return FlowHandle(flow_id, service, name=self.name, returns=plan.returns)


Step: TypeAlias = TaskDef[..., R] | TaskCall[R] | PartialCall[R] | Flow[R]


class _Chain(Flow[R]):
    def __init__(self, kind: str, steps: tuple[object, ...]) -> None:
        super().__init__(kind, steps[0])
        self.steps: list[object] = []
        for step in map(_checked, steps):  # flat, so that a chain that grows in a loop is not nested
            self.steps += step.steps if isinstance(step, _Chain) else [step]


class _Gather(Flow[R]):
    """A gather without its `into`. `known`: the members that can be read without using a generator up."""

    def __init__(self, members: Iterable[object], returns_errors: bool) -> None:
        rest = iter(members)
        first = list(itertools.islice(rest, 1))
        if not first:
            raise FlowDefinitionError(_EMPTY)
        super().__init__("gather", first[0])
        self.returns_errors = returns_errors
        # Any other iterable may hide a generator, as a progress bar does.
        self.known, self._rest = (members, None) if isinstance(members, Sequence) else (first, rest)
        self._is_read = False

    def read(self) -> Iterable[object]:
        """Return all members."""
        if self._rest is None:
            return self.known
        if self._is_read:
            raise FlowDefinitionError(f"the generator of {self.name} is used up; make a new gather, or give it a list")
        self._is_read = True
        return itertools.chain(self.known, self._rest)


_EMPTY: Final = "cannot gather nothing: there are no members; check for an empty input before you make the flow"


def chain(*steps: *tuple[*tuple[Step[Any], ...], Step[R]]) -> Flow[R]:
    """Return a flow whose steps run one after the other: `chain(fetch.call(url), resize.partial(width=64), upload)`.

    Its result is that of its last step.

    Args:
        steps: a task or a `task.partial(...)` gets the result before it as its first open argument. A `task.call(...)`
            has all its arguments, and only waits. A flow hands the result before it to its first steps.

    Raises:
        FlowDefinitionError: there are no steps, or one is none of these.
    """
    if not steps:
        raise FlowDefinitionError("cannot chain nothing; give it at least one step")
    return _Chain("chain", steps)


@overload
def gather(members: Iterable[Step[Any]], *, into: Step[R], errors: Literal["raise", "return"] = "raise") -> Flow[R]: ...
@overload
def gather(members: Iterable[Step[R]], *, errors: Literal["raise"] = "raise") -> Flow[list[R]]: ...
@overload
def gather(members: Iterable[Step[R]], *, errors: Literal["return"]) -> Flow[list[Outcome[R]]]: ...
def gather(members: object, *, into: Step[Any] | None = None, errors: str = "raise") -> Flow[Any]:
    """Return a flow whose members run side by side: `gather((measure.call(url) for url in urls), into=total)`.

    Args:
        members: steps, as in `chain`. Of a generator the first is read now, and the others during the submit.
        into: gets their results in the order of the members, as a list or as `Results`. Without it, the list is the
            result of the gather.
        errors: `raise`: a member that fails ends the flow. `return`: each result is an `Outcome`, a value or an error.

    Raises:
        FlowDefinitionError: there are no members, or an argument is invalid.
    """
    if errors not in ("raise", "return"):
        raise FlowDefinitionError(f"errors must be 'raise' or 'return', not {errors!r}")
    if not isinstance(members, Iterable):
        raise FlowDefinitionError(f"cannot gather {members!r:.80}; give it a list or a generator of steps")
    gathered = _Gather[Any](cast("Iterable[object]", members), errors == "return")
    return gathered if into is None else _Chain("gather", (gathered, into))


def _checked(step: object) -> TaskCall[Any] | PartialCall[Any] | _Chain[Any] | _Gather[Any]:
    if isinstance(step, TaskDef):
        return cast("TaskDef[..., Any]", step).partial()
    if not isinstance(step, (TaskCall, PartialCall, _Chain, _Gather)):
        raise FlowDefinitionError(f"{step!r:.80} cannot be a step of a flow; use a task, a task.call(...) or a flow")
    return cast("Any", step)


# -- the plan


class Planned(NamedTuple):
    """A node without its message. A step has a `call`, and perhaps a `parameter` for the result before it."""

    node: FlowNode
    call: TaskCall[Any] | PartialCall[Any] | None = None
    parameter: str | None = None


class _Output(NamedTuple):
    """The node that ends a part of a flow, and the types of its result, each with the name of a step that gives it."""

    node: int
    types: dict[Any, str]


class Plan:
    """The nodes of a flow, in the order of `FlowStore.add`. Iterating reads its generators, and keeps no node.

    Args:
        flow: the flow.
        is_trial: leave generators unread, except for their first member. This finds errors before any step runs.

    Attributes:
        returns: the type of the flow's result, after the iteration.

    Raises:
        FlowDefinitionError: during the iteration, at the step that is wrong.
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
            raise FlowDefinitionError(f"{first.name} and {task.name} belong to different services; a flow stays in one")
        if task.settings.unique or task.settings.idempotency_key is not None:
            raise FlowDefinitionError(
                f"step {task.name} cannot have an idempotency key or be unique; use .options() to remove that"
            )
        node = FlowNode(number=next(self._steps), slot=slot, error_slot=error_slot, after=before.node, name=task.name)
        yield Planned(node, step, _parameter(step, before) if isinstance(step, PartialCall) else None)
        return _Output(node.number, {task.returns: task.name})

    def _gather(
        self, flow: _Gather[Any], before: _Output, slot: str, error_slot: str
    ) -> Generator[Planned, None, _Output]:
        if flow in self._inside:
            raise FlowDefinitionError(f"{flow.name} contains itself, so it would never end; remove the cycle")
        if len(self._inside) == MAX_DEPTH:
            raise FlowDefinitionError(f"{flow.name} is inside of {MAX_DEPTH} other gathers; make the flow flatter")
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
    """Return the parameter that gets the result before a step, if any. Raises `FlowDefinitionError`."""
    task = step.task
    receiver = step.open[0] if step.open and before.node != START else None
    for name in step.open:
        if name != receiver and task.parameters[name].is_required:
            how = "call" if receiver is None else "partial"
            raise FlowDefinitionError(f"step {task.name} has no argument {name!r}; give it with .{how}({name}=...)")
    if receiver is None:
        return None
    declared = wanted = task.parameters[receiver].type
    if (item := paged_type(declared)) is not None:
        if before.node > START or task.mode != "async":
            raise FlowDefinitionError(f"step {task.name}: only an async task after a gather takes Results; take a list")
        wanted = list[item]
    for given, source in before.types.items():
        if not fits(given, wanted):
            raise FlowDefinitionError(
                f"{source} returns {type_name(given)}, but the next step {task.name} takes "
                f"{receiver}: {type_name(declared)}; change one of them"
            )
    return receiver
