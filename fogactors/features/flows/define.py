"""The `chain` and `gather` functions, and the plan that converts a flow into nodes for the store.

`chain`, `gather` and `on_error` correspond to Celery's chain, chord and `link_error`. `errors="return"` works like
`return_exceptions` in `asyncio.gather`.
"""

import itertools
from collections.abc import Generator, Iterable, Iterator, Sequence
from typing import Any, Final, Literal, NamedTuple, Protocol, cast, overload, runtime_checkable

from fogactors.errors import FlowDefinitionError
from fogactors.features.flows.handle import FlowClient, FlowHandle, empty_flow_id
from fogactors.features.flows.model import END, START, FlowNode
from fogactors.features.flows.results import FlowFailure, FlowOutcome, Outcome, paged_type
from fogactors.features.flows.typecheck import fits, type_name
from fogactors.tasks.define.context import step_decoder
from fogactors.tasks.define.task import PartialCall, TaskCall, TaskDef, Work, call_advice
from fogactors.tasks.define.unawaited import must_await
from fogactors.wire.calls import from_json, to_json

MAX_DEPTH: Final = 100
"""The maximum nesting depth of `gather` and `on_error`. It is limited because flows are traversed recursively."""


class Flow[R](Work[R]):
    """A group of tasks that run in sequence or in parallel. Create one with `chain` or `gather`.

    Nothing runs until the flow is submitted::

        flow = chain(fetch.call(url), resize.partial(width=64), upload)
        handle = await flow.submit()
        location = await handle.result(timeout=60)

    A flow can also be a step of another flow, and a step can return a flow to run in its place. The type parameter `R`
    is the type of the flow's result.

    Annotate a step that returns a flow with `Flow[R]`, `TaskCall[R]` or a union such as `R | Flow[R]`. The first
    returned step receives no input. The returning step's own handle reports success without a value, so wait or cancel
    through the flow's handle. In contrast, a flow that a step submits keeps running if the outer flow is cancelled.

    Args:
        kind: `chain` or `gather`, which is used in the flow's name.
        steps: The steps of the flow. The constructor reads them only as far as the first step that contains a task.

    Attributes:
        first: The task of the first step, or `None` if the flow consists of empty gathers.
        name: The name shown in the flow's result and status, such as `chain(shop.fetch)`.
    """

    def __init__(self, kind: str, steps: Iterable[object]) -> None:
        self.first = _first_task(steps)
        first_name = self.first.name if self.first else ""
        self.name = f"{kind}({first_name})"

    def __repr__(self) -> str:
        return f"<flow {self.name}>"

    def on_error(self, handler: TaskDef[..., Any] | TaskCall[Any] | PartialCall[Any]) -> Flow[R]:
        """Return a flow that submits an error handler if this flow fails.

        The new flow can be submitted, or used as a step of another flow::

            flow = chain(fetch.call(url), upload).on_error(alert)

        The handler is submitted once, even if several steps fail, and once more if the flow fails again after it was
        resumed. It does not change the flow's outcome, and does not run if the flow is cancelled.

        The handlers of every enclosing chain and gather also run, in any order, up to the nearest gather with
        `errors="return"`. The flow's result does not wait for them. A handler inherits the flow's headers and trace,
        and is retried and dead-lettered like any task.

        Args:
            handler: A task, a `task.partial(...)` or a `task.call(...)`. For a task or a partial call, the first
                unbound parameter receives a `FlowFailure`.

        Returns:
            A flow with the same steps and the same result.

        Raises:
            FlowDefinitionError: The handler is not a task, a call or a partial call.
        """
        return _Guarded(self, handler)

    def on_finish(self, handler: TaskDef[..., Any] | TaskCall[Any] | PartialCall[Any]) -> Flow[R]:
        """Return a flow that submits a handler when this flow succeeds, fails or is cancelled.

        The new flow must be submitted as a whole. It cannot be a part of another flow, or be returned by a task::

            flow = chain(fetch.call(url), upload).on_finish(clean_up)

        The handler is submitted once, when the flow's outcome is stored, and once more for each outcome after the flow
        was resumed. It does not change the outcome, and does not wait for steps that are still running. It inherits the
        flow's headers and trace, and is retried and dead-lettered like any task.

        Args:
            handler: A task, a `task.partial(...)` or a `task.call(...)`. For a task or a partial call, the first
                unbound parameter receives a `FlowOutcome`.

        Returns:
            A flow with the same steps and the same result.

        Raises:
            FlowDefinitionError: The handler is not a task, a call or a partial call.
        """
        return _Guarded(self, handler, is_for_any_outcome=True)

    def _restore_stored(self, stored: bytes) -> FlowHandle[R]:
        service = _service_of(self.first) if self.first else None
        return self.restore_handle(from_json(stored, str), service)

    @must_await("service.blocking.submit(flow)")
    @step_decoder(lambda self, stored, _: self._restore_stored(stored))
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
            MessageTooLarge: The arguments of a step exceed the size limit of the payload store.
            Exception: Any exception that a generator of `gather` members raises is propagated.
        """
        if self.first is None:
            return empty_handle(self)
        return await _service_of(self.first).submit_flow(self)

    def restore_handle(self, flow_id: str, service: FlowClient | None) -> FlowHandle[R]:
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


type Step[R] = TaskDef[..., R] | TaskCall[R] | PartialCall[R] | Flow[R]


class _Chain[R](Flow[R]):
    def __init__(self, kind: str, steps: tuple[object, ...]) -> None:
        super().__init__(kind, steps)
        self.steps: list[object] = []
        # Flatten nested chains, so that extending a chain in a loop does not increase its depth.
        for step in map(_checked, steps):
            if isinstance(step, _Chain):
                self.steps += step.steps
            else:
                self.steps.append(step)


class _Gather[R](Flow[R]):
    """The parallel part of a `gather` flow, excluding its `into` step.

    `known` holds the members that can be read without consuming a generator.
    """

    def __init__(self, members: Iterable[object], returns_errors: bool) -> None:
        self.returns_errors = returns_errors
        self.known: Sequence[object]
        self._rest: Iterator[object] | None = None
        if isinstance(members, Sequence):
            self.known = members
            super().__init__("gather", members)
        else:  # An iterable that is not a sequence, such as a progress bar, may wrap a generator.
            known: list[object] = []
            self.known = known
            rest = iter(members)
            super().__init__("gather", _recording(rest, known))
            if self.first is not None:  # Otherwise, the search for a task has read all the members.
                self._rest = rest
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

    def load(self) -> None:
        """Add the members of a generator to `known`."""
        if self._rest is not None:
            self.known = list(self.read())
            self._rest = None


class _Guarded[R](Flow[R]):
    """A flow with an `on_error` or `on_finish` handler."""

    def __init__(self, flow: Flow[R], handler: object, *, is_for_any_outcome: bool = False) -> None:
        checked = _checked(handler)
        if isinstance(checked, Flow):
            raise FlowDefinitionError(
                f"a handler must be a single task, not {checked.name}; use a task that submits that flow"
            )
        self.first = flow.first
        if self.first is None and is_for_any_outcome:  # The handler must run even if the flow has no steps.
            self.first = checked.task
        self.name = flow.name
        self.flow = flow
        self.handler = checked
        self.is_for_any_outcome = is_for_any_outcome


class Outlined(Flow[Any]):
    """A flow that a task has returned. It is already planned, and its nodes have the messages from `draft`."""

    def __init__(self, name: str, nodes: list[FlowNode]) -> None:
        self.first = None
        self.name = name
        self.nodes = nodes


@runtime_checkable
class _FlowService(FlowClient, Protocol):
    """The interface that flows require from a service, in addition to the one that its tasks require."""

    async def submit_flow[R](self, flow: Flow[R], /) -> FlowHandle[R]: ...


def _service_of(task: TaskDef[..., Any]) -> _FlowService:
    service = task.service
    if not isinstance(service, _FlowService):
        raise FlowDefinitionError(f"task {task.name} cannot be part of a flow; define it with `@service.task`")
    return service


def _first_task(steps: Iterable[object]) -> TaskDef[..., Any] | None:
    """Return the first task in any of the steps, without reading the steps that follow it."""
    for step in map(_checked, steps):
        task = step.first if isinstance(step, Flow) else step.task
        if task is not None:
            return task
    return None


def _recording(members: Iterator[object], record: list[object]) -> Iterator[object]:
    """Yield each member, after appending it to `record`."""
    for member in members:
        record.append(member)
        yield member


def read_generators(flow: object) -> None:
    """Read the remaining members of a flow's gathers into memory, so that another thread can submit the flow."""
    if not isinstance(flow, Flow):  # The submission reports an invalid step.
        return
    part = _checked(cast("object", flow))
    if isinstance(part, _Gather):
        part.load()
        for member in part.known:
            read_generators(member)
    elif isinstance(part, _Chain):
        for step in part.steps:
            read_generators(step)
    elif isinstance(part, _Guarded):
        read_generators(part.flow)


def empty_handle[R](flow: Flow[R]) -> FlowHandle[R]:
    """Return the handle of a flow that has nothing to run."""
    return flow.restore_handle(empty_flow_id(to_json(empty_result(flow))), None)


def empty_result(flow: object) -> object:
    """Return the result of a flow that consists of empty gathers, and therefore has nothing to run."""
    part = _checked(flow)
    if isinstance(part, _Gather):
        results = [empty_result(member) for member in part.known]
        if part.returns_errors:
            return [Outcome(result) for result in results]
        return results
    if isinstance(part, _Chain):
        return empty_result(part.steps[-1])
    return empty_result(cast("_Guarded[Any]", part).flow)


def chain[R](*steps: *tuple[*tuple[Step[Any], ...], Step[R]]) -> Flow[R]:
    """Create a flow that runs its steps in sequence.

    Each step starts after the previous step succeeds, and can receive that step's result::

        handle = await chain(fetch.call(url), resize.partial(width=64), upload).submit()

    Args:
        *steps: The steps to run, in order. A task or a `task.partial(...)` receives the previous result in its first
            unbound parameter. A `task.call(...)` already has all its arguments, so it ignores the previous result.
            A nested flow passes the previous result to its own first steps.

    Returns:
        A flow whose result is the result of the last step. If a step raises `Skip`, the remaining steps do not run, and
        the result is `None`.

    Raises:
        FlowDefinitionError: There are no steps, or a step is not a task, a call, a partial call or a flow.
    """
    if not steps:
        raise FlowDefinitionError("cannot create an empty chain; pass at least one step")
    return _Chain("chain", steps)


@overload
def gather[R](
    members: Iterable[Step[Any]], *, into: Step[R], errors: Literal["raise", "return"] = "raise"
) -> Flow[R]: ...
@overload
def gather[R](members: Iterable[Step[R]], *, errors: Literal["raise"] = "raise") -> Flow[list[R]]: ...
@overload
def gather[R](members: Iterable[Step[R]], *, errors: Literal["return"]) -> Flow[list[Outcome[R]]]: ...
def gather(members: object, *extra: object, into: Step[Any] | None = None, errors: str = "raise") -> Flow[Any]:
    """Create a flow that runs its members in parallel and collects their results.

    For example, this measures each URL and then passes the list of sizes to `total`::

        handle = await gather((measure.call(url) for url in urls), into=total).submit()

    Args:
        members: The steps to run, in any form that `chain` accepts. A generator is read immediately up to the first
            member that contains a task, and the rest is read when the flow is submitted. The iterable may be empty.
        into: An optional step that runs after all members have finished. It receives their results in member order,
            as a list or as `Results`, depending on its annotation. Members that raised `Skip` are left out, unless
            `errors` is `"return"`.
        errors: How to handle a failed member. With `"raise"` (the default), the whole flow fails. With `"return"`,
            the flow continues, and each result is an `Outcome` that holds either a value or an error.

    Returns:
        A flow whose result is the result of `into`, or the list of member results if `into` is omitted.

    Raises:
        FlowDefinitionError: An argument is invalid.
    """
    if extra:
        raise FlowDefinitionError("gather takes a single list or generator of steps; use gather([a, b], into=c)")
    if errors not in ("raise", "return"):
        raise FlowDefinitionError(f"errors must be 'raise' or 'return', not {errors!r}")
    if not isinstance(members, Iterable):
        raise FlowDefinitionError(f"cannot gather {members!r:.80}; pass a list or a generator of steps")
    gathered = _Gather[Any](cast("Iterable[object]", members), errors == "return")
    return gathered if into is None else _Chain("gather", (gathered, into))


def _checked(step: object) -> TaskCall[Any] | PartialCall[Any] | _Chain[Any] | _Gather[Any] | _Guarded[Any]:
    if isinstance(step, TaskDef):
        return cast("TaskDef[..., Any]", step).partial()
    if isinstance(step, str):
        raise FlowDefinitionError(f"{step!r:.80} is not a valid flow step; {call_advice(step)}")
    if isinstance(step, (list, Iterator)):
        raise FlowDefinitionError(
            "a list or a generator is not a valid flow step; "
            "use chain(*steps) to run its steps in sequence, or gather(steps) to run them in parallel"
        )
    if not isinstance(step, (TaskCall, PartialCall, _Chain, _Gather, _Guarded)):
        raise FlowDefinitionError(f"{step!r:.80} is not a valid flow step; use a task, a task.call(...) or a flow")
    return cast("Any", step)


# -- the plan


class Planned(NamedTuple):
    """A flow node whose message has not been built yet.

    If the node is a step or a handler, `call` is its task call, and `parameter` is the parameter that receives the
    previous result or the failure, if any.
    """

    node: FlowNode
    call: TaskCall[Any] | PartialCall[Any] | None = None
    parameter: str | None = None


class _Output(NamedTuple):
    """The final node of a subflow.

    `types` maps each possible result type to the name of a step that returns that type. `may_be_gather` is true for
    a gather, and for a step that may return one.
    """

    node: int
    types: dict[Any, str]
    may_be_gather: bool = False


class _Exits(NamedTuple):
    """The slots that a subflow fills for each outcome, and its error handler. The fields match those of `FlowNode`."""

    slot: str = END
    error_slot: str = END
    skip_slot: str = END
    handler: int = 0


class Plan:
    """An iterable over the nodes of a flow, in the order that `FlowStore.add` expects.

    Iteration consumes the flow's generators and does not keep the nodes in memory.

    Args:
        flow: The flow to plan.
        is_trial: Whether to read only the first member of each generator. This finds errors before any step runs.

    Attributes:
        types: The possible types of the flow's result, each with the name of a step that returns it. They are set once
            the iteration is complete.

    Raises:
        FlowDefinitionError: The iteration reached an invalid step.
    """

    def __init__(self, flow: Flow[Any], *, is_trial: bool = False) -> None:
        self.types: dict[Any, str] = {}
        self._flow = flow
        self._is_trial = is_trial
        self._steps = itertools.count(1)
        self._gathers = itertools.count(-1, -1)
        self._enclosing: list[Flow[Any]] = []
        self._finish_handler = 0

    @property
    def returns(self) -> Any:
        """The type of the flow's result, or `Any` if several types are possible or the iteration is incomplete."""
        return next(iter(self.types)) if len(self.types) == 1 else Any

    def __iter__(self) -> Iterator[Planned]:
        if isinstance(self._flow, Outlined):
            yield from map(Planned, self._flow.nodes)
        else:
            output = yield from self._part(self._flow, _Output(START, {}), _Exits())
            self.types = output.types

    def _part(self, part: object, before: _Output, exits: _Exits) -> Generator[Planned, None, _Output]:
        step = _checked(part)
        if isinstance(step, _Chain):
            for earlier in step.steps[:-1]:
                before = yield from self._part(earlier, before, exits._replace(slot=""))
            return (yield from self._part(step.steps[-1], before, exits))
        if not isinstance(step, Flow):
            return (yield from self._step(step, before, exits))

        if step in self._enclosing:
            raise FlowDefinitionError(f"{step.name} contains itself, so it would never finish; remove the cycle")
        if len(self._enclosing) == MAX_DEPTH:
            raise FlowDefinitionError(f"{step.name} is nested inside {MAX_DEPTH} other flows; flatten the flow")
        self._enclosing.append(step)
        if isinstance(step, _Gather):
            output = yield from self._gather(step, before, exits)
        elif step.is_for_any_outcome:
            output = yield from self._finish(step, before, exits)
        else:
            output = yield from self._guard(step, before, exits)
        self._enclosing.pop()
        return output

    def _step(
        self, step: TaskCall[Any] | PartialCall[Any], before: _Output, exits: _Exits
    ) -> Generator[Planned, None, _Output]:
        skip_slot = "" if exits.skip_slot == exits.slot else exits.skip_slot
        node = FlowNode(
            number=next(self._steps),
            slot=exits.slot,
            error_slot=exits.error_slot,
            skip_slot=skip_slot,
            after=before.node,
            handler=exits.handler,
            name=step.task.name,
        )
        yield self._plan_step(node, step, before)
        return _Output(node.number, {step.task.returns: node.name}, step.task.returns_flow)

    def _guard(self, flow: _Guarded[Any], before: _Output, exits: _Exits) -> Generator[Planned, None, _Output]:
        covers_whole_flow = before.node == START and exits.slot == END
        node = FlowNode(
            number=next(self._gathers),
            error_slot=exits.error_slot,
            handler=exits.handler,
            name=flow.handler.task.name,
            handles="flow" if covers_whole_flow else "part",
        )
        yield self._plan_step(node, flow.handler, _Output(node.number, {FlowFailure: "on_error"}))
        return (yield from self._part(flow.flow, before, exits._replace(handler=node.number)))

    def _finish(self, flow: _Guarded[Any], before: _Output, exits: _Exits) -> Generator[Planned, None, _Output]:
        name = flow.handler.task.name
        if before.node != START or exits.slot != END:
            raise FlowDefinitionError(
                f"on_finish({name}) is set on a part of a flow; "
                "set it on the outermost flow, or start that part from a task with ctx.run"
            )
        number = next(self._gathers)
        node = FlowNode(number=number, handler=self._finish_handler, name=name, handles="part", is_finish=True)
        self._finish_handler = number
        yield self._plan_step(node, flow.handler, _Output(node.number, {FlowOutcome: "on_finish"}))
        return (yield from self._part(flow.flow, before, exits))

    def _gather(self, flow: _Gather[Any], before: _Output, exits: _Exits) -> Generator[Planned, None, _Output]:
        number = next(self._gathers)
        members = flow.known if self._is_trial else flow.read()
        count = 0
        types: dict[Any, str] = {}
        for member in members:
            slot = f"{number}:{count}"
            if flow.returns_errors:
                # A failure that the gather returns as a value does not reach the enclosing handlers.
                member_exits = _Exits(slot=slot, error_slot=slot, skip_slot=slot)
            else:
                member_exits = exits._replace(slot=slot, skip_slot=slot)
            output = yield from self._part(member, before, member_exits)
            types |= output.types
            count += 1

        after = START if count else before.node
        node = FlowNode(number=number, slot=exits.slot, after=after, members=count, returns_errors=flow.returns_errors)
        yield Planned(node)
        if flow.returns_errors:
            types = {Outcome[kind]: name for kind, name in types.items()}
        return _Output(number, {list[kind]: f"gather({name})" for kind, name in types.items()}, may_be_gather=True)

    def _plan_step(self, node: FlowNode, call: TaskCall[Any] | PartialCall[Any], before: _Output) -> Planned:
        task = call.task
        first = self._flow.first or call.task
        if task.service is not first.service:
            raise FlowDefinitionError(f"a flow cannot mix tasks from different services: {first.name}, {task.name}")
        if task.settings.id is not None:
            raise FlowDefinitionError(f"step {task.name} cannot use the id option, because it gets its flow's ID")
        if task.settings.unique or task.settings.idempotency_key is not None:
            raise FlowDefinitionError(
                f"step {task.name} cannot use an idempotency key or the unique option; "
                "use .options() to set idempotency_key and unique to None"
            )
        if isinstance(call, PartialCall):
            return Planned(node, call, _parameter(call, before))
        return Planned(node, call)


def _parameter(step: PartialCall[Any], before: _Output) -> str | None:
    """Return the name of the parameter that receives the previous step's result, or `None` if there is none.

    Raises `FlowDefinitionError` if a required argument is missing or the types are incompatible.
    """
    task = step.task
    receiver = None
    if step.open and before.node != START:
        receiver = step.open[0]
    for name in step.open:
        if name != receiver and task.parameters[name].is_required:
            method = "call" if receiver is None else "partial"
            raise FlowDefinitionError(
                f"step {task.name} is missing argument {name!r}; pass it with .{method}({name}=...)"
            )
    if receiver is None:
        return None

    declared = task.parameters[receiver].type
    wanted = declared
    item = paged_type(declared)
    if item is not None:
        if not before.may_be_gather or task.mode != "async":
            raise FlowDefinitionError(
                f"step {task.name}: a Results parameter requires an async task that directly follows a gather; "
                f"annotate {receiver!r} as a list instead"
            )
        wanted = list[item]
    for returned, source in before.types.items():
        if not fits(returned, wanted):
            raise FlowDefinitionError(
                f"{source} returns {type_name(returned)}, but the next step {task.name} takes "
                f"{receiver}: {type_name(declared)}; change one of the annotations"
            )
    return receiver
