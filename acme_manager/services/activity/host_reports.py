"""Hosts' reports about installed and served certificates, kept in the shared map so that every node has them.

Reports are not verified: only alerts, pages and the cleanup's choice of what to keep depend on them. A host's last
report is kept until a user removes the host (`HostReportPersister` stores it), and is ignored for alerts while the host
is offline.

A report replaces only the certificates that its sender may see, because several agents on one host can have tokens for
different names.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, KeysView, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import datetime, timedelta
from itertools import compress, pairwise
from operator import attrgetter, not_
from typing import Any

import attrs
import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.domain.bulk_operation import normalize_serial
from acme_manager.domain.certificate import Certificate, CertificateId
from acme_manager.domain.host_report import (
    MAX_CRLS,
    AgentHostReport,
    HostDeploymentStatus,
    InstalledCertificate,
    host_report_to_json,
    validate_host_report,
)
from acme_manager.domain.issued import find_previous_serials_in_use
from acme_manager.domain.sizes import MAX_MAP_KEY_BYTES
from acme_manager.domain.times import from_unix_milliseconds, to_unix_milliseconds
from acme_manager.errors import InvalidRequest, RecordTooLarge
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import SharedMap
from acme_manager.services.certificate_store.versions import RevokedSerials
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.services.state.tables import SharedMapRecords
from acme_manager.storage import keys
from acme_manager.storage.records import RecordStore
from acme_manager.util.concurrency import CooperativeIterator, map_concurrently, temporarily_append

_log = structlog.get_logger(__name__)

_PREFIX = "report/"  # followed by owner and host
_MAX_HOSTS_PER_OWNER = 10_000
_MAX_TOTAL_BYTES = 32 * 1024 * 1024  # of all reports: every node holds them in memory
_MAX_REPORT_BYTES = 512 * 1024  # enough for the maximum number of certificates
_REFRESH_INTERVAL_MS = 3600 * 1000  # an unchanged report is stored only if the last one is older
OFFLINE_AFTER = timedelta(days=7)  # without a report
UNVERIFIED_AFTER = timedelta(days=1)  # without a report; agents report once an hour
_DAY_MS = 24 * 3600 * 1000
_REDELIVERY_WINDOW_MS = 600 * 1000  # how long agents are told of a redelivery request
_OFFLINE_CHECK_INTERVAL_SECONDS = 3600.0
_MAX_SENDERS_PER_HOST = 100


class HostReport(msgspec.Struct, frozen=True, kw_only=True):
    """A host's latest report. `at` is its arrival time, in Unix milliseconds.

    `redeliver` is the time of the last redelivery request, or 0. `setbacks` are the last two times at which a reported
    installation time went backwards. `senders` are the IDs of the tokens that sent reports for this host name, which
    several machines can share; it is empty if an earlier release received the reports.
    """

    owner: str
    report: AgentHostReport
    at: int
    size: int  # bytes in the shared map
    earlier: Mapping[str, int] = {}  # report times, by key, of certificates that the latest sender can't see
    redeliver: int = 0
    setbacks: tuple[int, ...] = ()
    senders: tuple[str, ...] = ()
    crl_senders: Mapping[str, str] = {}  # the ID of the token that last reported each issuer's CRLs

    @property
    def key(self) -> str:
        """The key of the report: `<owner>/<host>`."""
        return f"{self.owner}/{self.report.host}"

    def last_reported_at(self, installed: InstalledCertificate) -> int:
        """Return when one of its certificates was reported last."""
        return self.earlier.get(installed.build_certificate_key(self.owner), self.at)


class HostDeploymentCounts(msgspec.Struct, frozen=True):
    """The numbers of a certificate's hosts that are not up to date."""

    outdated: int  # have an old certificate installed
    not_served: int  # were checked, and do not serve what they should


class HostReportRegistry:
    """The hosts' reports, written by the leader and read by all nodes."""

    def __init__(self, shared: SharedMap, clock: Clock) -> None:
        self._clock = clock
        self._revoked = RevokedSerials(shared, clock)
        self._entries = SharedMapRecords(shared, _PREFIX, decode_host_report, encode_host_report)
        self._reports: dict[str, HostReport] = {}
        self._installed: dict[str, dict[str, InstalledCertificate]] = {}  # by certificate key, then by report key
        self._host_counts: Counter[str] = Counter()
        self._offline = set[str]()
        self._unverified = set[str]()
        self._redelivery_requested: set[str] = set()
        self._total_bytes = 0
        self._listeners: list[Callable[[str], None]] = []

    @contextmanager
    def watch_changes(self, listener: Callable[[str], None]) -> Iterator[None]:
        """Call `listener` with the key of each certificate whose report changes, while the block runs.

        The listener must neither block nor raise.
        """
        with temporarily_append(listener, self._listeners):
            yield

    def subscribed(self) -> AbstractContextManager[None]:
        """Follow the shared map while the block runs."""
        return self._entries.watch_changes(self._on_report_changed)

    def accept_report(
        self,
        owner: str,
        report: AgentHostReport,
        *,
        can_see: Callable[[InstalledCertificate], bool] | None = None,
        sender: str = "",
    ) -> None:
        """As the leader, store a report unless it is unchanged. Raises InvalidRequest, NotLeader, NoQuorum.

        `can_see` selects the certificates that `sender` may report about. The state of other certificates is kept.
        """
        validate_host_report(report)
        if can_see is not None:
            report = attrs.evolve(report, certificates=tuple(filter(can_see, report.certificates)))
        sent = new = HostReport(owner=owner, report=report, at=to_unix_milliseconds(self._clock.now()), size=0)
        senders = (sender,) if sender else ()
        previous = self._reports.get(sent.key)
        if previous is not None:
            visible = [can_see is None or can_see(installed) for installed in previous.report.certificates]
            if visible and not (
                report.certificates or any(visible) or report.crls or sender in previous.crl_senders.values()
            ):
                return  # the host is another agent's
            new = _merge_hidden_certificates(
                sent, list(compress(previous.report.certificates, map(not_, visible))), previous
            )
            if can_see is not None:
                new = _merge_crls_of_other_agents(new, previous, sender)
            oldest_report_time = min(
                map(previous.last_reported_at, compress(previous.report.certificates, visible)), default=previous.at
            )
            senders = tuple(dict.fromkeys((*previous.senders, *senders)))[-_MAX_SENDERS_PER_HOST:]
            if (previous.report.facts, previous.senders) == (new.report.facts, senders) and abs(
                new.at - oldest_report_time
            ) < _REFRESH_INTERVAL_MS:
                return
            new = replace(new, redeliver=previous.redeliver, setbacks=previous.setbacks)
            if _has_install_time_gone_backwards(previous.report, report):
                new = replace(new, setbacks=(*previous.setbacks[-1:], new.at))
        _check_report_size(sent)
        crl_senders = {**new.crl_senders, **{crl.issuer: sender for crl in report.crls}}
        new = replace(new, senders=senders, crl_senders=crl_senders)
        self._evict_until_report_fits(new.key, previous, owner, len(encode_host_report(new)))
        self.publish_report(new)

    def hosts_with_certificate(self, id: CertificateId) -> Sequence[tuple[HostReport, InstalledCertificate]]:
        """Return the hosts that report a certificate with this id, sorted by name."""
        installed_by_host = self._installed.get(id.key, {})
        return [(self._reports[key], installed_by_host[key]) for key in sorted(installed_by_host)]

    def identifiers_in_use(self, id: CertificateId) -> frozenset[str]:
        """Return the serial numbers and fingerprints that hosts have installed or serve.

        Offline hosts count, because their services keep running.
        """
        copies = [
            copy
            for installed in self._installed.get(id.key, {}).values()
            for copy in (installed, installed.served)
            if copy
        ]
        return frozenset(text for copy in copies for text in (normalize_serial(copy.serial), copy.fingerprint) if text)

    def all_reports(self) -> Mapping[str, HostReport]:
        """Return the last report of every host, including offline hosts, by key."""
        return self._reports

    def reports_of_host(self, owner: str, host: str) -> Sequence[HostReport]:
        """Return the last report of a host, if there is one."""
        report = self._reports.get(f"{owner}/{host}")
        return [report] if report else []

    def offline_hosts(self) -> Collection[HostReport]:
        """Return the hosts that have not reported for a week, or not all that they had reported before."""
        return [self._reports[key] for key in self._offline]

    def is_offline(self, host: HostReport, visible_certificates: Iterable[InstalledCertificate] = ()) -> bool:
        """Return whether a host is offline, judged only by `visible_certificates` if any are given."""
        if host.key not in self._offline:
            return False
        return min(map(host.last_reported_at, visible_certificates), default=host.at) < self._offline_cutoff_ms()

    def hosts_needing_manual_action(self) -> Collection[HostReport]:
        """Return the hosts whose agent reports steps that an operator must do."""
        return [host for host in self._reports.values() if host.report.undone]

    def hosts_with_crls(self) -> Sequence[HostReport]:
        """Return the hosts that have reported installed CRLs, including offline hosts."""
        return [host for host in self._reports.values() if host.report.crls]

    def duplicated_hosts(self) -> Collection[HostReport]:
        """Return the host names under which two machines report alternately, such as a clone and its original.

        A backup or a clock change can roll one machine back once, but not twice within a day.
        """
        return [host for host in self._reports.values() if host.setbacks and self.is_duplicated(host)]

    def is_duplicated(self, host: HostReport) -> bool:
        """Return whether two machines report under this host's name."""
        times = (*host.setbacks, to_unix_milliseconds(self._clock.now()))
        return len(host.setbacks) > 1 and all(abs(later - earlier) < _DAY_MS for earlier, later in pairwise(times))

    def online_host_counts(self) -> Mapping[str, int]:
        """Return the number of hosts that are not offline, by owner."""
        return self._host_counts - Counter(host.owner for host in self._fully_offline_hosts())

    def _fully_offline_hosts(self) -> Iterator[HostReport]:
        """Yield the hosts that have reported nothing at all for a week."""
        return (host for host in self.offline_hosts() if host.at < self._offline_cutoff_ms())

    def _offline_cutoff_ms(self) -> int:
        return to_unix_milliseconds(self._clock.now() - OFFLINE_AFTER)

    def reported_certificate_keys(self) -> KeysView[str]:
        """Return a view of the keys of all certificates that a host reports."""
        return self._installed.keys()

    def count_outdated_hosts(self, certificate: Certificate) -> HostDeploymentCounts | None:
        """Return how many of a certificate's online hosts are not up to date, or None if no online host reports it."""
        deployments = [
            (host, installed)
            for host, installed in self.hosts_with_certificate(certificate.id)
            if not self.is_offline(host, (installed,))
        ]
        if not deployments:
            return None
        return HostDeploymentCounts(
            outdated=sum(
                self.is_outdated(installed, certificate)
                and not self._is_host_down_since_renewal(host, installed, certificate)
                for host, installed in deployments
            ),
            not_served=sum(self.is_not_served(installed, certificate) for _, installed in deployments),
        )

    def hosts_by_deployment_state(self, certificate: Certificate) -> Mapping[HostDeploymentStatus, Sequence[str]]:
        """Return the names of a certificate's online hosts, by deployment state."""
        hosts_by_state = defaultdict[HostDeploymentStatus, list[str]](list)
        for host, installed in self.hosts_with_certificate(certificate.id):
            if not self.is_offline(host, (installed,)):
                hosts_by_state[self.deployment_state(host, installed, certificate)].append(host.report.host)
        return hosts_by_state

    def earliest_served_predecessor_expiry(self, certificate: Certificate) -> datetime | None:
        """Return the earliest expiry of the predecessors that hosts serve instead of a certificate, if reported."""
        expiries = (
            installed.served.end
            for _, installed in self._hosts_with_old_certificate(certificate)
            if installed.served is not None
        )
        return min(filter(None, expiries), default=None)

    def destinations_never_delivered(self, certificate: Certificate) -> Sequence[str]:
        """Return the destinations where the first delivery of a certificate has failed."""
        return [
            host.report.host
            for host, installed in self._hosts_with_old_certificate(certificate)
            if installed.never_delivered
            and self.deployment_state(host, installed, certificate) is HostDeploymentStatus.REFUSED
        ]

    def _hosts_with_old_certificate(
        self, certificate: Certificate
    ) -> Iterator[tuple[HostReport, InstalledCertificate]]:
        for host, installed in self.hosts_with_certificate(certificate.id):
            if (
                not self.is_offline(host, (installed,))
                and self.deployment_state(host, installed, certificate).is_outdated
            ):
                yield host, installed

    def deployment_state(
        self, host: HostReport, installed: InstalledCertificate, certificate: Certificate
    ) -> HostDeploymentStatus:
        """Return a certificate's deployment state on a host. A host with an old one installed can't serve the new."""
        served = installed.served
        delivered = host.report.redelivers or not installed.check  # only agents run checks
        outdated = self.is_outdated(installed, certificate)
        if outdated and not self._is_host_down_since_renewal(host, installed, certificate):
            if served and served.why and delivered:
                return HostDeploymentStatus.REFUSED
            return (
                HostDeploymentStatus.NOT_SERVED if served and not served.shown else HostDeploymentStatus.NOT_INSTALLED
            )
        if self.is_not_served(installed, certificate):
            return HostDeploymentStatus.OLD_SERVED if served and served.shown else HostDeploymentStatus.NOT_SERVED
        if outdated or installed.unseen or (served and host.key in self._unverified):
            return HostDeploymentStatus.UNSEEN
        return HostDeploymentStatus.CURRENT if served else HostDeploymentStatus.INSTALLED

    def has_unconfirmed_deployment(self, certificate: Certificate) -> bool:
        """Return whether any host that reports a certificate is not confirmed to have and serve it."""
        return any(
            use.needs_attention or use is HostDeploymentStatus.UNSEEN
            for use in self.hosts_by_deployment_state(certificate)
        )

    def is_outdated(self, installed: InstalledCertificate, certificate: Certificate) -> bool:
        """Return whether a host should have the current certificate, and has another one installed."""
        return installed.fingerprint != certificate.fingerprint and not self._is_valid_acme_client_alternative(
            installed.serial, certificate
        )

    def _is_host_down_since_renewal(
        self, host: HostReport, installed: InstalledCertificate, certificate: Certificate
    ) -> bool:
        """Return whether a host has not reported since the renewal, and its old certificate is valid for weeks.

        The host is reported as offline before that certificate expires.
        """
        issued = certificate.issued_at
        now = to_unix_milliseconds(self._clock.now())
        missed_renewal = host.last_reported_at(installed) < issued <= now - _REFRESH_INTERVAL_MS
        return missed_renewal and self._is_other_serial_valid(installed.serial, certificate, issued + 14 * _DAY_MS)

    def is_not_served(self, installed: InstalledCertificate, certificate: Certificate) -> bool:
        """Return whether a host was checked, and does not serve what it should."""
        served = installed.served
        return (
            served is not None
            and not served.ok
            and not self._is_valid_acme_client_alternative(served.serial, certificate)
        )

    def _is_valid_acme_client_alternative(self, serial: str, certificate: Certificate) -> bool:
        """Return whether a host can have another certificate than the current one, because its ACME client renews it.

        Hosts share an account, or have an RSA certificate beside an ECDSA one. Agents install the current one.
        """
        now = to_unix_milliseconds(self._clock.now())
        return bool(certificate.acme_account) and self._is_other_serial_valid(serial, certificate, now)

    def _is_other_serial_valid(self, serial: str, certificate: Certificate, at: int) -> bool:
        """Return whether a serial number belongs to another certificate of this record that is valid at that time."""
        if not (serial and certificate.others):
            return False
        serial = normalize_serial(serial)
        issuers = {certificate.actual_issuer, certificate.issuer, certificate.next_issuer}
        return serial in find_previous_serials_in_use(certificate, at) and not self._revoked.is_revoked(serial, issuers)

    async def detect_offline_hosts_forever(self) -> None:
        """Periodically mark hosts that have stopped reporting. Never returns."""
        while True:
            self.mark_offline_hosts()
            await trio.sleep(_OFFLINE_CHECK_INTERVAL_SECONDS)

    def mark_offline_hosts(self) -> None:
        """Mark hosts that have stopped reporting as unverified or offline. Every node does this for itself."""
        for key, host in self._reports.items():
            if self._update_offline_state(key, host):
                self._notify_listeners(host)

    def _update_offline_state(self, key: str, host: HostReport) -> bool:
        """Mark a host as unverified or offline by the age of its report, and return whether that changed anything."""
        since = min(host.earlier.values(), default=host.at)
        now = self._clock.now()
        sets_to_join = [
            marked
            for marked, max_age in ((self._unverified, UNVERIFIED_AFTER), (self._offline, OFFLINE_AFTER))
            if since < to_unix_milliseconds(now - max_age) and key not in marked
        ]
        for marked in sets_to_join:
            marked.add(key)
        return bool(sets_to_join)

    def publish_report(self, host: HostReport) -> None:
        """As the leader, publish a report to every node. Raises NotLeader, NoQuorum."""
        self._entries.put(host.key, host)

    def remove_host(self, key: str) -> None:
        """As the leader, forget a host, until it reports again. Raises NotLeader, NoQuorum."""
        self._entries.remove(key)

    def request_redelivery(self, host: HostReport) -> None:
        """As the leader, ask the agent to deliver to a destination again. Raises NotLeader, NoQuorum."""
        self.publish_report(replace(host, redeliver=to_unix_milliseconds(self._clock.now())))

    def pending_redeliveries(self, owner: str, can_see: Callable[[InstalledCertificate], bool]) -> Mapping[str, int]:
        """Return the redelivery request times of the owner's destinations with certificates that a token can see."""
        now = to_unix_milliseconds(self._clock.now())
        return {
            host.report.host: host.redeliver
            for host in map(self._reports.__getitem__, self._redelivery_requested)
            if host.owner == owner
            and abs(now - host.redeliver) < _REDELIVERY_WINDOW_MS
            and any(map(can_see, host.report.certificates))
        }

    async def remove_undecodable_reports(self) -> None:
        """As the leader, remove reports that a node of another version has written. Raises NotLeader, NoQuorum."""
        for key in tuple(self._entries.unreadable):
            self._entries.remove(key)

    def _evict_until_report_fits(self, key: str, previous: HostReport | None, owner: str, size: int) -> None:
        """Evict the longest-offline hosts until a report fits the limits. Raises InvalidRequest if it can't."""
        added_bytes = size - (previous.size if previous else 0)
        while previous is None and self._host_counts[owner] >= _MAX_HOSTS_PER_OWNER:
            self._evict_oldest_offline_host(
                key, f"owner '{owner}' has reached the limit of {_MAX_HOSTS_PER_OWNER} reporting hosts", owner
            )
        while self._total_bytes + added_bytes > _MAX_TOTAL_BYTES:
            self._evict_oldest_offline_host(
                key, f"the reports of all hosts have reached the total limit of {_MAX_TOTAL_BYTES} bytes"
            )

    def _evict_oldest_offline_host(self, protected_key: str, reason: str, owner: str = "") -> None:
        candidates = (
            host for host in self._fully_offline_hosts() if host.key != protected_key and owner in {"", host.owner}
        )
        oldest = min(candidates, key=attrgetter("at"), default=None)
        if oldest is None:
            raise InvalidRequest(f"{reason}: on the Hosts page, remove hosts that no longer exist", "host")
        _log.warning(
            "the limit on the number of hosts or on the total size of their status reports was reached, so an "
            "offline host was removed from the list. On the Hosts page, remove hosts that no longer exist",
            host=oldest.report.host,
            owner=oldest.owner,
        )
        self.remove_host(oldest.key)

    def _on_report_changed(self, key: str, new: HostReport | None) -> None:
        old = self._reports.get(key)
        self._replace_in_indexes(key, new)
        self._notify_listeners(*filter(None, (old, new)))

    def _notify_listeners(self, *hosts: HostReport) -> None:
        for certificate_key in {
            installed.build_certificate_key(host.owner): None
            for host in hosts
            for installed in host.report.certificates
        }:
            for listener in self._listeners:
                listener(certificate_key)

    def _replace_in_indexes(self, key: str, new: HostReport | None) -> None:
        for marked in (self._offline, self._unverified, self._redelivery_requested):
            marked.discard(key)
        old = self._reports.pop(key, None)
        if old is not None:
            self._host_counts[old.owner] -= 1
            if not self._host_counts[old.owner]:
                del self._host_counts[old.owner]
            self._total_bytes -= old.size
            for installed in old.report.certificates:
                installed_by_host = self._installed.get(installed.build_certificate_key(old.owner), {})
                installed_by_host.pop(key, None)
                if not installed_by_host:
                    self._installed.pop(installed.build_certificate_key(old.owner), None)
        if new is None:
            return
        self._reports[key] = new
        self._update_offline_state(key, new)
        if new.redeliver:
            self._redelivery_requested.add(key)
        self._host_counts[new.owner] += 1
        self._total_bytes += new.size
        for installed in new.report.certificates:
            self._installed.setdefault(installed.build_certificate_key(new.owner), {})[key] = installed


def _check_report_size(host: HostReport) -> None:
    """Raise InvalidRequest if a report is too large."""
    max_name_bytes = MAX_MAP_KEY_BYTES - len(f"{_PREFIX}/")
    if len(f"{host.owner}{host.report.host}".encode()) > max_name_bytes:
        message = f"the owner name and the host name together exceed {max_name_bytes} bytes: use a shorter host name"
        raise InvalidRequest(message, "host")
    size = len(encode_host_report(host))
    if size > _MAX_REPORT_BYTES:
        raise InvalidRequest(
            f"the agent's status report has {size} bytes; at most {_MAX_REPORT_BYTES} are allowed per host: configure "
            "fewer certificates in this host's agent",
            "certificates",
        )


def _merge_hidden_certificates(
    new: HostReport, hidden: Sequence[InstalledCertificate], previous: HostReport
) -> HostReport:
    """Return the new report plus the previously reported certificates that its sender can't see."""
    if not hidden:
        return new
    certificates = sorted(
        (*new.report.certificates, *hidden), key=lambda installed: installed.build_certificate_key(new.owner)
    )
    report = attrs.evolve(new.report, certificates=tuple(certificates))
    return replace(
        new,
        report=report,
        earlier={
            installed.build_certificate_key(new.owner): previous.last_reported_at(installed) for installed in hidden
        },
    )


def _merge_crls_of_other_agents(new: HostReport, previous: HostReport, sender: str) -> HostReport:
    """Return the report with the CRLs that other agents of the same host have reported.

    Such a CRL is forgotten a week after its expiry, because its agent may no longer exist.
    """
    reported = {crl.issuer for crl in new.report.crls}
    forget_before = from_unix_milliseconds(new.at) - OFFLINE_AFTER
    others = [
        crl
        for crl in previous.report.crls
        if crl.issuer not in reported
        and previous.crl_senders.get(crl.issuer, sender) != sender
        and crl.expires_at > forget_before
    ]
    crls = sorted([*new.report.crls, *others][:MAX_CRLS], key=attrgetter("issuer", "next_update"))
    crl_senders = {crl.issuer: previous.crl_senders[crl.issuer] for crl in others}
    return replace(new, report=attrs.evolve(new.report, crls=tuple(crls)), crl_senders=crl_senders)


def _has_install_time_gone_backwards(previous: AgentHostReport, new: AgentHostReport) -> bool:
    """Return whether a certificate's reported installation time is earlier than in the previous report."""
    previous_times = {
        (installed.build_certificate_key(""), installed.fingerprint): installed.installed_at
        for installed in previous.certificates
        if installed.installed_at
    }
    times = (
        (previous_times.get((installed.build_certificate_key(""), installed.fingerprint)), installed.installed_at)
        for installed in new.certificates
    )
    return any(
        datetime.fromisoformat(new_time) < datetime.fromisoformat(previous_time)
        for previous_time, new_time in times
        if previous_time and new_time and previous_time != new_time
    )


def encode_host_report(host: HostReport) -> bytes:
    """Return a report as it is shared and stored."""
    record = {"at": host.at, "report": host_report_to_json(host.report)}
    optional_fields = {
        name: getattr(host, name) for name in ("earlier", "redeliver", "setbacks", "senders", "crl_senders")
    }
    return json.dumps(
        record | {name: value for name, value in optional_fields.items() if value}, separators=(",", ":")
    ).encode()


def decode_host_report(key: str, value: bytes | str) -> HostReport:
    """Parse a report. Raises ValueError."""
    owner, _, host = key.partition("/")
    record = msgspec.json.decode(value, type=dict[str, Any])
    host_report = msgspec.convert({**record, "owner": owner, "size": len(value)}, HostReport)
    return replace(host_report, report=attrs.evolve(host_report.report, host=host))


HOSTS_WORKER = "hosts"  # reads the stored reports at the start of a term
_MAX_CONCURRENT_WRITES = 8
_STORAGE_REFRESH_INTERVAL_MS = 86400 * 1000


@attrs.define(eq=False, kw_only=True)
class HostReportPersister:
    """Stores the hosts' last reports, so that they survive a restart of all nodes. Runs on the leader.

    If nothing else has changed, the time of the last report is written once a day. Call `begin_term` in each term.
    """

    deps: NodeDeps
    reports: HostReportRegistry
    on_host_removed: Callable[[str, str], None]  # receives the owner and the host name
    _stored: dict[str, HostReport] | None = attrs.field(default=None, init=False)  # by key in the map; None: not read
    _lock: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    @property
    def _records(self) -> RecordStore[str]:
        return self.deps.make_record_store(
            keys.HOST, lambda record: str(record.get("last")), lambda last: {"last": last}
        )

    def begin_term(self) -> None:
        """Drop the cache of stored reports, because other leaders may have changed storage."""
        self._stored = None

    async def sync_to_storage(self) -> dict[str, int]:
        """Store changed reports and delete removed ones.

        Raises StorageUnavailable, StorageDenied, NotLeader, NoQuorum.
        """
        async with self._lock:
            if self._stored is None:
                self._stored = await self._load_and_publish_stored_reports()
            hosts = tuple(self.reports.all_reports().values())
            changed = list[HostReport]()
            async for host in CooperativeIterator(hosts):
                stored = self._stored.get(host.key)
                if _needs_storing(host, stored):
                    changed.append(host)
                elif stored is not None and stored.report is not host.report:
                    self._stored[host.key] = replace(host, at=stored.at)  # so that the next comparison is quick
            current = self.reports.all_reports()
            removed = [host for key, host in self._stored.items() if key not in current]
            await map_concurrently(self._store_report, changed, max_concurrency=_MAX_CONCURRENT_WRITES)
            await map_concurrently(self._delete_stored_report, removed, max_concurrency=_MAX_CONCURRENT_WRITES)
        return {"hosts": len(hosts), "changed": len(changed) + len(removed)}

    async def remove_hosts(self, hosts: Collection[HostReport]) -> None:
        """Remove hosts until they report again. Raises the errors of `sync_to_storage`."""
        async with self._lock:
            await map_concurrently(self._delete_stored_report, hosts, max_concurrency=_MAX_CONCURRENT_WRITES)
            for host in hosts:
                self.reports.remove_host(host.key)
                self.on_host_removed(host.owner, host.report.host)

    async def _load_and_publish_stored_reports(self) -> dict[str, HostReport]:
        """Read all reports, and share those that only storage has."""
        reports = dict[str, HostReport]()
        for path, encoded in (await self._records.read_all()).items():
            try:
                host = decode_host_report(
                    path.removeprefix(f"{keys.HOST.build_path(self.deps.certificate_prefix)}/"), encoded
                )
                reports[host.key] = host
            except ValueError as error:
                _log.warning(
                    "ignoring a stored host report that can't be decoded; the agent's next report replaces it. No "
                    "action is needed",
                    key=path,
                    error=str(error),
                )
        for key, host in reports.items():
            if key not in self.reports.all_reports():
                self.reports.publish_report(host)
        return reports

    async def _store_report(self, host: HostReport) -> None:
        try:
            await self._records.put(encode_host_report(host).decode(), host.owner, host.report.host)
        except (InvalidRequest, RecordTooLarge) as error:
            _log.warning(
                "host report can't be saved to storage, so it is kept in memory only. Fix the cause shown in the "
                "error field",
                owner=host.owner,
                host=host.report.host,
                error=str(error),
            )
        self._stored_cache()[host.key] = host

    async def _delete_stored_report(self, host: HostReport) -> None:
        with suppress(InvalidRequest):  # such a host is not in storage
            await self._records.delete_record(host.owner, host.report.host)
        self._stored_cache().pop(host.key, None)

    def _stored_cache(self) -> dict[str, HostReport]:
        return {} if self._stored is None else self._stored


def _needs_storing(host: HostReport, stored: HostReport | None) -> bool:
    if stored is None or abs(host.at - stored.at) >= _STORAGE_REFRESH_INTERVAL_MS or host.senders != stored.senders:
        return True
    return host.report is not stored.report and host.report.facts != stored.report.facts
