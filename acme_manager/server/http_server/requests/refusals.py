"""Describes for the audit log what a refused request was aimed at.

A route can refuse a caller before the route has parsed the request, so the description comes from the request itself.
The caller may read the entry, which therefore repeats only what the caller has sent.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from http import HTTPStatus
from urllib.parse import parse_qsl

from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.audit.actions import DENIED_READ_ACTION
from acme_manager.domain.audit.certificates import format_audit_names
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.text.encoding import parse_json_object_or_none
from acme_manager.server.http_server.requests.request import ApiRequest
from acme_manager.server.services.wiring import Services

_MAX_BODY_BYTES = 64 * 1024
_READ_METHODS = frozenset({"GET", "HEAD"})
_FORM_TYPE = "application/x-www-form-urlencoded"
_OBJECT_FIELDS = ("owner", "username", "name", "token_name", "host", "account")
_TARGET_FIELDS = frozenset({*_OBJECT_FIELDS, "id", "issuer", "domain", "san"})
_CERTIFICATE_API_PATH = "/api/v1/certificate"


async def collect_refused_parameters(services: Services, request: ApiRequest, status: int) -> None:
    """Keep the parameters that name the target of a refused request, if the server knows the caller."""
    if status < HTTPStatus.BAD_REQUEST or request.forwarded_to:
        return
    if request.method in _READ_METHODS and (status != HTTPStatus.FORBIDDEN or not request.path.startswith("/api/")):
        return
    if not (request.actor or services.audit_subjects.identify_token(request.refused_token_id).owner):
        return
    body_fields = _parse_body_fields(request)
    # What the route has parsed takes precedence, so that surplus parameters don't disguise the target.
    sent = {**request.args.to_dict(), **body_fields, **(request.view_args or {}), **request.certificate_names}
    if request.path.startswith(_CERTIFICATE_API_PATH):
        sent["owner"] = request.args.get("owner", "")
    parameters = {
        name: value for name, value in sent.items() if name in _TARGET_FIELDS and isinstance(value, str) and value
    }
    with suppress(AcmeManagerError):
        await services.access.tokens.scanner.reject_credentials_in_fields(parameters)
        request.refused_parameters = parameters


def _parse_body_fields(request: ApiRequest) -> Mapping[str, object]:
    """Return the fields of a small JSON or form body. A missing, slow or invalid body has no fields."""
    body = request.refused_body
    if len(body) > _MAX_BODY_BYTES:
        return {}
    document = parse_json_object_or_none(body)
    if document is not None:
        return document
    return dict(parse_qsl(body.decode(errors="replace"))) if request.mimetype == _FORM_TYPE else {}


def describe_refused_target(request: ApiRequest, action: str, caller_owner: str) -> dict[str, str]:
    """Return the entry fields that follow from a refused request's parameters, and as `target` the name they give.

    The entry stays with the caller's owner, so that no owner learns about the tokens of another owner.
    """
    parameters = request.refused_parameters
    is_certificate_read = action == DENIED_READ_ACTION and request.path.startswith(_CERTIFICATE_API_PATH)
    if is_certificate_read or action.startswith(("certificate.", "key.")):
        fields = _describe_certificate(parameters, caller_owner)
    elif request.view_args or action.startswith("login"):
        fields = {}
    else:
        parts = (parameters[name] for name in _OBJECT_FIELDS if name in parameters)
        fields = {"target": parameters.get("id") or "/".join(parts)}
    return {name: value for name, value in fields.items() if value}


def _describe_certificate(parameters: Mapping[str, str], caller_owner: str) -> dict[str, str]:
    owner = parameters.get("owner", caller_owner)
    issuer = parameters.get("issuer", "")
    domain = parameters.get("domain", "")
    name = parameters.get("name", "")
    key = CertificateId(owner, issuer, domain, name).key if owner and (name or domain) else parameters.get("id", "")
    return {
        "owner": caller_owner or owner,
        "target": key,
        "issuer": issuer,
        "names": format_audit_names(domain, parameters.get("san", "")),
    }
