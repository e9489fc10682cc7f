"""Assembles a node's ACME server: its master secret, EAB credentials, URLs, revocation and TLS listener."""

from __future__ import annotations

import base64
import re
import ssl
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import count
from typing import Any
from urllib.parse import quote, unquote, urlsplit

import attrs
import msgspec
import structlog
import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from hypercorn.typing import ASGIFramework

from acme_manager.common.config.model import AcmeServerConfig
from acme_manager.common.errors import AcmeManagerError, InvalidRequest, StorageDenied, StorageUnavailable
from acme_manager.common.net.tls_files import load_certificate_and_key_from_pem
from acme_manager.common.observability.deduplication import DeduplicatingErrorLogger
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.common.storage.records import limit_storage_wait
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    CertificateParams,
    StoredCertificate,
    server_certificate_name,
)
from acme_manager.domain.certificates.keys import (
    compute_ari_certificate_id,
    encode_public_key_info,
    parse_leaf_certificate,
)
from acme_manager.domain.certificates.names import Identifier
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.text.encoding import encode_base64url
from acme_manager.server.acme_server.ca_metadata import CaMetadataSource
from acme_manager.server.acme_server.clients import AcmeClientRegistry
from acme_manager.server.acme_server.eab_key_id import EabKeyId
from acme_manager.server.acme_server.jws import ReplayNonceManager, decode_base64url, jwk_to_der
from acme_manager.server.acme_server.lineage import (
    CertificateNameResolver,
    CertificateSerialIndex,
    SupersededCertificateCleaner,
)
from acme_manager.server.acme_server.ordering import AcmeOrderProcessor, AcmeOrderService
from acme_manager.server.acme_server.problems import AcmeProblem
from acme_manager.server.acme_server.records import AcmeAccount, AcmeOrder
from acme_manager.server.http_server.listener.server import AdditionalTlsListener
from acme_manager.server.http_server.tls.contexts import create_empty_server_ssl_context
from acme_manager.server.services.certificate_store.versions import (
    CertificateVersion,
    LoadedVersion,
    with_certificate_details,
)
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.certificates.server_certificate import ManagedServerCertificate
from acme_manager.server.services.preflight.check import PreflightChecker
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.master_secret import derive_key, read_or_create_master_secret
from acme_manager.server.services.state.state import ClusterState
from acme_manager.server.services.wiring import Services

_log = structlog.get_logger(__name__)

# Some clients use a colon as a separator, or take a leading `-` for an option.
_EAB_KEY_ID_PATTERN = re.compile("[A-Za-z0-9_][A-Za-z0-9_-]*")
_STORAGE_RETRY_SECONDS = 5.0


class EabCredentials(msgspec.Struct, frozen=True):
    """The EAB credentials that bind a client's account to a token. `hmac_key` is base64url, as clients expect."""

    kid: str
    hmac_key: str

    @property
    def secret(self) -> bytes:
        """The decoded HMAC key."""
        return base64.urlsafe_b64decode(self.hmac_key + "=")


class AcmeMasterSecret:
    """Loads and caches the secret that all nodes share, and derives the nonce key and EAB credentials from it.

    A token's EAB credentials bind a client's account to the token (RFC 8555 section 7.3.4). As they are derived, no
    credentials are stored, and every node knows them.

    To invalidate all EAB credentials for new registrations, destroy the secret in storage and restart the nodes.
    """

    def __init__(self, storage: Storage, storage_key: str, clock: Clock) -> None:
        self._storage = storage
        self._storage_key = storage_key
        self._clock = clock
        self._cached: tuple[bytes, ReplayNonceManager] | None = None
        self._lock = trio.Lock()

    async def preload_with_retries(self) -> None:
        """Load the secret before the first client connects, retrying until that succeeds."""
        failure_log = DeduplicatingErrorLogger(
            _log,
            "the ACME server's secret could not be read from storage; ACME clients can't use this node until a retry "
            "succeeds. Check that storage is reachable and unsealed",
        )
        while self._cached is None:
            try:
                await self._load_secret_and_nonces()
            except (StorageUnavailable, StorageDenied) as error:
                failure_log.log_failure(error)
                await trio.sleep(_STORAGE_RETRY_SECONDS)
        failure_log.log_recovery()

    async def get_nonce_manager(self) -> ReplayNonceManager:
        """Return this node's nonce manager. Raises StorageUnavailable, StorageDenied."""
        _, nonce_manager = await self._load_secret_and_nonces()
        return nonce_manager

    async def get_eab_credentials(self, token: Token, key_id: EabKeyId) -> EabCredentials:
        """Return a token's EAB credentials. Raises InvalidRequest, StorageUnavailable, StorageDenied."""
        master_secret, _ = await self._load_secret_and_nonces()
        return derive_eab_credentials(master_secret, token, key_id.text)

    async def _load_secret_and_nonces(self) -> tuple[bytes, ReplayNonceManager]:
        if self._cached is None:
            async with self._lock:
                if self._cached is None:
                    with limit_storage_wait():
                        master_secret = await read_or_create_master_secret(
                            self._storage, self._storage_key, self._clock
                        )
                    self._cached = master_secret, ReplayNonceManager(derive_key(master_secret, "nonces"))
        return self._cached


def derive_eab_credentials(master_secret: bytes, token: Token, key_id: str) -> EabCredentials:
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
    if not _EAB_KEY_ID_PATTERN.fullmatch(token.id):
        raise InvalidRequest(
            "this token's ID has characters that ACME clients can't use as an EAB key ID: create a new token", "id"
        )
    for attempt in count():
        key = derive_key(master_secret, f"eab {key_id} {token.token_hash} {attempt}")
        hmac_key = encode_base64url(key)
        if not hmac_key.startswith("-"):  # certbot would take the key for an option
            return EabCredentials(key_id, hmac_key)
    raise AssertionError


APP_EXTENSION_KEY = "acme_manager_acme_server"  # in the Quart application's `extensions`
_DEFAULT_PORTS = {"https": 443, "http": 80}
_FIRST_CERTIFICATE_TIMEOUT_SECONDS = 10.0  # how long a connection waits for the listener's certificate
_TLS12_CIPHERS = "ECDHE+AESGCM:ECDHE+CHACHA20"  # HTTP/2 prohibits the others (RFC 9113 appendix A)
_CLEANUP_INTERVAL_SECONDS = 3600.0


class AcmeServer:
    """Holds the components that the ACME routes need, built on a node's services. Starts no tasks."""

    def __init__(self, services: Services, state: ClusterState, storage: Storage, clients: AcmeClientRegistry) -> None:
        prefix = services.settings.vault.certificate_prefix
        self.clock = services.clock
        self.state = state
        self.settings = services.settings
        self.tokens = services.access.tokens
        self.freshness = services.access.freshness
        self.users = services.access.offboarded_users
        self.invited_users = services.access.user_directory
        self.master_secret = AcmeMasterSecret(storage, keys.ACME_SERVER_KEY.build_path(prefix), self.clock)
        self.accounts = clients.accounts
        self.orders = clients.orders
        self.serials = CertificateSerialIndex(state, services.certificates.actions.get)
        self.name_resolver = CertificateNameResolver(self.serials, self.accounts, services.activity.fetches, self.clock)
        self.ca_metadata = CaMetadataSource(services, clients.ca_metadata)
        self.renewal_loops = clients.renewal_loops
        self.order_service = AcmeOrderService(
            services, state, self.orders, self.name_resolver, self.ca_metadata, self.renewal_loops
        )
        clients.authorize_account = self.order_service.require_authorized_token
        clients.detect_changed_account = self.name_resolver.has_client_changed_account
        self.revocations = AcmeRevocationHandler(services, self)
        self.order_processor = AcmeOrderProcessor(self.order_service, self.accounts, services.issuers)
        self.superseded_cleaner = SupersededCertificateCleaner(services, state)

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """Keep the accounts and orders up to date from the shared map while the block runs."""
        with self.orders.subscribed(), self.renewal_loops.subscribed():
            yield

    async def clean_up_expired_records(self) -> None:
        """Remove expired orders, unused CA metadata, superseded certificates and ended accounts. Runs on the leader.

        Raises the errors of AcmeClientAccountStore.clean_up_accounts, and of deleting a certificate.
        """
        self.orders.remove_expired_orders()
        await self.renewal_loops.remove_expired_counts()
        await self.ca_metadata.forget_removed_issuers()
        await self.superseded_cleaner.delete_superseded_certificates()
        await self.superseded_cleaner.delete_lapsed_certificates()
        await self.accounts.clean_up_accounts()

    @property
    def config(self) -> AcmeServerConfig:
        """The current settings."""
        return self.settings.config.acme_server

    @property
    def issuer(self) -> str:
        """The issuer for new clients whose directory URL names no issuer."""
        return self.config.issuer or self.settings.default_issuer_for(None)

    def build_url(self, *path: str) -> str:
        """Return the URL of a resource. The URL never depends on headers from a client or proxy."""
        return f"{self.config.url}/acme/{quote('/'.join(path))}"

    def url_matches_path(self, url: str, path: str) -> bool:
        """Return whether a URL refers to `path` on this server, however its host and port are spelled."""
        expected_url = self.config.url + quote(path)
        return url == expected_url or _normalize_url(url) == _normalize_url(expected_url)


def _normalize_url(url: str) -> tuple[object, ...]:
    try:
        parts = urlsplit(url)
        return (
            parts.scheme,
            parts.hostname,
            parts.port or _DEFAULT_PORTS.get(parts.scheme),
            unquote(parts.path),
            parts.query,
        )
    except ValueError:
        return ()


_ALLOWED_REVOCATION_REASONS = frozenset(RevocationReason) - {
    RevocationReason.certificateHold,
    RevocationReason.removeFromCRL,
}
_MAX_CERTIFICATES_SEARCHED = 20  # certificates with the same names whose earlier versions are read


@attrs.frozen(eq=False, repr=False)
class AcmeRevocationHandler:
    """Revokes certificates that this server has issued (RFC 8555 section 7.6). Runs on the leader.

    A request is authorized by an account or by the certificate's own key.
    """

    services: Services
    acme: AcmeServer

    async def revoke_certificate(
        self,
        payload: Mapping[str, Any],
        account: AcmeAccount | None,
        signing_key: str,
        *,
        on_found: Callable[[CertificateId, str], None],
    ) -> str:
        """Revoke exactly the certificate in the payload, for an account or for the holder of its private key.

        Return the key of the certificate record that it is a version of. Raises AcmeProblem, and the errors of revoking
        a certificate version. `on_found` gets the ID and the serial number before the account is authorized.
        """
        reason = _parse_revocation_reason(payload.get("reason"))
        try:
            leaf = x509.load_der_x509_certificate(decode_base64url(payload.get("certificate"), "'certificate'"))
        except ValueError as error:
            raise AcmeProblem("malformed", f"the certificate can't be read: {error}") from error
        if account is None and jwk_to_der(signing_key) != encode_public_key_info(leaf):
            raise AcmeProblem(
                "unauthorized",
                "the revocation request must be signed with the certificate's private key, or with an ACME account "
                "('kid')",
            )
        await self.services.certificates.actions.wait_until_all_current()
        version = await self._find_stored_version(leaf) or await self._rebuild_version_from_order(leaf, account)
        if version is None or version.stored is None:
            message = (
                "this server did not issue the certificate, or no longer has a record of it: revoke it directly at "
                "the issuing CA"
            )
            raise AcmeProblem("malformed", message, status=404)
        on_found(version.stored.certificate.id, f"{leaf.serial_number:x}")
        if account is not None:
            self._check_account_may_revoke(account, version.stored.certificate)
        has_expired = leaf.not_valid_after_utc <= self.acme.clock.now()
        key_exposed = account is None or reason is RevocationReason.keyCompromise
        was_valid = await self.services.certificates.deletion.revoke_version(
            version, reason, key_compromised=key_exposed
        )
        if not (was_valid or has_expired):  # trust only the CA here: a user who reads this error stops checking
            raise AcmeProblem("alreadyRevoked", "this certificate is already revoked")
        return version.stored.certificate.id.key

    def _check_account_may_revoke(self, account: AcmeAccount, certificate: Certificate) -> None:
        """Raise AcmeProblem unless the account ordered the certificate, or its token may delete the certificate."""
        token = self.acme.order_service.require_authorized_token(account)
        if certificate.acme_account == account.id:
            return
        if not Scope.DELETE.is_granted_by(token.scope) or not token.write_access.covers(certificate):
            raise AcmeProblem(
                "unauthorized",
                "this account did not order the certificate, and its token may not delete it: sign the request with "
                "the certificate's private key, or use the account that ordered it",
            )

    async def _find_stored_version(self, leaf: x509.Certificate) -> LoadedVersion | None:
        """Return the stored version that contains a leaf, even if a newer version has replaced it."""
        serial = f"{leaf.serial_number:x}"
        record = await self.acme.serials.find_by_ari_id(compute_ari_certificate_id(_encode_pem(leaf)))
        order = self.acme.orders.find_order_by_serial(serial)
        if record is not None:
            candidate_ids = [record.id]
        elif order is not None:
            candidate_ids = [CertificateId.from_key(order.certificate)]
        else:  # the record does not list its other versions
            overlapping = await self.acme.serials.find_by_overlapping_names(_get_certificate_names(leaf))
            candidate_ids = [certificate.id for certificate in overlapping[:_MAX_CERTIFICATES_SEARCHED]]
        versions = await self.services.revocation.actions.find_by_serial(serial, candidate_ids)
        return next(
            (
                version
                for version in versions
                if version.stored is not None and _is_same_certificate(version.stored, leaf)
            ),
            None,
        )

    async def _rebuild_version_from_order(
        self, leaf: x509.Certificate, account: AcmeAccount | None
    ) -> LoadedVersion | None:
        """Return a version for an account's certificate that storage no longer has, while its order still exists."""
        serial = f"{leaf.serial_number:x}"
        order = self.acme.orders.find_order_by_serial(serial)
        if order is None or account is None:  # without an account, the leaf's key can't be trusted
            return None
        if await self.acme.state.serials.look_up(serial).find_records():
            return None  # the leaf is a forgery with the serial of a stored certificate
        now = self.acme.clock.now()
        stored = StoredCertificate(certificate=_certificate_from_order(order), cert=_encode_pem(leaf))
        return LoadedVersion(
            info=with_certificate_details(
                CertificateVersion(version=0, created=now, deleted=True, destroyed=True), stored, now
            ),
            stored=stored,
        )


def _certificate_from_order(order: AcmeOrder) -> Certificate:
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


def _is_same_certificate(stored: StoredCertificate, leaf: x509.Certificate) -> bool:
    return x509.load_pem_x509_certificate(stored.cert.encode()) == leaf


def _encode_pem(leaf: x509.Certificate) -> str:
    return leaf.public_bytes(Encoding.PEM).decode()


def _get_certificate_names(leaf: x509.Certificate) -> Sequence[Identifier]:
    try:
        return parse_leaf_certificate(_encode_pem(leaf)).names
    except (ValueError, AcmeManagerError):  # an unparsable certificate was not issued here
        return ()


def _parse_revocation_reason(code: object) -> RevocationReason | None:
    if code is None:
        return None
    if isinstance(code, bool) or not isinstance(code, int) or code not in _ALLOWED_REVOCATION_REASONS:
        allowed_codes = ", ".join(str(int(reason)) for reason in sorted(_ALLOWED_REVOCATION_REASONS))
        raise AcmeProblem(
            "badRevocationReason", f"the revocation 'reason' must be one of these codes (RFC 5280): {allowed_codes}"
        )
    return RevocationReason(code)


class AcmeTlsEndpoint:
    """Provides the ACME server's listener, and keeps the TLS certificate for new connections up to date."""

    def __init__(
        self, server: AcmeServer, state: ClusterState, certificates: CertificateService, preflight: PreflightChecker
    ) -> None:
        self._server = server
        self._context: ssl.SSLContext | None = None
        self._context_ready = trio.Event()
        self.certificate = ManagedServerCertificate(
            purpose="ACME server",
            state=state,
            settings=server.settings,
            certificates=certificates,
            preflight=preflight,
            desired_params=self._build_certificate_params,
            install=self._install_certificate,
        )

    async def wait_for_tls_context(self) -> ssl.SSLContext | None:
        """Return the TLS context for a new connection, or None if there is still no certificate after a timeout."""
        with trio.move_on_after(_FIRST_CERTIFICATE_TIMEOUT_SECONDS):
            await self._context_ready.wait()
        return self._context

    def create_listener(self, app: ASGIFramework) -> AdditionalTlsListener:
        """Return the listener for ACME clients, which exposes only the `/acme/` routes of the application."""

        async def serve_only_acme_routes(scope: Any, receive: Any, send: Any, *extra_args: Any) -> None:
            if scope["type"] == "http" and not scope["path"].startswith("/acme/"):
                scope = {**scope, "path": "/acme/", "raw_path": b"/acme/"}  # a path without a resource
            await app(scope, receive, send, *extra_args)

        return AdditionalTlsListener(
            setting="acme_server.listen_address",
            address=self._server.config.listen_address,
            app=serve_only_acme_routes,
            get_ssl_context=self.wait_for_tls_context,
        )

    def _build_certificate_params(self) -> CertificateParams:
        """Return the certificate to order. If the host in the URL changes, it gets a separate certificate."""
        config = self._server.config
        issuer = config.certificate_issuer or config.issuer
        return CertificateParams(domain=config.host, issuer=issuer, name=server_certificate_name(config.host))

    async def _install_certificate(self, stored: StoredCertificate) -> None:
        self._context = await trio.to_thread.run_sync(_create_tls_context, stored)
        self._context_ready.set()


def _create_tls_context(stored: StoredCertificate) -> ssl.SSLContext:
    context = create_empty_server_ssl_context()
    context.set_ciphers(_TLS12_CIPHERS)
    load_certificate_and_key_from_pem(context, stored.private_key, stored.cert, stored.ca_issuer)
    return context


def create_acme_server(
    deps: NodeDeps, services: Services, clients: AcmeClientRegistry
) -> tuple[AcmeServer, AcmeTlsEndpoint | None]:
    """Create the ACME server and, unless it is disabled, its listener. Register their background tasks."""
    acme = AcmeServer(services, deps.state, deps.storage, clients)
    tasks = deps.tasks
    tasks.add_subscriptions(acme.subscribed)
    if not acme.config.url:
        return acme, None
    tasks.on_every_node.add_loops(tasks.delay_until_state_loaded(acme.master_secret.preload_with_retries))
    tasks.on_leader.add_loops(acme.order_processor)
    tasks.on_leader.add_periodic_worker(_CLEANUP_INTERVAL_SECONDS, "ACME clients", acme.clean_up_expired_records)
    return acme, AcmeTlsEndpoint(acme, deps.state, services.certificates.actions, services.preflight)
