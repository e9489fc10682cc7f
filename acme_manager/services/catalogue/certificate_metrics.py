"""Metrics of each certificate and each token, in Prometheus's text format: the same on every node but for one.

`certificate_total` counts only on the leader. Everything is read on each scrape from the tables that follow the shared
map; nothing is counted here. What depends only on a certificate's record is cached between scrapes.

The client library would format every sample again, which is several times slower, and add `_total` to the name of every
counter (https://prometheus.io/docs/instrumenting/exposition_formats/).
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from itertools import chain, islice
from typing import Literal

import msgspec
import trio

from acme_manager.domain.certificate import Certificate
from acme_manager.domain.condition import ConditionFacts
from acme_manager.domain.forecast import Forecast, Kept
from acme_manager.domain.labels import split_labels
from acme_manager.domain.renewal_plan import NOTHING_KNOWN, Policy, RenewalPlan, RenewalState, life_of, plan
from acme_manager.domain.times import parse_time
from acme_manager.domain.token import NEVER
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import Cluster
from acme_manager.services.activity.counters import CREATED, EVENTS, RENEWED, REVOKED, Count, Counters, Labels
from acme_manager.services.activity.host_reports import HostsState, Reports
from acme_manager.services.catalogue.host_crls import crls_of
from acme_manager.services.renewal.plans import Plans
from acme_manager.services.state.state import State
from acme_manager.util.concurrency import Gently

Series = Iterable[tuple[str, float | str]]  # (text of the labels, value)
Counts = Mapping[tuple[str, ...], Mapping[str, int] | Count]  # of events, by labels
Forecaster = Callable[[Iterable[Kept]], Awaitable[Forecast]]

_BATCH = 500  # samples rendered before other tasks may run: about a millisecond
_MAKING = 20  # samples that could be rendered in the time it takes to make a row
_DAY = 86400.0


_NAME = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]*")
_RESERVED = frozenset({"job", "instance", "le", "quantile"})  # have a special meaning in Prometheus
_ESCAPES = str.maketrans(
    {"\\": r"\\", '"': r"\"", "\n": r"\n"} | {chr(n): "\ufffd" for n in (*range(10), *range(11, 32))}
)
_LONGEST = 256  # characters per value
_MOST = 32  # labels per certificate that callers can choose


class Family(msgspec.Struct, frozen=True):
    """All samples with one name. `unknown` is for counters whose name lacks `_total`, which OpenMetrics forbids."""

    name: str
    type: Literal["gauge", "counter", "unknown"]
    help: str

    def header(self, *, openmetrics: bool) -> str:
        """Return the two lines before the samples; there, OpenMetrics has the names of counters without `_total`."""
        type = "untyped" if self.type == "unknown" and not openmetrics else self.type
        name = self.name.removesuffix("_total") if self.type == "counter" and openmetrics else self.name
        return f"# HELP {name} {self.help}\n# TYPE {name} {type}\n"


def label_text(labels: Mapping[str, str]) -> str:
    """Return the text between the braces of a sample: names unchanged, values escaped and truncated."""
    return ",".join(f'{name}="{value[:_LONGEST].translate(_ESCAPES)}"' for name, value in labels.items())


def with_user_labels(own: Mapping[str, str], text: str) -> dict[str, str]:
    """Return `own`, plus the labels from a certificate's `labels` text.

    Names that are in `own` or reserved by Prometheus get the prefix `label_`, so that they neither hide nor break
    anything. Invalid names, which records of other programs may have, are left out.
    """
    usable = {name: value for name, value in split_labels(text).items() if _NAME.fullmatch(name)}
    free = {name: value for name, value in usable.items() if not _is_taken(name, own)}
    moved = {f"label_{name}": value for name, value in usable.items() if _is_taken(name, own)}
    return {**own, **dict(list((moved | free).items())[:_MOST])}


def _is_taken(name: str, own: Mapping[str, str]) -> bool:
    return name in own or name in _RESERVED or name.startswith("__")


def _gauge(name: str, help: str) -> Family:
    return Family(f"acme_manager_{name}", "gauge", help)


def _tally(name: str, help: str) -> Family:
    return Family(f"acme_manager_{name}", "unknown", help)


TOTAL = _gauge(
    "certificate_total",
    "Managed certificates: 1 per certificate on the leader and 0 on other nodes, so sum over all nodes",
)
MANAGED = _gauge(
    "managed_certificates", "Managed certificates: 1 per certificate on every node, so query a single node"
)
EXPIRY = _gauge("certificate_expiry", "Days until a certificate expires, with the certificate's own labels")
OVERDUE = _gauge(
    "certificate_renewal_overdue_ratio",
    "How overdue a certificate's renewal is: 0 until its renewal date, rising to 1 at its expiry",
)
FAILURES = _gauge(
    "certificate_renewal_failures",
    "Consecutive failed renewals of a certificate, labeled with the cause of the latest failure",
)
CLIENT_LATE = _gauge("certificate_client_late", "1 if an ACME client is overdue to renew its certificate, otherwise 0")
RENEWALS = _gauge("certificate_renewals", "Renewals of a certificate since it was created")
CREATIONS = _tally("certificate_created", "Certificates created, including those reissued on request")
REVOCATIONS = _tally("certificate_revoke", "Certificates revoked")
RENEWED_COUNT = _tally("certificate_renewed", "Certificates renewed")
OPERATIONS = Family(
    "acme_manager_certificate_operations_total",
    "counter",
    "Certificate creations, renewals, revocations and failed renewals, by operation and status",
)
DISCLOSED = _gauge("certificate_key_disclosed", "1 while a certificate uses a private key that may have been exposed")
NODE_TIME = _gauge("node_time_seconds", "Unix time according to this node's clock")
LOADED = _gauge(
    "state_loaded",
    "1 once this node has loaded all certificates and tokens; until then its certificate and token metrics are "
    "incomplete",
)
HOSTS = _gauge("hosts_reporting", "Hosts whose agent has reported within the last week")
OUTDATED = _gauge("certificate_hosts_outdated", "Hosts on which an outdated version of the certificate is installed")
NOT_SERVED = _gauge(
    "certificate_hosts_not_served", "Hosts whose services did not serve the installed certificate at their last check"
)
CRL_EXPIRY = _gauge(
    "host_crl_expiry_timestamp_seconds",
    "Unix time at which a CRL on a host expires; services that use it then refuse all clients",
)
CRL_WARNING = _gauge(
    "host_crl_warning_timestamp_seconds", "Unix time from which an alert warns that a CRL on a host is about to expire"
)
TOKEN_EXPIRY = _gauge("token_expiry", "Days until a token expires")
OUTAGE = _gauge(
    "next_outage_timestamp_seconds",
    "Unix time of the first predicted certificate outage if no action is taken; +Inf if none within 90 days",
)


class _Row(msgspec.Struct, gc=False):
    """The parts of a certificate's samples that depend only on the first three fields. Times are Unix seconds."""

    certificate: Certificate
    renewal: RenewalState
    policy: Policy
    labels: Labels
    renewals: int
    expires: float | None
    due: float | None
    late: float | None  # when its renewal is overdue
    failures: int
    cause: str
    identity: str = ""  # written when it is shown for the first time, as `facts`
    facts: str = ""
    number: int = 1

    def is_of(self, certificate: Certificate, renewal: RenewalState, policy: Policy) -> bool:
        """Return whether the row was made from these very values."""
        return self.certificate is certificate and self.renewal is renewal and self.policy is policy

    def is_due(self, now: float) -> bool:
        """Return whether its renewal is due or failing, or can't be planned."""
        return self.failures > 0 or self.due is None or now >= min(self.due, self.late or self.due)

    def kept(self) -> Kept:
        """Return what a forecast needs."""
        expires = math.inf if self.expires is None else self.expires
        return Kept(self.certificate, expires, self.due or 0.0, self.late or 0.0)

    def written(self) -> _Row:
        """Return this row with the text of its labels."""
        if not self.identity:
            one = self.certificate
            facts = {"expires": one.expires, "encryption": one.encryption, "serial": one.serial}
            self.identity = _identity(self.labels)
            self.facts = label_text(with_user_labels(_named(self.labels) | facts, one.labels))
        return self


class _Total(msgspec.Struct):
    """Stands for the rows of all certificates that one owner has from one issuer."""

    identity: str
    labels: tuple[str, ...]
    number: int = 0
    renewals: int = 0


class CertificateMetrics:
    """Renders the samples in small steps, because ten thousand certificates have a hundred thousand of them."""

    def __init__(
        self, cluster: Cluster, state: State, counters: Counters, plans: Plans, reports: Reports, clock: Clock
    ) -> None:
        self._cluster = cluster
        self._leader: str | None = None  # the last one known
        self._state, self._counters, self._plans, self._clock = state, counters, plans, clock
        self._reports = reports
        self._rows: dict[str, _Row] = {}

    async def render(self, *, openmetrics: bool, due: bool = False, forecast: Forecaster | None = None) -> list[bytes]:
        """Return the text of all metric families in pieces, for either format, without OpenMetrics' last line.

        With `due`, only certificates whose renewal is due or failing have their own series. What all certificates have
        in common is added up by issuer and owner.
        """
        rows, now = await self._current(), self._clock.now().timestamp()
        outage = await forecast(row.kept() for row in rows) if forecast else None
        totals: Sequence[_Row | _Total]
        if due:
            totals, counts = await _add_up(rows, self._counters.all())
            rows = await _written(rows, now)
        else:
            rows = await _written(rows, None)
            # Without what was added up: a certificate's counts would increase there again once it was deleted.
            totals, counts = rows, {one.labels: one for one in self._counters.all() if not one.is_sum}
        # While there is no leader, the last one still counts them.
        self._leader = self._cluster.leader() or self._leader
        share = int(self._leader == self._cluster.name)
        certificates = chain(_of_all(totals, share), _of_certificates(rows, now), [self._of_disclosed()])
        gone = await _gone(totals, counts)
        others = chain(_of_events(totals, gone, counts, rows), self._of_hosts(due=due), self._of_node(now))
        others = chain(others, await self._of_host_crls(due=due))
        if outage is not None and self._state.loaded.is_set():
            others = chain(others, [(OUTAGE, [("", outage.first.at if outage.first else "+Inf")])])
        parts: list[bytes] = []
        for family, series in chain(certificates, others):
            parts.append(family.header(openmetrics=openmetrics).encode())
            lines = (f"{family.name}{labels and f'{{{labels}}}'} {value}\n" for labels, value in series)
            while batch := "".join(islice(lines, _BATCH)):
                parts.append(batch.encode(errors="replace"))
                await trio.lowlevel.checkpoint()
        return parts

    async def _current(self) -> list[_Row]:
        rows: dict[str, _Row] = {}
        policy, now, effort = self._plans.policy, self._clock.now(), 0
        for certificate in self._state.certificates.records():
            key = certificate.key
            row, renewal = self._rows.get(key), self._state.renewals.get(key) or NOTHING_KNOWN
            if row is None or not row.is_of(certificate, renewal, policy):
                row, effort = _row(certificate, renewal, policy, now), effort + _MAKING
            rows[key], effort = row, effort + 1
            if effort >= _BATCH:
                await trio.lowlevel.checkpoint()
                effort = 0
        self._rows = rows
        return list(rows.values())

    def _of_disclosed(self) -> tuple[Family, Series]:
        known = [(self._rows.get(key), disclosure) for key, disclosure in self._state.disclosures.items()]
        about = (row for row, disclosure in known if row is not None and disclosure.is_about(row.certificate))
        found = {row.written().identity for row in about}
        return DISCLOSED, ((identity, 1) for identity in sorted(found))

    def _of_hosts(self, *, due: bool) -> Iterator[tuple[Family, Series]]:
        """Yield what the agents report. Certificates that no host reports have no series; with `due`, zeros neither."""
        yield HOSTS, ((label_text({"owner": owner}), number) for owner, number in list(self._reports.hosts().items()))
        there = self._reports.certificates()
        reported = {row.written().identity: row.certificate for key, row in self._rows.items() if key in there}

        def counted(count: Callable[[HostsState], int]) -> Series:
            standings = ((identity, self._reports.standing(one)) for identity, one in reported.items())
            counts = ((identity, count(found)) for identity, found in standings if found is not None)
            return ((identity, number) for identity, number in counts if number or not due)

        yield OUTDATED, counted(lambda found: found.outdated)
        yield NOT_SERVED, counted(lambda found: found.not_served)

    async def _of_host_crls(self, *, due: bool) -> list[tuple[Family, Series]]:
        """Return the series about the CRLs on hosts; with `due`, only about those that expire soon."""
        now = self._clock.now()
        expiry = list[tuple[str, float]]()
        warning = list[tuple[str, float]]()
        async for host in Gently(self._reports.with_crls()):
            for crl in crls_of(host, now):
                if crl.expiring or not due:
                    labels = label_text({"owner": host.owner, "host": host.report.host, "issuer": crl.issuer})
                    expiry.append((labels, crl.expires_at.timestamp()))
                    warning.append((labels, crl.warning_at.timestamp()))
        return [(CRL_EXPIRY, expiry), (CRL_WARNING, warning)]

    def _of_node(self, now: float) -> Iterator[tuple[Family, Series]]:
        """Yield the metrics about this node and about tokens."""
        yield NODE_TIME, [("", now)]
        yield LOADED, [("", int(self._state.loaded.is_set()))]
        samples: list[tuple[str, float | str]] = []
        for id, token in self._state.tokens.items():
            until = _seconds(token.expires)
            if until is None and token.expires != NEVER:
                continue
            facts = {"id": id, "username": token.username, "scope": ",".join(token.scope), "expires": token.expires}
            samples.append((label_text(facts), "+Inf" if until is None else _days(until - now)))
        yield TOKEN_EXPIRY, samples


async def _written(rows: Sequence[_Row], due_at: float | None) -> list[_Row]:
    # Prometheus rejects a series that occurs twice; records of other programs may not match their keys.
    shown = {row.written().identity: row async for row in Gently(rows) if due_at is None or row.is_due(due_at)}
    return list(shown.values())


async def _add_up(rows: Sequence[_Row], counts: Collection[Count]) -> tuple[list[_Total], Counts]:
    """Return what stands for all rows, and the counts of events for it."""
    totals, sums = dict[tuple[str, ...], _Total](), dict[tuple[str, ...], Counter[str]]()
    async for row in Gently(rows):
        labels = row.labels[:2]
        total = totals.get(labels) or totals.setdefault(labels, _Total(_identity(labels), labels))
        total.number += 1
        total.renewals += row.renewals
    async for one in Gently(tuple(counts)):
        sums.setdefault(one.labels[:2], Counter()).update({event: one[event] for event in EVENTS})
    return list(totals.values()), sums


def _of_all(totals: Sequence[_Row | _Total], share: int) -> Iterator[tuple[Family, Series]]:
    yield TOTAL, ((one.identity, share * one.number) for one in totals)
    yield MANAGED, ((one.identity, one.number) for one in totals)
    yield RENEWALS, ((one.identity, one.renewals) for one in totals)


async def _gone(totals: Sequence[_Row | _Total], counts: Counts) -> Mapping[str, tuple[str, ...]]:
    """Return the labels, by their text, that only events have: these outlive their certificates for a while."""
    left = dict.fromkeys(counts)
    async for one in Gently(totals):
        left.pop(one.labels, None)
    return {_identity(labels): labels for labels in left}


def _of_events(
    totals: Sequence[_Row | _Total], gone: Mapping[str, tuple[str, ...]], counts: Counts, rows: Sequence[_Row]
) -> Iterator[tuple[Family, Series]]:
    """Yield the event counts: 0 until something happens."""
    none = Counter[str]()

    def counted(*events: str, more: str = "") -> Series:
        all = chain(gone.items(), ((one.identity, one.labels) for one in totals))
        return ((text + more, sum(counts.get(labels, none)[event] for event in events)) for text, labels in all)

    yield CREATIONS, counted(CREATED)
    yield REVOCATIONS, counted(REVOKED)
    yield RENEWED_COUNT, counted(RENEWED)
    yield (
        OPERATIONS,
        chain(
            counted(CREATED, RENEWED, more=',operation="create",status="success"'),
            counted(REVOKED, more=',operation="revoke",status="success"'),
            # Drops to 0 after a success, like a counter after a restart: `increase` sees each failure once.
            ((f'{row.identity},operation="renew",status="error"', row.failures) for row in rows),
        ),
    )


def _of_certificates(rows: list[_Row], now: float) -> Iterator[tuple[Family, Series]]:
    failing = [row for row in rows if row.failures]
    yield FAILURES, ((f"{row.identity},{label_text({'cause': row.cause})}", row.failures) for row in failing)
    yield (
        CLIENT_LATE,
        (
            (f"{row.identity},{label_text({'client': row.certificate.acme_client})}", int(now >= row.late))
            for row in rows
            if row.late is not None and row.certificate.acme_account
        ),
    )
    yield EXPIRY, ((row.facts, _days(row.expires - now)) for row in rows if row.expires is not None)
    yield (
        OVERDUE,
        (
            (row.identity, _overdue(row.due, row.expires, now))
            for row in rows
            if row.expires is not None and row.due is not None
        ),
    )


def _row(certificate: Certificate, renewal: RenewalState, policy: Policy, now: datetime) -> _Row:
    labels = (certificate.issuer, certificate.owner, certificate.domain, certificate.name)
    known = renewal.of(certificate.fingerprint)
    planned = _planned(certificate, known, policy, now)
    late = ConditionFacts(life=life_of(certificate), plan=planned, client=bool(certificate.acme_account)).late
    return _Row(
        certificate=certificate,
        renewal=renewal,
        policy=policy,
        labels=labels,
        renewals=certificate.renewal_count,
        expires=_seconds(certificate.expires),
        due=None if planned is None else planned.due.timestamp(),
        late=None if late is None else late.timestamp(),
        failures=known.failures,
        cause=known.cause,
    )


def _planned(certificate: Certificate, renewal: RenewalState, policy: Policy, now: datetime) -> RenewalPlan | None:
    """Return the original plan: a failed attempt postpones the next one, but not this."""
    try:
        return plan(certificate, RenewalState(leaf=renewal.leaf, ari=renewal.ari), policy, now)
    except (OverflowError, ValueError):  # close to the limits of datetime, such as Go's zero time in a foreign record
        return None


def _named(labels: Sequence[str]) -> dict[str, str]:
    return dict(zip(("issuer", "owner", "domain", "name"), labels, strict=False))


def _identity(labels: Sequence[str]) -> str:
    return label_text(_named(labels))


def _seconds(text: str) -> float | None:
    try:
        return parse_time(text).timestamp()
    except ValueError:
        return None


def _days(seconds: float) -> float:
    return round(seconds / _DAY, 5)


def _overdue(due: float, expires: float, now: float) -> float:
    if now < due:
        return 0.0
    return 1.0 if now >= expires else round((now - due) / (expires - due), 5)
