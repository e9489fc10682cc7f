"""An in-memory certificate catalogue, with the state that it watches."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime, timedelta
from typing import Any

import attrs

from acme_manager.common.config.model import CommonConfig, IssuerConfig
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.certificates.certificate import Certificate, certificate_from_json
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.renewal.plan import EMPTY_RENEWAL_STATE, RenewalState
from acme_manager.domain.times import format_go_time, format_rfc3339, to_unix_milliseconds
from acme_manager.server.services.activity.fetches import CertificateFetchLog
from acme_manager.server.services.activity.removed_hosts import RemovedHostTokens
from acme_manager.server.services.deployments.downloads import DownloadedCopies
from acme_manager.server.services.features.bulk_operations.directives import BulkDirectives
from acme_manager.server.services.hosts.key_holders import KeyHolders
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.status.catalogue import HostCatalogue
from acme_manager.server.services.hosts.status.evaluator import HostEvaluator, HostStatus
from acme_manager.server.services.hosts.status.indexes import HostIndexes
from acme_manager.server.services.hosts.status.queries import HostQuery
from acme_manager.server.services.monitoring.catalogue.catalogue import CatalogueRowCache, CertificateCatalogue
from acme_manager.server.services.renewal.plans import RenewalPlanner
from acme_manager.server.services.settings import Settings
from acme_manager.server.services.state.state import ClusterState
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import NOW, MovableClock, make_catalogue_deps, make_host_registry, settings_with

DAY = timedelta(days=1)
LE = IssuerConfig(name="le", ca_dir_url="https://ca.test/dir", dns_challenge="route53")
OTHER = IssuerConfig(name="other", ca_dir_url="https://b.test/dir", http_challenge="kvring")


def certificate(domain: str = "a.example", owner: str = "alice", *, age: float = 10, **changes: Any) -> Certificate:
    """Return a 90-day certificate that is `age` days old and is renewed 20 to 30 days before expiry."""
    issued = NOW - age * DAY
    fields = {
        "domain": domain,
        "owner": owner,
        "issuer": "le",
        "fingerprint": f"of {domain}",
        "encryption": "ECDSA-256",
        "issued_at": to_unix_milliseconds(issued),
        "expires": format_go_time(issued + 90 * DAY),
    }
    return certificate_from_json({**fields, **changes})


@attrs.frozen(kw_only=True)
class CatalogueSetup:
    shared: SingleNode
    state: ClusterState
    settings: Settings
    clock: MovableClock
    reports: HostReportRegistry
    catalogue: CertificateCatalogue
    evaluator: HostEvaluator
    hosts: HostCatalogue

    def keep(self, *certificates: Certificate) -> None:
        for published in certificates:
            self.state.publish_certificate(published)

    def fail(self, certificate: Certificate, error: str = "no such name") -> None:
        self.know(certificate, failures=1, error=error, cause="dns", cure="time", retry_at=self.clock.at + DAY)

    def know(self, certificate: Certificate, **state: Any) -> None:
        renewal_state = RenewalState(leaf=certificate.fingerprint, **state) if state else EMPTY_RENEWAL_STATE
        self.state.publish_renewal_state(certificate.id.key, renewal_state)

    def attempt(self, key: str, outcome: str, *, began: datetime | None = None, **facts: Any) -> None:
        record = {"outcome": outcome, "began": format_rfc3339(began or self.clock.at), "reason": "requested", **facts}
        self.shared.put(f"attempt/{key}", json.dumps([record]).encode())

    def report(self, owner: str, host: str, *installed: InstalledCertificate) -> None:
        self.reports.accept_report(owner, AgentHostReport(host=host, certificates=installed))

    async def list_hosts(self, access: CertificateAccessFilter = ALL_CERTIFICATES) -> Sequence[HostStatus]:
        return (await self.hosts.query_hosts(access, HostQuery(limit=None))).hosts

    def another(self) -> CertificateCatalogue:
        """Return a new catalogue on the same state. The caller must enter `watch_state`."""
        return _catalogue(self.shared, self.state, self.settings, self.clock, self.reports)


def _catalogue(
    shared: SingleNode, state: ClusterState, settings: Settings, clock: MovableClock, reports: HostReportRegistry
) -> CertificateCatalogue:
    base = make_catalogue_deps(MemoryStorage(clock), shared, clock, settings, state)
    plans = RenewalPlanner(state, settings, clock)
    evaluator = HostEvaluator(state=state, reports=reports, plans=plans, clock=clock)
    hosts = HostIndexes(evaluator, state, reports, settings, clock)
    downloads = DownloadedCopies(base, CertificateFetchLog(base), reports)
    key_holders = KeyHolders(state, reports, RemovedHostTokens(base))
    rows = CatalogueRowCache(base, plans, reports, hosts, downloads, key_holders)
    return CertificateCatalogue(base, rows, plans, reports)


@contextmanager
def open_catalogue(*certificates: Certificate) -> Iterator[CatalogueSetup]:
    """Set up a node whose initial state has these certificates."""
    shared, clock, settings = SingleNode(), MovableClock(), settings_with(CommonConfig(), LE, OTHER)
    state, reports = ClusterState(shared), make_host_registry(shared, clock)
    state.directives = BulkDirectives(shared, state)
    catalogue = _catalogue(shared, state, settings, clock, reports)
    evaluator = HostEvaluator(state=state, reports=reports, plans=RenewalPlanner(state, settings, clock), clock=clock)
    shelf = CatalogueSetup(
        shared=shared,
        state=state,
        settings=settings,
        clock=clock,
        reports=reports,
        catalogue=catalogue,
        evaluator=evaluator,
        hosts=HostCatalogue(
            evaluator, HostIndexes(evaluator, state, reports, settings, clock), state, reports, lambda: ""
        ),
    )
    with state.subscribed(), state.directives.table.subscribed(), reports.serials.subscribed(), reports.subscribed():
        shelf.keep(*certificates)
        state.loaded.set()
        with catalogue.watch_state():
            yield shelf
