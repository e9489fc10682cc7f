from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from acme_manager.domain.access.token import Scope
from acme_manager.domain.access.token_versions import compute_secret_version
from tests.fakes.storage import MemoryStorage
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import MovableClock

PATH = "/api/v1/token"
TOKEN_BODY = {"username": "bob", "scope": ["read", "create"]}


async def test_token_is_created_used_replaced_and_revoked() -> None:
    async with open_api() as api:
        client = api.client
        created = await client.post(PATH, json=TOKEN_BODY, headers=ADMIN)
        record = await created.get_json()
        assert created.status_code == 201
        assert list(record) == sorted(record, key=str.lower) == [
            "duration", "expires", "id", "rate_limit_max_requests", "rate_limit_window", "scope", "token", "tokenHash",
            "username",
        ]  # fmt: skip
        assert (record["expires"], record["duration"], record["rate_limit_max_requests"]) == ("Never", "", 0)

        own = await client.get(f"{PATH}/self", headers={"Authorization": f"Bearer {record['token']}"})
        assert await own.get_json() == {
            "tokenHash": record["tokenHash"],
            "scope": ["read", "create"],
            "username": "bob",
            "expires": "Never",
            "created_by": "API key",
            "origin": {"role": "administrator", "creator": "API key"},
            "updated_at": (await own.get_json())["updated_at"],
        }
        by_id = await client.get(f"{PATH}/{record['id']}", headers=ADMIN)
        assert await by_id.get_json() == await own.get_json()

        replaced = await client.put(PATH, json={**TOKEN_BODY, "id": record["id"], "scope": ["read"]}, headers=ADMIN)
        assert replaced.status_code == 200
        assert (await replaced.get_json())["token"] != record["token"]
        stale = await client.get(f"{PATH}/self", headers={"Authorization": f"Bearer {record['token']}"})
        assert stale.status_code == 401

        revoked = await client.delete(f"{PATH}/{record['id']}", headers=ADMIN)
        assert (revoked.status_code, await revoked.get_data()) == (204, b"")
        assert (await client.get(f"{PATH}/{record['id']}", headers=ADMIN)).status_code == 404


async def test_allow_lists_are_returned_when_set() -> None:
    async with open_api() as api:
        created = await api.client.post(PATH, json={**TOKEN_BODY, "domains": ["*.example.com"]}, headers=ADMIN)
        record = await created.get_json()
        assert record["domains"] == ["*.example.com"]
        assert "issuers" not in record


async def test_the_list_has_every_token_and_no_hash() -> None:
    async with open_api() as api:
        api.token()
        api.token(Scope.READ, username="bob")
        listed = await api.client.get(PATH, headers=ADMIN)
        text = await listed.get_data(as_text=True)
        assert [(token["id"], token["username"]) for token in await listed.get_json()] == [
            ("t-alice-", "alice"),
            ("t-bob-read", "bob"),
        ]
        assert "Hash" not in text


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("method", "path"), [("POST", ""), ("PUT", ""), ("GET", ""), ("GET", "/x"), ("GET", "/self"), ("DELETE", "/x")]
)
@pytest.mark.parametrize(
    ("headers", "message"),
    [({}, "X-API-Key Header is missing or empty"), ({"X-API-Key": "guess"}, "API Key not valid")],
)
async def test_only_the_administrator_manages_tokens(
    method: str, path: str, headers: dict[str, str], message: str
) -> None:
    async with open_api() as api:
        body = {} if method == "DELETE" else TOKEN_BODY
        response = await api.client.open(PATH + path, method=method, json=body, headers=headers)
        assert (response.status_code, (await response.get_json())["error"]) == (401, message)
        assert "X-API-Key" in response.headers["WWW-Authenticate"]


async def test_self_without_bearer_token_is_treated_as_id() -> None:
    async with open_api() as api:
        response = await api.client.get(f"{PATH}/self", headers=ADMIN)
        assert (response.status_code, (await response.get_json())["type"]) == (404, "/problems/token-not-found")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"username": ""}, "missing/empty 'username' parameter"),
        (
            {"username": "bob", "scope": ["admin"]},
            "invalid scope value 'admin', must be in [create read update delete report view]",
        ),
        ({"username": "bob", "scope": "read"}, "'scope' must be a list of strings, not a string"),
        ({**TOKEN_BODY, "rate_limit_max_requests": -1}, "rate_limit_max_requests must be non-negative"),
        ({**TOKEN_BODY, "duration": "soon"}, "invalid 'duration' parameter"),
    ],
)
async def test_invalid_body_gets_go_error_message(body: object, message: str) -> None:
    async with open_api() as api:
        response = await api.client.post(PATH, json=body, headers=ADMIN)
        assert response.status_code == 400
        assert message in (await response.get_json())["error"]


async def test_unknown_token_cannot_be_replaced_or_revoked() -> None:
    async with open_api() as api:
        for response in (
            await api.client.put(PATH, json={**TOKEN_BODY, "id": "x"}, headers=ADMIN),
            await api.client.delete(f"{PATH}/x", headers=ADMIN),
        ):
            assert (response.status_code, (await response.get_json())["error"]) == (404, "token ID 'x' not found")


async def test_a_pattern_that_can_never_match_is_refused_and_a_unicode_one_matches() -> None:
    async with open_api() as api:
        lists = {"domains": ["blog.example.com:443", " www.example.com "], "issuers": ["le/prod"]}
        response = await api.client.post(PATH, json={**TOKEN_BODY, **lists}, headers=ADMIN)
        assert response.status_code == 400
        assert [error["field"] for error in (await response.get_json())["complaints"]] == ["domains", "issuers"]
        created = await api.client.post(PATH, json={**TOKEN_BODY, "domains": [" bücher.example.com"]}, headers=ADMIN)
        record = await created.get_json()
        assert record["domains"] == ["bücher.example.com"]
        headers = {"Authorization": f"Bearer {record['token']}"}
        params = {"domain": "Bücher.example.com", "issuer": "test"}
        assert (await api.client.post("/api/v1/certificate", json=params, headers=headers)).status_code == 201
        other = await api.client.post("/api/v1/certificate", json={**params, "san": "example.com"}, headers=headers)
        assert other.status_code == 403


async def test_misnamed_restriction_creates_no_token() -> None:
    async with open_api() as api:
        for field_name in ("domain", "names", "sans"):
            response = await api.client.post(PATH, json={**TOKEN_BODY, field_name: ["www.example.com"]}, headers=ADMIN)
            assert response.status_code == 400
            assert "did you mean 'domains'?" in (await response.get_json())["detail"]
        assert api.services.access.tokens.list_tokens() == []
        response = await api.client.post(PATH, json={**TOKEN_BODY, "name": "the web server's"}, headers=ADMIN)
        assert response.status_code == 201


async def test_replace_and_revoke_honor_if_match() -> None:
    async with open_api() as api:
        client = api.client
        created = await client.post(PATH, json=TOKEN_BODY, headers=ADMIN)
        id = (await created.get_json())["id"]
        read = (await client.get(f"{PATH}/{id}", headers=ADMIN)).headers["ETag"]
        assert read == created.headers["ETag"]
        params = {**TOKEN_BODY, "id": id}
        limited = await client.put(PATH, json={**params, "domains": ["a.test"]}, headers=ADMIN | {"If-Match": read})
        newer = limited.headers["ETag"]
        assert (limited.status_code, newer != read) == (200, True)

        for late in (
            await client.put(PATH, json=params, headers=ADMIN | {"If-Match": read}),
            await client.delete(f"{PATH}/{id}", headers=ADMIN | {"If-Match": read}),
        ):
            assert (late.status_code, late.headers["ETag"]) == (412, newer)
        assert api.services.access.tokens.get_token(id).domains == ("a.test",)
        weak_etag = f"W/{newer}"  # weakened by a proxy
        assert (await client.delete(f"{PATH}/{id}", headers=ADMIN | {"If-Match": weak_etag})).status_code == 204


async def test_stale_update_cannot_undo_change_that_kept_secret() -> None:
    async with open_api() as api:
        params, tags = {**TOKEN_BODY, "id": (await create_token(api))["id"], "keep_secret": True}, list[str]()
        for change in ({}, {"domains": ["a.test"]}, {"rate_limit_window": "1h"}, {"rate_limit_max_requests": 5}):
            tags.append((await api.client.put(PATH, json={**params, **change}, headers=ADMIN)).headers["ETag"])
        assert len(set(tags)) == len(tags)
        secret_version = f'"{compute_secret_version(api.services.access.tokens.get_token(params["id"]))}"'
        for tag, status in ((tags[0], 412), (tags[-1], 200), (secret_version, 412)):
            assert (await api.client.put(PATH, json=params, headers=ADMIN | {"If-Match": tag})).status_code == status


async def test_update_that_keeps_the_secret_reports_an_ignored_owner_or_lifetime() -> None:
    async with open_api() as api:
        token = api.services.access.tokens.get_token((await create_token(api))["id"])
        for field, value in (("username", "other"), ("duration", "17h")):
            body = {"id": token.id, "keep_secret": True, "purpose": "changed", field: value}
            response = await api.client.put(PATH, json=body, headers=ADMIN)
            assert (response.status_code, response.headers["Ignored-Fields"]) == (200, field)
        updated = api.services.access.tokens.get_token(token.id)
        assert (updated.username, updated.expires, updated.purpose) == (token.username, token.expires, "changed")


async def create_token(api: Api, **fields: Any) -> dict[str, Any]:
    response = await api.client.post(PATH, json={**TOKEN_BODY, **fields}, headers=ADMIN)
    assert response.status_code == 201
    return dict(await response.get_json())


async def test_holder_gets_renewal_time_and_next_secret() -> None:
    clock = MovableClock()
    async with open_api(storage=MemoryStorage(clock), clock=clock) as api, audited(api):
        created = await create_token(api, duration="90d", renewable_for="1y")
        assert created["renewable_until"] == "2027-11-24 12:00:00 +0000 UTC"
        first = {"Authorization": f"Bearer {created['token']}"}
        listed = await api.client.get("/api/v1/certificate/metadata", headers=first)
        assert "Token-Renewal" not in listed.headers
        early = await api.client.post(f"{PATH}/self/renew", headers=first)
        assert (await early.get_json())["token"] == created["token"]
        clock.at += timedelta(days=50)
        listed = await api.client.get("/api/v1/certificate/metadata", headers=first)
        assert listed.headers["Token-Renewal"] == "due"
        answers = [await api.client.post(f"{PATH}/self/renew", headers=first) for _ in range(2)]
        renewed, again = [await response.get_json() for response in answers]
        assert renewed == again, "whose first answer was lost"
        assert renewed["expires"] == "2027-04-13 12:00:00 +0000 UTC"
        second = {"Authorization": f"Bearer {renewed['token']}"}
        own = await api.client.get(f"{PATH}/self", headers=second)
        assert "Token-Renewal" not in own.headers
        (token,) = api.services.access.tokens.list_tokens()
        assert token.renewal is not None
        for response in (own, *answers, await api.client.get(PATH, headers=ADMIN)):
            text = await response.get_data(as_text=True)
            assert not [
                secret_value for secret_value in (token.renewal.key, token.renewal.hash) if secret_value in text
            ]
        entries = await (await api.client.get("/api/v1/audit?action=token.renew", headers=ADMIN)).get_json()
        assert [(entry["object"], entry["detail"]) for entry in entries["entries"]] == [
            (token.id, "valid until 2027-04-13 12:00:00 +0000 UTC")
        ] * 2


async def test_sending_a_token_back_does_not_extend_its_renewal_period() -> None:
    clock = MovableClock()
    async with open_api(storage=MemoryStorage(clock), clock=clock) as api:
        created = await create_token(api, duration="90d", renewable_for="1y")
        clock.at += timedelta(days=50)
        token = await (await api.client.get(f"{PATH}/{created['id']}", headers=ADMIN)).get_json()
        assert token["renewal_period"] == "1y"
        updated = await api.client.put(PATH, json={**token, "id": created["id"], "scope": ["read"]}, headers=ADMIN)
        assert (await updated.get_json())["renewable_until"] == created["renewable_until"]


async def test_admin_sets_token_renewal_period() -> None:
    async with open_api() as api:
        created = await create_token(api, duration="90d")
        address = f"{PATH}/{created['id']}/renewal"
        updated = await api.client.put(address, json={"renewable_for": "1y"}, headers=ADMIN)
        assert (await updated.get_json())["renewable_until"] == "2027-11-24 12:00:00 +0000 UTC"
        misspelt = await api.client.put(address, json={"renewable": "1y"}, headers=ADMIN)
        assert misspelt.status_code == 400, "which would end the renewals"
        bearer = {"Authorization": f"Bearer {created['token']}"}
        assert (await api.client.put(address, json={"renewable_for": "9y"}, headers=bearer)).status_code == 401
        updated = await api.client.put(address, json={}, headers=ADMIN)
        assert "renewable_until" not in await updated.get_json()
