"""A kept-alive connection can be closed at any time, while the server stays available."""

from __future__ import annotations

from http.client import RemoteDisconnected

import pytest

from acme_manager.admin_cli.api.connection import Connection
from tests.unit.admin_cli.declarative.site import open_site

pytestmark = pytest.mark.exhaustive

RESOURCES = """
version: 1
teams: [{owner: first}, {owner: second}]
endpoints: [{owner: second, address: "127.0.0.1:1", agent: gateway}]
"""


@pytest.mark.parametrize(
    ("lost_request", "statuses"),
    [
        ("GET /api/v1/endpoints", ["applied", "applied", "applied"]),
        ("POST /api/v1/endpoints", ["applied", "applied", "applied"]),
        ("PUT /api/v1/team/first", ["failed", "applied", "applied"]),
    ],
)
async def test_apply_continues_and_repeats_only_safe_requests(monkeypatch, lost_request, statuses):
    send = Connection.send
    pending_losses = [lost_request]

    def lose_connection_once(connection, method, target, *arguments):
        if f"{method} {target.partition('?')[0]}" in pending_losses:
            pending_losses.clear()
            connection.url = connection.url.replace("http:", "https:")  # only HTTPS has client certificates
            raise RemoteDisconnected("Remote end closed connection without response")
        return send(connection, method, target, *arguments)

    monkeypatch.setattr(Connection, "send", lose_connection_once)
    async with open_site() as site:
        result = await site.run("apply", RESOURCES, "--yes", "--json")
    assert not pending_losses, result
    assert [change["status"] for change in result.json()["changes"]] == statuses
    assert "client certificate" not in result.stdout + result.stderr
