"""The forms about a certificate: request, update, revoke and delete it.

The first two show while people type whether it can work, and what it takes; the others ask for the name. Before them
are their fields, and how these become the API's parameters.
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
    **{one.name: one.label for one in FURTHER},
}
"""The labels of fields, in the order of the page."""

CHALLENGES: Mapping[str, str] = {"dns_challenge": "challenge", "http_challenge": "challenge"}
_NOTHING = Certificate()
_NUMBER = re.compile(r"-?\d{1,9}", re.ASCII)
_OWN_WORDS = {"certificate", "allowed"}  # shown only if not OK; otherwise pages say it themselves, or it is obvious


def params_of(form: Form, present: Certificate | None = None) -> CertificateParams:
    """Convert a form to the API's parameters; `present` is the certificate to update. Raises InvalidRequest."""
    (dns, http), (domain, *more) = _challenge(form), names_of(form)
    return decode(
        encode(
            {
                **{name: _read(form, name) for name in ASKED_FOR},
                "domain": domain,
                "san": ",".join(more),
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
    """Return a field as the API takes it; what should be a number and is none stays a text, which the API refuses."""
    match getattr(_NOTHING, name):
        case bool():
            return form.ticked(name)
        case int():
            return int(form[name]) if _NUMBER.fullmatch(form[name]) else form[name] or 0
        case _:
            return form[name]


def names_of(form: Form) -> list[str]:
    """Return all names, the main one first: people may enter them all in its field. It may be empty."""
    return [*bare_names(form["domain"]).split(","), *filter(None, bare_names(form["san"]).split(","))]


def form_of(one: Certificate) -> Form:
    """Return a form that is filled in with a certificate's current values."""
    kind, name = ("dns", one.dns_challenge) if one.dns_challenge else ("http", one.http_challenge)
    asked = {name: getattr(one, name) for name in ASKED_FOR if name not in CHALLENGES}
    texts = {name: "on" if value is True else str(value or "") for name, value in asked.items()}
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
    """Return the basis (forms.py) of a form about a certificate. A renewal changes nothing in it, except in `more`."""
    more |= {"whose_key": f"from the CSR with the key hash {key_of(one)[:16]}" if one.csr else "created by the server"}
    return Form({**form_of(one).fields, **{name: (value,) for name, value in more.items()}})


def form_again(id: CertificateId) -> Form:
    """Return the request form, filled in with what the last attempt was about, as far as that is known."""
    attempt = next(iter(services().attempts.of(id)), {})
    try:
        request = certificate_from_json(attempt.get("request") or {})
    except ValueError:  # written by a node of another version
        request = Certificate()
    issuer = request.issuer or id.issuer or str(attempt.get("issuer", ""))
    request = replace(request, owner=id.owner, name=id.name, issuer=issuer, domain=request.domain or id.domain)
    key = {"key": ("csr",), "csr": (request.csr,)} if request.csr else {"key": ("",)}
    return Form({**form_of(request).fields, **key})


def request_again(id: CertificateId) -> str:
    """Return the URL of that form."""
    return address("certificate-request", **form_again(id).fields)


def id_of(form: Mapping[str, str]) -> CertificateId:
    """Return the ID of the certificate in a form or a query string."""
    return CertificateId(*(form.get(part, "") for part in ("owner", "issuer", "domain", "name")))


def certificate_at(viewer: Viewer, form: Form, scope: Scope) -> Certificate:
    """Return the form's certificate if the viewer has the scope for it. Raises CertificateNotFound, MissingScope."""
    id = id_of(form.sent)
    note(viewer, id, scope)
    return services().certificates.find(id, viewer.read_access)


def note(viewer: Viewer, id: CertificateId, scope: Scope) -> None:
    """Note certificate and owner for the audit log, and check the scope. Raises CertificateNotFound, MissingScope."""
    request = current_request()
    request.audited = id.key
    viewer.require(scope, id.owner, id.key)
    request.owner = id.owner


def what_is_wrong(viewer: Viewer, error: BaseException, shown_at: Mapping[str, str]) -> dict[str, Any]:
    """Return an error for a form: messages by field, in the order of the page, and the remedy.

    `shown_at` has the fields for parameters that have none of their own.
    `exists` is the certificate that already exists; `again_at` is when to try again.
    """
    shown = told(error)
    fields = {shown_at.get(where, where): message for where, message in shown["fields"].items()}
    if isinstance(error, NameNotAllowed):
        fields = {"issuer" if error.name in services().settings.issuers else "domain": str(error)}
    order = list(LABELS)
    known = {name: fields[name] for name in sorted(fields.keys() & LABELS, key=order.index)}
    others = [message for name, message in fields.items() if name not in known]
    wait = error.retry_after if isinstance(error, RateLimited | IssuerRateLimited) else None
    return shown | {
        "fields": known,
        "others": [*shown["others"], *others],
        "exists": existing(viewer, CertificateId.from_key(error.key)) if isinstance(error, CertificateExists) else None,
        "again_at": services().clock.now() + timedelta(seconds=wait) if wait else None,
    }


def _new_owner(owner: str, known: Collection[str]) -> Finding:
    if not owner:
        return Finding(check="owner", ok=False, detail="enter the user or team that owns the certificate")
    if complaint := owner_complaint(owner):
        return Finding(check="owner", ok=False, detail=f"'{owner}' {complaint}")
    advice = f"did you mean '{meant}'?" if (meant := mistyped(owner, known)) else "check the spelling"
    return Finding(check="owner", ok=None, detail=f"'{owner}' is a new owner: {advice}")


async def look_ahead(viewer: Viewer, form: Form, owner: str, present: Certificate | None = None) -> list[Finding]:
    """Run the preflight check on the form so far, once it has a domain and an issuer. Returns problems first."""
    if not (form["domain"] and form["issuer"]):
        return [Finding(check="request", ok=False, detail=one.message) for one in form.complaints]
    try:
        form.refuse_private_keys()
        params = params_of(form, present)
    except InvalidRequest as error:
        return [Finding(check="request", ok=False, detail=one.message) for one in error.complaints]
    found = await services().preflight.check(viewer.acting_for(owner), params)
    if viewer.admin and owner not in (known := services().owners.all()):
        found.append(_new_owner(owner, known))
    found = [replace(one, detail=in_plain_words(one.detail)) for one in found]
    shown = [one for one in found if one.check not in _OWN_WORDS or one.ok is not True]
    return sorted(shown, key=lambda one: (one.ok is not False, one.ok is not None))


async def covering(viewer: Viewer, form: Form) -> list[tuple[Certificate, float]]:
    """Return certificates that already cover the form's names, and for how many seconds, the longest first."""
    names = []
    for text in names_of(form):
        with suppress(InvalidRequest):  # the preflight check reports it
            names.append(parse_identifier(text))
    now = services().clock.now()
    found = await services().certificates.covering(names, viewer.read_access)
    left = [(one, (life.end - now).total_seconds()) for one in found if (life := life_of(one))]
    return sorted((one for one in left if one[1] > 0), key=itemgetter(1), reverse=True)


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
    """Return the parameters of the key. A CSR is base64 of PEM; one that is kept is not changed in any way."""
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
    """Show a form, or return `data` to programs; after an error, show it again, with messages at the fields."""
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
    chosen = form["challenge"]
    groups = {
        "DNS credentials": [(f"dns:{one}", one) for one in choices.credentials],
        "DNS providers": [(f"dns:{one}", one) for one in choices.providers],
        "HTTP and TLS": [(f"http:{name}", display_name(name)) for name in choices.http],
    }
    known = {value for options in groups.values() for value, _ in options}
    if chosen and chosen not in known:
        groups["Current"] = [(chosen, chosen.partition(":")[2])]
    return {"typed": form, "choices": choices, "challenges": groups, "labels": LABELS} | more


routes = Blueprint("ui_certificate_changes", __name__, url_prefix="/ui")

_TEMPLATE = "certificate_new.html"
_SHOWN_AT = {**CHALLENGES, "san": "domain"}  # one field for all names

_UPDATE = "certificate_update.html"


@form_page(routes, "certificate-request", kept=True)
async def request_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form, or return the available choices to programs."""
    choices = await _choices(viewer, form)
    if error is None and not form["issuer"] and len(choices.issuers) > 1 and (owner := _owner(viewer, form)):
        query = CatalogueQuery(traits={"owner": owner}, sort="issued", descending=True, limit=1)
        for latest in (await services().catalogue.rows(viewer.read_access, query)).rows:
            form = attrs.evolve(form, fields={**form.fields, "issuer": (latest.certificate.issuer,)})
    return await show_form(_TEMPLATE, viewer, choices, error, shown_at=_SHOWN_AT, **_context(form, choices))


@request_page.submitted("certificate.request")
async def request(viewer: Viewer, form: Form) -> Response:
    """Start issuing the certificate, and go to its page, which shows the progress."""
    owner = _owner(viewer, form)
    owners = services().owners
    if owner not in owners.all() and (complaint := owner_complaint(owner)):
        raise InvalidRequest(f"'owner' {complaint}", "owner")
    owners.check_new(owner, "owner")
    if _needs_dns_challenge(form):
        form = _with_only_dns_challenge(form, await _choices(viewer, form))
    caller = viewer.acting_for(owner)
    params = params_of(form)
    purpose = purpose_of(form)
    try:
        id = await services().certificates.begin_request(caller, params)
    except ApprovalPending as pending:
        return await queue_for_approval(viewer, caller, params, pending, purpose=purpose)
    await services().queued_requests.dismiss(id)  # this request replaces one that was queued earlier
    return go_to(of_certificate(id, said="requested"))


@submitted(routes, "certificate-dismiss", "certificate.dismiss")
async def dismiss(viewer: Viewer, form: Form) -> Response:
    """Dismiss a failed request."""
    id = id_of(form.sent)
    note(viewer, id, Scope.CREATE)
    await services().removal.dismiss(id, viewer.write_access)
    return go_to("./", said="dismissed")


@request_page.submitted(address="certificate-check", anywhere=True)
async def check(viewer: Viewer, form: Form) -> Response:
    """Show the form again with the results of the preflight check. While people type, the script uses just those."""
    choices = await _choices(viewer, form)
    owner = _owner(viewer, form)
    if _needs_dns_challenge(form):
        form = _with_only_dns_challenge(form, choices)
    findings = await look_ahead(viewer, form, owner)
    there = existing(viewer, _id(owner, form))
    others = [] if there else await covering(viewer, form)
    return await page(_TEMPLATE, viewer, **_context(form, choices, findings=findings, existing=there, others=others))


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
    """Return the new certificate's owner, which only administrators can choose. Raises as Viewer.require does."""
    owner = services().owners.meant_by(form.sent.get("owner", "")) or viewer.owner
    note(viewer, _id(owner, form), Scope.CREATE)
    return owner


def _id(owner: str, form: Form) -> CertificateId:
    return id_of({**form, "owner": owner, "domain": names_of(form)[0]})


def _context(form: Form, choices: Choices, **found: Any) -> dict[str, Any]:
    nothing: dict[str, Any] = {
        "findings": [],
        "existing": None,
        "others": [],
        "labels": {**LABELS, "domain": "Domains"},
    }
    return fields_of(form, choices, **{**nothing, **found})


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
    present = certificate_at(viewer, form, Scope.DELETE)
    check_basis(form, _shown(present))
    current_request().action = "certificate.revoke" if revoking else "certificate.delete"
    reason = parse_reason(form["reason"]) if revoking else None
    if revoking and reason is None:
        raise InvalidRequest("choose a reason for the revocation", "reason")
    if form["confirm"] not in {title_of(present), (present.name or present.domain).strip()}:
        raise InvalidRequest(f"type '{title_of(present)}' to confirm", "confirm")
    await _revoke_host_tokens(viewer, form, present)
    await services().removal.delete(
        present.id,
        revoke=revoking,
        reason=reason,
        versions={present.version},
        caller=viewer.acting_for(present.owner),
        wait=False,
    )
    return go_to("certificates", said="deleting" if revoking else f"deleted {present.key}")


async def _revoke_host_tokens(viewer: Viewer, form: Form, certificate: Certificate) -> None:
    """Revoke the selected tokens of the certificate's hosts, so that their agents can't request a new certificate."""
    selected = set(form.all("end_tokens"))
    if not selected:
        return
    viewer.require_manager(certificate.owner)
    tokens = {used.token.id: used.token for found in _tokens_by_host(certificate).values() for used in found}
    await revoke_noted([token for id, token in tokens.items() if id in selected])


def _tokens_by_host(certificate: Certificate) -> dict[str, list[HostToken]]:
    reports = services().reports.of(certificate.id)
    return {host.report.host: services().host_access.tokens(host) for host, _ in reports}


async def _page(viewer: Viewer, form: Form, error: BaseException | None, *, revoking: bool) -> Response:
    present = certificate_at(viewer, form, Scope.DELETE)
    tokens = _tokens_by_host(present)
    return await show_form(
        "certificate_removal.html",
        viewer,
        certificate_to_json(present),
        error,
        typed=based_on(form, _shown(present), error),
        present=present,
        revoking=revoking,
        hosts=services().hosts.of(present.id),
        host_tokens=tokens if viewer.manages(present.owner) else {},
        can_request={host for host, used in tokens.items() if can_request(used)},
        labels=LABELS,
    )


def _shown(present: Certificate) -> Form:
    """Return what people have seen before they confirm, for the form's basis: a renewed certificate is another one."""
    return present_form(present, serial=present.serial)


@form_page(routes, "certificate-update", kept=True)
async def update_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form, filled in with the current values, or with what was typed before a session ended."""
    present = certificate_at(viewer, form, Scope.UPDATE)
    if error is None and "basis" not in form.fields:
        form = form_of(present)
    form = based_on(form, present_form(present), error)
    context = await _update_context(viewer, form, present)
    return await show_form(_UPDATE, viewer, certificate_to_json(present), error, **context)


@update_page.submitted("certificate.update")
async def update(viewer: Viewer, form: Form) -> Response:
    """Update the certificate, or start reissuing it, and go to its page, which shows the progress."""
    present = certificate_at(viewer, form, Scope.UPDATE)
    check_basis(form, present_form(present))
    params = _params(form, present)
    caller = viewer.acting_for(present.owner)
    await read_names(params)
    anew = services().certificates.made_otherwise(caller, params)
    purpose = purpose_of(form)
    try:
        id = await services().certificates.begin_update(
            caller, params, versions={present.version}, tell=current_request().note_change
        )
    except ApprovalPending as pending:
        return await queue_for_approval(viewer, caller, params, pending, purpose=purpose, edited=present)
    return go_to(of_certificate(id, said="changing" if anew else "changed"))


@update_page.submitted(address="certificate-update-check", anywhere=True)
async def check_update(viewer: Viewer, form: Form) -> Response:
    """Show the form again with a preview of the update. While people type, the script uses just the preview."""
    present = certificate_at(viewer, form, Scope.UPDATE)
    caller = viewer.acting_for(present.owner)
    params = _params(form, present)
    anew = None
    await read_names(params)
    with suppress(AcmeManagerError):  # the preflight check_update reports it
        anew = services().certificates.made_otherwise(caller, params)
    findings = [] if anew == [] else await look_ahead(viewer, form, present.owner, present)
    return await page(_UPDATE, viewer, **await _update_context(viewer, form, present, anew, findings))


def _params(form: Form, present: Certificate) -> CertificateParams:
    """Return the new parameters. What identifies the certificate stays: its name, or its issuer and domain."""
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
    words = None if anew is None else [_WORDS.get(field, LABELS.get(field, field)).lower() for field in anew]
    condition = (await services().catalogue.entry(present.id)).condition
    return fields_of(
        form,
        choices,
        present=present,
        anew=words,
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
