"""Whatever a CSR contains, and however it arrives, a real PKI engine certifies only names that the token may have."""

from __future__ import annotations

import ipaddress
import random
import warnings
from collections import Counter
from contextlib import suppress

import attrs
import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID
from msgspec.structs import replace

from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.text.encoding import encode_base64url
from tests.fakes import unusual_csr as csrs
from tests.integration.issuance.helpers import without_csr_checks
from tests.integration.issuance.pki_site import open_pki_site
from tests.unit.server.web.browser import Browser

ZONE = ".shop.example.com"
FOREIGN = ("admin", "*.example.com", "api.pay.example.com", "10.0.0.1", "boss@example.com", "Jane Doe")
FOREIGN_SANS = (
    x509.DNSName("admin"),
    x509.DNSName("*.example.com"),
    x509.IPAddress(ipaddress.ip_address("10.0.0.1")),
    x509.UniformResourceIdentifier("spiffe://example.com/payments"),
    x509.UniformResourceIdentifier("https://example.com/"),
    x509.RFC822Name("boss@example.com"),
    x509.OtherName(x509.ObjectIdentifier("1.3.6.1.4.1.311.20.2.3"), b"\x0c\x05admin"),
)
OTHER_EXTENSIONS = (
    csrs.extension("551d13", x509.BasicConstraints(ca=True, path_length=None)),
    csrs.extension("551d25", x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CODE_SIGNING])),
    csrs.extension("551d12", x509.IssuerAlternativeName([x509.DNSName("admin")])),
)


def random_csr(rng, name):
    """Return a CSR for a name with up to two oddities, some harmless and some not."""
    subject, names, extensions, attributes = [[(csrs.CN, name)]], [name], [], []
    request_kind = csrs.PKCS9_EXTENSIONS
    for _ in range(rng.randint(1, 2)):
        foreign = rng.choice(FOREIGN)
        match rng.randrange(10):
            case 0:
                subject.append([(csrs.CN, foreign)])
            case 1:
                rng.choice(subject).append((csrs.CN, foreign))
            case 2:
                spellings = ("", " ", name.upper(), f"{name}.", f"{name}\0admin", name.replace(".", "\u3002"))
                subject.insert(rng.randint(0, len(subject)), [(csrs.CN, rng.choice(spellings))])
            case 3:
                subject.append([(rng.choice((csrs.SERIAL_NUMBER, csrs.UID)), foreign)])
            case 4 | 5:
                subject.insert(0, [(rng.choice((csrs.ORGANIZATION, csrs.UNIT, csrs.EMAIL)), foreign)])
            case 6:
                names.append(rng.choice(FOREIGN_SANS))
            case 7:
                attributes.append(csrs.extension_request(csrs.san(name, rng.choice(FOREIGN_SANS))))
                request_kind = rng.choice((csrs.PKCS9_EXTENSIONS, csrs.MICROSOFT_EXTENSIONS))
            case _:
                extensions.append(rng.choice(OTHER_EXTENSIONS))
    tag = rng.choice((csrs.UTF8_STRING, csrs.UTF8_STRING, csrs.BMP_STRING))
    attributes.append(csrs.extension_request(csrs.san(*names), *extensions, kind=request_kind))
    return csrs.build_csr([csrs.rdn(*part, tag=tag) for part in subject], attributes)


class Paths:
    """The ways in which a CSR reaches the CA. Each method returns whether a certificate was issued for it."""

    def __init__(self, site, headers, browser, acme_client):
        self.site, self.headers, self.browser, self.acme_client = site, headers, browser, acme_client

    async def send(self, method, name, csr, issuer="private"):
        request = {"name": name, "issuer": issuer, "domain": name, "csr": csrs.as_parameter(csr)}
        status, body = await self.site.call(method, "", self.headers, **request)
        assert body.get("type") != "/problems/internal-error", body
        return status < 300

    async def api(self, name, csr):
        return await self.send("POST", name, csr)

    async def update(self, name, csr):
        assert await self.send("POST", name, csrs.build_csr([csrs.rdn((csrs.CN, name))]))
        return await self.send("PUT", name, csr)

    async def web_form(self, name, csr):
        form = (await self.browser.get("certificate-request")).form("certificate-request")
        page = await self.browser.submit(form, domain=name, issuer="private", key="csr", csr=csrs.as_pem(csr))
        assert page.status in {303, 400}, page.text
        id = CertificateId("alice", "private", name)
        with suppress(AcmeManagerError):
            await self.site.acme_server.harness.certificates.wait_for_order(id)
        return self.site.acme_server.harness.state.certificates.get(id.key) is not None

    async def acme(self, name, csr):
        _, order = await self.acme_client.order(name, issuer="private")
        _, order = await self.acme_client.post(order["finalize"], {"csr": encode_base64url(csr)})
        return order["status"] == "valid"

    async def renewal(self, name, csr):
        """Renew a record that an earlier release has stored with this CSR, from a CA that ignores its subject."""
        with without_csr_checks():
            if not await self.send("POST", name, csr, issuer="test"):
                return False
        harness = self.site.acme_server.harness
        stored, version = await harness.services.orders.store.read_version(CertificateId("alice", name=name))
        at_private_ca = replace(stored.certificate, issuer="private", ca="")
        await harness.services.orders.store.write(attrs.evolve(stored, certificate=at_private_ca), expected=version)
        status, _ = await self.site.call("POST", "/renew", self.headers, name=name)
        return status < 300


async def open_paths(site):
    headers = site.api.token(domains=(f"*{ZONE}",))
    browser = await Browser(site.api).log_in(headers["Authorization"].removeprefix("Bearer "))
    return Paths(site, headers, browser, await site.acme_server.registered(username="bob", domains=(f"*{ZONE}",)))


def foreign_identities(certificate):
    """Return a certificate's identities other than names in the zone, independently of the server's validation."""
    with warnings.catch_warnings(action="ignore"):
        identities = [attribute.value for attribute in certificate.subject]
    for extension in certificate.extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName | x509.IssuerAlternativeName):
            identities += [str(name.value) for name in extension.value]
        if isinstance(extension.value, x509.BasicConstraints) and extension.value.ca:
            identities.append("CA")
    return [text for text in identities if not (text.isascii() and text.isprintable() and text.lower().endswith(ZONE))]


@pytest.mark.parametrize(("seed", "count"), [(1, 16), *(pytest.param(n, 100, marks=pytest.mark.long) for n in (2, 3))])
async def test_no_csr_gets_an_identity_outside_the_token_patterns(tmp_path, seed, count):
    rng, outcomes = random.Random(seed), Counter()
    async with open_pki_site(tmp_path) as site:
        paths = await open_paths(site)
        ways = (paths.api, paths.update, paths.web_form, paths.acme, paths.renewal)
        for number in range(count):
            for way in ways:
                name = f"{way.__name__[:3]}{number}{ZONE}"
                outcomes[way.__name__, await way(name, random_csr(rng, name))] += 1
        leaves = await site.signed_leaves()
    assert [foreign_identities(leaf) for leaf, _ in leaves if foreign_identities(leaf)] == []
    assert len(outcomes) == 2 * len(ways), "each path has accepted some CSRs and refused others"


@pytest.mark.vault
async def test_validation_alone_stops_a_csr_that_passes_all_checks(tmp_path):
    """If the engine reads a CSR differently in a way that we don't know yet, the result is revoked and not stored."""
    async with open_pki_site(tmp_path) as site:
        paths, name = await open_paths(site), f"a{ZONE}"
        own = csrs.rdn((csrs.CN, name))
        hidden = csrs.extension_request(csrs.san(name, *FOREIGN_SANS))
        attempts = [
            csrs.build_csr([own, csrs.rdn((csrs.CN, "admin"))], [csrs.extension_request(csrs.san(name))]),
            csrs.build_csr([own, csrs.rdn((csrs.UID, "root"))]),
            csrs.build_csr([own, csrs.rdn((csrs.SERIAL_NUMBER, "1"))]),
            csrs.build_csr([own], [csrs.extension_request(csrs.san(name), kind=csrs.MICROSOFT_EXTENSIONS), hidden]),
        ]
        with without_csr_checks():
            for csr in attempts:
                assert not await paths.api(name, csr)
        leaves = await site.signed_leaves()
        assert [(bool(foreign_identities(leaf)), revoked) for leaf, revoked in leaves] == [(True, True)] * len(attempts)
        assert len(site.acme_server.harness.state.certificates) == 0

        for attribute, text in ((csrs.UID, "UID=root"), (csrs.SERIAL_NUMBER, "serialNumber=root")):
            csr = csrs.as_parameter(csrs.build_csr([own, csrs.rdn((attribute, "root"))]))
            request = {"issuer": "private", "domain": name, "csr": csr}
            status, problem = await site.call("POST", "", paths.headers, **request)
            assert status == 400
            assert f"its subject has {text}" in problem["detail"]
            _, check = await site.call("POST", "/check", paths.headers, **request)
            assert [finding["detail"] for finding in check["findings"] if finding["ok"] is False] == [problem["detail"]]
