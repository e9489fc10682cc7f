"""Finds the leaf among uploaded certificates, and builds its chain."""

from __future__ import annotations

import re
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime

import msgspec
from cryptography import x509

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.util.pki_files import to_pem
from acme_manager.domain.certificates.client_validation import (
    UNKNOWN_ROOTS,
    TrustStore,
    is_issued_by,
    is_self_issued,
    validate_as_client,
)
from acme_manager.domain.certificates.keys import (
    UNREADABLE_X509,
    describe_key_weakness,
    encode_public_key_info,
    find_x509_extension,
    list_common_names,
    parse_leaf_certificate,
    split_chain,
)
from acme_manager.domain.certificates.names import Identifier, parse_identifier
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.discovery.pem_files import is_ca_certificate
from acme_manager.domain.limits.sizes import KIB, MAX_IMPORTED_CHAIN_BYTES, truncate_text
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.versions.model import CaKind, IssuingCa

_MAX_LABEL_CHARACTERS = 63  # RFC 1035 section 2.3.4
_MAX_QUOTED_NAME_CHARACTERS = 150


class ImportedLeaf(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate to import. `names` is never empty, and starts with the primary name."""

    certificate: x509.Certificate
    public_key: bytes  # as from `encode_public_key_info`
    names: tuple[Identifier, ...]
    has_alternative_names: bool

    def list_missing_names(self, expected: Iterable[Identifier]) -> list[str]:
        """Return the expected names that the certificate does not cover, not even with a wildcard."""
        names = {name.value for name in self.names}
        return [name.value for name in expected if not is_name_covered(names, name.value)]


class ImportedChain(msgspec.Struct, frozen=True, kw_only=True):
    """The chain that services send, leaf first. `warning` says why clients may not trust the chain."""

    pem: str
    path: Sequence[x509.Certificate]  # the chain and its root, if the root is known
    ca: IssuingCa  # public if the system trusts the chain
    trust: TrustStore  # against which the version check validates the chain
    warning: str
    unused_subjects: Sequence[str]  # of the uploaded certificates that are neither in the chain nor roots

    def has_leaf_of(self, other_pem: str) -> bool:
        """Return True if another chain starts with the same certificate."""
        return split_chain(self.pem)[0] == split_chain(other_pem)[0]

    def has_root_of(self, other_pem: str) -> bool:
        """Return True if another chain, which usually lacks its root, leads to the same CA."""
        top = self.path[-1]
        with suppress(*UNREADABLE_X509):
            others = x509.load_pem_x509_certificates(other_pem.encode())
            if any(is_issued_by(other, signer) for other in others for signer in self.path):
                return True
            return not is_self_issued(top) and _identify_signer(top) in map(_identify_signer, others)
        return False


def _identify_signer(certificate: x509.Certificate) -> tuple[x509.Name, bytes | None]:
    """Return what identifies a certificate's signer if the signer's own certificate is unavailable."""
    extension = find_x509_extension(certificate, x509.AuthorityKeyIdentifier)
    return certificate.issuer, extension.key_identifier if extension else None


@contextmanager
def _reject_malformed_certificates() -> Iterator[None]:
    """Turn the errors of the library, which parses a field only when the field is used, into InvalidRequest."""
    try:
        yield
    except (*UNREADABLE_X509, KeyError) as error:
        raise InvalidRequest(
            f"a certificate in the files can't be read: {error}. Download the files from the CA again", "files"
        ) from error


@_reject_malformed_certificates()
def find_leaf(certificates: Sequence[x509.Certificate], uploaded_keys: Container[bytes]) -> ImportedLeaf:
    """Return the only certificate that is not a CA's, or the only one with an uploaded key. Raises InvalidRequest."""
    signers = {certificate.issuer for certificate in certificates if not is_self_issued(certificate)}
    leaves = [leaf for leaf in certificates if leaf.subject not in signers and not is_ca_certificate(leaf)]
    leaves = [leaf for leaf in leaves if encode_public_key_info(leaf) in uploaded_keys] or leaves
    if not leaves:
        raise InvalidRequest("the files contain only CA certificates: add the server or client certificate", "files")
    if len(leaves) > 1:
        listed = format_truncated_name_list(
            f"{_quote(leaf.subject)} (serial {leaf.serial_number:x})" for leaf in leaves
        )
        raise InvalidRequest(f"the files contain several certificates: {listed}. Import one at a time", "files")
    (leaf,) = leaves
    weakness = describe_key_weakness(leaf.public_key())
    if weakness:
        raise InvalidRequest(f"the certificate can't be used: {weakness}. Get a certificate for a new key", "files")
    alternative_names = parse_leaf_certificate(to_pem([leaf])).names
    return ImportedLeaf(
        certificate=leaf,
        public_key=encode_public_key_info(leaf),
        names=_list_names(leaf, alternative_names),
        has_alternative_names=bool(alternative_names),
    )


def _list_names(leaf: x509.Certificate, alternative_names: Sequence[Identifier]) -> tuple[Identifier, ...]:
    """Return the names for the record. A client certificate for `Example Corp` is listed as `example-corp`."""
    common_name = next(iter(list_common_names(leaf)), "")
    with suppress(InvalidRequest):
        primary_name = parse_identifier(common_name)
        if primary_name in alternative_names or not alternative_names:
            return tuple(dict.fromkeys((primary_name, *alternative_names)))
    if alternative_names:
        return tuple(dict.fromkeys(alternative_names))
    label = re.sub(r"[^a-z0-9]+", "-", common_name.lower())[:_MAX_LABEL_CHARACTERS].strip("-")
    with suppress(InvalidRequest):
        return (parse_identifier(label),)
    return (parse_identifier("unnamed"),)


@_reject_malformed_certificates()
def build_chain(
    leaf: x509.Certificate,
    uploaded: Sequence[x509.Certificate],
    *,
    current_chain: str,
    system_roots: Sequence[x509.Certificate],
    now: datetime,
) -> ImportedChain:
    """Sort the chain, and complete it from the CAs of the current version. Raises InvalidRequest."""
    current_cas = x509.load_pem_x509_certificates(current_chain.encode()) if current_chain.strip() else []
    available = [*uploaded, *current_cas]
    roots = [*filter(is_self_issued, available), *system_roots]
    path = validate_as_client([leaf, *available], now, trust=TrustStore(roots)).path
    anchor = path[-1]
    served = _select_served_certificates(path, available, now)
    trust = TrustStore([anchor])
    warning = ""
    if is_self_issued(leaf):
        warning = "the certificate is self-signed, so only clients that trust this exact certificate accept it"
    elif anchor == leaf:
        # The version check tells a missing CA certificate from a CA certificate that does not match the signature.
        served = [leaf, *(ca for ca in uploaded if ca.subject == leaf.issuer)]
        trust = UNKNOWN_ROOTS
    elif anchor not in roots and anchor not in current_cas:
        warning = (
            f"the chain is incomplete unless {_quote(anchor.issuer)} is a root that your clients trust. To have the "
            "chain checked, add that CA's certificate to the files"
        )
    pem = to_pem(served)
    if len(pem) > MAX_IMPORTED_CHAIN_BYTES:
        raise InvalidRequest(
            f"the chain is larger than {MAX_IMPORTED_CHAIN_BYTES // KIB} KiB: get a certificate with fewer names",
            "files",
        )
    unused = [certificate for certificate in uploaded if certificate not in served and certificate not in roots]
    is_public = any(is_issued_by(certificate, root) for certificate in served for root in system_roots)
    root_name = truncate_text(anchor.issuer.rfc4514_string(), _MAX_QUOTED_NAME_CHARACTERS)
    ca_id = f"import:{root_name}"
    kind = CaKind.PUBLIC if is_public else CaKind.PRIVATE
    return ImportedChain(
        pem=pem,
        path=[*served, anchor],
        ca=IssuingCa(id=ca_id, issuer=root_name, authority=ca_id, kind=kind, purposes=None),
        trust=trust,
        warning=warning,
        unused_subjects=[_quote(other.subject) for other in unused],
    )


def _select_served_certificates(
    path: Sequence[x509.Certificate], available: Sequence[x509.Certificate], now: datetime
) -> Sequence[x509.Certificate]:
    """Drop the root, unless the chain file would be empty. Add the cross-signed roots, which older clients need."""
    if len(path) <= 2 or not is_self_issued(path[-1]):
        return path
    served = list(path[:-1])
    candidates = [ca for ca in available if ca.not_valid_before_utc <= now < ca.not_valid_after_utc]
    while True:
        cross_certificate = _find_cross_certificate(served, candidates)
        if cross_certificate is None:
            return served
        served.append(cross_certificate)


def _find_cross_certificate(
    chain: Sequence[x509.Certificate], candidates: Iterable[x509.Certificate]
) -> x509.Certificate | None:
    """Return a certificate that leads from a chain's root to a further root. Two roots may have signed each other."""
    reached_issuers = {certificate.issuer for certificate in chain}
    for ca in candidates:
        if ca.issuer not in reached_issuers and is_issued_by(chain[-1], ca):
            return ca
    return None


def _quote(name: x509.Name) -> str:
    return repr(truncate_text(name.rfc4514_string(), _MAX_QUOTED_NAME_CHARACTERS))
