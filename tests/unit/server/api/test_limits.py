from __future__ import annotations

from datetime import timedelta

import attrs
import pytest

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.ports.issuance import IssuanceStep
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.server.actions.limits import _format_remaining_time
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import ALICE

LIMITED = CommonConfig(rate_limit_enabled=True, rate_limit_window=3600, rate_limit_max_requests=3)


async def test_admin_sees_all_rate_limits_and_owner_sees_own() -> None:
    async with open_api(common=LIMITED) as api:
        for owner, name in (("alice", ""), ("bob", "web")):
            certificate = Certificate(owner=owner, issuer="test", domain="example.com", name=name)
            async with api.harness.rate_limits.counting_order(attrs.evolve(ALICE, username=owner), certificate):
                api.harness.progress.publish_step(certificate.id, IssuanceStep.PRESENTED)
        everybody = await (await api.client.get("/ratelimits", headers=ADMIN)).get_json()
        assert everybody[0] == {
            "Owner": "alice",
            "Issuer": "test",
            "Domain": "example.com",
            "Name": "",
            "RequestCount": 1,
            "MaxRequests": 3,
            "WindowStart": "2026-11-24 12:00:00 +0000 UTC",
            "WindowEnd": "2026-11-24 13:00:00 +0000 UTC",
            "Remaining": "1h0m",
        }
        own = await (await api.client.get("/ratelimits", headers=api.token(username="bob"))).get_json()
        assert everybody[1:] == own
        assert [(entry["Owner"], entry["Name"]) for entry in own] == [("bob", "web")]


async def test_rate_limit_response_matches_go_version() -> None:
    async with open_api(common=attrs.evolve(LIMITED, rate_limit_max_requests=1)) as api:
        body = {"issuer": "test", "domain": "example.com"}
        for method in ("POST", "PUT"):
            response = await api.client.open("/api/v1/certificate", method=method, json=body, headers=api.token())
            body["san"] = "b.example.com"
        assert response.status_code == 429
        assert response.headers["Retry-After"] == "3600"
        problem = await response.get_json()
        assert problem["type"] == "/problems/rate-limited"
        assert problem["error"] == problem["err"] == "rate limit exceeded, retry after 3600s"
        assert {name: problem[name] for name in ("owner", "issuer", "domain", "name")} == {
            "owner": "alice",
            "issuer": "test",
            "domain": "example.com",
            "name": "",
        }


@pytest.mark.exhaustive
@pytest.mark.parametrize("headers", [{}, {"X-API-Key": "guess"}, {"Authorization": "Bearer guess"}])
async def test_rate_limits_are_hidden_from_other_callers(headers: dict[str, str]) -> None:
    async with open_api() as api:
        assert (await api.client.get("/ratelimits", headers=headers)).status_code == 401


@pytest.mark.parametrize(
    ("time", "text"),
    [
        (timedelta(hours=26, minutes=5, seconds=9), "26h5m"),
        (timedelta(minutes=59, seconds=59.5), "1h0m"),
        (timedelta(minutes=5, seconds=10), "5m10s"),
        (timedelta(seconds=0.2), "1s"),
        (timedelta(0), "expired"),
        (timedelta(-1), "expired"),
    ],
)
def test_remaining_time_is_formatted_in_two_units(time: timedelta, text: str) -> None:
    assert _format_remaining_time(time.total_seconds()) == text
