from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from acme_manager.common.errors import AcmeProblemDocument
from acme_manager.domain.certificates.names import parse_san
from acme_manager.domain.clock_skew import TOLERATED_CLOCK_SKEW_SECONDS
from acme_manager.domain.limits.ca_budget import (
    ACCOUNT_BUCKET,
    MAX_CA_PAUSE_SECONDS,
    PlannedOrder,
    RateLimitBucket,
    charge_failed_validations,
    compute_order_delay,
    draw_from_buckets,
    get_pause_end,
    infer_exhausted_buckets,
    iter_buckets_for_names,
    list_expired_ledger_keys,
    list_failed_identifiers,
    list_keys_reset_by_validation,
    record_ca_pause,
)
from acme_manager.domain.limits.ca_rate_limits import CaRateLimits, RateLimitKind, TokenBucketLimit

NOW = datetime(2026, 11, 24, 12, tzinfo=UTC)
NAMES = parse_san("a.example.com,*.b.example.com")
PREFIX = "urn:ietf:params:acme:error:"
SAME_NAMES = list(iter_buckets_for_names(RateLimitKind.SET, NAMES))
DOMAIN = RateLimitBucket(RateLimitKind.DOMAIN, "example.com")
FIRST_NAME = RateLimitBucket(RateLimitKind.CONSECUTIVE_FAILURES, "a.example.com")
OTHER = RateLimitBucket(RateLimitKind.CONSECUTIVE_FAILURES, "b.example.com")


@pytest.mark.parametrize(
    ("problem", "buckets"),
    [
        (None, SAME_NAMES),
        (AcmeProblemDocument("x", "quota exceeded"), SAME_NAMES),
        (
            AcmeProblemDocument("x", 'too many certificates (50) already issued for "example.com" in the last 168h'),
            [DOMAIN],
        ),
        (AcmeProblemDocument("x", "too many new orders, see https://letsencrypt.org/example.com"), [ACCOUNT_BUCKET]),
        (AcmeProblemDocument("x", "too many failed authorizations (5) for *.b.example.com."), [OTHER]),
        (AcmeProblemDocument("x", "a.example.com is prevented from being issued"), [FIRST_NAME]),
        (
            AcmeProblemDocument("x", "no", subproblems=(AcmeProblemDocument("x", identifier="a.example.com"),)),
            [FIRST_NAME],
        ),
    ],
)
def test_exhausted_bucket_is_inferred_from_ca_error(
    problem: AcmeProblemDocument | None, buckets: list[RateLimitBucket]
) -> None:
    assert infer_exhausted_buckets(problem, NAMES) == buckets


def test_exact_set_error_exhausts_the_set_bucket() -> None:
    (bucket,) = infer_exhausted_buckets(
        AcmeProblemDocument("x", "too many certificates for this exact set of identifiers"), NAMES
    )
    assert (bucket.kind, bucket.display_name) == (RateLimitKind.SET, "*.b.example.com and 1 more")


@pytest.mark.parametrize(
    ("code", "about", "failed"),
    [("dns", "*.b.example.com", 1), ("unauthorized", "b.example.com", 1), ("dns", "", 2), ("unauthorized", "", 0)],
)
def test_failed_identifiers_are_those_named_by_ca_or_all(code: str, about: str, failed: int) -> None:
    problem = AcmeProblemDocument("x", subproblems=(AcmeProblemDocument(PREFIX + code, identifier=about),))
    assert list_failed_identifiers(problem, NAMES) == list(NAMES[-failed:] if failed else ())


def test_order_delay_includes_reason() -> None:
    limits = CaRateLimits(preset="none", consecutive_failures=TokenBucketLimit(2, 7200.0))
    renewal = PlannedOrder(identifiers=NAMES, ari=True)
    ledger = dict[str, datetime]()
    assert compute_order_delay(limits, ledger, renewal, NOW) == (timedelta(), "")
    for _ in range(2):
        ledger |= charge_failed_validations(limits, ledger, NAMES[:1], NOW)
    delay, reason = compute_order_delay(limits, ledger, renewal, NOW)
    assert delay > timedelta(hours=0.9)
    assert reason == "2 consecutive failed validations per 2 hours for a.example.com"
    for bucket, about in ((ACCOUNT_BUCKET, ""), (FIRST_NAME, " (a.example.com)")):
        paused = record_ca_pause([bucket], 9000, NOW)
        assert compute_order_delay(limits, paused, renewal, NOW) == (
            timedelta(seconds=9000),
            f"the CA asked this server to wait before ordering again{about}",
        )


def test_deferrable_orders_leave_a_tenth_of_the_budget_unused() -> None:
    limits = CaRateLimits(preset="none", new_orders=TokenBucketLimit(100, 10**9))
    for can_wait, max_orders in ((True, 90), (False, 100)):
        ledger = dict[str, datetime]()
        placed = 0
        order = PlannedOrder(identifiers=NAMES, can_wait=can_wait)
        while not compute_order_delay(limits, ledger, order, NOW)[0]:
            ledger |= draw_from_buckets(limits, ledger, [ACCOUNT_BUCKET], NOW)
            placed += 1
        assert placed == max_orders


def test_ledger_entries_expire_or_are_reset_by_validation() -> None:
    later = NOW + timedelta(seconds=1)
    ledger = {
        FIRST_NAME.key: later,
        DOMAIN.key: NOW,
        FIRST_NAME.pause_key: later,
        FIRST_NAME.pause_recorded_key: NOW,
        OTHER.pause_key: NOW,
        OTHER.pause_recorded_key: NOW,
        DOMAIN.pause_recorded_key: NOW,
    }
    # A clock was ahead.
    for seconds, waits in (
        (MAX_CA_PAUSE_SECONDS, True),
        (MAX_CA_PAUSE_SECONDS + TOLERATED_CLOCK_SKEW_SECONDS + 1, False),
    ):
        assert (get_pause_end(record_ca_pause([FIRST_NAME], seconds, NOW), FIRST_NAME, NOW) > NOW) is waits
    assert list_expired_ledger_keys(ledger, NOW) == [
        DOMAIN.key,
        OTHER.pause_key,
        OTHER.pause_recorded_key,
        DOMAIN.pause_recorded_key,
    ]
    assert list_keys_reset_by_validation(ledger, NAMES) == [FIRST_NAME.key]


def test_limit_is_described_in_words() -> None:
    bucket = RateLimitBucket(RateLimitKind.ORDERS)
    assert bucket.describe_limit(TokenBucketLimit(1, 3600)) == "1 new order per hour for this account"
    assert bucket.describe_limit(TokenBucketLimit(2, 5400)) == "2 new orders per 90 minutes for this account"
