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

from acme_manager.api.bodies import decode
from acme_manager.api.problems import problem_response
from acme_manager.api.request import current_request, services
from acme_manager.api.tokens import revoke_noted
from acme_manager.domain.certificate import (
    ASKED_FOR,
    FURTHER,
    Certificate,
    CertificateId,
    CertificateParams,
    certificate_from_json,
    certificate_to_json,
)
from acme_manager.domain.condition import Remedy
from acme_manager.domain.confusables import mistyped
from acme_manager.domain.disclosure import key_of
from acme_manager.domain.go_json import encode
from acme_manager.domain.http_challenge import display_name
from acme_manager.domain.names import bare_names, parse_identifier, unicode_name
from acme_manager.domain.renewal_plan import life_of
from acme_manager.domain.request import Finding, parse_reason
from acme_manager.domain.sanitize import csr_as_sent
from acme_manager.domain.session import owner_complaint
from acme_manager.domain.titles import address, of_certificate, title_of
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
from acme_manager.services.access.host_access import HostToken, can_request
from acme_manager.services.catalogue.views import CatalogueQuery
from acme_manager.services.certificates.choices import Choices
from acme_manager.services.preflight.validation import read_names
from acme_manager.web.approvals import purpose_of, queue_for_approval
from acme_manager.web.certificates import effective_challenge
from acme_manager.web.forms import Form, based_on, check_basis, form_page, submitted
from acme_manager.web.page import go_to, in_plain_words, page, page_or_json, told
from acme_manager.web.viewer import Viewer

LABELS: Mapping[str, str] = {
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
    **{field.name: field.label for field in FURTHER},
}
"""The labels of fields, in the order of the page."""

CHALLENGES: Mapping[str, str] = {"dns_challenge": "challenge", "http_challenge": "challenge"}
_NOTHING = Certificate()
_NUMBER = re.compile(r"-?\d{1,9}", re.ASCII)
_OWN_WORDS = {"certificate", "allowed"}  # the page already shows their success, or it is obvious


def params_of(form: Form, present: Certificate | None = None) -> CertificateParams:
    """Convert a form to the API's parameters; `current` is the certificate to update. Raises InvalidRequest."""
    dns, http = _challenge(form)
    domain, *alternative_names = names_of(form)
    return decode(
        encode(
            {
                **{name: _read(form, name) for name in ASKED_FOR},
                "domain": domain,
                "san": ",".join(alternative_names),
                "labels": ",".join(part.strip() for part in re.split(r"[\n,]", form["labels"]) if part.strip()),
                "dns_challenge": dns,
                "http_challenge": http,
                **_key(form, present),
                "revoke": form.ticked("revoke"),
                "reason": form["reason"] if form.ticked("revoke") else "",
            }
        ),
        CertificateParams,
    )


def _read(form: Form, name: str) -> str | int:
    """Return a field with the type that the API expects. An invalid number stays a string, which the API rejects."""
    match getattr(_NOTHING, name):
        case bool():
            return form.ticked(name)
        case int():
            if _NUMBER.fullmatch(form[name]):
                return int(form[name])
            return form[name] or 0
        case _:
            return form[name]


def names_of(form: Form) -> list[str]:
    """Return all domains, starting with the main domain, which may be empty. Its field may contain several."""
    return [*bare_names(form["domain"]).split(","), *filter(None, bare_names(form["san"]).split(","))]


def form_of(one: Certificate) -> Form:
    """Return a form that is filled in with a certificate's current values."""
    kind, name = ("dns", one.dns_challenge) if one.dns_challenge else ("http", one.http_challenge)
    parameters = {name: getattr(one, name) for name in ASKED_FOR if name not in CHALLENGES}
    texts = {name: "on" if value is True else str(value or "") for name, value in parameters.items()}
    values = {
        "owner": one.owner,
        **texts,
        "domain": unicode_name(one.domain),
        "san": "\n".join(unicode_name(name) for name in one.san.split(",")),
        "key": "kept" if one.csr else "server",
        "key_type": one.key_type.upper(),
        "challenge": f"{kind}:{name}" if name else "",
    }
    return Form({name: (value,) for name, value in values.items()})


def present_form(one: Certificate, **more: str) -> Form:
    """Return the values that detect concurrent edits (see forms.py). A renewal changes none but `extra_fields`."""
    more |= {"whose_key": f"from the CSR with the key hash {key_of(one)[:16]}" if one.csr else "created by the server"}
    return Form({**form_of(one).fields, **{name: (value,) for name, value in more.items()}})


def form_again(id: CertificateId) -> Form:
    """Return the request form, filled in with the known parameters of the last attempt."""
    attempt = next(iter(services().attempts.of(id)), {})
    try:
        request = certificate_from_json(attempt.get("request") or {})
    except ValueError:  # written by a node of another version
        request = Certificate()
    issuer = request.issuer or id.issuer or str(attempt.get("issuer", ""))
    request = replace(request, owner=id.owner, name=id.name, issuer=issuer, domain=request.domain or id.domain)
    key_fields = {"key": ("csr",), "csr": (request.csr,)} if request.csr else {"key": ("",)}
    return Form({**form_of(request).fields, **key_fields})


def request_again(id: CertificateId) -> str:
    """Return the URL of the request form, filled in from the last attempt."""
    return address("certificate-request", **form_again(id).fields)


def id_of(form: Mapping[str, str]) -> CertificateId:
    """Return the ID of the certificate in a form or a query string."""
    return CertificateId(*(form.get(part, "") for part in ("owner", "issuer", "domain", "name")))


def certificate_at(viewer: Viewer, form: Form, scope: Scope) -> Certificate:
    """Return the form's certificate if the viewer has the scope for it. Raises CertificateNotFound, MissingScope."""
    certificate_id = id_of(form.sent)
    note(viewer, certificate_id, scope)
    return services().certificates.find(certificate_id, viewer.read_access)


def note(viewer: Viewer, id: CertificateId, scope: Scope) -> None:
    """Record certificate and owner for the audit log, and check the scope. Raises as Viewer.require_scope does."""
    request = current_request()
    request.audited = id.key
    viewer.require(scope, id.owner, id.key)
    request.owner = id.owner


def what_is_wrong(viewer: Viewer, error: BaseException, shown_at: Mapping[str, str]) -> dict[str, Any]:
    """Return an error as the form shows it: messages by field, in the order of the page, and the remedy.

    `field_aliases` maps parameters that have no field of their own to a field. In the result, `exists` is the
    conflicting certificate, and `again_at` is the time to retry.
    """
    formatted = told(error)
    fields = {shown_at.get(parameter, parameter): message for parameter, message in formatted["fields"].items()}
    if isinstance(error, NameNotAllowed):
        fields = {"issuer" if error.name in services().settings.issuers else "domain": str(error)}
    order = list(LABELS)
    field_messages = {name: fields[name] for name in sorted(fields.keys() & LABELS, key=order.index)}
    other_messages = [message for name, message in fields.items() if name not in field_messages]
    wait_seconds = error.retry_after if isinstance(error, RateLimited | IssuerRateLimited) else None
    return formatted | {
        "fields": field_messages,
        "others": [*formatted["others"], *other_messages],
        "exists": existing(viewer, CertificateId.from_key(error.key)) if isinstance(error, CertificateExists) else None,
        "again_at": services().clock.now() + timedelta(seconds=wait_seconds) if wait_seconds else None,
    }


def _new_owner(owner: str, known: Collection[str]) -> Finding:
    if not owner:
        return Finding(check="owner", ok=False, detail="enter the user or team that owns the certificate")
    validation_error = owner_complaint(owner)
    if validation_error:
        return Finding(check="owner", ok=False, detail=f"'{owner}' {validation_error}")
    suggestion = mistyped(owner, known)
    advice = f"did you mean '{suggestion}'?" if suggestion else "check the spelling"
    return Finding(check="owner", ok=None, detail=f"'{owner}' is a new owner: {advice}")


async def look_ahead(viewer: Viewer, form: Form, owner: str, present: Certificate | None = None) -> list[Finding]:
    """Run the preflight check on the form so far, once it has a domain and an issuer. Returns problems first."""
    if not (form["domain"] and form["issuer"]):
        return [Finding(check="request", ok=False, detail=field_error.message) for field_error in form.complaints]
    try:
        form.refuse_private_keys()
        params = params_of(form, present)
    except InvalidRequest as error:
        return [Finding(check="request", ok=False, detail=field_error.message) for field_error in error.complaints]
    results = await services().preflight.check(viewer.acting_for(owner), params)
    if viewer.admin:
        existing_owners = services().owners.all()
        if owner not in existing_owners:
            results.append(_new_owner(owner, existing_owners))
    results = [replace(result, detail=in_plain_words(result.detail)) for result in results]
    visible_results = [result for result in results if result.check not in _OWN_WORDS or result.ok is not True]
    return sorted(visible_results, key=lambda result: (result.ok is not False, result.ok is not None))


async def covering(viewer: Viewer, form: Form) -> list[tuple[Certificate, float]]:
    """Return the valid certificates that cover the form's names, with their remaining seconds, longest first."""
    names = []
    for text in names_of(form):
        with suppress(InvalidRequest):  # the preflight check reports it
            names.append(parse_identifier(text))
    now = services().clock.now()
    certificates = await services().certificates.covering(names, viewer.read_access)
    still_valid = []
    for certificate in certificates:
        validity = life_of(certificate)
        if validity and validity.end > now:
            still_valid.append((certificate, (validity.end - now).total_seconds()))
    return sorted(still_valid, key=itemgetter(1), reverse=True)


def existing(viewer: Viewer, id: CertificateId) -> Certificate | None:
    """Return the certificate with that ID, if this node knows one that the viewer may see."""
    try:
        return services().certificates.find(id, viewer.read_access)
    except AcmeManagerError:
        return None


def _challenge(form: Form) -> tuple[str, str]:
    """Return `dns_challenge` and `http_challenge`."""
    if form["dns_other"]:
        return form["dns_other"], ""
    kind, _, name = form["challenge"].partition(":")
    return (name, "") if kind == "dns" else ("", name)


def _key(form: Form, present: Certificate | None) -> Mapping[str, str]:
    """Return the key parameters. A CSR is base64-encoded PEM; an existing CSR is passed on unchanged."""
    match form["key"]:
        case "kept" if present is not None:
            return {"csr": present.csr, "key_type": present.key_type}
        case "csr":
            if not form["csr"]:
                raise InvalidRequest("paste the CSR, or load it from a file", "csr")
            return {"csr": "".join(csr_as_sent(form["csr"]).split()), "key_type": ""}
        case _:
            return {"key_type": form["key_type"]}


async def show_form(
    template: str,
    viewer: Viewer,
    data: Any,
    error: BaseException | None,
    *,
    shown_at: Mapping[str, str] = CHALLENGES,
    **context: Any,
) -> Response:
    """Render a form, or return `data` as JSON. After an error, the form shows messages next to the fields."""
    if error is None:
        return await page_or_json(template, viewer, data, **context)
    problem = problem_response(error, current_request())
    response = await page(
        template, viewer, problem.status_code, error=what_is_wrong(viewer, error, shown_at), **context
    )
    if "Retry-After" in problem.headers:
        response.headers["Retry-After"] = problem.headers["Retry-After"]
    return response


def fields_of(form: Form, choices: Choices, **more: Any) -> dict[str, Any]:
    """Return the context for the fields in certificate_form.html."""
    selected = form["challenge"]
    groups = {
        "DNS credentials": [(f"dns:{name}", name) for name in choices.credentials],
        "DNS providers": [(f"dns:{name}", name) for name in choices.providers],
        "HTTP and TLS": [(f"http:{name}", display_name(name)) for name in choices.http],
    }
    offered_values = {value for options in groups.values() for value, _ in options}
    if selected and selected not in offered_values:
        groups["Current"] = [(selected, selected.partition(":")[2])]
    return {"typed": form, "choices": choices, "challenges": groups, "labels": LABELS} | more


routes = Blueprint("ui_certificate_changes", __name__, url_prefix="/ui")

_TEMPLATE = "certificate_new.html"
_SHOWN_AT = {**CHALLENGES, "san": "domain"}  # one field for all names

_UPDATE = "certificate_update.html"


@form_page(routes, "certificate-request", kept=True)
async def request_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form, or return the available choices as JSON."""
    choices = await _choices(viewer, form)
    needs_default_issuer = error is None and not form["issuer"] and len(choices.issuers) > 1
    owner = _owner(viewer, form) if needs_default_issuer else ""
    if owner:  # preselect the issuer of the owner's latest certificate
        query = CatalogueQuery(traits={"owner": owner}, sort="issued", descending=True, limit=1)
        for latest in (await services().catalogue.rows(viewer.read_access, query)).rows:
            form = attrs.evolve(form, fields={**form.fields, "issuer": (latest.certificate.issuer,)})
    return await show_form(_TEMPLATE, viewer, choices, error, shown_at=_SHOWN_AT, **_context(form, choices))


@request_page.submitted("certificate.request")
async def request(viewer: Viewer, form: Form) -> Response:
    """Start issuing the certificate, and go to its page, which shows the progress."""
    owner = _owner(viewer, form)
    owners = services().owners
    if owner not in owners.all():
        validation_error = owner_complaint(owner)
        if validation_error:
            raise InvalidRequest(f"'owner' {validation_error}", "owner")
    owners.check_new(owner, "owner")
    if _needs_dns_challenge(form):
        form = _with_only_dns_challenge(form, await _choices(viewer, form))
    caller = viewer.acting_for(owner)
    params = params_of(form)
    purpose = purpose_of(form)
    try:
        certificate_id = await services().certificates.begin_request(caller, params)
    except ApprovalPending as pending:
        return await queue_for_approval(viewer, caller, params, pending, purpose=purpose)
    await services().queued_requests.dismiss(certificate_id)  # this request replaces one that was queued earlier
    return go_to(of_certificate(certificate_id, said="requested"))


@submitted(routes, "certificate-dismiss", "certificate.dismiss")
async def dismiss(viewer: Viewer, form: Form) -> Response:
    """Dismiss a failed request."""
    certificate_id = id_of(form.sent)
    note(viewer, certificate_id, Scope.CREATE)
    await services().removal.dismiss(certificate_id, viewer.write_access)
    return go_to("./", said="dismissed")


@request_page.submitted(address="certificate-check", anywhere=True)
async def check(viewer: Viewer, form: Form) -> Response:
    """Show the form again with the preflight results. While the user types, the page's script uses only those."""
    choices = await _choices(viewer, form)
    owner = _owner(viewer, form)
    if _needs_dns_challenge(form):
        form = _with_only_dns_challenge(form, choices)
    findings = await look_ahead(viewer, form, owner)
    duplicate = existing(viewer, _id(owner, form))
    overlapping = [] if duplicate else await covering(viewer, form)
    return await page(
        _TEMPLATE, viewer, **_context(form, choices, findings=findings, existing=duplicate, others=overlapping)
    )


def _needs_dns_challenge(form: Form) -> bool:
    """Return True if the form has a wildcard and no challenge, and the issuer's default can't validate wildcards."""
    if any(_challenge(form)) or not any(name.startswith("*.") for name in names_of(form)):
        return False
    issuers = services().issuers
    if form["issuer"] not in issuers.names() or issuers.is_private_ca(form["issuer"]):
        return False
    dns_challenge, _ = effective_challenge(Certificate(issuer=form["issuer"]), issuers)
    return not dns_challenge


def _with_only_dns_challenge(form: Form, choices: Choices) -> Form:
    """Select the DNS challenge if the user has exactly one to choose from."""
    candidates = [*choices.credentials, *choices.providers]
    if len(candidates) != 1:
        return form
    return attrs.evolve(form, fields={**form.fields, "challenge": (f"dns:{candidates[0]}",)})


async def _choices(viewer: Viewer, form: Form) -> Choices:
    caller = viewer.acting_for(_owner(viewer, form))
    return await services().request_choices.find(caller, any_owner=viewer.admin)


def _owner(viewer: Viewer, form: Form) -> str:
    """Return the new certificate's owner, which only administrators can choose. Raises like Viewer.require_scope."""
    owner = services().owners.meant_by(form.sent.get("owner", "")) or viewer.owner
    note(viewer, _id(owner, form), Scope.CREATE)
    return owner


def _id(owner: str, form: Form) -> CertificateId:
    return id_of({**form, "owner": owner, "domain": names_of(form)[0]})


def _context(form: Form, choices: Choices, **found: Any) -> dict[str, Any]:
    defaults: dict[str, Any] = {
        "findings": [],
        "existing": None,
        "others": [],
        "labels": {**LABELS, "domain": "Domains"},
    }
    return fields_of(form, choices, **{**defaults, **found})


@form_page(routes, "certificate-revoke")
async def revoke_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show what revoking would do, and to which hosts."""
    return await _page(viewer, form, error, revoking=True)


@form_page(routes, "certificate-delete")
async def delete_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show what deleting would do, and how to undo it."""
    return await _page(viewer, form, error, revoking=False)


@revoke_page.submitted("certificate.revoke")
async def revoke(viewer: Viewer, form: Form) -> Response:
    """Have the CA revoke the certificate, then delete it."""
    return await _remove(viewer, form, revoking=True)


@delete_page.submitted("certificate.delete")
async def delete(viewer: Viewer, form: Form) -> Response:
    """Delete the certificate; if requested, only after the CA has revoked it."""
    return await _remove(viewer, form, revoking=form.ticked("revoke"))


async def _remove(viewer: Viewer, form: Form, *, revoking: bool) -> Response:
    certificate = certificate_at(viewer, form, Scope.DELETE)
    check_basis(form, _shown(certificate))
    current_request().action = "certificate.revoke" if revoking else "certificate.delete"
    reason = parse_reason(form["reason"]) if revoking else None
    if revoking and reason is None:
        raise InvalidRequest("choose a reason for the revocation", "reason")
    if form["confirm"] not in {title_of(certificate), (certificate.name or certificate.domain).strip()}:
        raise InvalidRequest(f"type '{title_of(certificate)}' to confirm", "confirm")
    await _revoke_host_tokens(viewer, form, certificate)
    await services().removal.delete(
        certificate.id,
        revoke=revoking,
        reason=reason,
        versions={certificate.version},
        caller=viewer.acting_for(certificate.owner),
        wait=False,
    )
    return go_to("certificates", said="deleting" if revoking else f"deleted {certificate.key}")


async def _revoke_host_tokens(viewer: Viewer, form: Form, certificate: Certificate) -> None:
    """Revoke the selected tokens of the certificate's hosts, so that their agents can't request a new certificate."""
    selected = set(form.all("end_tokens"))
    if not selected:
        return
    viewer.require_manager(certificate.owner)
    tokens = {
        host_token.token.id: host_token.token
        for host_tokens in _tokens_by_host(certificate).values()
        for host_token in host_tokens
    }
    await revoke_noted([token for token_id, token in tokens.items() if token_id in selected])


def _tokens_by_host(certificate: Certificate) -> dict[str, list[HostToken]]:
    reports = services().reports.of(certificate.id)
    return {host.report.host: services().host_access.tokens(host) for host, _ in reports}


async def _page(viewer: Viewer, form: Form, error: BaseException | None, *, revoking: bool) -> Response:
    certificate = certificate_at(viewer, form, Scope.DELETE)
    tokens = _tokens_by_host(certificate)
    return await show_form(
        "certificate_removal.html",
        viewer,
        certificate_to_json(certificate),
        error,
        typed=based_on(form, _shown(certificate), error),
        present=certificate,
        revoking=revoking,
        hosts=services().hosts.of(certificate.id),
        host_tokens=tokens if viewer.manages(certificate.owner) else {},
        can_request={host for host, host_tokens in tokens.items() if can_request(host_tokens)},
        labels=LABELS,
    )


def _shown(present: Certificate) -> Form:
    """Return the baseline of a removal form. It includes the serial number, so a renewal needs a new confirmation."""
    return present_form(present, serial=present.serial)


@form_page(routes, "certificate-update", kept=True)
async def update_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form, filled in with the current values, or with what was typed before a session ended."""
    certificate = certificate_at(viewer, form, Scope.UPDATE)
    if error is None and "basis" not in form.fields:
        form = form_of(certificate)
    form = based_on(form, present_form(certificate), error)
    context = await _update_context(viewer, form, certificate)
    return await show_form(_UPDATE, viewer, certificate_to_json(certificate), error, **context)


@update_page.submitted("certificate.update")
async def update(viewer: Viewer, form: Form) -> Response:
    """Update the certificate, or start reissuing it, and go to its page, which shows the progress."""
    certificate = certificate_at(viewer, form, Scope.UPDATE)
    check_basis(form, present_form(certificate))
    params = _params(form, certificate)
    caller = viewer.acting_for(certificate.owner)
    await read_names(params)
    reissue_fields = services().certificates.made_otherwise(caller, params)
    purpose = purpose_of(form)
    try:
        certificate_id = await services().certificates.begin_update(
            caller, params, versions={certificate.version}, tell=current_request().note_change
        )
    except ApprovalPending as pending:
        return await queue_for_approval(viewer, caller, params, pending, purpose=purpose, edited=certificate)
    return go_to(of_certificate(certificate_id, said="changing" if reissue_fields else "changed"))


@update_page.submitted(address="certificate-update-check", anywhere=True)
async def check_update(viewer: Viewer, form: Form) -> Response:
    """Show the form again with a preview of the update. While the user types, the script uses only the preview."""
    certificate = certificate_at(viewer, form, Scope.UPDATE)
    caller = viewer.acting_for(certificate.owner)
    params = _params(form, certificate)
    reissue_fields = None
    await read_names(params)
    with suppress(AcmeManagerError):  # the preflight check reports it
        reissue_fields = services().certificates.made_otherwise(caller, params)
    findings = [] if reissue_fields == [] else await look_ahead(viewer, form, certificate.owner, certificate)
    return await page(_UPDATE, viewer, **await _update_context(viewer, form, certificate, reissue_fields, findings))


def _params(form: Form, present: Certificate) -> CertificateParams:
    """Return the new parameters. The certificate keeps its identity: its name, or its issuer and domain."""
    params = params_of(form, present)
    if present.name:
        return attrs.evolve(params, name=present.name)
    return attrs.evolve(params, issuer=present.issuer, domain=present.domain)


async def _update_context(
    viewer: Viewer,
    form: Form,
    present: Certificate,
    anew: Sequence[str] | None = None,
    findings: Sequence[Finding] = (),
) -> dict[str, Any]:
    caller = viewer.acting_for(present.owner)
    choices = await services().request_choices.find(caller, any_owner=viewer.admin, current_issuer=present.issuer)
    reissue_labels = None if anew is None else [_WORDS.get(field, LABELS.get(field, field)).lower() for field in anew]
    condition = (await services().catalogue.entry(present.id)).condition
    return fields_of(
        form,
        choices,
        present=present,
        anew=reissue_labels,
        findings=findings,
        disclosed=bool(present.revoked_at) or services().certificates.disclosed(present),
        challenge_failed=condition.remedy is Remedy.DNS,
    )


_WORDS = {
    "csr": "key",
    "san": "domains",
    "dns_challenge": "challenge",
    "http_challenge": "challenge",
    "days": "lifetime",
}
