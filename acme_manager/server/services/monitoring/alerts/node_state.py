"""The input of the rules that find problems."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from weakref import WeakKeyDictionary

import attrs

from acme_manager.common.ports.acme_clients import AcmeClientQueries
from acme_manager.domain.alerts.forecast import NEVER, OutageForecast
from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.alerts.visibility import OwnerFilter, Reader, Subject, can_see
from acme_manager.server.services.activity.attempts import IssuanceAttemptLog
from acme_manager.server.services.activity.fetches import CertificateFetchLog
from acme_manager.server.services.certificate_store.host_csrs import HostCsrStore
from acme_manager.server.services.certificate_store.shared_names import SharedNameMonitor
from acme_manager.server.services.certificates.deleted_clients import DeletedClientCertificates
from acme_manager.server.services.deployments.downloads import DownloadedCopies
from acme_manager.server.services.features.approvals.workflow import Approvals
from acme_manager.server.services.features.bulk_operations.directives import BulkDirectives
from acme_manager.server.services.features.dane.tlsa_monitor import TlsaMonitor
from acme_manager.server.services.features.discovery.expiry import DiscoveredExpiryMonitor
from acme_manager.server.services.features.discovery.inventory import DiscoveryInventory
from acme_manager.server.services.features.endpoints.registry import EndpointRegistry
from acme_manager.server.services.features.migrations.waiting import WaitingProposals
from acme_manager.server.services.hosts.key_holders import KeyHolders
from acme_manager.server.services.hosts.name_lookup import HostNameLookup
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.status.catalogue import HostCatalogue
from acme_manager.server.services.hosts.status.index import HostGroupKey
from acme_manager.server.services.hosts.status.row import HostRow
from acme_manager.server.services.impact.token_dependents import TokenDependentFinder
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCase
from acme_manager.server.services.monitoring.alerts.health.failed_renewal_tests import FailedRenewalTests
from acme_manager.server.services.monitoring.alerts.node_alerts import NodeAlertExchange
from acme_manager.server.services.monitoring.alerts.system import (
    SystemAlertContext,
)
from acme_manager.server.services.monitoring.catalogue.catalogue import CertificateCatalogue
from acme_manager.server.services.monitoring.catalogue.row import CatalogueRow
from acme_manager.server.services.orders.omitted_names import OmittedNames
from acme_manager.server.services.preflight.results import RenewalTestResults
from acme_manager.server.services.revocation.status import RevocationStatuses
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.follow_ups import FollowUps
from acme_manager.server.services.state.state import ClusterState


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ProblemSources:
    """The services that rules read."""

    deps: NodeDeps
    context: SystemAlertContext
    acme_clients: AcmeClientQueries
    catalogue: CertificateCatalogue
    hosts: HostCatalogue
    shared_names: SharedNameMonitor
    deleted_clients: DeletedClientCertificates
    revocations: RevocationStatuses
    tlsa: TlsaMonitor
    renewal_tests: RenewalTestResults
    failed_renewal_tests: FailedRenewalTests
    omitted_names: OmittedNames
    endpoints: EndpointRegistry
    discovery: DiscoveryInventory
    discovered_expiry: DiscoveredExpiryMonitor
    node_alerts: NodeAlertExchange
    approvals: Approvals
    operations: BulkDirectives
    proposals: WaitingProposals
    attempts: IssuanceAttemptLog
    fetches: CertificateFetchLog
    reports: HostReportRegistry
    host_names: HostNameLookup
    host_csrs: HostCsrStore
    key_holders: KeyHolders
    downloads: DownloadedCopies
    follow_ups: FollowUps
    token_dependents: TokenDependentFinder
    failed_rules: set[str] = attrs.field(factory=set)  # by name, so that a lasting failure is logged once
    # The problems of each host, with the time at which they were found. A host gets a new row when it changes.
    host_problems: WeakKeyDictionary[HostRow, tuple[datetime, Mapping[HostGroupKey, Sequence[Problem]]]] = attrs.field(
        factory=WeakKeyDictionary
    )


@attrs.frozen(kw_only=True, eq=False, repr=False)
class NodeState:
    """What this node knows at one time.

    `reader` only saves work, so that a team's page does not pay for other teams' problems: `can_see` still checks each
    problem. A receiver stands for all receivers. The failing certificates (`cases`), the `unhealthy_rows` and the
    `forecast` cover the reader's scope. All follow from health, so all are empty for a rule with an effect on health.
    """

    sources: ProblemSources
    reader: Reader
    now: datetime
    cases: Sequence[CertificateCase] = ()
    unhealthy_rows: Sequence[CatalogueRow] = ()
    forecast: OutageForecast = attrs.Factory(
        lambda state: OutageForecast(at=state.now.timestamp(), next_start=NEVER), takes_self=True
    )
    has_receiver: OwnerFilter = lambda _owner: True  # a rule may skip costly work for other owners

    @property
    def cluster_state(self) -> ClusterState:
        """This node's copy of the certificates, tokens, teams and bulk operations."""
        return self.sources.deps.state

    def is_wanted(self, subject: Subject) -> bool:
        """Return False if nobody will read about a subject. A rule may then skip problems that cause no others."""
        return self.reader.is_receiver or can_see(self.reader, subject)
