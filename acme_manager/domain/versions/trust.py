"""The rule of the version check about CAs: will fewer clients trust the candidate?

The rule compares CAs and not chains, so a CA can change its intermediates and roots.
"""

from __future__ import annotations

from collections.abc import Iterator

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from acme_manager.domain.certificates.keys import has_purpose
from acme_manager.domain.versions.model import CaKind, Flaw, FlawKind, Hold, IssuingCa

_USERS_BY_PURPOSE = {ExtendedKeyUsageOID.SERVER_AUTH: "TLS servers", ExtendedKeyUsageOID.CLIENT_AUTH: "TLS clients"}


def compare_purposes(current_leaf: x509.Certificate, leaf: x509.Certificate) -> Iterator[Flaw]:
    """Yield the purposes that an import loses."""
    for purpose in _USERS_BY_PURPOSE:
        if has_purpose(current_leaf, purpose) and not has_purpose(leaf, purpose):
            yield Flaw(FlawKind.LESS_TRUSTED, Hold.UNTIL_DEADLINE, _describe_lost_purpose(purpose))


def compare_server_purpose(current_leaf: x509.Certificate, leaf: x509.Certificate, ca: IssuingCa) -> Iterator[Flaw]:
    """Yield a flaw if an order loses serverAuth. A lost clientAuth passes: CAs drop that purpose for all customers."""
    if ca.purposes is not None and "server" not in ca.purposes:
        return  # `compare_cas` reports such a role before the order
    server_auth = ExtendedKeyUsageOID.SERVER_AUTH
    if has_purpose(leaf, server_auth) or not has_purpose(current_leaf, server_auth):
        return
    # A certificate that only TLS clients use would keep working, so that hold must end before the expiry.
    suits_clients = all(has_purpose(version, ExtendedKeyUsageOID.CLIENT_AUTH) for version in (current_leaf, leaf))
    hold = Hold.UNTIL_DEADLINE if suits_clients else Hold.WHILE_CURRENT_WORKS
    yield Flaw(FlawKind.NOT_FOR_SERVERS, hold, _describe_lost_purpose(server_auth))


def _describe_lost_purpose(purpose: x509.ObjectIdentifier) -> str:
    return f"the new certificate is no longer valid for {_USERS_BY_PURPOSE[purpose]} (extended key usage)"


def compare_cas(source: IssuingCa | None, target: IssuingCa) -> Iterator[Flaw]:
    """Yield the reasons for which peers may reject a certificate from `target`. `source` is None if unknown."""
    source = source or IssuingCa(id="", issuer="", authority="", kind=CaKind.UNKNOWN)
    if source.id == target.id or source.kind is CaKind.STAGING:
        return
    if target.purposes is not None:
        for purpose in sorted((source.purposes or {"server"}) - target.purposes):
            reason = (
                f"'{target.issuer}' is not for {purpose} certificates, so peers may reject TLS handshakes as a "
                f"{purpose}"
            )
            yield Flaw(FlawKind.LESS_TRUSTED, Hold.UNTIL_DEADLINE, reason)
    if source.authority == target.authority or source.kind is target.kind is CaKind.PUBLIC:
        return
    if target.kind is CaKind.STAGING:
        reason = f"'{target.issuer}' uses a staging CA, so browsers and other clients will get TLS errors"
        yield Flaw(FlawKind.LESS_TRUSTED, Hold.WHILE_CURRENT_WORKS, reason)
    elif target.kind is CaKind.PRIVATE:
        reason = (
            f"'{target.issuer}' is a private CA, so browsers and other clients without its root will get TLS errors"
        )
        kind = FlawKind.OTHER_CA if source.kind is CaKind.PRIVATE else FlawKind.LESS_TRUSTED
        yield Flaw(kind, Hold.UNTIL_DEADLINE, reason)
    elif source.kind is CaKind.PRIVATE:
        reason = f"'{source.issuer}' is a private CA, so clients that trust only its root will get TLS errors"
        yield Flaw(FlawKind.OTHER_CA, Hold.UNTIL_DEADLINE, reason)
    elif source.issuer == target.issuer:
        reason = f"'{target.issuer}' uses another directory URL than the current version, so clients must trust that CA"
        yield Flaw(FlawKind.OTHER_CA, Hold.UNTIL_DEADLINE, reason)
    elif source.id:
        reason = (
            f"'{target.issuer}' may use another root than '{source.issuer}', so clients that don't trust that root "
            "will get TLS errors"
        )
        yield Flaw(FlawKind.OTHER_CA, Hold.UNTIL_DEADLINE, reason)
