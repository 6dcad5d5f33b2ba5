"""Apply a release in a safe order, and roll the application back if it does not start."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

from fogactors.deploy.docker import (
    Docker,
    DockerFailed,
    Progress,
    StartFailed,
    deployed_services,
    service_states,
    wait_converged,
)
from fogactors.deploy.override import IMAGE
from fogactors.deploy.plan import ServiceChange, plan_changes, scaled_replicas
from fogactors.deploy.release import ApplicationVersion, Release, ReleaseHistory, write_history
from fogactors.deploy.servers import ServerUpdate
from fogactors.deploy.services import deploy
from fogactors.deploy.stack import BUILT_IN, EXECUTORS, SETTINGS, SINGLE, Document, Stack

_CRASHES: Final = 3
"""The number of failed containers after which a service counts as unable to start."""
_LOG_LINES: Final = 40
_LOG_FIELDS: Final = ("ts", "node", "role", "pid", "logger")
"""The fields of a JSON log record that are omitted when the record is shown as the cause of a failure."""


class ApplicationFailed(DockerFailed):
    """An error that means that a service other than a broker or Redis did not start."""


@dataclass(frozen=True)
class Rollout:
    """The deployment of one release.

    Args:
        deployed: The services before the deployment, as `deployed_services` returns them.
        step_s: The timeout for each step, in seconds. If 0, all services are deployed without waiting.
        all_at_once: Whether to update the brokers and Redis together, and to undo manual changes to any service.
    """

    docker: Docker
    release: Release
    deployed: Mapping[str, Document]
    step_s: float
    report: Progress
    all_at_once: bool = False

    @cached_property
    def stack(self) -> Stack:
        return self.release.stack(scaled_replicas(self.deployed))

    @cached_property
    def changes(self) -> list[ServiceChange]:
        return plan_changes(self.stack, self.deployed)

    def check(self) -> None:
        """Raise `ConfigError` if it is unsafe to change the servers in this way."""
        self._servers.check()

    def run(self) -> None:
        """Apply the changes.

        Raises:
            ApplicationFailed: One of the services after the servers did not start.
            DockerFailed: Another step failed. The services of the later steps are unchanged.
        """
        self._servers.release_volume()
        if not self.step_s:
            deploy(self.docker, self.stack, self.stack.services)
        else:
            self._update([SETTINGS])
            self._servers.run()
            if any(change.service == SETTINGS for change in self.changes):
                self._servers.wait_settings(self.release.application.settings)
            for group in self._groups():
                self._update(group)

        for change in self.changes:
            if change.action == "remove" and change.service != SINGLE:
                self.report(f"removing {change.service}; its volumes are kept")
                self.docker.run("service", "rm", f"{self.stack.name}_{change.service}")

    @cached_property
    def _pending(self) -> list[str]:
        if self.all_at_once:
            return list(self.stack.services)
        return [change.service for change in self.changes if change.action != "remove"]

    @cached_property
    def _servers(self) -> ServerUpdate:
        is_rolling = bool(self.deployed and self.step_s) and not self.all_at_once
        return ServerUpdate(self.docker, self.stack, self.deployed, self._pending, self.step_s, self.report, is_rolling)

    def _groups(self) -> Iterator[list[str]]:
        """Yield the services that follow the servers, in groups that are updated together.

        The application may need the added services that have another image, such as a database. Its own added services,
        such as a web server, come last, so that they submit new kinds of tasks only once the executors can run them.
        """
        stack = self.stack
        added = [name for name in stack.services if name not in BUILT_IN]
        dependencies = [name for name in added if stack.services[name]["image"] != stack.variables[IMAGE]]
        yield dependencies
        earlier = [SETTINGS, *stack.brokers, *stack.stores, *dependencies]
        if self.deployed and not self.all_at_once:
            # A broken release then affects only the first tier, and a host needs memory for only one extra executor.
            yield from ([name] for name in EXECUTORS)
            earlier += EXECUTORS
        yield [name for name in stack.services if name not in earlier]

    def _update(self, group: Collection[str]) -> None:
        names = [name for name in group if name in self._pending]
        if not names:
            return
        self.report(f"updating {', '.join(names)}" if self.deployed else f"starting {', '.join(names)}")
        before = service_states(self.docker, self.stack.name)
        earlier = [task for state in before for task in state.failures]
        # A host may stay down for a long time, which is no reason to roll back the other services.
        stranded = [state.name for state in before if state.lacks_host]
        awaited = [name for name in names if name not in stranded]
        try:
            deploy(self.docker, self.stack, names)
            wait_converged(
                self.docker, self.stack.name, awaited, self.step_s, self.report, crashes=_CRASHES, earlier=earlier
            )
        except DockerFailed as error:
            with suppress(DockerFailed):
                self._report_logs(error, awaited)
            raise ApplicationFailed(str(error)) from error

    def _report_logs(self, error: DockerFailed, names: Collection[str]) -> None:
        """Show the output of the container that failed, or of the services that did not start in time."""
        if isinstance(error, StartFailed) and error.task:
            sources = {error.service: error.task.id}
        else:
            states = service_states(self.docker, self.stack.name)
            late = [state.name for state in states if state.name in names and not state.is_converged]
            sources = {name: f"{self.stack.name}_{name}" for name in late}
        for name, source in sources.items():
            self.report(f"{name} did not start; its log ends with:")
            for line in readable_log(self.docker.logs(source, _LOG_LINES)):
                self.report(f"    {line}")


def readable_log(text: str) -> list[str]:
    """Return the lines of a container's log, with JSON records as text, and without repeated records."""
    records = dict.fromkeys(map(_readable_record, text.splitlines()))
    return "\n".join(records).splitlines()


def _readable_record(line: str) -> str:
    try:
        record: dict[str, Any] = dict(json.loads(line))
    except (ValueError, TypeError):
        return line
    event = record.pop("event", "")
    words = [record.pop("level", ""), record.pop("message", event)]
    words += [f"{key}={value}" for key, value in record.items() if key not in _LOG_FIELDS]
    return " ".join(map(str, words)).strip()


def deploy_release(
    rollout: Rollout, working: tuple[ApplicationVersion, ...], *, after: tuple[ApplicationVersion, ...] | None = None
) -> ReleaseHistory:
    """Run a rollout, record it, and return the new history. If the application fails, restore the last one that worked.

    Args:
        working: The applications that have started, oldest first.
        after: The applications that remain in the history if the rollout succeeds. Defaults to `working`.

    Raises:
        DockerFailed: The rollout failed. The message states whether it was rolled back.
    """
    docker = rollout.docker
    release = rollout.release
    history = ReleaseHistory(release, working if after is None else after)
    write_history(docker, history)  # If this command is interrupted, `rollback` returns to the last working release.
    try:
        rollout.run()
    except ApplicationFailed as error:
        if not working or working[-1] == release.application:
            raise DockerFailed(f"{error}; there is no other release to roll back to") from error
        _restore(rollout, ReleaseHistory(release.with_application(working[-1]), working), error)
        raise DockerFailed(f"{error}; the release was rolled back") from error
    if rollout.step_s:
        history = history.after_success()
        write_history(docker, history)
    return history


def _restore(failed: Rollout, history: ReleaseHistory, error: ApplicationFailed) -> None:
    failed.report("rolling back to the last release that worked")
    docker = failed.docker
    release = history.current
    try:
        write_history(docker, history)
        Rollout(docker, release, deployed_services(docker, release.name), failed.step_s, failed.report).run()
    except DockerFailed as second:
        raise DockerFailed(f"{error}; the rollback also failed: {second}") from error
