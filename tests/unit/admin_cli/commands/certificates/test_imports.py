"""The commands for imported certificates."""

import pytest

from acme_manager.domain.certificates.chain import PemBundle, build_pkcs12
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from tests.fakes.offline_ca import CA_BUNDLE, sign_csr
from tests.unit.admin_cli.cli import open_cli, work_in_empty_folder  # noqa: F401 a fixture
from tests.unit.server.access.principals import Principal
from tests.unit.server.services.features.imports.buyer import OWN_CSR, OWN_KEY

pytestmark = pytest.mark.exhaustive


async def test_purchase_from_a_pkcs12_file_to_automatic_renewal(tmp_path):
    bundle = PemBundle(certificate=sign_csr(OWN_CSR).decode(), chain=CA_BUNDLE.decode(), key=OWN_KEY.decode())
    (tmp_path / "shop.pfx").write_bytes(build_pkcs12(bundle, "shop", "secret"))
    async with open_cli() as cli:
        command = "certificate import --owner web --name shop"
        assert "Add --password-file" in await cli.text(f"{command} shop.pfx", expect=2)
        assert "Imported web/shop" in await cli.text(f"{command} shop.pfx --password-file -", stdin="secret\n")
        await cli.run("certificate update web/shop --renewal-note 'Ask Pat'")
        assert "Ask Pat" in await cli.text("certificate show web/shop")

        await cli.run("certificate csr web/shop")
        await cli.confirm("certificate cancel-csr web/shop")
        csr = (await cli.run("certificate csr web/shop --domain shop.example.com")).stdout
        assert "web/shop" in await cli.text("certificate list-csrs")
        (tmp_path / "new.crt").write_bytes(sign_csr(csr))
        before = cli.scene.snapshot()
        for line in (
            f"{command} new.crt",
            "certificate cancel-csr web/shop",
            "certificate automate web/shop --new-issuer test",
        ):
            assert "Nothing was changed" in await cli.text(f"{line} --dry-run")
        assert cli.scene.snapshot() == before
        assert "does not cover www.example.com" in await cli.confirm(f"{command} new.crt")
        assert "not replaced yet" in await cli.confirm("certificate replace-key web/shop", expect=4)
        assert "renewed automatically" in await cli.confirm("certificate automate web/shop --new-issuer test")
        assert "stays valid until you revoke it" in await cli.text("certificate replace-key web/shop --yes --no-wait")
        advice = "can't revoke imported versions"
        assert advice in await cli.text("certificate revoke web/shop --earlier-versions --yes", expect=4)
        assert advice in await cli.text("certificate revoke web/shop --yes", expect=4)


async def test_import_that_breaks_a_host_needs_allow_in_use_and_can_be_undone(tmp_path):
    (tmp_path / "blog.pem").write_bytes(sign_csr(OWN_CSR, names=["blog.example.com"]) + OWN_KEY)
    async with open_cli() as cli:
        csr = (await cli.run("certificate csr web/shop --domain shop.example.com")).stdout
        (tmp_path / "shop.pem").write_bytes(sign_csr(csr) + CA_BUNDLE)
        original = await cli.json("certificate import --owner web shop.pem")
        installed = InstalledCertificate(name="shop", issuer="imported", domain="shop.example.com", fingerprint="f")
        report = AgentHostReport(host="web9", certificates=(installed,))
        cli.scene.services.hosts.reports.accept_report("web", report, sender="")

        command = "certificate import --owner web --name shop"
        effect = "The new certificate is not valid for shop.example.com"
        before = cli.scene.snapshot()
        for option, exit_code in (("--dry-run", 0), ("", 1), ("--yes", 1)):
            output = await cli.text(f"{command} blog.pem {option}", expect=exit_code)
            assert "web9" in output
            assert effect in output
        assert cli.scene.snapshot() == before
        assert effect in await cli.confirm(f"{command} blog.pem --allow-in-use")
        restored = await cli.json(f"{command} shop.pem --yes --allow-in-use")
        assert restored["settings"]["serial"] == original["settings"]["serial"]


async def test_lock_out_does_not_promise_to_revoke_an_imported_certificate(tmp_path):
    (tmp_path / "shop.pem").write_bytes(sign_csr(OWN_CSR) + CA_BUNDLE + OWN_KEY)
    async with open_cli() as cli:
        await cli.run("certificate import --owner web --name shop shop.pem")
        installed = InstalledCertificate(name="shop", issuer="imported", domain="shop.example.com", fingerprint="f")
        report = AgentHostReport(host="web9", certificates=(installed,))
        cli.scene.services.hosts.reports.accept_report("web", report, sender="")

        assert "revoke the imported certificate web/shop" in await cli.text("host lock-out web9 --dry-run")
        page = await cli.scene.send(Principal.ADMINISTRATOR, "GET", "/ui/host-lock-out?owner=web&host=web9", "", None)
        assert "Revoke the certificate at its CA yourself" in page.text
