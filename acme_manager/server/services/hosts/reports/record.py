"""The stored record of a host's latest report: its fields, its encoding, and how reports of several agents combine."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from operator import attrgetter
from typing import Any
from zlib import crc32

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.storage import keys
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.identity import build_version_key
from acme_manager.domain.hosts.host_report import (
    AgentHostReport,
    InstalledCertificate,
    host_report_to_json,
)
from acme_manager.domain.limits.sizes import MAX_MAP_KEY_BYTES
from acme_manager.domain.relations import Relation
from acme_manager.domain.times import MILLISECONDS_PER_DAY
from acme_manager.server.services.collections.declaration import Codec, Declaration, Retention, ShareValues, Writes
from acme_manager.server.services.collections.layouts import RecordPerKey

REPORT_PREFIX = "report/"  # followed by owner and host
OFFLINE_AFTER = timedelta(days=7)  # without a report
UNVERIFIED_AFTER = timedelta(days=1)  # without a report; agents report once an hour
# A restart can move a report's time back by this much, which must not make the host unverified.
_STORE_INTERVAL_MILLISECONDS = UNVERIFIED_AFTER / 2 // timedelta(milliseconds=1)
MAX_REPORT_BYTES = 512 * 1024  # enough for the maximum number of certificates


class Machine(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The machine behind a host's reports; see machines.py.

    The times, in Unix milliseconds, order the machines of one token. `last_seen` advances only to change that order.
    """

    id: str
    token_id: str
    first_seen: int
    last_seen: int
    replaced: tuple[tuple[str, str], ...] = ()  # the identifier and token ID of earlier machines under this name
    is_id_shared: bool = False  # clones already had the identifier when this name appeared
    is_id_back: bool = False  # the machine has reported again after another identifier had taken over its row
    is_name_back: bool = False  # the machine has reported again after a newer name

    def precedes(self, other: Machine) -> bool:
        """Return True if this machine has not reported since the other machine appeared."""
        return self.last_seen < other.first_seen

    def overlaps(self, other: Machine) -> bool:
        """Return True if both machines are known to have existed at the same time."""
        return not (self.precedes(other) or other.precedes(self))


class HostReport(msgspec.Struct, frozen=True, kw_only=True):
    """A host's latest report. `at` is its arrival time, in Unix milliseconds.

    `redeliver` is the time of the last redelivery request, or 0. `setbacks` are the last two times at which a reported
    installation time went backwards. `senders` are the IDs of the tokens that sent reports for this host name, which
    several machines can share; it is empty if they are unknown.
    """

    owner: str
    report: AgentHostReport
    at: int
    size: int  # bytes in the shared map
    earlier: Mapping[str, int] = {}  # report times, by key, of certificates that the latest sender can't see
    redeliver: int = 0
    setbacks: tuple[int, ...] = ()  # only for agents that send no machine identifier
    senders: tuple[str, ...] = ()
    sender_times: Mapping[str, int] = {}  # the last report of each current sender; empty for a single sender
    former_senders: Mapping[str, int] = {}  # when the host has stopped using each of the other senders
    crl_senders: Mapping[str, str] = {}  # the ID of the token that last reported each issuer's CRLs
    machine: Machine | None = None  # only for a token for a single host, and an agent that sends an identifier
    keeps_stream: bool = False  # the agent runs as a service, and has had an event stream
    disconnected_at: int = 0  # when the leader concluded that this service is gone; 0 while the agent is there
    was_refused: bool = False  # since this report, while the agent was probably running
    sent_superseded_secret: bool = False  # since this report, as after the loss of the agent's folder
    adding_since: Mapping[str, int] = {}  # by name: the first report in which automatic sync was adding the name

    @property
    def key(self) -> str:
        """The key of the report: `<owner>/<host>`."""
        return f"{self.owner}/{self.report.host}"

    @property
    def current_senders(self) -> Sequence[str]:
        """The IDs of the tokens that the host still uses."""
        return [token_id for token_id in self.senders if token_id not in self.former_senders]

    def get_version_key(self, installed: InstalledCertificate) -> str:
        """Return the version key of an installed certificate, whose serial number is optional."""
        return build_version_key(self.owner, installed.serial_number or installed.fingerprint)

    def last_reported_at(self, installed: InstalledCertificate) -> int:
        """Return when one of its certificates was reported last."""
        if not self.earlier:
            return self.at
        return self.earlier.get(installed.build_certificate_key(self.owner), self.at)

    def list_certificates_from(self, token_id: str) -> Sequence[InstalledCertificate]:
        """Return the certificates that are known to have been reported last with a token."""
        if list(self.current_senders) == [token_id]:
            return self.report.certificates
        reported_at = self.sender_times.get(token_id)
        if [sender for sender, at in self.sender_times.items() if at == reported_at] != [token_id]:
            return ()
        return [installed for installed in self.report.certificates if self.last_reported_at(installed) == reported_at]

    def get_oldest_report_time(self, certificates: Iterable[InstalledCertificate]) -> int:
        """Return the earliest of the times at which these certificates were reported last."""
        if not self.earlier:
            return self.at
        return min(map(self.last_reported_at, certificates), default=self.at)

    @property
    def oldest_report_time(self) -> int:
        """When the agent that has been silent for longest has reported, if the host has several agents."""
        return min(self.earlier.values()) if self.earlier else self.at

    def iter_transition_times(self) -> Iterator[float]:
        """Yield the Unix times at which the host can become unverified, offline or overdue, or no longer duplicated."""
        for reported_at in {self.at, *self.earlier.values()}:
            for max_age in (UNVERIFIED_AFTER, OFFLINE_AFTER):
                yield (reported_at + 1) / 1000 + max_age.total_seconds()
        for installed in self.report.certificates:
            if installed.pending_deadline is not None:
                yield installed.pending_deadline.timestamp()
        for setback in self.setbacks[-1:]:
            yield (setback - MILLISECONDS_PER_DAY + 1) / 1000
            yield (setback + MILLISECONDS_PER_DAY) / 1000


def check_report_size(host: HostReport) -> None:
    """Raise InvalidRequest if a report is too large."""
    max_name_bytes = MAX_MAP_KEY_BYTES - len(f"{REPORT_PREFIX}/")
    if len(f"{host.owner}{host.report.host}".encode()) > max_name_bytes:
        message = f"the owner name and the host name together exceed {max_name_bytes} bytes: use a shorter host name"
        raise InvalidRequest(message, "host")
    size = len(encode_host_report(host))
    if size > MAX_REPORT_BYTES:
        raise InvalidRequest(
            f"the agent's status report has {size} bytes; at most {MAX_REPORT_BYTES} are allowed per host: configure "
            "fewer certificates in this host's agent",
            "certificates",
        )


def rename_installed_certificate(report: AgentHostReport, old_key: str, renamed: Certificate) -> AgentHostReport:
    """Return the report that an agent sends once it has followed a rename. Only `install` entries follow."""
    keys = [installed.build_certificate_key(renamed.owner) for installed in report.certificates]
    if renamed.key in keys:
        return report
    certificates = tuple(
        attrs.evolve(installed, name=renamed.name, issuer=renamed.issuer, domain=renamed.domain)
        if key == old_key and installed.only_installs
        else installed
        for key, installed in zip(keys, report.certificates, strict=True)
    )
    if certificates == report.certificates or not report.sites:
        return attrs.evolve(report, certificates=certificates)
    old_id = old_key.removeprefix(f"{renamed.owner}/")
    new_id = renamed.key.removeprefix(f"{renamed.owner}/")
    sites = tuple(
        attrs.evolve(site, certificate=new_id) if site.certificate == old_id else site for site in report.sites
    )
    return attrs.evolve(report, certificates=certificates, sites=sites)


def encode_host_report(host: HostReport) -> bytes:
    """Return a report as it is shared and stored. A report that is too large for its facts keeps its sentences."""
    encoded = _encode(host, host.report)
    return encoded if len(encoded) <= MAX_REPORT_BYTES else _encode(host, host.report.without_facts())


def _encode(host: HostReport, report: AgentHostReport) -> bytes:
    record = {"at": host.at, "report": host_report_to_json(report)}
    optional_fields = {
        name: getattr(host, name)
        for name in (
            "earlier",
            "redeliver",
            "setbacks",
            "senders",
            "sender_times",
            "former_senders",
            "crl_senders",
            "keeps_stream",
            "disconnected_at",
            "was_refused",
            "sent_superseded_secret",
            "adding_since",
        )
    }
    optional_fields["machine"] = msgspec.to_builtins(host.machine)
    return json.dumps(
        record | {name: value for name, value in optional_fields.items() if value}, separators=(",", ":")
    ).encode()


def decode_host_report(key: str, value: bytes | str) -> HostReport:
    """Parse a report. Raises ValueError."""
    owner, _, host = key.partition("/")
    record = msgspec.json.decode(value, type=dict[str, Any])
    host_report = msgspec.convert({**record, "owner": owner, "size": len(value)}, HostReport)
    return replace(host_report, report=attrs.evolve(host_report.report, host=host))


def _select_significant_part(host: HostReport) -> object:
    """Return what is worth a write. That includes the report's interval, whose start differs for each host."""
    interval = (host.at + crc32(host.key.encode())) // _STORE_INTERVAL_MILLISECONDS
    return (
        interval,
        host.senders,
        host.former_senders,
        host.machine,
        host.keeps_stream,
        host.disconnected_at,
        host.was_refused,
        host.sent_superseded_secret,
        host.report.comparison_key,
    )


HOST_REPORTS = Declaration[HostReport](
    kind=keys.HOST,
    title="Host reports",
    entry_type=Codec(decode_host_report, encode_host_report),
    layout=RecordPerKey("last"),
    sharing=ShareValues(REPORT_PREFIX),
    retention=Retention("Until the host is removed; at the limit of hosts, those that are offline longest are removed"),
    references={
        Relation.HOST_HAS_CERTIFICATE: lambda _key, host: [
            name
            for installed in host.report.certificates
            for name in (installed.build_certificate_key(host.owner), host.get_version_key(installed))
        ],
        Relation.HOST_INSTALLS_CRLS_OF_ISSUER: lambda _key, host: [crl.issuer for crl in host.report.crls],
        Relation.HOST_REPORTS_WITH_TOKEN: lambda _key, host: host.senders,
    },
    writes=Writes.PERIODIC,
    merge=lambda stored, shared: max(shared, stored, key=attrgetter("at")),
    significant_part=_select_significant_part,
    is_optional=True,
)
