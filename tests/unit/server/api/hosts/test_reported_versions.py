"""The server judges the version that a report describes, and keeps the results of each host's destinations."""

from __future__ import annotations

from datetime import datetime, timedelta

import pytest

from acme_manager.domain.certificates.keys import hash_pem_text, split_chain
from acme_manager.domain.certificates.version import VersionIdentity
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from tests.unit.server.services.deployments.site import Place, open_site

SERVED = {"ok": True}
REFUSED = {"why": "the import was refused"}


def describe_version(site, reporter="current agent"):
    version = VersionIdentity.from_pem(site.chain)
    return {
        "current agent": {"fingerprint": version.fingerprint, "serial": version.serial, "not_after": version.not_after},
        "0.4.0 host": {"fingerprint": site.certificate.fingerprint},
        "0.4.0 destination": {"fingerprint": hash_pem_text(split_chain(site.chain)[0])},
        "script": {"fingerprint": site.certificate.leaf_sha256},
    }[reporter]


async def report(site, agent_host="east", **entry):
    version = f"0.4.0 on {agent_host}" if agent_host else "0.4.0"
    body = {
        "host": "nas",
        "version": version,
        "redelivers": bool(agent_host),
        "certificates": [{"name": site.name, **entry}],
    }
    await site.send("POST", "certificate/report", body, headers=site.token, status=204)


async def list_labels(site):
    deployments = [deployment for host in await site.send("GET", "hosts") for deployment in host["deployments"]]
    return sorted((deployment["host"], deployment["status_label"]) for deployment in deployments)


async def read_health(site):
    return (await site.read_details())["health"]["level"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("reporter", ["current agent", "0.4.0 host", "0.4.0 destination", "script"])
async def test_bundled_version_is_current_and_then_an_outage_from_revocation_to_deployment(reporter):
    async with open_site() as site:
        await site.create(bundle=True)
        assert hash_pem_text(split_chain(site.chain)[0]) != site.certificate.fingerprint
        first = describe_version(site, reporter)
        await report(site, **first, served=SERVED)
        site.wait(hours=2)
        assert (await list_labels(site), await read_health(site)) == ([("nas", "Deployed")], "healthy")

        await Place(site).revoke()
        await report(site, **first, served=REFUSED)
        assert (await list_labels(site), await read_health(site)) == ([("nas", "Revoked on host")], "outage")

        await report(site, **describe_version(site, reporter), served=SERVED)
        assert await read_health(site) == "healthy"


@pytest.mark.exhaustive
@pytest.mark.parametrize("renewed_after_minutes", [-10, 10])
async def test_renewal_does_not_hide_an_expired_file(renewed_after_minutes):
    async with open_site() as site:
        await site.create(bundle=True)
        first = describe_version(site)
        site.services.clock.at = datetime.fromisoformat(first["not_after"]) + timedelta(minutes=renewed_after_minutes)
        await report(site, agent_host="", **first)
        await site.renew()
        assert (await read_health(site) == "outage") == (renewed_after_minutes > 0)
        site.wait(minutes=15)
        assert (await list_labels(site), await read_health(site)) == ([("nas", "Expired on host")], "outage")

        await report(site, agent_host="", **describe_version(site))
        assert await read_health(site) != "outage"


@pytest.mark.exhaustive
async def test_destinations_with_one_name_keep_their_results_and_redelivery_requests():
    async with open_site() as site:
        await site.create(bundle=True)
        first = describe_version(site)
        await site.renew()
        site.wait(hours=2)
        for _ in range(2):
            await report(site, "east", **first, served=REFUSED)
            await report(site, "west", **describe_version(site), served=SERVED)
            assert await list_labels(site) == [("nas", "Outdated on host"), ("nas:west", "Deployed")]
            assert await read_health(site) == "at_risk"

        hosts = site.services.hosts
        hosts.reports.request_redelivery(*hosts.reports.reports_of_host("alice", "nas:west"))
        for agent_host, expected in (("west", ["nas"]), ("east", [])):
            event = await site.send("GET", f"events?host={agent_host}", headers=site.token)
            assert list(event.get("redeliver", ())) == expected

        await hosts.changes.remove_hosts(hosts.reports.reports_of_host("alice", "nas"))
        await report(site, "west", **describe_version(site), served=SERVED)
        assert await list_labels(site) == [("nas:west", "Deployed")]


async def test_destination_does_not_replace_a_host_with_its_name():
    async with open_site() as site:
        await site.create(bundle=True)
        for agent_host in ("", "east"):
            await report(site, agent_host, **describe_version(site), served=SERVED)
        assert await list_labels(site) == [("nas", "Deployed"), ("nas:east", "Deployed")]


async def test_report_that_an_earlier_release_has_merged_is_split():
    def build_arguments(name):
        certificates = (InstalledCertificate(name=name, fingerprint="ab"),)
        sent = AgentHostReport(host="nas", version=f"0.4.0 on {name}", certificates=certificates)
        return {"report": sent, "can_see": lambda installed: installed.name == name, "sender": name}

    def list_certificates():
        reports = [host.report for host in hosts.reports.all_reports().values()]
        return {stored.host: [installed.name for installed in stored.certificates] for stored in reports}

    async with open_site() as site:
        hosts = site.services.hosts
        for name in ("east", "west"):
            hosts.reports.accept_report("alice", **build_arguments(name))
        assert list_certificates() == {"nas": ["east", "west"]}
        for name in ("east", "west"):
            await hosts.changes.accept_report("alice", **build_arguments(name))
            assert list_certificates() == {"nas": ["west"], "nas:east": ["east"]}
