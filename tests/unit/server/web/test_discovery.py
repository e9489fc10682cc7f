"""The page of discovered certificates."""

from __future__ import annotations

from datetime import timedelta
from urllib.parse import parse_qs

import pytest

from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.keys import key_to_pem
from tests.unit.domain.discovery.samples import KEY, LEAF, make_certificate, pem, scan
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import ALICE, NOW, certificate_params
from tests.unit.server.web.browser import administrator, owner

SHOP = make_certificate("shop.example.com", "shop.example.com", "www.shop.example.com", by="Other CA")


@pytest.mark.exhaustive
async def test_uploaded_certificate_can_be_taken_over_with_prefilled_request() -> None:
    async with open_api() as api:
        alice = await owner(api)
        form = (await alice.get("findings-add")).form("findings-add")
        await alice.submit(form, text=scan(pem(SHOP)))
        page = await alice.get("findings")
        assert "10.0.0.4:443 nginx" in page.text
        (link,) = [
            link["href"] for link in page.root.all("a") if link.text.startswith("Replace with managed certificate")
        ]
        request = (await alice.get(link)).form("certificate-request")
        assert str(request.values["domain"]).split() == ["shop.example.com", "www.shop.example.com"]
        assert request.values["key_type"] == "EC256"
        assert parse_qs(link.partition("?")[2])["owner"] == ["alice"]


@pytest.mark.exhaustive
async def test_takeover_is_for_the_hosts_owner_or_the_viewer() -> None:
    async with open_api() as api:
        await api.services.access.teams.save_team("shop", Team(names=("*.example.com",)))
        for by, username, more in (("nmap", "ops", {}), ("agent on web1", "web", {"file": "web1:/etc/x.pem"})):
            found = {"by": by, "found": [{"certificate": pem(SHOP), "place": "web1:443", **more}]}
            headers = api.token(Scope.REPORT, username=username)
            assert (await api.client.post("/api/v1/discovery", json=found, headers=headers)).status_code == 204
        for browser, name in ((await administrator(api), "web"), (await owner(api, username="shop"), "shop")):
            links = [link.attributes.get("href", "") for link in (await browser.get("findings")).root.all("a")]
            (link,) = [link for link in links if link.startswith("certificate-request?")]
            assert parse_qs(link.partition("?")[2])["owner"] == [name]
            assert (await browser.get(link)).status == 200


async def test_replacement_of_a_factory_certificate_gets_the_devices_dns_name() -> None:
    async with open_api() as api:
        certificate = pem(make_certificate("printer", "printer"))
        found = [{"certificate": certificate, "place": f"{host}:443"} for host in ("print.example.com", "10.0.0.4")]
        await api.client.post("/api/v1/discovery", json={"by": "nmap", "found": found}, headers=api.token(Scope.REPORT))
        page = await (await administrator(api)).get("findings")
        assert any("domain=print.example.com" in link.attributes.get("href", "") for link in page.root.all("a"))


async def test_upload_with_private_key_is_rejected() -> None:
    async with open_api() as api:
        alice = await owner(api)
        form = (await alice.get("findings-add")).form("findings-add")
        page = await alice.submit(form, text=key_to_pem(KEY) + pem(LEAF))
        assert "A private key was pasted here" in page.text
        assert "PRIVATE" not in page.form("findings-add").values["text"]
        assert not (await alice.json("findings")).json
        await alice.submit(page.form("findings-add"))
        assert len((await alice.json("findings")).json) == 1


@pytest.mark.exhaustive
async def test_certificate_is_ignored_with_reason_until_a_date() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        await admin.submit((await admin.get("findings-add")).form("findings-add"), text=pem(SHOP))
        links = [link.attributes.get("href", "") for link in (await admin.get("findings")).root.all("a")]
        (found,) = [link for link in links if link.startswith("finding?")]
        form = (await admin.get(found)).form("finding")
        for changed, invalid in (
            ({"why": "", "until": "2027-01-01"}, "why"),
            ({"why": "x", "until": "2020-01-01"}, "until"),
        ):
            assert invalid in (await admin.submit(form, **changed)).wrong()
        await admin.submit(form, why="The shop's own", until=f"{NOW + timedelta(days=60):%Y-%m-%d}")
        renewed = make_certificate(
            "shop.example.com", "shop.example.com", "www.shop.example.com", by="Other CA", serial=78
        )
        await admin.submit((await admin.get("findings-add")).form("findings-add"), text=pem(renewed))
        assert [item["verdict"] for item in (await admin.json("findings")).json] == ["known", "known"]
        assert "The shop's own" in (await admin.get(found)).text


async def test_report_token_cannot_read_and_other_tokens_can_report() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params(domain="www.example.com", issuer="test"))
        found = {"by": "nmap", "found": [{"certificate": pem(SHOP), "place": "a:443"}]}
        for scope, seen in ((Scope.REPORT, 0), (Scope.READ, 1)):
            headers = api.token(scope)
            reply = await api.client.post("/api/v1/discovery", json=found, headers=headers)
            assert reply.status_code == 204
            for path in ("certificate/metadata", "events"):
                response = await (await api.client.get(f"/api/v1/{path}", headers=headers)).get_json()
                assert len(response["certificates"] if path == "events" else response) == seen
        for invalid in ({"found": [{"certificate": "x"}]}, {"certificates": [pem(SHOP)]}):
            assert (
                await api.client.post("/api/v1/discovery", json=found | invalid, headers=headers)
            ).status_code == 400
        assert (await api.client.post("/api/v1/discovery", json=found)).status_code == 401


async def test_certificate_with_a_managed_successor_is_called_replaced() -> None:
    async with open_api() as api:
        alice = await owner(api)
        await alice.submit((await alice.get("findings-add")).form("findings-add"), text=pem(SHOP))
        await api.harness.certificates.request(
            ALICE, certificate_params(domain="shop.example.com", san="www.shop.example.com")
        )
        (row,) = (await alice.get("findings")).id("discovery-list").one("tbody").all("tr")
        assert " Replaced " in row.text
        (found,) = (await alice.json("findings")).json
        assert (found["verdict"], found["replaced"]) == ("ours", True)


@pytest.mark.exhaustive
async def test_overview_counts_a_certificate_until_nothing_uses_it():
    async with open_api() as api:
        alice = await owner(api)
        admin = await administrator(api)
        headers = api.token(Scope.REPORT)

        async def report(**location):
            body = {"by": "scan", "complete": True, "found": [{"certificate": pem(SHOP), **location}]}
            assert (await api.client.post("/api/v1/discovery", json=body, headers=headers)).status_code == 204

        await report(place="web1:443")
        assert "1 unmanaged certificate" in (await alice.get()).id("remaining").text
        assert not (await (await owner(api, username="bob")).get()).root.all(id="remaining")
        assert "Migrate a host" in (await admin.get()).id("existing-certificates").text
        await api.harness.certificates.request(
            ALICE, certificate_params(domain="shop.example.com", san="www.shop.example.com")
        )
        await api.services.features.discovery.refresh_notifications()
        assert "1 outdated certificate" in (await alice.get()).id("remaining").text
        assert not (await alice.json("findings")).json[0]["replaced"]
        await report(file="web1:/etc/old.pem")
        assert not (await alice.get()).root.all(id="remaining")
        assert (await alice.json("findings")).json[0]["replaced"]


async def test_expired_certificate_is_marked_and_found_by_key_type():
    expired = make_certificate("old.example.com", "old.example.com", by="Other CA", ends=NOW - timedelta(days=3))
    async with open_api() as api:
        alice = await owner(api)
        await alice.submit((await alice.get("findings-add")).form("findings-add"), text=scan(pem(expired)))
        assert "3 days ago Expired" in (await alice.get("findings?q=ECDSA+P-256")).id("discovery-list").text
        assert "No matching certificates" in (await alice.get("findings?q=RSA+2048")).text


@pytest.mark.exhaustive
async def test_import_says_that_expired_certificates_were_skipped():
    expired = make_certificate("old.example.com", "old.example.com", by="Other CA", ends=NOW - timedelta(days=3))
    text = pem(SHOP) + pem(expired)
    async with open_api() as api:
        alice = await owner(api)
        form = (await alice.get("findings-add")).form("findings-add")
        assert "skipped" in (await alice.follow(await alice.submit(form, text=text))).said
        response = await api.client.post("/api/v1/discovery/import", json={"text": text}, headers=api.token())
        assert await response.get_json() == {"certificates": 1, "expired": 1}


@pytest.mark.exhaustive
async def test_certificate_that_this_server_has_revoked_is_marked():
    async with open_api() as api:
        alice = await owner(api)
        stored = await api.services.certificates.actions.request(ALICE, certificate_params())
        await alice.submit((await alice.get("findings-add")).form("findings-add"), text=stored.cert + pem(SHOP))
        assert "Revoked" not in (await alice.get("findings")).id("discovery-list").text
        await api.services.certificates.deletion.delete(stored.certificate.id, revoke=True)
        assert (await alice.get("findings")).id("discovery-list").text.count("Revoked") == 1
        entries = await (await api.client.get("/api/v1/discovery", headers=api.token())).get_json()
        (revoked,) = [entry for entry in entries if entry["revoked"]]
        assert revoked["serial"] == stored.certificate.serial_number
        assert "Revocation status Revoked" in (await alice.get(f"finding?id={revoked['id']}")).text


@pytest.mark.exhaustive
async def test_empty_list_has_no_filters_and_import_error_refers_to_the_pasted_text() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        assert not (await admin.get("findings")).root.all("form", action="findings")
        page = await admin.submit((await admin.get("findings-add")).form("findings-add"), text="hello")
        assert "text contains no certificate in PEM, DER or PKCS#7 format" in page.wrong()["text"]


@pytest.mark.exhaustive
async def test_page_limits_locations_and_api_returns_all() -> None:
    async with open_api() as api:
        headers = api.token()
        found = [{"certificate": pem(SHOP), "place": f"web{number}:443"} for number in range(510)]
        await api.client.post("/api/v1/discovery", json={"by": "nmap", "found": found}, headers=headers)
        (entry,) = await (await api.client.get("/api/v1/discovery", headers=headers)).get_json()
        page = await (await owner(api)).get(f"finding?id={entry['id']}")
        assert "Showing 500 of 510 locations" in page.text
        assert page.text.count(":443") == 500
        path = f"/api/v1/discovery/{entry['id']}"
        assert path in page.text
        assert len((await (await api.client.get(path, headers=headers)).get_json())["locations"]) == 510
