"""What an incident's pages and commands offer: the plain cause, the action that can work, and silences."""

from __future__ import annotations

from datetime import timedelta

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from acme_manager.common.errors import IssuanceFailed, IssuerUnavailable
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.times import format_go_time
from tests.unit.admin_cli.cli import Cli
from tests.unit.server.access import harness
from tests.unit.server.access.caller import Caller
from tests.unit.server.access.harness import DOMAIN, Scene, open_scene
from tests.unit.server.access.principals import Principal
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.harness import NOW, certificate_params

pytestmark = pytest.mark.exhaustive

MOVE = "Move to another issuer"


async def read_page(scene: Scene, address: str, principal: Principal = Principal.ADMINISTRATOR) -> str:
    return (await scene.send(principal, "GET", f"/ui/{address}", "", None)).text


async def test_move_is_the_main_action_only_while_the_ca_is_down(tmp_path):
    async with open_scene(tmp_path) as scene:
        failure = RenewalState(
            leaf=scene.certificate.fingerprint, failures=3, error="errno 111", cause="ca_unavailable", retry_at=NOW
        )
        scene.harness.state.publish_renewal_state(scene.certificate.key, failure)
        scene.services.issuer_health.record_check("test", IssuerUnavailable("no connection"))
        (alert,) = await Caller(scene).get("/alerts?q=unavailable")
        assert [consequence["title"] for consequence in alert["consequences"]] == [f"Renewal failed: {DOMAIN}"]
        assert alert["move_from_issuer"] == "test"
        overview = await read_page(scene, "")
        assert overview.index(MOVE) < overview.index("Retry all")
        for address in ("", "issuer?name=test", f"certificate?owner=shop&issuer=test&domain={DOMAIN}"):
            assert MOVE in await read_page(scene, address)
            assert MOVE not in await read_page(scene, address, Principal.MEMBER)
        scene.services.issuer_health.record_check("test", None)
        assert MOVE not in await read_page(scene, "")


async def test_move_is_not_offered_for_an_issuer_without_certificates(tmp_path):
    async with open_scene(tmp_path) as scene:
        await Caller(scene).send("PUT", "/issuers/mistyped", {"ca_dir_url": "https://ca.test/mistyped"}, 201)
        scene.services.issuer_health.record_check("mistyped", IssuerUnavailable("no connection"))
        (alert,) = await Caller(scene).get("/alerts?q=mistyped")
        assert not alert["move_from_issuer"]
        for address in ("", "issuer?name=mistyped"):
            assert MOVE not in await read_page(scene, address)


async def test_alert_of_an_unavailable_issuer_names_only_a_healthy_fallback(tmp_path):
    async with open_scene(tmp_path) as scene:
        settings = {"ca_dir_url": "https://ca.test/primary", "fallback": ["test"]}
        await Caller(scene).send("PUT", "/issuers/primary", settings, 201)
        scene.services.issuer_health.record_check("primary", IssuerUnavailable("errno 111"))
        for fallback_error in (None, IssuerUnavailable("no connection")):
            scene.services.issuer_health.record_check("test", fallback_error)
            (alert,) = await Caller(scene).get("/alerts?q=errno")
            assert alert["cause"].endswith("can fail over to: test.") is (fallback_error is None)
            assert alert["error"] == "Errno 111."


async def test_retry_is_the_main_action_once_the_dns_credentials_work_again(tmp_path):
    async with open_scene(tmp_path) as scene:
        fields = {"RFC2136_NAMESERVER": "127.0.0.1:1", "RFC2136_TSIG_KEY": "acme", "RFC2136_TSIG_SECRET": "c2VjcmV0"}
        settings = {"provider": "rfc2136", "zones": [DOMAIN], "fields": fields}
        await Caller(scene).send("PUT", "/dns/credentials/shop", settings, 201)
        credentials = scene.services.settings.config.dns_credentials["shop"]
        scene.harness.state.publish_certificate(replace(scene.certificate, dns_challenge="auto", http_challenge=""))
        failure = RenewalState(
            leaf=scene.certificate.fingerprint, failures=3, error="bad key", cause="credentials", retry_at=NOW
        )
        scene.harness.state.publish_renewal_state(scene.certificate.key, failure)
        assert "Check DNS credentials" in await read_page(scene, "")
        scene.services.issuer_settings.dns_status.record_test(credentials, DOMAIN, "bad key")
        assert "Edit DNS credentials" in await read_page(scene, "")
        unreachable = replace(failure, cause="dns", runbook_key="DNS provider unavailable")
        scene.harness.state.publish_renewal_state(scene.certificate.key, unreachable)
        assert "Edit DNS credentials" in await read_page(scene, "")
        scene.harness.state.publish_renewal_state(scene.certificate.key, failure)
        scene.services.issuer_settings.dns_status.record_test(credentials, DOMAIN, "")
        overview = await read_page(scene, "")
        assert "Check DNS credentials" not in overview
        assert overview.index("Retry now") < overview.index("no longer detected")


async def test_outage_on_a_host_precedes_an_earlier_expiry_that_no_host_reports(tmp_path):
    async with open_scene(tmp_path) as scene:
        params = certificate_params(domain="unused.shop.example", issuer="test")
        unused = (await scene.services.certificates.actions.request(scene.plain_token, params)).certificate
        scene.harness.state.publish_renewal_state(
            unused.key, RenewalState(leaf=unused.fingerprint, failures=1, error="no")
        )
        for days, certificate in ((2, unused), (1, scene.certificate)):
            scene.harness.state.publish_certificate(
                replace(certificate, expires=format_go_time(NOW - timedelta(days=days)))
            )
        first, *_ = await Caller(scene).get("/alerts")
        assert first["outage_confirmed"]
        assert "unused" not in first["title"]
        banner = (await read_page(scene, "")).partition("Clients get TLS errors for")[2].partition("</a>")[0]
        assert banner.endswith(f">{DOMAIN}")


async def test_commands_silence_an_alert_and_refuse_to_retry_a_failed_edit(tmp_path, monkeypatch):
    async def refuse(_step):
        raise IssuanceFailed("the CA refuses")

    with capture_logs():
        async with (
            open_scene(tmp_path, harness.given_failed_request) as scene,
            serving(scene.acme_test_server.http.app) as server,
        ):
            cli = Cli(scene, server.url)
            alert_id = scene.values["alert"]
            assert "Silenced until" in await cli.text(f"alert silence {alert_id} --duration 12h --reason maintenance")
            assert "(silenced)" in await cli.text("alert list")
            assert "maintenance" in await cli.text("alert list-silences")
            assert "End silence" in await read_page(scene, "")
            await cli.run(f"alert unsilence {alert_id}")
            await cli.run(f"alert unsilence {alert_id}", expect=1)

            await cli.run(f"alert dismiss {alert_id}")
            monkeypatch.setattr(scene.harness.ca, "_before", refuse)
            edit = {"issuer": "test", "domain": DOMAIN, "san": "more.shop.example"}
            await Caller(scene, Principal.PLAIN_TOKEN).send("PUT", "/certificate", edit, 500)
            (alert,) = await cli.json("alert list refuses")
            assert [action["name"] for action in alert["actions"]] == ["dismiss"]
            assert "a failed change can't be retried" in await cli.text(f"alert retry {alert['id']}", expect=1)


async def test_token_form_names_what_is_missing_to_cover_a_certificate(tmp_path):
    async with open_scene(tmp_path) as scene:
        scene.harness.state.publish_certificate(replace(scene.certificate, san="more.shop.example"))
        address = f"token-create?username=shop&scope=read&domains={DOMAIN}"
        page = await read_page(scene, address)
        assert "The token covers 0 of" in page
        assert "also allow more.shop.example" in page
        assert "The token covers 1 of" in await read_page(scene, f"{address}+more.shop.example")
        assert "more.shop.example" not in await read_page(scene, address, Principal.OTHER_MEMBER)


@pytest.mark.usefixtures("full_layout")
async def test_all_matches_of_a_search_have_the_same_actions_as_selected_rows(tmp_path):
    async with open_scene(tmp_path) as scene:
        serials = []
        for number in range(3):
            params = certificate_params(domain=f"match{number}.shop.example")
            serials.append(
                (await scene.services.certificates.actions.request(scene.plain_token, params)).certificate.serial
            )
        assert "Select all 3 matches" in await read_page(scene, "certificates?q=match&limit=1")
        form = (await read_page(scene, "certificates?q=match&limit=1&select_all=yes")).partition('id="all-matches"')[2]
        assert all(text in form for text in (*serials, "Renew", "Replace", "Edit labels", "Change owner", "Revoke"))


async def test_corrected_request_through_the_api_ends_its_alert(tmp_path, monkeypatch):
    async def refuse(_step):
        raise IssuanceFailed("the CA refuses")

    async with open_scene(tmp_path) as scene:
        caller = Caller(scene, Principal.PLAIN_TOKEN)
        request = {"issuer": "test", "name": "corrected"}
        with monkeypatch.context() as patch:
            patch.setattr(scene.harness.ca, "_before", refuse)
            await caller.send("POST", "/certificate", {**request, "domain": "tpyo.shop.example"}, 500)
        assert len(await caller.get("/alerts?q=refuses")) == 1
        await caller.send("POST", "/certificate", {**request, "domain": "typo.shop.example"}, 201)
        assert await caller.get("/alerts?q=refuses") == []
