"""The pages `/ui/issuers` and `/ui/issuer` (the CAs and their limits), and `/ui/ratelimits` (this server's limits)."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter

import attrs
import msgspec
from msgspec.structs import replace
from quart import Blueprint, Response

from acme_manager.common.config.model import VAULT_PKI, IssuerConfig
from acme_manager.common.errors import NotFound
from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.domain.orders.http_challenge import to_display_challenge_name
from acme_manager.server.actions.access.inheritance import describe_issuer_inheritance
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.issuers import IssuerResponse, build_issuer_responses, make_issuer_filter
from acme_manager.server.actions.limits import build_rate_limit_usage_response, search_rate_limit_windows
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.issuers.health import IssuerHealth
from acme_manager.server.services.issuers.private_ca_roles import find_builtin_max_days
from acme_manager.server.services.monitoring.catalogue.views import CatalogueQuery
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.rendering.page import CommonPageQuery, render_page_or_json
from acme_manager.server.web.rendering.paging import paginate

routes = Blueprint("ui_issuers", __name__, url_prefix="/ui")

CA_RATE_LIMIT_LABELS = {
    "new_orders": "New orders of this account",
    "certificates_per_domain": "Certificates per registered domain",
    "certificates_per_set": "Certificates for the same names",
    "failed_authorizations": "Failed validations per name",
    "consecutive_failures": "Consecutive failures per name",
}


class IssuerPageQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of `/ui/issuer`."""

    name: str = ""


@attrs.frozen(kw_only=True)
class IssuerDetails:
    """An issuer as a viewer sees it. `record` is its JSON, and `metadata` is known only while the CA is healthy."""

    record: IssuerResponse
    config: IssuerConfig
    metadata: IssuerMetadata | None
    health: IssuerHealth | None
    certificate_count: int
    can_be_default: bool

    @property
    def name(self) -> str:
        """The issuer's name in the configuration."""
        return self.config.name

    @property
    def is_private_ca(self) -> bool:
        """Whether a PKI engine signs the certificates, instead of an ACME CA."""
        return self.config.type == VAULT_PKI

    @property
    def default_challenges(self) -> str:
        """The default challenge types with their providers, such as `DNS-01 (cloudflare)`."""
        providers = {
            "DNS-01": self.config.dns_challenge,
            "HTTP-01": to_display_challenge_name(self.config.http_challenge),
        }
        return ", ".join(f"{challenge} ({provider})" for challenge, provider in providers.items() if provider)


@routes.get("/issuers")
async def show_issuers_page() -> Response:
    """Show the issuers that the viewer may use."""
    viewer = await get_current_viewer()
    issuers = await _list_issuer_details(viewer, make_issuer_filter(viewer.token))
    return await render_page_or_json(
        "issuers/list.html", viewer, [issuer.record for issuer in issuers], issuers=issuers
    )


@routes.get("/issuer")
async def show_issuer_page() -> Response:
    """Show an issuer's health, settings and remaining rate limits."""
    viewer = await get_current_viewer()
    issuer = await get_issuer_details(viewer, parse_query(IssuerPageQuery).name)
    return await render_page_or_json(
        "issuers/detail.html",
        viewer,
        issuer.record,
        issuer=issuer,
        max_days=find_builtin_max_days(current_services().settings.config, issuer.config.name)
        or issuer.config.max_days,
        inheritance=await describe_issuer_inheritance(issuer.config) if viewer.admin else "",
        limit_labels=CA_RATE_LIMIT_LABELS,
    )


async def get_issuer_details(viewer: Viewer, name: str) -> IssuerDetails:
    """Return an issuer. Raises NotFound, also for an issuer that the viewer may not use."""
    is_allowed = make_issuer_filter(viewer.token)
    matches = await _list_issuer_details(viewer, lambda candidate: candidate == name and is_allowed(candidate))
    if not matches:
        raise NotFound(f"there is no issuer '{name}' that you may use: check its name on the Issuers page")
    return matches[0]


async def _list_issuer_details(viewer: Viewer, is_selected: Callable[[str], bool]) -> list[IssuerDetails]:
    services = current_services()
    entries = await build_issuer_responses(is_selected, include_names=viewer.sees_all)
    catalogue_page = await services.monitoring.catalogue.certificates.query_page(
        viewer.read_access, CatalogueQuery(limit=1)
    )
    return [
        IssuerDetails(
            record=replace(record, account="") if viewer.public else record,
            config=config,
            metadata=metadata,
            health=services.issuer_health.get(config.name),
            can_be_default=not services.settings.common.issuers_from_file_only,
            certificate_count=catalogue_page.facets.issuers.get(config.name, 0),
        )
        for record, config, metadata in entries
    ]


@routes.get("/ratelimits")
async def show_rate_limits_page() -> Response:
    """Show the current rate limit windows, fullest first."""
    viewer = await get_current_viewer()
    now = current_services().clock.now()
    matching_windows = search_rate_limit_windows(viewer, parse_query(CommonPageQuery).q, now)
    return await render_page_or_json(
        "issuers/rate_limits.html",
        viewer,
        [build_rate_limit_usage_response(usage, now) for usage in matching_windows],
        common=current_services().settings.common,
        page=await paginate(matching_windows, attrgetter("sort_key")),
    )
