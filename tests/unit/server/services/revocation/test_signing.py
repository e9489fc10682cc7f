"""A CA that behaves like Let's Encrypt blocks a key only if the key is compromised, or of no further use."""

from __future__ import annotations

import base64
import random
from contextlib import suppress

import attrs
import pytest
import structlog.testing
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from acme_manager.common.errors import InvalidRequest, IssuanceFailed
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.request_bodies import RevocationReason
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import ALICE, certificate_params, open_harness
from tests.unit.server.services.revocation.boulder import Boulder, key_of, serial_of

BOB = attrs.evolve(ALICE, id="t-bob", username="bob")
EXAMPLE = CertificateId("alice", "test", "example.com")
COMPROMISE = RevocationReason.keyCompromise


def csr_with_key(private_key):
    builder = x509.CertificateSigningRequestBuilder(x509.Name([]))
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("example.com")]), critical=False)
    csr = builder.sign(load_pem_private_key(private_key.encode(), None), hashes.SHA256())
    return base64.b64encode(csr.public_bytes(Encoding.PEM)).decode()


class Sequence:
    """Random actions of two owners, who share keys. The observer knows only what the owners have asked for."""

    def __init__(self, harness, seed):
        self.harness = harness
        self.ca = harness.ca
        self.random = random.Random(seed)
        self.current = {}  # by name
        self.serials = {}  # of all versions, by name
        self.private_keys = []
        self.kept_keys = set()
        self.compromised_keys = set()

    def remember(self, stored):
        name = stored.certificate.name
        self.current[name] = stored
        self.serials.setdefault(name, []).append(serial_of(stored.cert))
        if stored.private_key:
            self.private_keys.append(stored)
        if stored.certificate.reuse_key:
            self.kept_keys.add(key_of(stored.cert))

    async def request(self):
        usable = [stored for stored in self.private_keys if key_of(stored.cert) not in self.ca.blocked_keys]
        settings = {"reuse_key": self.random.random() < 0.4}
        if usable and self.random.random() < 0.4:
            settings = {"csr": csr_with_key(self.random.choice(usable).private_key)}
        params = certificate_params(name=f"c{len(self.serials)}", **settings)
        self.remember(await self.harness.certificates.request(self.random.choice([ALICE, BOB]), params))

    async def act(self):
        action = self.random.choice(["request", "renew", "renew", "rekey", "earlier", "serial", "delete", "revoke"])
        if action == "request" or not self.current:
            return await self.request()
        name, stored = self.random.choice(list(self.current.items()))
        id = stored.certificate.id
        reason = self.random.choice([None, RevocationReason.superseded, COMPROMISE])
        removal = self.harness.removal
        if action == "renew" and key_of(stored.cert) not in self.ca.blocked_keys:
            self.remember(await self.harness.certificates.renew(id, "a test"))
        elif action == "rekey" and stored.certificate.csr:
            params = certificate_params(name=name, csr=csr_for("example.com"))
            self.remember(await self.harness.certificates.update(ALICE if id.owner == "alice" else BOB, params))
        elif action == "earlier":
            await removal.revoke_replaced_versions(id)
        elif action == "serial":
            serial = self.random.choice(self.serials[name])
            if reason is COMPROMISE and self.ca.keys[serial] != key_of(stored.cert):
                self.compromised_keys.add(self.ca.keys[serial])
            await removal.revoke_other_serials(id, {serial}, reason)
        elif action == "delete":
            await removal.delete(id, revoke=False)
            del self.current[name]
        elif action == "revoke":
            await self.revoke_and_delete(stored, reason)
        return None

    async def revoke_and_delete(self, stored, reason):
        name = stored.certificate.name
        if reason is COMPROMISE:
            self.compromised_keys |= {self.ca.keys[serial] for serial in self.serials[name]}
        await self.harness.removal.delete(stored.certificate.id, revoke=True, reason=reason)
        del self.current[name]
        if reason is COMPROMISE and stored.private_key:
            assert key_of(stored.cert) in self.ca.blocked_keys

    def check(self):
        assert {self.ca.keys[serial] for serial in self.ca.revoked_with_key} <= self.compromised_keys
        assert self.ca.blocked_keys & self.kept_keys <= self.compromised_keys


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 100))])
async def test_only_a_reported_compromise_revokes_other_certificates_or_blocks_a_kept_key(seed):
    async with open_harness(ca=Boulder()) as harness:
        sequence = Sequence(harness, seed)
        for step in range(40):
            if step % 8 == 7:
                harness.ca.lose_account()
            with suppress(IssuanceFailed, InvalidRequest):
                await sequence.act()
            sequence.check()


@pytest.mark.exhaustive
@pytest.mark.parametrize("other", ["current", "earlier", "deleted", "revoked"])
async def test_key_signs_for_a_lost_account_only_if_no_version_of_any_owner_needs_the_key(other):
    async with open_harness(ca=Boulder()) as harness:
        unshared = await harness.certificates.request(ALICE, certificate_params(name="unshared"))
        stored = await harness.certificates.request(ALICE, certificate_params())
        harness.ca.lose_account()
        await harness.removal.delete(unshared.certificate.id, revoke=True)  # the search must notice later changes
        shared = await harness.certificates.request(BOB, certificate_params(csr=csr_with_key(stored.private_key)))
        if other == "earlier":
            await harness.certificates.update(BOB, certificate_params(csr=csr_for("example.com")))
        elif other != "current":
            await harness.removal.delete(shared.certificate.id, revoke=other == "revoked")
        if other == "revoked":
            await harness.removal.delete(EXAMPLE, revoke=True)
        else:
            with pytest.raises(IssuanceFailed, match="another valid certificate has the same key"):
                await harness.removal.delete(EXAMPLE, revoke=True)
        assert harness.ca.has_revoked(unshared.cert)
        assert harness.ca.has_revoked(stored.cert) == (other == "revoked")
        assert not harness.ca.revoked_with_key


@pytest.mark.exhaustive
@pytest.mark.parametrize("by_serial", [False, True])
async def test_compromise_of_an_earlier_version_spares_the_current_version_and_is_announced(by_serial):
    async with open_harness(ca=Boulder()) as harness:
        first = await harness.certificates.request(ALICE, certificate_params(reuse_key=True))
        current = await harness.certificates.renew(EXAMPLE, "a test")
        with structlog.testing.capture_logs() as logs:
            if by_serial:
                await harness.removal.revoke_other_serials(EXAMPLE, {serial_of(first.cert)}, COMPROMISE)
            else:
                await harness.certificates.update(ALICE, certificate_params(revoke=True, reason="keyCompromise"))
        assert harness.ca.revoked_serials == {serial_of(first.cert)}
        assert any(log["log_level"] == "error" and "replace-key" in log["event"] for log in logs)
        assert [follow_up.kind for follow_up in harness.base.follow_ups.list_open().values()] == ["leaked_key"]

        params = certificate_params(san="www.example.com", revoke=True, reason="keyCompromise")
        replacement = await harness.certificates.update(ALICE, params)
        assert harness.ca.blocked_keys == {key_of(current.cert)}
        assert serial_of(replacement.cert) not in harness.ca.revoked_serials


async def test_account_signs_a_compromise_if_the_ca_refuses_the_key():
    async with open_harness(ca=Boulder()) as harness:
        stored = await harness.certificates.request(ALICE, certificate_params())
        harness.ca.accepts_keys = False
        await harness.removal.delete(EXAMPLE, revoke=True, reason=COMPROMISE)
        assert harness.ca.revoked == [(stored.cert, COMPROMISE)]
