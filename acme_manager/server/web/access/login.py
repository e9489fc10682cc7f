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
import msgspec
import structlog
import trio
from prometheus_client import CollectorRegistry, Counter
from quart import Blueprint, Response, current_app

from acme_manager.common.config.ui import OidcConfig
from acme_manager.common.errors import (
    AcmeManagerError,
    CsrfTokenInvalid,
    LoginDenied,
    LoginFailed,
    NotAuthenticated,
    RateLimited,
    UserSuspended,
)
from acme_manager.common.observability.metrics import METRIC_PREFIX, initialize_counter_labels
from acme_manager.domain.access.session import LoginSession
from acme_manager.domain.access.throttle import FailedAuthenticationThrottle
from acme_manager.domain.access.token import decode_bearer_token
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.endpoint import TLS_EXTENSION, get_public_server_url, is_browser_using_tls
from acme_manager.server.http_server.forwarding.forward import serve_on_leader_or_locally
from acme_manager.server.http_server.middleware import with_audit_action
from acme_manager.server.http_server.requests.auth import note_refused_token
from acme_manager.server.http_server.requests.plain_http import is_connection_protected, refuse_over_plain_http
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_request, current_services, get_throttling_source
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from acme_manager.server.oidc.attempt import OidcLoginAttempt, extract_authorization_code, generate_login_attempt
from acme_manager.server.services.access.users.store import parse_user_id
from acme_manager.server.web.access.viewer import SESSION_COOKIE
from acme_manager.server.web.rendering.forms import Form, check_csrf_token, form_handler, read_same_origin_form
from acme_manager.server.web.rendering.page import redirect_to, render_page

routes = Blueprint("ui_login", __name__, url_prefix="/ui")

_LOGIN_FORM_COOKIE = "acme_manager_login"  # ties the login form to the browser
_ID_TOKEN_COOKIE = "acme_manager_id_token"  # noqa: S105 cookie for the page after the log-out: the provider may ask for it
MAX_SEALED_COOKIE_LENGTH = 2500  # nginx rejects a response with more than 4 kB of headers
_MAX_ID_TOKEN_AND_COOKIES_LENGTH = 2200  # measured before sealing, which makes the ID token longer
EXTENSION = "acme_manager_logins"
_LOCAL_PAGE = re.compile(r"(\./|[a-z][a-z-]*)(\?[!-\"$-\[\]-~]*)?")  # no path, no host, and safe in a header
_LOGOUT_URL_TIMEOUT_SECONDS = 2.0
_BROWSER_ID = re.compile(r"[\w-]{20,64}")
_MISSING_COOKIE_MESSAGE = "the login cookie is missing: allow cookies for this site, and log in again at {}/ui/"
_log = structlog.get_logger(__name__)

_OIDC_ATTEMPTS_COOKIE = "acme_manager_oidc"
_OIDC_LOGIN_TIMEOUT_SECONDS = 600
_MAX_OIDC_ATTEMPTS = 5  # concurrent logins in one browser, one per tab
_ATTEMPT_FIELDS = frozenset({"state", "nonce", "verifier", "next", "until"})


class LoginPageQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of `/ui/login` and `/ui/login-oidc`. `ended` is present after a logout."""

    next: str = ""
    ended: str | None = None


class OidcCallbackQuery(msgspec.Struct, omit_defaults=True, frozen=True, kw_only=True):
    """The query string of the identity provider's redirect (OpenID Connect Core 3.1.2.5, 3.1.2.6; RFC 9207)."""

    state: str | None = None
    code: str | None = None
    iss: str | None = None
    error: str | None = None
    error_description: str | None = None


class LoginThrottleAndMetrics:
    """A node's throttle and metrics for logins."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.throttle = FailedAuthenticationThrottle()
        outcomes = Counter(f"{METRIC_PREFIX}_ui_logins", "Web UI logins, by outcome", ["outcome"], registry=registry)
        self.outcomes = initialize_counter_labels(outcomes, ["ok", "refused", "throttled"])


def get_login_throttle_and_metrics() -> LoginThrottleAndMetrics:
    """Return this node's throttle and metrics."""
    return cast("LoginThrottleAndMetrics", current_app.extensions[EXTENSION])


@routes.get("/login")
async def show_login_page() -> Response:
    """Ask for the API key or a token."""
    request = current_request()
    query = parse_query(LoginPageQuery)
    ended = query.ended is not None
    # A user with a valid session is never redirected here.
    session_expired = not ended and SESSION_COOKIE in request.cookies
    return await render_login_page(sanitize_next_page(query.next), ended=ended, session_expired=session_expired)


@routes.post("/login")
@with_audit_action("login")
async def submit_login() -> Response:
    """Log in, and return to the previous page. Needs no leader, and storage only if this node has just started."""
    return await serve_on_leader_or_locally(_log_in_with_secret)


async def _log_in_with_secret() -> Response:
    form = await read_same_origin_form()
    target = sanitize_next_page(form["next"])
    try:
        require_protected_login()
        check_login_throttle()
        session = await _authenticate_login_form(form)
        try:
            check_csrf_token(form, await _get_login_csrf_token(current_request().cookies.get(_LOGIN_FORM_COOKIE, "")))
        except CsrfTokenInvalid:
            if await _is_already_logged_in(session):  # noqa: ASYNC120 not needed when cancelled
                return redirect_to(target or "./")
            if _LOGIN_FORM_COOKIE not in current_request().cookies:
                raise CsrfTokenInvalid(_MISSING_COOKIE_MESSAGE.format(get_public_server_url())) from None
            raise
    except AcmeManagerError as error:
        record_failed_login(error)
        return await render_login_page(target, error, is_secret_rejected=_is_wrong_secret(error))
    return await start_browser_session(session, target)


async def _is_already_logged_in(session: LoginSession) -> bool:
    """Return whether the browser already has a session with the same credentials, from a login in another tab."""
    current_session = await current_services().access.sessions.load_session(
        current_request().cookies.get(SESSION_COOKIE, "")
    )
    return current_session is not None and (current_session.proof, current_session.ground) == (
        session.proof,
        session.ground,
    )


@form_handler(routes, "logout", "logout", any_node=True)
async def submit_logout(viewer: Viewer, _form: Form) -> Response:
    """End the session on every node, which also invalidates copies of the cookie. Needs no leader or storage."""
    assert viewer.session is not None
    await current_services().access.sessions.revocations.revoke_session(viewer.session)
    response = redirect_to("login", ended=1)
    response.delete_cookie(SESSION_COOKIE, path=None)
    return response


async def start_browser_session(session: LoginSession, next_page: str) -> Response:
    """Set the session cookie, and redirect the browser to the next page."""
    response = redirect_to(next_page or "./")
    await set_session_cookie(response, session)
    return response


async def set_session_cookie(response: Response, session: LoginSession) -> None:
    """Log the browser in with a response, and name the user in the request's audit entry."""
    request = current_request()
    get_login_throttle_and_metrics().outcomes.labels("ok").inc()
    _log.info("logged in", name=session.name, proof=session.proof.value, ends=session.expires_at.isoformat())
    remaining_seconds = (session.expires_at - current_services().clock.now()).total_seconds()
    set_cookie(
        response,
        SESSION_COOKIE,
        await current_services().access.sessions.encrypt_session(session),
        max(1, int(remaining_seconds)),
    )
    response.delete_cookie(_LOGIN_FORM_COOKIE, path=None)
    viewer = Viewer(
        name=session.name, session=session, token=current_services().access.sessions.get_login_token(session)
    )
    request.actor = viewer.actor
    request.owner = session.owner
    request.purpose = current_services().access.sessions.get_credential_purpose(session)


def sanitize_next_page(address: str) -> str:
    """Return the address if it is a page of this UI other than login and logout, else an empty string."""
    return address if _LOCAL_PAGE.fullmatch(address) and not address.startswith(("login", "logout")) else ""


def set_cookie(
    response: Response, name: str, value: str, max_age_seconds: int | None = None, path: str | None = None
) -> None:
    """Set a cookie. Without a path, it applies to the page's folder, whatever prefix a proxy adds."""
    request = current_request()
    external_url = current_services().settings.config.ui.external_url
    secure_flags = [is_browser_using_tls(request)]
    if request.scheme == "https" and request.is_proxied and request.forwarded_scheme != "https" and not external_url:
        # The browser may use plain HTTP up to the proxy, and then accepts only the cookie without `Secure`. Over HTTPS,
        # the second cookie replaces the first.
        secure_flags = [False, True]
    for secure in secure_flags:
        response.set_cookie(
            name, value, max_age=max_age_seconds, path=path, secure=secure, httponly=True, samesite="Lax"
        )


async def set_id_token_cookie(response: Response, id_token: str, issuer: str, session: LoginSession) -> None:
    """Store the ID token in a cookie for the logout at the identity provider, unless the token is too long."""
    if len(id_token) + sum(map(len, response.headers.getlist("Set-Cookie"))) <= _MAX_ID_TOKEN_AND_COOKIES_LENGTH:
        sealed = await current_services().access.sessions.encrypt_cookie({"id_token": id_token, "issuer": issuer})
        remaining_seconds = (session.expires_at - current_services().clock.now()).total_seconds()
        set_cookie(response, _ID_TOKEN_COOKIE, sealed, max(1, int(remaining_seconds)), _get_login_page_path())


def _get_login_page_path() -> str:
    return urlsplit(current_services().settings.config.ui.external_url).path + "/ui/login"


def require_protected_login() -> None:
    """Raise ConnectionUnencrypted if others could read the secret or the session cookie."""
    refuse_over_plain_http("accepts no login")


def check_login_throttle() -> None:
    """Raise RateLimited after too many failed logins."""
    wait_seconds = get_login_throttle_and_metrics().throttle.compute_wait_seconds(
        *get_throttling_source(), trio.current_time()
    )
    if wait_seconds > 0:
        raise RateLimited(
            f"too many failed logins from your IP address: try again in {wait_seconds + 0.5:.0f} s", wait_seconds
        )


def _is_wrong_secret(error: AcmeManagerError) -> bool:
    return isinstance(error, NotAuthenticated) and not isinstance(error, UserSuspended)


def record_failed_login(error: AcmeManagerError) -> None:
    """Log and count a failed login, and throttle its source if the credentials were wrong."""
    current_request().failure = str(error)
    get_login_throttle_and_metrics().outcomes.labels("throttled" if isinstance(error, RateLimited) else "refused").inc()
    if _is_wrong_secret(error):
        get_login_throttle_and_metrics().throttle.record_failed_attempt(*get_throttling_source(), trio.current_time())
    _log.warning("login failed", error=str(error), peer=get_throttling_source()[0], alerted_as="login")


async def _authenticate_login_form(form: Form) -> LoginSession:
    secret = form["secret"].strip()
    if not secret:
        raise NotAuthenticated("enter the API key or a token")
    await current_services().access.freshness.confirm_user(parse_user_id(secret))
    try:
        decode_bearer_token(secret)
    except NotAuthenticated:
        try:
            return current_services().access.sessions.log_in_with_api_key(secret)
        except UserSuspended:
            raise
        except NotAuthenticated:  # a mistyped token also ends up here
            raise NotAuthenticated("the API key or token is not valid") from None
    try:
        return await current_services().access.sessions.log_in_with_token(secret)
    except NotAuthenticated:
        note_refused_token(secret)
        raise


async def render_login_page(
    next_page: str,
    error: AcmeManagerError | None = None,
    *,
    ended: bool = False,
    session_expired: bool = False,
    is_secret_rejected: bool = False,
) -> Response:
    """Show the login page, with the error if there is one."""
    request = current_request()
    is_direct_tls = request.scheme == "https"  # behind a proxy, the browser sees the proxy's certificate
    browser_id = request.cookies.get(_LOGIN_FORM_COOKIE, "")
    if not _BROWSER_ID.fullmatch(browser_id):
        browser_id = secrets.token_urlsafe(24)
    try:
        form_token = await _get_login_csrf_token(browser_id)
    except AcmeManagerError as storage_error:  # without storage, a node that has just started can't log anyone in
        form_token = ""
        error = error or storage_error
    oidc = current_services().settings.config.ui.oidc
    tls = cast("ServerTlsManager | None", current_app.extensions.get(TLS_EXTENSION))
    is_self_signed = False
    if is_direct_tls and tls is not None:
        is_self_signed = tls.serves_self_issued_certificate(urlsplit(f"//{request.host}").hostname or "")
    response = await render_page(
        "login.html",
        next=next_page,
        form_token=form_token,
        failure=error,
        is_secret_rejected=is_secret_rejected,
        has_logged_out=ended,
        session_expired=session_expired,
        oidc=(oidc.label or "OpenID Connect") if oidc else "",
        provider_logout=await get_provider_logout_url() if ended else None,
        is_unencrypted=not is_connection_protected(request),
        is_self_signed=is_self_signed,
    )
    if isinstance(error, RateLimited):
        response.headers["Retry-After"] = str(int(error.retry_after) + 1)
    set_cookie(response, _LOGIN_FORM_COOKIE, browser_id)
    if ended and _ID_TOKEN_COOKIE in request.cookies:
        response.delete_cookie(_ID_TOKEN_COOKIE, path=_get_login_page_path())
    return response


async def _get_login_csrf_token(browser_id: str) -> str:
    return (
        await current_services().access.sessions.compute_csrf_token(f"login {browser_id}")
        if _BROWSER_ID.fullmatch(browser_id)
        else ""
    )


async def get_provider_logout_url() -> str | None:
    """Return the URL to end the session at the provider too. As a link: the CSP does not let forms redirect there."""
    ui = current_services().settings.config.ui
    environ = current_services().settings.environ
    if ui.oidc is None:
        return None
    with trio.move_on_after(_LOGOUT_URL_TIMEOUT_SECONDS), suppress(AcmeManagerError):
        record = (
            await current_services().access.sessions.decrypt_cookie(current_request().cookies.get(_ID_TOKEN_COOKIE, ""))
            or {}
        )
        id_token = str(record["id_token"]) if record.get("issuer") == ui.oidc.issuer_url else ""
        client = current_services().access.oidc.get_client(ui.oidc, environ)
        return await client.build_logout_url(f"{ui.external_url}/ui/login", id_token)
    return None


@routes.get("/login-oidc")
async def begin_oidc_login() -> Response:
    """Redirect the browser to the identity provider."""
    attempt = generate_login_attempt()
    target = sanitize_next_page(parse_query(LoginPageQuery).next)
    try:
        require_protected_login()
        check_login_throttle()
        provider = current_services().access.oidc.get_client(
            _require_oidc_config(), current_services().settings.environ
        )
        url = await provider.build_authorization_url(
            attempt.state, attempt.nonce, attempt.challenge, _build_oidc_redirect_uri()
        )
        expires_at = to_unix_milliseconds(current_services().clock.now()) + 1000 * _OIDC_LOGIN_TIMEOUT_SECONDS
        attempt_record = attrs.asdict(attempt) | {"next": target, "until": expires_at}
        sealed = await _seal_oidc_attempts([attempt_record, *await _read_oidc_attempts_cookie()])
    except AcmeManagerError as error:
        return await render_login_page(target, error)
    response = Response(b"", 303, headers={"Location": url})
    set_cookie(response, _OIDC_ATTEMPTS_COOKIE, sealed, _OIDC_LOGIN_TIMEOUT_SECONDS)
    return response


@routes.get("/login-callback")
async def handle_oidc_callback() -> Response:
    """Log in the user who returns from the identity provider."""
    return await serve_on_leader_or_locally(_complete_oidc_login)


async def _complete_oidc_login() -> Response:
    request = current_request()
    request.audit_action = "login"
    target = ""
    try:
        if await _is_redundant_oidc_callback():
            request.skip_audit_as_unchanged()
            return redirect_to("./")
        check_login_throttle()
        attempt_record = await _find_oidc_attempt()
        target = str(attempt_record["next"])
        config = _require_oidc_config()
        attempt = OidcLoginAttempt(**{name: str(attempt_record[name]) for name in ("state", "nonce", "verifier")})
        callback = msgspec.to_builtins(parse_query(OidcCallbackQuery))
        code = extract_authorization_code(callback, state=attempt.state, issuer=config.issuer_url)
        provider = current_services().access.oidc.get_client(config, current_services().settings.environ)
        identity, id_token = await provider.exchange_code_for_identity(
            code, attempt.verifier, _build_oidc_redirect_uri(), attempt.nonce
        )
        name = identity.username or identity.subject
        await current_services().access.sessions.prepare_oidc_login(name)
        session = current_services().access.sessions.log_in_with_oidc(
            name, current_services().access.teams.get_login_rights(identity, config)
        )
    except AcmeManagerError as error:
        record_failed_login(error)
        return await render_login_page(target, error)
    response = await start_browser_session(session, target)
    await set_id_token_cookie(response, id_token, config.issuer_url, session)
    response.delete_cookie(_OIDC_ATTEMPTS_COOKIE, path=None)
    return response


async def _is_redundant_oidc_callback() -> bool:
    """Return whether a logged-in user sent a stale callback, because another tab was faster or the page reloaded."""
    request = current_request()
    return (
        parse_query(OidcCallbackQuery).state not in {attempt["state"] for attempt in await _read_oidc_attempts_cookie()}
        and await current_services().access.sessions.load_session(request.cookies.get(SESSION_COOKIE, "")) is not None
    )


@form_handler(routes, "login-owner", "login", any_node=True)
async def submit_switch_owner(viewer: Viewer, form: Form) -> Response:
    """Switch the session to another owner that the user's groups grant."""
    if viewer.session is None:
        raise LoginDenied("to act as another owner (user or team), log in with single sign-on (SSO) first")
    return await start_browser_session(
        current_services().access.sessions.switch_owner(viewer.session, form["owner"]), sanitize_next_page(form["next"])
    )


async def _read_oidc_attempts_cookie() -> Sequence[Mapping[str, Any]]:
    """Return the login attempts that this browser has started, latest first."""
    record = (
        await current_services().access.sessions.decrypt_cookie(
            current_request().cookies.get(_OIDC_ATTEMPTS_COOKIE, "")
        )
        or {}
    )
    return [attempt for attempt in (record, *record.get("earlier", ())) if attempt.keys() >= _ATTEMPT_FIELDS]


async def _seal_oidc_attempts(attempts: Sequence[Mapping[str, Any]]) -> str:
    """Return the cookie value with as many attempts as fit.

    The latest attempt is at the top level of the record, and the others are in `earlier`.
    """
    latest, *earlier = ({name: attempt[name] for name in _ATTEMPT_FIELDS} for attempt in attempts[:_MAX_OIDC_ATTEMPTS])
    sealed = await current_services().access.sessions.encrypt_cookie({**latest, "earlier": earlier})
    if earlier and len(sealed) > MAX_SEALED_COOKIE_LENGTH:
        return await _seal_oidc_attempts(attempts[: len(earlier)])  # without the oldest attempt
    return sealed


async def _find_oidc_attempt() -> Mapping[str, Any]:
    """Return the attempt with the callback's `state`, else the latest. Raises LoginFailed if missing or expired."""
    attempts = await _read_oidc_attempts_cookie()
    state = parse_query(OidcCallbackQuery).state
    if not attempts:
        raise LoginFailed(_MISSING_COOKIE_MESSAGE.format(get_public_server_url()))
    attempt = next((candidate for candidate in attempts if candidate["state"] == state), attempts[0])
    if int(attempt["until"]) < to_unix_milliseconds(current_services().clock.now()):
        raise LoginFailed(f"the login took longer than {_OIDC_LOGIN_TIMEOUT_SECONDS // 60} minutes: log in again")
    return attempt


def _require_oidc_config() -> OidcConfig:
    config = current_services().settings.config.ui.oidc
    if config is None:
        raise LoginFailed("single sign-on is not configured (ui.oidc): log in with the API key or a token")
    return config


def _build_oidc_redirect_uri() -> str:
    return f"{current_services().settings.config.ui.external_url}/ui/login-callback"
