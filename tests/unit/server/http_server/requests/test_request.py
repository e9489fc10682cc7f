"""Tests invalid and misplaced credentials."""

from __future__ import annotations

import base64
from collections.abc import Iterator
from datetime import timedelta
from html import unescape
from urllib.parse import quote

import attrs
import pytest
import structlog.testing

from acme_manager.common.config.api_key_rotation import ApiKeyReplacement
from acme_manager.domain.access.token import Scope, decode_bearer_token, hash_secret
from acme_manager.domain.times import to_unix_milliseconds
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import token_params

LIST = "/api/v1/token"


def places(secret: str) -> Iterator[tuple[str, str]]:
    """Yield requests with the credential in places where users put it by mistake."""
    text = quote(secret, safe="")
    yield "GET", f"/api/v1/token/{text}"
    yield "DELETE", f"/api/v1/token/{text}"
    yield "GET", f"/api/v1/certificate/{text}"
    yield "DELETE", f"/api/v1/certificate/test/{text}"
    yield "DELETE", f"/api/v1/certificate/test/{text}?revoke=true&reason={text}"
    yield "GET", f"/api/v1/certificate/attempts?name={text}"
    yield "POST", f"/{text}/{text}"
    yield "GET", f"/ui/token-revoke?id={text}"


@pytest.mark.exhaustive
async def test_credential_in_url_is_not_logged_or_echoed() -> None:
    async with open_api() as api, audited(api):
        _, bearer = await api.services.access.tokens.create_token(token_params())
        id, secret = decode_bearer_token(bearer)
        other = base64.b64encode(b"gone:long forgotten").decode()
        key, config = "the administrator's key", api.services.settings.config
        common = attrs.evolve(config.common, api_key_hash=hash_secret(key))
        api.services.settings.apply_config(attrs.evolve(config, common=common))
        for credential in (bearer, f"Bearer {bearer}", secret, f"{id}:{secret}", other, key):
            for method, path in places(credential):
                for headers in ({"X-API-Key": key}, api.token(), {}):
                    with structlog.testing.capture_logs() as lines:
                        response = await api.client.open(path, method=method, headers=headers)
                    assert "request served" in {line["event"] for line in lines}
                    assert credential not in "".join(str(value) for line in lines for value in line.values())
                    assert credential not in unescape(await response.get_data(as_text=True)), (method, path)
        audit_response = await api.client.get("/api/v1/audit?limit=1000", headers={"X-API-Key": key})
        text = await audit_response.get_data(as_text=True)
        assert not [sensitive for sensitive in (secret, bearer, other, key) if sensitive in text]
        assert "[a credential]" in text


async def test_credential_sent_as_id_is_not_logged() -> None:
    async with open_api() as api, audited(api):
        _, bearer = await api.services.access.tokens.create_token(token_params())
        body = {"id": bearer, "username": "bob", "scope": ["read"]}
        with structlog.testing.capture_logs() as lines:
            refused = await api.client.put(LIST, json=body, headers=ADMIN)
        assert (refused.status_code, (await refused.get_json())["detail"]) == (
            404,
            "token ID '[a credential]' not found",
        )
        assert "request served" in {line["event"] for line in lines}
        assert bearer not in str(lines)


async def test_names_are_logged_unredacted() -> None:
    async with open_api() as api:
        for name in ("my-very-long-certificate-name-for-production", "2001:db8::1", "web1"):
            with structlog.testing.capture_logs() as lines:
                await api.client.get(f"/api/v1/certificate/test/{name}", headers=api.token())
            assert lines[-1]["path"] == f"/api/v1/certificate/test/{name}"


async def statuses(api: Api, path: str, key: str, times: int, **headers: str) -> list[int]:
    return [
        (await api.client.get(path, headers={"X-API-Key": key, "Accept": "application/json", **headers})).status_code
        for _ in range(times)
    ]


@pytest.mark.exhaustive
@pytest.mark.parametrize("path", [LIST, "/ui/tokens"])
async def test_only_wrong_api_keys_are_throttled(path: str) -> None:
    async with open_api() as api:
        assert await statuses(api, path, "guess", 12) == [401] * 10 + [429] * 2
        response = await api.client.get(path, headers={"X-API-Key": "guess", "Accept": "application/json"})
        assert 0 < int(response.headers["Retry-After"]) <= 12
        assert await statuses(api, path, "admin", 2) == [200] * 2
        assert await statuses(api, path, "guess", 1, **{"X-Forwarded-For": "192.0.2.7"}) == [401]
        assert (await api.client.get("/ui/login")).status_code == 200


async def test_use_of_replaced_api_key_is_logged() -> None:
    async with open_api() as api:
        headers = ADMIN | {"User-Agent": "curl/8.5.0", "X-Forwarded-For": "192.0.2.7"}
        for replaced in (False, True):
            with structlog.testing.capture_logs() as lines:
                assert (await api.client.get(LIST, headers=headers)).status_code == 200
            warnings = [(line["event"], line["program"]) for line in lines if line["log_level"] == "warning"]
            assert bool(warnings) == replaced
            end = to_unix_milliseconds(api.services.clock.now() + timedelta(days=1))
            api.services.settings.replaced_keys = {hash_secret("admin"): ApiKeyReplacement(hash_secret("new"), end)}
        ((event, program),) = warnings
        assert event.startswith("192.0.2.7 via ")
        assert program == "curl/8.5.0"


async def test_responses_with_secrets_are_not_cacheable() -> None:
    async with open_api() as api:
        created = await api.client.post(LIST, json={"username": "bob", "scope": ["read"]}, headers=ADMIN)
        params = {"domain": "example.com", "issuer": "test"}
        issued = await api.client.post("/api/v1/certificate", json=params, headers=api.token())
        read = await api.client.get("/api/v1/certificate/test/example.com", headers=api.token(Scope.READ))
        assert "private_key" in await read.get_json()
        assert [response.headers["Cache-Control"] for response in (created, issued, read)] == ["no-store"] * 3
