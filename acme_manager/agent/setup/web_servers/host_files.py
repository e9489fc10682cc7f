"""Reads the files of other programs. Any of these files may be missing, huge, or not a regular file."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from cryptography import x509

from acme_manager.agent.host.certificate_chains import read_chain
from acme_manager.agent.host.service_config import is_system_trust_store, read_small_file_or_empty
from acme_manager.common.portable.text_files import decode_text
from acme_manager.common.util.pki_files import PkiFile
from acme_manager.domain.certificates.keys import UNREADABLE_X509
from acme_manager.domain.discovery.pem_files import is_ca_certificate

_COMMENT_LINE = re.compile(r"^[ \t]*[#;].*", re.MULTILINE)
_HOME_FOLDERS = ("root", "home/*", "var/lib/*")


def read_settings_text(path: Path) -> str:
    """Return the text of a configuration file or script without its comment lines; empty for other files."""
    content = read_small_file_or_empty(path)
    if b"\0" in content or content.startswith(b"-----BEGIN"):
        return ""
    return strip_comment_lines(decode_text(content, errors="replace"))


def strip_comment_lines(text: str) -> str:
    """Return a text with empty lines in place of its comment lines, so that the other lines keep their numbers."""
    return _COMMENT_LINE.sub("", re.sub(r"\r\n?", "\n", text))


def is_chain_only(path: Path) -> bool:
    """Return True if a file has only the certificates of CAs, as certbot's chain.pem does."""
    certificates = _read_certificates(path)
    return bool(certificates) and all(map(is_ca_certificate, certificates))


def is_chain_of(path: Path, certificate_file: Path) -> bool:
    """Return True if a file is in the folder of a certificate file, and contains that certificate's issuer."""
    if path.parent != certificate_file.parent or is_system_trust_store(path):
        return False
    with suppress(*UNREADABLE_X509):
        issuers = [leaf.issuer for leaf in read_chain(certificate_file)[:1]]
        return any(certificate.subject in issuers for certificate in _read_certificates(path))
    return False


def _read_certificates(path: Path) -> Sequence[x509.Certificate]:
    with suppress(*UNREADABLE_X509):
        return PkiFile(read_small_file_or_empty(path), decrypt=False).certificates
    return []


def list_matching_paths(folder: Path, *patterns: str) -> list[Path]:
    """Return the paths below a folder that match any shell pattern, as far as the folders can be read."""
    paths = list[Path]()
    for pattern in patterns:
        with suppress(OSError, ValueError):  # a pattern from a file may be invalid
            paths += sorted(folder.glob(pattern))
    return paths


def find_in_home_folders(root: Path, name: str) -> list[Path]:
    """Return the files or folders with this name in the home folders of people and services."""
    return list_matching_paths(root, *(f"{home}/{name}" for home in _HOME_FOLDERS))


def select_absolute_paths(words: Iterable[str]) -> list[Path]:
    """Return the words that are absolute paths."""
    return [Path(word) for word in words if word.startswith("/")]
