"""A private key that somebody sends where none belongs is refused, and kept nowhere."""

from __future__ import annotations

import base64
import typing
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote

import attrs
import structlog.testing

from acme_manager.acme_server.api import ApprovalParams, RefusalParams
from acme_manager.api.approvals import ApprovalRequestParams, LegacyApprovalDecisionParams
from acme_manager.api.openapi import build_openapi_document
from acme_manager.api.private_ca import PrivateCaRevokeParams, RestoreRevocationsParams, RetireRootParams
from acme_manager.api.teams import TeamParams
from acme_manager.domain.certificate import CertificateParams
from acme_manager.domain.discovery import DiscoveryReport
from acme_manager.domain.host_report import AgentHostReport
from acme_manager.domain.keys import KeyType, generate_private_key, key_to_pem
from acme_manager.domain.request import (
    HostParams,
    LabelParams,
    LockOutParams,
    OperationParams,
    RenewalParams,
    RenewParams,
    ReplaceKeyParams,
    TokenParams,
)
from acme_manager.domain.sanitize import contains_private_key
from acme_manager.domain.token import Scope
from tests.unit.api.test_audit import audited
from tests.unit.api.world import ADMIN, Api, open_api
from tests.unit.services.certificates.test_pasted_keys import first_release
from tests.unit.web.browser import owner

KEY = key_to_pem(generate_private_key(KeyType.EC256))
_BODIES = (
    CertificateParams,
    RenewParams,
    TokenParams,
    RenewalParams,
    OperationParams,
    LabelParams,
    AgentHostReport,
    ApprovalParams,
    RefusalParams,
    HostParams,
    TeamParams,
    ApprovalRequestParams,
    LegacyApprovalDecisionParams,
    DiscoveryReport,
    LockOutParams,
    ReplaceKeyParams,
    PrivateCaRevokeParams,
    RestoreRevocationsParams,
    RetireRootParams,
)
SHAPES = {one.__name__: one for one in _BODIES}


def bodies(shape: Any, value: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """Each text that a body can have, by its place in complaints, as the only one in a body."""
    for name, hint in typing.get_type_hints(shape).items():
        inner = [one for one in typing.get_args(hint) if attrs.has(one)]
        if hint is str:
            yield name, {name: value}
        elif hint == tuple[str, ...]:
            yield name, {name: ["x", value]}
        elif inner and typing.get_origin(hint) is tuple:
            yield from ((f"{name}/0/{where}", {name: [body]}) for where, body in bodies(inner[0], value))
        elif inner:
            yield from ((f"{name}/{where}", {name: body}) for where, body in bodies(inner[0], value))


def everything(api: Api) -> str:
    """All that the node has, in storage and in the shared map."""
    versions = [version.value for history in api.world.storage._histories.values() for version in history]
    return f"{versions} {list(api.world.cluster.items(''))}"


def is_there(text: str) -> bool:
    return any(line in text for line in KEY.splitlines()[1:-1]) or base64.b64encode(KEY.encode()).decode()[:60] in text


async def test_every_text_of_every_body_is_refused_if_it_has_a_key_in_it_and_nothing_is_kept() -> None:
    async with open_api() as api, audited(api):
        asked = 0
        with structlog.testing.capture_logs() as logs:
            for path, methods in build_openapi_document(api.app)["paths"].items():
                for method, operation in methods.items():
                    schema = operation.get("requestBody", {}).get("content", {}).get("application/json", {})
                    if not schema:
                        continue
                    shape = SHAPES[schema["schema"]["$ref"].rpartition("/")[2]]
                    for text in (KEY, base64.b64encode(KEY.encode()).decode()):
                        for where, body in bodies(shape, text):
                            answered = await api.client.open(
                                path, method=method.upper(), json=body, headers=api.token() | ADMIN
                            )
                            told = await answered.get_json()
                            assert answered.status_code == 400, (path, where, told)
                            assert [one["field"] for one in told["complaints"]] == [where]
                            assert "private key" in told["detail"]
                            assert not is_there(str(told))
                            asked += 1
        assert asked > 150
        assert not is_there(str(logs))
        assert not is_there(everything(api))


async def test_fields_that_nobody_reads_do_not_matter() -> None:
    """Such as `private_key`, if a program sends back what it has read."""
    async with open_api() as api:
        made = await api.client.post(
            "/api/v1/certificate", json={"domain": "a.example", "issuer": "test"}, headers=api.token()
        )
        record = await made.get_json()
        assert contains_private_key(record["private_key"])
        answered = await api.client.put("/api/v1/certificate", json=record | {"labels": "a=b"}, headers=api.token())
        assert answered.status_code == 200


async def test_a_key_in_an_address_is_refused_and_not_logged() -> None:
    async with open_api() as api, audited(api):
        # Without slashes, which would make another path of it.
        key = next(one for _ in range(100) if "/" not in (one := key_to_pem(generate_private_key(KeyType.EC256))))
        with structlog.testing.capture_logs() as logs:
            for method, path in (
                ("GET", f"/ui/certificate-request?csr={quote(key)}"),
                ("GET", f"/ui/certificates?q={quote(key)}"),
                ("GET", f"/ui/login?next={quote(f'certificate-request?csr={quote(key)}')}"),
                ("GET", f"/api/v1/certificate/{quote(key)}"),
                ("DELETE", f"/api/v1/certificate/{quote(key)}"),
                ("DELETE", f"/api/v1/token/{quote(key)}"),
            ):
                answered = await api.client.open(path, method=method, headers=api.token())
                assert answered.status_code == 400, path
                assert "Location" not in answered.headers
        body = key.splitlines()[1]
        assert body not in str(logs)
        assert body not in everything(api)
        answered = await api.client.post("/ring", data=f"forget={quote(key)}".encode(), headers=ADMIN)
        assert answered.status_code == 400


async def test_what_was_stored_before_is_shown_without_its_key_and_marked() -> None:
    async with open_api(storage=await first_release()) as api:
        await api.world.services.pasted_keys.run_once()
        answered = await api.client.get("/api/v1/certificate/metadata", headers=api.token(Scope.CREATE))
        listed = {one["domain"]: one for one in await answered.get_json()}
        assert {name: one.get("key_disclosed") for name, one in listed.items()} == {
            "web.example.com": True,
            "made.example.com": True,
            "old.example.com": None,
            "order.example.com": None,
        }
        assert "PRIVATE" not in base64.b64decode(listed["web.example.com"]["csr"]).decode()
        metrics = await (await api.client.get("/metrics")).get_data(as_text=True)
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
