"""Tests DNS credentials that are edited while an order retries a write."""

from __future__ import annotations

from unittest.mock import AsyncMock

import attrs
import pytest
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import DnsConfig, DnsCredentials
from acme_manager.common.errors import DnsFailed
from acme_manager.server.dns.challenge import TxtRecord
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.solver_factory import DnsSolverFactory

RECORD = TxtRecord("rfc2136", "_acme-challenge.example.com", "value", credentials="zone")


def build_writer(corrected_provider, owners=()):
    """Return a writer whose first write fails, while the credentials are corrected."""
    wrong = DnsCredentials(name="zone", provider="rfc2136", zones=("example.com",), env={"SERVER": "wrong"})
    credentials = {"zone": wrong}

    async def fail_and_edit(_name, _value):
        credentials["zone"] = attrs.evolve(wrong, env={"SERVER": "right"}, owners=owners)
        raise DnsFailed("connection refused", cause="unavailable")

    factory = DnsSolverFactory(DnsConfig(), {}, DnsMetrics(CollectorRegistry()), credentials=credentials)
    factory.create_provider_for_binding = AsyncMock(side_effect=[AsyncMock(put_txt=fail_and_edit), corrected_provider])
    return factory.create_solver("auto", "alice")._writer


async def test_corrected_credentials_write_and_remove_the_record(autojump_clock):
    provider = AsyncMock()
    writer = build_writer(provider)
    await writer.write_record(RECORD, {})
    writer._state.ref_counts.remove_reference(RECORD)
    await writer.remove_record(RECORD)
    assert [call[0] for call in provider.method_calls] == ["put_txt", "remove_txt"]


async def test_credentials_that_now_exclude_the_owner_are_not_used(autojump_clock):
    provider = AsyncMock()
    with pytest.raises(DnsFailed):
        await build_writer(provider, owners=("bob",)).write_record(RECORD, {})
    assert not provider.method_calls
