"""Creates the catalogue of certificates, and registers the background tasks."""

from __future__ import annotations

from functools import partial

import attrs

from acme_manager.server.services.core import CoreServices
from acme_manager.server.services.deployments.downloads import DownloadedCopies
from acme_manager.server.services.features.discovery.expiry import DiscoveredExpiryMonitor
from acme_manager.server.services.features.discovery.inventory import DiscoveryInventory
from acme_manager.server.services.hosts.status.indexes import HostIndexes
from acme_manager.server.services.monitoring.catalogue.catalogue import CatalogueRowCache, CertificateCatalogue
from acme_manager.server.services.monitoring.catalogue.certificate_metrics import CertificateMetrics
from acme_manager.server.services.monitoring.catalogue.metric_views import MetricViews
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CatalogueServices:
    """The services that list and count certificates."""

    certificates: CertificateCatalogue
    discovered_expiry: DiscoveredExpiryMonitor
    metrics: MetricViews


def build_catalogue_services(
    deps: NodeDeps,
    core: CoreServices,
    discovery: DiscoveryInventory,
    host_indexes: HostIndexes,
    downloads: DownloadedCopies,
) -> CatalogueServices:
    """Build the catalogue of certificates, and register its background tasks."""
    state = deps.state
    clock = deps.clock
    plans = core.renewal.plans
    reports = core.host_reports
    rows = CatalogueRowCache(deps, plans, reports, host_indexes, downloads, core.orders.key_holders)
    catalogue = CertificateCatalogue(deps, rows, plans, reports)
    deps.tasks.add_subscriptions(catalogue.watch_state)
    deps.tasks.on_every_node.add_loops(catalogue.run_refresh_loop)
    return CatalogueServices(
        certificates=catalogue,
        discovered_expiry=DiscoveredExpiryMonitor(deps, discovery),
        metrics=MetricViews(
            deps, partial(CertificateMetrics, deps.ring, state, core.activity.counters, plans, reports, clock)
        ),
    )
