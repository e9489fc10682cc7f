"""TLS as set by the flags and the configuration: for our server, and for our requests to other nodes."""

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

_GLANCE = 10.0  # seconds between two looks at the files and the clock
_KEPT = 4  # contexts for other nodes: one is in use, and a few more while certificates or the leader change

_NO_CHECK_TIME = 0x200000  # OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which Python has no name for
_FLAGS: Mapping[str, str] = {
    "cert_file": "-server.tls-cert-file",
    "key_file": "-server.tls-key-file",
    "client_ca_file": "-server.tls-client-ca-file",
}


@attrs.frozen(kw_only=True, eq=False, repr=False)
class _Made:
    """Everything that is made from the same files and settings."""

    state: tuple[object, ...]  # see `Tls._state`
    own: Credentials
    identity: ServerIdentity | None
    server: ssl.SSLContext | None
    certificate: bytes
    refused: str


class Tls(Reconfigurable):
    """What new connections use. It is made again, as a whole, whenever a file or a setting changes."""

    server: ssl.SSLContext | None  # None: without TLS. It may appear or change while the server runs
    admits_plain: bool  # whether requests without TLS are served, too. It may change like the context
    certificate: bytes  # what the server shows, or the CA of that, in DER; empty without TLS
    refused: str  # why a server with the same settings, like another node, refuses our certificate as a client's
    toward: Callable[[bytes], ssl.SSLContext]  # see `peer_context`
    identity: ServerIdentity | None  # None: the certificate is from a file, or there is none

    def __init__(
        self, flags: Flags, settings: TlsConfig | None = None, names: Sequence[str] = (), clock: Clock | None = None
    ) -> None:
        """`names` are those of this host, for the certificate that the server makes. Raises ConfigInvalid."""
        self._flags = flags
        self._names = names
        self._clock = clock or SystemClock()
        self._settings = settings or TlsConfig()
        self._ordered = ""  # a chain from a CA, for the identity's key
        self._changed = Bell()
        self._use(self._make(self._settings))

    def _make(self, settings: TlsConfig) -> _Made:
        own = of_files(self._flags, settings)
        own.check()
        if own.settings.is_on and not own.settings.cert_file:
            return self._make_own(own, ServerIdentity(settings.secret))
        server = None
        certificate = b""
        refused = ""
        state = self._state(own)  # before the files are read: they may change meanwhile
        if own.settings.is_on:
            server = server_context(own)
            certificate, refused = rehearse(server, own)
        return _Made(state=state, own=own, identity=None, server=server, certificate=certificate, refused=refused)

    def _make_own(self, own: Credentials, identity: ServerIdentity) -> _Made:
        """Use a certificate that the server makes itself, and to clients that know its names, that of a CA."""
        authority = identity.authority
        now = self._clock.now()
        own = attrs.evolve(
            own,
            chain=identity.key + identity.chain((*own.settings.names, *self._names), now),
            authority=authority.public_bytes(Encoding.PEM).decode(),
        )
        state = self._state(own)
        server = server_context(own)
        certificate = authority.public_bytes(Encoding.DER)
        if self._is_ordered(own.settings, identity):
            certificate += show_by_name(server, self._ordered, identity.key)
        return _Made(state=state, own=own, identity=identity, server=server, certificate=certificate, refused="")

    def _is_ordered(self, settings: TlsConfig, identity: ServerIdentity) -> bool:
        return settings.orders and bool(self._ordered) and identity.belongs_to(self._ordered)

    @property
    def requires_client_certificate(self) -> bool:
        """Whether clients must present a certificate (`client_ca_file`)."""
        return self._made.own.settings.client_ca_file is not None

    def is_self_made(self, host: str) -> bool:
        """Return whether browsers that ask for a host get the certificate that the server has made itself."""
        if self.identity is None:
            return False
        ordered = self._is_ordered(self._made.own.settings, self.identity)
        return not (ordered and covers(describe(self._ordered).names, host))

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
        made = await trio.to_thread.run_sync(self._make, new.tls)

        def switch() -> None:
            if made.identity and (self.identity is None or made.identity.pin != self.identity.pin):
                _log.info(
                    "the server's TLS key has changed. If a client pins the server's public key, give that client the "
                    "new pin from the field tls_key; other clients need no change",
                    tls_key=made.identity.pin,
                )
            self._settings = new.tls
            self._use(made)

        yield switch

    def show(self, chain: str) -> None:
        """From now on, show this certificate from a CA (PEM) to clients that ask for one of its names.

        It has to be for the key of `identity`: otherwise nothing changes. Raises ValueError.
        """
        self._ordered = chain
        self._use(self._make(self._settings))

    async def follow(self, tell: Callable[[], None]) -> None:
        """Make everything again whenever a file has changed, or our own certificate is due. Never returns.

        `tell` is called at once, and after each change, also of the settings. As long as new files can't be used, the
        previous ones stay in use.
        """
        told = None
        seen = self._made.state
        while True:
            if told is not self._made:
                told = self._made
                tell()
            with trio.move_on_after(_GLANCE):
                await self._changed.wait()
            present = self._state(self._made.own)
            if present not in {seen, self._made.state}:
                self._renew()
            seen = present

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
        """Return what changes when a certificate has to be made or loaded again."""
        return (*own.state, own.chain and period_of(self._clock.now()))


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Credentials:
    """What the server shows, and whom it lets in. With a `chain` in PEM, that is used instead of the files."""

    settings: TlsConfig  # with what the flags say
    flags: Flags
    chain: str = ""  # with its private key
    authority: str = ""  # the CA of all nodes' certificates, if the server makes them itself

    def name_of(self, key: str) -> str:
        """Return the flag or the key that a setting comes from."""
        flags = self.flags
        given = flags.tls_client_ca_file if key == "client_ca_file" else flags.tls_cert_file or flags.tls_key_file
        return _FLAGS[key] if given else f"tls.{key}"

    @property
    def state(self) -> tuple[object, ...]:
        """What changes with the files."""
        return state_of_files(self.settings.cert_file, self.settings.key_file, self.settings.client_ca_file)

    def check(self) -> None:
        """Raise ConfigInvalid if something is missing."""
        one = self.settings
        if bool(one.cert_file) != bool(one.key_file):
            raise wrong_setting(self.name_of("cert_file"), f"must be set together with {self.name_of('key_file')}")
        if one.client_ca_file and not one.is_on:
            needed = f"{_FLAGS['cert_file']} and {_FLAGS['key_file']}"
            where = self.name_of("client_ca_file")
            raise wrong_setting(where, f"requires {needed}, or tls.secret" if where in _FLAGS.values() else NO_SECRET)

    def show(self, context: ssl.SSLContext) -> None:
        """Have a context use the certificate. Raises ConfigInvalid."""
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
        """Have a context trust the CAs of clients, if there are any, and so also other nodes. Raises ConfigInvalid."""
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
    """Return the server's context. If it is `demanding` and there is a client CA, only its clients are accepted.

    Raises ConfigInvalid.
    """
    context = new_server_context()
    own.show(context)
    if demanding and own.settings.client_ca_file:
        own.trust_clients(context)
        context.verify_mode = ssl.CERT_REQUIRED
    return context


def peer_context(own: Credentials, certificate: bytes = b"") -> ssl.SSLContext:
    """Return the context for requests to another node, which sees our certificate if we have one.

    With the other node's `certificate` (DER), or that of its CA, that is all it may show, whatever the names and dates
    in it. Otherwise a CA must vouch for it: the client CA, which decides who may call the nodes, and so who the nodes
    are; the system's CAs only if there is none. Raises ConfigInvalid.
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
    """Call the server in memory, with its own certificate. Return what it shows, and why it refuses the client's."""
    client = any_server()  # it is ourselves
    own.show(client)
    certificate = b""
    try:
        certificate = shake_hands(server_context(own, demanding=False), client)
        shake_hands(server, client)
    except ssl.SSLCertVerificationError as error:
        return certificate, error.verify_message
    except ssl.SSLError as error:  # clients of another kind may be served nevertheless
        _log.warning(
            "the self-test of the server's TLS certificate failed; the certificate is used anyway, but some clients "
            "may not be able to connect. Check the certificate and key files",
            error=str(error),
        )
    return certificate, ""


def shake_hands(server: ssl.SSLContext, client: ssl.SSLContext, name: str | None = None) -> bytes:
    """Return the certificate that the server shows. Raises SSLCertVerificationError if it refuses the client's."""
    there = ssl.MemoryBIO()
    back = ssl.MemoryBIO()
    caller = client.wrap_bio(back, there, server_hostname=name)
    callee = server.wrap_bio(there, back, server_side=True)
    for side in (caller, callee, caller, callee, caller):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return caller.getpeercert(binary_form=True) or b""


def show_by_name(server: ssl.SSLContext, chain: str, key: str) -> bytes:
    """Have a server show another certificate (PEM) to clients that ask for one of its names, and return it in DER.

    A client that asks for none has only an address: it gets this one if there are addresses in it. Raises ValueError
    and ssl.SSLError.
    """
    other = new_server_context()
    names = describe(chain).names
    load_pem(other, key, chain)

    def choose(connection: Any, asked: str | None, _: ssl.SSLContext) -> None:
        if covers(names, asked):
            connection.context = other

    server.sni_callback = choose
    return ssl.PEM_cert_to_DER_cert(split_chain(chain)[0])


def covers(names: Collection[Identifier], asked: str | None) -> bool:
    """Return whether one of the names is what a client asks for; None: an address."""
    if asked is None:
        return any(one.type is IdentifierType.IP for one in names)
    exact = asked.lower()
    return any(one.value == exact or (one.wildcard and one.base == exact.partition(".")[2]) for one in names)


def of_files(flags: Flags, settings: TlsConfig) -> Credentials:
    """Return what the flags and the configuration say."""
    return Credentials(settings=settings.with_flags(flags), flags=flags)
