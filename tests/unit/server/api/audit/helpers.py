"""Runs a node's audit log, and reads its entries."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import trio.testing

from acme_manager.common.util.concurrency import run_in_background
from tests.unit.server.api.harness import ADMIN, Api, open_api

BODY = {"domain": "a.example", "issuer": "test"}


@asynccontextmanager
async def audited(api: Api) -> AsyncIterator[None]:
    """Run the leader's audit log task in the background."""
    async with run_in_background(lambda: api.harness.audit(1)):
        await trio.testing.wait_all_tasks_blocked()
        yield


def actions(api: Api) -> dict[str, str]:
    """Return the audit action of each route, by endpoint."""
    named = {name: getattr(view, "acme_manager_action", "") for name, view in api.app.view_functions.items()}
    return {name: action for name, action in named.items() if action}


@asynccontextmanager
async def open_audited() -> AsyncIterator[Api]:
    async with open_api() as api, audited(api):
        yield api


async def entries(api: Api, query: str = "", headers: dict[str, str] = ADMIN) -> list[dict[str, Any]]:
    response = await api.client.get(f"/api/v1/audit{query}", headers=headers)
    assert response.status_code == 200, await response.get_data()
    record = await response.get_json()
    return list(record["entries"])
