"""States the lifetime of a requested certificate that a person may have to install manually after each renewal."""

from __future__ import annotations

from urllib.parse import urlencode

import msgspec

from acme_manager.common.config.model import IssuerConfig
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import CertificateParams
from acme_manager.domain.certificates.lifetime import compute_lifetime_days_to_request
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.features.private_ca.purposes import CertificatePurpose, list_role_purposes, read_role
from acme_manager.server.services.issuers.private_ca_roles import DEFAULT_ROLE_DAYS, find_builtin_max_days

_SECONDS_PER_DAY = 86400


class LifetimeOffer(msgspec.Struct, frozen=True, kw_only=True):
    """The lifetime of a client certificate, or of a certificate for the caller's own CSR.

    - `message`: how long the certificate will last.
    - `longer_days`: the longest lifetime that the issuer allows; 0 unless that is known to be longer.
    - `settings_page`: the issuer's lifetime settings, relative to `/ui/`; empty for an ACME CA without such settings.
    """

    message: str
    longer_days: int
    settings_page: str


async def build_lifetime_offer(viewer: Viewer, caller: Token, params: CertificateParams) -> LifetimeOffer | None:
    """Return the offer for a request; None for a server certificate with a key that the server generates."""
    services = current_services()
    config = services.settings.issuers.get(params.issuer)
    if config is None or params.days < 0:
        return None
    if not (viewer.admin or services.certificates.authorization.may_use_issuer(caller, config.name)):
        return None
    is_private_ca = services.issuers.is_private_ca(config.name)
    role = await read_role(services.features.private_cas.get(config.name), config.role) if is_private_ca else {}
    is_for_clients = is_private_ca and CertificatePurpose.CLIENT in list_role_purposes(role)
    if not (is_for_clients or params.csr):
        return None
    ca_max_days = find_builtin_max_days(services.settings.config, config.name)
    ca_default_days = DEFAULT_ROLE_DAYS
    if not ca_max_days:
        ca_max_days = role.get("max_ttl", 0) // _SECONDS_PER_DAY
        ca_default_days = role.get("ttl", 0) // _SECONDS_PER_DAY
    max_days = min(filter(None, (ca_max_days, config.max_days)), default=0)
    days = compute_lifetime_days_to_request(params.days, config.default_days, config.max_days) or ca_default_days
    days = min(days, max_days or days)
    has_settings = is_private_ca or config.default_days or config.max_days
    return LifetimeOffer(
        message=f"{_describe_lifetime(days, max_days, is_ca_limit_known=bool(ca_max_days))} "
        "On a laptop, a phone or another device without the agent, you install each renewal manually.",
        longer_days=max_days if max_days > days else 0,
        settings_page=_build_settings_page(config, is_admin=viewer.admin) if has_settings else "",
    )


def _describe_lifetime(days: int, max_days: int, *, is_ca_limit_known: bool) -> str:
    if not days:
        return "The CA chooses the certificate's lifetime."
    duration = "1 day" if days == 1 else f"{days} days"
    if not is_ca_limit_known:
        return f"The certificate will last {duration}, if the CA allows that lifetime."
    if days == max_days:
        return f"The certificate will last {duration}, which is the issuer's maximum."
    return f"The certificate will last {duration}."


def _build_settings_page(config: IssuerConfig, *, is_admin: bool) -> str:
    """Return the URL of the issuer's form, or of the issuer's page if the caller can't use the form."""
    if is_admin and config.is_stored:
        return f"issuer-edit?{urlencode({'edited': config.name})}#in-max_days"
    return f"issuer?{urlencode({'name': config.name})}"
