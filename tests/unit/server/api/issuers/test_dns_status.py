"""A failure of DNS credentials lasts until the credentials work again in the same zone."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from acme_manager.common.errors import DnsFailed
from acme_manager.server.actions.dns import DnsTestResult
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.issuers.issuer_settings import DNS, FIELDS, SECRET, send

ZONES = [f"zone{number}.test" for number in range(6)]
CREDENTIALS = DNS | {"zones": ZONES}


def record_order(api, zone, *, ok):
    record = SimpleNamespace(credentials="corp", domain=f"www.{zone}")
    error = None if ok else DnsFailed("denied", cause="credentials")
    api.services.issuer_settings.dns_status.record_order(api.services.settings.config.dns_credentials, record, error)


async def list_alerts(api):
    return await send(api, "GET /alerts?q=corp", 200)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("edit", "still_fails"),
    [
        ({"owners": ["alice"], "fields": FIELDS}, True),
        ({"zones": ZONES[:2]}, True),
        ({"zones": ZONES[1:]}, False),
        ({"fields": FIELDS | {"RFC2136_TSIG_SECRET": SECRET.swapcase()}}, False),
    ],
)
async def test_only_an_edit_that_can_fix_a_failure_ends_the_alert(edit, still_fails):
    async with open_api() as api:
        await send(api, "PUT /dns/credentials/corp", 201, CREDENTIALS)
        record_order(api, ZONES[0], ok=False)
        await send(api, "PUT /dns/credentials/corp", 200, CREDENTIALS | edit)
        assert bool(await list_alerts(api)) is still_fails


async def test_success_ends_only_the_failure_of_its_zone(monkeypatch):
    async def write_test_record(provider, domain, *_):
        error = "denied" if domain in ZONES[:2] else ""
        return DnsTestResult(ok=not error, provider=provider, domain=domain, steps=[], error=error)

    monkeypatch.setattr("acme_manager.server.actions.dns_credentials.write_test_record", write_test_record)
    async with open_api() as api:
        await send(api, "PUT /dns/credentials/corp", 201, CREDENTIALS)
        record_order(api, ZONES[5], ok=False)
        record_order(api, ZONES[0], ok=True)
        assert not (await send(api, "GET /dns/credentials/corp", 200))["status"]["ok"]
        await send(api, "POST /dns/credentials/corp/test", 200)
        for zone in ZONES[:2]:
            assert zone in str(await list_alerts(api))
            record_order(api, zone, ok=True)
        assert not await list_alerts(api)


async def test_silence_ends_when_another_zone_fails():
    async with open_api() as api, audited(api):
        await send(api, "PUT /dns/credentials/corp", 201, CREDENTIALS)
        record_order(api, ZONES[0], ok=False)
        (alert,) = await list_alerts(api)
        await send(api, f"POST /alerts/{alert['id']}/silence", 201, {"duration": "1h", "reason": "known"})
        silencer = api.services.monitoring.silencer
        for zone, is_silenced in ((ZONES[0], True), (ZONES[1], False)):
            record_order(api, zone, ok=False)
            await silencer.end_exceeded_silences(await api.services.monitoring.alerts.collector.list_all_problems())
            assert bool(await send(api, "GET /silences", 200)) is is_silenced
