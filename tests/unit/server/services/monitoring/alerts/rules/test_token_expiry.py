"""A token's end date, as its hosts, ACME clients and API clients experience it."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

import attrs
import pytest
import trio
from msgspec.structs import replace
from prometheus_client import CollectorRegistry

from acme_manager.domain.access.token import FULL_ACCESS_SCOPES, Token, encode_bearer_token
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.times import format_rfc3339, to_unix_milliseconds
from acme_manager.server.services.collections.collection import Collection
from acme_manager.server.services.hosts.reports import registry
from acme_manager.server.services.hosts.reports.record import encode_host_report
from acme_manager.server.services.hosts.streams.disconnects import DisconnectDetector
from acme_manager.server.services.hosts.streams.presence import HostPresence
from tests.unit.server.acme_server.harness import AcmeTestServer, open_acme_test_server
from tests.unit.server.api.cluster.forecasts import issued
from tests.unit.server.api.harness import ADMIN, Api
from tests.unit.server.services.access.tokens.cleaner import make_token_cleaner
from tests.unit.server.services.harness import (
    ALICE,
    NOW,
    Harness,
    MovableClock,
    certificate_params,
    open_harness,
    token_params,
)
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts
from tests.unit.server.web.browser import administrator

DAY = timedelta(days=1)
SHOP = "shop.example.com"


@attrs.frozen
class Site:
    server: AcmeTestServer
    harness: Harness
    clock: MovableClock

    async def go_to_day(self, day: float) -> None:
        """Move the clock, and run every cleanup."""
        await self.harness.services.activity.fetches.flush()
        self.clock.at = NOW + day * DAY
        await self.harness.base.collections.clean_up()
        await self.server.acme.clean_up_expired_records()
        await make_token_cleaner(self.harness, CollectorRegistry()).report_and_remove_expired()

    async def create_token(self, duration: str = "90d", **fields: Any) -> tuple[Token, str]:
        params = token_params(username="alice", scope=FULL_ACCESS_SCOPES, duration=duration, **fields)
        return await self.harness.tokens.create_token(params)

    async def call(self, bearer: str) -> str:
        response = await self.server.http.get("/api/v1/hosts", headers={"Authorization": f"Bearer {bearer}"})
        await self.harness.services.activity.fetches.flush()
        return await response.get_data(as_text=True)

    async def call_as_agent(self, bearer: str, forwarded_for: str = "10.0.0.1") -> None:
        headers = {
            "Authorization": f"Bearer {bearer}",
            "User-Agent": "acme-manager-client/0.4.0",
            "X-Forwarded-For": forwarded_for,
        }
        await self.server.http.get("/api/v1/certificate/metadata", headers=headers)

    async def report(self, bearer: str, domain: str = "", host: str = "gate") -> int:
        """Report a certificate, or else only a fresh CRL."""
        now = self.clock.at
        crl = {"issuer": "test", "this_update": format_rfc3339(now), "next_update": format_rfc3339(now + 14 * DAY)}
        installed = {"issuer": "test", "domain": domain, "fingerprint": domain}
        body = {"host": host, "certificates": [installed] if domain else [], "crls": [] if domain else [crl]}
        headers = {"Authorization": f"Bearer {bearer}"}
        response = await self.server.http.post("/api/v1/certificate/report", json=body, headers=headers)
        await self.harness.services.activity.fetches.flush()
        return response.status_code

    async def read(self, path: str) -> Any:
        return await (await self.server.http.get(f"/api/v1/{path}", headers=ADMIN)).get_json()

    async def read_page(self, path: str) -> str:
        api = Api(harness=self.harness, services=self.harness.services, app=self.server.http.app)
        return (await (await administrator(api)).get(path)).text

    async def list_alerts(self) -> dict[str, Alert]:
        return dict(await compute_notified_alerts(self.harness.services.monitoring.alerts.collector, None))

    async def find_alert(self, token: Token) -> Alert | None:
        return (await self.list_alerts()).get(f"token {token.id}")

    def build_detector(self) -> DisconnectDetector:
        ring = self.harness.cluster
        reports = self.harness.services.hosts.reports
        return DisconnectDetector(
            ring=ring,
            presence=HostPresence(ring, reports),
            reports=reports,
            renames=self.harness.services.hosts.renames,
            state=self.harness.state,
            clock=self.clock,
            fetches=self.harness.services.activity.fetches,
        )

    async def check_hosts(self) -> None:
        with trio.move_on_after(45):
            await self.build_detector().check_forever()

    def disconnect(self) -> None:
        reports = self.harness.services.hosts.reports
        host = reports.all_reports()["alice/gate"]
        reports.publish_report(replace(host, keeps_stream=True, disconnected_at=to_unix_milliseconds(self.clock.at)))


@asynccontextmanager
async def open_site() -> AsyncIterator[Site]:
    clock = MovableClock()
    async with open_acme_test_server(clock=clock) as server:
        await server.harness.services.activity.fetches.flush()  # a new installation, which has lost no token uses
        yield Site(server, server.harness, clock)


@pytest.mark.exhaustive
async def test_acme_client_is_announced_kept_and_readmitted_years_later():
    async with open_site() as site:
        token = await site.server.token(duration="40d")
        client = site.server.client()
        await client.register(await site.server.eab(token))
        await client.certificate(SHOP)
        assert await site.list_alerts() == {}
        await site.go_to_day(31)
        alert = await site.find_alert(token)
        assert abs(alert.by - (NOW + 90 * DAY)) < DAY
        assert SHOP in alert.detail
        assert f"token extend {token.id}" in alert.detail
        assert "--duration never" in alert.detail
        assert [problem["kind"] for problem in await site.read("health")] == ["token"]
        assert "depends on the token" in await site.read_page("")
        for day, consequence in ((41, ""), (88, "Renewal overdue"), (200, "Expired"), (800, "Expired")):
            await site.go_to_day(day)
            (alert,) = (await site.list_alerts()).values()
            assert (alert.key, alert.worse) == (f"token {token.id}", NOW + 40 * DAY if day < 90 else alert.by)
            assert consequence in alert.detail
        _, problem = await client.order(SHOP)
        assert problem["detail"].startswith("token expired: ask an administrator to run 'acme-manager token extend")
        await site.harness.tokens.extend_token(token.id, "")
        await client.certificate(SHOP)
        assert await site.find_alert(token) is None


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_same_client", [True, False])
async def test_acme_client_that_registers_with_another_token_ends_the_alert(is_same_client):
    async with open_site() as site:
        await (await site.server.registered(duration="40d")).certificate(SHOP)
        (token,) = site.harness.tokens.list_tokens()
        await site.go_to_day(35 if is_same_client else 0)
        await (await site.server.registered()).certificate(SHOP)
        for day in (36, 45):
            await site.go_to_day(day)
            assert (await site.find_alert(token) is None) == is_same_client


@pytest.mark.exhaustive
async def test_trust_only_host_is_refused_without_an_outage_and_continues_after_an_extension():
    async with open_site() as site:
        token, bearer = await site.create_token()
        await site.go_to_day(70)
        assert await site.report(bearer) == 204
        alert = await site.find_alert(token)
        assert alert.by == NOW + 90 * DAY
        assert "Hosts that depend on the token: gate." in alert.detail
        for day in (90, 116, 600):
            await site.go_to_day(day)
            (alert,) = (await site.list_alerts()).values()
            assert "The agent on gate is refused because its token has expired" in alert.detail
            assert alert.by is None
            (host,) = await site.read("hosts")
            assert (host["refused"], host["status"], host["display_status"]["label"]) == (True, "attention", "Refused")
            assert "token extend" in host["remedy"]
            assert "--duration never" in host["remedy"]
            assert 'host="gate"' not in await (await site.server.http.get("/metrics", headers=ADMIN)).get_data(
                as_text=True
            )
        assert "Refused" in await site.read_page("hosts")
        assert site.harness.services.hosts.catalogue.list_offline_hosts() == []
        assert f"token extend {token.id}" in await site.call(bearer)
        await site.harness.tokens.extend_token(token.id, "1y")
        assert await site.report(bearer) == 204
        assert await site.list_alerts() == {}


async def test_extension_reports_no_crl_outage_before_the_agents_next_run(autojump_clock):
    async with open_site() as site:
        token, bearer = await site.create_token()
        await site.report(bearer)
        await site.go_to_day(120)
        await site.check_hosts()
        await site.harness.tokens.extend_token(token.id, "")
        assert await site.read("health") == []
        await site.report(bearer)
        await site.go_to_day(140)
        assert [problem["kind"] for problem in await site.read("health")] == ["host"]


@pytest.mark.exhaustive
async def test_agent_that_has_lost_its_rotated_secret_is_refused_instead_of_offline(autojump_clock):
    async with open_site() as site:
        token, original = await site.create_token("200d", machine="agent", domains=("*",))
        bearer = original
        for day in (45, 46, 100):
            await site.go_to_day(day)
            _, bearer = await site.harness.tokens.renew_token(bearer)
            await site.report(bearer)
        await site.go_to_day(110)
        for sent, is_refused in ((encode_bearer_token(token.id, "guess"), False), (original, True), (bearer, False)):
            await site.report(sent)
            await site.check_hosts()
            (host,) = await site.read("hosts")
            assert host["refused"] == is_refused
        await site.go_to_day(201)
        assert "token extend" in await site.call(original), "an agent shows the response to its oldest secret"


async def test_rotation_without_a_later_report_is_no_evidence_of_a_lost_secret():
    async with open_site() as site:
        _, bearer = await site.create_token("200d", machine="agent", domains=("*",))
        await site.report(bearer)
        for day in (45, 46):
            await site.go_to_day(day)
            _, bearer = await site.harness.tokens.renew_token(bearer)
        await site.go_to_day(199)
        assert [host["status"] for host in await site.read("hosts")] == ["offline"]
        await site.go_to_day(201)
        (host,) = await site.read("hosts")
        assert "token extend" in host["remedy"]


async def test_refused_host_fails_with_its_certificate():
    async with open_site() as site:
        site.harness.state.publish_certificate(issued(SHOP, age=0))
        token, bearer = await site.create_token("20d")
        for day in (19, 21):
            await site.go_to_day(day)
            await site.report(bearer, SHOP)
            assert (await site.find_alert(token)).by == NOW + 90 * DAY
        assert "The agent on gate is refused" in json.dumps(await site.read("health"))
        assert "offline" not in json.dumps(await site.read("forecast"))


async def test_agent_that_had_stopped_keeps_its_problem_keys_and_its_crl_outage():
    async with open_site() as site:
        token, bearer = await site.create_token()
        await site.report(bearer)
        site.disconnect()
        keys = []
        for day in (89, 91):
            await site.go_to_day(day)
            found = await site.harness.services.monitoring.alerts.collector.list_all_problems()
            keys.append({(problem.key, problem.notification_key) for problem in found.problems})
        assert keys[0] == keys[1]
        assert (await site.find_alert(token)).by == NOW + 14 * DAY


@pytest.mark.exhaustive
@pytest.mark.parametrize(("action", "cause"), [("rotate_secret", "has a newer secret"), ("revoke_token", "is revoked")])
async def test_ended_secret_needs_a_new_token(action, cause):
    async with open_site() as site:
        token, bearer = await site.create_token()
        await site.report(bearer)
        await site.go_to_day(0.1)
        await getattr(site.harness.tokens, action)(token.id)
        site.disconnect()
        (alert,) = (await site.list_alerts()).values()
        assert alert.title == f"The agent on gate is refused because its token {cause}"
        assert "token extend" not in alert.detail
        _, bearer = await site.create_token()
        await site.report(bearer)
        assert await site.list_alerts() == {}


@pytest.mark.exhaustive
@pytest.mark.parametrize("fields", [{"renewable_for": "2y"}, {"machine": "agent", "duration": "", "domains": ("*",)}])
async def test_agent_that_renews_in_time_raises_no_alert_and_is_not_refused_when_it_stops(fields):
    async with open_site() as site:
        _, bearer = await site.create_token(**fields)
        for day in range(25, 201, 25):
            await site.go_to_day(day)
            await site.report(bearer)
            assert await site.list_alerts() == {}
            _, bearer = await site.harness.tokens.renew_token(bearer)
        await site.go_to_day(280)
        assert [host["status"] for host in await site.read("hosts")] == ["offline"]
        assert await site.report(bearer) == 204


@pytest.mark.exhaustive
@pytest.mark.parametrize("day_of_move", [85, 95])
async def test_token_is_released_when_its_last_host_has_moved(day_of_move):
    async with open_site() as site:
        token, old_bearer = await site.create_token()
        _, new_bearer = await site.create_token("")
        for day in (0, day_of_move):
            await site.go_to_day(day)
            await site.report(old_bearer, host="gate")
            await site.report(old_bearer, host="proxy")
        await site.report(new_bearer, host="gate")
        assert "Hosts that depend on the token: proxy." in (await site.find_alert(token)).detail
        await site.report(new_bearer, host="proxy")
        assert await site.list_alerts() == {}
        await site.go_to_day(96)
        assert site.harness.state.tokens.get(token.id) is None


@pytest.mark.exhaustive
@pytest.mark.parametrize("other_domain", [SHOP, "mail.example.com"], ids=["two machines", "two agents"])
async def test_second_token_under_one_host_name_hides_no_expiry(other_domain):
    async with open_site() as site:
        token, bearer = await site.create_token(domains=(SHOP,))
        _, other_bearer = await site.create_token("", domains=(other_domain,))
        for day in (88, 89, 91, 93 if other_domain == SHOP else 300):
            await site.go_to_day(day)
            await site.report(bearer, SHOP)
            await site.go_to_day(day + 0.01)
            await site.report(other_bearer, other_domain)
        assert "Hosts that depend on the token: gate." in (await site.find_alert(token)).detail


async def test_all_senders_of_an_earlier_release_count_until_the_next_report(monkeypatch):
    async with open_site() as site:
        token, old_bearer = await site.create_token()
        _, new_bearer = await site.create_token("")
        with monkeypatch.context() as patch:
            patch.setattr(registry, "track_current_senders", lambda report, *_: report)
            await site.report(old_bearer)
            await site.report(new_bearer)
        (host,) = site.harness.services.hosts.reports.all_reports().values()
        assert json.loads(encode_host_report(host)).keys() == {"at", "report", "senders", "crl_senders"}
        await site.go_to_day(91)
        assert await site.find_alert(token)
        await site.report(new_bearer)
        assert await site.list_alerts() == {}


@pytest.mark.exhaustive
@pytest.mark.parametrize("knows_secret", [True, False])
async def test_only_the_secret_keeps_an_expired_api_token_and_its_alert(knows_secret):
    async with open_site() as site:
        token, bearer = await site.create_token()
        await site.go_to_day(85)
        await site.call(bearer)
        assert (await site.find_alert(token)).by == NOW + 90 * DAY
        for day in (100, 130, 160):
            await site.go_to_day(day)
            await site.call(bearer if knows_secret else encode_bearer_token(token.id, "guess"))
        assert bool(await site.find_alert(token)) == knows_secret
        assert bool(site.harness.state.tokens.get(token.id)) == knows_secret


async def test_short_lived_token_of_a_finished_job_is_removed_without_an_alert():
    async with open_site() as site:
        token, bearer = await site.create_token("1d")
        await site.call(bearer)
        for day in (0.9, 1.1):
            await site.go_to_day(day)
            assert await site.list_alerts() == {}
        assert site.harness.state.tokens.get(token.id) is None


async def test_cleanup_keeps_a_token_after_a_restart_and_while_its_dependents_are_unknown(monkeypatch):
    async with open_site() as site:
        used, bearer = await site.create_token()
        await site.create_token()
        await site.report(bearer)
    async with open_harness(site.harness.storage, clock=site.clock) as restarted:
        await restarted.services.activity.fetches.flush()
        site.clock.at += 400 * DAY
        cleaner = make_token_cleaner(restarted, CollectorRegistry())
        with monkeypatch.context() as patch:
            patch.setattr(Collection, "is_complete", False)
            await cleaner.report_and_remove_expired()
        assert len(restarted.tokens.list_tokens()) == 2
        await cleaner.report_and_remove_expired()
        assert list(restarted.tokens.list_tokens()) == [used]


async def test_superseded_secret_predicts_no_date_until_the_reported_certificate_has_expired():
    async with open_site() as site:
        site.harness.state.publish_certificate(issued(SHOP, age=0))
        token, bearer = await site.create_token("")
        await site.report(bearer, SHOP)
        await site.go_to_day(1)
        await site.harness.tokens.rotate_secret(token.id)
        site.disconnect()
        (alert,) = (await site.list_alerts()).values()
        assert "state is unknown" in alert.detail
        assert alert.by is None
        assert "clients may already get errors" in json.dumps(await site.read("health"))
        expiry_date = f"{NOW + 90 * DAY:%Y-%m-%d}"
        assert expiry_date not in json.dumps([await site.read(path) for path in ("health", "forecast", "alerts")])
        await site.go_to_day(91)
        problems = (await site.harness.services.monitoring.alerts.collector.list_all_problems()).problems
        assert [problem.outage_at for problem in problems if problem.code == alert.runbook_key] == [NOW + 90 * DAY]


async def test_superseded_secret_refuses_an_absent_host_without_waiting_for_the_next_check():
    async with open_site() as site, trio.open_nursery() as nursery:
        nursery.start_soon(site.build_detector().mark_superseded_secrets_forever)
        _, old_bearer = await site.create_token(renewable_for="2y")
        await site.go_to_day(50)
        _, bearer = await site.harness.tokens.renew_token(old_bearer)
        await site.report(bearer)
        await site.go_to_day(100)
        for expected in (False, True):
            await trio.testing.wait_all_tasks_blocked()
            assert [host["refused"] for host in await site.read("hosts")] == [expected]
            await site.call(old_bearer)
        nursery.cancel_scope.cancel()


@pytest.mark.exhaustive
async def test_agents_with_unknown_tokens_share_one_warning_with_ten_addresses():
    async with open_site() as site:
        token, bearer = await site.create_token()
        await site.harness.tokens.revoke_token(token.id)
        for day in (0, 0.001, 0.1):
            assert await site.list_alerts() == {}
            await site.go_to_day(day)
            await site.call_as_agent(bearer, "visit evil.example")
            await site.go_to_day(day + 0.0001)
            for number in range(12):
                await site.call_as_agent(bearer, f"10.0.0.{number}")
        (alert,) = (await site.list_alerts()).values()
        assert alert.detail.count("10.0.0.") == 9
        assert "further addresses" in alert.detail
        assert "evil" not in alert.detail
        _, team_bearer = await site.create_token()
        response = await site.server.http.get("/api/v1/alerts", headers={"Authorization": f"Bearer {team_bearer}"})
        assert await response.get_json() == []


async def test_replaced_secret_warns_without_changing_the_host_until_the_host_has_its_own_alert():
    async with open_site() as site:
        token, bearer = await site.create_token()
        await site.harness.certificates.request(ALICE, certificate_params(domain=SHOP))
        await site.report(bearer, SHOP)
        await site.go_to_day(0.01)
        await site.harness.tokens.rotate_secret(token.id)
        hosts = await site.read("hosts")
        for day in (0.01, 0.02):
            await site.go_to_day(day)
            await site.call_as_agent(bearer)
        alert = (await site.list_alerts())["refused agents"]
        assert "the token of gate" in alert.detail
        assert f"`acme-manager host add alice/test/{SHOP}`" in alert.detail
        assert await site.read("hosts") == hosts
        site.disconnect()
        assert [alert.runbook_key for alert in (await site.list_alerts()).values()] == ["host secret superseded"]


@pytest.mark.exhaustive
async def test_warning_about_refused_agents_is_repeated_every_week():
    async with open_site() as site:
        repeats = []
        for day in range(16):
            await site.go_to_day(day)
            await site.call_as_agent("unknown")
            repeats += [alert.worse for alert in (await site.list_alerts()).values()]
        assert repeats[0] is None
        assert len(set(repeats)) == 3


async def test_only_a_new_token_from_the_same_address_ends_the_warning():
    async with open_site() as site:
        _, neighbor_bearer = await site.create_token()
        for call in (site.call, site.call_as_agent):
            assert await site.list_alerts() == {}, "other programs don't count"
            for _ in range(2):
                site.clock.at += timedelta(hours=1)
                await call("unknown")
        _, new_bearer = await site.create_token()
        await site.call_as_agent(neighbor_bearer)
        await site.call_as_agent(new_bearer, "10.0.0.2")
        assert list(await site.list_alerts()) == ["refused agents"]
        await site.call_as_agent(new_bearer)
        assert await site.list_alerts() == {}
