"""`/ui/login` and `/ui/logout`: login with the API key, an API token or single sign-on (`ui.oidc`).

The secrets of an OpenID Connect login attempt (oidc/attempt.py) are stored in a sealed cookie, so another node can
finish the login. The cookie holds the attempts of several tabs, so a user who restores a browser session can log in
from any of its tabs.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, cast
from urllib.parse import urlsplit

import attrs
import structlog
import trio
from prometheus_client import CollectorRegistry, Counter
from quart import Blueprint, Response, current_app

from acme_manager.api.middleware import recorded_as
from acme_manager.api.request import current_request, current_source, services
from acme_manager.api.tls import Tls
from acme_manager.config.ui import OidcConfig
from acme_manager.domain.session import Session
from acme_manager.domain.throttle import Throttle
from acme_manager.domain.times import milliseconds
from acme_manager.domain.token import split_bearer
from acme_manager.errors import AcmeManagerError, FormOutdated, LoginDenied, LoginFailed, NotAuthenticated, RateLimited
from acme_manager.observability.metrics import PREFIX, from_zero
from acme_manager.oidc.attempt import LoginAttempt, code_in, new_attempt
from acme_manager.web.forms import Form, check_form_token, on_leader_if_any, read_fields, submitted
from acme_manager.web.page import TLS, go_to, page, server_address, under_tls
from acme_manager.web.viewer import COOKIE, Viewer

routes = Blueprint("ui_login", __name__, url_prefix="/ui")

_BEFORE = "acme_manager_login"  # ties the login form to the browser
_ID_TOKEN = "acme_manager_id_token"  # noqa: S105 cookie for the page after the log-out: the provider may ask for it
LONGEST_COOKIE = 2500  # nginx rejects a response with more than 4 kB of headers
_ROOM = 2200  # measured before sealing, which makes the ID token longer
EXTENSION = "acme_manager_logins"
_PAGE = re.compile(r"(\./|[a-z][a-z-]*)(\?[!-\"$-\[\]-~]*)?")  # no path, no host, and safe in a header
_PATIENCE = 2.0
_MARK = re.compile(r"[\w-]{20,64}")
_NO_COOKIE = "the login cookie is missing: allow cookies for this site, and log in again at {}/ui/"
_log = structlog.get_logger(__name__)

_ATTEMPTS = "acme_manager_oidc"
_LASTS = 600
_TABS = 5  # concurrent logins in one browser, one per tab
_KEPT = frozenset({"state", "nonce", "verifier", "next", "until"})


class Logins:
    """A node's throttle and metrics for logins."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.throttle = Throttle()
        outcomes = Counter(f"{PREFIX}_ui_logins", "Web UI logins, by outcome", ["outcome"], registry=registry)
        self.outcomes = from_zero(outcomes, ["ok", "refused", "throttled"])


def logins() -> Logins:
    """Return this node's throttle and metrics."""
    return cast("Logins", current_app.extensions[EXTENSION])


@routes.get("/login")
async def login_page() -> Response:
    """Ask for the API key or a token."""
    request = current_request()
    ended = "ended" in request.args
    session_expired = not ended and COOKIE in request.cookies  # a user with a valid session is never redirected here
    return await ask_again(own_page(request.args.get("next", "")), ended=ended, over=session_expired)


@routes.post("/login")
@recorded_as("login")
async def login() -> Response:
    """Log in, and return to the previous page. Needs no leader, and storage only if this node has just started."""
    return await on_leader_if_any(_log_in)


async def _log_in() -> Response:
    form = await read_fields()
    target = own_page(form["next"])
    try:
        check_throttle()
        session = _session_of(form)
        try:
            check_form_token(form, await _form_token(current_request().cookies.get(_BEFORE, "")))
        except FormOutdated:
            if await _is_open(session):  # noqa: ASYNC120 not needed when cancelled
                return go_to(target or "./")
            if _BEFORE not in current_request().cookies:
                raise FormOutdated(_NO_COOKIE.format(server_address())) from None
            raise
    except AcmeManagerError as error:
        note_failure(error)
        return await ask_again(target, error)
    return await enter(session, target)


async def _is_open(session: Session) -> bool:
    """Return whether the browser already has a session with the same credentials, from a login in another tab."""
    current_session = await services().sessions.open(current_request().cookies.get(COOKIE, ""))
    return current_session is not None and (current_session.proof, current_session.ground) == (
        session.proof,
        session.ground,
    )


@submitted(routes, "logout", "logout", anywhere=True)
async def logout(viewer: Viewer, _form: Form) -> Response:
    """End the session on every node, which also invalidates copies of the cookie. Needs no leader or storage."""
    assert viewer.session is not None
    await services().sessions.ended.add(viewer.session)
    response = go_to("login", ended=1)
    response.delete_cookie(COOKIE, path=None)
    return response


async def enter(session: Session, target: str) -> Response:
    """Set the session cookie, and redirect the browser to the next page."""
    request = current_request()
    logins().outcomes.labels("ok").inc()
    _log.info("logged in", name=session.name, proof=session.proof.value, ends=session.ends.isoformat())
    response = go_to(target or "./")
    remaining_seconds = (session.ends - services().clock.now()).total_seconds()
    set_cookie(response, COOKIE, await services().sessions.seal(session), max(1, int(remaining_seconds)))
    response.delete_cookie(_BEFORE, path=None)
    viewer = Viewer(name=session.name, session=session, token=services().sessions.token_of(session))
    request.actor = viewer.actor
    request.owner = session.owner
    request.purpose = services().sessions.purpose_of(session)
    return response


def own_page(text: str) -> str:
    """Return the address if it is a page of this UI other than login and logout, else an empty string."""
    return text if _PAGE.fullmatch(text) and not text.startswith(("login", "logout")) else ""


def set_cookie(response: Response, name: str, value: str, seconds: int | None = None, path: str | None = None) -> None:
    """Set a cookie. Without a path, it applies to the page's folder, whatever prefix a proxy adds."""
    request = current_request()
    external_url = services().settings.config.ui.external_url
    secure_flags = [under_tls(request)]
    if request.scheme == "https" and request.is_proxied and request.scheme_outside != "https" and not external_url:
        # The browser may use plain HTTP up to the proxy, and then accepts only the cookie without `Secure`. Over HTTPS,
        # the second cookie replaces the first.
        secure_flags = [False, True]
    for secure in secure_flags:
        response.set_cookie(name, value, max_age=seconds, path=path, secure=secure, httponly=True, samesite="Lax")


async def keep_id_token(response: Response, id_token: str, issuer: str, session: Session) -> None:
    """Store the ID token in a cookie for the logout at the identity provider, unless the token is too long."""
    if len(id_token) + sum(map(len, response.headers.getlist("Set-Cookie"))) <= _ROOM:
        sealed = await services().sessions.seal_record({"id_token": id_token, "issuer": issuer})
        remaining_seconds = (session.ends - services().clock.now()).total_seconds()
        set_cookie(response, _ID_TOKEN, sealed, max(1, int(remaining_seconds)), _login_path())


def _login_path() -> str:
    return urlsplit(services().settings.config.ui.external_url).path + "/ui/login"


def check_throttle() -> None:
    """Raise RateLimited after too many failed logins."""
    wait_seconds = logins().throttle.wait(*current_source(), trio.current_time())
    if wait_seconds > 0:
        raise RateLimited(
            f"too many failed logins from your IP address: try again in {wait_seconds + 0.5:.0f} s", wait_seconds
        )


def note_failure(error: AcmeManagerError) -> None:
    """Log and count a failed login, and throttle its source if the credentials were wrong."""
    current_request().failure = str(error)
    logins().outcomes.labels("throttled" if isinstance(error, RateLimited) else "refused").inc()
    if isinstance(error, NotAuthenticated):
        logins().throttle.failed(*current_source(), trio.current_time())
    _log.warning("login failed", error=str(error), peer=current_source()[0], told="login")


def _session_of(form: Form) -> Session:
    secret = form["secret"].strip()
    if not secret:
        raise NotAuthenticated("enter the API key or a token")
    try:
        split_bearer(secret)
    except NotAuthenticated:
        return services().sessions.with_api_key(secret)
    return services().sessions.with_token(secret)


async def ask_again(
    target: str, error: AcmeManagerError | None = None, *, ended: bool = False, over: bool = False
) -> Response:
    """Show the login page, with the error if there is one."""
    request = current_request()
    is_direct_tls = request.scheme == "https"  # behind a proxy, the browser sees the proxy's certificate
    browser_id = request.cookies.get(_BEFORE, "")
    if not _MARK.fullmatch(browser_id):
        browser_id = secrets.token_urlsafe(24)
    try:
        form_token = await _form_token(browser_id)
    except AcmeManagerError as storage_error:  # without storage, a node that has just started can't log anyone in
        form_token = ""
        error = error or storage_error
    oidc = services().settings.config.ui.oidc
    tls = cast("Tls | None", current_app.extensions.get(TLS))
    is_self_signed = False
    if is_direct_tls and tls is not None:
        is_self_signed = tls.is_self_made(urlsplit(f"//{request.host}").hostname or "")
    response = await page(
        "login.html",
        next=target,
        form_token=form_token,
        failure=error,
        ended=ended,
        over=over,
        oidc=(oidc.label or "OpenID Connect") if oidc else "",
        provider_logout=await provider_logout() if ended else None,
        readable=services().plain.exposed and not under_tls(request),
        self_made=is_self_signed,
    )
    if isinstance(error, RateLimited):
        response.headers["Retry-After"] = str(int(error.retry_after) + 1)
    set_cookie(response, _BEFORE, browser_id)
    if ended and _ID_TOKEN in request.cookies:
        response.delete_cookie(_ID_TOKEN, path=_login_path())
    return response


async def _form_token(mark: str) -> str:
    return await services().sessions.form_token(f"login {mark}") if _MARK.fullmatch(mark) else ""


async def provider_logout() -> str | None:
    """Return the URL to end the session at the provider too. As a link: the CSP does not let forms redirect there."""
    ui = services().settings.config.ui
    environ = services().settings.environ
    if ui.oidc is None:
        return None
    with trio.move_on_after(_PATIENCE), suppress(AcmeManagerError):
        record = await services().sessions.open_record(current_request().cookies.get(_ID_TOKEN, "")) or {}
        id_token = str(record["id_token"]) if record.get("issuer") == ui.oidc.issuer_url else ""
        return await services().oidc.of(ui.oidc, environ).logout_url(f"{ui.external_url}/ui/login", id_token)
    return None


@routes.get("/login-oidc")
async def begin() -> Response:
    """Redirect the browser to the identity provider."""
    attempt = new_attempt()
    target = own_page(current_request().args.get("next", ""))
    try:
        check_throttle()
        provider = services().oidc.of(_configured(), services().settings.environ)
        url = await provider.authorization_url(attempt.state, attempt.nonce, attempt.challenge, _redirect_uri())
        expires_at = milliseconds(services().clock.now()) + 1000 * _LASTS
        attempt_record = attrs.asdict(attempt) | {"next": target, "until": expires_at}
        sealed = await _sealed([attempt_record, *await _attempts()])
    except AcmeManagerError as error:
        return await ask_again(target, error)
    response = Response(b"", 303, headers={"Location": url})
    set_cookie(response, _ATTEMPTS, sealed, _LASTS)
    return response


@routes.get("/login-callback")
async def finish() -> Response:
    """Log in the user who returns from the identity provider."""
    return await on_leader_if_any(_finish)


async def _finish() -> Response:
    request = current_request()
    request.action = "login"
    target = ""
    try:
        if await _is_settled():
            request.action = None
            return go_to("./")
        check_throttle()
        attempt_record = await _kept()
        target = str(attempt_record["next"])
        config = _configured()
        attempt = LoginAttempt(**{name: str(attempt_record[name]) for name in ("state", "nonce", "verifier")})
        code = code_in(request.args, state=attempt.state, issuer=config.issuer_url)
        provider = services().oidc.of(config, services().settings.environ)
        identity, id_token = await provider.exchange(code, attempt.verifier, _redirect_uri(), attempt.nonce)
        name = identity.username or identity.subject
        session = services().sessions.with_identity(name, services().teams.rights_of(identity, config))
    except AcmeManagerError as error:
        note_failure(error)
        return await ask_again(target, error)
    response = await enter(session, target)
    await keep_id_token(response, id_token, config.issuer_url, session)
    response.delete_cookie(_ATTEMPTS, path=None)
    return response


async def _is_settled() -> bool:
    """Return whether a logged-in user sent a stale callback, because another tab was faster or the page reloaded."""
    request = current_request()
    return (
        request.args.get("state") not in {attempt["state"] for attempt in await _attempts()}
        and await services().sessions.open(request.cookies.get(COOKIE, "")) is not None
    )


@submitted(routes, "login-owner", "login", anywhere=True)
async def change_owner(viewer: Viewer, form: Form) -> Response:
    """Switch the session to another owner that the user's groups grant."""
    if viewer.session is None:
        raise LoginDenied("to act as another owner (user or team), log in with single sign-on (SSO) first")
    return await enter(services().sessions.as_owner(viewer.session, form["owner"]), own_page(form["next"]))


async def _attempts() -> Sequence[Mapping[str, Any]]:
    """Return the login attempts that this browser has started, latest first."""
    record = await services().sessions.open_record(current_request().cookies.get(_ATTEMPTS, "")) or {}
    return [attempt for attempt in (record, *record.get("earlier", ())) if attempt.keys() >= _KEPT]


async def _sealed(attempts: Sequence[Mapping[str, Any]]) -> str:
    """Return the cookie value with as many attempts as fit.

    The latest attempt is at the top level of the record, where earlier releases expect it.
    """
    latest, *earlier = ({name: attempt[name] for name in _KEPT} for attempt in attempts[:_TABS])
    sealed = await services().sessions.seal_record({**latest, "earlier": earlier})
    if earlier and len(sealed) > LONGEST_COOKIE:
        return await _sealed(attempts[: len(earlier)])  # without the oldest attempt
    return sealed


async def _kept() -> Mapping[str, Any]:
    """Return the attempt with the callback's `state`, else the latest. Raises LoginFailed if missing or expired."""
    attempts = await _attempts()
    state = current_request().args.get("state")
    if not attempts:
        raise LoginFailed(_NO_COOKIE.format(server_address()))
    attempt = next((candidate for candidate in attempts if candidate["state"] == state), attempts[0])
    if int(attempt["until"]) < milliseconds(services().clock.now()):
        raise LoginFailed(f"the login took longer than {_LASTS // 60} minutes: log in again")
    return attempt


def _configured() -> OidcConfig:
    config = services().settings.config.ui.oidc
    if config is None:
        raise LoginFailed("single sign-on is not configured (ui.oidc): log in with the API key or a token")
    return config


def _redirect_uri() -> str:
    return f"{services().settings.config.ui.external_url}/ui/login-callback"
