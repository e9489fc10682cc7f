"""Forms: accepted only from our own pages, processed on the leader, and shown again with their input on errors.

Most have a page of their own: `form_page`. Those that are only buttons are `submitted`, and an error gets its own page.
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
PATIENCE = 3.0  # seconds to wait for the leader with what this node can answer nearly as well
_MOST_FIELDS = 2000
_MUCH = 64 * 1024  # bytes to read in a thread
_LONGEST_ADDRESS = 2500  # it is in the header of a redirect, for which proxies have 4 kB in all (nginx)
_KEY_LEFT_OUT = (
    "A private key was pasted here. The key has been removed, and was not stored. Check the remaining input, and submit"
    " the form again. If anybody else may have seen the key, generate a new key."
)
_NOT_FOR_THEM = (NotAuthenticated, AdministratorsOnly, ReadOnly, MissingScope, NotFound)
_BASIS = "basis"


@attrs.frozen
class Form(Mapping[str, str]):
    """The submitted fields, without blanks around what people type. A missing field is empty, a ticked box is `on`.

    Private keys have been cut out of them, with a complaint for each field that had one.
    """

    fields: Mapping[str, tuple[str, ...]]
    complaints: tuple[Complaint, ...] = ()

    @classmethod
    def read(cls, body: bytes) -> Form:
        """Read `application/x-www-form-urlencoded`. Raises FormRefused."""
        try:
            pairs = parse_qsl(body.decode(), keep_blank_values=True, max_num_fields=_MOST_FIELDS, errors="strict")
        except UnicodeDecodeError as error:
            raise FormRefused("the submitted form is not valid UTF-8: reload the page and try again") from error
        except ValueError as error:
            raise FormRefused(
                f"the submitted form has more than {_MOST_FIELDS} fields: select fewer items and try again"
            ) from error
        found: dict[str, tuple[str, ...]] = {}
        complaints: dict[str, Complaint] = {}
        for name, value in pairs:
            kept = without_private_keys(value)
            if kept is not value:
                complaints[name] = Complaint(name, _KEY_LEFT_OUT)
            found[name] = (*found.get(name, ()), kept.replace("\r\n", "\n"))
        return cls(found, tuple(complaints.values()))

    def __getitem__(self, name: str) -> str:
        return self.fields.get(name, ("",))[-1].strip()

    def __iter__(self) -> Iterator[str]:
        return iter(self.fields)

    def __len__(self) -> int:
        return len(self.fields)

    @property
    def sent(self) -> Mapping[str, str]:
        """The fields as they were sent. What identifies something must be read from here: blanks belong to names."""
        return {name: values[-1] for name, values in self.fields.items()}

    def all(self, name: str) -> tuple[str, ...]:
        """Return all values of a field that may occur several times."""
        return tuple(value.strip() for value in self.fields.get(name, ()) if value.strip())

    def words(self, name: str) -> tuple[str, ...]:
        """Return what is in a field, with blanks or commas between."""
        return tuple(self[name].replace(",", " ").split())

    def number(self, name: str) -> int:
        """Return a number, 0 for an empty field; -1, which is refused, for any other text."""
        text = self[name] or "0"
        return int(text) if text.isdecimal() and len(text) < 10 else -1

    def ticked(self, name: str) -> bool:
        """Return whether a box was ticked."""
        return bool(self[name])

    def require_typed(self, text: str) -> None:
        """Raise InvalidRequest unless somebody has typed a text, which the page asks for, to confirm."""
        if self["typed"] != text.strip():
            raise InvalidRequest(f"type '{text}' to confirm", "typed")

    def refuse_private_keys(self) -> None:
        """Raise InvalidRequest if somebody pasted one."""
        raise_if_any(self.complaints)


View = Callable[[], Awaitable[Response]]
Handler = Callable[[Viewer, Form], Awaitable[Response]]
Show = Callable[[Viewer, Form, BaseException | None], Awaitable[Response]]


def _by_administrators(work: Callable[..., Awaitable[Response]]) -> Callable[..., Awaitable[Response]]:
    @functools.wraps(work)
    async def checked(viewer: Viewer, *arguments: Any) -> Response:
        viewer.require_admin()
        return await work(viewer, *arguments)

    return checked


class form_page:  # noqa: N801 it is used as a decorator
    """Have a function show a form: to begin with, filled in from the query string, and again after an error.

    `show` gets what is in the form, and the error if there was one. `admin`: only administrators may use it. `kept`:
    the query string can have all that people type.
    """

    show: Show

    def __init__(self, routes: Blueprint, address: str, *, admin: bool = False, kept: bool = False) -> None:
        self.routes = routes
        self.address = address
        self.admin = admin
        self.kept = kept

    def __call__(self, show: Show) -> form_page:
        """Have it shown by that function."""
        self.show = _by_administrators(show) if self.admin else show

        async def begin() -> Response:
            return await self.show(await find_viewer(), Form.read(current_request().query_string), None)

        self.routes.get(f"/{self.address}", endpoint=show.__name__)(begin)
        return self

    def submitted(self, action: str = "", *, address: str = "", anywhere: bool = False) -> Callable[[Handler], View]:
        """Have a handler process what is sent to the page, or to another address from it. See `submitted` below."""
        again = None if anywhere else self.show
        filled = self.address if self.kept else ""
        address = address or self.address
        return submitted(self.routes, address, action, again, admin=self.admin, anywhere=anywhere, filled=filled)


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
    """Have a handler process, on the leader, the forms that are sent to an address.

    `action` is what the audit log records. `admin` is for what only administrators may do, `anywhere` for forms that
    change nothing: if the leader does not answer in time, this node processes them. Other forms are refused if somebody
    pasted a private key into them.

    `again` shows the form again, with its input and an expected error. Without it, or if the viewer may not use the
    form, the error gets its own page. `filled` is the page with the same form that takes fields from the query string:
    there people can continue if their session has ended while they were typing, and it is what Back and Reload lead to.
    """

    def decorate(handler: Handler) -> View:
        @functools.wraps(handler)
        async def take() -> Response:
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
            work = partial(_by_administrators(handler) if admin else handler, viewer, form)
            try:
                if anywhere:
                    return await on_leader_if_any(work, within=PATIENCE)
                form.refuse_private_keys()
                for name, values in form.fields.items():
                    services().tokens.refuse_credentials(values, name)
                response = await serve_on_leader(work)
                current_request().begun |= response.headers.get("Location", "").rpartition("said=")[2] in BEGUN
                return response
            except (AcmeManagerError, trio.TooSlowError) as error:
                current_request().failure = str(error)
                if again is None or isinstance(error, _NOT_FOR_THEM):
                    raise
                return await (_by_administrators(again) if admin else again)(viewer, form, error)

        # `wraps` also copies the handler's signature, but Quart calls this function without arguments.
        del take.__wrapped__
        return routes.post(f"/{address}")(recorded_as(action)(take))

    return decorate


def _filled_in(page: str, form: Form) -> str:
    """Return the URL of a form filled in with this input; empty if that would be too long."""
    found = address(page, **{name: values for name, values in form.fields.items() if name != TOKEN_FIELD})
    return found if len(found) < _LONGEST_ADDRESS else ""


async def on_leader_if_any(work: Callable[[], Awaitable[Response]], *, within: float = math.inf) -> Response:
    """Do on the leader what any node can do; if it does not answer `within` so many seconds, do it on this node.

    The leader is preferred because it has the audit log, knows what is in progress, and counts failures.
    """
    cluster = services().cluster
    if cluster.leads() or cluster.leader_url() is None:
        return await work()
    with trio.move_on_after(within), suppress(Unavailable):
        return await serve_on_leader(work)
    return await work()


async def read_form() -> tuple[Viewer, Form]:
    """Return who sent the form, and its fields. Raises NotAuthenticated, and FormRefused if it isn't from our pages."""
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


# What a form was filled in with is its basis, so that nobody undoes what others change while it is open. A page shows
# `based_on(form, present, error)`, and has `ui.basis` in its form; `present` is a form with the current values.
# When it is sent, `check_basis` raises Outdated if others have changed something since. Then the page shows
# `based_on` again: what its sender has typed stays, and everything else is up to date.


def based_on(form: Form, present: Form, error: BaseException | None) -> Form:
    """Return the form with its new basis, and current values in all fields that its sender has left as they were.

    If it is shown again because of another `error`, it stays as it is.
    """
    if error and not isinstance(error, Outdated):
        return form
    before = _basis_of(form)
    left = {name: present.fields.get(name, ()) for name in before if form.all(name) == before.all(name)}
    basis = json.dumps({name: present.all(name) for name in present}, ensure_ascii=False)
    return attrs.evolve(form, fields={**form.fields, **left, _BASIS: (basis,)})


def check_basis(form: Form, present: Form) -> None:
    """Raise Outdated if somebody else has changed a field, unless the sender wants the same.

    A form without a basis is accepted: it is from a page of an earlier release, or from a program.
    """
    before = _basis_of(form)
    changes = [
        ChangedField(field=name, before=", ".join(before.all(name)), now=", ".join(present.all(name)))
        for name in before
        if present.all(name) not in (before.all(name), form.all(name))
    ]
    if changes:
        raise Outdated("", changes)


def _basis_of(form: Form) -> Form:
    try:
        found = json.loads(form.sent.get(_BASIS, "") or "{}")
        return Form({str(name): tuple(map(str, values)) for name, values in found.items()})
    except (ValueError, TypeError, AttributeError, RecursionError):  # not written by us
        return Form({})
