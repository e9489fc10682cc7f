"""Fixtures and requests for tests of the outage forecast."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import datetime, timedelta
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import NOW, MovableClock

DAY = timedelta(days=1)
SHOP, MAIL = "shop.example", "mail.example"


def issued(domain: str, age: float = 30, **facts: Any) -> Certificate:
    """Return a 90-day certificate that is due for renewal 30 days before expiry."""
    start = NOW - age * DAY
    times = {"expires": format_go_time(start + 90 * DAY), "renewal_date": format_go_time(start + 60 * DAY)}
    defaults = {"owner": "alice", "issuer": "test", "days": 90, "fingerprint": domain, "serial": "b1"}
    return Certificate(domain=domain, issued_at=to_unix_milliseconds(start), **{**times, **defaults, **facts})


@pytest.fixture
def clock() -> MovableClock:
    return MovableClock()


@pytest.fixture
async def api(clock: MovableClock) -> AsyncIterator[Api]:
    async with open_api(clock=clock) as opened:
        opened.harness.issuer_health.record_check("test", None)
        store_certificates(opened, issued(SHOP), issued(MAIL, age=10))
        yield opened


def store_certificates(api: Api, *certificates: Certificate) -> None:
    for certificate in certificates:
        api.harness.state.certificates.put(certificate.id.key, certificate)


async def forecast(api: Api, headers: dict[str, str] = ADMIN) -> dict[str, Any]:
    response = await api.client.get("/api/v1/forecast", headers=headers)
    assert response.status_code == 200, await response.get_data(as_text=True)
    body = await response.get_json()
    if "until" in body:
        body["until"] = (datetime.fromisoformat(body["until"]) - NOW) / DAY
    return body


async def read_days_until_outage(api: Api) -> float:
    """Return the days until the next outage, according to the metric."""
    api.harness.state.loaded.set()
    text = await (await api.client.get("/metrics")).get_data(as_text=True)
    (family,) = (metric for metric in text_string_to_metric_families(text) if "next_outage" in metric.name)
    return (family.samples[0].value - NOW.timestamp()) / DAY.total_seconds()
