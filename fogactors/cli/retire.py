"""`fogactors retire`: remove a service that is no longer used."""

import sys
from collections.abc import Iterator
from typing import Annotated, Any

import typer

from fogactors.cli.common import Json, print_line, print_result
from fogactors.errors import ConfigError
from fogactors.ops.formats import count_of
from fogactors.ops.retire import Retirement, RetirementPlan
from fogactors.runtime.boot import print_stderr, run_loop
from fogactors.runtime.connect import connect
from fogactors.runtime.project import remote_settings, run_main
from fogactors.service.service import Service


def retire(
    service: Annotated[str, typer.Argument(description="The name of the service, such as shop.")],
    yes: Annotated[bool, typer.Option("--yes", "-y", description="Do not ask for confirmation.")] = False,
    json: Json = False,
) -> None:
    """Remove the queues, schedules and state of a service that is no longer used.

    Lists what will be removed, and asks for confirmation. Pending tasks are cancelled. Stop the service's workers and
    clients first. Requires the role admin."""
    name = Service(service).name  # Creating a service validates its name.
    settings = remote_settings()

    async def create_plan() -> RetirementPlan:
        async with connect(settings, "retire") as clients:
            return await Retirement(clients, name).plan()

    async def run_plan() -> int:
        async with connect(settings, "retire") as clients:
            await Retirement(clients, name).run(plan)
        outcome = f"the service {name} has nothing to remove" if plan.is_empty else f"retired the service {name}"
        print_result(json, _report(name, plan, is_removed=True), outcome)
        return 0

    plan = run_loop(create_plan)
    if not json:
        for line in _preview(plan):
            print_line(line)
    if not (yes or plan.is_empty):
        _confirm(name, plan, json=json)
    run_main(run_plan)


def _confirm(service: str, plan: RetirementPlan, *, json: bool) -> None:
    if not sys.stdin.isatty():
        print_result(json, _report(service, plan, is_removed=False))
        raise ConfigError(f"cannot ask for confirmation without a terminal; use --yes to retire {service}")
    if json:  # Standard output is reserved for the report.
        for line in _preview(plan):
            print_stderr(line)
    typer.confirm(f"Permanently remove these items of the service {service}?", abort=True, err=True)


def _preview(plan: RetirementPlan) -> Iterator[str]:
    for queue, length in plan.queues.items():
        yield f"queue      {queue}: {count_of(length, 'message')}"
    if plan.tasks.count:
        yield f"tasks      about {plan.tasks.count:,} to cancel, including delayed, limited and suspended ones"
    for schedule_id in plan.schedules:
        yield f"schedule   {schedule_id}"
    for removal in plan.actors:
        counts = (
            count_of(removal.states, "state"),
            count_of(removal.timers, "timer"),
            count_of(removal.messages, "message"),
        )
        yield f"actors     {removal.target}: {', '.join(counts)}"
    for limit in plan.limits:
        yield f"limit      {limit}"
    for placement in plan.placements:
        yield f"placement  {placement}"


def _report(service: str, plan: RetirementPlan, *, is_removed: bool) -> dict[str, Any]:
    actors = {
        removal.target: {"states": removal.states, "timers": removal.timers, "messages": removal.messages}
        for removal in plan.actors
    }
    return {
        "service": service,
        "is_removed": is_removed,
        "queues": plan.queues,
        "tasks": plan.tasks.count,
        "schedules": plan.schedules,
        "actors": actors,
        "limits": plan.limits,
        "placements": plan.placements,
    }
