"""The CRL of an external root is uploaded manually, and expires."""

from __future__ import annotations

from datetime import timedelta
from functools import partial
from unittest.mock import AsyncMock, patch

import pytest
import trio
from cryptography import x509

from acme_manager.common.errors import InvalidRequest, NotLeader, StorageUnavailable
from acme_manager.common.portable.existing_root import OPENSSL_DATABASE_COMMANDS
from acme_manager.domain.certificates.keys import read_private_key
from acme_manager.domain.private_ca.builtin import prepare_intermediate_csr
from acme_manager.domain.private_ca.ca_hierarchy import select_crls_of_cas
from acme_manager.server.services.features.private_ca.builtin_ca import check_offline_root_crl_expiry
from acme_manager.server.services.features.private_ca.offline_changes import (
    import_from_offline_root,
)
from acme_manager.server.services.features.private_ca.publication import CaPublicationReader
from acme_manager.server.services.features.private_ca.records import PrivateCaRecords
from tests.fakes.crl_ca import CrlCa
from tests.fakes.hierarchy import make_ca, to_pem
from tests.unit.domain.private_ca.external_root import build_root_crl, new_root
from tests.unit.server.services.harness import NOW, MovableClock, open_harness


def make_engine_without_keys(*cas: x509.Certificate) -> AsyncMock:
    responses = {
        "issuers": {"key_info": {str(number): {"is_default": False} for number in range(len(cas))}},
        **{f"issuer/{number}/json": {"certificate": to_pem(ca)} for number, ca in enumerate(cas)},
    }
    engine = AsyncMock()
    engine.send_request.side_effect = lambda _method, path: responses.get(path, {})
    engine.read_if_allowed.return_value = {}
    return engine


async def test_expiring_root_crl_alerts_until_a_new_one_is_uploaded() -> None:
    clock, (root, key) = MovableClock(), new_root()
    async with open_harness(clock=clock) as harness:
        base = harness.base
        engines = [make_engine_without_keys(root)]
        expired_unrelated_crl = CrlCa().crl(NOW - timedelta(days=100))
        await PrivateCaRecords(base.collections).replace_builtin_bundle("", expired_unrelated_crl + to_pem(root))
        await import_from_offline_root(base.storage, base.certificate_prefix, build_root_crl(root, key, NOW), NOW)
        assert await check_offline_root_crl_expiry(base, engines) == {}
        for days in (1085, 1100):
            clock.at = NOW + timedelta(days=days)
            assert "CN=Root expires on 23 Nov 2029" in str(
                (await check_offline_root_crl_expiry(base, engines))["expiry CRL"]
            )
        await import_from_offline_root(
            base.storage, base.certificate_prefix, build_root_crl(root, key, clock.at), clock.at
        )
        assert await check_offline_root_crl_expiry(base, engines) == {}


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
        assert await records.list_offline_root_crls([root.certificate]) == [new_crl.strip()]
        assert await records.list_expired_serials() == {0xA, expired.serial_number}


@pytest.mark.exhaustive
async def test_size_limit_of_root_crls_is_explained_and_refusals_stay_short() -> None:
    root = make_ca("Root")
    serials = range(1 << 126, (1 << 126) + 11_000)  # as long as those of easy-rsa
    async with open_harness() as harness:
        records = PrivateCaRecords(harness.base.collections)
        await records.replace_builtin_bundle("", to_pem(root.certificate))
        import_crl = partial(import_from_offline_root, harness.storage, harness.base.certificate_prefix, now=NOW)
        await import_crl(root.sign_crl(*serials[:10_000]))
        too_large = root.sign_crl(*serials[1:])
        for dry_run in (True, False):
            with pytest.raises(InvalidRequest, match=r"limit is 510 KiB.*Remove only expired certificates"):
                await import_crl(too_large, confirmed_serials={serials[0]}, dry_run=dry_run)
        assert await records.list_expired_serials() == set()

        with pytest.raises(InvalidRequest, match=rf"again: {serials[0]:X},\S+ and 9,950 more\."):
            await import_crl(root.sign_crl())
        with pytest.raises(InvalidRequest, match=r"drops no revocation .* and 950 more\."):
            await import_crl(root.sign_crl(*serials[:10_000]), confirmed_serials=set(serials[10_000:]))
        await import_crl(root.sign_crl(*serials[1000:]), confirmed_serials=set(serials[:1000]))


@pytest.mark.parametrize("dry_run", [False, True])
async def test_crl_of_an_unknown_ca_is_refused(dry_run: bool) -> None:
    root = make_ca("VPN")
    unrelated = make_ca("Wi-Fi")
    bundle, _ = prepare_intermediate_csr(root.sign_crl() + to_pem(root.certificate))
    intermediate = make_ca("Intermediate", root, key=read_private_key(bundle.rpartition("END CERTIFICATE-----")[2]))
    chain = to_pem(root.certificate, intermediate.certificate)
    async with open_harness() as harness:
        records = PrivateCaRecords(harness.base.collections)
        await records.replace_builtin_bundle("", bundle)
        for other_content in ("", root.sign_crl(1), chain, chain + to_pem(unrelated.certificate)):
            signed = other_content + unrelated.sign_crl()
            with pytest.raises(InvalidRequest, match=r"'CN=Wi-Fi' is not signed by a known CA.*Known CAs: 'CN=VPN'"):
                await import_from_offline_root(
                    harness.storage, harness.base.certificate_prefix, signed, NOW, dry_run=dry_run
                )
        assert await records.read_builtin_bundle() == bundle


async def test_engine_publishes_only_the_stored_crls_of_its_own_cas() -> None:
    root = make_ca("Root")
    own_crl = root.sign_crl(1)
    engine = make_engine_without_keys(root.certificate)
    async with open_harness() as harness:
        records = PrivateCaRecords(harness.base.collections)
        unrelated_crls = make_ca("Other").sign_crl() + make_ca("Root").sign_crl()
        await records.replace_builtin_bundle("", unrelated_crls + own_crl)
        published = await CaPublicationReader(engine, records, harness.base.clock, built_in=False).read()
        assert published.trust.revoked == own_crl


async def test_trust_bundle_has_only_the_unrevoked_intermediates_of_its_roots() -> None:
    root = make_ca("Root")
    other_root = make_ca("Other root")
    valid = make_ca("Valid", root)
    revoked = make_ca("Revoked", root)
    left_out = [
        revoked,
        make_ca("Below revoked", revoked),
        make_ca("Below unknown", make_ca("Unknown root")),
        make_ca("Root", other_root, key=root.key),
    ]
    engine = make_engine_without_keys(*(ca.certificate for ca in (root, other_root, valid, *left_out)))
    async with open_harness() as harness:
        records = PrivateCaRecords(harness.base.collections)
        await records.replace_builtin_bundle("", root.sign_crl(revoked.certificate.serial_number))
        published = await CaPublicationReader(engine, records, harness.base.clock, built_in=False).read()
        assert published.trust.intermediates == to_pem(valid.certificate)


async def test_stored_sha1_crl_of_a_known_ca_stays_in_use(tmp_path) -> None:
    commands = f"""
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=R -keyout root.key -out root.pem
        {OPENSSL_DATABASE_COMMANDS}
        openssl ca -gencrl -md sha1 -config root.cnf -cert root.pem -keyfile root.key -crldays 9 -out root.crl
    """
    await trio.run_process(["bash", "-euc", commands], cwd=tmp_path, capture_stderr=True)
    crl = (tmp_path / "root.crl").read_text()
    root = x509.load_pem_x509_certificate((tmp_path / "root.pem").read_bytes())
    assert [selected.pem for selected in select_crls_of_cas(crl, [root])] == [crl]
    assert select_crls_of_cas(crl, [make_ca("Other").certificate]) == []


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
