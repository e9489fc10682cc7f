"""The keys that this host has generated for the server's requests, until a certificate with such a key is installed.

A key is on disk before its CSR leaves the host. The keys of a certificate are in a folder for the certificate's UID,
and their names start with the version that their certificates would replace. The key for a certificate's first order
waits in a common folder until the UID is known.

Everything here blocks and may raise OSError: call it in a thread.
"""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Collection, Iterable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import msgspec

from acme_manager.agent.files.certificate_files import CertificateFiles, list_stored_key_files
from acme_manager.agent.files.folders import (
    OWNER_FULL_ACCESS,
    create_folder_with_parents,
    lock_folder,
    write_text_durably,
)
from acme_manager.agent.files.formats import generate_private_key_pem, key_matches_csr, parse_rsa_or_ecdsa_key
from acme_manager.agent.files.install import (
    get_installed_version_number,
    list_version_numbers,
    lock_certificate_folder,
    read_stored_key,
)
from acme_manager.agent.files.layout import OFFERED_KEYS_FOLDER_NAME, VERSIONS_FOLDER_NAME, CertificatePaths
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.disclosure import hash_public_key
from acme_manager.domain.certificates.keys import encode_public_key_info
from acme_manager.domain.hosts.key_exchange import CsrRequest

_NAME_CHARACTERS = 24
_FIRST_ORDERS_FOLDER_NAME = "new"
_UNUSED_KEY_RETENTION = timedelta(days=31)  # longer than the confirmation of a proposal lasts


class OfferedKeys(msgspec.Struct, frozen=True):
    """The offered keys of all certificates in a `certificate_dir`."""

    certificate_dir: Path

    def get_or_create_for_request(self, certificate: Certificate, request_id: str, key_type: str) -> str:
        """Return the key for one request that concerns a certificate's current version. Raises InvalidRequest."""
        return self._get_or_create(self._build_request_path(certificate, request_id, key_type), key_type)

    def has_supplied_key(self, certificate: Certificate, request: CsrRequest) -> bool:
        """Return True if the server has already got a CSR for this host's key for a request."""
        key = read_stored_key(self._build_request_path(certificate, request.id, request.key_type))
        try:
            public_key = encode_public_key_info(parse_rsa_or_ecdsa_key(key))
        except ValueError:  # this host has no key for the request
            return False
        return hash_public_key(public_key) in request.supplied_key_hashes

    def discard_for_request(self, certificate: Certificate, request_id: str, key_type: str) -> None:
        """Delete a key that the server or the CA has refused."""
        self._build_request_path(certificate, request_id, key_type).unlink(missing_ok=True)

    def get_or_create_for_first_order(self, names: Collection[str], key_type: str) -> str:
        """Return the key with which this host orders a certificate that it doesn't have. Raises InvalidRequest."""
        return self._get_or_create(self._build_first_order_path(names, key_type), key_type)

    def assign_first_key(self, names: Collection[str], key_type: str, uid: str) -> None:
        """Give the key of a successful first order to its certificate, so that no other order uses that key."""
        file = self._build_first_order_path(names, key_type)
        folder = self._get_certificate_folder(uid)
        with suppress(FileNotFoundError):  # an earlier run has moved the key
            key = file.read_text()
            create_folder_with_parents(folder, OWNER_FULL_ACCESS)
            write_text_durably(folder / f"first-{_hash(key)}.key", key)
            file.unlink()

    def discard_first_key(self, names: Collection[str], key_type: str) -> None:
        """Delete the key for a first order that the server or the CA has refused, or doesn't need."""
        self._build_first_order_path(names, key_type).unlink(missing_ok=True)

    def list_key_files(self, uid: str) -> list[Path]:
        """Return the files with the keys that this host has offered for a certificate."""
        return sorted(self._get_certificate_folder(uid).glob("*.key"))

    def delete_superseded(self, installed: Certificate) -> None:
        """Delete the keys for earlier versions, after an installation. The server uses no CSR for those keys."""
        for file in self.list_key_files(installed.ref.uid):
            if not file.name.startswith(_hash(installed.serial)):
                file.unlink(missing_ok=True)

    def delete_unused(self, uids: Iterable[str], unix_now: float) -> None:
        """Delete the old keys of first orders, and of all certificates other than those with these UIDs."""
        if not self._folder.is_dir():
            return
        used_folders = set(map(self._get_certificate_folder, uids))
        unused = [folder for folder in self._folder.iterdir() if folder not in used_folders]
        cutoff = unix_now - _UNUSED_KEY_RETENTION.total_seconds()
        for folder in unused:
            if folder.stat().st_mtime < cutoff:
                shutil.rmtree(folder)
        for file in (self._folder / _FIRST_ORDERS_FOLDER_NAME).glob("*.key"):
            if file.stat().st_mtime < cutoff:
                file.unlink()

    @property
    def _folder(self) -> Path:
        return self.certificate_dir / VERSIONS_FOLDER_NAME / OFFERED_KEYS_FOLDER_NAME

    def _get_certificate_folder(self, uid: str) -> Path:
        return self._folder / _hash(uid)

    def _build_request_path(self, certificate: Certificate, request_id: str, key_type: str) -> Path:
        name = f"{_hash(certificate.serial)}-{_hash(request_id, key_type)}.key"
        return self._get_certificate_folder(certificate.ref.uid) / name

    def _build_first_order_path(self, names: Collection[str], key_type: str) -> Path:
        return self._folder / _FIRST_ORDERS_FOLDER_NAME / f"{_hash(*sorted(names), key_type)}.key"

    def _get_or_create(self, file: Path, key_type: str) -> str:
        create_folder_with_parents(file.parent, OWNER_FULL_ACCESS)
        with lock_folder(file.parent):  # the service and a command may answer the same request
            key = read_stored_key(file)
            if not key:
                key = generate_private_key_pem(key_type)
                write_text_durably(file, key)
            return key


def _hash(*texts: str) -> str:
    """Return a file name for texts from the server."""
    return hashlib.sha256("\0".join(texts).encode(errors="replace")).hexdigest()[:_NAME_CHARACTERS]


def find_host_key(files: CertificateFiles, offered: OfferedKeys, certificate: Certificate) -> str:
    """Return the key of a version, unless this host lacks that key, or has replaced it: it may be compromised."""
    paths = files.paths
    installed_number = get_installed_version_number(paths)
    if installed_number is None:  # as after the undo of a removal
        stored_files = list_stored_key_files(paths)
    else:  # a rollback leaves a later version
        numbers = (number for number in list_version_numbers(paths) if number >= installed_number)
        stored_files = [paths.versions / str(number) / paths.key.name for number in numbers]
    return _find_key([paths.key, *stored_files, *offered.list_key_files(certificate.ref.uid)], certificate)


def has_replaced_key(paths: CertificatePaths, certificate: Certificate) -> bool:
    """Return True if an earlier version on this host has had the key of a version."""
    return bool(_find_key(list_stored_key_files(paths), certificate))


def _find_key(files: Iterable[Path], certificate: Certificate) -> str:
    return next((key for key in map(read_stored_key, files) if key_matches_csr(key, certificate.csr)), "")


def forget_host_key(paths: CertificatePaths) -> None:
    """Let the agent install a key from the server for an entry. Only a command that root runs may call this."""
    paths.host_key_marker.unlink(missing_ok=True)


def record_host_key(files: CertificateFiles) -> None:
    """Record that an entry gets a host key, so that the agent refuses a key from the server. Raises InstallRefused.

    Call this before the installation: no later run would repeat a failed write.
    """
    if not files.paths.host_key_marker.exists():
        with lock_certificate_folder(files.paths, folder_mode=files.common.certificate_dir_perm):
            write_text_durably(files.paths.host_key_marker, "")
