"""Creates the inventory of discovered certificates, and registers the background tasks."""

from __future__ import annotations

from acme_manager.server.services.features.discovery.inventory import DiscoveryInventory
from acme_manager.server.services.features.discovery.old_clients import mark_old_client_certificates
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.runtime.dependencies import NodeDeps

_NOTIFICATION_INTERVAL_SECONDS = 300.0


def build_discovery_inventory(deps: NodeDeps, reports: HostReportRegistry) -> DiscoveryInventory:
    """Build the inventory of discovered certificates, and register its background tasks."""
    tasks = deps.tasks
    inventory = DiscoveryInventory(deps)

    async def refresh() -> None:
        if deps.ring.is_leader():
            await mark_old_client_certificates(deps.state, inventory, reports)
        await inventory.refresh_notifications()

    tasks.add_subscriptions(inventory.watch_shared_map)
    tasks.on_every_node.add_loops(
        tasks.delay_until_state_loaded(
            tasks.on_every_node.make_periodic_loop(_NOTIFICATION_INTERVAL_SECONDS, "news of certificates", refresh)
        )
    )
    return inventory
