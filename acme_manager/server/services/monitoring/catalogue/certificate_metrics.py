"""Renders the metrics of each certificate and token in Prometheus's text format.

The metrics are the same on every node, except `certificate_total`, which counts only on the leader. Each scrape reads
the tables that mirror the shared map; nothing is counted here. Values that depend only on the record of a certificate,
token or host are cached between scrapes.

The client library writes the HELP and TYPE lines, but not the samples: it would validate, sort and escape the labels of
every sample for every scrape (docs/internals/decisions.md).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import partial
from itertools import chain, islice
from typing import Literal

import msgspec
import trio
from prometheus_client import Metric, exposition
from prometheus_client.openmetrics import exposition as openmetrics_exposition

from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import Cluster
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import EXPIRY_NOTICE, NEVER_EXPIRES, Token
from acme_manager.domain.alerts.forecast import OutageForecast
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.health.condition import ConditionInputs
from acme_manager.domain.health.health import HealthTotals
from acme_manager.domain.renewal.plan import (
    EMPTY_RENEWAL_STATE,
    RenewalPlan,
    RenewalPolicy,
    RenewalState,
    get_validity_period,
    plan_renewal,
)
from acme_manager.domain.times import SECONDS_PER_DAY, parse_go_time
from acme_manager.server.services.activity.counters import (
    CREATED,
    EVENTS,
    RENEWED,
    REVOKED,
    CertificateEventCounter,
    CertificateEventCounts,
    Labels,
)
from acme_manager.server.services.hosts.reports.deployment_totals import HostDeploymentCounts
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.status.crl_samples import HostCrlSamples
from acme_manager.server.services.hosts.status.crls import HostCrl
from acme_manager.server.services.monitoring.catalogue.metric_labels import LabelFormatter
from acme_manager.server.services.renewal.plans import RenewalPlanner
from acme_manager.server.services.state.state import ClusterState

Series = Iterable[tuple[str, float | str]]  # (text of the labels, value)
Health = tuple[HealthTotals, OutageForecast]
Counts = Mapping[tuple[str, ...], Mapping[str, int] | CertificateEventCounts]  # of events, by labels
TokenSample = tuple[bytes, float]  # the start of the line, and the Unix time of expiry

_SAMPLES_PER_CHECKPOINT = 500  # samples rendered before other tasks may run: about a millisecond
_ROW_BUILD_COST_SAMPLES = 20  # samples that could be rendered in the time it takes to make a row


class MetricFamily(msgspec.Struct, frozen=True):
    """All samples with one name. `unknown` is for counters whose name lacks `_total`, which OpenMetrics forbids."""

    name: str
    type: Literal["gauge", "counter", "unknown"]
    help: str

    def format_header(self, *, openmetrics: bool) -> str:
        """Return the HELP and TYPE lines."""
        encode = openmetrics_exposition.generate_latest if openmetrics else exposition.generate_latest
        return encode(self).decode().removesuffix("# EOF\n")

    def collect(self) -> list[Metric]:
        """Return the family without its samples, as a collector of the client library does."""
        name = self.name.removesuffix("_total") if self.type == "counter" else self.name
        return [Metric(name, self.help, self.type)]


def _define_gauge(name: str, help: str) -> MetricFamily:
    return MetricFamily(f"acme_manager_{name}", "gauge", help)


def _define_untyped_counter(name: str, help: str) -> MetricFamily:
    return MetricFamily(f"acme_manager_{name}", "unknown", help)


TOTAL = _define_gauge(
    "certificate_total",
    "Managed certificates: 1 per certificate on the leader and 0 on other nodes, so sum over all nodes",
)
MANAGED = _define_gauge(
    "managed_certificates", "Managed certificates: 1 per certificate on every node, so query a single node"
)
EXPIRY = _define_gauge("certificate_expiry", "Days until a certificate expires, with the certificate's own labels")
OVERDUE = _define_gauge(
    "certificate_renewal_overdue_ratio",
    "How overdue a certificate's renewal is: 0 until its renewal date, rising to 1 at its expiry",
)
FAILURES = _define_gauge(
    "certificate_renewal_failures",
    "Consecutive failed renewals of a certificate, labeled with the cause of the latest failure",
)
CLIENT_LATE = _define_gauge(
    "certificate_client_late", "1 if an ACME client is overdue to renew its certificate, otherwise 0"
)
RENEWALS = _define_gauge("certificate_renewals", "Renewals of a certificate since it was created")
CREATIONS = _define_untyped_counter("certificate_created", "Certificates created, including those reissued on request")
REVOCATIONS = _define_untyped_counter("certificate_revoke", "Certificates revoked")
RENEWED_COUNT = _define_untyped_counter("certificate_renewed", "Certificates renewed")
OPERATIONS = MetricFamily(
    "acme_manager_certificate_operations_total",
    "counter",
    "Certificate creations, renewals, revocations and failed renewals, by operation and status",
)
DISCLOSED = _define_gauge(
    "certificate_key_disclosed", "1 while a certificate uses a private key that may have been exposed"
)
NODE_TIME = _define_gauge("node_time_seconds", "Unix time according to this node's clock")
LOADED = _define_gauge(
    "state_loaded",
    "1 once this node has loaded all certificates and tokens; until then its certificate and token metrics are "
    "incomplete",
)
HOSTS = _define_gauge("hosts_reporting", "Hosts whose agent has reported within the last week")
OUTDATED = _define_gauge(
    "certificate_hosts_outdated", "Hosts on which an outdated version of the certificate is installed"
)
NOT_SERVED = _define_gauge(
    "certificate_hosts_not_served", "Hosts whose services did not serve the installed certificate at their last check"
)
CRL_EXPIRY = _define_gauge(
    "host_crl_expiry_timestamp_seconds",
    "Unix time at which a CRL on a host expires; services that use it then refuse all clients",
)
CRL_WARNING = _define_gauge(
    "host_crl_warning_timestamp_seconds", "Unix time from which an alert warns that a CRL on a host is about to expire"
)
TOKEN_EXPIRY = _define_gauge("token_expiry", "Days until a token expires")
HEALTH = _define_gauge(
    "health_status", "Certificates and hosts by health level; of kinds other than `managed`, only those with a problem"
)
OUTAGE = _define_gauge(
    "next_outage_timestamp_seconds",
    "Unix time of the first predicted certificate outage if no action is taken; +Inf if none within 90 days",
)


class _CertificateMetricsRow(msgspec.Struct, gc=False):
    """The cached parts of a certificate's samples, derived from the first five fields. Times are Unix seconds."""

    certificate: Certificate
    renewal: RenewalState
    policy: RenewalPolicy
    is_public: bool
    formatter: LabelFormatter
    labels: Labels
    renewals: int
    expires: float | None
    due: float | None
    overdue_at: float | None
    failures: int
    cause: str
    identity_labels: str = ""  # formatted on first use, like `detail_labels`
    detail_labels: str = ""
    certificate_count: int = 1

    def is_built_from(self, certificate: Certificate, renewal: RenewalState, policy: RenewalPolicy) -> bool:
        """Return True if the row was built from these same objects."""
        return self.certificate is certificate and self.renewal is renewal and self.policy is policy

    def is_renewal_due(self, unix_now: float) -> bool:
        """Return True if the renewal is due or failing, or can't be planned."""
        return self.failures > 0 or self.due is None or unix_now >= min(self.due, self.overdue_at or self.due)

    def with_formatted_labels(self) -> _CertificateMetricsRow:
        """Format the row's label texts if that has not happened yet, and return the row."""
        if not self.identity_labels:
            certificate = self.certificate
            details = {
                "expires": certificate.expires,
                "encryption": certificate.encryption,
                "serial": certificate.serial,
            }
            identity = _name_label_values(self.labels)
            self.identity_labels = self.formatter.format(identity, is_public=self.is_public)
            self.detail_labels = self.formatter.format(
                identity | details, is_public=self.is_public, user_labels=certificate.labels
            )
        return self


class _IssuerOwnerTotal(msgspec.Struct):
    """The sum of the rows of all certificates that one owner has from one issuer."""

    identity_labels: str
    labels: tuple[str, ...]
    certificate_count: int = 0
    renewals: int = 0


class CertificateMetrics:
    """Renders certificate and token metrics in small steps: 10,000 certificates have 100,000 samples.

    Every label that is not a constant passes through `formatter`, which knows what the caller may see.
    """

    def __init__(
        self,
        cluster: Cluster,
        state: ClusterState,
        counters: CertificateEventCounter,
        plans: RenewalPlanner,
        reports: HostReportRegistry,
        clock: Clock,
        formatter: LabelFormatter,
    ) -> None:
        self._formatter = formatter
        self._cluster = cluster
        self._leader: str | None = None  # the last known leader
        self._state = state
        self._counters = counters
        self._plans = plans
        self._clock = clock
        self._reports = reports
        self._rows: dict[str, _CertificateMetricsRow] = {}
        self._deleted_public_labels = set[Labels]()  # of certificates whose counts keep their series for a while
        self._crl_samples = {
            CRL_EXPIRY: HostCrlSamples(reports, state.tokens, clock, partial(_format_crl_expiry_sample, formatter)),
            CRL_WARNING: HostCrlSamples(reports, state.tokens, clock, partial(_format_crl_warning_sample, formatter)),
        }
        self._token_samples: dict[str, TokenSample] = {}
        if formatter.shows_tokens:
            for token_id in state.tokens.keys():  # noqa: SIM118 not a mapping
                self._on_token_changed(token_id)
            state.tokens.add_listener(self._on_token_changed)

    async def render_metrics(
        self,
        *,
        openmetrics: bool,
        due_only: bool = False,
        due_tokens_only: bool = False,
        health: Health | None = None,
    ) -> list[bytes]:
        """Return the text of all metric families in chunks, in either format, without OpenMetrics' last line.

        With `due_only`, only certificates whose renewal is due or failing have their own series. Metrics that every
        certificate has are summed by issuer and owner. With `due_tokens_only`, only tokens that expire soon have
        series.
        """
        rows = await self._refresh_rows()
        unix_now = self._clock.now().timestamp()
        totals: Sequence[_CertificateMetricsRow | _IssuerOwnerTotal]
        if due_only:
            totals, counts = await _sum_by_issuer_and_owner(rows, self._counters.all_counts(), self._formatter)
            rows = await _select_and_label_rows(rows, unix_now)
        else:
            rows = await _select_and_label_rows(rows, None)
            # Skip summed counts: a certificate's counts would increase there again once it was deleted.
            totals = rows
            counts = {count.labels: count for count in self._counters.all_counts() if not count.is_sum}
        # While there is no leader, the last leader still counts the certificates.
        self._leader = self._cluster.get_leader_name() or self._leader
        leader_factor = int(self._leader == self._cluster.name)
        certificates = chain(
            _collect_total_series(totals, leader_factor),
            _collect_certificate_series(rows, unix_now),
            [self._collect_disclosed_key_series()],
        )
        deleted_labels = await self._find_labels_of_deleted_certificates(totals, counts)
        others = chain(
            _collect_event_series(totals, deleted_labels, counts, rows),
            await self._collect_host_series(due_only=due_only),
            self._collect_node_series(unix_now),
            self._collect_health_series(*health) if health else (),
        )
        parts: list[bytes] = []
        for family, series in chain(certificates, others):
            parts.append(family.format_header(openmetrics=openmetrics).encode())
            lines = (f"{family.name}{labels and f'{{{labels}}}'} {value}\n" for labels, value in series)
            while batch := "".join(islice(lines, _SAMPLES_PER_CHECKPOINT)):
                parts.append(batch.encode(errors="replace"))
                await trio.lowlevel.checkpoint()
        parts.append(TOKEN_EXPIRY.format_header(openmetrics=openmetrics).encode())
        parts += await self._render_token_samples(self._clock.now(), due_only=due_tokens_only)
        for family, samples in self._crl_samples.items():
            parts.append(family.format_header(openmetrics=openmetrics).encode())
            parts += await samples.render(expiring_only=due_only)
        return list(filter(None, parts))

    async def _refresh_rows(self) -> list[_CertificateMetricsRow]:
        rows: dict[str, _CertificateMetricsRow] = {}
        policy = self._plans.policy
        now = self._clock.now()
        effort = 0
        for certificate in self._state.certificates.records():
            key = certificate.key
            row = self._rows.get(key)
            renewal = self._state.renewals.get(key) or EMPTY_RENEWAL_STATE
            is_current = row is not None and row.is_built_from(certificate, renewal, policy)
            if row is not None and not certificate.ca:  # the CA then follows from the issuer's settings
                is_current = is_current and row.is_public == self._formatter.is_public(certificate)
            if row is None or not is_current:
                row = _build_metrics_row(certificate, renewal, policy, now, self._formatter)
                effort = effort + _ROW_BUILD_COST_SAMPLES
            rows[key] = row
            effort += 1
            if effort >= _SAMPLES_PER_CHECKPOINT:
                await trio.lowlevel.checkpoint()
                effort = 0
        deleted_rows = (self._rows[key] for key in self._rows.keys() - rows.keys())
        self._deleted_public_labels.update(row.labels for row in deleted_rows if row.is_public)
        self._rows = rows
        return list(rows.values())

    async def _find_labels_of_deleted_certificates(
        self, totals: Sequence[_CertificateMetricsRow | _IssuerOwnerTotal], counts: Counts
    ) -> Mapping[str, tuple[str, ...]]:
        """Return the labels that only event counts have, by their text. Counts outlive their certificates briefly."""
        remaining = dict.fromkeys(counts)
        async for total in CooperativeIterator(totals):
            remaining.pop(total.labels, None)
        if self._deleted_public_labels:
            self._deleted_public_labels.intersection_update(count.labels for count in self._counters.all_counts())
        return {
            self._formatter.format(_name_label_values(labels), is_public=labels in self._deleted_public_labels): labels
            for labels in remaining
        }

    def _collect_disclosed_key_series(self) -> tuple[MetricFamily, Series]:
        disclosures = [(self._rows.get(key), disclosure) for key, disclosure in self._state.disclosures.items()]
        affected_rows = (
            row for row, disclosure in disclosures if row is not None and disclosure.applies_to(row.certificate)
        )
        identities = {row.with_formatted_labels().identity_labels for row in affected_rows}
        return DISCLOSED, ((identity, 1) for identity in sorted(identities))

    async def _collect_host_series(self, *, due_only: bool) -> list[tuple[MetricFamily, Series]]:
        """Return the series from agent reports, for certificates that a host reports. `due_only` omits zeros."""
        hosts = [
            (self._formatter.format({"owner": owner}), count)
            for owner, count in self._reports.online_host_counts().items()
        ]
        reported_keys = self._reports.reported_certificate_keys()
        counts_by_labels = dict[str, HostDeploymentCounts]()
        async for row in CooperativeIterator([row for key, row in self._rows.items() if key in reported_keys]):
            counts = self._reports.count_outdated_hosts(row.certificate)
            if counts is not None:
                counts_by_labels[row.with_formatted_labels().identity_labels] = counts
        outdated = [(labels, counts.outdated) for labels, counts in counts_by_labels.items()]
        not_served = [(labels, counts.not_served) for labels, counts in counts_by_labels.items()]
        return [
            (HOSTS, hosts),
            (OUTDATED, [(labels, count) for labels, count in outdated if count or not due_only]),
            (NOT_SERVED, [(labels, count) for labels, count in not_served if count or not due_only]),
        ]

    def _collect_node_series(self, unix_now: float) -> Iterator[tuple[MetricFamily, Series]]:
        yield NODE_TIME, [("", unix_now)]
        yield LOADED, [("", int(self._state.loaded.is_set()))]

    def _collect_health_series(
        self, totals: HealthTotals, forecast: OutageForecast
    ) -> list[tuple[MetricFamily, Series]]:
        counts = [
            (self._formatter.format({"kind": kind, "level": level}), count)
            for kind, by_level in totals.by_kind.items()
            for level, count in by_level.items()
        ]
        return [(HEALTH, counts), (OUTAGE, [("", forecast.first.at if forecast.first else "+Inf")])]

    def _on_token_changed(self, token_id: str) -> None:
        token = self._state.tokens.get(token_id)
        sample = None if token is None else _build_token_sample(token_id, token, self._formatter)
        if sample is None:
            self._token_samples.pop(token_id, None)
        else:
            self._token_samples[token_id] = sample

    async def _render_token_samples(self, now: datetime, *, due_only: bool) -> list[bytes]:
        """Return the lines of the tokens' expiry in chunks."""
        if due_only:
            tokens = self._state.token_index.list_expiring_before(now + EXPIRY_NOTICE)
            samples = list(filter(None, (self._token_samples.get(token.id) for token in tokens)))
        else:
            samples = list(self._token_samples.values())
        chunks = []
        for offset in range(0, len(samples), _SAMPLES_PER_CHECKPOINT):
            chunks.append(_format_token_samples(now.timestamp(), samples[offset : offset + _SAMPLES_PER_CHECKPOINT]))
            await trio.lowlevel.checkpoint()
        return chunks


def _build_token_sample(token_id: str, token: Token, formatter: LabelFormatter) -> TokenSample | None:
    expires_at = math.inf if token.expires == NEVER_EXPIRES else _parse_unix_seconds(token.expires)
    if expires_at is None:
        return None
    labels = {"id": token_id, "username": token.username, "scope": ",".join(token.scope), "expires": token.expires}
    start = f"{TOKEN_EXPIRY.name}{{{formatter.format(labels)}}} "
    return start.encode(errors="replace"), expires_at


def _format_token_samples(unix_now: float, samples: Iterable[TokenSample]) -> bytes:
    lines = [
        b"%b+Inf\n" % start if expiry == math.inf else b"%b%.5f\n" % (start, (expiry - unix_now) / SECONDS_PER_DAY)
        for start, expiry in samples
    ]
    return b"".join(lines)


def _format_crl_expiry_sample(formatter: LabelFormatter, host_labels: Mapping[str, str], crl: HostCrl) -> str:
    labels = formatter.format({**host_labels, "issuer": crl.issuer})
    return f"{CRL_EXPIRY.name}{{{labels}}} {crl.expires_at.timestamp()}\n"


def _format_crl_warning_sample(formatter: LabelFormatter, host_labels: Mapping[str, str], crl: HostCrl) -> str:
    labels = formatter.format({**host_labels, "issuer": crl.issuer})
    return f"{CRL_WARNING.name}{{{labels}}} {crl.warning_at.timestamp()}\n"


async def _select_and_label_rows(
    rows: Sequence[_CertificateMetricsRow], due_at: float | None
) -> list[_CertificateMetricsRow]:
    # Prometheus rejects a series that occurs twice; records of other programs may not match their keys.
    unique_rows = {
        row.with_formatted_labels().identity_labels: row
        async for row in CooperativeIterator(rows)
        if due_at is None or row.is_renewal_due(due_at)
    }
    return list(unique_rows.values())


async def _sum_by_issuer_and_owner(
    rows: Sequence[_CertificateMetricsRow], counts: Collection[CertificateEventCounts], formatter: LabelFormatter
) -> tuple[list[_IssuerOwnerTotal], Counts]:
    """Return the totals of the rows and the sums of the event counts, both by issuer and owner."""
    totals = dict[tuple[str, ...], _IssuerOwnerTotal]()
    sums = dict[tuple[str, ...], Counter[str]]()
    async for row in CooperativeIterator(rows):
        labels = row.labels[:2]
        total = totals.get(labels) or totals.setdefault(
            labels, _IssuerOwnerTotal(formatter.format(_name_label_values(labels)), labels)
        )
        total.certificate_count += 1
        total.renewals += row.renewals
    async for count in CooperativeIterator(tuple(counts)):
        sums.setdefault(count.labels[:2], Counter()).update({event: count[event] for event in EVENTS})
    return list(totals.values()), sums


def _collect_total_series(
    totals: Sequence[_CertificateMetricsRow | _IssuerOwnerTotal], leader_factor: int
) -> Iterator[tuple[MetricFamily, Series]]:
    yield TOTAL, ((total.identity_labels, leader_factor * total.certificate_count) for total in totals)
    yield MANAGED, ((total.identity_labels, total.certificate_count) for total in totals)
    yield RENEWALS, ((total.identity_labels, total.renewals) for total in totals)


def _collect_event_series(
    totals: Sequence[_CertificateMetricsRow | _IssuerOwnerTotal],
    deleted_labels: Mapping[str, tuple[str, ...]],
    counts: Counts,
    rows: Sequence[_CertificateMetricsRow],
) -> Iterator[tuple[MetricFamily, Series]]:
    """Yield the event counts: 0 until something happens."""
    no_events = Counter[str]()

    def build_event_count_series(*events: str, extra_labels: str = "") -> Series:
        all_labels = chain(deleted_labels.items(), ((total.identity_labels, total.labels) for total in totals))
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
            ((f'{row.identity_labels},operation="renew",status="error"', row.failures) for row in rows),
        ),
    )


def _collect_certificate_series(
    rows: list[_CertificateMetricsRow], unix_now: float
) -> Iterator[tuple[MetricFamily, Series]]:
    failing = [row for row in rows if row.failures]
    yield (
        FAILURES,
        ((f"{row.identity_labels},{row.formatter.format({'cause': row.cause})}", row.failures) for row in failing),
    )
    yield (
        CLIENT_LATE,
        (
            (
                f"{row.identity_labels},{row.formatter.format({'client': row.certificate.acme_client})}",
                int(unix_now >= row.overdue_at),
            )
            for row in rows
            if row.overdue_at is not None and row.certificate.renewer is Renewer.CLIENT
        ),
    )
    yield (
        EXPIRY,
        ((row.detail_labels, _seconds_to_days(row.expires - unix_now)) for row in rows if row.expires is not None),
    )
    yield (
        OVERDUE,
        (
            (row.identity_labels, _compute_overdue_ratio(row.due, row.expires, unix_now))
            for row in rows
            if row.expires is not None and row.due is not None
        ),
    )


def _build_metrics_row(
    certificate: Certificate, renewal: RenewalState, policy: RenewalPolicy, now: datetime, formatter: LabelFormatter
) -> _CertificateMetricsRow:
    labels = (certificate.issuer, certificate.owner, certificate.domain, certificate.name)
    current_renewal = renewal.for_fingerprint(certificate.fingerprint)
    planned = _compute_original_renewal_plan(certificate, current_renewal, policy, now)
    late = ConditionInputs(
        validity=get_validity_period(certificate), plan=planned, has_acme_client=certificate.renewer is Renewer.CLIENT
    ).overdue_at
    return _CertificateMetricsRow(
        certificate=certificate,
        renewal=renewal,
        policy=policy,
        is_public=formatter.is_public(certificate),
        formatter=formatter,
        labels=labels,
        renewals=certificate.renewal_count,
        expires=_parse_unix_seconds(certificate.expires),
        due=None if planned is None else planned.due.timestamp(),
        overdue_at=None if late is None else late.timestamp(),
        failures=current_renewal.failures,
        cause=current_renewal.cause,
    )


def _compute_original_renewal_plan(
    certificate: Certificate, renewal: RenewalState, policy: RenewalPolicy, now: datetime
) -> RenewalPlan | None:
    """Return the renewal plan without the delays that failed attempts add; None if the renewal is paused."""
    if certificate.renewal_paused:
        return None
    try:
        return plan_renewal(certificate, RenewalState(leaf=renewal.leaf, ari=renewal.ari), policy, now)
    except (OverflowError, ValueError):  # close to the limits of datetime, such as Go's zero time in a foreign record
        return None


def _name_label_values(labels: Sequence[str]) -> dict[str, str]:
    return dict(zip(("issuer", "owner", "domain", "name"), labels, strict=False))


def _parse_unix_seconds(text: str) -> float | None:
    try:
        return parse_go_time(text).timestamp()
    except ValueError:
        return None


def _seconds_to_days(seconds: float) -> float:
    return round(seconds / SECONDS_PER_DAY, 5)


def _compute_overdue_ratio(due: float, expires: float, unix_now: float) -> float:
    if unix_now < due:
        return 0.0
    return 1.0 if unix_now >= expires else round((unix_now - due) / (expires - due), 5)
