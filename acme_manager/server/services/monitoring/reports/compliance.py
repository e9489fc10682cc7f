"""Builds the compliance report, whose figures an auditor can verify independently.

Algorithms, keys and purposes are read from the certificates themselves. That is slow with many certificates, so the
results are cached.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from functools import lru_cache
from sys import intern

import attrs
import msgspec
import trio

from acme_manager.common.config.model import ACME, IssuerConfig
from acme_manager.common.errors import InvalidRequest
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently, unwrap_single_exception
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.audit.actions import AUDIT_ACTIONS, REVOKE_ACTION
from acme_manager.domain.audit.entries import SYSTEM_ACTOR
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.chain import describe_chain
from acme_manager.domain.discovery.discovered import DiscoveredCertificate, DiscoveredCertificateStatus
from acme_manager.domain.limits import ca_budget as budget
from acme_manager.domain.limits.ca_budget import RateLimitBucket
from acme_manager.domain.renewal.plan import get_validity_period, parse_renewal_window, pick_renewal_time
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.audit.segments import AuditChainVerification as ChainVerdict
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.features.discovery.inventory import DiscoveryInventory
from acme_manager.server.services.limits.ca_budgets import CaRateLimitBudgets
from acme_manager.server.services.monitoring.catalogue.catalogue import CertificateCatalogue
from acme_manager.server.services.monitoring.catalogue.row import AUTOMATION_LEVELS, CatalogueRow, classify_automation
from acme_manager.server.services.monitoring.reports.weaknesses import is_included_in_reports
from acme_manager.server.services.runtime.dependencies import NodeDeps

_DAY = timedelta(days=1)
_STEP_TIMEOUT_SECONDS = 8.0  # for reading certificates, and for reading the audit log
_MAX_CONCURRENT_READS = 16
_UNMANAGED_VERDICTS = {DiscoveredCertificateStatus.UNMANAGED, DiscoveredCertificateStatus.IGNORED}
AUDIT_LOOKBACK_DAYS = 90
FUTURE_MAX_LIFETIME_DAYS = (100, 47)  # what browsers accept from 15 March 2027, and from 15 March 2029
_CLIENT_AND_SERVER_USAGES = "client auth, server auth"
_EXPORT_LABELS = {
    AUDIT_ACTIONS["host.redeliver"].label: "Had a destination get its certificates again",
    AUDIT_ACTIONS["operation.start"].label: "Started a bulk action",
}
"""The labels of manual actions in the CSV and CycloneDX exports, where they differ. Scripts match on these labels."""
_PROJECTED_LIFETIME_DAYS = (0, *FUTURE_MAX_LIFETIME_DAYS)  # 0 stands for the current lifetimes
_MANUAL_ACTIONS = (
    "certificate.renew",
    "certificate.restore",
    "certificate.revoke",
    "certificate.update",
    "host.redeliver",
    "operation.start",
)


class LeafCertificateDetails(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The properties parsed from a leaf certificate. `purposes` are its extended key usages."""

    subject: str
    issuer: str
    key: str
    signature: str
    purposes: str
    not_before: datetime = msgspec.field(name="begins")
    not_after: datetime = msgspec.field(name="ends")

    @classmethod
    def from_pem(cls, pem: str) -> LeafCertificateDetails:
        """Read the first certificate of a PEM text. Raises ValueError."""
        leaf = describe_chain(pem)[0]
        return cls(
            subject=leaf.subject,
            issuer=intern(leaf.issuer),
            key=intern(leaf.key),
            signature=intern(leaf.signature),
            purposes=intern(", ".join(sorted(leaf.usages)) or "any"),
            not_before=leaf.not_before,
            not_after=leaf.not_after,
        )


class RenewalLoadProjection(msgspec.Struct, frozen=True, kw_only=True):
    """The renewals per day at a CA for a given lifetime, and the share of its tightest rate limit that they use.

    `days` is 0 for the current lifetimes. `used` is None if the CA has no limit.
    """

    issuer: str
    certificates: int
    days: int
    per_day: float
    used: float | None = None
    limit: str = ""


class ComplianceReport(msgspec.Struct, frozen=True, kw_only=True):
    """The compliance report.

    `counts` has certificates by property, then value; each property covers all certificates that were read. `elsewhere`
    counts discovered certificates that are unmanaged or ignored (domain/discovery/discovered.py). `by_hand` counts
    manual actions of the last AUDIT_LOOKBACK_DAYS days, by audit action; `all_counted` is True if the audit log was
    read that far back. `unread` certificates could not be read in time: the next report continues with them.
    """

    at: datetime
    total: int
    unread: int
    automation: Mapping[str, int]
    elsewhere: Mapping[str, int]
    by_hand: Mapping[str, int]
    all_counted: bool
    counts: Mapping[str, Mapping[str, int]]
    paces: Sequence[RenewalLoadProjection]
    audit: ChainVerdict
    certificates: Sequence[tuple[Certificate, LeafCertificateDetails]]
    discovered: Sequence[DiscoveredCertificate]
    """The discovered certificates that are not in `certificates`."""
    discovered_keys: Mapping[str, int]

    def list_certificates_losing_client_auth(self, issuers: Mapping[str, IssuerConfig]) -> Sequence[Certificate]:
        """Return the client-and-server certificates from public CAs, whose successors will be for servers only."""
        public_issuers = {
            issuer.name
            for issuer in issuers.values()
            if issuer.type == ACME and not (issuer.ca_bundle or issuer.ca_bundle_pem)
        }
        return [
            certificate
            for certificate, leaf in self.certificates
            if leaf.purposes == _CLIENT_AND_SERVER_USAGES and certificate.next_issuer in public_issuers
        ]

    @property
    def chain(self) -> str:
        """The state of the audit log's chain."""
        if self.audit.breaks:
            return "altered"
        return "checked in part" if self.audit.next else "intact"

    @property
    def figures(self) -> Iterator[tuple[str, str, object]]:
        """The whole report as rows of category, value and number."""
        yield from (("report", "date", self.at.isoformat(timespec="seconds")), ("audit log", "chain", self.chain))
        yield "audit log", "digest", self.audit.digest
        yield "audit log", "gaps", len(self.audit.gaps)
        groups = {"certificates": {"all": self.total, "not read": self.unread}, "automation": self.automation}
        groups["found elsewhere"] = self.elsewhere
        groups["discovered key"] = self.discovered_keys
        manual_actions = {_EXPORT_LABELS.get(label, label): number for label, number in self.by_hand.items()}
        for name, values in {**groups, f"by hand in {AUDIT_LOOKBACK_DAYS} days": manual_actions, **self.counts}.items():
            for value, number in values.items():
                yield name, value, number
        for projection in self.paces:
            lifetime = f"{projection.days} days" if projection.days else "today"
            yield f"renewals a day, lifetime {lifetime}", projection.issuer, round(projection.per_day, 1)
            if projection.used is not None:
                yield f"% of its limit, lifetime {lifetime}", projection.issuer, round(100 * projection.used, 1)


@attrs.define(kw_only=True, eq=False, repr=False)
class ComplianceReporter:
    """Builds the compliance report. Works on any node."""

    deps: NodeDeps
    store: CertificateStore
    catalogue: CertificateCatalogue
    audit: AuditLog
    budgets: CaRateLimitBudgets
    discovery: DiscoveryInventory
    # Keyed by the certificate's fingerprint.
    _leaves: dict[str, LeafCertificateDetails] = attrs.field(factory=dict, init=False)

    async def build_report(self) -> ComplianceReport:
        """Collect all figures of the compliance report. Raises StorageUnavailable, StorageDenied."""
        rows = await self.catalogue.list_rows_by_expiry(ALL_CERTIFICATES)
        now = self.deps.clock.now()
        with unwrap_single_exception():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._cache_leaf_details, [row.certificate for row in rows])
                manual_actions, all_counted = await self._count_manual_actions(now)
                audit = await self.audit.verify_hash_chain()
        all_discovered = await self.discovery.list_visible_certificates(ALL_CERTIFICATES)
        cached = ((row.certificate, self._leaves.get(row.certificate.fingerprint)) for row in rows)
        parsed = [(certificate, leaf) for certificate, leaf in cached if leaf]
        discovered = [certificate.about for certificate in all_discovered if is_included_in_reports(certificate)]
        return ComplianceReport(
            at=now,
            total=len(rows),
            unread=len(rows) - len(parsed),
            automation=_count_by_automation_level(rows),
            elsewhere=_count_by_frequency(
                [certificate.verdict for certificate in all_discovered if certificate.verdict in _UNMANAGED_VERDICTS]
            ),
            by_hand=manual_actions,
            all_counted=all_counted,
            counts={
                "key": _count_by_frequency([leaf.key for _, leaf in parsed]),
                "signature": _count_by_frequency([leaf.signature for _, leaf in parsed]),
                "purposes": _count_by_frequency([leaf.purposes for _, leaf in parsed]),
                "owner": _count_by_frequency([certificate.owner for certificate, _ in parsed]),
            },
            paces=await self._project_renewal_load([row.certificate for row in rows], now),
            audit=audit,
            certificates=parsed,
            discovered=discovered,
            discovered_keys=_count_by_frequency([get_discovered_key_type(certificate) for certificate in discovered]),
        )

    async def _cache_leaf_details(self, certificates: Sequence[Certificate]) -> None:
        """Parse the certificates that are not cached yet, as many as the timeout allows."""
        by_fingerprint = {certificate.fingerprint: certificate for certificate in certificates}
        self._leaves = {
            fingerprint: leaf for fingerprint, leaf in self._leaves.items() if fingerprint in by_fingerprint
        }

        async def read_leaf(certificate: Certificate) -> None:
            stored, _ = await self.store.read_version(certificate.id)
            if stored is not None and stored.certificate.fingerprint == certificate.fingerprint:
                try:
                    self._leaves[certificate.fingerprint] = LeafCertificateDetails.from_pem(stored.cert)
                except ValueError:  # the record was edited manually
                    return

        with trio.move_on_after(_STEP_TIMEOUT_SECONDS):
            await map_concurrently(
                read_leaf,
                [certificate for fingerprint, certificate in by_fingerprint.items() if fingerprint not in self._leaves],
                max_concurrency=_MAX_CONCURRENT_READS,
            )

    async def _count_manual_actions(self, now: datetime) -> tuple[Mapping[str, int], bool]:
        """Count manual actions in the audit log, and return whether the whole period was read.

        Actions of this server and of agents don't count.
        """
        search = AuditSearchCriteria(since=to_unix_milliseconds(now - AUDIT_LOOKBACK_DAYS * _DAY))
        counts = Counter[str]()
        cursor = ""
        complete = False
        error = ""
        with trio.move_on_after(_STEP_TIMEOUT_SECONDS):
            while not (complete or error):
                page = await self.audit.search(search, limit=1000, before=cursor)
                counts.update(
                    entry.action
                    for entry in page.entries
                    if entry.action in _MANUAL_ACTIONS
                    and (entry.action != REVOKE_ACTION or entry.serial)  # only what a CA has confirmed
                    and not (entry.refused or self._is_automatic_actor(entry.actor))
                )
                cursor = page.cursor
                complete = page.complete
                error = page.storage_error
        return {AUDIT_ACTIONS[name].label: counts[name] for name in _MANUAL_ACTIONS}, complete

    def _is_automatic_actor(self, actor: str) -> bool:
        """Return True for this server and for an agent. The holder of a revoked token is unknown."""
        token = self.deps.state.tokens.get(actor.removeprefix("token "))
        return actor == SYSTEM_ACTOR or (token is not None and token.rules.is_agent)

    async def _project_renewal_load(
        self, certificates: Sequence[Certificate], now: datetime
    ) -> Sequence[RenewalLoadProjection]:
        """Return the renewal rate at each CA with the current lifetimes, and with shorter lifetimes."""
        window = self.deps.settings.common.cert_days_renewal
        certificate_counts = Counter(certificate.next_issuer for certificate in certificates)
        load = defaultdict[tuple[str, int, RateLimitBucket | None], float](float)  # renewals a day; None: all
        async for certificate in CooperativeIterator(certificates):
            lifetime = get_validity_period(certificate)
            issuer = certificate.next_issuer
            if lifetime is None:
                continue
            try:
                order = self.deps.state.describe_order_for_rate_limits(
                    issuer, certificate.identifiers, certificate, now
                )
            except InvalidRequest:  # a record of another program, with names that can't be ordered
                continue
            lifetime_days = lifetime.length / _DAY
            buckets = budget.list_required_buckets(self.budgets.get_limits(issuer), order)
            for days in _PROJECTED_LIFETIME_DAYS:
                renewals_per_day = 1 / _compute_mean_renewal_interval_days(
                    round(min(lifetime_days, days or lifetime_days), 1), certificate.renewal_days or window
                )
                for bucket in (None, *buckets):
                    load[issuer, days, bucket] += renewals_per_day
        tightest = dict[tuple[str, int], tuple[float, str]]()  # its share, and the limit
        async for (issuer, days, bucket), per_day in CooperativeIterator(load.items()):
            limit = None if bucket is None else self.budgets.get_limits(issuer).get_limit(bucket.kind)
            if bucket is not None and limit is not None:
                used = per_day * (limit.interval / _DAY)
                if used > tightest.get((issuer, days), (0.0, ""))[0]:
                    tightest[issuer, days] = used, bucket.describe_limit(limit)
        return [
            RenewalLoadProjection(
                issuer=issuer,
                certificates=certificate_counts[issuer],
                days=days,
                per_day=load[issuer, days, None],
                used=tightest.get((issuer, days), (None, ""))[0],
                limit=tightest.get((issuer, days), (None, ""))[1],
            )
            for issuer in sorted(certificate_counts)
            for days in _PROJECTED_LIFETIME_DAYS
        ]


def get_discovered_key_type(discovered: DiscoveredCertificate) -> str:
    """Return the key type of a discovered certificate, spelled like `LeafCertificateDetails.key`."""
    return discovered.encryption.removesuffix("-0")


def _count_by_automation_level(rows: Sequence[CatalogueRow]) -> Mapping[str, int]:
    counts = Counter(map(classify_automation, rows))
    return {level: counts[level] for level in AUTOMATION_LEVELS}


def _count_by_frequency(values: Sequence[str]) -> Mapping[str, int]:
    return dict(Counter(values).most_common())


@lru_cache(maxsize=4096)
def _compute_mean_renewal_interval_days(lifetime_days: float, window: str) -> float:
    """Return how many days after its issuance a certificate with such a lifetime is renewed, on average."""
    begin = datetime(2026, 1, 1)  # noqa: DTZ001 only differences count
    try:
        renewal_window = pick_renewal_time(
            begin, begin + max(lifetime_days, 0.1) * _DAY, parse_renewal_window(window), ""
        )
    except InvalidRequest:  # a record of another program
        return max(lifetime_days, 0.1) * 2 / 3
    return (renewal_window.start - begin + (renewal_window.end - renewal_window.start) / 2) / _DAY
