"""Statuses use what the server has already seen: merged certificates, and failed first requests."""

from __future__ import annotations

import pytest

from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.hosts.report_phrases import REMOVED_NAME_ERROR
from tests.unit.admin_cli.cli import open_cli, work_in_empty_folder  # noqa: F401 an autouse fixture
from tests.unit.server.access import harness

pytestmark = pytest.mark.exhaustive

SERVED = ServedCertificateProbe(ok=True)


async def request(cli, name, *other_names):
    domains = " ".join(f"{label}.shop.example" for label in (name, *other_names))
    await cli.run(f"certificate request {domains} --name {name} --owner shop --issuer test")


def report(cli, host, **probes):
    """Report the current version of each named certificate, with the result of its probe."""
    services = cli.scene.services
    installed = []
    for name, probe in probes.items():
        current = services.certificates.actions.get_metadata(CertificateId("shop", name=name))
        installed.append(
            InstalledCertificate(name=name, fingerprint=current.fingerprint, serial=current.serial, served=probe)
        )
    services.hosts.reports.accept_report("shop", AgentHostReport(host=host, certificates=tuple(installed)))


async def test_status_names_the_removed_name():
    async with open_cli() as cli:
        await request(cli, "blog")
        error = f"nginx still has a site for wiki.shop.example, but {REMOVED_NAME_ERROR}"
        report(cli, "web1", blog=ServedCertificateProbe(why=error))
        shown = str(await cli.json("certificate show shop/blog"))
        assert "no longer covers wiki.shop.example, so a site on web1 has" in shown
        assert "not served by" not in shown

        report(cli, "web2", blog=ServedCertificateProbe(why="connection refused"))
        assert "is not served by web2." in str(await cli.json("certificate show shop/blog"))


async def test_merged_certificate_has_no_outage():
    delete = "certificate delete shop/wiki --dry-run"
    async with open_cli() as cli:
        await request(cli, "wiki")
        await request(cli, "blog", "wiki")
        await request(cli, "docs")
        for probes in ({"wiki": SERVED, "blog": SERVED}, {"wiki": None, "blog": None, "docs": SERVED}):
            report(cli, "web1", **probes)
            assert "In use. On hosts: web1. First outage" in await cli.text(delete)

        report(cli, "web1", wiki=None, blog=SERVED)
        output = await cli.text(delete)
        assert "Installed on web1, but not seen in use there. No lasting outage" in output
        assert "In use" not in output


async def test_short_list_points_to_failed_first_requests():
    async with open_cli() as cli:
        assert "has failed" not in await cli.text("certificate list")
        await harness.given_failed_request(cli.scene)
        command = (await cli.run("certificate list")).stderr.partition("run: acme-manager ")[2]
        assert "failed.shop.example" in command
        assert "the CA refuses" in await cli.text(command, expect=4)
        assert "has failed" not in await cli.text("certificate list other")
