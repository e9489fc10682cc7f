"""The list of deleted certificates is complete, says what `restore` will do, and reads only what it shows."""

from __future__ import annotations

from datetime import timedelta

import pytest

from acme_manager.common.config.model import Flags
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.certificates.helpers import csr_for, read_page
from tests.unit.server.services.harness import ALICE, NOW, MovableClock, certificate_params, open_harness

pytestmark = pytest.mark.exhaustive


async def test_page_reads_only_its_own_entries(monkeypatch):
    async with open_harness() as harness:
        for number in range(12):
            stored = await harness.certificates.request(ALICE, certificate_params(name=f"c{number:02}"))
            if number < 6:
                await harness.removal.delete(stored.certificate.id, revoke=False)
        read_paths = []
        read_history = harness.storage._history

        async def record_read(path):
            read_paths.append(path)
            return await read_history(path)

        monkeypatch.setattr(harness.storage, "_history", record_read)
        assert (await read_page(harness, offset=2, limit=2)).total == 6
        assert len([path for path in read_paths if "/alice/" in path]) == 2


@pytest.mark.parametrize("cleanup", [False, True])
async def test_expired_certificate_is_restorable_until_the_listed_time(cleanup):
    clock = MovableClock()
    async with open_harness(MemoryStorage(clock), clock=clock, flags=Flags(cleanup=cleanup)) as harness:
        stored = await harness.certificates.request(ALICE, certificate_params())
        await harness.removal.delete(stored.certificate.id, revoke=False)
        clock.at = NOW + timedelta(days=397)
        await harness.services.cleanup.run_once()
        [entry] = (await read_page(harness)).rows
        assert (entry.names, entry.revoked, entry.obstacle) == (["example.com"], False, "")
        assert entry.restorable_until == (NOW + timedelta(days=398) if cleanup else None)
        assert (
            await harness.services.certificates.restoration.restore(entry.id, ALICE)
        ).private_key == stored.private_key


@pytest.mark.parametrize("has_csr", [False, True])
async def test_key_holder_says_whether_a_restore_returns_the_key(has_csr):
    async with open_harness() as harness:
        params = certificate_params(csr=csr_for("example.com") if has_csr else "")
        stored = await harness.certificates.request(ALICE, params)
        await harness.removal.delete(stored.certificate.id, revoke=False)
        [entry] = (await read_page(harness)).rows
        restored = await harness.services.certificates.restoration.restore(entry.id, ALICE)
        assert (entry.key_holder, bool(restored.private_key)) == (("requester", False) if has_csr else ("server", True))
