"""Creates the TLSA monitor, and registers the background tasks."""

from __future__ import annotations

from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.server.services.certificate_store.host_csrs import HostCsrStore
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.features.dane.tlsa_monitor import CHECK_INTERVAL_SECONDS, TlsaMonitor
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.orders.key_reuse import KeyReusePolicy
from acme_manager.server.services.runtime.dependencies import NodeDeps


def build_tlsa_monitor(
    deps: NodeDeps,
    reports: HostReportRegistry,
    store: CertificateStore,
    key_reuse: KeyReusePolicy,
    host_csrs: HostCsrStore,
) -> TlsaMonitor:
    """Create the monitor, and register its worker on the leader."""
    monitor = TlsaMonitor(deps=deps, reports=reports, store=store, key_reuse=key_reuse, host_csrs=host_csrs)
    reload = WakeupEvent()
    check_now = WakeupEvent()
    deps.tasks.recheck_triggers.append(reload)
    deps.tasks.on_leader.add_periodic_worker(
        CHECK_INTERVAL_SECONDS, "TLSA check", monitor.check_due_certificates, check_now
    )
    deps.tasks.on_leader.add_loops(lambda: monitor.recheck_names_on_reload(reload, check_now))
    return monitor
