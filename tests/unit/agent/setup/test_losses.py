"""Differences at a site that has just got TLS."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from acme_manager.agent.setup.transaction.losses import VisitComparer
from acme_manager.agent.setup.transaction.visits import Visit
from acme_manager.agent.setup.web_servers.routing import NameOutcome


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_redirect_back_to_plain_http_is_reported_without_a_rollback(scheme: str) -> None:
    outcome = NameOutcome(name="www.a.test", address=("*", 443), before=(), after=(), gains_site=True)
    after = Visit(status=301, location=f"{scheme}://a.test/")
    comparer = VisitComparer({outcome: Visit()}, {outcome: after}, Mock(), {})
    assert not comparer.find_loss(outcome)
    assert any(comparer.list_differences(outcome)) == (scheme == "http")
