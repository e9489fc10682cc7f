from __future__ import annotations

import json
import re

import pytest
import trio
from openapi_spec_validator import validate
from trio.testing import MockClock

from acme_manager.domain.names import parse_identifier
from acme_manager.ports.challenges import Challenge
from acme_manager.services.runtime.readiness import HealthResults, NodeHealthChecker
from tests.unit.api.world import ADMIN, open_api


async def test_health_is_constant() -> None:
    async with open_api(load=False) as api:
        answer = await api.client.get("/health")
        assert (answer.status_code, await answer.get_data(as_text=True)) == (200, "Server is healthy")


async def test_ready_says_what_works_and_what_does_not() -> None:
    async def wrong() -> str:
        return "sealed"

    async def right() -> None:
        return None

    async with open_api(replaced={"health": NodeHealthChecker({"vault": wrong, "state": right})}) as api:
        answer = await api.client.get("/ready")
        assert answer.status_code == 503
        assert await answer.get_json() == {"ready": False, "parts": {"vault": "sealed", "state": "ok"}}
    async with open_api(replaced={"health": NodeHealthChecker({"state": right})}) as api:
        answer = await api.client.get("/ready")
        assert (answer.status_code, (await answer.get_json())["ready"]) == (200, True)


async def test_ready_does_not_wait_for_a_part_that_hangs(autojump_clock: MockClock) -> None:
    async def look() -> HealthResults:
        await trio.sleep(3)
        return {"storage": "no response"}

    async with open_api(replaced={"health": (health := NodeHealthChecker({}, [look]))}) as api:
        await health.refresh()
        with trio.fail_after(1):
            answer = await api.client.get("/ready")
        assert (answer.status_code, (await answer.get_json())["parts"]) == (200, {"storage": "no response"})


async def test_a_node_that_has_not_loaded_asks_callers_to_come_back() -> None:
    async with open_api(load=False) as api:
        answer = await api.client.get("/api/v1/certificate/metadata", headers=api.token())
        assert answer.status_code == 503
        assert answer.headers["Retry-After"] == "2"


async def test_a_request_in_the_first_seconds_waits_for_the_state_but_not_for_ever(autojump_clock: MockClock) -> None:
    async with open_api(load=False) as api, trio.open_nursery() as nursery:
        nursery.start_soon(api.world.state.wait_until_caught_up, api.world.cluster)
        await trio.sleep(1)
        statuses: list[int] = []

        async def ask(path: str) -> None:
            statuses.append((await api.client.get(path, headers=api.token())).status_code)

        with trio.fail_after(11):
            await ask("/api/v1/certificate/metadata")
        with trio.fail_after(0.1):
            await ask("/api/v1/certificate/metadata")
        assert statuses == [503, 503]
        nursery.cancel_scope.cancel()

    async with open_api(load=False) as api, trio.open_nursery() as nursery:
        nursery.start_soon(api.world.state.wait_until_caught_up, api.world.cluster)
        await trio.sleep(1)
        nursery.start_soon(ask, "/api/v1/certificate/metadata")
        await trio.sleep(2)
        await ask("/health")
        assert statuses[2:] == [200]
        for _, token in tuple(api.world.state.tokens.items()):
            api.world.state.tokens.publish(token.id, token)  # as a leader does: what only this node knows is dropped
        api.world.state.announce_load_complete(api.world.cluster.get_latest_stamp())
        await trio.sleep(0.1)
        assert statuses[2:] == [200, 200]


async def test_challenges_are_answered_with_nothing_but_the_key_authorization() -> None:
    async with open_api() as api:
        one = Challenge(parse_identifier("a.example"), "http-01", "tok-1", "tok-1.thumb")
        traces = await api.world.challenges.plan_records([one])
        async with api.world.challenges.present(traces):
            answer = await api.client.get("/.well-known/acme-challenge/tok-1")
            assert (answer.status_code, await answer.get_data(as_text=True)) == (200, "tok-1.thumb")
        gone = await api.client.get("/.well-known/acme-challenge/tok-1")
        assert (gone.status_code, (await gone.get_json())["error"]) == (404, "challenge id 'tok-1' not found")
        assert (await api.client.get("/.well-known/acme-challenge/")).status_code == 400


@pytest.mark.parametrize(
    ("method", "path", "allowed"),
    [
        ("PATCH", "/api/v1/certificate", "OPTIONS, POST, PUT"),
        ("POST", "/api/v1/certificate/test/example.com", "DELETE, GET, HEAD, OPTIONS"),
        ("DELETE", "/health", "GET, HEAD, OPTIONS"),
        ("PUT", "/api/v1/token/self", "GET, HEAD, OPTIONS"),
    ],
)
async def test_a_wrong_method_is_told_the_right_ones(method: str, path: str, allowed: str) -> None:
    async with open_api() as api:
        answer = await api.client.open(path, method=method)
        assert (answer.status_code, answer.headers["Allow"]) == (405, allowed)
        assert answer.content_type == "application/problem+json"


@pytest.mark.parametrize(
    "path", ["/nope", "/api/v1/token/", "/api/v1/certificate/a/b/c", "//evil.example/nope", "/swagger/../x"]
)
async def test_unknown_addresses_are_problems_and_never_redirects(path: str) -> None:
    async with open_api() as api:
        answer = await api.client.get(path)
        assert answer.status_code == 404
        assert (await answer.get_json())["type"] == "/problems/no-such-page"


async def test_repeated_slashes_mean_one_for_every_method() -> None:
    """As agents of the Go program ask when their server's address ends with a slash."""
    async with open_api() as api:
        client, bearer, wish = api.client, api.token(), {"domain": "a.example", "issuer": "test"}
        assert (await (await client.get("/api/v1//token/self", headers=bearer)).get_json())["username"] == "alice"
        assert (await client.post("/api/v1//certificate", json=wish, headers=bearer)).status_code == 201
        changed = await client.put("/api/v1///certificate", json={**wish, "labels": "a=b"}, headers=bearer)
        assert (changed.status_code, (await changed.get_json())["labels"]) == (200, "a=b")
        found = await client.get("//api/v1//certificate/metadata?domain=a//b", headers=bearer)
        assert (found.status_code, await found.get_json()) == (200, [])
        assert (await client.delete("/api/v1//certificate/test//a.example", headers=bearer)).status_code == 204


async def test_head_answers_like_get() -> None:
    async with open_api() as api:
        assert (await api.client.head("/health")).status_code == 200
        assert (await api.client.head("/api/v1/certificate/metadata")).status_code == 401


async def test_the_openapi_document_is_valid_and_has_every_route() -> None:
    async with open_api() as api:
        answer = await api.client.get("/swagger/doc.json")
        record = await answer.get_json()
        validate(record)
        assert record["openapi"].startswith("3.0")
        routes = {
            (re.sub(r"<(?:\w+:)?(\w+)>", r"{\1}", rule.rule), method.lower())
            for rule in api.app.url_map.iter_rules()
            for method in (rule.methods or set()) - {"HEAD", "OPTIONS"}
            if not rule.rule.startswith(("/swagger", "/ui", "/acme")) and not rule.defaults
        }
        assert {(path, method) for path, methods in record["paths"].items() for method in methods} == routes
        create = record["paths"]["/api/v1/certificate"]["post"]
        assert create["security"] == [{"bearer": []}]
        assert create["requestBody"]["content"]["application/json"]["schema"]["$ref"].endswith("/CertificateParams")
        assert {"201", "400", "401", "403", "409", "429", "503"} <= set(create["responses"])
        schemas = record["components"]["schemas"]
        assert schemas["CertificateParams"]["required"] == ["domain", "issuer"]
        properties = [one for schema in schemas.values() for one in schema.get("properties", {}).values()]
        assert [one for one in properties if "nullable" in one and "type" not in one] == []
        assert [name for name, one in schemas.items() if "\n    " in one.get("description", "")] == []
        asked = [one for path in record["paths"].values() for method in path.values() for one in method["parameters"]]
        assert [one["name"] for one in asked if one["in"] == "query" and not one["description"]] == []
        types = {one["name"]: one["schema"].get("type") for one in asked if one["in"] == "query"}
        assert (types["wait"], types["revoke"], types["versions"]) == ("number", "boolean", "boolean")


async def test_what_swagger_fills_in_is_accepted() -> None:
    async with open_api() as api:
        headers = {**api.token(), **ADMIN}
        record = json.loads(
            (await (await api.client.get("/swagger/doc.json")).get_data()).replace(b"letsencrypt", b"test")
        )
        schemas = record["components"]["schemas"]
        for path, methods in record["paths"].items():
            asked = {
                one["name"]: "" if one["schema"].get("default") == [] else one["schema"].get("default", "")
                for one in methods.get("get", {}).get("parameters", [])
                if one["in"] == "query" and one["name"] != "wait"
            }
            if asked:
                route = path.format(issuer="test", domain="www.example.com")
                answers = [await api.client.get(route, headers=headers, query_string=query) for query in ({}, asked)]
                assert answers[1].status_code == answers[0].status_code, path
        for method, path, status in (
            ("POST", "token", 201),
            ("POST", "certificate", 201),
            ("PUT", "certificate", 200),
            ("POST", "certificate/check", 200),
            ("POST", "certificate/renew", 200),
            ("POST", "certificate/report", 204),
            ("POST", "operations/replace", 200),
            ("POST", "operations/renew", 200),
            ("POST", "operations/revoke", 200),
        ):
            body = record["paths"][f"/api/v1/{path}"][method.lower()]["requestBody"]["content"]["application/json"]
            example = schemas[body["schema"]["$ref"].rpartition("/")[2]]["example"]
            answer = await api.client.open(f"/api/v1/{path}", method=method, json=example, headers=headers)
            assert (path, answer.status_code) == (path, status), await answer.get_data(as_text=True)
            assert "Ignored-Fields" not in answer.headers
            if path == "token":  # the others work with that one
                headers["Authorization"] = f"Bearer {(await answer.get_json())['token']}"


async def test_swagger_comes_from_the_package_and_loads_nothing_from_elsewhere() -> None:
    async with open_api() as api:
        assert (await api.client.get("/swagger")).headers["Location"] == "swagger/index.html"
        assert (await api.client.get("/swagger/")).headers["Location"] == "index.html"
        page = await api.client.get("/swagger/index.html")
        text = await page.get_data(as_text=True)
        assert "://" not in text
        assert "default-src 'none'" in page.headers["Content-Security-Policy"]
        for file in re.findall(r"(?:src|href)=([\w.-]+)", text):
            answer = await api.client.get(f"/swagger/{file}")
            assert (answer.status_code, len(await answer.get_data(as_text=False)) > 50) == (200, True)


async def test_metrics_are_in_the_format_that_is_asked_for() -> None:
    async with open_api() as api:
        plain = await api.client.get("/metrics")
        assert plain.content_type.startswith("text/plain")
        assert "acme_manager_http_requests_in_flight 1.0" in await plain.get_data(as_text=True)
        modern = await api.client.get("/metrics", headers={"Accept": "application/openmetrics-text; version=1.0.0"})
        assert modern.content_type.startswith("application/openmetrics-text")
        assert (await modern.get_data(as_text=True)).endswith("# EOF\n")
