"""Stores the history of each certificate's names, and applies domain/renewal/omitted_names.py to orders."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress

from msgspec.structs import replace

from acme_manager.common.errors import AcmeManagerError, Unavailable
from acme_manager.common.storage import keys
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.names import Identifier
from acme_manager.domain.health.condition import REQUESTED_RENEWAL_REASON_PREFIX
from acme_manager.domain.relations import HISTORY
from acme_manager.domain.renewal.name_history import (
    EMPTY_NAME_HISTORY,
    NameHistory,
    NameReadiness,
    drop_needless_records,
    format_names,
    record_failed_return,
    record_issuance,
    record_readiness,
    record_rejections,
    summarize_failure,
)
from acme_manager.domain.renewal.omitted_names import RETURN_REASON, NameSituation, OrderPurpose
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues, Writes
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.runtime.dependencies import NodeDeps


def _select_later_history(stored: NameHistory, shared: NameHistory) -> NameHistory:
    if stored.updated_at is None or (shared.updated_at is not None and shared.updated_at > stored.updated_at):
        return shared
    return stored


NAME_HISTORIES = Declaration[NameHistory](
    kind=keys.NAME_HISTORIES,
    title="Histories of rejected names",
    entry_type=NameHistory,
    layout=GrowingShards(),
    sharing=ShareValues("name-history/"),
    retention=Retention("Until all names of the certificate work again, or the certificate is deleted"),
    references=HISTORY,
    writes=Writes.PERIODIC,
    merge=_select_later_history,
)


class OmittedNames:
    """The histories by certificate UID, which every node reads. Only the leader writes."""

    def __init__(self, deps: NodeDeps) -> None:
        self._deps = deps
        self._histories = deps.collections.open(NAME_HISTORIES)
        self.table = self._histories.table

    def watch_changes(self, listener: Callable[[str], None]) -> AbstractContextManager[None]:
        """Call `listener` with the UID of each certificate whose history changes, while the block runs."""
        return self.table.watch_changes(listener)

    def can_omit_names(self, certificate: Certificate) -> bool:
        """Return True if the server can get a CSR for fewer names."""
        return certificate.renewer is Renewer.SERVER and certificate.has_managed_key

    def find_situation(self, certificate: Certificate) -> NameSituation | None:
        """Return the evidence about a version's names; None if no name is rejected, missing or has left."""
        has_evidence = certificate.missing_names or self.table.get(certificate.ref.uid) is not None
        return self.build_situation(certificate) if has_evidence and self.can_omit_names(certificate) else None

    def list_names_to_leave_out(self, certificate: Certificate) -> tuple[Identifier, ...]:
        """Return the names that the next version lacks if nothing changes: the missing and the announced names."""
        situation = self.find_situation(certificate)
        if situation is None:
            return ()
        names = situation.missing_names | situation.announced_names
        omitted = tuple(identifier for identifier in certificate.identifiers if str(identifier) in names)
        return omitted if omitted != certificate.identifiers else certificate.missing_identifiers

    def list_indispensable_identifiers(self, certificate: Certificate) -> tuple[Identifier, ...]:
        """Return the names for whose rate limits a renewal has to wait, because it can't leave them out."""
        situation = self.find_situation(certificate)
        overdue_names = situation.overdue_names if situation else ()
        issued = certificate.issued_identifiers
        return tuple(identifier for identifier in issued if str(identifier) not in overdue_names) or issued

    def list_dispensable_names(self, certificate: Certificate, new_names: Iterable[str]) -> frozenset[str]:
        """Return the names without which an edit that gives a certificate new names continues, if they fail."""
        situation = self.find_situation(certificate)
        if situation is None:
            return frozenset()
        adds_name = not format_names(certificate.identifiers).issuperset(new_names)
        return situation.missing_names | situation.departed_names if adds_name else situation.missing_names

    def compute_seconds_until_deadline(self, order: Certificate, current: Certificate | None) -> float:
        """Return how long an order can wait for single names. Infinite if no order with fewer names can follow."""
        if current is None or len(order.issued_identifiers) < 2:
            return math.inf
        if not (self.can_omit_names(order) and self.can_omit_names(current)):
            return math.inf
        situation = self.build_situation(current)
        if situation.is_past_deadline:
            return 0.0
        return math.inf if situation.deadline is None else (situation.deadline - situation.now).total_seconds()

    def determine_purpose(self, requested: Certificate, current: Certificate, reason: str) -> OrderPurpose:
        """Return the purpose of an order with this reason."""
        if reason == RETURN_REASON:
            return OrderPurpose.RETURN
        if reason.startswith(REQUESTED_RENEWAL_REASON_PREFIX) or self._changes_validation(requested, current):
            return OrderPurpose.ALL_NAMES
        return OrderPurpose.ROUTINE

    def _changes_validation(self, requested: Certificate, current: Certificate) -> bool:
        """Return True for an edit of the issuer or the challenge. `sync` only spells out the default challenge."""
        if requested.issuer != current.issuer:
            return True
        if (requested.dns_challenge, requested.http_challenge) == (current.dns_challenge, current.http_challenge):
            return False
        return not all(map(self._deps.issuers.uses_builtin_http01, (requested, current)))

    def apply_to_first_order(self, requested: Certificate, current: Certificate, purpose: OrderPurpose) -> Certificate:
        """Return a request with the names that its first order leaves out."""
        situation = self.find_situation(current) if self.can_omit_names(requested) else None
        return requested.with_missing_names(situation.choose_first_omissions(requested, purpose) if situation else ())

    def record_failed_order(
        self, order: Certificate, current: Certificate, reason: str, errors: Sequence[AcmeManagerError]
    ) -> Certificate | None:
        """Record an order's errors. Return the request with fewer names to order next; None if the failure is final."""
        if not (self.can_omit_names(order) and self.can_omit_names(current)):
            return None
        situation = self.build_situation(current)
        purpose = self.determine_purpose(order, current, reason)
        failure = summarize_failure(errors, order.issued_identifiers)
        if self._changes_validation(order, current):  # the new settings may be at fault, and not a name
            if not situation.missing_names.issuperset(failure.rejected):
                return None
        else:
            tried_names = situation.missing_names & format_names(order.issued_identifiers)
            if failure.rejected and purpose is not OrderPurpose.RETURN:
                tried_names &= frozenset(failure.rejected)
            is_counted = bool(failure.rejected) or not failure.is_temporary
            history = record_rejections(situation.history, order, failure, situation.now)
            history = record_failed_return(history, tried_names, is_counted=is_counted, now=situation.now)
            self._publish(current, history)
            situation = replace(situation, history=history)
        omitted = situation.choose_next_omissions(order, failure, purpose)
        return None if omitted is None else order.with_missing_names(omitted)

    def record_refused_return(self, certificate: Certificate, error: AcmeManagerError) -> None:
        """Delay the names that are still due to return, because their order has ended before it reached a CA."""
        situation = self.find_situation(certificate)
        if situation is not None:
            is_counted = not summarize_failure([error], ()).is_temporary
            names = situation.returning_names
            history = record_failed_return(situation.history, names, is_counted=is_counted, now=situation.now)
            self._publish(certificate, history)

    def record_issuance(self, issued: Certificate) -> None:
        """Forget the rejections of the names that a new version has."""
        history = self.table.get(issued.ref.uid)
        if history is not None:
            self._publish(issued, record_issuance(history, issued, self._deps.clock.now()))

    def record_readiness(self, certificate: Certificate, readiness: Mapping[str, NameReadiness]) -> None:
        """Record the conclusive results of a test. Does nothing on a follower."""
        if self.can_omit_names(certificate):
            history = self.table.get(certificate.ref.uid) or EMPTY_NAME_HISTORY
            self._publish(certificate, record_readiness(history, readiness, self._deps.clock.now()))

    def remove(self, uid: str) -> None:
        """Remove the history of a deleted certificate. Raises Unavailable."""
        self._histories.remove(uid)

    def build_situation(self, certificate: Certificate) -> NameSituation:
        """Return a version with the evidence about its names, even if there is none."""
        state = self._deps.state
        is_withdrawn = (
            state.serials.look_up(certificate).is_revoked
            or state.get_renewal_state(certificate).is_unusable
            or state.is_key_disclosed(certificate)
            or state.directives.get_requirements(certificate).revoke is RevocationReason.keyCompromise
        )
        return NameSituation(
            current=certificate,
            history=self.table.get(certificate.ref.uid) or EMPTY_NAME_HISTORY,
            now=self._deps.clock.now(),
            is_withdrawn=is_withdrawn,
        )

    def _publish(self, certificate: Certificate, history: NameHistory) -> None:
        uid = certificate.ref.uid
        history = drop_needless_records(history, certificate)
        if history.names == (self.table.get(uid) or EMPTY_NAME_HISTORY).names:
            return
        with suppress(Unavailable):  # not the leader
            if history.names:
                self._histories.put(uid, replace(history, updated_at=self._deps.clock.now()))
            else:
                self._histories.remove(uid)
            self._histories.request_early_flush()
