"""Hosts' reports about installed and served certificates, kept in the shared map so that every node has them.

Reports are not verified: only alerts, pages and the cleanup's choice of what to keep depend on them. A host's last
report is kept until a user removes the host. Once the agent is gone, a good result no
longer counts as verified, but a failed verification still counts.

A report replaces only the certificates that its sender may see, because several agents on one host can have tokens for
different names.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, KeysView, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from itertools import pairwise, product
from operator import attrgetter

import attrs
import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import ClusterPort
from acme_manager.common.util.concurrency import CooperativeIterator, temporarily_append
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.identity import list_version_keys
from acme_manager.domain.certificates.issued import find_previous_serials_in_use, iter_previous_certificates
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.certificates.serials import Serial
from acme_manager.domain.certificates.version import is_same_version
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.health.places import FaultCode
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.hosts.facts import ManualStepCode
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.hosts.plain_names import remove_markup_from_names
from acme_manager.domain.hosts.report_limits import MAX_PENDING_TIME
from acme_manager.domain.hosts.report_validation import validate_host_report
from acme_manager.domain.hosts.sites import ReportedSite, SiteStatus
from acme_manager.domain.relations import Relation
from acme_manager.domain.times import MILLISECONDS_PER_DAY, from_unix_milliseconds, to_unix_milliseconds
from acme_manager.server.services.certificate_store.versions import RevocationLookup
from acme_manager.server.services.collections.registry import CollectionRegistry
from acme_manager.server.services.hosts.reports.capacity import ReportCapacity
from acme_manager.server.services.hosts.reports.deployment_totals import (
    CountedDeployment,
    DeploymentTotals,
    HostDeploymentCounts,
)
from acme_manager.server.services.hosts.reports.destination_names import get_configured_name
from acme_manager.server.services.hosts.reports.machines import Agent, MachineIndex, Placement
from acme_manager.server.services.hosts.reports.merging import (
    REFRESH_INTERVAL_MS,
    keep_sites_of_stopped_server,
    merge_report,
    track_automatic_additions,
    track_current_senders,
)
from acme_manager.server.services.hosts.reports.record import (
    HOST_REPORTS,
    MAX_REPORT_BYTES,
    OFFLINE_AFTER,
    REPORT_PREFIX,
    UNVERIFIED_AFTER,
    HostReport,
    Machine,
    check_report_size,
    encode_host_report,
    rename_installed_certificate,
)
from acme_manager.server.services.hosts.reports.tlsa_ports import TlsaPortIndex
from acme_manager.server.services.runtime.transitions import StablePeriod, TransitionSchedule, find_stable_period
from acme_manager.server.services.state.serials import SerialIndex
from acme_manager.server.storage_upgrade.records.host_reports import convert_host_report

_log = structlog.get_logger(__name__)

HOSTS_WORKER = "hosts"  # its first run tells nodes of all releases that the stored reports are loaded
_REDELIVERY_WINDOW_MS = 600 * 1000  # how long agents are notified of a redelivery request
_OFFLINE_CHECK_INTERVAL_SECONDS = 60.0
_MIN_HOSTS_FOR_CACHED_TOTALS = 4  # smaller totals are recomputed, because most certificates have a single host
_NO_DEPLOYMENTS = DeploymentTotals()


class _CachedTotals(msgspec.Struct, kw_only=True, eq=False):
    """A certificate's totals, the inputs for which they are correct, and the hosts that have changed since."""

    certificate: Certificate
    period: StablePeriod
    totals: DeploymentTotals
    changed_hosts: set[str]


class HostReportRegistry:
    """The hosts' reports, written by the leader and read by all nodes."""

    def __init__(
        self, shared: ClusterPort, clock: Clock, collections: CollectionRegistry, serials: SerialIndex
    ) -> None:
        self._clock = clock
        self._revoked = RevocationLookup(shared)
        self.serials = serials
        self._revoking_issuers: set[str] = set()
        self._shared = shared
        self.collection = collections.open(HOST_REPORTS)
        self._reports: dict[str, HostReport] = {}
        self._installed: dict[str, dict[str, InstalledCertificate]] = {}  # by certificate key, then by report key
        self._sites_with_uncovered_names: dict[str, list[ReportedSite]] = {}  # by report key
        self._ids_with_removed_site: dict[str, set[str]] = {}  # of certificates, without the owner; by report key
        self._capacity = ReportCapacity()
        self.machines = MachineIndex(self._reports)
        self._offline = set[str]()
        self._fully_offline: dict[str, set[str]] = {}  # by owner: hosts none of whose agents reports
        self._aging = TransitionSchedule()
        self._by_certificate = collections.references.follow(Relation.HOST_HAS_CERTIFICATE)
        self._by_sender = collections.references.follow(Relation.HOST_REPORTS_WITH_TOKEN)
        self.sender_ids = self._by_sender.names  # of all tokens with which hosts have reported
        self._tlsa_ports = TlsaPortIndex()
        self._cached_totals: dict[str, _CachedTotals] = {}  # by certificate key
        # By the serial number of an earlier version: the keys of the hosts whose totals depend on its revocation.
        self._hosts_by_old_serial: dict[str, set[str]] = {}
        self._redelivery_requested: set[str] = set()
        self._listeners: list[Callable[[str], None]] = []
        self._host_listeners: list[Callable[[str], None]] = []
        self._revocation_listeners: list[Callable[[str], None]] = []

    @contextmanager
    def watch_changes(self, listener: Callable[[str], None]) -> Iterator[None]:
        """Call `listener` with the key of each certificate whose report changes, while the block runs.

        The listener must neither block nor raise.
        """
        with temporarily_append(listener, self._listeners):
            yield

    def add_host_listener(self, listener: Callable[[str], None]) -> None:
        """Call `listener` with the key of each host whose report changes or ages. It must neither block nor raise."""
        self._host_listeners.append(listener)

    def add_revocation_listener(self, listener: Callable[[str], None]) -> None:
        """Call `listener` with each revoked serial number, because deployment states depend on revocations."""
        self._revocation_listeners.append(listener)

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """Follow the shared map while the block runs."""
        with (
            self.collection.table.replay_and_watch_changes(self._on_report_changed),
            self._revoked.watch_changes(self._on_revocation),
            self._revoked.watch_leaked_versions(self._on_serial_changed),
        ):
            yield

    def _drop_sites_without_room(self, sent: HostReport, previous: HostReport | None) -> HostReport:
        """Return the report without its sites if they could get a report refused, or an offline host removed."""
        if not sent.report.sites:
            return sent
        size = len(encode_host_report(sent))
        if size <= MAX_REPORT_BYTES and self._capacity.has_room_for_sites(previous, size):
            return sent
        return replace(sent, report=sent.report.without_sites(), adding_since={})

    def accept_report(
        self,
        owner: str,
        report: AgentHostReport,
        *,
        can_see: Callable[[InstalledCertificate], bool] | None = None,
        sender: str = "",
        machine: Machine | None = None,
    ) -> None:
        """As the leader, store a report unless it is unchanged. Raises InvalidRequest, NotLeader, NoQuorum.

        `can_see` selects the certificates that `sender` may report about. The state of other certificates is kept.
        """
        validate_host_report(report)
        report = remove_markup_from_names(report)
        is_identified = bool(report.machine_id)
        report = convert_host_report(attrs.evolve(report, machine_id=""))
        if can_see is not None:
            report = attrs.evolve(report, certificates=tuple(filter(can_see, report.certificates)))
        now = to_unix_milliseconds(self._clock.now())
        sent = HostReport(owner=owner, report=report, at=now, size=0, machine=machine)
        previous = self._reports.get(sent.key)
        sent = track_automatic_additions(keep_sites_of_stopped_server(sent, previous), previous)
        sent = self._drop_sites_without_room(sent, previous)
        new = merge_report(sent, previous, sender, can_see)
        if new is None:
            return
        check_report_size(sent)
        if is_identified:
            new = replace(new, setbacks=())
        if previous is not None and sender and len(new.senders) > 1:
            new = track_current_senders(new, previous, sender)
        self._evict_until_report_fits(new.key, previous, owner, len(encode_host_report(new)))
        self.publish_report(new)

    def place_report(self, agent: Agent) -> Placement:
        """Return the row for a report about an agent's own host, which was sent with a token for a single host."""
        if not agent.machine_id:
            return Placement(agent.host, None)
        return self.machines.place_report(agent, to_unix_milliseconds(self._clock.now()))

    async def follow_rename(self, old_key: str, renamed: Certificate, can_read: Callable[[HostReport], bool]) -> None:
        """As the leader, put the new ID into the reports of the hosts that will follow. Raises NotLeader, NoQuorum."""
        async for host_key in CooperativeIterator(tuple(self.host_keys_with_certificate(old_key))):
            host = self._reports.get(host_key)
            if host is None or not can_read(host):
                continue
            report = rename_installed_certificate(host.report, old_key, renamed)
            if report != host.report:
                earlier = {renamed.key if key == old_key else key: at for key, at in host.earlier.items()}
                with suppress(InvalidRequest):  # a report that becomes too large must not stop the rename
                    self.publish_report(replace(host, report=report, earlier=earlier))

    def with_current_ids(self, report: AgentHostReport, sender: Token) -> AgentHostReport:
        """Return a report without the former IDs of bound certificates, which a run during a rename still sends."""
        certificates = self.serials.certificates
        reported_keys = (installed.build_certificate_key(sender.username) for installed in report.certificates)
        missing_keys = {key for key in reported_keys if certificates.get(key) is None}
        for binding in sender.bindings:
            renamed = certificates.get(binding.key)
            if binding.former_key in missing_keys and renamed is not None and renamed.ref.uid == binding.uid:
                report = rename_installed_certificate(report, binding.former_key, renamed)
        return report

    def hosts_with_certificate(self, id: CertificateId) -> Sequence[tuple[HostReport, InstalledCertificate]]:
        """Return the hosts that report a certificate with this id, sorted by name."""
        installed_by_host = self._installed.get(id.key, {})
        return [(self._reports[key], installed_by_host[key]) for key in sorted(installed_by_host)]

    def list_holdings(self, certificate: Certificate) -> list[tuple[HostReport, InstalledCertificate]]:
        """Return the hosts that report a certificate under its ID, or a version of it under a former ID."""
        by_id = self._installed.get(certificate.key, {})
        version_keys = list_version_keys(certificate)
        host_keys = set[str]().union(*map(self._by_certificate.get_keys, (certificate.key, *version_keys)))
        holdings = []
        for host in filter(None, map(self._reports.get, sorted(host_keys))):
            named = by_id.get(host.key)
            if named is not None:
                holdings.append((host, named))
            if named is None or host.get_version_key(named) not in version_keys:
                holdings += [
                    (host, installed)
                    for installed in host.report.certificates
                    if host.get_version_key(installed) in version_keys and not self._has_current_id(host, installed)
                ]
        return holdings

    async def find_renamed_certificates(self, host: HostReport) -> list[Certificate]:
        """Return the certificates that a host reports under a former ID."""
        version_keys = {
            host.get_version_key(installed)
            for installed in host.report.certificates
            if not self._has_current_id(host, installed)
        }
        if not version_keys:
            return []
        return [
            certificate
            async for certificate in CooperativeIterator(tuple(self.serials.certificates.records_of_owner(host.owner)))
            if not version_keys.isdisjoint(list_version_keys(certificate))
        ]

    def _has_current_id(self, host: HostReport, installed: InstalledCertificate) -> bool:
        """Return True if the certificate with the reported ID has the version. Imports can share a serial number."""
        named = self.serials.certificates.get(installed.build_certificate_key(host.owner))
        return named is not None and host.get_version_key(installed) in list_version_keys(named)

    def host_keys_with_certificate(self, certificate_key: str) -> KeysView[str]:
        """Return a view of the keys of the hosts that report a certificate, including offline hosts."""
        return self._installed.get(certificate_key, {}).keys()

    def count_hosts_with_certificate(self, id: CertificateId) -> int:
        """Return how many hosts report a certificate, including offline hosts."""
        return len(self.host_keys_with_certificate(id.key))

    def get_tlsa_ports(self, id: CertificateId) -> Collection[int]:
        """Return the ports at which, according to its hosts, a certificate may have TLSA records."""
        return self._tlsa_ports.get_ports(id.key)

    def identifiers_in_use(self, id: CertificateId) -> frozenset[str]:
        """Return the serial numbers and fingerprints that hosts have installed or serve.

        Offline hosts count, because their services keep running.
        """
        certificate = self.serials.certificates.get(id.key)
        holdings = self.list_holdings(certificate) if certificate else self.hosts_with_certificate(id)
        copies = [copy for _, installed in holdings for copy in (installed, installed.served) if copy]
        return frozenset(text for copy in copies for text in (copy.serial_number, copy.fingerprint) if text)

    def all_reports(self) -> Mapping[str, HostReport]:
        """Return the last report of every host, including offline hosts, by key."""
        return self._reports

    def reports_of_host(self, owner: str, host: str) -> Sequence[HostReport]:
        """Return the last report of a host, if there is one."""
        report = self._reports.get(f"{owner}/{host}")
        return [report] if report else []

    def offline_hosts(self) -> Collection[HostReport]:
        """Return the hosts that have not reported for a week, or not all that they had reported before."""
        self.mark_offline_hosts()
        return [self._reports[key] for key in self._offline]

    def is_offline(self, host: HostReport, visible_certificates: Iterable[InstalledCertificate] = ()) -> bool:
        """Return whether a host is offline, judged only by `visible_certificates` if any are given."""
        return host.get_oldest_report_time(visible_certificates) < self._cutoff_ms(OFFLINE_AFTER)

    def is_duplicated(self, host: HostReport) -> bool:
        """Return whether two agents that send no machine identifier seem to report alternately under this name.

        A backup or a clock change can roll one machine back once, but not twice within a day.
        """
        if len(host.setbacks) < 2:
            return False
        times = (*host.setbacks, to_unix_milliseconds(self._clock.now()))
        return all(abs(later - earlier) < MILLISECONDS_PER_DAY for earlier, later in pairwise(times))

    def online_host_counts(self) -> Mapping[str, int]:
        """Return the number of hosts that are not offline, by owner."""
        self.mark_offline_hosts()
        return self._capacity.host_counts - Counter({owner: len(keys) for owner, keys in self._fully_offline.items()})

    def _cutoff_ms(self, max_age: timedelta) -> int:
        return to_unix_milliseconds(self._clock.now() - max_age)

    def reported_certificate_keys(self) -> KeysView[str]:
        """Return a view of the keys of all certificates that a host reports."""
        return self._installed.keys()

    def count_hosts_using_token(self, token_id: str) -> int:
        """Return how many hosts have reported with a token."""
        return len(self._by_sender.get_keys(token_id))

    def list_reports_sent_with_token(self, token_id: str) -> list[HostReport]:
        """Return the reports of the hosts that have reported with a token, sorted by key."""
        return list(filter(None, map(self._reports.get, sorted(self._by_sender.get_keys(token_id)))))

    def count_outdated_hosts(self, certificate: Certificate) -> HostDeploymentCounts | None:
        """Return how many of a certificate's hosts are not up to date, or None if no host reports it."""
        return self.get_deployment_totals(certificate).counts

    def hosts_by_deployment_state(self, certificate: Certificate) -> Mapping[HostDeploymentStatus, Sequence[str]]:
        """Return the sorted names of a certificate's hosts, by state. Don't keep them across a checkpoint."""
        return self.get_deployment_totals(certificate).hosts_by_status

    def get_deployment_totals(self, certificate: Certificate) -> DeploymentTotals:
        """Return the totals of a certificate's hosts. Evaluates only hosts that changed since the last call."""
        key = certificate.id.key
        installed_by_host = self._installed.get(key)
        if installed_by_host is None:
            return _NO_DEPLOYMENTS
        self.mark_offline_hosts()
        unix_now = self._clock.now().timestamp()
        cached = self._cached_totals.get(key)
        if cached is None or cached.certificate is not certificate or unix_now not in cached.period:
            cached = _CachedTotals(
                certificate=certificate,
                period=find_stable_period(iter_deployment_transition_times(certificate), unix_now),
                totals=DeploymentTotals(),
                changed_hosts=set(installed_by_host),
            )
            if len(installed_by_host) >= _MIN_HOSTS_FOR_CACHED_TOTALS:
                self._cached_totals[key] = cached
        while cached.changed_hosts:
            host_key = cached.changed_hosts.pop()
            installed = installed_by_host.get(host_key)
            counted = None
            if installed is not None:
                counted = self._count_deployment(self._reports[host_key], installed, certificate)
            cached.totals.update_host(host_key, counted)
        return cached.totals

    def _count_deployment(
        self, host: HostReport, installed: InstalledCertificate, certificate: Certificate
    ) -> CountedDeployment:
        """Return a host's contribution to a certificate's totals."""
        for serial in _list_old_serials(installed, certificate):
            self._hosts_by_old_serial.setdefault(serial, set()).add(host.key)
        if self.is_leftover(host, installed):
            return CountedDeployment(host=host.report.host, status=HostDeploymentStatus.INSTALLED, is_site_removed=True)
        if self.is_offline(host, (installed,)) and not (
            self.is_not_served(installed, certificate)
            or self.has_revoked_version(installed, certificate)
            or self.has_untrusted_version(installed, certificate)
            or self.has_leaked_version(installed, certificate)
        ):
            return CountedDeployment(host=host.report.host, status=HostDeploymentStatus.UNSEEN, is_unknown=True)
        status = self.deployment_state(host, installed, certificate)
        has_known_service = bool(installed.check) and not host.report.redelivers
        if status is HostDeploymentStatus.INSTALLED and has_known_service:
            status = HostDeploymentStatus.UNSEEN  # the service is silent, and other hosts can't vouch for this host
        is_outdated = self.is_outdated(installed, certificate)
        return CountedDeployment(
            host=host.report.host,
            status=status,
            is_outdated=is_outdated and not self._is_host_down_since_renewal(host, installed, certificate),
            is_not_served=status is not HostDeploymentStatus.ARRIVING and self.is_not_served(installed, certificate),
            faults=self._find_faults(host, installed, certificate, status),
            predecessor_expiry=installed.expiry_in_use if status.is_outdated else None,
        )

    def _find_faults(
        self, host: HostReport, installed: InstalledCertificate, certificate: Certificate, status: HostDeploymentStatus
    ) -> dict[FaultCode, Sequence[str]]:
        """Return the facts for `CertificatePlaces.hosts_by_fault`, each fault with the names that it is limited to."""
        applies = {
            FaultCode.REVOKED: status.is_outdated and self.has_revoked_version(installed, certificate),
            FaultCode.UNTRUSTED: status.is_outdated and self.has_untrusted_version(installed, certificate),
            FaultCode.LEAKED_KEY: status.is_outdated and self.has_leaked_version(installed, certificate),
            FaultCode.NEVER_DELIVERED: status is HostDeploymentStatus.REFUSED and installed.never_delivered,
        }
        faults: dict[FaultCode, Sequence[str]] = {code: () for code, is_present in applies.items() if is_present}
        if status.is_outdated and installed.has_manual_step(host.report.manual_steps, ManualStepCode.SERVER_KEY):
            faults[FaultCode.SERVER_KEY] = (installed.id_without_owner,)
        uncovered_names = self.list_uncovered_names(host, installed, certificate)
        if uncovered_names:
            faults[FaultCode.UNCOVERED_NAMES] = uncovered_names
        served = installed.served
        if served is None or not served.faults:
            return faults
        if installed.lacks_chain:
            faults[FaultCode.MISSING_CHAIN] = served.names_without_chain
        if status is HostDeploymentStatus.OLD_SERVED and served.names_with_faults:
            faults[FaultCode.OUTDATED] = served.names_with_faults
        elif status is HostDeploymentStatus.NOT_SERVED and not self.is_outdated(installed, certificate):
            if served.removed_names:
                faults[FaultCode.NAME_REMOVED] = served.removed_names
            elif served.names_with_faults:
                faults[FaultCode.NOT_SERVED] = served.names_with_faults
        return faults

    def deployment_state(
        self, host: HostReport, installed: InstalledCertificate, certificate: Certificate
    ) -> HostDeploymentStatus:
        """Return a certificate's deployment state on a host. A host with an old one installed can't serve the new."""
        if self.is_leftover(host, installed):
            return HostDeploymentStatus.INSTALLED
        if self._is_delivery_pending(host, installed, certificate):
            is_current = is_same_version(installed.fingerprint, certificate)
            return HostDeploymentStatus.ARRIVING if is_current else HostDeploymentStatus.NOT_INSTALLED
        served = installed.served
        delivered = host.report.redelivers or not installed.check  # only agents run checks
        outdated = self.is_outdated(installed, certificate)
        if outdated and not self._is_host_down_since_renewal(host, installed, certificate):
            if installed.is_server_version_refused(host.report.manual_steps):
                return HostDeploymentStatus.REFUSED
            if served and served.why and delivered and (host.report.redelivers or not served.ok):
                return HostDeploymentStatus.REFUSED
            return (
                HostDeploymentStatus.NOT_SERVED if served and not served.shown else HostDeploymentStatus.NOT_INSTALLED
            )
        if self.is_not_served(installed, certificate):
            return HostDeploymentStatus.OLD_SERVED if served and served.shown else HostDeploymentStatus.NOT_SERVED
        is_probe_stale = served and host.last_reported_at(installed) < self._cutoff_ms(UNVERIFIED_AFTER)
        if outdated or installed.unseen or is_probe_stale or host.disconnected_at:
            return HostDeploymentStatus.UNSEEN
        return HostDeploymentStatus.CURRENT if served else HostDeploymentStatus.INSTALLED

    def is_leftover(self, host: HostReport, installed: InstalledCertificate) -> bool:
        """Return True if a host's last report shows that a certificate's sites are gone, and that nothing serves it.

        No client gets such files, so neither their version nor a stopped agent can cause an outage.
        """
        is_unserved = installed.served is None and not installed.unseen
        return is_unserved and installed.id_without_owner in self._ids_with_removed_site.get(host.key, ())

    def _is_delivery_pending(self, host: HostReport, installed: InstalledCertificate, certificate: Certificate) -> bool:
        """Return True while a destination has time to apply a certificate, and its previous version does no harm.

        The server watches the deadline itself, because the agent may stop, or have a wrong clock.
        """
        deadline = installed.pending_deadline
        if deadline is None:
            return False
        latest_deadline = from_unix_milliseconds(host.last_reported_at(installed)) + MAX_PENDING_TIME
        return self._clock.now() < deadline <= latest_deadline and not (
            self.has_revoked_version(installed, certificate)
            or self.has_untrusted_version(installed, certificate)
            or self.has_leaked_version(installed, certificate)
        )

    def serves_other_certificates_for(self, host: HostReport, certificate: Certificate, names: Iterable[str]) -> bool:
        """Return True if a host is verified to serve managed certificates, other than this one, for all the names."""
        served_names = set[str]()
        for installed in host.report.certificates:
            if installed.served is None:
                continue
            other = self.serials.certificates.get(installed.build_certificate_key(host.owner))
            if other is None or other.key == certificate.key:
                continue
            if self.deployment_state(host, installed, other) is HostDeploymentStatus.CURRENT:
                served_names.update(collect_certificate_names(other.domain, other.san))
        return bool(served_names) and all(is_name_covered(served_names, name) for name in names)

    def list_uncovered_names(
        self, host: HostReport, installed: InstalledCertificate, certificate: Certificate
    ) -> tuple[str, ...]:
        """Return the names that get a certificate from an online host's sites, although it does not cover them.

        The deployment's own status accounts for the names of a failed verification, and for the names that only await
        the installation of the current version. Automatic sync accounts for the names that it adds.
        """
        sites = self._sites_with_uncovered_names.get(host.key)
        if sites is None or self.is_offline(host, (installed,)):
            return ()
        certificate_id = installed.id_without_owner
        sites = [site for site in sites if site.certificate == certificate_id]
        reported = {name for site in sites for name in site.uncovered_names}
        automatic_sync = host.report.automatic_sync
        if automatic_sync is not None:
            reported.difference_update(*map(automatic_sync.list_names_to_add, sites))
        if not reported:
            return ()
        reported.difference_update(installed.served.failing_sites if installed.served else ())
        covered = collect_certificate_names(certificate.domain, certificate.san)
        return tuple(sorted(name for name in reported if not is_name_covered(covered, name)))

    def has_unconfirmed_deployment(self, certificate: Certificate) -> bool:
        """Return whether any host that reports a certificate is not confirmed to have and serve it."""
        return any(use.is_unconfirmed for use in self.hosts_by_deployment_state(certificate))

    def is_outdated(self, installed: InstalledCertificate, certificate: Certificate) -> bool:
        """Return whether a host should have the current certificate, and has another one installed."""
        if is_same_version(installed.fingerprint, certificate):
            return False
        return not self._is_valid_acme_client_alternative(installed.serial_number, certificate)

    def has_revoked_version(self, installed: InstalledCertificate, certificate: Certificate) -> bool:
        """Return whether a host has installed or serves a revoked earlier version of a certificate."""
        return any(self.serials.look_up(serial).is_revoked for serial in _list_old_serials(installed, certificate))

    def has_untrusted_version(self, installed: InstalledCertificate, certificate: Certificate) -> bool:
        """Return whether a host has installed or serves an earlier version whose chain clients reject."""
        return any(map(self.is_serial_untrusted, _list_old_serials(installed, certificate)))

    def has_leaked_version(self, installed: InstalledCertificate, certificate: Certificate) -> bool:
        """Return whether a host has installed or serves an earlier imported version whose key is compromised."""
        old_serials = _list_old_serials(installed, certificate)
        return any(self._revoked.is_leaked_version(certificate, serial) for serial in old_serials)

    def is_serial_untrusted(self, serial: Serial) -> bool:
        """Return whether clients reject the chain of the certificate with this serial number."""
        return self._revoked.is_untrusted(serial, self._revoking_issuers)

    def _is_host_down_since_renewal(
        self, host: HostReport, installed: InstalledCertificate, certificate: Certificate
    ) -> bool:
        """Return whether a host has not reported since the renewal, and its old certificate is valid for weeks.

        The host is reported as offline before that certificate expires.
        """
        issued = certificate.issued_at
        if host.last_reported_at(installed) >= issued:
            return False
        missed_renewal = issued <= to_unix_milliseconds(self._clock.now()) - REFRESH_INTERVAL_MS
        return missed_renewal and self._is_other_serial_valid(
            installed.serial_number, certificate, issued + 14 * MILLISECONDS_PER_DAY
        )

    def is_not_served(self, installed: InstalledCertificate, certificate: Certificate) -> bool:
        """Return whether a host was checked, and does not serve what it should."""
        served = installed.served
        return (
            served is not None
            and not served.ok
            and not self._is_valid_acme_client_alternative(served.serial_number, certificate)
        )

    def _is_valid_acme_client_alternative(self, serial: Serial, certificate: Certificate) -> bool:
        """Return whether a host can have another certificate than the current one, because its ACME client renews it.

        Hosts share an account, or have an RSA certificate beside an ECDSA one. Agents install the current one.
        """
        if certificate.renewer is not Renewer.CLIENT:
            return False
        return self._is_other_serial_valid(serial, certificate, to_unix_milliseconds(self._clock.now()))

    def _is_other_serial_valid(self, serial: Serial, certificate: Certificate, at: int) -> bool:
        """Return whether a serial number belongs to another certificate of this record that is valid at that time."""
        if not (serial and certificate.others) or self.is_serial_untrusted(serial):
            return False
        issuers = {certificate.actual_issuer, certificate.issuer, certificate.next_issuer}
        return (
            serial in find_previous_serials_in_use(certificate, at)
            and not self.serials.look_up(serial, issuers).is_revoked
        )

    async def detect_offline_hosts_forever(self) -> None:
        """Periodically mark hosts that have stopped reporting. Never returns."""
        while True:
            self.mark_offline_hosts()
            await trio.sleep(_OFFLINE_CHECK_INTERVAL_SECONDS)

    def mark_offline_hosts(self) -> None:
        """Update the hosts whose reports have become too old, and notify listeners. Each node does this for itself."""
        for key in self._aging.pop_outdated(self._clock.now().timestamp()):
            host = self._reports[key]
            self._update_offline_state(host)
            self._notify_listeners(key, host)

    def _update_offline_state(self, host: HostReport) -> None:
        self._clear_offline_state(host)
        self._aging.track(host.key, host.iter_transition_times(), self._clock.now().timestamp())
        cutoff = self._cutoff_ms(OFFLINE_AFTER)
        if host.oldest_report_time < cutoff:
            self._offline.add(host.key)
        if host.at < cutoff:
            self._fully_offline.setdefault(host.owner, set()).add(host.key)

    def _clear_offline_state(self, host: HostReport) -> None:
        self._aging.forget(host.key)
        self._offline.discard(host.key)
        self._fully_offline.get(host.owner, set()).discard(host.key)

    def publish_report(self, host: HostReport) -> None:
        """As the leader, publish a report to every node. Raises InvalidRequest, NotLeader, NoQuorum."""
        self.collection.put(host.key, host)

    def remove_host(self, key: str) -> None:
        """As the leader, forget a host, until it reports again. Raises NotLeader, NoQuorum."""
        try:
            self.collection.stored.validate_key(key)
        except InvalidRequest:  # earlier releases accepted the host names "." and "..", but never stored them
            self._shared.remove(REPORT_PREFIX + key)
        else:
            self.collection.remove(key)

    def request_redelivery(self, host: HostReport) -> None:
        """As the leader, ask the agent to deliver to a destination again. Raises NotLeader, NoQuorum."""
        self.publish_report(replace(host, redeliver=to_unix_milliseconds(self._clock.now())))

    def pending_redeliveries(
        self, owner: str, can_see: Callable[[InstalledCertificate], bool], agent_host: str
    ) -> Mapping[str, int]:
        """Return the redelivery request times of the owner's destinations with certificates that a token can see.

        An agent that names its host gets no requests for the destinations of other hosts.
        """
        now = to_unix_milliseconds(self._clock.now())
        requested = sorted(map(self._reports.__getitem__, self._redelivery_requested), key=attrgetter("redeliver"))
        return {
            get_configured_name(host.report): host.redeliver
            for host in requested
            if host.owner == owner
            and (not agent_host or host.report.delivering_host in {"", agent_host})
            and abs(now - host.redeliver) < _REDELIVERY_WINDOW_MS
            and any(map(can_see, host.report.certificates))
        }

    def _evict_until_report_fits(self, key: str, previous: HostReport | None, owner: str, size: int) -> None:
        """Evict the longest-offline hosts until a report fits the limits. Raises InvalidRequest if it can't."""
        while limit := self._capacity.find_exceeded_limit(previous, owner, size):
            self._evict_oldest_offline_host(key, limit.reason, limit.owner)

    def _evict_oldest_offline_host(self, protected_key: str, reason: str, owner: str) -> None:
        candidates = (
            host
            for host in self.offline_hosts()
            if self.is_offline(host) and host.key != protected_key and owner in {"", host.owner}
        )
        oldest = min(candidates, key=attrgetter("at"), default=None)
        if oldest is None:
            raise InvalidRequest(
                f"{reason}: remove hosts that no longer exist on the Hosts page (`acme-manager host remove HOST`)",
                "host",
            )
        _log.warning(
            "the limit on the number of hosts or on the total size of their status reports was reached, so an "
            "offline host was removed from the list. On the Hosts page, remove hosts that no longer exist",
            host=oldest.report.host,
            owner=oldest.owner,
        )
        self.remove_host(oldest.key)

    def _on_report_changed(self, key: str) -> None:
        new = self.collection.table.get(key)
        old = self._reports.pop(key, None)
        if old is not None:
            self._remove_from_indexes(key, old)
        if new is not None:
            self._reports[key] = new
            self._add_to_indexes(key, new)
        self._notify_listeners(key, *filter(None, (old, new)))

    def _on_revocation(self, serial: str, issuer: str) -> None:
        self._revoking_issuers.add(issuer)
        self._on_serial_changed(serial)

    def _on_serial_changed(self, serial: str) -> None:
        for host_key in tuple(self._hosts_by_old_serial.get(serial, ())):
            self._notify_listeners(host_key, self._reports[host_key])
        for listener in self._revocation_listeners:
            listener(serial)

    def _notify_listeners(self, host_key: str, *versions: HostReport) -> None:
        certificate_keys = dict.fromkeys(
            installed.build_certificate_key(host.owner) for host in versions for installed in host.report.certificates
        )
        for certificate_key in certificate_keys:
            if certificate_key not in self._installed:
                self._cached_totals.pop(certificate_key, None)
            elif certificate_key in self._cached_totals:
                self._cached_totals[certificate_key].changed_hosts.add(host_key)
            for listener in self._listeners:
                listener(certificate_key)
        clone_keys = [clone.key for host in versions for clone in self.machines.list_clones(host)]
        for listener, key in product(self._host_listeners, dict.fromkeys((host_key, *clone_keys))):
            listener(key)

    def _remove_from_indexes(self, key: str, host: HostReport) -> None:
        self._clear_offline_state(host)
        self._redelivery_requested.discard(key)
        self._sites_with_uncovered_names.pop(key, None)
        self._ids_with_removed_site.pop(key, None)
        self._capacity.remove(host)
        self.machines.remove(host)
        for installed in host.report.certificates:
            certificate_key = installed.build_certificate_key(host.owner)
            installed_by_host = self._installed.get(certificate_key, {})
            installed_by_host.pop(key, None)
            if not installed_by_host:
                self._installed.pop(certificate_key, None)
            for serial in _list_serials(installed) & self._hosts_by_old_serial.keys():
                self._hosts_by_old_serial[serial].discard(key)
                if not self._hosts_by_old_serial[serial]:
                    del self._hosts_by_old_serial[serial]
            self._tlsa_ports.remove(certificate_key, installed)

    def _add_to_indexes(self, key: str, host: HostReport) -> None:
        self._update_offline_state(host)
        if host.redeliver:
            self._redelivery_requested.add(key)
        faulty_sites = [site for site in host.report.sites or () if site.uncovered_names]
        if faulty_sites:
            self._sites_with_uncovered_names[key] = faulty_sites
        removed_ids = {site.certificate for site in host.report.sites or () if site.status == SiteStatus.REMOVED}
        if removed_ids:
            self._ids_with_removed_site[key] = removed_ids
        self._capacity.add(host)
        self.machines.add(host)
        for installed in host.report.certificates:
            certificate_key = installed.build_certificate_key(host.owner)
            self._installed.setdefault(certificate_key, {})[key] = installed
            self._tlsa_ports.add(certificate_key, installed)


def _list_serials(installed: InstalledCertificate) -> set[Serial]:
    """Return the serial numbers of the installed and the served certificate."""
    return {copy.serial_number for copy in (installed, installed.served) if copy and copy.serial}


def _list_old_serials(installed: InstalledCertificate, certificate: Certificate) -> set[Serial]:
    return _list_serials(installed) - {certificate.serial_number}


def iter_deployment_transition_times(certificate: Certificate) -> Iterator[float]:
    """Yield the Unix times at which `deployment_state` can change for a host that has an older version."""
    yield (certificate.issued_at + REFRESH_INTERVAL_MS) / 1000
    for previous in iter_previous_certificates(certificate):
        yield previous.expires_at / 1000
