"""The certificate detail page: content, permissions, and the page of a request that has no certificate yet."""

from __future__ import annotations

import json
from datetime import timedelta
from typing import Any

import attrs
import pytest
import trio.testing
from msgspec.structs import replace

from acme_manager.common.config.model import UiConfig
from acme_manager.common.errors import IssuanceFailed, StorageUnavailable
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.renewal.plan import AriRenewalWindow, RenewalState
from acme_manager.domain.times import format_rfc3339, to_unix_milliseconds
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.harness import ALICE, NOW, certificate_params
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.browser import Browser, Page, administrator, owner

CERTIFICATE = certificate("www.example", issuer="test", name="web", san="*.xn--mller-kva.example", labels="env=prod")
RECORD = {
    "name": "_acme-challenge.www.example",
    "value": "the-value",
    "provider": "route53",
    "servers": [{"server": "ns2.example (192.0.2.54)", "complete": False, "words": "says that there is none"}],
}


def attempt(outcome: str, *steps: str, ago: float = 5, **facts: Any) -> dict[str, Any]:
    began = NOW - timedelta(minutes=ago)
    noted = [{"step": step, "at": format_rfc3339(began)} for step in steps]
    return {
        "began": format_rfc3339(began),
        "outcome": outcome,
        "reason": "requested",
        "steps": noted,
        "records": [],
        **facts,
    }


def record_attempts(api: Api, key: str, *attempts: dict[str, Any]) -> None:
    api.harness.cluster.put(f"attempt/{key}", json.dumps(attempts).encode())


def steps(page: Page) -> list[tuple[str, str]]:
    """Return the steps of the newest attempt, with their states."""
    shown = page.root.all("ol", class_="steps")[0]
    return [(element.text.split(" (")[0], element.attributes.get("class", "")) for element in shown.all("li")]


async def test_url_in_ca_error_is_a_link() -> None:
    link = f"https://ca.test/unpause?jwt={'x' * 600}"
    async with open_api() as api:
        api.harness.state.publish_certificate(CERTIFICATE)
        renewal_state = RenewalState(
            leaf=CERTIFICATE.fingerprint, failures=1, error=f"<b> is paused. Please visit: {link}", cause="paused"
        )
        api.harness.state.renewals.put(CERTIFICATE.id.key, renewal_state)
        page = await (await administrator(api)).get("certificate?owner=alice&name=web")
        assert page.root.one("a", href=link)["rel"] == "noopener noreferrer"
        assert "<b> is paused" in page.root.text


@pytest.mark.exhaustive
async def test_page_shows_status_renewal_time_and_reason() -> None:
    async with open_api() as api:
        api.harness.state.publish_certificate(CERTIFICATE)
        ari = AriRenewalWindow(
            start=NOW + timedelta(days=2), end=NOW + timedelta(days=3), explanation="https://ca.test/why"
        )
        api.harness.state.renewals.put(CERTIFICATE.id.key, RenewalState(leaf=CERTIFICATE.fingerprint, ari=ari))
        page = await (await administrator(api)).get("certificate?owner=alice&name=web")
        assert page.root.one("h1").text.startswith("web")
        renewal = page.id("renewal")
        assert "the CA suggests renewal between" in renewal.text
        assert renewal.all("time", datetime=format_rfc3339(ari.start)), "this is shown in the reader's time zone"
        assert renewal.one("a", href="https://ca.test/why")["rel"] == "noopener noreferrer"
        assert "Renewal is planned for" in renewal.one("svg")["aria-label"]
        assert renewal.one("ul").text == "Now Renewal window Next renewal"
        assert "*.müller.example" in page.id("details").text
        assert page.root.all("a", href="certificates?label=env%3Dprod")


@pytest.mark.exhaustive
async def test_non_http_explanation_url_is_not_a_link() -> None:
    async with open_api() as api:
        api.harness.state.publish_certificate(CERTIFICATE)
        ari = AriRenewalWindow(
            start=NOW + timedelta(days=2), end=NOW + timedelta(days=3), explanation="javascript:alert(1)"
        )
        api.harness.state.renewals.put(CERTIFICATE.id.key, RenewalState(leaf=CERTIFICATE.fingerprint, ari=ari))
        page = await (await administrator(api)).get("certificate?owner=alice&name=web")
        assert "javascript:alert(1)" in page.id("renewal").text
        assert not [link for link in page.root.all("a") if link["href"].startswith("javascript")]


@pytest.mark.exhaustive
async def test_attempts_show_steps_dns_records_and_ca_error() -> None:
    async with open_api() as api:
        api.harness.state.publish_certificate(certificate("www.example", issuer="test", name="web"))
        failed = attempt("failed", "ordered", error="it was not seen", problem="dns: NXDOMAIN", records=[RECORD])
        done = attempt("issued", "ordered", "finalized", "issued", "stored", ago=9000)
        record_attempts(api, CERTIFICATE.id.key, failed, done)
        page = await (await administrator(api)).get("certificate?owner=alice&name=web&tab=history")
        text = page.id("attempts").text
        assert steps(page)[:3] == [("ordered", "done"), ("challenge presented", "failed"), ("validated", "")]
        for words in (
            "It was not seen",
            "dns: NXDOMAIN",
            "the-value",
            "ns2.example (192.0.2.54) says that there is none",
        ):
            assert words in text
        note = page.id("certificate-page").all(class_="note")[0]
        assert (note.one("strong").text, note.all("p")[0].text) == ("The last request failed.", "it was not seen")


async def test_each_step_of_an_order_shows_its_own_duration() -> None:
    order = attempt("issued", "ordered", "challenge presented", "validated", "finalized")
    for step, seconds in zip(order["steps"], (0, 40, 45, 45), strict=True):
        step["at"] = format_rfc3339(NOW - timedelta(minutes=5) + timedelta(seconds=seconds))
    async with open_api() as api:
        api.harness.state.publish_certificate(CERTIFICATE)
        record_attempts(api, CERTIFICATE.id.key, order)
        page = await (await administrator(api)).get("certificate?owner=alice&name=web&tab=history")
        labels = [label for label, _ in steps(page)[:4]]
        assert labels == ["ordered", "challenge presented 40 seconds", "validated 5 seconds", "finalized"]


async def test_history_marks_a_version_that_has_the_same_certificate() -> None:
    async with open_api() as api:
        await api.services.certificates.actions.request(ALICE, certificate_params())
        await api.services.certificates.actions.update(ALICE, certificate_params(labels="env=prod"))
        page = await (await owner(api)).get("certificate?owner=alice&issuer=test&domain=example.com&tab=history")
        assert ["not reissued" in row.text for row in page.id("versions").one("tbody").all("tr")] == [True, False]


async def test_running_order_shows_steps_and_hides_renew_button() -> None:
    async with open_api() as api:
        api.harness.state.publish_certificate(CERTIFICATE)
        record_attempts(api, CERTIFICATE.id.key, attempt("running", "ordered", "challenge presented"))
        page = await (await owner(api)).get("certificate?owner=alice&name=web")
        assert steps(page)[2] == ("validated", "now")
        assert not page.has_form("certificate-renew")
        assert 'http-equiv="refresh"' in page.body


@pytest.mark.exhaustive
async def test_pending_request_page_becomes_certificate_page() -> None:
    address = "certificate?owner=alice&issuer=test&domain=example.com"
    async with open_api() as api:
        alice, key = await owner(api), "alice/test/example.com"
        record_attempts(api, key, attempt("running", "ordered"))
        page = await alice.get(address)
        assert "certificate is being requested" in page.text
        assert page.id("certificate-page").attributes["data-live"]
        record_attempts(api, key, attempt("failed", "ordered", error="no such zone"))
        page = await alice.get(address)
        assert "no such zone" in page.said
        assert page.text.lower().count("no such zone") == 1
        again = "certificate-request?owner=alice&domain=example.com&issuer=test&replaces=alice%2Ftest%2Fexample.com"
        assert page.root.all("a", class_="button", href=again)
        assert (await alice.json(address)).json["attempts"][0]["error"] == "no such zone"
        await api.harness.certificates.request(ALICE, certificate_params())
        page = await alice.get(address)
        assert page.id("certificate-page").all(id="chain")
        assert (await (await owner(api, username="bob")).get(address)).status == 404


@pytest.mark.exhaustive
async def test_flash_message_is_replaced_by_the_result() -> None:
    async with open_api() as api:
        api.harness.state.publish_certificate(CERTIFICATE)
        admin, address = await administrator(api), "certificate?owner=alice&name=web&said=renewing"
        record_attempts(api, CERTIFICATE.id.key, attempt("running", "ordered"))
        assert "The renewal has started" in (await admin.get(address)).id("flash").text
        record_attempts(api, CERTIFICATE.id.key, attempt("issued", "ordered"))
        assert (await admin.get(address)).id("flash").text == "The new certificate has been issued."
        renewal_state = RenewalState(leaf=CERTIFICATE.fingerprint, failures=2, error="no such zone", cause="dns")
        api.harness.state.renewals.put(CERTIFICATE.id.key, renewal_state)
        record_attempts(api, CERTIFICATE.id.key, attempt("failed", "ordered", error="no such zone"))
        page = await admin.get(address)
        assert page.id("flash").text == ""
        assert "The renewal failed again. no such zone" in page.said


@pytest.mark.exhaustive
async def test_failed_request_is_retried_with_all_parameters() -> None:
    async def refuse(step: str) -> None:
        raise IssuanceFailed("no")

    async with open_api(before=refuse) as api:
        request_body = {"san": "www.example.com,b.example.com", "key_type": "RSA3072", "labels": "env=prod"}
        with pytest.raises(IssuanceFailed):
            await api.harness.certificates.request(ALICE, certificate_params(name="shop", **request_body))
        alice = await owner(api)
        for address in ("certificate?owner=alice&name=shop", ""):
            page = await alice.get(address)
            again = next(link["href"] for link in page.root.all("a") if link["href"].startswith("certificate-request?"))
            form = (await alice.get(again)).form("certificate-request").values
            assert (form["issuer"], form["name"], form["key_type"]) == ("test", "shop", request_body["key_type"])
            assert str(form["domain"]).split() == ["example.com", *request_body["san"].split(",")]
            assert form["labels"] == request_body["labels"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("domain", "is_accepted"), [("example.com", True), ("exmaple.com", True), ("a..b", False)])
async def test_edited_request_ends_the_alert_of_the_failed_request(domain: str, is_accepted: bool) -> None:
    async with open_api() as api:
        alice = await owner(api)
        record_attempts(api, "alice/test/exmaple.com", attempt("failed", "ordered", error="no such zone"))
        edit_url = next(link["href"] for link in (await alice.get()).root.all("a") if link.text == "Edit the request")
        await alice.submit((await alice.get(edit_url)).form("certificate-request"), domain=domain)
        await trio.testing.wait_all_tasks_blocked()
        assert ("no such zone" not in (await alice.get()).text) == is_accepted


@pytest.mark.exhaustive
async def test_request_does_not_replace_the_failed_request_of_another_owner() -> None:
    async with open_api() as api:
        record_attempts(api, "bob/shop", attempt("failed", "ordered", error="no such zone"))
        alice = await owner(api)
        page = await alice.get("certificate-request?domain=example.com&issuer=test&replaces=bob/shop")
        assert "requested" in (await alice.submit(page.form("certificate-request"))).goes_to
        assert "no such zone" in (await (await owner(api, username="bob")).get()).text


@pytest.mark.exhaustive
async def test_only_failed_requests_can_be_dismissed() -> None:
    fields = {"owner": "alice", "issuer": "test", "domain": "example.com"}
    async with open_api() as api:
        alice, key = await owner(api), "alice/test/example.com"
        form = (await alice.get()).form("logout")
        token = {"form_token": form.values["form_token"]}
        assert (await alice.post("certificate-dismiss", fields | token)).status == 404
        record_attempts(api, key, attempt("failed", "ordered", error="no such zone"))
        home = await alice.get()
        assert "1 alert needs attention" in home.text
        page = await alice.follow(await alice.submit(home.form("certificate-dismiss")))
        assert "has been dismissed" in page.said
        assert "alert needs attention" not in page.text
        assert api.harness.certificates.list(ALL_CERTIFICATES) == []
        await api.harness.certificates.request(ALICE, certificate_params())
        assert (await alice.post("certificate-dismiss", fields | token)).status == 409


@pytest.mark.exhaustive
async def test_page_shows_chain_and_versions_and_survives_storage_outage() -> None:
    async with open_api() as api:
        stored = await api.harness.certificates.request(ALICE, certificate_params())
        admin, address = await administrator(api), "certificate?owner=alice&issuer=test&domain=example.com"
        page = await admin.get(address)
        assert stored.certificate.serial in (await admin.get(f"{address}&tab=history")).id("versions").text
        assert len(page.id("chain").one("ol").all("details")) >= 1
        found = (await admin.json(address)).json
        assert found["versions"][0]["serial"] == stored.certificate.serial
        assert found["chain"][0]["fingerprint"]
        assert "PRIVATE KEY" not in json.dumps(found)
        assert "BEGIN" not in page.body
        api.harness.storage.down = StorageUnavailable("sealed")
        page = await admin.get(address)
        assert page.status == 200
        assert "read from storage. sealed" in page.said
        assert not page.root.all(id="chain")
        assert stored.certificate.serial in page.id("details").text


async def test_manually_deleted_secret_is_not_reported_as_unreadable() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        await api.harness.storage.purge("certificates/alice/test/example.com")
        page = await (await administrator(api)).get("certificate?owner=alice&issuer=test&domain=example.com")
        assert "no longer in storage. Its secret was deleted directly in storage" in page.said


@pytest.mark.exhaustive
async def test_page_shows_host_reports_and_fetches() -> None:
    async with open_api() as api:
        api.harness.state.publish_certificate(CERTIFICATE)
        served = ServedCertificateProbe(ok=False, why="shows another one")
        old = InstalledCertificate(name="web", fingerprint="another", check="web-1:443", served=served)
        api.services.hosts.reports.accept_report(
            "alice", AgentHostReport(host="web-1", version="9.9", certificates=(old,))
        )
        busy = attrs.evolve(old, served=None, unseen="it answered 421")
        api.services.hosts.reports.accept_report("alice", AgentHostReport(host="mail-1", certificates=(busy,)))
        api.services.activity.fetches.record_fetch(
            CERTIFICATE.id, by="token t1", address="192.0.2.9", user_agent="curl/8 x"
        )
        await api.services.activity.fetches.flush()
        admin = await administrator(api)
        text = (await admin.get("certificate?owner=alice&name=web&tab=deployments")).id("certificate-page").text
        for words in (
            "web-1",
            "Outdated on host",
            "shows another one",
            "it answered 421",
            "token t1",
            "192.0.2.9",
            "curl/8",
        ):
            assert words in text
        assert "Earlier version" not in text
        api.harness.state.publish_certificate(
            replace(CERTIFICATE, serial="b", issued_at=to_unix_milliseconds(NOW + timedelta(hours=1)))
        )
        text = (await admin.get("certificate?owner=alice&name=web&tab=deployments")).id("certificate-page").text
        assert "Earlier version" in text


async def test_other_certificate_of_acme_client_is_not_outdated() -> None:
    async with open_api() as api:
        until = to_unix_milliseconds(NOW + timedelta(days=9))
        api.harness.state.publish_certificate(replace(CERTIFICATE, acme_account="certbot", others=f"a1:1:{until}"))
        served = ServedCertificateProbe(ok=False, why="shows another one", serial="a1")
        theirs = InstalledCertificate(name="web", fingerprint="another", serial="a1", check="web-1:443", served=served)
        api.services.hosts.reports.accept_report("alice", AgentHostReport(host="web-1", certificates=(theirs,)))
        text = (
            (await (await administrator(api)).get("certificate?owner=alice&name=web&tab=deployments")).id("hosts").text
        )
        assert "Deployed" in text
        assert not any(words in text for words in ("Outdated on host", "shows another one"))


@pytest.mark.exhaustive
async def test_buttons_match_permissions() -> None:
    async with open_api() as api:
        api.harness.state.publish_certificate(CERTIFICATE)
        address = "certificate?owner=alice&name=web"
        for browser, offered in (
            (await administrator(api), {"update", "revoke", "delete", "file"}),
            (await owner(api), {"update", "revoke", "delete", "file", "pkcs12"}),
            (await owner(api, Scope.READ), {"file", "pkcs12"}),
            (await owner(api, Scope.UPDATE), {"update"}),
        ):
            page = await browser.get(address)
            links = {
                link["href"].partition("?")[0].removeprefix("certificate-")
                for link in page.id("certificate-page").all("a")
            }
            assert links & {"update", "revoke", "delete", "file", "pkcs12"} == offered
            assert page.has_form("certificate-renew") == ("update" in offered)
            assert ("certificate-key?" in page.body) == ("pkcs12" in offered)


async def test_other_owners_certificate_is_not_found() -> None:
    async with open_api() as api:
        api.harness.state.publish_certificate(CERTIFICATE)
        bob = await owner(api, username="bob")
        for address in ("certificate?owner=alice&name=web", "certificate?owner=alice&name=nothing"):
            for response in (await bob.get(address), await bob.json(address)):
                assert response.status == 404
                assert "www.example" not in response.body
        for address in ("certificate", "certificate?owner=bob", "certificate?owner=bob&issuer=test"):
            assert (await bob.get(address)).status == 400


async def test_public_mode_shows_certificate_read_only() -> None:
    async with open_api() as api:
        api.harness.state.publish_certificate(CERTIFICATE)
        settings = api.services.settings
        settings.apply_config(attrs.evolve(settings.config, ui=UiConfig(public_read=True)))
        page = await Browser(api).get("certificate?owner=alice&name=web")
        assert "www.example" in page.text
        assert not page.id("certificate-page").all("form")
        assert not page.root.all("details", id="download-menu")


async def test_record_written_by_another_program_is_shown() -> None:
    async with open_api() as api:
        odd = Certificate(domain="odd", issuer="gone", owner="alice", expires="soon", labels="=,", san=",,")
        api.harness.state.publish_certificate(odd)
        record_attempts(
            api, odd.id.key, {"began": "?", "outcome": "new", "steps": [{}], "records": [{"name": "a", "value": "b"}]}
        )
        page = await (await administrator(api)).get("certificate?owner=alice&issuer=gone&domain=odd")
        assert page.status == 200
        assert "Not planned" in page.text


@pytest.mark.exhaustive
async def test_deployments_are_paginated_also_with_a_url_without_tab():
    async with open_api() as api:
        api.harness.state.publish_certificate(CERTIFICATE)
        installed = (InstalledCertificate(name="web", fingerprint=CERTIFICATE.fingerprint),)
        for number in range(51):
            api.services.hosts.reports.accept_report(
                "alice", AgentHostReport(host=f"web-{number:02}", certificates=installed)
            )
        admin = await administrator(api)
        first_page = await admin.get("certificate?owner=alice&name=web&tab=deployments")
        for address in (first_page.root.one("a", rel="next")["href"], "certificate?owner=alice&name=web&offset=50"):
            assert (await admin.get(address)).id("hosts").one("th", scope="row").text == "web-50"
