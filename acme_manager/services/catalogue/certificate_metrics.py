"""Renders the metrics of each certificate and token in Prometheus's text format.

The metrics are the same on every node, except `certificate_total`, which counts only on the leader. Each scrape reads
the tables that mirror the shared map; nothing is counted here. Values that depend only on a certificate's record are
cached between scrapes.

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
_LONGEST = 256
_MOST = 32  # per certificate


class Family(msgspec.Struct, frozen=True):
    """All samples with one name. `unknown` is for counters whose name lacks `_total`, which OpenMetrics forbids."""

    name: str
    type: Literal["gauge", "counter", "unknown"]
    help: str

    def header(self, *, openmetrics: bool) -> str:
        """Return the HELP and TYPE lines. In OpenMetrics, these name a counter without `_total`."""
        type = "untyped" if self.type == "unknown" and not openmetrics else self.type
        name = self.name.removesuffix("_total") if self.type == "counter" and openmetrics else self.name
        return f"# HELP {name} {self.help}\n# TYPE {name} {type}\n"


def label_text(labels: Mapping[str, str]) -> str:
    """Return the text between the braces of a sample: names unchanged, values escaped and truncated."""
    return ",".join(f'{name}="{value[:_LONGEST].translate(_ESCAPES)}"' for name, value in labels.items())


def with_user_labels(own: Mapping[str, str], text: str) -> dict[str, str]:
    """Return the built-in labels plus those in a certificate's `labels` text.

    Names that are built in or reserved by Prometheus get the prefix `label_`, so that they neither hide nor break
    anything. Invalid names, which records of other programs may have, are left out.
    """
    usable = {name: value for name, value in split_labels(text).items() if _NAME.fullmatch(name)}
    free = {name: value for name, value in usable.items() if not _is_taken(name, own)}
    prefixed = {f"label_{name}": value for name, value in usable.items() if _is_taken(name, own)}
    return {**own, **dict(list((prefixed | free).items())[:_MOST])}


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
    """The cached parts of a certificate's samples, derived from the first three fields. Times are Unix seconds."""

    certificate: Certificate
    renewal: RenewalState
    policy: Policy
    labels: Labels
    renewals: int
    expires: float | None
    due: float | None
    late: float | None
    failures: int
    cause: str
    identity: str = ""  # formatted on first use, like `detail_labels`
    facts: str = ""
    number: int = 1

    def is_of(self, certificate: Certificate, renewal: RenewalState, policy: Policy) -> bool:
        """Return True if the row was built from these same objects."""
        return self.certificate is certificate and self.renewal is renewal and self.policy is policy

    def is_due(self, now: float) -> bool:
        """Return True if the renewal is due or failing, or can't be planned."""
        return self.failures > 0 or self.due is None or now >= min(self.due, self.late or self.due)

    def kept(self) -> Kept:
        """Return the certificate's input for the outage forecast."""
        expires = math.inf if self.expires is None else self.expires
        return Kept(self.certificate, expires, self.due or 0.0, self.late or 0.0)

    def written(self) -> _Row:
        """Format the row's label texts if that has not happened yet, and return the row."""
        if not self.identity:
            certificate = self.certificate
            details = {
                "expires": certificate.expires,
                "encryption": certificate.encryption,
                "serial": certificate.serial,
            }
            self.identity = _identity(self.labels)
            self.facts = label_text(with_user_labels(_named(self.labels) | details, certificate.labels))
        return self


class _Total(msgspec.Struct):
    """The sum of the rows of all certificates that one owner has from one issuer."""

    identity: str
    labels: tuple[str, ...]
    number: int = 0
    renewals: int = 0


class CertificateMetrics:
    """Renders certificate and token metrics in small steps: 10,000 certificates have 100,000 samples."""

    def __init__(
        self, cluster: Cluster, state: State, counters: Counters, plans: Plans, reports: Reports, clock: Clock
    ) -> None:
        self._cluster = cluster
        self._leader: str | None = None  # the last known leader
        self._state = state
        self._counters = counters
        self._plans = plans
        self._clock = clock
        self._reports = reports
        self._rows: dict[str, _Row] = {}

    async def render(self, *, openmetrics: bool, due: bool = False, forecast: Forecaster | None = None) -> list[bytes]:
        """Return the text of all metric families in chunks, in either format, without OpenMetrics' last line.

        With `due_only`, only certificates whose renewal is due or failing have their own series. Metrics that every
        certificate has are summed by issuer and owner.
        """
        rows = await self._current()
        now = self._clock.now().timestamp()
        outage = await forecast(row.kept() for row in rows) if forecast else None
        totals: Sequence[_Row | _Total]
        if due:
            totals, counts = await _add_up(rows, self._counters.all())
            rows = await _written(rows, now)
        else:
            rows = await _written(rows, None)
            # Skip summed counts: a certificate's counts would increase there again once it was deleted.
            totals = rows
            counts = {count.labels: count for count in self._counters.all() if not count.is_sum}
        # While there is no leader, the last leader still counts the certificates.
        self._leader = self._cluster.leader() or self._leader
        leader_factor = int(self._leader == self._cluster.name)
        certificates = chain(_of_all(totals, leader_factor), _of_certificates(rows, now), [self._of_disclosed()])
        deleted_labels = await _gone(totals, counts)
        others = chain(_of_events(totals, deleted_labels, counts, rows), self._of_hosts(due=due), self._of_node(now))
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
        policy = self._plans.policy
        now = self._clock.now()
        effort = 0
        for certificate in self._state.certificates.records():
            key = certificate.key
            row = self._rows.get(key)
            renewal = self._state.renewals.get(key) or NOTHING_KNOWN
            if row is None or not row.is_of(certificate, renewal, policy):
                row = _row(certificate, renewal, policy, now)
                effort = effort + _MAKING
            rows[key] = row
            effort += 1
            if effort >= _BATCH:
                await trio.lowlevel.checkpoint()
                effort = 0
        self._rows = rows
        return list(rows.values())

    def _of_disclosed(self) -> tuple[Family, Series]:
        disclosures = [(self._rows.get(key), disclosure) for key, disclosure in self._state.disclosures.items()]
        affected_rows = (
            row for row, disclosure in disclosures if row is not None and disclosure.is_about(row.certificate)
        )
        identities = {row.written().identity for row in affected_rows}
        return DISCLOSED, ((identity, 1) for identity in sorted(identities))

    def _of_hosts(self, *, due: bool) -> Iterator[tuple[Family, Series]]:
        """Yield the series from agent reports, for certificates that a host reports. `due_only` omits zeros."""
        yield HOSTS, ((label_text({"owner": owner}), number) for owner, number in list(self._reports.hosts().items()))
        reported_keys = self._reports.certificates()
        reported = {row.written().identity: row.certificate for key, row in self._rows.items() if key in reported_keys}

        def build_host_count_series(count: Callable[[HostsState], int]) -> Series:
            host_states = (
                (identity, self._reports.standing(certificate)) for identity, certificate in reported.items()
            )
            counts = ((identity, count(host_state)) for identity, host_state in host_states if host_state is not None)
            return ((identity, number) for identity, number in counts if number or not due)

        yield OUTDATED, build_host_count_series(lambda host_state: host_state.outdated)
        yield NOT_SERVED, build_host_count_series(lambda host_state: host_state.not_served)

    async def _of_host_crls(self, *, due: bool) -> list[tuple[Family, Series]]:
        """Return the series about the CRLs on hosts; with `due_only`, only about CRLs that expire soon."""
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
        for token_id, token in self._state.tokens.items():
            expires_at = _seconds(token.expires)
            if expires_at is None and token.expires != NEVER:
                continue
            labels = {
                "id": token_id,
                "username": token.username,
                "scope": ",".join(token.scope),
                "expires": token.expires,
            }
            samples.append((label_text(labels), "+Inf" if expires_at is None else _days(expires_at - now)))
        yield TOKEN_EXPIRY, samples


async def _written(rows: Sequence[_Row], due_at: float | None) -> list[_Row]:
    # Prometheus rejects a series that occurs twice; records of other programs may not match their keys.
    unique_rows = {row.written().identity: row async for row in Gently(rows) if due_at is None or row.is_due(due_at)}
    return list(unique_rows.values())


async def _add_up(rows: Sequence[_Row], counts: Collection[Count]) -> tuple[list[_Total], Counts]:
    """Return the totals of the rows and the sums of the event counts, both by issuer and owner."""
    totals = dict[tuple[str, ...], _Total]()
    sums = dict[tuple[str, ...], Counter[str]]()
    async for row in Gently(rows):
        labels = row.labels[:2]
        total = totals.get(labels) or totals.setdefault(labels, _Total(_identity(labels), labels))
        total.number += 1
        total.renewals += row.renewals
    async for count in Gently(tuple(counts)):
        sums.setdefault(count.labels[:2], Counter()).update({event: count[event] for event in EVENTS})
    return list(totals.values()), sums


def _of_all(totals: Sequence[_Row | _Total], share: int) -> Iterator[tuple[Family, Series]]:
    yield TOTAL, ((total.identity, share * total.number) for total in totals)
    yield MANAGED, ((total.identity, total.number) for total in totals)
    yield RENEWALS, ((total.identity, total.renewals) for total in totals)


async def _gone(totals: Sequence[_Row | _Total], counts: Counts) -> Mapping[str, tuple[str, ...]]:
    """Return the labels that only event counts have, by their text. Counts outlive their certificates briefly."""
    remaining = dict.fromkeys(counts)
    async for total in Gently(totals):
        remaining.pop(total.labels, None)
    return {_identity(labels): labels for labels in remaining}


def _of_events(
    totals: Sequence[_Row | _Total], gone: Mapping[str, tuple[str, ...]], counts: Counts, rows: Sequence[_Row]
) -> Iterator[tuple[Family, Series]]:
    """Yield the event counts: 0 until something happens."""
    no_events = Counter[str]()

    def build_event_count_series(*events: str, extra_labels: str = "") -> Series:
        all_labels = chain(gone.items(), ((total.identity, total.labels) for total in totals))
        return (
            (text + extra_labels, sum(counts.get(labels, no_events)[event] for event in events))
            for text, labels in all_labels
        )

    yield CREATIONS, build_event_count_series(CREATED)
    yield REVOCATIONS, build_event_count_series(REVOKED)
    yield RENEWED_COUNT, build_event_count_series(RENEWED)
    yield (
        OPERATIONS,
        chain(
            build_event_count_series(CREATED, RENEWED, extra_labels=',operation="create",status="success"'),
            build_event_count_series(REVOKED, extra_labels=',operation="revoke",status="success"'),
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
    current_renewal = renewal.of(certificate.fingerprint)
    planned = _planned(certificate, current_renewal, policy, now)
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
        failures=current_renewal.failures,
        cause=current_renewal.cause,
    )


def _planned(certificate: Certificate, renewal: RenewalState, policy: Policy, now: datetime) -> RenewalPlan | None:
    """Return the renewal plan without the delays that failed attempts add."""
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
