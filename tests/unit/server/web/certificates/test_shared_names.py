"""Two owners may have certificates for the same name, and both are informed."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from acme_manager.domain.alerts.alert import Alert
from acme_manager.server.services.certificates.new_certificates import SERVER_CALLER
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import MovableClock, certificate_params
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts
from tests.unit.server.web.browser import administrator, owner

CERTIFICATE = "/api/v1/certificate"


async def request(api: Api, username: str, domain: str, **more: Any) -> None:
    body = {"domain": domain, "issuer": "test", **more}
    response = await api.client.post(CERTIFICATE, json=body, headers=api.token(username=username))
    assert response.status_code == 201, await response.get_data()


async def needs(api: Api, *owners: str) -> list[Alert]:
    alert_service = api.services.monitoring.alerts.collector
    alerts = await compute_notified_alerts(alert_service, (lambda one: one in owners) if owners else None)
    return [one for one in alerts.values() if one.key.startswith("name ")]


@pytest.mark.exhaustive
async def test_both_owners_are_informed_of_a_shared_name() -> None:
    clock = MovableClock()
    async with open_api(clock=clock) as api, audited(api):
        await request(api, "shop", "shop.example.com", san="pay.example.com")
        assert await api.services.certificates.shared_names.run_once() == {"names": 0}
        body = {"domain": "pay.example.com", "issuer": "test"}
        checked = await api.client.post(f"{CERTIFICATE}/check", json=body, headers=api.token(username="blog"))
        (told,) = [item for item in (await checked.get_json())["findings"] if "another owner" in item["detail"]]
        assert told["detail"] == "another owner has a certificate for pay.example.com"
        limited = api.token(username="blog", domains=("blog.example.com",), limits_reading=True)
        checked = await api.client.post(f"{CERTIFICATE}/check", json=body, headers=limited)
        assert "another owner" not in await checked.get_data(as_text=True)

        await request(api, "blog", "pay.example.com")
        assert await api.services.certificates.shared_names.run_once() == {"names": 1}
        blog, shop = await owner(api, username="blog"), await owner(api, username="shop")
        page = await blog.get("certificate?owner=blog&issuer=test&domain=pay.example.com")
        assert "Another owner also has a certificate for pay.example.com." in page.said
        title = "blog also obtained a certificate for pay.example.com"
        assert title in (await shop.get()).text
        overview = (await (await administrator(api)).get()).text
        assert title in overview
        assert "ask an administrator" not in overview
        assert title not in (await blog.get()).text
        (entry,) = await entries(api, "?action=certificate.share", api.token(username="shop"))
        assert (entry["object"], entry["detail"]) == (
            "shop/test/shop.example.com",
            "pay.example.com blog/test/pay.example.com",
        )
        assert [len(await needs(api, *owners)) for owners in ((), ("shop",), ("blog",))] == [1, 1, 0]

        await request(api, "mail", "pay.example.com")  # and deletes the certificate, but still has its key
        deleted = await api.client.delete(f"{CERTIFICATE}/test/pay.example.com", headers=api.token(username="mail"))
        assert deleted.status_code == 204
        assert await api.services.certificates.shared_names.run_once() == {"names": 2}
        assert len(await needs(api, "shop")) == 2
        where = f"{CERTIFICATE}/test/pay.example.com?revoke=true"
        assert (await api.client.delete(where, headers=api.token(username="blog"))).status_code == 204
        assert len(await needs(api, "shop")) == 1
        clock.at += timedelta(days=8)
        assert await needs(api) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize(("name", "shared"), [("*.example.com", 1), ("*.com", 0), ("www.pay.example.com", 0)])
async def test_wildcards_and_names_added_later_count_as_shared(name: str, shared: int) -> None:
    async with open_api() as api, audited(api):
        await request(api, "shop", "pay.example.com")
        await request(api, "blog", "blog.test")
        assert await api.services.certificates.shared_names.run_once() == {"names": 0}
        body = {"domain": "blog.test", "issuer": "test", "san": name, "dns_challenge": "rfc2136"}
        response = await api.client.put(CERTIFICATE, json=body, headers=api.token(username="blog"))
        assert response.status_code == 200, await response.get_data()
        assert await api.services.certificates.shared_names.run_once() == {"names": shared}
        await api.client.post(f"{CERTIFICATE}/renew", json=body, headers=api.token(username="blog"))
        assert await api.services.certificates.shared_names.run_once() == {"names": 0}


async def test_server_may_have_the_name_of_a_site_without_an_alert() -> None:
    async with open_api() as api, audited(api):
        await request(api, "shop", "www.example.com")
        server_params = certificate_params(domain="www.example.com", name="api.tls")
        await api.harness.certificates.request(SERVER_CALLER, server_params)
        assert await api.services.certificates.shared_names.run_once() == {"names": 0}
        assert await needs(api) == []


@pytest.mark.exhaustive
async def test_rename_obtains_no_name() -> None:
    async with open_api() as api, audited(api):
        shared_names = api.services.certificates.shared_names
        await request(api, "shop", "pay.example.com", name="pay")
        await shared_names.run_once()
        await request(api, "blog", "pay.example.com")
        assert await shared_names.run_once() == {"names": 1}
        body = {"id": "shop/pay", "new_id": "shop/checkout"}
        response = await api.client.post(f"{CERTIFICATE}/rename", json=body, headers=ADMIN)
        assert response.status_code == 200, await response.get_data()
        assert await shared_names.run_once() == {"names": 0}
