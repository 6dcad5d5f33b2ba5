"""RabbitMQ's management API: the one place that speaks HTTP to the broker. Policies, and the difference between the
topology that is wanted and the one that is there, which AMQP never tells."""

from __future__ import annotations

import re
import ssl
from collections.abc import AsyncGenerator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote, urlsplit

import httpx2

from fogactors.errors import AccessRefused, BusUnavailable, ConfigError
from fogactors.wire.definitions import policies, policy_definition, policy_name
from fogactors.wire.topology import Policy, Queue, Topology

TIMEOUT_S: Final = 10.0
REPLACE: Final = "the broker refuses to change it (PRECONDITION_FAILED): empty and delete it, then apply again"
UNBIND: Final = "messages come by it as well: unbind it, or add it to the bindings"


@dataclass(frozen=True, slots=True)
class Difference:
    """One thing that is not as the topology says. `what`: `exchange tasks.direct`, `policy fog.dlq` ... `todo`: what an
    operator has to do, where declaring it again does not mend it. `fatal`: a declare would be refused for it."""

    what: str
    wanted: str
    found: str
    todo: str = ""
    fatal: bool = False
    policy: str = ""
    """The foreign policy or operator policy that causes it."""

    @property
    def summary(self) -> str:
        """Return the difference in words, without what to do."""
        return f"{self.what}: wanted {self.wanted}, found {self.found}"

    def __str__(self) -> str:
        return self.summary + (f"; {self.todo}" if self.todo else "")


class Management:
    """One client of the management API. `url`: `http://user:password@host:15672`, or `https` and the options of TLS
    that a broker's URL takes, `?cafile=/run/ca.pem`. Methods raise `BusUnavailable`, and `AccessRefused` for a wrong
    password, a missing permission or a certificate that is not trusted."""

    def __init__(self, client: httpx2.AsyncClient, user: str, vhost: str) -> None:
        self._client = client
        self._user = user
        self._vhost_name = vhost
        self._vhost = quote(vhost, safe="")

    @classmethod
    @asynccontextmanager
    async def open(cls, url: str, vhost: str = "/fog") -> AsyncGenerator[Management]:
        """Raises `ConfigError` for what is no URL of it."""
        base, user, password = _parsed(url)
        # trust_env off: a proxy for the world outside is not the way to our own broker.
        login, trusted = httpx2.BasicAuth(user, password), _tls_verify(url)
        async with httpx2.AsyncClient(
            base_url=base, auth=login, timeout=TIMEOUT_S, trust_env=False, verify=trusted
        ) as client:
            yield cls(client, user, vhost)

    def __str__(self) -> str:
        return f"the management API at {self._client.base_url}"

    async def check_login(self) -> None:
        await self._call("GET", "/api/whoami")

    async def nodes(self) -> list[dict[str, Any]]:
        """Return the members of the cluster, also those that are down. Needs the tag monitoring."""
        return await self._call("GET", "/api/nodes", needs="the tag monitoring")

    async def permissions(self) -> list[dict[str, Any]]:
        """Return what each user may do in the virtual host. Needs the tag administrator.

        A user without any virtual host is listed with empty permissions; users of other virtual hosts are left out.
        """
        needs = "the tag administrator"
        rows = await self._call("GET", f"/api/vhosts/{self._vhost}/permissions", needs=needs)
        barred = await self._call("GET", "/api/users/without-permissions", needs=needs)
        return [*rows, *({"user": user["name"], "configure": "", "write": "", "read": ""} for user in barred)]

    async def apply_policies(self, topology: Topology) -> None:
        """Set the policy of each queue. Do it before the queue is declared, so that it never lives without its
        limits."""
        for name, policy in policies(topology):
            await self._call("PUT", f"/api/policies/{self._vhost}/{quote(name, safe='')}", json=policy)

    async def diff(self, topology: Topology) -> list[Difference]:
        """Return what is missing or different. What is there and not in the topology is left out: it is another's."""
        found: list[Difference] = []
        exchanges = {each["name"]: each for each in await self._list("exchanges")}
        for exchange in topology.exchanges:
            found.extend(_entity_differences("exchange", exchange.name, exchange.type, exchanges.get(exchange.name)))
        queues = {each["name"]: each for each in await self._list("queues")}
        policies = await self._list("policies")
        for queue in topology.queues:
            found.extend(_entity_differences("queue", queue.name, queue.type, queues.get(queue.name)))
            found.extend(_policy_differences(queue, policies))
        for family in topology.families:
            found.extend(_policy_differences(family.queue, policies))
        for name, actual in queues.items():
            if (queue := _wanted(topology, name)) is not None:
                found.extend(_operator_differences(queue, actual, policies))
        bound = {(each["source"], each["routing_key"], each["destination"]) for each in await self._list("bindings")}
        for binding in topology.bindings:
            if (binding.exchange, binding.key, binding.queue) not in bound:
                found.append(Difference(f"binding of {binding.queue} to {binding.exchange}", repr(binding.key), "none"))
        ours = {(each.exchange, each.key, each.queue) for each in topology.bindings}
        names = {queue.name for queue in topology.queues}
        for source, key, name in sorted(bound - ours):
            if source and name in names:  # every queue is bound to the default exchange
                found.append(Difference(f"binding of {name} to {source}", "none", repr(key), UNBIND))
        return found

    async def queues(self) -> list[dict[str, Any]]:
        """Return the queues as the broker lists them. Their counts are up to 5 s old."""
        return await self._list("queues")

    async def samples(self, queue: str, age_s: int, every_s: int) -> dict[str, Any]:
        """Return a queue with samples of its lengths and counts, newest first. The broker keeps an hour of them."""
        query = "&".join(f"{what}_age={age_s}&{what}_incr={every_s}" for what in ("lengths", "msg_rates"))
        return await self._call("GET", f"/api/queues/{self._vhost}/{quote(queue, safe='')}?{query}")

    async def consumers(self) -> list[tuple[str, str]]:
        """Return the queue and the name of the connection of each consumer that the broker's statistics have."""
        rows = await self._call("GET", f"/api/vhosts/{self._vhost}/connections?columns=name,user_provided_name")
        names: dict[str, str] = {row["name"]: row.get("user_provided_name") or row["name"] for row in rows}
        return [
            (each["queue"]["name"], names[channel["connection_name"]])
            for each in await self._list("consumers")
            if (channel := each.get("channel_details")) and channel.get("connection_name") in names
        ]

    async def create_vhost(self) -> None:
        """If there is none."""
        await self._call("PUT", f"/api/vhosts/{self._vhost}", needs="the tag administrator")

    async def delete_queue(self, name: str) -> None:
        await self._call("DELETE", f"/api/queues/{self._vhost}/{quote(name, safe='')}")

    async def _list(self, what: str) -> list[dict[str, Any]]:
        return await self._call("GET", f"/api/{what}/{self._vhost}")

    async def _call(self, method: str, path: str, *, json: Any = None, needs: str = "") -> Any:
        where = str(self)
        try:
            response = await self._client.request(method, path, json=json)
        except httpx2.HTTPError as error:
            reason = f"{type(error).__name__} {error}".strip()
            if "CERTIFICATE_VERIFY_FAILED" in reason:
                raise AccessRefused(f"{where} shows a certificate that is not trusted: {reason}") from error
            raise BusUnavailable(f"{where} cannot be reached: {reason}; is [bus] management_url right?") from error
        text = response.text.strip()[:200]
        if response.status_code == 404 and method == "GET":
            raise AccessRefused(f"{where} knows no virtual host {self._vhost_name!r}; create it, or correct [bus] url")
        if 400 <= response.status_code < 500:
            needs = needs or ("a right password and the tag management" if method == "GET" else "the tag policymaker")
            raise AccessRefused(f"{where} refuses user {self._user!r} {method} {path}, which needs {needs}: {text}")
        if response.status_code >= 500:
            raise BusUnavailable(f"{where} answered {response.status_code} to {method} {path}: {text}")
        return response.json() if response.content else None


def _parsed(url: str) -> tuple[str, str, str]:
    """Base URL, user and password."""
    try:
        parts = urlsplit(url)
        port = parts.port or (15671 if parts.scheme == "https" else 15672)
    except ValueError:
        parts, port = urlsplit(""), 0
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ConfigError("[bus] management_url must be a URL such as http://user:password@host:15672")
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    return f"{parts.scheme}://{host}:{port}", unquote(parts.username or "guest"), unquote(parts.password or "guest")


def _tls_verify(url: str) -> ssl.SSLContext | bool:
    """Return what httpx2 takes as `verify`. Raises `ConfigError` for a file that cannot be used."""
    parts = urlsplit(url)
    options = dict(parse_qsl(parts.query))
    if parts.scheme != "https" or not options:
        return True
    try:
        context = ssl.create_default_context(cafile=options.get("cafile"))
        if certificate := options.get("certfile"):
            context.load_cert_chain(certificate, options.get("keyfile"))
    except OSError as error:  # ssl.SSLError too
        raise ConfigError(f"[bus] management_url: its TLS files cannot be used: {error}") from error
    return context


def _entity_differences(what: str, name: str, kind: str, actual: dict[str, Any] | None) -> Iterator[Difference]:
    """Of a queue or an exchange: what a broker never changes, but refuses a declare for."""
    if actual is None:
        yield Difference(f"{what} {name}", kind, "none")
        return
    if actual["type"] != kind:
        yield Difference(f"{what} {name}", kind, actual["type"], REPLACE, fatal=True)
        return
    for key, wanted in (("durable", True), ("auto_delete", False), ("internal", False), ("exclusive", False)):
        if actual.get(key, wanted) != wanted:
            yield Difference(f"{what} {name} {key}", str(wanted).lower(), str(actual[key]).lower(), REPLACE, fatal=True)
    for key, value in sorted(actual["arguments"].items()):
        if key != "x-queue-type":
            yield Difference(f"{what} {name} argument {key}", "none", str(value), REPLACE, fatal=True)


def _policy_differences(queue: Queue, policies: list[dict[str, Any]]) -> Iterator[Difference]:
    name, wanted = policy_name(queue.name), policy_definition(queue)
    ours = next((each for each in policies if each["name"] == name), None)
    if ours is None:
        if wanted:
            yield Difference(f"policy {name}", ", ".join(f"{key} {value}" for key, value in wanted.items()), "none")
        return
    actual: dict[str, Any] = ours["definition"]
    for key in sorted(wanted.keys() | actual.keys()):
        if wanted.get(key) != actual.get(key):
            yield Difference(f"policy {name} {key}", _format(wanted.get(key)), _format(actual.get(key)))
    # Only one policy applies to a queue: one of somebody else's with a higher priority takes all of our limits away.
    in_force = max(
        (each for each in policies if _applies(each, queue)),
        key=lambda each: (each["priority"], each is not ours),  # of equals the broker takes any
        default=None,
    )
    if in_force is not ours:
        other = in_force["name"] if in_force else ""
        foreign = "" if other.startswith(policy_name("")) else other
        yield Difference(f"policy in force for queue {queue.name}", name, other or "none", policy=foreign)


def _wanted(topology: Topology, name: str) -> Queue | None:
    """Return a queue as the topology wants it, with the policy of its family if it has none of its own."""
    own = next((queue for queue in topology.queues if queue.name == name), None)
    families = [family for family in topology.families if name.startswith(family.prefix)]
    if not families or (own is not None and own.policy != Policy()):
        return own
    return Queue(name, policy=max(families, key=lambda family: len(family.prefix)).policy)


def _operator_differences(queue: Queue, actual: dict[str, Any], policies: list[dict[str, Any]]) -> Iterator[Difference]:
    """Yield the limits of a queue, `actual` as the broker lists it, that an operator policy lowers or adds to ours."""
    if not actual.get("operator_policy"):
        return
    wanted, in_force = policy_definition(queue), actual["effective_policy_definition"]
    todo = f"the operator policy {actual['operator_policy']} says so: ask the broker's administrator to change it"
    # The operator policy is not the cause of a value that the queue's ordinary policy has, too.
    ordinary = next((each["definition"] for each in policies if each["name"] == actual.get("policy")), wanted)
    for key in sorted(in_force):
        if in_force[key] not in (wanted.get(key), ordinary.get(key)):
            what = f"{key} in force for queue {queue.name}"
            yield Difference(
                what, _format(wanted.get(key)), _format(in_force[key]), todo, policy=actual["operator_policy"]
            )


def _applies(policy: dict[str, Any], queue: Queue) -> bool:
    kind = "streams" if queue.type == "stream" else "quorum_queues"
    try:
        return policy["apply-to"] in ("all", "queues", kind) and re.search(policy["pattern"], queue.name) is not None
    except re.error:  # the broker's expressions know a little more than ours
        return False


def _format(value: Any) -> str:
    return "none" if value is None else str(value)
