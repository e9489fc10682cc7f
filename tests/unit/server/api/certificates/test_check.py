from __future__ import annotations

from typing import Any

import pytest

from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.domain.access.token import Scope
from tests.fakes.ca import MemoryCa
from tests.fakes.dns import MemoryLookup, memory_dns
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.api.socket_server import Follower
from tests.unit.server.services.harness import preflight

CHECK = "/api/v1/certificate/check"
REQUEST_BODY = {"domain": "example.com", "issuer": "test"}


def get_single_finding(findings: list[dict[str, Any]], check: str) -> dict[str, Any]:
    (match,) = [finding for finding in findings if finding["check"] == check]
    return match


async def run_check(api: Api, body: object, status: int = 200) -> tuple[bool, list[dict[str, Any]]]:
    response = await api.client.post(CHECK, headers=api.token(Scope.CREATE), json=body)
    assert response.status_code == status
    result = await response.get_json()
    return result["ok"], result["findings"]


async def test_check_returns_findings_without_ordering() -> None:
    ca = MemoryCa()
    async with open_api(ca=ca) as api:
        ok, results = await run_check(api, REQUEST_BODY)
        assert ok
        assert get_single_finding(results, "names") == {"check": "names", "ok": True, "detail": "example.com"}
        assert get_single_finding(results, "http-01")["ok"] is None  # this host reaches no resolver
        assert get_single_finding(results, "certificate")["ok"] is True
        assert api.harness.state.certificates.get("alice/test/example.com") is None
        assert ca.placed == []


async def test_failed_check_returns_200() -> None:
    async with open_api() as api:
        ok, results = await run_check(api, {**REQUEST_BODY, "domain": "-.example.com", "profile": "none-such"})
        assert not ok
        assert get_single_finding(results, "names")["ok"] is False
        assert get_single_finding(results, "profile")["remedy"] == "leave 'profile' empty: this CA has no profiles"


async def test_check_reports_ignored_field() -> None:
    async with open_api() as api:
        ok, results = await run_check(api, {**REQUEST_BODY, "sans": "www.example.com"})
        assert ok
        details = [finding["detail"] for finding in results if finding["check"] == "request" and finding["ok"] is None]
        assert details == ["unknown field 'sans' will be ignored; did you mean 'san'?"]


async def test_required_dns_record_is_reported_in_zone_file_syntax() -> None:
    async with open_api() as api:
        api.harness.ca.said = IssuerMetadata(caa_identities=("ca.test",), account="https://ca.test/account/1")
        dns = memory_dns(MemoryLookup({"example.com CAA": ['0 issue "other.test"'], "example.com A": ["192.0.2.1"]}))
        object.__setattr__(api.services, "preflight", preflight(api.harness, dns))
        _, results = await run_check(api, REQUEST_BODY)
        assert get_single_finding(results, "caa")["record"] == 'example.com. CAA 0 issue "ca.test"'


async def test_follower_runs_check_locally() -> None:
    async with open_api(replaced={"cluster": Follower()}) as api:
        ok, results = await run_check(api, REQUEST_BODY)
        assert ok
        assert get_single_finding(results, "issuer")["ok"] is True


async def test_check_requires_scope() -> None:
    async with open_api() as api:
        response = await api.client.post(CHECK, headers=api.token(Scope.READ), json=REQUEST_BODY)
        assert response.status_code == 403
        response = await api.client.post(CHECK, json=REQUEST_BODY)
        assert response.status_code == 401


@pytest.mark.exhaustive
@pytest.mark.parametrize("body", [b"", b"{", b"[]", b'{"domain": 1}'])
async def test_unparsable_body_is_rejected(body: bytes) -> None:
    async with open_api() as api:
        response = await api.client.post(CHECK, headers=api.token(Scope.CREATE), data=body)
        assert response.status_code == 400


async def test_a_certificate_may_still_be_called_check() -> None:
    async with open_api() as api:
        response = await api.client.post(
            "/api/v1/certificate", headers=api.token(), json={**REQUEST_BODY, "name": "check"}
        )
        assert response.status_code == 201
        read = await api.client.get("/api/v1/certificate/check", headers=api.token())
        assert read.status_code == 200
