"""Tests the Vault PKI issuer with a mocked engine."""

from __future__ import annotations

from contextlib import nullcontext
from datetime import UTC, datetime
from ipaddress import ip_network
from unittest.mock import AsyncMock

import attrs
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import VAULT_PKI, IssuerConfig
from acme_manager.common.errors import IssuanceFailed
from acme_manager.common.ports.issuance import OrderRequest
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.client_validation import UNKNOWN_ROOTS
from acme_manager.domain.certificates.keys import KeyType, create_csr, generate_private_key, identifier_to_general_name
from acme_manager.domain.certificates.names import Identifier, IdentifierType, parse_san
from acme_manager.server.issuance.metrics import IssuanceMetrics
from acme_manager.server.issuance.vault_pki import PkiIssuer
from acme_manager.server.services.issuers.solvers import NullSolver
from tests.fakes.order import obtain

KEY = generate_private_key(KeyType.EC256)
NAME = x509.Name([])


def issuer_of(engine: AsyncMock) -> PkiIssuer:
    config = IssuerConfig(name="house", type=VAULT_PKI, role="clients")
    ca = AsyncMock()
    ca.read_trust_store.return_value = UNKNOWN_ROOTS
    return PkiIssuer(config, engine, IssuanceMetrics.for_registry(CollectorRegistry()), SystemClock(), ca)


async def test_revoking_unreadable_certificate_fails_without_engine_request() -> None:
    engine = AsyncMock()
    with pytest.raises(IssuanceFailed, match="issuer 'house': the data is not a certificate"):
        await issuer_of(engine).revoke_certificate("nonsense")
    engine.send_request.assert_not_called()


def signed(extension: x509.ExtensionType) -> str:
    begin = datetime(2026, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(NAME, NAME, KEY.public_key(), 1, begin, begin.replace(year=2040))
    certificate = builder.add_extension(extension, critical=True).sign(KEY, SHA256())
    return certificate.public_bytes(Encoding.PEM).decode()


DOMAINS = [x509.DNSName("example.com")]
NETWORKS = [x509.IPAddress(ip_network("10.0.0.0/8"))]


@pytest.mark.parametrize(
    ("san", "permitted", "excluded", "error"),
    [
        ("a.example.com, EXAMPLE.com, 192.0.2.1, spiffe://other/a", DOMAINS, None, ""),
        ("a.example.com, badexample.com", DOMAINS, None, "nameConstraints do not permit badexample.com:"),
        ("a.example.com", [x509.DNSName(".example.com")], None, ""),
        ("10.1.2.3, a.example.com", NETWORKS, DOMAINS, "nameConstraints do not permit a.example.com:"),
        ("192.0.2.1", NETWORKS, None, "nameConstraints do not permit 192.0.2.1"),
        ("a.example.com", None, [x509.DNSName("")], "nameConstraints do not permit a.example.com:"),
    ],
)
async def test_certificate_violating_name_constraints_is_rejected(
    san: str, permitted: list[x509.GeneralName] | None, excluded: list[x509.GeneralName] | None, error: str
) -> None:
    names = parse_san(san)
    engine = AsyncMock()
    leaf = signed(x509.SubjectAlternativeName([identifier_to_general_name(name) for name in names]))
    root = signed(x509.NameConstraints(permitted, excluded) if permitted or excluded else x509.OCSPNoCheck())
    engine.send_request.return_value = {"certificate": leaf, "ca_chain": [root]}
    await check(engine, OrderRequest(identifiers=names, csr=create_csr(KEY, names)), error)


async def test_an_address_that_is_written_as_a_domain_is_refused_in_new_certificates_only() -> None:
    """Clients of an existing certificate may rely on its common name, so renewals continue."""
    names = parse_san("10.1.2.3")
    engine = AsyncMock()
    leaf = signed(x509.SubjectAlternativeName([x509.DNSName("10.1.2.3")]))
    engine.send_request.return_value = {"certificate": leaf, "issuing_ca": signed(x509.OCSPNoCheck())}
    request = OrderRequest(identifiers=names, csr=create_csr(KEY, [Identifier(IdentifierType.DNS, "10.1.2.3")]))
    await check(engine, request, "with IP:10.1.2.3 in subjectAltName")
    await check(
        engine, attrs.evolve(request, replaces=signed(x509.SubjectAlternativeName([x509.DNSName("10.1.2.3")]))), ""
    )


async def check(engine: AsyncMock, request: OrderRequest, expected_error: str) -> None:
    with pytest.raises(IssuanceFailed, match=expected_error) if expected_error else nullcontext():
        await obtain(issuer_of(engine), request, NullSolver(), placed=AsyncMock(), step=lambda _step: None)
