"""Form handling: CSRF protection, processing on the leader, and redisplay with the user's input after an error.

Most forms have their own page (`form_page`). A form that is only a button uses `form_handler`, and its errors get a
separate page.
"""

from __future__ import annotations

import functools
import hmac
import json
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import parse_qsl

import attrs
import trio
from quart import Blueprint, Response, g

from acme_manager.api.forward import serve_on_leader
from acme_manager.api.middleware import recorded_as
from acme_manager.api.request import current_request, services
from acme_manager.domain.sanitize import without_private_keys
from acme_manager.domain.titles import address
from acme_manager.errors import (
    AcmeManagerError,
    AdministratorsOnly,
    ChangedField,
    Complaint,
    FormOutdated,
    FormRefused,
    InvalidRequest,
    MissingScope,
    NotAuthenticated,
    NotFound,
    Outdated,
    ReadOnly,
    Unavailable,
    raise_if_any,
)
from acme_manager.util.concurrency import aside
from acme_manager.web.templates import BEGUN
from acme_manager.web.viewer import Viewer, find_viewer

TOKEN_FIELD = "form_token"  # noqa: S105 a field's name
PATIENCE = 3.0  # for requests that this node can answer nearly as well
_MOST_FIELDS = 2000
_MUCH = 64 * 1024  # larger bodies are parsed in a thread
_LONGEST_ADDRESS = 2500  # for a redirect's header; nginx allows 4 kB for all headers
_KEY_LEFT_OUT = (
    "A private key was pasted here. The key has been removed, and was not stored. Check the remaining input, and submit"
    " the form again. If anybody else may have seen the key, generate a new key."
)
_NOT_FOR_THEM = (NotAuthenticated, AdministratorsOnly, ReadOnly, MissingScope, NotFound)
_BASIS = "basis"


@attrs.frozen
class Form(Mapping[str, str]):
    """The fields of a submitted form. Values are stripped, a missing field is empty, and a checked box is `on`.

    Private keys have been removed from the values, with a validation error for each field that had one.
    """

    fields: Mapping[str, tuple[str, ...]]
    complaints: tuple[Complaint, ...] = ()

    @classmethod
    def read(cls, body: bytes) -> Form:
        """Parse `application/x-www-form-urlencoded`. Raises FormRefused."""
        try:
            pairs = parse_qsl(body.decode(), keep_blank_values=True, max_num_fields=_MOST_FIELDS, errors="strict")
        except UnicodeDecodeError as error:
            raise FormRefused("the submitted form is not valid UTF-8: reload the page and try again") from error
        except ValueError as error:
            raise FormRefused(
                f"the submitted form has more than {_MOST_FIELDS} fields: select fewer items and try again"
            ) from error
        fields: dict[str, tuple[str, ...]] = {}
        errors: dict[str, Complaint] = {}
        for name, value in pairs:
            redacted = without_private_keys(value)
            if redacted is not value:
                errors[name] = Complaint(name, _KEY_LEFT_OUT)
            fields[name] = (*fields.get(name, ()), redacted.replace("\r\n", "\n"))
        return cls(fields, tuple(errors.values()))

    def __getitem__(self, name: str) -> str:
        return self.fields.get(name, ("",))[-1].strip()

    def __iter__(self) -> Iterator[str]:
        return iter(self.fields)

    def __len__(self) -> int:
        return len(self.fields)

    @property
    def sent(self) -> Mapping[str, str]:
        """The unstripped fields. Read identifiers from here, because a name may begin or end with a space."""
        return {name: values[-1] for name, values in self.fields.items()}

    def all(self, name: str) -> tuple[str, ...]:
        """Return all values of a field that may occur several times."""
        return tuple(value.strip() for value in self.fields.get(name, ()) if value.strip())

    def words(self, name: str) -> tuple[str, ...]:
        """Split a field's value at whitespace and commas."""
        return tuple(self[name].replace(",", " ").split())

    def number(self, name: str) -> int:
        """Return a field as a number: 0 if it is empty, and -1, which validation rejects, for any other text."""
        text = self[name] or "0"
        return int(text) if text.isdecimal() and len(text) < 10 else -1

    def ticked(self, name: str) -> bool:
        """Return whether a checkbox is checked."""
        return bool(self[name])

    def require_typed(self, text: str) -> None:
        """Raise InvalidRequest unless the user has typed the expected confirmation text."""
        if self["typed"] != text.strip():
            raise InvalidRequest(f"type '{text}' to confirm", "typed")

    def refuse_private_keys(self) -> None:
        """Raise InvalidRequest if a field contained a private key."""
        raise_if_any(self.complaints)


View = Callable[[], Awaitable[Response]]
Handler = Callable[[Viewer, Form], Awaitable[Response]]
Show = Callable[[Viewer, Form, BaseException | None], Awaitable[Response]]


def _by_administrators(work: Callable[..., Awaitable[Response]]) -> Callable[..., Awaitable[Response]]:
    @functools.wraps(work)
    async def call_if_admin(viewer: Viewer, *arguments: Any) -> Response:
        viewer.require_admin()
        return await work(viewer, *arguments)

    return call_if_admin


class form_page:  # noqa: N801 it is used as a decorator
    """A decorator that registers a function as the GET route of a form, and as its renderer after an error.

    The function gets the form's fields, initially from the query string, and the error if there was one. With `admin`,
    only administrators may use the form. With `restorable`, the query string can hold all of the user's input.
    """

    show: Show

    def __init__(self, routes: Blueprint, address: str, *, admin: bool = False, kept: bool = False) -> None:
        self.routes = routes
        self.address = address
        self.admin = admin
        self.kept = kept

    def __call__(self, show: Show) -> form_page:
        """Register the function that renders the form."""
        self.show = _by_administrators(show) if self.admin else show

        async def show_initial_form() -> Response:
            return await self.show(await find_viewer(), Form.read(current_request().query_string), None)

        self.routes.get(f"/{self.address}", endpoint=show.__name__)(show_initial_form)
        return self

    def submitted(self, action: str = "", *, address: str = "", anywhere: bool = False) -> Callable[[Handler], View]:
        """Register a handler for submissions to the page, or from it to another `address`. See `form_handler`."""
        render_on_error = None if anywhere else self.show
        restore_page = self.address if self.kept else ""
        address = address or self.address
        return submitted(
            self.routes, address, action, render_on_error, admin=self.admin, anywhere=anywhere, filled=restore_page
        )


def submitted(
    routes: Blueprint,
    address: str,
    action: str = "",
    again: Show | None = None,
    *,
    admin: bool = False,
    anywhere: bool = False,
    filled: str = "",
) -> Callable[[Handler], View]:
    """Return a decorator that registers a handler for the forms posted to an address. It runs on the leader.

    `action` is recorded in the audit log. With `admin`, only administrators may submit the form. `any_node` is for
    forms that change nothing: if the leader does not answer in time, this node processes them. Other forms are rejected
    if they contain a private key.

    `render_on_error` shows the form again with its input and an expected error. Without it, or if the viewer may not
    use the form, the error gets its own page. `restore_page` shows the same form, filled in from the query string.
    Users continue there if their session expired while they were typing, and Back and Reload lead there.
    """

    def register_post_route(handler: Handler) -> View:
        @functools.wraps(handler)
        async def handle_form_submission() -> Response:
            try:
                viewer, form = await read_form()
            except (NotAuthenticated, FormOutdated):
                if filled:
                    form = await read_fields()  # noqa: ASYNC120 not needed when cancelled
                    g.go_on_at = _filled_in(filled, form)
                    g.left_out = form.complaints
                raise
            if filled:
                g.instead = _filled_in(filled, form)
            run_handler = partial(_by_administrators(handler) if admin else handler, viewer, form)
            try:
                if anywhere:
                    return await on_leader_if_any(run_handler, within=PATIENCE)
                form.refuse_private_keys()
                for name, values in form.fields.items():
                    services().tokens.refuse_credentials(values, name)
                response = await serve_on_leader(run_handler)
                flash_key = response.headers.get("Location", "").rpartition("said=")[2]
                current_request().begun |= flash_key in BEGUN
                return response
            except (AcmeManagerError, trio.TooSlowError) as error:
                current_request().failure = str(error)
                if again is None or isinstance(error, _NOT_FOR_THEM):
                    raise
                render = _by_administrators(again) if admin else again
                return await render(viewer, form, error)

        # `wraps` also copies the handler's signature, but Quart calls this function without arguments.
        del handle_form_submission.__wrapped__
        return routes.post(f"/{address}")(recorded_as(action)(handle_form_submission))

    return register_post_route


def _filled_in(page: str, form: Form) -> str:
    """Return the URL of a form filled in with this input; empty if that would be too long."""
    url = address(page, **{name: values for name, values in form.fields.items() if name != TOKEN_FIELD})
    return url if len(url) < _LONGEST_ADDRESS else ""


async def on_leader_if_any(work: Callable[[], Awaitable[Response]], *, within: float = math.inf) -> Response:
    """Serve a request on the leader, or on this node if there is no leader or it does not answer in time.

    The leader is preferred because it has the audit log, knows what is in progress, and counts failures.
    """
    cluster = services().cluster
    if cluster.leads() or cluster.leader_url() is None:
        return await work()
    with trio.move_on_after(within), suppress(Unavailable):
        return await serve_on_leader(work)
    return await work()


async def read_form() -> tuple[Viewer, Form]:
    """Return the viewer and the submitted form. Raises NotAuthenticated, or FormRefused if the CSRF checks fail."""
    viewer = await find_viewer()
    if viewer.session is None:
        raise NotAuthenticated("submitting a form requires a browser session: log in first, or use the API (/swagger)")
    form = await read_fields()
    check_form_token(form, viewer.form_token)
    return viewer, form


async def read_fields() -> Form:
    """Read the current request's fields. Raises FormRefused."""
    request = current_request()
    if request.headers.get("Sec-Fetch-Site", "same-origin") not in {"same-origin", "none"}:
        raise FormRefused(
            "this form was submitted from another site, and was rejected as a possible CSRF attack: open the page on"
            " this server, and submit the form there"
        )
    body = await request.content()
    return await aside(len(body) > _MUCH, Form.read, body)


def check_form_token(form: Form, expected: str) -> None:
    """Raise FormOutdated unless the form came from one of our pages, in the same session."""
    if not expected or not hmac.compare_digest(form[TOKEN_FIELD].encode(), expected.encode()):
        raise FormOutdated


# A form carries its initial values as a baseline, so that submitting it can't undo concurrent changes. A page renders
# `rebase_form(form, current, error)` and includes `ui.basis` in its form; `current` is a form with the stored values.
# On submission, `check_no_concurrent_edit` raises Outdated if another user has changed a value. The page then calls
# `rebase_form` again, which keeps the user's edits and updates all other fields.


def based_on(form: Form, present: Form, error: BaseException | None) -> Form:
    """Return the form with a new baseline, and with current values in all fields that the user has not edited.

    After an `error` other than Outdated, the form is returned unchanged.
    """
    if error and not isinstance(error, Outdated):
        return form
    old_baseline = _basis_of(form)
    unedited = {name: present.fields.get(name, ()) for name in old_baseline if form.all(name) == old_baseline.all(name)}
    new_baseline = json.dumps({name: present.all(name) for name in present}, ensure_ascii=False)
    return attrs.evolve(form, fields={**form.fields, **unedited, _BASIS: (new_baseline,)})


def check_basis(form: Form, present: Form) -> None:
    """Raise Outdated if another user has changed a field, unless this form has the same new value.

    A form without a baseline is accepted: it comes from a page of an earlier release, or from a script.
    """
    baseline = _basis_of(form)
    changes = [
        ChangedField(field=name, before=", ".join(baseline.all(name)), now=", ".join(present.all(name)))
        for name in baseline
        if present.all(name) not in (baseline.all(name), form.all(name))
    ]
    if changes:
        raise Outdated("", changes)


def _basis_of(form: Form) -> Form:
    try:
        fields = json.loads(form.sent.get(_BASIS, "") or "{}")
        return Form({str(name): tuple(map(str, values)) for name, values in fields.items()})
    except (ValueError, TypeError, AttributeError, RecursionError):  # not a baseline that this server wrote
        return Form({})
