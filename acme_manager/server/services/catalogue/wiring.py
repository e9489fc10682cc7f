"""Creates the catalogues of certificates and hosts, and registers the background tasks."""

from __future__ import annotations

from functools import partial

import attrs

from acme_manager.common.build import AgentPackageRepository
from acme_manager.server.services.activity.wiring import ActivityServices
from acme_manager.server.services.catalogue.catalogue import CatalogueRowCache, CertificateCatalogue
from acme_manager.server.services.catalogue.certificate_metrics import CertificateMetrics
from acme_manager.server.services.discovery.expiry import DiscoveredExpiryMonitor
from acme_manager.server.services.hosts.status.catalogue import HostCatalogue
from acme_manager.server.services.hosts.status.evaluator import HostEvaluator
from acme_manager.server.services.hosts.status.indexes import HostIndexes
from acme_manager.server.services.renewal.plans import RenewalPlanner
from acme_manager.server.services.runtime.dependencies import NodeDeps

_UNMANAGED_CHECK_INTERVAL_SECONDS = 60.0


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CatalogueServices:
    """The services that list and count certificates and hosts."""

    certificates: CertificateCatalogue
    hosts: HostCatalogue
    discovered_expiry: DiscoveredExpiryMonitor
    certificate_metrics: CertificateMetrics


def build_catalogue_services(deps: NodeDeps, activity: ActivityServices, plans: RenewalPlanner) -> CatalogueServices:
    """Build the catalogues of certificates and hosts, and register their background tasks."""
    state = deps.state
    clock = deps.clock
    reports = activity.reports
    evaluator = HostEvaluator(state=state, reports=reports, plans=plans, clock=clock)
    host_indexes = HostIndexes(evaluator, deps.context.settings)
    deps.tasks.on_every_node.add_loops(host_indexes.run_refresh_loop)
    discovered_expiry = DiscoveredExpiryMonitor(activity.discovery)
    unmanaged_check = deps.tasks.on_every_node.make_periodic_loop(
        _UNMANAGED_CHECK_INTERVAL_SECONDS,
        "unmanaged certificates on hosts",
        partial(host_indexes.update_expired_unmanaged, discovered_expiry),
    )
    deps.tasks.on_every_node.add_loops(deps.tasks.delay_until_state_loaded(unmanaged_check))
    catalogue = CertificateCatalogue(CatalogueRowCache(deps, plans, reports, host_indexes))
    deps.tasks.add_subscriptions(catalogue.watch_state)
    deps.tasks.on_every_node.add_loops(catalogue.run_refresh_loop)
    packages = AgentPackageRepository(deps.context.flags.agent_packages)
    return CatalogueServices(
        certificates=catalogue,
        hosts=HostCatalogue(evaluator, host_indexes, packages.get_upgrade_version),
        discovered_expiry=discovered_expiry,
        certificate_metrics=CertificateMetrics(deps.ring, state, activity.counters, plans, reports, clock),
    )
