from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from datetime import timedelta
from typing import Any
from unittest import mock

import attrs
import pytest
import trio

from tests.fakes.single_node import SingleNode
from tests.simulation.lifecycle import year
from tests.simulation.lifecycle.__main__ import main, report
from tests.simulation.lifecycle.checker import find_violations
from tests.simulation.lifecycle.fleet import DAY, HOUR, LIFETIMES
from tests.simulation.lifecycle.year import Plan, simulate

# Less than `scripts/simulate year`, for the sake of time: 400 certificates for 5000, and fewer of the CA with windows,
# since a question a day about each of those costs more than all of its renewals.
A_YEAR = Plan(certificates=400, seed=1, share_of_ari=0.15, crowd=80)
A_SEASON = Plan(certificates=60, seed=3, length=110 * DAY, share_of_ari=0.15, crowd=12)
A_MONTH = Plan(certificates=80, seed=2, length=30 * DAY, crowd=10)
_SHORT_LIVED = {"certificates": 20, "share_of_ari": 1, "share_of_short_lived": 1}


@pytest.mark.parametrize(
    ("plan", "min_counts"),
    [
        pytest.param(
            A_SEASON,
            {"handovers": 12, "killed orders": 4, "retries": 1, "ARI renewals": 21, "lifetimes": 6},
            id="season",
        ),
        pytest.param(
            A_YEAR,
            {
                "handovers": 45,
                "killed orders": 10,
                "retries": 5,
                "ARI renewals": 501,
                "lifetimes": len(LIFETIMES),
                "failed renewals": 21,
            },
            id="year",
            marks=pytest.mark.long,
        ),
    ],
)
def test_months_pass_without_an_expired_certificate_or_many_refusals(plan: Plan, min_counts: Mapping[str, int]) -> None:
    outcome = simulate(plan)
    assert find_violations(outcome) == []

    # The remaining assertions verify that the simulation has caused enough faults.
    counts = {
        "handovers": outcome.handovers,
        "killed orders": outcome.killed_orders,
        "retries": outcome.renewal_reasons["retry"],
        "ARI renewals": outcome.renewal_reasons["ari"],
        "lifetimes": len({renewal.before.lifetime for renewal in outcome.book.renewals}),
        "failed renewals": sum(renewal.refusals for renewal in outcome.book.renewals),
    }
    for name, min_count in min_counts.items():
        assert counts[name] >= min_count, name
    assert {until < outcome.end for _, until in outcome.promises} == {True, False}
    assert any(renewal.before.moved_at for renewal in outcome.book.renewals)
    assert any(
        life.member.for_good and life.leaf and life.leaf.end < outcome.end for life in outcome.book.lives.values()
    )


class _WithAWeekOff(year._Year):
    """All nodes are stopped for eight days, and one that knows nothing starts."""

    async def _lead(self) -> None:
        for term, length in enumerate((11 * DAY, timedelta(days=99)), 1):
            async with self._node(term) as node, trio.open_nursery() as nursery:
                node.seat.leading, self._leader = True, node
                nursery.start_soon(node.run_term, term)
                await trio.sleep(length.total_seconds())
                node.seat.leading, self._leader = False, None
                nursery.cancel_scope.cancel()
            await trio.sleep((8 * DAY).total_seconds())
            self._shared = SingleNode()


def test_overdue_certificates_are_renewed_immediately_after_week_of_downtime() -> None:
    plan = attrs.evolve(A_MONTH, certificates=25, length=20 * DAY, share_of_short_lived=0.4, has_ca_faults=False)
    with mock.patch.object(year, "_Year", _WithAWeekOff):
        outcome = simulate(plan)
    assert outcome.refusals == []
    back = outcome.end - DAY
    expired = [renewal for renewal in outcome.book.renewals if renewal.left < 0]
    assert len(expired) > 3
    assert all(timedelta() < renewal.done - back < HOUR / 12 for renewal in expired)
    assert all(life.leaf is None or life.leaf.end > outcome.end for life in outcome.book.lives.values())


def test_one_day_certificates_are_renewed_for_a_week_across_leader_changes() -> None:
    """A CA in one's own storage issues such."""
    plan = attrs.evolve(A_MONTH, certificates=20, length=7 * DAY, share_of_short_lived=1, share_of_ari=0, crowd=5)
    with mock.patch.dict(LIFETIMES, {"hours160": DAY}), mock.patch.object(year, "_WEEK", DAY):
        outcome = simulate(attrs.evolve(plan, has_ca_faults=False))
    # Certificates that were never issued arrive only later.
    assert [violation for violation in find_violations(outcome) if "never issued" not in violation] == []
    assert outcome.handovers >= 5
    assert len(outcome.book.renewals) > 100


async def _nothing(*_: object) -> list[object]:
    return []


BROKEN: Mapping[str, tuple[str, Any, Mapping[str, Any], str]] = {
    "limits are not obeyed": (
        "server.services.limits.ca_budgets.CaRateLimitBudgets._compute_delay",
        lambda *_, **_options: (0.0, ""),
        {"crowd": 75, "length": 10 * DAY},
        "refused by a CA: too many",
    ),
    "the windows of a CA do not count": (
        "domain.renewal.plan._apply_ari_window",
        lambda planned, *_: planned,
        _SHORT_LIVED | {"certificates": 5, "length": 10 * DAY},
        r"its window \(ari\)",
    ),
    "all draw the same instant": (
        "domain.renewal.plan.compute_jitter_fraction",
        lambda _key: 0.0,
        _SHORT_LIVED | {"length": 20 * DAY},
        "renewals by ari are not even",
    ),
    "people are told to sleep whatever fails": (
        "server.services.monitoring.catalogue.health_index.list_certificate_reasons",
        lambda *_: [],
        {"certificates": 51, "share_of_short_lived": 1, "length": 30 * DAY},
        "no error was forecast",
    ),
    "what failed is left alone": (
        "domain.orders.causes.compute_renewal_retry_delay",
        lambda *_: 1e7,
        {"certificates": 20, "crowd": 5, "length": 60 * DAY},
        "expired",
    ),
    "a new leader does not read the journal": (
        "server.services.orders.open_orders.OpenOrders.load",
        _nothing,
        {},
        "issued for nobody|orders have come to nothing",  # depending on where a leader dies
    ),
}

# Smaller fleets in which a broken rule already shows. With --long, these rules also run on the fleets above.
# Most of these fleets have healthy CAs, because the retries during outages take most of a short simulation's time.
_SMALLER_FLEETS = {
    "limits are not obeyed": {
        "certificates": 60,
        "crowd": 60,
        "length": 2 * DAY,
        "share_of_ari": 0,
        "share_of_short_lived": 0,
        "has_ca_faults": False,
    },
    "the windows of a CA do not count": _SHORT_LIVED | {"certificates": 3, "length": 10 * DAY, "has_ca_faults": False},
    "all draw the same instant": _SHORT_LIVED
    | {"certificates": 15, "crowd": 15, "length": 18 * DAY, "has_ca_faults": False},
    "people are told to sleep whatever fails": {
        "certificates": 51,
        "length": 16 * DAY,
        "share_of_ari": 0,
        "share_of_short_lived": 0.1,
        "has_ca_faults": False,
        "seed": 339,  # the certificate with a permanent validation failure is short-lived, and fails early
    },
    "what failed is left alone": _SHORT_LIVED | {"certificates": 4, "crowd": 2, "share_of_ari": 0, "length": 14 * DAY},
    "a new leader does not read the journal": _SHORT_LIVED
    | {"certificates": 10, "share_of_ari": 0, "length": 18 * DAY, "seed": 5},  # a leader dies during an order
}


def broken_rule_cases() -> Iterator[Any]:
    for rule, (broken, instead, changes, expected_violation) in BROKEN.items():
        if rule in _SMALLER_FLEETS:
            yield pytest.param(broken, instead, _SMALLER_FLEETS[rule], expected_violation, id=f"{rule}, small fleet")
        marks = pytest.mark.long if rule in _SMALLER_FLEETS else ()
        yield pytest.param(broken, instead, changes, expected_violation, id=rule, marks=marks)


@pytest.mark.parametrize(("broken", "instead", "changes", "expected_violation"), list(broken_rule_cases()))
def test_simulation_detects_broken_rule(
    broken: str, instead: Any, changes: Mapping[str, Any], expected_violation: str
) -> None:
    with mock.patch(f"acme_manager.{broken}", instead):
        violations = find_violations(simulate(attrs.evolve(A_MONTH, **changes)))
    assert any(re.search(expected_violation, violation) for violation in violations), violations


def test_a_seed_gives_the_same_year_again() -> None:
    plan = attrs.evolve(A_MONTH, certificates=5, crowd=2, length=10 * DAY, share_of_short_lived=0.4)
    first, second = simulate(plan), simulate(plan)
    assert first.book.renewals
    second.cpu = first.cpu
    assert report(first) == report(second)
    assert [renewal.done for renewal in first.book.renewals] == [renewal.done for renewal in second.book.renewals]


def test_the_command_prints_the_figures(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--certificates", "10", "--days", "10", "--crowd", "5"]) == 0
    output = capsys.readouterr().out
    assert "429 from a CA" in output
    assert "every promise was kept" in output
