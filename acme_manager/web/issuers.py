"""`/ui/issuers`: the CAs, their health, and what is left of the rate limits of each, and of ours."""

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
_MOST = 500  # rows per page; the search finds the others


@routes.get("/issuers")
async def issuers() -> Response:
    """Show the issuers that the viewer may use."""
    viewer = await find_viewer()
    found = await issuer_records(issuers_of(viewer.token), names=viewer.sees_all)
    if viewer.public:
        found = [(replace(record, account=""), config, facts) for record, config, facts in found]
    counted = (await services().catalogue.rows(viewer.read_access, CatalogueQuery(limit=1))).facets.issuers
    shown = [_shown(*one, counted) for one in found]
    return await page_or_json("issuers.html", viewer, [record for record, _, _ in found], shown=shown, limits=LIMITS)


def _shown(
    record: IssuerAnswer, config: IssuerConfig, facts: IssuerFacts | None, counted: Mapping[str, int]
) -> dict[str, Any]:
    finding = services().issuer_findings.get(config.name)
    methods = {"dns-01": config.dns_challenge, "http-01": display_name(config.http_challenge)}
    return {
        "record": record,
        "config": config,
        "facts": facts,
        "finding": finding,
        "certificates": counted.get(config.name, 0),
        "methods": ", ".join(f"{kind} ({by})" for kind, by in methods.items() if by),
    }


@routes.get("/ratelimits")
async def rate_limits() -> Response:
    """Show the current windows, the fullest first."""
    viewer, now = await find_viewer(), services().clock.now()
    words = words_in(current_request().args.get("q", ""))
    used = [one for one in services().rate_limits.list(viewer.read_access) if one.end() > now]
    found = [one for one in used if fits(words, searchable(one.id.key))]
    found.sort(key=lambda one: (-one.request_count / max(1, one.max_requests), one.id.key))
    return await page_or_json(
        "ratelimits.html",
        viewer,
        [usage_record(one, now) for one in found],
        common=services().settings.common,
        shown=found[:_MOST],
        total=len(found),
    )
