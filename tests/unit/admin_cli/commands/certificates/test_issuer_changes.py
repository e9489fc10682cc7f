"""Every preview of a certificate's new issuer shows the warnings about trust."""

import pytest

from acme_manager.domain.versions import check
from acme_manager.domain.versions.model import Flaw, FlawKind, Hold
from tests.fakes.offline_ca import CA_BUNDLE, sign_csr
from tests.unit.admin_cli.cli import open_cli, work_in_empty_folder  # noqa: F401 a fixture
from tests.unit.server.services.features.imports.buyer import OWN_CSR, OWN_KEY


@pytest.mark.exhaustive
async def test_automate_and_update_warn_about_the_new_issuer(tmp_path, monkeypatch):
    flaw = Flaw(FlawKind.OTHER_CA, Hold.UNTIL_DEADLINE, "Nobody trusts the CA")
    monkeypatch.setattr(check, "compare_cas", lambda source, target: [] if source == target else [flaw])
    (tmp_path / "shop.pem").write_bytes(sign_csr(OWN_CSR) + CA_BUNDLE + OWN_KEY)
    async with open_cli() as cli:
        await cli.run("certificate import --owner web --name shop shop.pem")
        assert "Nobody trusts" in await cli.text("certificate automate web/shop --new-issuer test --dry-run")
        await cli.run("certificate request new.example.com --owner web --name new --issuer test")
        assert "Nobody trusts" in await cli.text(
            "certificate update web/new --new-issuer bare --http-challenge builtin --dry-run", expect=4
        )
        assert "Nobody trusts" not in await cli.text("certificate update web/new --key-type ec384 --dry-run")
