from __future__ import annotations

import json
import re
from collections import defaultdict

import pytest
import trio
from openapi_spec_validator import validate
from trio.testing import MockClock

from acme_manager.common.ports.challenges import Challenge
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.server.services.runtime.readiness import HealthResults, NodeHealthChecker
from tests.unit.server.api.harness import ADMIN, open_api


async def test_health_is_constant() -> None:
    async with open_api(load=False) as api:
        response = await api.client.get("/health")
        assert (response.status_code, await response.get_data(as_text=True)) == (200, "Server is healthy")


async def test_ready_reports_status_of_each_check() -> None:
    async def failing_check() -> str:
        return "sealed"

    async def passing_check() -> None:
        return None

    async with open_api(
        replaced={"health.checker": NodeHealthChecker({"vault": failing_check, "state": passing_check})}
    ) as api:
        response = await api.client.get("/ready")
        assert response.status_code == 503
        assert await response.get_json() == {"ready": False, "parts": {"vault": "sealed", "state": "ok"}}
    async with open_api(replaced={"health.checker": NodeHealthChecker({"state": passing_check})}) as api:
        response = await api.client.get("/ready")
        assert (response.status_code, (await response.get_json())["ready"]) == (200, True)


async def test_only_the_rollout_probe_waits_for_the_rejoin_and_both_fail_while_stopping() -> None:
    health = NodeHealthChecker({})
    async with open_api(replaced={"health.checker": health}) as api:

        async def get_statuses() -> list[int]:
            return [(await api.client.get(path)).status_code for path in ("/ready", "/ready/rollout", "/health")]

        assert await get_statuses() == [200, 503, 200]
        health.rollout_error = None
        assert await get_statuses() == [200, 200, 200]
        health.is_stopping = True
        assert await get_statuses() == [503, 503, 200]
        assert (await api.client.get("/health")).headers["Connection"] == "close"


async def test_ready_does_not_wait_for_hanging_check(autojump_clock: MockClock) -> None:
    async def hanging_check() -> HealthResults:
        await trio.sleep(3)
        return {"storage": "no response"}

    async with open_api(replaced={"health.checker": (health := NodeHealthChecker({}, [hanging_check]))}) as api:
        await health.refresh()
        with trio.fail_after(1):
            response = await api.client.get("/ready")
        assert (response.status_code, (await response.get_json())["parts"]) == (200, {"storage": "no response"})


async def test_node_asks_callers_to_retry_until_state_is_loaded() -> None:
    async with open_api(load=False) as api:
        response = await api.client.get("/api/v1/certificate/metadata", headers=api.token())
        assert response.status_code == 503
        assert response.headers["Retry-After"] == "2"


async def test_request_during_startup_waits_for_state_with_timeout(autojump_clock: MockClock) -> None:
    async with open_api(load=False) as api, trio.open_nursery() as nursery:
        nursery.start_soon(api.harness.state.wait_until_caught_up, api.harness.cluster)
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
        nursery.start_soon(api.harness.state.wait_until_caught_up, api.harness.cluster)
        await trio.sleep(1)
        nursery.start_soon(ask, "/api/v1/certificate/metadata")
        await trio.sleep(2)
        await ask("/health")
        assert statuses[2:] == [200]
        for _, token in tuple(api.harness.state.tokens.items()):
            # Publish like a leader, because local-only state is dropped.
            api.harness.state.tokens.publish(token.id, token)
        api.harness.state.announce_access_loaded(api.harness.cluster.get_latest_stamp())
        api.harness.state.announce_load_complete(api.harness.cluster.get_latest_stamp())
        await trio.sleep(0.1)
        assert statuses[2:] == [200, 200]


async def test_challenge_response_is_only_key_authorization() -> None:
    async with open_api() as api:
        challenge = Challenge(parse_identifier("a.example"), "http-01", "tok-1", "tok-1.thumb")
        traces = await api.harness.challenges.plan_records([challenge])
        async with api.harness.challenges.present(traces):
            response = await api.client.get("/.well-known/acme-challenge/tok-1")
            assert (response.status_code, await response.get_data(as_text=True)) == (200, "tok-1.thumb")
        after_cleanup = await api.client.get("/.well-known/acme-challenge/tok-1")
        assert (after_cleanup.status_code, (await after_cleanup.get_json())["error"]) == (
            404,
            "challenge id 'tok-1' not found",
        )
        assert (await api.client.get("/.well-known/acme-challenge/")).status_code == 400


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("method", "path", "allowed"),
    [
        ("PATCH", "/api/v1/certificate", "OPTIONS, POST, PUT"),
        ("POST", "/api/v1/certificate/test/example.com", "DELETE, GET, HEAD, OPTIONS"),
        ("DELETE", "/health", "GET, HEAD, OPTIONS"),
        ("PUT", "/api/v1/token/self", "GET, HEAD, OPTIONS"),
    ],
)
async def test_wrong_method_response_lists_allowed_methods(method: str, path: str, allowed: str) -> None:
    async with open_api() as api:
        response = await api.client.open(path, method=method)
        assert (response.status_code, response.headers["Allow"]) == (405, allowed)
        assert response.content_type == "application/problem+json"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "path", ["/nope", "/api/v1/token/", "/api/v1/certificate/a/b/c", "//evil.example/nope", "/swagger/../x"]
)
async def test_unknown_paths_return_problem_without_redirect(path: str) -> None:
    async with open_api() as api:
        response = await api.client.get(path)
        assert response.status_code == 404
        assert (await response.get_json())["type"] == "/problems/no-such-page"


async def test_repeated_slashes_are_merged_for_every_method() -> None:
    """Agents of the Go program send such paths when their server URL ends with a slash."""
    async with open_api() as api:
        client, bearer, params = api.client, api.token(), {"domain": "a.example", "issuer": "test"}
        assert (await (await client.get("/api/v1//token/self", headers=bearer)).get_json())["username"] == "alice"
        assert (await client.post("/api/v1//certificate", json=params, headers=bearer)).status_code == 201
        changed = await client.put("/api/v1///certificate", json={**params, "labels": "a=b"}, headers=bearer)
        assert (changed.status_code, (await changed.get_json())["labels"]) == (200, "a=b")
        listed = await client.get("//api/v1//certificate/metadata?domain=a//b", headers=bearer)
        assert (listed.status_code, await listed.get_json()) == (200, [])
        assert (await client.delete("/api/v1//certificate/test//a.example", headers=bearer)).status_code == 204


async def test_head_responds_like_get() -> None:
    async with open_api() as api:
        assert (await api.client.head("/health")).status_code == 200
        assert (await api.client.head("/api/v1/certificate/metadata")).status_code == 401


async def test_the_openapi_document_is_built_once(monkeypatch: pytest.MonkeyPatch) -> None:
    documents = iter([{"openapi": "first"}, {"openapi": "second"}])
    monkeypatch.setattr("acme_manager.server.api.swagger.build_openapi_document", lambda _app: next(documents))
    async with open_api() as api:
        for _ in range(2):
            assert (await (await api.client.get("/swagger/doc.json")).get_json())["openapi"] == "first"


@pytest.mark.exhaustive
async def test_the_openapi_document_is_valid_and_has_every_route() -> None:
    async with open_api() as api:
        response = await api.client.get("/swagger/doc.json")
        record = await response.get_json()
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
        assert create["security"] == [{"apiKey": []}, {"bearer": []}]
        assert create["requestBody"]["content"]["application/json"]["schema"]["$ref"].endswith("/CertificateParams")
        assert {"201", "400", "401", "403", "409", "429", "503"} <= set(create["responses"])
        schemas = record["components"]["schemas"]
        assert schemas["CertificateParams"]["required"] == ["domain", "issuer"]
        properties = [
            field_schema for schema in schemas.values() for field_schema in schema.get("properties", {}).values()
        ]
        assert [
            field_schema for field_schema in properties if "nullable" in field_schema and "type" not in field_schema
        ] == []
        assert [name for name, schema in schemas.items() if "\n    " in schema.get("description", "")] == []
        parameters = [
            parameter
            for path in record["paths"].values()
            for method in path.values()
            for parameter in method["parameters"]
        ]
        assert [
            parameter["name"] for parameter in parameters if parameter["in"] == "query" and not parameter["description"]
        ] == []
        types = {
            parameter["name"]: parameter["schema"].get("type") for parameter in parameters if parameter["in"] == "query"
        }
        assert (types["wait"], types["revoke"], types["versions"]) == ("number", "boolean", "boolean")


@pytest.mark.exhaustive
async def test_swagger_examples_are_accepted() -> None:
    async with open_api() as api:
        headers = {**api.token(), **ADMIN}
        record = json.loads(
            (await (await api.client.get("/swagger/doc.json")).get_data()).replace(b"letsencrypt", b"test")
        )
        schemas = record["components"]["schemas"]
        for path, methods in record["paths"].items():
            query_examples = {
                parameter["name"]: ""
                if parameter["schema"].get("default") == []
                else parameter["schema"].get("default", "")
                for parameter in methods.get("get", {}).get("parameters", [])
                if parameter["in"] == "query" and parameter["name"] != "wait"
            }
            if query_examples:
                route = path.format_map(defaultdict(lambda: "unknown", issuer="test", domain="www.example.com"))
                answers = [
                    await api.client.get(route, headers=headers, query_string=query) for query in ({}, query_examples)
                ]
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
            response = await api.client.open(f"/api/v1/{path}", method=method, json=example, headers=headers)
            assert (path, response.status_code) == (path, status), await response.get_data(as_text=True)
            assert "Ignored-Fields" not in response.headers
            if path == "token":  # the following requests use this token
                headers["Authorization"] = f"Bearer {(await response.get_json())['token']}"


async def test_swagger_ui_is_bundled_without_external_resources() -> None:
    async with open_api() as api:
        assert (await api.client.get("/swagger")).headers["Location"] == "swagger/index.html"
        assert (await api.client.get("/swagger/")).headers["Location"] == "index.html"
        page = await api.client.get("/swagger/index.html")
        text = await page.get_data(as_text=True)
        assert "://" not in text
        assert "default-src 'none'" in page.headers["Content-Security-Policy"]
        for file in re.findall(r"(?:src|href)=([\w.-]+)", text):
            response = await api.client.get(f"/swagger/{file}")
            assert (response.status_code, len(await response.get_data(as_text=False)) > 50) == (200, True)


async def test_metrics_format_follows_accept_header() -> None:
    async with open_api() as api:
        plain = await api.client.get("/metrics")
        assert plain.content_type.startswith("text/plain")
        assert "acme_manager_http_requests_in_flight 1.0" in await plain.get_data(as_text=True)
        modern = await api.client.get("/metrics", headers={"Accept": "application/openmetrics-text; version=1.0.0"})
        assert modern.content_type.startswith("application/openmetrics-text")
        assert (await modern.get_data(as_text=True)).endswith("# EOF\n")
