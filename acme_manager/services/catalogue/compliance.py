"""The readiness report, for those who ask for proof: figures that anybody can count again.

Algorithms, keys and purposes are read from the certificates themselves. That takes a while with many, but only once.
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
_PATIENCE = 8.0  # seconds for each of the things that take long
_AT_ONCE = 16
_OTHERS = {Verdict.UNKNOWN, Verdict.KNOWN}
LOOKS_BACK = 90  # days
LIFETIMES = (100, 47)  # days: the longest that browsers accept from 15 March 2027, and from 15 March 2029
_BOTH = "client auth, server auth"
_EXPORT_LABELS = {
    EVENTS["host.redeliver"].words: "Had a destination get its certificates again",
    EVENTS["operation.start"].words: "Started a bulk action",
}
"""The labels of manual actions in the CSV and CycloneDX exports, where they differ. Scripts match on these labels."""
_SPANS = (0, *LIFETIMES)  # see Pace
_BY_HAND = (
    "certificate.renew",
    "certificate.restore",
    "certificate.revoke",
    "certificate.update",
    "host.redeliver",
    "operation.start",
)


class Leaf(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """What a certificate itself says, as domain/chain.py has it. `purposes` are its extended key usages."""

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
        one = describe_chain(pem)[0]
        return cls(
            subject=one.subject,
            issuer=intern(one.issuer),
            key=intern(one.key),
            signature=intern(one.signature),
            purposes=intern(", ".join(sorted(one.usages)) or "any"),
            begins=one.not_before,
            ends=one.not_after,
        )


class Pace(msgspec.Struct, frozen=True, kw_only=True):
    """What a lifetime means at a CA: renewals a day, and the share of its tightest rate limit that they need.

    `days` is 0 for the lifetimes of today. `used` is None if the CA has no limit.
    """

    issuer: str
    certificates: int
    days: int
    per_day: float
    used: float | None = None
    limit: str = ""


class Evidence(msgspec.Struct, frozen=True, kw_only=True):
    """The report. `counts` has certificates by property, then value; each property covers all that were read.

    `elsewhere` counts those of others that somebody has seen, by whether they are known (domain/discovery.py).
    `by_hand` counts what people have done in the last LOOKS_BACK days, by action of the audit log; `all_counted` says
    whether the log was read as far back. `unread` certificates could not be read in time: the next report goes on.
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
        """Return those of public CAs that identify servers and clients: their successors are for servers only."""
        public = {one.name for one in issuers.values() if one.type == ACME and one.ca_bundle is None}
        return [one for one, leaf in self.certificates if leaf.purposes == _BOTH and one.next_issuer in public]

    @property
    def chain(self) -> str:
        """The state of the audit log's chain."""
        if self.audit.breaks:
            return "altered"
        return "checked in part" if self.audit.next else "intact"

    @property
    def figures(self) -> Iterator[tuple[str, str, object]]:
        """All of it as lines: what is counted, the value, and the number."""
        yield from (("report", "date", self.at.isoformat(timespec="seconds")), ("audit log", "chain", self.chain))
        yield "audit log", "digest", self.audit.digest
        groups = {"certificates": {"all": self.total, "not read": self.unread}, "automation": self.automation}
        groups["found elsewhere"] = self.elsewhere
        groups["discovered key"] = self.discovered_keys
        manual_actions = {_EXPORT_LABELS.get(label, label): number for label, number in self.by_hand.items()}
        for name, values in {**groups, f"by hand in {LOOKS_BACK} days": manual_actions, **self.counts}.items():
            for value, number in values.items():
                yield name, value, number
        for one in self.paces:
            lifetime = f"{one.days} days" if one.days else "today"
            yield f"renewals a day, lifetime {lifetime}", one.issuer, round(one.per_day, 1)
            if one.used is not None:
                yield f"% of its limit, lifetime {lifetime}", one.issuer, round(100 * one.used, 1)


@attrs.define(kw_only=True, eq=False, repr=False)
class Witness:
    """Makes the report, on any node."""

    base: Base
    store: CertificateStore
    catalogue: Catalogue
    activity: ActivityServices
    audit: Audit
    budgets: Budgets
    _leaves: dict[str, Leaf] = attrs.field(factory=dict, init=False)  # by the certificate's fingerprint

    async def report(self) -> Evidence:
        """Look at everything. Raises StorageUnavailable, StorageDenied."""
        rows, now = await self.catalogue.by_expiry(EVERYTHING), self.base.clock.now()
        with lone_error():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._read, [row.certificate for row in rows])
                by_hand, all_counted = await self._by_hand(now)
                audit = await self.audit.verify()
        seen = await self.activity.sightings.find(EVERYTHING)
        known = ((row.certificate, self._leaves.get(row.certificate.fingerprint)) for row in rows)
        found = [(one, leaf) for one, leaf in known if leaf]
        discovered = [certificate.about for certificate in seen if counts_in_reports(certificate)]
        return Evidence(
            at=now,
            total=len(rows),
            unread=len(rows) - len(found),
            automation=self._automation(rows),
            elsewhere=_counted([one.verdict for one in seen if one.verdict in _OTHERS]),
            by_hand=by_hand,
            all_counted=all_counted,
            counts={
                "key": _counted([leaf.key for _, leaf in found]),
                "signature": _counted([leaf.signature for _, leaf in found]),
                "purposes": _counted([leaf.purposes for _, leaf in found]),
                "owner": _counted([one.owner for one, _ in found]),
            },
            paces=await self._paces([row.certificate for row in rows], now),
            audit=audit,
            certificates=found,
            discovered=discovered,
            discovered_keys=_counted([key_name(sighting) for sighting in discovered]),
        )

    async def _read(self, certificates: Sequence[Certificate]) -> None:
        """Read those that are new, as many as there is time for."""
        there = {one.fingerprint: one for one in certificates}
        self._leaves = {name: leaf for name, leaf in self._leaves.items() if name in there}

        async def read(one: Certificate) -> None:
            stored, _ = await self.store.read_version(one.id)
            if stored is not None and stored.certificate.fingerprint == one.fingerprint:
                try:
                    self._leaves[one.fingerprint] = Leaf.of(stored.cert)
                except ValueError:  # edited by hand
                    return

        with trio.move_on_after(_PATIENCE):
            await together(read, [one for name, one in there.items() if name not in self._leaves], at_once=_AT_ONCE)

    def _automation(self, rows: Sequence[CatalogueRow]) -> Mapping[str, int]:
        """Count how far each certificate comes without people."""
        found = Counter[str]()
        for row in rows:
            host = "installed" if self.activity.reports.standing(row.certificate) else "renewed"
            found["wrong" if row.wrong else "served" if row.seen else host] += 1
        return {name: found[name] for name in ("served", "installed", "renewed", "wrong")}

    async def _by_hand(self, now: datetime) -> tuple[Mapping[str, int], bool]:
        """Count what people have done, in the audit log: neither this server, nor hosts for themselves."""
        search, found = AuditSearch(since=milliseconds(now - LOOKS_BACK * _DAY)), Counter[str]()
        cursor, complete, trouble = "", False, ""
        with trio.move_on_after(_PATIENCE):
            while not (complete or trouble):
                page = await self.audit.search(search, limit=1000, before=cursor)
                found.update(
                    one.action
                    for one in page.entries
                    if one.action in _BY_HAND
                    and not (one.refused or one.actor == SYSTEM or one.purpose.startswith(PURPOSE))
                )
                cursor, complete, trouble = page.cursor, page.complete, page.trouble
        return {EVENTS[name].words: found[name] for name in _BY_HAND}, complete

    async def _paces(self, certificates: Sequence[Certificate], now: datetime) -> Sequence[Pace]:
        """Return how often renewals come at each CA with the lifetimes of today, and with shorter ones."""
        window = self.base.context.settings.common.cert_days_renewal
        numbers = Counter(one.next_issuer for one in certificates)
        load = defaultdict[tuple[str, int, Bucket | None], float](float)  # renewals a day; None: all
        async for one in Gently(certificates):
            life, issuer = life_of(one), one.next_issuer
            if life is None:
                continue
            try:
                wanted = self.base.state.order_for(issuer, one.identifiers, one, now)
            except InvalidRequest:  # a record of another program, with names that can't be ordered
                continue
            length, buckets = life.length / _DAY, budget.needed(self.budgets.limits(issuer), wanted)
            for days in _SPANS:
                often = 1 / _interval(round(min(length, days or length), 1), one.renewal_days or window)
                for bucket in (None, *buckets):
                    load[issuer, days, bucket] += often
        tightest = dict[tuple[str, int], tuple[float, str]]()  # its share, and the limit
        async for (issuer, days, bucket), per_day in Gently(load.items()):
            if bucket is not None and (limit := self.budgets.limits(issuer).of(bucket.kind)) is not None:
                used = per_day * (limit.interval / _DAY)
                if used > tightest.get((issuer, days), (0.0, ""))[0]:
                    tightest[issuer, days] = used, bucket.in_words(limit)
        return [
            Pace(
                issuer=issuer,
                certificates=numbers[issuer],
                days=days,
                per_day=load[issuer, days, None],
                used=tightest.get((issuer, days), (None, ""))[0],
                limit=tightest.get((issuer, days), (None, ""))[1],
            )
            for issuer in sorted(numbers)
            for days in _SPANS
        ]


def key_name(sighting: Sighting) -> str:
    """Return the key type of a discovered certificate, spelled like `Leaf.key`."""
    return sighting.encryption.removesuffix("-0")


def _counted(values: Sequence[str]) -> Mapping[str, int]:
    return dict(Counter(values).most_common())


@lru_cache(maxsize=4096)
def _interval(days: float, window: str) -> float:
    """Return how many days after its issuance a certificate with such a lifetime is renewed, on average."""
    begin = datetime(2026, 1, 1)  # noqa: DTZ001 only differences count
    try:
        found = draw(begin, begin + max(days, 0.1) * _DAY, parse_window(window), "")
    except InvalidRequest:  # a record of another program
        return max(days, 0.1) * 2 / 3
    return (found.start - begin + (found.end - found.start) / 2) / _DAY
