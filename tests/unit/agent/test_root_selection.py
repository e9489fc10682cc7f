"""A server that was restored from a backup can't undo a root rotation on a host."""

from __future__ import annotations

import random
from datetime import timedelta

import attrs
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.agent.run import INCOMPLETE, OK
from acme_manager.domain.private_ca.crl_bundle import parse_crl_bundle
from acme_manager.domain.private_ca.retired_root import RetiredRoot
from tests.unit.agent.harness import host

__all__ = ["host"]

DAY = timedelta(days=1)


@attrs.frozen
class Root:
    certificate: x509.Certificate
    crl: str

    @property
    def fingerprint(self):
        return self.certificate.fingerprint(SHA256()).hex()


def make_root(host, number):
    """Return a root that is younger than all roots with a smaller number."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string(f"CN=Root {number}")
    start = host.clock.at - (100 - number) * DAY
    builder = x509.CertificateBuilder(name, name, key.public_key(), number + 1, start, start + 1000 * DAY)
    crl = x509.CertificateRevocationListBuilder(name, host.clock.at, host.clock.at + 14 * DAY).sign(key, SHA256())
    return Root(builder.sign(key, SHA256()), crl.public_bytes(Encoding.PEM).decode())


def publish(host, offered, retired=(), lost=()):
    host.server.trust_bundle = (
        "".join(root.certificate.public_bytes(Encoding.PEM).decode() for root in offered),
        "".join(root.crl for root in (*offered, *retired)),
    )
    host.server.retired_roots = (
        *(
            RetiredRoot(fingerprint=root.fingerprint, not_before=root.certificate.not_valid_before_utc)
            for root in retired
        ),
        *(RetiredRoot(fingerprint=root.fingerprint) for root in lost),
    )


def read_trusted(host):
    return set(x509.load_pem_x509_certificates(host.text("private/CA.pem").encode()))


async def test_the_advice_resolves_both_differences_after_a_restore(host):
    host.configure(trust=["private"])
    leaked, lost, newest = (make_root(host, number) for number in range(3))
    publish(host, [lost], retired=[leaked])
    assert (await host.run()).exit_code == OK
    publish(host, [leaked])
    result = await host.run()
    assert (result.exit_code, read_trusted(host)) == (INCOMPLETE, {lost.certificate})
    assert f"retire-root private {leaked.fingerprint} --force" in "".join(result.problems)
    assert f"retire-root private {lost.fingerprint} --lost" in "".join(result.problems)
    publish(host, [newest], retired=[leaked])
    assert len((await host.run()).problems) == 1
    assert read_trusted(host) == {lost.certificate, newest.certificate}
    publish(host, [newest], retired=[leaked], lost=[lost])
    assert ((await host.run()).exit_code, read_trusted(host)) == (OK, {newest.certificate})


async def test_the_oldest_root_goes_when_an_administrator_deletes_it_from_the_engine(host):
    host.configure(trust=["private"])
    old, new = make_root(host, 0), make_root(host, 1)
    publish(host, [old, new])
    await host.run()
    publish(host, [new])
    assert ((await host.run()).exit_code, read_trusted(host)) == (OK, {new.certificate})


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(4))
async def test_a_host_trusts_every_root_that_it_has_seen_until_the_root_is_retired(host, seed):
    rng = random.Random(seed)
    host.configure(trust=["private"])
    offered, retired = [make_root(host, 0)], []
    backups = []
    seen, ever_retired = set(), set()
    for number in range(1, 16):
        step = rng.choice(["add", "add", "retire", "retire", "restore"])
        backups.append((offered, retired))
        if step == "add":
            offered = [*offered, make_root(host, number)]
        elif step == "retire" and len(offered) > 1 and len(seen - ever_retired) > 1:
            root = rng.choice(offered)
            offered, retired = [other for other in offered if other != root], [*retired, root]
        elif step == "restore":
            offered, retired = rng.choice(backups)
        publish(host, offered, retired)
        result = await host.run()
        seen.update(offered)
        ever_retired.update(retired)
        expected = seen - ever_retired
        assert read_trusted(host) == {root.certificate for root in expected}, step
        assert (result.exit_code == OK) == (expected == set(offered)), "every difference is reported"
        crl_issuers = {crl.parsed.issuer for crl in parse_crl_bundle(host.text("private/CA.crl"))}
        assert crl_issuers >= {root.certificate.subject for root in expected}
