"""The `fogactors limit` commands, which list and override limits, and cancel the tasks of a key."""

import sys
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from typing import Annotated, Any

import typer

from fogactors.cli.common import Json, in_loop, print_json, print_result, remote_store
from fogactors.errors import ConfigError, LimitError
from fogactors.features.client import CLIENT_HOOKS
from fogactors.features.limits.manage import KnownLimit, LimitClient, announced_limits, limit_id, split_id
from fogactors.features.limits.overrides import Override, OverrideStore
from fogactors.ops.formats import limit_text
from fogactors.ops.overrides import override_text
from fogactors.runtime.boot import print_stderr, run_loop
from fogactors.runtime.connect import connect
from fogactors.runtime.observe.terminal import PlainTable, create_console
from fogactors.runtime.project import remote_settings, run_main
from fogactors.tasks.client.tracker import Tracker

limit = typer.Typer(description="List and override limits, and cancel the tasks of a key.", no_args_is_help=True)

Id = Annotated[
    str, typer.Argument(metavar="SERVICE/NAME", description="The task or the shared limit, such as shop/vendor.")
]
Key = Annotated[
    str | None,
    typer.Option("--key", metavar="VALUE", description="One value of the per or fair argument, such as acme."),
]


@limit.command("list")
@in_loop
async def list_(
    service: Annotated[
        str | None, typer.Argument(metavar="[SERVICE]", description="List only this service's limits.")
    ] = None,
    json: Json = False,
) -> None:
    """List the limits with their rules in the code, and their overrides."""
    async with remote_store("limit") as store:
        limits = [known for known in await announced_limits(store) if service in (None, known.service)]
        overrides = await OverrideStore(store).list(service)
    if json:
        print_json({"limits": [_to_json(known) for known in limits], "overrides": overrides})
    elif limits or overrides:
        create_console().print(_table(limits, overrides))
    else:
        print_stderr("no limits found; a limit appears once a worker of its service starts")


@limit.command("set")
@in_loop
async def set_(
    id_: Id,
    key: Key = None,
    rate: Annotated[
        str | None, typer.Option("--rate", metavar="RATE", description="The rate of starts, such as 10/s.")
    ] = None,
    at_once: Annotated[
        int | None, typer.Option("--at-once", metavar="N", description="The number of concurrent attempts.")
    ] = None,
    weight: Annotated[
        int | None, typer.Option("--weight", metavar="N", description="The key's share of the turns; 1 by default.")
    ] = None,
    json: Json = False,
) -> None:
    """Override a limit, or one of its keys.

    The override persists across deployments. Omitted options keep the values that were set before."""
    service, name = split_id(id_)
    async with _open_client(service) as client:
        override = await client.set(name, key, rate=rate, at_once=at_once, weight=weight)
    print_result(json, override, f"{_title(limit_id(service, override.limit), key)}: {override_text(override)}")


@limit.command()
@in_loop
async def remove(id_: Id, key: Key = None, json: Json = False) -> None:
    """Remove an override, so that the rule in the code applies again."""
    service, name = split_id(id_)
    async with _open_client(service) as client:
        if not await client.remove(name, key):
            raise LimitError(f"{_title(id_, key)} has no override; run `fogactors limit list` to list the overrides")
    print_result(json, {"removed": id_, "key": key}, f"removed the override of {_title(id_, key)}")


@limit.command()
def cancel(
    id_: Annotated[
        str,
        typer.Argument(
            metavar="SERVICE/FIELD", description="The last name in a per or fair option, such as shop/tenant."
        ),
    ],
    value: Annotated[str, typer.Argument(metavar="VALUE", description="The key, such as acme.")],
    yes: Annotated[bool, typer.Option("--yes", "-y", description="Do not ask for confirmation.")] = False,
    json: Json = False,
) -> None:
    """Cancel the unfinished tasks of one key, and their flows.

    Asks for confirmation. Delayed tasks and retries are cancelled when they become due, and are not counted. Tasks that
    are submitted later are kept."""
    service, field = split_id(id_)

    async def check() -> None:
        async with _open_client(service) as client:
            await client.check_field(field)

    async def run() -> int:
        async with _open_client(service, uses_broker=True) as client:
            count = await client.cancel(field, value)
        print_result(json, {"cancelled": count}, f"tasks and flows cancelled: {count:,}")
        return 0

    if not yes:
        run_loop(check)
        what = f"all unfinished tasks with {id_}={value!r}, and their flows"
        if not sys.stdin.isatty():
            raise ConfigError(f"cannot ask for confirmation without a terminal; use --yes to cancel {what}")
        typer.confirm(f"Permanently cancel {what}?", abort=True, err=True)
    run_main(run)


@asynccontextmanager
async def _open_client(service: str, *, uses_broker: bool = False) -> AsyncGenerator[LimitClient]:
    settings = remote_settings()
    async with connect(settings, "limit") as clients:
        store = await clients.open_store()
        if uses_broker:
            await clients.open_bus()
        ttl_s = settings.store.result_ttl_s
        tracker = Tracker(clients.bus, store, CLIENT_HOOKS, result_ttl_s=ttl_s, now=store.clock.now)
        try:
            yield LimitClient(store, service, tracker.cancel_without_reply)
        finally:
            await tracker.close()


def _title(id_: str, key: str | None) -> str:
    return id_ if key is None else f"{id_} key {key}"


def _to_json(known: KnownLimit) -> dict[str, Any]:
    names = ("at_once", "interval_s", "keep_latest", "is_fair", "debounce_s", "waiting")
    rule = {name: getattr(known.rule, name) for name in names}
    return {"service": known.service, "limit": known.name, **rule, "fields": known.fields, "tasks": sorted(known.paths)}


def _table(limits: Sequence[KnownLimit], overrides: Sequence[Override]) -> PlainTable:
    """Return a table with a row for each limit, followed by a row for each of its overridden keys."""
    defined = {known.id: known for known in limits}
    by_limit: dict[str, dict[str | None, str]] = {id_: {} for id_ in defined}
    for override in overrides:
        by_limit.setdefault(limit_id(override.service, override.limit), {})[override.key] = override_text(override)

    table = PlainTable("limit", "keyed by", "rule in code", "override")
    for id_, texts in sorted(by_limit.items()):
        known = defined.get(id_)
        fields = ", ".join(known.fields) if known else ""
        rule = limit_text(known.rule) if known and known.rule else "(no worker)"
        table.add_row(id_, fields, rule, texts.pop(None, ""))
        for key, text in texts.items():
            table.add_row(f"  {key}", "", "", text)
    return table
