"""The console's routes, which map each request to a page, a stream of updates or an action.

Pages are rendered on the server. If a template has a `live` block, the browser can request the page's URL as
`text/event-stream`. The page is then rendered every second and sent as a server-sent event.
"""

import re
import secrets
import shlex
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote, urlencode
from zoneinfo import ZoneInfo

import anyio
import jinja2
import msgspec
from anyio.abc import TaskGroup
from markupsafe import Markup
from msgspec import Struct
from starlette.applications import Starlette
from starlette.datastructures import QueryParams
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, RedirectResponse, Response, StreamingResponse
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Receive, Scope, Send

from fogactors.console import actions, forms, jobs, limits, obstacles, pages
from fogactors.console.access import Access, relative_url
from fogactors.console.monitor import Monitor
from fogactors.console.pages import Query, Values, View
from fogactors.errors import BusUnavailable, ConfigError, DeadLetterMissing, FogError, PayloadLost, StoreError
from fogactors.features.history.index import FINAL_STATES, ROWS
from fogactors.ops import formats
from fogactors.ops.formats import backlog_text, count_of, devices_text, memory_text, offloaded_text
from fogactors.ops.nodes import condition_of
from fogactors.ops.overrides import override_text
from fogactors.ops.problems import problems_with_areas
from fogactors.payloads.references import MAX_INLINE_BYTES
from fogactors.util.clock import loop_time
from fogactors.util.text import printable
from fogactors.util.units import local_zone, number, span
from fogactors.wire.monitoring import sum_batches

HERE: Final = Path(__file__).parent
UPDATE_S: Final = 1.0
FORM_S: Final = 10.0
"""The timeout for reading a request body."""
FORM_BYTES: Final = 1 << 20
LOGIN_BYTES: Final = 8192
MAX_FORM_FIELDS: Final = 2000
MAX_STREAMS: Final = 50


class ConsoleAction(Struct, frozen=True, kw_only=True):
    """A log event for a change made by an operator.

    `count` is the number of affected items, and `ids` holds the IDs of the first few.
    """

    at: datetime
    user: str
    action: str
    count: int
    ids: list[str]


class ConsoleApp:
    """The web application.

    Args:
        background: The task group that runs bulk jobs.
        emit: The function that receives log events.

    Attributes:
        closing: An event that is set to close all server-sent event streams.
    """

    def __init__(self, monitor: Monitor, background: TaskGroup, emit: Callable[[object], None]) -> None:
        self.closing = anyio.Event()
        self._monitor = monitor
        self._background = background
        self._emit = emit
        self._access = Access(monitor.settings)
        self._jobs = jobs.Jobs()
        self._forms = forms.SentForms()
        self._streams = 0
        self._templates = jinja2.Environment(
            loader=jinja2.FileSystemLoader(HERE / "templates"),
            autoescape=True,
            finalize=_printable,
            undefined=jinja2.StrictUndefined,
            lstrip_blocks=True,
        )
        filters: Any = (formats.clock, formats.indented, number, span, formats.unix, memory_text)
        filters += (formats.described, formats.limit_text, backlog_text, offloaded_text, condition_of, count_of)
        filters += (devices_text, sum_batches)
        filters += (formats.release_text, formats.transfer_text, override_text, shlex.quote)
        shared: Any = {
            "url": self._url,
            "flow_of": pages.flow_of,
            "executor_id": obstacles.executor_id,
            "nonce": partial(secrets.token_urlsafe, 16),
            "monitor": monitor,
            "ACTIONS": actions.ACTIONS,
            "FINAL_STATES": FINAL_STATES,
            "PROBLEM_PAGES": pages.PROBLEM_PAGES,
            "REASONS": pages.REASONS,
            "ROWS": ROWS,
        }
        self._templates.filters.update({function.__name__: function for function in filters})
        self._templates.globals.update(shared)

    def app(self) -> ASGIApp:
        """Return the ASGI application, wrapped in the access checks."""
        views: list[View] = [
            pages.tasks,
            pages.task,
            pages.flow,
            pages.queues,
            limits.limits,
            pages.workers,
            pages.letters,
            pages.letter,
            pages.actors,
            pages.actor,
            pages.timeline,
            pages.node,
            pages.schedules,
            pages.messaging,
            pages.cluster,
            pages.submit,
            pages.trees,
            self.job,
            self.login,
        ]
        posts = {
            "/logout": self._sign_out,
            "/preview": self._preview,
            "/job": self._start_or_stop,
            "/limits": self._change_limit,
            "/letter": partial(self._send_form, pages.letter, forms.edit),
            "/task": partial(self._send_form, pages.task, forms.signal),
            "/submit": partial(self._send_form, pages.submit, forms.submit),
        }
        routes = [
            Route("/", partial(self._show, pages.overview)),
            *(Route(f"/{view.__name__}", partial(self._show, view)) for view in views),
            *(Route(path, post, methods=["POST"], max_body_size=FORM_BYTES) for path, post in posts.items()),
            Route("/login", self._sign_in, methods=["POST"], max_body_size=LOGIN_BYTES),
            Route("/download", self._download),
            Route("/session", _confirm_session),
            Mount("/static", StaticFiles(directory=HERE / "static")),
        ]
        handlers = dict.fromkeys((HTTPException, FogError), self._show_error)
        app = Starlette(routes=routes, exception_handlers=handlers)
        # Disable trailing-slash redirects, because they would drop the proxy prefix.
        app.router.redirect_slashes = False
        guarded = self._access.guard(app)

        async def in_local_time(scope: Scope, receive: Receive, send: Send) -> None:
            if scope["type"] == "http":
                with suppress(KeyError, ValueError, OSError):  # Without a valid cookie, times are in UTC.
                    local_zone.set(ZoneInfo(Request(scope).cookies["fog_zone"]))
            await guarded(scope, receive, send)

        return in_local_time

    # -- Pages

    def _url(self, path: str, base: Struct | None = None, **query: Any) -> str:
        """Return a URL whose query is the filter `base`, updated with `query`. Empty values are omitted."""
        parameters: dict[str, Any] = msgspec.to_builtins(base or {}) | query
        text = urlencode({key: value for key, value in parameters.items() if value})
        return f"{self._access.prefix}{path}?{text}".removesuffix("?")

    def _values(self, request: Request, values: Values) -> Values:
        """Return a page's template values, merged with the values that all pages share."""
        user = self._access.user(request)
        snapshot = self._monitor.snapshot if user else None
        return {
            "user": user,
            "may_act": bool(user and user.may_act),
            "here": relative_url(request) if request.method == "GET" else "/",
            "query": request.query_params,
            "snapshot": snapshot,
            "problems": problems_with_areas(snapshot) if snapshot else [],
            "zone": local_zone.get(),
            "error": "",
            "form": {},
            **values,
        }

    def _render(self, request: Request, name: str, values: Values, status: int = 200) -> Response:
        template = self._templates.get_template(f"{name}.html")
        page = template.render(self._values(request, values), is_live="live" in template.blocks and status == 200)
        return HTMLResponse(page, status)

    async def _show(self, view: View, request: Request) -> Response:
        if request.headers.get("accept") == "text/event-stream":
            template = self._templates.get_template(f"{view.__name__}.html")
            if "live" not in template.blocks:
                raise HTTPException(406, "this page does not support live updates")
            if self._streams >= MAX_STREAMS:
                raise HTTPException(429, "too many pages are open; close some console tabs")
            updates = self._updates(view, template, request)
            return StreamingResponse(updates, media_type="text/event-stream", headers={"x-accel-buffering": "no"})
        if self._access.user(request):
            await self._monitor.watch()
        try:
            values = await view(self._monitor, request.query_params)
        except ConfigError as error:
            if view not in (pages.tasks, pages.letters):
                raise
            typed = defaultdict(str, request.query_params)  # Keep the search form, so that the user can correct it.
            return self._render(request, view.__name__, {"error": str(error), "filter": typed}, 400)
        return self._render(request, view.__name__, values)

    async def _download(self, request: Request) -> Response:
        """Send a file or a binary value that is listed on a task's page."""
        query = request.query_params
        task = await self._monitor.index.task(query.get("id", ""))
        wanted = (query.get("payload"), query.get("name", ""))
        for reference in pages.downloads_of(task):
            if (reference.id, reference.name) == wanted:
                break
        else:
            raise HTTPException(404, "the history has no such task, or the task has no such file")
        content = None
        if reference.size <= MAX_INLINE_BYTES:
            content = await pages.inline_content(self._monitor, query["id"], reference)
        try:
            parts = [content] if content is not None else await self._monitor.payloads.stream(reference)
        except PayloadLost:
            raise HTTPException(410, "the file has been deleted, because no task or result needs it anymore") from None
        disposition = f"attachment; filename*=UTF-8''{quote(reference.name or 'value.bin', safe='')}"
        headers = {"content-disposition": disposition, "content-length": str(reference.size)}
        return StreamingResponse(parts, media_type="application/octet-stream", headers=headers)

    async def _updates(self, view: View, template: jinja2.Template, request: Request) -> AsyncIterator[bytes]:
        self._streams += 1
        try:
            while not self.closing.is_set() and self._access.user(request):
                started_at = loop_time()
                await self._monitor.watch()
                try:
                    page_values = await view(self._monitor, request.query_params)
                    values = self._values(request, page_values)
                except FogError, HTTPException:
                    return  # The browser marks the page as out of date and reconnects.
                if not values["user"]:  # The session ended while the page was being read.
                    return
                yield b"data: %b\n\n" % msgspec.json.encode(template.render(values, is_live=True))
                # Scale the delay so that the console spends at most 20% of its time on an expensive search.
                with anyio.move_on_after(max(UPDATE_S, 4 * (loop_time() - started_at))):
                    await self.closing.wait()
        finally:
            self._streams -= 1

    async def _show_error(self, request: Request, error: Exception) -> Response:
        if isinstance(error, HTTPException):
            return self._render(request, "error", {"error": error.detail}, error.status_code)
        return self._render(request, "error", {"error": self._monitor.explain(error)}, _status_of(error))

    # -- Logins

    async def login(self, _: Monitor, query: Query) -> Values:
        return {"next": query.get("next", "")}

    async def _sign_in(self, request: Request) -> Response:
        form = await _form(request)
        location = form.get("next", "")
        if not re.fullmatch(r"/[a-z]*(\?.*)?", location):
            location = "/"
        response = RedirectResponse(self._url(location), 303)
        try:
            self._access.sign_in(request, response, form.get("name", ""), form.get("password", ""))
        except HTTPException as error:
            values = await self.login(self._monitor, form)
            return self._render(request, "login", {**values, "error": error.detail}, error.status_code)
        return response

    async def _sign_out(self, request: Request) -> Response:
        self._access.sign_out(request)
        return RedirectResponse(self._url("/"), 303)

    # -- Actions. `Access.guard` lets only operators send POST requests to these handlers.

    def _name(self, request: Request) -> str:
        user = self._access.user(request)
        if user is None:
            raise HTTPException(403, "the session has expired; sign in again")
        return user.name

    def _log(self, user: str, action: str, ids: list[str]) -> None:
        at = self._monitor.store.clock.now()
        self._emit(ConsoleAction(at=at, user=user, action=action, count=len(ids), ids=ids[: jobs.SHOWN]))

    async def job(self, _: Monitor, query: Query) -> Values:
        return {"job": self._find_job(query)}

    def _find_job(self, query: Query) -> jobs.BulkJob:
        job = self._jobs.get(query.get("id", ""))
        if job is None:
            raise HTTPException(404, "this preview has expired; select the items again")
        return job

    async def _preview(self, request: Request) -> Response:
        form = await _form(request)
        action = actions.ACTIONS.get(form.get("action", ""))
        if action is None:
            raise HTTPException(400, "unknown action")
        selected = None
        if form.get("scope") != "all":
            selected = list(dict.fromkeys(unquote(value) for value in form.getlist("id") if value))
        await self._monitor.watch()
        job = await jobs.preview(self._monitor, action, QueryParams(form.get("filter", "")), selected)
        return RedirectResponse(self._url("/job", id=self._jobs.add(job)), 303)

    async def _start_or_stop(self, request: Request) -> Response:
        form = await _form(request)
        job = self._find_job(form)
        if form.get("stop"):
            if job.state == "running":
                job.state = "stopped"
        elif job.state == "preview":  # Start the job only once, even if the user clicks twice.
            job.user = self._name(request)
            job.state = "running"
            self._log(job.user, f"{job.action.verb.lower()} {job.action.subject.noun}", job.ids)
            self._background.start_soon(job.run, self._monitor)
        return RedirectResponse(self._url("/job", id=form["id"]), 303)

    async def _change_limit(self, request: Request) -> Response:
        """Set or remove an override, or preview the cancellation of a key. On error, show the form again."""
        form = await _form(request)
        user = self._name(request)
        action = form.get("action", "")
        changes = {"set": limits.set_override, "remove": limits.remove_override}
        try:
            if action == "cancel":
                key = await limits.selected_key(self._monitor, form)
                job = await jobs.preview(self._monitor, limits.CANCEL_KEY, QueryParams(), [key])
                return RedirectResponse(self._url("/job", id=self._jobs.add(job)), 303)
            if action not in changes:
                raise HTTPException(400, "unknown action")
            await changes[action](self._monitor, form)
        except ConfigError as error:
            values = await limits.limits(self._monitor, form)
            return self._render(request, "limits", {**values, "error": str(error), "form": form}, 400)
        self._log(user, f"{action} override", [f"{form.get('limit', '')} {form.get('key', '')}".rstrip()])
        return RedirectResponse(self._url("/limits"), 303)

    async def _send_form(
        self, view: View, act: Callable[[Monitor, str, Query], Awaitable[str]], request: Request
    ) -> Response:
        """Process a form and redirect to the task's page. On error, show the form again with the user's input."""
        form = await _form(request)
        user = self._name(request)

        async def send() -> str:
            id_ = await act(self._monitor, user, form)
            action = act.__name__
            if form.get("replay"):
                action += " and replay"
            self._log(user, action, [id_])
            return id_

        try:
            id_ = await self._forms.send_once(form, send)
        except FogError as error:
            values = {"error": self._monitor.explain(error), "form": forms.without_secrets(self._monitor, form)}
            page = "unsent"  # This page needs no data from the servers.
            with suppress(FogError):
                values |= await view(self._monitor, form)
                page = view.__name__
            return self._render(request, page, {**values, "path": f"/{view.__name__}"}, _status_of(error))
        return RedirectResponse(self._url("/task", id=id_), 303)


async def _confirm_session(_: Request) -> Response:
    """Reply to a script that checks its session. If the session has expired, `Access.guard` redirects instead."""
    return Response(status_code=204)


async def _form(request: Request) -> QueryParams:
    try:
        with anyio.fail_after(FORM_S):
            body = await request.body()
        return QueryParams(parse_qsl(body.decode(), max_num_fields=MAX_FORM_FIELDS))
    except TimeoutError, ClientDisconnect, ValueError:
        raise HTTPException(400, "cannot read the form; submit it again") from None


def _status_of(error: Exception) -> int:
    """Return the HTTP status code for an error."""
    if isinstance(error, BusUnavailable | StoreError):
        return 503
    if isinstance(error, DeadLetterMissing):
        return 404
    return 400


def _printable(value: object) -> object:
    """Escape control characters, which could reverse the text direction or be harmful when pasted into a terminal."""
    if isinstance(value, str) and not isinstance(value, Markup):
        return printable(value, keep="\n\r\t")
    if value is None:
        return ""
    return value
