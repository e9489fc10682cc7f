"""Previews warn about pinned keys and other certificates, and commands say when they can't take effect."""

from __future__ import annotations

from unittest import mock

import pytest

from acme_manager.admin_cli.resources import impact
from acme_manager.common.errors import InvalidRequest, IssuerUnavailable
from acme_manager.domain.bulk_operations.operation import BulkOperationKind
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.keys import DEFAULT_KEY_TYPE, read_private_key
from acme_manager.domain.request_bodies import OperationParams
from acme_manager.server.services.certificate_store.archive import compute_deletion_id
from acme_manager.server.services.revocation.revocation import RevocationService
from tests.unit.admin_cli.cli import SHOP, open_cli, work_in_empty_folder  # noqa: F401 an autouse fixture
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import ALICE, certificate_params

pytestmark = pytest.mark.exhaustive

REQUEST = "certificate request mx.shop.example --name mx --owner shop --issuer test --reuse-key"
MX = CertificateId("shop", name="mx")


async def test_previews_warn_exactly_if_a_pinned_key_is_replaced():
    assert DEFAULT_KEY_TYPE.lower() == impact.DEFAULT_KEY_TYPE
    async with open_cli() as cli:
        await cli.run(REQUEST)
        for command, is_replaced in {
            "certificate replace-key shop/mx": True,
            "certificate update shop/mx --key-type ec384": True,
            "certificate update shop/mx --key-type ec256": False,
            "certificate update shop/mx --no-reuse-key": True,
            "certificate update shop/mx --reuse-key": False,
            "certificate update shop/mx --days 30 --revoke-old": False,
            "operation replace --name mx --new-key-type ec384": True,
            "operation replace --name mx": False,
        }.items():
            assert ("pinned key of shop/mx" in await cli.text(f"{command} --dry-run")) == is_replaced, command


async def test_revocation_previews_name_the_other_certificates_that_the_caller_may_see():
    async with open_cli() as cli:
        certificates = cli.scene.services.certificates.actions
        await cli.run(REQUEST)
        await cli.run("certificate delete shop/mx --yes")
        await cli.run(REQUEST)
        csr = csr_for("example.com", key=read_private_key((await certificates.get(MX)).private_key))
        await certificates.request(ALICE, certificate_params(name="twin", csr=csr))
        for command in ("certificate revoke shop/mx", "certificate replace-key shop/mx", "operation revoke --name mx"):
            preview = await cli.text(f"{command} --dry-run")
            assert "same key: alice/twin" in preview
            assert "shop/mx (deletion ID" in preview
        assert "same key: shop/mx" in await cli.text("certificate revoke alice/twin --dry-run")
        assert "twin" not in await cli.text("certificate revoke shop/mx --dry-run", SHOP)


async def test_deleted_certificate_is_revoked_while_another_certificate_has_its_id():
    async with open_cli() as cli:
        await cli.run(REQUEST)
        deleted = await cli.scene.services.certificates.actions.get(MX)
        await cli.run("certificate delete shop/mx --yes")
        await cli.run(REQUEST)
        command = f"certificate revoke shop/mx --deletion-id {compute_deletion_id(deleted.certificate)}"
        await cli.run(f"{command} --dry-run")
        assert not cli.scene.harness.ca.revoked
        await cli.run(f"{command} --yes")
        assert [cert for cert, _ in cli.scene.harness.ca.revoked] == [deleted.cert]


async def test_upgrade_step_revokes_the_deleted_certificate_that_a_rename_has_left_behind():
    async with open_cli() as cli:
        certificates = cli.scene.services.certificates.actions
        await cli.run(REQUEST.removesuffix(" --reuse-key"))
        versions = [await certificates.get(MX)]
        await cli.run("certificate renew shop/mx")
        versions.append(await certificates.get(MX))
        await cli.run("certificate delete shop/mx --yes")
        await cli.run(REQUEST)
        with mock.patch.object(RevocationService, "copy_predecessors"):  # as in 0.2.0
            await cli.run("certificate rename shop/mx mail --yes")
        [deleted] = await cli.json("certificate list-deleted")
        await cli.run(f"certificate revoke shop/mx --deletion-id {deleted['deletion_id']} --reason keyCompromise --yes")
        assert [cert for cert, _ in cli.scene.harness.ca.revoked] == [version.cert for version in reversed(versions)]
        for version in versions:
            csr = csr_for("example.com", key=read_private_key(version.private_key))
            with pytest.raises(InvalidRequest, match="the key is compromised"):
                await certificates.request(ALICE, certificate_params(name="twin", csr=csr))


async def test_key_replacement_is_refused_while_the_certificate_is_on_hold():
    async with open_cli() as cli:
        services = cli.scene.services
        await cli.run(REQUEST)
        await services.features.bulk.operations.start_operation(
            BulkOperationKind.REVOKE, OperationParams(names=("mx",)), "a test"
        )
        command = "certificate replace-key shop/mx --yes --no-wait"
        assert "will revoke this certificate" in await cli.text(command, expect=1)
        await services.access.restore_reviews.hold_names([services.certificates.actions.get_metadata(MX)], ())
        assert "is on hold" in await cli.text(command, expect=1)


async def test_a_plan_warns_if_the_file_omits_reuse_key(tmp_path):
    async with open_cli() as cli:
        await cli.run(REQUEST)
        (tmp_path / "mx.yml").write_text(
            "version: 1\ncertificates: [{owner: shop, name: mx, issuer: test, domain: mx.shop.example}]"
        )
        assert "pinned key of shop/mx" in await cli.text(f"apply -f {tmp_path}/mx.yml --dry-run")


async def test_updates_show_the_lists_that_they_replace():
    async with open_cli() as cli:
        await cli.run(f"{REQUEST} --label tier=gold")
        assert "tier=gold" in (await cli.run("certificate update shop/mx --label site=paris")).stderr
        await cli.run("team update blog --protect-name old.blog.example")
        assert "old.blog.example" in (await cli.run("team update blog --protect-name new.blog.example")).stderr


async def test_output_omits_the_default_owner():
    async with open_cli() as cli:
        await cli.run("certificate request blog.example --name blog --owner default --issuer test --reuse-key")
        assert "pinned key of blog " in await cli.text("certificate replace-key blog --dry-run")
        operation = await cli.json("operation replace --owner default --yes --no-wait")
        assert "owners=" not in await cli.text(f"operation show {operation['id']}")


async def test_commands_fail_and_say_so_while_a_revocation_is_pending():
    async with open_cli() as cli:
        await cli.run(REQUEST)
        with mock.patch.object(cli.scene.harness.ca, "revoke_certificate", side_effect=IssuerUnavailable("away")):
            for command, exit_code in {
                "certificate update shop/mx --key-type ec384 --revoke-old": 4,
                "certificate revoke shop/mx --earlier-versions": 1,
                "certificate revoke shop/mx": 1,
            }.items():
                assert "revocation is pending" in await cli.text(f"{command} --yes", expect=exit_code), command
