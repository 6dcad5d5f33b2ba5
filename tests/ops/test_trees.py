"""The grouping of replies to the `tree` command by process."""

from __future__ import annotations

from datetime import UTC, datetime

import msgspec

from fogactors.core import ActorNode
from fogactors.ops.trees import trees_by_process
from fogactors.wire.messages import ControlReply


def actor(name: str, *children: str) -> ActorNode:
    return ActorNode(name, name, "supervisor", "running", 0, 0, tuple(map(actor, children)))


def reply(role: str, data: object, error: str | None = None) -> ControlReply:
    raw = None if error else msgspec.Raw(msgspec.json.encode(data))
    return ControlReply(id="1", command="tree", node="edge1", role=role, at=datetime.now(UTC), data=raw, error=error)


def test_process_is_listed_once_while_its_actors_change():
    roles = actor("fogactors", "a", "b")
    replies = [reply("a", [roles, actor("actors-shop", "x")]), reply("b", [roles, actor("actors-shop", "x", "y")])]
    [process] = trees_by_process(replies)
    assert (process.roles, [root.id for root in process.roots]) == (("a", "b"), ["fogactors", "actors-shop"])


def test_invalid_replies_do_not_hide_other_processes():
    found = trees_by_process([reply("a", None, "failed"), reply("b", {"x": 1}), reply("c", [actor("fogactors", "c")])])
    assert [(bool(each.error), len(each.roots)) for each in found] == [(True, 0), (True, 0), (False, 1)]
