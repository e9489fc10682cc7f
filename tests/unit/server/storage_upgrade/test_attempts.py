"""Deletions that release 0.6.0 has left unfinished in the shared map don't count as failed requests."""

from __future__ import annotations

import json

import pytest

from acme_manager.domain.health.condition import REVOKE_AND_DELETE_REASON
from acme_manager.server.services.activity.attempts import PREFIX, make_unsuccessful_attempts_table
from tests.unit.server.services.harness import NOW, open_harness

KEY = "alice/test/example.com"


@pytest.mark.parametrize("outcome", ["running", "failed", "interrupted"])
@pytest.mark.parametrize(("reason", "is_unsuccessful"), [(REVOKE_AND_DELETE_REASON, False), ("renewal", True)])
async def test_only_an_order_counts_as_an_unsuccessful_attempt(outcome, reason, is_unsuccessful):
    attempt = {"reason": reason, "outcome": outcome, "began": NOW.isoformat(), "ended": NOW.isoformat()}
    async with open_harness() as harness:
        harness.cluster.put(PREFIX + KEY, json.dumps([attempt]).encode())
        table = make_unsuccessful_attempts_table(harness.cluster)
        with table.subscribed():
            assert (table.get(KEY) is not None) == is_unsuccessful
