"""The ACME server of a node: its secret, its parts, revocation, and where each of its resources is."""

from __future__ import annotations

import base64
import re
import secrets
import ssl
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import count
from typing import Any
from urllib.parse import quote, unquote, urlsplit

import attrs
import msgspec
import structlog
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding
from hypercorn.typing import ASGIFramework

from acme_manager.acme_server.accounts import PENDING
from acme_manager.acme_server.clients import AcmeClientRegistry
from acme_manager.acme_server.jws import Nonces, decoded, public_der
from acme_manager.acme_server.lineage import Extended, Lineage, Serials
from acme_manager.acme_server.ordering import Fulfilment, Ordering
from acme_manager.acme_server.problems import AcmeProblem
from acme_manager.acme_server.records import AcmeAccount, AcmeOrder
from acme_manager.api.server import Door
from acme_manager.api.tls import new_server_context
from acme_manager.config.model import AcmeServerConfig
from acme_manager.domain.certificate import Certificate, CertificateId, CertificateParams, StoredCertificate, name_for
from acme_manager.domain.encoding import b64, from_base64
from acme_manager.domain.keys import certificate_id, describe, spki
from acme_manager.domain.names import Identifier
from acme_manager.domain.request import Reason
from acme_manager.domain.token import Scope, Token
from acme_manager.errors import AcmeManagerError, InvalidRequest, StorageDenied, StorageUnavailable
from acme_manager.net.tls_files import load_pem
from acme_manager.observability.deduplication import Told
from acme_manager.ports.clock import Clock
from acme_manager.ports.storage import Storage
from acme_manager.services.certificates.actions import Certificates
from acme_manager.services.certificates.server_certificate import OwnCertificate
from acme_manager.services.certificates.versions import CertificateVersion, ReadVersion, RevokedSerials, facts_of
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.state.state import State
from acme_manager.services.wiring import Services
from acme_manager.storage import keys
from acme_manager.storage.records import in_time, read_or_make

_log = structlog.get_logger(__name__)

_KEY_ID = re.compile("[A-Za-z0-9_][A-Za-z0-9_-]*")  # some clients separate it with a colon, or take a `-` for an option
_SIZE = 32  # bytes
_PAUSE = 5.0  # seconds until storage is asked again


class BindingKey(msgspec.Struct, frozen=True):
    """What binds a client's account to a token: `kid` and `hmac_key`, in base64url, as clients want them."""

    kid: str
    hmac_key: str

    @property
    def secret(self) -> bytes:
        """The HMAC key itself."""
        return base64.urlsafe_b64decode(self.hmac_key + "=")


class MasterKey:
    """The secret that all nodes share, as this node has read it once, and the keys that follow from it.

    One of them is the ACME key of each token, which binds a client's account to it (RFC 8555 section 7.3.4). So no key
    is stored, and every node knows them.

    To end all ACME keys that no client has used yet, destroy it in storage and restart the nodes.
    """

    def __init__(self, storage: Storage, where: str, clock: Clock) -> None:
        self._storage, self._where, self._clock = storage, where, clock
        self._known: tuple[bytes, Nonces] | None = None
        self._turn = trio.Lock()

    async def run(self) -> None:
        """Read it before the first client comes. Returns once that has succeeded."""
        told = Told(
            _log,
            "the ACME server's secret could not be read from storage; ACME clients can't use this node until a retry "
            "succeeds. Check that storage is reachable and unsealed",
        )
        while self._known is None:
            try:
                await self._get()
            except (StorageUnavailable, StorageDenied) as error:
                told.say(error)
                await trio.sleep(_PAUSE)
        told.over()

    async def nonces(self) -> Nonces:
        """Return the nonces. Raises StorageUnavailable, StorageDenied."""
        return (await self._get())[1]

    async def key_of(self, token: Token) -> BindingKey:
        """Return a token's ACME key. Raises InvalidRequest, StorageUnavailable, StorageDenied."""
        return acme_key((await self._get())[0], token)

    async def _get(self) -> tuple[bytes, Nonces]:
        if self._known is None:
            async with self._turn:
                if self._known is None:
                    with in_time():
                        master = await read_or_make(self._storage, self._where, self._clock, read=_usable, make=_new)
                    self._known = master, Nonces(derive(master, "nonces"))
        return self._known


def _new() -> bytes:
    return base64.b64encode(secrets.token_bytes(_SIZE))


def _usable(text: str) -> bytes:
    key = from_base64(text)
    return key if len(key) == _SIZE else b""


def derive(master: bytes, purpose: str) -> bytes:
    """Return the key for a purpose."""
    return HKDF(algorithm=hashes.SHA256(), length=32, salt=None, info=purpose.encode()).derive(master)


def acme_key(master: bytes, token: Token) -> BindingKey:
    """Return a token's ACME key. It ends when the token gets a new secret. Raises InvalidRequest.

    A token for all names has none: each of its holders could get a certificate for any name of the house.
    """
    if not token.domains:
        told = "ask an administrator to create such a token on the Tokens page"
        raise InvalidRequest(
            f"EAB credentials need an API token with a list of allowed names (the token's 'domains' field): {told}",
            "domains",
        )
    if not _KEY_ID.fullmatch(token.id):
        raise InvalidRequest(
            "this token's ID has characters that ACME clients can't use as an EAB key ID: create a new token", "id"
        )
    for number in count():
        key = derive(master, f"eab {token.id} {token.token_hash} {number}")
        text = b64(key)
        if not text.startswith("-"):  # certbot would take it for an option
            return BindingKey(token.id, text)
    raise AssertionError


EXTENSION = "acme_manager_acme_server"  # what an application calls it
_PORTS = {"https": 443, "http": 80}
_PATIENCE = 10.0  # seconds that a connection waits for the first certificate
_CIPHERS = "ECDHE+AESGCM:ECDHE+CHACHA20"  # of TLS 1.2: HTTP/2 prohibits the others (RFC 9113 appendix A)
_UPKEEP_INTERVAL = 3600.0  # seconds


class AcmeServer:
    """The parts of the ACME server, as its routes need them, on top of a node's services. Starts nothing."""

    def __init__(self, services: Services, state: State, storage: Storage, clients: AcmeClientRegistry) -> None:
        prefix, self.clock = services.settings.vault.certificate_prefix, services.clock
        self.settings = services.settings
        self.master = MasterKey(storage, keys.ACME_SERVER_KEY.at(prefix), self.clock)
        self.accounts = clients.accounts
        self.orders = clients.orders
        self.serials = Serials(state, services.certificates.get)
        self.lineage = Lineage(self.serials, self.accounts, services.fetches, self.clock)
        self.ordering = Ordering(services, self.orders, self.lineage)
        self.revocations = AcmeRevocations(services, self)
        self.fulfilment = Fulfilment(self.ordering)
        self.extended = Extended(services, state)

    @contextmanager
    def following(self) -> Iterator[None]:
        """Follow the shared map while the block runs."""
        with self.accounts.following(), self.orders.following():
            yield

    async def tidy(self) -> None:
        """As the leader, forget what is over. Raises what AcmeAccounts.tidy and Removal.delete raise."""
        self.orders.forget_old()
        await self.extended.forget()
        await self.accounts.tidy()

    @property
    def config(self) -> AcmeServerConfig:
        """The current settings."""
        return self.settings.config.acme_server

    @property
    def issuer(self) -> str:
        """The issuer of new clients that name none."""
        return self.config.issuer or self.settings.issuer_for(None)

    def url(self, *path: str) -> str:
        """Return the URL of a resource. It never depends on what a client or proxy sends."""
        return f"{self.config.url}/acme/{quote('/'.join(path))}"

    def is_at(self, url: str, path: str) -> bool:
        """Return whether a URL is that of a path here, however its host and port are written."""
        own = self.config.url + quote(path)
        return url == own or _place(url) == _place(own)


def _place(url: str) -> tuple[object, ...]:
    try:
        parts = urlsplit(url)
        return parts.scheme, parts.hostname, parts.port or _PORTS.get(parts.scheme), unquote(parts.path), parts.query
    except ValueError:
        return ()


_CODES = frozenset(Reason) - {Reason.certificateHold, Reason.removeFromCRL}
_MOST = 20  # certificates with the same names whose earlier versions are read


@attrs.frozen(eq=False, repr=False)
class AcmeRevocations:
    """Revokes certificates that this server has issued (RFC 8555 section 7.6), with an account or a certificate's key.

    The leader runs it.
    """

    services: Services
    acme: AcmeServer

    async def revoke(self, wanted: Mapping[str, Any], account: AcmeAccount | None, key: str) -> str:
        """Revoke a certificate, and no other, for an account or, without one, for whoever has its key.

        Return the name here of what it is a version of. Raises AcmeProblem, and what Removal.revoke_one raises.
        """
        reason = _reason(wanted.get("reason"))
        try:
            leaf = x509.load_der_x509_certificate(decoded(wanted.get("certificate"), "'certificate'"))
        except ValueError as error:
            raise AcmeProblem("malformed", f"the certificate can't be read: {error}") from error
        if account is None and public_der(key) != spki(leaf):
            raise AcmeProblem(
                "unauthorized",
                "the revocation request must be signed with the certificate's private key, or with an ACME account "
                "('kid')",
            )
        found = await self._find(leaf) or await self._forgotten(leaf, account)
        if found is None or found.stored is None:
            told = (
                "this server did not issue the certificate, or no longer has a record of it: revoke it directly at "
                "the issuing CA"
            )
            raise AcmeProblem("malformed", told, status=404)
        if account is not None:
            self._check_account(account, found.stored.certificate)
        has_expired = leaf.not_valid_after_utc <= self.acme.clock.now()
        key_known = account is None or reason is Reason.keyCompromise
        was_valid = await self.services.removal.revoke_one(found, reason, key_known=key_known)
        if not (was_valid or has_expired):  # only the CA can tell: whoever reads this looks no further
            raise AcmeProblem("alreadyRevoked", "this certificate is already revoked")
        return found.stored.certificate.id.key

    def _check_account(self, account: AcmeAccount, certificate: Certificate) -> None:
        """Raise AcmeProblem unless an account may revoke a certificate: its own, or as its token may delete it."""
        token = self.acme.ordering.rights(account)
        if certificate.acme_account == account.id:
            return
        if not Scope.DELETE.given_by(token.scope) or not token.write_access.covers(certificate):
            raise AcmeProblem(
                "unauthorized",
                "this account did not order the certificate, and its token may not delete it: sign the request with "
                "the certificate's private key, or use the account that ordered it",
            )

    async def _find(self, leaf: x509.Certificate) -> ReadVersion | None:
        """Return a certificate as we have it, whatever has replaced it since."""
        serial = f"{leaf.serial_number:x}"
        present, order = await self.acme.serials.find(certificate_id(_pem(leaf))), self.acme.orders.with_serial(serial)
        if present is not None:
            places = [present.id]
        elif order is not None:
            places = [CertificateId.from_key(order.certificate)]
        else:  # a record that an earlier release has written last does not say what else exists
            places = [one.id for one in (await self.acme.serials.sharing(_names_in(leaf)))[:_MOST]]
        found = await self.services.removal.revocations.find(serial, places)
        return next((one for one in found if one.stored is not None and _is(one.stored, leaf)), None)

    async def _forgotten(self, leaf: x509.Certificate, account: AcmeAccount | None) -> ReadVersion | None:
        """Return an account's certificate that storage no longer has, as long as its order is known."""
        serial = f"{leaf.serial_number:x}"
        order = self.acme.orders.with_serial(serial)
        if order is None or account is None:  # we can't tell whether its key is that of the certificate
            return None
        if await self.acme.serials.has(serial):  # then it was made to look like the one that storage has
            return None
        now, stored = self.acme.clock.now(), StoredCertificate(certificate=_of(order), cert=_pem(leaf))
        return ReadVersion(
            facts=facts_of(CertificateVersion(version=0, created=now, deleted=True, destroyed=True), stored, now),
            stored=stored,
        )


def _of(order: AcmeOrder) -> Certificate:
    names, id = [one.value for one in order.identifiers], CertificateId.from_key(order.certificate)
    return Certificate(
        owner=id.owner,
        name=id.name,
        issuer=order.issuer,
        domain=names[0],
        san=",".join(names[1:]),
        serial=order.serial,
        acme_account=order.account,
    )


def _is(stored: StoredCertificate, leaf: x509.Certificate) -> bool:
    return x509.load_pem_x509_certificate(stored.cert.encode()) == leaf


def _pem(leaf: x509.Certificate) -> str:
    return leaf.public_bytes(Encoding.PEM).decode()


def _names_in(leaf: x509.Certificate) -> Sequence[Identifier]:
    try:
        return describe(_pem(leaf)).names
    except (ValueError, AcmeManagerError):  # whatever it is, it is not from here
        return ()


def _reason(code: object) -> Reason | None:
    if code is None:
        return None
    if isinstance(code, bool) or not isinstance(code, int) or code not in _CODES:
        known = ", ".join(str(int(one)) for one in sorted(_CODES))
        raise AcmeProblem(
            "badRevocationReason", f"the revocation 'reason' must be one of these codes (RFC 5280): {known}"
        )
    return Reason(code)


class Endpoint:
    """The listener of the ACME server, and its TLS certificate, as new connections use it."""

    def __init__(self, server: AcmeServer, state: State, certificates: Certificates) -> None:
        self._server = server
        self._context: ssl.SSLContext | None = None
        self._there = trio.Event()
        self.certificate = OwnCertificate(
            purpose="ACME server",
            state=state,
            settings=server.settings,
            certificates=certificates,
            wanted=self._wanted,
            use=self._use,
        )

    async def context(self) -> ssl.SSLContext | None:
        """Return what a connection uses; None if there is no certificate yet."""
        with trio.move_on_after(_PATIENCE):
            await self._there.wait()
        return self._context

    def door(self, app: ASGIFramework) -> Door:
        """Return the listener for ACME clients, which shows them nothing else of the application."""

        async def only_acme(scope: Any, receive: Any, send: Any, *others: Any) -> None:
            if scope["type"] == "http" and not scope["path"].startswith("/acme/"):
                scope = {**scope, "path": "/acme/", "raw_path": b"/acme/"}  # where nothing is
            await app(scope, receive, send, *others)

        return Door(
            setting="acme_server.listen_address",
            address=self._server.config.listen_address,
            app=only_acme,
            context=self.context,
        )

    def _wanted(self) -> CertificateParams:
        """Return what to order: another host in the URL has a certificate of its own."""
        config = self._server.config
        issuer = config.certificate_issuer or config.issuer
        return CertificateParams(domain=config.host, issuer=issuer, name=name_for(config.host))

    async def _use(self, stored: StoredCertificate) -> None:
        self._context = await trio.to_thread.run_sync(_context, stored)
        self._there.set()


def _context(stored: StoredCertificate) -> ssl.SSLContext:
    context = new_server_context()
    context.set_ciphers(_CIPHERS)
    load_pem(context, stored.private_key, stored.cert, stored.ca_issuer)
    return context


def make_acme_server(base: Base, services: Services, clients: AcmeClientRegistry) -> tuple[AcmeServer, Endpoint | None]:
    """Make it on top of a node's services, with its listener unless it is off, and say what it does by itself."""
    acme, duties = AcmeServer(services, base.state, base.storage, clients), base.duties
    duties.follow(acme.following)
    # In this order: of the last, there may be too many for one record.
    duties.kept += (PENDING, *RevokedSerials.KEPT)
    if not acme.config.url:
        return acme, None
    duties.always.run(duties.once_loaded(acme.master.run))
    duties.leading.run(acme.fulfilment)
    duties.leading.every(_UPKEEP_INTERVAL, "ACME clients", acme.tidy)
    return acme, Endpoint(acme, base.state, services.certificates)
