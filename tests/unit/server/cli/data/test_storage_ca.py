"""`storage ca-import` asks before it changes the root of an existing CA."""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives.hashes import SHA256

from acme_manager.common.errors import Conflict
from acme_manager.domain.certificates.keys import read_private_key
from acme_manager.domain.private_ca.builtin import (
    get_newest_intermediate,
    get_newest_root,
    prepare_intermediate_csr,
    rotate_ca_bundle_if_due,
)
from acme_manager.server.cli.data import storage_ca
from acme_manager.server.cli.data.storage_flags import CaImportFlags
from acme_manager.server.services.features.private_ca.records import PrivateCaRecords
from tests.fakes.hierarchy import Authority, make_ca, to_pem
from tests.unit.server.services.harness import NOW, open_harness

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("on_terminal", [False, True])
async def test_root_rotation_lists_certificates_and_asks_on_a_terminal(tmp_path, monkeypatch, capsys, on_terminal):
    bundle, _ = prepare_intermediate_csr(rotate_ca_bundle_if_due("", NOW))
    root = make_ca("Existing root")
    intermediate = make_ca("Intermediate", root, key=read_private_key(bundle.rpartition("END CERTIFICATE-----")[2]))
    file = tmp_path / "signed.pem"
    file.write_text(to_pem(root.certificate, intermediate.certificate) + root.sign_crl())
    async with open_harness() as harness:
        monkeypatch.setattr(storage_ca, "open_vault", lambda *_: nullcontext(harness.storage))
        monkeypatch.setattr(storage_ca, "audit_command", lambda *_: nullcontext())
        monkeypatch.setattr("sys.stdin", Mock(isatty=lambda: on_terminal))
        monkeypatch.setattr("builtins.input", Mock(side_effect=["", "yes"]))
        config = harness.base.settings.config
        records = PrivateCaRecords(harness.base.collections)
        await records.replace_builtin_bundle("", bundle)
        for name, ca in (("laptop", Authority(*get_newest_intermediate(bundle))), ("shop", make_ca("Public CA"))):
            path = f"{harness.base.certificate_prefix}/alice/{name}"
            version = (await harness.storage.get(path)).version
            await harness.storage.put(path, {"cert": to_pem(ca.issue(f"{name}.example"))}, expected=version)

        await storage_ca.import_signed_file(config, CaImportFlags(dry_run=True), str(file))
        assert "Affected certificates: 1\n  alice/laptop\n" in capsys.readouterr().out
        if on_terminal:
            with pytest.raises(Conflict, match="nothing was imported"):
                await storage_ca.import_signed_file(config, CaImportFlags(), str(file))
        assert await records.read_builtin_bundle() == bundle

        await storage_ca.import_signed_file(config, CaImportFlags(), str(file))
        assert get_newest_root(await records.read_builtin_bundle()) == root.certificate
        assert "retire-root" not in capsys.readouterr().out

        await records.replace_builtin_bundle(await records.read_builtin_bundle(), bundle)
        path = f"{harness.base.certificate_prefix}/alice/laptop"
        await harness.storage.put(path, {"cert": ""}, expected=(await harness.storage.get(path)).version)
        await storage_ca.import_signed_file(config, CaImportFlags(yes=True), str(file))
        assert f"retire-root ISSUER {get_newest_root(bundle).fingerprint(SHA256()).hex()}" in capsys.readouterr().out

        file.write_text(root.sign_crl(1))  # a new CRL needs no confirmation
        await storage_ca.import_signed_file(config, CaImportFlags(), str(file))
