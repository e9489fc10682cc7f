"""Creates the services for monitored endpoints, and registers the background tasks."""

from __future__ import annotations

import attrs

from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.features.discovery.inventory import DiscoveryInventory
from acme_manager.server.services.features.endpoints.automatic import AutomaticEndpointUpdater
from acme_manager.server.services.features.endpoints.budget import CheckBudget
from acme_manager.server.services.features.endpoints.checker import EndpointChecker
from acme_manager.server.services.features.endpoints.confirmation import AddressConfirmations
from acme_manager.server.services.features.endpoints.lan_names import LanNameConfirmations
from acme_manager.server.services.features.endpoints.metrics import EndpointMetrics
from acme_manager.server.services.features.endpoints.rechecks import RecheckScheduler
from acme_manager.server.services.features.endpoints.recorder import EndpointCheckRecorder
from acme_manager.server.services.features.endpoints.registry import EndpointRegistry
from acme_manager.server.services.features.endpoints.store import EndpointStore
from acme_manager.server.services.features.endpoints.trust import EndpointTrustLoader
from acme_manager.server.services.features.private_ca.administration import PrivateCaService
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.token_users import TokenUsers
from acme_manager.server.services.runtime.dependencies import NodeDeps

_SCHEDULE_INTERVAL_SECONDS = 60.0
_CLEANUP_INTERVAL_SECONDS = 3600.0


@attrs.frozen(kw_only=True, eq=False, repr=False)
class EndpointServices:
    """The services that store, check and present monitored endpoints."""

    registry: EndpointRegistry
    store: EndpointStore
    checker: EndpointChecker
    recorder: EndpointCheckRecorder
    confirmations: AddressConfirmations
    automatic: AutomaticEndpointUpdater
    lan_names: LanNameConfirmations


def build_endpoint_services(
    deps: NodeDeps,
    registry: EndpointRegistry,
    discovery: DiscoveryInventory,
    private_cas: PrivateCaService,
    certificates: CertificateStore,
    reports: HostReportRegistry,
    token_users: TokenUsers,
) -> EndpointServices:
    """Build the services, and register their background tasks."""
    tasks = deps.tasks
    budget = CheckBudget()
    trust = EndpointTrustLoader(deps, private_cas)
    recorder = EndpointCheckRecorder(deps, registry, trust, discovery, certificates, reports)
    rechecks = RecheckScheduler(deps, registry, trust, reports)
    checker = EndpointChecker(deps, registry, recorder, budget, rechecks, discovery)
    store = EndpointStore(deps, registry, discovery, budget, checker.wakeup)
    automatic = AutomaticEndpointUpdater(deps, registry, reports, token_users, rechecks, checker.wakeup)
    recorder.is_site_gone = automatic.is_site_gone
    confirmations = AddressConfirmations(deps, registry, checker)
    deps.context.registry.register(EndpointMetrics(registry, automatic))
    tasks.on_leader.add_periodic_worker(
        _SCHEDULE_INTERVAL_SECONDS, "automatic endpoints", automatic.update_endpoints, automatic.wakeup
    )
    tasks.on_leader.add_periodic_worker(_CLEANUP_INTERVAL_SECONDS, "endpoint list", store.remove_orphaned_results)
    tasks.on_leader.add_periodic_worker(
        _SCHEDULE_INTERVAL_SECONDS, "endpoint checks", checker.check_due_endpoints, checker.wakeup
    )
    return EndpointServices(
        registry=registry,
        store=store,
        checker=checker,
        recorder=recorder,
        confirmations=confirmations,
        automatic=automatic,
        lan_names=LanNameConfirmations(registry, store, checker, automatic, confirmations),
    )
