"""The routes for administrators' programs: certificates of any owner, search, alerts, hosts, discovery and reports."""

from __future__ import annotations

import base64
import csv
from contextlib import asynccontextmanager, suppress
from datetime import timedelta

import pytest
import trio.testing
from cryptography.hazmat.primitives.serialization import Encoding, pkcs12

from acme_manager import __version__
from acme_manager.common.errors import IssuanceFailed
from acme_manager.domain.discovery.discovered import DiscoveryReport, DiscoveryReportItem
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.request_bodies import RenewParams
from tests.unit.domain.discovery.samples import make_certificate, pem
from tests.unit.server.access import harness
from tests.unit.server.access.caller import Caller
from tests.unit.server.access.harness import DOMAIN, HOST, LABEL, PROTECTED_DOMAIN, open_scene
from tests.unit.server.access.principals import ADMINISTRATOR, Principal
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.services.harness import certificate_params

pytestmark = pytest.mark.exhaustive

CERTIFICATE = {"issuer": "test", "domain": DOMAIN}
OF_SHOP = f"owner=shop&issuer=test&domain={DOMAIN}"


@asynccontextmanager
async def failing_ca(scene):
    async def refuse(_step):
        raise IssuanceFailed("the CA refuses")

    working = scene.harness.ca._before
    scene.harness.ca._before = refuse
    with suppress(IssuanceFailed):
        yield
    scene.harness.ca._before = working
    await trio.testing.wait_all_tasks_blocked()


async def test_administrator_manages_any_certificate_without_getting_its_key(tmp_path):
    async with open_scene(tmp_path) as scene, audited(scene):
        admin = Caller(scene)
        body = {"issuer": "test", "domain": "www.blog.example"}
        path = "/certificate/test/www.blog.example?owner=blog"
        assert "'owner'" in (await admin.json("POST", "/certificate", body, 400))["detail"]
        await admin.send("POST", "/certificate?owner=a/b", body, 400)
        await admin.send("POST", "/certificate?owner=Blog", body, 400)  # could be mistaken for `blog`
        created = await admin.json("POST", "/certificate?owner=blog", body, 201)
        assert (created["owner"], "BEGIN CERTIFICATE" in created["cert"]) == ("blog", True)
        await admin.send("POST", "/certificate?owner=blog", body, 409)
        await admin.send("PUT", "/certificate?owner=blog", body | {"labels": "a=b"})
        renewed = await admin.json("POST", "/certificate/renew?owner=blog", body)
        assert renewed["serial"] != created["serial"]
        await admin.send("POST", "/certificate/revoke-earlier?owner=blog", body, 204)
        assert scene.harness.state.serials.look_up(created["serial"]).revoked_until
        assert (await admin.get(path))["serial"] == renewed["serial"]
        assert "PRIVATE KEY" in (await Caller(scene, Principal.OTHER_TOKEN).get(path))["private_key"]
        await Caller(scene, Principal.PLAIN_TOKEN).send("DELETE", path, status=403)

        assert await admin.list_field("/certificate/metadata", "owner") == ["blog", "shop"]
        assert await admin.list_field("/certificate/metadata?owner=shop", "domain") == [DOMAIN]
        assert await admin.list_field(f"/certificate/metadata?issuer=test&domain={DOMAIN}", "owner") == ["shop"]

        await admin.send("DELETE", path, status=204)
        await admin.send("POST", "/certificate/restore?owner=blog", body)
        await admin.send("DELETE", f"{path}&revoke=true", status=204)
        assert scene.harness.state.serials.look_up(renewed["serial"]).revoked_until
        await admin.get(path, 404)
        (entry,) = (await admin.get("/audit?action=certificate.renew"))["entries"]
        assert (entry["actor"], entry["owner"], entry["object"]) == ("API key", "blog", "blog/test/www.blog.example")
        assert (await admin.get("/audit?action=key.read&actor=API"))["entries"] == []


async def test_search_filters_sorts_and_pages(tmp_path):
    async with open_scene(tmp_path) as scene:
        admin = Caller(scene)
        params = certificate_params(domain="www.blog.example", san="news.blog.example", name="news", key_type="ec384")
        blog = (
            await scene.services.certificates.actions.request(scene.tokens[Principal.OTHER_TOKEN], params)
        ).certificate
        with_colons = ":".join(blog.leaf_sha256[index : index + 2] for index in range(0, 64, 2)).upper()
        (summary,) = await admin.get("/certificates?q=news.blog")
        assert summary["id"] == "blog/news"
        assert summary["names"] == ["www.blog.example", "news.blog.example"]
        assert (summary["status"], summary["status_label"], summary["severity"]) == ("issued", "Issued", "info")
        for query, owners in {
            "owner=blog": ["blog"],
            "name=news": ["blog"],
            "domain=WWW.blog.example": ["blog"],
            "domain=blog.example": [],
            "key_type=EC384": ["blog"],
            f"fingerprint={with_colons}": ["blog"],
            f"fingerprint={blog.fingerprint}": ["blog"],
            f"serial={blog.serial.upper()}": ["blog"],
            f"label=a={LABEL}": ["shop"],
            "reported=true": ["shop"],
            "reported=false": ["blog"],
            "key_source=host": [],
            "status=expired&status=failing": [],
            "status=expired&status=issued&owner=blog": ["blog"],
            "expires_within=0": [],
            "expires_within=400&sort=-owner": ["shop", "blog"],
            f"expires_before={summary['expires_at']}&owner=blog": ["blog"],
            f"expires_before={summary['issued_at']}": [],
            "expires_after=2999-01-01T00:00:00Z": [],
        }.items():
            assert await admin.list_field(f"/certificates?{query}", "owner") == owners, query
        for query in ("status=bad", "sort=csr", "limit=-1", "format=xml", "expires_before=soon", "weakness=all"):
            assert query.partition("=")[0] in (await admin.get(f"/certificates?{query}", 400))["detail"]

        first = await admin.send("GET", "/certificates?sort=owner&limit=1")
        assert first.headers["X-Total-Count"] == "2"
        links = dict(reversed(link.split("; rel=")) for link in first.headers["Link"].split(", "))
        assert await admin.list_field(links['"next"'].strip("<>"), "owner") == ["shop"]
        rows = csv.DictReader((await admin.get_text("/certificates?format=csv&owner=shop")).splitlines())
        assert [row["domain"] for row in rows] == [DOMAIN]
        assert await Caller(scene, Principal.OTHER_TOKEN).get("/certificates?owner=shop") == []


async def test_details_and_downloads(tmp_path):
    async with open_scene(tmp_path, harness.given_renewal) as scene, audited(scene):
        admin = Caller(scene)
        reader = Caller(scene, Principal.READ_TOKEN)
        details = await admin.get(f"/certificates/details?{OF_SHOP}")
        assert details["settings"]["labels"] == f"a={LABEL}"
        assert details["chain"][0]["serial"] == details["serial"] == details["versions"][0]["serial"]
        assert len(details["versions"]) == 2
        assert details["attempts"][0]["outcome"] == "issued"
        assert [(entry["host"], entry["status_label"]) for entry in details["deployments"]] == [(HOST, "Deploying")]

        leaf = await admin.get_text(f"/certificates/download?{OF_SHOP}&part=leaf")
        chain = await admin.get_text(f"/certificates/download?{OF_SHOP}&part=chain")
        assert await admin.get_text(f"/certificates/download?{OF_SHOP}") == leaf + chain
        await admin.get(f"/certificates/download?{OF_SHOP}&part=key", 400)

        await reader.send("POST", "/certificates/pkcs12", CERTIFICATE, 400)
        response = await reader.send("POST", "/certificates/pkcs12", CERTIFICATE | {"password": " secret "})
        key, certificate, _ = pkcs12.load_key_and_certificates(await response.get_data(), b" secret ")
        assert certificate.public_bytes(Encoding.PEM).decode() == leaf
        assert key.public_key() == certificate.public_key()
        assert response.headers["Cache-Control"] == "no-store"
        download = (await admin.get("/audit?action=key.download"))["entries"][0]
        assert (download["object"], download["status"]) == (scene.certificate.key, 200)


async def test_alert_actions_resolve_the_alert(tmp_path):
    async with open_scene(tmp_path) as scene:
        admin = Caller(scene)
        for domain in ("a.shop.example", "b.shop.example"):
            async with failing_ca(scene):
                await scene.services.certificates.actions.request(scene.plain_token, certificate_params(domain=domain))
        (alert,) = await admin.get("/alerts?q=a.shop.example")
        assert (alert["severity"], alert["certificate_count"]) == ("warning", 2)
        assert alert["title"].startswith("Request failed: ")
        assert "the CA refuses" in alert["detail"]
        assert alert["remedy"]
        assert await admin.get(f"/alerts/{alert['id']}") == alert
        assert await admin.get("/alerts?q=a.shop.example&severity=critical") == []
        assert (await Caller(scene, Principal.AUDITOR).get(f"/alerts/{alert['id']}"))["actions"] == []

        for principal in (ADMINISTRATOR, Principal.PLAIN_TOKEN, Principal.RESTRICTED_TOKEN, Principal.OTHER_TOKEN):
            page = await Caller(scene, principal).get("/ui/")
            status = await Caller(scene, principal).get("/status")
            assert status["alerts"]["total"] == len(page["troubles"]) + len(page["wrong"])
            assert (status["ok"], status["certificates"]["total"]) == (page["in_order"], page["total"])
            assert len(await Caller(scene, principal).get("/alerts")) == status["alerts"]["total"]

        retry, dismiss = alert["actions"]
        assert (retry["name"], dismiss["name"]) == ("retry", "dismiss")
        assert await admin.json(retry["method"], retry["path"], retry["body"], 202) == {"certificates": 2}
        assert len(await admin.get("/certificates?q=shop.example")) == 3
        await admin.get(f"/alerts/{alert['id']}", 404)
        await admin.send("POST", dismiss["path"], status=404)

        (dead_node,) = await admin.get("/alerts?q=node-2")
        assert dead_node["remedy"]
        assert dead_node["remedy"] not in dead_node["detail"]
        await admin.send("POST", f"/alerts/{dead_node['id']}/retry", status=409)


async def test_host_is_enrolled_listed_and_removed(tmp_path):
    async with open_scene(tmp_path) as scene:
        admin = Caller(scene)
        enrollment = await admin.json("POST", "/enrollments?owner=shop", CERTIFICATE, 201)
        assert f"https://acme.example/install/{enrollment['enrollment_token']} " in enrollment["install_command"]
        joining = {"code": enrollment["enrollment_token"], "host": "web-2"}
        await Caller(scene, Principal.ANONYMOUS).send("POST", "/invitation/host", joining)
        (unreported,) = await admin.get("/hosts/unreported")
        assert unreported["name"] == "web-2"
        assert "web-2" in await admin.list_field(f"/enrollments/progress?{OF_SHOP}&id={enrollment['id']}", "host")

        installed = InstalledCertificate(issuer="test", domain=DOMAIN, fingerprint=scene.certificate.fingerprint)
        report = AgentHostReport(host="web-2", version="0.0.1", certificates=(installed,), undone=("reload nginx",))
        scene.services.hosts.reports.accept_report("shop", report, sender=unreported["token_id"])
        host = await admin.get("/hosts/shop/web-2")
        assert (host["status"], host["manual_steps"], host["agent_outdated"]) == ("attention", ["reload nginx"], True)
        assert host["deployments"][0]["certificate"]["id"] == scene.certificate.key
        assert await admin.list_field("/hosts", "name") == ["web-2", HOST]
        assert await admin.list_field("/hosts?limit=1&offset=1", "name") == [HOST]
        assert await admin.list_field("/hosts?status=attention", "name") == ["web-2"]
        assert await admin.get("/hosts?owner=blog") == []
        assert (await admin.get("/hosts/upgrade"))["outdated_hosts"] == 1

        await Caller(scene, Principal.PLAIN_TOKEN).send("DELETE", "/hosts/shop/web-2", status=400)  # it still reports
        await Caller(scene, Principal.PLAIN_TOKEN).send("DELETE", "/hosts/shop/web-2?revoke_tokens=true", status=403)
        await admin.send("DELETE", "/hosts/shop/web-2?revoke_tokens=true", status=204)
        await admin.get("/hosts/shop/web-2", 404)
        await admin.get(f"/token/{unreported['token_id']}", 404)


async def test_discovered_certificate_is_imported_reported_and_ignored(tmp_path):
    async with open_scene(tmp_path, harness.given_discovered_certificate) as scene:
        admin = Caller(scene)
        der = make_certificate("printer.example", "printer.example", by="Printer CA").public_bytes(Encoding.DER)
        assert await admin.json("POST", "/discovery/import", {"base64": base64.b64encode(der).decode()}) == {
            "certificates": 1,
            "expired": 0,
        }
        for body in ({"base64": "?"}, {"text": "no certificate"}, {"text": "a", "base64": "YQ=="}):
            await admin.send("POST", "/discovery/import", body, 400)
        (printer,) = await admin.get("/discovery?q=printer&status=unmanaged")
        assert (printer["names"], printer["issuer"], printer["ignored"]) == (["printer.example"], "Printer CA", None)
        assert printer in await admin.get(f"/discovery?key_type={printer['key_type']}")
        assert await Caller(scene, Principal.PLAIN_TOKEN).list_field("/discovery", "names") == [[DOMAIN]]

        path = f"/discovery/{printer['id']}/ignore"
        for body in (
            {"until": "2999-01-01"},
            {"reason": "old", "until": "soon"},
            {"reason": "old", "until": "2001-01-01"},
        ):
            await admin.send("POST", path, body, 400)
        ignored = await admin.json("POST", path, {"reason": "a printer", "until": "2999-01-01"})
        assert (ignored["status"], ignored["ignored"]["until"]) == ("ignored", "2999-01-01T00:00:00Z")
        assert await admin.list_field("/discovery?status=ignored", "id") == [printer["id"]]
        assert "printer.example,Ignored" in await admin.get_text("/discovery?format=csv")

        auditor = Caller(scene, Principal.AUDITOR)
        report = await auditor.get("/reports/compliance")
        assert (report["certificates"], report["discovered"]["ignored"]) == (1, 1)
        assert report["cryptography"]["key"] == {"ECDSA-256": 1}
        bom = await auditor.get("/reports/compliance?format=cyclonedx")
        assert {DOMAIN, "printer.example"} <= {component["name"] for component in bom["components"]}
        assert "certificates,all,1" in await auditor.get_text("/reports/compliance?format=csv")
        inventory = await auditor.get("/reports/inventory")
        assert (inventory["owners"], inventory["key_sources"]) == ({"shop": 1}, {"server": 1})
        assert "key_type,ec256,1" in await auditor.get_text("/reports/inventory?format=csv")


async def test_discovery_alert_is_hidden_from_a_token_that_may_not_see_the_certificate(tmp_path):
    async with open_scene(tmp_path) as scene:
        certificate = make_certificate(DOMAIN, DOMAIN, "old.shop.example", by="Another CA")
        found = DiscoveryReportItem(certificate=pem(certificate), place="lb:443")
        await scene.services.features.discovery.record_submission("shop", DiscoveryReport(by="scanner", found=(found,)))
        scene.services.clock.at += timedelta(days=1)
        await scene.services.features.discovery.refresh_notifications()
        assert await Caller(scene, Principal.PLAIN_TOKEN).get("/alerts?q=discovered")
        assert await Caller(scene, Principal.RESTRICTED_TOKEN).get("/alerts?q=discovered") == []


async def test_queued_request_is_issued_after_approval(tmp_path):
    async with open_scene(tmp_path) as scene:
        admin = Caller(scene)
        body = {"issuer": "test", "domain": PROTECTED_DOMAIN}
        await admin.send("POST", "/certificate?owner=blog", body, 403)
        queued = await admin.json("POST", "/certificate?owner=blog&queue=true&purpose=checkout", body, 202)
        assert await Caller(scene, Principal.OTHER_TOKEN).get("/approvals/queued") == [queued]
        (approval_id,) = queued["approval_ids"]
        approval = await Caller(scene, Principal.PLAIN_TOKEN).json("POST", f"/approvals/{approval_id}/approve")
        assert approval["purpose"] == "checkout"
        await scene.services.features.queued_requests.run_once()
        await trio.testing.wait_all_tasks_blocked()
        assert await admin.list_field("/certificates?owner=blog", "domain") == [PROTECTED_DOMAIN]


async def test_caller_sees_its_identity_and_only_its_share_of_the_setup(tmp_path):
    async with open_scene(tmp_path) as scene:
        admin = Caller(scene)
        restricted = Caller(scene, Principal.RESTRICTED_TOKEN)
        identity = await restricted.get("/whoami")
        assert (identity["role"], identity["owner"], identity["domains"]) == ("owner", "shop", ["*.dev.shop.example"])
        assert identity["server_version"] == __version__
        assert (await admin.get("/whoami"))["role"] == "administrator"
        auditor = await Caller(scene, Principal.AUDITOR).get("/whoami")
        assert (auditor["principal"], auditor["role"], auditor["scopes"]) == ("api_key", "auditor", ["read"])

        cluster = await restricted.get("/cluster")
        assert [node["state"] for node in cluster["nodes"]] == ["alive", "dead"]
        assert (cluster["checks"], cluster["workers"], cluster["warnings"]) == ({}, [], {})
        assert (await admin.get("/cluster"))["warnings"]
        assert (await restricted.get("/dns?q=rfc2136"))["providers"][0]["variables"] == []
        assert (await admin.get("/dns?q=rfc2136"))["providers"][0]["variables"]
        assert (await restricted.get("/certificates/options"))["owners"] == []
        assert (await admin.get("/certificates/options"))["owners"] == ["blog", "shop"]

        assert set(await admin.list_field("/token?owner=blog", "username")) == {"blog"}
        assert await admin.list_field("/token?q=confidential-purpose", "id") == [scene.values["token"]]
        assert await admin.list_field("/team?limit=1&offset=1", "owner") == ["shop"]
        await admin.get("/team/unknown", 404)


async def test_alert_retry_repeats_a_failed_manual_renewal(tmp_path):
    async with open_scene(tmp_path) as scene:
        admin = Caller(scene)
        actions = scene.services.certificates.actions
        async with failing_ca(scene):
            await actions.renew_for_caller(scene.plain_token, RenewParams(**CERTIFICATE))
        (alert,) = await admin.get("/alerts?q=refuses")
        assert await admin.json("POST", f"/alerts/{alert['id']}/retry", None, 202) == {"certificates": 1}
        await actions.wait_for_order(scene.certificate.id)
        assert actions.get_metadata(scene.certificate.id).serial != scene.certificate.serial
        await admin.get(f"/alerts/{alert['id']}", 404)
