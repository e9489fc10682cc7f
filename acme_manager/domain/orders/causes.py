"""Classifies failed issuances by cause, which decides who can fix them and when to retry.

Grouping by cause turns a thousand failures into one log line. It also prevents a renewal that needs a manual DNS change
from being retried every minute.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta

import msgspec
from msgspec.structs import replace

from acme_manager.common import errors
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.limits.ca_budget import is_duplicate_limit_problem
from acme_manager.domain.limits.sizes import truncate_keeping_final_link
from acme_manager.domain.renewal.plan import RenewalState, compute_jitter_fraction, get_validity_period

_MAX_ERROR_CHARACTERS = 500  # of an error that every node stores, not counting its link
_MENTIONS_KEY = re.compile(r"(?<![^\W_])keys?(?![^\W_])", re.IGNORECASE)  # also in KEY_REUSE_NOT_ALLOWED
_UNPAUSE_URL = re.compile(r"https://\S+/unpause\b")  # boulder, wfe2/wfe.go: NewOrder
_SECONDARY_VALIDATION = "During secondary validation"  # boulder, va/va.go: the primary validation has succeeded

_BACKOFF_STEPS_SECONDS = (60.0, 600.0, 6000.0, 86400.0)  # the last step repeats
_BACKOFF_LIFETIME_DIVISOR = 10  # the longest delay is the remaining lifetime divided by this
_RETRY_AFTER_LIFETIME_DIVISOR = 2  # applies instead if the CA asks for a longer delay
_MIN_BACKOFF_CAP_SECONDS = 900.0  # the cap is never lower, because CAs count failures per hour
# The minimum cap after expiry, and a lifetime that is long enough for both minimums to apply in full.
_MIN_EXPIRED_BACKOFF_CAP_SECONDS = 3600.0
_DEFAULT_LIFETIME_SECONDS = 86400.0


class FailureRecovery(enum.StrEnum):
    """The condition under which the next attempt can succeed: time passes, another CA is used, or a person acts."""

    TIME = "time"
    ANOTHER_CA = "another_ca"  # or time
    PERSON = "person"


class IssuanceFailureCause(msgspec.Struct, frozen=True, kw_only=True):
    """The cause of a failed issuance. `sentence` is the error message; `retry_after` is the CA's value, in seconds.

    `counted` is False if the failure is unrelated to the certificate, such as unavailable storage; it is retried soon.
    `allows_fallback` means that another CA can issue meanwhile. `name` is part of the API, and some names cover
    failures that need different advice: then `runbook_key` is the runbook entry for this failure.
    """

    name: str
    cure: FailureRecovery
    sentence: str
    retry_after: float | None = None
    counted: bool = True
    allows_fallback: bool = False
    runbook_key: str = ""


REFUSED_KEY = "key"  # the CA won't certify the key (again): it is compromised, or the CA requires new keys
CAA = "caa"
CHALLENGE = "challenge"
PRIVATE_CA = "private_ca"
DUPLICATE_LIMIT = "duplicate limit"  # a runbook key for the cause `rate_limit`
_WRONG_CERTIFICATE = "wrong_certificate"
_HELD = "order_held"
_PAUSED = "paused"
_ACCOUNT = "account"
_CAUSE_BY_ACME_PROBLEM: Mapping[str, tuple[str, FailureRecovery]] = {  # RFC 8555 section 6.7
    "rateLimited": ("rate_limit", FailureRecovery.ANOTHER_CA),
    "serverInternal": ("ca_unavailable", FailureRecovery.ANOTHER_CA),
    "caa": (CAA, FailureRecovery.PERSON),
    "dns": ("dns", FailureRecovery.TIME),
    "dnssec": ("dns", FailureRecovery.PERSON),
    "connection": (CHALLENGE, FailureRecovery.TIME),
    "tls": (CHALLENGE, FailureRecovery.TIME),
    "incorrectResponse": (CHALLENGE, FailureRecovery.TIME),
    "accountDoesNotExist": (_ACCOUNT, FailureRecovery.PERSON),
    "externalAccountRequired": (_ACCOUNT, FailureRecovery.PERSON),
    "userActionRequired": (_ACCOUNT, FailureRecovery.PERSON),
    "orderNotReady": ("rejected", FailureRecovery.TIME),
    "badNonce": ("ca_unavailable", FailureRecovery.TIME),
}
_CAUSE_BY_DNS_FAILURE: Mapping[str, tuple[str, FailureRecovery]] = {
    "credentials": ("credentials", FailureRecovery.PERSON),
    "zone": ("unknown_zone", FailureRecovery.PERSON),
    "input": ("dns", FailureRecovery.PERSON),
    "dnssec": ("dns", FailureRecovery.PERSON),
    "signature": ("dns", FailureRecovery.PERSON),
}
_CAUSE_BY_HOST_KEY_ERROR: Mapping[type[errors.AcmeManagerError], str] = {
    errors.HostCsrTimedOut: "host_csr",
    errors.KeyHolderWithoutToken: "host_token",
    errors.PinnedKeyNotConfirmed: "pinned_key",
}
_REJECTED = ("rejected", FailureRecovery.PERSON)
_FAILED_CHALLENGE = (CHALLENGE, FailureRecovery.TIME)
_RUNBOOK_KEY_BY_PROBLEM = {
    "serverInternal": "CA error",
    "badNonce": "CA error",
    "orderNotReady": "order failed",
    "dns": "CA lookup",
    "dnssec": "dnssec",
}
_RUNBOOK_KEY_BY_DNS_CAUSE = {
    "dnssec": "dnssec",
    "unavailable": "DNS provider unavailable",
    "signature": "TSIG response",
    "clock": "TSIG clock",
    "propagation": "propagation",
}


def classify_issuance_error(error: errors.AcmeManagerError) -> IssuanceFailureCause:
    """Return the cause of an error that an issuance raised."""
    host_key_cause = _CAUSE_BY_HOST_KEY_ERROR.get(type(error))
    if host_key_cause is not None:
        return IssuanceFailureCause(name=host_key_cause, cure=FailureRecovery.PERSON, sentence=str(error))
    name, recovery = _determine_cause_and_recovery(error)
    counted = not isinstance(error, errors.Unavailable) or isinstance(error, errors.IssuerUnavailable)
    allows_fallback = (
        recovery is FailureRecovery.ANOTHER_CA
        or name in {_PAUSED, _ACCOUNT, PRIVATE_CA, _WRONG_CERTIFICATE, _HELD}
        or isinstance(error, errors.ValidationStalled)  # the CA may only be slow
    )
    return IssuanceFailureCause(
        name=name,
        cure=recovery,
        sentence=str(error),
        retry_after=error.retry_after,
        counted=counted,
        allows_fallback=allows_fallback,
        runbook_key=_find_specific_runbook_key(error, name),
    )


def _find_specific_runbook_key(error: errors.AcmeManagerError, cause: str) -> str:
    """Return the key of a runbook entry that fits the error better than that of its cause; empty if none does."""
    match error:
        case errors.DnsFailed():
            return _RUNBOOK_KEY_BY_DNS_CAUSE.get(error.cause, error.runbook_key)
        case errors.CertificateRejected(ca_at_fault=False):
            return _WRONG_CERTIFICATE
        case errors.DnsRecordMissed() if cause in {"dns", CHALLENGE}:
            return error.runbook_key
        case errors.IssuerRateLimited() if is_duplicate_limit_problem(error.problem):
            return DUPLICATE_LIMIT
        case errors.OrderLost(problem=None):
            return "order failed"
        case errors.IssuanceFailed(problem=errors.AcmeProblemDocument() as problem):
            leaves = list(iter_leaf_problems(problem))
            if cause in {"dns", CHALLENGE} and all(_SECONDARY_VALIDATION in leaf.detail for leaf in leaves):
                return "secondary validation"
            codes = [leaf.code for leaf in leaves]
            deciding = next((code for code in codes if _CAUSE_BY_ACME_PROBLEM.get(code, _REJECTED)[0] == cause), "")
            return error.runbook_key or _RUNBOOK_KEY_BY_PROBLEM.get(deciding, "")
    return error.runbook_key


def is_paused_names_problem(problem: errors.AcmeProblemDocument | None) -> bool:
    """Return True if the CA has paused names until a person opens the link in the problem.

    Let's Encrypt does this after many consecutive failed validations, and reports it as `rateLimited`.
    """
    return problem is not None and _UNPAUSE_URL.search(problem.detail) is not None


def is_connection_problem(problem: errors.AcmeProblemDocument | None) -> bool:
    """Return True if the CA could not connect to any of the names that have failed validation."""
    return problem is not None and all(leaf.code in {"connection", "tls"} for leaf in iter_leaf_problems(problem))


def is_wrong_response_problem(problem: errors.AcmeProblemDocument | None) -> bool:
    """Return True if the CA has got a wrong response for each name that has failed validation."""
    codes = {"unauthorized", "incorrectResponse"}
    return problem is not None and all(leaf.code in codes for leaf in iter_leaf_problems(problem))


def _determine_cause_and_recovery(error: errors.AcmeManagerError) -> tuple[str, FailureRecovery]:
    match error:
        case errors.IssuanceFailed():
            return _classify_ca_failure(error)
        case errors.IssuerUnavailable():
            return "ca_unavailable", FailureRecovery.ANOTHER_CA
        case errors.OrderCancelled():
            return "cancelled", FailureRecovery.TIME
        case errors.OrderRejectedByHook():
            return "hook", FailureRecovery.PERSON
        case errors.DnsFailed():
            return _CAUSE_BY_DNS_FAILURE.get(error.cause, ("dns", FailureRecovery.TIME))
        case errors.ChallengeFailed():
            return "response", FailureRecovery.TIME
        case errors.Unavailable():
            is_storage_error = isinstance(error, errors.StorageUnavailable | errors.StorageDenied)
            name = "storage" if is_storage_error else "cluster"
            return name, FailureRecovery.TIME
        case errors.InvalidRequest(where="csr"):
            return REFUSED_KEY, FailureRecovery.PERSON
        case errors.InputRejected() | errors.RecordTooLarge():
            return "configuration", FailureRecovery.PERSON
    return "internal", FailureRecovery.TIME


def _classify_ca_failure(error: errors.IssuanceFailed) -> tuple[str, FailureRecovery]:
    match error:
        case _ if is_paused_names_problem(error.problem):
            return _PAUSED, FailureRecovery.PERSON
        case errors.IssuerRateLimited():
            return "rate_limit", FailureRecovery.ANOTHER_CA
        case errors.IssuanceTimedOut():
            return "timeout", FailureRecovery.ANOTHER_CA
        case errors.AccountRefused():
            return _ACCOUNT, FailureRecovery.PERSON
        case errors.PrivateCaFault():
            return PRIVATE_CA, FailureRecovery.PERSON
        case errors.OrderHeld():
            return _HELD, FailureRecovery.PERSON
        case errors.CertificateRejected():
            return (_WRONG_CERTIFICATE if error.ca_at_fault else "rejected"), FailureRecovery.PERSON
        case errors.OrderLost(problem=None):  # a second order has not helped: the fault is the CA's
            return "rejected", FailureRecovery.ANOTHER_CA
        case errors.DomainValidationFailed():  # a wrong response is `unauthorized`, or at step-ca `rejectedIdentifier`
            return _classify_acme_problem(error.problem, _FAILED_CHALLENGE)
    return _classify_acme_problem(error.problem, _REJECTED)


def _classify_acme_problem(
    problem: errors.AcmeProblemDocument | None, default: tuple[str, FailureRecovery]
) -> tuple[str, FailureRecovery]:
    """Return the cause and recovery of an ACME problem. With subproblems, the hardest one to fix decides."""
    if problem is None:
        return default[0], FailureRecovery.TIME
    if any(is_key_refusal(leaf.code, leaf.detail) for leaf in iter_leaf_problems(problem)):
        return REFUSED_KEY, FailureRecovery.PERSON
    kinds = [_CAUSE_BY_ACME_PROBLEM.get(leaf.code, default) for leaf in iter_leaf_problems(problem)]
    return next((kind for kind in kinds if kind[1] is FailureRecovery.PERSON), kinds[0])


def is_key_refusal(code: str, detail: str) -> bool:
    """Return whether a CA's problem (RFC 8555 section 6.7) says that the key of the CSR is not acceptable."""
    return code == "badCSR" and _MENTIONS_KEY.search(detail) is not None


def iter_leaf_problems(problem: errors.AcmeProblemDocument) -> Iterator[errors.AcmeProblemDocument]:
    """Yield a problem's innermost subproblems, or the problem itself if it has none."""
    if not problem.subproblems:
        yield problem
    for subproblem in problem.subproblems:
        yield from iter_leaf_problems(subproblem)


def record_renewal_failure(
    state: RenewalState, certificate: Certificate, cause: IssuanceFailureCause, now: datetime
) -> RenewalState:
    """Return the renewal state after another failed attempt, with the error and the time of the next retry."""
    state = state.without_future_attempts(now)
    # The server generates a new key for the next attempt.
    if cause.name == REFUSED_KEY and certificate.has_managed_key:
        cause = replace(cause, cure=FailureRecovery.TIME, runbook_key="generated key")
    failures = state.failures + 1 if cause.counted else state.failures
    validity = get_validity_period(certificate)
    if validity:
        seconds_left = (validity.end - now).total_seconds()
        lifetime = validity.length.total_seconds()
    else:
        seconds_left = 0.0
        lifetime = _DEFAULT_LIFETIME_SECONDS
    # A failure that is not counted is not about this certificate, so the first step of the back-off is enough.
    delay = compute_renewal_retry_delay(
        failures if cause.counted else 1, seconds_left, cause.retry_after, certificate.id.key, lifetime
    )
    return replace(
        state,
        failures=failures,
        error=truncate_keeping_final_link(cause.sentence, _MAX_ERROR_CHARACTERS),
        cause=cause.name,
        cure=cause.cure.value,
        runbook_key=cause.runbook_key,
        retry_at=now + timedelta(seconds=delay),
        noted_at=now,
        waits_for="",
    )


def clear_renewal_failures(state: RenewalState) -> RenewalState:
    """Return the renewal state without failed attempts, so that the next attempt can start immediately."""
    noted_at = state.noted_at if state.ask_at else None
    return replace(state, failures=0, error="", cause="", cure="", runbook_key="", retry_at=None, noted_at=noted_at)


def compute_renewal_retry_delay(
    failures: int,
    seconds_left: float,
    retry_after: float | None,
    jitter_key: str,
    lifetime: float = _DEFAULT_LIFETIME_SECONDS,
) -> float:
    """Return the seconds to wait after the `failures`-th consecutive failure, with `seconds_left` until expiry.

    The steps are 1 min, 10 min, 100 min, then daily, plus up to a fifth, so that certificates that failed together are
    not retried together. The delay is capped at a tenth of the remaining lifetime, or of the time since expiry (but see
    `_MIN_BACKOFF_CAP_SECONDS`). A CA's Retry-After lengthens the delay, but only up to half of that time: some CAs send
    a day or more whatever the reason, and the certificate must not expire meanwhile.
    """
    step = _BACKOFF_STEPS_SECONDS[min(failures, len(_BACKOFF_STEPS_SECONDS)) - 1] * (
        1 + 0.2 * compute_jitter_fraction(f"{failures} {jitter_key}")
    )
    min_cap = min(
        _MIN_BACKOFF_CAP_SECONDS if seconds_left > 0 else _MIN_EXPIRED_BACKOFF_CAP_SECONDS,
        max(lifetime / 20, _BACKOFF_STEPS_SECONDS[0]),
    )
    requested_delay = min(retry_after or 0.0, max(abs(seconds_left) / _RETRY_AFTER_LIFETIME_DIVISOR, min_cap))
    return max(min(step, max(abs(seconds_left) / _BACKOFF_LIFETIME_DIVISOR, min_cap)), requested_delay)
