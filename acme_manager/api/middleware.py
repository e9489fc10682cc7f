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

from acme_manager.api.openapi import pattern
from acme_manager.api.request import HOP, PATHS_WITHOUT_TLS, ApiRequest, sender_of, where_from, without_credentials
from acme_manager.domain.certificate import CertificateId
from acme_manager.domain.sanitize import without_private_keys
from acme_manager.domain.token import split_bearer
from acme_manager.errors import NotAuthenticated
from acme_manager.observability.metrics import PREFIX
from acme_manager.services.access.tokens import Tokens
from acme_manager.services.wiring import Services

_log = structlog.get_logger(__name__)

_SANE_ID = re.compile(r"[A-Za-z0-9._:/+=-]{1,128}")
_METHODS = frozenset({"GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "PATCH", "TRACE"})
_PROBED = frozenset({"/health", "/ready", "/metrics"})
_CLIENT_GONE = 499  # as in nginx: the client closed the connection before there was a response
_LONGEST = 512
WRONG_KEY = "api_key.refused"
"""The audit log's action for a read with a wrong API key."""

_CHANGING = frozenset({"POST", "PUT", "PATCH", "DELETE"})
_ACTION = "acme_manager_action"

_F = TypeVar("_F", bound=Callable[..., Any])


def recorded_as(action: str) -> Callable[[_F], _F]:
    """Return a decorator that sets a route's action in the audit log.

    A route with an empty action is not recorded. `ApiRequest.audit_action` takes precedence.
    """

    def decorate(view: _F) -> _F:
        setattr(view, _ACTION, action)
        return view

    return decorate


class Observer:
    """Logs requests, and counts them with the metrics and labels of the Go program; `path` is the route's pattern."""

    def __init__(self, registry: CollectorRegistry, tokens: Tokens) -> None:
        self._tokens = tokens
        self._total = Counter(
            f"{PREFIX}_http_requests",
            "Number of HTTP requests answered, by method, route and status code",
            ["method", "path", "status_code"],
            registry=registry,
        )
        self._duration = Histogram(
            f"{PREFIX}_http_request_duration_seconds",
            "Time taken to answer HTTP requests, in seconds",
            ["method", "path"],
            registry=registry,
        )
        self.in_flight = Gauge(
            f"{PREFIX}_http_requests_in_flight", "Number of HTTP requests currently in progress", registry=registry
        )
        self._counted = functools.cache(self._with_labels)  # each lookup takes a lock, and there are few label sets

    def _with_labels(self, method: str, path: str, status: int) -> tuple[Counter, Histogram]:
        return self._total.labels(method, path, status), self._duration.labels(method, path)

    def finish(self, request: ApiRequest, response: Response | None, seconds: float) -> None:
        """Log and count a request. Without a response, its caller disconnected or the server stopped first."""
        status = _CLIENT_GONE if response is None else response.status_code
        method = request.method if request.method in _METHODS else "OTHER"
        seconds = max(0.0, seconds - request.waited)
        path = pattern(request.url_rule.rule) if request.url_rule else "/"
        total, duration = self._counted(method, path, status)
        total.inc()
        duration.observe(seconds)
        client = request.scope.get("client")
        log_fields = {
            "request_id": request.request_id,
            "method": method,
            "path": self._shown(request, status)[:_LONGEST],
            "status_code": status,
            "owner": request.owner,
            "duration": round(seconds, 6),
            "client_ip": client[0] if client else "",
            "length": 0 if response is None else int(response.headers.get("Content-Length") or 0),
        }
        if request.passed_to:
            log_fields["passed_to"] = request.passed_to
        # Anyone can forge these headers, so they are never used as the peer's address.
        forwarded_for = request.headers.get("X-Forwarded-For") or request.headers.get("X-Real-Ip")
        if forwarded_for:
            log_fields["forwarded_for"] = forwarded_for[:_LONGEST]
        # Monitoring and long polls are frequent and mostly uneventful.
        if request.waited or (status < 300 and request.path in _PROBED):
            _log.debug("request served", waited=round(request.waited, 6), **log_fields)
        else:
            _log.info("request served", **log_fields)

    def _shown(self, request: ApiRequest, status: int) -> str:
        """Return the path without secrets.

        A path can only contain a credential if its route has declared one, or if the request failed.
        """
        path = without_private_keys(request.path)
        return path if status < 300 and not request.credentials else without_credentials(path, request, self._tokens)


def request_id(offered: str) -> str:
    """Return the caller's own ID if it is safe to log and return, otherwise a new one."""
    if _SANE_ID.fullmatch(offered):
        try:
            split_bearer(offered)
        except NotAuthenticated:
            return offered
    return f"req_{secrets.token_hex(16)}"


def note_request(services: Services, request: ApiRequest, view: object, response: Response | None) -> None:
    """Audit a request that was served or refused here. Without a response, its caller disconnected. Never raises."""
    try:
        _note(services, request, view, response)
    except Exception:  # noqa: BLE001 the request has been served: its response must not suffer
        _log.exception(
            "request could not be recorded in the audit log; the request itself was not affected. Please report this "
            "as a bug",
            request_id=request.request_id,
        )


def note_plain(services: Services, request: ApiRequest) -> None:
    """Record a client that uses plain HTTP during a migration to TLS.

    Challenges and CRLs are exempt, because they are always fetched without TLS.
    """
    if services.plain.beside_tls and request.scheme == "http" and not request.path.startswith(PATHS_WITHOUT_TLS):
        is_proxied = request.scheme_outside == "https" or HOP in request.headers
        if not is_proxied:
            address, _ = where_from(request, services.cluster)
            services.plain.note(address, request.owner, request.headers.get("User-Agent", ""))


def _note(services: Services, request: ApiRequest, view: object, response: Response | None) -> None:
    action = request.action
    if action == "" and request.method in _CHANGING:
        action = getattr(view, _ACTION, "")
    if not action or request.passed_to:
        return  # the node that a request was forwarded to records it
    if not (request.actor or services.cluster.leads() or action == WRONG_KEY):
        return  # without a leader, nothing was done
    status = _CLIENT_GONE if response is None else response.status_code
    if request.begun:
        status = HTTPStatus.ACCEPTED.value
    if status == HTTPStatus.OK and request.failure and not request.changed:
        status = HTTPStatus.BAD_GATEWAY  # the response reports a failure of another service
    texts = {
        **sender_of(request, services.cluster),
        "action": "login.refused" if action == "login" and status >= 400 else action,
        "owner": request.owner,
        "object": _object(request),
        "error": "the client disconnected before the response" if response is None else request.failure,
        "detail": request.changed,
    }
    services.audit.note(
        for_anybody=request.for_anybody,
        status=status,
        **{name: without_credentials(text, request, services.tokens) for name, text in texts.items()},
    )


def _object(request: ApiRequest) -> str:
    if request.audited:
        return request.audited
    names = {name: value for name, value in request.names.items() if value}
    if names and request.owner:
        return CertificateId(request.owner, **names).key
    return "/".join(map(str, (request.view_args or names).values()))
