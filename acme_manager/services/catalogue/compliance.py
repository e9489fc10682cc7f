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

from acme_manager.config.model import ACME, IssuerConfig
from acme_manager.domain import budget
from acme_manager.domain.access import EVERYTHING
from acme_manager.domain.audit import EVENTS, SYSTEM, AuditSearch
from acme_manager.domain.budget import Bucket
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.chain import describe_chain
from acme_manager.domain.discovery import Sighting, Verdict
from acme_manager.domain.renewal_plan import draw, life_of, parse_window
from acme_manager.domain.times import milliseconds
from acme_manager.errors import InvalidRequest
from acme_manager.services.access.enrollment import PURPOSE
from acme_manager.services.activity.wiring import ActivityServices
from acme_manager.services.audit.log import Audit
from acme_manager.services.audit.segments import Verdict as ChainVerdict
from acme_manager.services.catalogue.catalogue import Catalogue
from acme_manager.services.catalogue.row import CatalogueRow
from acme_manager.services.catalogue.weaknesses import counts_in_reports
from acme_manager.services.certificate_store.store import CertificateStore
from acme_manager.services.limits.budgets import Budgets
from acme_manager.services.runtime.dependencies import Base
from acme_manager.util.concurrency import Gently, lone_error, together

_DAY = timedelta(days=1)
_PATIENCE = 8.0  # for reading certificates, and for reading the audit log
_AT_ONCE = 16
_OTHERS = {Verdict.UNKNOWN, Verdict.KNOWN}
LOOKS_BACK = 90
LIFETIMES = (100, 47)  # what browsers accept from 15 March 2027, and from 15 March 2029
_BOTH = "client auth, server auth"
_EXPORT_LABELS = {
    EVENTS["host.redeliver"].words: "Had a destination get its certificates again",
    EVENTS["operation.start"].words: "Started a bulk action",
}
"""The labels of manual actions in the CSV and CycloneDX exports, where they differ. Scripts match on these labels."""
_SPANS = (0, *LIFETIMES)  # 0 stands for the current lifetimes
_BY_HAND = (
    "certificate.renew",
    "certificate.restore",
    "certificate.revoke",
    "certificate.update",
    "host.redeliver",
    "operation.start",
)


class Leaf(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The properties parsed from a leaf certificate (domain/chain.py). `purposes` are its extended key usages."""

    subject: str
    issuer: str
    key: str
    signature: str
    purposes: str
    begins: datetime
    ends: datetime

    @classmethod
    def of(cls, pem: str) -> Leaf:
        """Read the first certificate of a PEM text. Raises ValueError."""
        leaf = describe_chain(pem)[0]
        return cls(
            subject=leaf.subject,
            issuer=intern(leaf.issuer),
            key=intern(leaf.key),
            signature=intern(leaf.signature),
            purposes=intern(", ".join(sorted(leaf.usages)) or "any"),
            begins=leaf.not_before,
            ends=leaf.not_after,
        )


class Pace(msgspec.Struct, frozen=True, kw_only=True):
    """The renewals per day at a CA for a given lifetime, and the share of its tightest rate limit that they use.

    `days` is 0 for the current lifetimes. `used` is None if the CA has no limit.
    """

    issuer: str
    certificates: int
    days: int
    per_day: float
    used: float | None = None
    limit: str = ""


class Evidence(msgspec.Struct, frozen=True, kw_only=True):
    """The compliance report.

    `counts` has certificates by property, then value; each property covers all certificates that were read. `elsewhere`
    counts discovered certificates that are unmanaged or ignored (domain/discovery.py). `by_hand` counts manual actions
    of the last AUDIT_LOOKBACK_DAYS days, by audit action; `all_counted` is True if the audit log was read that far
    back. `unread` certificates could not be read in time: the next report continues with them.
    """

    at: datetime
    total: int
    unread: int
    automation: Mapping[str, int]
    elsewhere: Mapping[str, int]
    by_hand: Mapping[str, int]
    all_counted: bool
    counts: Mapping[str, Mapping[str, int]]
    paces: Sequence[Pace]
    audit: ChainVerdict
    certificates: Sequence[tuple[Certificate, Leaf]]
    discovered: Sequence[Sighting]
    """The discovered certificates that are not in `certificates`."""
    discovered_keys: Mapping[str, int]

    def losing(self, issuers: Mapping[str, IssuerConfig]) -> Sequence[Certificate]:
        """Return the client-and-server certificates from public CAs, whose successors will be for servers only."""
        public_issuers = {
            issuer.name for issuer in issuers.values() if issuer.type == ACME and issuer.ca_bundle is None
        }
        return [
            certificate
            for certificate, leaf in self.certificates
            if leaf.purposes == _BOTH and certificate.next_issuer in public_issuers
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
        groups = {"certificates": {"all": self.total, "not read": self.unread}, "automation": self.automation}
        groups["found elsewhere"] = self.elsewhere
        groups["discovered key"] = self.discovered_keys
        manual_actions = {_EXPORT_LABELS.get(label, label): number for label, number in self.by_hand.items()}
        for name, values in {**groups, f"by hand in {LOOKS_BACK} days": manual_actions, **self.counts}.items():
            for value, number in values.items():
                yield name, value, number
        for projection in self.paces:
            lifetime = f"{projection.days} days" if projection.days else "today"
            yield f"renewals a day, lifetime {lifetime}", projection.issuer, round(projection.per_day, 1)
            if projection.used is not None:
                yield f"% of its limit, lifetime {lifetime}", projection.issuer, round(100 * projection.used, 1)


@attrs.define(kw_only=True, eq=False, repr=False)
class Witness:
    """Builds the compliance report. Works on any node."""

    base: Base
    store: CertificateStore
    catalogue: Catalogue
    activity: ActivityServices
    audit: Audit
    budgets: Budgets
    _leaves: dict[str, Leaf] = attrs.field(factory=dict, init=False)  # by the certificate's fingerprint

    async def report(self) -> Evidence:
        """Collect all figures of the compliance report. Raises StorageUnavailable, StorageDenied."""
        rows = await self.catalogue.by_expiry(EVERYTHING)
        now = self.base.clock.now()
        with lone_error():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._read, [row.certificate for row in rows])
                manual_actions, all_counted = await self._by_hand(now)
                audit = await self.audit.verify()
        all_discovered = await self.activity.sightings.find(EVERYTHING)
        cached = ((row.certificate, self._leaves.get(row.certificate.fingerprint)) for row in rows)
        parsed = [(certificate, leaf) for certificate, leaf in cached if leaf]
        discovered = [certificate.about for certificate in all_discovered if counts_in_reports(certificate)]
        return Evidence(
            at=now,
            total=len(rows),
            unread=len(rows) - len(parsed),
            automation=self._automation(rows),
            elsewhere=_counted(
                [certificate.verdict for certificate in all_discovered if certificate.verdict in _OTHERS]
            ),
            by_hand=manual_actions,
            all_counted=all_counted,
            counts={
                "key": _counted([leaf.key for _, leaf in parsed]),
                "signature": _counted([leaf.signature for _, leaf in parsed]),
                "purposes": _counted([leaf.purposes for _, leaf in parsed]),
                "owner": _counted([certificate.owner for certificate, _ in parsed]),
            },
            paces=await self._paces([row.certificate for row in rows], now),
            audit=audit,
            certificates=parsed,
            discovered=discovered,
            discovered_keys=_counted([key_name(certificate) for certificate in discovered]),
        )

    async def _read(self, certificates: Sequence[Certificate]) -> None:
        """Parse the certificates that are not cached yet, as many as the timeout allows."""
        by_fingerprint = {certificate.fingerprint: certificate for certificate in certificates}
        self._leaves = {
            fingerprint: leaf for fingerprint, leaf in self._leaves.items() if fingerprint in by_fingerprint
        }

        async def read_leaf(certificate: Certificate) -> None:
            stored, _ = await self.store.read_version(certificate.id)
            if stored is not None and stored.certificate.fingerprint == certificate.fingerprint:
                try:
                    self._leaves[certificate.fingerprint] = Leaf.of(stored.cert)
                except ValueError:  # the record was edited manually
                    return

        with trio.move_on_after(_PATIENCE):
            await together(
                read_leaf,
                [certificate for fingerprint, certificate in by_fingerprint.items() if fingerprint not in self._leaves],
                at_once=_AT_ONCE,
            )

    def _automation(self, rows: Sequence[CatalogueRow]) -> Mapping[str, int]:
        """Count the certificates by the last stage that they reach automatically."""
        counts = Counter[str]()
        for row in rows:
            unverified_stage = "installed" if self.activity.reports.standing(row.certificate) else "renewed"
            if row.wrong:
                counts["wrong"] += 1
            elif row.seen:
                counts["served"] += 1
            else:
                counts[unverified_stage] += 1
        return {name: counts[name] for name in ("served", "installed", "renewed", "wrong")}

    async def _by_hand(self, now: datetime) -> tuple[Mapping[str, int], bool]:
        """Count manual actions in the audit log, and return whether the whole period was read.

        Actions of this server and of host tokens don't count.
        """
        search = AuditSearch(since=milliseconds(now - LOOKS_BACK * _DAY))
        counts = Counter[str]()
        cursor = ""
        complete = False
        error = ""
        with trio.move_on_after(_PATIENCE):
            while not (complete or error):
                page = await self.audit.search(search, limit=1000, before=cursor)
                counts.update(
                    entry.action
                    for entry in page.entries
                    if entry.action in _BY_HAND
                    and not (entry.refused or entry.actor == SYSTEM or entry.purpose.startswith(PURPOSE))
                )
                cursor = page.cursor
                complete = page.complete
                error = page.trouble
        return {EVENTS[name].words: counts[name] for name in _BY_HAND}, complete

    async def _paces(self, certificates: Sequence[Certificate], now: datetime) -> Sequence[Pace]:
        """Return the renewal rate at each CA with the current lifetimes, and with shorter lifetimes."""
        window = self.base.context.settings.common.cert_days_renewal
        certificate_counts = Counter(certificate.next_issuer for certificate in certificates)
        load = defaultdict[tuple[str, int, Bucket | None], float](float)  # renewals a day; None: all
        async for certificate in Gently(certificates):
            lifetime = life_of(certificate)
            issuer = certificate.next_issuer
            if lifetime is None:
                continue
            try:
                order = self.base.state.order_for(issuer, certificate.identifiers, certificate, now)
            except InvalidRequest:  # a record of another program, with names that can't be ordered
                continue
            lifetime_days = lifetime.length / _DAY
            buckets = budget.needed(self.budgets.limits(issuer), order)
            for days in _SPANS:
                renewals_per_day = 1 / _interval(
                    round(min(lifetime_days, days or lifetime_days), 1), certificate.renewal_days or window
                )
                for bucket in (None, *buckets):
                    load[issuer, days, bucket] += renewals_per_day
        tightest = dict[tuple[str, int], tuple[float, str]]()  # its share, and the limit
        async for (issuer, days, bucket), per_day in Gently(load.items()):
            limit = None if bucket is None else self.budgets.limits(issuer).of(bucket.kind)
            if bucket is not None and limit is not None:
                used = per_day * (limit.interval / _DAY)
                if used > tightest.get((issuer, days), (0.0, ""))[0]:
                    tightest[issuer, days] = used, bucket.in_words(limit)
        return [
            Pace(
                issuer=issuer,
                certificates=certificate_counts[issuer],
                days=days,
                per_day=load[issuer, days, None],
                used=tightest.get((issuer, days), (None, ""))[0],
                limit=tightest.get((issuer, days), (None, ""))[1],
            )
            for issuer in sorted(certificate_counts)
            for days in _SPANS
        ]


def key_name(sighting: Sighting) -> str:
    """Return the key type of a discovered certificate, spelled like `LeafCertificateDetails.key`."""
    return sighting.encryption.removesuffix("-0")


def _counted(values: Sequence[str]) -> Mapping[str, int]:
    return dict(Counter(values).most_common())


@lru_cache(maxsize=4096)
def _interval(days: float, window: str) -> float:
    """Return how many days after its issuance a certificate with such a lifetime is renewed, on average."""
    begin = datetime(2026, 1, 1)  # noqa: DTZ001 only differences count
    try:
        renewal_window = draw(begin, begin + max(days, 0.1) * _DAY, parse_window(window), "")
    except InvalidRequest:  # a record of another program
        return max(days, 0.1) * 2 / 3
    return (renewal_window.start - begin + (renewal_window.end - renewal_window.start) / 2) / _DAY
