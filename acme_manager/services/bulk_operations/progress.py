"""Computes the progress of bulk operations from the metadata of all certificates, on any node."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime, timedelta

import attrs
import msgspec
import trio

from acme_manager.domain.bulk_operation import (
    MOST_FAILURES,
    Failure,
    Operation,
    OperationKind,
    OperationState,
    plain_serial,
)
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.issued import others_of, serials_of
from acme_manager.domain.renewal_plan import RenewalState
from acme_manager.domain.request import Reason, listed
from acme_manager.domain.restrictions import administrator_for
from acme_manager.domain.times import from_milliseconds, milliseconds
from acme_manager.domain.token import Scope, Token, end_of
from acme_manager.errors import InvalidRequest, NameNotAllowed
from acme_manager.ports.clock import Clock
from acme_manager.services.access.authorization import Authorization
from acme_manager.services.runtime.queues import Backlog
from acme_manager.services.state.state import State
from acme_manager.util.concurrency import Gently

SPARED = "not_revoked"
"""The cause of a `Failure` about earlier versions that were not revoked. The certificate itself was replaced."""
_DELIVERY = 86_400_000
_IN_USE = (
    "an earlier version of the certificate was not revoked, because its ACME client has not confirmed the replacement:"
    " if that version is no longer in use, revoke the earlier versions on the certificate's page"
)


class OperationProgress(msgspec.Struct, frozen=True, kw_only=True):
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
    failures: tuple[Failure, ...] = ()  # at most MOST_FAILURES

    @property
    def done(self) -> int:
        """The number of certificates done."""
        return self.total - self.left - self.removed

    @property
    def in_words(self) -> str:
        """The progress as a sentence fragment for users."""
        removed = f", {self.removed:,} deleted in the meantime" if self.removed else ""
        spared = f", {self.spared:,} with earlier versions that were not revoked" if self.spared else ""
        unserved = f", {self.unserved:,} not deployed yet" if self.unserved else ""
        return f"{self.done:,} of {self.total:,} done{removed}{spared}{unserved}"

    @classmethod
    def at_end(cls, operation: Operation) -> OperationProgress:
        """Return the final progress of a finished or aborted operation."""
        done = operation.state is OperationState.DONE
        not_revoked = sum(failure.cause == SPARED for failure in operation.failures)
        done = done and not operation.share  # a drill ends at its deadline, whatever is left
        return cls(
            total=operation.total,
            left=0 if done else operation.left,
            removed=operation.left if done else 0,
            failed=len(operation.failures) - not_revoked,
            spared=not_revoked,
            failures=operation.failures,
        )

    def ends_at(self, operation: Operation, now: datetime) -> datetime | None:
        """Estimate when all but the failing certificates will be done, at the average speed so far; None if unknown."""
        active = operation.active_at(milliseconds(now))
        if operation.until > milliseconds(now) and not operation.state.over:
            return from_milliseconds(operation.until)
        if operation.state.over or not self.done or not active or self.left <= self.failed:
            return None
        return now + timedelta(milliseconds=active / self.done * (self.left - self.failed))

    def per_hour(self, operation: Operation, now: datetime) -> float:
        """Return the number of certificates done per hour, not counting pauses."""
        active = operation.active_at(milliseconds(now))
        return round(self.done / (active / 3_600_000), 1) if active else 0.0


Behind = Callable[[Certificate], bool]
"""Returns True if a host does not serve a certificate that it should serve."""


class Survey:
    """Tracks the certificates that a bulk operation still has to process.

    After one full scan, only certificates that change are evaluated again.
    """

    def __init__(self, state: State, operation: Operation, clock: Clock, behind: Behind = lambda _: False) -> None:
        self._state = state
        self.operation = operation
        self._clock = clock
        self._behind = behind
        self._wider = attrs.evolve(operation, selector=attrs.evolve(operation.selector, ari=False))
        self.unseen = Backlog(state.certificates.keys())
        self.left: set[str] = set()
        self.candidates: set[str] = set()  # with `ari`: what would remain if the CAs wanted all of it renewed early
        self._failed: set[str] = set()
        self._hosts: set[str] = set()
        self.to_revoke: set[str] = set()  # have something to revoke now
        self.beside: set[str] = set()  # remaining only for an earlier version, until that version expires
        self._unanswered: set[str] = set()  # candidates whose CA could not be asked
        self._renewed: set[str] = set()  # with `ari`, whose total is not known at the start: replaced since then
        self._unserved: set[str] = set()
        self._sets = [keys for keys in vars(self).values() if isinstance(keys, set)]

    @classmethod
    async def of(cls, state: State, operation: Operation, clock: Clock) -> Survey:
        """Return a tracker that has completed its first scan."""
        tracker = cls(state, operation, clock)
        await tracker.look()
        return tracker

    async def look(self) -> None:
        """Evaluate all certificates that have changed, letting other tasks run in between."""
        await trio.lowlevel.checkpoint()  # other tasks have just started full scans too
        for key in self.beside | self._unserved:
            self.unseen.add(key)
        async for key in Gently(self.unseen.take()):
            self._see(key)

    def _see(self, key: str) -> None:
        was_tracked = key in self.left or key in self._unserved
        for keys in self._sets:
            keys.discard(key)
        operation = self.operation
        certificate = self._state.certificates.get(key)
        if certificate is None:
            return
        renewal = self._state.renewal(certificate)
        if operation.selector.ari:
            self._see_window(key, certificate, renewal)
        if operation.covers(certificate, renewal):
            self.left.add(key)
            if renewal.error:
                self._failed.add(key)
            needs_host = certificate.acme_account or (operation.wants_new_keys and certificate.csr)
            if needs_host and operation.kind is not OperationKind.REVOKE:
                self._hosts.add(key)
            if operation.kind is OperationKind.REVOKE:
                self.to_revoke.add(key)
        else:
            if operation.selector.serials and certificate.others:
                self._see_others(key, certificate)
            if self._awaits_host(certificate) and (was_tracked or self._selected_still(certificate, renewal)):
                self._unserved.add(key)

    def _selected_still(self, certificate: Certificate, known: RenewalState) -> bool:
        """Return True if the selector also matches the replacement certificate.

        Selectors by serial, date, ARI or key type match only the old certificate, so only an earlier scan can tell.
        """
        selector = self.operation.selector
        matches_only_old = selector.serials or selector.issued_before or selector.ari or selector.key_types
        return not matches_only_old and selector.matches(certificate, known, self.operation.started_at)

    def _awaits_host(self, certificate: Certificate) -> bool:
        """Return True if a host does not serve the replacement certificate yet. Hosts have one day for that."""
        issued = certificate.issued_at
        now = milliseconds(self._clock.now())
        return issued >= self.operation.started_at and now < issued + _DELIVERY and self._behind(certificate)

    def _see_others(self, key: str, certificate: Certificate) -> None:
        now = milliseconds(self._clock.now())
        awaited = self.operation.awaits(certificate, now)
        revocable = self.operation.ends(certificate, now)
        if awaited or revocable:
            self.left.add(key)
            self.beside.add(key)
        if awaited:
            self._hosts.add(key)
        if revocable:
            self.to_revoke.add(key)

    def _see_window(self, key: str, certificate: Certificate, known: RenewalState) -> None:
        began = self.operation.started_at
        replaced = bool(certificate.renewal_count)
        if self._wider.covers(certificate, known):
            self.candidates.add(key)
            if known.ask_failures:
                self._unanswered.add(key)
        elif replaced and certificate.issued_at >= began and self._wider.selector.matches(certificate, known, began):
            self._renewed.add(key)

    def progress(self, pending: Callable[[str], bool] | None = None) -> OperationProgress:
        """Return the progress at the last scan. `is_ari_pending` tells whether an ARI request for a key is open."""
        pending_keys = filter(pending, self.candidates - self._unanswered) if pending else ()
        removed = self._state.gone_before(self.operation)
        renewals = ((key, self._state.renewals.get(key)) for key in sorted(self._failed)[:MOST_FAILURES])
        failures = [Failure(key=key, cause=renewal.cause, error=renewal.error) for key, renewal in renewals if renewal]
        not_revoked = self._state.spared_by(self.operation)
        failures += [
            Failure(key=key, cause=SPARED, error=_IN_USE) for key in not_revoked[: MOST_FAILURES - len(failures)]
        ]
        return OperationProgress(
            total=max(self.operation.total, len(self.left) + len(self._renewed) + removed),
            left=len(self.left),
            failed=len(self._failed),
            waiting_for_host=len(self._hosts),
            unasked=len(self._unanswered) + sum(1 for _ in pending_keys),
            removed=removed,
            spared=len(not_revoked),
            unserved=len(self._unserved),
            failures=tuple(failures),
        )

    async def readers(self) -> Sequence[Token]:
        """Return the valid tokens that can read the keys that replace compromised keys."""
        operation = self.operation
        state = self._state
        now = self._clock.now()
        if operation.kind is not OperationKind.REPLACE or operation.reason is not Reason.keyCompromise:
            return ()
        certificates = filter(None, map(state.certificates.get, self.left))
        owners_by_key = {
            certificate.key: certificate.owner
            for certificate in certificates
            if not (certificate.csr or certificate.acme_account)
        }
        owners = set(owners_by_key.values())
        readers = list[Token]()
        async for _, token in Gently(tuple(state.tokens.items())):
            if token.username in owners and Scope.READ in token.scope and now < end_of(token.expires):
                await state.named.prepare(token.read_access)
                if not token.read_access.limited or any(
                    certificate.key in owners_by_key for certificate in state.named.find(token.read_access)
                ):
                    readers.append(token)
        return sorted(readers, key=lambda reader: (reader.username, reader.purpose, reader.id))

    async def unmatched(self) -> Sequence[str]:
        """Return warnings about the selected serial numbers that the operation skips."""
        operation = self.operation
        now = milliseconds(self._clock.now())
        missing = set(operation.selector.serials)
        earlier = dict[str, str]()
        for certificate in filter(None, map(self._state.certificates.get, self.left)):
            # Revoking a certificate also revokes its predecessors, unless an ACME client may use them.
            if operation.revokes and not certificate.acme_account:
                missing.difference_update(serials_of(certificate))
            missing -= (
                {plain_serial(certificate.serial)}
                | operation.awaits(certificate, now)
                | operation.ends(certificate, now)
            )
        if not missing:
            return ()
        async for certificate in self._state.certificates.each():
            unexpired_serials = {other.serial for other in others_of(certificate) if other.expires_at > now}
            earlier |= dict.fromkeys(missing & unexpired_serials, certificate.id.key)
        warnings = []
        if earlier:
            listing = listed([f"{serial} ({key})" for serial, key in sorted(earlier.items())])
            warnings.append(
                f"serial numbers of earlier certificate versions, which this operation skips: {listing}. To revoke only"
                " these versions, start a 'revoke' operation with their serial numbers"
            )
        unknown = sorted(missing - earlier.keys())
        if unknown:
            warnings.append(f"serial numbers that match no selected certificate: {listed(unknown)}")
        return warnings

    def check_move(self, authorization: Authorization) -> None:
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
                authorization.check(administrator_for(owner), certificate, move_to=to)
            except NameNotAllowed:
                refused.append(owner)
        if refused:
            remedy = "exclude their certificates, or add the issuer to their allowed issuers on the Teams page"
            raise InvalidRequest(
                f"invalid 'to' parameter: {listed(sorted(refused))} may not use '{to}': {remedy}", "to"
            )

    def check_unique(self) -> None:
        """Raise InvalidRequest for serial numbers that several CAs have issued: private CAs may count from 1.

        Selecting by issuer too resolves the ambiguity.
        """
        selector = self.operation.selector
        issuers = defaultdict[str, set[str]](set)
        keys_to_check = self.left if selector.serials and not selector.issuers else ()
        for certificate in filter(None, map(self._state.certificates.get, keys_to_check)):
            for serial in selector.named({*serials_of(certificate)}):
                issuers[serial].add(certificate.actual_issuer)
        ambiguous = [f"{serial} ({', '.join(sorted(names))})" for serial, names in issuers.items() if len(names) > 1]
        if ambiguous:
            listing = listed(sorted(ambiguous))
            reason = f"several issuers have used these serial numbers: {listing}; specify the issuers too"
            raise InvalidRequest(f"missing 'issuers': {reason}", "issuers")


class Surveys:
    """Keeps this node's progress trackers of unfinished operations. Each is created on first use."""

    def __init__(self, state: State, clock: Clock, behind: Behind) -> None:
        self._state = state
        self._clock = clock
        self._behind = behind
        self._known: dict[str, Survey] = {}

    @contextmanager
    def following(self) -> Iterator[None]:
        """Keep the trackers up to date while the block runs."""
        state = self._state
        with (
            state.certificates.watched_by(self.changed),
            state.renewals.watched_by(self.changed),
            state.operations.watched_by(self._forget_ended),
        ):
            yield

    async def of(self, operation: Operation) -> Survey:
        """Return the tracker of an unfinished operation, after scanning the changed certificates."""
        tracker = self._known.get(operation.id)
        if tracker is None:
            tracker = Survey(self._state, operation, self._clock, self._behind)
            if self._state.operations.get(operation.id) is operation:  # else it may have ended: don't cache it
                self._known[operation.id] = tracker
        await tracker.look()
        return tracker

    def changed(self, key: str) -> None:
        """Have all trackers evaluate a certificate again, after it changed or a host reported on it."""
        for tracker in self._known.values():
            tracker.unseen.add(key)

    def _forget_ended(self, id: str) -> None:
        operation = self._state.operations.get(id)
        if operation is None or operation.state.over:
            self._known.pop(id, None)
