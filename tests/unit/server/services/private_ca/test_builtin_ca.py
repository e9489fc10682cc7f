"""The CRL of an external root is uploaded manually, and expires."""

from __future__ import annotations

from datetime import timedelta
from unittest.mock import patch

import attrs
import pytest
from cryptography import x509

from acme_manager.common.config.model import VAULT_PKI
from acme_manager.common.errors import NotLeader, StorageUnavailable
from acme_manager.server.services.private_ca.builtin_ca import check_offline_root_crl_expiry
from acme_manager.server.services.private_ca.offline_changes import (
    import_from_offline_root,
)
from acme_manager.server.services.private_ca.records import PrivateCaRecords
from tests.fakes.crl_ca import CrlCa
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
