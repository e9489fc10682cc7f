"""Tests replacing the Raft TLS certificate that OpenBao generates."""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest
from cryptography import x509

from acme_manager.server.embedded_storage.admin_client import BaoAdminClient, BaoHealth
from acme_manager.server.embedded_storage.certificates import has_clock_changed_since_election, replace_raft_certificate

KEY = bytes(range(32))
NOW = int(datetime(2026, 12, 22, 12, tzinfo=UTC).timestamp())
DAY = 86_400


class FakeAdminClient:
    """The admin client of an active OpenBao that has generated its own certificate."""

    def __init__(self, active: int = NOW) -> None:
        self.active = datetime.fromtimestamp(active, UTC)
        own = {"id": "raft-own", "applied_index": 0}
        self.keyring = {"keys": [own], "applied_index": 0, "term": 0, "active_key_id": "raft-own"}
        self.writes: list[Any] = []

    async def send_request(self, method: str, path: str, body: Mapping[str, Any] | None = None) -> Mapping[str, Any]:
        """Respond to `sys/leader`, and read or write the keyring."""
        if path == "sys/leader":
            return {"raft_applied_index": 40 + len(self.writes), "active_time": self.active.isoformat()}
        if method == "POST" and body is not None:
            self.writes.append(json.loads(body["value"]))
            self.keyring = self.writes[-1]
        return {"data": {"value": json.dumps(self.keyring)}}

    async def fetch_health(self) -> BaoHealth:
        """Return the health of an active node."""
        return BaoHealth(initialized=True, sealed=False, standby=False, version="2.7.2", server_time_utc=NOW)


async def test_new_certificate_is_replicated_before_activation() -> None:
    bao = FakeAdminClient()
    for _ in range(3):
        await replace_raft_certificate(cast("BaoAdminClient", bao), KEY)
    first, second = bao.writes
    assert [len(keyring["keys"]) for keyring in bao.writes] == [2, 2]
    assert (first["active_key_id"], first["term"]) == ("raft-own", 1)
    # The index at which the other nodes have the key.
    assert second["applied_index"] == second["keys"][1]["applied_index"] == 41


async def test_raft_certificate_is_deterministic_and_always_valid() -> None:
    certificates = set()
    for _ in range(2):
        bao = FakeAdminClient()
        await replace_raft_certificate(cast("BaoAdminClient", bao), KEY, alone=True)
        [key] = bao.keyring["keys"]
        assert bao.keyring["active_key_id"] == key["id"]
        certificates.add(key["cluster_cert"])
    certificate = x509.load_der_x509_certificate(base64.b64decode(certificates.pop()))
    assert not certificates
    assert (certificate.not_valid_before_utc.year, certificate.not_valid_after_utc.year) == (1970, 9999)


@pytest.mark.parametrize(
    ("since", "expected"), [(0, False), (-400 * DAY, False), (7200, True), (30, True), (-40 * 365 * DAY, True)]
)
async def test_an_active_node_whose_clock_was_corrected_is_noticed(since: int, expected: bool) -> None:
    assert await has_clock_changed_since_election(cast("BaoAdminClient", FakeAdminClient(NOW + since))) is expected


async def test_node_that_has_just_lost_the_leadership_reports_no_clock_change() -> None:
    standby = FakeAdminClient()
    standby.send_request = AsyncMock(return_value={"ha_enabled": True, "raft_applied_index": 40})
    assert not await has_clock_changed_since_election(cast("BaoAdminClient", standby))
