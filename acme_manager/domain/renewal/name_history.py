"""What the CA and the renewal tests have said about the single names of a certificate.

The history only collects evidence. omitted_names.py decides with it which names an order leaves out.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime, timedelta

import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import AcmeManagerError, IssuanceFailed, IssuerRateLimited, OrderLost, OrderStalled
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import Identifier
from acme_manager.domain.orders.causes import FailureRecovery, classify_issuance_error
from acme_manager.domain.renewal.rejected_names import find_rejected_names

# By the number of failed returns. The last delay repeats.
_RETURN_DELAYS = (
    timedelta(minutes=15),
    timedelta(minutes=15),
    timedelta(hours=1),
    timedelta(hours=4),
    timedelta(days=1),
)
_MIN_ABSENCE_FOR_RESET = timedelta(hours=6)  # a name whose tests alternate must not escape the backoff


class NameReadiness(enum.StrEnum):
    """The last conclusive renewal test of a name.

    - `ready`: the name has passed, and has reached the key's host if a host holds the key.
    - `elsewhere`: the name has no address, or points to another machine.
    - `faulty`: the name has failed for another reason, such as a CAA record or a lost challenge route.
    """

    UNKNOWN = "unknown"
    READY = "ready"
    ELSEWHERE = "elsewhere"
    FAULTY = "faulty"


class NameRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The evidence about one wanted name.

    - `rejections`: in how many orders the CA has rejected the name since the name was last issued.
    - `problem`: the ACME error code of the last rejection, or its substitute from rejected_names.py.
    - `failed_returns`, `attempted_at`: the number and the last time of the failed orders with a missing name.
    """

    rejections: int = 0
    rejected_at: datetime | None = None
    problem: str = ""
    readiness: NameReadiness = NameReadiness.UNKNOWN
    readiness_since: datetime | None = None
    failed_returns: int = 0
    attempted_at: datetime | None = None

    @property
    def fails_tests(self) -> bool:
        """Whether the last conclusive test of the name has failed."""
        return self.readiness in {NameReadiness.ELSEWHERE, NameReadiness.FAULTY}

    def is_backing_off(self, now: datetime) -> bool:
        """Return True if a missing name must not be ordered yet. A clock that was ahead causes no wait."""
        delay = _RETURN_DELAYS[min(self.failed_returns, len(_RETURN_DELAYS) - 1)]
        return self.attempted_at is not None and self.attempted_at <= now < self.attempted_at + delay


_NO_EVIDENCE = NameRecord()


class NameHistory(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The records of a certificate's names. A certificate whose names all work has none."""

    names: Mapping[str, NameRecord] = {}
    updated_at: datetime | None = None

    def get(self, name: str) -> NameRecord:
        """Return a name's record, which is empty if nothing is known."""
        return self.names.get(name, _NO_EVIDENCE)


EMPTY_NAME_HISTORY = NameHistory()


class OrderFailure(msgspec.Struct, frozen=True, kw_only=True):
    """What the failure of an order says about its names.

    - `rejected`: the names that a CA itself has rejected, each with the ACME error code. A name whose zone has moved
      counts too, although its order ends before the CA validates.
    - `is_refused`: a CA has responded, but has refused the order or has not finished it.
    - `is_temporary`: the CA or this cluster was unavailable, or a rate limit was reached.
    """

    rejected: Mapping[str, str] = {}
    is_refused: bool = False
    is_rate_limited: bool = False
    is_temporary: bool = False


def format_names(identifiers: Iterable[Identifier]) -> frozenset[str]:
    """Return identifiers as the names under which a history has them."""
    return frozenset(map(str, identifiers))


def summarize_failure(errors: Sequence[AcmeManagerError], ordered: Sequence[Identifier]) -> OrderFailure:
    """Combine the errors that one order has met at its own CA and at each fallback CA."""
    rejected: dict[str, str] = {}
    for error in errors:
        rejected |= find_rejected_names(error, ordered)
    causes = map(classify_issuance_error, errors)
    return OrderFailure(
        rejected=rejected,
        is_refused=any(map(_is_refusal, errors)),
        is_rate_limited=any(isinstance(error, IssuerRateLimited) for error in errors),
        is_temporary=all(cause.cure is FailureRecovery.ANOTHER_CA or not cause.counted for cause in causes),
    )


def _is_refusal(error: AcmeManagerError) -> bool:
    if isinstance(error, OrderLost | OrderStalled):
        return True
    return isinstance(error, IssuanceFailed) and error.problem is not None and not isinstance(error, IssuerRateLimited)


def record_rejections(history: NameHistory, order: Certificate, failure: OrderFailure, now: datetime) -> NameHistory:
    """Count the rejections of a failed order.

    A failure of all names says nothing about a single name, unless the name also points elsewhere.
    """
    have_all_failed = format_names(order.issued_identifiers) <= failure.rejected.keys()
    records = dict(history.names)
    for name, code in failure.rejected.items():
        record = history.get(name)
        if have_all_failed and record.readiness is not NameReadiness.ELSEWHERE:
            records[name] = replace(record, rejections=0, rejected_at=None, problem="")
        else:
            records[name] = replace(record, rejections=record.rejections + 1, rejected_at=now, problem=code)
    return replace(history, names=records)


def record_failed_return(history: NameHistory, names: Iterable[str], *, is_counted: bool, now: datetime) -> NameHistory:
    """Delay the next order with these missing names. Only a counted failure lengthens the delay."""
    records = dict(history.names)
    for name in names:
        record = history.get(name)
        records[name] = replace(record, failed_returns=record.failed_returns + is_counted, attempted_at=now)
    return replace(history, names=records)


def record_issuance(history: NameHistory, issued: Certificate, now: datetime) -> NameHistory:
    """Forget the rejections of a new version's names. Their tests stay, because a CA may reuse an old validation."""
    issued_names = format_names(issued.issued_identifiers)
    records = {}
    for name, record in history.names.items():
        if name in issued_names:
            records[name] = NameRecord(readiness=record.readiness, readiness_since=record.readiness_since)
        else:
            records[name] = replace(record, attempted_at=record.attempted_at or now)
    return replace(history, names=records)


def record_readiness(history: NameHistory, readiness: Mapping[str, NameReadiness], now: datetime) -> NameHistory:
    """Record conclusive test results. A name that is ready after a long absence starts a new backoff."""
    records = dict(history.names)
    for name, result in readiness.items():
        record = history.get(name)
        since = record.readiness_since or now
        if result is record.readiness and since <= now:
            continue
        if result is NameReadiness.READY and now - since >= _MIN_ABSENCE_FOR_RESET:
            record = replace(record, failed_returns=0)
        records[name] = replace(record, readiness=result, readiness_since=now)
    return replace(history, names=records)


def drop_needless_records(history: NameHistory, certificate: Certificate) -> NameHistory:
    """Keep the records of wanted names. Until a name is rejected or missing, only names that have left matter."""
    wanted: Collection[str] = format_names(certificate.identifiers)
    records = {name: record for name, record in history.names.items() if name in wanted and record != _NO_EVIDENCE}
    if not certificate.missing_names and not any(record.rejections for record in records.values()):
        records = {name: record for name, record in records.items() if record.readiness is NameReadiness.ELSEWHERE}
    return replace(history, names=records)
