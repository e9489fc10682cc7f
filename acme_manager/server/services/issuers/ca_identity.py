"""Identifies the CA behind an issuer's name, which can change at any time.

An ID is `vault:ENGINE/ROLE`, the host of a well-known CA, or `HOST#HASH`. Every node and every reader of a certificate
sees the ID, so the ID has only a hash of the directory's path, in which some CAs put a secret.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Callable
from urllib.parse import urlsplit

from acme_manager.common.config.known_cas import KNOWN_ACME_HOSTS, STAGING_ACME_HOSTS, extract_acme_host
from acme_manager.common.config.model import VAULT_PKI, IssuerConfig
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.versions.model import CaKind, IssuingCa
from acme_manager.server.services.issuers.private_ca_roles import ROLES

_ENGINE_PREFIX = "vault:"
_HASH_CHARACTERS = 8
_KIND_BY_HOST = {host: CaKind.STAGING if host in STAGING_ACME_HOSTS else CaKind.PUBLIC for host in KNOWN_ACME_HOSTS}
_OTHER_PUBLIC_HOSTS = frozenset({"acme.sectigo.com"})  # their IDs have a hash, because each product has a directory


def identify_ca(config: IssuerConfig) -> IssuingCa:
    """Return the CA that an issuer uses with these settings."""
    if config.type == VAULT_PKI:
        return parse_ca_id(f"{_ENGINE_PREFIX}{config.engine}/{config.role}", config.name)
    url = urlsplit(config.ca_dir_url)
    host = extract_acme_host(config.ca_dir_url)
    if host in _KIND_BY_HOST:
        return parse_ca_id(host, config.name)
    path_hash = hashlib.sha256(url.path.rstrip("/").encode()).hexdigest()[:_HASH_CHARACTERS]
    return parse_ca_id(f"{host}#{path_hash}", config.name)


@functools.lru_cache(maxsize=256)
def parse_ca_id(ca_id: str, issuer: str) -> IssuingCa:
    """Return the CA with a recorded ID."""
    if not ca_id.startswith(_ENGINE_PREFIX):
        return IssuingCa(id=ca_id, issuer=issuer, authority=ca_id, kind=_KIND_BY_HOST.get(ca_id, CaKind.UNKNOWN))
    engine, _, role = ca_id.rpartition("/")
    purposes = None
    if role in ROLES:
        purposes = frozenset(purpose for purpose in ("server", "client") if ROLES[role][f"{purpose}_flag"])
    return IssuingCa(id=ca_id, issuer=issuer, authority=engine, kind=CaKind.PRIVATE, purposes=purposes)


def get_acme_host(ca: IssuingCa) -> str:
    """Return the host of a CA's ACME server, as `extract_acme_host` does; empty for a PKI engine."""
    return "" if ca.id.startswith(_ENGINE_PREFIX) else ca.id.partition("#")[0]


def is_known_public_ca(ca: IssuingCa) -> bool:
    """Return True for a CA that is known to publish its certificates in Certificate Transparency logs."""
    return ca.kind in {CaKind.PUBLIC, CaKind.STAGING} or get_acme_host(ca) in _OTHER_PUBLIC_HOSTS


def is_leftover_from_staging(certificate: Certificate, find_ca: Callable[[str], IssuingCa | None]) -> bool:
    """Return True if the server renews a certificate at once, because its issuer has left the staging CA."""
    if _KIND_BY_HOST.get(certificate.ca) is not CaKind.STAGING:
        return False
    if certificate.renewer is not Renewer.SERVER or certificate.renewal_paused:
        return False
    if certificate.actual_issuer != certificate.next_issuer:  # a fallback could return the next staging certificate
        return False
    ca = find_ca(certificate.next_issuer)
    return ca is not None and ca.kind is not CaKind.STAGING
