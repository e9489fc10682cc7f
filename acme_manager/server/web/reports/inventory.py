"""The Inventory page, `/ui/inventory`: the CAs, keys and lifetimes in use, and their weaknesses.

Every figure links to the certificate table.
"""

from __future__ import annotations

import msgspec
from quart import Blueprint, Response

from acme_manager.server.actions.reports.inventory import (
    build_count_groups,
    count_discovered_weaknesses,
    make_inventory_csv,
)
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.monitoring.catalogue.row import WEAKNESSES
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.rendering.features import get_features_in_use
from acme_manager.server.web.rendering.page import render_page_or_json

routes = Blueprint("ui_inventory", __name__, url_prefix="/ui")


@routes.get("/inventory")
async def show_inventory_page() -> Response:
    """Show the counts, and the weaknesses."""
    viewer = await get_current_viewer()
    crypto_inventory = await current_services().monitoring.catalogue.certificates.build_crypto_inventory(
        viewer.read_access
    )
    groups = build_count_groups(crypto_inventory, viewer)
    if not get_features_in_use().owners:
        groups = [group for group in groups if group.filter != "owner"]
    discovered = await count_discovered_weaknesses(viewer)
    return await render_page_or_json(
        "reports/inventory.html",
        viewer,
        msgspec.structs.asdict(crypto_inventory) | {"discovered_weaknesses": discovered},
        inventory=crypto_inventory,
        discovered_weaknesses=[(code, WEAKNESSES[code].description, count) for code, count in discovered.items()],
        varying_groups=[group for group in groups if len(group.counts) > 1],
        uniform_groups=[group for group in groups if len(group.counts) == 1],
    )


@routes.get("/inventory-csv")
async def export_inventory_csv() -> Response:
    """Return the figures as CSV, with the property, value and count on each line."""
    viewer = await get_current_viewer()
    return await make_inventory_csv(viewer)
