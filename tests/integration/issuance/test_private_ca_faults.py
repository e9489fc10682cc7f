"""Faults of a real PKI engine are reported as CA faults, and never replace a valid certificate."""

from __future__ import annotations

from datetime import datetime, timedelta

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID
from structlog.testing import capture_logs

from acme_manager.common.config.model import VAULT_PKI, IssuerConfig
from acme_manager.common.errors import CertificateRejected, PrivateCaFault
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.keys import (
    CA_KEY_USAGE,
    KeyType,
    build_x509_name,
    generate_private_key,
    key_to_pem,
)
from acme_manager.domain.orders.causes import classify_issuance_error
from acme_manager.server.services.node_checks.issuers import IssuerHealthChecker
from tests.integration.issuance.pki_site import OPEN_ROLE, POLICY, READ_ROLES, ROOT, create_engine, open_pki_site
from tests.integration.site import case, leaf, names
from tests.integration.storage.roles import set_policy
from tests.unit.server.acme_server.harness import csr_for
from tests.unit.server.services.monitoring.alerts.viewers import compute_viewed_alerts
from tests.unit.server.web.browser import administrator

SHOP = {"issuer": "private", "domain": "shop.example.com"}
SHOP_ID = CertificateId("alice", "private", "shop.example.com")


def expired_root():
    """Return the key and certificate of a root that expired a minute ago."""
    key, name, now = generate_private_key(KeyType.EC256), build_x509_name("Expired Root"), SystemClock().now()
    builder = x509.CertificateBuilder(
        name, name, key.public_key(), 1, now - timedelta(days=9), now - timedelta(minutes=1)
    )
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    certificate = builder.add_extension(CA_KEY_USAGE, critical=True).sign(key, hashes.SHA256())
    return key_to_pem(key) + certificate.public_bytes(Encoding.PEM).decode()


async def use_expired_root(bao, behavior="err"):
    imported = await bao.api("POST", "pki/issuers/import/bundle", {"pem_bundle": expired_root()})
    await bao.api("POST", "pki/config/issuers", {"default": imported["data"]["imported_issuers"][0]})
    await bao.api("POST", "pki/issuer/default", {"leaf_not_after_behavior": behavior})


async def use_leases(bao):
    await set_policy(bao, "pki", POLICY + READ_ROLES)
    await bao.api("POST", "pki/roles/open", {**OPEN_ROLE, "generate_lease": True})


FAULTS = {
    "no default issuer currently configured": lambda bao: bao.api("DELETE", "pki/root"),
    "unknown role: open": lambda bao: bao.api("DELETE", "pki/roles/open"),
    "no handler for route": lambda bao: bao.api("DELETE", "sys/mounts/pki"),
    "requested usage issuing-certificates": lambda bao: bao.api("POST", "pki/issuer/default/revoke"),
    "denies update on pki/sign/open": lambda bao: set_policy(bao, "pki", POLICY.replace("+/", "spare/")),
    "the CA certificate of the engine 'pki' expired on": use_expired_root,
    "expired on": lambda bao: use_expired_root(bao, "permit"),
    "vault patch pki/roles/open generate_lease=false": use_leases,
}


async def alerts_after_health_check(site):
    harness = site.acme_server.harness
    await IssuerHealthChecker(
        harness.base.issuers, harness.issuer_health, harness.state, harness.services.orders.store, WakeupEvent()
    ).check_all_issuers()
    alerts = await compute_viewed_alerts(harness.services)
    # The open role and the failed renewals of these tests have alerts of their own.
    return [alert for alert in alerts if alert.key == "issuer private"]


@pytest.mark.vault
async def test_fault_of_the_ca_fails_preflight_and_renewal_and_triggers_the_fallback(tmp_path):
    async with open_pki_site(tmp_path) as site:
        headers, harness = site.api.token(), site.acme_server.harness
        await create_engine(site.bao, "spare")
        site.configure("spare", engine="spare")
        assert (await site.call("POST", "", headers, **SHOP))[0] == 201
        for explanation, break_ca in FAULTS.items():
            with case(explanation):
                site.configure("private")
                assert await alerts_after_health_check(site) == []
                await break_ca(site.bao)

                (alert,) = await alerts_after_health_check(site)
                assert alert.title == "Private CA private can't sign"
                assert explanation in alert.detail
                assert get_runbook_entry("private_ca").advice in alert.detail
                _, check = await site.call("POST", "/check", headers, **SHOP, name="new")
                (failed,) = [finding for finding in check["findings"] if finding["ok"] is False]
                assert (check["ok"], failed["check"]) == (False, "issuer")
                assert explanation in failed["detail"]

                status, problem = await site.call("POST", "/renew", headers, **SHOP)
                assert (status, problem["type"]) == (500, "/problems/private-ca-fault")
                assert explanation in problem["detail"]
                with pytest.raises(PrivateCaFault) as fault:
                    await harness.certificates.renew(SHOP_ID, "due")
                assert classify_issuance_error(fault.value).counted

                site.configure("private", fallback=("spare",))
                assert (await harness.certificates.renew(SHOP_ID, "due")).certificate.issued_by == "spare"

                await site.bao.api("DELETE", "sys/mounts/pki")
                await create_engine(site.bao)
                await set_policy(site.bao, "pki", POLICY)

        await check_roles(site, headers)


async def check_roles(site, headers):
    harness = site.acme_server.harness
    with case("a name that the role forbids is not taken to the fallback"):
        await site.bao.api("POST", "pki/roles/open", {"allowed_domains": "example.org", "key_type": "any"})
        status, problem = await site.call("POST", "/renew", headers, **SHOP)
        assert (status, problem["type"]) == (500, "/problems/issuance-failed")
        assert "shop.example.com not allowed by this role" in problem["detail"]

    with case("a role with leases is refused even if we may not read it"):
        site.configure("private")
        await site.bao.api("POST", "pki/roles/open", {**OPEN_ROLE, "generate_lease": True})
        with pytest.raises(PrivateCaFault, match="generate_lease=false"):
            await harness.certificates.renew(SHOP_ID, "due")

    with case("a role with its own issuer is healthy although the default has expired"):
        await set_policy(site.bao, "pki", POLICY + READ_ROLES)
        await site.bao.api("POST", "pki/root/rotate/internal", {**ROOT, "issuer_name": "own"})
        await site.bao.api("POST", "pki/roles/open", {**OPEN_ROLE, "issuer_ref": "own"})
        await use_expired_root(site.bao)
        assert await alerts_after_health_check(site) == []

    with case("the built-in CA is waited for while it is set up for the first time"):
        issuer = site.make_issuer(IssuerConfig(name="new", type=VAULT_PKI, engine="new", role="open"), built_in=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(issuer.check_account)
            await trio.sleep(0.1)
            await create_engine(site.bao, "new")
        await site.bao.api("DELETE", "new/roles/open")
        with trio.fail_after(10), pytest.raises(PrivateCaFault, match="unknown role"):
            await issuer.check_account()


async def test_certificate_without_a_requested_name_is_revoked_and_the_old_one_stays(tmp_path):
    async with open_pki_site(tmp_path) as site:
        headers, harness = site.api.token(), site.acme_server.harness
        role = {**OPEN_ROLE, "organization": "Example", "ou": "Shop", "country": "DE"}
        await site.bao.api("POST", "pki/roles/open", role)
        _, good = await site.call("POST", "", headers, **SHOP, san="*.shop.example.com")
        assert leaf(good).subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME), "the role may add attributes"
        acme_client = await site.acme_server.registered(username="bob")
        await site.bao.api("POST", "pki/roles/open", {**role, "use_csr_sans": False})

        requests = [
            ("POST", "", {"issuer": "private", "domain": "new.example.com", "san": "pay.example.com"}),
            ("PUT", "", {**SHOP, "san": "pay.example.com"}),
            ("POST", "/renew", SHOP),
        ]
        for method, path, body in requests:
            status, problem = await site.call(method, path, headers, **body)
            assert status == 500
            assert "issuer 'private': the certificate does not cover" in problem["detail"]
        _, order = await acme_client.order("a.example.com", "b.example.com", issuer="private")
        _, order = await acme_client.post(order["finalize"], {"csr": csr_for("a.example.com", "b.example.com")})
        assert "does not cover b.example.com" in str(order)

        with case("a revocation that fails is repeated later"):
            await set_policy(site.bao, "pki", POLICY.replace("+/revoke", "other/revoke"))
            with capture_logs() as logs, pytest.raises(CertificateRejected):
                await harness.certificates.renew(SHOP_ID, "due")
            assert any(line["event"].startswith("certificate not revoked yet") for line in logs)
            await set_policy(site.bao, "pki", POLICY)
            pending = harness.removal.pending
            await pending.load()
            assert (await pending.run_once())["revoked"] == 1

        assert (await harness.certificates.get(SHOP_ID)).cert == good["cert"]
        assert len(harness.state.certificates) == 1

        with case("the fallback CA takes over"):
            await site.bao.api("POST", "pki/roles/whole", OPEN_ROLE)
            site.configure("whole", role="whole")
            site.configure("private", fallback=("whole",))
            _, renewed = await site.call("POST", "/renew", headers, **SHOP)
            assert (renewed["issued_by"], names(renewed)) == ("whole", names(good))

        leaves = await site.signed_leaves()
        assert len(leaves) == 8
        assert {certificate for certificate, revoked in leaves if not revoked} == {leaf(good), leaf(renewed)}


def remaining(pem):
    return x509.load_pem_x509_certificate(pem.encode()).not_valid_after_utc - SystemClock().now()


def is_about(length, **expected):
    return abs(length - timedelta(**expected)) < timedelta(minutes=1)


async def test_lifetimes_follow_request_and_issuer_and_shortening_is_reported(tmp_path):
    async with open_pki_site(tmp_path) as site:
        headers = site.api.token()
        site.configure("limited", default_days=7, max_days=30)
        site.configure("capped", max_days=10)
        cases = [
            ("limited", 0, 7, ""),
            ("limited", 20, 20, ""),
            ("limited", 60, 30, "valid for 30 days, not the requested 60 days"),
            ("capped", 0, 10, ""),
            ("private", 365, 90, "valid for 90 days, not the requested 365 days"),
            ("private", 10**9, 90, "valid for 90 days"),
        ]
        for number, (issuer, days, granted, notice) in enumerate(cases):
            with case(f"{days} days from {issuer}"):
                request = {"issuer": issuer, "domain": f"n{number}.example.com", "days": days}
                _, issued = await site.call("POST", "", headers, **request)
                assert is_about(remaining(issued["cert"]), days=granted)
                assert notice in issued["lifetime_notice"] if notice else "lifetime_notice" not in issued
        _, check = await site.call("POST", "/check", headers, **{**SHOP, "issuer": "limited", "days": 60})
        assert "shortened to the issuer's maximum of 30 days" in str(check)
        page = await (await administrator(site.api)).get("certificate?owner=alice&issuer=limited&domain=n2.example.com")
        assert "Lifetime shortened The certificate is valid for 30 days" in page.text

        acme_client = await site.acme_server.registered(username="bob")
        cases = [("private", 1, 1), ("limited", 180, 180), ("limited", 1000, 720), ("private", 5000, 2160)]
        for number, (issuer, hours, granted) in enumerate(cases):
            with case(f"notAfter in {hours} hours from {issuer}"):
                not_after = (SystemClock().now() + timedelta(hours=hours)).isoformat()
                order, chain = await acme_client.certificate(
                    f"a{number}.example.com", issuer=issuer, notAfter=not_after
                )
                assert is_about(remaining(chain), hours=granted)
                expiry = x509.load_pem_x509_certificate(chain.encode()).not_valid_after_utc
                assert datetime.fromisoformat(order["notAfter"]) == expiry
        order, chain = await acme_client.certificate("default.example.com", issuer="limited")
        assert is_about(remaining(chain), days=7)
        assert "notAfter" not in order
