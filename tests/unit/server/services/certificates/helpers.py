"""Requests that the tests of the certificate services share."""

from __future__ import annotations

import base64

import attrs
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.common.config.model import VAULT_PKI
from acme_manager.common.util.paging import PageRequest
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.certificates.keys import KeyType, PrivateKey, create_csr, generate_private_key
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.text.search import parse_search_terms
from acme_manager.server.services.issuers.issuers import ConfiguredIssuer


def csr_for(*names: str, key: PrivateKey | None = None) -> str:
    der = create_csr(key or generate_private_key(KeyType.EC256), [parse_identifier(name) for name in names])
    return base64.b64encode(x509.load_der_x509_csr(der).public_bytes(Encoding.PEM)).decode()


def use_as_private_client_ca(harness) -> None:
    """Turn the issuer `test` into a private CA that issues client-only certificates."""
    harness.ca.purposes = [x509.ExtendedKeyUsageOID.CLIENT_AUTH]
    settings = harness.base.context.settings
    config = attrs.evolve(settings.issuers["test"], type=VAULT_PKI, role="clients")
    harness.base.issuers.replace_all({"test": ConfiguredIssuer(config, harness.ca)})


async def read_page(harness, access=ALL_CERTIFICATES, search="", offset=0, limit=100):
    return await harness.services.certificates.deleted.read_page(
        access, parse_search_terms(search), PageRequest(offset, limit).select_from_sorted
    )
