"""Renders all problem documents (RFC 9457).

The documents also have the fields that clients of the Go program read: always `error`, and on routes for one
certificate also `err` and the names from the request.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from itertools import islice
from typing import Any

import msgspec
import structlog
from msgspec.structs import replace
from quart import Response, current_app
from werkzeug.exceptions import HTTPException, MethodNotAllowed, NotFound
from werkzeug.http import quote_etag

from acme_manager.common import errors
from acme_manager.common.util.concurrency import flatten_exception_group
from acme_manager.domain.alerts.advice import Steps, format_advice
from acme_manager.domain.alerts.runbook import select_steps
from acme_manager.domain.health.condition import CsrWait
from acme_manager.domain.limits.sizes import truncate_keeping_final_link, truncate_text
from acme_manager.domain.orders.causes import classify_issuance_error
from acme_manager.domain.text.go_json import encode_go_json
from acme_manager.server.http_server.requests.request import ApiRequest, current_services, redact_request_credentials
from acme_manager.server.http_server.responses.problem_kinds import PROBLEM_KINDS, HttpProblemKind, get_problem_kind
from acme_manager.server.services.issuers.defining_files import find_installation_files

_log = structlog.get_logger(__name__)

# Error texts may quote the caller's input, so their length is limited.
_MAX_DETAIL_CHARACTERS = 4000
_MAX_ITEM_CHARACTERS = 500  # of each validation error, name or message of the CA
_MAX_FIELD_NAME_CHARACTERS = 100
# Matches one of this server's paths, after a prefix.
_PREFIXED_ROUTE = re.compile(r"/(?!api/|ui/).+/(?:ui|api/v1|swagger)(?:/|$)")
_MAX_ITEMS = 100  # validation errors, or messages of the CA


class ProblemDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An API error response (RFC 9457).

    - `type`: the URL of an explanation of this kind of error.
    - `remedy`: what to do, for people. Missing if `detail` is the only advice.
    - `complaints`: the validation errors, one for each invalid field. The `code` `new_key_required` asks for a CSR
      with a new key.
    - `changes`: the fields that another request has changed in the meantime.
    - `issuer_problem`: the CA's own error response.
    - `pending_approvals`: the IDs of the approval requests that must be approved first.
    - `unconfirmed_addresses`: the LAN addresses to send as `confirmed_addresses`, if the server should check them.
    - `csr_wait`: the CSR for which the request's order waits, which can take days.
    - `nothing_changed`: true if no leader has run the request, so it is safe to repeat. Otherwise missing.
    - `error`, `err`, `owner`, `issuer`, `domain`, `name`: the fields of the Go program's errors.
    """

    type: str
    title: str
    status: int
    detail: str
    request_id: str
    error: str
    remedy: str = ""
    steps: Steps = ()
    err: str = ""
    owner: str = ""
    issuer: str = ""
    domain: str = ""
    name: str = ""
    complaints: tuple[dict[str, str], ...] = ()
    changes: tuple[dict[str, str], ...] = ()
    issuer_problem: dict[str, Any] = {}
    pending_approvals: tuple[str, ...] = ()
    unconfirmed_addresses: tuple[str, ...] = ()
    csr_wait: CsrWait | None = None
    nothing_changed: bool = False


def build_problem_response(error: BaseException, request: ApiRequest) -> Response:
    """Return the response to a failed request. Unexpected errors are logged here, once, and not shown."""
    error = flatten_exception_group(error)[0]
    kind = choose_problem_kind(error)
    if kind is PROBLEM_KINDS[Exception]:
        _log.error(
            "request failed unexpectedly; please report this as a bug", request_id=request.request_id, exc_info=error
        )
    detail = redact_request_credentials(
        _format_problem_detail(error, kind, request), request, current_services().access.tokens
    )
    # A caller who isn't authenticated may have sent anything, so none of it is logged.
    request.set_failure(error, kind.title if isinstance(error, errors.NotAuthenticated) else detail)
    if isinstance(error, errors.ApprovalPending):
        request.audit_pending_approval(error)
    if isinstance(error, errors.OrderWaitsForHost):
        request.audit_as_accepted()
    document = {
        "type": f"/problems/{kind.slug}",
        "title": kind.title,
        "status": kind.status,
        "detail": detail,
        "request_id": request.request_id,
        "error": detail,
        **_build_legacy_error_fields(request, detail),
        **_build_error_specific_fields(error, request),
    }
    if kind.remedy and not isinstance(error, HTTPException):  # the remedies for wrong URLs are meant for browsers
        document["remedy"] = kind.render_remedy(is_admin=request.is_from_admin)
    if kind.steps:
        document["steps"] = msgspec.to_builtins(kind.admin_steps if request.is_from_admin else kind.steps)
    response = Response(encode_go_json(document) + b"\n", kind.status, content_type="application/problem+json")
    response.headers.extend(_build_error_headers(error, request))
    return response


def choose_problem_kind(error: BaseException) -> HttpProblemKind:
    """Return an error's kind with the advice for this installation. A failed validation gets the step of its alert."""
    services = current_services()
    kind = get_problem_kind(error, find_installation_files(services.settings.config))
    if not isinstance(error, errors.IssuanceFailed) or not error.certificate_key:
        return kind
    certificate = services.state.certificates.get(error.certificate_key)
    if certificate is None:
        return kind
    cause = classify_issuance_error(error)
    catalogue = services.monitoring.catalogue.certificates
    diagnosis = catalogue.diagnose_failed_request(certificate, cause.runbook_key or cause.name, str(error))
    if diagnosis is None:
        return kind
    steps = select_steps(diagnosis.runbook_key, is_admin=False, specific_steps=diagnosis.steps)
    return replace(
        kind,
        remedy=format_advice(steps),
        steps=steps,
        admin_remedy=format_advice(diagnosis.steps),
        admin_steps=diagnosis.steps,
    )


def has_unstripped_proxy_prefix(path: str) -> bool:
    """Return whether a path is one of this server's paths with a prefix that a reverse proxy should have removed."""
    return bool(_PREFIXED_ROUTE.match(path))


def _format_problem_detail(error: BaseException, kind: HttpProblemKind, request: ApiRequest) -> str:
    if isinstance(error, NotFound):
        if has_unstripped_proxy_prefix(request.path):
            return f"{kind.title}: if a reverse proxy serves this server under a path prefix, it must strip the prefix"
        # A trailing slash is not ignored: in `DELETE …/$issuer/$domain`, a script's $domain may be empty.
        if request.path.endswith("/"):
            return f"{kind.title}: remove the trailing slash, or add the missing last part of the path"
    is_expected = isinstance(error, errors.AcmeManagerError)
    detail = (
        truncate_keeping_final_link(str(error), _MAX_DETAIL_CHARACTERS) if is_expected and str(error) else kind.title
    )
    has_unknown_fields = isinstance(error, errors.InvalidRequest) and request.ignored_fields
    return f"{detail} (unknown fields were ignored: {request.ignored_fields})" if has_unknown_fields else detail


def _build_legacy_error_fields(request: ApiRequest, detail: str) -> dict[str, str]:
    if not request.owner or not request.certificate_names:
        return {}
    tokens = current_services().access.tokens
    names = {
        field: redact_request_credentials(name, request, tokens) for field, name in request.certificate_names.items()
    }
    return {
        "err": detail,
        "owner": request.owner,
        **{field: truncate_text(name, _MAX_ITEM_CHARACTERS) for field, name in names.items()},
    }


def _build_error_specific_fields(error: BaseException, request: ApiRequest) -> dict[str, Any]:
    if error is request.error_without_effect:
        return {"nothing_changed": True}
    if isinstance(error, errors.AddressesUnconfirmed):
        return {"unconfirmed_addresses": list(error.addresses)}
    if isinstance(error, errors.InvalidRequest):
        return {
            "complaints": list(
                _format_validation_errors(error.validation_errors, in_body=request.method in {"POST", "PUT"})
            )
        }
    if isinstance(error, errors.ApprovalPending):
        return {"pending_approvals": list(error.ids)}
    if isinstance(error, errors.OrderWaitsForHost):
        return {"csr_wait": msgspec.to_builtins(error.wait)}
    if isinstance(error, errors.EditConflict):
        return {"changes": [{"field": change.field, "now": change.now} for change in error.changes]}
    if isinstance(error, errors.IssuanceFailed) and error.problem is not None:
        return {"issuer_problem": _format_issuer_problem(error.problem)}
    return {}


def _format_validation_errors(
    validation_errors: Iterable[errors.ValidationError], *, in_body: bool
) -> Iterable[dict[str, str]]:
    for error in islice(validation_errors, _MAX_ITEMS):
        field = truncate_text(error.where, _MAX_FIELD_NAME_CHARACTERS)
        location = {"field": field} if field else {}
        pointer = {"pointer": f"#/{field}"} if field and in_body else {}
        code = {"code": error.code} if error.code else {}
        yield {**location, **pointer, **code, "detail": truncate_text(error.message, _MAX_ITEM_CHARACTERS)}


def _format_issuer_problem(problem: errors.AcmeProblemDocument) -> dict[str, Any]:
    members = {
        "type": problem.type,
        "detail": truncate_keeping_final_link(problem.detail, _MAX_ITEM_CHARACTERS),
        "status": problem.status,
        "identifier": problem.identifier,
        "subproblems": [_format_issuer_problem(subproblem) for subproblem in problem.subproblems[:_MAX_ITEMS]],
    }
    return {name: value for name, value in members.items() if value}


def _build_error_headers(error: BaseException, request: ApiRequest) -> dict[str, str]:
    if isinstance(error, errors.NotAuthenticated):
        return {"WWW-Authenticate": request.challenge}
    if isinstance(error, errors.EditConflict):
        return {"ETag": quote_etag(error.version)}
    if isinstance(error, MethodNotAllowed):
        return {"Allow": ", ".join(sorted(_list_allowed_methods(request.path, error.valid_methods or ())))}
    retry_after = _get_retry_after_seconds(error)
    return {} if retry_after is None else {"Retry-After": str(max(1, math.ceil(retry_after)))}


def _list_allowed_methods(path: str, methods: Iterable[str]) -> Iterable[str]:
    """Return the methods of the most specific route for a path: `/token/self` also matches `/token/<id>`."""
    routes = current_app.url_map.bind("")
    rule_by_method = {method: routes.match(path, method, return_rule=True)[0].rule for method in methods}
    most_specific_rule = min(rule_by_method.values(), key=lambda rule: rule.count("<"), default="")
    return [method for method, rule in rule_by_method.items() if rule == most_specific_rule]


def _get_retry_after_seconds(error: BaseException) -> float | None:
    if isinstance(error, errors.RateLimited | errors.Unavailable | errors.IssuerRateLimited):
        return error.retry_after
    if isinstance(error, errors.ChangePending):
        return None
    # How long the other operation takes is unknown; most orders take a few seconds.
    return 5.0 if isinstance(error, errors.OperationInProgress) else None
