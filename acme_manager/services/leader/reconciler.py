"""Reconciles the shared map with storage, the source of truth, and resumes unfinished orders."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice

import attrs
import structlog
import trio

from acme_manager.domain.certificate import (
    Certificate,
    StoredCertificate,
    stored_from_json,
    stored_to_json,
    without_pasted_keys,
)
from acme_manager.errors import (
    AcmeManagerError,
    InvalidRequest,
    StaleVersion,
)
from acme_manager.services.access.teams import Teams
from acme_manager.services.access.tokens import Tokens
from acme_manager.services.bulk_operations.actions import Operations
from acme_manager.services.certificates.wiring import CertificateServices
from acme_manager.services.leader.differences import Resync, ResyncMetrics, StorageRollbacks
from acme_manager.services.leader.retry import retry_forever
from acme_manager.services.leader.token_reconciler import TokenReconciler
from acme_manager.services.orders.issuing import Issuing
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.state.index_snapshot import Picture, StorageContent
from acme_manager.storage import keys
from acme_manager.util.concurrency import Checkpoints, Gently, together

_log = structlog.get_logger(__name__)

_AT_ONCE = 8
_BATCH = 50
_REST = 2.0  # a throttled comparison sleeps this multiple of each read's duration


class _Awaited(Exception):
    """A caller is waiting for a comparison while a throttled one is running."""


@attrs.define(kw_only=True, eq=False, repr=False)
class Reconciler:
    """Makes the shared map equal to storage. Runs on the leader, and skips certificates that a job is working on."""

    base: Base
    lifecycle: CertificateServices
    issuing: Issuing
    operations: Operations
    tokens: Tokens
    teams: Teams
    picture: Picture
    metrics: ResyncMetrics
    rollbacks: StorageRollbacks
    _one_at_a_time: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _begun: int = attrs.field(default=0, init=False)  # of comparisons
    _latest: Resync = attrs.field(factory=Resync, init=False)  # of the comparison that started last
    # The number and the result of the comparison that finished last:
    _complete: tuple[int, Resync] = attrs.field(factory=lambda: (0, Resync()), init=False)

    async def take_over(self) -> bool:
        """Load the state and resume orders as the new leader. Retries and logs while storage is unavailable.

        Return whether every secret was read. If not, most entries come from the index snapshot and still have to be
        compared.
        """
        for load in (self.picture.begin, self.operations.load, self.teams.load, *self.base.duties.loaders):
            await retry_forever(load)
        open_orders = await retry_forever(self.issuing.open_orders.read)
        await retry_forever(self.lifecycle.removal.resume_deletions)
        for record in open_orders:
            if self.base.jobs.busy(record.certificate.id.key):
                continue  # the order was just dismissed, or the certificate is being deleted
            _log.info(
                "order resumed: this node continues an unfinished certificate order at the CA. No action is needed",
                key=record.certificate.id.key,
                url=record.order.url,
            )
            self.lifecycle.certificates.resume(record)
        await self.issuing.attempts.interrupt(self.base.jobs.busy)
        self.base.jobs.admit(self._compare_first)
        compared = await retry_forever(self._load)
        self.base.jobs.admit()
        _log.info(
            "state read from storage",
            certificates=len(self.base.state.certificates),
            tokens=len(self.base.state.tokens),
            orders=len(open_orders),
            every_secret=compared,
        )
        return compared

    async def _compare_first(self, key: str) -> None:
        """Reconcile a requested certificate early: the previous leader may have stored it without publishing it."""
        with suppress(InvalidRequest):  # an invalid key is reported by the request's validation
            keys.check_key(key)
            await self._compare_certificate(Resync(), self.picture.path_of(key))

    async def _load(self) -> bool:
        if self.picture.notes.on and not await self.base.ring.storage.is_behind():
            async with self._one_at_a_time:
                result = Resync()
                await self._compare_tokens(result)
                content = await self.picture.resume()
                if content is not None:
                    await self._compare(result, content)
                    return False
        await self.picture.discard()
        await self.run_once()
        return True

    async def run_once(self, *, gently: bool = False) -> Resync:
        """Compare all records with storage, starting no earlier than this call.

        `throttled` takes several times as long.

        Callers that arrive during a comparison share the next one. A throttled comparison restarts for them at full
        speed. Raises StorageUnavailable, StorageDenied, OutcomeUnknown.
        """
        started_before_call = self._begun
        async with self._one_at_a_time:
            if self._complete[0] <= started_before_call:
                result = Resync()
                try:
                    await self._compare_all(result, gently=gently)
                except _Awaited:
                    await self._compare_all(result, gently=False)
                self.metrics.note(result)
                self._complete = self._begun, result
            return self._complete[1]

    def so_far(self) -> Mapping[str, int]:
        """Return the progress of the current comparison, for display."""
        return {
            "certificates compared so far": self._latest.certificates,
            "certificates in total": len(self.base.state.certificates),
        }

    async def _compare_all(self, done: Resync, *, gently: bool) -> None:
        self._begun += 1
        self._latest = done
        done.certificates = 0
        done.tokens = 0
        started_at = trio.current_time()
        rolled_back = await self.base.ring.storage.is_behind()
        previous_keys = dict[str, set[str]]()
        if rolled_back:
            for load in (self.teams.load, *self.base.duties.loaders):
                await load()
            await self.picture.discard()
            keys_by_kind = {"certificate": self.base.state.certificates.keys(), "token": self.base.state.tokens.keys()}
            previous_keys = {kind: set(kind_keys) for kind, kind_keys in keys_by_kind.items()}
        await self._compare_tokens(done)
        await self._compare(done, await self.picture.everything(), gently=gently and not rolled_back)
        done.seconds = round(trio.current_time() - started_at, 3)
        if rolled_back:
            self.metrics.rollbacks.inc()
            await self.rollbacks.report(previous_keys, done)
            self.base.ring.storage.caught_up()

    async def _compare_tokens(self, done: Resync) -> None:
        with suppress(StaleVersion):  # the token has just been replaced
            await self.tokens.settle()  # otherwise an undelivered secret would replace a working one
        await TokenReconciler(self.base).compare(done, at_once=_AT_ONCE)
        self.base.state.arrival.tokens.set()

    async def _compare(self, done: Resync, found: StorageContent, *, gently: bool = False) -> None:
        """Make the map match `content`, and check all other entries against storage one by one."""
        progress = self.base.state.arrival
        self.base.state.expect(len(found.entries) + len(found.unread))
        unread, keys = await progress.expect(map(self._below, found.unread), found.entries)
        read_keys = dict[str, None]()  # not a set: garbage collection goes through each member of that

        async def reconcile_key(key: str) -> None:
            read_keys[key] = None
            await self._compare_certificate(done, self.picture.path_of(key))
            progress.came([key])

        await self._each(reconcile_key, unread, gently=gently)  # few, if there is a snapshot
        await self._each(reconcile_key, await self._publish(found.entries, keys), gently=gently)
        current_keys = Gently(tuple(self.base.state.certificates.keys()))
        unmatched_keys = [key async for key in current_keys if key not in found.entries and key not in read_keys]
        await self._each(partial(self._withdraw_if_gone, done), unmatched_keys, gently=gently)

    async def _publish(self, entries: Mapping[str, bytes], keys: Iterable[str]) -> list[str]:
        """Put snapshot entries into the map. Return the skipped keys, which may have changed in this term."""
        skipped_keys = list[str]()
        checkpoints = Checkpoints()
        keys = iter(keys)
        while batch := {key: entries[key] for key in islice(keys, _BATCH)}:
            for key in [key for key in batch if self.picture.notes.changed(self.picture.path_of(key))]:
                del batch[key]
                skipped_keys.append(key)
            self.base.state.publish_texts(batch)
            self.picture.has(batch)
            self.base.state.arrival.came(batch)
            await checkpoints.take()
        return skipped_keys

    async def _each(self, read: Callable[[str], Awaitable[None]], items: Collection[str], *, gently: bool) -> None:
        async def process_throttled(item: str) -> None:
            if self._one_at_a_time.statistics().tasks_waiting:
                raise _Awaited
            started_at = trio.current_time()
            await read(item)
            await trio.sleep(_REST * (trio.current_time() - started_at))

        await together(process_throttled if gently else read, items, at_once=1 if gently else _AT_ONCE)

    async def _compare_certificate(self, done: Resync, key: str) -> None:
        current = self.base.state.certificates.get(self._below(key))
        value = (await self.base.storage.get(key)).value
        if not value or not value.get("cert"):  # deleted, or an agent's key backup
            self._withdraw(done, self._below(key), current)
            return
        done.certificates += 1
        try:
            stored = stored_from_json(value)
            expected_path = keys.certificate_key(self.base.prefix, stored.certificate.id)
        except (ValueError, AcmeManagerError) as error:
            _log.warning(
                "ignoring a secret in storage that is not a valid certificate record. Correct the secret, or move it "
                "out of the storage path for certificates",
                key=key,
                error=str(error),
            )
            return
        if without_pasted_keys(value) is not value:
            self.lifecycle.pasted_keys.found(key, stored.certificate.id)
        if key != expected_path:
            if keys.old_named_id_from_key(self.base.prefix, key) != stored.certificate.id:
                _log.warning(
                    "ignoring a certificate that is stored at the wrong path. To have it managed, move the secret to "
                    "the path in the 'belongs' field",
                    key=key,
                    belongs=expected_path,
                )
                return
            await self._migrate(key, expected_path, stored)
        id = stored.certificate.id.key
        is_published = (
            current is not None
            and self.base.state.certificates.is_shared(current.key)
            and id not in self.base.state.unclean
        )
        # An order that was resumed, and has not stored anything yet, hides no earlier certificate.
        is_new = (
            current is None and self.base.state.certificates.get(id) is None and not self.picture.notes.changed(key)
        )
        if (is_new or self._untouched(id, current)) and (current != stored.certificate or not is_published):
            try:
                self.base.state.publish(stored.certificate)
            except InvalidRequest as error:
                _log.warning(
                    "ignoring a stored certificate whose name is too long; it won't be listed or renewed. Request the "
                    "certificate again with a shorter name",
                    key=key,
                    error=str(error),
                )
                return
            done.certificates_changed.append(stored.certificate.id.key)

    async def _withdraw_if_gone(self, done: Resync, key: str) -> None:
        """Withdraw a certificate that storage does not have."""
        current = self.base.state.certificates.get(key)
        if current is None:
            return
        stored = (await self.base.storage.get(keys.certificate_key(self.base.prefix, current.id))).value
        if not stored:
            self._withdraw(done, key, current)

    def _withdraw(self, done: Resync, key: str, known: Certificate | None) -> None:
        if known is not None and self._untouched(key, known):
            self.base.state.withdraw(key)
            self.issuing.attempts.note_removal(known)
            done.certificates_gone.append(key)
            _log.info(
                "certificate is no longer in storage, so it is no longer renewed. If the removal was not intended, "
                "restore the certificate or request it again",
                key=key,
            )

    def _below(self, key: str) -> str:
        return key.removeprefix(keys.clean_prefix(self.base.prefix) + "/")

    def _untouched(self, key: str, known: Certificate | None) -> bool:
        return not self.base.jobs.busy(key) and self.base.state.certificates.get(key) is known

    async def _migrate(self, key: str, proper: str, stored: StoredCertificate) -> None:
        """Move a named certificate that an early Go version stored below issuer and domain."""
        try:
            await self.base.storage.put(proper, stored_to_json(stored), expected=0)
        except StaleVersion:
            _log.warning(
                "ignoring an outdated copy of a certificate at its former storage path. The path in the 'newer' field "
                "is used instead. No action is needed",
                key=key,
                newer=proper,
            )
            return
        await self.base.storage.delete(key)
        _log.info(
            "certificate moved from the storage path of an earlier release to its current path. No action is needed",
            key=key,
            path=proper,
        )
