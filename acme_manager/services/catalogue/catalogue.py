"""All certificates for the pages of the UI: searched, sorted and counted, each with its condition."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, tzinfo
from itertools import islice
from typing import TypeVar

import structlog
import trio
from msgspec.structs import replace

from acme_manager.config.model import Config
from acme_manager.domain.access import EVERYTHING, Access
from acme_manager.domain.certificate import Certificate, CertificateId, is_own
from acme_manager.domain.condition import CODES, SHOWN_FOR, Code, ConditionFacts
from acme_manager.domain.condition_rules import condition, failed_request
from acme_manager.domain.forecast import NEVER, Kept
from acme_manager.domain.host_report import HostUse
from acme_manager.domain.renewal_plan import life_of
from acme_manager.errors import CertificateNotFound
from acme_manager.services.activity.attempts import REMOVED, open_attempts
from acme_manager.services.activity.host_reports import Reports
from acme_manager.services.catalogue.row import SORT_KEYS, CatalogueRow, batches, in_order, make_row
from acme_manager.services.catalogue.views import (
    CatalogueEntry,
    CataloguePage,
    CatalogueQuery,
    CryptoInventory,
    Facets,
    FoundCertificates,
    Overview,
    WorkUnderWay,
    calendar_of,
    count_facets,
    find,
    take_inventory,
    timeline,
    words_of,
)
from acme_manager.services.renewal.plans import Plans
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.runtime.queues import Agenda, Backlog
from acme_manager.services.state.tables import Table
from acme_manager.util.concurrency import Bell, Gently

_log = structlog.get_logger(__name__)

T = TypeVar("T")


_HERE: Mapping[HostUse, Sequence[str]] = {HostUse.CURRENT: ("this server",)}
_SLICE = 25  # rows processed before other tasks may run
_IDLE = 60.0  # seconds between updates while nothing changes and nobody asks
_PAUSE = 1.0  # seconds between those that nobody has asked for: an order changes its row several times
_SEARCHES_END = 600.0  # seconds after the last search, until which the next one is quicker
_MOST_KNOWN = 1000  # kinds of access for which facets or words are cached


class CurrentRows:
    """A row for each certificate, with its condition, in step with this node's copy of the state.

    They are made when somebody first looks, since many nodes are never asked for pages. From then on, a row is updated
    when something about the certificate changes, or when the time comes at which its condition changes. Enter
    `following` before use.
    """

    def __init__(self, base: Base, plans: Plans, reports: Reports) -> None:
        self.state, self.settings, self.clock = base.state, base.context.settings, base.clock
        self.plans, self.reports, self.attempts = plans, reports, open_attempts(base.ring)
        self.failed: set[str] = set()  # keys of failed requests for certificates that don't exist
        self.wanted = False  # whether somebody has looked
        self.bell = Bell()  # rings when something is to be updated
        self.version = 0  # of the list of certificates, whatever their conditions
        self._config: Config | None = None  # that all rows are based on
        self._rows = Table[CatalogueRow]()
        self._touched = Backlog()
        self._agenda = Agenda()  # when conditions change with time

    @contextmanager
    def following(self) -> Iterator[None]:
        """Stay in step with the state while the block runs."""
        with ExitStack() as stack:
            state = self.state
            stack.enter_context(state.certificates.watched_by(self._certificate_changed))
            for watched in (state.renewals, state.disclosures, self.attempts, self.reports):
                stack.enter_context(watched.watched_by(self._touch))
            stack.enter_context(state.operations.watched_by(lambda _id: self._touch_all()))
            stack.enter_context(self.attempts.following())
            yield

    def _certificate_changed(self, key: str) -> None:
        attempt = self.attempts.get(key)
        if attempt and not attempt.running and attempt.outcome != REMOVED and self.state.certificates.get(key) is None:
            self.attempts.remove(key)  # a failure no longer matters once the certificate has been removed on purpose
        self._touch(key)

    def _touch(self, key: str) -> None:
        if self.wanted:
            self._touched.add(key)
            self.bell.ring()

    def _touch_all(self) -> None:
        self._touched.add_all(self.state.certificates.keys())
        self.bell.ring()

    async def keep_up(self) -> datetime:
        """Update the rows that need it, and return the time for which all are correct."""
        self.state.require_loaded()
        if not self.wanted:
            self.wanted = True
            for key in tuple(self.attempts.keys()):
                self._touched.add(key)
        if self.settings.config is not self._config:  # as at the first look
            self._config = self.settings.config
            self._touch_all()
        now = self.clock.now()
        async for due in Gently(self._agenda.pop_due(now.timestamp())):
            self._touched.add(due)
        while batch := tuple(islice(self._touched.take(), _SLICE)):
            for key in batch:
                try:
                    self._refresh(key, now)
                except Exception:  # noqa: BLE001 an unexpected record must not hide the others
                    _log.exception(
                        "internal error while computing the status of a certificate; the certificate may be missing "
                        "from lists. Please report this as a bug",
                        key=key,
                    )
                    self._drop(key)
            await trio.lowlevel.checkpoint()
        return now

    def _refresh(self, key: str, now: datetime) -> None:
        certificate = self.state.certificates.get(key)
        if certificate is None:
            self._drop(key)
            self._judge_request(key, now)
            return
        self.failed.discard(key)
        issuer = self.settings.issuers.get(certificate.next_issuer)
        row = self._rows.get(key)
        if row is None or row.certificate is not certificate or row.issuer is not issuer:
            row = make_row(key, certificate, issuer)
            self._rows.put(key, row)
            self.version += 1
        facts = self.facts_of(certificate, now)
        said = condition(facts, now)
        row.judge(said, facts)
        row.behind = any(use is HostUse.UNSEEN or facts.is_behind(use, now) for use in facts.hosts)
        self._look_again(key, said.until)

    def _judge_request(self, key: str, now: datetime) -> None:
        """Show a failed request that left no certificate, for a limited time."""
        attempt = self.attempts.get(key)
        said = None if attempt is None else failed_request(attempt, now)
        (self.failed.discard if said is None else self.failed.add)(key)
        failed_at = None if attempt is None else attempt.failed_at
        ends = () if failed_at is None else (failed_at, failed_at + SHOWN_FOR)
        self._look_again(key, min((at for at in ends if at > now), default=None))

    def _look_again(self, key: str, at: datetime | None) -> None:
        if at is None:
            self._agenda.remove(key)
        else:
            self._agenda.put(key, at.timestamp())

    def _drop(self, key: str) -> None:
        """Remove a row, if there is one."""
        if self._rows.get(key) is not None:
            self._rows.remove(key)
            self.version += 1

    def facts_of(self, certificate: Certificate, now: datetime) -> ConditionFacts:
        """Return what the condition of a certificate follows from."""
        demands = self.state.demands_on(certificate)
        hosts = _HERE if is_own(certificate) else self.reports.uses(certificate)
        lagging = any(use.old for use in hosts)
        return ConditionFacts(
            life=life_of(certificate),
            plan=self.plans.readable_plan(certificate, now),
            renewal=self.state.renewal(certificate),
            issuer=certificate.next_issuer,
            configured=self.plans.has_issuer(certificate, demands),
            client=bool(certificate.acme_account),
            held=demands.held,
            revoked=bool(certificate.revoked_at),
            disclosed=self.state.disclosed(certificate),
            host_key=bool(certificate.csr),
            hosts=hosts,
            predecessor_end=self.reports.predecessor_end(certificate) if lagging else None,
            never_delivered=self.reports.never_delivered(certificate) if lagging else (),
            attempt=self.attempts.get(certificate.id.key),
        )

    def visible(self, access: Access) -> list[CatalogueRow]:
        """Return the visible rows, in the order of their keys."""
        if access.owner is None:
            return self._rows.records()
        found = self._rows.of(access.owner)
        return [row for row in found if access.covers(row.certificate)] if access.limited else found


class Catalogue:
    """Enter `following` before use. `access` is what the viewer may see.

    Queries raise StorageUnavailable until this node knows all certificates.
    """

    def __init__(self, rows: CurrentRows) -> None:
        self._rows, self._state, self._attempts, self._reports = rows, rows.state, rows.attempts, rows.reports
        self.following = rows.following
        self._facets: dict[Access, tuple[int, Facets]] = {}
        self._by_expiry: dict[Access, tuple[int, list[CatalogueRow]]] = {}
        self._searched_at = math.inf  # monotonic time of the last search; infinity: its memory is free again
        self._words: dict[Access, tuple[int, frozenset[str]]] = {}

    async def run(self) -> None:
        """Keep the rows up to date between queries, so that these need not wait. Never returns."""
        await self._state.loaded.wait()
        while True:
            if self._rows.wanted:
                await self._rows.keep_up()
            if trio.current_time() > self._searched_at + _SEARCHES_END:
                self._searched_at = math.inf
                async for row in Gently(self._rows.visible(EVERYTHING)):
                    row.searched = ""
            await self._rows.plans.forget_lines()
            await trio.sleep(_PAUSE)
            with trio.move_on_after(_IDLE):
                await self._rows.bell.wait()

    async def rows(self, access: Access, query: CatalogueQuery) -> CataloguePage:
        """Return a page of the table."""
        now = await self._rows.keep_up()
        if query.q:
            self._searched_at = trio.current_time()
        visible, found, counts = self._rows.visible(access), list[CatalogueRow](), Counter[Code]()
        reported = self._reports.certificates()
        async for batch in batches(visible):
            matching = query.matching(batch, now.timestamp(), reported)
            counts.update([row.code for row in matching])
            found += [row for row in matching if row.code in query.conditions] if query.conditions else matching
        page = await in_order(
            found, SORT_KEYS[query.sort], descending=query.descending, offset=query.offset, limit=query.limit
        )
        return CataloguePage(
            rows=await self._entries(page, now),
            total=len(found),
            offset=query.offset,
            limit=query.limit,
            counts=_every_code(counts),
            facets=await self._once(self._facets, access, visible, count_facets),
        )

    async def find(self, access: Access, text: str, most: int) -> FoundCertificates:
        """Return the certificates that fit a few words best."""
        await self._rows.keep_up()
        self._searched_at = trio.current_time()
        return await find(self._rows.visible(access), text, most)

    async def words(self, access: Access) -> frozenset[str]:
        """Return the words in what people have named."""
        self._searched_at = trio.current_time()
        return await self._once(self._words, access, self._rows.visible(access), words_of)

    async def behind(self, access: Access) -> Sequence[CertificateId]:
        """Return the certificates that some host should have by now, and does not use, as far as anybody can see."""
        await self._rows.keep_up()
        return [row.certificate.id for row in self._rows.visible(access) if row.behind]

    async def kept(self, access: Access) -> Iterator[Kept]:
        """Return what a forecast needs of the visible certificates."""
        await self._rows.keep_up()
        return (row.kept for row in self._rows.visible(access))

    async def by_expiry(self, access: Access) -> list[CatalogueRow]:
        """Return all visible rows; those that expire first come first."""
        await self._rows.keep_up()

        async def sort(rows: Sequence[CatalogueRow]) -> list[CatalogueRow]:
            return await in_order(rows, SORT_KEYS["expires"], limit=len(rows))

        return await self._once(self._by_expiry, access, self._rows.visible(access), sort)

    async def entry(self, id: CertificateId) -> CatalogueEntry:
        """Return one certificate, without the rows of the others. Raises CertificateNotFound."""
        self._state.require_loaded()
        certificate = self._state.certificates.get(id.key)
        if certificate is None:
            raise CertificateNotFound(id.key)
        issuer = self._rows.settings.issuers.get(certificate.next_issuer)
        return self._entry(make_row(id.key, certificate, issuer), self._rows.clock.now())

    async def overview(
        self, access: Access, *, most: int = 1000, coming: int = 12, days: int = 30, zone: tzinfo = UTC
    ) -> Overview:
        """Return the home page, with at most `most` problems, and the `coming` certificates that are due next.

        Its days are those of a time zone.
        """
        now = await self._rows.keep_up()
        visible, counts = self._rows.visible(access), Counter[Code]()
        wrong, following = list[CatalogueRow](), list[CatalogueRow]()
        latest, seen = NEVER, 0  # the first is the latest due date in `following`, once that is full
        async for batch in batches(visible):
            counts.update([row.code for row in batch])
            seen += sum([row.seen for row in batch])
            wrong += [row for row in batch if row.wrong]
            following += [row for row in batch if row.due < latest and not (row.wrong or row.forced)]
            following = sorted(following, key=SORT_KEYS["due"])[:coming]
            if len(following) == coming:
                latest = following[-1].due
        urgent = await in_order(wrong, SORT_KEYS["condition"], limit=most)
        return Overview(
            at=now,
            total=len(visible),
            seen=seen,
            counts=_every_code(counts),
            wrong=await self._entries(urgent, now),
            wrong_total=len(wrong),
            requests=self._failed_requests(access, now, most),
            following=await self._entries(following, now),
            running=self._running(access, now),
            days=await calendar_of(visible, now.astimezone(zone), days),
        )

    async def inventory(self, access: Access) -> CryptoInventory:
        """Count the certificates by their properties."""
        now = await self._rows.keep_up()
        visible, reported = self._rows.visible(access), self._reports.certificates()
        hosts = self._reports.hosts()
        number = sum(hosts.values()) if access.owner is None else hosts.get(access.owner, 0)
        if access.limited:
            seen = (self._reports.of(row.certificate.id) for row in visible if row.key in reported)
            number = len({host.report.host for found in seen for host, _ in found})
        return await take_inventory(visible, now, hosts=number, reported=reported)

    async def _entries(self, rows: Sequence[CatalogueRow], now: datetime) -> list[CatalogueEntry]:
        found = list[CatalogueEntry]()
        for start in range(0, len(rows), _SLICE):
            found += [self._entry(row, now) for row in rows[start : start + _SLICE]]
            await trio.lowlevel.checkpoint()
        return found

    def _entry(self, row: CatalogueRow, now: datetime) -> CatalogueEntry:
        facts = self._rows.facts_of(row.certificate, now)
        return CatalogueEntry(
            key=row.key,
            certificate=row.certificate,
            condition=condition(facts, now),
            plan=facts.plan,
            timeline=None if facts.life is None else timeline(facts.life, facts.plan, now),
            labels=row.labels,
            key_type=row.key_type,
            challenge=row.challenge,
        )

    async def _once(
        self,
        known: dict[Access, tuple[int, T]],
        access: Access,
        rows: Sequence[CatalogueRow],
        count: Callable[[Sequence[CatalogueRow]], Awaitable[T]],
    ) -> T:
        """Return what depends on which certificates there are, not on their condition: usually it is `known`."""
        version, found = self._rows.version, known.get(access)
        if found is None or found[0] != version:
            if len(known) > _MOST_KNOWN:
                known.clear()
            found = known[access] = version, await count(rows)
        return found[1]

    def _failed_requests(self, access: Access, now: datetime, most: int) -> list[WorkUnderWay]:
        found = sorted(self._works(self._rows.failed, access), key=lambda work: work.attempt.began, reverse=True)
        return [replace(work, condition=failed_request(work.attempt, now)) for work in found[:most]]

    def _running(self, access: Access, now: datetime) -> list[WorkUnderWay]:
        found = (work for work in self._works(self._attempts.keys(), access) if work.attempt.goes_on(now))
        return sorted(found, key=lambda work: work.attempt.began)

    def _works(self, keys: Iterable[str], access: Access) -> list[WorkUnderWay]:
        """Return the visible ones by name, which stays the order of what began at the same time, on every node."""
        found = [
            WorkUnderWay(id=CertificateId.from_key(key), attempt=attempt, certificate=self._state.certificates.get(key))
            for key in sorted(keys)
            if access.owner is None or key.startswith(f"{access.owner}/")
            if (attempt := self._attempts.get(key)) is not None
        ]
        return [one for one in found if not access.limited or access.covers(one.about)]


def _every_code(counts: Mapping[Code, int]) -> dict[Code, int]:
    return {code: counts.get(code, 0) for code in CODES}
