"""The defaults of the certificate forms: the purpose, its issuer, and the challenge of a wildcard."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from acme_manager.actions.access.permissions import Viewer
from acme_manager.actions.certificates.details import get_effective_challenge
from acme_manager.config.model import AUTO
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.http_server.requests.request import current_services
from acme_manager.services.catalogue.views import CatalogueQuery
from acme_manager.services.certificates.choices import IssuerChoice, RequestFormChoices
from acme_manager.services.private_ca.purposes import CertificatePurpose, read_role_purposes
from acme_manager.util.concurrency import map_concurrently
from acme_manager.web.certificates.form_helpers import parse_challenge_fields, parse_form_domains
from acme_manager.web.rendering.forms import Form

IssuersByPurpose = Mapping[CertificatePurpose, Sequence[IssuerChoice]]


async def group_issuers_by_purpose(choices: RequestFormChoices) -> IssuersByPurpose:
    """Return the issuers for each purpose. Only private CAs are offered for clients, as public CAs phase that out."""
    services = current_services()

    async def read_purposes(issuer: IssuerChoice) -> frozenset[CertificatePurpose]:
        config = services.settings.issuers.get(issuer.name)
        if config is None or not issuer.is_private_ca:
            return frozenset({CertificatePurpose.SERVER})
        return await read_role_purposes(services.private_cas.get(issuer.name), config.role)

    issuer_purposes = list(zip(choices.issuers, await map_concurrently(read_purposes, choices.issuers), strict=True))
    return {
        purpose: [issuer for issuer, purposes in issuer_purposes if purpose in purposes]
        for purpose in CertificatePurpose
    }


def preselect_purpose(form: Form, issuers: IssuersByPurpose) -> Form:
    """Select the client purpose if the form's issuer, or every available issuer, issues only client certificates."""
    server_names = {issuer.name for issuer in issuers[CertificatePurpose.SERVER]}
    client_names = {issuer.name for issuer in issuers[CertificatePurpose.CLIENT]}
    if form["issuer"] in client_names and not form["client_issuer"]:
        form = form.with_values(client_issuer=form["issuer"])
    has_client_only_issuer = form["issuer"] in client_names - server_names
    if not form["usage"] and (has_client_only_issuer or (client_names and not server_names)):
        return form.with_values(usage=CertificatePurpose.CLIENT)
    return form


def apply_purpose(form: Form) -> Form:
    """Return the fields that are requested: for a client certificate, the private CA, and no challenge."""
    if form["usage"] != CertificatePurpose.CLIENT:
        return form
    return form.with_values(issuer=form["client_issuer"], challenge="", dns_other="")


def preselect_default_issuer(form: Form, issuers: IssuersByPurpose) -> Form:
    """Select the default issuer in each empty issuer field that offers the default issuer."""
    for field, purpose in (("issuer", CertificatePurpose.SERVER), ("client_issuer", CertificatePurpose.CLIENT)):
        for issuer in issuers[purpose]:
            if issuer.default and not form[field]:
                form = form.with_values(**{field: issuer.name})
    return form


async def preselect_latest_issuer(viewer: Viewer, form: Form, owner: str, issuers: IssuersByPurpose) -> Form:
    """Select the issuer of the owner's latest certificate, if the form offers it for servers."""
    query = CatalogueQuery(traits={"owner": owner}, sort="issued", descending=True, limit=1)
    for latest in (await current_services().catalogue.certificates.query_page(viewer.read_access, query)).rows:
        if any(issuer.name == latest.certificate.issuer for issuer in issuers[CertificatePurpose.SERVER]):
            return form.with_values(issuer=latest.certificate.issuer)
    return form


def needs_dns_challenge(form: Form) -> bool:
    """Return True if the form has a wildcard and no challenge, and the issuer's default can't validate wildcards."""
    if any(parse_challenge_fields(form)) or not _list_wildcard_bases(form):
        return False
    issuers = current_services().issuers
    if form["issuer"] not in issuers.names() or issuers.is_private_ca(form["issuer"]):
        return False
    dns_challenge, _ = get_effective_challenge(Certificate(issuer=form["issuer"]), issuers)
    return not dns_challenge


async def preselect_dns_challenge(viewer: Viewer, form: Form, choices: RequestFormChoices) -> Form:
    """Select a DNS challenge for a wildcard. The form is unchanged if there is no way to tell which one is right.

    A provider that already serves the domain comes first, then the credentials by zone, then the only provider.
    """
    candidates = [*choices.credentials, *choices.providers]
    if len(candidates) == 1:
        selected = candidates[0]
    else:
        selected = await _find_provider_of_domain(viewer, _list_wildcard_bases(form)[0], candidates)
    if not selected and AUTO in candidates:
        selected = AUTO
    return form.with_values(challenge=f"dns:{selected}") if selected else form


def _list_wildcard_bases(form: Form) -> list[str]:
    """Return the domains below the form's wildcards: `example.com` for `*.example.com`."""
    return [name.removeprefix("*.").lower() for name in parse_form_domains(form) if name.startswith("*.")]


async def _find_provider_of_domain(viewer: Viewer, domain: str, candidates: Sequence[str]) -> str:
    """Return the candidate that the latest certificate in a domain uses; empty if there is none."""
    services = current_services()
    query = CatalogueQuery(q=domain, sort="issued", descending=True)
    for entry in (await services.catalogue.certificates.query_page(viewer.read_access, query)).rows:
        provider, _ = get_effective_challenge(entry.certificate, services.issuers)
        if provider in candidates and f".{entry.certificate.domain}".endswith(f".{domain}"):
            return provider
    return ""
