"""Reads the certificate files of other programs. A file may be missing, huge, or not a regular file."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from cryptography import x509

from acme_manager.agent.host.service_config import is_system_trust_store, read_small_file_or_empty
from acme_manager.common.util.pki_files import PkiFile
from acme_manager.domain.certificates.keys import UNREADABLE_X509
from acme_manager.domain.discovery.pem_files import find_leaf_certificates


def read_chain(path: Path) -> Sequence[x509.Certificate]:
    """Return a service's certificate, followed by the file's other certificates; empty if the file has none."""
    with suppress(*UNREADABLE_X509):
        file = PkiFile(read_small_file_or_empty(path), decrypt=False)
        leaves = find_leaf_certificates(file)
        if len(leaves) == 1 and not is_system_trust_store(path):  # a file with several is a trust store
            return list(dict.fromkeys([leaves[0].certificate, *file.certificates]))
    return []
