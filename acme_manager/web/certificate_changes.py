"""The forms that request, update, revoke and delete a certificate.

The request and update forms show preflight results while the user types. The revoke and delete forms ask for the
certificate's name as confirmation. The first part of this module converts form fields to the API's parameters.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from operator import itemgetter
from typing import Any

import attrs
from msgspec.structs import replace
from quart import Blueprint, Response

from acme_manager.api.bodies import decode_json_body
from acme_manager.api.problems import build_problem_response
from acme_manager.api.request import current_request, current_services
from acme_manager.api.tokens import revoke_tokens_with_audit
from acme_manager.api.viewer import Viewer
from acme_manager.api.views.certificates import (
    audit_and_require_scope,
    check_owner_of_new_certificate,
    find_visible_certificate,
    get_effective_challenge,
    get_last_requested_settings,
)
from acme_manager.domain.certificate import (
    ADDITIONAL_FIELDS,
    REQUEST_FIELDS,
    Certificate,
    CertificateId,
    CertificateParams,
    certificate_to_json,
)
from acme_manager.domain.condition import ConditionRemedy
from acme_manager.domain.confusables import suggest_typo_correction
from acme_manager.domain.disclosure import derive_key_identifier
from acme_manager.domain.go_json import encode_go_json
from acme_manager.domain.http_challenge import to_display_challenge_name
from acme_manager.domain.names import clean_pasted_names, domain_to_unicode, parse_identifier
from acme_manager.domain.renewal_plan import get_validity_period
from acme_manager.domain.request import PreflightResult, parse_revocation_reason
from acme_manager.domain.sanitize import normalize_pasted_csr
from acme_manager.domain.session import describe_invalid_owner_name
from acme_manager.domain.titles import build_certificate_page_url, build_page_url, format_certificate_title
from acme_manager.domain.token import Scope
from acme_manager.errors import (
    AcmeManagerError,
    ApprovalPending,
    CertificateExists,
    InvalidRequest,
    IssuerRateLimited,
    NameNotAllowed,
    RateLimited,
)
from acme_manager.services.access.host_access import HostToken, can_request_certificates
from acme_manager.services.catalogue.views import CatalogueQuery
from acme_manager.services.certificates.choices import RequestFormChoices
from acme_manager.services.preflight.validation import preparse_large_san_and_csr
from acme_manager.web.approvals import parse_approval_purpose, queue_for_approval
from acme_manager.web.forms import Form, check_no_concurrent_edit, form_handler, form_page, rebase_form
from acme_manager.web.page import (
    format_error_for_template,
    redirect_to,
    render_page,
    render_page_or_json,
    simplify_validation_message,
)

FIELD_LABELS: Mapping[str, str] = {
    "owner": "Owner",
    "domain": "Domain",
    "san": "Additional domains (SANs)",
    "issuer": "Issuer",
    "csr": "CSR",
    "key_type": "Key type",
    "reuse_key": "Keep the key at renewals",
    "profile": "Profile",
    "days": "Lifetime",
    "renewal_days": "Renewal",
    "challenge": "Challenge",
    "dns_other": "Other DNS provider",
    "name": "Name",
    "labels": "Labels",
    "bundle": "Bundle",
    "reason": "Reason",
    "purpose": "Purpose",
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
    dns, http = _parse_challenge_fields(form)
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
                "revoke": form.is_checked("revoke"),
                "reason": form["reason"] if form.is_checked("revoke") else "",
            }
        ),
        CertificateParams,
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
        "key": "kept" if certificate.csr else "server",
        "key_type": certificate.key_type.upper(),
        "challenge": f"{kind}:{name}" if name else "",
    }
    return Form({name: (value,) for name, value in values.items()})


def build_certificate_baseline_form(certificate: Certificate, **extra_fields: str) -> Form:
    """Return the values that detect concurrent edits (see forms.py). A renewal changes none but `extra_fields`."""
    extra_fields |= {
        "whose_key": f"from the CSR with the key hash {derive_key_identifier(certificate)[:16]}"
        if certificate.csr
        else "created by the server"
    }
    return Form({**certificate_to_form(certificate).fields, **{name: (value,) for name, value in extra_fields.items()}})


def build_form_from_last_attempt(certificate_id: CertificateId) -> Form:
    """Return the request form, filled in with the known parameters of the last attempt."""
    request = get_last_requested_settings(certificate_id)
    key_fields = {"key": ("csr",), "csr": (request.csr,)} if request.csr else {"key": ("",)}
    return Form({**certificate_to_form(request).fields, **key_fields})


def build_retry_request_url(certificate_id: CertificateId) -> str:
    """Return the URL of the request form, filled in from the last attempt."""
    return build_page_url("certificate-request", **build_form_from_last_attempt(certificate_id).fields)


def parse_certificate_id(fields: Mapping[str, str]) -> CertificateId:
    """Return the ID of the certificate in a form or a query string."""
    return CertificateId(*(fields.get(part, "") for part in ("owner", "issuer", "domain", "name")))


def get_authorized_certificate(viewer: Viewer, form: Form, scope: Scope) -> Certificate:
    """Return the form's certificate if the viewer has the scope for it. Raises CertificateNotFound, MissingScope."""
    certificate_id = parse_certificate_id(form.sent)
    audit_and_require_scope(viewer, certificate_id, scope)
    return current_services().certificates.get_metadata(certificate_id, viewer.read_access)


def build_form_error_context(viewer: Viewer, error: BaseException, field_aliases: Mapping[str, str]) -> dict[str, Any]:
    """Return an error as the form shows it: messages by field, in the order of the page, and the remedy.

    `field_aliases` maps parameters that have no field of their own to a field. In the result, `exists` is the
    conflicting certificate, and `again_at` is the time to retry.
    """
    formatted = format_error_for_template(error)
    fields = {field_aliases.get(parameter, parameter): message for parameter, message in formatted["fields"].items()}
    if isinstance(error, NameNotAllowed):
        fields = {"issuer" if error.name in current_services().settings.issuers else "domain": str(error)}
    order = list(FIELD_LABELS)
    field_messages = {name: fields[name] for name in sorted(fields.keys() & FIELD_LABELS, key=order.index)}
    other_messages = [message for name, message in fields.items() if name not in field_messages]
    wait_seconds = error.retry_after if isinstance(error, RateLimited | IssuerRateLimited) else None
    return formatted | {
        "fields": field_messages,
        "others": [*formatted["others"], *other_messages],
        "exists": find_visible_certificate(viewer, CertificateId.from_key(error.key))
        if isinstance(error, CertificateExists)
        else None,
        "again_at": current_services().clock.now() + timedelta(seconds=wait_seconds) if wait_seconds else None,
    }


def _check_new_owner_name(owner: str, existing_owners: Collection[str]) -> PreflightResult:
    if not owner:
        return PreflightResult(check="owner", ok=False, detail="enter the user or team that owns the certificate")
    validation_error = describe_invalid_owner_name(owner)
    if validation_error:
        return PreflightResult(check="owner", ok=False, detail=f"'{owner}' {validation_error}")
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
    results = await current_services().preflight.check_request(viewer.get_acting_token(owner), params)
    if viewer.admin:
        existing_owners = current_services().owners.list_owners()
        if owner not in existing_owners:
            results.append(_check_new_owner_name(owner, existing_owners))
    results = [replace(result, detail=simplify_validation_message(result.detail)) for result in results]
    visible_results = [
        result for result in results if result.check not in _CHECKS_HIDDEN_IF_OK or result.ok is not True
    ]
    return sorted(visible_results, key=lambda result: (result.ok is not False, result.ok is not None))


async def find_certificates_covering_form_names(viewer: Viewer, form: Form) -> list[tuple[Certificate, float]]:
    """Return the valid certificates that cover the form's names, with their remaining seconds, longest first."""
    names = []
    for text in parse_form_domains(form):
        with suppress(InvalidRequest):  # the preflight check reports it
            names.append(parse_identifier(text))
    now = current_services().clock.now()
    certificates = await current_services().certificates.find_covering_names(names, viewer.read_access)
    still_valid = []
    for certificate in certificates:
        validity = get_validity_period(certificate)
        if validity and validity.end > now:
            still_valid.append((certificate, (validity.end - now).total_seconds()))
    return sorted(still_valid, key=itemgetter(1), reverse=True)


def _parse_challenge_fields(form: Form) -> tuple[str, str]:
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


def build_form_fields_context(form: Form, choices: RequestFormChoices, **extra_context: Any) -> dict[str, Any]:
    """Return the context for the fields in certificate_form.html."""
    selected = form["challenge"]
    groups = {
        "DNS credentials": [(f"dns:{name}", name) for name in choices.credentials],
        "DNS providers": [(f"dns:{name}", name) for name in choices.providers],
        "HTTP and TLS": [(f"http:{name}", to_display_challenge_name(name)) for name in choices.http],
    }
    offered_values = {value for options in groups.values() for value, _ in options}
    if selected and selected not in offered_values:
        groups["Current"] = [(selected, selected.partition(":")[2])]
    return {"typed": form, "choices": choices, "challenges": groups, "labels": FIELD_LABELS} | extra_context


routes = Blueprint("ui_certificate_changes", __name__, url_prefix="/ui")

_REQUEST_TEMPLATE = "certificate_new.html"
_REQUEST_FIELD_ALIASES = {**CHALLENGE_FIELD_ALIASES, "san": "domain"}  # one field for all names

_UPDATE_TEMPLATE = "certificate_update.html"


@form_page(routes, "certificate-request", restorable=True)
async def show_certificate_request_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form, or return the available choices as JSON."""
    choices = await _get_request_form_choices(viewer, form)
    needs_default_issuer = error is None and not form["issuer"] and len(choices.issuers) > 1
    owner = _authorize_requested_owner(viewer, form) if needs_default_issuer else ""
    if owner:  # preselect the issuer of the owner's latest certificate
        query = CatalogueQuery(traits={"owner": owner}, sort="issued", descending=True, limit=1)
        for latest in (await current_services().catalogue.query_page(viewer.read_access, query)).rows:
            form = attrs.evolve(form, fields={**form.fields, "issuer": (latest.certificate.issuer,)})
    return await render_certificate_form(
        _REQUEST_TEMPLATE,
        viewer,
        choices,
        error,
        field_aliases=_REQUEST_FIELD_ALIASES,
        **_build_request_form_context(form, choices),
    )


@show_certificate_request_form.on_submit("certificate.request")
async def submit_certificate_request(viewer: Viewer, form: Form) -> Response:
    """Start issuing the certificate, and go to its page, which shows the progress."""
    owner = _authorize_requested_owner(viewer, form)
    check_owner_of_new_certificate(owner)
    if _needs_dns_challenge(form):
        form = _preselect_sole_dns_challenge(form, await _get_request_form_choices(viewer, form))
    caller = viewer.get_acting_token(owner)
    params = parse_certificate_form(form)
    purpose = parse_approval_purpose(form)
    try:
        certificate_id = await current_services().certificates.begin_request(caller, params)
    except ApprovalPending as pending:
        return await queue_for_approval(viewer, caller, params, pending, purpose=purpose)
    await current_services().queued_requests.dismiss(
        certificate_id
    )  # this request replaces one that was queued earlier
    return redirect_to(build_certificate_page_url(certificate_id, said="requested"))


@form_handler(routes, "certificate-dismiss", "certificate.dismiss")
async def submit_dismiss_failed_request(viewer: Viewer, form: Form) -> Response:
    """Dismiss a failed request."""
    certificate_id = parse_certificate_id(form.sent)
    audit_and_require_scope(viewer, certificate_id, Scope.CREATE)
    await current_services().removal.dismiss_failed_request(certificate_id, viewer.write_access)
    return redirect_to("./", said="dismissed")


@show_certificate_request_form.on_submit(address="certificate-check", any_node=True)
async def show_request_preflight_results(viewer: Viewer, form: Form) -> Response:
    """Show the form again with the preflight results. While the user types, the page's script uses only those."""
    choices = await _get_request_form_choices(viewer, form)
    owner = _authorize_requested_owner(viewer, form)
    if _needs_dns_challenge(form):
        form = _preselect_sole_dns_challenge(form, choices)
    findings = await run_form_preflight(viewer, form, owner)
    duplicate = find_visible_certificate(viewer, _build_requested_certificate_id(owner, form))
    overlapping = [] if duplicate else await find_certificates_covering_form_names(viewer, form)
    return await render_page(
        _REQUEST_TEMPLATE,
        viewer,
        **_build_request_form_context(form, choices, findings=findings, existing=duplicate, others=overlapping),
    )


def _needs_dns_challenge(form: Form) -> bool:
    """Return True if the form has a wildcard and no challenge, and the issuer's default can't validate wildcards."""
    if any(_parse_challenge_fields(form)) or not any(name.startswith("*.") for name in parse_form_domains(form)):
        return False
    issuers = current_services().issuers
    if form["issuer"] not in issuers.names() or issuers.is_private_ca(form["issuer"]):
        return False
    dns_challenge, _ = get_effective_challenge(Certificate(issuer=form["issuer"]), issuers)
    return not dns_challenge


def _preselect_sole_dns_challenge(form: Form, choices: RequestFormChoices) -> Form:
    """Select the DNS challenge if the user has exactly one to choose from."""
    candidates = [*choices.credentials, *choices.providers]
    if len(candidates) != 1:
        return form
    return attrs.evolve(form, fields={**form.fields, "challenge": (f"dns:{candidates[0]}",)})


async def _get_request_form_choices(viewer: Viewer, form: Form) -> RequestFormChoices:
    caller = viewer.get_acting_token(_authorize_requested_owner(viewer, form))
    return await current_services().request_choices.list_choices(caller, any_owner=viewer.admin)


def _authorize_requested_owner(viewer: Viewer, form: Form) -> str:
    """Return the new certificate's owner, which only administrators can choose. Raises like Viewer.require_scope."""
    owner = current_services().owners.resolve_owner_name(form.sent.get("owner", "")) or viewer.owner
    audit_and_require_scope(viewer, _build_requested_certificate_id(owner, form), Scope.CREATE)
    return owner


def _build_requested_certificate_id(owner: str, form: Form) -> CertificateId:
    return parse_certificate_id({**form, "owner": owner, "domain": parse_form_domains(form)[0]})


def _build_request_form_context(form: Form, choices: RequestFormChoices, **overrides: Any) -> dict[str, Any]:
    defaults: dict[str, Any] = {
        "findings": [],
        "existing": None,
        "others": [],
        "labels": {**FIELD_LABELS, "domain": "Domains"},
    }
    return build_form_fields_context(form, choices, **{**defaults, **overrides})


@form_page(routes, "certificate-revoke")
async def show_revoke_certificate_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show what revoking would do, and to which hosts."""
    return await _render_certificate_removal_form(viewer, form, error, revoking=True)


@form_page(routes, "certificate-delete")
async def show_delete_certificate_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show what deleting would do, and how to undo it."""
    return await _render_certificate_removal_form(viewer, form, error, revoking=False)


@show_revoke_certificate_form.on_submit("certificate.revoke")
async def submit_revoke_certificate(viewer: Viewer, form: Form) -> Response:
    """Have the CA revoke the certificate, then delete it."""
    return await _confirm_and_delete_certificate(viewer, form, revoking=True)


@show_delete_certificate_form.on_submit("certificate.delete")
async def submit_delete_certificate(viewer: Viewer, form: Form) -> Response:
    """Delete the certificate; if requested, only after the CA has revoked it."""
    return await _confirm_and_delete_certificate(viewer, form, revoking=form.is_checked("revoke"))


async def _confirm_and_delete_certificate(viewer: Viewer, form: Form, *, revoking: bool) -> Response:
    certificate = get_authorized_certificate(viewer, form, Scope.DELETE)
    check_no_concurrent_edit(form, _build_removal_baseline_form(certificate))
    current_request().audit_action = "certificate.revoke" if revoking else "certificate.delete"
    reason = parse_revocation_reason(form["reason"]) if revoking else None
    if revoking and reason is None:
        raise InvalidRequest("choose a reason for the revocation", "reason")
    if form["confirm"] not in {format_certificate_title(certificate), (certificate.name or certificate.domain).strip()}:
        raise InvalidRequest(f"type '{format_certificate_title(certificate)}' to confirm", "confirm")
    await _revoke_host_tokens(viewer, form, certificate)
    await current_services().removal.delete(
        certificate.id,
        revoke=revoking,
        reason=reason,
        versions={certificate.version},
        caller=viewer.get_acting_token(certificate.owner),
        wait=False,
    )
    return redirect_to("certificates", said="deleting" if revoking else f"deleted {certificate.key}")


async def _revoke_host_tokens(viewer: Viewer, form: Form, certificate: Certificate) -> None:
    """Revoke the selected tokens of the certificate's hosts, so that their agents can't request a new certificate."""
    selected = set(form.get_values("end_tokens"))
    if not selected:
        return
    viewer.require_token_manager(certificate.owner)
    tokens = {
        host_token.token.id: host_token.token
        for host_tokens in _group_tokens_by_host(certificate).values()
        for host_token in host_tokens
    }
    await revoke_tokens_with_audit([token for token_id, token in tokens.items() if token_id in selected])


def _group_tokens_by_host(certificate: Certificate) -> dict[str, list[HostToken]]:
    reports = current_services().reports.hosts_with_certificate(certificate.id)
    return {host.report.host: current_services().host_access.list_valid_tokens(host) for host, _ in reports}


async def _render_certificate_removal_form(
    viewer: Viewer, form: Form, error: BaseException | None, *, revoking: bool
) -> Response:
    certificate = get_authorized_certificate(viewer, form, Scope.DELETE)
    tokens = _group_tokens_by_host(certificate)
    return await render_certificate_form(
        "certificate_removal.html",
        viewer,
        certificate_to_json(certificate),
        error,
        typed=rebase_form(form, _build_removal_baseline_form(certificate), error),
        present=certificate,
        revoking=revoking,
        hosts=current_services().hosts.list_deployments(certificate.id),
        host_tokens=tokens if viewer.can_manage_tokens(certificate.owner) else {},
        can_request={host for host, host_tokens in tokens.items() if can_request_certificates(host_tokens)},
        labels=FIELD_LABELS,
    )


def _build_removal_baseline_form(certificate: Certificate) -> Form:
    """Return the baseline of a removal form. It includes the serial number, so a renewal needs a new confirmation."""
    return build_certificate_baseline_form(certificate, serial=certificate.serial)


@form_page(routes, "certificate-update", restorable=True)
async def show_update_certificate_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form, filled in with the current values, or with what was typed before a session ended."""
    certificate = get_authorized_certificate(viewer, form, Scope.UPDATE)
    if error is None and "basis" not in form.fields:
        form = certificate_to_form(certificate)
    form = rebase_form(form, build_certificate_baseline_form(certificate), error)
    context = await _build_update_form_context(viewer, form, certificate)
    return await render_certificate_form(_UPDATE_TEMPLATE, viewer, certificate_to_json(certificate), error, **context)


@show_update_certificate_form.on_submit("certificate.update")
async def submit_update_certificate(viewer: Viewer, form: Form) -> Response:
    """Update the certificate, or start reissuing it, and go to its page, which shows the progress."""
    certificate = get_authorized_certificate(viewer, form, Scope.UPDATE)
    check_no_concurrent_edit(form, build_certificate_baseline_form(certificate))
    params = _parse_update_form(form, certificate)
    caller = viewer.get_acting_token(certificate.owner)
    await preparse_large_san_and_csr(params)
    reissue_fields = current_services().certificates.find_changes_requiring_reissue(caller, params)
    purpose = parse_approval_purpose(form)
    try:
        certificate_id = await current_services().certificates.begin_update(
            caller, params, versions={certificate.version}, on_changes=current_request().set_audit_detail
        )
    except ApprovalPending as pending:
        return await queue_for_approval(viewer, caller, params, pending, purpose=purpose, edited=certificate)
    return redirect_to(build_certificate_page_url(certificate_id, said="changing" if reissue_fields else "changed"))


@show_update_certificate_form.on_submit(address="certificate-update-check", any_node=True)
async def show_certificate_update_preview(viewer: Viewer, form: Form) -> Response:
    """Show the form again with a preview of the update. While the user types, the script uses only the preview."""
    certificate = get_authorized_certificate(viewer, form, Scope.UPDATE)
    caller = viewer.get_acting_token(certificate.owner)
    params = _parse_update_form(form, certificate)
    reissue_fields = None
    await preparse_large_san_and_csr(params)
    with suppress(AcmeManagerError):  # the preflight check reports it
        reissue_fields = current_services().certificates.find_changes_requiring_reissue(caller, params)
    findings = [] if reissue_fields == [] else await run_form_preflight(viewer, form, certificate.owner, certificate)
    return await render_page(
        _UPDATE_TEMPLATE,
        viewer,
        **await _build_update_form_context(viewer, form, certificate, reissue_fields, findings),
    )


def _parse_update_form(form: Form, current: Certificate) -> CertificateParams:
    """Return the new parameters. The certificate keeps its identity: its name, or its issuer and domain."""
    params = parse_certificate_form(form, current)
    if current.name:
        return attrs.evolve(params, name=current.name)
    return attrs.evolve(params, issuer=current.issuer, domain=current.domain)


async def _build_update_form_context(
    viewer: Viewer,
    form: Form,
    current: Certificate,
    reissue_fields: Sequence[str] | None = None,
    findings: Sequence[PreflightResult] = (),
) -> dict[str, Any]:
    caller = viewer.get_acting_token(current.owner)
    choices = await current_services().request_choices.list_choices(
        caller, any_owner=viewer.admin, current_issuer=current.issuer
    )
    reissue_labels = (
        None
        if reissue_fields is None
        else [_REISSUE_FIELD_LABELS.get(field, FIELD_LABELS.get(field, field)).lower() for field in reissue_fields]
    )
    condition = (await current_services().catalogue.get_entry(current.id)).condition
    return build_form_fields_context(
        form,
        choices,
        present=current,
        anew=reissue_labels,
        findings=findings,
        disclosed=bool(current.revoked_at) or current_services().certificates.is_key_disclosed(current),
        challenge_failed=condition.remedy is ConditionRemedy.DNS,
    )


_REISSUE_FIELD_LABELS = {
    "csr": "key",
    "san": "domains",
    "dns_challenge": "challenge",
    "http_challenge": "challenge",
    "days": "lifetime",
}
