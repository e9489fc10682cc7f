"""A certificate has one status, its page has one banner, and the main button leads to the cause."""

from __future__ import annotations

import re
from datetime import timedelta

import pytest
from msgspec.structs import replace

from acme_manager.common.errors import IssuerUnavailable
from acme_manager.domain.certificates.certificate import encode_quoted_text
from acme_manager.domain.health.health import HealthReason, evaluate_health
from acme_manager.domain.health.status import describe_health
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.times import format_go_time
from acme_manager.domain.versions.check import list_version_warnings
from acme_manager.server.services.certificates import reading
from tests.unit.admin_cli.cli import Cli
from tests.unit.server.access.caller import Caller
from tests.unit.server.access.harness import DOMAIN, Scene, open_scene
from tests.unit.server.access.principals import Principal
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import NOW
from tests.unit.server.web.browser import Element, parse_html

PAGE = f"certificate?owner=shop&issuer=test&domain={DOMAIN}"


async def read_page(scene: Scene, address: str, principal: Principal = Principal.ADMINISTRATOR) -> Element:
    return parse_html((await scene.send(principal, "GET", f"/ui/{address}", "", None)).text)


async def list_main_buttons(scene: Scene, principal: Principal = Principal.ADMINISTRATOR) -> list[str]:
    return [button.text for button in (await read_page(scene, PAGE, principal)).all(class_="primary")]


async def break_dns_credentials(scene: Scene) -> None:
    fields = {"RFC2136_NAMESERVER": "127.0.0.1:1", "RFC2136_TSIG_KEY": "acme", "RFC2136_TSIG_SECRET": "c2VjcmV0"}
    await Caller(scene).send(
        "PUT", "/dns/credentials/shop", {"provider": "rfc2136", "zones": [DOMAIN], "fields": fields}, 201
    )
    publish_dns_certificate(scene, remaining_days=30)
    record_dns_test(scene, "bad key")


def publish_dns_certificate(scene: Scene, *, remaining_days: int) -> None:
    expires = format_go_time(NOW + timedelta(days=remaining_days))
    scene.harness.state.publish_certificate(
        replace(scene.certificate, dns_challenge="auto", http_challenge="", expires=expires)
    )


def record_dns_test(scene: Scene, error: str) -> None:
    credentials = scene.services.settings.config.dns_credentials["shop"]
    scene.services.issuer_settings.dns_status.record_test(credentials, DOMAIN, error)


def fail_renewal(scene: Scene, cause: str = "credentials") -> None:
    failure = RenewalState(leaf=scene.certificate.fingerprint, failures=3, error="bad key", cause=cause, retry_at=NOW)
    scene.harness.state.publish_renewal_state(scene.certificate.key, failure)


@pytest.mark.exhaustive
async def test_main_button_fixes_the_cause_if_the_viewer_may(tmp_path):
    async with open_scene(tmp_path) as scene:
        await break_dns_credentials(scene)
        assert await list_main_buttons(scene) == ["Edit DNS credentials"]
        fail_renewal(scene)
        assert await list_main_buttons(scene) == ["Edit DNS credentials"]
        assert await list_main_buttons(scene, Principal.MEMBER) == []
        record_dns_test(scene, "")
        assert await list_main_buttons(scene, Principal.MEMBER) == ["Renew now"]
        record_dns_test(scene, "bad key")
        publish_dns_certificate(scene, remaining_days=0)
        assert await list_main_buttons(scene) == ["Edit DNS credentials"]


@pytest.mark.exhaustive
async def test_pages_name_the_blocking_credentials_only_to_viewers_of_their_alert(tmp_path):
    async with open_scene(tmp_path) as scene:
        await break_dns_credentials(scene)
        assert "DNS credentials shop" in (await read_page(scene, PAGE)).text
        for address in (PAGE, "", "certificates", "health", "find?q=store"):
            text = (await read_page(scene, address, Principal.MEMBER)).text
            assert "Renewal blocked" in text
            assert "DNS credentials shop" not in text
            headers = await scene.credentials(Principal.MEMBER, "/ui/") | {"Accept": "application/json"}
            client = scene.acme_test_server.http.app.test_client(use_cookies=False)
            document = str(await (await client.get(f"/ui/{address}", headers=headers)).get_json())
            assert DOMAIN in document
            assert "DNS credentials shop" not in document, address


@pytest.mark.exhaustive
async def test_interfaces_show_one_status_and_the_cause_with_its_consequence(tmp_path, monkeypatch):
    async with open_scene(tmp_path) as scene, serving(scene.acme_test_server.http.app) as server:
        await break_dns_credentials(scene)
        fail_renewal(scene)
        cli = Cli(scene, server.url)
        assert re.search(r"STATUS +HEALTH\n.*Renewal failed +At risk", await cli.text("certificate list"), re.DOTALL)
        assert re.search(r"Health: +At risk\n", await cli.text(f"certificate show {DOMAIN}"))
        assert re.search(r"HEALTH +OUTAGE +REASONS", await cli.text("health"))
        assert (await Caller(scene).get(f"/search?q={DOMAIN}"))["results"][0]["status_label"] == "At risk"
        for module in ("resources.status", "commands.search"):
            monkeypatch.setattr(f"acme_manager.admin_cli.{module}.is_terminal", lambda _stream: True)
        for command in ("certificate list", f"certificate show {DOMAIN}", "health", f"search {DOMAIN}"):
            assert "At risk: Renewal failed" in await cli.text(command)
        for address in (PAGE, "certificates", "health"):
            assert "At risk Renewal failed" in (await read_page(scene, address)).text
        (alert,) = await Caller(scene).get("/alerts?q=credentials")
        assert f"Consequence: Renewal failed: {DOMAIN}" in await cli.text(f"alert show {alert['id']}")
        assert (await read_page(scene, "")).one(class_="consequences").text == f"Renewal failed: {DOMAIN}"
        (row,) = [
            row
            for row in (await read_page(scene, "", Principal.MEMBER)).all(class_="alert")
            if "Renewal failed" in row.text
        ]
        assert "An administrator" in row.one(class_="alert-main").text
        assert not row.one(class_="alert-action").text

        scene.services.issuer_health.record_check("test", IssuerUnavailable("no connection"))
        banner = (await read_page(scene, PAGE)).one(id="certificate-page").one(class_="note")
        assert banner.text.count("DNS credentials shop") == 1
        assert "Issuer test is unavailable" in banner.one(class_="other-notice").text


def test_each_label_has_one_color_and_an_exposed_key_precedes_other_risks():
    failing = HealthReason(code="failing", message="", outage_at=NOW + timedelta(days=9))
    exposed = HealthReason(code="key_disclosed", message="", is_critical=True)
    for reasons, days, expected in (
        ([], 0, ("quiet", "Not verified")),
        ([failing], 0, ("warn", "At risk: Renewal failed")),
        ([failing], 8, ("bad", "Critical risk: Renewal failed")),
        ([failing, exposed], 0, ("bad", "Critical risk: Key exposed")),
        ([failing, exposed], 9, ("bad", "Outage: Renewal failed")),
    ):
        status = describe_health(evaluate_health(reasons, NOW + timedelta(days=days)))
        assert (status.severity, status.text) == expected


@pytest.mark.exhaustive
async def test_banner_states_the_expiry_the_cause_and_who_can_fix_it_once(tmp_path, monkeypatch):
    monkeypatch.setattr(
        reading, "list_version_warnings", lambda stored, _: list_version_warnings(stored, NOW + timedelta(days=100))
    )
    async with open_scene(tmp_path) as scene:
        await break_dns_credentials(scene)
        fail_renewal(scene)
        publish_dns_certificate(scene, remaining_days=0)
        banner = (await read_page(scene, PAGE)).one(id="certificate-page").one(class_="note")
        assert banner.text.count("expired") == 1
        assert "rejects the credentials" not in banner.text
        banner = (await read_page(scene, PAGE, Principal.MEMBER)).one(id="certificate-page").one(class_="note")
        assert banner.text.count("An administrator") == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("remaining_days", [30, 390])
@pytest.mark.parametrize("cause", ["credentials", "timeout"])
async def test_renewal_of_an_exposed_key_is_offered_only_while_it_can_work(
    tmp_path, monkeypatch, cause, remaining_days
):
    async with open_scene(tmp_path) as scene:
        monkeypatch.setattr(type(scene.harness.state), "is_key_disclosed", lambda *_: True)
        await break_dns_credentials(scene)
        publish_dns_certificate(scene, remaining_days=remaining_days)
        fail_renewal(scene, cause)
        assert await list_offers_for_exposed_key(scene) == (["Edit DNS credentials"], "Edit DNS credentials", [])
        assert await list_offers_for_exposed_key(scene, Principal.MEMBER) == ([], "View certificate", [])
        record_dns_test(scene, "")
        assert await list_offers_for_exposed_key(scene) == (["Renew now"], "Retry now", ["renew"])


@pytest.mark.exhaustive
async def test_exposed_key_without_dns_credentials_leads_to_their_setup(tmp_path, monkeypatch):
    async with open_scene(tmp_path) as scene:
        monkeypatch.setattr(type(scene.harness.state), "is_key_disclosed", lambda *_: True)
        publish_dns_certificate(scene, remaining_days=30)
        assert await list_offers_for_exposed_key(scene) == (["Replace key…"], "Replace key…", [])
        fail_renewal(scene, "timeout")
        assert await list_offers_for_exposed_key(scene) == (["Set up DNS credentials"], "Set up DNS credentials", [])


@pytest.mark.exhaustive
async def test_renewal_is_not_offered_for_the_csr_of_an_exposed_key(tmp_path, monkeypatch):
    async with open_scene(tmp_path) as scene:
        monkeypatch.setattr(type(scene.harness.state), "is_key_disclosed", lambda *_: True)
        scene.harness.state.publish_certificate(
            replace(scene.certificate, quoted_csr=encode_quoted_text(csr_for(DOMAIN)))
        )
        assert await list_offers_for_exposed_key(scene) == (["Replace key…"], "Replace key…", [])
        fail_renewal(scene, "timeout")
        _, _, api_actions = await list_offers_for_exposed_key(scene)
        assert api_actions == []


async def list_offers_for_exposed_key(
    scene: Scene, principal: Principal = Principal.ADMINISTRATOR
) -> tuple[list[str], str, list[str]]:
    """Return the main buttons of the certificate's page and of its alert, and an administrator's API actions."""
    (row,) = [row for row in (await read_page(scene, "", principal)).all(class_="alert") if "Key exposed" in row.text]
    (alert,) = await Caller(scene).get("/alerts?q=exposed")
    actions = [action["name"] for action in alert["actions"]]
    return await list_main_buttons(scene, principal), row.one(class_="alert-action").text, actions
