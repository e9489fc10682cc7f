"""The pages `/ui/issuers` (the CAs, their health and remaining rate limits) and `/ui/ratelimits` (our limits)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace
from quart import Blueprint, Response

from acme_manager.api.issuers import IssuerAnswer, issuer_records, issuers_of, usage_record
from acme_manager.api.request import current_request, services
from acme_manager.config.model import IssuerConfig
from acme_manager.domain.http_challenge import display_name
from acme_manager.domain.names import searchable
from acme_manager.domain.search import fits, words_in
from acme_manager.ports.issuance import IssuerFacts
from acme_manager.services.catalogue.views import CatalogueQuery
from acme_manager.web.page import page_or_json
from acme_manager.web.viewer import find_viewer

routes = Blueprint("ui_issuers", __name__, url_prefix="/ui")

LIMITS = {
    "new_orders": "New orders of this account",
    "certificates_per_domain": "Certificates per registered domain",
    "certificates_per_set": "Certificates for the same names",
    "failed_authorizations": "Failed validations per name",
    "consecutive_failures": "Consecutive failures per name",
}
_MOST = 500  # the search finds the remaining rows


@routes.get("/issuers")
async def issuers() -> Response:
    """Show the issuers that the viewer may use."""
    viewer = await find_viewer()
    entries = await issuer_records(issuers_of(viewer.token), names=viewer.sees_all)
    if viewer.public:
        entries = [(replace(record, account=""), config, facts) for record, config, facts in entries]
    certificate_counts = (await services().catalogue.rows(viewer.read_access, CatalogueQuery(limit=1))).facets.issuers
    cards = [_shown(*entry, certificate_counts) for entry in entries]
    return await page_or_json("issuers.html", viewer, [record for record, _, _ in entries], shown=cards, limits=LIMITS)


def _shown(
    record: IssuerAnswer, config: IssuerConfig, facts: IssuerFacts | None, counted: Mapping[str, int]
) -> dict[str, Any]:
    health = services().issuer_findings.get(config.name)
    methods = {"dns-01": config.dns_challenge, "http-01": display_name(config.http_challenge)}
    return {
        "record": record,
        "config": config,
        "facts": facts,
        "finding": health,
        "certificates": counted.get(config.name, 0),
        "methods": ", ".join(f"{kind} ({provider})" for kind, provider in methods.items() if provider),
    }


@routes.get("/ratelimits")
async def rate_limits() -> Response:
    """Show the current rate limit windows, fullest first."""
    viewer = await find_viewer()
    now = services().clock.now()
    words = words_in(current_request().args.get("q", ""))
    current_windows = [usage for usage in services().rate_limits.list(viewer.read_access) if usage.end() > now]
    matching_windows = [usage for usage in current_windows if fits(words, searchable(usage.id.key))]
    matching_windows.sort(key=lambda usage: (-usage.request_count / max(1, usage.max_requests), usage.id.key))
    return await page_or_json(
        "ratelimits.html",
        viewer,
        [usage_record(usage, now) for usage in matching_windows],
        common=services().settings.common,
        shown=matching_windows[:_MOST],
        total=len(matching_windows),
    )
