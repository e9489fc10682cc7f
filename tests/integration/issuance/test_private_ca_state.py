"""The state of a private CA is read from a real PKI engine, and certificates are validated against that state."""

from __future__ import annotations

from contextlib import asynccontextmanager
from datetime import timedelta
from unittest.mock import AsyncMock

import pytest
from cryptography import x509

from acme_manager.common.errors import CertificateRejected, IssuanceFailed, NameOnHold, Unavailable
from acme_manager.common.storage.keys import CA_RETIRED_ROOTS, PRIVATE_CA_REVOKED
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.keys import key_to_pem, read_private_key
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.private_ca.builtin import split_ca_bundle
from acme_manager.domain.private_ca.crl_bundle import parse_crl_bundle
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.features.private_ca import revalidation
from acme_manager.server.services.features.private_ca.builtin_ca import add_builtin_root
from acme_manager.server.services.features.private_ca.offline_changes import (
    create_intermediate_csr,
    import_from_offline_root,
)
from acme_manager.server.services.features.private_ca.records import PrivateCaRecords
from acme_manager.server.services.node_checks.issuers import IssuerHealthChecker
from tests.fakes.hierarchy import make_ca, to_pem
from tests.integration.issuance.pki_site import OPEN_ROLE
from tests.integration.issuance.private_ca_nodes import ShiftedClock, open_ca_node
from tests.integration.site import case
from tests.integration.storage.roles import make_role, set_policy
from tests.support.mutual_tls import CLIENT_ISSUER
from tests.support.servers.openbao import openbao
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.services.features.imports.buyer import OWN_CSR, OWN_KEY, Buyer

POLICY = """
path "pki/*" { capabilities = ["create", "read", "update", "list"] }
path "sys/mounts/pki" { capabilities = ["create", "update"] }
"""
WORKER = CertificateId("alice", CLIENT_ISSUER, "worker")
DAY = timedelta(days=1)


@asynccontextmanager
async def open_node(folder, *, built_in=False):
    async with openbao(folder) as bao:
        await set_policy(bao, "pki", POLICY)
        login = await make_role(bao, token_policies=["shipped", "pki"])
        async with open_ca_node(login, ShiftedClock(), built_in=built_in) as node:
            yield bao, node


async def run_checks(node):
    """Run the periodic checks, and return the issuer's warning."""
    harness = node.api.harness
    await node.api.services.features.private_cas.revalidate()
    await IssuerHealthChecker(
        harness.base.issuers, harness.issuer_health, harness.state, harness.services.orders.store, WakeupEvent()
    ).check_all_issuers()
    health = harness.issuer_health.get(CLIENT_ISSUER)
    assert health.ok, health.error
    return health.warning


def get_renewal_state(node):
    state = node.api.harness.state
    return state.get_renewal_state(state.certificates.get(WORKER.key))


async def import_ca(bao, ca, *, signs=False):
    pem = to_pem(ca.certificate) + (key_to_pem(ca.key) if signs else "")
    (issuer_id,) = (await bao.api("POST", "pki/issuers/import/bundle", {"pem_bundle": pem}))["data"]["imported_issuers"]
    if signs:
        await bao.api("POST", "pki/config/issuers", {"default": issuer_id})
    return issuer_id


async def test_changes_made_directly_in_the_engine_are_noticed(tmp_path, monkeypatch):
    monkeypatch.setattr(revalidation, "_OWN_REVOCATION_SECONDS", 0)
    root = make_ca("Root")
    policy = make_ca("Policy", root, end=SystemClock().now() + 170 * DAY)
    async with open_node(tmp_path) as (bao, node):
        certificates = node.api.harness.certificates
        await bao.api("POST", "sys/mounts/pki", {"type": "pki"})
        await bao.api("POST", "pki/roles/clients", OPEN_ROLE)
        await import_ca(bao, make_ca("First", root), signs=True)
        leaf, _ = await node.issue("worker")
        assert (await run_checks(node), get_renewal_state(node).defect) == ("", ""), "the roots are unknown"
        root_id = await import_ca(bao, root)

        with case("an incomplete chain is reported, and does not replace a working certificate"):
            await import_ca(bao, make_ca("Second", policy), signs=True)
            warning = await run_checks(node)
            assert "'CN=Policy' is neither in the chain" in warning
            assert "vault write pki/issuers/import/cert" in warning
            with pytest.raises(CertificateRejected, match="CN=Policy"):
                await certificates.renew(WORKER, "due")
            assert (await certificates.get(WORKER)).cert.startswith(to_pem(leaf))

        with case("the repair works at once, and any CA in the path is reported months before its expiry"):
            await import_ca(bao, policy)
            renewed = await certificates.renew(WORKER, "due")
            assert f"expires on {policy.certificate.not_valid_after_utc:%-d %b %Y}" in await run_checks(node)

        with case("a root that is no longer published"):
            await import_ca(bao, make_ca("Other root"))
            await bao.api("DELETE", f"pki/issuer/{root_id}")
            await run_checks(node)
            assert "'CN=Root'" in get_renewal_state(node).defect
            await import_ca(bao, root)
            await run_checks(node)
            assert get_renewal_state(node).defect == ""

        with case("a revocation"):
            await bao.api("POST", "pki/revoke", {"certificate": renewed.cert})
            await node.ca.records.announce_change()  # instead of waiting a minute for the cached CRL to age
            assert await node.api.services.features.private_cas.revalidate() == {"certificates checked": 0}
            assert get_renewal_state(node).is_revoked

        with case("the revocation of a certificate that was issued directly by the engine, and then imported"):
            issued = await bao.api("POST", "pki/sign/clients", {"csr": OWN_CSR, "common_name": "shop.example.com"})
            pem = issued["data"]["certificate"]
            buyer = Buyer(node.api, node.api.token())
            await buyer.upload("\n".join([pem, *issued["data"]["ca_chain"]]).encode(), OWN_KEY, name="own")
            await buyer.buy()
            state = node.api.harness.state
            imports = [state.certificates.get(key) for key in ("alice/own", "alice/shop")]
            await run_checks(node)
            assert [state.get_renewal_state(record).defect for record in imports] == ["", ""]
            await bao.api("POST", "pki/revoke", {"certificate": pem})
            await node.ca.records.announce_change()
            assert await node.api.services.features.private_cas.revalidate() == {"certificates checked": 1}
            assert ["revoked" in state.get_renewal_state(record).defect for record in imports] == [True, False]


async def sign_offline(node, name, *cas, **dates):
    """Have the first of these offline CAs sign an intermediate, and import the result."""
    base = node.api.harness.base
    await create_intermediate_csr(base.storage, base.certificate_prefix)
    bundle = await PrivateCaRecords(base.collections).read_builtin_bundle()
    key = read_private_key(bundle.rpartition("END CERTIFICATE-----")[2])
    signed = to_pem(make_ca(name, cas[0], key=key, **dates).certificate)
    signed += "".join(to_pem(ca.certificate) + ca.sign_crl() for ca in cas)
    await import_from_offline_root(base.storage, base.certificate_prefix, signed, base.clock.now())


async def list_crl_signers(node):
    return {crl.signer.name for crl in parse_crl_bundle((await node.trust()).json()["revoked"])}


async def test_next_leader_builds_the_crl_that_an_interrupted_import_has_left_out(tmp_path):
    async with open_node(tmp_path, built_in=True) as (bao, node):
        await node.set_up_engine()
        await add_builtin_root(node.api.harness.base)
        bundle = await PrivateCaRecords(node.api.harness.base.collections).read_builtin_bundle()
        *other_cas, intermediate = split_ca_bundle(bundle)
        # A key that arrives after its certificate leaves the same state as an interrupted import: a CA without a CRL.
        without_key = to_pem(x509.load_pem_x509_certificate(intermediate.encode()))
        for pem in (*other_cas, without_key, intermediate):
            await bao.api("POST", "pki/issuers/import/bundle", {"pem_bundle": pem})

        await node.set_up_engine()
        crls = (await node.trust()).raise_for_status().json()["revoked"]
        assert len(parse_crl_bundle(crls)) == len(split_ca_bundle(bundle))

        with case("a further leader keeps the CRLs, so that hosts don't reload their services"):
            await node.set_up_engine()
            assert (await node.trust()).json()["revoked"] == crls


async def test_agents_may_drop_only_the_confirmed_revocations_of_an_offline_root(tmp_path):
    root = make_ca("Root")
    async with open_node(tmp_path, built_in=True) as (_, node):
        base = node.api.harness.base
        await sign_offline(node, "First", root)
        await node.set_up_engine()
        installed_crl = root.sign_crl(1, 2)  # the server lacks this CRL, as after a restore

        async def list_droppable_serials():
            result = await node.api.services.features.private_cas.restore_revocations(CLIENT_ISSUER, installed_crl)
            return set(result.droppable)

        assert await list_droppable_serials() == set()
        for crl, confirmed in ((root.sign_crl(1), set()), (root.sign_crl(), {1})):
            await import_from_offline_root(
                base.storage, base.certificate_prefix, crl, base.clock.now(), confirmed_serials=confirmed
            )
        assert await list_droppable_serials() == {1}


async def test_built_in_ca_below_a_policy_ca_is_rotated_and_retired(tmp_path):
    now = SystemClock().now()
    root = make_ca("Root")
    policy = make_ca("Policy", root)
    async with open_node(tmp_path, built_in=True) as (_, node):
        await sign_offline(node, "First", policy, root, end=now + 170 * DAY)
        await node.api.services.features.private_cas._maintainer.run_once()
        assert "own certificate expires on" in await run_checks(node)
        assert (await node.issue("worker"))[-1] == policy.certificate
        assert await list_crl_signers(node) == {"CN=Root", "CN=Policy", "CN=First"}
        (old_root,) = await node.roots()

        with case("an imported successor is loaded, and ends the warning before it signs"):
            new_root = make_ca("New root")
            await sign_offline(node, "Second", make_ca("New policy", new_root), new_root, start=now)
            assert (await run_checks(node), get_renewal_state(node).defect) == ("", "")

        with case("a certificate under a retired root is untrusted until it is renewed"):
            await node.api.services.features.private_cas.retire_root(CLIENT_ISSUER, old_root["fingerprint"], force=True)
            assert await run_checks(node) == ""
            assert get_renewal_state(node).defect == "the root 'CN=Root' is retired"
            assert not await list_crl_signers(node) & {"CN=Root", "CN=Policy"}
            await node.api.harness.certificates.renew(WORKER, "test")
            await run_checks(node)
            assert get_renewal_state(node).defect == ""


@pytest.mark.parametrize("is_renewed_first", [False, True])
async def test_earlier_version_under_a_retired_root_is_an_outage(tmp_path, is_renewed_first):
    async with open_node(tmp_path, built_in=True) as (_, node):
        api = node.api

        def install_current_version():
            current = api.harness.state.certificates.get(WORKER.key)
            installed = InstalledCertificate(
                issuer=CLIENT_ISSUER, domain="worker", serial=current.serial, fingerprint=current.fingerprint
            )
            api.services.hosts.reports.accept_report("alice", AgentHostReport(host="web", certificates=(installed,)))

        async def read_status():
            (certificate,) = await (await api.client.get("/api/v1/certificates", headers=ADMIN)).get_json()
            (host,) = await (await api.client.get("/api/v1/hosts", headers=ADMIN)).get_json()
            return certificate["health"]["level"], host["status"]

        await sign_offline(node, "First", make_ca("Root"))
        await api.services.features.private_cas._maintainer.run_once()
        await node.issue("worker")
        install_current_version()
        (old_root,) = await node.roots()
        await sign_offline(node, "Second", make_ca("New root"), start=SystemClock().now())
        await run_checks(node)
        await api.services.features.private_cas.retire_root(CLIENT_ISSUER, old_root["fingerprint"], force=True)
        if not is_renewed_first:
            await run_checks(node)
        await api.harness.certificates.renew(WORKER, "test")
        if is_renewed_first:
            await run_checks(node)
        assert await read_status() == ("outage", "attention")

        install_current_version()
        await run_checks(node)
        assert await read_status() == ("not_verified", "ok")


async def test_revocation_that_a_restore_has_kept_reaches_the_crl_and_holds_the_name(tmp_path):
    async with open_node(tmp_path, built_in=True) as (_, node):
        await node.set_up_engine()
        leaf, _ = await node.issue("worker")
        assert not (await node.ca.read_published()).lists_certificate(leaf)
        revoked_at = SystemClock().now().replace(microsecond=0) - timedelta(hours=1)
        await node.ca.revoker.store_copy(leaf, revoked_at.timestamp())
        await node.api.services.features.private_cas.reconcile()
        assert (await node.ca.read_published()).lists_certificate(leaf)
        await node.api.services.renewal.crls.run_once()
        assert get_renewal_state(node).ari.start == revoked_at
        held = node.api.harness.state.certificates.get(WORKER.key)
        with pytest.raises(NameOnHold):
            node.api.services.access.restore_reviews.reject_held_names(None, held, held)


async def lose_engine_and_notice_rollback(bao, node):
    await bao.api("DELETE", "sys/mounts/pki")
    await node.set_up_engine()
    await node.trust()  # a host asks before the leader has noticed
    await node.api.harness.base.collections.reconcile(after_rollback=True)
    await node.api.services.access.restore_reviews.record_rollback([], [])
    node.api.harness.base.clock.offset += timedelta(seconds=61)  # the next periodic check
    await node.api.services.features.private_cas.revalidate()


async def test_running_leader_restores_a_revocation_that_storage_and_engine_have_lost(tmp_path):
    async with open_node(tmp_path, built_in=True) as (bao, node):
        await node.set_up_engine()
        leaf, _ = await node.issue("worker")
        await node.ca.revoke_certificate(leaf)
        prefix = node.api.harness.base.certificate_prefix
        await node.vault.purge(PRIVATE_CA_REVOKED.build_path(prefix, f"{leaf.serial_number:x}"))
        await lose_engine_and_notice_rollback(bao, node)
        assert await node.listed_serials() == {leaf.serial_number}
        held = node.api.harness.state.certificates.get(WORKER.key)
        with pytest.raises(NameOnHold):
            node.api.services.access.restore_reviews.reject_held_names(None, held, held)


async def test_ca_recovers_from_a_rollback_that_leaves_only_a_retired_root(tmp_path):
    async with open_node(tmp_path, built_in=True) as (bao, node):
        records = node.ca.records
        await node.set_up_engine()
        await node.issue("worker")
        old_bundle = await records.read_builtin_bundle()
        (old,) = [root["fingerprint"] for root in await node.roots()]
        (await node.as_admin("roots")).raise_for_status()
        (lost,) = {root["fingerprint"] for root in await node.roots()} - {old}
        (await node.as_admin("roots/retire", fingerprint=old, force=True)).raise_for_status()

        await records.replace_builtin_bundle(await records.read_builtin_bundle(), old_bundle)
        await node.vault.purge(CA_RETIRED_ROOTS.build_path(node.api.harness.base.certificate_prefix))
        await lose_engine_and_notice_rollback(bao, node)
        assert (await node.trust()).status_code == 503
        with pytest.raises(IssuanceFailed, match="issuer add-root"):
            await node.api.harness.certificates.renew(WORKER, "test")
        with pytest.raises(Unavailable, match="issuer add-root"):
            await node.api.services.features.private_cas.get_trust_bundle(CLIENT_ISSUER)

        with case("the steps in 'Roots after a restore'"):
            (await node.as_admin("roots")).raise_for_status()
            (await node.as_admin("roots/retire", fingerprint=old, force=True)).raise_for_status()
            await node.api.harness.certificates.renew(WORKER, "test")
            (await node.as_admin("roots/retire", fingerprint=lost, lost=True)).raise_for_status()
        assert (await run_checks(node), get_renewal_state(node).defect) == ("", "")
        assert {root.fingerprint for root in (await node.ca.fetch_trust_bundle()).retired_roots} == {old, lost}
        assert (await node.trust()).is_success


async def test_crl_from_a_snapshot_is_not_served(tmp_path, monkeypatch):
    async with open_node(tmp_path, built_in=True) as (_, node):
        await node.set_up_engine()
        leaf, _ = await node.issue("worker")
        publication = node.ca._publication
        _, signers = await publication._read_authorities()
        earlier_crls = await publication._read_engine_crls(signers)
        await node.ca.revoke_certificate(leaf)
        assert (await node.trust()).is_success
        monkeypatch.setattr(publication, "_read_engine_crls", AsyncMock(return_value=earlier_crls))
        await node.ca.records.announce_change()
        assert (await node.trust()).status_code == 503


async def test_certificate_that_was_renewed_before_its_hold_is_held_too(tmp_path):
    async with open_node(tmp_path, built_in=True) as (_, node):
        reviews = node.api.services.access.restore_reviews
        await node.set_up_engine()
        leaf, _ = await node.issue("worker")
        await node.ca.read_published()
        await reviews.record_rollback([], [])
        revoked = RevokedSerials(node.api.harness.base)
        async with write_batch() as batch:
            revoked.record_serial(batch, f"{leaf.serial_number:x}", CLIENT_ISSUER, leaf.not_valid_after_utc)
        await node.api.harness.certificates.renew(WORKER, "requested")
        await node.ca.records.add_revoked(leaf)
        await node.api.services.features.private_cas.reconcile()
        assert reviews.list_held_certificates() == [WORKER.key]


async def test_history_shows_the_revocation_of_an_earlier_or_deleted_version(tmp_path):
    async with open_node(tmp_path, built_in=True) as (_, node):
        harness = node.api.harness
        await node.set_up_engine()
        first, _ = await node.issue("worker")
        second = (await harness.certificates.renew(WORKER, "requested")).certificate
        third = (await harness.certificates.renew(WORKER, "requested")).certificate

        async def list_valid_serials():
            versions = await harness.removal.revocations.read_all_versions(WORKER)
            return {version.info.serial for version in versions if version.info.valid}

        with case("an earlier version, directly in the engine"):
            await node.ca.revoke_certificate(first)
            await node.api.services.features.private_cas.revalidate()
            assert await list_valid_serials() == {second.serial, third.serial}

        with case("an earlier version, by its serial number"):
            (await node.as_admin("revocations", serial=second.serial)).raise_for_status()
            assert await list_valid_serials() == {third.serial}
            assert not get_renewal_state(node).error

        with case("a deleted certificate"):
            await harness.removal.delete(WORKER, revoke=False)
            (await node.as_admin("revocations", serial=third.serial)).raise_for_status()
            assert await list_valid_serials() == set()
            assert harness.state.serials.look_up(third).is_revoked
