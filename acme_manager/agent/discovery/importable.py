"""Finds certificates with their keys and chains in the files of other ACME clients.

Certbot, lego, acme.sh and Traefik each have their own file layout, which may change. So all files below a folder
are read and matched by content: a leaf with its key by the public key, and with its chain by signatures.

Everything here blocks: call it in a thread.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path

import attrs
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.agent.files.formats import detect_key_type, parse_rsa_or_ecdsa_key
from acme_manager.agent.files.layout import VERSIONS_FOLDER_NAME
from acme_manager.common.errors import AcmeManagerError, InvalidRequest
from acme_manager.common.portable.pki_blocks import MAX_FILE_BYTES
from acme_manager.common.util.pki_files import PkiFile
from acme_manager.domain.certificates.client_validation import is_issued_by
from acme_manager.domain.certificates.keys import encode_public_key_info, parse_leaf_certificate
from acme_manager.domain.certificates.names import parse_identifier

_MAX_FILES = 20_000
_MAX_CHAIN_LENGTH = 8


class ImportRefused(AcmeManagerError):
    """The path given to `--import` can't be searched, or an entry has an invalid setting."""


@attrs.frozen(kw_only=True)
class ImportableCertificate:
    """A certificate on disk whose private key was found, too. Certificate, chain and key are PEM."""

    names: frozenset[str]
    domain: str  # one of the names, not a wildcard if possible
    certificate: str
    chain: str
    key: str = attrs.field(repr=False)
    not_before: datetime
    not_after: datetime
    authority: str  # the issuer, as named in the certificate
    source: Path


def scan_for_certificates(folder: Path, password: str = "") -> CertificateFileScan:
    """Scan a folder recursively, or a single file, for certificates and their keys. Raises ImportRefused."""
    if not (folder.is_dir() or folder.is_file()):
        raise ImportRefused(
            f"there is no file or directory {folder}: give --import the directory where certbot, lego or acme.sh keeps "
            "its files, or a PKCS#12 or PEM file with a certificate and its key"
        )
    scan = CertificateFileScan(password)
    files = list_files_recursively(folder, {VERSIONS_FOLDER_NAME}, scan.errors) if folder.is_dir() else [folder]
    for index, file in enumerate(files):
        if index == _MAX_FILES:
            raise ImportRefused(
                f"{folder} has more than {_MAX_FILES} files: give --import a directory that contains only certificates"
            )
        scan.collect_from_file(file)
    scan.match_keys_and_chains()
    return scan


class CertificateFileScan:
    """Collects certificates and keys from files, and matches each certificate with its key and chain.

    `by_names` has the newest certificate for each set of names. `errors` describes the files that could not be read.
    """

    def __init__(self, password: str = "") -> None:
        self.by_names: dict[frozenset[str], ImportableCertificate] = {}
        # A service may have several key types.
        self.by_names_and_key_type: dict[tuple[frozenset[str], str], ImportableCertificate] = {}
        self.errors: list[str] = []
        self.needs_password = False
        self._password = password
        self._keys_by_public_key: dict[bytes, str] = {}
        self._source_by_certificate: dict[x509.Certificate, Path] = {}

    def collect_from_file(self, path: Path) -> None:
        """Collect the certificates and private keys in a file. Files of other kinds are skipped."""
        try:
            if path.stat().st_size > MAX_FILE_BYTES:
                return
            file = PkiFile.read(path, password=self._password)
        except OSError as error:
            self.errors.append(f"{path}: {error.strerror}")
            return
        for certificate in file.certificates:
            self._source_by_certificate.setdefault(certificate, path)
        for private_key in file.private_keys:
            with self._recording_parse_error(path):
                self._keys_by_public_key[encode_public_key_info(parse_rsa_or_ecdsa_key(private_key.pem))] = (
                    private_key.pem
                )
        self.errors += [f"{path}: the file {problem}" for problem in file.problems]
        self.needs_password |= file.needs_password

    @contextmanager
    def _recording_parse_error(self, file: Path) -> Iterator[None]:
        """Record an invalid key or certificate and continue: the rest of the file may be all that is needed."""
        try:
            yield
        except (ValueError, InvalidRequest) as error:
            self.errors.append(f"{file}: {error}")

    def match_keys_and_chains(self) -> None:
        """Find the key and the chain of each certificate."""
        oldest_first = sorted(self._source_by_certificate.items(), key=lambda item: item[0].not_valid_before_utc)
        for leaf, source in oldest_first:
            key = self._keys_by_public_key.get(encode_public_key_info(leaf))
            if key:
                with self._recording_parse_error(source):
                    importable = self._build_importable_certificate(leaf, key, source)
                    self.by_names[importable.names] = importable
                    self.by_names_and_key_type[importable.names, detect_key_type(key)] = importable

    def _build_importable_certificate(self, leaf: x509.Certificate, key: str, source: Path) -> ImportableCertificate:
        pem = _encode_as_pem(leaf)
        details = parse_leaf_certificate(pem)
        names = [identifier.value for identifier in details.names]
        if not names:  # without SANs, the common name is the certificate's name
            common_names = leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[:1]
            names = [parse_identifier("".join(str(attribute.value) for attribute in common_names)).value]
        organisation = leaf.issuer.get_attributes_for_oid(x509.NameOID.ORGANIZATION_NAME)
        return ImportableCertificate(
            names=frozenset(names),
            domain=next((name for name in names if not name.startswith("*")), "".join(names[:1])),
            certificate=pem,
            chain="".join(map(_encode_as_pem, self._walk_chain(leaf))),
            key=key,
            not_before=details.not_before,
            not_after=details.not_after,
            authority=str(organisation[0].value) if organisation else leaf.issuer.rfc4514_string(),
            source=source,
        )

    def _walk_chain(self, leaf: x509.Certificate) -> Iterator[x509.Certificate]:
        """Yield the certificates between a leaf and its root."""
        current = leaf
        for _ in range(_MAX_CHAIN_LENGTH):
            issuer = next(
                (candidate for candidate in self._source_by_certificate if is_issued_by(current, candidate)), None
            )
            if issuer is None or issuer.subject == issuer.issuer:
                return
            yield issuer
            current = issuer


def list_files_recursively(folder: Path, excluded_folders: Collection[str], errors: list[str]) -> Sequence[Path]:
    """Return all files below a folder. Unreadable folders are added to `errors`.

    Symbolic links come first, because certbot's links point to the files in use.
    """
    files = []
    for directory, subfolders, file_names in os.walk(
        folder, onerror=lambda error: errors.append(f"{error.filename}: {error.strerror}")
    ):
        subfolders[:] = [subfolder for subfolder in subfolders if subfolder not in excluded_folders]
        files += [Path(directory, name) for name in file_names if Path(directory, name).is_file()]
    return sorted(files, key=lambda path: (not path.is_symlink(), path))


def _encode_as_pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(Encoding.PEM).decode()
