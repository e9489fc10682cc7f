from __future__ import annotations

from datetime import timedelta
from typing import Any

import attrs
import pytest

from acme_manager.domain.access.token import Scope
from acme_manager.domain.hosts.host_report import (
    AgentHostReport,
    InstalledCertificate,
    OldClientCertificate,
    ServedCertificateProbe,
    UnmanagedCertificate,
)
from acme_manager.domain.hosts.migration import STOP_OLD_CLIENT_COMMAND
from acme_manager.domain.hosts.report_phrases import MISSING_CHAIN_WARNING
from acme_manager.domain.times import format_rfc3339
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.harness import NOW, MovableClock
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.browser import Browser, Form, Page, administrator, owner

pytestmark = pytest.mark.exhaustive


def report(api: Api, owner_name: str, host: str, *installed: InstalledCertificate) -> None:
    api.services.hosts.reports.accept_report(
        owner_name, AgentHostReport(host=host, version="1.2.3", certificates=installed)
    )


def installed_certificate(domain: str, **facts: Any) -> InstalledCertificate:
    return InstalledCertificate(issuer="le", domain=domain, **{"fingerprint": f"of {domain}", **facts})


def rows(page: Page) -> dict[str, str]:
    return {row.one("th").text: row.text for row in page.id("host-list").one("tbody").all("tr")}


async def open_host_page(browser: Browser, name: str) -> Page:
    (link,) = (link for link in (await browser.get("hosts")).id("host-list").all("a") if link.text == name)
    return await browser.get(link["href"])


@pytest.mark.usefixtures("full_layout")
async def test_hosts_are_listed_problems_first_and_searchable_by_all_columns() -> None:
    async with open_api() as api:
        for domain in ("a.example", "b.example"):
            api.harness.state.publish_certificate(certificate(domain))
        report(api, "alice", "calm", installed_certificate("a.example"), installed_certificate("b.example"))
        report(
            api,
            "alice",
            "lb-1",
            installed_certificate("a.example"),
            installed_certificate("b.example", served=ServedCertificateProbe(why="shows 01", serial="1")),
        )
        report(api, "bob", "mail")
        admin = await administrator(api)
        table_rows = rows(await admin.get("hosts"))
        assert list(table_rows) == ["lb-1", "calm", "mail"]
        assert table_rows["lb-1"].startswith("lb-1 Outdated on host b.example, a.example alice 1.2.3")
        assert table_rows["calm"].startswith("calm Not verified a.example, b.example")
        host_page = await open_host_page(admin, "lb-1")
        assert "Reload the service that uses the certificate" in host_page.text
        deployments = [row.text for row in host_page.id("deployments").one("tbody").all("tr")]
        assert deployments == ["b.example Outdated on host Details shows 01", "a.example Not verified"]
        tabs = {tab.text: tab["href"] for tab in (await admin.get("hosts")).id("host-list").one("nav").all("a")}
        assert list(rows(await admin.get(tabs["Needs attention 1"]))) == ["lb-1"]
        assert list(rows(await admin.submit((await admin.get(tabs["No problems 2"])).form("hosts"), owner="bob"))) == [
            "mail"
        ]
        for q, names in (
            ("bob", ["mail"]),
            ("outdated lb", ["lb-1"]),
            ("b.example", ["lb-1", "calm"]),
            ("1.2.3 cal", ["calm"]),
        ):
            assert list(rows(await admin.get(f"hosts?q={q}"))) == names
        assert "No matching host" in (await admin.get("hosts?q=nothing")).text
        document = (await admin.json("hosts")).json
        assert [(host["name"], [entry["use"] for entry in host["certificates"]]) for host in document] == [
            ("lb-1", ["old_served", "installed"]),
            ("calm", ["installed", "installed"]),
            ("mail", []),
        ]


async def test_outdated_host_shows_expiry_and_fix_command() -> None:
    async with open_api() as api:
        for name, days in (("a.example", -1), ("b.example", 9)):
            api.harness.state.publish_certificate(certificate(name, age=30))
            old = ServedCertificateProbe(serial="1", not_after=format_rfc3339(NOW + timedelta(days=days)))
            report(api, "alice", f"host-of-{name}", installed_certificate(name, fingerprint="before", served=old))
        admin = await administrator(api)
        assert "Expired on host" in rows(await admin.get("hosts"))["host-of-a.example"]
        assert "Expired on host expired on" in (await open_host_page(admin, "host-of-a.example")).text
        page = await open_host_page(admin, "host-of-b.example")
        assert "Outdated on host valid until 3 Dec 2026" in page.text
        assert {button["data-copy"] for button in page.root.all("button", class_="copy")} == {
            "systemctl restart acme-manager-client"
        }


async def test_page_shows_unmanaged_certificates_of_services() -> None:
    async with open_api() as api:
        other = UnmanagedCertificate(
            names="<old>.example", serial="1f", not_after="2026-12-27T00:00:00Z", service="nginx, port 4430"
        )
        api.services.hosts.reports.accept_report("alice", AgentHostReport(host="web1", foreign=(other,)))
        page = await open_host_page(await administrator(api), "web1")
        assert page.id("unmanaged").one("tbody").text == "<old>.example nginx, port 4430 in 32 days"


@pytest.mark.parametrize("renews", [True, False])
async def test_page_names_the_stop_command_while_an_old_client_renews(renews: bool) -> None:
    async with open_api() as api:
        old = OldClientCertificate(client="certbot", serial="1f", renews=renews)
        installed = attrs.evolve(installed_certificate("a.example"), old_clients=(old,))
        api.services.hosts.reports.accept_report("alice", AgentHostReport(host="web1", certificates=(installed,)))
        page = await open_host_page(await administrator(api), "web1")
        assert (STOP_OLD_CLIENT_COMMAND in page.text) == renews


async def test_host_is_listed_until_authorized_user_dismisses_it() -> None:
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        for host in ("web-0", "web-1", "web-2"):
            report(api, "alice", host)
        # Reports of one host, each with a certificate.
        agents = (
            installed_certificate("a.example"),
            installed_certificate("b.example"),
        )
        take = api.services.hosts.reports.accept_report
        api.harness.state.publish_certificate(certificate("a.example"))
        take("alice", AgentHostReport(host="two", certificates=agents[:1]), can_see=agents[0].__eq__)
        clock.at += timedelta(days=8)
        api.services.hosts.reports.mark_offline_hosts()
        take("alice", AgentHostReport(host="two", certificates=agents[1:]), can_see=agents[1].__eq__)
        report(api, "alice", "web-3")
        reader = await (await owner(api, Scope.READ)).get("hosts")
        assert list(rows(reader)) == ["two", "web-0", "web-1", "web-2", "web-3"]
        assert "Remove" not in reader.id("host-list").text
        alice = await owner(api, Scope.UPDATE)
        api.services.hosts.reports.accept_report("alice", AgentHostReport(host="web-4"), sender="revoked")
        assert "Remove…" in (await alice.get("hosts?q=web-4")).id("host-list").text
        api.services.hosts.reports.remove_host("alice/web-4")
        assert "Remove" not in (await alice.get("hosts?q=web-3")).id("host-list").text
        form = (await alice.get("hosts-dismiss?owner=alice&host=web-1")).form("hosts-dismiss")
        refused = await alice.submit(form, host="web-3")  # the host that still reports
        assert (refused.status, "offline for 7 days" in refused.text) == (400, True)
        page = await alice.follow(await alice.submit(form))
        assert list(rows(page)) == ["two", "web-0", "web-2", "web-3"]
        link = next(link for link in page.root.all("a") if "2 offline hosts" in link.text)
        everything = (await alice.get(link["href"])).form("hosts-dismiss")
        assert list(rows(await alice.follow(await alice.submit(everything)))) == ["two", "web-3"]
        admin = await administrator(api)
        form = (await admin.get("hosts-dismiss?owner=alice&host=web-3")).form("hosts-dismiss")
        assert list(rows(await admin.follow(await admin.submit(form)))) == ["two"]


async def test_redelivery_request_reaches_agents_for_a_limited_time() -> None:
    clock = MovableClock()
    async with open_api(clock=clock) as api:

        async def heard(*scopes: Scope, **facts: Any) -> Any:
            headers = api.token(*scopes, **facts)
            return (await (await api.client.get("/api/v1/events", headers=headers)).get_json()).get("redeliver")

        api.harness.state.publish_certificate(certificate("a.example"))
        old = installed_certificate("a.example", fingerprint="before")
        report(api, "alice", "web-1", old)
        # The second report arrives before the agent has received the request.
        for reason in (
            "refused",
            "refused again",
        ):
            fw = AgentHostReport(
                host="fw", redelivers=True, certificates=(attrs.evolve(old, served=ServedCertificateProbe(why=reason)),)
            )
            api.services.hosts.reports.accept_report("alice", fw)
            if reason == "refused":
                assert not (await (await owner(api, Scope.READ)).get("hosts")).has_form("hosts-redeliver")
                alice = await owner(api, Scope.UPDATE)
                page = await alice.get("hosts")
                (button,) = page.root.all("form", action="hosts-redeliver")
                assert await heard() is None
                assert "within a minute" in (await alice.follow(await alice.submit(Form.read(button)))).text
        assert list(await heard()) == ["fw"]
        assert await heard(username="bob") is None
        assert await heard(Scope.READ, Scope.CREATE, domains=("b.example",), limits_reading=True) is None
        clock.at += timedelta(minutes=11)
        assert await heard() is None


async def test_host_with_a_missing_chain_or_an_incomplete_check_is_not_healthy() -> None:
    async with open_api() as api:
        api.harness.state.publish_certificate(certificate("a.example"))
        without_chain = ServedCertificateProbe(ok=True, why=f"nginx {MISSING_CHAIN_WARNING}")
        report(api, "alice", "web", installed_certificate("a.example", served=without_chain))
        report(api, "alice", "mail", installed_certificate("a.example", check="mail:993", unseen="no answer"))
        table_rows = rows(await (await administrator(api)).get("hosts"))
        assert table_rows["web"].startswith("web Chain not served")
        assert table_rows["mail"].startswith("mail Not verifiable")
        certificates = await (await administrator(api)).get("certificates")
        assert "Outage Chain not served 0 of 2 hosts" in certificates.root.text


async def test_expired_current_version_has_the_same_status_in_the_header_and_in_its_row() -> None:
    async with open_api() as api:
        expired = certificate("a.example", age=91)
        api.harness.state.publish_certificate(expired)
        probe = ServedCertificateProbe(ok=True, serial=expired.serial)
        report(api, "alice", "web1", installed_certificate("a.example", served=probe))
        page = await open_host_page(await administrator(api), "web1")
        for part in ("host-head", "deployments"):
            assert page.id(part).one(class_="status").text == "Expired on host"
