"""Checks the outcome of a simulated year against the expected guarantees."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from datetime import timedelta

from tests.fakes.limits import list_excessive_refusals
from tests.simulation.lifecycle.fleet import DAY, HOUR
from tests.simulation.lifecycle.history import Renewal
from tests.simulation.lifecycle.year import Outcome

BINS = 10
_CHI_SQUARE = 27.88  # with 9 degrees of freedom, exceeded by chance once in a thousand times
_UNTIL_ASKED = 1.1 * DAY  # after a CA has moved a window: it is asked once a day, and a little later for the spread
_EXPECTED_ALARMS = {
    "renewal failed, needs manual action",
    "rate limited by the CA; affected orders are paused until the limit resets. To issue sooner, use another issuer",
}


def find_violations(outcome: Outcome) -> list[str]:
    """Return a description of every violated guarantee."""
    return [
        *(f"expired: {life.member.params.domain}" for life in outcome.expired),
        *(
            f"refused by a CA: {refusal}"
            for ca in outcome.cas.values()
            for refusal in list_excessive_refusals(ca.refused_limits)
        ),
        *(f"revoked in service: {min(leaf.names)}" for leaf in outcome.book.revoked_in_service),
        *outcome.lost,
        *_errors_before_they_were_forecast(outcome),
        *_outside_of_windows(outcome.book.renewals),
        *_more_or_less_than_there_should_be(outcome),
        *_unevenly_spread(outcome.book.renewals),
        *(f"log: {line} ({times} times)" for line, times in outcome.alarms.items() if line not in _EXPECTED_ALARMS),
        *([f"{outcome.failed_rounds:.0f} rounds failed"] if outcome.failed_rounds else []),
    ]


def _errors_before_they_were_forecast(outcome: Outcome) -> Iterable[str]:
    """Check that no forecast promised safety beyond the expiry of a certificate whose renewal was already failing."""
    for life in outcome.book.expired(outcome.end):
        if life.leaf is None or life.tried is None:
            continue
        for at, until in outcome.promises:
            if life.tried + HOUR < at < life.leaf.end < until:
                yield f"at {at}, no error was forecast before {until}: {life.member.params.domain}"


def _outside_of_windows(renewals: Iterable[Renewal]) -> Iterable[str]:
    """Nothing is renewed before its window, and so nothing twice in one; nothing is first tried after it."""
    for renewal in renewals:
        name = f"{renewal.member.params.domain} at {renewal.tried:%Y-%m-%d %H:%M}"
        tolerance = _UNTIL_ASKED + HOUR if renewal.before.moved_at else HOUR
        if renewal.early:
            yield f"{name}: {renewal.early} before its window ({renewal.before.rule})"
        # One that another CA has issued is a new certificate to its own, where it waits for room like any other.
        if renewal.late > tolerance and renewal.before.issuer == renewal.member.params.issuer:
            yield f"{name}: {renewal.late} after its window ({renewal.before.rule})"


def _more_or_less_than_there_should_be(outcome: Outcome) -> Iterable[str]:
    """Check that each order yields one certificate, unless it fails or times out.

    A killed node's orders are resumed.
    """
    lives = list(outcome.book.lives.values())
    lost = outcome.book.unfetched()
    for leaf in lost:
        if not any(
            period.covers(leaf.start - HOUR / 6) or period.covers(leaf.start)
            for period in outcome.cas[leaf.issuer].slow
        ):
            yield f"issued for nobody at {leaf.start} though the CA was not slow: {min(leaf.names)}"
    vain = sum(life.orders - life.issued - life.refused for life in lives) - len(lost)
    if vain > outcome.timed_out:
        yield f"{vain} orders have come to nothing for no reason"
    renewals, expected = len(outcome.book.renewals), sum(life.expected(outcome.end) for life in lives)
    if abs(renewals - expected) > max(expected / 10, 3 * math.sqrt(expected)):
        yield f"{renewals} renewals where lifetimes and windows ask for {expected}"


def _unevenly_spread(renewals: Sequence[Renewal]) -> Iterable[str]:
    for rule, rule_renewals in by_rule(renewals).items():
        counts = spread(rule_renewals)
        if sum(counts) < 5 * BINS:
            continue
        if rule == "days":  # no weekends, so that some days of a window have more than others
            if max(counts) > 2 * sum(counts) / BINS:
                yield f"renewals by {rule} are not spread: {counts}"
        elif chi_square(counts) > _CHI_SQUARE:
            yield f"renewals by {rule} are not even: {counts}, chi-square {chi_square(counts):.1f}"


def by_rule(renewals: Iterable[Renewal]) -> dict[str, list[Renewal]]:
    """Return the renewals drawn from non-empty windows, by rule, excluding windows that a CA has moved.

    Where the instant depends on the name alone, only the first renewal of each certificate is a draw.
    """
    groups: dict[str, dict[object, Renewal]] = {}
    for renewal in renewals:
        (start, end), rule = renewal.before.window, renewal.before.rule
        if renewal.before.moved_at is None and end - start > timedelta(minutes=1):
            groups.setdefault(rule, {}).setdefault(renewal if rule == "ari" else renewal.member, renewal)
    return {rule: list(drawn.values()) for rule, drawn in groups.items()}


def spread(renewals: Iterable[Renewal]) -> list[int]:
    """Return the number of first attempts in each tenth of the window."""
    counts = [0] * BINS
    for renewal in renewals:
        counts[min(BINS - 1, max(0, int(renewal.phase * BINS)))] += 1
    return counts


def chi_square(counts: Sequence[int]) -> float:
    """Return Pearson's chi-square statistic for a uniform distribution of the counts."""
    mean = sum(counts) / len(counts)
    return sum((count - mean) ** 2 / mean for count in counts)
