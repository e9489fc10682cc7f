"""Decides which of a certificate's wanted names an order leaves out, so that one name never makes the others expire.

No order starts without a name that the current version has. It gives up such a name only after its own first attempt
has failed, and in two cases: the CA keeps refusing the name and the version is about to expire, or the name has
pointed elsewhere for two days and would hold back an added name. See docs/internals/renewals.md.
"""

from __future__ import annotations

import enum
from datetime import datetime, timedelta

import msgspec

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.renewal.name_history import NameHistory, NameReadiness, NameRecord, OrderFailure, format_names
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.renewal.rejected_names import OPEN_VALIDATION_PROBLEM
from acme_manager.domain.renewal.thresholds import NAME_OMISSION

MIN_REJECTIONS = 3
DEPARTURE_PERIOD = timedelta(days=2)
RETURN_REASON = "a name that was left out is ready again"  # of the order and its attempt
_CONFIRMATION_DELAY = timedelta(minutes=15)  # Let's Encrypt allows five failed validations of a name in an hour


class OrderPurpose(enum.Enum):
    """Why a version is ordered, which decides about the names that the current version lacks."""

    ROUTINE = enum.auto()  # an automatic renewal, a bulk operation or an edit
    ALL_NAMES = enum.auto()  # a person renews the certificate, or has changed how its names are validated
    RETURN = enum.auto()  # only to add missing names again


class NameSituation(msgspec.Struct, frozen=True, kw_only=True):
    """The `current` version of a certificate, and the evidence about its names at the time `now`.

    `is_withdrawn` is true if the version is revoked or untrusted, or its key is compromised. That counts as an expiry.
    """

    current: Certificate
    history: NameHistory
    now: datetime
    is_withdrawn: bool = False

    @property
    def issued_names(self) -> frozenset[str]:
        """The names that the current version has."""
        return format_names(self.current.issued_identifiers)

    @property
    def missing_names(self) -> frozenset[str]:
        """The wanted names that the current version lacks."""
        return format_names(self.current.missing_identifiers)

    @property
    def deadline(self) -> datetime | None:
        """From when a renewal leaves out rejected names; None if the expiry is unknown."""
        validity = get_validity_period(self.current)
        return None if validity is None else validity.end - NAME_OMISSION.compute_lead_time(validity.length)

    @property
    def is_past_deadline(self) -> bool:
        """Whether the other names can no longer wait for a rejected name."""
        deadline = self.deadline
        return self.is_withdrawn or (deadline is not None and deadline <= self.now)

    @property
    def awaits_names(self) -> bool:
        """Whether a name that starts to work needs an order at once, because no lasting version covers the name."""
        return bool(self.current.missing_names) or self.is_past_deadline

    @property
    def overdue_names(self) -> frozenset[str]:
        """The names whose rejection is confirmed, once the deadline has passed."""
        if not self.is_past_deadline:
            return frozenset()
        return frozenset(name for name in self.issued_names if _is_rejection_confirmed(self.history.get(name)))

    @property
    def departed_names(self) -> frozenset[str]:
        """The names of the current version that have pointed elsewhere for two days."""
        return frozenset(name for name in self.issued_names if self._has_departed(name))

    def _has_departed(self, name: str) -> bool:
        record = self.history.get(name)
        since = record.readiness_since or self.now
        return record.readiness is NameReadiness.ELSEWHERE and self.now - since >= DEPARTURE_PERIOD

    @property
    def _suspected_names(self) -> frozenset[str]:
        """The names to which a refusal without a name is attributed, once the deadline has passed."""
        return self.departed_names if self.is_past_deadline else frozenset()

    @property
    def announced_names(self) -> frozenset[str]:
        """The names that the renewal will leave out at the deadline, unless the CA accepts them by then.

        Empty if no name would be left that seems to work.
        """
        records = {name: self.history.get(name) for name in self.issued_names}
        latest = max((record.rejected_at for record in records.values() if record.rejected_at), default=None)
        rejected = frozenset(name for name, record in records.items() if _is_still_rejected(record, latest))
        has_working_name = any(not record.fails_tests for name, record in records.items() if name not in rejected)
        return rejected if has_working_name or self._ready_missing_names else frozenset()

    @property
    def _ready_missing_names(self) -> frozenset[str]:
        return frozenset(name for name in self.missing_names if self.history.get(name).readiness is NameReadiness.READY)

    @property
    def returning_names(self) -> frozenset[str]:
        """The missing names for which an order is due. None while another name is known to fail that order."""
        blocking = self._select_rejected_elsewhere(self.issued_names) - self.departed_names - self.overdue_names
        if blocking:
            return frozenset()
        return frozenset(
            name for name in self._ready_missing_names if not self.history.get(name).is_backing_off(self.now)
        )

    def _select_rejected_elsewhere(self, names: frozenset[str]) -> frozenset[str]:
        records = ((name, self.history.get(name)) for name in names)
        return frozenset(
            name for name, record in records if record.rejections and record.readiness is NameReadiness.ELSEWHERE
        )

    def choose_first_omissions(self, requested: Certificate, purpose: OrderPurpose) -> frozenset[str]:
        """Return the names that an order leaves out from the start. The current version lacks each of them too."""
        wanted = format_names(requested.identifiers)
        missing = self.missing_names & wanted
        if purpose is OrderPurpose.ALL_NAMES:
            return frozenset()
        if purpose is OrderPurpose.RETURN:
            omitted = missing - self.returning_names
        else:
            omitted = frozenset(name for name in missing if not self._is_worth_trying(name))
        return frozenset() if omitted == wanted else omitted

    def _is_worth_trying(self, name: str) -> bool:
        """Return True if a routine order includes a missing name.

        The CA may see other DNS records than this server. But another host's relay would pass the challenge too, so the
        holder of a key gets no name back that points elsewhere.
        """
        record = self.history.get(name)
        if self.current.key_token and record.readiness is NameReadiness.ELSEWHERE:
            return False
        return not record.is_backing_off(self.now)

    def choose_next_omissions(
        self, order: Certificate, failure: OrderFailure, purpose: OrderPurpose
    ) -> frozenset[str] | None:
        """Return the names without which a failed order is placed again; None if the failure is final.

        The history must already include the failure.
        """
        ordered = format_names(order.issued_identifiers)
        dropped = self._choose_dropped_names(ordered, failure)
        remaining = ordered - dropped
        if not dropped or not remaining:
            return None
        omitted = format_names(order.missing_identifiers) | dropped
        gives_up_name_early = bool((omitted & self.issued_names) - self.overdue_names - self._suspected_names)
        if (purpose is OrderPurpose.RETURN or gives_up_name_early) and not self._adds_name(remaining):
            return None
        return omitted

    def _adds_name(self, ordered: frozenset[str]) -> bool:
        """Return True if an order has a new name, or a missing name that is ready and not merely tried again."""
        return bool(ordered - self.issued_names - (self.missing_names - self._ready_missing_names))

    def _choose_dropped_names(self, ordered: frozenset[str], failure: OrderFailure) -> frozenset[str]:
        rejected = frozenset(failure.rejected)
        if rejected:
            omittable = self.overdue_names
            if self._adds_name(ordered - rejected):
                omittable |= self.departed_names
            if not rejected <= omittable | self.missing_names:
                return frozenset()
            # A CA may report only the name that has failed first.
            return rejected | self._select_rejected_elsewhere(omittable & ordered)
        if failure.is_rate_limited:  # a CA accepts no order with a name that has failed too often
            return (self.overdue_names | self.missing_names) & ordered
        if failure.is_refused and self._suspected_names & ordered:
            return (self._suspected_names | self.missing_names) & ordered
        return frozenset() if failure.is_temporary else self.missing_names & ordered

    def find_latest_retry_time(self) -> datetime | None:
        """Return when a renewal that has just failed must be tried again at the latest; None if its backoff decides.

        After the deadline, the few attempts that confirm a new rejection follow each other quickly.
        """
        announced = self.announced_names
        if not announced:
            return None
        if not self.is_past_deadline:
            return self.deadline
        records = map(self.history.get, announced - self.overdue_names)
        is_recent = any(
            record.rejected_at and self.now - record.rejected_at < _CONFIRMATION_DELAY for record in records
        )
        return self.now + _CONFIRMATION_DELAY if is_recent else None


def _is_rejection_confirmed(record: NameRecord) -> bool:
    """Return True after repeated rejections, or after an open validation, which has used up the time for repeats."""
    return record.rejections >= MIN_REJECTIONS or record.problem == OPEN_VALIDATION_PROBLEM


def _is_still_rejected(record: NameRecord, latest_rejection: datetime | None) -> bool:
    """Return True unless a name has passed a test since, or passes its tests and the CA has only rejected others."""
    if record.rejected_at is None:
        return False
    if record.readiness is not NameReadiness.READY or record.readiness_since is None:
        return True
    return record.readiness_since <= record.rejected_at == latest_rejection
