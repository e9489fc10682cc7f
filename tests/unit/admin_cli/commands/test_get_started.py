"""`acme-manager get-started`."""

from __future__ import annotations

import pytest

from tests.unit.admin_cli.cli import open_cli

pytestmark = pytest.mark.exhaustive


async def test_open_step_is_shown_with_its_command_until_dismissed(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with open_cli() as cli:
        assert "acme-manager host add" in await cli.text("get-started")
        assert "init --heartbeat" in await cli.text("get-started")
        assert "No step is left" in await cli.text("get-started --dismiss host --dismiss notifications")
        assert (await cli.json("get-started"))["complete"]
        assert "Next: Add a host" in await cli.text("get-started --restore host")
