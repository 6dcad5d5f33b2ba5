"""The forms that submit a task, send a signal and edit a dead letter.

The console does not import the application, so an executor checks the arguments before they are sent.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import anyio
from msgspec import Raw, json

from fogactors.console.actions import operator_for
from fogactors.console.hidden_values import restored
from fogactors.console.monitor import Monitor
from fogactors.console.pages import Query, signature_for
from fogactors.errors import ConfigError
from fogactors.ops.dlq_edit import edited, task_of
from fogactors.ops.signals import send_typed_signal
from fogactors.runtime.connect import create_submitter
from fogactors.tasks.executor.drafts import Draft, Verdict
from fogactors.util.nesting import check_nesting
from fogactors.wire.binary import with_values
from fogactors.wire.calls import BAD_VALUE, fingerprint, is_json, reason
from fogactors.wire.messages import PRIORITIES, ControlReply
from fogactors.wire.notes import without_notes
from fogactors.wire.redaction import HIDDEN
from fogactors.wire.secrets import Secrets

ARGUMENT: Final = "arg."
"""The prefix of the submit form's fields for arguments."""
VALIDATE_S: Final = 5.0
MAX_SENT_FORMS: Final = 1000


@dataclass(slots=True)
class _SentForm:
    lock: anyio.Lock = field(default_factory=anyio.Lock)
    task_id: str = ""


class SentForms:
    """The most recent forms. Each page gives its form a random `nonce`, so only a repeated request is identical."""

    def __init__(self) -> None:
        self._forms: dict[str, _SentForm] = {}

    async def send_once(self, form: Query, send: Callable[[], Awaitable[str]]) -> str:
        """Call `send` unless it has already succeeded for this form, as after a double click. Return the task ID."""
        if "nonce" not in form:
            return await send()
        sent = self._forms.setdefault(fingerprint(dict(form)), _SentForm())
        if len(self._forms) > MAX_SENT_FORMS:
            del self._forms[next(iter(self._forms))]
        async with sent.lock:
            if not sent.task_id:
                sent.task_id = await send()
            return sent.task_id


async def _validate(monitor: Monitor, draft: Draft) -> Verdict | None:
    """Return the verdict of the first executor that has the task, or `None` if none replies. Raises `BusError`."""

    def first_verdict(replies: list[ControlReply]) -> Verdict | None:
        for reply in replies:
            with suppress(*BAD_VALUE):  # An executor that lacks the task replies with `null`.
                return json.decode(reply.data or b"", type=Verdict)
        return None

    replies = await monitor.commands.ask(
        "validate",
        role="tier-executor",
        data=Raw(json.encode(draft)),
        wait_s=VALIDATE_S,
        enough=lambda replies: first_verdict(replies) is not None,
    )
    return first_verdict(replies)


def _fields(form: Query) -> dict[str, str]:
    return {key.removeprefix(ARGUMENT): text for key, text in form.items() if key.startswith(ARGUMENT)}


def _secrets_in(monitor: Monitor, form: Query) -> Secrets:
    fields = _fields(form)
    values = {name: Raw(text) if is_json(text.encode()) else text for name, text in fields.items()}
    name = form.get("task", "").partition("/")[2]
    return Secrets(name, json.encode(values), using=monitor.redactor)


def without_secrets(monitor: Monitor, form: Query) -> dict[str, str]:
    """Return a form to show again, with `(hidden)` in place of the secrets in the fields for arguments."""
    shown: dict[str, str] = _secrets_in(monitor, form).data(_fields(form))
    return {**form, **{ARGUMENT + name: text for name, text in shown.items()}}


async def edit(monitor: Monitor, user: str, form: Query) -> str:
    """Change the arguments of a dead-lettered task, optionally replay the task, and return the dead letter's ID.

    Raises:
        ConfigError: The arguments are invalid, or the dead letter has changed since the form was shown.
        FogError: The broker or the store failed.
    """
    operator = operator_for(monitor, user, full_wait_s=0)
    signatures = await monitor.signatures()
    entry = await operator.get(form.get("id", ""))
    if (entry.state, f"{entry.generation}.{entry.revision}") != ("parked", form.get("version")):
        raise ConfigError(f"dead letter {entry.id!r} was replayed or edited concurrently; nothing was changed")
    dead_letter = await operator.read(entry)
    task = task_of(dead_letter)
    secrets = Secrets(task.name, task.args, using=monitor.redactor)
    try:
        typed = with_values(form.get("args", "").encode(), bytes(task.args), task.binary)
        by_name = json.decode(typed, type=dict[str, Raw])
        args = restored(typed, secrets.json(bytes(task.args)), without_notes(bytes(task.args)))
        new = edited(dead_letter, json.format(args, indent=-1), keep_steps=bool(form.get("keep_steps")))
    except BAD_VALUE as error:
        raise ConfigError(f"invalid arguments: {reason(error)}") from None

    services = [signature.service for signature in signatures.values() if task.name in signature.names]
    # The service is unknown if no worker is running, and ambiguous if two services use the same task name.
    if len(services) == 1:
        # Every process receives the command, so it must not contain the hidden values.
        visible = {name: value for name, value in by_name.items() if HIDDEN.encode() not in bytes(value)}
        omitted = [*by_name, task.parameter or ""]
        draft = Draft(service=services[0], name=task.name, edited=json.encode(visible).decode(), omitted=omitted)
        verdict = await _validate(monitor, draft)
        if verdict is not None and verdict.error:
            raise ConfigError(secrets.text(verdict.error))
    await operator.save(entry, new, replay=bool(form.get("replay")))
    return new.id


async def signal(monitor: Monitor, _user: str, form: Query) -> str:
    """Send a signal to a task, and return the task ID. Raises the errors of `send_typed_signal`."""
    task_id = form.get("id", "")
    text = _fields(form).get("value", "").strip() or "null"
    if not task_id:
        raise ConfigError("the form is missing a task ID")
    if HIDDEN in text:
        raise ConfigError(f"the value contains {HIDDEN}; enter its actual value again")
    await send_typed_signal(monitor.store, monitor.tracker, task_id, form.get("name", ""), text)
    return task_id


async def submit(monitor: Monitor, user: str, form: Query) -> str:
    """Submit a task from the form generated for its signature, and return the task ID.

    Raises:
        ConfigError: No running executor has the task registered, or the arguments are invalid.
        FogError: `Submitter.submit_raw` failed.
    """
    task = await signature_for(monitor, form.get("task", ""))
    fields = _fields(form)
    for name, text in fields.items():
        if HIDDEN in text:
            raise ConfigError(f"argument {name!r} contains {HIDDEN}; enter its actual value again")
        if any(parameter.name == name and parameter.kind != "text" for parameter in task.parameters):
            check_nesting(f"argument {name!r}", text.encode())

    verdict = await _validate(monitor, Draft(service=task.service, name=task.name, fields=fields))
    if verdict is None:
        raise ConfigError(
            f"the task was not submitted, because no worker checked its arguments within {VALIDATE_S:g} s; "
            "start a worker that defines it, with the same version of fogactors as the console"
        )
    if verdict.error:
        raise ConfigError(_secrets_in(monitor, form).hide_values(verdict.error))

    async with create_submitter(monitor.settings, monitor.bus, monitor.store, task.service) as submitter:
        handle = await submitter.submit_raw(
            task.name,
            verdict.args,
            binary=verdict.binary,
            idempotency_key=verdict.idempotency_key,
            unique_s=verdict.unique_s,
            unique_until=verdict.unique_until,
            priority=form["priority"] if form.get("priority") in PRIORITIES else task.priority,
            tier=task.tier,
            cpu=task.cpu,
            memory_mb=task.memory_mb,
            max_attempts=task.max_attempts,
            time_limit=task.time_limit,
            deadline_s=task.deadline_s,
            result_ttl=task.result_ttl,
            discard_expired=task.discard_expired,
            offload=task.offload,
            repeatable=task.repeatable,
        )
        return handle.id
