"""Records every request: a log line, three metrics, and an audit entry if the request changes something."""

from __future__ import annotations

import functools
import re
import secrets
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, TypeVar

import structlog
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram
from quart import Response

from acme_manager.common.errors import NotAuthenticated
from acme_manager.common.observability.metrics import METRIC_PREFIX
from acme_manager.domain.access.token import decode_bearer_token
from acme_manager.domain.audit.actions import DENIED_READ_ACTION, REFUSED_TOKEN_ACTION, WRONG_API_KEY_ACTION
from acme_manager.domain.audit.entries import CLIENT_DISCONNECTED_STATUS, INVALID_TOKEN_ACTOR_PREFIX, AuditRecord
from acme_manager.domain.audit.subjects import AuditSubject, build_requested_subject
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.text.sanitize import remove_private_keys
from acme_manager.server.http_server.openapi import format_route_pattern
from acme_manager.server.http_server.requests.refusals import describe_refused_target
from acme_manager.server.http_server.requests.request import (
    HOP_HEADER,
    PATHS_WITHOUT_TLS,
    ApiRequest,
    AuditSkip,
    build_audit_origin,
    build_audit_sender_fields,
    get_source_addresses,
    redact_request_credentials,
)
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.audit.change import AuditedChange
from acme_manager.server.services.wiring import Services

_log = structlog.get_logger(__name__)

_VALID_REQUEST_ID = re.compile(r"[A-Za-z0-9._:/+=-]{1,128}")
_KNOWN_METHODS = frozenset({"GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "PATCH", "TRACE"})
_MONITORING_PATHS = frozenset({"/health", "/ready", "/ready/rollout", "/metrics"})
_MAX_LOGGED_CHARACTERS = 512

_WRITE_METHODS = frozenset({"POST", "PUT", "PATCH", "DELETE"})
_AUDIT_ACTION_ATTRIBUTE = "acme_manager_action"

_F = TypeVar("_F", bound=Callable[..., Any])


def with_audit_action(action: str) -> Callable[[_F], _F]:
    """Return a decorator that sets a route's action in the audit log.

    A route with an empty action is not recorded. `ApiRequest.audit_action` takes precedence.
    """

    def decorate(view: _F) -> _F:
        setattr(view, _AUDIT_ACTION_ATTRIBUTE, action)
        return view

    return decorate


class RequestLogAndMetrics:
    """Logs requests, and counts them with the metrics and labels of the Go program; `path` is the route's pattern."""

    def __init__(self, registry: CollectorRegistry, tokens: Tokens) -> None:
        self._tokens = tokens
        self._total = Counter(
            f"{METRIC_PREFIX}_http_requests",
            "Number of HTTP requests answered, by method, route and status code",
            ["method", "path", "status_code"],
            registry=registry,
        )
        self._duration = Histogram(
            f"{METRIC_PREFIX}_http_request_duration_seconds",
            "Time taken to answer HTTP requests, in seconds",
            ["method", "path"],
            registry=registry,
        )
        self.in_flight = Gauge(
            f"{METRIC_PREFIX}_http_requests_in_flight",
            "Number of HTTP requests currently in progress",
            registry=registry,
        )
        # Each lookup takes a lock, and there are few label sets.
        self._get_cached_metrics = functools.cache(self._get_labeled_metrics)

    def _get_labeled_metrics(self, method: str, path: str, status: int) -> tuple[Counter, Histogram]:
        return self._total.labels(method, path, status), self._duration.labels(method, path)

    def record_request(self, request: ApiRequest, response: Response | None, duration_seconds: float) -> None:
        """Log and count a request. Without a response, its caller disconnected or the server stopped first."""
        status = CLIENT_DISCONNECTED_STATUS if response is None else response.status_code
        method = request.method if request.method in _KNOWN_METHODS else "OTHER"
        duration_seconds = max(0.0, duration_seconds - request.long_poll_seconds)
        path = format_route_pattern(request.url_rule.rule) if request.url_rule else "/"
        total, duration = self._get_cached_metrics(method, path, status)
        total.inc()
        duration.observe(duration_seconds)
        client = request.scope.get("client")
        log_fields = {
            "request_id": request.request_id,
            "method": method,
            "path": self._redact_path(request, status)[:_MAX_LOGGED_CHARACTERS],
            "status_code": status,
            "owner": request.owner,
            "duration": round(duration_seconds, 6),
            "client_ip": client[0] if client else "",
            "length": 0 if response is None else int(response.headers.get("Content-Length") or 0),
        }
        if request.forwarded_to:
            log_fields["passed_to"] = request.forwarded_to
        # Anyone can forge these headers, so they are never used as the peer's address.
        forwarded_for = request.headers.get("X-Forwarded-For") or request.headers.get("X-Real-Ip")
        if forwarded_for:
            log_fields["forwarded_for"] = forwarded_for[:_MAX_LOGGED_CHARACTERS]
        # Monitoring, long polls and event streams are frequent and mostly uneventful.
        if request.long_poll_seconds or request.is_event_stream or (status < 300 and request.path in _MONITORING_PATHS):
            _log.debug("request served", waited=round(request.long_poll_seconds, 6), **log_fields)
        else:
            _log.info("request served", **log_fields)

    def _redact_path(self, request: ApiRequest, status: int) -> str:
        """Return the path without secrets.

        A path can only contain a credential if its route has declared one, or if the request failed.
        """
        path = remove_private_keys(request.path)
        return (
            path
            if status < 300 and not request.credentials
            else redact_request_credentials(path, request, self._tokens)
        )


def choose_request_id(client_request_id: str) -> str:
    """Return the caller's own ID if it is safe to log and return, otherwise a new one."""
    if _VALID_REQUEST_ID.fullmatch(client_request_id):
        try:
            decode_bearer_token(client_request_id)
        except NotAuthenticated:
            return client_request_id
    return f"req_{secrets.token_hex(16)}"


def record_request_in_audit_log(
    services: Services, request: ApiRequest, view: object, response: Response | None
) -> None:
    """Audit a request that was served or refused here. Without a response, its caller disconnected. Never raises."""
    try:
        _write_audit_entry(services, request, view, response)
    except Exception:  # noqa: BLE001 the request has been served: its response must not suffer
        _log.exception(
            "request could not be recorded in the audit log; the request itself was not affected. Please report this "
            "as a bug",
            request_id=request.request_id,
        )


def record_plain_http_client(services: Services, request: ApiRequest) -> None:
    """Record a client that uses plain HTTP during a migration to TLS.

    Challenges and CRLs are exempt, because they are always fetched without TLS.
    """
    if (
        services.activity.plain_http.serves_plain_with_tls
        and request.scheme == "http"
        and not request.path.startswith(PATHS_WITHOUT_TLS)
    ):
        is_proxied = request.forwarded_scheme == "https" or HOP_HEADER in request.headers
        if not is_proxied:
            address, _ = get_source_addresses(request, services.cluster)
            services.activity.plain_http.record_caller(address, request.owner, request.headers.get("User-Agent", ""))


def begin_audited_change(services: Services, request: ApiRequest, view: object) -> AuditedChange:
    """Return the change that a request makes on the leader. `record_request_in_audit_log` finishes the change."""
    if request.audited_change is None:
        request.audited_change = AuditedChange(
            services.audit,
            functools.partial(_build_audit_entry, services, request, view),
            functools.partial(build_audit_origin, request, services),
            functools.partial(redact_request_credentials, request=request, tokens=services.access.tokens),
        )
    return request.audited_change


def _write_audit_entry(services: Services, request: ApiRequest, view: object, response: Response | None) -> None:
    status = CLIENT_DISCONNECTED_STATUS if response is None else response.status_code
    entry = _build_audit_entry(services, request, view, status)
    change = request.audited_change
    if change is not None:
        request.audited_change = None  # breaks the reference cycle
        change.finish(entry, is_unauthenticated=request.is_open_to_anonymous)
    elif entry is not None:
        services.audit.record_entry(entry, is_unauthenticated=request.is_open_to_anonymous)


def _choose_audit_action(request: ApiRequest, view: object, status: int, refused_token_id: str) -> str:
    """Return the action of a request's audit entry; empty if the request gets no entry."""
    action = request.audit_action
    if isinstance(action, AuditSkip):
        action = ""
    elif action == "" and request.method in _WRITE_METHODS:
        action = getattr(view, _AUDIT_ACTION_ATTRIBUTE, "")
    elif action == "" and status == HTTPStatus.FORBIDDEN and request.actor:
        action = DENIED_READ_ACTION
    return REFUSED_TOKEN_ACTION if refused_token_id and not action else action


def _build_audit_entry(services: Services, request: ApiRequest, view: object, status: int) -> AuditRecord | None:
    refused_token_id = request.refused_token_id if status >= HTTPStatus.BAD_REQUEST and not request.actor else ""
    action = _choose_audit_action(request, view, status, refused_token_id)
    if not action or request.forwarded_to:
        return None  # the node that a request was forwarded to records it
    if not (request.actor or refused_token_id or services.cluster.is_leader() or action == WRONG_API_KEY_ACTION):
        return None  # without a leader, nothing was done
    is_disconnected = status == CLIENT_DISCONNECTED_STATUS
    if request.continues_after_response:
        status = HTTPStatus.ACCEPTED.value
    if status == HTTPStatus.OK and request.failure and not request.audit_detail:
        status = HTTPStatus.BAD_GATEWAY.value  # the response reports a failure of another service
    texts = {
        **build_audit_sender_fields(request, services.cluster),
        "action": "login.refused" if action == "login" and status >= 400 else action,
        "owner": request.owner,
        "error": "the client disconnected before the response" if is_disconnected else request.failure,
        "detail": request.audit_detail,
        **request.audit_fields,
    }
    if refused_token_id:
        texts["actor"] = INVALID_TOKEN_ACTOR_PREFIX + refused_token_id
        texts["owner"] = services.audit_subjects.identify_token(refused_token_id).owner
    if action == REFUSED_TOKEN_ACTION:
        texts["object_token_name"] = services.audit_subjects.identify_token(refused_token_id).name
    elif status >= HTTPStatus.BAD_REQUEST:
        texts.update(describe_refused_target(request, action, texts["owner"]))
    if action in {REFUSED_TOKEN_ACTION, DENIED_READ_ACTION}:
        texts["detail"] = f"{request.method} {request.path}"
    subject = _choose_audit_subject(request, action, status, texts.pop("target", ""))
    redact = functools.partial(redact_request_credentials, request=request, tokens=services.access.tokens)
    return services.audit.build_entry(
        subject=request.resolve_audit_subject(subject, services.audit_subjects),
        redact=redact,
        status=status,
        **{name: redact(text) for name, text in texts.items()},
    )


def _choose_audit_subject(request: ApiRequest, action: str, status: int, refused_target: str) -> AuditSubject:
    if action == REFUSED_TOKEN_ACTION:
        return Ref(kind=ObjectKind.TOKEN, name=request.refused_token_id)
    if action == DENIED_READ_ACTION and not request.path.startswith("/api/"):
        return Ref(kind=ObjectKind.REQUEST_TARGET, name=request.path)  # a page is denied as a whole
    if request.audit_subject is not None:
        return request.audit_subject
    target = refused_target or _get_target_in_url(request)
    if status >= HTTPStatus.BAD_REQUEST:
        return build_requested_subject(action, target)
    # The access matrix fails for a write that succeeds with a mere request target.
    return Ref(kind=ObjectKind.CERTIFICATE if request.certificate_names else ObjectKind.REQUEST_TARGET, name=target)


def _get_target_in_url(request: ApiRequest) -> str:
    names = {name: value for name, value in request.certificate_names.items() if value}
    if names and request.owner:
        return CertificateId(request.owner, **names).key
    return "/".join(map(str, (request.view_args or names).values()))
