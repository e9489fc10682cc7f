"""Renamed, rebuilt and cloned machines, as agents and administrators see them through the API."""

from __future__ import annotations

from contextlib import asynccontextmanager
from datetime import timedelta

import attrs
import pytest
import trio
from msgspec.structs import replace

from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.hosts.machine_id import derive_machine_id
from acme_manager.domain.times import format_rfc3339
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.api.hosts.disconnects import run_detector
from tests.unit.server.api.hosts.enrollment import HOST, create_enrollment_code, list_visible_domains
from tests.unit.server.api.hosts.event_streams import open_node
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params

pytestmark = pytest.mark.exhaustive

FIRST_ID = derive_machine_id("system", "first")
SECOND_ID = derive_machine_id("system", "second")


@attrs.define
class Computer:
    api: Api
    host: str = "web"
    machine_id: str = FIRST_ID
    bearer: str = ""

    @property
    def headers(self):
        return {"Authorization": f"Bearer {self.bearer}"} if self.bearer else {}

    async def install(self, domain="example.com"):
        body = {
            "code": await create_enrollment_code(self.api, domain),
            "host": self.host,
            "machine_id": self.machine_id,
        }
        response = await self.api.client.post(HOST, json=body, headers=self.headers)
        self.bearer = (await response.get_json())["token"] or self.bearer

    async def report(self, status=204, **fields):
        certificate = self.api.harness.state.certificates.get("alice/test/example.com")
        installed = {"issuer": "test", "domain": "example.com", "fingerprint": certificate.fingerprint}
        body = {"host": self.host, "machine_id": self.machine_id, "certificates": [installed], **fields}
        response = await self.api.client.post("/api/v1/certificate/report", json=body, headers=self.headers)
        assert response.status_code == status

    async def connect(self, node):
        return await node.open_stream(
            self.headers, host=self.host, machine_id=self.machine_id, certificate="none", stream=1800
        )

    async def renew_secret(self):
        response = await self.api.client.post("/api/v1/token/self/renew", headers=self.headers)
        self.bearer = (await response.get_json())["token"]

    async def release(self, domain):
        uid = self.api.harness.state.certificates.get(f"alice/test/{domain}").ref.uid
        body = {"uids": [uid], "host": self.host, "machine_id": self.machine_id}
        return (await self.api.client.post("/api/v1/token/self/release", json=body, headers=self.headers)).status_code

    async def count_due_checks(self):
        response = await self.api.client.get(f"/api/v1/endpoint-checks?host={self.host}", headers=self.headers)
        return len((await response.get_json())["endpoints"])


async def enroll(api):
    await api.harness.certificates.request(ALICE, certificate_params(domain="example.com"))
    original = Computer(api)
    await original.install()
    await original.report()
    return original


@asynccontextmanager
async def open_original():
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        yield await enroll(api), clock


async def report_in_turn(*computers):
    for computer in computers:
        await computer.report()


async def list_hosts(api, field="status"):
    response = await api.client.get("/api/v1/hosts", headers=ADMIN)
    return {host["name"]: host[field] for host in await response.get_json()}


async def list_alert_titles(api):
    response = await api.client.get("/api/v1/alerts", headers=ADMIN)
    return [alert["title"] for alert in await response.get_json() if "web" in alert["title"]]


async def test_host_ends_only_its_own_access_and_an_install_command_restores_it():
    async with open_original() as (original, _):
        api = original.api
        other = Computer(api, host="db", machine_id=SECOND_ID)
        await other.install()
        await api.harness.certificates.request(ALICE, certificate_params(domain="second.example.com"))
        await original.install("second.example.com")
        assert [await original.release("example.com") for _ in range(2)] == [204, 204]
        assert await list_visible_domains(api, original.bearer) == {"second.example.com"}
        assert await original.release("second.example.com") == 204
        assert await list_visible_domains(api, original.bearer) == set()
        assert await list_visible_domains(api, other.bearer) == {"example.com"}
        await original.install()
        assert await list_visible_domains(api, original.bearer) == {"example.com"}


@pytest.mark.parametrize("second_domain", ["example.com", "second.example.com"])
async def test_released_certificate_leaves_the_report_of_a_host_with_two_tokens(second_domain):
    async with open_original() as (original, clock):
        api = original.api
        await api.harness.certificates.request(ALICE, certificate_params(domain="second.example.com"))
        reinstalled = Computer(api)
        await reinstalled.install(second_domain)
        fingerprint = api.harness.state.certificates.get(f"alice/test/{second_domain}").fingerprint
        clock.at += timedelta(minutes=1)
        await reinstalled.report(certificates=[{"issuer": "test", "domain": second_domain, "fingerprint": fingerprint}])
        assert await reinstalled.release(second_domain) == 204
        clock.at += timedelta(minutes=1)
        await reinstalled.report(certificates=[])
        (host,) = api.services.hosts.reports.reports_of_host("alice", "web")
        assert {installed.domain for installed in host.report.certificates} == {"example.com"} - {second_domain}


@pytest.mark.parametrize(("name", "machine_id"), [("web", SECOND_ID), ("web2", FIRST_ID), ("web2", "")])
async def test_host_that_shares_its_token_cannot_end_the_access(name, machine_id):
    async with open_original() as (original, _):
        clone = attrs.evolve(original, host=name, machine_id=machine_id)
        assert await clone.release("example.com") == 409
        await report_in_turn(clone, original)
        assert (await original.release("example.com"), await clone.release("example.com")) == (409, 409)
        assert await list_visible_domains(original.api, original.bearer) == {"example.com"}


async def test_host_cannot_change_a_token_that_also_grants_names():
    async with open_original() as (original, _):
        tokens = original.api.services.access.tokens
        token_id = tokens.authenticate(original.bearer).id
        await tokens.change_keeping_secret(token_id, lambda token: attrs.evolve(token, has_read_only_bindings=True))
        before = tokens.get_token(token_id)
        assert (await original.release("example.com"), tokens.get_token(token_id)) == (409, before)


@pytest.mark.parametrize("has_key", [True, False])
async def test_lock_out_covers_a_released_certificate_if_the_host_has_downloaded_its_key(has_key):
    async with open_original() as (original, _), audited(original.api):
        api = original.api
        await api.harness.certificates.request(ALICE, certificate_params(domain="second.example.com"))
        await original.install("second.example.com")
        if has_key:
            response = await api.client.get("/api/v1/certificate/test/second.example.com", headers=original.headers)
            assert "PRIVATE KEY" in await response.get_data(as_text=True)
        assert await original.release("second.example.com") == 204
        plan = await api.services.hosts.access.plan_lock_out("alice", "web")
        assert ("second.example.com" in {held.certificate.domain for held in plan.certificates}) == has_key


@pytest.mark.parametrize(("name", "machine_id"), [("web", SECOND_ID), ("web2", FIRST_ID), ("web2", SECOND_ID)])
async def test_clone_is_listed_and_gets_its_own_token_from_an_install_command(name, machine_id):
    async with open_original() as (original, clock):
        api = original.api
        clone = attrs.evolve(original, host=name, machine_id=machine_id)
        for computer in (clone, original, clone):
            assert "web" in await list_hosts(api)
            await computer.report()
        hosts = await list_hosts(api, "cloned")
        assert list(hosts.values()) == [True, True]
        assert await list_alert_titles(api) == [get_runbook_entry("cloned host").format_title(", ".join(hosts))]

        await api.harness.certificates.request(ALICE, certificate_params(domain="staging.example.com"))
        await clone.install("staging.example.com")
        await clone.report()
        assert await list_hosts(api) == dict.fromkeys(hosts, "ok")
        assert await list_visible_domains(api, clone.bearer) == {"example.com", "staging.example.com"}
        (original_token_id,), (clone_token_id,) = (await list_hosts(api, "token_ids")).values()
        assert original_token_id != clone_token_id
        copied_secret = original.bearer
        await original.install()
        assert original.bearer == copied_secret

        clock.at += timedelta(days=46)
        for computer in (original, clone):
            await computer.renew_secret()
            await computer.report()
        assert original.bearer != copied_secret
        response = await api.client.delete(f"/api/v1/hosts/alice/{max(hosts)}?revoke_tokens=true", headers=ADMIN)
        assert response.status_code == 204
        await clone.report(status=401)
        assert await list_visible_domains(api, original.bearer) == {"example.com"}


@pytest.mark.parametrize(("name", "machine_id"), [("web", SECOND_ID), ("web2", "")])
async def test_clone_gets_its_own_token_before_its_first_report(name, machine_id):
    async with open_original() as (original, _):
        clone = attrs.evolve(original, host=name, machine_id=machine_id)
        await clone.install()
        await report_in_turn(clone, original, clone)
        (first_token,), (second_token,) = (await list_hosts(original.api, "token_ids")).values()
        assert first_token != second_token
        assert await list_alert_titles(original.api) == []


async def test_install_command_during_a_rename_leaves_an_old_row_that_can_be_removed():
    async with open_original() as (original, _):
        renamed = attrs.evolve(original, host="shop")
        await renamed.report()
        await renamed.install()
        await renamed.report()
        response = await original.api.client.delete("/api/v1/hosts/alice/web?revoke_tokens=true", headers=ADMIN)
        assert response.status_code == 204
        assert await list_hosts(original.api) == {"shop": "ok"}
        await renamed.report()
        await original.report(status=401)


@pytest.mark.parametrize(
    "clone_fields", [None, {"host": "staging"}, {"machine_id": SECOND_ID}, {"host": "staging", "machine_id": ""}]
)
async def test_token_of_a_renamed_host_gains_a_certificate_unless_a_clone_uses_the_token(clone_fields):
    async with open_original() as (computer, clock):
        api = computer.api
        computer.host = "shop"
        await computer.report()
        clock.at += timedelta(hours=3)
        await computer.report()
        assert set(await list_hosts(api)) == {"shop"}
        await computer.report(host="nas", version="1 on shop")
        if clone_fields:
            await computer.report(**clone_fields)
        first_secret = computer.bearer
        await api.harness.certificates.request(ALICE, certificate_params(domain="shop.example.com"))
        await computer.install("shop.example.com")
        assert await list_visible_domains(api, computer.bearer) == {"example.com", "shop.example.com"}
        assert ("shop.example.com" in await list_visible_domains(api, first_secret)) is (clone_fields is None)


async def test_clone_is_not_mistaken_for_a_rename_if_an_earlier_release_has_stored_the_original():
    async with open_original() as (original, _):
        reports = original.api.services.hosts.reports
        (row,) = reports.all_reports().values()
        reports.publish_report(replace(row, senders=(), machine=None, at=row.at + 1))
        clone = attrs.evolve(original, host="staging")
        await clone.report()
        await clone.install()
        assert clone.bearer != original.bearer


async def test_rebuilds_rollbacks_and_runs_without_root_keep_one_row():
    without_uuid = derive_machine_id("system", "")
    restarts = [derive_machine_id(str(number), "") for number in range(15)]
    async with open_original() as (original, _):
        for machine_id in (*[without_uuid, FIRST_ID] * 2, SECOND_ID, FIRST_ID, *restarts, ""):
            await original.report(machine_id=machine_id)
            assert await list_hosts(original.api) == {"web": "ok"}
        await original.report(status=400, machine_id="0" * 32)


def build_served_entries(api, *domains):
    certificates = [api.harness.state.certificates.get(f"alice/test/{domain}") for domain in domains]
    return [
        {
            "issuer": "test",
            "domain": certificate.domain,
            "fingerprint": certificate.fingerprint,
            "check": "localhost:443",
            "served": {"ok": True, "serial": certificate.serial},
        }
        for certificate in certificates
    ]


@pytest.mark.parametrize("fix", ["install", "remove", "start second agent"])
async def test_host_that_reports_fewer_certificates_is_online_and_the_advice_ends_its_alert(fix):
    async with open_original() as (original, clock):
        api = original.api
        (old_token_id,) = (await list_hosts(api, "token_ids"))["web"]
        await api.harness.certificates.request(ALICE, certificate_params(domain="shop.example.com"))
        live = Computer(api, machine_id=FIRST_ID if fix == "start second agent" else SECOND_ID)
        await live.install("shop.example.com")
        entries = build_served_entries(api, "shop.example.com")
        clock.at += timedelta(days=8)
        await live.report(certificates=entries)
        if fix == "remove":
            api.harness.state.tokens.remove(old_token_id)
        lost = api.harness.state.certificates.get("alice/test/example.com")
        if fix == "install":  # the host misses a renewal
            api.harness.state.publish_certificate(replace(lost, fingerprint="ab" * 32))

        entry = get_runbook_entry("unreported certificates")
        assert await list_hosts(api) == {"web": "attention"}
        assert await list_hosts(api, "reported_at") == {"web": format_rfc3339(clock.at)}
        assert await list_alert_titles(api) == [entry.format_title("web")]
        alerts = await api.client.get("/api/v1/alerts", headers=ADMIN)
        assert "Clients of example.com get errors" in await alerts.get_data(as_text=True)
        health = await api.client.get("/api/v1/health", headers=ADMIN)
        assert "is offline" not in await health.get_data(as_text=True)
        shop = api.harness.state.certificates.get("alice/test/shop.example.com")
        assert list(api.services.hosts.reports.hosts_by_deployment_state(shop)) == [HostDeploymentStatus.CURRENT]

        if fix == "install":
            await live.install("example.com")
            entries += build_served_entries(api, "example.com")
        elif fix == "remove":
            await api.client.delete("/api/v1/hosts/alice/web?revoke_tokens=false", headers=ADMIN)
        else:
            await original.report()
        await live.report(certificates=entries)
        assert await list_hosts(api) == {"web": "ok"}
        assert await list_alert_titles(api) == []


async def test_hosts_with_a_shared_token_are_listed_by_name():
    async with open_original() as (original, _):
        first = Computer(original.api, "a", bearer=original.api.token()["Authorization"].split()[1])
        group = [first, attrs.evolve(first, host="b"), attrs.evolve(first, machine_id=SECOND_ID)]
        await report_in_turn(*group * 3)
        assert await list_hosts(original.api) == {"a": "ok", "b": "ok", "web": "ok"}


async def test_renamed_host_keeps_its_destinations_and_endpoints():
    async with open_original() as (computer, clock):
        api = computer.api
        endpoint = {"address": "example.com:443", "agent": "web"}
        assert (await api.client.post("/api/v1/endpoints", json=endpoint, headers=api.token())).status_code == 201
        for destination in ("nas", "printer"):
            await computer.report(host=destination, version="1 on web")
        computer.host = "shop"
        for _ in range(3):
            await computer.report(host="nas", version="2 on shop")
            await computer.report()
            assert await computer.count_due_checks() == 1
            clock.at += timedelta(minutes=61)
        assert await list_hosts(api, "agent_version") == {"shop": "", "nas": "2 on shop", "printer": "1 on shop"}


async def test_name_and_identifier_of_another_host_give_neither_its_endpoints_nor_its_row():
    async with open_original() as (original, clock):
        api = original.api
        endpoint = {"address": "example.com:443", "agent": "web"}
        assert (await api.client.post("/api/v1/endpoints", json=endpoint, headers=api.token())).status_code == 201
        other = Computer(api, "mail")
        await other.install()
        for name in ("web", "mail", "mail"):
            other.host = name
            await other.report()
            assert await other.count_due_checks() == 0
            clock.at += timedelta(hours=3)
        assert set(await list_hosts(api)) == {"web", "mail"}


async def test_old_name_of_a_service_is_merged_when_its_stream_is_gone(autojump_clock):
    async with open_node() as node, run_detector(node):
        original = await enroll(node.api)
        stream = await original.connect(node)
        await original.report(host="shop")
        await trio.sleep(600)
        assert await list_hosts(node.api) == {"web": "ok", "shop": "ok"}
        assert stream.events[-1].report_due
        stream.scope.cancel()
        await trio.sleep(480)
        assert await list_hosts(node.api) == {"shop": "ok"}


async def test_clone_does_not_hide_that_the_agent_of_the_original_has_stopped(autojump_clock):
    async with open_node() as node, run_detector(node):
        original = await enroll(node.api)
        clone = attrs.evolve(original, machine_id=SECOND_ID)
        streams = [await original.connect(node), await clone.connect(node)]
        for computer, due in ((clone, [True, False]), (original, [False, True]), (clone, [False, False])):
            await computer.report()
            await trio.sleep(60)
            assert [stream.events[-1].report_due for stream in streams] == due
        streams[0].scope.cancel()
        await trio.sleep(480)
        assert await list_alert_titles(node.api) == [get_runbook_entry("disconnected").format_title("web")]
