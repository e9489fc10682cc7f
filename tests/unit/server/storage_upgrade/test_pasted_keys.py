"""Private keys that the first release stored with certificates are removed, and the certificates marked."""

from __future__ import annotations

import base64
import copy
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest
import structlog.testing
import trio.testing

from acme_manager.common.errors import InvalidRequest, StorageDenied, StorageUnavailable
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.server.services.collections.stored import StoredCollection
from acme_manager.server.services.runtime.jobs import Job
from acme_manager.server.storage_upgrade.pasted_keys import KEY_SEARCH, KeySearchProgress
from tests.fakes.single_node import SingleNode
from tests.unit.server.services.certificates.first_release import FIRST_RELEASE, CountingStorage, first_release
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import ALICE, Harness, certificate_params, open_harness

WEB, OLD, MADE = (CertificateId("alice", "test", f"{name}.example.com") for name in ("web", "old", "made"))


@asynccontextmanager
async def after(cluster: SingleNode | None = None) -> AsyncIterator[Harness]:
    """A new node that takes over from one of the first release."""
    cluster = cluster or SingleNode()
    for key, value in FIRST_RELEASE["map"].items():
        cluster.put(key, value.encode())
    async with open_harness(await first_release(), cluster=cluster) as harness:
        await trio.testing.wait_all_tasks_blocked()
        yield harness


def keys_in(harness: Harness) -> list[str]:
    """Return the storage versions and map entries that still contain a pasted key."""
    locations = [
        f"{key} {version.info.version}"
        for key, history in harness.storage._histories.items()
        for version in history
        if _has_key(version.value)
    ]
    entries = [(key, value) for key, value in harness.cluster.items("") if not key.startswith("collection/")]
    return locations + [key for key, value in entries if _has_key(json.loads(value or b"0"))]


def _has_key(value: Any) -> bool:
    if isinstance(value, dict):
        return any(_has_key(value) for name, value in value.items() if name != "private_key")
    if isinstance(value, list):
        return any(map(_has_key, value))
    text = str(value)
    with suppress(ValueError):
        text += base64.b64decode(text, validate=True).decode(errors="replace")
    return "PRIVATE KEY" in text


async def test_pasted_keys_are_removed_csrs_preserved_and_certificates_marked() -> None:
    async with after() as harness:
        csr = harness.certificates.get_metadata(WEB).csr
        before = base64.b64decode(
            FIRST_RELEASE["storage"]["certificates/alice/test/web.example.com"][0]["csr"]
        ).decode()
        assert base64.b64decode(csr).decode() == before[before.index("-----BEGIN CERTIFICATE REQUEST") :]
        assert keys_in(harness)
        with structlog.testing.capture_logs() as logs:
            done = await harness.upgrade.pasted_keys.run_once()
        assert done == {"removed": 3, "waiting": 0}
        assert keys_in(harness) == []
        warnings = [entry["key"] for entry in logs if entry["event"].startswith("a private key had been pasted")]
        assert sorted(warnings) == [MADE.key, OLD.key, WEB.key]
        marked = {
            id.domain: harness.state.is_key_disclosed(harness.certificates.get_metadata(id)) for id in (WEB, OLD, MADE)
        }
        # The old one has had another key since.
        assert marked == {"web.example.com": True, "old.example.com": False, "made.example.com": True}
        assert harness.certificates.get_metadata(WEB).labels == "team=shop"
        history = await harness.storage.list_versions("certificates/alice/test/web.example.com")
        assert [version.destroyed for version in history] == [True, True, False]
        with pytest.raises(InvalidRequest, match="compromised"):
            await harness.certificates.renew(WEB, "test")
        await harness.certificates.update(ALICE, certificate_params(domain=WEB.domain, csr=csr_for(WEB.domain)))
        await harness.upgrade.pasted_keys.run_once()
        assert not harness.state.is_key_disclosed(harness.certificates.get_metadata(WEB))
        assert await harness.storage.list("certificates/.acme-manager/disclosed/alice/test/web.example.com") == []


async def test_storage_is_searched_once() -> None:
    async with after() as harness:
        await harness.upgrade.pasted_keys.run_once()
    storage = cast("CountingStorage", harness.storage)
    async with open_harness(storage) as following:
        await following.upgrade.pasted_keys.run_once()
        assert {key for key, _ in following.state.disclosures.items()} == {WEB.key, MADE.key}
        storage.calls = 0
        assert await following.upgrade.pasted_keys.run_once() == {"removed": 0, "waiting": 0}
        assert storage.calls == 1


@pytest.mark.exhaustive
async def test_later_key_is_removed_without_a_new_scan_unless_interrupted() -> None:
    async with after() as harness:
        await harness.upgrade.pasted_keys.run_once()
    searched, ends = harness.storage, list[bool]()
    for last in (None, *range(0, 24, 2)):
        storage = cast("CountingStorage", copy.deepcopy(searched))
        async with open_harness(storage) as harness:
            await edit_as_before(harness, csr=FIRST_RELEASE["storage"][f"certificates/{WEB.key}"][0]["csr"])
            await harness.reconciler.resync()
            storage.calls, storage.last = 0, last
            with structlog.testing.capture_logs() as logs, suppress(StorageUnavailable):
                assert await harness.upgrade.pasted_keys.run_once() == {"removed": 1, "waiting": 0}
                assert keys_in(harness) == []
            assert not any(entry["event"].startswith("searching") for entry in logs)
            ends.append(storage.calls == last)
        storage.last = None
        async with open_harness(storage) as following:
            await following.upgrade.pasted_keys.run_once()
            assert keys_in(following) == [], last
    assert ends[:2] == [False, True]


@pytest.mark.parametrize("progress", [{"done": True}, {"upto": "certificates/alice"}])
async def test_search_progress_of_format_25_is_read(progress: dict[str, object]) -> None:
    storage = await first_release()
    await storage.put("certificates/.acme-manager/pasted-keys", progress, expected=0)
    assert await StoredCollection(KEY_SEARCH, storage, "certificates").read("") == KeySearchProgress(**progress)


async def test_foreign_secrets_are_not_modified() -> None:
    storage = await first_release()
    own = {"profile": FIRST_RELEASE["storage"]["certificates/alice/test/made.example.com"][0]["profile"]}
    await storage.put("certificates/alice/notes", own, expected=0)
    async with open_harness(storage) as harness:
        await harness.upgrade.pasted_keys.run_once()
        assert keys_in(harness) == ["certificates/alice/notes 1"]


async def test_a_program_that_drops_unknown_fields_brings_no_key_back() -> None:
    async with after() as harness:
        keys = harness.upgrade.pasted_keys
        assert (await keys.run_once())["removed"] == 3
        await edit_as_before(harness, labels="team=web")
        await harness.reconciler.resync()
        assert harness.state.is_key_disclosed(harness.certificates.get_metadata(WEB))
        # It accepts a key that comes again.
        await edit_as_before(harness, csr=FIRST_RELEASE["storage"]["certificates/alice/test/web.example.com"][0]["csr"])
        await harness.reconciler.resync()
        assert "PRIVATE" not in base64.b64decode(harness.certificates.get_metadata(WEB).csr).decode()
        assert (await keys.run_once())["removed"] == 1
        assert keys_in(harness) == []


async def edit_as_before(harness: Harness, **changes: str) -> None:
    """Write a record as a node of the first release does, which leaves out what it does not know."""
    key = "certificates/alice/test/web.example.com"
    record = await harness.storage.get(key)
    original_fields = FIRST_RELEASE["storage"][key][0]
    value = {name: field_value for name, field_value in (record.value or {}).items() if name in original_fields}
    await harness.storage.put(key, value | changes, expected=record.version)
    harness.cluster.put(f"certificate/{WEB.key}", json.dumps(value | changes).encode())


@pytest.mark.exhaustive
async def test_a_removal_that_is_interrupted_anywhere_is_finished_by_the_next_leader() -> None:
    async with after() as harness:
        storage = cast("CountingStorage", harness.storage)
        storage.calls = 0
        await harness.upgrade.pasted_keys.run_once()
    assert storage.calls > 30
    for last in range(0, storage.calls, 4):
        async with after() as harness:
            ending = cast("CountingStorage", harness.storage)
            ending.calls, ending.last = 0, last
            with pytest.raises(StorageUnavailable):
                await harness.upgrade.pasted_keys.run_once()
        ending.last = None
        async with open_harness(ending) as following:
            await following.upgrade.pasted_keys.run_once()
            assert keys_in(following) == [], last
            assert {key for key, _ in following.state.disclosures.items()} == {WEB.key, MADE.key}, last


@pytest.mark.exhaustive
async def test_busy_certificate_is_deferred_and_vault_denial_is_reported() -> None:
    async with after() as harness:
        keys, go = harness.upgrade.pasted_keys, trio.Event()

        async def work(_job: Job[None]) -> None:
            await go.wait()

        harness.jobs.start_or_join(WEB.key, "busy", work)
        assert await keys.run_once() == {"removed": 2, "waiting": 1}
        async with open_harness(copy.deepcopy(harness.storage)) as next_leader:
            await next_leader.upgrade.pasted_keys.run_once()
            assert keys_in(next_leader) == []
        go.set()
        await trio.testing.wait_all_tasks_blocked()
        assert await keys.run_once() == {"removed": 1, "waiting": 0}
    async with after() as harness:
        cast("CountingStorage", harness.storage).denies = True
        with structlog.testing.capture_logs() as logs:
            assert await harness.upgrade.pasted_keys.run_once() == {"removed": 0, "waiting": 0}
        assert "PRIVATE" not in base64.b64decode(harness.certificates.get_metadata(WEB).csr).decode()
        denied = {entry["key"] for entry in logs if "private key could not be removed" in entry["event"]}
        assert denied == {f"certificates/{certificate_id.key}" for certificate_id in (WEB, MADE)}
    cast("CountingStorage", harness.storage).denies = False
    async with open_harness(harness.storage) as following:
        await following.upgrade.pasted_keys.run_once()
        assert keys_in(following) == []


async def test_key_that_storage_refuses_to_destroy_opens_a_follow_up(monkeypatch) -> None:
    async with after() as harness:
        monkeypatch.setattr(harness.storage, "destroy_versions", AsyncMock(side_effect=StorageDenied("denied")))
        await harness.upgrade.pasted_keys.run_once()
        assert {follow_up.kind for follow_up in harness.base.follow_ups.list_open().values()} == {"undestroyed_keys"}
