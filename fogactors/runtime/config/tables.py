"""The tables of `actors.toml`.

Each class is a table, each field is a key, and the field's type specifies the valid range. Tables that are passed
directly to a lower layer are defined in that layer. `docs/reference/settings.toml` documents each key.
"""

# This module does not postpone annotations, because the loader would have to compile each one.
from typing import Annotated, Any, Final, Literal

from msgspec import Meta, Struct, field
from msgspec.structs import force_setattr

from fogactors.bus.base import CONNECT_TIMEOUT_S, MAX_BODY, PUBLISH_TIMEOUT_S
from fogactors.errors import ConfigError
from fogactors.features.deadletters.policy import DlqConfig
from fogactors.features.schedules.store import Missed, Overlap, Timing
from fogactors.payloads.config import PayloadConfig
from fogactors.roles.cluster.config import ClusterConfig, host_name
from fogactors.roles.config import HeartbeatConfig, MetricsConfig
from fogactors.store.budget import MEMORY_MB
from fogactors.tasks.client.idempotency import IDEMPOTENCY_TTL_S
from fogactors.tasks.define.devices import parse_provided
from fogactors.tasks.define.placement import LABEL
from fogactors.tasks.define.tiers import DEFAULT_TIERS, MAX_PROCESSES, MAX_SLOTS, Tier
from fogactors.tasks.define.times import SETTLE_MARGIN_S, longest_s
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.history import HistoryConfig
from fogactors.tasks.run.process import RECYCLE_AFTER, START_TIMEOUT_S
from fogactors.util.ranges import YEAR_S, Count, Delay, Port, Seconds
from fogactors.wire.topology import (
    CONSUMER_TIMEOUT_S,
    EVENTS_MAX_LENGTH,
    WORK_MAX_LENGTH,
    WORK_MAX_MB,
    ExchangeType,
    QueueType,
)
from fogactors.wire.url import MEMORY
lazy from fogactors.features.schedules.timing import create_timing

CONSOLE_PORT: Final = 8460
_HIDDEN: Final = ("url", "token", "password", "password_sha256", "provenance")

Name = Annotated[
    str, Meta(pattern=r"^([A-Za-z0-9][A-Za-z0-9_-]{0,62})?\Z", description="at most 63 letters, digits, - and _")
]
Label = Annotated[str, Meta(pattern=rf"^{LABEL.pattern}\Z", description="at most 63 letters, digits, - and _")]
ServiceName = Annotated[
    str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.:-]{0,199}\Z", description="at most 200 letters, digits and . _ : -")
]
ScheduleId = Annotated[
    str,
    Meta(pattern=r"^[a-z0-9_-]{1,50}/[A-Za-z0-9_.:@-]{1,100}\Z", description='"<service>/<name>", as in "shop/report"'),
]
Entity = Annotated[
    str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._:-]{0,126}\Z", description="at most 127 letters, digits and . _ : -")
]
Sha256 = Annotated[str, Meta(pattern=r"^([0-9a-f]{64})?\Z", description="64 hexadecimal digits")]
Secret = Annotated[str, Meta(pattern=r"^(.{12,})?\Z", description="at least 12 characters")]
PublicUrl = Annotated[
    str,
    Meta(
        pattern=r"^(https?://[a-z0-9.-]+(:\d+)?(/[A-Za-z0-9._~-]+)*/?)?\Z",
        description="a URL such as https://example.org/fog",
    ),
]


_EXECUTOR: Final = ExecutorConfig(node="")
"""The default executor settings."""


class Table(Struct, frozen=True):
    """The base class for a table whose representation omits its secrets."""

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        return [(key, getattr(self, key)) for key in self.__struct_fields__ if not key.endswith(_HIDDEN)]

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(f'{key}={value!r}' for key, value in self.__rich_repr__())})"


class NodeSettings(Table, frozen=True, kw_only=True):
    name: Name = ""
    user: str = ""
    cpu: Annotated[float, Meta(ge=0, le=65_536)] = 0.0
    memory_mb: Annotated[int, Meta(ge=0)] = 0
    labels: tuple[Label, ...] = ()
    provides: tuple[str, ...] = ()
    dedicated: bool = False
    link: Literal["unmetered", "metered"] = "unmetered"

    def __post_init__(self) -> None:
        if not self.name:
            force_setattr(self, "name", host_name())
        parse_provided(self.provides)

    @property
    def devices(self) -> dict[str, tuple[str, ...]]:
        """The names of the units that the node provides, by kind."""
        return parse_provided(self.provides)


class BusSettings(Table, frozen=True, kw_only=True):
    url: str = MEMORY
    management_url: str = ""
    boot_wait_s: Delay = CONNECT_TIMEOUT_S
    setup_wait_s: Delay = 0.0
    publish_timeout_s: Seconds = PUBLISH_TIMEOUT_S
    consumer_timeout_s: Annotated[float, Meta(gt=SETTLE_MARGIN_S, le=YEAR_S)] = CONSUMER_TIMEOUT_S
    max_body_bytes: Count = MAX_BODY

    @property
    def max_time_limit_s(self) -> float:
        """The maximum allowed task time limit, in seconds."""
        return longest_s(self.consumer_timeout_s)

    @property
    def is_embedded(self) -> bool:
        """Return whether the broker runs inside this process."""
        return self.url.startswith("memory:")


class StoreSettings(Table, frozen=True, kw_only=True):
    url: str = MEMORY
    result_ttl_s: Seconds = _EXECUTOR.result_ttl_s
    result_inline_bytes: Count = _EXECUTOR.result_inline_bytes
    idempotency_ttl_s: Seconds = IDEMPOTENCY_TTL_S
    step_ttl_s: Delay = _EXECUTOR.step_ttl_s
    memory_mb: Annotated[int, Meta(ge=4, le=1 << 20)] = MEMORY_MB


class TlsSettings(Table, frozen=True, kw_only=True):
    enabled: bool = False
    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""


class ExecutorSettings(Table, frozen=True, kw_only=True):
    concurrency: Annotated[int, Meta(ge=0, le=MAX_SLOTS)] = 0
    processes: Annotated[int, Meta(ge=0, le=MAX_PROCESSES)] = 0
    drain_s: Seconds = _EXECUTOR.drain_s
    watchdog_s: Seconds = _EXECUTOR.watchdog_s
    feed: Literal["each", "off"] = "each"


class TasksSettings(Table, frozen=True, kw_only=True):
    modules: tuple[str, ...] = ()
    service: str = ""
    time_limit_s: Seconds = _EXECUTOR.time_limit_s
    max_queued: Count = WORK_MAX_LENGTH
    max_queued_mb: Count = WORK_MAX_MB
    recycle_after: Count = RECYCLE_AFTER
    process_start_timeout_s: Seconds = START_TIMEOUT_S
    unknown_for_s: Delay = _EXECUTOR.unknown_for_s
    limit_lease_s: Annotated[float, Meta(ge=1, le=3600)] = _EXECUTOR.limit_lease_s


class ProbeSettings(Table, frozen=True, kw_only=True):
    host: str = "127.0.0.1"
    port: Port = 0


class ConsoleSettings(Table, frozen=True, kw_only=True):
    host: str = "127.0.0.1"
    port: Port = CONSOLE_PORT
    url: PublicUrl = ""
    token: Secret = ""
    hide: tuple[str, ...] = ()
    cert_file: str = ""
    key_file: str = ""


class ConsoleUserSettings(Table, frozen=True, kw_only=True):
    """A console user. A user without a password cannot sign in."""

    name: str
    role: Literal["viewer", "operator"] = "viewer"
    password: Secret = ""


class EventsSettings(Table, frozen=True, kw_only=True):
    max_length: Count = EVENTS_MAX_LENGTH
    overflow: Literal["dead-letter", "drop-head"] = "dead-letter"


class ExchangeSettings(Table, frozen=True, kw_only=True):
    """The settings for an exchange.

    The users in `publishers` may publish to the exchange, and the users in `subscribers` may bind queues to it.
    """

    name: Entity
    type: ExchangeType
    publishers: tuple[str, ...] = ()
    subscribers: tuple[str, ...] = ()


class PolicySettings(Table, frozen=True, kw_only=True):
    """Limits for all queues whose names start with `name`. A value of 0, "" or -1 keeps the broker's default."""

    name: Entity
    max_length: Annotated[int, Meta(ge=0)] = 0
    overflow: Literal["", "drop-head", "reject-publish"] = ""
    message_ttl_s: Delay = 0.0
    expires_s: Delay = 0.0
    dead_letter_exchange: str = ""
    dead_letter_key: str = ""
    dead_letter_strategy: Literal["", "at-most-once", "at-least-once"] = ""
    delivery_limit: Annotated[int, Meta(ge=-1)] = -1


class QueueSettings(PolicySettings, frozen=True, kw_only=True):
    """The settings for a queue. Unset limits are inherited from the policy with the longest matching name prefix.

    Each entry in `bindings` is `<exchange> <key>` or the name of a fanout exchange.

    If `priority` is set, the queue can be used by a `TaskQueue` with `declared=True`. Depending on the value, the
    broker has either one queue per priority or a single queue with priority levels.

    If `retry_to` is set, this queue becomes a delay queue for the queue that `retry_to` names.
    """

    type: QueueType = "quorum"
    bindings: tuple[str, ...] = ()
    priority: Literal["", "bands", "levels"] = ""
    retry_to: str = ""
    max_age_s: Annotated[int, Meta(ge=0, le=int(10 * YEAR_S))] = 0
    readers: tuple[str, ...] = ()


class ScheduleSettings(Table, frozen=True, kw_only=True):
    """A schedule for a service. See `Service.every` for the meaning of each key."""

    name: ScheduleId
    task: str
    args: dict[str, Any] | None = None
    cron: str = ""
    every_s: Delay = 0.0
    tz: str = Timing().tz
    overlap: Overlap = Timing().overlap
    missed: Missed = Timing().missed
    missed_within_s: Seconds = Timing().missed_within_s
    missed_max: Count = Timing().missed_max

    def timing(self) -> Timing:
        """Return the schedule's timing and policies. Raises `ConfigError`."""
        if bool(self.cron) == bool(self.every_s):
            raise ConfigError("specify exactly one of cron and every_s")
        options: Any = {key: getattr(self, key) for key in ("tz", "overlap", "missed", "missed_within_s", "missed_max")}
        if not self.cron:
            options |= {"seconds": self.every_s}
        return create_timing(self.cron, options)


class UserSettings(Table, frozen=True, kw_only=True):
    """A user account for the broker and Redis. `fogactors.wire.access` derives its permissions from its roles.

    `login` defaults to the name of the table. A user without a password is not created, although `password_sha256` is
    sufficient to generate the Redis ACL file.
    """

    name: str
    roles: tuple[str, ...]
    tiers: tuple[str, ...] = ()
    services: tuple[ServiceName, ...] = ()
    login: Name = ""
    password: str = ""
    password_sha256: Sha256 = ""

    @property
    def login_name(self) -> str:
        return self.login or self.name


DEFAULT_USERS: Final = (
    UserSettings(name="admin", roles=("admin",)),
    UserSettings(name="operator", roles=("operator",)),
    UserSettings(name="sentinel", roles=("node-sentinel",)),
    UserSettings(name="worker1", roles=("tier-executor",), tiers=("light",)),
    UserSettings(name="worker2", roles=("tier-executor",), tiers=("medium",)),
    UserSettings(name="worker3", roles=("tier-executor",), tiers=("heavy",)),
    UserSettings(name="reaper", roles=("dlq-reaper", "site-gateway")),
    UserSettings(name="metrics", roles=("metrics-sink",)),
    UserSettings(name="submitter", roles=("submitter",)),
    UserSettings(name="submitter2", roles=("submitter",)),
    UserSettings(name="redis", roles=("redis-admin",)),
)


class UpSettings(Table, frozen=True, kw_only=True):
    password: Secret = ""


class UplinkSettings(Table, frozen=True, kw_only=True):
    token: str = ""
    events: tuple[str, ...] = ()
    local: tuple[ServiceName, ...] = ()
    budget_mb: Annotated[float, Meta(gt=0, le=1 << 30)] = 1024.0
    overflow: Literal["reject", "drop-oldest"] = "reject"
    offload_mb: Annotated[float, Meta(ge=0, le=1 << 30)] = 1_000_000.0
    releases: str = ""


class ShutdownSettings(Table, frozen=True, kw_only=True):
    timeout_s: Seconds = 30.0


class LogSettings(Table, frozen=True, kw_only=True):
    level: Literal["debug", "info", "warning", "error"] = "info"
    format: Literal["auto", "text", "json"] = "auto"


class Tables(Table, frozen=True, kw_only=True):
    """All configuration tables, in the order in which they appear in the sample file."""

    node: NodeSettings = field(default_factory=NodeSettings)
    bus: BusSettings = BusSettings()
    store: StoreSettings = StoreSettings()
    payloads: PayloadConfig = field(default_factory=PayloadConfig)
    tls: TlsSettings = TlsSettings()
    tiers: tuple[Tier, ...] = DEFAULT_TIERS
    executor: ExecutorSettings = ExecutorSettings()
    tasks: TasksSettings = TasksSettings()
    heartbeat: HeartbeatConfig = field(default_factory=HeartbeatConfig)
    probe: ProbeSettings = ProbeSettings()
    metrics: MetricsConfig = field(default_factory=MetricsConfig)
    history: HistoryConfig = field(default_factory=HistoryConfig)
    up: UpSettings = UpSettings()
    uplink: UplinkSettings = UplinkSettings()
    console: ConsoleSettings = ConsoleSettings()
    console_users: tuple[ConsoleUserSettings, ...] = ()
    cluster: ClusterConfig = field(default_factory=ClusterConfig)
    dlq: DlqConfig = field(default_factory=DlqConfig)
    events: EventsSettings = EventsSettings()
    exchanges: tuple[ExchangeSettings, ...] = ()
    queues: tuple[QueueSettings, ...] = ()
    policies: tuple[PolicySettings, ...] = ()
    schedules: tuple[ScheduleSettings, ...] = ()
    users: tuple[UserSettings, ...] = DEFAULT_USERS
    shutdown: ShutdownSettings = ShutdownSettings()
    log: LogSettings = LogSettings()
