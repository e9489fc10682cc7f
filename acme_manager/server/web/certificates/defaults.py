"""The defaults of the certificate forms: the purpose and its issuer."""

from __future__ import annotations

from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.request_defaults import IssuersByPurpose
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.features.private_ca.purposes import CertificatePurpose
from acme_manager.server.services.monitoring.catalogue.views import CatalogueQuery
from acme_manager.server.web.rendering.forms import Form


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
    for latest in (
        await current_services().monitoring.catalogue.certificates.query_page(viewer.read_access, query)
    ).rows:
        if any(issuer.name == latest.certificate.issuer for issuer in issuers[CertificatePurpose.SERVER]):
            return form.with_values(issuer=latest.certificate.issuer)
    return form
