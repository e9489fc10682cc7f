"""Computes the progress of bulk operations from the metadata of all certificates, on any node."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime, timedelta

import attrs
import msgspec
import trio

from acme_manager.common.errors import InvalidRequest, NameNotAllowed
from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.restrictions import build_administrator_token
from acme_manager.domain.access.token import Scope, parse_token_expiry
from acme_manager.domain.bulk_operations.operation import (
    MAX_RECORDED_FAILURES,
    BulkOperation,
    BulkOperationFailure,
    BulkOperationKind,
    BulkOperationState,
)
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import KeyHolder, Renewer
from acme_manager.domain.certificates.issued import iter_previous_certificates, list_current_and_previous_serials
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import from_unix_milliseconds, to_unix_milliseconds
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.certificate_store.host_csrs import HostCsrStore
from acme_manager.server.services.features.bulk_operations.directives import BulkDirectives
from acme_manager.server.services.features.bulk_operations.imported import describe_manual_step
from acme_manager.server.services.runtime.queues import KeyBacklog
from acme_manager.server.services.state.state import ClusterState

NOT_REVOKED_CAUSE = "not_revoked"
"""The cause of a `BulkOperationFailure` about earlier versions that were not revoked.

The certificate itself was replaced.
"""
_DEPLOYMENT_GRACE_MILLISECONDS = 86_400_000
_CONNECTED_HOST_ANSWER_TIME = timedelta(seconds=30)  # until then, an order counts as being in progress
_NOT_REVOKED_MESSAGE = (
    "an earlier version of the certificate was not revoked, because its ACME client has not confirmed the replacement:"
    " if that version is no longer in use, revoke the earlier versions on the certificate's page "
    "(`acme-manager certificate revoke CERTIFICATE --earlier-versions`)"
)


class BulkOperationProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a bulk operation, in numbers of certificates.

    `left` is everything that remains. It includes `failed`, which are retried, and `waiting_for_host`, whose host must
    create a new key or whose ACME client must renew. `unasked` may be added later: their CAs have not sent a renewal
    window yet. `removed` were deleted before their turn. Among the finished certificates, `spared` have earlier
    versions that were not revoked, because an ACME client may use them; `failures` lists these too. `unserved` are not
    deployed on their hosts yet.
    """

    total: int
    left: int
    failed: int = 0
    waiting_for_host: int = 0
    unasked: int = 0
    removed: int = 0
    spared: int = 0
    unserved: int = 0
    failures: tuple[BulkOperationFailure, ...] = ()  # at most MOST_FAILURES

    @property
    def done(self) -> int:
        """The number of certificates done."""
        return self.total - self.left - self.removed

    @property
    def summary(self) -> str:
        """The progress as a sentence fragment for users."""
        removed = f", {self.removed:,} deleted in the meantime" if self.removed else ""
        not_revoked = f", {self.spared:,} with earlier versions that were not revoked" if self.spared else ""
        unserved = f", {self.unserved:,} not deployed yet" if self.unserved else ""
        return f"{self.done:,} of {self.total:,} done{removed}{not_revoked}{unserved}"

    @classmethod
    def from_finished_operation(cls, operation: BulkOperation) -> BulkOperationProgress:
        """Return the final progress of a finished or aborted operation."""
        done = operation.state is BulkOperationState.DONE
        not_revoked = sum(failure.cause == NOT_REVOKED_CAUSE for failure in operation.failures)
        done = done and not operation.share  # a drill ends at its deadline, whatever is left
        return cls(
            total=operation.total,
            left=0 if done else operation.left,
            removed=operation.left if done else 0,
            failed=len(operation.failures) - not_revoked,
            spared=not_revoked,
            failures=operation.failures,
        )

    def estimate_completion_time(self, operation: BulkOperation, now: datetime) -> datetime | None:
        """Estimate when all but the failing certificates will be done, at the average speed so far; None if unknown."""
        active = operation.compute_running_time(to_unix_milliseconds(now))
        if operation.until > to_unix_milliseconds(now) and not operation.state.is_final:
            return from_unix_milliseconds(operation.until)
        if operation.state.is_final or not self.done or not active or self.left <= self.failed:
            return None
        return now + timedelta(milliseconds=active / self.done * (self.left - self.failed))

    def compute_hourly_rate(self, operation: BulkOperation, now: datetime) -> float:
        """Return the number of certificates done per hour, not counting pauses."""
        active = operation.compute_running_time(to_unix_milliseconds(now))
        return round(self.done / (active / 3_600_000), 1) if active else 0.0


UndeployedPredicate = Callable[[Certificate], bool]
"""Returns True if a host does not serve a certificate that it should serve."""


class KeyReaderToken(msgspec.Struct, frozen=True, kw_only=True):
    """A token that can read or supply the new private keys. A host's token has the `purpose` `host HOSTNAME`.

    - `reads_keys`: the token can download a new key that the server generates.
    - `supplies_keys`: the token sends the CSR for a new key that stays on its host. No token can read that key, but a
      stolen token could send a CSR for the thief's key.
    """

    id: str
    owner: str
    purpose: str
    token_name: str = ""
    reads_keys: bool
    supplies_keys: bool


class BulkProgressTracker:
    """Tracks the certificates that a bulk operation still has to process.

    After one full scan, only certificates that change are evaluated again.
    """

    def __init__(
        self,
        state: ClusterState,
        operation: BulkOperation,
        clock: Clock,
        is_undeployed: UndeployedPredicate = lambda _: False,
    ) -> None:
        self._state = state
        self.operation = operation
        self._clock = clock
        self._is_undeployed = is_undeployed
        self._operation_without_ari = attrs.evolve(operation, selector=attrs.evolve(operation.selector, ari=False))
        self.unseen = KeyBacklog(state.certificates.keys())
        self.left: set[str] = set()
        self.candidates: set[str] = set()  # with `ari`: what would remain if the CAs wanted all of it renewed early
        self._failed: set[str] = set()
        self._waiting_for_host: set[str] = set()
        self._waiting_for_person: set[str] = set()
        self.to_revoke: set[str] = set()  # have something to revoke now
        self.beside: set[str] = set()  # remaining only for an earlier version, until that version expires
        self._ari_failed: set[str] = set()  # candidates whose CA could not be asked
        self._renewed: set[str] = set()  # with `ari`, whose total is not known at the start: replaced since then
        self._undeployed: set[str] = set()
        self._key_sets = [keys for keys in vars(self).values() if isinstance(keys, set)]

    @classmethod
    async def create_and_scan(cls, state: ClusterState, operation: BulkOperation, clock: Clock) -> BulkProgressTracker:
        """Return a tracker that has completed its first scan."""
        tracker = cls(state, operation, clock)
        await tracker.scan_changed_certificates()
        return tracker

    async def scan_changed_certificates(self) -> None:
        """Evaluate all certificates that have changed, letting other tasks run in between."""
        await trio.lowlevel.checkpoint()  # other tasks have just started full scans too
        for key in self.beside | self._undeployed:
            self.unseen.add(key)
        async for key in CooperativeIterator(self.unseen.drain()):
            self._classify_certificate(key)

    def _classify_certificate(self, key: str) -> None:
        was_tracked = key in self.left or key in self._undeployed
        for keys in self._key_sets:
            keys.discard(key)
        operation = self.operation
        certificate = self._state.certificates.get(key)
        if certificate is None:
            return
        renewal = self._state.get_renewal_state(certificate)
        if operation.selector.ari:
            self._classify_ari_candidate(key, certificate, renewal)
        if operation.is_pending_for(certificate, renewal):
            self._classify_pending(key, certificate, renewal)
        else:
            if operation.selector.serials and certificate.others:
                self._classify_earlier_versions(key, certificate)
            if self._is_awaiting_deployment(certificate) and (
                was_tracked or self._is_still_selected(certificate, renewal)
            ):
                self._undeployed.add(key)

    def _classify_pending(self, key: str, certificate: Certificate, renewal: RenewalState) -> None:
        operation = self.operation
        self.left.add(key)
        if certificate.renewer is Renewer.PERSON and operation.kind is not BulkOperationKind.MOVE:
            self._waiting_for_person.add(key)
            return
        if renewal.error:
            self._failed.add(key)
        needs_host = certificate.renewer is Renewer.CLIENT or (
            operation.requires_new_keys and certificate.key_holder is KeyHolder.HOST
        )
        if needs_host and operation.kind is not BulkOperationKind.REVOKE:
            self._waiting_for_host.add(key)
        if operation.kind is BulkOperationKind.REVOKE:
            self.to_revoke.add(key)

    def _is_still_selected(self, certificate: Certificate, renewal: RenewalState) -> bool:
        """Return True if the selector also matches the replacement certificate.

        Selectors by serial, date, ARI or key type match only the old certificate, so only an earlier scan can tell.
        """
        selector = self.operation.selector
        matches_only_old = selector.serials or selector.issued_before or selector.ari or selector.key_types
        return not matches_only_old and selector.matches(certificate, renewal, self.operation.started_at)

    def _is_awaiting_deployment(self, certificate: Certificate) -> bool:
        """Return True if a host does not serve the replacement certificate yet. Hosts have one day for that."""
        issued = certificate.issued_at
        now = to_unix_milliseconds(self._clock.now())
        return (
            issued >= self.operation.started_at
            and now < issued + _DEPLOYMENT_GRACE_MILLISECONDS
            and self._is_undeployed(certificate)
        )

    def _classify_earlier_versions(self, key: str, certificate: Certificate) -> None:
        now = to_unix_milliseconds(self._clock.now())
        awaited = self.operation.find_serials_awaiting_renewal(certificate, now)
        revocable = self.operation.find_serials_to_revoke(certificate, now)
        if awaited or revocable:
            self.left.add(key)
            self.beside.add(key)
        if awaited:
            self._waiting_for_host.add(key)
        if revocable:
            self.to_revoke.add(key)

    def _classify_ari_candidate(self, key: str, certificate: Certificate, renewal: RenewalState) -> None:
        began = self.operation.started_at
        replaced = bool(certificate.renewal_count)
        if self._operation_without_ari.is_pending_for(certificate, renewal):
            self.candidates.add(key)
            if renewal.ask_failures:
                self._ari_failed.add(key)
        elif (
            replaced
            and certificate.issued_at >= began
            and self._operation_without_ari.selector.matches(certificate, renewal, began)
        ):
            self._renewed.add(key)

    def compute_progress(
        self, directives: BulkDirectives, host_csrs: HostCsrStore, is_ari_pending: Callable[[str], bool] | None = None
    ) -> BulkOperationProgress:
        """Return the progress at the last scan. `is_ari_pending` tells whether an ARI request for a key is open."""
        pending_keys = filter(is_ari_pending, self.candidates - self._ari_failed) if is_ari_pending else ()
        unanswered = host_csrs.list_certificates_waiting_since(self._clock.now() - _CONNECTED_HOST_ANSWER_TIME)
        removed = directives.count_deleted_before_processing(self.operation)
        renewals = ((key, self._state.renewals.get(key)) for key in sorted(self._failed)[:MAX_RECORDED_FAILURES])
        failures = [
            BulkOperationFailure(key=key, cause=renewal.cause, error=renewal.error)
            for key, renewal in renewals
            if renewal
        ]
        imported_keys = sorted(self._waiting_for_person)[: MAX_RECORDED_FAILURES - len(failures)]
        imported = filter(None, map(self._state.certificates.get, imported_keys))
        failures += [describe_manual_step(self.operation, certificate) for certificate in imported]
        not_revoked = directives.keys_with_revocation_skipped(self.operation)
        failures += [
            BulkOperationFailure(key=key, cause=NOT_REVOKED_CAUSE, error=_NOT_REVOKED_MESSAGE)
            for key in not_revoked[: MAX_RECORDED_FAILURES - len(failures)]
        ]
        return BulkOperationProgress(
            total=max(self.operation.total, len(self.left) + len(self._renewed) + removed),
            left=len(self.left),
            failed=len(self._failed) + len(self._waiting_for_person),
            waiting_for_host=len(self._waiting_for_host | (unanswered & self.left)),
            unasked=len(self._ari_failed) + sum(1 for _ in pending_keys),
            removed=removed,
            spared=len(not_revoked),
            unserved=len(self._undeployed),
            failures=tuple(failures),
        )

    async def list_tokens_reading_new_keys(self) -> Sequence[KeyReaderToken]:
        """Return the valid tokens that can read the keys that replace compromised keys, or that supply those keys."""
        operation = self.operation
        state = self._state
        now = self._clock.now()
        if operation.kind is not BulkOperationKind.REPLACE or operation.reason is not RevocationReason.keyCompromise:
            return ()
        certificates = list(filter(None, map(state.certificates.get, self.left)))
        holder_ids = {certificate.key_token for certificate in certificates}
        owners_by_key = {
            certificate.key: certificate.owner for certificate in certificates if certificate.is_key_on_server
        }
        owners = set(owners_by_key.values())
        readers = list[KeyReaderToken]()
        async for _, token in CooperativeIterator(tuple(state.tokens.items())):
            reads_keys = False
            if token.username in owners and Scope.READ in token.scope:
                await state.access_index.prepare_lookup(token.read_access)
                reads_keys = not token.read_access.is_restricted or any(
                    certificate.key in owners_by_key
                    for certificate in state.access_index.find_accessible(token.read_access)
                )
            supplies_keys = token.id in holder_ids
            if (reads_keys or supplies_keys) and now < parse_token_expiry(token.expires):
                readers.append(
                    KeyReaderToken(
                        id=token.id,
                        owner=token.username,
                        purpose=token.purpose,
                        token_name=token.token_name,
                        reads_keys=reads_keys,
                        supplies_keys=supplies_keys,
                    )
                )
        return sorted(readers, key=lambda reader: (reader.owner, reader.purpose, reader.id))

    async def describe_unmatched_serials(self) -> Sequence[str]:
        """Return warnings about the selected serial numbers that the operation skips."""
        operation = self.operation
        now = to_unix_milliseconds(self._clock.now())
        missing = set(operation.selector.serials)
        earlier = dict[str, str]()
        for certificate in filter(None, map(self._state.certificates.get, self.left)):
            # Revoking a certificate also revokes its predecessors, unless an ACME client may use them.
            if operation.revokes and certificate.renewer is not Renewer.CLIENT:
                missing.difference_update(list_current_and_previous_serials(certificate))
            missing -= (
                {certificate.serial_number}
                | operation.find_serials_awaiting_renewal(certificate, now)
                | operation.find_serials_to_revoke(certificate, now)
            )
        if not missing:
            return ()
        async for certificate in self._state.certificates.iter_records_cooperatively():
            unexpired_serials = {
                other.serial for other in iter_previous_certificates(certificate) if other.expires_at > now
            }
            earlier |= dict.fromkeys(missing & unexpired_serials, certificate.id.key)
        warnings = []
        if earlier:
            listing = format_truncated_name_list([f"{serial} ({key})" for serial, key in sorted(earlier.items())])
            warnings.append(
                f"serial numbers of earlier certificate versions, which this operation skips: {listing}. To revoke only"
                " these versions, start a 'revoke' operation with their serial numbers"
            )
        unknown = sorted(missing - earlier.keys())
        if unknown:
            warnings.append(f"serial numbers that match no selected certificate: {format_truncated_name_list(unknown)}")
        return warnings

    def check_target_issuer_allowed(self, authorization: CertificateAuthorizer) -> None:
        """Raise InvalidRequest if certificates are to move to an issuer that their owners may not use.

        A move changes no names, so one certificate of each owner decides for all.
        """
        to = self.operation.to
        if not to:
            return
        certificates = filter(None, map(self._state.certificates.get, self.left))
        refused = []
        for owner, certificate in {certificate.owner: certificate for certificate in certificates}.items():
            try:
                authorization.authorize_certificate(build_administrator_token(owner), certificate, move_to=to)
            except NameNotAllowed:
                refused.append(owner)
        if refused:
            remedy = (
                "exclude their certificates, or add the issuer to their allowed issuers on the Teams page "
                "(`acme-manager team update TEAM`)"
            )
            raise InvalidRequest(
                f"invalid 'to' parameter: {format_truncated_name_list(sorted(refused))} may not use '{to}': {remedy}",
                "to",
            )

    def check_serials_unambiguous(self) -> None:
        """Raise InvalidRequest for serial numbers that several CAs have issued: private CAs may count from 1.

        Selecting by issuer too resolves the ambiguity.
        """
        selector = self.operation.selector
        issuers = defaultdict[str, set[str]](set)
        keys_to_check = self.left if selector.serials and not selector.issuers else ()
        for certificate in filter(None, map(self._state.certificates.get, keys_to_check)):
            for serial in selector.filter_selected_serials({*list_current_and_previous_serials(certificate)}):
                issuers[serial].add(certificate.actual_issuer)
        ambiguous = [f"{serial} ({', '.join(sorted(names))})" for serial, names in issuers.items() if len(names) > 1]
        if ambiguous:
            listing = format_truncated_name_list(sorted(ambiguous))
            reason = f"several issuers have used these serial numbers: {listing}; specify the issuers too"
            raise InvalidRequest(f"missing 'issuers': {reason}", "issuers")


class BulkProgressTrackerCache:
    """Keeps this node's progress trackers of unfinished operations. Each is created on first use."""

    def __init__(
        self, state: ClusterState, directives: BulkDirectives, clock: Clock, is_undeployed: UndeployedPredicate
    ) -> None:
        self._directives = directives
        self._state = state
        self._clock = clock
        self._is_undeployed = is_undeployed
        self._trackers: dict[str, BulkProgressTracker] = {}

    @contextmanager
    def watch_state(self) -> Iterator[None]:
        """Keep the trackers up to date while the block runs."""
        state = self._state
        with (
            state.certificates.watch_changes(self.mark_certificate_changed),
            state.renewals.watch_changes(self.mark_certificate_changed),
            self._directives.table.watch_changes(self._drop_tracker_if_finished),
        ):
            yield

    async def get_refreshed_tracker(self, operation: BulkOperation) -> BulkProgressTracker:
        """Return the tracker of an unfinished operation, after scanning the changed certificates."""
        tracker = self._trackers.get(operation.id)
        if tracker is None:
            tracker = BulkProgressTracker(self._state, operation, self._clock, self._is_undeployed)
            if self._directives.table.get(operation.id) is operation:  # else it may have ended: don't cache it
                self._trackers[operation.id] = tracker
        await tracker.scan_changed_certificates()
        return tracker

    def mark_certificate_changed(self, key: str) -> None:
        """Have all trackers evaluate a certificate again, after it changed or a host reported on it."""
        for tracker in self._trackers.values():
            tracker.unseen.add(key)

    def _drop_tracker_if_finished(self, operation_id: str) -> None:
        operation = self._directives.table.get(operation_id)
        if operation is None or operation.state.is_final:
            self._trackers.pop(operation_id, None)
