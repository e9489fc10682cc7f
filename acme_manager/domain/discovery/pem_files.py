"""Finds the certificates of services in a file or in the XML output of nmap, for discovery."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec
from cryptography import x509
from cryptography.x509.oid import NameOID

from acme_manager.common.portable.pki_blocks import PkiFileError, PkiObjectKind
from acme_manager.common.portable.text_files import decode_text
from acme_manager.common.util.pki_files import PkiFile

if TYPE_CHECKING:
    from xml.etree.ElementTree import Element

EXTENSION_PARSE_ERRORS = (x509.DuplicateExtension, x509.UnsupportedGeneralNameType)  # these are not ValueErrors
_HOST_NAME = re.compile(r"\S+\.\S+")
_NMAP_RUN_TAG = "<nmaprun"


class DiscoveredLeaf(msgspec.Struct, frozen=True):
    """A certificate in a file, with the endpoint and the program that the file lists for it."""

    certificate: x509.Certificate
    place: str = ""
    program: str = ""


def iter_certificates_in_text(text: str) -> Iterator[x509.Certificate]:
    """Yield the readable certificates in a text."""
    yield from PkiFile(text.encode(errors="replace"), decrypt=False).certificates


def find_leaf_certificates(content: bytes | PkiFile) -> Sequence[DiscoveredLeaf]:
    """Return the certificates in a file that belong to a service, excluding CA certificates.

    Raises PkiFileError, which is a ValueError, if the file has no readable certificate.
    """
    file = PkiFile(content) if isinstance(content, bytes) else content
    text = decode_text(file.content, errors="replace")
    if _NMAP_RUN_TAG in text:
        # Text before a run could define XML entities. `--append-output` writes several runs to one file.
        leaves = [leaf for run in text.split(_NMAP_RUN_TAG)[1:] for leaf in _parse_nmap_run(_NMAP_RUN_TAG + run)]
        if leaves:
            return leaves
        raise PkiFileError("is an nmap scan without certificates. Scan with: nmap --script ssl-cert -oX FILE")
    if not file.certificates:
        raise PkiFileError(file.explain_missing(PkiObjectKind.CERTIFICATE))
    with warnings.catch_warnings(action="ignore"):  # about names and extensions that break the standard
        certificates = [
            certificate
            for certificate in dict.fromkeys(file.certificates)
            if _has_readable_subject_and_issuer(certificate)
        ]
        signers = {certificate.issuer for certificate in certificates if certificate.issuer != certificate.subject}
        return [
            DiscoveredLeaf(certificate)
            for certificate in certificates
            if certificate.subject not in signers and not is_ca_certificate(certificate)
        ]


def _has_readable_subject_and_issuer(certificate: x509.Certificate) -> bool:
    """Return False if the subject or the issuer is damaged. The library parses names only when they are used."""
    try:
        certificate.subject.rfc4514_string()
        certificate.issuer.rfc4514_string()
    except (ValueError, TypeError, KeyError):
        return False
    return True


def is_ca_certificate(certificate: x509.Certificate) -> bool:
    """Return True for a CA's certificate. `CA:TRUE` alone is not enough: manually created host certificates have it."""
    try:
        extensions = {type(extension.value): extension.value for extension in certificate.extensions}
    except (ValueError, *EXTENSION_PARSE_ERRORS):
        return False
    constraints = extensions.get(x509.BasicConstraints)
    common_names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    names_host = x509.SubjectAlternativeName in extensions or any(
        _HOST_NAME.fullmatch(str(attribute.value)) for attribute in common_names
    )
    usage = extensions.get(x509.KeyUsage)
    can_sign = isinstance(usage, x509.KeyUsage) and usage.key_cert_sign
    return isinstance(constraints, x509.BasicConstraints) and constraints.ca and (can_sign or not names_host)


def _parse_nmap_run(run: str) -> Iterator[DiscoveredLeaf]:
    """Yield the certificates in one run of `nmap --script ssl-cert -oX`, also if the run is incomplete."""
    from xml.etree import ElementTree  # noqa: PLC0415 imported late, because it would slow down the agent's start

    parser: Any = ElementTree.XMLPullParser()
    with suppress(ElementTree.ParseError):  # raised by `read_events`, after the events that precede the error
        parser.feed(run)
        for _, element in parser.read_events():
            if element.tag == "host":
                yield from _parse_nmap_host(element)


def _parse_nmap_host(host: Element) -> Iterator[DiscoveredLeaf]:
    # Names that share an address may have certificates of their own, so a name that was scanned comes first.
    identities = [*host.findall("hostnames/hostname[@type='user']"), *host.findall("address")]
    address = next((identity.get("name") or identity.get("addr") or "" for identity in identities), "")
    if not address:
        return
    if ":" in address:
        address = f"[{address}]"
    for port in host.iter("port"):
        service = port.find("service")
        program = "" if service is None else service.get("product") or service.get("name") or ""
        for script in port.iter("script"):
            # nmap before version 7 has the certificate only in `output`, with -vv.
            output = "\n".join((*script.itertext(), script.get("output", "")))
            if leaf := next(iter_certificates_in_text(output), None):
                yield DiscoveredLeaf(leaf, f"{address}:{port.get('portid')}", program)
