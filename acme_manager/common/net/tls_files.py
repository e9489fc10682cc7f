"""Loads configured CA bundles, certificates and private keys into TLS contexts.

A file that OpenSSL accepts is loaded by OpenSSL, so it means the same here as in every other program. Any other file is
converted by `pki_files`, which also explains why a file is unusable. That module is imported only when it is needed,
because the health check starts every few seconds.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from acme_manager.common.util.files import MemoryFiles, describe_read_error


class UnusableTlsFile(OSError):
    """A configured file can't be used for TLS. `reason` continues a sentence that starts with the path."""

    def __init__(self, path: str | Path, reason: str) -> None:
        super().__init__(f"'{path}' {reason}")
        self.path = str(path)
        self.reason = reason


def load_ca_file(context: ssl.SSLContext, path: str | Path) -> None:
    """Make a context trust the CA certificates in a file. Raises UnusableTlsFile."""
    with suppress(OSError):
        context.load_verify_locations(path)
        return
    from acme_manager.common.util.pki_files import PkiFile, to_pem  # noqa: PLC0415 see the module's docstring

    with _convert_tls_file_errors(path):
        context.load_verify_locations(cadata=to_pem(PkiFile.read(path).require_certificates()))


def check_ca_file(path: str | Path) -> str:
    """Return why a file can't be used as a CA bundle, or an empty string if it can."""
    try:
        load_ca_file(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), path)
    except UnusableTlsFile as error:
        return error.reason
    return ""


def load_certificate_and_key(context: ssl.SSLContext, certificate_path: str | Path, key_path: str | Path) -> None:
    """Make a context present a certificate chain. Both paths may name the same file. Raises UnusableTlsFile."""
    with suppress(OSError):
        context.load_cert_chain(certificate_path, key_path, password="")  # never prompt on the terminal
        return
    from acme_manager.common.util.pki_files import PkiFile, sort_chain_leaf_first, to_pem  # noqa: PLC0415 see the module's docstring

    with _convert_tls_file_errors(certificate_path):
        chain = sort_chain_leaf_first(PkiFile.read(certificate_path).require_certificates())
        public_key = chain[0].public_key()
    with _convert_tls_file_errors(key_path):
        entry = PkiFile.read(key_path).require_private_key()
    if entry.key.public_key() != public_key:
        raise UnusableTlsFile(key_path, f"is not the private key of the certificate in '{certificate_path}'")
    with _convert_tls_file_errors(certificate_path):
        load_certificate_and_key_from_pem(context, to_pem(chain), entry.pem)


def load_certificate_and_key_from_pem(context: ssl.SSLContext, *pem_texts: str) -> None:
    """Make a context present a certificate chain and its key from PEM texts, without writing the key to disk."""
    with MemoryFiles() as files:
        context.load_cert_chain(files.create_file("\n".join(pem_texts).encode()))


@contextmanager
def _convert_tls_file_errors(path: str | Path) -> Iterator[None]:
    """Turn the errors of reading a file into UnusableTlsFile."""
    from cryptography.exceptions import UnsupportedAlgorithm  # noqa: PLC0415 see the module's docstring

    from acme_manager.common.portable.pki_blocks import PkiFileError  # noqa: PLC0415

    try:
        yield
    except PkiFileError as error:
        raise UnusableTlsFile(path, str(error)) from error
    except (ssl.SSLError, ValueError, UnsupportedAlgorithm) as error:
        raise UnusableTlsFile(path, f"can't be used for TLS: {error}") from error
    except OSError as error:
        raise UnusableTlsFile(path, describe_read_error(error)) from error
