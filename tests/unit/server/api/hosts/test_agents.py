from __future__ import annotations

from typing import Any

import pytest

from acme_manager.domain.access.token import Scope
from acme_manager.server.services.preflight.validation import check_certificate_name
from tests.support.expected_errors import raises_invalid_field
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.api.socket_server import Follower
from tests.unit.server.services.harness import ALICE, certificate_params

REPORT, HOSTS = "/api/v1/certificate/report", "/api/v1/certificate/reports"
WHERE = f"{HOSTS}?issuer=test&domain=example.com"


def body(host: str = "web1", **facts: Any) -> dict[str, Any]:
    installed = {"issuer": "test", "domain": "example.com", "fingerprint": "old"}
    return {"host": host, "version": "1.0", "certificates": [{**installed, **facts}]}


async def send_report(api: Api, report: dict[str, Any]) -> None:
    response = await api.client.post(REPORT, json=report, headers=api.token(Scope.CREATE))
    assert (response.status_code, await response.get_data()) == (204, b"")
    # The leader has loaded the other reports.
    with api.services.activity.worker_runs.record_run("hosts", 60, leader_only=True):
        pass


async def test_host_list_shows_installed_and_served_certificate() -> None:
    async with open_api() as api:
        stored = await api.harness.certificates.request(ALICE, certificate_params())
        current = stored.certificate.fingerprint
        served = {"ok": True, "serial": "04", "fingerprint": current, "at": "2026-11-24T12:00:02Z"}
        await send_report(api, body("web2", serial="03", installed_at="2026-11-24T12:00:00Z"))
        await send_report(api, body("web1", fingerprint=current, check="127.0.0.1:443", listed=True, served=served))
        for where in (WHERE, WHERE.replace("example.com", "EXAMPLE.com")):
            response = await api.client.get(where, headers=api.token())
            assert response.status_code == 200
            facts = {"version": "1.0", "reported_at": "2026-11-24T12:00:00Z"}
            assert await response.get_json() == [
                {
                    **facts,
                    "host": "web1",
                    "fingerprint": current,
                    "serial": "",
                    "current": True,
                    "use": "current",
                    "installed_at": "",
                    "check": "127.0.0.1:443",
                    "listed": True,
                    "served": {**served, "why": "", "not_after": "", "faults": []},
                },
                {
                    **facts,
                    "host": "web2",
                    "fingerprint": "old",
                    "serial": "03",
                    "current": False,
                    "use": "arriving",
                    "installed_at": "2026-11-24T12:00:00Z",
                    "check": "",
                    "listed": False,
                },
            ]
        metrics = await (await api.client.get("/metrics", headers=ADMIN)).get_data(as_text=True)
    labels = '{issuer="test",owner="alice",domain="example.com",name=""}'
    assert 'acme_manager_hosts_reporting{owner="alice"} 2\n' in metrics
    assert f"acme_manager_certificate_hosts_outdated{labels} 1\n" in metrics
    assert f"acme_manager_certificate_hosts_not_served{labels} 0\n" in metrics


async def test_report_of_unknown_certificate_creates_no_metric_series() -> None:
    async with open_api() as api:
        await send_report(api, body(domain="made-up.example"))
        assert "made-up" not in await (await api.client.get("/metrics", headers=ADMIN)).get_data(as_text=True)
        response = await api.client.get(f"{HOSTS}?issuer=test&domain=made-up.example", headers=api.token())
        assert response.status_code == 404


async def test_hosts_require_ownership_and_scope() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        await send_report(api, body())
        assert (await api.client.get(WHERE, headers=api.token(username="bob"))).status_code == 404
        assert (await api.client.get(WHERE, headers=api.token(Scope.CREATE))).status_code == 403
        assert (await api.client.get(WHERE)).status_code == 401
        assert (await api.client.get(f"{HOSTS}?issuer=test", headers=api.token())).status_code == 400
        assert (await api.client.post(REPORT, json=body())).status_code == 401


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("report", "invalid_fields"),
    [
        ({}, {"host"}),
        ({"host": "a", "certificates": {}}, {"certificates"}),
        ({"host": "a", "certificates": [1]}, {"certificates"}),
        (body("a b", serial=4, served=[]), {"certificates/0/serial", "certificates/0/served"}),
        (body(served={"ok": "yes"}), {"certificates/0/served/ok"}),
        (body(domain=""), {"certificates/0/domain"}),
        ({"host": "a", "certificates": [{"serial": 1}] * 300}, {f"certificates/{n}/serial" for n in range(100)}),
    ],
)
async def test_every_invalid_report_field_is_named(report: dict[str, Any], invalid_fields: set[str]) -> None:
    async with open_api() as api:
        response = await api.client.post(REPORT, json=report, headers=api.token())
        assert response.status_code == 400
        assert {error["field"] for error in (await response.get_json())["complaints"]} == invalid_fields


async def test_report_fields_follow_common_decoding_rules() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        await send_report(
            api, {"HOST": "a", "new": 1, "certificates": [body()["certificates"][0] | {"Served": None, "x": {}}]}
        )
        (host,) = await (await api.client.get(WHERE, headers=api.token())).get_json()
        assert host["host"] == "a"
        assert "served" not in host


async def test_unreachable_service_is_not_reported_as_outdated() -> None:
    async with open_api() as api:
        stored = await api.harness.certificates.request(ALICE, certificate_params())
        await send_report(api, body(fingerprint=stored.certificate.fingerprint, check="mail:25/smtp", unseen="busy"))
        (host,) = await (await api.client.get(WHERE, headers=api.token())).get_json()
        assert host["unseen"] == "busy"
        assert "served" not in host
        metrics = await (await api.client.get("/metrics", headers=ADMIN)).get_data(as_text=True)
    assert 'hosts_not_served{issuer="test",owner="alice",domain="example.com",name=""} 0\n' in metrics


async def test_follower_does_not_store_report() -> None:
    async with open_api(cluster=Follower(), load=False, lead=False) as api:
        api.harness.state.loaded.set()
        response = await api.client.post(REPORT, json=body(), headers=api.token() | {"X-Acme-Manager-Hop": "b"})
        assert response.status_code == 503
        assert api.services.hosts.reports.online_host_counts() == {}


def test_route_name_is_reserved_for_new_certificates() -> None:
    with raises_invalid_field("name"):
        check_certificate_name("reports")


async def test_empty_host_list_is_not_returned_before_reports_are_loaded() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        response = await api.client.get(WHERE, headers=api.token())
        assert (response.status_code, response.headers["Retry-After"]) == (503, "1")
        await send_report(api, body())
        assert (await api.client.get(WHERE, headers=api.token())).status_code == 200
