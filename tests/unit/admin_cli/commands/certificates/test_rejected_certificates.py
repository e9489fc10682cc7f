"""A certificate that clients reject is a problem at once, wherever it is shown."""

from __future__ import annotations

from datetime import timedelta

import attrs
import pytest
import trio
from msgspec.structs import replace

from acme_manager.admin_cli.api.client import ApiClient
from acme_manager.admin_cli.commands.certificates import revocation as certificate_revocation
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.services.monitoring.alerts.rules import recovery
from tests.unit.admin_cli.cli import SHOP, open_cli, work_in_empty_folder  # noqa: F401 an autouse fixture
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts

pytestmark = pytest.mark.exhaustive

REQUEST = "certificate request mx.shop.example --name mx --owner shop --issuer test"
MX = CertificateId("shop", name="mx")


def build_current_installation(cli, name):
    certificate = cli.scene.services.certificates.actions.get_metadata(replace(MX, name=name))
    served = ServedCertificateProbe(ok=True, serial=certificate.serial)
    return InstalledCertificate(
        name=name,
        issuer="test",
        domain=certificate.domain,
        fingerprint=certificate.fingerprint,
        serial=certificate.serial,
        served=served,
        listed=True,
    )


def report_current_version(cli, host):
    report = AgentHostReport(host=host, certificates=(build_current_installation(cli, "mx"),))
    cli.scene.services.hosts.reports.accept_report("shop", report)


async def show(cli):
    """Return the certificate's health level in the list, and its status on each host."""
    (listed,) = [row for row in await cli.json("certificate list") if row["id"] == MX.key]
    deployments = (await cli.json("certificate show shop/mx"))["deployments"]
    return listed["health"]["level"], {deployment["host"]: deployment["status_label"] for deployment in deployments}


async def test_revocation_ends_the_grace_period_of_hosts(monkeypatch):
    async with open_cli() as cli:
        await cli.run(REQUEST)
        report_current_version(cli, "mx1")
        await cli.run("certificate renew shop/mx")
        assert await show(cli) == ("not_verified", {"mx1": "Deploying"})

        await cli.run("certificate revoke shop/mx --earlier-versions --yes")
        assert await show(cli) == ("outage", {"mx1": "Revoked on host"})
        status = await cli.text("status", expect=4)
        assert "CRITICAL: Expired or revoked certificates are still in use for mx.shop.example on mx1" in status
        monkeypatch.setattr(recovery, "_MAX_DEPLOYMENT_TIME", timedelta(0))
        assert "mx1 serves a revoked certificate" in await cli.text("status", expect=4)

        report_current_version(cli, "mx1")
        assert await show(cli) == ("healthy", {"mx1": "Deployed"})

        await cli.run("certificate revoke shop/mx --yes")
        assert "Revoked on host" in await cli.text("host show mx1")


@pytest.mark.parametrize("is_outdated", [False, True])
async def test_key_replacement_names_the_hosts_that_keep_the_revoked_certificate(monkeypatch, is_outdated):
    monkeypatch.setattr(certificate_revocation, "_DEPLOYMENT_TIMEOUT_SECONDS", 0)
    async with open_cli() as cli, trio.open_nursery() as nursery:
        services = cli.scene.services
        await cli.run(REQUEST)
        report_current_version(cli, "mx1")
        if is_outdated:
            await cli.run("certificate renew mx")
            get = ApiClient.get

            def get_before_revocation_is_known(client, path, *args):
                document = get(client, path, *args)
                if path == "/certificates/details":
                    document["deployments"][0]["revoked"] = False
                return document

            monkeypatch.setattr(ApiClient, "get", get_before_revocation_is_known)
        earlier_count = len(services.features.bulk.operations.list_operations())

        async def renew_when_asked():
            while len(services.features.bulk.operations.list_operations()) == earlier_count:  # noqa: ASYNC110
                await trio.sleep(0.01)
            await services.certificates.actions.renew(MX, "key replacement")

        nursery.start_soon(renew_when_asked)
        await cli.scene.replace_plain_token(Scope.UPDATE)  # the documented scope
        output = await cli.text("certificate replace-key mx --yes", SHOP, expect=4)
        assert "still have the revoked certificate and its key: mx1." in output


async def test_untrusted_certificate_is_critical_until_it_is_renewed():
    async with open_cli() as cli:
        await cli.run(REQUEST)
        state = cli.scene.acme_test_server.harness.state
        renewal = state.get_renewal_state(state.certificates.get(MX.key))
        state.publish_renewal_state(MX.key, replace(renewal, defect="the root 'CN=Old' is retired"))
        details = await cli.json("certificate show shop/mx")
        assert (details["status"], details["health"]["level"]) == ("untrusted", "outage")
        assert "CN=Old" in str(await cli.json("status", expect=4))
        await cli.run("certificate renew shop/mx")
        assert (await cli.json("certificate show shop/mx"))["status"] == "issued"


async def test_expiry_of_the_ca_is_the_time_of_the_outage():
    async with open_cli() as cli:
        await cli.run(REQUEST)
        harness = cli.scene.acme_test_server.harness
        ca_expiry = harness.base.clock.now() + timedelta(days=80)
        harness.issuer_health.record_check("test", None, own_end=ca_expiry)
        health = (await cli.json("certificate show shop/mx"))["health"]
        assert (health["level"], health["outage_at"]) == ("at_risk", format_rfc3339(ca_expiry))


async def test_revoked_certificate_on_a_host_is_not_offered_for_restoring():
    async with open_cli() as cli:
        await cli.run(REQUEST)
        report_current_version(cli, "mx1")
        await cli.run("certificate revoke shop/mx --yes")
        collector = cli.scene.services.monitoring.alerts.collector
        (alert,) = (await compute_notified_alerts(collector, "shop".__eq__)).values()
        assert (alert.title, alert.deleted) == ("mx1 serves a revoked and deleted certificate for mx.shop.example", "")
        assert alert.runbook_key == "revoked_in_use"
        assert alert.reason == "Clients of mx.shop.example get errors if they check revocation."
        assert alert.steps[0].command.startswith("acme-manager host add --domain ")
        assert alert.by <= cli.scene.acme_test_server.harness.base.clock.now()
        assert "restore" not in str(await cli.json("host show mx1"))
        assert "serves the revoked certificate mx" in await cli.text("health")


async def test_alert_lists_revoked_and_outdated_certificates_apart(monkeypatch):
    monkeypatch.setattr(recovery, "_MAX_DEPLOYMENT_TIME", timedelta(0))
    async with open_cli() as cli:
        await cli.run(REQUEST)
        await cli.run(REQUEST.replace("mx", "www"))
        outdated = attrs.evolve(build_current_installation(cli, "www"), served=ServedCertificateProbe(serial="abc"))
        report = AgentHostReport(host="mx1", certificates=(build_current_installation(cli, "mx"), outdated))
        cli.scene.services.hosts.reports.accept_report("shop", report)
        await cli.run("certificate renew shop/mx")
        await cli.run("certificate revoke shop/mx --earlier-versions --yes")
        status = " ".join((await cli.text("status", expect=4)).split())
        assert "Clients of mx.shop.example get errors if they check revocation. Clients of www.shop.example " in status


@pytest.mark.parametrize("event", ["revocation", "expiry"])
async def test_alert_about_an_outdated_host_escalates_once_when_clients_are_affected(event):
    async with open_cli() as cli:
        services = cli.scene.services
        now = cli.scene.acme_test_server.harness.base.clock.now()
        await cli.run(REQUEST)
        old_serial = build_current_installation(cli, "mx").serial
        await cli.run("certificate renew shop/mx")

        async def report_old_version(expires_at):
            served = ServedCertificateProbe(serial=old_serial, not_after=format_rfc3339(expires_at))
            current = build_current_installation(cli, "mx")
            installed = attrs.evolve(current, served=served, installed_at=format_rfc3339(now))
            services.hosts.reports.accept_report("shop", AgentHostReport(host="mx1", certificates=(installed,)))
            collector = services.monitoring.alerts.collector
            (alert,) = (await compute_notified_alerts(collector, "shop".__eq__)).values()
            return alert

        expires_at = now + timedelta(days=20)
        assert (await report_old_version(expires_at)).worse is None
        if event == "revocation":
            await cli.run("certificate revoke shop/mx --earlier-versions --yes")
        else:
            old_serial = "abc"
            expires_at = now - timedelta(hours=1)
        escalated = await report_old_version(expires_at)
        assert escalated.worse is not None
        assert (await report_old_version(expires_at)).worse == escalated.worse
