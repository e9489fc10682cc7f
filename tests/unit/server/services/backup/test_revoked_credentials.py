"""A restore repeats the revocations and rotations since the backup, and ends no credential that is still valid."""

from __future__ import annotations

from datetime import timedelta

import pytest

from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.keys import KeyType, generate_private_key
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.server.issuance.jws import AccountKey
from tests.fakes.storage import MemoryStorage
from tests.unit.server.acme_server.harness import key_change, open_acme_test_server
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.backup.helpers import create_backup_bytes, replace_data, restore_as_snapshot
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params

pytestmark = pytest.mark.exhaustive

AGENT_TOKEN = TokenParams(username="alice", machine="agent", scope=(Scope.READ,), domains=("example.com",))


async def back_up(harness) -> bytes:
    """Return a backup with a certificate, because an empty backup replaces nothing."""
    if not harness.state.certificates:
        await harness.certificates.request(ALICE, certificate_params())
    return await create_backup_bytes(harness.storage)


async def list_accepted(storage, clock, *bearers) -> list[bool]:
    async with open_api(storage=storage, clock=clock) as api:
        responses = [
            await api.client.get("/api/v1/token/self", headers={"Authorization": f"Bearer {bearer}"})
            for bearer in bearers
        ]
    return [response.status_code == 200 for response in responses]


@pytest.mark.parametrize("restore", [replace_data, restore_as_snapshot])
async def test_last_change_counts_even_if_the_clock_has_gone_back(restore):
    clock = MovableClock()
    storage = MemoryStorage(clock)
    async with open_api(storage=storage, clock=clock) as api:
        tokens = api.harness.tokens
        rotated, first = await tokens.create_token(AGENT_TOKEN)
        revoked, revoked_first = await tokens.create_token(AGENT_TOKEN)
        backup = await back_up(api.harness)
        clock.at += timedelta(hours=2)
        _, second = await tokens.rotate_secret(rotated.id)
        _, revoked_second = await tokens.rotate_secret(revoked.id)
        clock.at -= timedelta(hours=1)
        _, third = await tokens.rotate_secret(rotated.id)
        await tokens.revoke_token(revoked.id)
    await restore(backup, storage)
    assert await list_accepted(storage, clock, third, first, second) == [True, False, False]
    assert await list_accepted(storage, clock, revoked_first, revoked_second) == [False, False]


async def test_secret_that_an_agent_has_rotated_stays_ended_and_later_changes_stay():
    clock = MovableClock()
    storage = MemoryStorage(clock)
    async with open_api(storage=storage, clock=clock) as api:
        tokens = api.harness.tokens
        token, first = await tokens.create_token(AGENT_TOKEN)
        early_backup = await back_up(api.harness)
        clock.at += timedelta(days=46)
        await api.services.hosts.changes.load_reports()
        _, second = await tokens.renew_token(first)
        await tokens.renew_token(second)
        await tokens.set_uses_server_keys(token.id, uses_server_keys=True)
        late_backup = await back_up(api.harness)
    clock.at += timedelta(days=46)
    await replace_data(early_backup, storage)
    assert await list_accepted(storage, clock, first, second) == [False, True]
    await replace_data(late_backup, storage)
    async with open_api(storage=storage, clock=clock) as api:
        assert api.harness.tokens.get_token(token.id).uses_server_keys


async def test_account_survives_the_restore_of_a_backup_with_its_new_key():
    storage = MemoryStorage(MovableClock())
    async with open_acme_test_server(storage=storage) as server:
        client = await server.registered()
        new_key = AccountKey.from_private_key(generate_private_key(KeyType.EC256))
        await client.post("key-change", key_change(client, new_key))
        client.key = new_key
        backup = await back_up(server.harness)
    await replace_data(backup, storage)
    async with open_acme_test_server(storage=storage) as server:
        client.http = server.http
        assert (await client.order("www.example.com"))[0].status_code == 201
