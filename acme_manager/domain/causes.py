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

from acme_manager import errors
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.renewal_plan import RenewalState, life_of, spread
from acme_manager.domain.sizes import shortened_but_links

_LONGEST = 500  # of an error that every node stores, not counting its link
_ABOUT_KEYS = re.compile(r"(?<![^\W_])keys?(?![^\W_])", re.IGNORECASE)  # also in KEY_REUSE_NOT_ALLOWED
_UNPAUSE = re.compile(r"https://\S+/unpause\b")  # boulder, wfe2/wfe.go: NewOrder

_STEPS = (60.0, 600.0, 6000.0, 86400.0)  # the last step repeats
_PARTS = 10  # the longest delay is the remaining lifetime divided by this
_ASKED_PARTS = 2  # applies instead if the CA asks for a longer delay
_BUSY = 900.0  # the cap is never lower, because CAs count failures per hour
# The minimum cap after expiry, and a lifetime that is long enough for both minimums to apply in full.
_EXPIRED = 3600.0
_LONG = 86400.0


class Cure(enum.StrEnum):
    """The condition under which the next attempt can succeed: time passes, another CA is used, or a person acts."""

    TIME = "time"
    ANOTHER_CA = "another_ca"  # or time
    PERSON = "person"


class Cause(msgspec.Struct, frozen=True, kw_only=True):
    """The cause of a failed issuance. `sentence` is the error message; `retry_after` is the CA's value, in seconds.

    `counted` is False if the failure is unrelated to the certificate, such as unavailable storage; it is retried soon.
    `allows_fallback` means that another CA can issue meanwhile. `name` is part of the API, and some names cover
    failures that need different advice: then `runbook_key` is the runbook entry for this failure.
    """

    name: str
    cure: Cure
    sentence: str
    retry_after: float | None = None
    counted: bool = True
    elsewhere: bool = False
    runbook_key: str = ""


REFUSED_KEY = "key"  # the CA won't certify the key (again): it is compromised, or the CA requires new keys
CAA = "caa"
CHALLENGE = "challenge"
PRIVATE_CA = "private_ca"
_WRONG_CERTIFICATE = "wrong_certificate"
_PAUSED = "paused"
_ACCOUNT = "account"
_BY_PROBLEM: Mapping[str, tuple[str, Cure]] = {  # RFC 8555 section 6.7
    "rateLimited": ("rate_limit", Cure.ANOTHER_CA),
    "serverInternal": ("ca_unavailable", Cure.ANOTHER_CA),
    "caa": (CAA, Cure.PERSON),
    "dns": ("dns", Cure.TIME),
    "dnssec": ("dns", Cure.PERSON),
    "connection": (CHALLENGE, Cure.TIME),
    "tls": (CHALLENGE, Cure.TIME),
    "incorrectResponse": (CHALLENGE, Cure.TIME),
    "unauthorized": (CHALLENGE, Cure.TIME),  # the response was not there yet, or was wrong
    "accountDoesNotExist": (_ACCOUNT, Cure.PERSON),
    "externalAccountRequired": (_ACCOUNT, Cure.PERSON),
    "userActionRequired": (_ACCOUNT, Cure.PERSON),
    "orderNotReady": ("rejected", Cure.TIME),
    "badNonce": ("ca_unavailable", Cure.TIME),
}
_BY_DNS: Mapping[str, tuple[str, Cure]] = {
    "credentials": ("credentials", Cure.PERSON),
    "zone": ("unknown_zone", Cure.PERSON),
    "input": ("dns", Cure.PERSON),
    "dnssec": ("dns", Cure.PERSON),
}
_REJECTED = ("rejected", Cure.PERSON)
_RUNBOOK_KEY_BY_PROBLEM = {
    "serverInternal": "CA error",
    "badNonce": "CA error",
    "orderNotReady": "order failed",
    "dnssec": "dnssec",
}
_RUNBOOK_KEY_BY_DNS_CAUSE = {"dnssec": "dnssec", "unavailable": "DNS provider unavailable"}


def classify(error: errors.AcmeManagerError) -> Cause:
    """Return the cause of an error that an issuance raised."""
    name, recovery = _kind(error)
    counted = not isinstance(error, errors.Unavailable) or isinstance(error, errors.IssuerUnavailable)
    allows_fallback = recovery is Cure.ANOTHER_CA or name in {_PAUSED, _ACCOUNT, PRIVATE_CA, _WRONG_CERTIFICATE}
    return Cause(
        name=name,
        cure=recovery,
        sentence=str(error),
        retry_after=error.retry_after,
        counted=counted,
        elsewhere=allows_fallback,
        runbook_key=_specific_runbook_key(error, name),
    )


def _specific_runbook_key(error: errors.AcmeManagerError, cause: str) -> str:
    """Return the key of a runbook entry that fits the error better than that of its cause; empty if none does."""
    match error:
        case errors.DnsFailed():
            return _RUNBOOK_KEY_BY_DNS_CAUSE.get(error.cause, "")
        case errors.OrderLost(problem=None):
            return "order failed"
        case errors.IssuanceFailed(problem=errors.Problem() as problem):
            codes = [leaf.code for leaf in _leaves(problem)]
            deciding = next((code for code in codes if _BY_PROBLEM.get(code, _REJECTED)[0] == cause), "")
            return _RUNBOOK_KEY_BY_PROBLEM.get(deciding, error.runbook_key)
    return error.runbook_key


def paused_names(problem: errors.Problem | None) -> bool:
    """Return True if the CA has paused names until a person opens the link in the problem.

    Let's Encrypt does this after many consecutive failed validations, and reports it as `rateLimited`.
    """
    return problem is not None and _UNPAUSE.search(problem.detail) is not None


def _kind(error: errors.AcmeManagerError) -> tuple[str, Cure]:
    match error:
        case errors.IssuanceFailed():
            return _of_refusal(error)
        case errors.IssuerUnavailable():
            return "ca_unavailable", Cure.ANOTHER_CA
        case errors.OrderRefused():
            return "hook", Cure.PERSON
        case errors.DnsFailed():
            return _BY_DNS.get(error.cause, ("dns", Cure.TIME))
        case errors.ChallengeFailed():
            return "response", Cure.TIME
        case errors.Unavailable():
            is_storage_error = isinstance(error, errors.StorageUnavailable | errors.StorageDenied)
            name = "storage" if is_storage_error else "cluster"
            return name, Cure.TIME
        case errors.InvalidRequest(where="csr"):
            return REFUSED_KEY, Cure.PERSON
        case errors.Rejected() | errors.RecordTooLarge():
            return "configuration", Cure.PERSON
    return "internal", Cure.TIME


def _of_refusal(error: errors.IssuanceFailed) -> tuple[str, Cure]:
    match error:
        case _ if paused_names(error.problem):
            return _PAUSED, Cure.PERSON
        case errors.IssuerRateLimited():
            return "rate_limit", Cure.ANOTHER_CA
        case errors.IssuanceTimedOut():
            return "timeout", Cure.ANOTHER_CA
        case errors.AccountRefused():
            return _ACCOUNT, Cure.PERSON
        case errors.PrivateCaFault():
            return PRIVATE_CA, Cure.PERSON
        case errors.CertificateRejected():
            return (_WRONG_CERTIFICATE if error.ca_at_fault else "rejected"), Cure.PERSON
        case errors.OrderLost(problem=None):  # a second order has not helped: the fault is the CA's
            return "rejected", Cure.ANOTHER_CA
    return _of_problem(error.problem)


def _of_problem(problem: errors.Problem | None) -> tuple[str, Cure]:
    """Return the cause and recovery of an ACME problem. With subproblems, the hardest one to fix decides."""
    if problem is None:
        return "rejected", Cure.TIME
    if any(is_key_refusal(leaf.code, leaf.detail) for leaf in _leaves(problem)):
        return REFUSED_KEY, Cure.PERSON
    kinds = [_BY_PROBLEM.get(leaf.code, _REJECTED) for leaf in _leaves(problem)]
    return next((kind for kind in kinds if kind[1] is Cure.PERSON), kinds[0])


def is_key_refusal(code: str, detail: str) -> bool:
    """Return whether a CA's problem (RFC 8555 section 6.7) says that the key of the CSR is not acceptable."""
    return code == "badCSR" and _ABOUT_KEYS.search(detail) is not None


def _leaves(problem: errors.Problem) -> Iterator[errors.Problem]:
    if not problem.subproblems:
        yield problem
    for subproblem in problem.subproblems:
        yield from _leaves(subproblem)


def after_failure(known: RenewalState, certificate: Certificate, cause: Cause, now: datetime) -> RenewalState:
    """Return the renewal state after another failed attempt, with the error and the time of the next retry."""
    known = known.at(now)
    failures = known.failures + 1 if cause.counted else known.failures
    validity = life_of(certificate)
    if validity:
        seconds_left = (validity.end - now).total_seconds()
        lifetime = validity.length.total_seconds()
    else:
        seconds_left = 0.0
        lifetime = _LONG
    # A failure that is not counted is not about this certificate, so the first step of the back-off is enough.
    delay = backoff(failures if cause.counted else 1, seconds_left, cause.retry_after, certificate.id.key, lifetime)
    return replace(
        known,
        failures=failures,
        error=shortened_but_links(cause.sentence, _LONGEST),
        cause=cause.name,
        cure=cause.cure.value,
        runbook_key=cause.runbook_key,
        retry_at=now + timedelta(seconds=delay),
        noted_at=now,
        waits_for="",
    )


def without_failures(known: RenewalState) -> RenewalState:
    """Return the renewal state without failed attempts, so that the next attempt can start immediately."""
    noted_at = known.noted_at if known.ask_at else None
    return replace(known, failures=0, error="", cause="", cure="", runbook_key="", retry_at=None, noted_at=noted_at)


def backoff(failures: int, left: float, retry_after: float | None, key: str, lifetime: float = _LONG) -> float:
    """Return the seconds to wait after the `failures`-th consecutive failure, with `seconds_left` until expiry.

    The steps are 1 min, 10 min, 100 min, then daily, plus up to a fifth, so that certificates that failed together are
    not retried together. The delay is capped at a tenth of the remaining lifetime, or of the time since expiry (but see
    `_MIN_BACKOFF_CAP_SECONDS`). A CA's Retry-After lengthens the delay, but only up to half of that time: some CAs send
    a day or more whatever the reason, and the certificate must not expire meanwhile.
    """
    step = _STEPS[min(failures, len(_STEPS)) - 1] * (1 + 0.2 * spread(f"{failures} {key}"))
    min_cap = min(_BUSY if left > 0 else _EXPIRED, max(lifetime / 20, _STEPS[0]))
    requested_delay = min(retry_after or 0.0, max(abs(left) / _ASKED_PARTS, min_cap))
    return max(min(step, max(abs(left) / _PARTS, min_cap)), requested_delay)
