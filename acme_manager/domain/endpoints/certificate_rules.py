"""Turns the verdict on a served certificate, and the records of that certificate, into problems of an endpoint."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta

import msgspec
from msgspec.structs import replace

from acme_manager.domain.audit.sanitize import sanitize_audit_text
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.issued import find_previous_serials_in_use
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.certificates.verdict import Verdict, VerdictCode
from acme_manager.domain.endpoints.state import (
    MISSING_CERTIFICATE_PREFIX,
    RETRY_INTERVAL_SECONDS,
    EndpointProblem,
    EndpointProblemCode,
    EndpointState,
    ServedCertificate,
)
from acme_manager.domain.health.reasons import compute_expiry_warning_time
from acme_manager.domain.times import format_utc_time, from_unix_milliseconds, to_unix_milliseconds

_MAX_DEPLOYMENT_PERIOD = timedelta(days=1)
_MIN_SHORTENED_DEPLOYMENT_PERIOD = timedelta(hours=12)
_WARNING_LEAD_TIME = timedelta(weeks=1, hours=4)  # a week, and time for the next check and the receiver's delay
_REVOKED_ADVICE_KEY = "revoked at endpoint"
_NAME_CODES = frozenset({VerdictCode.WRONG_NAME, VerdictCode.COMMON_NAME_ONLY})
_INVALID_CODES = _NAME_CODES | {VerdictCode.REVOKED, VerdictCode.INVALID, VerdictCode.CHAIN_INVALID}
_TRUST_CODES = frozenset(
    {VerdictCode.SELF_SIGNED, VerdictCode.ROOT_RETIRED, VerdictCode.CHAIN_INCOMPLETE, VerdictCode.UNKNOWN_ROOT}
)


class ServedChain(msgspec.Struct, frozen=True, kw_only=True):
    """What the server knows about a served certificate."""

    verdict: Verdict
    managed: Certificate | None = None  # the record of which the certificate is a version
    expected: Certificate | None = None  # the record that the endpoint must serve
    is_revoked: bool = False  # through this server
    has_leaked_key: bool = False

    @property
    def serial(self) -> str:
        """The serial number in lower-case hex."""
        return self.verdict.serial

    @property
    def record(self) -> Certificate | None:
        """The managed certificate that belongs on the endpoint."""
        return self.managed or self.expected

    @property
    def is_current(self) -> bool:
        """Whether the certificate is the current version of a managed certificate."""
        return self.managed is not None and has_current_serial(self.managed, self.serial)


def has_current_serial(certificate: Certificate, serial: str) -> bool:
    """Return True if a serial number, in lower-case hex, is that of the certificate's current version."""
    return certificate.serial_number == serial


def is_earlier_version(served: ServedCertificate, certificate: Certificate) -> bool:
    """Return True if an endpoint has served a version of a managed certificate other than the current version."""
    return served.is_version_of(certificate) and not has_current_serial(certificate, served.serial)


def defer_replaced_version(previous: EndpointState, state: EndpointState, replacement: Certificate) -> EndpointState:
    """Return a state that leaves agents a moment to install the replacement of a revoked or compromised version.

    A key replacement revokes the earlier version seconds before the last host has installed the new version. The
    endpoint counts as not verified until the next check. A problem that was already known stays.
    """
    deadline = int(from_unix_milliseconds(replacement.issued_at).timestamp()) + RETRY_INTERVAL_SECONDS
    is_just_issued = 0 < deadline - state.checked_at <= RETRY_INTERVAL_SECONDS
    if not (is_just_issued and any(is_earlier_version(served, replacement) for served in state.certificates)):
        return state
    known_codes = {problem.code for problem in previous.problems}

    def is_deferred(problem: EndpointProblem) -> bool:
        is_withdrawn = problem.advice_key == _REVOKED_ADVICE_KEY or problem.code is EndpointProblemCode.KEY_COMPROMISED
        return is_withdrawn and problem.certificate == replacement.key and problem.code not in known_codes

    problems = tuple(problem for problem in state.problems if not is_deferred(problem))
    if problems == state.problems:
        return state
    error = state.error or "the replacement of the served certificate is being deployed"
    return replace(state, problems=problems, error=error, due_at=min(state.due_at, deadline))


def find_certificate_problems(served: ServedChain, now: datetime, *, allow_untrusted: bool) -> list[EndpointProblem]:
    """Return all problems of a served certificate."""
    problems = [*_check_expiry(served, now), *_check_rejection(served), *_check_version(served, now)]
    if not allow_untrusted:
        problems += _check_trust(served)
        problems += _check_purpose(served)
    return problems


def build_missing_certificate_problem(expected_key: str) -> EndpointProblem:
    """Return the problem of an endpoint that must serve a certificate whose ID no longer exists."""
    return EndpointProblem(
        code=EndpointProblemCode.OUTDATED,
        reason=f"{MISSING_CERTIFICATE_PREFIX}{expected_key} was deleted, renamed or transferred",
    )


def _check_expiry(served: ServedChain, now: datetime) -> Iterator[EndpointProblem]:
    expiry = served.verdict.path_not_after
    warning_at = compute_expiry_warning_time(
        served.verdict.path_not_before.timestamp(), expiry.timestamp(), is_managed=served.managed is not None
    )
    if now.timestamp() < warning_at:
        return
    is_leaf = expiry == served.verdict.not_after
    subject = "the certificate" if is_leaf else "a CA certificate in the chain"
    verb = "expired" if expiry <= now else "expires"
    yield EndpointProblem(
        code=EndpointProblemCode.EXPIRING,
        reason=f"{subject} {verb} on {format_utc_time(expiry)}",
        outage_at=int(expiry.timestamp()),
        certificate="" if is_leaf and served.is_current else _get_record_key(served),  # the record knows its expiry
    )


def _check_rejection(served: ServedChain) -> Iterator[EndpointProblem]:
    reason = "the certificate is revoked" if served.is_revoked else served.verdict.describe(_INVALID_CODES)
    if reason:
        # A service sends its default certificate for an unknown name. The clients of that certificate are unaffected.
        has_wrong_name = served.verdict.has(*_NAME_CODES)
        affected = served.expected if has_wrong_name and not served.is_revoked else served.record
        yield EndpointProblem(
            code=EndpointProblemCode.REJECTED,
            reason=sanitize_audit_text(reason),
            is_outage=True,
            certificate=affected.key if affected else "",
            advice_key=_REVOKED_ADVICE_KEY if served.is_revoked or served.verdict.has(VerdictCode.REVOKED) else "",
        )


def _check_trust(served: ServedChain) -> Iterator[EndpointProblem]:
    """A chain that lacks only its root is no certain outage, because clients may have roots that the server lacks.

    A retired root is an outage, and needs a new certificate: nobody should be advised to trust that root again.
    """
    reason = served.verdict.describe(_TRUST_CODES)
    if reason:
        lacks_known_chain = served.managed is not None and served.verdict.has(VerdictCode.CHAIN_INCOMPLETE)
        is_root_retired = served.verdict.has(VerdictCode.ROOT_RETIRED)
        yield EndpointProblem(
            code=EndpointProblemCode.REJECTED if is_root_retired else EndpointProblemCode.UNTRUSTED,
            reason=sanitize_audit_text(reason),
            is_outage=not served.verdict.has(VerdictCode.UNKNOWN_ROOT),
            certificate=_get_record_key(served),
            advice_key="chain at endpoint" if lacks_known_chain else "",
        )


def _check_purpose(served: ServedChain) -> Iterator[EndpointProblem]:
    reason = served.verdict.describe({VerdictCode.NOT_FOR_SERVERS})
    if reason:
        yield EndpointProblem(
            code=EndpointProblemCode.REJECTED,
            reason=reason,
            is_outage=True,
            certificate=served.expected.key if served.expected else "",
        )


def _check_version(served: ServedChain, now: datetime) -> Iterator[EndpointProblem]:
    if served.has_leaked_key and not served.is_revoked:  # only its CA can revoke an imported version
        yield EndpointProblem(
            code=EndpointProblemCode.KEY_COMPROMISED,
            reason=f"the key of the served certificate (serial {served.serial}) was reported as compromised",
            certificate=_get_record_key(served),
        )
        return
    expiry = served.verdict.not_after
    record = served.managed
    if served.expected is not None and not _can_stand_for(record, served.expected):
        yield EndpointProblem(
            code=EndpointProblemCode.OUTDATED,
            reason=f"the served certificate (serial {served.serial}) is not the expected certificate",
            outage_at=int(expiry.timestamp()),
            certificate=served.expected.key,
        )
        return
    if record is None or served.is_current:
        return
    has_client = record.renewer is Renewer.CLIENT
    if has_client and served.serial in find_previous_serials_in_use(record, to_unix_milliseconds(now)):
        return  # several ACME clients can share a record, and each client renews its own certificate
    issued_at = from_unix_milliseconds(record.issued_at)
    if now < issued_at + _compute_deployment_period(expiry - issued_at):
        return
    yield EndpointProblem(
        code=EndpointProblemCode.OUTDATED,
        reason=f"the served certificate (serial {served.serial}) is an earlier version of the managed certificate",
        outage_at=int(expiry.timestamp()),
        certificate=record.key,
    )


def _can_stand_for(managed: Certificate | None, expected: Certificate) -> bool:
    """Return True for a managed certificate with the expected names. A service can have one for each key type."""
    if managed is None:
        return False
    expected_names = collect_certificate_names(expected.domain, expected.san)
    return collect_certificate_names(managed.domain, managed.san) == expected_names


def _compute_deployment_period(time_left: timedelta) -> timedelta:
    """Return how long an earlier version may be served, given the time from the renewal to that version's expiry.

    The period is a little shorter if that leaves a week of warning: the private CA's default certificates can be
    renewed as late as eight days before their expiry.
    """
    period = time_left - _WARNING_LEAD_TIME
    if period < _MIN_SHORTENED_DEPLOYMENT_PERIOD:
        period = time_left / 2
    return min(period, _MAX_DEPLOYMENT_PERIOD)


def _get_record_key(served: ServedChain) -> str:
    return served.record.key if served.record else ""
