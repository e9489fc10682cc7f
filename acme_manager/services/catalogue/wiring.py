"""Creates the catalogues of certificates and hosts, and registers the background tasks."""

from __future__ import annotations

import attrs

from acme_manager.build import AgentPackageRepository
from acme_manager.services.activity.wiring import ActivityServices
from acme_manager.services.catalogue.catalogue import CatalogueRowCache, CertificateCatalogue
from acme_manager.services.catalogue.certificate_metrics import CertificateMetrics
from acme_manager.services.catalogue.host_indexes import HostIndexes
from acme_manager.services.catalogue.host_status import HostEvaluator
from acme_manager.services.catalogue.hosts import HostCatalogue
from acme_manager.services.renewal.plans import RenewalPlanner
from acme_manager.services.runtime.dependencies import NodeDeps


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CatalogueServices:
    """The services that list and count certificates and hosts."""

    certificates: CertificateCatalogue
    hosts: HostCatalogue
    certificate_metrics: CertificateMetrics


def build_catalogue_services(deps: NodeDeps, activity: ActivityServices, plans: RenewalPlanner) -> CatalogueServices:
    """Build the catalogues of certificates and hosts, and register their background tasks."""
    state = deps.state
    clock = deps.clock
    reports = activity.reports
    evaluator = HostEvaluator(state=state, reports=reports, plans=plans, clock=clock)
    host_indexes = HostIndexes(evaluator, deps.context.settings)
    deps.tasks.on_every_node.add_loops(host_indexes.run_refresh_loop)
    catalogue = CertificateCatalogue(CatalogueRowCache(deps, plans, reports, host_indexes))
    deps.tasks.add_subscriptions(catalogue.watch_state)
    deps.tasks.on_every_node.add_loops(catalogue.run_refresh_loop)
    packages = AgentPackageRepository(deps.context.flags.agent_packages)
    return CatalogueServices(
        certificates=catalogue,
        hosts=HostCatalogue(evaluator, host_indexes, packages.get_upgrade_version),
        certificate_metrics=CertificateMetrics(deps.ring, state, activity.counters, plans, reports, clock),
    )
