"""Reads the root certificates that the operating system trusts."""

from __future__ import annotations

import functools
import ssl
import warnings
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from cryptography import x509

from acme_manager.common.net.tls import get_trust_store_fingerprint
from acme_manager.common.portable.pki_blocks import PkiFileError
from acme_manager.common.util.pki_files import PkiFile


def read_system_roots() -> Sequence[x509.Certificate]:
    """Return the system's roots. Call this in a thread: the trust store is parsed again after each change."""
    return _parse_system_roots(get_trust_store_fingerprint())


@functools.lru_cache(maxsize=1)
def _parse_system_roots(_fingerprint: object) -> Sequence[x509.Certificate]:
    """Return the roots in OpenSSL's default file, or else in its default directory."""
    paths = ssl.get_default_verify_paths()
    files: list[Path] = []
    if paths.cafile:
        files.append(Path(paths.cafile))
    elif paths.capath:
        files += Path(paths.capath).glob("*.[0-9]")
    roots: list[x509.Certificate] = []
    with warnings.catch_warnings(action="ignore"):  # some public roots have the serial number 0
        for file in files:
            with suppress(OSError, PkiFileError):
                roots += PkiFile.read(file).certificates
    return tuple(roots)
