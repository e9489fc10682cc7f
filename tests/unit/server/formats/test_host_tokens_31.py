"""The upgrade to format 32 removes only the end dates that an administrator's install command has set."""

from __future__ import annotations

import json
from datetime import timedelta
from pathlib import Path

import pytest

from acme_manager.domain.access.team import Team
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import MovableClock
from tests.unit.server.services.stored_data import build_storage_with

RECORDED = json.loads((Path(__file__).parents[3] / "data" / "host-tokens-31.json").read_text())


async def migrate(api):
    """Run the upgrade, and return the hosts whose records have changed."""
    await api.harness.upgrade.storage.run_due_steps()
    return {
        record["provenance"]["host"]
        for path, record in RECORDED["storage"].items()
        if path.startswith("tokens/") and (await api.harness.storage.get(path)).value != record
    }


async def list_accepted(api):
    accepted = set()
    for name, bearer in RECORDED["bearers"].items():
        response = await api.client.get("/api/v1/token/self", headers={"Authorization": f"Bearer {bearer}"})
        if response.status_code == 200:
            accepted.add(name)
    return accepted


@pytest.mark.exhaustive
async def test_only_hosts_with_the_default_end_date_outlast_it():
    clock = MovableClock()
    storage = await build_storage_with(RECORDED["storage"])
    async with open_api(storage=storage, clock=clock) as api:
        assert await migrate(api) == {"default", "renewed"}
        assert await list_accepted(api) == RECORDED["bearers"].keys() - {"expired", "superseded"}

    clock.at += timedelta(days=1000)
    async with open_api(storage=storage, clock=clock) as api:
        assert await list_accepted(api) == {"default", "renewed"}
        for name in ("default", "renewed"):
            _, successor = await api.services.access.tokens.renew_token(RECORDED["bearers"][name])
            assert successor != RECORDED["bearers"][name]


@pytest.mark.parametrize(
    ("team", "changed"), [(Team(max_token_days=1000), set()), (Team(allow_lasting_tokens=True), {"default", "renewed"})]
)
async def test_team_settings_extend_no_further_tokens(team, changed):
    async with open_api(storage=await build_storage_with(RECORDED["storage"])) as api:
        await api.services.access.teams.save_team("alice", team)
        assert await migrate(api) == changed


@pytest.mark.exhaustive
async def test_extension_readmits_expired_hosts_but_no_superseded_secret():
    clock = MovableClock()
    clock.at += timedelta(days=200)
    async with open_api(storage=await build_storage_with(RECORDED["storage"]), clock=clock) as api:
        assert await migrate(api) == set()
        assert await list_accepted(api) == set()
        for token in api.services.access.tokens.list_tokens():
            await api.client.post(f"/api/v1/token/{token.id}/extend", json={"duration": "1y"}, headers=ADMIN)
        assert await list_accepted(api) == RECORDED["bearers"].keys() - {"superseded"}
