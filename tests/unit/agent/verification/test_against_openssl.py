"""For random served certificates, verification agrees with what `openssl s_client -verify_hostname` concludes."""

from __future__ import annotations

import random
import re
import ssl
import subprocess
from collections import Counter
from collections.abc import Collection
from datetime import timedelta
from functools import cache
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.agent.host.listeners import LocalServiceId, TcpListener
from acme_manager.agent.trust import trust_store
from acme_manager.agent.verification import services
from acme_manager.agent.verification.installed import InstalledCertificateIndex
from acme_manager.agent.verification.probe import verify_served_certificate
from acme_manager.agent.verification.sites import HostSites, PortSites
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.tls_probe.target import ProbeTarget
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.keys import build_x509_name, key_to_pem
from acme_manager.domain.hosts.verification import ServedNameStatus
from tests.unit.agent.verification.scripted_server import long_probe_timeout, server

pytestmark = pytest.mark.exhaustive

__all__ = ["long_probe_timeout"]

NAMES = ("example.test", "www.example.test", "shop.example.test", "*.example.test", "a.shop.example.test", "other.test")
CA = "Test CA"
# Error numbers of X509_verify_cert.
EXPIRED, SELF_SIGNED, HOSTNAME_MISMATCH = 10, 18, 62


@cache
def key_of(kind):
    if kind == "RSA":
        return rsa.generate_private_key(65537, 2048)
    return ec.generate_private_key(ec.SECP256R1())


def issue(names: Collection[str], key_type: str, days: tuple[int, int], *, self_signed: bool = False) -> str:
    """Return a certificate in PEM that is valid between these days from now. Without names, it is the CA's."""
    subject = build_x509_name("leaf" if names else CA)
    begins, ends = (SystemClock().now() + timedelta(days=day) for day in days)
    issuer = subject if self_signed else build_x509_name(CA)
    key = key_of(key_type)
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number(), begins, ends)
    builder = builder.add_extension(x509.BasicConstraints(not names, None), critical=True)
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(map(x509.DNSName, names)), critical=False)
    return builder.sign(key if self_signed else key_of(CA), SHA256()).public_bytes(Encoding.PEM).decode()


def random_case(chance: random.Random) -> tuple[str, str, str]:
    """Return the installed certificate, the served certificate, and the key type of the served certificate."""
    names = chance.sample(NAMES, chance.randint(1, 3))
    key_type = chance.choice(("RSA", "ECDSA"))
    installed = issue(names, key_type, (-2, 80))
    kind = chance.choice(("installed", "older", "older", "expired", "self-signed", "newer"))
    if kind == "installed":
        return installed, installed, key_type
    served_names = {name for name in NAMES if chance.random() < (0.7 if name in names else 0.2)} or {"unrelated.test"}
    served_key_type = chance.choice(("RSA", "ECDSA"))
    days = {"expired": (-90, -1), "newer": (-1, 90)}.get(kind, (-60, 30))
    served = issue(sorted(served_names), served_key_type, days, self_signed=kind == "self-signed")
    return installed, served, served_key_type


async def status_by_openssl(
    check: ProbeTarget, name: str, ca_file: Path, installed: LeafCertificate
) -> ServedNameStatus:
    command = ["openssl", "s_client", "-connect", str(check), "-servername", name, "-verify_hostname", name]
    command += ["-CAfile", str(ca_file), "-no-CApath", "-no-CAstore"]
    done = await trio.run_process(command, capture_stdout=True, stderr=subprocess.STDOUT, check=False)
    errors = {int(number) for number in re.findall(rb"verify error:num=(\d+)", done.stdout)}
    assert errors <= {EXPIRED, SELF_SIGNED, HOSTNAME_MISMATCH}, done.stdout
    if errors:
        return ServedNameStatus.EXPIRED if errors == {EXPIRED} else ServedNameStatus.FOREIGN
    # The client accepts the certificate, so only its identity is left to decide.
    received = x509.load_pem_x509_certificate(done.stdout)
    if received.fingerprint(SHA256()) == installed.fingerprint:
        return ServedNameStatus.CURRENT
    return ServedNameStatus.OUTDATED


@pytest.mark.parametrize(("seed", "cases"), [(1, 12), pytest.param(2, 200, marks=pytest.mark.long)])
async def test_verification_agrees_with_openssl(
    seed: int, cases: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    chance = random.Random(seed)
    ca_file = tmp_path / "ca.pem"
    ca_file.write_text(issue((), CA, (-100, 100), self_signed=True))
    monkeypatch.setattr(
        trust_store, "read_trusted_roots", lambda _: x509.load_pem_x509_certificates(ca_file.read_bytes())
    )
    outcomes = Counter[ServedNameStatus]()
    for _ in range(cases):
        installed_pem, served_pem, key_type = random_case(chance)
        installed = LeafCertificate.from_pem_chain(installed_pem)
        (tmp_path / "served.pem").write_text(served_pem + key_to_pem(key_of(key_type)))
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(tmp_path / "served.pem")
        async with server(tls) as check:
            expected = {}
            site_names = {name.replace("*", "blog") for name in installed.names}
            for name in site_names:
                expected[name] = await status_by_openssl(check, name, ca_file, installed)
            outcomes.update(expected.values())

            # Starting a program for the other key type is the slowest part, and has a test of its own.
            monkeypatch.setattr(
                "acme_manager.common.tls_probe.handshake.fetch_leaf_for_key_type_in_subprocess", no_such_certificate
            )
            result = await verify_served_certificate(check, installed_pem, name=min(installed.names), retry_timeout=0)
            assert result.ok == (set(expected.values()) == {ServedNameStatus.CURRENT})

            listeners = [TcpListener(LocalServiceId(unit="web"), "web", check.host, check.port, frozenset())]
            sites = HostSites({listeners[0]: PortSites(has_tls=True, names=site_names)})
            monkeypatch.setattr(services, "locate_sites", Mock(return_value=sites))
            sights = (
                await services.LocalServiceProber().probe_services(InstalledCertificateIndex({"ours": installed}, {}))
            ).get("ours", ())
            assert {sight.name for sight in sights if sight.is_rejected} == find_names(expected, "foreign")
            statuses = {sight.name: sight.status for sight in sights if sight.name in site_names}
            for status in ("current", "expired"):
                assert find_names(statuses, status) == find_names(expected, status)
    assert set(outcomes) == set(ServedNameStatus)


def find_names(statuses, status):
    return {name for name in statuses if statuses[name] == status}


async def no_such_certificate(*_arguments, **_options):
    return None
