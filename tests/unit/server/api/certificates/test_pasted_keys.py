"""Tests that a private key sent in the wrong place is rejected and never stored."""

from __future__ import annotations

import base64
import typing
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote

import attrs
import pytest
import structlog.testing

from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.keys import KeyType, generate_private_key, key_to_pem
from acme_manager.domain.text.sanitize import contains_private_key
from acme_manager.server.http_server.openapi import build_openapi_document
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.certificates.node_data import dump_node_data
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.certificates.first_release import first_release
from tests.unit.server.web.browser import owner

pytestmark = pytest.mark.exhaustive

KEY = key_to_pem(generate_private_key(KeyType.EC256))


def bodies(shape: Any, value: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each text field's error path, with a body in which only that field is set."""
    for name, hint in typing.get_type_hints(shape).items():
        if (shape.__name__, name) == ("ImportedFile", "base64"):  # the only field that is meant for keys
            continue
        inner = [argument for argument in typing.get_args(hint) if attrs.has(argument)]
        if hint is str:
            yield name, {name: value}
        elif hint == tuple[str, ...]:
            yield name, {name: ["x", value]}
        elif inner and typing.get_origin(hint) is tuple:
            yield from ((f"{name}/0/{where}", {name: [body]}) for where, body in bodies(inner[0], value))
        elif inner:
            yield from ((f"{name}/{where}", {name: body}) for where, body in bodies(inner[0], value))


def list_body_classes(api: Api) -> dict[str, Any]:
    """Return the class of each JSON request body by the name of its schema."""
    descriptions = (getattr(view, "acme_manager_operation", None) for view in api.app.view_functions.values())
    classes = [description.body for description in descriptions if description and description.body]
    return {body.__name__: body for body in classes}


def is_there(text: str) -> bool:
    return any(line in text for line in KEY.splitlines()[1:-1]) or base64.b64encode(KEY.encode()).decode()[:60] in text


async def test_private_key_in_any_text_field_is_rejected_and_not_stored(take_turns) -> None:
    async with open_api() as api, audited(api):
        request_count = 0
        shapes = list_body_classes(api)
        with structlog.testing.capture_logs() as logs:
            for path, methods in build_openapi_document(api.app)["paths"].items():
                for method, operation in methods.items():
                    schema = operation.get("requestBody", {}).get("content", {}).get("application/json", {})
                    if not schema:
                        continue
                    shape = shapes[schema["schema"]["$ref"].rpartition("/")[2]]
                    encoded_key = base64.b64encode(KEY.encode()).decode()
                    for bodies_of_field in zip(bodies(shape, KEY), bodies(shape, encoded_key), strict=True):
                        for where, body in take_turns(bodies_of_field):
                            response = await api.client.open(
                                path, method=method.upper(), json=body, headers=api.token() | ADMIN
                            )
                            problem = await response.get_json()
                            assert response.status_code == 400, (path, where, problem)
                            assert [error["field"] for error in problem["complaints"]] == [where]
                            assert "private key" in problem["detail"]
                            assert not is_there(str(problem))
                            request_count += 1
        assert request_count > 150
        assert not is_there(str(logs))
        assert not is_there(dump_node_data(api))


async def test_private_key_in_ignored_field_is_accepted() -> None:
    """For example `private_key`, when a client sends back a response."""
    async with open_api() as api:
        created = await api.client.post(
            "/api/v1/certificate", json={"domain": "a.example", "issuer": "test"}, headers=api.token()
        )
        record = await created.get_json()
        assert contains_private_key(record["private_key"])
        response = await api.client.put("/api/v1/certificate", json=record | {"labels": "a=b"}, headers=api.token())
        assert response.status_code == 200


async def test_private_key_in_url_is_rejected_and_not_logged() -> None:
    async with open_api() as api, audited(api):
        # A slash in the key would change the path.
        key = next(
            candidate for _ in range(100) if "/" not in (candidate := key_to_pem(generate_private_key(KeyType.EC256)))
        )
        with structlog.testing.capture_logs() as logs:
            for method, path in (
                ("GET", f"/ui/certificate-request?csr={quote(key)}"),
                ("GET", f"/ui/certificates?q={quote(key)}"),
                ("GET", f"/ui/login?next={quote(f'certificate-request?csr={quote(key)}')}"),
                ("GET", f"/api/v1/certificate/{quote(key)}"),
                ("DELETE", f"/api/v1/certificate/{quote(key)}"),
                ("DELETE", f"/api/v1/token/{quote(key)}"),
            ):
                response = await api.client.open(path, method=method, headers=api.token())
                assert response.status_code == 400, path
                assert "Location" not in response.headers
        body = key.splitlines()[1]
        assert "request served" in {line["event"] for line in logs}
        assert body not in str(logs)
        assert body not in dump_node_data(api)
        response = await api.client.post("/ring", data=f"forget={quote(key)}".encode(), headers=ADMIN)
        assert response.status_code == 400


async def test_previously_stored_key_is_redacted_and_flagged() -> None:
    async with open_api(storage=await first_release()) as api:
        await api.harness.upgrade.pasted_keys.run_once()
        response = await api.client.get("/api/v1/certificate/metadata", headers=api.token(Scope.CREATE))
        listed = {entry["domain"]: entry for entry in await response.get_json()}
        assert {name: entry.get("key_disclosed") for name, entry in listed.items()} == {
            "web.example.com": True,
            "made.example.com": True,
            "old.example.com": None,
            "order.example.com": None,
        }
        assert "PRIVATE" not in base64.b64decode(listed["web.example.com"]["csr"]).decode()
        metrics = await (await api.client.get("/metrics", headers=ADMIN)).get_data(as_text=True)
        assert 'certificate_key_disclosed{issuer="test",owner="alice",domain="web.example.com",name=""} 1\n' in metrics
        alice = await owner(api)
        web = "owner=alice&issuer=test&domain=web.example.com"
        page = await alice.get(f"certificate?{web}")
        assert "Key exposed" in page.root.one("h1").text
        assert "generate a new key on the host" in page.said
        assert (
            "Use a new CSR"
            in (await alice.get("certificate-update?owner=alice&issuer=test&domain=web.example.com")).text
        )
        assert (await alice.get("certificates?condition=key_disclosed")).text.count("Key exposed") >= 2
