from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import httpx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.common.config.model import IssuerConfig
from acme_manager.common.errors import IssuerUnavailable
from acme_manager.domain.certificates.keys import encode_public_key_info
from acme_manager.server.issuance import crl

NOW = datetime(2026, 12, 23, tzinfo=UTC)
CONFIG = IssuerConfig(name="house", ca_dir_url="https://ca.test/dir")


def _respond(request: httpx.Request) -> httpx.Response:
    if request.url.path == "/moved":
        return httpx.Response(302, headers={"Location": "http://ca.test/list"})
    return httpx.Response(200, content=b"the list")


async def test_a_crl_is_fetched_over_http_too() -> None:
    assert (
        await crl.fetch_crl("http://ca.test/list", CONFIG, {}, http_transport=httpx.MockTransport(_respond))
        == b"the list"
    )


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("http://ca.test/moved", "status 302"),
        ("http://ca.test/long", "more than 5 bytes"),
        ("http://me:secret@ca.test/list", "without a user name"),
        ("http:///list", "must be an http or https URL"),
        ("httpx://ca.test/list", "must be an http or https URL"),
        ("http://ca.test:port/", "not a valid URL"),
    ],
)
async def test_invalid_crl_url_or_response_is_rejected(url: str, message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(crl, "MAX_CRL_BYTES", 5)
    with pytest.raises(IssuerUnavailable, match=message):
        await crl.fetch_crl(url, CONFIG, {}, http_transport=httpx.MockTransport(_respond))


@pytest.mark.parametrize(
    "key",
    [
        rsa.generate_private_key(65537, 2048),
        ec.generate_private_key(ec.SECP384R1()),
        ed25519.Ed25519PrivateKey.generate(),
    ],
    ids=lambda key: type(key).__name__,
)
def test_crl_signature_is_verified_for_all_key_types(key: Any) -> None:
    builder = x509.CertificateRevocationListBuilder().issuer_name(x509.Name([]))
    builder = builder.last_update(NOW).next_update(NOW + timedelta(days=7))
    for serial in range(1, 20):
        builder = builder.add_revoked_certificate(
            x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(NOW).build()
        )
    hash = None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA384()
    signed = builder.sign(key, hash)
    der = signed.public_bytes(Encoding.DER)
    for form in (der, signed.public_bytes(Encoding.PEM), b"\n" + signed.public_bytes(Encoding.PEM)):
        assert crl.find_revoked_serials(form, encode_public_key_info(key), {7, 77}, NOW) == {
            7: crl.CrlRevocation(NOW, key_compromised=False)
        }
    with pytest.raises(ValueError, match="not signed by the issuer"):
        crl.find_revoked_serials(der.replace(b"\x02\x01\x07", b"\x02\x01\x4d"), encode_public_key_info(key), {77}, NOW)
