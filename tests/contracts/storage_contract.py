"""Contract tests for every adapter of the Storage port."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from typing import Any

import pytest
import trio

from acme_manager.common.errors import InvalidRequest, StaleVersion
from acme_manager.common.ports.storage import Storage, VersionedValue

ODD_NAMES = [
    "*.example.com",
    "_acme.example.com",
    "2001:db8::1",
    "bücher.example",
    "a name with blanks",
    "100%25?&#+;=",
    "back\\slash",
    "'quotes\"",
    "a..b",
    "~",
    "証明書",
]


async def put_all(storage: Storage, keys: list[str]) -> None:
    for key in keys:
        await storage.put(key, {"key": key}, expected=0)


async def test_a_key_that_was_never_written_has_version_0_and_no_value(storage: Storage, folder: str) -> None:
    assert await storage.get(f"{folder}/never") == VersionedValue(None, 0)
    assert await storage.get(f"{folder}/never", 3) == VersionedValue(None, 0)
    assert list(await storage.list_versions(f"{folder}/never")) == []


async def test_values_round_trip_with_their_types(storage: Storage, folder: str) -> None:
    value = {"text": "ü\n", "number": 3, "large": 1_770_635_341_123, "flag": True, "list": ["a", 1], "map": {"x": {}}}
    assert await storage.put(f"{folder}/types", value, expected=0) == 1
    assert await storage.get(f"{folder}/types") == VersionedValue(value, 1)


async def test_write_with_stale_version_is_rejected(storage: Storage, folder: str) -> None:
    key = f"{folder}/contested"
    await storage.put(key, {"n": 1}, expected=0)
    await storage.put(key, {"n": 2}, expected=1)
    for stale in (0, 1, 3):
        with pytest.raises(StaleVersion, match=f"'{key}' .* version {stale} "):
            await storage.put(key, {"n": 99}, expected=stale)
    assert await storage.get(key) == VersionedValue({"n": 2}, 2)


async def test_stale_write_of_an_identical_value_is_rejected(storage: Storage, folder: str) -> None:
    await storage.put(f"{folder}/same", {"n": 1}, expected=0)
    with pytest.raises(StaleVersion):
        await storage.put(f"{folder}/same", {"n": 1}, expected=0)


async def test_exactly_one_concurrent_check_and_set_succeeds(storage: Storage, folder: str) -> None:
    won: list[int] = []
    lost: list[int] = []

    async def write(n: int) -> None:
        try:
            await storage.put(f"{folder}/race", {"n": n}, expected=0)
            won.append(n)
        except StaleVersion:
            lost.append(n)

    async with trio.open_nursery() as nursery:
        for n in range(20):
            nursery.start_soon(write, n)
    assert (len(won), len(lost)) == (1, 19)
    assert await storage.get(f"{folder}/race") == VersionedValue({"n": won[0]}, 1)


async def test_older_versions_stay_readable(storage: Storage, folder: str) -> None:
    for n in range(3):
        await storage.put(f"{folder}/history", {"n": n}, expected=n)
    assert await storage.get(f"{folder}/history", 1) == VersionedValue({"n": 0}, 1)
    assert await storage.get(f"{folder}/history", 3) == VersionedValue({"n": 2}, 3)
    assert await storage.get(f"{folder}/history", 4) == VersionedValue(None, 0)
    versions = await storage.list_versions(f"{folder}/history")
    assert [(info.version, info.deleted, info.destroyed) for info in versions] == [
        (1, False, False),
        (2, False, False),
        (3, False, False),
    ]
    assert all(info.created.utcoffset() == timedelta(0) for info in versions)
    assert (await storage.get(f"{folder}/history", 0)).version == len(versions)  # 0 means the newest version


async def test_the_newest_ten_versions_are_kept(storage: Storage, folder: str) -> None:
    for n in range(12):
        await storage.put(f"{folder}/long", {"n": n}, expected=n)
    assert [info.version for info in await storage.list_versions(f"{folder}/long")] == list(range(3, 13))
    assert await storage.get(f"{folder}/long", 2) == VersionedValue(None, 0)
    assert await storage.get(f"{folder}/long", 3) == VersionedValue({"n": 2}, 3)


async def test_delete_hides_the_newest_version_and_version_numbers_continue(storage: Storage, folder: str) -> None:
    key = f"{folder}/deleted"
    await storage.put(key, {"n": 1}, expected=0)
    await storage.put(key, {"n": 2}, expected=1)
    await storage.delete(key)
    assert await storage.get(key) == VersionedValue(None, 2)
    assert await storage.get(key, 1) == VersionedValue({"n": 1}, 1)
    assert [info.deleted for info in await storage.list_versions(key)] == [False, True]
    with pytest.raises(StaleVersion):
        await storage.put(key, {"n": 3}, expected=0)
    assert await storage.put(key, {"n": 3}, expected=2) == 3
    assert await storage.get(key) == VersionedValue({"n": 3}, 3)


async def test_undelete_restores_a_version_unless_it_is_destroyed(storage: Storage, folder: str) -> None:
    key = f"{folder}/undeleted"
    await storage.put(key, {"n": 1}, expected=0)
    await storage.put(key, {"n": 2}, expected=1)
    await storage.delete(key)
    await storage.undelete(key, 2)
    await storage.undelete(key, 7)
    assert await storage.get(key) == VersionedValue({"n": 2}, 2)
    assert [info.deleted for info in await storage.list_versions(key)] == [False, False]
    await storage.delete(key)
    await storage.destroy_versions(key, [2])
    await storage.undelete(key, 2)
    await storage.undelete(f"{folder}/nothing", 1)
    assert await storage.get(key) == VersionedValue(None, 2)


async def test_destroyed_versions_are_gone_and_the_others_stay(storage: Storage, folder: str) -> None:
    key = f"{folder}/destroyed"
    for n in range(3):
        await storage.put(key, {"n": n}, expected=n)
    await storage.destroy_versions(key, [1, 3])
    await storage.destroy_versions(key, [99])
    await storage.destroy_versions(key, [])
    assert await storage.get(key, 1) == VersionedValue(None, 1)
    assert await storage.get(key) == VersionedValue(None, 3)
    assert await storage.get(key, 2) == VersionedValue({"n": 1}, 2)
    assert [info.destroyed for info in await storage.list_versions(key)] == [True, False, True]
    await storage.delete(key)
    assert [info.deleted for info in await storage.list_versions(key)] == [False, False, False]
    assert await storage.put(key, {"n": 3}, expected=3) == 4


async def test_purge_removes_the_key_and_its_history(storage: Storage, folder: str) -> None:
    key = f"{folder}/purged"
    await storage.put(key, {"n": 1}, expected=0)
    await storage.put(key, {"n": 2}, expected=1)
    await storage.purge(key)
    assert await storage.get(key) == VersionedValue(None, 0)
    assert list(await storage.list_versions(key)) == []
    assert list(await storage.list(folder)) == []
    assert await storage.put(key, {"n": 1}, expected=0) == 1


async def test_removing_a_missing_key_succeeds(storage: Storage, folder: str) -> None:
    await storage.delete(f"{folder}/nothing")
    await storage.destroy_versions(f"{folder}/nothing", [1, 2])
    await storage.purge(f"{folder}/nothing")
    await storage.put(f"{folder}/twice", {}, expected=0)
    await storage.delete(f"{folder}/twice")
    await storage.delete(f"{folder}/twice")
    assert await storage.get(f"{folder}/twice") == VersionedValue(None, 1)


async def test_listing_finds_keys_at_any_depth_sorted_and_whole(storage: Storage, folder: str) -> None:
    keys = [f"{folder}/{path}" for path in ("b", "a/b/c", "a/b/d/e/f/g", "a/b", "z/1", "z/2")]
    await put_all(storage, keys)
    assert list(await storage.list(folder)) == sorted(keys)
    assert list(await storage.list(f"{folder}/a/b")) == [f"{folder}/a/b/c", f"{folder}/a/b/d/e/f/g"]
    assert list(await storage.list(f"/{folder}/z/")) == [f"{folder}/z/1", f"{folder}/z/2"]
    assert list(await storage.list(f"{folder}/nowhere")) == []


async def test_listing_leaves_out_a_folder_that_is_to_be_skipped(storage: Storage, folder: str) -> None:
    keys = [f"{folder}/{path}" for path in ("a/.x/1", "a/b", ".x/1/2", ".x/3", ".xy/4")]
    await put_all(storage, keys)
    assert list(await storage.list(folder, skip=f"{folder}/.x")) == [
        f"{folder}/.xy/4",
        f"{folder}/a/.x/1",
        f"{folder}/a/b",
    ]


async def test_listing_has_deleted_and_destroyed_keys_but_no_prefix_of_a_name(storage: Storage, folder: str) -> None:
    await put_all(storage, [f"{folder}/x/deleted", f"{folder}/x/destroyed", f"{folder}/xy/other"])
    await storage.delete(f"{folder}/x/deleted")
    await storage.destroy_versions(f"{folder}/x/destroyed", [1])
    assert list(await storage.list(f"{folder}/x")) == [f"{folder}/x/deleted", f"{folder}/x/destroyed"]


async def test_odd_names_are_kept_as_they_are(storage: Storage, folder: str) -> None:
    keys = [f"{folder}/{odd}/{name}" for odd in ("*", "ünï") for name in ODD_NAMES]
    await put_all(storage, keys)
    for key in keys:
        assert (await storage.get(key)).value == {"key": key}
    assert list(await storage.list(folder)) == sorted(keys)


@pytest.mark.parametrize(
    "path", ["", "/", "a//b", "../up", "a/../b", "./a", "a/", "/a", "nul\0", "line\nbreak", "\u202e"]
)
async def test_ambiguous_paths_are_rejected(storage: Storage, folder: str, path: str) -> None:
    key = path if not path or path.startswith("/") else f"{folder}/{path}"
    attempts: list[Any] = [
        lambda: storage.get(key),
        lambda: storage.put(key, {}, expected=0),
        lambda: storage.delete(key),
        lambda: storage.undelete(key, 1),
        lambda: storage.list_versions(key),
        lambda: storage.destroy_versions(key, [1]),
        lambda: storage.purge(key),
    ]
    for attempt in attempts:
        with pytest.raises(InvalidRequest):
            await attempt()


async def test_200_concurrent_writers_all_succeed(storage: Storage, folder: str) -> None:
    keys = [f"{folder}/{n % 7}/{n:03}" for n in range(200)]

    async def write(key: str) -> None:
        assert await storage.put(key, {"key": key, "padding": "x" * 3500}, expected=0) == 1

    async with trio.open_nursery() as nursery:
        for key in keys:
            nursery.start_soon(write, key)
    assert list(await storage.list(folder)) == sorted(keys)


async def test_a_value_of_half_a_megabyte_is_kept(storage: Storage, folder: str) -> None:
    value = {"blob": "0123456789abcdef" * 32_768}
    await storage.put(f"{folder}/big", value, expected=0)
    assert (await storage.get(f"{folder}/big")).value == value


async def test_mutating_a_written_or_read_value_does_not_affect_storage(storage: Storage, folder: str) -> None:
    value: dict[str, Any] = {"list": [1]}
    await storage.put(f"{folder}/copy", value, expected=0)
    value["list"].append(2)
    stored: Mapping[str, Any] = (await storage.get(f"{folder}/copy")).value or {}
    stored["list"].append(3)
    assert (await storage.get(f"{folder}/copy")).value == {"list": [1]}
