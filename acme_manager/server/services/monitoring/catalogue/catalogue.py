"""Searches, sorts and counts all certificates, each with its condition, for the pages of the web UI."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta, tzinfo
from typing import TypeVar

import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.config.model import Config
from acme_manager.common.errors import CertificateNotFound
from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent
from acme_manager.common.util.paging import KeyedRow, is_after
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter, Owner
from acme_manager.domain.alerts.forecast import NEVER
from acme_manager.domain.alerts.runbook import NO_FILES
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, is_server_certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.endpoints.state import EndpointEvidence
from acme_manager.domain.health.assessment import CertificateAssessment, assess_certificate
from acme_manager.domain.health.certificate_status import (
    describe_own_condition,
    evaluate_deployment_state,
    summarize_deployment,
)
from acme_manager.domain.health.condition import (
    CONDITION_CODES,
    FAILED_REQUEST_RETENTION,
    CertificateCondition,
    ConditionCode,
    ConditionInputs,
)
from acme_manager.domain.health.condition_rules import (
    evaluate_failed_request,
)
from acme_manager.domain.health.health import HealthLevel
from acme_manager.domain.health.places import CertificatePlaces
from acme_manager.domain.health.reasons import FAILED_RENEWAL_CODES
from acme_manager.domain.health.status import choose_unverified_label
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.orders.validation_advice import ValidationDiagnosis, find_names_in_error
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import parse_timestamp
from acme_manager.server.services.activity.attempts import REMOVED, make_unsuccessful_attempts_table
from acme_manager.server.services.certificate_store.revocation_gaps import RevocationGaps
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.deployments.acme_orders import AcmeOrderActivity
from acme_manager.server.services.deployments.downloads import DownloadedCopies
from acme_manager.server.services.hosts.key_holders import KeyHolders
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.status.indexes import HostIndexes
from acme_manager.server.services.monitoring.catalogue.expiry import ExpirySummary, summarize_expiry
from acme_manager.server.services.monitoring.catalogue.health_index import (
    CertificateHealthIndex,
    FailureDiagnoser,
    ObstacleSource,
    ReasonSource,
)
from acme_manager.server.services.monitoring.catalogue.problem_selection import (
    MAX_PROBLEMS_PER_PAGE,
    select_problem_rows,
)
from acme_manager.server.services.monitoring.catalogue.row import (
    SORT_KEYS,
    CatalogueRow,
    build_catalogue_row,
    get_sorted_page,
    iter_row_batches,
    make_row_sort_key,
)
from acme_manager.server.services.monitoring.catalogue.views import (
    CatalogueEntry,
    CataloguePage,
    CatalogueQuery,
    CertificateSearchResult,
    CryptoInventory,
    DashboardOverview,
    FilterFacets,
    IssuanceAttemptEntry,
    build_renewal_calendar,
    build_timeline,
    collect_search_vocabulary,
    compute_crypto_inventory,
    count_facets,
    search_catalogue_rows,
)
from acme_manager.server.services.renewal.plans import RenewalPlanner
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.queues import DelayQueue, KeyBacklog
from acme_manager.server.services.state.tables import ObservableTable

_log = structlog.get_logger(__name__)

T = TypeVar("T")


_SERVER_CERTIFICATE_PLACES = CertificatePlaces(hosts={HostDeploymentStatus.CURRENT: ("this server",)})
_MAX_IGNORED_CLOCK_SETBACK = timedelta(minutes=1)
_MAX_AWAITED_ROWS = 10_000  # about a second of work
_ROWS_PER_CHECKPOINT = 25  # rows processed before other tasks may run
_IDLE_REFRESH_SECONDS = 60.0  # between updates while there are no changes and no queries
_MIN_REFRESH_INTERVAL_SECONDS = 1.0  # between background updates: an order changes its row several times
_SEARCH_CACHE_SECONDS = 600.0  # how long search texts stay cached after the last search
_MAX_CACHED_ACCESS_SCOPES = 1000  # for facets, sort orders and search words


class CatalogueRowCache:
    """Keeps a row with the condition and health of each certificate, in sync with this node's copy of the state.

    Rows are built at the first query. After that, a row is updated when a fact about its certificate changes, or at the
    time when its condition changes. Enter `watch_state` before use.
    """

    def __init__(
        self,
        deps: NodeDeps,
        plans: RenewalPlanner,
        reports: HostReportRegistry,
        hosts: HostIndexes,
        downloads: DownloadedCopies,
        key_holders: KeyHolders,
    ) -> None:
        self.state = deps.state
        self.settings = deps.settings
        self.clock = deps.clock
        self.plans = plans
        self.renewability = deps.renewability
        self.reports = reports
        self._downloads = downloads
        self._key_holders = key_holders
        self._acme_orders = AcmeOrderActivity(deps)
        self.attempts = make_unsuccessful_attempts_table(deps.ring)
        self.failed_request_keys: set[str] = set()  # keys of failed requests for certificates that don't exist
        # Overview entries of certificates with a problem, each with its time: a mass failure has thousands.
        self.problem_entries: dict[str, tuple[datetime, CatalogueEntry]] = {}
        self.is_active = False  # True after the first query
        self.update_needed = WakeupEvent()
        self.version = 0  # changes with the list of certificates, but not with their conditions
        self._config: Config | None = None  # the configuration that all rows are based on
        self._rows = ObservableTable[CatalogueRow]()
        self._dirty_keys = KeyBacklog()
        self._revoked = RevokedSerials(deps)
        self.revocation_gaps = RevocationGaps(deps)
        self._dirty_serials = KeyBacklog()
        self._refresh_schedule = DelayQueue()  # when conditions change with time
        self._refreshed_at = datetime.min.replace(tzinfo=UTC)
        self.health = CertificateHealthIndex(self._rows, hosts, self._mark_row_dirty)

    @contextmanager
    def watch_state(self) -> Iterator[None]:
        """Track changes of the state while the block runs."""
        with ExitStack() as stack:
            state = self.state
            stack.enter_context(state.certificates.watch_changes(self._on_certificate_changed))
            for watched in (state.renewals, state.disclosures, self.attempts, self.renewability):
                stack.enter_context(watched.watch_changes(self._mark_row_dirty))
            stack.enter_context(self._downloads.watch_changes(self._mark_row_dirty))
            stack.enter_context(self._key_holders.watch_changes(self._mark_row_dirty))
            stack.enter_context(self._acme_orders.watch_changes(self._mark_row_dirty))
            stack.enter_context(self.reports.watch_changes(self._on_host_report))
            stack.enter_context(state.directives.watch_changes(lambda _id: self._mark_all_rows_dirty()))
            stack.enter_context(self._revoked.watch_changes(self._on_revocation))
            stack.enter_context(self.attempts.subscribed())
            stack.enter_context(self.health.watch_sources())
            yield

    def _on_certificate_changed(self, key: str) -> None:
        attempt = self.attempts.get(key)
        if attempt and not attempt.running and attempt.outcome != REMOVED and self.state.certificates.get(key) is None:
            self.attempts.remove(key)  # a failure no longer matters once the certificate has been removed on purpose
        self._mark_row_dirty(key)

    def _on_host_report(self, key: str) -> None:
        """Leave the row to the next query or periodic refresh, because a large fleet reports several times a second."""
        if self.is_active:
            self._dirty_keys.add(key)

    def _on_revocation(self, serial: str, _issuer: str) -> None:
        if self.is_active:
            self._dirty_serials.add(serial)
            self.update_needed.notify()

    def _mark_row_dirty(self, key: str) -> None:
        if self.is_active:
            self._dirty_keys.add(key)
            self.update_needed.notify()

    def _mark_all_rows_dirty(self) -> None:
        self._dirty_keys.add_all(self.state.certificates.keys())
        self.update_needed.notify()

    def is_rebuilding(self) -> bool:
        """Return True if a query would have to wait for thousands of rows, as after a start or a reload.

        The refresh loop then updates the rows. Raises StillStarting.
        """
        self._detect_outdated_rows()
        return self._dirty_keys.count_bulk_keys() > _MAX_AWAITED_ROWS

    def _detect_outdated_rows(self) -> None:
        self.state.require_loaded()
        if not self.is_active:
            self.is_active = True
            for key in tuple(self.attempts.keys()):
                self._dirty_keys.add(key)
        if self.settings.config is not self._config:  # also true at the first query
            self._config = self.settings.config
            self._mark_all_rows_dirty()

    async def refresh_dirty_rows(self) -> datetime:
        """Update the outdated rows, and return the time at which all rows are correct."""
        self._detect_outdated_rows()
        async for serial in CooperativeIterator(self._dirty_serials.drain()):
            for certificate in await self.state.serials.look_up(serial).find_records():
                self._dirty_keys.add(certificate.key)
        await self.health.refresh_hosts()
        now = self.clock.now()
        if self._refreshed_at - now > _MAX_IGNORED_CLOCK_SETBACK:
            self._mark_all_rows_dirty()
        self._refreshed_at = now
        async for due_key in CooperativeIterator(self._refresh_schedule.pop_due(now.timestamp())):
            self._dirty_keys.add(due_key)
        await self._evaluate_dirty_rows(now)
        # The rows have shown which certificates are unused, which changes the outages on their hosts.
        await self.health.refresh_hosts()
        await self._evaluate_dirty_rows(now)
        await self.health.refresh_obstacles(now)
        return now

    async def _evaluate_dirty_rows(self, now: datetime) -> None:
        async for key in CooperativeIterator(self._dirty_keys.drain()):  # a row with many hosts can take long
            try:
                self._refresh_row(key, now)
            except Exception:  # noqa: BLE001 an unexpected record must not hide the others
                _log.exception(
                    "internal error while computing the status of a certificate; the certificate may be missing "
                    "from lists. Please report this as a bug",
                    key=key,
                )
                self._remove_row(key)

    def _refresh_row(self, key: str, now: datetime) -> None:
        self.problem_entries.pop(key, None)
        certificate = self.state.certificates.get(key)
        if certificate is None:
            self._remove_row(key)
            self._refresh_failed_request(key, now)
            return
        self.failed_request_keys.discard(key)
        self.update_row(key, certificate, now)

    def update_row(self, key: str, certificate: Certificate, now: datetime) -> CatalogueRow:
        """Evaluate a certificate's condition and health, and return its row."""
        issuer = self.settings.issuers.get(certificate.next_issuer)
        row = self._rows.get(key)
        if row is None or row.certificate is not certificate or row.issuer is not issuer:
            previous = row
            row = build_catalogue_row(key, certificate, issuer)
            if previous is not None:
                self.health.remove_row(previous)
            self.health.add_row(row)
            self._rows.put(key, row)
            self.version += 1
        assessment = self.assess(certificate, now)
        current_condition = assessment.summarize()
        row.set_condition(current_condition, assessment)
        row.deployment = evaluate_deployment_state(assessment.deployment, now)
        row.own_reasons = self.health.collect_reasons(row, assessment)
        self.health.update_row(row, now)
        self._schedule_refresh(key, current_condition.until)
        return row

    def _refresh_failed_request(self, key: str, now: datetime) -> None:
        """Track a failed request that left no certificate, for as long as it should be shown."""
        attempt = self.attempts.get(key)
        failure = None if attempt is None else evaluate_failed_request(attempt, now)
        if failure is None:
            self.failed_request_keys.discard(key)
        else:
            self.failed_request_keys.add(key)
        failed_at = None if attempt is None else attempt.failed_at
        change_times = () if failed_at is None else (failed_at, failed_at + FAILED_REQUEST_RETENTION)
        self._schedule_refresh(key, min((time for time in change_times if time > now), default=None))

    def _schedule_refresh(self, key: str, refresh_at: datetime | None) -> None:
        if refresh_at is None:
            self._refresh_schedule.remove(key)
        else:
            self._refresh_schedule.schedule(key, refresh_at.timestamp())

    def _remove_row(self, key: str) -> None:
        """Remove a row, if there is one."""
        row = self._rows.get(key)
        if row is not None:
            self.health.remove_row(row)
            self._rows.remove(key)
            self.version += 1

    def assess(self, certificate: Certificate, now: datetime) -> CertificateAssessment:
        """Evaluate a certificate and its places. Don't keep the result across a checkpoint."""
        inputs = self._collect_condition_inputs(certificate, now)
        return assess_certificate(inputs, self.collect_places(certificate, now), now)

    def collect_places(self, certificate: Certificate, now: datetime) -> CertificatePlaces:
        """Return what is known about a certificate's places. Don't keep the result across a checkpoint."""
        places = _SERVER_CERTIFICATE_PLACES
        if not is_server_certificate(certificate):
            places = self.reports.get_deployment_totals(certificate).places
        return replace(
            places,
            endpoint_evidence=self.health.endpoint_verifier(certificate),
            downloads=self._downloads.list_statuses(certificate, now),
        )

    def _collect_condition_inputs(self, certificate: Certificate, now: datetime) -> ConditionInputs:
        """Return the inputs from which a certificate's condition is computed."""
        requirements = self.state.directives.get_requirements(certificate)
        is_paused = self.plans.is_paused(certificate)
        renewal = self.state.get_renewal_state(certificate)
        blocker = None if is_paused else self.renewability.find_blocker(certificate)
        attempt = self.attempts.get(certificate.id.key)
        needs_advice = renewal.error or blocker or (attempt and attempt.error)
        diagnosis = None
        if renewal.error:
            diagnosis = self.health.failure_diagnoser(certificate, renewal.runbook_key or renewal.cause, renewal.error)
        request_diagnosis = None
        if attempt is not None and attempt.error:
            runbook_key = attempt.runbook_key or attempt.cause
            request_diagnosis = self.diagnose_failed_request(certificate, runbook_key, attempt.error)
        return ConditionInputs(
            validity=get_validity_period(certificate),
            plan=self.plans.plan_renewal_or_none(certificate, now),
            renewal=renewal,
            issuer=requirements.select_issuer(certificate),
            blocker=blocker,
            holder_missing_from=self._key_holders.find_warning_time(certificate),
            defining_files=self.renewability.find_defining_files(certificate) if needs_advice else NO_FILES,
            is_paused=is_paused,
            has_acme_client=certificate.renewer is Renewer.CLIENT,
            is_renewed_manually=certificate.renewer is Renewer.PERSON and not requirements.move_to,
            diagnosis=diagnosis,
            request_diagnosis=request_diagnosis,
            was_renewed=certificate.renewal_count > 0,
            renewal_note=certificate.renewal_note,
            expires_with_ca=certificate.expires_with_ca,
            hold_reason=requirements.hold_reason,
            awaits_revocation=requirements.is_scheduled_for_revocation,
            revoked=bool(certificate.revoked_at),
            revoked_at=parse_timestamp(certificate.revoked_at),
            awaits_key_replacement=requirements.revoke is RevocationReason.keyCompromise,
            has_revoked_serial=self.state.serials.look_up(certificate).is_revoked,
            disclosed=self.state.is_key_disclosed(certificate),
            host_key=not certificate.has_managed_key,
            client_activity=self._acme_orders.judge(certificate, now),
            attempt=attempt,
        )

    def diagnose_failed_request(
        self, certificate: Certificate, runbook_key: str, error: str
    ) -> ValidationDiagnosis | None:
        """Return the diagnosis of a failed edit or manual renewal; None unless the error is about a current name."""
        if certificate.renewer is Renewer.CLIENT:  # the client chooses the names
            return None
        diagnosis = self.health.failure_diagnoser(certificate, runbook_key, error)
        if diagnosis is None or not diagnosis.steps or find_names_in_error(error).isdisjoint(diagnosis.names):
            return None
        return diagnosis

    def list_visible_rows(self, access: CertificateAccessFilter) -> list[CatalogueRow]:
        """Return the visible rows, in the order of their keys."""
        if access.owner is None:
            return self._rows.records()
        owner_rows = self._rows.records_of_owner(access.owner)
        return [row for row in owner_rows if access.covers(row.certificate)] if access.is_restricted else owner_rows


class CertificateCatalogue:
    """Answers the web UI's queries about certificates. `access` is what the viewer may see.

    Enter `watch_state` before use. Queries raise StorageUnavailable until this node has loaded all certificates.
    """

    def __init__(
        self, deps: NodeDeps, rows: CatalogueRowCache, plans: RenewalPlanner, reports: HostReportRegistry
    ) -> None:
        self._rows = rows
        self._state = deps.state
        self._renewability = deps.renewability
        self._plans = plans
        self._attempts = rows.attempts
        self._reports = reports
        self.watch_state = rows.watch_state
        self.is_rebuilding = rows.is_rebuilding
        self.diagnose_failed_request = rows.diagnose_failed_request
        self._facets: dict[CertificateAccessFilter, tuple[int, FilterFacets]] = {}
        self._by_expiry: dict[CertificateAccessFilter, tuple[int, list[CatalogueRow]]] = {}
        self._searched_at = math.inf  # monotonic time of the last search; infinity once the search cache is freed
        self._words: dict[CertificateAccessFilter, tuple[int, frozenset[str]]] = {}

    async def run_refresh_loop(self) -> None:
        """Refresh the rows in the background, so that queries don't have to wait. Never returns."""
        await self._state.loaded.wait()
        while True:
            if self._rows.is_active:
                await self._rows.refresh_dirty_rows()
            if trio.current_time() > self._searched_at + _SEARCH_CACHE_SECONDS:
                self._searched_at = math.inf
                async for row in CooperativeIterator(self._rows.list_visible_rows(ALL_CERTIFICATES)):
                    row.cached_search_text = ""
                    row.cached_hidden_search_text = ""
            await self._plans.evict_idle_cache()
            await trio.sleep(_MIN_REFRESH_INTERVAL_SECONDS)
            with trio.move_on_after(_IDLE_REFRESH_SECONDS):
                await self._rows.update_needed.wait()

    async def query_page(self, access: CertificateAccessFilter, query: CatalogueQuery) -> CataloguePage:
        """Return the page of the certificate table that a query selects. Raises InvalidRequest for a wrong cursor."""
        now = await self._rows.refresh_dirty_rows()
        visible = self._rows.list_visible_rows(access)
        selected, counts = await self._select_rows(visible, query, now)
        sort_key = make_row_sort_key(query.sort)
        candidates = selected
        skipped = query.offset
        if query.after is not None:
            candidates = []
            skipped = 0
            async for batch in iter_row_batches(selected):
                candidates += [
                    row for row in batch if is_after(sort_key(row), query.after, descending=query.descending)
                ]
        page = await get_sorted_page(
            candidates, SORT_KEYS[query.sort], descending=query.descending, offset=skipped, limit=query.limit
        )
        last_key = sort_key(page[-1]) if page else None
        return CataloguePage(
            rows=await self.build_entries(page, now),
            total=len(selected),
            offset=len(selected) - len(candidates) + skipped,
            limit=query.limit,
            last_key=last_key,
            counts=_fill_missing_codes_with_zero(counts),
            facets=await self._get_or_compute_cached(self._facets, access, visible, count_facets),
        )

    async def list_sorted_rows(
        self, access: CertificateAccessFilter, query: CatalogueQuery
    ) -> list[KeyedRow[CatalogueRow]]:
        """Return the rows of all pages of a query, with their sort keys."""
        now = await self._rows.refresh_dirty_rows()
        selected, _ = await self._select_rows(self._rows.list_visible_rows(access), query, now)
        sort_key = make_row_sort_key(query.sort)
        # The keys are taken first, because the condition of a row can change while the rows are being sorted.
        keys = {row: sort_key(row) async for row in CooperativeIterator(selected)}
        rows = await get_sorted_page(selected, lambda row: keys[row][:-1], descending=query.descending, limit=len(keys))
        return [(keys[row], row) async for row in CooperativeIterator(rows)]

    async def _select_rows(
        self, visible: Sequence[CatalogueRow], query: CatalogueQuery, now: datetime
    ) -> tuple[list[CatalogueRow], Counter[ConditionCode]]:
        """Return the matching rows, and how many rows of each condition match the other filters."""
        if query.q:
            self._searched_at = trio.current_time()
        selected = list[CatalogueRow]()
        counts = Counter[ConditionCode]()
        reported = self._reports.reported_certificate_keys()
        async for batch in iter_row_batches(visible):
            matching = query.filter_rows(batch, now.timestamp(), reported)
            counts.update([row.code for row in matching])
            selected += [row for row in matching if row.code in query.conditions] if query.conditions else matching
        return selected, counts

    async def search_certificates(
        self, access: CertificateAccessFilter, text: str, limit: int
    ) -> CertificateSearchResult:
        """Return the certificates that best match a search text."""
        await self._rows.refresh_dirty_rows()
        self._searched_at = trio.current_time()
        now = self._rows.clock.now()
        rows = self._rows.list_visible_rows(access)
        return await search_catalogue_rows(rows, text, limit, lambda row: self._build_entry(row, now))

    async def get_search_vocabulary(self, access: CertificateAccessFilter) -> frozenset[str]:
        """Return the words in the names, owners, issuers and labels of the visible certificates."""
        self._searched_at = trio.current_time()
        return await self._get_or_compute_cached(
            self._words, access, self._rows.list_visible_rows(access), collect_search_vocabulary
        )

    def add_reason_source(self, source: ReasonSource) -> None:
        """Include a service's findings in the health of certificates. Call this before `watch_state`."""
        self._rows.health.reason_sources.append(source)

    def list_hosts_with_removed_site(self, certificate: Certificate) -> Sequence[str]:
        """Return the hosts that keep a certificate for a removed site; empty if anything may use the certificate."""
        places = self._rows.collect_places(certificate, self._rows.clock.now())
        return tuple(places.hosts_with_removed_site) if places.have_only_removed_sites else ()

    def set_failure_diagnoser(self, diagnoser: FailureDiagnoser) -> None:
        """Set the function that finds the names, the cause and the fix of a renewal's failed validation."""
        self._rows.health.failure_diagnoser = diagnoser

    def set_endpoint_verifier(self, verify: Callable[[Certificate], EndpointEvidence]) -> None:
        """Set the function that says what monitored endpoints show about a certificate's deployment."""
        self._rows.health.endpoint_verifier = verify

    def add_obstacle_source(self, source: ObstacleSource) -> None:
        """Include obstacles to renewals in the health of certificates. Call this before `watch_state`."""
        self._rows.health.obstacle_sources.append(source)

    async def count_by_health(self, access: CertificateAccessFilter) -> Mapping[HealthLevel, int]:
        """Return how many visible certificates have each level. Only a restricted viewer needs a pass over rows."""
        await self._rows.refresh_dirty_rows()
        if not access.is_restricted:
            return self._rows.health.count_by_level(access.owner)
        counts = Counter([row.health.level for row in self._rows.list_visible_rows(access)])
        return {level: counts[level] for level in HealthLevel}

    async def list_unhealthy_rows(self, access: CertificateAccessFilter) -> list[CatalogueRow]:
        """Return the visible certificates that have an outage or are at risk, in the order of their keys."""
        await self._rows.refresh_dirty_rows()
        batches = iter_row_batches(self._rows.list_visible_rows(access))
        return [row async for batch in batches for row in batch if row.health.reasons]

    async def count_unverified(self, access: CertificateAccessFilter) -> int:
        """Return how many visible certificates were not recently verified as served, whatever their health is."""
        await self._rows.refresh_dirty_rows()
        batches = iter_row_batches(self._rows.list_visible_rows(access))
        return sum([not row.is_verified async for batch in batches for row in batch])

    async def list_rows_by_expiry(self, access: CertificateAccessFilter) -> list[CatalogueRow]:
        """Return all visible rows, sorted by expiry date, earliest first."""
        await self._rows.refresh_dirty_rows()

        async def sort_by_expiry(rows: Sequence[CatalogueRow]) -> list[CatalogueRow]:
            return await get_sorted_page(rows, SORT_KEYS["expires"], limit=len(rows))

        return await self._get_or_compute_cached(
            self._by_expiry, access, self._rows.list_visible_rows(access), sort_by_expiry
        )

    def evaluate_condition_at(self, certificate: Certificate, time: datetime) -> CertificateCondition:
        """Return the own condition that a certificate would have if the clock showed another time."""
        return self._rows.assess(certificate, time).condition

    async def get_entry(self, certificate_id: CertificateId) -> CatalogueEntry:
        """Return one certificate's entry, without waiting for a rebuild of all rows. Raises CertificateNotFound."""
        if self.is_rebuilding():
            await self._rows.health.refresh_hosts()
            await self._rows.health.refresh_obstacles(self._rows.clock.now())
        else:
            await self._rows.refresh_dirty_rows()
        certificate = self._state.certificates.get(certificate_id.key)
        if certificate is None:
            raise CertificateNotFound(certificate_id.key)
        now = self._rows.clock.now()
        return self._build_entry(self._rows.update_row(certificate_id.key, certificate, now), now)

    async def build_overview(
        self,
        access: CertificateAccessFilter,
        *,
        max_problems: int = MAX_PROBLEMS_PER_PAGE,
        upcoming_count: int = 12,
        days: int = 30,
        zone: tzinfo = UTC,
    ) -> DashboardOverview:
        """Return the data of the home page.

        Includes at most `max_problems` problems, the `upcoming_count` certificates that are due next, and a renewal
        calendar of `days` days in the time zone `zone`.
        """
        now = await self._rows.refresh_dirty_rows()
        visible = self._rows.list_visible_rows(access)
        counts = Counter[ConditionCode]()
        problem_rows = list[CatalogueRow]()
        upcoming = list[CatalogueRow]()
        # The latest due date in `upcoming`, once that list is full.
        latest_due = NEVER
        verified_count = 0
        attention_count = 0
        failed_renewal_count = 0
        async for batch in iter_row_batches(visible):
            counts.update([row.code for row in batch])
            verified_count += sum([row.is_verified for row in batch])
            attention_rows = [row for row in batch if row.has_problem or row.health.reasons]
            attention_count += len(attention_rows)
            failed_renewal_count += sum([row.has_reason(FAILED_RENEWAL_CODES) for row in attention_rows])
            problem_rows += [row for row in attention_rows if row.has_problem]
            upcoming += [row for row in batch if row.due < latest_due and not (row.has_problem or row.forced)]
            upcoming = sorted(upcoming, key=SORT_KEYS["due"])[:upcoming_count]
            if len(upcoming) == upcoming_count:
                latest_due = upcoming[-1].due
        urgent = await select_problem_rows(problem_rows, max_problems)
        return DashboardOverview(
            at=now,
            total=len(visible),
            seen=verified_count,
            counts=_fill_missing_codes_with_zero(counts),
            problems=[self._get_problem_entry(row, now) async for row in CooperativeIterator(urgent)],
            problem_count=len(problem_rows),
            attention_count=attention_count,
            failed_renewal_count=failed_renewal_count,
            requests=self._list_failed_requests(access, now, max_problems),
            following=await self.build_entries(upcoming, now),
            running=self._list_running_attempts(access, now),
            days=await build_renewal_calendar(visible, now.astimezone(zone), days),
        )

    async def summarize_expiry(self, access: CertificateAccessFilter, zone: tzinfo) -> ExpirySummary:
        """Count the visible certificates by when they expire, in weeks that start today in the time zone `zone`."""
        now = await self._rows.refresh_dirty_rows()
        return await summarize_expiry(self._rows.list_visible_rows(access), now.astimezone(zone))

    async def build_crypto_inventory(self, access: CertificateAccessFilter) -> CryptoInventory:
        """Count the certificates by their properties."""
        now = await self._rows.refresh_dirty_rows()
        visible = self._rows.list_visible_rows(access)
        reported = self._reports.reported_certificate_keys()
        hosts = self._reports.online_host_counts()
        host_count = sum(hosts.values()) if access.owner is None else hosts.get(access.owner, 0)
        if access.is_restricted:
            reports_per_certificate = (
                self._reports.hosts_with_certificate(row.certificate.id) for row in visible if row.key in reported
            )
            host_count = len({host.report.host for host_reports in reports_per_certificate for host, _ in host_reports})
        return await compute_crypto_inventory(visible, now, host_count=host_count, reported_keys=reported)

    async def build_entries(self, rows: Sequence[CatalogueRow], now: datetime) -> list[CatalogueEntry]:
        """Return the table entries of rows, with their status at the time `now`."""
        entries = list[CatalogueEntry]()
        for start in range(0, len(rows), _ROWS_PER_CHECKPOINT):
            entries += [self._build_entry(row, now) for row in rows[start : start + _ROWS_PER_CHECKPOINT]]
            await trio.lowlevel.checkpoint()
        return entries

    def _get_problem_entry(self, row: CatalogueRow, now: datetime) -> CatalogueEntry:
        """Return an entry for the overview, which is reused until the row or its condition changes."""
        built_at, entry = self._rows.problem_entries.get(row.key, (now, None))
        if entry is not None and entry.certificate is row.certificate and entry.health is row.health:
            until = entry.condition.until
            if built_at <= now and (until is None or now < until):
                return entry
        entry = replace(self._build_entry(row, now), plan=None, timeline=None)  # time alone changes these fields
        self._rows.problem_entries[row.key] = (now, entry)
        return entry

    def _build_entry(self, row: CatalogueRow, now: datetime) -> CatalogueEntry:
        assessment = self._rows.assess(row.certificate, now)
        facts = assessment.inputs
        condition = assessment.summarize()
        revocation_gap = self._rows.revocation_gaps.explain_for_record(row.certificate)
        return CatalogueEntry(
            key=row.key,
            certificate=row.certificate,
            condition=condition,
            own_condition=assessment.condition,
            health=row.health,
            own_status=describe_own_condition(assessment.condition, revocation_gap),
            deployment=summarize_deployment(assessment.deployment, now),
            unverified_label=choose_unverified_label(facts, assessment.deployment.places, condition),
            plan=facts.plan,
            timeline=None if facts.validity is None else build_timeline(facts.validity, facts.plan, now),
            labels=row.labels,
            key_type=row.key_type,
            challenge=row.challenge,
        )

    async def _get_or_compute_cached(
        self,
        cache: dict[CertificateAccessFilter, tuple[int, T]],
        access: CertificateAccessFilter,
        rows: Sequence[CatalogueRow],
        compute: Callable[[Sequence[CatalogueRow]], Awaitable[T]],
    ) -> T:
        """Return a cached value that depends only on which certificates exist, and recompute it if they changed."""
        version = self._rows.version
        cached = cache.get(access)
        if cached is None or cached[0] != version:
            if len(cache) > _MAX_CACHED_ACCESS_SCOPES:
                cache.clear()
            cached = (version, await compute(rows))
            cache[access] = cached
        return cached[1]

    async def list_failed_first_requests(
        self, access: CertificateAccessFilter, limit: int
    ) -> list[IssuanceAttemptEntry]:
        """Return the latest failed requests that have left no certificate."""
        now = await self._rows.refresh_dirty_rows()
        return [work for work in self._list_failed_requests(access, now, limit) if work.attempt.outcome != "removed"]

    def _list_failed_requests(
        self, access: CertificateAccessFilter, now: datetime, limit: int
    ) -> list[IssuanceAttemptEntry]:
        failed = sorted(
            self._list_visible_attempts(self._rows.failed_request_keys, access),
            key=lambda work: work.attempt.started_at,
            reverse=True,
        )
        find_files = self._renewability.find_defining_files
        return [
            replace(work, condition=evaluate_failed_request(work.attempt, now, find_files(work.attempt.request)))
            for work in failed[:limit]
        ]

    def _list_running_attempts(self, access: CertificateAccessFilter, now: datetime) -> list[IssuanceAttemptEntry]:
        running = (
            work
            for work in self._list_visible_attempts(self._attempts.keys(), access)
            if work.attempt.is_in_progress(now)
        )
        return sorted(running, key=lambda work: work.attempt.started_at)

    def _list_visible_attempts(
        self, keys: Iterable[str], access: CertificateAccessFilter
    ) -> list[IssuanceAttemptEntry]:
        """Return the visible attempts sorted by key, so that all nodes order simultaneous attempts alike."""
        attempts = [
            IssuanceAttemptEntry(
                id=CertificateId.from_key(key), attempt=attempt, certificate=self._state.certificates.get(key)
            )
            for key in sorted(keys)
            if access.covers(Owner(key.partition("/")[0]))
            if (attempt := self._attempts.get(key)) is not None
        ]
        return [work for work in attempts if not access.is_restricted or access.covers(work.about)]


def _fill_missing_codes_with_zero(counts: Mapping[ConditionCode, int]) -> dict[ConditionCode, int]:
    return {code: counts.get(code, 0) for code in CONDITION_CODES}
