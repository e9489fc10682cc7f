"""Searches, sorts and counts all certificates, each with its condition, for the pages of the web UI."""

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
_IDLE = 60.0  # between updates while there are no changes and no queries
_PAUSE = 1.0  # between background updates: an order changes its row several times
_SEARCHES_END = 600.0  # how long search texts stay cached after the last search
_MOST_KNOWN = 1000  # for facets, sort orders and search words


class CurrentRows:
    """Keeps a row with the condition of each certificate, in sync with this node's copy of the state.

    Rows are built at the first query, because many nodes never serve pages. After that, a row is updated when its
    certificate changes, or at the time when its condition changes. Enter `watch_state` before use.
    """

    def __init__(self, base: Base, plans: Plans, reports: Reports) -> None:
        self.state = base.state
        self.settings = base.context.settings
        self.clock = base.clock
        self.plans = plans
        self.reports = reports
        self.attempts = open_attempts(base.ring)
        self.failed: set[str] = set()  # keys of failed requests for certificates that don't exist
        self.wanted = False  # True after the first query
        self.bell = Bell()
        self.version = 0  # changes with the list of certificates, but not with their conditions
        self._config: Config | None = None  # the configuration that all rows are based on
        self._rows = Table[CatalogueRow]()
        self._touched = Backlog()
        self._agenda = Agenda()  # when conditions change with time

    @contextmanager
    def following(self) -> Iterator[None]:
        """Track changes of the state while the block runs."""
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
        """Update the outdated rows, and return the time at which all rows are correct."""
        self.state.require_loaded()
        if not self.wanted:
            self.wanted = True
            for key in tuple(self.attempts.keys()):
                self._touched.add(key)
        if self.settings.config is not self._config:  # also true at the first query
            self._config = self.settings.config
            self._touch_all()
        now = self.clock.now()
        async for due_key in Gently(self._agenda.pop_due(now.timestamp())):
            self._touched.add(due_key)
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
        current_condition = condition(facts, now)
        row.judge(current_condition, facts)
        row.behind = any(use is HostUse.UNSEEN or facts.is_behind(use, now) for use in facts.hosts)
        self._look_again(key, current_condition.until)

    def _judge_request(self, key: str, now: datetime) -> None:
        """Track a failed request that left no certificate, for as long as it should be shown."""
        attempt = self.attempts.get(key)
        failure = None if attempt is None else failed_request(attempt, now)
        if failure is None:
            self.failed.discard(key)
        else:
            self.failed.add(key)
        failed_at = None if attempt is None else attempt.failed_at
        change_times = () if failed_at is None else (failed_at, failed_at + SHOWN_FOR)
        self._look_again(key, min((time for time in change_times if time > now), default=None))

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
        """Return the inputs from which a certificate's condition is computed."""
        requirements = self.state.demands_on(certificate)
        hosts = _HERE if is_own(certificate) else self.reports.uses(certificate)
        has_outdated_hosts = any(use.old for use in hosts)
        return ConditionFacts(
            life=life_of(certificate),
            plan=self.plans.readable_plan(certificate, now),
            renewal=self.state.renewal(certificate),
            issuer=certificate.next_issuer,
            configured=self.plans.has_issuer(certificate, requirements),
            client=bool(certificate.acme_account),
            held=requirements.held,
            revoked=bool(certificate.revoked_at),
            disclosed=self.state.disclosed(certificate),
            host_key=bool(certificate.csr),
            hosts=hosts,
            predecessor_end=self.reports.predecessor_end(certificate) if has_outdated_hosts else None,
            never_delivered=self.reports.never_delivered(certificate) if has_outdated_hosts else (),
            attempt=self.attempts.get(certificate.id.key),
        )

    def visible(self, access: Access) -> list[CatalogueRow]:
        """Return the visible rows, in the order of their keys."""
        if access.owner is None:
            return self._rows.records()
        owner_rows = self._rows.of(access.owner)
        return [row for row in owner_rows if access.covers(row.certificate)] if access.limited else owner_rows


class Catalogue:
    """Answers the web UI's queries about certificates. `access` is what the viewer may see.

    Enter `watch_state` before use. Queries raise StorageUnavailable until this node has loaded all certificates.
    """

    def __init__(self, rows: CurrentRows) -> None:
        self._rows = rows
        self._state = rows.state
        self._attempts = rows.attempts
        self._reports = rows.reports
        self.following = rows.following
        self._facets: dict[Access, tuple[int, Facets]] = {}
        self._by_expiry: dict[Access, tuple[int, list[CatalogueRow]]] = {}
        self._searched_at = math.inf  # monotonic time of the last search; infinity once the search cache is freed
        self._words: dict[Access, tuple[int, frozenset[str]]] = {}

    async def run(self) -> None:
        """Refresh the rows in the background, so that queries don't have to wait. Never returns."""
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
        """Return the page of the certificate table that a query selects."""
        now = await self._rows.keep_up()
        if query.q:
            self._searched_at = trio.current_time()
        visible = self._rows.visible(access)
        selected = list[CatalogueRow]()
        counts = Counter[Code]()
        reported = self._reports.certificates()
        async for batch in batches(visible):
            matching = query.matching(batch, now.timestamp(), reported)
            counts.update([row.code for row in matching])
            selected += [row for row in matching if row.code in query.conditions] if query.conditions else matching
        page = await in_order(
            selected, SORT_KEYS[query.sort], descending=query.descending, offset=query.offset, limit=query.limit
        )
        return CataloguePage(
            rows=await self._entries(page, now),
            total=len(selected),
            offset=query.offset,
            limit=query.limit,
            counts=_every_code(counts),
            facets=await self._once(self._facets, access, visible, count_facets),
        )

    async def find(self, access: Access, text: str, most: int) -> FoundCertificates:
        """Return the certificates that best match a search text."""
        await self._rows.keep_up()
        self._searched_at = trio.current_time()
        return await find(self._rows.visible(access), text, most)

    async def words(self, access: Access) -> frozenset[str]:
        """Return the words in the names, owners, issuers and labels of the visible certificates."""
        self._searched_at = trio.current_time()
        return await self._once(self._words, access, self._rows.visible(access), words_of)

    async def behind(self, access: Access) -> Sequence[CertificateId]:
        """Return the certificates that a host should use by now, but is not known to use."""
        await self._rows.keep_up()
        return [row.certificate.id for row in self._rows.visible(access) if row.behind]

    async def kept(self, access: Access) -> Iterator[Kept]:
        """Return the forecast input of each visible certificate."""
        await self._rows.keep_up()
        return (row.kept for row in self._rows.visible(access))

    async def by_expiry(self, access: Access) -> list[CatalogueRow]:
        """Return all visible rows, sorted by expiry date, earliest first."""
        await self._rows.keep_up()

        async def sort_by_expiry(rows: Sequence[CatalogueRow]) -> list[CatalogueRow]:
            return await in_order(rows, SORT_KEYS["expires"], limit=len(rows))

        return await self._once(self._by_expiry, access, self._rows.visible(access), sort_by_expiry)

    async def entry(self, id: CertificateId) -> CatalogueEntry:
        """Return one certificate's entry, without building the other rows. Raises CertificateNotFound."""
        self._state.require_loaded()
        certificate = self._state.certificates.get(id.key)
        if certificate is None:
            raise CertificateNotFound(id.key)
        issuer = self._rows.settings.issuers.get(certificate.next_issuer)
        return self._entry(make_row(id.key, certificate, issuer), self._rows.clock.now())

    async def overview(
        self, access: Access, *, most: int = 1000, coming: int = 12, days: int = 30, zone: tzinfo = UTC
    ) -> Overview:
        """Return the data of the home page.

        Includes at most `max_problems` problems, the `upcoming_count` certificates that are due next, and a renewal
        calendar of `days` days in the time zone `zone`.
        """
        now = await self._rows.keep_up()
        visible = self._rows.visible(access)
        counts = Counter[Code]()
        problem_rows = list[CatalogueRow]()
        upcoming = list[CatalogueRow]()
        # The latest due date in `upcoming`, once that list is full.
        latest_due = NEVER
        verified_count = 0
        async for batch in batches(visible):
            counts.update([row.code for row in batch])
            verified_count += sum([row.seen for row in batch])
            problem_rows += [row for row in batch if row.wrong]
            upcoming += [row for row in batch if row.due < latest_due and not (row.wrong or row.forced)]
            upcoming = sorted(upcoming, key=SORT_KEYS["due"])[:coming]
            if len(upcoming) == coming:
                latest_due = upcoming[-1].due
        urgent = await in_order(problem_rows, SORT_KEYS["condition"], limit=most)
        return Overview(
            at=now,
            total=len(visible),
            seen=verified_count,
            counts=_every_code(counts),
            wrong=await self._entries(urgent, now),
            wrong_total=len(problem_rows),
            requests=self._failed_requests(access, now, most),
            following=await self._entries(upcoming, now),
            running=self._running(access, now),
            days=await calendar_of(visible, now.astimezone(zone), days),
        )

    async def inventory(self, access: Access) -> CryptoInventory:
        """Count the certificates by their properties."""
        now = await self._rows.keep_up()
        visible = self._rows.visible(access)
        reported = self._reports.certificates()
        hosts = self._reports.hosts()
        host_count = sum(hosts.values()) if access.owner is None else hosts.get(access.owner, 0)
        if access.limited:
            reports_per_certificate = (self._reports.of(row.certificate.id) for row in visible if row.key in reported)
            host_count = len({host.report.host for host_reports in reports_per_certificate for host, _ in host_reports})
        return await take_inventory(visible, now, hosts=host_count, reported=reported)

    async def _entries(self, rows: Sequence[CatalogueRow], now: datetime) -> list[CatalogueEntry]:
        entries = list[CatalogueEntry]()
        for start in range(0, len(rows), _SLICE):
            entries += [self._entry(row, now) for row in rows[start : start + _SLICE]]
            await trio.lowlevel.checkpoint()
        return entries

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
        """Return a cached value that depends only on which certificates exist, and recompute it if they changed."""
        version = self._rows.version
        cached = known.get(access)
        if cached is None or cached[0] != version:
            if len(known) > _MOST_KNOWN:
                known.clear()
            cached = (version, await count(rows))
            known[access] = cached
        return cached[1]

    def _failed_requests(self, access: Access, now: datetime, most: int) -> list[WorkUnderWay]:
        failed = sorted(self._works(self._rows.failed, access), key=lambda work: work.attempt.began, reverse=True)
        return [replace(work, condition=failed_request(work.attempt, now)) for work in failed[:most]]

    def _running(self, access: Access, now: datetime) -> list[WorkUnderWay]:
        running = (work for work in self._works(self._attempts.keys(), access) if work.attempt.goes_on(now))
        return sorted(running, key=lambda work: work.attempt.began)

    def _works(self, keys: Iterable[str], access: Access) -> list[WorkUnderWay]:
        """Return the visible attempts sorted by key, so that all nodes order simultaneous attempts alike."""
        attempts = [
            WorkUnderWay(id=CertificateId.from_key(key), attempt=attempt, certificate=self._state.certificates.get(key))
            for key in sorted(keys)
            if access.owner is None or key.startswith(f"{access.owner}/")
            if (attempt := self._attempts.get(key)) is not None
        ]
        return [work for work in attempts if not access.limited or access.covers(work.about)]


def _every_code(counts: Mapping[Code, int]) -> dict[Code, int]:
    return {code: counts.get(code, 0) for code in CODES}
