"""Form handling: CSRF protection, processing on the leader, and redisplay with the user's input after an error.

Most forms have their own page (`form_page`). A form that is only a button uses `form_handler`, and its errors get a
separate page.
"""

from __future__ import annotations

import functools
import hmac
import io
import json
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any
from urllib.parse import parse_qsl

import attrs
import trio
from quart import Blueprint, Response, g
from werkzeug.exceptions import RequestEntityTooLarge
from werkzeug.formparser import MultiPartParser

from acme_manager.common.errors import (
    AcmeManagerError,
    AdministratorsOnly,
    ChangedField,
    CsrfTokenInvalid,
    EditConflict,
    FormRejected,
    InvalidRequest,
    MissingScope,
    NotAuthenticated,
    NotFound,
    ReadOnlyRole,
    ValidationError,
    raise_validation_errors,
)
from acme_manager.common.util.concurrency import run_in_thread_if
from acme_manager.domain.certificates.titles import FLASH_PARAMETER, build_page_url
from acme_manager.domain.text.sanitize import remove_private_keys
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.forwarding.forward import (
    LEADER_TIMEOUT_SECONDS,
    serve_on_leader,
    serve_on_leader_or_locally,
)
from acme_manager.server.http_server.middleware import with_audit_action
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.web.access.viewer import get_current_viewer, reauthenticate_viewer
from acme_manager.server.web.rendering.templates import IN_PROGRESS_FLASH_KEYS

CSRF_TOKEN_FIELD = "form_token"  # noqa: S105 a field's name
SECRET_FIELD_PREFIX = "secret."  # noqa: S105 the start of a field's name
_MAX_FIELDS = 2000
_MAX_INLINE_PARSE_BYTES = 64 * 1024  # larger bodies are parsed in a thread
_MAX_URL_LENGTH = 2500  # for a redirect's header; nginx allows 4 kB for all headers
_KEY_REMOVED_MESSAGE = (
    "A private key was pasted here. The key has been removed, and was not stored. Check the remaining input, and submit"
    " the form again. If anybody else may have seen the key, generate a new key."
)
_ACCESS_ERRORS = (NotAuthenticated, AdministratorsOnly, ReadOnlyRole, MissingScope, NotFound)
_BASELINE_FIELD = "basis"


@attrs.frozen
class Form(Mapping[str, str]):
    """The fields of a submitted form. Values are stripped, a missing field is empty, and a checked box is `on`.

    Private keys have been removed from the values, with a validation error for each field that had one.
    Fields whose names begin with `SECRET_FIELD_PREFIX` may contain keys. They are only in `secrets`, without the
    prefix, so that no page or URL repeats them.
    """

    fields: Mapping[str, tuple[str, ...]]
    validation_errors: tuple[ValidationError, ...] = ()
    files: tuple[tuple[str, bytes], ...] = attrs.field(default=(), repr=False)  # names and contents, with their keys
    secrets: Mapping[str, str] = attrs.field(factory=dict, repr=False)

    @classmethod
    def from_urlencoded(cls, body: bytes) -> Form:
        """Parse `application/x-www-form-urlencoded`. Raises FormRefused."""
        try:
            pairs = parse_qsl(body.decode(), keep_blank_values=True, max_num_fields=_MAX_FIELDS, errors="strict")
        except UnicodeDecodeError as error:
            raise FormRejected("the submitted form is not valid UTF-8: reload the page and try again") from error
        except ValueError as error:
            raise FormRejected(
                f"the submitted form has more than {_MAX_FIELDS} fields: select fewer items and try again"
            ) from error
        return cls._from_pairs(pairs)

    @classmethod
    def from_multipart(cls, body: bytes, boundary: str) -> Form:
        """Parse `multipart/form-data`. The files stay in memory, because they may contain keys. Raises FormRejected."""
        parser = MultiPartParser(stream_factory=lambda *_, **__: io.BytesIO(), max_form_parts=_MAX_FIELDS)
        try:
            fields, uploads = parser.parse(io.BytesIO(body), boundary.encode(), len(body))
        except (ValueError, RequestEntityTooLarge) as error:
            raise FormRejected("the upload is damaged or has too many files: reload the page and try again") from error
        files = tuple((upload.filename, upload.read()) for _, upload in uploads.items(multi=True) if upload.filename)
        return attrs.evolve(cls._from_pairs(fields.items(multi=True)), files=files)

    @classmethod
    def _from_pairs(cls, pairs: Iterable[tuple[str, str]]) -> Form:
        fields: dict[str, tuple[str, ...]] = {}
        errors: dict[str, ValidationError] = {}
        secrets: dict[str, str] = {}
        for name, value in pairs:
            if name.startswith(SECRET_FIELD_PREFIX):
                secrets[name.removeprefix(SECRET_FIELD_PREFIX)] = value.replace("\r\n", "\n").strip()
                continue
            redacted = remove_private_keys(value)
            if redacted is not value:
                errors[name] = ValidationError(name, _KEY_REMOVED_MESSAGE)
            fields[name] = (*fields.get(name, ()), redacted.replace("\r\n", "\n"))
        return cls(fields, tuple(errors.values()), secrets=secrets)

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

    def with_values(self, **values: str) -> Form:
        """Return a copy in which some fields have other values."""
        return attrs.evolve(self, fields={**self.fields, **{name: (value,) for name, value in values.items()}})

    def get_values(self, name: str) -> tuple[str, ...]:
        """Return all values of a field that may occur several times."""
        return tuple(value.strip() for value in self.fields.get(name, ()) if value.strip())

    def get_words(self, name: str) -> tuple[str, ...]:
        """Split a field's value at whitespace and commas."""
        return tuple(self[name].replace(",", " ").split())

    def get_int(self, name: str) -> int:
        """Return a field as a number: 0 if it is empty, and -1, which validation rejects, for any other text."""
        text = self[name] or "0"
        return int(text) if text.isdecimal() and len(text) < 10 else -1

    def reject_zero_limits(self, *names: str, if_empty: str = "for no limit") -> None:
        """Raise InvalidRequest for each field that contains 0, which would lift the limit."""
        message = f"enter a whole number of at least 1, or leave the field empty {if_empty}"
        invalid_names = [name for name in names if self[name] and self.get_int(name) == 0]
        raise_validation_errors([ValidationError(name, message) for name in invalid_names])

    def has_any(self, names: Iterable[str]) -> bool:
        """Return True if at least one of these fields is filled in."""
        return any(self[name] for name in names)

    def is_checked(self, name: str) -> bool:
        """Return whether a checkbox is checked."""
        return bool(self[name])

    def require_typed_confirmation(self, expected: str) -> None:
        """Raise InvalidRequest unless the user has typed the expected confirmation text."""
        if self["typed"] != expected.strip():
            raise InvalidRequest(f"type '{expected}' to confirm", "typed")

    def reject_private_keys(self) -> None:
        """Raise InvalidRequest if a field contained a private key."""
        raise_validation_errors(self.validation_errors)


View = Callable[[], Awaitable[Response]]
FormHandler = Callable[[Viewer, Form], Awaitable[Response]]
FormRenderer = Callable[[Viewer, Form, BaseException | None], Awaitable[Response]]


def _wrap_with_admin_check(handler: Callable[..., Awaitable[Response]]) -> Callable[..., Awaitable[Response]]:
    @functools.wraps(handler)
    async def call_if_admin(viewer: Viewer, *arguments: Any) -> Response:
        viewer.require_admin()
        return await handler(viewer, *arguments)

    return call_if_admin


class form_page:  # noqa: N801 it is used as a decorator
    """A decorator that registers a function as the GET route of a form, and as its renderer after an error.

    The function gets the form's fields, initially from the query string, and the error if there was one. With `admin`,
    only administrators may use the form. With `restorable`, the query string can hold all of the user's input.
    """

    show: FormRenderer

    def __init__(self, routes: Blueprint, address: str, *, admin: bool = False, restorable: bool = False) -> None:
        self.routes = routes
        self.address = address
        self.admin = admin
        self.restorable = restorable

    def __call__(self, render: FormRenderer) -> form_page:
        """Register the function that renders the form."""
        self.show = _wrap_with_admin_check(render) if self.admin else render

        async def show_initial_form() -> Response:
            return await self.show(
                await get_current_viewer(), Form.from_urlencoded(current_request().query_string), None
            )

        self.routes.get(f"/{self.address}", endpoint=render.__name__)(show_initial_form)
        return self

    def on_submit(
        self, action: str = "", *, address: str = "", any_node: bool = False
    ) -> Callable[[FormHandler], View]:
        """Register a handler for submissions to the page, or from it to another `address`. See `form_handler`."""
        render_on_error = None if any_node else self.show
        restore_page = self.address if self.restorable else ""
        address = address or self.address
        return form_handler(
            self.routes,
            address,
            action,
            render_on_error,
            admin=self.admin,
            any_node=any_node,
            restore_page=restore_page,
        )


def form_handler(
    routes: Blueprint,
    address: str,
    action: str = "",
    render_on_error: FormRenderer | None = None,
    *,
    admin: bool = False,
    any_node: bool = False,
    restore_page: str = "",
) -> Callable[[FormHandler], View]:
    """Return a decorator that registers a handler for the forms posted to an address. It runs on the leader.

    `action` is recorded in the audit log. With `admin`, only administrators may submit the form. `any_node` is for
    forms that change nothing: if the leader does not answer in time, this node processes them. Other forms are rejected
    if they contain a private key.

    `render_on_error` shows the form again with its input and an expected error. Without it, or if the viewer may not
    use the form, the error gets its own page. `restore_page` shows the same form, filled in from the query string.
    Users continue there if their session expired while they were typing, and Back and Reload lead there.
    """

    def register_post_route(handler: FormHandler) -> View:
        @functools.wraps(handler)
        async def handle_form_submission() -> Response:
            try:
                viewer, form = await read_authenticated_form()
            except (NotAuthenticated, CsrfTokenInvalid):
                if restore_page:
                    form = await read_same_origin_form()  # noqa: ASYNC120 not needed when cancelled
                    g.continue_url = _build_prefilled_form_url(restore_page, form)
                    g.omitted_fields = form.validation_errors
                raise
            if restore_page:
                g.form_url = _build_prefilled_form_url(restore_page, form)
            authorized_handler = _wrap_with_admin_check(handler) if admin else handler
            try:
                if any_node:
                    run_handler = partial(authorized_handler, viewer, form)
                    return await serve_on_leader_or_locally(run_handler, timeout_seconds=LEADER_TIMEOUT_SECONDS)
                form.reject_private_keys()
                await current_services().access.tokens.scanner.reject_credentials_in_fields(form.fields)
                response = await serve_on_leader(partial(_run_with_current_rights, authorized_handler, form))
                flash_key = response.headers.get("Location", "").rpartition(f"{FLASH_PARAMETER}=")[2]
                current_request().continues_after_response |= flash_key in IN_PROGRESS_FLASH_KEYS
                return response
            except (AcmeManagerError, trio.TooSlowError) as error:
                current_request().set_failure(error, str(error))
                if render_on_error is None or isinstance(error, _ACCESS_ERRORS):
                    raise
                render = _wrap_with_admin_check(render_on_error) if admin else render_on_error
                return await render(viewer, form, error)

        # `wraps` also copies the handler's signature, but Quart calls this function without arguments.
        del handle_form_submission.__wrapped__
        return routes.post(f"/{address}")(with_audit_action(action)(handle_form_submission))

    return register_post_route


async def _run_with_current_rights(handler: FormHandler, form: Form) -> Response:
    """Authenticate again and run the handler: the form may have waited for its body, or for this node to lead."""
    return await handler(await reauthenticate_viewer(), form)


def _build_prefilled_form_url(page: str, form: Form) -> str:
    """Return the URL of a form filled in with this input; empty if that would be too long."""
    url = build_page_url(page, **{name: values for name, values in form.fields.items() if name != CSRF_TOKEN_FIELD})
    return url if len(url) < _MAX_URL_LENGTH else ""


async def read_authenticated_form() -> tuple[Viewer, Form]:
    """Return the viewer and the submitted form. Raises NotAuthenticated, or FormRefused if the CSRF checks fail."""
    viewer = await get_current_viewer()
    if viewer.session is None:
        raise NotAuthenticated("submitting a form requires a browser session: log in first, or use the API (/swagger)")
    form = await read_same_origin_form()
    check_csrf_token(form, viewer.form_token)
    return viewer, form


async def read_same_origin_form() -> Form:
    """Read the current request's fields. Raises FormRefused."""
    request = current_request()
    if request.headers.get("Sec-Fetch-Site", "same-origin") not in {"same-origin", "none"}:
        raise FormRejected(
            "this form was submitted from another site, and was rejected as a possible CSRF attack: open the page on"
            " this server, and submit the form there"
        )
    body = await request.read_body_bytes()
    is_large = len(body) > _MAX_INLINE_PARSE_BYTES
    if request.mimetype == "multipart/form-data":
        return await run_in_thread_if(is_large, Form.from_multipart, body, request.mimetype_params.get("boundary", ""))
    return await run_in_thread_if(is_large, Form.from_urlencoded, body)


def check_csrf_token(form: Form, expected: str) -> None:
    """Raise FormOutdated unless the form came from one of our pages, in the same session."""
    if not expected or not hmac.compare_digest(form[CSRF_TOKEN_FIELD].encode(), expected.encode()):
        raise CsrfTokenInvalid


# A form carries its initial values as a baseline, so that submitting it can't undo concurrent changes. A page renders
# `rebase_form(form, current, error)` and includes `ui.basis` in its form; `current` is a form with the stored values.
# On submission, `check_no_concurrent_edit` raises Outdated if another user has changed a value. The page then calls
# `rebase_form` again, which keeps the user's edits and updates all other fields.


def rebase_form(form: Form, current: Form, error: BaseException | None) -> Form:
    """Return the form with a new baseline, and with current values in all fields that the user has not edited.

    After an `error` other than Outdated, the form is returned unchanged.
    """
    if error and not isinstance(error, EditConflict):
        return form
    old_baseline = _parse_form_baseline(form)
    unedited = {
        name: current.fields.get(name, ())
        for name in old_baseline
        if form.get_values(name) == old_baseline.get_values(name)
    }
    new_baseline = json.dumps({name: current.get_values(name) for name in current}, ensure_ascii=False)
    return attrs.evolve(form, fields={**form.fields, **unedited, _BASELINE_FIELD: (new_baseline,)})


def check_no_concurrent_edit(form: Form, current: Form) -> None:
    """Raise Outdated if another user has changed a field, unless this form has the same new value.

    A form without a baseline is accepted: it comes from a script.
    """
    baseline = _parse_form_baseline(form)
    changes = [
        ChangedField(field=name, before=", ".join(baseline.get_values(name)), now=", ".join(current.get_values(name)))
        for name in baseline
        if current.get_values(name) not in (baseline.get_values(name), form.get_values(name))
    ]
    if changes:
        raise EditConflict("", changes)


def _parse_form_baseline(form: Form) -> Form:
    try:
        fields = json.loads(form.sent.get(_BASELINE_FIELD, "") or "{}")
        return Form({str(name): tuple(map(str, values)) for name, values in fields.items()})
    except (ValueError, TypeError, AttributeError, RecursionError):  # not a baseline that this server wrote
        return Form({})
