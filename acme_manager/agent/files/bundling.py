"""Adds the chain to a certificate file, or removes the chain, if an entry's `bundle` differs from the server's.

A version's fingerprint is the hash of the server's PEM text. So that a converted file still counts as that version, the
server's text is stored next to the versions, under the hash of the converted text.
"""

from __future__ import annotations

from pathlib import Path

import attrs

from acme_manager.agent.files.folders import write_text_durably
from acme_manager.agent.files.install import read_text_or_empty
from acme_manager.agent.files.layout import CertificatePaths
from acme_manager.domain.certificates.chain import PemBundle
from acme_manager.domain.certificates.keys import hash_pem_text

_END_OF_CERTIFICATE = "-----END CERTIFICATE-----"
_ORIGINAL_SUFFIX = ".original"


def convert_bundle(parts: PemBundle, *, bundle: bool | None) -> PemBundle:
    """Return the parts with or without the chain after the leaf. With None, the parts are unchanged."""
    leaf, end, rest = parts.certificate.partition(_END_OF_CERTIFICATE)
    is_bundled = _END_OF_CERTIFICATE in rest
    if bundle and parts.chain and not is_bundled:
        return attrs.evolve(parts, certificate=f"{leaf}{end}\n{parts.chain.lstrip()}")
    if bundle is False and is_bundled:
        return attrs.evolve(parts, certificate=f"{leaf}{end}\n", chain=rest.lstrip())
    return parts


def read_original_text(paths: CertificatePaths, file_text: str) -> str:
    """Return the server's text for the content of a certificate file. Blocks, and raises OSError."""
    if not file_text:
        return ""
    return read_text_or_empty(_get_original_path(paths, file_text)) or file_text


def store_original_text(paths: CertificatePaths, file_text: str, original_text: str) -> None:
    """Store the server's text for a file that is about to be installed, and delete the texts of removed versions."""
    originals = set(paths.versions.glob(f"*{_ORIGINAL_SUFFIX}"))
    if originals:
        files = (folder / paths.certificate.name for folder in paths.versions.iterdir() if folder.is_dir())
        for unused in originals - {_get_original_path(paths, read_text_or_empty(file)) for file in files}:
            unused.unlink()
    if file_text == original_text:
        _get_original_path(paths, file_text).unlink(missing_ok=True)
    else:
        write_text_durably(_get_original_path(paths, file_text), original_text)


def _get_original_path(paths: CertificatePaths, file_text: str) -> Path:
    return paths.versions / f"{hash_pem_text(file_text)}{_ORIGINAL_SUFFIX}"
