from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from acme_manager.common import errors
from acme_manager.domain.certificates.certificate import Certificate, encode_quoted_text
from acme_manager.domain.orders.causes import (
    FailureRecovery,
    classify_issuance_error,
    clear_renewal_failures,
    compute_renewal_retry_delay,
    record_renewal_failure,
)
from acme_manager.domain.renewal.plan import EMPTY_RENEWAL_STATE

DAY = 86400.0
CERTIFICATE = Certificate(owner="o", issuer="i", domain="a.example")


LINK = f"https://portal.letsencrypt.org/sfe/v1/unpause?jwt={'x' * 600}"
FALLBACK_CAUSES = {"rate_limit", "ca_unavailable", "timeout", "account", "paused"}  # causes that allow a fallback CA
PAUSED = errors.AcmeProblemDocument(
    "urn:ietf:params:acme:error:rateLimited", f"Your account is prevented. Please visit: {LINK}"
)


def refused(code: str, *below: str) -> errors.IssuanceFailed:
    inner = tuple(errors.AcmeProblemDocument(type=f"urn:ietf:params:acme:error:{subcode}") for subcode in below)
    return errors.IssuanceFailed(
        code, errors.AcmeProblemDocument(type=f"urn:ietf:params:acme:error:{code}", subproblems=inner)
    )


def refused_csr(detail: str) -> errors.IssuanceFailed:
    return errors.IssuanceFailed(detail, errors.AcmeProblemDocument("urn:ietf:params:acme:error:badCSR", detail))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("error", "name", "recovery"),
    [
        (errors.IssuerRateLimited("slow", None, 60.0), "rate_limit", FailureRecovery.ANOTHER_CA),
        (errors.IssuerUnavailable("502"), "ca_unavailable", FailureRecovery.ANOTHER_CA),
        (errors.IssuanceTimedOut("240 s"), "timeout", FailureRecovery.ANOTHER_CA),
        (refused("serverInternal"), "ca_unavailable", FailureRecovery.ANOTHER_CA),
        (refused("caa"), "caa", FailureRecovery.PERSON),
        (refused("compound", "dns", "caa"), "caa", FailureRecovery.PERSON),
        (refused("compound", "connection", "dns"), "challenge", FailureRecovery.TIME),
        (refused("dns"), "dns", FailureRecovery.TIME),
        (errors.DomainValidationFailed("wrong", refused("unauthorized").problem), "challenge", FailureRecovery.TIME),
        (refused("unauthorized"), "rejected", FailureRecovery.PERSON),
        (refused("rejectedIdentifier"), "rejected", FailureRecovery.PERSON),
        (refused("somethingNew"), "rejected", FailureRecovery.PERSON),
        (refused_csr("no subjectKeyIdentifier"), "rejected", FailureRecovery.PERSON),
        (refused_csr("errors=[CSR_PUBLIC_KEY_REUSE_NOT_ALLOWED]"), "key", FailureRecovery.PERSON),
        (refused_csr("public key is forbidden"), "key", FailureRecovery.PERSON),
        (refused("externalAccountRequired"), "account", FailureRecovery.PERSON),
        (errors.AccountRefused("unknown EAB key", refused("unauthorized").problem), "account", FailureRecovery.PERSON),
        (errors.IssuerRateLimited("paused", PAUSED), "paused", FailureRecovery.PERSON),
        (errors.IssuanceFailed("the CA answered 404"), "rejected", FailureRecovery.TIME),
        (errors.OrderLost("not what was requested"), "rejected", FailureRecovery.ANOTHER_CA),
        (errors.DnsFailed("not visible in DNS after 60 s"), "dns", FailureRecovery.TIME),
        (errors.DnsFailed("bad key", cause="credentials"), "credentials", FailureRecovery.PERSON),
        (errors.DnsFailed("no such zone", cause="zone"), "unknown_zone", FailureRecovery.PERSON),
        (errors.DnsFailed("no answer", cause="unavailable"), "dns", FailureRecovery.TIME),
        (errors.StorageUnavailable("sealed"), "storage", FailureRecovery.TIME),
        (errors.NoQuorum("alone"), "cluster", FailureRecovery.TIME),
        (errors.InvalidRequest("invalid issuer"), "configuration", FailureRecovery.PERSON),
        (errors.InvalidRequest("weak", "csr"), "key", FailureRecovery.PERSON),
        (errors.OrderRejectedByHook("not on Fridays"), "hook", FailureRecovery.PERSON),
        (errors.ChallengeFailed("port 80 is closed"), "response", FailureRecovery.TIME),
        (errors.AcmeManagerError("?"), "internal", FailureRecovery.TIME),
    ],
)
def test_error_is_classified_with_cause_and_recovery(
    error: errors.AcmeManagerError, name: str, recovery: FailureRecovery
) -> None:
    cause = classify_issuance_error(error)
    assert (cause.name, cause.cure, cause.sentence) == (name, recovery, str(error))
    assert cause.allows_fallback == (name in FALLBACK_CAUSES or isinstance(error, errors.OrderLost))


def test_cause_carries_retry_after_and_storage_errors_are_not_counted() -> None:
    assert classify_issuance_error(errors.IssuerRateLimited("slow", None, 60.0)).retry_after == 60.0
    assert classify_issuance_error(errors.IssuerUnavailable("502", 7.0)).counted
    assert not classify_issuance_error(errors.StorageUnavailable("sealed")).counted


@pytest.mark.parametrize(
    ("failures", "left", "min_delay", "max_delay"),
    [
        (1, 30 * DAY, 60, 72),
        (2, 30 * DAY, 600, 720),
        (3, 30 * DAY, 6000, 7200),
        (4, 30 * DAY, DAY, 1.2 * DAY),
        (9, 30 * DAY, DAY, 1.2 * DAY),
        (9, 2 * DAY, 0.2 * DAY, 0.2 * DAY),
        (9, 600, 900, 900),
        (9, 0.5, 900, 900),
        (9, 0, 3600, 3600),
        (9, -DAY / 4, 3600, 3600),
        (9, -2 * DAY, 0.2 * DAY, 0.2 * DAY),
        (9, -90 * DAY, DAY, 1.2 * DAY),
    ],
)
def test_the_wait_grows_with_failures_and_shrinks_towards_expiry(
    failures: int, left: float, min_delay: float, max_delay: float
) -> None:
    assert min_delay <= compute_renewal_retry_delay(failures, left, None, "o/i/a.example") <= max_delay


@pytest.mark.parametrize(
    ("left", "retry_after", "wait"),
    [
        (25 * DAY, 5 * DAY, 5 * DAY),
        (25 * DAY, 30 * DAY, 12.5 * DAY),
        (1.5 * DAY, DAY, 0.75 * DAY),
        (600, DAY, 900),
        (-60, DAY, 3600),
        (-DAY, DAY, DAY / 2),
    ],
)
def test_retry_after_is_capped_by_remaining_validity(left: float, retry_after: float, wait: float) -> None:
    assert compute_renewal_retry_delay(1, left, retry_after, "o/i/a.example") == wait


@pytest.mark.parametrize(
    ("left", "lifetime", "wait"), [(450, 3600, 180), (-60, 3600, 180), (30, 300, 60), (600, DAY, 900)]
)
def test_short_lifetime_lowers_maximum_retry_delay(left: float, lifetime: float, wait: float) -> None:
    assert compute_renewal_retry_delay(9, left, None, "o/i/a.example", lifetime) == wait


def test_retry_delays_are_jittered_per_certificate() -> None:
    assert (
        len({round(compute_renewal_retry_delay(4, 30 * DAY, None, f"o/i/{number}.example")) for number in range(100)})
        > 90
    )


def test_truncated_error_keeps_its_link() -> None:
    for names in ("a.example", ", ".join(f"{number}.example.org" for number in range(100))):
        error = errors.IssuerRateLimited(f"prevented from requesting certificates for {names}. Please visit: {LINK}")
        waited = replace(EMPTY_RENEWAL_STATE, waits_for="a limit")
        state = record_renewal_failure(
            waited, CERTIFICATE, classify_issuance_error(error), datetime(2026, 1, 1, tzinfo=UTC)
        )
        assert state.error.endswith(f" {LINK}")
        assert len(state.error) <= 501 + len(LINK)
        assert not state.waits_for, "it has been tried"


def test_uncounted_failure_is_retried_soon() -> None:
    now = datetime(2026, 11, 24, 12, tzinfo=UTC)
    failed = replace(EMPTY_RENEWAL_STATE, failures=5, noted_at=now)
    state = record_renewal_failure(
        failed, CERTIFICATE, classify_issuance_error(errors.StorageUnavailable("sealed")), now
    )
    assert state.retry_at is not None
    assert (state.failures, 60 <= (state.retry_at - now).total_seconds() <= 72) == (5, True)
    counted_state = record_renewal_failure(
        failed, CERTIFICATE, classify_issuance_error(errors.IssuanceFailed("no")), now
    )
    assert counted_state.retry_at is not None
    assert counted_state.failures == 6
    assert counted_state.retry_at > state.retry_at
    expiring = replace(CERTIFICATE, expires="2026-11-25 12:00:00 +0000 UTC")
    in_time = record_renewal_failure(failed, expiring, classify_issuance_error(errors.IssuanceFailed("no")), now)
    assert in_time.retry_at == now + timedelta(days=0.1)


def test_clearing_failures_keeps_other_renewal_state() -> None:
    now = datetime(2026, 11, 24, 12, tzinfo=UTC)
    failed = replace(EMPTY_RENEWAL_STATE, failures=2, error="e", cause="dns", cure="wait", retry_at=now, noted_at=now)
    assert clear_renewal_failures(failed) == EMPTY_RENEWAL_STATE
    assert clear_renewal_failures(replace(failed, ask_at=now)) == replace(EMPTY_RENEWAL_STATE, ask_at=now, noted_at=now)


@pytest.mark.parametrize(("csr", "cure", "runbook_key"), [("", "time", "generated key"), ("a CSR", "person", "")])
def test_refused_key_needs_a_person_only_if_the_server_cannot_replace_it(csr: str, cure: str, runbook_key: str) -> None:
    refusal = errors.AcmeProblemDocument("urn:ietf:params:acme:error:badCSR", "public key is forbidden")
    cause = classify_issuance_error(errors.IssuanceFailed("refused", refusal))
    now = datetime(2026, 1, 1, tzinfo=UTC)
    state = record_renewal_failure(
        EMPTY_RENEWAL_STATE, replace(CERTIFICATE, quoted_csr=encode_quoted_text(csr)), cause, now
    )
    assert (state.cause, state.cure, state.runbook_key) == ("key", cure, runbook_key)
