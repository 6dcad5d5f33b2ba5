"""The command line of `run`, `worker` and `up`, and the steps that all of their processes share."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from fogactors.core import Events
from fogactors.errors import ConfigError, StoreRejected, exit_code
from fogactors.logs.events import Log
from fogactors.logs.records import log_to_stderr
from fogactors.parts import first_result, hooks, required
from fogactors.runtime.boot import print_stderr
from fogactors.runtime.config.settings import Settings, updated
from fogactors.runtime.connect import wait_for_store
from fogactors.runtime.program import Program, needs_servers, runs_scripts
from fogactors.runtime.project import checked, load_settings
from fogactors.runtime.reload import DRAIN_S
from fogactors.runtime.storage import Sync
from fogactors.service import loading
from fogactors.service.service import Service
from fogactors.tasks.define.devices import parse_provided
from fogactors.tasks.define.placement import LABEL
from fogactors.util.patching import check_worker_is_unpatched

Options = Mapping[str, str | None]
"""Settings from the command line or from a service, by dotted key."""


@dataclass(frozen=True, slots=True)
class ServerOptions:
    """The options of `up` that apply to its embedded broker and store."""

    data: Path | None = None
    in_memory: bool = False
    sync: Sync = "full"
    address: tuple[str, int] | None = None

    @property
    def is_customized(self) -> bool:
        return self.data is not None or self.in_memory or self.address is not None


@dataclass(frozen=True, slots=True)
class Command:
    """The command line of `up`, `worker` or `run`. `name` is `up`, `worker` or a role."""

    name: str
    services: tuple[str, ...]
    imports: list[str] | None
    options: Options
    labels: list[str] | None
    tiers: list[str] | None
    reloads: bool = False
    servers: ServerOptions = ServerOptions()
    provides: list[str] | None = None

    def settings(self, urls: Options | None = None) -> Settings:
        """Load and check the settings, with the `urls` that a service specifies. Raises `ConfigError`."""
        for label in self.labels or ():
            if not LABEL.fullmatch(label):
                raise ConfigError(
                    f"invalid label {label!r}: use at most 63 letters, digits, hyphens and underscores; "
                    "to specify several labels, repeat --label"
                )

        options = {**self.options, **(urls or {})}
        if self.reloads:
            options["executor.drain_s"] = str(DRAIN_S)
        settings = checked(load_settings(self.imports, options, is_client=self.name != "up"))
        check_worker_is_unpatched()  # The application and its task modules may have been imported by now.
        labels = {*settings.node.labels, *(self.labels or ())}
        provides = (*settings.node.provides, *(self.provides or ()))
        try:
            parse_provided(provides)
        except ValueError as error:
            raise ConfigError(f"--{error}") from None
        return updated(settings, {"node.labels": tuple(sorted(labels)), "node.provides": provides})

    def check(self, settings: Settings) -> None:
        """Raise `ConfigError` if the options conflict with the settings, or if an optional part rejects them."""
        self._check_tiers(settings)
        if self.servers.is_customized and not settings.bus.is_embedded:
            raise ConfigError(
                "--data, --memory and --listen apply to the embedded broker, but [bus] url specifies an external broker"
            )
        if self.name == "up" and settings.uplink.token:  # Without the part, the site would never forward its tasks.
            required("run_at_site", "--join ([uplink] token)")
        for check_command in hooks("check_command"):
            check_command(self, settings)

    def _check_tiers(self, settings: Settings) -> None:
        names = [tier.name for tier in settings.tiers]
        for name in self.tiers or ():
            if name not in names:
                raise ConfigError(f"unknown tier {name!r}; [tiers] defines: {', '.join(names)}")

    def largest_tier(self, settings: Settings) -> str:
        """Return the largest tier that was given, or "" if there is none. Its workers also serve all smaller tiers."""
        self._check_tiers(settings)
        names = [tier.name for tier in settings.tiers]
        return max(self.tiers or (), key=names.index, default="")


def find_service(target: str) -> Service:
    """Import and return a service. See `fogactors.service.loading.find_service`."""
    return first_result("find_service", target) or loading.find_service(target)


def start_logging(settings: Settings, role: str) -> Events:
    """Configure logging, and return the dispatcher whose events are logged."""
    log_to_stderr(settings.log.level, settings.log.format, node=settings.node.name, role=role)
    events = Events()
    Log().attach(events)
    return events


async def check_store(program: Program, roles: tuple[str, ...], stop: Callable[[int], None]) -> None:
    """Check the store as soon as it is reachable, and call `stop` with an exit code if it cannot be used."""
    store = program.clients.store
    try:
        await wait_for_store(program.settings, store, runs_scripts=runs_scripts(roles))
    except StoreRejected as error:
        print_stderr(str(error))
        if needs_servers(roles):
            stop(exit_code(error))
