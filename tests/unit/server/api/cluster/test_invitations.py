"""Tests that an invitation is single-use, expires after an hour, and can't be guessed."""

from __future__ import annotations

from datetime import timedelta

import pytest

from acme_manager.common.storage.keys import INVITATION
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import MovableClock

ID, OTHER = "1" * 32, "2" * 32


async def test_audit_log_names_the_invited_node_only_for_a_known_code() -> None:
    async with open_api() as api, audited(api):
        await api.services.access.invitations.create_invitation(ID, "sealed", node="192.0.2.7")
        for id in (ID, OTHER):
            await api.client.post(f"/api/v1/invitation/{id}")
        actors = {entry["status"]: (entry.get("actor"), entry.get("purpose")) for entry in await entries(api)}
        assert actors == {200: ("invitation code", "node 192.0.2.7"), 404: (None, None)}


async def test_an_invitation_works_once_and_for_an_hour() -> None:
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        invitations = api.services.access.invitations
        for id in (ID, OTHER):
            await invitations.create_invitation(id, "sealed")
        response = await api.client.post(f"/api/v1/invitation/{ID}")
        assert (response.status_code, await response.get_data(as_text=True)) == (200, "sealed")
        again = await api.client.post(f"/api/v1/invitation/{ID}")
        assert again.status_code == 409
        assert "was already used at" in (await again.get_json())["detail"]
        key = INVITATION.build_path(invitations.prefix, ID)
        assert (await invitations.storage.get(key, 1)).value is None

        clock.at += timedelta(hours=1)
        late = await api.client.post(f"/api/v1/invitation/{OTHER}")
        assert late.status_code == 404
        assert "older than an hour" in (await late.get_json())["detail"]
        await invitations.create_invitation("3" * 32, "sealed")
        assert await invitations.storage.list_versions(key) == []


async def test_code_guessing_is_rate_limited() -> None:
    async with open_api() as api:
        await api.services.access.invitations.create_invitation(ID, "sealed")
        tried = [
            (await api.client.post(f"/api/v1/invitation/{id}")).status_code
            for id in ["x", *map("{:032x}".format, range(9))]
        ]
        assert tried == [404] * 10
        response = await api.client.post(f"/api/v1/invitation/{ID}")
        assert response.status_code == 429
        assert "Retry-After" in response.headers


@pytest.mark.exhaustive
async def test_retries_of_stale_code_do_not_block_new_code() -> None:
    async with open_api() as api:
        await api.services.access.invitations.create_invitation(ID, "sealed")
        tried = [(await api.client.post(f"/api/v1/invitation/{OTHER}")).status_code for _ in range(200)]
        assert tried == [404] * 200
        assert (await api.client.post(f"/api/v1/invitation/{ID}")).status_code == 200


async def test_new_invitations_do_not_read_earlier_invitations_again(monkeypatch) -> None:
    async with open_api() as api:
        invitations = api.services.access.invitations
        read_secret = type(invitations.storage).get
        read_paths = []

        async def record_read(storage, path, *args, **kwargs):
            read_paths.append(path)
            return await read_secret(storage, path, *args, **kwargs)

        monkeypatch.setattr(type(invitations.storage), "get", record_read)
        for number in range(20):
            await invitations.create_invitation(f"{number:032x}", "sealed")
        assert read_paths.count(INVITATION.build_path(invitations.prefix, "0" * 32)) == 1
        assert len(await invitations.list_unused_invitations()) == 20
