"""Compare the current formats with the golden files. CONTRIBUTING.md explains what to do if they differ."""

import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from msgspec import Struct, msgpack

import fogactors
from fogactors.features.access import redis_selectors
from fogactors.runtime.config.token import decode_token
from fogactors.wire.access import ACCESS_ROLES
from tests.formats.golden import RELEASES, read_lines
from tests.formats.records import record_shapes
from tests.formats.structs import REQUIRED, describe_structs, described_classes
lazy from fogactors.edge.offload.handover import SavedHandover

pytestmark = pytest.mark.part("contrib.celery", "deploy", "edge")  # The golden files include their formats.

SOURCE = Path(fogactors.__file__).parent
FILES = ("structs.txt", "records.txt")

FLOW_KEYS = "".join(rf"\nfog:flow:#_#.flow{part}" for part in ("", ":open", ":pending", ":ready", ":taken"))
RETIRED = {
    # Version 0.5 has raised every format number. Stored heartbeats of any version are still decoded.
    "edge_protocol = 'site/1'",
    "store_protocol = b'FOGSTOR1'",
    "journal_version = 6",
    "store_format = 1",
    "publish site.up.north [] type=site/1 message_id correlation_id user_id =",
    "string fog:beat:north:site:#:# = $: beat/1",
    'heartbeat.schema: str = "beat/1"',
    # These structs are now dataclasses, which are also encoded as objects.
    "cancellation: object",
    "task_status: object",
    # The state `scheduled` was added. Only gateways send a status to another version, and 0.4 decodes this state.
    "task_status.state: 'cancelled' | 'expired' | 'failed' | 'succeeded' | 'worker_lost' | 'queued or unknown' | "
    "'result_expired' | 'running' | 'waiting' (required)",
    # No limited task waits in a worker any longer. The field has a default, and unknown fields are ignored.
    *(f"{load}.limited: int(ge=0, le={2**53}) = 0" for load in ("heartbeat", "inspection.load", "metrics.tiers[]")),
    # The command `validate` was added, with the same effect as `inquire` below.
    *(
        f"{message}.command: 'cancel' | 'describe' | 'drain' | 'inquire' | 'inspect' | 'logs' | 'pause' | 'ping' | "
        "'place' | 'refresh' | 'resume' | 'stack' | 'summarize' | 'tree' | 'where' (required)"
        for message in ("control", "control_reply")
    ),
    # The command `inquire` was added. A process ignores a command that it cannot decode, and never replies to it.
    *(
        f"{message}.command: 'cancel' | 'describe' | 'drain' | 'inspect' | 'logs' | 'pause' | 'ping' | 'place' | "
        "'refresh' | 'resume' | 'stack' | 'tree' | 'where' (required)"
        for message in ("control", "control_reply")
    ),
    # Two requests were added. A site sends them only after its gateway has delivered a release or an inquiry.
    "edge_request: array<Beat> | array<Call> | array<Cancel> | array<Download> | array<FlowRequest> | array<Forward> | "
    "array<Health> | array<Offer> | array<Outcome> | array<Poll> | array<Upload> | array<Where>",
    # The limit was raised. Sites have always sent longer tracebacks, whose reports a 0.3 gateway rejects.
    'site_report.failures[].traceback: str(max_length=1000) = ""',
    # The default was raised, and also applies to stored schedules. An older worker still drops a run after a day.
    "schedule.definition.timing.missed_within_s: float = 86400.0",
    # An item has an optional fourth element, the fingerprint of its request.
    "actor_store_batch.3:items: list[tuple[str, str, str]] (required)",
    # These times are now a century later, which the shapes do not recognize as times. Earlier ones are still read.
    "hash fog:budget:usage [steps <unix ms>] = #",
    "zset fog:budget:buckets [steps <unix ms>] = <unix ms>",
    "zset fog:cancelled [#:#] = <unix ms>",
    # The scenario's failed flow has a dead letter, so it gets these unchanged records only after that has been handled.
    "hash fog:flow:#_#.flow [indexed] = #",
    f"list fog:budget:recent = <unix ms> <unix ms> #{FLOW_KEYS}",
    f"zset fog:budget:evictable [<unix ms> <unix ms> #{FLOW_KEYS}] = #",
}
"""The lines of released golden files that no longer apply. Explain why each change is compatible."""

RETIRED_PATTERN = re.compile(
    r"limit_changed\b|\w+ fog:limit:(keyed|keys|names|permits|rule|state|statuses|tickets|waiting)\b"
)
"""The notification and the records of the limiter that fair queues have replaced.

Its tasks stayed in the broker, and its records expire. `test_data_directory.py` shows that those tasks still run, and
`tests/features/limits/test_store.py` shows that a rate continues from `fog:limit:state`.
"""

PRIVATE = (
    # The processes of one worker always run the same version.
    "fogactors.tasks.define.batch.",
    "fogactors.tasks.define.devices.",
    "fogactors.tasks.run.process.",
    "fogactors.runtime.workers.",
    "fogactors.logs.records.LogStyle",
    "fogactors.tasks.define.context.AttemptInfo",
    "fogactors.tasks.define.retry.Classified",
    "fogactors.tasks.run.timeshare.QueueUsage",
    # These modules read the output of other programs, or a subset of the fields of a covered message.
    "fogactors.roles.cluster.",
    "fogactors.runtime.config.",
    "fogactors.cli.demo.",
    "fogactors.console.",
    "fogactors.ops.",
    "fogactors.tasks.executor.rerouting.",
    "fogactors.wire.codec",
)
"""The modules and structs that the golden files do not cover."""

TRANSIENT = """
    fog:actor:wake: fog:beat:@job: fog:beat:@process: fog:budget:probe fog:cluster:events fog:done: fog:done:probe
    fog:limit:due: fog:limit:holder: fog:probe:a fog:probe:b fog:replication fog:sites:certificate
"""
"""The channels, and the keys that hold no persistent data."""
UNRECORDED = """
    fog:actor:crashes: fog:actor:migrated fog:actor:suspects: fog:attempt:released: fog:attempt:threads: fog:budget:lead
    fog:format fog:payload:idle fog:payload:part: fog:payload:shortages fog:schedule:failing fog:window:waiting:
    fog:cluster: fog:cluster:blank: fog:cluster:recovering fog:cluster:stopping fog:cluster:watch fog:incarnation:
    rabbitmq:cluster:members rabbitmq:node: fog:limit:dismissed: fog:limit:idle fog:limit:state: fog:limit:statuses
    fog:limit:cancelled fog:limit:overrides fog:limit:starts: fog:limit:turns: fog:payload:outboxes
"""
"""The keys that the scenario does not write. Most need a fault, a cluster or 0.3. Only their names are checked."""


@pytest.fixture(scope="module")
def current() -> dict[str, set[str]]:
    with TemporaryDirectory() as name:
        return {"structs.txt": set(describe_structs()), "records.txt": set(record_shapes(Path(name)))}


@pytest.mark.parametrize("name", FILES)
def test_formats_match_the_newest_golden_files(current: dict[str, set[str]], name: str):
    assert current[name] == read_lines(RELEASES[-1], name)


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("name", FILES)
def test_released_formats_are_only_extended(current: dict[str, set[str]], name: str, release: str):
    missing = read_lines(release, name) - current[name] - RETIRED
    assert {line for line in missing if not RETIRED_PATTERN.match(line)} == set()


@pytest.mark.parametrize("release", RELEASES)
def test_new_fields_of_released_structs_have_defaults(current: dict[str, set[str]], release: str):
    released = read_lines(release, "structs.txt")
    paths = {line.partition(": ")[0] for line in released}
    structs = {path.rpartition(".")[0] for path in paths}
    required = {line.partition(": ")[0] for line in current["structs.txt"] if line.endswith(REQUIRED)}
    assert {path for path in required - paths if path.rpartition(".")[0] in structs} == set()


def test_every_message_type_has_a_golden_entry():
    found = {each for path in SOURCE.rglob("*.py") for each in message_types(path)} - described_classes()
    names = {f"{each.__module__}.{each.__name__}" for each in found}
    assert {name for name in names if not name.startswith(PRIVATE)} == set()


def message_types(path: Path) -> Iterator[type]:
    """Yield the structs that a module passes to a decoder, and those that it defines for the wire."""
    text, module = path.read_text(encoding="utf-8"), ".".join(path.relative_to(SOURCE.parent).with_suffix("").parts)
    if module.startswith("fogactors.contrib.django") or not re.search(r"decode|Decoder|Struct", text):
        return  # Django is not installed in the test environment.
    names = set(re.findall(r"[dD]ecode\w*\((?:[^()]|\([^()]*\))*", text))
    names = {word for call in names for word in re.findall(r"\b_?[A-Z]\w+", call)}
    is_protocol = path.stem in ("messages", "protocol")
    for name, body in re.findall(r"^class (\w+)(\(.*(?:\n(?: .*)?)*)", text, re.MULTILINE):
        if is_protocol or re.search(r"array_like=True|^    schema:", body, re.MULTILINE):
            names.add(name)
    for name in names:
        value = getattr(import_module(module), name, None)
        if isinstance(value, type) and issubclass(value, Struct) and value is not Struct:
            yield value


def test_every_key_prefix_has_a_golden_record():
    texts = [path.read_text(encoding="utf-8") for path in (*SOURCE.rglob("*.py"), *SOURCE.rglob("*.lua"))]
    texts += (selector for role in ACCESS_ROLES for selector in redis_selectors(role))
    prefixes = {prefix for text in texts for prefix in re.findall(r"[\"'~`]((?:fog|rabbitmq):[a-z_:@]+)", text)}
    keys = {line.split()[1] for line in read_lines(RELEASES[-1], "records.txt")}
    missing = {prefix for prefix in prefixes if not any(key.startswith(prefix) for key in keys)}
    assert missing == {*TRANSIENT.split(), *UNRECORDED.split()}


def test_released_join_token_is_accepted():
    token = "fog1.eJxLzC0sKLbS1y_OLEnVy8svKsmwKk5NLkotcUhOzStJLdJXNXIDAPlbDRY"  # noqa: S105
    assert decode_token(token) == ("north", "amqps://site.north:secret@center/%2F")


def test_task_offloaded_by_0_3_still_belongs_to_the_center():
    """Version 0.3 saved a plain tuple, which the golden files do not describe."""
    entry = b"\x92\xc3\xa4busy"
    saved = msgpack.decode(entry, type=SavedHandover)
    assert msgpack.encode(saved) == entry
    assert saved == SavedHandover(is_accepted=True, reason="busy")
