"""The progress of operations, counted from the metadata of all certificates on whichever node is asked."""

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
"""The cause of a `Failure` that is about earlier certificates: the certificate itself was replaced."""
_DELIVERY = 86_400_000  # milliseconds
_IN_USE = (
    "an earlier version of the certificate was not revoked, because its ACME client has not confirmed the replacement:"
    " if that version is no longer in use, revoke the earlier versions on the certificate's page"
)


class OperationProgress(msgspec.Struct, frozen=True, kw_only=True):
    """How far an operation is. `left` is everything that is still to be done.

    It includes `failed`, which is retried, and `waiting_for_host`, for which the host must create a new key, or its
    ACME client must renew. `unasked` may come on top: their CAs have not sent a renewal window yet. `removed` is what
    somebody has removed before its turn. Of what is done, `spared` have earlier certificates that were not revoked,
    because an ACME client may use them. `failures` has these too. Hosts do not serve `unserved` yet.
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
        """How far it is, for people."""
        removed = f", {self.removed:,} deleted in the meantime" if self.removed else ""
        spared = f", {self.spared:,} with earlier versions that were not revoked" if self.spared else ""
        unserved = f", {self.unserved:,} not deployed yet" if self.unserved else ""
        return f"{self.done:,} of {self.total:,} done{removed}{spared}{unserved}"

    @classmethod
    def at_end(cls, operation: Operation) -> OperationProgress:
        """Return the progress of an operation that is over."""
        done, spared = operation.state is OperationState.DONE, sum(one.cause == SPARED for one in operation.failures)
        done = done and not operation.share  # which ends in time, whatever is left
        return cls(
            total=operation.total,
            left=0 if done else operation.left,
            removed=operation.left if done else 0,
            failed=len(operation.failures) - spared,
            spared=spared,
            failures=operation.failures,
        )

    def ends_at(self, operation: Operation, now: datetime) -> datetime | None:
        """Estimate when all that does not fail will be done, at the average speed so far; None if nobody can tell."""
        active = operation.active_at(milliseconds(now))
        if operation.until > milliseconds(now) and not operation.state.over:
            return from_milliseconds(operation.until)
        if operation.state.over or not self.done or not active or self.left <= self.failed:
            return None
        return now + timedelta(milliseconds=active / self.done * (self.left - self.failed))

    def per_hour(self, operation: Operation, now: datetime) -> float:
        """Return how many were done per hour, not counting pauses."""
        active = operation.active_at(milliseconds(now))
        return round(self.done / (active / 3_600_000), 1) if active else 0.0


Behind = Callable[[Certificate], bool]
"""Tells whether a host does not serve a certificate that it should."""


class Survey:
    """What is left of one operation. After the first look at all certificates, only those that change are looked at."""

    def __init__(self, state: State, operation: Operation, clock: Clock, behind: Behind = lambda _: False) -> None:
        self._state, self.operation, self._clock, self._behind = state, operation, clock, behind
        self._wider = attrs.evolve(operation, selector=attrs.evolve(operation.selector, ari=False))
        self.unseen = Backlog(state.certificates.keys())
        self.left: set[str] = set()
        self.candidates: set[str] = set()  # with `ari`: what would be left if the CAs wanted all of it renewed early
        self._failed: set[str] = set()
        self._hosts: set[str] = set()  # wait for their host
        self.to_revoke: set[str] = set()  # have something to revoke now
        self.beside: set[str] = set()  # are left for what is not their current certificate, until that expires
        self._unanswered: set[str] = set()  # candidates whose CA could not be asked
        self._renewed: set[str] = set()  # with `ari`, whose total is not known at the start: replaced since then
        self._unserved: set[str] = set()
        self._sets = [keys for keys in vars(self).values() if isinstance(keys, set)]

    @classmethod
    async def of(cls, state: State, operation: Operation, clock: Clock) -> Survey:
        """Return a survey after its first look."""
        survey = cls(state, operation, clock)
        await survey.look()
        return survey

    async def look(self) -> None:
        """Look at everything that has changed, giving other tasks a turn in between."""
        await trio.lowlevel.checkpoint()  # others have just begun to look at everything, too
        for key in self.beside | self._unserved:
            self.unseen.add(key)
        async for key in Gently(self.unseen.take()):
            self._see(key)

    def _see(self, key: str) -> None:
        ours = key in self.left or key in self._unserved
        for keys in self._sets:
            keys.discard(key)
        operation, certificate = self.operation, self._state.certificates.get(key)
        if certificate is None:
            return
        known = self._state.renewal(certificate)
        if operation.selector.ari:
            self._see_window(key, certificate, known)
        if operation.covers(certificate, known):
            self.left.add(key)
            if known.error:
                self._failed.add(key)
            host = certificate.acme_account or (operation.wants_new_keys and certificate.csr)
            if host and operation.kind is not OperationKind.REVOKE:
                self._hosts.add(key)
            if operation.kind is OperationKind.REVOKE:
                self.to_revoke.add(key)
        else:
            if operation.selector.serials and certificate.others:
                self._see_others(key, certificate)
            if self._awaits_host(certificate) and (ours or self._selected_still(certificate, known)):
                self._unserved.add(key)

    def _selected_still(self, certificate: Certificate, known: RenewalState) -> bool:
        """Return whether the selection also matches what it has replaced: others know that only from before."""
        selector = self.operation.selector
        passing = selector.serials or selector.issued_before or selector.ari or selector.key_types
        return not passing and selector.matches(certificate, known, self.operation.started_at)

    def _awaits_host(self, certificate: Certificate) -> bool:
        """Return whether a host does not serve yet what replaces its certificate. One has a day for that."""
        issued, now = certificate.issued_at, milliseconds(self._clock.now())
        return issued >= self.operation.started_at and now < issued + _DELIVERY and self._behind(certificate)

    def _see_others(self, key: str, certificate: Certificate) -> None:
        now = milliseconds(self._clock.now())
        awaited, ended = self.operation.awaits(certificate, now), self.operation.ends(certificate, now)
        if awaited or ended:
            self.left.add(key)
            self.beside.add(key)
        if awaited:
            self._hosts.add(key)
        if ended:
            self.to_revoke.add(key)

    def _see_window(self, key: str, certificate: Certificate, known: RenewalState) -> None:
        began, replaced = self.operation.started_at, bool(certificate.renewal_count)
        if self._wider.covers(certificate, known):
            self.candidates.add(key)
            if known.ask_failures:
                self._unanswered.add(key)
        elif replaced and certificate.issued_at >= began and self._wider.selector.matches(certificate, known, began):
            self._renewed.add(key)

    def progress(self, pending: Callable[[str], bool] | None = None) -> OperationProgress:
        """Return the progress at the last look. `pending` tells if a CA is being asked about a key."""
        asked = filter(pending, self.candidates - self._unanswered) if pending else ()
        removed = self._state.gone_before(self.operation)
        known = ((key, self._state.renewals.get(key)) for key in sorted(self._failed)[:MOST_FAILURES])
        failures = [Failure(key=key, cause=one.cause, error=one.error) for key, one in known if one]
        spared = self._state.spared_by(self.operation)
        failures += [Failure(key=key, cause=SPARED, error=_IN_USE) for key in spared[: MOST_FAILURES - len(failures)]]
        return OperationProgress(
            total=max(self.operation.total, len(self.left) + len(self._renewed) + removed),
            left=len(self.left),
            failed=len(self._failed),
            waiting_for_host=len(self._hosts),
            unasked=len(self._unanswered) + sum(1 for _ in asked),
            removed=removed,
            spared=len(spared),
            unserved=len(self._unserved),
            failures=tuple(failures),
        )

    async def readers(self) -> Sequence[Token]:
        """Return the valid tokens that can read what the operation makes in the place of keys that others know."""
        operation, state, now = self.operation, self._state, self._clock.now()
        if operation.kind is not OperationKind.REPLACE or operation.reason is not Reason.keyCompromise:
            return ()
        there = filter(None, map(state.certificates.get, self.left))
        made = {one.key: one.owner for one in there if not (one.csr or one.acme_account)}
        owners, found = set(made.values()), list[Token]()
        async for _, token in Gently(tuple(state.tokens.items())):
            if token.username in owners and Scope.READ in token.scope and now < end_of(token.expires):
                await state.named.prepare(token.read_access)
                if not token.read_access.limited or any(one.key in made for one in state.named.find(token.read_access)):
                    found.append(token)
        return sorted(found, key=lambda one: (one.username, one.purpose, one.id))

    async def unmatched(self) -> Sequence[str]:
        """Return sentences about the selected serial numbers that the operation does nothing about."""
        operation, at = self.operation, milliseconds(self._clock.now())
        missing, earlier = set(operation.selector.serials), dict[str, str]()
        for one in filter(None, map(self._state.certificates.get, self.left)):
            # What is revoked takes its predecessors along, unless an ACME client may use them.
            if operation.revokes and not one.acme_account:
                missing.difference_update(serials_of(one))
            missing -= {plain_serial(one.serial)} | operation.awaits(one, at) | operation.ends(one, at)
        if not missing:
            return ()
        async for one in self._state.certificates.each():
            there = {other.serial for other in others_of(one) if other.expires_at > at}
            earlier |= dict.fromkeys(missing & there, one.id.key)
        found = []
        if earlier:
            named = listed([f"{serial} ({key})" for serial, key in sorted(earlier.items())])
            found.append(
                f"serial numbers of earlier certificate versions, which this operation skips: {named}. To revoke only"
                " these versions, start a 'revoke' operation with their serial numbers"
            )
        if unknown := sorted(missing - earlier.keys()):
            found.append(f"serial numbers that match no selected certificate: {listed(unknown)}")
        return found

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
        """Raise InvalidRequest for serial numbers that several CAs have given: private ones may count from 1.

        Naming the issuers tells which are meant.
        """
        selector, issuers = self.operation.selector, defaultdict[str, set[str]](set)
        unclear = self.left if selector.serials and not selector.issuers else ()
        for one in filter(None, map(self._state.certificates.get, unclear)):
            for serial in selector.named({*serials_of(one)}):
                issuers[serial].add(one.actual_issuer)
        if found := [f"{serial} ({', '.join(sorted(names))})" for serial, names in issuers.items() if len(names) > 1]:
            told = f"several issuers have used these serial numbers: {listed(sorted(found))}; specify the issuers too"
            raise InvalidRequest(f"missing 'issuers': {told}", "issuers")


class Surveys:
    """The surveys of unfinished operations on this node, from the first time that somebody asks for one."""

    def __init__(self, state: State, clock: Clock, behind: Behind) -> None:
        self._state, self._clock, self._behind = state, clock, behind
        self._known: dict[str, Survey] = {}

    @contextmanager
    def following(self) -> Iterator[None]:
        """Keep them up to date while the block runs."""
        state = self._state
        with (
            state.certificates.watched_by(self.changed),
            state.renewals.watched_by(self.changed),
            state.operations.watched_by(self._forget_ended),
        ):
            yield

    async def of(self, operation: Operation) -> Survey:
        """Return the survey of an unfinished operation, after a look."""
        survey = self._known.get(operation.id)
        if survey is None:
            survey = Survey(self._state, operation, self._clock, self._behind)
            if self._state.operations.get(operation.id) is operation:  # else it may have ended, and is not followed
                self._known[operation.id] = survey
        await survey.look()
        return survey

    def changed(self, key: str) -> None:
        """Look again at a certificate, also if a host has reported news about it."""
        for survey in self._known.values():
            survey.unseen.add(key)

    def _forget_ended(self, id: str) -> None:
        operation = self._state.operations.get(id)
        if operation is None or operation.state.over:
            self._known.pop(id, None)
