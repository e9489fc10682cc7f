"""Chooses the issuer and the challenge that a request or an edit in the web UI or the CLI leaves open."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address

import attrs

from acme_manager.common.config.model import AUTO
from acme_manager.common.errors import AcmeManagerError, InvalidRequest
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate, CertificateParams
from acme_manager.domain.certificates.names import clean_pasted_names, guess_dns_zone
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.details import get_effective_challenge
from acme_manager.server.actions.certificates.duplicates import find_same_certificate
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.certificates.choices import IssuerChoice, RequestFormChoices
from acme_manager.server.services.features.private_ca.purposes import CertificatePurpose, read_role_purposes
from acme_manager.server.services.monitoring.catalogue.views import CatalogueQuery
from acme_manager.server.services.preflight.check import DnsFaults
from acme_manager.server.services.preflight.request import PreflightRequest
from acme_manager.server.services.preflight.validation import preparse_large_san_and_csr

_INTERNAL_SUFFIXES = (
    ".corp",
    ".home",
    ".home.arpa",
    ".internal",
    ".intranet",
    ".lan",
    ".local",
    ".localdomain",
    ".localhost",
    ".private",
    ".svc",
)

IssuersByPurpose = Mapping[CertificatePurpose, Sequence[IssuerChoice]]


async def group_issuers_by_purpose(choices: RequestFormChoices) -> IssuersByPurpose:
    """Return the issuers for each purpose. Only private CAs are offered for clients, as public CAs phase that out."""
    services = current_services()

    async def read_purposes(issuer: IssuerChoice) -> frozenset[CertificatePurpose]:
        config = services.settings.issuers.get(issuer.name)
        if config is None or not issuer.is_private_ca:
            return frozenset({CertificatePurpose.SERVER})
        return await read_role_purposes(services.features.private_cas.get(issuer.name), config.role)

    issuer_purposes = list(zip(choices.issuers, await map_concurrently(read_purposes, choices.issuers), strict=True))
    return {
        purpose: [issuer for issuer, purposes in issuer_purposes if purpose in purposes]
        for purpose in CertificatePurpose
    }


async def complete_request(
    viewer: Viewer, caller: Token, params: CertificateParams
) -> tuple[CertificateParams, list[PreflightResult]]:
    """Return a new request with its issuer and challenge, and notes on the choices. An unclear choice stays empty."""
    notes = []
    if not params.issuer:
        choices = await _list_choices(viewer, caller)
        params = attrs.evolve(params, issuer=await choose_issuer(viewer, _list_names(params), choices))
        if params.issuer and len(choices.issuers) > 1:
            notes.append(PreflightResult(check="issuer", ok=None, detail=f"the issuer '{params.issuer}' is used"))
    if params.dns_challenge or params.http_challenge:
        return params, notes
    existing = find_same_certificate(viewer, caller, params)
    if existing and existing.dns_challenge and existing.issuer == params.issuer:
        # A repeated request is refused, but its dry run must check the challenge that the certificate uses.
        return attrs.evolve(params, dns_challenge=existing.dns_challenge), notes
    params, challenge_notes = await _complete_challenge(viewer, caller, params, params.issuer)
    return params, [*notes, *challenge_notes]


async def complete_update(
    viewer: Viewer, caller: Token, params: CertificateParams, current: Certificate
) -> tuple[CertificateParams, list[PreflightResult]]:
    """Return an edit with the challenge that a new request would get, and notes on the choice.

    The challenge stays unless the edit adds names, changes the CA, or resets the challenge.
    """
    if params.dns_challenge or params.http_challenge:
        return params, []
    if not current.has_managed_key and params.csr == current.csr:  # the host's agent would undo the choice
        return params, []
    issuer = params.move_to or (current.next_issuer if params.issuer == current.issuer else params.issuer)
    adds_names = not set(PreflightRequest.from_params(caller, params).names) <= set(current.identifiers)
    if not (adds_names or issuer != current.next_issuer or current.dns_challenge or current.http_challenge):
        return params, []
    return await _complete_challenge(viewer, caller, params, issuer, current)


async def _complete_challenge(
    viewer: Viewer, caller: Token, params: CertificateParams, issuer: str, current: Certificate | None = None
) -> tuple[CertificateParams, list[PreflightResult]]:
    """Choose DNS-01 if the default challenge of `issuer`, which gets the order, can't validate the names."""
    order = attrs.evolve(params, issuer=issuer, move_to="")
    provider = await _choose_wildcard_challenge(viewer, caller, order)
    reason = "a wildcard needs DNS-01"
    if not provider and await _is_valid(caller, params, current):
        reason = "the CA may not reach this server at these names"
        with suppress(InvalidRequest):  # the issuer has no default challenge, which the order reports
            provider = AUTO if await current_services().preflight.prefers_dns_challenge(caller, order) else ""
    if not provider:
        return params, []
    method = "the DNS credentials of the zone are" if provider == AUTO else f"the DNS provider '{provider}' is"
    note = PreflightResult(
        check="challenge", ok=True if provider == AUTO else None, detail=f"{reason}, so {method} used"
    )
    return attrs.evolve(params, dns_challenge=provider), [note]


async def find_order_faults(caller: Token, params: CertificateParams) -> DnsFaults:
    """Return the DNS faults of a new request. An invalid request is not checked: it fails before the order."""
    if not await _is_valid(caller, params):
        return DnsFaults()
    return await current_services().preflight.find_dns_faults(caller, params)


async def find_host_advice(caller: Token, params: CertificateParams) -> list[PreflightResult]:
    """Return a result for each enrolled host on which `sync` is the way to a new request's certificate."""
    if not await _is_valid(caller, params):
        return []
    return await current_services().preflight.check_enrolled_hosts(caller, params)


async def _is_valid(caller: Token, params: CertificateParams, current: Certificate | None = None) -> bool:
    actions = current_services().certificates.actions
    try:
        await preparse_large_san_and_csr(params)
        if current is None:
            requested = actions.validate_request_params(caller, params)
        else:
            requested = actions.validate_changes(caller, params, current)
            if current.imported:  # no CA rule has been applied to these names yet
                current_services().certificates.authorization.check_limits_of_new_issuer(caller, requested)
        current_services().certificates.authorization.authorize_certificate(caller, requested)
    except AcmeManagerError:
        return False
    return True


def can_choose_issuer_by_name(issuers: Sequence[IssuerChoice]) -> bool:
    """Return True if all issuers but one are private CAs, so that public names have only one candidate."""
    return sum(not issuer.is_private_ca for issuer in issuers) == 1


async def choose_issuer(viewer: Viewer, names: Sequence[str], choices: RequestFormChoices) -> str:
    """Return the default issuer, or the only issuer that suits the names. A guess must not publish internal names."""
    for issuer in choices.issuers:
        if issuer.default or len(choices.issuers) == 1:
            return issuer.name
    if not names or any("/" in name or "@" in name for name in names):
        return ""
    private_cas = {issuer.name for issuer in choices.issuers if issuer.is_private_ca}
    candidates = {issuer.name for issuer in (await group_issuers_by_purpose(choices))[CertificatePurpose.SERVER]}
    if all(map(_is_internal_name, names)):
        may_be_client = not any("." in name for name in names)
        candidates = private_cas if may_be_client else candidates & private_cas
    elif any(map(_is_internal_name, names)):
        return ""
    else:
        neighbors = await _list_certificates_in_domain(viewer, guess_dns_zone(names[0].removeprefix("*.")))
        if not any(certificate.issuer in private_cas for certificate in neighbors):
            candidates -= private_cas
    return candidates.pop() if len(candidates) == 1 else ""


def _is_internal_name(name: str) -> bool:
    with suppress(ValueError):
        return not ip_address(name).is_global
    return "." not in name or name.endswith(_INTERNAL_SUFFIXES)


async def _choose_wildcard_challenge(viewer: Viewer, caller: Token, params: CertificateParams) -> str:
    """Return the DNS challenge for a wildcard that the issuer's default can't validate; empty if none is clear.

    The credentials of the zone come first, then the only provider, then a provider that already serves the domain.
    """
    services = current_services()
    issuers = services.issuers
    names = _list_names(params)
    bases = [name.removeprefix("*.") for name in names if name.startswith("*.")]
    if not bases:
        return ""
    if params.issuer not in issuers.names() or issuers.is_private_ca(params.issuer):
        return ""
    default_provider, _ = get_effective_challenge(Certificate(issuer=params.issuer), issuers)
    if default_provider:
        return ""
    if all(services.dns_solvers.has_credentials_for(name, caller.username) for name in names):
        return AUTO
    choices = await _list_choices(viewer, caller)
    candidates = [*choices.credentials, *choices.providers]
    if len(candidates) == 1:
        return candidates[0]
    for certificate in await _list_certificates_in_domain(viewer, bases[0]):
        provider, _ = get_effective_challenge(certificate, issuers)
        if provider in candidates:
            return provider
    return AUTO if AUTO in candidates else ""


def _list_names(params: CertificateParams) -> list[str]:
    names = clean_pasted_names(f"{params.domain},{params.san}").split(",")
    return [name.lower().rstrip(".") for name in names if name]


async def _list_choices(viewer: Viewer, caller: Token) -> RequestFormChoices:
    return await current_services().certificates.request_choices.list_choices(caller, any_owner=viewer.admin)


async def _list_certificates_in_domain(viewer: Viewer, domain: str) -> list[Certificate]:
    """Return the latest certificates whose primary domain is in a domain, newest first."""
    query = CatalogueQuery(q=domain, sort="issued", descending=True)
    page = await current_services().monitoring.catalogue.certificates.query_page(viewer.read_access, query)
    return [entry.certificate for entry in page.rows if f".{entry.certificate.domain}".endswith(f".{domain}")]
