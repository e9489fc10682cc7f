from __future__ import annotations

import random

import pytest

from acme_manager.common.util import concurrency
from acme_manager.common.util.concurrency import PeriodicYielder
from acme_manager.server.services.state.tables import ObservableTable

_KEYS = [f"{owner}/{number}" for owner in ("a", "a-b", "a.b", "a0", "b") for number in range(9)]


def change(table: ObservableTable[str], chance: random.Random) -> None:
    key = chance.choice(_KEYS)
    table.remove(key) if chance.random() < 0.4 else table.put(key, f"{key} {chance.random()}")


def assert_in_order(table: ObservableTable[str]) -> None:
    there = sorted(table.keys())
    assert list(table.items()) == [(key, table.get(key)) for key in there]
    for owner in ("a", "a-b", "b", "c"):
        assert table.records_of_owner(owner) == [table.get(key) for key in there if key.startswith(f"{owner}/")]


def test_table_keeps_each_owners_records_sorted_by_key() -> None:
    table, chance = ObservableTable[str](), random.Random(5)
    for _ in range(300):
        change(table, chance)
        assert_in_order(table)


async def test_records_may_change_while_they_are_sorted(monkeypatch: pytest.MonkeyPatch) -> None:
    table, chance, steps = ObservableTable[str](), random.Random(5), iter(range(100))

    async def others_run(_: PeriodicYielder) -> None:
        if next(steps, None) is not None:
            change(table, chance)

    for _ in range(60):
        change(table, chance)
    monkeypatch.setattr(PeriodicYielder, "yield_if_due", others_run)
    monkeypatch.setattr(concurrency, "_TIME_SLICE_SECONDS", 0.0)
    await table.sort_cooperatively()
    assert_in_order(table)
