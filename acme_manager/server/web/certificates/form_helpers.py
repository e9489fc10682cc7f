"""What the certificate forms share: conversion to the API's parameters, preflight checks, and errors by field."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from datetime import timedelta
from typing import Any

from msgspec.structs import replace
from quart import Response

from acme_manager.common.config.model import AUTO
from acme_manager.common.errors import (
    CertificateExists,
    InvalidRequest,
    IssuerRateLimited,
    NameNotAllowed,
    QuotaReached,
    RateLimited,
)
from acme_manager.domain.access.session import describe_invalid_owner_name
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import (
    ADDITIONAL_FIELDS,
    REQUEST_FIELDS,
    SERVER_OWNER,
    Certificate,
    CertificateId,
    CertificateParams,
)
from acme_manager.domain.certificates.confusables import suggest_typo_correction
from acme_manager.domain.certificates.disclosure import derive_key_identifier
from acme_manager.domain.certificates.names import clean_pasted_names, domain_to_unicode
from acme_manager.domain.certificates.titles import build_page_url
from acme_manager.domain.orders.http_challenge import to_display_challenge_name
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.domain.text.go_json import encode_go_json
from acme_manager.domain.text.sanitize import normalize_pasted_csr
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.details import (
    audit_and_require_scope,
    find_visible_certificate,
    get_last_requested_settings,
)
from acme_manager.server.http_server.requests.bodies import decode_json_body
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.problems import build_problem_response
from acme_manager.server.services.certificates.choices import RequestFormChoices
from acme_manager.server.services.features.private_ca.purposes import CertificatePurpose
from acme_manager.server.services.issuers.private_ca_roles import ROLES
from acme_manager.server.web.rendering.forms import Form
from acme_manager.server.web.rendering.page import (
    format_error_for_template,
    render_page,
    render_page_or_json,
    simplify_validation_message,
)

FIELD_LABELS: Mapping[str, str] = {
    "domain": "Domain",
    "new_domain": "Domain",
    "san": "Additional domains (SANs)",
    "issuer": "Issuer",
    "client_issuer": "Private CA",
    "new_issuer": "Issuer",
    "move_to": "Issuer",
    "owner": "Owner",
    "csr": "CSR",
    "key_type": "Key type",
    "reuse_key": "Keep the key at renewals",
    "profile": "Profile",
    "days": "Lifetime",
    "renewal_days": "Renewal",
    "renewal_note": "Renewal note",
    "challenge": "Challenge",
    "dns_other": "Other DNS provider",
    "name": "Name",
    "new_name": "Name",
    "labels": "Labels",
    "bundle": "Bundle",
    "reason": "Reason",
    "purpose": "Purpose of the request",
    "confirm": "Confirmation",
    "serial": "Serial number",
    "whose_key": "Key",
    **{field.name: field.label for field in ADDITIONAL_FIELDS},
}
"""The labels of fields, in the order of the page."""

CHALLENGE_FIELD_ALIASES: Mapping[str, str] = {"dns_challenge": "challenge", "http_challenge": "challenge"}
_EMPTY_CERTIFICATE = Certificate()
_INTEGER = re.compile(r"-?\d{1,9}", re.ASCII)
_CHECKS_HIDDEN_IF_OK = {"certificate", "allowed"}  # the page already shows their success, or it is obvious


def parse_certificate_form(form: Form, current: Certificate | None = None) -> CertificateParams:
    """Convert a form to the API's parameters; `current` is the certificate to update. Raises InvalidRequest."""
    if _is_for_client(form):
        _require_one_identity_per_line(form)
    dns, http = parse_challenge_fields(form)
    domain, *alternative_names = parse_form_domains(form)
    return decode_json_body(
        encode_go_json(
            {
                **{name: _read_typed_form_field(form, name) for name in REQUEST_FIELDS},
                "domain": domain,
                "san": ",".join(alternative_names),
                "labels": ",".join(part.strip() for part in re.split(r"[\n,]", form["labels"]) if part.strip()),
                "dns_challenge": dns,
                "http_challenge": http,
                **_parse_key_fields(form, current),
                "move_to": form["move_to"] if current else "",
                "revoke": form.is_checked("revoke"),
                "reason": form["reason"] if form.is_checked("revoke") else "",
            }
        ),
        CertificateParams,
    )


def _is_for_client(form: Form) -> bool:
    """Return True for the form of a client certificate. The edit form has no purpose, so the issuer's role counts."""
    issuer = current_services().settings.issuers.get(form["issuer"])
    role = ROLES.get(issuer.role, {}) if issuer else {}
    return form["usage"] == CertificatePurpose.CLIENT or not role.get("server_flag", True)


def _require_one_identity_per_line(form: Form) -> None:
    """Refuse a name such as `Anna Smith`, which a list of domains would turn into two identities."""
    for field in ("domain", "san"):
        if "@" in form[field] or any("," in clean_pasted_names(line) for line in form[field].splitlines()):
            raise InvalidRequest(
                "a client's name is one identity without spaces, commas or @, such as anna-smith or "
                "anna.example.com. Put each further name on a separate line",
                field,
            )


def _read_typed_form_field(form: Form, name: str) -> str | int:
    """Return a field with the type that the API expects. An invalid number stays a string, which the API rejects."""
    match getattr(_EMPTY_CERTIFICATE, name):
        case bool():
            return form.is_checked(name)
        case int():
            if _INTEGER.fullmatch(form[name]):
                return int(form[name])
            return form[name] or 0
        case _:
            return form[name]


def parse_form_domains(form: Form) -> list[str]:
    """Return all domains, starting with the main domain, which may be empty. Its field may contain several."""
    return [*clean_pasted_names(form["domain"]).split(","), *filter(None, clean_pasted_names(form["san"]).split(","))]


def certificate_to_form(certificate: Certificate) -> Form:
    """Return a form that is filled in with a certificate's current values."""
    kind, name = (
        ("dns", certificate.dns_challenge) if certificate.dns_challenge else ("http", certificate.http_challenge)
    )
    parameters = {name: getattr(certificate, name) for name in REQUEST_FIELDS if name not in CHALLENGE_FIELD_ALIASES}
    texts = {name: "on" if value is True else str(value or "") for name, value in parameters.items()}
    values = {
        "owner": certificate.owner,
        **texts,
        "domain": domain_to_unicode(certificate.domain),
        "san": "\n".join(domain_to_unicode(name) for name in certificate.san.split(",")),
        "key": "server" if certificate.has_managed_key else "kept",
        "key_type": certificate.key_type.upper(),
        "challenge": f"{kind}:{name}" if name else "",
    }
    return Form({name: (value,) for name, value in values.items()})


def build_certificate_baseline_form(certificate: Certificate, **extra_fields: str) -> Form:
    """Return the values that detect concurrent edits. A renewal changes none but `extra_fields`."""
    extra_fields |= {"whose_key": _describe_key_origin(certificate)}
    return Form({**certificate_to_form(certificate).fields, **{name: (value,) for name, value in extra_fields.items()}})


def _describe_key_origin(certificate: Certificate) -> str:
    if certificate.key_token:
        return f"created by the host with the token {certificate.key_token}"
    if certificate.csr:
        return f"from the CSR with the key hash {derive_key_identifier(certificate)[:16]}"
    return "created by the server"


def build_form_from_last_attempt(certificate_id: CertificateId) -> Form:
    """Return the request form, filled in with the known parameters of the last attempt."""
    request = get_last_requested_settings(certificate_id)
    key_fields = {"key": ("",)} if request.has_managed_key else {"key": ("csr",), "csr": (request.csr,)}
    return Form({**certificate_to_form(request).fields, **key_fields})


def build_retry_request_url(certificate_id: CertificateId) -> str:
    """Return the URL of the request form, filled in from the last attempt, which the new request replaces."""
    form = build_form_from_last_attempt(certificate_id).with_values(replaces=certificate_id.key)
    return build_page_url("certificate-request", **form.fields)


def parse_certificate_id(fields: Mapping[str, str]) -> CertificateId:
    """Return the ID of the certificate in a form or a query string."""
    return CertificateId(*(fields.get(part, "") for part in ("owner", "issuer", "domain", "name")))


async def get_authorized_certificate(viewer: Viewer, form: Form, scope: Scope) -> Certificate:
    """Return the form's certificate if the viewer has the scope for it. Raises CertificateNotFound, MissingScope."""
    certificate_id = parse_certificate_id(form.sent)
    audit_and_require_scope(viewer, certificate_id, scope)
    if current_request().is_served_as_leader:
        await current_services().certificates.actions.wait_until_current(certificate_id)
    return current_services().certificates.actions.get_metadata(certificate_id, viewer.read_access)


def build_form_error_context(viewer: Viewer, error: BaseException, field_aliases: Mapping[str, str]) -> dict[str, Any]:
    """Return an error as the form shows it: messages by field, in the order of the page, and the remedy.

    `field_aliases` maps parameters that have no field of their own to a field. In the result,
    `existing_certificate` is the conflicting certificate, and `retry_at` is the time to retry.
    """
    formatted = format_error_for_template(error)
    fields = {field_aliases.get(parameter, parameter): message for parameter, message in formatted["fields"].items()}
    if isinstance(error, NameNotAllowed) and not isinstance(error, QuotaReached):
        parameter = "issuer" if error.name in current_services().settings.issuers else "domain"
        fields = {field_aliases.get(parameter, parameter): str(error)}
    existing = None
    if isinstance(error, CertificateExists):
        existing = find_visible_certificate(viewer, CertificateId.from_key(error.key))
        if str(error) == CertificateExists.VISIBLE:
            formatted["detail"] = ""  # the title says the same
    order = list(FIELD_LABELS)
    field_messages = {name: fields[name] for name in sorted(fields.keys() & FIELD_LABELS, key=order.index)}
    other_messages = [message for name, message in fields.items() if name not in field_messages]
    wait_seconds = error.retry_after if isinstance(error, RateLimited | IssuerRateLimited) else None
    return formatted | {
        "fields": field_messages,
        "others": [*formatted["others"], *other_messages],
        "existing_certificate": existing,
        "retry_at": current_services().clock.now() + timedelta(seconds=wait_seconds) if wait_seconds else None,
    }


def _check_new_owner_name(owner: str, existing_owners: Collection[str]) -> PreflightResult | None:
    if not owner:
        return PreflightResult(check="owner", ok=False, detail="enter the user or team that owns the certificate")
    validation_error = describe_invalid_owner_name(owner)
    if validation_error:
        return PreflightResult(check="owner", ok=False, detail=f"'{owner}' {validation_error}")
    if not set(existing_owners) - {SERVER_OWNER}:
        return None
    suggestion = suggest_typo_correction(owner, existing_owners)
    advice = f"did you mean '{suggestion}'?" if suggestion else "check the spelling"
    return PreflightResult(check="owner", ok=None, detail=f"'{owner}' is a new owner: {advice}")


async def run_form_preflight(
    viewer: Viewer, form: Form, owner: str, current: Certificate | None = None
) -> list[PreflightResult]:
    """Run the preflight check on the form so far, once it has a domain and an issuer. Returns problems first."""
    if not (form["domain"] and form["issuer"]):
        return [
            PreflightResult(check="request", ok=False, detail=field_error.message)
            for field_error in form.validation_errors
        ]
    try:
        form.reject_private_keys()
        params = parse_certificate_form(form, current)
    except InvalidRequest as error:
        return [
            PreflightResult(check="request", ok=False, detail=field_error.message)
            for field_error in error.validation_errors
        ]
    results = await current_services().preflight.check_request(viewer.get_acting_token(owner), params, current)
    if viewer.admin:
        existing_owners = current_services().access.owners.list_owners()
        owner_result = None if owner in existing_owners else _check_new_owner_name(owner, existing_owners)
        if owner_result is not None:
            results.append(owner_result)
    results = [replace(result, detail=simplify_validation_message(result.detail)) for result in results]
    return sorted(
        filter(_is_worth_showing, results), key=lambda result: (result.ok is not False, result.ok is not None)
    )


def _is_worth_showing(result: PreflightResult) -> bool:
    if result.ok is None:
        return result.check != "operation"  # undecided on every follower, which the user can't change
    return not (result.ok and result.check in _CHECKS_HIDDEN_IF_OK)


def parse_challenge_fields(form: Form) -> tuple[str, str]:
    """Return `dns_challenge` and `http_challenge`."""
    if form["dns_other"]:
        return form["dns_other"], ""
    kind, _, name = form["challenge"].partition(":")
    return (name, "") if kind == "dns" else ("", name)


def _parse_key_fields(form: Form, current: Certificate | None) -> Mapping[str, str]:
    """Return the key parameters. A CSR is base64-encoded PEM; an existing CSR is passed on unchanged."""
    match form["key"]:
        case "kept" if current is not None:
            return {"csr": current.csr, "key_type": current.key_type}
        case "csr":
            if not form["csr"]:
                raise InvalidRequest("paste the CSR, or load it from a file", "csr")
            return {"csr": "".join(normalize_pasted_csr(form["csr"]).split()), "key_type": ""}
        case _:
            return {"key_type": form["key_type"]}


async def render_certificate_form(
    template: str,
    viewer: Viewer,
    data: Any,
    error: BaseException | None,
    *,
    field_aliases: Mapping[str, str] = CHALLENGE_FIELD_ALIASES,
    **context: Any,
) -> Response:
    """Render a form, or return `data` as JSON. After an error, the form shows messages next to the fields."""
    if error is None:
        return await render_page_or_json(template, viewer, data, **context)
    problem = build_problem_response(error, current_request())
    response = await render_page(
        template, viewer, problem.status_code, error=build_form_error_context(viewer, error, field_aliases), **context
    )
    if "Retry-After" in problem.headers:
        response.headers["Retry-After"] = problem.headers["Retry-After"]
    return response


def _label_challenge(name: str) -> str:
    return {AUTO: "Credentials of the zone", "builtin": "Built-in HTTP-01 responder"}.get(name, name)


def build_form_fields_context(form: Form, choices: RequestFormChoices, **extra_context: Any) -> dict[str, Any]:
    """Return the context for the fields in certificates/form_fields.html."""
    selected = form["challenge"]
    groups = {
        "DNS credentials": [(f"dns:{name}", _label_challenge(name)) for name in choices.credentials],
        "DNS providers": [(f"dns:{name}", _label_challenge(name)) for name in choices.providers],
        "HTTP and TLS": [(f"http:{name}", _label_challenge(to_display_challenge_name(name))) for name in choices.http],
    }
    offered_values = {value for options in groups.values() for value, _ in options}
    if selected and selected not in offered_values:
        groups["Current"] = [(selected, selected.partition(":")[2])]
    return {
        "form": form,
        "choices": choices,
        "challenge_groups": groups,
        "dns_provider_names": sorted(provider.name for provider in current_services().dns_solvers.list_providers()),
        "labels": FIELD_LABELS,
        **extra_context,
    }
