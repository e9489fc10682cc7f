"""One certificate on many hosts: the default chain, adding a host, and the progress of a renewal."""

import base64
import re

import pytest

from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from tests.fakes.offline_ca import CA_BUNDLE, sign_csr
from tests.unit.admin_cli.cli import ADMIN, open_cli, work_in_empty_folder  # noqa: F401 a fixture
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.features.imports.buyer import OWN_CSR, OWN_KEY

pytestmark = pytest.mark.exhaustive

REQUEST = "certificate request --owner web --issuer test"


async def test_only_new_certificates_get_the_chain_by_default(tmp_path):
    (tmp_path / "shop.pem").write_bytes(sign_csr(OWN_CSR) + CA_BUNDLE + OWN_KEY)
    (tmp_path / "web.yml").write_text(
        "version: 1\ncertificates:\n"
        "- {owner: web, issuer: test, domain: Chain.example.com}\n"
        "- {owner: web, issuer: test, domain: leaf.example.com}\n"
    )
    async with open_cli() as cli:
        assert (await cli.json(f"{REQUEST} chain.example.com"))["bundle"]
        assert not (await cli.json(f"{REQUEST} leaf.example.com --no-bundle")).get("bundle")
        before = cli.scene.services.certificates.actions.list(ALL_CERTIFICATES)
        await cli.run(f"{REQUEST} leaf.example.com", expect=1)
        await cli.run("apply -f web.yml --yes")
        assert cli.scene.services.certificates.actions.list(ALL_CERTIFICATES) == before

        command = "certificate import --owner web shop.pem --yes --name"
        assert not (await cli.json(f"{command} leaf --no-bundle"))["settings"].get("bundle")
        assert not (await cli.json(f"{command} leaf"))["settings"].get("bundle")
        assert (await cli.json(f"{command} chain"))["settings"]["bundle"]


async def test_apply_creates_certificates_with_the_chain_unless_the_file_declines(tmp_path):
    (tmp_path / "web.yml").write_text(
        "version: 1\ncertificates:\n"
        "- {owner: web, issuer: test, domain: chain.example.com}\n"
        "- {owner: web, issuer: test, domain: leaf.example.com, bundle: false}\n"
    )
    async with open_cli() as cli:
        await cli.run("apply -f web.yml --yes")
        certificates = cli.scene.services.certificates.actions.list(ALL_CERTIFICATES)
        bundles = {certificate.domain: certificate.bundle for certificate in certificates}
        assert (bundles["chain.example.com"], bundles["leaf.example.com"]) == (True, False)
        assert not (await cli.json("apply -f web.yml --yes"))["changes"]
        assert "bundle: false" in await cli.text("export")


async def test_advised_command_makes_a_certificate_shareable(tmp_path):
    (tmp_path / "own.csr").write_bytes(base64.b64decode(csr_for("own.example.com")))
    async with open_cli() as cli:
        await cli.run(f"{REQUEST} own.example.com --csr own.csr")
        refusal = await cli.text("host add own.example.com", expect=1)
        assert "install: test/own.example.com" in refusal
        (command,) = re.findall(r"acme-manager (certificate update .* --clear csr)", refusal)
        assert "csr: (a CSR) -> (none)" in await cli.text(f"{command} --dry-run")
        await cli.run(command)
        assert "/install/" in await cli.text("host add own.example.com")


async def test_page_and_show_count_the_hosts_that_serve_a_renewal():
    async with open_cli() as cli:

        def report(host, certificate):
            installed = InstalledCertificate(
                name="shared",
                issuer="test",
                domain="shared.example.com",
                fingerprint=certificate["fingerprint"],
                served=ServedCertificateProbe(ok=True),
            )
            cli.scene.services.hosts.reports.accept_report("web", AgentHostReport(host=host, certificates=(installed,)))

        first = await cli.json(f"{REQUEST} shared.example.com --name shared")
        assert "online host" not in await cli.text("certificate show web/shared")
        report("web1", first)
        report("web2", first)
        renewed = await cli.json("certificate renew web/shared")
        for count, host in enumerate(("web1", "web2"), 1):
            report(host, renewed)
            progress = f"on {count} of 2 online hosts"
            assert progress in await cli.text("certificate show web/shared")
            page = await cli.scene.send(ADMIN, "GET", "/ui/certificate?owner=web&name=shared", "", None)
            assert progress in page.text
