"""How certificates of other programs are judged: alike with every Python, and by the files with CAs as they are now."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from typing_extensions import override

from acme_manager.errors import ConfigInvalid
from acme_manager.net.tls_files import load_ca_file
from acme_manager.util.files import state_of_files


def client_tls(roots: str | Path | None = None) -> ssl.SSLContext:
    """Return a context for connections to servers, which trusts the roots in a file, or the system's without one.

    Raises UnusableTlsFile, which is an OSError.
    """
    if not roots:
        return alike(ssl.create_default_context())
    context = alike(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    load_ca_file(context, roots)
    return context


def any_server() -> ssl.SSLContext:
    """Return a context for connections to servers that need not prove who they are."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def server_tls() -> ssl.SSLContext:
    """Return a context for a server, which still has no certificate."""
    return alike(ssl.create_default_context(ssl.Purpose.CLIENT_AUTH))


def alike(context: ssl.SSLContext) -> ssl.SSLContext:
    """Return the context, once it trusts whatever is in its files of roots.

    From Python 3.13 on, a context refuses the certificates of many older private CAs, which lack an authority key
    identifier; before that, it refuses an intermediate CA as the root.
    """
    context.verify_flags = (context.verify_flags | ssl.VERIFY_X509_PARTIAL_CHAIN) & ~ssl.VERIFY_X509_STRICT
    return context


def state_of_trust(*names: str | Path | None) -> tuple[object, ...]:
    """Return what changes with the CAs that this system trusts, and with these files."""
    system = ssl.get_default_verify_paths()
    return state_of_files(system.cafile, system.capath, *names)


class FollowedTrust(ssl.SSLContext):
    """A context for connections to servers that is made anew for the next one when a file with roots has changed.

    `make` is called for that, and may raise OSError or ConfigInvalid: then the trust from before stays, at first in
    nobody. `server_name` is that in the servers' certificates, if it is not the one in the URL.
    """

    def __new__(cls, _make: Callable[[], ssl.SSLContext], *_files: str | Path, **_named: str) -> FollowedTrust:
        """Return a context that has nothing by itself."""
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, make: Callable[[], ssl.SSLContext], *files: str | Path, server_name: str = "") -> None:
        self._make, self.files = make, files
        self._named = {"server_hostname": server_name} if server_name else {}
        self._protocols: Sequence[str] = ()
        self._state: tuple[object, ...] = ()
        self._made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._follow()

    @override
    def set_alpn_protocols(self, alpn_protocols: Any) -> None:
        self._protocols = alpn_protocols
        self._made.set_alpn_protocols(alpn_protocols)

    @override
    def wrap_bio(self, *args: Any, **named: Any) -> ssl.SSLObject:
        self._follow()
        self._latest = self._made.wrap_bio(*args, **{**named, **self._named})
        return self._latest

    def shown(self) -> bytes:
        """Return the certificate (PEM) of the server at the end of the newest connection, once that is established."""
        with suppress(AttributeError, ValueError):
            return ssl.DER_cert_to_PEM_cert(self._latest.getpeercert(binary_form=True) or b"").encode()
        return b""

    @override
    def get_ca_certs(self, binary_form: bool = False) -> Any:
        self._follow()
        return self._made.get_ca_certs(binary_form)

    def _follow(self) -> None:
        state = state_of_trust(*self.files)
        if state == self._state:
            return
        self._state = state
        try:
            made = self._make()
        except (OSError, ConfigInvalid) as error:
            import structlog  # noqa: PLC0415 `-health` runs every few seconds, and needs the rest of this

            log = structlog.get_logger(__name__)
            log.error(
                "can't read the changed CA bundle; still trusting the previously loaded CA certificates. Fix the "
                "file named in the error field",
                error=str(error),
            )
            return
        if self._protocols:
            made.set_alpn_protocols(self._protocols)
        self._made = made
