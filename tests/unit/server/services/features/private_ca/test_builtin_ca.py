"""The CRL of an external root is uploaded manually, and expires."""

from __future__ import annotations

from datetime import timedelta
from functools import partial
from unittest.mock import patch

import attrs
import pytest
from cryptography import x509

from acme_manager.common.config.model import VAULT_PKI
from acme_manager.common.errors import InvalidRequest, NotLeader, StorageUnavailable
from acme_manager.server.services.features.private_ca.builtin_ca import check_offline_root_crl_expiry
from acme_manager.server.services.features.private_ca.offline_changes import (
    import_from_offline_root,
)
from acme_manager.server.services.features.private_ca.records import PrivateCaRecords
from tests.fakes.crl_ca import CrlCa
from tests.fakes.hierarchy import make_ca, to_pem
from tests.unit.domain.private_ca.external_root import build_root_crl, new_root
from tests.unit.server.services.harness import NOW, MovableClock, open_harness


async def test_expiring_root_crl_alerts_until_a_new_one_is_uploaded() -> None:
    clock, (root, key) = MovableClock(), new_root()
    async with open_harness(clock=clock) as harness:
        settings, base = harness.base.context.settings, harness.base
        private_ca = attrs.evolve(settings.issuers["test"], type=VAULT_PKI)
        settings.apply_config(attrs.evolve(settings.config, issuers={"house": private_ca}))
        await import_from_offline_root(base.storage, base.certificate_prefix, build_root_crl(root, key, NOW), NOW)
        assert await check_offline_root_crl_expiry(base) == {}
        for days in (1085, 1100):
            clock.at = NOW + timedelta(days=days)
            assert "CN=Root expires on 23 Nov 2029" in str((await check_offline_root_crl_expiry(base))["expiry CRL"])
        await import_from_offline_root(
            base.storage, base.certificate_prefix, build_root_crl(root, key, clock.at), clock.at
        )
        assert await check_offline_root_crl_expiry(base) == {}


async def test_root_crl_drops_only_expired_and_confirmed_revocations() -> None:
    root = make_ca("Root")
    expired = make_ca("Expired", root, end=NOW - timedelta(days=1)).certificate
    valid = make_ca("Valid", root).certificate
    bundle = root.sign_crl(0xA, expired.serial_number, valid.serial_number) + to_pem(root.certificate, expired, valid)
    async with open_harness() as harness:
        records = PrivateCaRecords(harness.base.collections)
        await records.replace_builtin_bundle("", bundle)
        import_crl = partial(import_from_offline_root, harness.base.storage, harness.base.certificate_prefix, now=NOW)
        with pytest.raises(InvalidRequest, match=rf"again: 0A,{valid.serial_number:X}\."):
            await import_crl(root.sign_crl())
        with pytest.raises(InvalidRequest, match=rf"again: {valid.serial_number:X}\."):
            await import_crl(root.sign_crl(), confirmed_serials={0xA}, dry_run=True)
        new_crl = root.sign_crl(valid.serial_number)
        with pytest.raises(InvalidRequest, match=r"drops no revocation .* 0B"):
            await import_crl(new_crl, confirmed_serials={0xA, 0xB})
        await import_crl(new_crl, confirmed_serials={0xA}, dry_run=True)
        assert (await records.read_builtin_bundle(), await records.list_expired_serials()) == (bundle, set())

        await import_crl(new_crl, confirmed_serials={0xA})
        assert await records.list_offline_root_crls() == [new_crl.strip()]
        assert await records.list_expired_serials() == {0xA, expired.serial_number}


async def test_former_leader_changes_no_record_of_a_private_ca() -> None:
    async with open_harness() as harness:
        records = PrivateCaRecords(harness.base.collections)
        await records.replace_builtin_bundle("", "current")
        harness.cluster.leading = False
        with pytest.raises(NotLeader):
            await records.replace_builtin_bundle("current", "late")
        with pytest.raises(NotLeader):
            await records.add_expired([0xA], NOW)
        assert await records.read_builtin_bundle() == "current"
        assert await records.list_expired_serials() == set()


async def test_failed_copy_of_a_revoked_certificate_counts_as_missing() -> None:
    certificate = x509.load_pem_x509_certificate(CrlCa().root.encode())
    async with open_harness() as harness:
        records = PrivateCaRecords(harness.base.collections)
        with (
            patch.object(harness.storage, "put", side_effect=StorageUnavailable("down")),
            pytest.raises(StorageUnavailable),
        ):
            await records.add_revoked(certificate)
        await harness.base.collections.catch_up()
        assert await records.list_revoked_serials() == set()
        await records.add_revoked(certificate)
        assert await records.list_revoked_serials() == {certificate.serial_number}
