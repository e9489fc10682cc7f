"""Storage of release 0.6.0 opens whole."""

from __future__ import annotations

import json
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import FixedClock

pytestmark = pytest.mark.exhaustive

FORMAT_37 = json.loads((Path(__file__).parents[3] / "data" / "format-37.json").read_text())


@asynccontextmanager
async def open_old_data():
    storage = MemoryStorage(FixedClock())
    for path, versions in FORMAT_37["storage"].items():
        for version in versions:
            storage.seed(path, version["value"])
            if version["deleted"]:
                await storage.delete(path)
    cluster = SingleNode()
    cluster.storage.awaits_conversion = True
    async with open_api(storage=storage, cluster=cluster) as api:
        yield api


async def test_tokens_download_their_keys():
    async with open_old_data() as api:

        async def download(path, bearer):
            return await api.client.get(f"/api/v1/certificate/{path}", headers={"Authorization": f"Bearer {bearer}"})

        response = await download("ca/pay.example.com", FORMAT_37["bearer"])
        assert (await response.get_json())["private_key"] == FORMAT_37["private_key"]
        response = await download("test/blog.example.com", FORMAT_37["host_bearer"])
        assert "PRIVATE KEY" in (await response.get_json())["private_key"]
