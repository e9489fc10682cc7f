from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest
from structlog.testing import capture_logs

from acme_manager.errors import StaleVersion, StorageDenied
from acme_manager.storage import keys
from acme_manager.storage.records import RecordStore
from tests.fakes.storage import MemoryStorage
from tests.unit.services.world import FixedClock

FOLDER = "certificates/.acme-manager/operations"


def numbers(storage: MemoryStorage) -> RecordStore[int]:
    """Records of numbers, in the place of operations."""

    def read(value: Mapping[str, Any]) -> int:
        return int(value["n"]) if "n" in value else int("no number")

    return RecordStore(storage, "/certificates/", keys.BULK_OPERATION, read, lambda number: {"n": number})


async def test_unreadable_record_is_skipped_and_logged() -> None:
    storage = MemoryStorage(FixedClock())
    records = numbers(storage)
    await records.put(7, "a")
    await storage.put(f"{FOLDER}/b", {"text": "edited by hand"}, expected=0)
    with capture_logs() as lines:
        assert await records.read_all() == {f"{FOLDER}/a": 7}
        assert await records.get("b") == (None, 1)
    assert [line["key"] for line in lines] == [f"{FOLDER}/b"] * 2


async def test_put_checks_expected_version_only_if_given() -> None:
    records = numbers(MemoryStorage(FixedClock()))
    assert [await records.put(number, "a") for number in (1, 2)] == [0, 1]
    with pytest.raises(StaleVersion):
        await records.put(3, "a", expected=1)
    assert await records.get("a") == (2, 2)


async def test_a_record_that_may_not_be_removed_is_emptied() -> None:
    class Strict(MemoryStorage):
        async def purge(self, key: str) -> None:
            raise StorageDenied(f"Vault denies delete on secret/metadata/{key}")

    records = numbers(storage := Strict(FixedClock()))
    await records.put(1, "a")
    await records.delete_record("a")
    assert (await records.read_all(), (await storage.get(f"{FOLDER}/a")).value) == ({}, {})
