from __future__ import annotations

import trio
from trio.testing import MockClock

from acme_manager.common.errors import (
    AcmeDirectoryUnavailable,
    AcmeProblemDocument,
    IssuerRateLimited,
    IssuerUnavailable,
)
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.limits.ca_budget import PlannedOrder
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import with_limits
from tests.unit.server.services.limits.nodes import record_issuance


async def test_admin_sees_all_issuers_and_remaining_rate_limits() -> None:
    async with open_api() as api:
        with_limits(api.harness.base.context.settings, "letsencrypt")
        for _ in range(5):
            record_issuance(
                api.harness.budgets, "test", PlannedOrder(identifiers=(parse_identifier("www.example.com"),))
            )
        too_many = AcmeProblemDocument("urn:ietf:params:acme:error:rateLimited", "too many", 429, "b.example.com")
        api.harness.budgets.record_failure(
            "test", [parse_identifier("b.example.com")], IssuerRateLimited("too many", too_many, 600.0)
        )
        response = await api.client.get("/api/v1/issuers", headers=ADMIN)
        bare, test = await response.get_json()
    assert bare == {
        "source": "config",
        "name": "bare",
        "ca_dir_url": "https://ca.test/dir",
        "limits": dict.fromkeys(test["limits"], "none"),
        "budget": [],
        "paused": [],
    }
    assert (test["name"], test["ca_dir_url"]) == ("test", "https://ca.test/dir")
    assert test["limits"] == {
        "preset": "letsencrypt",
        "new_orders": "300/3h",
        "certificates_per_domain": "50/7d",
        "certificates_per_set": "5/7d",
        "failed_authorizations": "5/1h",
        "consecutive_failures": "1152/1152d",
        "renewals_exempt": "all",
    }
    assert test["budget"] == [
        {"limit": "new_orders", "count": 300, "left": 295},
        {
            "limit": "certificates_per_set",
            "about": "www.example.com",
            "count": 5,
            "left": 0,
            "next_free": "2026-11-25T21:36:00Z",
        },
    ]
    assert test["paused"] == [{"about": "b.example.com", "until": "2026-11-24T12:10:00Z"}]


async def test_health_and_account_are_shown_after_first_check() -> None:
    async with open_api() as api:
        api.harness.issuer_health.record_check("test", None)
        api.harness.issuer_health.record_check("bare", AcmeDirectoryUnavailable("no such host"))
        bare, test = await (await api.client.get("/api/v1/issuers", headers=ADMIN)).get_json()
    at = {"since": "2026-11-24T12:00:00Z", "checked_at": "2026-11-24T12:00:00Z"}
    assert (test["health"], test["account"]) == ({"ok": True, **at}, "https://ca.test/account/1")
    assert bare["health"] == {"ok": False, "error": "no such host", **at}
    assert "account" not in bare


async def test_unresponsive_ca_does_not_block_issuer_list(autojump_clock: MockClock) -> None:
    async def hang(step: str) -> None:
        if step == "facts":
            await trio.sleep_forever()

    async with open_api(before=hang) as api:
        api.harness.issuer_health.record_check("test", None)
        with trio.fail_after(2):
            response = await api.client.get("/api/v1/issuers", headers=ADMIN)
        assert ["account" in issuer for issuer in await response.get_json()] == [False, False]


async def test_issuer_is_listed_when_account_lookup_fails() -> None:
    async def fail(step: str) -> None:
        if step == "facts":
            raise IssuerUnavailable("away")

    async with open_api(before=fail) as api:
        api.harness.issuer_health.record_check("test", None)
        response = await api.client.get("/api/v1/issuers", headers=ADMIN)
        assert ["account" in issuer for issuer in await response.get_json()] == [False, False]


async def test_a_token_sees_the_issuers_that_it_may_use() -> None:
    async with open_api() as api:
        for issuers, seen in [((), ["bare", "test"]), (("te*",), ["test"]), (("nothing",), [])]:
            headers = api.token(username="-".join(issuers).strip("*") or "all", issuers=issuers)
            response = await api.client.get("/api/v1/issuers", headers=headers)
            assert [issuer["name"] for issuer in await response.get_json()] == seen
        assert (await api.client.get("/api/v1/issuers")).status_code == 401
        assert (await api.client.get("/api/v1/issuers", headers={"X-API-Key": "wrong"})).status_code == 401
