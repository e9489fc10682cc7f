"""The pages `/ui/issuers` (the CAs, their health and remaining rate limits) and `/ui/ratelimits` (our limits)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace
from quart import Blueprint, Response

from acme_manager.api.issuers import (
    IssuerResponse,
    build_issuer_responses,
    build_rate_limit_usage_response,
    make_issuer_filter,
)
from acme_manager.api.request import current_request, current_services
from acme_manager.api.views.rate_limits import search_rate_limit_windows
from acme_manager.config.model import IssuerConfig
from acme_manager.domain.http_challenge import to_display_challenge_name
from acme_manager.ports.issuance import IssuerMetadata
from acme_manager.services.catalogue.views import CatalogueQuery
from acme_manager.web.page import render_page_or_json
from acme_manager.web.viewer import get_current_viewer

routes = Blueprint("ui_issuers", __name__, url_prefix="/ui")

CA_RATE_LIMIT_LABELS = {
    "new_orders": "New orders of this account",
    "certificates_per_domain": "Certificates per registered domain",
    "certificates_per_set": "Certificates for the same names",
    "failed_authorizations": "Failed validations per name",
    "consecutive_failures": "Consecutive failures per name",
}
_MAX_RATE_LIMIT_ROWS = 500  # the search finds the remaining rows


@routes.get("/issuers")
async def show_issuers_page() -> Response:
    """Show the issuers that the viewer may use."""
    viewer = await get_current_viewer()
    entries = await build_issuer_responses(make_issuer_filter(viewer.token), include_names=viewer.sees_all)
    if viewer.public:
        entries = [(replace(record, account=""), config, facts) for record, config, facts in entries]
    certificate_counts = (
        await current_services().catalogue.query_page(viewer.read_access, CatalogueQuery(limit=1))
    ).facets.issuers
    cards = [_build_issuer_card(*entry, certificate_counts) for entry in entries]
    return await render_page_or_json(
        "issuers.html", viewer, [record for record, _, _ in entries], shown=cards, limits=CA_RATE_LIMIT_LABELS
    )


def _build_issuer_card(
    record: IssuerResponse, config: IssuerConfig, facts: IssuerMetadata | None, certificate_counts: Mapping[str, int]
) -> dict[str, Any]:
    health = current_services().issuer_findings.get(config.name)
    methods = {"dns-01": config.dns_challenge, "http-01": to_display_challenge_name(config.http_challenge)}
    return {
        "record": record,
        "config": config,
        "facts": facts,
        "finding": health,
        "certificates": certificate_counts.get(config.name, 0),
        "methods": ", ".join(f"{kind} ({provider})" for kind, provider in methods.items() if provider),
    }


@routes.get("/ratelimits")
async def show_rate_limits_page() -> Response:
    """Show the current rate limit windows, fullest first."""
    viewer = await get_current_viewer()
    now = current_services().clock.now()
    matching_windows = search_rate_limit_windows(viewer, current_request().args.get("q", ""), now)
    return await render_page_or_json(
        "ratelimits.html",
        viewer,
        [build_rate_limit_usage_response(usage, now) for usage in matching_windows],
        common=current_services().settings.common,
        shown=matching_windows[:_MAX_RATE_LIMIT_ROWS],
        total=len(matching_windows),
    )
