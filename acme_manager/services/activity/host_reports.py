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

from acme_manager.domain.bulk_operation import plain_serial
from acme_manager.domain.certificate import Certificate, CertificateId
from acme_manager.domain.host_report import MAX_CRLS, HostUse, Installed, Report, check_report, report_to_json
from acme_manager.domain.issued import others_in_use
from acme_manager.domain.sizes import KEY
from acme_manager.domain.times import from_milliseconds, milliseconds
from acme_manager.errors import InvalidRequest, RecordTooLarge
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import SharedMap
from acme_manager.services.certificate_store.versions import RevokedSerials
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.state.tables import Entries
from acme_manager.storage import keys
from acme_manager.storage.records import Records
from acme_manager.util.concurrency import Gently, included, together

_log = structlog.get_logger(__name__)

_PREFIX = "report/"  # followed by owner and host
_MOST_HOSTS = 10_000
_MOST_BYTES = 32 * 1024 * 1024  # of all reports: every node holds them in memory
_LONGEST = 512 * 1024  # enough for the maximum number of certificates
_AGAIN = 3600 * 1000  # an unchanged report is stored only if the last one is older
SILENT = timedelta(days=7)  # without a report
QUIET = timedelta(days=1)  # without a report; agents report once an hour
_DAY = 24 * 3600 * 1000
_REPEATED = 600 * 1000  # how long agents are told of a redelivery request
_GLANCE = 3600.0
_MOST_SENDERS = 100


class HostReport(msgspec.Struct, frozen=True, kw_only=True):
    """A host's latest report. `at` is its arrival time, in Unix milliseconds.

    `redeliver` is the time of the last redelivery request, or 0. `setbacks` are the last two times at which a reported
    installation time went backwards. `senders` are the IDs of the tokens that sent reports for this host name, which
    several machines can share; it is empty if an earlier release received the reports.
    """

    owner: str
    report: Report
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

    def reported(self, one: Installed) -> int:
        """Return when one of its certificates was reported last."""
        return self.earlier.get(one.key(self.owner), self.at)


class HostsState(msgspec.Struct, frozen=True):
    """The numbers of a certificate's hosts that are not up to date."""

    outdated: int  # have an old certificate installed
    not_served: int  # were checked, and do not serve what they should


class Reports:
    """The hosts' reports, written by the leader and read by all nodes."""

    def __init__(self, shared: SharedMap, clock: Clock) -> None:
        self._clock = clock
        self._revoked = RevokedSerials(shared, clock)
        self._entries = Entries(shared, _PREFIX, decode_report, encode_report)
        self._reports: dict[str, HostReport] = {}
        self._installed: dict[str, dict[str, Installed]] = {}  # by certificate key, then by report key
        self._hosts: Counter[str] = Counter()
        self._silent = set[str]()
        self._quiet = set[str]()
        self._redeliver: set[str] = set()
        self._bytes = 0
        self._listeners: list[Callable[[str], None]] = []

    @contextmanager
    def watched_by(self, listener: Callable[[str], None]) -> Iterator[None]:
        """Call `listener` with the key of each certificate whose report changes, while the block runs.

        The listener must neither block nor raise.
        """
        with included(listener, self._listeners):
            yield

    def following(self) -> AbstractContextManager[None]:
        """Follow the shared map while the block runs."""
        return self._entries.watched_by(self._changed)

    def take(
        self, owner: str, report: Report, *, sees: Callable[[Installed], bool] | None = None, sender: str = ""
    ) -> None:
        """As the leader, store a report unless it is unchanged. Raises InvalidRequest, NotLeader, NoQuorum.

        `can_see` selects the certificates that `sender` may report about. The state of other certificates is kept.
        """
        check_report(report)
        if sees is not None:
            report = attrs.evolve(report, certificates=tuple(filter(sees, report.certificates)))
        sent = new = HostReport(owner=owner, report=report, at=milliseconds(self._clock.now()), size=0)
        senders = (sender,) if sender else ()
        previous = self._reports.get(sent.key)
        if previous is not None:
            visible = [sees is None or sees(installed) for installed in previous.report.certificates]
            if visible and not (
                report.certificates or any(visible) or report.crls or sender in previous.crl_senders.values()
            ):
                return  # the host is another agent's
            new = _with(sent, list(compress(previous.report.certificates, map(not_, visible))), previous)
            if sees is not None:
                new = _with_crls_of_other_agents(new, previous, sender)
            oldest_report_time = min(
                map(previous.reported, compress(previous.report.certificates, visible)), default=previous.at
            )
            senders = tuple(dict.fromkeys((*previous.senders, *senders)))[-_MOST_SENDERS:]
            if (previous.report.facts, previous.senders) == (new.report.facts, senders) and abs(
                new.at - oldest_report_time
            ) < _AGAIN:
                return
            new = replace(new, redeliver=previous.redeliver, setbacks=previous.setbacks)
            if _is_set_back(previous.report, report):
                new = replace(new, setbacks=(*previous.setbacks[-1:], new.at))
        _check_size(sent)
        crl_senders = {**new.crl_senders, **{crl.issuer: sender for crl in report.crls}}
        new = replace(new, senders=senders, crl_senders=crl_senders)
        self._make_room(new.key, previous, owner, len(encode_report(new)))
        self.keep(new)

    def of(self, id: CertificateId) -> Sequence[tuple[HostReport, Installed]]:
        """Return the hosts that report a certificate with this id, sorted by name."""
        installed_by_host = self._installed.get(id.key, {})
        return [(self._reports[key], installed_by_host[key]) for key in sorted(installed_by_host)]

    def in_use(self, id: CertificateId) -> frozenset[str]:
        """Return the serial numbers and fingerprints that hosts have installed or serve.

        Offline hosts count, because their services keep running.
        """
        copies = [
            copy
            for installed in self._installed.get(id.key, {}).values()
            for copy in (installed, installed.served)
            if copy
        ]
        return frozenset(text for copy in copies for text in (plain_serial(copy.serial), copy.fingerprint) if text)

    def all(self) -> Mapping[str, HostReport]:
        """Return the last report of every host, including offline hosts, by key."""
        return self._reports

    def of_host(self, owner: str, host: str) -> Sequence[HostReport]:
        """Return the last report of a host, if there is one."""
        report = self._reports.get(f"{owner}/{host}")
        return [report] if report else []

    def silent(self) -> Collection[HostReport]:
        """Return the hosts that have not reported for a week, or not all that they had reported before."""
        return [self._reports[key] for key in self._silent]

    def is_silent(self, host: HostReport, about: Iterable[Installed] = ()) -> bool:
        """Return whether a host is offline, judged only by `visible_certificates` if any are given."""
        if host.key not in self._silent:
            return False
        return min(map(host.reported, about), default=host.at) < self._week_ago()

    def undone(self) -> Collection[HostReport]:
        """Return the hosts whose agent reports steps that an operator must do."""
        return [host for host in self._reports.values() if host.report.undone]

    def with_crls(self) -> Sequence[HostReport]:
        """Return the hosts that have reported installed CRLs, including offline hosts."""
        return [host for host in self._reports.values() if host.report.crls]

    def doubled(self) -> Collection[HostReport]:
        """Return the host names under which two machines report alternately, such as a clone and its original.

        A backup or a clock change can roll one machine back once, but not twice within a day.
        """
        return [host for host in self._reports.values() if host.setbacks and self.is_doubled(host)]

    def is_doubled(self, host: HostReport) -> bool:
        """Return whether two machines report under this host's name."""
        times = (*host.setbacks, milliseconds(self._clock.now()))
        return len(host.setbacks) > 1 and all(abs(later - earlier) < _DAY for earlier, later in pairwise(times))

    def hosts(self) -> Mapping[str, int]:
        """Return the number of hosts that are not offline, by owner."""
        return self._hosts - Counter(host.owner for host in self._gone())

    def _gone(self) -> Iterator[HostReport]:
        """Yield the hosts that have reported nothing at all for a week."""
        return (host for host in self.silent() if host.at < self._week_ago())

    def _week_ago(self) -> int:
        return milliseconds(self._clock.now() - SILENT)

    def certificates(self) -> KeysView[str]:
        """Return a view of the keys of all certificates that a host reports."""
        return self._installed.keys()

    def standing(self, certificate: Certificate) -> HostsState | None:
        """Return how many of a certificate's online hosts are not up to date, or None if no online host reports it."""
        deployments = [
            (host, installed) for host, installed in self.of(certificate.id) if not self.is_silent(host, (installed,))
        ]
        if not deployments:
            return None
        return HostsState(
            outdated=sum(
                self.is_outdated(installed, certificate) and not self._is_off(host, installed, certificate)
                for host, installed in deployments
            ),
            not_served=sum(self.is_not_served(installed, certificate) for _, installed in deployments),
        )

    def uses(self, certificate: Certificate) -> Mapping[HostUse, Sequence[str]]:
        """Return the names of a certificate's online hosts, by deployment state."""
        hosts_by_state = defaultdict[HostUse, list[str]](list)
        for host, installed in self.of(certificate.id):
            if not self.is_silent(host, (installed,)):
                hosts_by_state[self.use_of(host, installed, certificate)].append(host.report.host)
        return hosts_by_state

    def predecessor_end(self, certificate: Certificate) -> datetime | None:
        """Return the earliest expiry of the predecessors that hosts serve instead of a certificate, if reported."""
        expiries = (installed.served.end for _, installed in self._lagging(certificate) if installed.served is not None)
        return min(filter(None, expiries), default=None)

    def never_delivered(self, certificate: Certificate) -> Sequence[str]:
        """Return the destinations where the first delivery of a certificate has failed."""
        return [
            host.report.host
            for host, installed in self._lagging(certificate)
            if installed.never_delivered and self.use_of(host, installed, certificate) is HostUse.REFUSED
        ]

    def _lagging(self, certificate: Certificate) -> Iterator[tuple[HostReport, Installed]]:
        for host, installed in self.of(certificate.id):
            if not self.is_silent(host, (installed,)) and self.use_of(host, installed, certificate).old:
                yield host, installed

    def use_of(self, host: HostReport, installed: Installed, certificate: Certificate) -> HostUse:
        """Return a certificate's deployment state on a host. A host with an old one installed can't serve the new."""
        served = installed.served
        delivered = host.report.redelivers or not installed.check  # only agents run checks
        outdated = self.is_outdated(installed, certificate)
        if outdated and not self._is_off(host, installed, certificate):
            if served and served.why and delivered:
                return HostUse.REFUSED
            return HostUse.NOT_SERVED if served and not served.shown else HostUse.NOT_INSTALLED
        if self.is_not_served(installed, certificate):
            return HostUse.OLD_SERVED if served and served.shown else HostUse.NOT_SERVED
        if outdated or installed.unseen or (served and host.key in self._quiet):
            return HostUse.UNSEEN
        return HostUse.CURRENT if served else HostUse.INSTALLED

    def is_behind(self, certificate: Certificate) -> bool:
        """Return whether any host that reports a certificate is not confirmed to have and serve it."""
        return any(use.wrong or use is HostUse.UNSEEN for use in self.uses(certificate))

    def is_outdated(self, installed: Installed, certificate: Certificate) -> bool:
        """Return whether a host should have the current certificate, and has another one installed."""
        return installed.fingerprint != certificate.fingerprint and not self._fits(installed.serial, certificate)

    def _is_off(self, host: HostReport, installed: Installed, certificate: Certificate) -> bool:
        """Return whether a host has not reported since the renewal, and its old certificate is valid for weeks.

        The host is reported as offline before that certificate expires.
        """
        issued = certificate.issued_at
        now = milliseconds(self._clock.now())
        missed_renewal = host.reported(installed) < issued <= now - _AGAIN
        return missed_renewal and self._is_valid(installed.serial, certificate, issued + 14 * _DAY)

    def is_not_served(self, installed: Installed, certificate: Certificate) -> bool:
        """Return whether a host was checked, and does not serve what it should."""
        served = installed.served
        return served is not None and not served.ok and not self._fits(served.serial, certificate)

    def _fits(self, serial: str, certificate: Certificate) -> bool:
        """Return whether a host can have another certificate than the current one, because its ACME client renews it.

        Hosts share an account, or have an RSA certificate beside an ECDSA one. Agents install the current one.
        """
        now = milliseconds(self._clock.now())
        return bool(certificate.acme_account) and self._is_valid(serial, certificate, now)

    def _is_valid(self, serial: str, certificate: Certificate, at: int) -> bool:
        """Return whether a serial number belongs to another certificate of this record that is valid at that time."""
        if not (serial and certificate.others):
            return False
        serial = plain_serial(serial)
        issuers = {certificate.actual_issuer, certificate.issuer, certificate.next_issuer}
        return serial in others_in_use(certificate, at) and not self._revoked.has(serial, issuers)

    async def run(self) -> None:
        """Periodically mark hosts that have stopped reporting. Never returns."""
        while True:
            self.notice_silence()
            await trio.sleep(_GLANCE)

    def notice_silence(self) -> None:
        """Mark hosts that have stopped reporting as unverified or offline. Every node does this for itself."""
        for key, host in self._reports.items():
            if self._mark(key, host):
                self._tell(host)

    def _mark(self, key: str, known: HostReport) -> bool:
        """Mark a host as unverified or offline by the age of its report, and return whether that changed anything."""
        since = min(known.earlier.values(), default=known.at)
        now = self._clock.now()
        sets_to_join = [
            marked
            for marked, max_age in ((self._quiet, QUIET), (self._silent, SILENT))
            if since < milliseconds(now - max_age) and key not in marked
        ]
        for marked in sets_to_join:
            marked.add(key)
        return bool(sets_to_join)

    def keep(self, host: HostReport) -> None:
        """As the leader, publish a report to every node. Raises NotLeader, NoQuorum."""
        self._entries.put(host.key, host)

    def dismiss(self, key: str) -> None:
        """As the leader, forget a host, until it reports again. Raises NotLeader, NoQuorum."""
        self._entries.remove(key)

    def redeliver(self, host: HostReport) -> None:
        """As the leader, ask the agent to deliver to a destination again. Raises NotLeader, NoQuorum."""
        self.keep(replace(host, redeliver=milliseconds(self._clock.now())))

    def to_redeliver(self, owner: str, sees: Callable[[Installed], bool]) -> Mapping[str, int]:
        """Return the redelivery request times of the owner's destinations with certificates that a token can see."""
        now = milliseconds(self._clock.now())
        return {
            host.report.host: host.redeliver
            for host in map(self._reports.__getitem__, self._redeliver)
            if host.owner == owner
            and abs(now - host.redeliver) < _REPEATED
            and any(map(sees, host.report.certificates))
        }

    async def forget_unreadable(self) -> None:
        """As the leader, remove reports that a node of another version has written. Raises NotLeader, NoQuorum."""
        for key in tuple(self._entries.unreadable):
            self._entries.remove(key)

    def _make_room(self, key: str, known: HostReport | None, owner: str, size: int) -> None:
        """Evict the longest-offline hosts until a report fits the limits. Raises InvalidRequest if it can't."""
        added_bytes = size - (known.size if known else 0)
        while known is None and self._hosts[owner] >= _MOST_HOSTS:
            self._displace(key, f"owner '{owner}' has reached the limit of {_MOST_HOSTS} reporting hosts", owner)
        while self._bytes + added_bytes > _MOST_BYTES:
            self._displace(key, f"the reports of all hosts have reached the total limit of {_MOST_BYTES} bytes")

    def _displace(self, key: str, why: str, owner: str = "") -> None:
        candidates = (host for host in self._gone() if host.key != key and owner in {"", host.owner})
        oldest = min(candidates, key=attrgetter("at"), default=None)
        if oldest is None:
            raise InvalidRequest(f"{why}: on the Hosts page, remove hosts that no longer exist", "host")
        _log.warning(
            "the limit on the number of hosts or on the total size of their status reports was reached, so an "
            "offline host was removed from the list. On the Hosts page, remove hosts that no longer exist",
            host=oldest.report.host,
            owner=oldest.owner,
        )
        self.dismiss(oldest.key)

    def _changed(self, key: str, new: HostReport | None) -> None:
        old = self._reports.get(key)
        self._replace(key, new)
        self._tell(*filter(None, (old, new)))

    def _tell(self, *hosts: HostReport) -> None:
        for certificate_key in {
            installed.key(host.owner): None for host in hosts for installed in host.report.certificates
        }:
            for listener in self._listeners:
                listener(certificate_key)

    def _replace(self, key: str, new: HostReport | None) -> None:
        for marked in (self._silent, self._quiet, self._redeliver):
            marked.discard(key)
        old = self._reports.pop(key, None)
        if old is not None:
            self._hosts[old.owner] -= 1
            if not self._hosts[old.owner]:
                del self._hosts[old.owner]
            self._bytes -= old.size
            for installed in old.report.certificates:
                installed_by_host = self._installed.get(installed.key(old.owner), {})
                installed_by_host.pop(key, None)
                if not installed_by_host:
                    self._installed.pop(installed.key(old.owner), None)
        if new is None:
            return
        self._reports[key] = new
        self._mark(key, new)
        if new.redeliver:
            self._redeliver.add(key)
        self._hosts[new.owner] += 1
        self._bytes += new.size
        for installed in new.report.certificates:
            self._installed.setdefault(installed.key(new.owner), {})[key] = installed


def _check_size(new: HostReport) -> None:
    """Raise InvalidRequest if a report is too large."""
    max_name_bytes = KEY - len(f"{_PREFIX}/")
    if len(f"{new.owner}{new.report.host}".encode()) > max_name_bytes:
        message = f"the owner name and the host name together exceed {max_name_bytes} bytes: use a shorter host name"
        raise InvalidRequest(message, "host")
    size = len(encode_report(new))
    if size > _LONGEST:
        raise InvalidRequest(
            f"the agent's status report has {size} bytes; at most {_LONGEST} are allowed per host: configure fewer "
            "certificates in this host's agent",
            "certificates",
        )


def _with(new: HostReport, others: Sequence[Installed], known: HostReport) -> HostReport:
    """Return the new report plus the previously reported certificates that its sender can't see."""
    if not others:
        return new
    certificates = sorted((*new.report.certificates, *others), key=lambda installed: installed.key(new.owner))
    report = attrs.evolve(new.report, certificates=tuple(certificates))
    return replace(
        new, report=report, earlier={installed.key(new.owner): known.reported(installed) for installed in others}
    )


def _with_crls_of_other_agents(new: HostReport, known: HostReport, sender: str) -> HostReport:
    """Return the report with the CRLs that other agents of the same host have reported.

    Such a CRL is forgotten a week after its expiry, because its agent may no longer exist.
    """
    reported = {crl.issuer for crl in new.report.crls}
    forget_before = from_milliseconds(new.at) - SILENT
    others = [
        crl
        for crl in known.report.crls
        if crl.issuer not in reported
        and known.crl_senders.get(crl.issuer, sender) != sender
        and crl.expires_at > forget_before
    ]
    crls = sorted([*new.report.crls, *others][:MAX_CRLS], key=attrgetter("issuer", "next_update"))
    crl_senders = {crl.issuer: known.crl_senders[crl.issuer] for crl in others}
    return replace(new, report=attrs.evolve(new.report, crls=tuple(crls)), crl_senders=crl_senders)


def _is_set_back(known: Report, new: Report) -> bool:
    """Return whether a certificate's reported installation time is earlier than in the previous report."""
    previous_times = {
        (installed.key(""), installed.fingerprint): installed.installed_at
        for installed in known.certificates
        if installed.installed_at
    }
    times = (
        (previous_times.get((installed.key(""), installed.fingerprint)), installed.installed_at)
        for installed in new.certificates
    )
    return any(
        datetime.fromisoformat(new_time) < datetime.fromisoformat(previous_time)
        for previous_time, new_time in times
        if previous_time and new_time and previous_time != new_time
    )


def encode_report(host: HostReport) -> bytes:
    """Return a report as it is shared and stored."""
    record = {"at": host.at, "report": report_to_json(host.report)}
    optional_fields = {
        name: getattr(host, name) for name in ("earlier", "redeliver", "setbacks", "senders", "crl_senders")
    }
    return json.dumps(
        record | {name: value for name, value in optional_fields.items() if value}, separators=(",", ":")
    ).encode()


def decode_report(key: str, value: bytes | str) -> HostReport:
    """Parse a report. Raises ValueError."""
    owner, _, host = key.partition("/")
    record = msgspec.json.decode(value, type=dict[str, Any])
    host_report = msgspec.convert({**record, "owner": owner, "size": len(value)}, HostReport)
    return replace(host_report, report=attrs.evolve(host_report.report, host=host))


HOSTS = "hosts"  # reads the stored reports at the start of a term
_AT_ONCE = 8
_STORED_AGAIN = 86400 * 1000


@attrs.define(eq=False, kw_only=True)
class HostRecords:
    """Stores the hosts' last reports, so that they survive a restart of all nodes. Runs on the leader.

    If nothing else has changed, the time of the last report is written once a day. Call `begin_term` in each term.
    """

    base: Base
    reports: Reports
    forget: Callable[[str, str], None]  # receives the owner and the host name
    _stored: dict[str, HostReport] | None = attrs.field(default=None, init=False)  # by key in the map; None: not read
    _one_at_a_time: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    @property
    def _records(self) -> Records[str]:
        return self.base.records(keys.HOST, lambda record: str(record.get("last")), lambda last: {"last": last})

    def begin(self) -> None:
        """Drop the cache of stored reports, because other leaders may have changed storage."""
        self._stored = None

    async def run_once(self) -> dict[str, int]:
        """Store changed reports and delete removed ones.

        Raises StorageUnavailable, StorageDenied, NotLeader, NoQuorum.
        """
        async with self._one_at_a_time:
            if self._stored is None:
                self._stored = await self._read()
            hosts = tuple(self.reports.all().values())
            changed = list[HostReport]()
            async for host in Gently(hosts):
                stored = self._stored.get(host.key)
                if _differs(host, stored):
                    changed.append(host)
                elif stored is not None and stored.report is not host.report:
                    self._stored[host.key] = replace(host, at=stored.at)  # so that the next comparison is quick
            current = self.reports.all()
            removed = [host for key, host in self._stored.items() if key not in current]
            await together(self._write, changed, at_once=_AT_ONCE)
            await together(self._remove, removed, at_once=_AT_ONCE)
        return {"hosts": len(hosts), "changed": len(changed) + len(removed)}

    async def dismiss(self, hosts: Collection[HostReport]) -> None:
        """Remove hosts until they report again. Raises the errors of `sync_to_storage`."""
        async with self._one_at_a_time:
            await together(self._remove, hosts, at_once=_AT_ONCE)
            for host in hosts:
                self.reports.dismiss(host.key)
                self.forget(host.owner, host.report.host)

    async def _read(self) -> dict[str, HostReport]:
        """Read all reports, and share those that only storage has."""
        reports = dict[str, HostReport]()
        for path, encoded in (await self._records.all()).items():
            try:
                host = decode_report(path.removeprefix(f"{keys.HOST.at(self.base.prefix)}/"), encoded)
                reports[host.key] = host
            except ValueError as error:
                _log.warning(
                    "ignoring a stored host report that can't be decoded; the agent's next report replaces it. No "
                    "action is needed",
                    key=path,
                    error=str(error),
                )
        for key, host in reports.items():
            if key not in self.reports.all():
                self.reports.keep(host)
        return reports

    async def _write(self, host: HostReport) -> None:
        try:
            await self._records.put(encode_report(host).decode(), host.owner, host.report.host)
        except (InvalidRequest, RecordTooLarge) as error:
            _log.warning(
                "host report can't be saved to storage, so it is kept in memory only. Fix the cause shown in the "
                "error field",
                owner=host.owner,
                host=host.report.host,
                error=str(error),
            )
        self._known()[host.key] = host

    async def _remove(self, host: HostReport) -> None:
        with suppress(InvalidRequest):  # such a host is not in storage
            await self._records.forget(host.owner, host.report.host)
        self._known().pop(host.key, None)

    def _known(self) -> dict[str, HostReport]:
        return {} if self._stored is None else self._stored


def _differs(host: HostReport, stored: HostReport | None) -> bool:
    if stored is None or abs(host.at - stored.at) >= _STORED_AGAIN or host.senders != stored.senders:
        return True
    return host.report is not stored.report and host.report.facts != stored.report.facts
