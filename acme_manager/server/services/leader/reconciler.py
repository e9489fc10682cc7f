"""Reconciles the shared map with storage, the source of truth, and resumes unfinished orders."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from itertools import islice
from typing import Protocol

import attrs
import msgspec
import structlog
import trio

from acme_manager.common.errors import (
    AcmeManagerError,
    InvalidRequest,
    StaleVersion,
)
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator, PeriodicYielder, map_concurrently
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    StoredCertificate,
    stored_certificate_from_json,
    stored_certificate_to_json,
    strip_pasted_private_keys,
)
from acme_manager.server.services.access.restore_review import RestoreReviews
from acme_manager.server.services.access.teams.store import TEAMS
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.activity.attempts import IssuanceAttemptLog
from acme_manager.server.services.backup.inventory import compare_inventories, group_differences
from acme_manager.server.services.certificate_store.take_over import CertificateTakeOver
from acme_manager.server.services.certificates.deletion import RemovalKind
from acme_manager.server.services.certificates.wiring import CertificateServices
from acme_manager.server.services.collections.synchronizer import Difference
from acme_manager.server.services.leader.differences import (
    ResyncMetrics,
    StorageResyncResult,
    StorageRollbackTracker,
    describe_differing_records,
)
from acme_manager.server.services.leader.retry import retry_forever
from acme_manager.server.services.leader.token_reconciler import TokenReconciler
from acme_manager.server.services.orders.open_orders import OpenOrders
from acme_manager.server.services.orders.records import OrderRecord
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.access_changes import PreviousChanges
from acme_manager.server.services.state.index_snapshot import IndexSnapshot, StorageContent
from acme_manager.server.services.state.state import TOKEN_PREFIX

_log = structlog.get_logger(__name__)

_MAX_CONCURRENT_READS = 8
_PUBLISH_BATCH_SIZE = 50
_THROTTLE_SLEEP_FACTOR = 2.0  # a throttled comparison sleeps this multiple of each read's duration


class StoragePreparation(Protocol):
    """Converts the data of earlier releases, before a new leader or the repair of a rollback reads storage."""

    async def __call__(self, *, after_rollback: bool) -> None:
        """Convert what is due. Raises Conflict and the errors of storage."""


class _TokenComparison(msgspec.Struct, frozen=True):
    """A finished comparison of all tokens: the tokens that the shared map had before, and the differences."""

    previous_tokens: Mapping[str, Token]
    result: StorageResyncResult
    started_at: datetime


class _ThrottledResyncInterrupted(Exception):
    """A caller is waiting for a comparison while a throttled one is running."""


@attrs.define(kw_only=True, eq=False, repr=False)
class StorageReconciler:
    """Makes the shared map equal to storage. Runs on the leader, and skips certificates that a job is working on."""

    deps: NodeDeps
    lifecycle: CertificateServices
    apply_issuer_settings: Callable[[], Awaitable[None]]
    tokens: Tokens
    snapshot: IndexSnapshot
    metrics: ResyncMetrics
    rollbacks: StorageRollbackTracker
    restore_reviews: RestoreReviews
    take_over: CertificateTakeOver
    open_orders: OpenOrders
    attempts: IssuanceAttemptLog
    storage_preparations: list[StoragePreparation] = attrs.field(factory=list, init=False)
    # Called with the path and ID of each certificate whose metadata contains a private key:
    pasted_key_listeners: list[Callable[[str, CertificateId], None]] = attrs.field(factory=list, init=False)
    _lock: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _started_count: int = attrs.field(default=0, init=False)  # of comparisons
    # The result of the comparison that started last.
    _current_result: StorageResyncResult = attrs.field(factory=StorageResyncResult, init=False)
    # The number and the result of the comparison that finished last:
    _last_finished: tuple[int, StorageResyncResult] = attrs.field(
        factory=lambda: (0, StorageResyncResult()), init=False
    )

    async def take_over_as_leader(self) -> bool:
        """Load the state and resume orders as the new leader. Retries and logs while storage is unavailable.

        Return whether every secret was read. If not, most entries come from the index snapshot and still have to be
        compared.
        """
        self.restore_reviews.end_reload()  # of an earlier term
        await retry_forever(partial(self._prepare_storage, after_rollback=False))
        async with trio.open_nursery() as nursery:  # the two claims are independent, and writes wait for both
            nursery.start_soon(retry_forever, self.snapshot.begin_term)
            changes = await retry_forever(self.deps.access_changes.claim)
        await retry_forever(partial(self.deps.collections.take_over, changes))
        await retry_forever(self.apply_issuer_settings)
        compared_tokens = await retry_forever(partial(self._load_changed_tokens, changes))
        await retry_forever(partial(self.deps.access_changes.restore, changes))
        self.deps.state.announce_access_loaded(self.deps.ring.get_latest_stamp())
        with self.take_over.loading():
            open_orders = () if self.deps.is_test_copy else await self._resume_unfinished_work()
            self.deps.jobs.start_admitting(self._reconcile_requested_certificate)
            compared = await retry_forever(partial(self._load_state, compared_tokens))
        self.deps.jobs.start_admitting()
        _log.info(
            "state read from storage",
            certificates=len(self.deps.state.certificates),
            tokens=len(self.deps.state.tokens),
            orders=len(open_orders),
            every_secret=compared,
        )
        return compared

    async def _prepare_storage(self, *, after_rollback: bool) -> None:
        for prepare in self.storage_preparations:
            await prepare(after_rollback=after_rollback)

    async def _resume_unfinished_work(self) -> Collection[OrderRecord]:
        """Resume the orders of earlier leaders, and return these orders."""
        open_orders = await retry_forever(self.open_orders.load)
        # Comparisons skip a certificate while its order runs, which can take days.
        await map_concurrently(
            lambda record: retry_forever(partial(self._reconcile_requested_certificate, record.certificate.id.key)),
            open_orders,
            max_concurrency=_MAX_CONCURRENT_READS,
        )
        for record in open_orders:
            if self.deps.jobs.is_running(record.certificate.id.key):
                continue  # the order was just dismissed, or the certificate is being deleted
            _log.info(
                "order resumed: this node continues an unfinished certificate order at the CA. No action is needed",
                key=record.certificate.id.key,
                url=record.order.url,
            )
            self.lifecycle.actions.resume_order(record)
        await self.attempts.remove_pasted_private_keys()
        return open_orders

    async def _reconcile_requested_certificate(self, key: str) -> None:
        """Reconcile a requested certificate early: the previous leader may have stored it without publishing it."""
        with suppress(InvalidRequest):  # an invalid key is reported by the request's validation
            keys.validate_storage_path(key)
            await self._reconcile_certificate(StorageResyncResult(), self.snapshot.certificate_path(key))

    async def _load_changed_tokens(self, changes: PreviousChanges) -> _TokenComparison | None:
        """Read the tokens that may differ from the shared map. Return the comparison if that has covered all tokens."""
        state = self.deps.state
        if state.is_cold_start or not changes.other_tokens_match or await self.deps.ring.storage.is_rolled_back():
            return await self._compare_all_tokens()
        reconciler = TokenReconciler(self.deps, self.tokens)
        await reconciler.reconcile_tokens(StorageResyncResult(), changes.get_paths(TOKEN_PREFIX))
        return None

    async def _load_state(self, compared_tokens: _TokenComparison | None) -> bool:
        if self.deps.dirty_log.enabled and not await self.deps.ring.storage.is_rolled_back():
            async with self._lock:
                if compared_tokens is None:
                    await self._compare_all_tokens()
                content = await self.snapshot.read_and_resume()
                if content is not None:
                    await self._reconcile_certificates(StorageResyncResult(), content)
                    return False
        await self.snapshot.discard()
        await self.resync(compared_tokens=compared_tokens)
        return True

    async def resync(
        self, *, throttled: bool = False, compared_tokens: _TokenComparison | None = None
    ) -> StorageResyncResult:
        """Compare all records with storage, starting no earlier than this call.

        `throttled` takes several times as long. A new leader passes `compared_tokens` if it has just read all tokens.

        Callers that arrive during a comparison share the next one. A throttled comparison restarts for them at full
        speed. Raises StorageUnavailable, StorageDenied, OutcomeUnknown.
        """
        started_before_call = self._started_count
        async with self._lock:
            if self._last_finished[0] <= started_before_call:
                result = StorageResyncResult()
                try:
                    await self._reconcile_all(result, compared_tokens, throttled=throttled)
                except _ThrottledResyncInterrupted:
                    await self._reconcile_all(result, None, throttled=False)
                self.metrics.record_resync(result)
                self._last_finished = self._started_count, result
            return self._last_finished[1]

    def get_resync_progress(self) -> Mapping[str, int]:
        """Return the progress of the current comparison, for display."""
        return {
            "certificates compared so far": self._current_result.certificates,
            "certificates in total": len(self.deps.state.certificates),
        }

    async def _reconcile_all(
        self, result: StorageResyncResult, compared_tokens: _TokenComparison | None, *, throttled: bool
    ) -> None:
        self._started_count += 1
        self._current_result = result
        result.certificates = 0
        started_at = trio.current_time()
        rolled_back = await self.deps.ring.storage.is_rolled_back()
        if rolled_back:
            self.restore_reviews.begin_reload(compared_tokens.started_at if compared_tokens else self.deps.clock.now())
            await self._prepare_storage(after_rollback=True)
        differences: Sequence[Difference] = ()
        if rolled_back or compared_tokens is None:  # otherwise this new leader has just read the collections too
            pace = partial(self._process_keys, throttled=True) if throttled and not rolled_back else None
            differences = await self.deps.collections.reconcile(after_rollback=rolled_back, pace=pace)
        previous_certificates = dict[str, Certificate]()
        if rolled_back:
            await self.snapshot.discard()
            previous_certificates = dict(self.deps.state.certificates.items())
        compared_tokens = compared_tokens or await self._compare_all_tokens()
        result.tokens = compared_tokens.result.tokens
        result.tokens_changed += compared_tokens.result.tokens_changed
        result.tokens_gone += compared_tokens.result.tokens_gone
        await self._reconcile_certificates(
            result, await self.snapshot.list_all_secrets(), throttled=throttled and not rolled_back
        )
        result.seconds = round(trio.current_time() - started_at, 3)
        if rolled_back:
            previous_keys = {
                "certificate": previous_certificates.keys(),
                "token": compared_tokens.previous_tokens.keys(),
            }
            state = self.deps.state
            newer = await describe_differing_records(
                result, previous_certificates.get, compared_tokens.previous_tokens.get
            )
            restored = await describe_differing_records(result, state.certificates.get, state.tokens.get)
            await self.restore_reviews.record_rollback(
                result.tokens_changed,
                [entry.label for entry in differences if entry.title == TEAMS.title and entry.change == "back"],
                [*compare_inventories(newer, restored), *group_differences(differences)],
            )
            self.deps.collections.forget_differences()
            self.metrics.rollbacks.inc()
            await self.rollbacks.report_rollback(previous_keys, result)
            self.deps.ring.storage.acknowledge_rollback()
        self.restore_reviews.end_reload()

    async def _compare_all_tokens(self) -> _TokenComparison:
        comparison = _TokenComparison(
            dict(self.deps.state.tokens.items()), StorageResyncResult(), self.deps.clock.now()
        )
        await TokenReconciler(self.deps, self.tokens).reconcile_all_tokens(comparison.result)
        self.deps.state.load_progress.tokens_loaded.set()
        return comparison

    async def _reconcile_certificates(
        self, result: StorageResyncResult, content: StorageContent, *, throttled: bool = False
    ) -> None:
        """Make the map match `content`, and check all other entries against storage one by one."""
        progress = self.deps.state.load_progress
        self.deps.state.set_expected_certificate_count(len(content.entries) + len(content.unread_paths))
        unread, keys = await progress.make_load_queues(
            map(self._path_to_certificate_key, content.unread_paths), content.entries
        )
        read_keys = dict[str, None]()  # not a set: garbage collection goes through each member of that

        async def reconcile_key(key: str) -> None:
            read_keys[key] = None
            await self._reconcile_certificate(result, self.snapshot.certificate_path(key))
            progress.mark_loaded([key])

        await self._process_keys(reconcile_key, unread, throttled=throttled)  # few, if there is a snapshot
        await self._process_keys(
            reconcile_key, await self._publish_snapshot_entries(content.entries, keys), throttled=throttled
        )
        current_keys = CooperativeIterator(tuple(self.deps.state.certificates.keys()))
        unmatched_keys = [key async for key in current_keys if key not in content.entries and key not in read_keys]
        await self._process_keys(
            partial(self._unpublish_certificate_if_deleted, result), unmatched_keys, throttled=throttled
        )

    async def _publish_snapshot_entries(self, entries: Mapping[str, bytes], keys: Iterable[str]) -> list[str]:
        """Put snapshot entries into the map. Return the skipped keys, which may have changed in this term."""
        skipped_keys = list[str]()
        checkpoints = PeriodicYielder()
        keys = iter(keys)
        while batch := {key: entries[key] for key in islice(keys, _PUBLISH_BATCH_SIZE)}:
            for key in [key for key in batch if self.deps.dirty_log.is_dirty(self.snapshot.certificate_path(key))]:
                del batch[key]
                skipped_keys.append(key)
            self.deps.state.publish_encoded_certificates(batch)
            self.snapshot.mark_unchanged(batch)
            self.deps.state.load_progress.mark_loaded(batch)
            await checkpoints.yield_if_due()
        return skipped_keys

    async def _process_keys(
        self, process: Callable[[str], Awaitable[None]], certificate_keys: Collection[str], *, throttled: bool
    ) -> None:
        async def process_throttled(item: str) -> None:
            if self._lock.statistics().tasks_waiting:
                raise _ThrottledResyncInterrupted
            started_at = trio.current_time()
            await process(item)
            await trio.sleep(_THROTTLE_SLEEP_FACTOR * (trio.current_time() - started_at))

        await map_concurrently(
            process_throttled if throttled else process,
            certificate_keys,
            max_concurrency=1 if throttled else _MAX_CONCURRENT_READS,
        )

    async def _reconcile_certificate(self, result: StorageResyncResult, path: str) -> None:
        current = self.deps.state.certificates.get(self._path_to_certificate_key(path))
        value = (await self.deps.storage.get(path)).value
        if not value or not value.get("cert"):  # deleted, or an agent's key backup
            await self._unpublish_certificate(result, self._path_to_certificate_key(path), current)
            return
        result.certificates += 1
        try:
            stored = stored_certificate_from_json(value)
            expected_path = keys.build_certificate_path(self.deps.certificate_prefix, stored.certificate.id)
        except (ValueError, AcmeManagerError) as error:
            _log.warning(
                "ignoring a secret in storage that is not a valid certificate record. Correct the secret, or move it "
                "out of the storage path for certificates",
                key=path,
                error=str(error),
            )
            return
        if strip_pasted_private_keys(value) is not value:
            for listener in self.pasted_key_listeners:
                listener(path, stored.certificate.id)
        if path != expected_path:
            if keys.parse_legacy_named_certificate_path(self.deps.certificate_prefix, path) != stored.certificate.id:
                _log.warning(
                    "ignoring a certificate that is stored at the wrong path. To have it managed, move the secret to "
                    "the path in the 'belongs' field",
                    key=path,
                    belongs=expected_path,
                )
                return
            await self._move_from_legacy_path(path, expected_path, stored)
        id = stored.certificate.id.key
        is_published = (
            current is not None
            and self.deps.state.certificates.is_shared(current.key)
            and id not in self.deps.state.keys_with_pasted_private_key
        )
        # An order that was resumed, and has not stored anything yet, hides no earlier certificate.
        is_new = (
            current is None and self.deps.state.certificates.get(id) is None and not self.deps.dirty_log.is_dirty(path)
        )
        if (is_new or self._is_idle_and_unchanged(id, current)) and (current != stored.certificate or not is_published):
            try:
                self.deps.state.publish_certificate(stored.certificate)
            except InvalidRequest as error:
                _log.warning(
                    "ignoring a stored certificate whose name is too long; it won't be listed or renewed. Request the "
                    "certificate again with a shorter name",
                    key=path,
                    error=str(error),
                )
                return
            result.certificates_changed.append(stored.certificate.id.key)

    async def _unpublish_certificate_if_deleted(self, result: StorageResyncResult, key: str) -> None:
        """Withdraw a certificate that storage does not have."""
        current = self.deps.state.certificates.get(key)
        if current is None:
            return
        stored = (
            await self.deps.storage.get(keys.build_certificate_path(self.deps.certificate_prefix, current.id))
        ).value
        if not stored:
            await self._unpublish_certificate(result, key, current)

    async def _unpublish_certificate(
        self, result: StorageResyncResult, key: str, certificate: Certificate | None
    ) -> None:
        if certificate is None:
            return
        kind = RemovalKind.MANUAL
        if self.take_over.is_loading:  # the previous leader may have deleted it without telling this node
            kind = await self.lifecycle.deletion.find_removal_kind(certificate.id)
        if not self._is_idle_and_unchanged(key, certificate):
            return
        self.deps.state.unpublish_certificate(key, revoked=kind is RemovalKind.REVOKED)
        result.certificates_gone.append(key)
        if kind is RemovalKind.MANUAL:
            self.attempts.record_manual_removal(certificate)
            _log.info(
                "certificate is no longer in storage, so it is no longer renewed. If the removal was not intended, "
                "restore the certificate or request it again",
                key=key,
            )

    def _path_to_certificate_key(self, path: str) -> str:
        return path.removeprefix(keys.strip_slashes(self.deps.certificate_prefix) + "/")

    def _is_idle_and_unchanged(self, key: str, expected: Certificate | None) -> bool:
        return not self.deps.jobs.is_running(key) and self.deps.state.certificates.get(key) is expected

    async def _move_from_legacy_path(self, legacy_path: str, new_path: str, stored: StoredCertificate) -> None:
        """Move a named certificate that an early Go version stored below issuer and domain."""
        try:
            await self.deps.storage.put(new_path, stored_certificate_to_json(stored), expected=0)
        except StaleVersion:
            _log.warning(
                "ignoring an outdated copy of a certificate at its former storage path. The path in the 'newer' field "
                "is used instead. No action is needed",
                key=legacy_path,
                newer=new_path,
            )
            return
        await self.deps.storage.delete(legacy_path)
        _log.info(
            "certificate moved from the storage path of an early Go version to its current path. No action is needed",
            key=legacy_path,
            path=new_path,
        )
