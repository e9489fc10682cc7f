from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from acme_manager.domain.budget import (
    ACCOUNT,
    LONGEST_PAUSE,
    Bucket,
    WantedOrder,
    blamed,
    fail,
    failed_names,
    outdated,
    pause,
    paused_until,
    spend,
    succeed,
    wait,
)
from acme_manager.domain.clock_skew import SKEW
from acme_manager.domain.names import parse_san
from acme_manager.domain.rate_limits import Limit, LimitKind, Limits
from acme_manager.errors import Problem

NOW = datetime(2026, 11, 24, 12, tzinfo=UTC)
NAMES = parse_san("a.example.com,*.b.example.com")
PREFIX = "urn:ietf:params:acme:error:"
DOMAIN, ONE, OTHER = (
    Bucket(LimitKind.DOMAIN, "example.com"),
    Bucket(LimitKind.IN_A_ROW, "a.example.com"),
    Bucket(LimitKind.IN_A_ROW, "b.example.com"),
)


@pytest.mark.parametrize(
    ("problem", "buckets"),
    [
        (None, [ACCOUNT]),
        (Problem("x", 'too many certificates (50) already issued for "example.com" in the last 168h'), [DOMAIN]),
        (Problem("x", "too many new orders, see https://letsencrypt.org/example.com"), [ACCOUNT]),
        (Problem("x", "too many failed authorizations (5) for *.b.example.com."), [OTHER]),
        (Problem("x", "a.example.com is prevented from being issued"), [ONE]),
        (Problem("x", "no", subproblems=(Problem("x", identifier="a.example.com"),)), [ONE]),
    ],
)
def test_a_refusal_is_about_what_the_ca_names(problem: Problem | None, buckets: list[Bucket]) -> None:
    assert blamed(problem, NAMES) == buckets


def test_a_refusal_for_the_exact_set_of_names_is_about_that() -> None:
    (found,) = blamed(Problem("x", "too many certificates for this exact set of identifiers"), NAMES)
    assert (found.kind, found.shown) == (LimitKind.SET, "*.b.example.com and 1 more")


@pytest.mark.parametrize(
    ("code", "about", "failed"),
    [("dns", "*.b.example.com", 1), ("unauthorized", "b.example.com", 1), ("dns", "", 2), ("unauthorized", "", 0)],
)
def test_a_validation_fails_for_the_names_that_the_ca_tells_or_for_all(code: str, about: str, failed: int) -> None:
    problem = Problem("x", subproblems=(Problem(PREFIX + code, identifier=about),))
    assert failed_names(problem, NAMES) == list(NAMES[-failed:] if failed else ())


def test_who_has_to_wait_learns_why() -> None:
    limits = Limits(preset="none", consecutive_failures=Limit(2, 7200.0))
    renewal, ledger = WantedOrder(identifiers=NAMES, ari=True), dict[str, datetime]()
    assert wait(limits, ledger, renewal, NOW) == (timedelta(), "")
    for _ in range(2):
        ledger |= fail(limits, ledger, NAMES[:1], NOW)
    longest, reason = wait(limits, ledger, renewal, NOW)
    assert longest > timedelta(hours=0.9)
    assert reason == "2 consecutive failed validations per 2h for a.example.com"
    for bucket, about in ((ACCOUNT, ""), (ONE, " (a.example.com)")):
        paused = pause([bucket], 9000, NOW)
        assert wait(limits, paused, renewal, NOW) == (
            timedelta(seconds=9000),
            f"the CA asked this server to wait before ordering again{about}",
        )


def test_who_can_wait_leaves_a_tenth_of_the_orders_to_people() -> None:
    limits = Limits(preset="none", new_orders=Limit(100, 10**9))
    for patient, most in ((True, 90), (False, 100)):
        ledger, placed, wanted = dict[str, datetime](), 0, WantedOrder(identifiers=NAMES, patient=patient)
        while not wait(limits, ledger, wanted, NOW)[0]:
            ledger |= spend(limits, ledger, wanted, NOW)
            placed += 1
        assert most - 1 <= placed <= most


def test_what_a_ledger_says_ends_with_its_time_or_with_a_validation() -> None:
    later = NOW + timedelta(seconds=1)
    ledger = {
        ONE.key: later,
        DOMAIN.key: NOW,
        ONE.pause: later,
        ONE.pause_noted: NOW,
        OTHER.pause: NOW,
        OTHER.pause_noted: NOW,
        DOMAIN.pause_noted: NOW,
    }
    for seconds, waits in ((LONGEST_PAUSE, True), (LONGEST_PAUSE + SKEW + 1, False)):  # a clock was ahead
        assert (paused_until(pause([ONE], seconds, NOW), ONE, NOW) > NOW) is waits
    assert outdated(ledger, NOW) == [DOMAIN.key, OTHER.pause, OTHER.pause_noted, DOMAIN.pause_noted]
    assert succeed(ledger, NAMES) == [ONE.key]
