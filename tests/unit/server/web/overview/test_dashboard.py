"""The overview page: alerts and their remedies, as seen by administrators, owners and the public."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

import attrs
import msgspec
import pytest

from acme_manager.common.errors import CertificateNotFound, IssuanceFailed, WrongStorage
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import Scope
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.bulk_operations.operation import BulkOperationKind
from acme_manager.domain.certificates.certificate import API_CERTIFICATE_NAME, CertificateId
from acme_manager.domain.certificates.titles import build_certificate_page_url
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.services.certificates.new_certificates import SERVER_CALLER
from acme_manager.server.services.runtime.readiness import HealthResults, NodeHealthChecker
from tests.bench.ui_server import disturb, seed
from tests.fakes.single_node import SingleNode
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.harness import ALICE, NOW, certificate_params
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.browser import Browser, Page, administrator, owner
from tests.unit.server.web.overview.public_read import enable_public_read

ALL = "All 3 certificates are deployed"
MAX_PAGE_BYTES = 60_000  # bytes of the page in the worst case


@asynccontextmanager
async def open_api_with_problems(number: int = 300) -> AsyncIterator[Api]:
    async with open_api() as api:
        seed(api, number)
        disturb(api)
        yield api


def alerts_by_title(page: Page) -> dict[str, Any]:
    """Return the alerts on a page by title."""
    return {row.one("h3").text: row for row in page.id("alerts").all("li", class_="alert")}


def status_title(page: Page) -> str:
    return page.id("status-title").text


async def report_failed_health_checks() -> HealthResults:
    return {"forwarding": "no route", "dns route53": "lego provides it", "plugin hook": None, "storage disk": "full"}


@pytest.mark.exhaustive
@pytest.mark.usefixtures("full_layout")
async def test_healthy_overview_shows_next_renewals() -> None:
    async with open_api() as api:
        seed(api, 3)
        admin = await administrator(api)
        known = api.harness.state.certificates.records()
        for number, (title, severity) in enumerate(
            (
                ("3 certificates are valid, but not seen in use", "quiet"),
                ("1 certificate is deployed; 2 certificates are valid, but not seen in use", "quiet"),
                (ALL, "good"),
            )
        ):
            for one in known[: (0, 1, 3)[number]]:
                shows = InstalledCertificate(
                    issuer=one.issuer, domain=one.domain, name=one.name, fingerprint=one.fingerprint
                )
                shows = attrs.evolve(shows, served=ServedCertificateProbe(ok=True))
                api.services.hosts.reports.accept_report(
                    one.owner, AgentHostReport(host=f"of-{one.domain}", certificates=(shows,))
                )
            page = await admin.get()
            assert page.id("status").text == f"No active alerts {title}."
            assert severity in page.id("status")["class"]
        assert "3 certificates. Next renewal in" in page.id("expiry").text
        assert not page.id("alerts").all("li")
        assert "Cluster Leader: alone 1 node Storage Available" in page.id("system").text


@pytest.mark.exhaustive
async def test_key_figures_and_chart_columns_link_to_the_certificates_that_they_count() -> None:
    async with open_api() as api:
        state = api.harness.state
        ages = {"expired": 91, "failing": 85, "soon": 65, "also-soon": 65, "fresh": 1, "undeployed": 10}
        for name, age in ages.items():
            state.publish_certificate(certificate(f"{name}.example", issuer="test", age=age))
        state.publish_certificate(certificate("other.example", "bob", issuer="test", age=91))
        failure = RenewalState(leaf="of failing.example", failures=2, error="no", cause="dns")
        state.publish_renewal_state("alice/test/failing.example", failure)
        probe = ServedCertificateProbe(ok=False, serial="0a", not_after=format_rfc3339(NOW - timedelta(days=1)))
        installed = InstalledCertificate(issuer="test", domain="undeployed.example", fingerprint="old", served=probe)
        api.services.hosts.reports.accept_report("alice", AgentHostReport(host="lb-1", certificates=(installed,)))
        alice = await owner(api)

        async def list_names(link: str) -> set[str]:
            field = "title" if link.startswith("health") else "domain"
            return {record[field].removesuffix(".example") for record in (await alice.json(link)).json}

        page = await alice.get()
        *certificate_figures, host_figure = page.id("key-figures").all("a")
        assert [(figure.text, await list_names(figure["href"])) for figure in certificate_figures] == [
            ("Outage 2 2 managed certificates", {"expired", "undeployed"}),
            ("At risk 1 1 managed certificate", {"failing"}),
            ("Failed renewals 2 including overdue renewals", {"expired", "failing"}),
        ]
        assert "In total, there are 2 outages" in page.id("status").text
        assert host_figure.text == "Hosts with problems 1 out of 1; 0 offline"
        assert "lb-1" in (await alice.get(host_figure["href"])).text
        columns = page.id("expiry").one("svg").all("a")
        assert [(column["aria-label"], await list_names(column["href"])) for column in columns] == [
            ("Week from 24 Nov: 1 certificate expires, 1 with a problem", {"failing"}),
            ("Week from 15 Dec: 2 certificates expire", {"soon", "also-soon"}),
            ("Week from 9 Feb: 1 certificate expires, 1 with a problem", {"undeployed"}),
            ("Week from 16 Feb: 1 certificate expires", {"fresh"}),
        ]
        alice.keep("acme_manager_zone", "Pacific/Kiritimati")  # a time zone in which it is already tomorrow
        assert "Week from 25 Nov" in (await alice.get()).id("expiry").text


@pytest.mark.exhaustive
async def test_deleted_certificate_on_a_host_shows_expiry_and_restore_link() -> None:
    async with open_api() as api:
        known = (await api.harness.certificates.request(ALICE, certificate_params())).certificate
        served = ServedCertificateProbe(
            ok=True, serial=known.serial, not_after=format_rfc3339(NOW + timedelta(days=60))
        )
        has = InstalledCertificate(
            issuer=known.issuer, domain=known.domain, fingerprint=known.fingerprint, served=served
        )
        api.services.hosts.reports.accept_report("alice", AgentHostReport(host="web-1", certificates=(has,)))
        admin = await administrator(api)
        await api.services.certificates.deletion.delete(known.id, revoke=False)
        page = await admin.get()
        (problem,) = alerts_by_title(page).values()
        assert get_runbook_entry("deleted").format_title("web-1", "example.com") in problem.text
        assert "Outage expected in 60 days" in problem.text
        assert status_title(page).startswith("Outage expected in")
        for scopes in ((Scope.READ,), (Scope.READ, Scope.DELETE)):
            restricted = await owner(api, *scopes, domains=("example.com",), limits_reading=True)
            assert ("Restore…" in (await restricted.get()).text) is (Scope.DELETE in scopes)
        restore_link = next(link for link in page.root.all("a") if link.text.startswith("Restore…"))
        await admin.submit((await admin.get(restore_link["href"])).form("certificate-restore"))
        assert not (await admin.get()).id("alerts").all("li")
        api.harness.state.unpublish_certificate(known.id.key)
        api.harness.state.publish_certificate(msgspec.structs.replace(known, owner="bob"))  # the current owner
        assert not (await admin.get()).id("alerts").all("li")


async def test_imported_certificate_raises_no_alert_until_request_is_overdue() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        for days, alert_count in ((60, 0), (13, 1)):
            served = ServedCertificateProbe(
                ok=True, serial=str(days), not_after=format_rfc3339(NOW + timedelta(days=days))
            )
            has = InstalledCertificate(
                issuer="test", domain="example.com", fingerprint="of certbot", served=served, listed=True
            )
            api.services.hosts.reports.accept_report("alice", AgentHostReport(host="web-1", certificates=(has,)))
            page = await admin.get()
            assert len(page.id("alerts").all("li")) == alert_count, page.id("alerts").text
            assert ("Outage expected in 13 days" in page.text) == bool(alert_count)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "error",
    [
        "nginx serves the certificate of www.test for old.test: configure it",
        "nginx still has a site for old.test, but the certificate no longer has that name",
    ],
)
async def test_outage_banner_names_the_failing_site(error: str) -> None:
    async with open_api() as api:
        issued = certificate("example.com", issuer="test")
        api.harness.state.publish_certificate(issued)
        installed = InstalledCertificate(
            issuer="test",
            domain="example.com",
            fingerprint=issued.fingerprint,
            served=ServedCertificateProbe(why=error),
        )
        api.services.hosts.reports.accept_report("alice", AgentHostReport(host="vm", certificates=(installed,)))
        page = await (await administrator(api)).get()
        assert "Clients get TLS errors for old.test on vm" in page.id("status").text
        assert "vm serves a wrong certificate" in page.id("alerts").text


@pytest.mark.exhaustive
async def test_failures_with_same_cause_form_one_alert_with_remedy() -> None:
    async with open_api_with_problems() as api:
        page = await (await administrator(api)).get()
        alerts = alerts_by_title(page)
        assert status_title(page) == "Outage in progress"
        assert page.id("status").text.startswith("Outage in progress Clients get TLS errors for ")
        assert page.id("alerts-title").text == f"Alerts {len(alerts)}"
        consequences = alerts["Issuer test is unavailable"].one(class_="consequences").all("a")
        (failed,) = (link for link in consequences if link.text.endswith("and 30 more"))
        assert failed["href"] == "certificates?condition=failing&issuer=test"
        unknown = next(one for title, one in alerts.items() if title.startswith("Unknown expiry"))
        move, renew = unknown.all("form")
        assert (move["action"], renew["action"]) == ("operation-new", "certificate-renew")
        assert [field["name"] for field in renew.all("input")] == ["form_token", "owner", "issuer", "domain"]
        dns = next(one for one in alerts.values() if "NXDOMAIN" in one.text)
        assert "ns1.example (192.0.2.1): has no such record" in dns.text
        assert "next attempt in" in dns.text
        asked = next(one for title, one in alerts.items() if title == "Request failed: new.shop.example")
        again = "certificate-request?owner=team01&domain=new.shop.example&issuer=test"
        assert asked.one(class_="alert-action").one("a")["href"].startswith(f"{again}&replaces=")


@pytest.mark.exhaustive
async def test_manually_deleted_secret_can_be_requested_again_or_dismissed() -> None:
    async with open_api() as api:
        harness, admin, alice = api.harness, await administrator(api), await owner(api)
        ids = [
            (await harness.certificates.request(ALICE, certificate_params(domain=f"{n}.example"))).certificate.id
            for n in range(4)
        ]
        renewed, *compared, _kept = ids
        for id in (renewed, *compared):
            await harness.storage.purge(f"certificates/{id.key}")
        with pytest.raises(CertificateNotFound):
            await harness.certificates.renew(renewed, "due")
        (problem,) = alerts_by_title(await admin.get()).values()
        assert "0.example" in problem.text
        assert "missing from storage, but was not deleted through this server" in problem.text
        assert "Failed" not in problem.text
        again = next(link["href"] for link in problem.all("a") if link.text == "Request again")
        assert (await alice.get(again)).form("certificate-request").values["domain"] == "0.example"
        page = await admin.get(build_certificate_page_url(renewed))
        assert "0.example Removed" in page.root.one("h1").text
        assert "restore its secret in Vault" in page.text

        await harness.reconciler.resync()
        home = await admin.get()
        (problem,) = alerts_by_title(home).values()
        assert "3 removed from storage:" in problem.text
        assert all(f"{n}.example" in problem.text for n in range(3))
        home = await admin.follow(await admin.submit(home.form("certificates-dismiss")))
        assert not home.id("alerts").all("li")


@pytest.mark.exhaustive
async def test_manually_restored_secret_raises_no_alert() -> None:
    async with open_api() as api:
        harness = api.harness
        id = (await harness.certificates.request(ALICE, certificate_params())).certificate.id
        key = f"certificates/{id.key}"
        secret = await harness.storage.get(key)
        await harness.storage.purge(key)
        await harness.reconciler.resync()
        admin = await administrator(api)
        assert "1 alert needs attention" in (await admin.get()).text
        await harness.storage.put(key, secret.value, expected=0)
        await harness.reconciler.resync()
        assert not (await admin.get()).id("alerts").all("li")


@pytest.mark.exhaustive
async def test_zone_failures_form_one_alert_and_are_retried_together() -> None:
    async with open_api() as api, audited(api):
        state = api.harness.state
        error = "name server 192.0.2.1 is not authoritative for any zone that contains _acme-challenge.{}"
        fields: dict[str, Any] = {
            "cause": "unknown_zone",
            "cure": "person",
            "failures": 2,
            "retry_at": NOW + timedelta(hours=1),
        }
        for name, age in (("pay", 85), ("old", 85), ("gone", 91)):
            record = certificate(f"{name}.nowhere.example", age=age, issuer="test")
            state.publish_certificate(record)
            state.publish_renewal_state(
                record.id.key, RenewalState(leaf=record.fingerprint, error=error.format(record.domain), **fields)
            )
        asked = {"began": format_rfc3339(NOW), "outcome": "failed", "error": error, "cause": "unknown_zone"}
        asked["request"] = {"issuer": "test", "domain": "new.nowhere.example", "labels": "env=prod"}
        api.harness.cluster.put("attempt/alice/test/new.nowhere.example", json.dumps([asked]).encode())
        admin = await administrator(api)
        page = await admin.get()
        ((title, alerts),) = alerts_by_title(page).items()
        assert title == "Expired: gone.nowhere.example (3 more affected)"
        assert "1 expired, 2 renewal failed, 1 request failed" in alerts.text
        assert "Retry all" in alerts.text
        page = await admin.follow(await admin.submit(page.form("certificates-retry")))
        assert not any(one.failures for _, one in state.renewals.items())
        assert "being retried" in page.said
        await api.settle()
        first = api.services.certificates.actions.get_metadata(CertificateId("alice", "test", "new.nowhere.example"))
        assert first.labels == "env=prod"
        noted = {(entry["action"], entry.get("object"), entry.get("status")) for entry in await entries(api)}
        assert ("certificate.request", "alice/test/new.nowhere.example", 202) in noted
        assert [status for action, _, status in noted if action == "certificate.renew"] == [202]


async def test_host_alerts_are_per_host_not_per_certificate() -> None:
    async with open_api() as api:
        names = ("a.example", "b.example", "c.example")
        for name in names:
            api.harness.state.publish_certificate(certificate(name, issuer="test"))
        old = [InstalledCertificate(issuer="test", domain=name, fingerprint="before") for name in names]
        api.services.hosts.reports.accept_report("alice", AgentHostReport(host="lb-1", certificates=tuple(old)))
        page = await (await administrator(api)).get()
        assert status_title(page).startswith("Outage expected in ")
        assert "UTC, a.example on lb-1 will expire" in page.id("status").text
        assert list(alerts_by_title(page)) == ["lb-1 serves 3 old certificates for a.example, b.example, c.example"]


@pytest.mark.exhaustive
async def test_alerts_are_ordered_by_user_impact() -> None:
    async with open_api_with_problems() as api:
        page = await (await administrator(api)).get()
        titles = list(alerts_by_title(page))
        assert titles[0].startswith("Expired: ")
        assert "Causing an outage" in alerts_by_title(page)[titles[0]].text
        assert titles[1] == "Storage is unavailable"
        assert "Outage expected in" in alerts_by_title(page)[titles[1]].text
        assert titles.index("The new config.yml can't be applied") > max(
            number for number, title in enumerate(titles) if "Outage expected in" in alerts_by_title(page)[title].text
        )


@pytest.mark.exhaustive
@pytest.mark.usefixtures("full_layout")
async def test_node_alerts_have_plain_descriptions() -> None:
    async with open_api_with_problems() as api:
        titles = list(alerts_by_title(await (await administrator(api)).get()))
        assert {
            "Issuer test is unavailable",
            "The cleanup worker is failing on node-1",
            "The rate limits of test are exhausted",
            "The new config.yml can't be applied",
        } <= set(titles)
        alerts = alerts_by_title(await (await owner(api)).get())["Issuer test is unavailable"].text
        assert "an administrator must fix the cause" in alerts
        assert "ca_dir_url" not in alerts
        await api.services.health.dependencies.run_probe(report_failed_health_checks)
        alerts = alerts_by_title(await (await administrator(api)).get())
        assert "Lego provides it." in alerts["DNS provider route53 can't be used"].text
        assert "This node can't reach the leader" in alerts
        api.harness.cluster.leading = False
        page = await (await administrator(api)).get()
        assert "Outage expected in" in alerts_by_title(page)["The cluster has no leader"].text
        assert "No leader" in page.id("system").text


@pytest.mark.exhaustive
async def test_missing_server_certificate_is_one_named_alert() -> None:
    async def refuse(_step: str) -> None:
        raise IssuanceFailed("port 80 is closed")

    async def unordered() -> HealthResults:
        return {"certificate acme.example.com": "port 80 is closed"}

    async with open_api() as api:
        api.harness.ca._before = refuse
        with pytest.raises(IssuanceFailed):
            await api.harness.certificates.request(
                SERVER_CALLER, certificate_params(domain="acme.example.com", name=API_CERTIFICATE_NAME)
            )
        admin = await administrator(api)
        assert list(alerts_by_title(await admin.get())) == ["Request failed: acme.example.com"]
        await api.services.health.dependencies.run_probe(unordered)  # which only the leader knows
        assert list(alerts_by_title(await admin.get())) == ["The server has no TLS certificate for acme.example.com"]


async def test_foreign_and_restored_storage_are_reported_for_all_nodes() -> None:
    async def restored() -> Mapping[str, str]:
        return {"restored": "storage went back to an older state: certificates lost: 1 (a/b)"}

    text = "the storage of this node, A, is not the cluster's, B"
    cluster = SingleNode()
    cluster.describe_members = lambda: [{"name": "node-2", "state": "ACTIVE", "trouble": text}]  # type: ignore[method-assign]
    async with open_api(cluster=cluster, replaced={"health.checker": NodeHealthChecker({}, [restored])}) as api:
        await api.services.health.checker.refresh()
        alerts = alerts_by_title(await (await administrator(api)).get())
        assert text[1:] in alerts["Node node-2 can't use the cluster's storage"].text
        assert "certificates lost: 1 (a/b)" in alerts["Storage was restored from a snapshot"].text
        cluster.storage.error = WrongStorage(text)
        alerts = alerts_by_title(await (await administrator(api)).get())
        assert text[1:] in alerts["This node can't use the cluster's storage"].text


@pytest.mark.exhaustive
async def test_page_shows_running_work_and_ca_capacity() -> None:
    async with open_api_with_problems() as api:
        page = await (await administrator(api)).get()
        steps = [badge.text for badge in page.id("progress").all(class_="status") if badge.text.startswith("Step")]
        assert (len(steps), steps[0]) == (3, "Step 3 of 6")
        assert "300 of 300 new orders used, one more available in" in page.id("limits").text
        ((id, operation),) = api.harness.operations.directives.table.items()
        for kind in BulkOperationKind:
            api.harness.operations.directives.table.put(id, attrs.evolve(operation, kind=kind))
            page = await (await administrator(api)).get()
            assert f"{kind.capitalize()} 60 certificates" in page.id("progress").text


@pytest.mark.exhaustive
async def test_owner_sees_no_data_of_other_owners() -> None:
    async with open_api_with_problems() as api:
        alice = await owner(api, Scope.READ, username="team03")
        page, reply = await alice.get(), await alice.json()
        for text in (page.body, reply.body):
            assert "team03" in text
            assert not any(f"team{number:02}" in text for number in range(20) if number != 3)
        titles = set(alerts_by_title(page))
        assert "Issuer test is unavailable" in titles
        assert not {"The new config.yml can't be applied", "The cleanup worker is failing on node-1"} & titles
        assert not page.has_form("certificate-renew")
        assert reply.json["operations"] == []
        assert reply.json["passes"] == []
        others = {record.domain for _, record in api.harness.state.certificates.items() if record.owner != "team03"}
        assert not [domain for domain in others if domain in page.body or domain in reply.body]


@pytest.mark.exhaustive
async def test_public_mode_shows_everything_without_buttons() -> None:
    async with open_api_with_problems() as api:
        enable_public_read(api.services.settings)
        page = await Browser(api).get()
        assert len(alerts_by_title(page)) > 1
        assert page.root.all("form", method="post") == []
        assert "The new config.yml can't be applied" not in alerts_by_title(page)


async def test_empty_overview_shows_first_steps() -> None:
    async with open_api() as api:
        page = await (await owner(api)).get()
        links = [link["href"] for link in page.id("overview-main").all("a")]
        assert links == ["certificate-request", "manual/deployment/install.html", "findings"]
        reader = await (await owner(api, Scope.READ)).get()
        assert not reader.id("overview-main").all("a")
        assert "Ask an administrator" in reader.id("overview-main").text


@pytest.mark.exhaustive
async def test_page_stays_small_in_worst_case_and_matches_json() -> None:
    async with open_api_with_problems(1000) as api:
        admin = await administrator(api)
        page, document = await admin.get(), (await admin.json()).json
        assert len(page.body) < MAX_PAGE_BYTES
        assert document["in_order"] is False
        assert document["total"] == 1000
        assert document["cluster"] == {
            "leader": "alone",
            "why_not": "",
            "term": 0,
            "since": "",
            "votes": 1,
            "there": 1,
            "needed": 1,
            "members": [
                {
                    "name": "alone",
                    "state": "alive",
                    "voter": True,
                    "leads": True,
                    "configuration": "",
                    "facts": {"name": "alone", "state": "ACTIVE"},
                }
            ],
        }
        assert document["wrong"][0]["condition"]["code"] == "expired"
        assert len(document["upcoming"]) == 12


async def test_certificates_of_a_test_ca_are_offered_for_replacement() -> None:
    async with open_api() as api:
        api.harness.issuer_health.record_check("test", None, from_before=2)
        page = await (await administrator(api)).get()
        assert "2 certificates of issuer test came from the issuer's previous CA" in page.text
        assert "replace these certificates on the Bulk operations page" in page.text


async def test_number_of_alerts_is_not_followed_by_the_deployment_summary() -> None:
    async with open_api() as api:
        seed(api, 3)
        await api.services.health.dependencies.run_probe(report_failed_health_checks)
        page = await (await administrator(api)).get()
        assert page.id("status").text.endswith(" attention")


async def test_public_certificate_list_has_no_link_to_the_audit_log() -> None:
    async with open_api() as api:
        enable_public_read(api.services.settings)
        page = await Browser(api).get("certificates?q=gone")
        assert "No matching certificates" in page.text
        assert "deleted certificates" not in page.text.lower()


@pytest.mark.exhaustive
async def test_many_alerts_of_one_kind_are_summarized() -> None:
    async with open_api() as api:
        await api.services.access.teams.save_team("pay", Team(protected_names=("*.pay.example",)))
        san = ",".join(f"n{number}.pay.example" for number in range(49))
        body = {"issuer": "test", "domain": "www.pay.example", "san": san}
        await api.client.post("/api/v1/approvals", json=body, headers=api.token())
        browser = await administrator(api)
        page = await browser.get()
        assert 9 <= page.text.count("requests approval for") < 50
        assert "41 more pending approval requests" in page.text
        assert len((await browser.json()).json["troubles"]) >= 50
