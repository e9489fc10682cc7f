"""Reports of hosts about installed and served certificates, in the shared map so that every node has them.

Reports are not verified: only what people are told, and what clean-up keeps, depends on them. A host's last report is
kept until somebody dismisses it (`HostRecords` has it in storage), and tells people nothing while the host is silent.

A report replaces only what its sender may see: several agents on one host can have tokens for different names.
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
_MOST_HOSTS = 10_000  # per owner
_MOST_BYTES = 32 * 1024 * 1024  # of all reports: every node holds them in memory
_LONGEST = 512 * 1024  # bytes per report: room for the most certificates that it may list
_AGAIN = 3600 * 1000  # milliseconds; an unchanged report is stored only if the last one is older
SILENT = timedelta(days=7)  # after its last report, a host is silent
QUIET = timedelta(days=1)  # after that, nobody knows any more what its services show: agents report once an hour
_DAY = 24 * 3600 * 1000  # milliseconds
_REPEATED = 600 * 1000  # milliseconds in which agents hear that somebody wants another delivery
_GLANCE = 3600.0  # seconds between two looks whether a host has become silent
_MOST_SENDERS = 100  # per name


class HostReport(msgspec.Struct, frozen=True, kw_only=True):
    """What a host has reported. `at` is when the latest report arrived, in Unix milliseconds.

    `redeliver` is when somebody last wanted its certificates to be delivered again; 0: never. `setbacks` are the last
    two times at which a certificate was said to have been installed earlier than before. `senders` are the IDs of the
    tokens that came with reports of this name, which several machines can have; empty: an earlier release took them.
    """

    owner: str
    report: Report
    at: int
    size: int  # bytes in the shared map
    earlier: Mapping[str, int] = {}  # when certificates were reported that the latest sender can't see, by their keys
    redeliver: int = 0
    setbacks: tuple[int, ...] = ()
    senders: tuple[str, ...] = ()
    crl_senders: Mapping[str, str] = {}  # the ID of the token that last reported each issuer's CRLs

    @property
    def key(self) -> str:
        """Its key among the reports."""
        return f"{self.owner}/{self.report.host}"

    def reported(self, one: Installed) -> int:
        """Return when one of its certificates was reported last."""
        return self.earlier.get(one.key(self.owner), self.at)


class HostsState(msgspec.Struct, frozen=True):
    """The state of a certificate's hosts."""

    outdated: int  # have an old certificate installed
    not_served: int  # were checked, and do not serve what they should


class Reports:
    """The hosts' reports, written by the leader and read by all nodes."""

    def __init__(self, shared: SharedMap, clock: Clock) -> None:
        self._clock, self._revoked = clock, RevokedSerials(shared, clock)
        self._entries = Entries(shared, _PREFIX, decode_report, encode_report)
        self._reports: dict[str, HostReport] = {}
        self._installed: dict[str, dict[str, Installed]] = {}  # by the certificate's key, then as above
        self._hosts: Counter[str] = Counter()
        self._silent, self._quiet = set[str](), set[str]()
        self._redeliver: set[str] = set()  # where somebody wanted that
        self._bytes = 0
        self._listeners: list[Callable[[str], None]] = []

    @contextmanager
    def watched_by(self, listener: Callable[[str], None]) -> Iterator[None]:
        """While the block runs, call `listener` with the key of each certificate that a host reports news about.

        It must neither block nor raise.
        """
        with included(listener, self._listeners):
            yield

    def following(self) -> AbstractContextManager[None]:
        """Follow the shared map while the block runs."""
        return self._entries.watched_by(self._changed)

    def take(
        self, owner: str, report: Report, *, sees: Callable[[Installed], bool] | None = None, sender: str = ""
    ) -> None:
        """As the leader, store a report unless it says nothing new. Raises InvalidRequest, NotLeader, NoQuorum.

        `sees` tells which certificates the `sender` may report about. What is known about others stays as it is.
        """
        check_report(report)
        if sees is not None:
            report = attrs.evolve(report, certificates=tuple(filter(sees, report.certificates)))
        sent = new = HostReport(owner=owner, report=report, at=milliseconds(self._clock.now()), size=0)
        senders = (sender,) if sender else ()
        if (known := self._reports.get(sent.key)) is not None:
            seen = [sees is None or sees(one) for one in known.report.certificates]
            if seen and not (report.certificates or any(seen) or report.crls or sender in known.crl_senders.values()):
                return  # the host is another agent's
            new = _with(sent, list(compress(known.report.certificates, map(not_, seen))), known)
            if sees is not None:
                new = _with_crls_of_other_agents(new, known, sender)
            last = min(map(known.reported, compress(known.report.certificates, seen)), default=known.at)
            senders = tuple(dict.fromkeys((*known.senders, *senders)))[-_MOST_SENDERS:]
            if (known.report.facts, known.senders) == (new.report.facts, senders) and abs(new.at - last) < _AGAIN:
                return
            new = replace(new, redeliver=known.redeliver, setbacks=known.setbacks)
            if _is_set_back(known.report, report):
                new = replace(new, setbacks=(*known.setbacks[-1:], new.at))
        _check_size(sent)
        crl_senders = {**new.crl_senders, **{crl.issuer: sender for crl in report.crls}}
        new = replace(new, senders=senders, crl_senders=crl_senders)
        self._make_room(new.key, known, owner, len(encode_report(new)))
        self.keep(new)

    def of(self, id: CertificateId) -> Sequence[tuple[HostReport, Installed]]:
        """Return the hosts that report a certificate with this id, sorted by name."""
        found = self._installed.get(id.key, {})
        return [(self._reports[key], found[key]) for key in sorted(found)]

    def in_use(self, id: CertificateId) -> frozenset[str]:
        """Return serial numbers and fingerprints of what hosts have or show, also silent ones: their services go on."""
        found = [one for has in self._installed.get(id.key, {}).values() for one in (has, has.served) if one]
        return frozenset(text for one in found for text in (plain_serial(one.serial), one.fingerprint) if text)

    def all(self) -> Mapping[str, HostReport]:
        """Return the last report of every host, also of silent ones, by its key."""
        return self._reports

    def of_host(self, owner: str, host: str) -> Sequence[HostReport]:
        """Return the last report of a host, if there is one."""
        found = self._reports.get(f"{owner}/{host}")
        return [found] if found else []

    def silent(self) -> Collection[HostReport]:
        """Return the hosts that have not reported for a week, or not all that they had reported before."""
        return [self._reports[key] for key in self._silent]

    def is_silent(self, host: HostReport, about: Iterable[Installed] = ()) -> bool:
        """Return whether it is one of these, as far as one sees who knows only `about` some of its certificates."""
        if host.key not in self._silent:
            return False
        return min(map(host.reported, about), default=host.at) < self._week_ago()

    def undone(self) -> Collection[HostReport]:
        """Return the hosts whose agent leaves something to people."""
        return [host for host in self._reports.values() if host.report.undone]

    def with_crls(self) -> Sequence[HostReport]:
        """Return the hosts that have reported installed CRLs, also silent hosts."""
        return [host for host in self._reports.values() if host.report.crls]

    def doubled(self) -> Collection[HostReport]:
        """Return the hosts of which two machines report in turns, such as a clone and its original.

        One machine can be set back once, by a backup or its clock, but not again within a day.
        """
        return [host for host in self._reports.values() if host.setbacks and self.is_doubled(host)]

    def is_doubled(self, host: HostReport) -> bool:
        """Return whether it is one of these."""
        times = (*host.setbacks, milliseconds(self._clock.now()))
        return len(host.setbacks) > 1 and all(abs(later - one) < _DAY for one, later in pairwise(times))

    def hosts(self) -> Mapping[str, int]:
        """Return the number of hosts that are not silent, by owner."""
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
        """Return the state of a certificate's hosts; None if no host reports it. Silent ones don't count."""
        found = [(host, one) for host, one in self.of(certificate.id) if not self.is_silent(host, (one,))]
        if not found:
            return None
        return HostsState(
            outdated=sum(
                self.is_outdated(one, certificate) and not self._is_off(host, one, certificate) for host, one in found
            ),
            not_served=sum(self.is_not_served(one, certificate) for _, one in found),
        )

    def uses(self, certificate: Certificate) -> Mapping[HostUse, Sequence[str]]:
        """Return the names of a certificate's hosts, by how they use it. Silent ones don't count."""
        found = defaultdict[HostUse, list[str]](list)
        for host, installed in self.of(certificate.id):
            if not self.is_silent(host, (installed,)):
                found[self.use_of(host, installed, certificate)].append(host.report.host)
        return found

    def predecessor_end(self, certificate: Certificate) -> datetime | None:
        """Return the earliest expiry of the predecessors that hosts serve instead of a certificate, if reported."""
        ends = (installed.served.end for _, installed in self._lagging(certificate) if installed.served is not None)
        return min(filter(None, ends), default=None)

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
        """Return how a host uses a certificate: one with an old one installed can't show the current one."""
        served, delivered = installed.served, host.report.redelivers or not installed.check  # which only agents look at
        old = self.is_outdated(installed, certificate)
        if old and not self._is_off(host, installed, certificate):
            if served and served.why and delivered:
                return HostUse.REFUSED
            return HostUse.NOT_SERVED if served and not served.shown else HostUse.NOT_INSTALLED
        if self.is_not_served(installed, certificate):
            return HostUse.OLD_SERVED if served and served.shown else HostUse.NOT_SERVED
        if old or installed.unseen or (served and host.key in self._quiet):
            return HostUse.UNSEEN
        return HostUse.CURRENT if served else HostUse.INSTALLED

    def is_behind(self, certificate: Certificate) -> bool:
        """Return whether a host that reports a certificate was not seen to have or serve it as it should."""
        return any(use.wrong or use is HostUse.UNSEEN for use in self.uses(certificate))

    def is_outdated(self, installed: Installed, certificate: Certificate) -> bool:
        """Return whether a host should have the current certificate, and has another one installed."""
        return installed.fingerprint != certificate.fingerprint and not self._fits(installed.serial, certificate)

    def _is_off(self, host: HostReport, installed: Installed, certificate: Certificate) -> bool:
        """Return whether a host has said nothing since a certificate was renewed, and has one that is valid for weeks.

        Until that ends, people hear that the host is silent.
        """
        issued, now = certificate.issued_at, milliseconds(self._clock.now())
        late = host.reported(installed) < issued <= now - _AGAIN
        return late and self._is_valid(installed.serial, certificate, issued + 14 * _DAY)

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
        """Return whether a serial number is that of an other certificate of a record, which is valid at that time."""
        if not (serial and certificate.others):
            return False
        serial, issuers = plain_serial(serial), {certificate.actual_issuer, certificate.issuer, certificate.next_issuer}
        return serial in others_in_use(certificate, at) and not self._revoked.has(serial, issuers)

    async def run(self) -> None:
        """Notice silence. Never returns."""
        while True:
            self.notice_silence()
            await trio.sleep(_GLANCE)

    def notice_silence(self) -> None:
        """Let hosts that have become quiet, or silent, count as that. Every node does this for itself."""
        for key, known in self._reports.items():
            if self._mark(key, known):
                self._tell(known)

    def _mark(self, key: str, known: HostReport) -> bool:
        """Note for how long a host has said nothing; return whether that is news."""
        since, now = min(known.earlier.values(), default=known.at), self._clock.now()
        news = [
            marked
            for marked, pause in ((self._quiet, QUIET), (self._silent, SILENT))
            if since < milliseconds(now - pause) and key not in marked
        ]
        for marked in news:
            marked.add(key)
        return bool(news)

    def keep(self, host: HostReport) -> None:
        """As the leader, tell every node about a report. Raises NotLeader, NoQuorum."""
        self._entries.put(host.key, host)

    def dismiss(self, key: str) -> None:
        """As the leader, forget a host, until it reports again. Raises NotLeader, NoQuorum."""
        self._entries.remove(key)

    def redeliver(self, host: HostReport) -> None:
        """As the leader, have its agent deliver to a destination again. Raises NotLeader, NoQuorum."""
        self.keep(replace(host, redeliver=milliseconds(self._clock.now())))

    def to_redeliver(self, owner: str, sees: Callable[[Installed], bool]) -> Mapping[str, int]:
        """Return the owner's destinations that shall get again what a token `sees`, with the time of that wish."""
        now = milliseconds(self._clock.now())
        return {
            one.report.host: one.redeliver
            for one in map(self._reports.__getitem__, self._redeliver)
            if one.owner == owner and abs(now - one.redeliver) < _REPEATED and any(map(sees, one.report.certificates))
        }

    async def forget_unreadable(self) -> None:
        """As the leader, remove what a node of another version has written. Raises NotLeader, NoQuorum."""
        for key in tuple(self._entries.unreadable):
            self._entries.remove(key)

    def _make_room(self, key: str, known: HostReport | None, owner: str, size: int) -> None:
        """Raise InvalidRequest if there is no room for a report, even without the hosts that are silent for longest."""
        more = size - (known.size if known else 0)
        while known is None and self._hosts[owner] >= _MOST_HOSTS:
            self._displace(key, f"owner '{owner}' has reached the limit of {_MOST_HOSTS} reporting hosts", owner)
        while self._bytes + more > _MOST_BYTES:
            self._displace(key, f"the reports of all hosts have reached the total limit of {_MOST_BYTES} bytes")

    def _displace(self, key: str, why: str, owner: str = "") -> None:
        silent = (one for one in self._gone() if one.key != key and owner in {"", one.owner})
        found = min(silent, key=attrgetter("at"), default=None)
        if found is None:
            raise InvalidRequest(f"{why}: on the Hosts page, remove hosts that no longer exist", "host")
        _log.warning(
            "the limit on the number of hosts or on the total size of their status reports was reached, so an "
            "offline host was removed from the list. On the Hosts page, remove hosts that no longer exist",
            host=found.report.host,
            owner=found.owner,
        )
        self.dismiss(found.key)

    def _changed(self, key: str, new: HostReport | None) -> None:
        old = self._reports.get(key)
        self._replace(key, new)
        self._tell(*filter(None, (old, new)))

    def _tell(self, *hosts: HostReport) -> None:
        for touched in {one.key(host.owner): None for host in hosts for one in host.report.certificates}:
            for listener in self._listeners:
                listener(touched)

    def _replace(self, key: str, new: HostReport | None) -> None:
        for marked in (self._silent, self._quiet, self._redeliver):
            marked.discard(key)
        if (old := self._reports.pop(key, None)) is not None:
            self._hosts[old.owner] -= 1
            if not self._hosts[old.owner]:
                del self._hosts[old.owner]
            self._bytes -= old.size
            for one in old.report.certificates:
                of_certificate = self._installed.get(one.key(old.owner), {})
                of_certificate.pop(key, None)
                if not of_certificate:
                    self._installed.pop(one.key(old.owner), None)
        if new is None:
            return
        self._reports[key] = new
        self._mark(key, new)
        self._redeliver |= {key} if new.redeliver else set()
        self._hosts[new.owner] += 1
        self._bytes += new.size
        for one in new.report.certificates:
            self._installed.setdefault(one.key(new.owner), {})[key] = one


def _check_size(new: HostReport) -> None:
    """Raise InvalidRequest if a report is too large."""
    if len(f"{new.owner}{new.report.host}".encode()) > (most := KEY - len(f"{_PREFIX}/")):
        told = f"the owner name and the host name together exceed {most} bytes: use a shorter host name"
        raise InvalidRequest(told, "host")
    if (size := len(encode_report(new))) > _LONGEST:
        raise InvalidRequest(
            f"the agent's status report has {size} bytes; at most {_LONGEST} are allowed per host: configure fewer "
            "certificates in this host's agent",
            "certificates",
        )


def _with(new: HostReport, others: Sequence[Installed], known: HostReport) -> HostReport:
    """Return a report with what is known about certificates that its sender can't see."""
    if not others:
        return new
    certificates = sorted((*new.report.certificates, *others), key=lambda one: one.key(new.owner))
    report = attrs.evolve(new.report, certificates=tuple(certificates))
    return replace(new, report=report, earlier={one.key(new.owner): known.reported(one) for one in others})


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
    """Return whether a certificate is said to have been installed earlier than it was known to be."""
    before = {(one.key(""), one.fingerprint): one.installed_at for one in known.certificates if one.installed_at}
    times = ((before.get((one.key(""), one.fingerprint)), one.installed_at) for one in new.certificates)
    return any(
        datetime.fromisoformat(now) < datetime.fromisoformat(then)
        for then, now in times
        if then and now and then != now
    )


def encode_report(host: HostReport) -> bytes:
    """Return a report as it is shared and stored."""
    record = {"at": host.at, "report": report_to_json(host.report)}
    others = {name: getattr(host, name) for name in ("earlier", "redeliver", "setbacks", "senders", "crl_senders")}
    return json.dumps(record | {name: value for name, value in others.items() if value}, separators=(",", ":")).encode()


def decode_report(key: str, value: bytes | str) -> HostReport:
    """Parse a report. Raises ValueError."""
    owner, _, host = key.partition("/")
    record = msgspec.json.decode(value, type=dict[str, Any])
    found = msgspec.convert({**record, "owner": owner, "size": len(value)}, HostReport)
    return replace(found, report=attrs.evolve(found.report, host=host))


HOSTS = "hosts"  # the worker that reads them at the start of a term
_AT_ONCE = 8
_STORED_AGAIN = 86400 * 1000  # milliseconds


@attrs.define(eq=False, kw_only=True)
class HostRecords:
    """The hosts' last reports in storage, written by the leader: they come back after a restart of all nodes.

    If nothing else has changed, the time of the last report is written once a day. `begin` with each term.
    """

    base: Base
    reports: Reports
    forget: Callable[[str, str], None]  # what else is known of a host, by its owner and name
    _stored: dict[str, HostReport] | None = attrs.field(default=None, init=False)  # by key in the map; None: not read
    _one_at_a_time: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    @property
    def _records(self) -> Records[str]:
        return self.base.records(keys.HOST, lambda record: str(record.get("last")), lambda last: {"last": last})

    def begin(self) -> None:
        """Forget what is in storage: other leaders may have changed it."""
        self._stored = None

    async def run_once(self) -> dict[str, int]:
        """Write what is new. Raises StorageUnavailable, StorageDenied, NotLeader, NoQuorum."""
        async with self._one_at_a_time:
            if self._stored is None:
                self._stored = await self._read()
            hosts, changed = tuple(self.reports.all().values()), list[HostReport]()
            async for one in Gently(hosts):
                if _differs(one, stored := self._stored.get(one.key)):
                    changed.append(one)
                elif stored is not None and stored.report is not one.report:
                    self._stored[one.key] = replace(one, at=stored.at)  # so that the next comparison is quick
            there = self.reports.all()
            gone = [one for key, one in self._stored.items() if key not in there]
            await together(self._write, changed, at_once=_AT_ONCE)
            await together(self._remove, gone, at_once=_AT_ONCE)
        return {"hosts": len(hosts), "changed": len(changed) + len(gone)}

    async def dismiss(self, hosts: Collection[HostReport]) -> None:
        """Forget hosts until they report again. Raises as `run_once` does."""
        async with self._one_at_a_time:
            await together(self._remove, hosts, at_once=_AT_ONCE)
            for host in hosts:
                self.reports.dismiss(host.key)
                self.forget(host.owner, host.report.host)

    async def _read(self) -> dict[str, HostReport]:
        """Read all reports, and share those that only storage has."""
        found = dict[str, HostReport]()
        for path, last in (await self._records.all()).items():
            try:
                host = decode_report(path.removeprefix(f"{keys.HOST.at(self.base.prefix)}/"), last)
                found[host.key] = host
            except ValueError as error:
                _log.warning(
                    "ignoring a stored host report that can't be decoded; the agent's next report replaces it. No "
                    "action is needed",
                    key=path,
                    error=str(error),
                )
        for key, host in found.items():
            if key not in self.reports.all():
                self.reports.keep(host)
        return found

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
