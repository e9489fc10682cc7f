"""Builds the TLS contexts for the server and for requests to other nodes, from the flags and the configuration."""

from __future__ import annotations

import os
import ssl
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import lru_cache, partial
from typing import Any

import attrs
import structlog
import trio
from cryptography.hazmat.primitives.serialization import Encoding
from typing_extensions import override

from acme_manager.config.model import NO_SECRET, Config, Flags, TlsConfig
from acme_manager.domain.keys import describe, split_chain
from acme_manager.domain.names import Identifier, IdentifierType
from acme_manager.domain.server_identity import ServerIdentity, period_of
from acme_manager.errors import ConfigInvalid, wrong_setting
from acme_manager.net.tls import alike, any_server, server_tls
from acme_manager.net.tls_files import UnusableTlsFile, load_ca_file, load_certificate_and_key, load_pem
from acme_manager.ports.clock import Clock
from acme_manager.services.settings import Reconfigurable
from acme_manager.util.clock import SystemClock
from acme_manager.util.concurrency import Bell
from acme_manager.util.files import state_of_files

_log = structlog.get_logger(__name__)

_GLANCE = 10.0  # between checks of the files and the clock
_KEPT = 4  # one is in use, and a few more while certificates or the leader change

_NO_CHECK_TIME = 0x200000  # OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which Python has no name for
_FLAGS: Mapping[str, str] = {
    "cert_file": "-server.tls-cert-file",
    "key_file": "-server.tls-key-file",
    "client_ca_file": "-server.tls-client-ca-file",
}


@attrs.frozen(kw_only=True, eq=False, repr=False)
class _Made:
    """The TLS context and certificates that were built from one version of the files and settings."""

    state: tuple[object, ...]  # see `ServerTlsManager._compute_reload_key`
    own: Credentials
    identity: ServerIdentity | None
    server: ssl.SSLContext | None
    certificate: bytes
    refused: str


class Tls(Reconfigurable):
    """Holds the TLS contexts for new connections, and rebuilds them all whenever a file or a setting changes."""

    server: ssl.SSLContext | None  # None: no TLS. May appear or change while the server runs
    admits_plain: bool  # may change while the server runs
    certificate: bytes  # the server's certificate or its CA, in DER; empty without TLS
    refused: str  # why a node with the same settings refuses this certificate as a client certificate
    toward: Callable[[bytes], ssl.SSLContext]  # see `create_peer_ssl_context`
    identity: ServerIdentity | None  # None: the certificate is from a file, or there is none

    def __init__(
        self, flags: Flags, settings: TlsConfig | None = None, names: Sequence[str] = (), clock: Clock | None = None
    ) -> None:
        """Load the TLS state. `host_names` go into the self-issued certificate. Raises ConfigInvalid."""
        self._flags = flags
        self._names = names
        self._clock = clock or SystemClock()
        self._settings = settings or TlsConfig()
        self._ordered = ""  # from a CA, for the identity's key
        self._changed = Bell()
        self._use(self._make(self._settings))

    def _make(self, settings: TlsConfig) -> _Made:
        credentials = of_files(self._flags, settings)
        credentials.check()
        if credentials.settings.is_on and not credentials.settings.cert_file:
            return self._make_own(credentials, ServerIdentity(settings.secret))
        server = None
        certificate = b""
        client_auth_error = ""
        reload_key = self._state(credentials)  # before the files are read: they may change meanwhile
        if credentials.settings.is_on:
            server = server_context(credentials)
            certificate, client_auth_error = rehearse(server, credentials)
        return _Made(
            state=reload_key,
            own=credentials,
            identity=None,
            server=server,
            certificate=certificate,
            refused=client_auth_error,
        )

    def _make_own(self, own: Credentials, identity: ServerIdentity) -> _Made:
        """Use a self-issued certificate, and the ordered certificate for clients that request one of its names."""
        authority = identity.authority
        now = self._clock.now()
        own = attrs.evolve(
            own,
            chain=identity.key + identity.chain((*own.settings.names, *self._names), now),
            authority=authority.public_bytes(Encoding.PEM).decode(),
        )
        reload_key = self._state(own)
        server = server_context(own)
        certificate = authority.public_bytes(Encoding.DER)
        if self._is_ordered(own.settings, identity):
            certificate += show_by_name(server, self._ordered, identity.key)
        return _Made(state=reload_key, own=own, identity=identity, server=server, certificate=certificate, refused="")

    def _is_ordered(self, settings: TlsConfig, identity: ServerIdentity) -> bool:
        return settings.orders and bool(self._ordered) and identity.belongs_to(self._ordered)

    @property
    def requires_client_certificate(self) -> bool:
        """Whether clients must present a certificate (`client_ca_file`)."""
        return self._made.own.settings.client_ca_file is not None

    def is_self_made(self, host: str) -> bool:
        """Return whether browsers that request this host get the server's self-issued certificate."""
        if self.identity is None:
            return False
        has_ordered_certificate = self._is_ordered(self._made.own.settings, self.identity)
        return not (has_ordered_certificate and covers(describe(self._ordered).names, host))

    def _use(self, made: _Made) -> None:
        self._made = made
        self.server = made.server
        self.certificate = made.certificate
        self.refused = made.refused
        self.identity = made.identity
        self.admits_plain = made.server is None or made.own.settings.allow_plain_http
        self.toward = lru_cache(_KEPT)(partial(peer_context, made.own))
        self._changed.ring()

    @override
    @asynccontextmanager
    async def prepared(self, _old: Config, new: Config) -> AsyncIterator[Callable[[], None]]:
        loaded = await trio.to_thread.run_sync(self._make, new.tls)

        def switch() -> None:
            if loaded.identity and (self.identity is None or loaded.identity.pin != self.identity.pin):
                _log.info(
                    "the server's TLS key has changed. If a client pins the server's public key, give that client the "
                    "new pin from the field tls_key; other clients need no change",
                    tls_key=loaded.identity.pin,
                )
            self._settings = new.tls
            self._use(loaded)

        yield switch

    def show(self, chain: str) -> None:
        """Serve this certificate chain from a CA (PEM) to clients that request one of its names.

        The certificate must be for the key of `identity`; otherwise nothing changes. Raises ValueError.
        """
        self._ordered = chain
        self._use(self._make(self._settings))

    async def follow(self, tell: Callable[[], None]) -> None:
        """Reload whenever a file has changed or the self-issued certificate is due for renewal. Never returns.

        `on_change` is called immediately and after each change, including changes of the settings. While new files are
        unusable, the previous files stay in use.
        """
        notified_state = None
        previous_key = self._made.state
        while True:
            if notified_state is not self._made:
                notified_state = self._made
                tell()
            with trio.move_on_after(_GLANCE):
                await self._changed.wait()
            current_key = self._state(self._made.own)
            if current_key not in {previous_key, self._made.state}:
                self._renew()
            previous_key = current_key

    def _renew(self) -> None:
        try:
            self._use(self._make(self._settings))
        except ConfigInvalid as error:
            _log.error(
                "the changed TLS certificate files could not be loaded; the previous certificate stays in use until "
                "you fix them",
                error=str(error),
            )
        else:
            _log.info("TLS certificate reloaded", file=str(self._made.own.settings.cert_file or ""), over=True)

    def _state(self, own: Credentials) -> tuple[object, ...]:
        """Return a value that changes whenever a certificate must be issued or loaded again."""
        return (*own.state, own.chain and period_of(self._clock.now()))


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Credentials:
    """The server's certificate and key, and the CAs of accepted clients. A `chain` in PEM replaces the files."""

    settings: TlsConfig  # merged with the flags
    flags: Flags
    chain: str = ""  # includes the private key
    authority: str = ""  # the CA of all nodes' certificates, if they are self-issued

    def name_of(self, key: str) -> str:
        """Return the name of the flag or configuration key that a setting comes from."""
        flags = self.flags
        if key == "client_ca_file":
            is_from_flag = bool(flags.tls_client_ca_file)
        else:
            is_from_flag = bool(flags.tls_cert_file or flags.tls_key_file)
        return _FLAGS[key] if is_from_flag else f"tls.{key}"

    @property
    def state(self) -> tuple[object, ...]:
        """A value that changes whenever the certificate, key or client CA file changes."""
        return state_of_files(self.settings.cert_file, self.settings.key_file, self.settings.client_ca_file)

    def check(self) -> None:
        """Raise ConfigInvalid if a setting lacks another setting that it requires."""
        settings = self.settings
        if bool(settings.cert_file) != bool(settings.key_file):
            raise wrong_setting(self.name_of("cert_file"), f"must be set together with {self.name_of('key_file')}")
        if settings.client_ca_file and not settings.is_on:
            required_flags = f"{_FLAGS['cert_file']} and {_FLAGS['key_file']}"
            source_name = self.name_of("client_ca_file")
            raise wrong_setting(
                source_name,
                f"requires {required_flags}, or tls.secret" if source_name in _FLAGS.values() else NO_SECRET,
            )

    def show(self, context: ssl.SSLContext) -> None:
        """Load the certificate and key into a context. Raises ConfigInvalid."""
        if self.chain:
            load_pem(context, self.chain)
            return
        certificate = str(self.settings.cert_file)
        key = str(self.settings.key_file)
        try:
            load_certificate_and_key(context, certificate, key)
        except UnusableTlsFile as error:
            raise self._unusable("cert_file" if error.path == certificate else "key_file", error) from error

    def trust_clients(self, context: ssl.SSLContext) -> None:
        """Make a context trust the client CAs, if configured, and with them the other nodes. Raises ConfigInvalid."""
        file = self.settings.client_ca_file
        if file is None:
            return
        try:
            load_ca_file(context, file)
        except UnusableTlsFile as error:
            raise self._unusable("client_ca_file", error) from error
        if self.authority:
            context.load_verify_locations(cadata=self.authority)

    def _unusable(self, setting: str, error: UnusableTlsFile) -> ConfigInvalid:
        """Return the error for a file. An existing file is named as the source, because the file needs correcting."""
        invalid = wrong_setting(self.name_of(setting), str(error))
        return ConfigInvalid(error.path, invalid.complaints) if os.access(error.path, os.F_OK) else invalid


def new_server_context() -> ssl.SSLContext:
    """Return a context for a server, still without a certificate."""
    context = server_tls()
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["h2", "http/1.1"])
    return context


def server_context(own: Credentials, *, demanding: bool = True) -> ssl.SSLContext:
    """Return the server's context. Raises ConfigInvalid.

    With `verify_clients` and a client CA, only clients with a certificate from that CA are accepted.
    """
    context = new_server_context()
    own.show(context)
    if demanding and own.settings.client_ca_file:
        own.trust_clients(context)
        context.verify_mode = ssl.CERT_REQUIRED
    return context


def peer_context(own: Credentials, certificate: bytes = b"") -> ssl.SSLContext:
    """Return the context for requests to another node. The context presents this node's certificate, if any.

    `pinned_certificate` (DER) is the other node's certificate or its CA. If given, nothing else is trusted, and names
    and dates are ignored. Otherwise the certificate must chain to the client CA, which decides who may call the nodes
    and thus who the nodes are. The system's CAs are only used if there is no client CA. Raises ConfigInvalid.
    """
    context = alike(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if certificate:
        context.check_hostname = False
        context.verify_flags |= _NO_CHECK_TIME
        context.load_verify_locations(cadata=certificate)
    elif own.settings.client_ca_file:
        own.trust_clients(context)
    else:
        context.load_default_certs()
    if own.settings.is_on:
        own.show(context)
    return context


def rehearse(server: ssl.SSLContext, own: Credentials) -> tuple[bytes, str]:
    """Connect to the server in memory, with its own certificate as the client certificate.

    Return the certificate that the server presents, and the reason if the server refuses the client certificate.
    """
    client = any_server()  # the server is this process
    own.show(client)
    certificate = b""
    try:
        certificate = shake_hands(server_context(own, demanding=False), client)
        shake_hands(server, client)
    except ssl.SSLCertVerificationError as error:
        return certificate, error.verify_message
    except ssl.SSLError as error:  # other kinds of clients may still be able to connect
        _log.warning(
            "the self-test of the server's TLS certificate failed; the certificate is used anyway, but some clients "
            "may not be able to connect. Check the certificate and key files",
            error=str(error),
        )
    return certificate, ""


def shake_hands(server: ssl.SSLContext, client: ssl.SSLContext, name: str | None = None) -> bytes:
    """Return the certificate that the server presents. Raises SSLCertVerificationError if it refuses the client."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client_side = client.wrap_bio(to_client, to_server, server_hostname=name)
    server_side = server.wrap_bio(to_server, to_client, server_side=True)
    for side in (client_side, server_side, client_side, server_side, client_side):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return client_side.getpeercert(binary_form=True) or b""


def show_by_name(server: ssl.SSLContext, chain: str, key: str) -> bytes:
    """Make a server present another certificate (PEM) to clients that request one of its names; return it in DER.

    A client without SNI connects by IP address, and gets this certificate if it contains IP addresses. Raises
    ValueError and ssl.SSLError.
    """
    sni_context = new_server_context()
    names = describe(chain).names
    load_pem(sni_context, key, chain)

    def select_context(connection: Any, server_name: str | None, _: ssl.SSLContext) -> None:
        if covers(names, server_name):
            connection.context = sni_context

    server.sni_callback = select_context
    return ssl.PEM_cert_to_DER_cert(split_chain(chain)[0])


def covers(names: Collection[Identifier], asked: str | None) -> bool:
    """Return whether one of the names matches a client's SNI. Without SNI (None), any IP address matches."""
    if asked is None:
        return any(name.type is IdentifierType.IP for name in names)
    host = asked.lower()
    return any(name.value == host or (name.wildcard and name.base == host.partition(".")[2]) for name in names)


def of_files(flags: Flags, settings: TlsConfig) -> Credentials:
    """Return the credentials that the flags and the configuration specify."""
    return Credentials(settings=settings.with_flags(flags), flags=flags)
