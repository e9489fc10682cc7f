"""Builds the TLS contexts for the server and for requests to other nodes, from the flags and the configuration."""

from __future__ import annotations

import os
import ssl
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import lru_cache, partial
from typing import Any

import attrs
import structlog
import trio
from cryptography.hazmat.primitives.serialization import Encoding
from typing_extensions import override

from acme_manager.common.config.model import MISSING_TLS_SECRET_MESSAGE, Config, Flags, TlsConfig
from acme_manager.common.errors import ConfigInvalid, make_setting_error
from acme_manager.common.net.memory_handshake import perform_in_memory_handshake
from acme_manager.common.net.tls import create_server_tls_context, create_unverified_tls_context, normalize_verify_flags
from acme_manager.common.net.tls_files import (
    UnusableTlsFile,
    load_ca_file,
    load_certificate_and_key,
    load_certificate_and_key_from_pem,
)
from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.common.util.files import get_file_fingerprints
from acme_manager.domain.certificates.keys import parse_leaf_certificate, split_chain
from acme_manager.domain.certificates.names import Identifier, IdentifierType
from acme_manager.domain.cluster.server_identity import ServerIdentity, compute_rotation_period_start
from acme_manager.server.services.settings import Reconfigurable

_log = structlog.get_logger(__name__)

_POLL_INTERVAL_SECONDS = 10.0  # between checks of the files and the clock
_MAX_CACHED_PEER_CONTEXTS = 4  # one is in use, and a few more while certificates or the leader change

LOOPBACK_NAMES = ("localhost", "127.0.0.1", "::1")

_NO_CHECK_TIME = 0x200000  # OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which Python has no name for
_FLAG_BY_SETTING: Mapping[str, str] = {
    "cert_file": "--server.tls-cert-file",
    "key_file": "--server.tls-key-file",
    "client_ca_file": "--server.tls-client-ca-file",
}


@attrs.frozen(kw_only=True, eq=False, repr=False)
class _LoadedTlsState:
    """The TLS context and certificates that were built from one version of the files and settings."""

    reload_key: tuple[object, ...]  # see `ServerTlsManager._compute_reload_key`
    credentials: ServerTlsCredentials
    identity: ServerIdentity | None
    server: ssl.SSLContext | None
    certificate: bytes
    client_auth_error: str


class ServerTlsManager(Reconfigurable):
    """Holds the TLS contexts for new connections, and rebuilds them all whenever a file or a setting changes."""

    server_context: ssl.SSLContext | None  # None: no TLS. May appear or change while the server runs
    allows_plain_http: bool  # may change while the server runs
    certificate: bytes  # the server's certificate or its CA, in DER; empty without TLS
    client_auth_error: str  # why a node with the same settings refuses this certificate as a client certificate
    reload_error: str  # why the changed files are not in use
    get_peer_context: Callable[[bytes], ssl.SSLContext]  # see `create_peer_ssl_context`
    identity: ServerIdentity | None  # None: the certificate is from a file, or there is none
    observed_pins: Mapping[str, str]  # of the key that a handshake with a URL has shown; see external_url.py

    def __init__(
        self,
        flags: Flags,
        settings: TlsConfig | None = None,
        host_names: Sequence[str] = LOOPBACK_NAMES,
        clock: Clock | None = None,
    ) -> None:
        """Load the TLS state. Raises ConfigInvalid.

        `host_names` go into the self-issued certificate, which needs at least one name.
        """
        self._flags = flags
        self._host_names = host_names
        self._clock = clock or SystemClock()
        self._settings = settings or TlsConfig()
        self._ordered_chain = ""  # from a CA, for the identity's key
        self._changed = WakeupEvent()
        self.observed_pins = {}
        self._activate_tls_state(self._load_tls_state(self._settings))

    def _load_tls_state(self, settings: TlsConfig) -> _LoadedTlsState:
        credentials = build_tls_credentials(self._flags, settings)
        credentials.validate_settings()
        if credentials.settings.is_enabled and not credentials.settings.cert_file:
            return self._build_self_issued_tls_state(credentials, ServerIdentity(settings.secret))
        server = None
        certificate = b""
        client_auth_error = ""
        reload_key = self._compute_reload_key(credentials)  # before the files are read: they may change meanwhile
        if credentials.settings.is_enabled:
            server = create_server_ssl_context(credentials)
            certificate, client_auth_error = self_test_tls_handshake(server, credentials)
        return _LoadedTlsState(
            reload_key=reload_key,
            credentials=credentials,
            identity=None,
            server=server,
            certificate=certificate,
            client_auth_error=client_auth_error,
        )

    def _build_self_issued_tls_state(
        self, credentials: ServerTlsCredentials, identity: ServerIdentity
    ) -> _LoadedTlsState:
        """Use a self-issued certificate, and the ordered certificate for clients that request one of its names."""
        authority = identity.ca_certificate
        now = self._clock.now()
        credentials = attrs.evolve(
            credentials,
            chain=identity.key
            + identity.build_certificate_chain((*credentials.settings.names, *self._host_names), now),
            authority=authority.public_bytes(Encoding.PEM).decode(),
        )
        reload_key = self._compute_reload_key(credentials)
        server = create_server_ssl_context(credentials)
        certificate = authority.public_bytes(Encoding.DER)
        if self._has_usable_ordered_certificate(credentials.settings, identity):
            certificate += add_sni_certificate(server, self._ordered_chain, identity.key)
        return _LoadedTlsState(
            reload_key=reload_key,
            credentials=credentials,
            identity=identity,
            server=server,
            certificate=certificate,
            client_auth_error="",
        )

    def _has_usable_ordered_certificate(self, settings: TlsConfig, identity: ServerIdentity) -> bool:
        return settings.orders and bool(self._ordered_chain) and identity.matches_certificate_key(self._ordered_chain)

    @property
    def requires_client_certificate(self) -> bool:
        """Whether clients must present a certificate (`client_ca_file`)."""
        return self._loaded.credentials.settings.client_ca_file is not None

    def serves_self_issued_certificate(self, host: str) -> bool:
        """Return whether browsers that request this host get the server's self-issued certificate."""
        if self.identity is None:
            return False
        has_ordered_certificate = self._has_usable_ordered_certificate(self._loaded.credentials.settings, self.identity)
        return not (
            has_ordered_certificate and matches_server_name(parse_leaf_certificate(self._ordered_chain).names, host)
        )

    def _activate_tls_state(self, loaded: _LoadedTlsState) -> None:
        self._loaded = loaded
        self.reload_error = ""
        self.server_context = loaded.server
        self.certificate = loaded.certificate
        self.client_auth_error = loaded.client_auth_error
        self.identity = loaded.identity
        self.allows_plain_http = loaded.server is None or loaded.credentials.settings.allow_plain_http
        self.get_peer_context = lru_cache(_MAX_CACHED_PEER_CONTEXTS)(
            partial(create_peer_ssl_context, loaded.credentials)
        )
        self._changed.notify()

    @override
    @asynccontextmanager
    async def prepare_reconfiguration(self, _old: Config, new: Config) -> AsyncIterator[Callable[[], None]]:
        loaded = await trio.to_thread.run_sync(self._load_tls_state, new.tls)

        def switch() -> None:
            if loaded.identity and (self.identity is None or loaded.identity.pin != self.identity.pin):
                _log.info(
                    "the server's TLS key has changed. If a client pins the server's public key, give that client the "
                    "new pin from the field tls_key; other clients need no change",
                    tls_key=loaded.identity.pin,
                )
            self._settings = new.tls
            self._activate_tls_state(loaded)

        yield switch

    def install_ordered_certificate(self, chain: str) -> None:
        """Serve this certificate chain from a CA (PEM) to clients that request one of its names.

        The certificate must be for the key of `identity`; otherwise nothing changes. Raises ValueError.
        """
        self._ordered_chain = chain
        self._activate_tls_state(self._load_tls_state(self._settings))

    async def watch_and_reload(self, on_change: Callable[[], None]) -> None:
        """Reload whenever a file has changed or the self-issued certificate is due for renewal. Never returns.

        `on_change` is called immediately and after each change, including changes of the settings. While new files are
        unusable, the previous files stay in use.
        """
        notified_state = None
        previous_key = self._loaded.reload_key
        while True:
            if notified_state is not self._loaded:
                notified_state = self._loaded
                on_change()
            with trio.move_on_after(_POLL_INTERVAL_SECONDS):
                await self._changed.wait()
            current_key = self._compute_reload_key(self._loaded.credentials)
            if current_key == self._loaded.reload_key:
                self.reload_error = ""
            elif current_key != previous_key:
                self._reload_or_log_error()
            previous_key = current_key

    def _reload_or_log_error(self) -> None:
        try:
            self._activate_tls_state(self._load_tls_state(self._settings))
        except ConfigInvalid as error:
            self.reload_error = str(error)
            _log.error(
                "the changed TLS certificate files could not be loaded; the previous certificate stays in use until "
                "you fix them",
                error=str(error),
                alerted_as="TLS files",
            )
        else:
            _log.info("TLS certificate reloaded", file=str(self._loaded.credentials.settings.cert_file or ""))

    def _compute_reload_key(self, credentials: ServerTlsCredentials) -> tuple[object, ...]:
        """Return a value that changes whenever a certificate must be issued or loaded again."""
        period_start = compute_rotation_period_start(self._clock.now()) if credentials.chain else None
        return (*credentials.file_state, period_start)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ServerTlsCredentials:
    """The server's certificate and key, and the CAs of accepted clients. A `chain` in PEM replaces the files."""

    settings: TlsConfig  # merged with the flags
    flags: Flags
    chain: str = ""  # includes the private key
    authority: str = ""  # the CA of all nodes' certificates, if they are self-issued

    def get_setting_source_name(self, key: str) -> str:
        """Return the name of the flag or configuration key that a setting comes from."""
        flags = self.flags
        if key == "client_ca_file":
            is_from_flag = bool(flags.tls_client_ca_file)
        else:
            is_from_flag = bool(flags.tls_cert_file or flags.tls_key_file)
        return _FLAG_BY_SETTING[key] if is_from_flag else f"tls.{key}"

    @property
    def file_state(self) -> tuple[object, ...]:
        """A value that changes whenever the certificate, key or client CA file changes."""
        return get_file_fingerprints(self.settings.cert_file, self.settings.key_file, self.settings.client_ca_file)

    def validate_settings(self) -> None:
        """Raise ConfigInvalid if a setting lacks another setting that it requires."""
        settings = self.settings
        if bool(settings.cert_file) != bool(settings.key_file):
            raise make_setting_error(
                self.get_setting_source_name("cert_file"),
                f"must be set together with {self.get_setting_source_name('key_file')}",
            )
        if settings.client_ca_file and not settings.is_enabled:
            required_flags = f"{_FLAG_BY_SETTING['cert_file']} and {_FLAG_BY_SETTING['key_file']}"
            source_name = self.get_setting_source_name("client_ca_file")
            raise make_setting_error(
                source_name,
                f"requires {required_flags}, or tls.secret"
                if source_name in _FLAG_BY_SETTING.values()
                else MISSING_TLS_SECRET_MESSAGE,
            )

    def load_certificate_into(self, context: ssl.SSLContext) -> None:
        """Load the certificate and key into a context. Raises ConfigInvalid."""
        if self.chain:
            load_certificate_and_key_from_pem(context, self.chain)
            return
        certificate = str(self.settings.cert_file)
        key = str(self.settings.key_file)
        try:
            load_certificate_and_key(context, certificate, key)
        except UnusableTlsFile as error:
            raise self._build_unusable_file_error(
                "cert_file" if error.path == certificate else "key_file", error
            ) from error

    def load_client_cas_into(self, context: ssl.SSLContext) -> None:
        """Make a context trust the client CAs, if configured, and with them the other nodes. Raises ConfigInvalid."""
        file = self.settings.client_ca_file
        if file is None:
            return
        try:
            load_ca_file(context, file)
        except UnusableTlsFile as error:
            raise self._build_unusable_file_error("client_ca_file", error) from error
        if self.authority:
            context.load_verify_locations(cadata=self.authority)

    def _build_unusable_file_error(self, setting: str, error: UnusableTlsFile) -> ConfigInvalid:
        """Return the error for a file. An existing file is named as the source, because the file needs correcting."""
        invalid = make_setting_error(self.get_setting_source_name(setting), str(error))
        return ConfigInvalid(error.path, invalid.validation_errors) if os.access(error.path, os.F_OK) else invalid


def create_empty_server_ssl_context() -> ssl.SSLContext:
    """Return a context for a server, still without a certificate."""
    context = create_server_tls_context()
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["h2", "http/1.1"])
    return context


def create_server_ssl_context(credentials: ServerTlsCredentials, *, verify_clients: bool = True) -> ssl.SSLContext:
    """Return the server's context. Raises ConfigInvalid.

    With `verify_clients` and a client CA, only clients with a certificate from that CA are accepted.
    """
    context = create_empty_server_ssl_context()
    credentials.load_certificate_into(context)
    if verify_clients and credentials.settings.client_ca_file:
        credentials.load_client_cas_into(context)
        context.verify_mode = ssl.CERT_REQUIRED
    return context


def create_peer_ssl_context(credentials: ServerTlsCredentials, pinned_certificate: bytes = b"") -> ssl.SSLContext:
    """Return the context for requests to another node. The context presents this node's certificate, if any.

    `pinned_certificate` (DER) is the other node's certificate or its CA. If given, nothing else is trusted, and names
    and dates are ignored. Otherwise the certificate must chain to the client CA, which decides who may call the nodes
    and thus who the nodes are. The system's CAs are only used if there is no client CA. Raises ConfigInvalid.
    """
    context = normalize_verify_flags(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if pinned_certificate:
        context.check_hostname = False
        context.verify_flags |= _NO_CHECK_TIME
        context.load_verify_locations(cadata=pinned_certificate)
    elif credentials.settings.client_ca_file:
        credentials.load_client_cas_into(context)
    else:
        context.load_default_certs()
    if credentials.settings.is_enabled:
        credentials.load_certificate_into(context)
    return context


def self_test_tls_handshake(server: ssl.SSLContext, credentials: ServerTlsCredentials) -> tuple[bytes, str]:
    """Connect to the server in memory, with its own certificate as the client certificate.

    Return the certificate that the server presents, and the reason if the server refuses the client certificate.
    """
    client = create_unverified_tls_context()  # the server is this process
    credentials.load_certificate_into(client)
    certificate = b""
    try:
        certificate = perform_in_memory_handshake(create_server_ssl_context(credentials, verify_clients=False), client)
        perform_in_memory_handshake(server, client)
    except ssl.SSLCertVerificationError as error:
        return certificate, error.verify_message
    except ssl.SSLError as error:  # other kinds of clients may still be able to connect
        _log.warning(
            "the self-test of the server's TLS certificate failed; the certificate is used anyway, but some clients "
            "may not be able to connect. Check the certificate and key files",
            error=str(error),
        )
    return certificate, ""


def add_sni_certificate(server: ssl.SSLContext, chain: str, key: str) -> bytes:
    """Make a server present another certificate (PEM) to clients that request one of its names; return it in DER.

    A client without SNI connects by IP address, and gets this certificate if it contains IP addresses. Raises
    ValueError and ssl.SSLError.
    """
    sni_context = create_empty_server_ssl_context()
    names = parse_leaf_certificate(chain).names
    load_certificate_and_key_from_pem(sni_context, key, chain)

    def select_context(connection: Any, server_name: str | None, _: ssl.SSLContext) -> None:
        if matches_server_name(names, server_name):
            connection.context = sni_context

    server.sni_callback = select_context
    return ssl.PEM_cert_to_DER_cert(split_chain(chain)[0])


def matches_server_name(names: Collection[Identifier], server_name: str | None) -> bool:
    """Return whether one of the names matches a client's SNI. Without SNI (None), any IP address matches."""
    if server_name is None:
        return any(name.type is IdentifierType.IP for name in names)
    host = server_name.lower()
    return any(name.value == host or (name.wildcard and name.base == host.partition(".")[2]) for name in names)


def build_tls_credentials(flags: Flags, settings: TlsConfig) -> ServerTlsCredentials:
    """Return the credentials that the flags and the configuration specify."""
    return ServerTlsCredentials(settings=settings.with_flags(flags), flags=flags)
