"""Creates the TLSA monitor, and registers the background tasks."""

from __future__ import annotations

from acme_manager.services.activity.host_reports import Reports
from acme_manager.services.certificate_store.store import CertificateStore
from acme_manager.services.dane.tlsa_monitor import CHECK_INTERVAL_SECONDS, TlsaMonitor
from acme_manager.services.orders.key_reuse import KeyReuse
from acme_manager.services.runtime.dependencies import Base
from acme_manager.util.concurrency import Bell


def make_tlsa_monitor(base: Base, reports: Reports, store: CertificateStore, key_reuse: KeyReuse) -> TlsaMonitor:
    """Create the monitor, and register its worker on the leader."""
    monitor = TlsaMonitor(base=base, reports=reports, store=store, key_reuse=key_reuse)
    reload = Bell()
    check_now = Bell()
    base.duties.again.append(reload)
    base.duties.leading.every(CHECK_INTERVAL_SECONDS, "TLSA check", monitor.run_once, check_now)
    base.duties.leading.run(lambda: monitor.forget_absent_names(reload, check_now))
    return monitor
