"""Tracks unfinished orders: their challenge responses, even after the order ends, and their pending revocations."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta

import attrs
import structlog
import trio

from acme_manager.common.errors import (
    AcmeManagerError,
    ChallengeFailed,
    DnsFailed,
    InputRejected,
    InvalidRequest,
    StaleVersion,
)
from acme_manager.common.ports.acme_clients import OrderingClients
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.common.util.backoff import Backoff
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.issued import NO_STORAGE_VERSION
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.dns.challenge import TxtRecord, parse_txt_challenge_record
from acme_manager.server.dns.propagation import RecordVisibility
from acme_manager.server.dns.removal_check import STILL_VISIBLE_REASON, confirm_removals
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.services.audit.context import acting_for
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.certificate_store.versions import LoadedVersion
from acme_manager.server.services.orders.records import OrderRecord, OrderRecordStore
from acme_manager.server.services.revocation.pending import PendingRevocations
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.follow_ups import FollowUpKind, FollowUps

_log = structlog.get_logger(__name__)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class OpenOrders:
    """The leader's view of unfinished orders. The records are also in storage, so the next leader can resume them."""

    deps: NodeDeps
    store: CertificateStore
    order_records: OrderRecordStore
    revocations: RevocationService
    pending_revocations: PendingRevocations
    audit: AuditLog
    orphaned_txt_records: OrphanedTxtRecords
    clients: OrderingClients
    records: dict[str, OrderRecord] = attrs.field(factory=dict)  # by the certificate's key
    # Keys whose new certificate is stored, but the old one not yet revoked.
    to_revoke: set[str] = attrs.field(factory=set)
    latest_client_requests: dict[str, Certificate] = attrs.field(factory=dict)  # of ACME clients, by key
    _skipped_revocation_listeners: list[Callable[[Certificate], None]] = attrs.field(factory=list, init=False)

    @property
    def pending_revocation_count(self) -> int:
        """The number of certificates that are still to be revoked, and that no CA has refused to revoke."""
        return len(self.to_revoke) + self.pending_revocations.count_unanswered(self.to_revoke)

    def add_skipped_revocation_listener(self, listener: Callable[[Certificate], None]) -> None:
        """Call `listener` with each replaced certificate whose predecessors could not all be revoked."""
        self._skipped_revocation_listeners.append(listener)

    async def load(self) -> list[OrderRecord]:
        """Load the orders that an earlier leader left unfinished, and return them."""
        self.records.clear()
        self.to_revoke.clear()
        self.latest_client_requests.clear()  # the clients may have sent other CSRs to other leaders since
        for record in await self.order_records.read_all():
            self.records[record.certificate.id.key] = record
        await self.revocations.load()
        return list(self.records.values())

    async def write(self, record: OrderRecord) -> None:
        """Store the record of a placed order, replacing the previous record of its certificate.

        Raises NotLeader if the next leader has already written a record: overwriting it would make its challenge
        responses impossible to clean up if that leader died.
        """
        try:
            await self.order_records.write(record)
        except StaleVersion:
            await self.deps.ring.confirm_leadership()
            former = await self.order_records.read_for_overwrite(record.certificate.id)
            if former is not None and former.order.url != record.order.url:
                await self.try_remove_challenge_responses(former)
            await self.order_records.write(record)
        self.records[record.certificate.id.key] = record
        self.to_revoke.discard(record.certificate.id.key)

    def get_record(self, id: CertificateId) -> OrderRecord | None:
        """Return the record of a certificate's order, if it has one."""
        return self.records.get(id.key)

    def is_client_disconnected(self, client_order_id: str) -> bool:
        """Return whether the client that has placed an order is no longer connected to any node."""
        return self.clients.is_client_disconnected(client_order_id)

    async def withdraw(self, id: CertificateId) -> None:
        """Give up an unfinished order, if there is one, so that no leader resumes it after its certificate is deleted.

        An earlier certificate that is still to be revoked is revoked first. Raises StorageUnavailable, StorageDenied.
        """
        record = self.get_record(id)
        if record is None:  # a former leader's write may have arrived after `load`
            with suppress(InvalidRequest):  # an ID that can't be stored has no record
                record = await self.order_records.read(id)
        if record is None:
            return
        if id.key in self.to_revoke or self._is_stored_under_new_id(record):
            await self._revoke_replaced_certificates(record)
        await self.try_remove_challenge_responses(record)
        await self.discard(record)

    def _is_stored_under_new_id(self, record: OrderRecord) -> bool:
        requested = record.certificate
        renamed = self.deps.state.certificates.get(requested.after_edit.key) if requested.edited_key else None
        return renamed is not None and renamed.uid == requested.uid

    async def discard(self, record: OrderRecord) -> None:
        """Delete the record of an order, so that no leader resumes it. Raises StorageUnavailable, StorageDenied."""
        await self.orphaned_txt_records.save()
        await self.order_records.delete(record)
        self._remove_from_memory(record)

    async def abandon(self, record: OrderRecord) -> None:
        """Clean up after an order whose certificate is no longer wanted."""
        await self._remove_challenge_responses(record)
        await self.delete_record(record)

    async def _remove_challenge_responses(self, record: OrderRecord) -> None:
        """Remove an order's challenge responses. Raises ChallengeFailed."""
        await self.deps.issuers.refresh_automatic_challenge(record.ordered)
        try:
            solver = self.deps.issuers.solver_for(record.ordered)
        except InputRejected as error:  # its issuer or its provider is no longer configured
            self.orphaned_txt_records.add_records_of_order(record)
            _log.warning(
                "the challenge responses of an abandoned order were not removed because its issuer or DNS provider is "
                "no longer configured; the removal of TXT records will be retried. No action is needed yet",
                key=record.certificate.id.key,
                error=str(error),
            )
            return
        await solver.remove_records(record.order.traces)

    def queue_txt_record_removal(self, record: OrderRecord) -> None:
        """Have the TXT records of an order removed in the background."""
        self.orphaned_txt_records.add_records_of_order(record)

    async def try_remove_challenge_responses(self, record: OrderRecord) -> None:
        """Remove an order's challenge responses, and only log a failure."""
        try:
            await self._remove_challenge_responses(record)
        except ChallengeFailed as error:
            _log.warning(
                "the challenge responses of an abandoned order could not be removed; stale _acme-challenge records "
                "may remain in DNS. Delete such records manually",
                key=record.certificate.id.key,
                error=str(error),
            )

    async def finish_stored_order(self, record: OrderRecord) -> None:
        """Finish an order whose certificate is stored: revoke the old one if requested, and delete the record."""
        self.to_revoke.add(record.certificate.id.key)  # keeps directives from finishing early
        try:
            await self._revoke_replaced_certificates(record)
        except AcmeManagerError as error:
            # The record stays, so that this is retried, by the next leader too.
            _log.error(
                "the new certificate is stored, but the old certificate is not revoked yet; the revocation will be "
                "retried. If this repeats, fix the cause given in the error field",
                key=record.certificate.id.key,
                error=error,
            )
            return
        await self.delete_record(self.get_record(record.certificate.id))

    async def find_versions_about_to_be_revoked(
        self, id: CertificateId, replaced: Sequence[LoadedVersion]
    ) -> Collection[int]:
        """Return the numbers of the versions that an order in progress is about to revoke. Works on any node.

        Raises StorageUnavailable, StorageDenied.
        """
        record = await self.order_records.read(id) if replaced else None
        return [
            version.info.version
            for version in replaced
            if record is not None
            and version.stored is not None
            and version.info.version <= record.expected
            and (
                record.revoke is not None
                or self.deps.state.directives.get_requirements(version.stored.certificate).revoke is not None
            )
        ]

    def _may_need_revocation(self, record: OrderRecord) -> bool:
        directives = self.deps.state.directives.open
        return bool(record.expected) and (
            record.revoke is not None or any(directive.revokes for directive in directives)
        )

    async def _revoke_replaced_certificates(self, record: OrderRecord) -> None:
        """Revoke the replaced certificate and its predecessors if requested, even by a later directive.

        Only a user can tell whether an ACME client still uses some of them, so these are skipped and reported to
        the listeners.
        """
        if not self._may_need_revocation(record):
            return
        id = record.certificate.id
        reason = record.revoke
        state = self.deps.state
        stored, _ = await self.store.read_version(id, record.expected)
        old = None if stored is None else stored.certificate
        origin = record.origin
        if reason is None and old is not None:
            reason = state.directives.get_requirements(old).revoke
            for directive in state.directives.open:
                if directive.revokes and directive.is_pending_for(old, state.get_renewal_state(old)):
                    origin = directive.origin
        if reason is None:
            return
        revoke_all = record.certificate.renewer is not Renewer.CLIENT or (
            old is not None and state.directives.get_requirements(old).is_scheduled_for_revocation
        )
        leaked_serial = old.serial if old is not None and reason is RevocationReason.keyCompromise else ""
        max_version = record.expected
        if record.certificate.edited_key:  # the earlier versions have moved to the new ID
            id = record.certificate.after_edit.id
            max_version = NO_STORAGE_VERSION
        with acting_for(origin):
            skipped_serials = await self.revocations.revoke_replaced(
                id, reason, max_version=max_version, spare_clients=not revoke_all, leaked_serial=leaked_serial
            )
        if skipped_serials:
            _log.warning(
                "earlier versions of this certificate (see 'serials') were not revoked because an ACME client may "
                "still use them; revoke them by serial number once the client has installed the newest version",
                key=id.key,
                serials=skipped_serials,
            )
        if skipped_serials and old is not None:
            for listener in self._skipped_revocation_listeners:
                listener(old)

    async def delete_record(self, record: OrderRecord | None) -> None:
        """Delete the record of a finished order. A storage failure is only logged."""
        if record is None:
            return
        try:
            await self.orphaned_txt_records.save()  # until now, only the order's record lists them
            await self.audit.commit()  # until now, the next leader would derive the entry from the order's record
            await self.order_records.delete(record)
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
            self._remove_from_memory(record)

    def _remove_from_memory(self, record: OrderRecord) -> None:
        self.records.pop(record.certificate.id.key, None)
        self.to_revoke.discard(record.certificate.id.key)


_MAX_CONCURRENT_REMOVALS = 4
_REMOVAL_BACKOFF = Backoff(60.0, 3600.0)
_MAX_DNS_PROPAGATION_TIME = timedelta(hours=1)  # by then, DNS reflects the provider's records
_MAX_RETRY_PERIOD = timedelta(days=30)  # by then, the provider or the zone no longer exists


@attrs.define(kw_only=True, eq=False)
class OrphanedTxtRecords:
    """Retries the removal of TXT records that an order left behind, and stores them for the next leader.

    Orders add such records to `solvers.records.left`.
    """

    solvers: DnsSolverFactory
    storage: Storage
    clock: Clock
    follow_ups: FollowUps
    prefix: str  # of the certificates in storage
    # By path: the time of the next attempt, and the backoff delays after that.
    _schedule: dict[str, tuple[float, Iterator[float]]] = attrs.field(factory=dict, init=False)

    def add_records_of_order(self, record: OrderRecord) -> None:
        """Queue the TXT records of an order that can't continue. Removing a record needs no issuer."""
        state = self.solvers.record_state
        for trace in record.order.traces:
            with suppress(DnsFailed):  # the response to another type of challenge
                state.leftover_records[parse_txt_challenge_record(trace)] = None
                state.leftover_wakeup.notify()

    async def save(self) -> None:
        """Store the records that only this process knows of: the record of their order may be about to go.

        Raises StorageUnavailable, StorageDenied.
        """
        for record in tuple(self.solvers.record_state.leftover_records):
            value = {**record.to_challenge_record(), "left_at": format_rfc3339(self.clock.now())}
            with suppress(StaleVersion):  # it is stored already
                await self.storage.put(
                    keys.LEFTOVER_TXT_RECORD.build_path(self.prefix, _txt_record_storage_name(record)),
                    value,
                    expected=0,
                )
            self.solvers.record_state.leftover_records.pop(record, None)

    async def run_once(self) -> Mapping[str, int]:
        """Confirm recent removals, and retry the removals that are due. Raises StorageUnavailable, StorageDenied."""
        await confirm_removals(self.solvers)
        await self.save()
        paths = await self.storage.list(keys.LEFTOVER_TXT_RECORD.build_path(self.prefix))
        self._schedule = {path: self._schedule[path] for path in paths if path in self._schedule}
        due = [path for path in paths if path not in self._schedule or self._schedule[path][0] <= trio.current_time()]
        removed = sum(await map_concurrently(self._process_due_record, due, max_concurrency=_MAX_CONCURRENT_REMOVALS))
        return {"removed": removed, "left": len(paths) - removed}

    async def remove_records_of_credentials(self, name: str) -> None:
        """Retry the removals for a set of credentials now, even if not due. Raises as `run_once` does."""

        async def remove_if_matching(path: str) -> None:
            value = (await self.storage.get(path)).value
            if value is not None and value.get("credentials") == name:
                await self._process_due_record(path)

        await self.save()
        paths = await self.storage.list(keys.LEFTOVER_TXT_RECORD.build_path(self.prefix))
        await map_concurrently(remove_if_matching, paths, max_concurrency=_MAX_CONCURRENT_REMOVALS)

    async def _process_due_record(self, path: str) -> bool:
        """Try to remove one record, and return whether it needs no further attention."""
        value = (await self.storage.get(path)).value
        failure = await self._remove_from_dns(value) if value is not None else ""
        if value is not None and failure:
            if not self._is_older_than(value, _MAX_RETRY_PERIOD):
                delays = self._schedule[path][1] if path in self._schedule else iter(_REMOVAL_BACKOFF)
                delay = next(delays)
                self._schedule[path] = trio.current_time() + delay, delays
                _log.info(
                    "challenge TXT record could not be removed from DNS; removal will be retried. No action is needed "
                    "yet",
                    name=value.get("name"),
                    reason=failure,
                    next_in=delay,
                )
                return False
            _log.error(
                "giving up on removing a challenge TXT record after 30 days; delete the record from DNS manually",
                name=value.get("name"),
                reason=failure,
                alerted_as="leftover_txt_record",
            )
            await self.follow_ups.record(
                FollowUpKind.LEFTOVER_TXT_RECORD,
                value.get("name", path),
                f"The removal has failed for 30 days: {failure}",
            )
        await self.storage.purge(path)
        return True

    async def _remove_from_dns(self, value: Mapping[str, str]) -> str:
        """Remove a TXT record. Return the reason for a failure, or an empty string.

        Providers report a missing record with many different errors, including providers that remove all records of a
        name at once. Others report success without removing anything. So the name servers decide.
        """
        try:
            record = parse_txt_challenge_record(value)
        except DnsFailed as error:
            return str(error)
        try:
            await self.solvers.remove_record(record)
        except DnsFailed as error:
            if not self._is_older_than(value, _MAX_DNS_PROPAGATION_TIME):
                return str(error)
            if await self.solvers.propagation.check_visibility(record) is not RecordVisibility.ABSENT:
                return str(error)
        except Exception as error:  # noqa: BLE001 a bug in one provider must not block the others
            _log.exception(
                "the DNS provider failed unexpectedly while removing a challenge TXT record; removal will be retried. "
                "Please report this as a bug",
                provider=value.get("provider"),
            )
            return type(error).__name__
        else:
            if await self.solvers.check_removal(record) is RecordVisibility.VISIBLE:
                return STILL_VISIBLE_REASON
        self.solvers.metrics.removed_later.labels(record.provider).inc()
        _log.info("leftover challenge TXT record removed on retry", name=record.name, provider=record.provider)
        return ""

    def _is_older_than(self, value: Mapping[str, str], age: timedelta) -> bool:
        try:
            return self.clock.certainly_passed_time() - datetime.fromisoformat(value["left_at"]) > age
        except (KeyError, TypeError, ValueError):  # edited manually
            return True


def _txt_record_storage_name(record: TxtRecord) -> str:
    """Return a short storage name for a TXT record that is the same for every order."""
    parts = (record.provider, record.credentials, record.name, record.value)
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:32]
