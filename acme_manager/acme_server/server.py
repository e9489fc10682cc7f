"""Assembles a node's ACME server: its master secret, EAB credentials, URLs, revocation and TLS listener."""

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
from acme_manager.services.certificate_store.versions import CertificateVersion, ReadVersion, RevokedSerials, facts_of
from acme_manager.services.certificates.actions import Certificates
from acme_manager.services.certificates.server_certificate import OwnCertificate
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.state.state import State
from acme_manager.services.wiring import Services
from acme_manager.storage import keys
from acme_manager.storage.records import in_time, read_or_make

_log = structlog.get_logger(__name__)

# Some clients use a colon as a separator, or take a leading `-` for an option.
_KEY_ID = re.compile("[A-Za-z0-9_][A-Za-z0-9_-]*")
_SIZE = 32
_PAUSE = 5.0


class BindingKey(msgspec.Struct, frozen=True):
    """The EAB credentials that bind a client's account to a token. `hmac_key` is base64url, as clients expect."""

    kid: str
    hmac_key: str

    @property
    def secret(self) -> bytes:
        """The decoded HMAC key."""
        return base64.urlsafe_b64decode(self.hmac_key + "=")


class MasterKey:
    """Loads and caches the secret that all nodes share, and derives the nonce key and EAB credentials from it.

    A token's EAB credentials bind a client's account to the token (RFC 8555 section 7.3.4). As they are derived, no
    credentials are stored, and every node knows them.

    To invalidate all EAB credentials for new registrations, destroy the secret in storage and restart the nodes.
    """

    def __init__(self, storage: Storage, where: str, clock: Clock) -> None:
        self._storage = storage
        self._where = where
        self._clock = clock
        self._known: tuple[bytes, Nonces] | None = None
        self._turn = trio.Lock()

    async def run(self) -> None:
        """Load the secret before the first client connects, retrying until that succeeds."""
        failure_log = Told(
            _log,
            "the ACME server's secret could not be read from storage; ACME clients can't use this node until a retry "
            "succeeds. Check that storage is reachable and unsealed",
        )
        while self._known is None:
            try:
                await self._get()
            except (StorageUnavailable, StorageDenied) as error:
                failure_log.say(error)
                await trio.sleep(_PAUSE)
        failure_log.over()

    async def nonces(self) -> Nonces:
        """Return this node's nonce manager. Raises StorageUnavailable, StorageDenied."""
        _, nonce_manager = await self._get()
        return nonce_manager

    async def key_of(self, token: Token) -> BindingKey:
        """Return a token's EAB credentials. Raises InvalidRequest, StorageUnavailable, StorageDenied."""
        master_secret, _ = await self._get()
        return acme_key(master_secret, token)

    async def _get(self) -> tuple[bytes, Nonces]:
        if self._known is None:
            async with self._turn:
                if self._known is None:
                    with in_time():
                        master_secret = await read_or_make(
                            self._storage, self._where, self._clock, read=_usable, make=_new
                        )
                    self._known = master_secret, Nonces(derive(master_secret, "nonces"))
        return self._known


def _new() -> bytes:
    return base64.b64encode(secrets.token_bytes(_SIZE))


def _usable(text: str) -> bytes:
    key = from_base64(text)
    return key if len(key) == _SIZE else b""


def derive(master: bytes, purpose: str) -> bytes:
    """Derive the key for a purpose from the master secret, with HKDF."""
    return HKDF(algorithm=hashes.SHA256(), length=32, salt=None, info=purpose.encode()).derive(master)


def acme_key(master: bytes, token: Token) -> BindingKey:
    """Derive a token's EAB credentials, which change when the token gets a new secret. Raises InvalidRequest.

    A token without a list of allowed names has none: each holder could get a certificate for any of the organization's
    names.
    """
    if not token.domains:
        advice = "ask an administrator to create such a token on the Tokens page"
        raise InvalidRequest(
            f"EAB credentials need an API token with a list of allowed names (the token's 'domains' field): {advice}",
            "domains",
        )
    if not _KEY_ID.fullmatch(token.id):
        raise InvalidRequest(
            "this token's ID has characters that ACME clients can't use as an EAB key ID: create a new token", "id"
        )
    for attempt in count():
        key = derive(master, f"eab {token.id} {token.token_hash} {attempt}")
        hmac_key = b64(key)
        if not hmac_key.startswith("-"):  # certbot would take the key for an option
            return BindingKey(token.id, hmac_key)
    raise AssertionError


EXTENSION = "acme_manager_acme_server"  # in the Quart application's `extensions`
_PORTS = {"https": 443, "http": 80}
_PATIENCE = 10.0  # how long a connection waits for the listener's certificate
_CIPHERS = "ECDHE+AESGCM:ECDHE+CHACHA20"  # HTTP/2 prohibits the others (RFC 9113 appendix A)
_UPKEEP_INTERVAL = 3600.0


class AcmeServer:
    """Holds the components that the ACME routes need, built on a node's services. Starts no tasks."""

    def __init__(self, services: Services, state: State, storage: Storage, clients: AcmeClientRegistry) -> None:
        prefix = services.settings.vault.certificate_prefix
        self.clock = services.clock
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
        """Keep the accounts and orders up to date from the shared map while the block runs."""
        with self.accounts.following(), self.orders.following():
            yield

    async def tidy(self) -> None:
        """Remove expired orders, superseded certificates and ended accounts. Runs on the leader.

        Raises the errors of AcmeClientAccountStore.clean_up_accounts, and of deleting a certificate.
        """
        self.orders.forget_old()
        await self.extended.forget()
        await self.accounts.tidy()

    @property
    def config(self) -> AcmeServerConfig:
        """The current settings."""
        return self.settings.config.acme_server

    @property
    def issuer(self) -> str:
        """The issuer for new clients whose directory URL names no issuer."""
        return self.config.issuer or self.settings.issuer_for(None)

    def url(self, *path: str) -> str:
        """Return the URL of a resource. The URL never depends on headers from a client or proxy."""
        return f"{self.config.url}/acme/{quote('/'.join(path))}"

    def is_at(self, url: str, path: str) -> bool:
        """Return whether a URL refers to `path` on this server, however its host and port are spelled."""
        expected_url = self.config.url + quote(path)
        return url == expected_url or _place(url) == _place(expected_url)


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
    """Revokes certificates that this server has issued (RFC 8555 section 7.6). Runs on the leader.

    A request is authorized by an account or by the certificate's own key.
    """

    services: Services
    acme: AcmeServer

    async def revoke(self, wanted: Mapping[str, Any], account: AcmeAccount | None, key: str) -> str:
        """Revoke exactly the certificate in the payload, for an account or for the holder of its private key.

        Return the key of the certificate record that it is a version of. Raises AcmeProblem, and the errors of revoking
        a certificate version.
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
        version = await self._find(leaf) or await self._forgotten(leaf, account)
        if version is None or version.stored is None:
            message = (
                "this server did not issue the certificate, or no longer has a record of it: revoke it directly at "
                "the issuing CA"
            )
            raise AcmeProblem("malformed", message, status=404)
        if account is not None:
            self._check_account(account, version.stored.certificate)
        has_expired = leaf.not_valid_after_utc <= self.acme.clock.now()
        key_exposed = account is None or reason is Reason.keyCompromise
        was_valid = await self.services.removal.revoke_one(version, reason, key_known=key_exposed)
        if not (was_valid or has_expired):  # trust only the CA here: a user who reads this error stops checking
            raise AcmeProblem("alreadyRevoked", "this certificate is already revoked")
        return version.stored.certificate.id.key

    def _check_account(self, account: AcmeAccount, certificate: Certificate) -> None:
        """Raise AcmeProblem unless the account ordered the certificate, or its token may delete the certificate."""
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
        """Return the stored version that contains a leaf, even if a newer version has replaced it."""
        serial = f"{leaf.serial_number:x}"
        record = await self.acme.serials.find(certificate_id(_pem(leaf)))
        order = self.acme.orders.with_serial(serial)
        if record is not None:
            candidate_ids = [record.id]
        elif order is not None:
            candidate_ids = [CertificateId.from_key(order.certificate)]
        else:  # a record last written by an earlier release does not list its other versions
            overlapping = await self.acme.serials.sharing(_names_in(leaf))
            candidate_ids = [certificate.id for certificate in overlapping[:_MOST]]
        versions = await self.services.removal.revocations.find(serial, candidate_ids)
        return next((version for version in versions if version.stored is not None and _is(version.stored, leaf)), None)

    async def _forgotten(self, leaf: x509.Certificate, account: AcmeAccount | None) -> ReadVersion | None:
        """Return a version for an account's certificate that storage no longer has, while its order still exists."""
        serial = f"{leaf.serial_number:x}"
        order = self.acme.orders.with_serial(serial)
        if order is None or account is None:  # without an account, the leaf's key can't be trusted
            return None
        if await self.acme.serials.has(serial):  # the leaf is a forgery with the serial of a stored certificate
            return None
        now = self.acme.clock.now()
        stored = StoredCertificate(certificate=_of(order), cert=_pem(leaf))
        return ReadVersion(
            facts=facts_of(CertificateVersion(version=0, created=now, deleted=True, destroyed=True), stored, now),
            stored=stored,
        )


def _of(order: AcmeOrder) -> Certificate:
    names = [identifier.value for identifier in order.identifiers]
    record_id = CertificateId.from_key(order.certificate)
    return Certificate(
        owner=record_id.owner,
        name=record_id.name,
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
    except (ValueError, AcmeManagerError):  # an unparsable certificate was not issued here
        return ()


def _reason(code: object) -> Reason | None:
    if code is None:
        return None
    if isinstance(code, bool) or not isinstance(code, int) or code not in _CODES:
        allowed_codes = ", ".join(str(int(reason)) for reason in sorted(_CODES))
        raise AcmeProblem(
            "badRevocationReason", f"the revocation 'reason' must be one of these codes (RFC 5280): {allowed_codes}"
        )
    return Reason(code)


class Endpoint:
    """Provides the ACME server's listener, and keeps the TLS certificate for new connections up to date."""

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
        """Return the TLS context for a new connection, or None if there is still no certificate after a timeout."""
        with trio.move_on_after(_PATIENCE):
            await self._there.wait()
        return self._context

    def door(self, app: ASGIFramework) -> Door:
        """Return the listener for ACME clients, which exposes only the `/acme/` routes of the application."""

        async def serve_only_acme_routes(scope: Any, receive: Any, send: Any, *extra_args: Any) -> None:
            if scope["type"] == "http" and not scope["path"].startswith("/acme/"):
                scope = {**scope, "path": "/acme/", "raw_path": b"/acme/"}  # a path without a resource
            await app(scope, receive, send, *extra_args)

        return Door(
            setting="acme_server.listen_address",
            address=self._server.config.listen_address,
            app=serve_only_acme_routes,
            context=self.context,
        )

    def _wanted(self) -> CertificateParams:
        """Return the certificate to order. If the host in the URL changes, it gets a separate certificate."""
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
    """Create the ACME server and, unless it is disabled, its listener. Register their background tasks."""
    acme = AcmeServer(services, base.state, base.storage, clients)
    tasks = base.duties
    tasks.follow(acme.following)
    # The order matters: the last kind of entries may be too many for one record.
    tasks.kept += (PENDING, *RevokedSerials.KEPT)
    if not acme.config.url:
        return acme, None
    tasks.always.run(tasks.once_loaded(acme.master.run))
    tasks.leading.run(acme.fulfilment)
    tasks.leading.every(_UPKEEP_INTERVAL, "ACME clients", acme.tidy)
    return acme, Endpoint(acme, base.state, services.certificates)
