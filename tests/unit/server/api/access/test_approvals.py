"""`/api/v1/approvals`."""

from __future__ import annotations

import pytest

from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import Scope
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN, open_api

APPROVALS, CERTIFICATE = "/api/v1/approvals", "/api/v1/certificate"
NAME = "api.pay.example"
REQUEST_BODY = {"issuer": "test", "domain": NAME}


@pytest.mark.exhaustive
async def test_request_is_pending_until_it_is_approved():
    async with open_api() as api, audited(api):
        await api.services.access.teams.save_team("pay", Team(protected_names=("*.pay.example",)))
        shop, pay = api.token(*Scope, username="shop"), api.token(*Scope, username="pay")
        for _ in range(2):
            response = await api.client.post(CERTIFICATE, json=REQUEST_BODY, headers=shop)
            problem = await response.get_json()
            assert (response.status_code, problem["type"]) == (403, "/problems/name-not-allowed")
        (request_id,) = problem["pending_approvals"]
        response = await api.client.post(APPROVALS, json=REQUEST_BODY | {"purpose": "Checkout"}, headers=shop)
        (request,) = await response.get_json()
        assert request.items() >= {"id": request_id, "status": "pending", "purpose": "Checkout"}.items()
        assert (request["issuer"], request["teams"]) == ("test", ["pay"])
        assert await (await api.client.get(f"{APPROVALS}?status=pending", headers=pay)).get_json() == [request]
        assert (await api.client.post(f"{APPROVALS}/{request_id}/approve", headers=shop)).status_code == 403
        for action, status in (("deny", "denied"), ("approve", "approved")):
            assert (await api.client.post(f"{APPROVALS}/{request_id}/{action}", headers=pay)).status_code == 200
            approval = await (await api.client.get(f"{APPROVALS}/{request_id}", headers=shop)).get_json()
            assert approval["status"] == approval["decisions"][0]["status"] == status
        assert await (await api.client.post(APPROVALS, json=REQUEST_BODY, headers=shop)).get_json() == []
        assert (await api.client.post(CERTIFICATE, json=REQUEST_BODY, headers=shop)).status_code == 201
        assert (await api.client.post(f"{APPROVALS}/{request_id}/withdraw", headers=ADMIN)).status_code == 200
        assert sorted((entry["action"], entry["status"]) for entry in await entries(api)) == [
            ("approval.approve", 200),
            ("approval.approve", 403),
            ("approval.deny", 200),
            ("approval.request", 202),
            ("approval.withdraw", 200),
            ("certificate.request", 201),
        ]


async def test_reason_reaches_the_requester_and_the_audit_log():
    async with open_api() as api, audited(api):
        await api.services.access.teams.save_team("pay", Team(protected_names=("*.pay.example",)))
        shop, pay = api.token(*Scope, username="shop"), api.token(*Scope, username="pay")
        (request,) = await (await api.client.post(APPROVALS, json=REQUEST_BODY, headers=shop)).get_json()
        url = f"{APPROVALS}/{request['id']}"
        for invalid in ("x" * 201, 5):
            assert (await api.client.post(f"{url}/deny", json={"reason": invalid}, headers=pay)).status_code == 400
        assert (await (await api.client.get(url, headers=shop)).get_json())["status"] == "pending"

        await api.client.post(f"{url}/deny", json={"reason": " Use\nshop.example\x1b "}, headers=pay)
        denied = await (await api.client.get(url, headers=shop)).get_json()
        assert denied["decisions"][0]["reason"] == "Use shop.example"
        problem = await (await api.client.post(CERTIFICATE, json=REQUEST_BODY, headers=shop)).get_json()
        assert "(reason: Use shop.example)" in problem["detail"]
        approved = await (await api.client.post(f"{url}/approve", headers=pay)).get_json()
        assert approved["decisions"][0]["reason"] == ""
        withdrawn = await (await api.client.post(f"{url}/withdraw", json={"reason": "Moved"}, headers=pay)).get_json()
        assert withdrawn["decisions"][0]["reason"] == "Moved"
        details = {entry["action"]: entry.get("detail") for entry in await entries(api) if entry["status"] == 200}
        assert details["approval.deny"] == "issuer: test; status before: pending; reason: Use shop.example"
        assert details["approval.withdraw"] == "issuer: test; status before: approved; reason: Moved"


async def test_denial_accepts_the_bodies_that_earlier_releases_ignored():
    async with open_api() as api:
        await api.services.access.teams.save_team("pay", Team(protected_names=("*.pay.example",)))
        shop = api.token(*Scope, username="shop")
        (request,) = await (await api.client.post(APPROVALS, json=REQUEST_BODY, headers=shop)).get_json()
        for body in ("", "null", "a=b", "{}", '{"ticket": 7}'):
            response = await api.client.post(f"{APPROVALS}/{request['id']}/deny", data=body, headers=ADMIN)
            assert response.status_code == 200


async def test_invalid_and_unauthorized_requests_are_not_sent():
    async with open_api() as api:
        await api.services.access.teams.save_team("pay", Team(protected_names=("*.pay.example",)))
        shop = api.token(*Scope, username="shop")
        for change in ({"issuer": "nowhere"}, {"domain": ""}, {"san": "a..b"}, {"purpose": "x" * 301}):
            assert (await api.client.post(APPROVALS, json=REQUEST_BODY | change, headers=shop)).status_code == 400
        restricted = api.token(*Scope, username="blog", domains=("blog.example",))
        assert (await api.client.post(APPROVALS, json=REQUEST_BODY, headers=restricted)).status_code == 403
        assert (await api.client.get(f"{APPROVALS}?status=open", headers=ADMIN)).status_code == 400
        assert await (await api.client.get(APPROVALS, headers=ADMIN)).get_json() == []


async def test_requester_sees_decisions_in_the_audit_log_within_its_restrictions():
    async with open_api() as api, audited(api):
        await api.services.access.teams.save_team("pay", Team(protected_names=("*.pay.example",)))
        shop, pay = api.token(*Scope, username="shop"), api.token(*Scope, username="pay")
        (request,) = await (await api.client.post(APPROVALS, json=REQUEST_BODY, headers=shop)).get_json()
        for action, decider in (("withdraw", api.token(Scope.READ, username="pay")), ("deny", ADMIN), ("approve", pay)):
            await api.client.post(f"{APPROVALS}/{request['id']}/{action}", headers=decider)
        await api.client.post(f"{APPROVALS}/{request['id']}/withdraw", headers=pay)
        decisions = [("approval.approve", "team pay"), ("approval.deny", "API key"), ("approval.withdraw", "team pay")]
        for username, restrictions, expected in (
            ("shop", {}, decisions),
            ("shop", {"domains": ("*.pay.example",), "issuers": ("test",)}, decisions),
            ("shop", {"domains": ("*.shop.example",)}, []),
            ("shop", {"issuers": ("other",)}, []),
            ("sho", {}, []),
        ):
            reader = api.token(Scope.READ, username=username, limits_reading=True, **restrictions)
            seen = [entry for entry in await entries(api, headers=reader) if entry["action"] != "approval.request"]
            assert sorted((entry["action"], entry["actor"]) for entry in seen) == expected
        by_team, _ = await entries(api, "?actor=team", shop)
        assert by_team.pop("actor_name") == by_team["actor"]
        assert "t-pay" not in by_team.pop("event") + by_team.pop("result")
        assert by_team.keys() == {"number", "at", "actor", "owner", "action", "object", "status", "detail"}
        assert await entries(api, "?q=t-pay", shop) == []
