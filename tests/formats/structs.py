"""The layout of every struct that is saved, or sent between processes that may run different versions."""

from collections.abc import Iterator
from pkgutil import resolve_name
from typing import Any, cast

import msgspec
from msgspec import NODEFAULT, inspect

STRUCTS = {
    # Messages. The golden files use the keys, which must not change. The classes can be moved or renamed.
    "task": "wire.messages:TaskMessage",
    "result": "wire.messages:TaskResult",
    "event": "wire.messages:EventMessage",
    "dead_letter": "wire.messages:DeadLetter",
    "dead_letter_update": "wire.messages:DeadLetterUpdate",
    "rpc_request": "wire.messages:RpcRequest",
    "rpc_reply": "wire.messages:RpcReply",
    "actor_message": "wire.messages:ActorMessage",
    "actor_reply": "wire.messages:ActorReply",
    "actor_batch": "wire.messages:ActorBatch",
    "heartbeat": "wire.monitoring:Heartbeat",
    "node": "wire.monitoring:NodeState",
    "process": "wire.monitoring:ProcessRecord",
    "site_report": "wire.monitoring:SiteReport",
    "metrics": "wire.monitoring:NodeMetrics",
    "cluster_change": "wire.monitoring:ClusterChange",
    "control": "wire.messages:Control",
    "control_reply": "wire.messages:ControlReply",
    # The data of control replies, and the arguments that fogactors passes to an application's handlers.
    "held_task": "tasks.requests:HeldTaskStatus",
    "activity": "tasks.requests:Activity",
    "inspection": "tasks.executor.inspection:Inspection",
    "signature": "tasks.executor.inspection:Signature",
    "draft": "tasks.executor.drafts:Draft",
    "verdict": "tasks.executor.drafts:Verdict",
    "tree": "core.system:ActorNode",
    "task_failure": "features.actors.outcomes:TaskFailure",
    "flow_failure": "features.flows.results:FlowFailure",
    "flow_outcome": "features.flows.results:FlowOutcome",
    "celery_message": "contrib.celery.message:CeleryMessage",
    "celery_entry": "contrib.celery.beat:EncodedEntry",
    "celery_worker": "contrib.celery.inspection:WorkerSummary",
    # Store records and notifications.
    "actor_record": "features.actors.turn:ActorRecord",
    "actor_problem": "features.actors.turn:ActorProblem",
    "actor_store_batch": "features.actors.store:Batch",
    "actor_replies": "features.actors.store:ReplyBatch",
    "actor_state_changed": "features.actors.store:StateChanged",
    "actors_ready": "features.actors.handoff:ActorsReady",
    "dead_letter_entry": "features.deadletters.store:DeadLetterEntry",
    "dead_letter_usage": "features.deadletters.store:DeadLetterUsage",
    "enrollment": "store.sites:Enrollment",
    "release_folder": "edge.releases.folder:FolderState",
    "release_manifest": "wire.releases:ReleaseManifest",
    "release_order": "wire.releases:ReleaseOrder",
    "flow_head": "features.flows.model:FlowHead",
    "flow_node": "features.flows.model:FlowNode",
    "history": "tasks.history:Record",
    "limit_backup": "features.limits.backups:Backup",
    "limit_key_state": "features.limits.backlogs:KeyState",
    "limit_schedule_due": "features.limits.store:ScheduleDue",
    "limit_override": "features.limits.overrides:_Stored",
    "wait": "features.steps.store:Wait",
    "limit_declaration": "features.limits.manage:_State",
    "limit_state": "features.limits.backlogs:LimitState",
    "results_ready": "store.results:ResultsReady",
    "schedule": "features.schedules.store:Schedule",
    "schedules_changed": "features.schedules.store:SchedulesChanged",
    # The rows of a database outbox.
    "outbox_row": "service.outbox.table:SavedWork",
    # The edge protocol.
    "edge_request": "edge.protocol:AnyRequest",
    "edge_welcome": "edge.protocol:Welcome",
    "edge_forwarded": "edge.protocol:Forwarded",
    "edge_quote": "edge.protocol:Quote",
    "edge_mail": "edge.protocol:Mail",
    "edge_returned_message": "edge.offload.messages:ReturnedMessage",
    "cancellation": "wire.operations:Cancellation",
    "task_status": "wire.operations:TaskStatus",
    "flow_state": "features.flows.model:FlowState",
    "step_status": "features.flows.model:StepStatus",
    # The protocol between `fogactors up` and its clients.
    "instance": "runtime.instance:Instance",
    "store_request": "embedded.store.protocol:StoreRequest",
    "store_reply": "embedded.store.protocol:StoreReply",
    "store_notification": "embedded.store.protocol:StoreNotification",
    "relay_request": "edge.client:Relayed",
    "relay_reply": "edge.client:RelayReply",
    "uplink_status": "wire.sites:UplinkStatus",
    # The releases that `fogactors deploy` stores in a swarm.
    "release_history": "deploy.release:ReleaseHistory",
    # The data directory.
    "saved_message": "embedded.broker.log:_Record",
    "saved_exchange": "wire.topology:Exchange",
    "saved_queue": "wire.topology:Queue",
    "saved_binding": "wire.topology:Binding",
    "saved_command": "edge.commands:_Saved",
    "saved_backlog_files": "edge.files:MessageFiles",
    "saved_handover": "edge.offload.handover:SavedHandover",
    "saved_timeline": "util.timeline:SavedTimeline",
    "saved_loss": "embedded.journal.salvage:Loss",
    "redo_frame": "embedded.journal.changes:Changes",
}
CONSTANTS = {
    "journal_version": "embedded.journal:VERSION",
    "store_format": "store.capabilities:FORMAT",
    "store_format_key": "store.format:FORMAT_KEY",
    "edge_protocol": "edge.protocol:VERSION",
    "store_protocol": "embedded.store.protocol:HEADER",
    "payload_part_bytes": "payloads.backends:Backend.part_bytes",
    "object_store_part_bytes": "payloads.backends:ObjectStore.part_bytes",
}
REQUIRED = " (required)"
_LIMITS = ("gt", "ge", "lt", "le", "min_length", "max_length", "pattern", "tz")


def describe_structs() -> dict[str, str]:
    """Return a line for each constant and each field. The values are empty, because these lines have no examples."""
    lines = [f"{label} = {resolve_name(f'fogactors.{name}')!r}" for label, name in CONSTANTS.items()]
    for label, info in _infos().items():
        lines += (line for line, _ in _walk(info, label, "", ()))
    return dict.fromkeys(lines, "")


def described_classes() -> set[type]:
    """Return the structs that `describe_structs` covers, including the nested ones and their base classes."""
    classes = (cls for info in _infos().values() for _, cls in _walk(info, "", "", ()) if cls)
    return {base for cls in classes for base in cls.__mro__}


def _infos() -> dict[str, inspect.Type]:
    return {label: inspect.type_info(resolve_name(f"fogactors.{name}")) for label, name in STRUCTS.items()}


def _walk(info: Any, path: str, default: str, parents: tuple[type, ...]) -> Iterator[tuple[str, type | None]]:
    """Yield a line for a type and for each of its parts, with the class that the line describes, if any."""
    while isinstance(info, inspect.Metadata):
        info = cast("Any", info.type)
    cls: type | None = getattr(info, "cls", None)
    yield f"{path}: {_name(info)}{default}", cls
    if isinstance(info, inspect.UnionType):
        for member in info.types:
            tag = getattr(member, "tag", None)
            lines = list(_walk(member, path if tag is None else f"{path}<{tag}>", "", parents))
            yield from ((f"{path}: {_name(info)}{default}", lines[0][1]), *lines[1:])
    elif cls and cls not in parents:
        for index, field in enumerate(getattr(info, "fields", ())):
            name = f"{index}:{field.encode_name}" if getattr(info, "array_like", False) else field.encode_name
            yield from _walk(field.type, f"{path}.{name}", _default(field), (*parents, cls))
    else:
        parts = [getattr(info, name) for name in ("key_type", "value_type", "item_type") if hasattr(info, name)]
        for index, part in enumerate(parts or getattr(info, "item_types", ())):
            lines = list(_walk(part, f"{path}[{index or ''}]", "", parents))
            yield from lines if len(lines) > 1 else ()


def _name(info: Any) -> str:
    """Describe a type without its Python names, which are not part of the format."""
    match info:
        case inspect.Metadata():
            return _name(info.type)
        case inspect.UnionType():
            return " | ".join(sorted(map(_name, info.types)))
        case inspect.LiteralType():
            return " | ".join(sorted(map(repr, info.values)))
        case inspect.StructType():
            name = ("array" if info.array_like else "object") + " without unknown fields" * info.forbid_unknown_fields
            return name if info.tag is None else f"{name}<{info.tag}>"
        case inspect.TupleType():
            return f"tuple[{', '.join(map(_name, info.item_types))}]"
        case inspect.CollectionType():
            name = f"list[{_name(info.item_type)}]"
        case inspect.DictType():
            name = f"dict[{_name(info.key_type)}, {_name(info.value_type)}]"
        case _:
            name = type(info).__name__.removesuffix("Type").lower()
    limits = [f"{key}={value}" for key in _LIMITS if (value := getattr(info, key, None)) is not None]
    return f"{name}({', '.join(limits)})" if limits else name


def _default(field: inspect.Field) -> str:
    if field.required:
        return REQUIRED
    value = field.default_factory() if field.default is NODEFAULT else field.default
    # Only the top level is shown, because a nested struct can gain fields.
    return f" = {'{...}' if isinstance(value, msgspec.Struct) else msgspec.json.encode(value).decode()}"
