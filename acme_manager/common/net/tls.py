"""Creates TLS contexts that verify alike on all Python versions, and that reload changed CA bundles."""

from __future__ import annotations

import ssl
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from typing_extensions import override

from acme_manager.common.errors import ConfigInvalid
from acme_manager.common.net.tls_files import load_ca_file
from acme_manager.common.util.files import get_file_fingerprints


def create_client_tls_context(ca_file: str | Path | None = None) -> ssl.SSLContext:
    """Return a context for connections to servers, which trusts the roots in a file, or the system's without one.

    Raises UnusableTlsFile, which is an OSError.
    """
    if not ca_file:
        return normalize_verify_flags(ssl.create_default_context())
    context = normalize_verify_flags(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    load_ca_file(context, ca_file)
    return context


def create_unverified_tls_context() -> ssl.SSLContext:
    """Return a client context that does not verify the server's certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def create_server_tls_context() -> ssl.SSLContext:
    """Return a server context without a certificate."""
    return normalize_verify_flags(ssl.create_default_context(ssl.Purpose.CLIENT_AUTH))


def normalize_verify_flags(context: ssl.SSLContext) -> ssl.SSLContext:
    """Make a context trust every certificate in its CA bundles on all Python versions, and return the context.

    By default, Python 3.13 and later reject the certificates of many older private CAs, which lack an authority key
    identifier. Earlier versions reject an intermediate CA as the trust anchor.
    """
    context.verify_flags = (context.verify_flags | ssl.VERIFY_X509_PARTIAL_CHAIN) & ~ssl.VERIFY_X509_STRICT
    return context


def get_trust_store_fingerprint(*paths: str | Path | None) -> tuple[object, ...]:
    """Return a value that changes when the system's trusted CAs or any of the given files change."""
    system_paths = ssl.get_default_verify_paths()
    return get_file_fingerprints(system_paths.cafile, system_paths.capath, *paths)


class ReloadingSslContext(ssl.SSLContext):
    """A client context that is built for its first connection, and rebuilt when a CA bundle has changed.

    `create_context` builds the context. If it raises OSError or ConfigInvalid, the previous context stays in use, which
    initially trusts no CA. `server_name` is the name in the servers' certificates, if that differs from the URL's host.
    """

    def __new__(cls, _make: Callable[[], ssl.SSLContext], *_files: str | Path, **_named: str) -> ReloadingSslContext:
        """Return an empty context. Connections use the context that `create_context` builds."""
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, create_context: Callable[[], ssl.SSLContext], *files: str | Path, server_name: str = "") -> None:
        self._create_context = create_context
        self.files = files
        self._wrap_overrides = {"server_hostname": server_name} if server_name else {}
        self._alpn_protocols: Sequence[str] = ()
        self._fingerprint: tuple[object, ...] = ()
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._reload_lock = threading.Lock()

    async def load_roots(self) -> None:
        """Load new or changed roots in a thread. Otherwise the next connection loads them, and blocks for 0.1 s."""
        import trio  # noqa: PLC0415 imported late, because `--health` loads this module every few seconds

        if get_trust_store_fingerprint(*self.files) != self._fingerprint:
            await trio.to_thread.run_sync(self._reload_if_changed, abandon_on_cancel=True)

    @override
    def set_alpn_protocols(self, alpn_protocols: Any) -> None:
        self._alpn_protocols = alpn_protocols
        self._context.set_alpn_protocols(alpn_protocols)

    @override
    def wrap_bio(self, *args: Any, **named: Any) -> ssl.SSLObject:
        self._reload_if_changed()
        self._latest_connection = self._context.wrap_bio(*args, **{**named, **self._wrap_overrides})
        return self._latest_connection

    def get_latest_peer_certificate(self) -> bytes:
        """Return the server certificate (PEM) of the newest connection. Empty until that connection is established."""
        with suppress(AttributeError, ValueError):
            return ssl.DER_cert_to_PEM_cert(self._latest_connection.getpeercert(binary_form=True) or b"").encode()
        return b""

    @override
    def get_ca_certs(self, binary_form: bool = False) -> Any:
        self._reload_if_changed()
        return self._context.get_ca_certs(binary_form)

    def _reload_if_changed(self) -> None:
        with self._reload_lock:
            fingerprint = get_trust_store_fingerprint(*self.files)
            if fingerprint != self._fingerprint:
                self._rebuild_context()
                self._fingerprint = fingerprint

    def _rebuild_context(self) -> None:
        try:
            context = self._create_context()
        except (OSError, ConfigInvalid) as error:
            import structlog  # noqa: PLC0415 imported late, because `--health` loads this module every few seconds

            log = structlog.get_logger(__name__)
            log.error(
                "can't read the changed CA bundle; still trusting the previously loaded CA certificates. Fix the "
                "file named in the error field",
                error=str(error),
            )
            return
        if self._alpn_protocols:
            context.set_alpn_protocols(self._alpn_protocols)
        self._context = context


@lru_cache(maxsize=8)
def get_shared_tls_context(ca_file: Path | None) -> ReloadingSslContext:
    """Return this process's client context for the roots in a file, or for the system's roots without a file."""
    return ReloadingSslContext(partial(create_client_tls_context, ca_file), *filter(None, [ca_file]))
