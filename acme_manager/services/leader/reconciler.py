"""The comparison of the shared map with storage, the source of truth, which also resumes unfinished orders."""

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

_AT_ONCE, _BATCH = 8, 50
_REST = 2.0  # times as long as it has taken to read a secret, a gentle comparison then waits


class _Awaited(Exception):
    """Somebody waits for a comparison while one goes gently."""


@attrs.define(kw_only=True, eq=False, repr=False)
class Reconciler:
    """The leader's comparison of the shared map with storage. It skips certificates that a job is working on."""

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
    _begun: int = attrs.field(default=0, init=False)  # how many comparisons have begun
    _latest: Resync = attrs.field(factory=Resync, init=False)  # what has begun last
    # What has ended last, and its number:
    _complete: tuple[int, Resync] = attrs.field(factory=lambda: (0, Resync()), init=False)

    async def take_over(self) -> bool:
        """Take over as the new leader. While storage is unavailable, keep trying and log it.

        Return whether every secret has been read; otherwise most are from a picture, and have yet to be compared.
        """
        for load in (self.picture.begin, self.operations.load, self.teams.load, *self.base.duties.loaders):
            await retry_forever(load)
        open_orders = await retry_forever(self.issuing.open_orders.read)
        await retry_forever(self.lifecycle.removal.resume_deletions)
        for record in open_orders:
            if self.base.jobs.busy(record.certificate.id.key):
                continue  # somebody has just dismissed it, or it is being deleted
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
        """Compare a certificate that somebody asks for: the last leader may have stored it without telling anybody."""
        with suppress(InvalidRequest):  # of a key that can't be: whoever checks the request says why
            keys.check_key(key)
            await self._compare_certificate(Resync(), self.picture.path_of(key))

    async def _load(self) -> bool:
        if self.picture.notes.on and not await self.base.ring.storage.is_behind():
            async with self._one_at_a_time:
                await self._compare_tokens(done := Resync())
                if (found := await self.picture.resume()) is not None:
                    await self._compare(done, found)
                    return False
        await self.picture.discard()
        await self.run_once()
        return True

    async def run_once(self, *, gently: bool = False) -> Resync:
        """Compare everything as it is from now on. `gently` takes several times as long.

        While another comparison is under way, all who wait share the next one. A gentle one begins again for them at
        full speed. Raises StorageUnavailable, StorageDenied, OutcomeUnknown.
        """
        before = self._begun
        async with self._one_at_a_time:
            if self._complete[0] <= before:
                done = Resync()
                try:
                    await self._compare_all(done, gently=gently)
                except _Awaited:
                    await self._compare_all(done, gently=False)
                self.metrics.note(done)
                self._complete = self._begun, done
            return self._complete[1]

    def so_far(self) -> Mapping[str, int]:
        """Return how far the comparison under way is, for people."""
        return {
            "certificates compared so far": self._latest.certificates,
            "certificates in total": len(self.base.state.certificates),
        }

    async def _compare_all(self, done: Resync, *, gently: bool) -> None:
        self._begun += 1
        self._latest, done.certificates, done.tokens = done, 0, 0
        began = trio.current_time()
        behind, known = await self.base.ring.storage.is_behind(), dict[str, set[str]]()
        if behind:
            for load in (self.teams.load, *self.base.duties.loaders):
                await load()
            await self.picture.discard()
            there = {"certificate": self.base.state.certificates.keys(), "token": self.base.state.tokens.keys()}
            known = {kind: set(ones) for kind, ones in there.items()}
        await self._compare_tokens(done)
        await self._compare(done, await self.picture.everything(), gently=gently and not behind)
        done.seconds = round(trio.current_time() - began, 3)
        if behind:
            self.metrics.rollbacks.inc()
            await self.rollbacks.report(known, done)
            self.base.ring.storage.caught_up()

    async def _compare_tokens(self, done: Resync) -> None:
        with suppress(StaleVersion):  # somebody has just replaced that token
            await self.tokens.settle()  # otherwise a secret that nobody has would replace one that works
        await TokenReconciler(self.base).compare(done, at_once=_AT_ONCE)
        self.base.state.arrival.tokens.set()

    async def _compare(self, done: Resync, found: StorageContent, *, gently: bool = False) -> None:
        """Bring the map in line with what has been found; the rest of it is checked against storage one by one."""
        arrival = self.base.state.arrival
        self.base.state.expect(len(found.entries) + len(found.unread))
        unread, keys = await arrival.expect(map(self._below, found.unread), found.entries)
        read = dict[str, None]()  # not a set: garbage collection goes through each member of that

        async def certificate(key: str) -> None:
            read[key] = None
            await self._compare_certificate(done, self.picture.path_of(key))
            arrival.came([key])

        await self._each(certificate, unread, gently=gently)  # few, unless there is no picture
        await self._each(certificate, await self._publish(found.entries, keys), gently=gently)
        known = Gently(tuple(self.base.state.certificates.keys()))
        rest = [key async for key in known if key not in found.entries and key not in read]
        await self._each(partial(self._withdraw_if_gone, done), rest, gently=gently)

    async def _publish(self, entries: Mapping[str, bytes], keys: Iterable[str]) -> list[str]:
        """Put entries of the picture into the map. Return the keys of those that may have changed in this term."""
        left, turns, keys = list[str](), Checkpoints(), iter(keys)
        while batch := {key: entries[key] for key in islice(keys, _BATCH)}:
            for key in [key for key in batch if self.picture.notes.changed(self.picture.path_of(key))]:
                del batch[key]
                left.append(key)
            self.base.state.publish_texts(batch)
            self.picture.has(batch)
            self.base.state.arrival.came(batch)
            await turns.take()
        return left

    async def _each(self, read: Callable[[str], Awaitable[None]], items: Collection[str], *, gently: bool) -> None:
        async def slowly(item: str) -> None:
            if self._one_at_a_time.statistics().tasks_waiting:
                raise _Awaited
            began = trio.current_time()
            await read(item)
            await trio.sleep(_REST * (trio.current_time() - began))

        await together(slowly if gently else read, items, at_once=1 if gently else _AT_ONCE)

    async def _compare_certificate(self, done: Resync, key: str) -> None:
        known = self.base.state.certificates.get(self._below(key))
        value = (await self.base.storage.get(key)).value
        if not value or not value.get("cert"):  # deleted, or an agent's key backup
            self._withdraw(done, self._below(key), known)
            return
        done.certificates += 1
        try:
            stored = stored_from_json(value)
            proper = keys.certificate_key(self.base.prefix, stored.certificate.id)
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
        if key != proper:
            if keys.old_named_id_from_key(self.base.prefix, key) != stored.certificate.id:
                _log.warning(
                    "ignoring a certificate that is stored at the wrong path. To have it managed, move the secret to "
                    "the path in the 'belongs' field",
                    key=key,
                    belongs=proper,
                )
                return
            await self._migrate(key, proper, stored)
        id = stored.certificate.id.key
        shared = (
            known is not None
            and self.base.state.certificates.is_shared(known.key)
            and id not in self.base.state.unclean
        )
        # An order that was resumed, and has not stored anything yet, hides no earlier certificate.
        new = known is None and self.base.state.certificates.get(id) is None and not self.picture.notes.changed(key)
        if (new or self._untouched(id, known)) and (known != stored.certificate or not shared):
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
        known = self.base.state.certificates.get(key)
        if known is None:
            return
        stored = (await self.base.storage.get(keys.certificate_key(self.base.prefix, known.id))).value
        if not stored:
            self._withdraw(done, key, known)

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
