"""Orders that are not finished: what they have left visible, also after their end, and what they have yet to revoke."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta

import attrs
import structlog
import trio

from acme_manager.dns.challenge import TxtRecord, record_of
from acme_manager.dns.solver import DnsSolvers
from acme_manager.domain.certificate import Certificate, CertificateId
from acme_manager.domain.request import Reason
from acme_manager.domain.times import rfc3339
from acme_manager.errors import AcmeManagerError, ChallengeFailed, DnsFailed, Rejected, StaleVersion
from acme_manager.ports.acme_clients import AcmeClients
from acme_manager.ports.clock import Clock
from acme_manager.ports.storage import Storage
from acme_manager.services.certificate_store.store import CertificateStore
from acme_manager.services.certificate_store.versions import ReadVersion
from acme_manager.services.orders.records import OrderRecord, OrderRecords
from acme_manager.services.revocation.revocation import Revocations
from acme_manager.services.runtime.dependencies import Base
from acme_manager.storage import keys
from acme_manager.util.backoff import Pauses
from acme_manager.util.concurrency import together

_log = structlog.get_logger(__name__)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class OpenOrders:
    """What the leader knows about them. Their records are in storage too, from which the next leader continues."""

    base: Base
    store: CertificateStore
    order_records: OrderRecords
    revocations: Revocations
    left_records: LeftRecords
    acme_clients: AcmeClients
    records: dict[str, OrderRecord] = attrs.field(factory=dict)  # by the certificate's key
    to_revoke: set[str] = attrs.field(factory=set)  # those already stored; only the old one has yet to be revoked
    clients_want: dict[str, Certificate] = attrs.field(factory=dict)  # what ACME clients have asked for last, the same

    @property
    def waiting_to_revoke(self) -> int:
        """The number of certificates that are still to be revoked, and that no CA has refused to revoke."""
        return len(self.to_revoke) + self.revocations.unrevoked.unanswered

    async def read(self) -> list[OrderRecord]:
        """Load the orders that an earlier leader left unfinished, and return them."""
        self.records.clear()
        self.to_revoke.clear()
        for record in await self.order_records.read_all():
            self.records[record.certificate.id.key] = record
        await self.revocations.unrevoked.load()
        return list(self.records.values())

    async def write(self, record: OrderRecord) -> None:
        """Store the record of an order that has been placed, instead of the previous one for its certificate.

        Raises NotLeader if the next leader has one already: what that shows could not be cleaned up after its death.
        """
        try:
            await self.order_records.write(record)
        except StaleVersion:
            await self.base.ring.confirm()
            former = await self.order_records.take(record.certificate.id)
            if former is not None and former.order.url != record.order.url:
                await self.try_to_clean_up(former)
            await self.order_records.write(record)
        self.records[record.certificate.id.key] = record
        self.to_revoke.discard(record.certificate.id.key)

    def of(self, id: CertificateId) -> OrderRecord | None:
        """Return the record of a certificate's order, if it has one."""
        return self.records.get(id.key)

    async def withdraw(self, id: CertificateId) -> None:
        """Give up an unfinished order, if there is one, so that no leader resumes it after its certificate is deleted.

        An earlier certificate that is still to be revoked is revoked first. Raises StorageUnavailable, StorageDenied.
        """
        record = self.of(id)
        if record is None:
            return
        if id.key in self.to_revoke:
            await self._revoke_old(record)
        await self.try_to_clean_up(record)
        await self.left_records.save()
        await self.order_records.forget(record)
        self._forgotten(record)

    async def abandon(self, record: OrderRecord) -> None:
        """Clean up after an order whose certificate is no longer wanted."""
        await self._clean_up(record)
        await self.forget(record)

    async def _clean_up(self, record: OrderRecord) -> None:
        """Remove what an order has left visible. Raises ChallengeFailed."""
        try:
            solver = self.base.issuers.solver_for(record.ordered)
        except Rejected as error:  # its issuer or its provider is no longer configured
            _log.warning(
                "the challenge responses of an abandoned order were not removed because its issuer or DNS provider is "
                "no longer configured; delete stale _acme-challenge records manually",
                key=record.certificate.id.key,
                error=str(error),
            )
            return
        await solver.remove(record.order.traces)

    async def try_to_clean_up(self, record: OrderRecord) -> None:
        """Remove what an order has left visible, as far as possible."""
        try:
            await self._clean_up(record)
        except ChallengeFailed as error:
            _log.warning(
                "the challenge responses of an abandoned order could not be removed; stale _acme-challenge records "
                "may remain in DNS. Delete such records manually",
                key=record.certificate.id.key,
                error=str(error),
            )

    async def settle(self, record: OrderRecord) -> None:
        """Finish an order whose certificate is stored: revoke the old one if requested, and forget the order."""
        self.to_revoke.add(record.certificate.id.key)  # until then, no operation is done
        try:
            await self._revoke_old(record)
        except AcmeManagerError as error:
            # The record stays, so that this is retried (services/bulk_operations/runs.py), by the next leader too.
            _log.error(
                "the new certificate is stored, but the old certificate is not revoked yet; the revocation will be "
                "retried. If this repeats, fix the cause given in the error field",
                key=record.certificate.id.key,
                error=error,
            )
            return
        await self.forget(self.of(record.certificate.id))

    async def revoked_next(self, id: CertificateId, replaced: Sequence[ReadVersion]) -> Collection[int]:
        """Return which of these versions an order in progress is about to revoke, by number. Every node can tell.

        Raises StorageUnavailable, StorageDenied.
        """
        record = await self.order_records.read(id) if replaced else None
        return [
            one.facts.version
            for one in replaced
            if record is not None
            and one.stored is not None
            and one.facts.version <= record.expected
            and (record.revoke is not None or self.base.state.revocation_of(one.stored.certificate) is not None)
        ]

    def _may_revoke(self, record: OrderRecord) -> bool:
        operations = self.base.state.open_operations
        return bool(record.expected) and (record.revoke is not None or any(one.revokes for one in operations))

    async def _revoke_old(self, record: OrderRecord) -> None:
        """Revoke the old one and its predecessors if requested, even by an operation that started meanwhile.

        If the names' ACME client may still use some of them, only people can tell: the operation's progress asks them.
        """
        if not self._may_revoke(record):
            return
        id = record.certificate.id
        reason = record.revoke
        state = self.base.state
        found, _ = await self.store.read_version(id, record.expected)
        old = None if found is None else found.certificate
        if reason is None and old is not None:
            reason = state.revocation_of(old)
        if reason is None:
            return
        everything = not record.certificate.acme_account or (old is not None and state.ends(old))
        leaked = old.serial if old is not None and reason is Reason.keyCompromise else ""
        spared = await self.revocations.revoke_replaced(
            id, reason, upto=record.expected, spare_clients=not everything, leaked=leaked
        )
        if spared:
            _log.warning(
                "earlier versions of this certificate (see 'serials') were not revoked because an ACME client may "
                "still use them; revoke them by serial number once the client has installed the newest version",
                key=id.key,
                serials=spared,
            )
        if spared and old is not None:
            state.note_spared(old)

    async def forget(self, record: OrderRecord | None) -> None:
        """Delete the record of an order that needs nothing more."""
        if record is None:
            return
        try:
            await self.left_records.save()  # until then, the record of the order has them
            await self.order_records.forget(record)
        except AcmeManagerError as error:
            # It stays in `records`: the next order replaces the record, a deletion removes it.
            _log.warning(
                "the record of a finished order could not be removed from storage; this is harmless, and the next "
                "order replaces the record",
                key=record.certificate.id.key,
                error=str(error),
            )
            self.to_revoke.discard(record.certificate.id.key)
        else:
            self._forgotten(record)

    def _forgotten(self, record: OrderRecord) -> None:
        self.records.pop(record.certificate.id.key, None)
        self.to_revoke.discard(record.certificate.id.key)


_AT_ONCE = 4
_PAUSES = Pauses(60.0, 3600.0)
_SHOWN = timedelta(hours=1)  # by then, DNS shows what a provider has
_KEPT = timedelta(days=30)  # by then, the provider or the zone is gone for good


@attrs.define(kw_only=True, eq=False)
class LeftRecords:
    """TXT records that an order could not remove: the leader keeps trying, and storage has them for the next one.

    Orders add them to `solvers.records.left`.
    """

    solvers: DnsSolvers
    storage: Storage
    clock: Clock
    prefix: str  # of the certificates in storage
    # By path: when to try again to remove a record, and the pauses after that.
    _next: dict[str, tuple[float, Iterator[float]]] = attrs.field(factory=dict, init=False)

    async def save(self) -> None:
        """Store the records that only this process knows of: the record of their order may be about to go.

        Raises StorageUnavailable, StorageDenied.
        """
        for record in tuple(self.solvers.records.left):
            value = {**record.trace(), "left_at": rfc3339(self.clock.now())}
            with suppress(StaleVersion):  # it is stored already
                await self.storage.put(keys.LEFT_RECORD.at(self.prefix, _name(record)), value, expected=0)
            self.solvers.records.left.pop(record, None)

    async def run_once(self) -> Mapping[str, int]:
        """Try to remove the records whose turn it is. Raises StorageUnavailable, StorageDenied."""
        await self.save()
        paths = await self.storage.list(keys.LEFT_RECORD.at(self.prefix))
        self._next = {path: self._next[path] for path in paths if path in self._next}
        due = [path for path in paths if path not in self._next or self._next[path][0] <= trio.current_time()]
        gone = sum(await together(self._settle, due, at_once=_AT_ONCE))
        return {"removed": gone, "left": len(paths) - gone}

    async def _settle(self, path: str) -> bool:
        """Try to remove one record, and return whether it needs no further attention."""
        value = (await self.storage.get(path)).value
        if value is not None and (why := await self._remove(value)):
            if not self._is_older(value, _KEPT):
                pauses = self._next[path][1] if path in self._next else iter(_PAUSES)
                pause = next(pauses)
                self._next[path] = trio.current_time() + pause, pauses
                _log.info(
                    "challenge TXT record could not be removed from DNS; removal will be retried. No action is needed "
                    "yet",
                    name=value.get("name"),
                    reason=why,
                    next_in=pause,
                )
                return False
            _log.error(
                "giving up on removing a challenge TXT record after 30 days; delete the record from DNS manually",
                name=value.get("name"),
                reason=why,
            )
        await self.storage.purge(path)
        return True

    async def _remove(self, value: Mapping[str, str]) -> str:
        """Remove a record; return why that failed, or an empty string.

        Providers call a record that is gone by many names. Those that remove all of a name with the first say so, too.
        """
        try:
            record = record_of(value)
        except DnsFailed as error:
            return str(error)
        try:
            await self.solvers.remove(record)
        except DnsFailed as error:
            if not self._is_older(value, _SHOWN) or not await self.solvers.is_gone(record):
                return str(error)
        except Exception as error:  # noqa: BLE001 a bug in a provider must not keep the records of others
            _log.exception(
                "the DNS provider failed unexpectedly while removing a challenge TXT record; removal will be retried. "
                "Please report this as a bug",
                provider=value.get("provider"),
            )
            return type(error).__name__
        self.solvers.metrics.removed_later.labels(record.provider).inc()
        _log.info("leftover challenge TXT record removed on retry", name=record.name, provider=record.provider)
        return ""

    def _is_older(self, value: Mapping[str, str], age: timedelta) -> bool:
        try:
            return self.clock.passed() - datetime.fromisoformat(value["left_at"]) > age
        except (KeyError, TypeError, ValueError):  # edited by hand
            return True


def _name(record: TxtRecord) -> str:
    """Return a name for the record that is the same for every order, and short."""
    parts = (record.provider, record.credentials, record.name, record.value)
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:32]
