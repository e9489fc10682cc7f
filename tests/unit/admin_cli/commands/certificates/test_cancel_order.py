"""`acme-manager certificate cancel-order`."""

from __future__ import annotations

import pytest

from tests.unit.admin_cli.cli import open_cli
from tests.unit.server.access.harness import DOMAIN, given_running_order

pytestmark = pytest.mark.exhaustive


async def test_running_order_is_cancelled_once(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with open_cli() as cli:
        await given_running_order(cli.scene)
        assert "Cancelled the order" in await cli.confirm(f"certificate cancel-order {DOMAIN}")
        for option in ("--yes", "--dry-run"):
            assert "no running order" in await cli.text(f"certificate cancel-order {DOMAIN} {option}", expect=1)
