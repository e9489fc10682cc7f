"""An alert about a host names only the affected sites, and has one step with a complete command."""

from __future__ import annotations

from datetime import timedelta

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.domain.access.token import FULL_ACCESS_SCOPES
from acme_manager.domain.hosts.facts import ServiceFault, ServiceFaultCode
from acme_manager.domain.hosts.host_report import ServedCertificateProbe
from acme_manager.domain.hosts.sites import SYNC_COMMAND, SiteStatus
from acme_manager.server.services.monitoring.alerts.notified_alerts import select_notified_alerts
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.services.harness import token_params
from tests.unit.server.web.browser import administrator
from tests.unit.server.web.hosts.site_host import DOMAIN, SHOP, open_site_host

CLUB = "club.example.net"
CLUB_SITE = attrs.evolve(SHOP, names=(CLUB,))
UNCOVERED_SITE = attrs.evolve(CLUB_SITE, status=SiteStatus.NAMES_CHANGED, uncovered_names=(CLUB,))


@pytest.fixture
async def host():
    async with open_site_host() as opened:
        opened.clock.at += timedelta(hours=2)
        yield opened


async def read(host, path):
    return await (await host.api.client.get(f"/api/v1/{path}", headers=ADMIN)).get_json()


async def list_alerts(host):
    return [alert for alert in await read(host, "alerts") if "web1" in alert["title"]]


def list_commands(steps):
    return [step["command"] for step in steps if step.get("command")]


def build_probe(code, **facts):
    return ServedCertificateProbe(why="it fails", faults=(ServiceFault(code=code, sites=(CLUB,)),), **facts)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("site", "served", "commands"),
    [
        (UNCOVERED_SITE, None, [SYNC_COMMAND]),
        (attrs.evolve(UNCOVERED_SITE, status=SiteStatus.LEFT_OUT), None, [f"{SYNC_COMMAND} {CLUB}"]),
        (CLUB_SITE, build_probe(ServiceFaultCode.NAME_REMOVED), [SYNC_COMMAND]),
        (CLUB_SITE, build_probe(ServiceFaultCode.WRONG_CERTIFICATE), []),
        (CLUB_SITE, build_probe(ServiceFaultCode.MISSING_CHAIN, ok=True), []),
        (
            attrs.evolve(CLUB_SITE, status=SiteStatus.OTHER_FILES),
            build_probe(ServiceFaultCode.EXPIRED, serial="1", not_after="2020-01-01T00:00:00Z"),
            [SYNC_COMMAND],
        ),
    ],
)
async def test_working_site_is_not_named_although_its_name_is_the_id_of_the_certificate(host, site, served, commands):
    host.report([SHOP, site], served=served)
    (alert,) = await list_alerts(host)
    assert CLUB in alert["title"]
    assert DOMAIN not in alert["title"] + alert["detail"]
    assert list_commands(alert["steps"]) == commands
    assert list_commands((await read(host, "hosts/alice/web1"))["steps"]) == commands
    assert (await read(host, "status"))["outage"]["names"] == [CLUB]
    (reason,) = (
        await host.api.services.monitoring.catalogue.certificates.get_entry(host.certificate.id)
    ).health.reasons
    assert CLUB in reason.message
    banner = (await (await administrator(host.api)).get("")).id("status").text
    assert f"Clients get TLS errors for {CLUB}" in banner


async def test_offline_host_names_its_own_sites(host):
    host.report([CLUB_SITE])
    host.clock.at += timedelta(days=8)
    (alert,) = await list_alerts(host)
    assert CLUB in alert["detail"]
    assert DOMAIN not in alert["detail"]


@pytest.mark.exhaustive
async def test_revoked_version_on_a_host_with_a_stopped_agent_has_one_effect_and_one_step(host):
    host.report([CLUB_SITE])
    await host.run_cli(f"certificate renew {host.certificate.key}")
    await host.run_cli(f"certificate revoke {host.certificate.key} --earlier-versions --yes")
    (deploying,) = await list_alerts(host)
    assert f"for {CLUB} on web1" in deploying["title"]
    assert (await read(host, "status"))["outage"]["names"] == [CLUB]

    reports = host.api.services.hosts.reports
    report = reports.all_reports()["alice/web1"]
    reports.publish_report(replace(report, keeps_stream=True, disconnected_at=report.at))
    host.clock.at += timedelta(hours=1)
    problems = await host.api.services.monitoring.alerts.collector.list_all_problems(lambda _owner: True)
    (first,) = (await select_notified_alerts(problems, None)).alerts.values()
    (again,) = (await select_notified_alerts(problems, None, {first.key})).alerts.values()
    assert (again.title, again.detail) == (first.title, first.detail)
    assert first.reason == f"Clients of {CLUB} get errors if they check revocation."


async def test_printed_command_readmits_a_host_whose_token_has_expired(host):
    params = token_params(username="alice", scope=FULL_ACCESS_SCOPES, duration="1d")
    token, _ = await host.api.harness.tokens.create_token(params)
    attrs.evolve(host, token_id=token.id).report([SHOP])
    host.clock.at += timedelta(days=2)
    resource = await read(host, "hosts/alice/web1")
    assert resource["refused"]
    (command,) = list_commands(resource["steps"])
    await host.run_cli(command.removeprefix("acme-manager "))
    assert not (await read(host, "hosts/alice/web1"))["refused"]


async def test_advice_for_other_files_in_haproxy_begins_with_the_old_file_of_a_retired_site(host):
    site = attrs.evolve(CLUB_SITE, web_server="haproxy", status=SiteStatus.OTHER_FILES)
    host.report([site], served=build_probe(ServiceFaultCode.OUTDATED, serial="1", not_after="2099-01-01T00:00:00Z"))
    (alert,) = await list_alerts(host)
    assert "delete its old certificate file" in alert["steps"][0]["text"]
    assert list_commands(alert["steps"]) == [SYNC_COMMAND]
