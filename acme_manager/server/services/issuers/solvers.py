"""Solvers for ACME challenges: served by the cluster's own nodes, by an external HTTP store, or through DNS."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext, suppress
from datetime import UTC, datetime
from functools import partial
from ipaddress import ip_address

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from typing_extensions import override

from acme_manager.common.config.http_stores import (
    REQUIRED_KEY_BY_STORE,
    STORES,
    HttpStoreConfig,
    MemcachedConfig,
    WebrootConfig,
)
from acme_manager.common.errors import ChallengeFailed, ChallengeNotFound, InvalidRequest, Unavailable
from acme_manager.common.net.http01 import PROBE_TOKEN
from acme_manager.common.ports.challenges import Challenge, ChallengeRecord, ChallengeSolver
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import SharedMap
from acme_manager.common.util.concurrency import KeyedLocks, wait_for_condition
from acme_manager.domain.certificates.confusables import format_did_you_mean
from acme_manager.domain.certificates.keys import identifier_to_general_name, key_to_pem
from acme_manager.domain.certificates.names import Identifier, IdentifierType, parse_identifier
from acme_manager.domain.orders.http_challenge import BUILTIN, to_display_challenge_name
from acme_manager.server.dns.challenge import DNS_01_TYPE, DNS_PERSIST_01_TYPE, split_challenge_type_and_provider
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.http01.external_store import Http01ResponseStore, Http01StoreSolver, StoreFactory
from acme_manager.server.http01.memcached import MemcachedChallengeStore
from acme_manager.server.http01.s3 import S3ChallengeStore, apply_s3_defaults
from acme_manager.server.http01.webroot import WebrootChallengeStore
from acme_manager.server.services.settings import Settings


class HttpSolverFactory(msgspec.Struct, frozen=True, kw_only=True):
    """Provides the solver for an order's `http_challenge`."""

    builtin_solvers: Mapping[str, ChallengeSolver]  # these respond on every node of the cluster
    settings: Settings
    clock: Clock

    def get_solver(self, name: str, config: HttpStoreConfig | None) -> ChallengeSolver:
        """Return the solver of that name, with an issuer's `http_challenge_config`.

        Raises InvalidRequest if it does not exist or is not configured.
        """
        if name in self.builtin_solvers:
            return self.builtin_solvers[name]
        if name not in STORES:
            supported = [*map(to_display_challenge_name, self.builtin_solvers), *STORES]
            message = f"unknown http_challenge '{name}'; this server supports: {', '.join(supported)}"
            raise InvalidRequest(message + format_did_you_mean(name, supported), "http_challenge")
        if not isinstance(config, STORES[name]):
            raise InvalidRequest(
                f"http_challenge '{name}' is not configured for this issuer: an administrator must set "
                f"'{REQUIRED_KEY_BY_STORE[name]}' in its http_challenge_config",
                "http_challenge",
            )
        return build_store_solver(name, config, self.settings.environ, self.clock)


def build_store_solver(
    name: str, config: HttpStoreConfig, environ: Mapping[str, str], clock: Clock
) -> Http01StoreSolver:
    """Return a solver that puts responses where `http_challenge_config` says. `name` is the kind of store."""
    openers: dict[str, StoreFactory] = {
        "webroot": WebrootChallengeStore.from_location,
        "memcached": MemcachedChallengeStore.from_location,
        "s3": lambda location: S3ChallengeStore.from_location(location, environ, clock),
    }
    return Http01StoreSolver(name, _open_http_store(config, environ, clock), openers)


def _open_http_store(config: HttpStoreConfig, environ: Mapping[str, str], clock: Clock) -> Http01ResponseStore:
    if isinstance(config, WebrootConfig):
        return WebrootChallengeStore(config.roots)
    if isinstance(config, MemcachedConfig):
        return MemcachedChallengeStore(config.servers)
    return S3ChallengeStore(config=apply_s3_defaults(config, environ), environ=environ, clock=clock)


# In `dns_challenge`, `<provider>` is dns-01; `dns-account-01/<provider>` is its variant for zones in which several
# accounts prove names; `dns-persist-01` needs no provider.


class DnsChallengeMethods(msgspec.Struct, frozen=True):
    """Creates the solver for an order's `dns_challenge`."""

    dns: DnsSolverFactory
    settings: Settings
    clock: Clock

    def create_solver(self, dns_challenge: str, owner: str) -> ChallengeSolver:
        """Return the solver for an owner's certificate. Raises InvalidRequest and ConfigInvalid."""
        method, provider = split_challenge_type_and_provider(dns_challenge)
        if method != DNS_01_TYPE and not self.settings.common.experimental:
            raise InvalidRequest(
                f"{method} is experimental, and not enabled on this server: choose another challenge, or ask an "
                "administrator to set common.experimental to true",
                "dns_challenge",
            )
        if method == DNS_PERSIST_01_TYPE:
            return self.dns.create_persist_solver(self.clock)
        solver = self.dns.create_solver(provider, owner)
        solver.type = method
        return solver


NO_CHALLENGE = "none"  # used in place of a challenge type


class NullSolver(ChallengeSolver):
    """The solver for a CA that needs no challenges, because it signs every authorized request."""

    type = NO_CHALLENGE

    @override
    async def plan_records(self, challenges: Sequence[Challenge]) -> Sequence[ChallengeRecord]:
        return ()

    @override
    @asynccontextmanager
    async def present(self, records: Sequence[ChallengeRecord]) -> AsyncIterator[Sequence[ChallengeRecord]]:
        yield ()

    @override
    async def remove_records(self, records: Sequence[ChallengeRecord]) -> None:
        """Nothing was presented."""


_TLS_ALPN_PREFIX = "tls-alpn/"
_ACME_IDENTIFIER = x509.ObjectIdentifier("1.3.6.1.5.5.7.1.31")
_SHA256_OCTET_STRING_HEADER = bytes([4, 32])  # DER: the type, and the length of a SHA-256
# CAs don't check the validity period, and clocks differ.
_VALIDITY_PERIOD = (
    datetime(2000, 1, 1, tzinfo=UTC),
    datetime(2099, 1, 1, tzinfo=UTC),
)
_HTTP_PREFIX = "challenge/"
_REPLICATION_TIMEOUT_SECONDS = 2.0  # for a response to arrive from the leader
_MAX_WAITING_REQUESTS = 64  # more than this means that a client is guessing tokens


class _SharedMapSolver:
    """Serves challenge responses from the shared map, so that a CA may ask any node, even during replication."""

    type = ""
    name = ""  # in the configuration

    def __init__(self, shared: SharedMap, is_leader: Callable[[], bool]) -> None:
        self._shared = shared
        self._is_leader = is_leader
        self._waiting_requests = 0

    async def _get_response(self, key: str) -> bytes | None:
        """Return the value of a key.

        The CA may ask this node before the leader's update arrives, and most CAs ask only once. So followers wait for
        it briefly.
        """
        if self._shared.get(key) is None and not self._is_leader() and self._waiting_requests < _MAX_WAITING_REQUESTS:
            self._waiting_requests += 1
            try:
                await wait_for_condition(
                    partial(self._shared.get, key), partial(self._shared.watch, key), _REPLICATION_TIMEOUT_SECONDS
                )
            finally:
                self._waiting_requests -= 1
        return self._shared.get(key)

    def _lock_entry(self, _key: str) -> AbstractAsyncContextManager[None]:
        """Return a context manager that gives an order exclusive use of an entry, if that is needed."""
        return nullcontext()

    def _build_entry(self, trace: ChallengeRecord) -> tuple[str, bytes]:
        """Return the key and value that the shared map holds while a response is served."""
        raise NotImplementedError

    def _is_own_trace(self, trace: ChallengeRecord) -> bool:
        """Return True if a solver of this kind created the trace."""
        raise NotImplementedError

    @asynccontextmanager
    async def present(self, records: Sequence[ChallengeRecord]) -> AsyncIterator[Sequence[ChallengeRecord]]:
        """Serve the responses while the block runs."""
        entries = dict(map(self._build_entry, records))
        async with AsyncExitStack() as stack:
            for key in sorted(entries):  # always in the same order, to prevent deadlocks
                await stack.enter_async_context(self._lock_entry(key))
            for key, value in entries.items():
                self._shared.put(key, value)
            try:
                yield ()
            finally:
                self._remove_entries(entries)

    async def remove_records(self, records: Sequence[ChallengeRecord]) -> None:
        """Stop serving the responses. Raises ChallengeFailed for traces of another kind of solver."""
        own_traces = list(filter(self._is_own_trace, records))
        self._remove_entries(dict(map(self._build_entry, own_traces)))
        if len(own_traces) < len(records):
            raise ChallengeFailed(
                "the challenge response can't be removed: it was published with another method, before the "
                f"challenge setting was changed to {self.name}. Delete the leftover TXT record or HTTP-01 challenge "
                "file manually"
            )

    def _remove_entries(self, entries: Mapping[str, bytes]) -> None:
        """Remove these responses, except those that another order has replaced since."""
        with suppress(Unavailable):  # the new leader has the order's record, and with it the traces
            for key, value in entries.items():
                if self._shared.get(key) == value:
                    self._shared.remove(key)


class BuiltinHttpSolver(_SharedMapSolver):
    """A Solver for http-01 (RFC 8555 section 8.3)."""

    type = "http-01"
    name = BUILTIN

    async def get_key_authorization(self, token: str) -> str:
        """Return the key authorization for a token. Raises ChallengeNotFound."""
        if token == PROBE_TOKEN:  # a follower would wait in vain, for half of the probe's timeout
            raise ChallengeNotFound(token)
        response = await self._get_response(_HTTP_PREFIX + token)
        if response is None:
            raise ChallengeNotFound(token)
        return response.decode()

    async def plan_records(self, challenges: Sequence[Challenge]) -> Sequence[ChallengeRecord]:
        """Return traces that contain the whole response, so that another process can serve it if this one dies."""
        return [{"token": challenge.token, "answer": challenge.key_authorization} for challenge in challenges]

    @override
    def _build_entry(self, trace: ChallengeRecord) -> tuple[str, bytes]:
        return _HTTP_PREFIX + trace["token"], trace["answer"].encode()

    @override
    def _is_own_trace(self, trace: ChallengeRecord) -> bool:
        return "token" in trace and "type" not in trace


class TlsAlpnSolver(_SharedMapSolver):
    """A Solver for tls-alpn-01. CAs ask by name, not by token, so orders for the same name take turns."""

    type = name = "tls-alpn-01"

    def __init__(self, shared: SharedMap, is_leader: Callable[[], bool]) -> None:
        super().__init__(shared, is_leader)
        self._name_locks = KeyedLocks()

    @override
    def _lock_entry(self, key: str) -> AbstractAsyncContextManager[None]:
        return self._name_locks.hold(key)

    async def get_validation_certificate(self, sni_name: str) -> bytes:
        """Return a new key and certificate in PEM that answer for a server name (SNI). Raises ChallengeNotFound."""
        response = await self._get_response(_TLS_ALPN_PREFIX + sni_name.lower())
        if response is None:
            raise ChallengeNotFound(sni_name)
        name, _, key_authorization = response.decode().partition(" ")
        return make_validation_certificate(parse_identifier(name), key_authorization)

    async def plan_records(self, challenges: Sequence[Challenge]) -> Sequence[ChallengeRecord]:
        """Return the traces, which contain the whole response, as for http-01."""
        return [
            {"type": self.type, "name": challenge.identifier.value, "answer": challenge.key_authorization}
            for challenge in challenges
        ]

    @override
    def _build_entry(self, trace: ChallengeRecord) -> tuple[str, bytes]:
        return _TLS_ALPN_PREFIX + sni_name_for_identifier(
            parse_identifier(trace["name"])
        ), f"{trace['name']} {trace['answer']}".encode()

    @override
    def _is_own_trace(self, trace: ChallengeRecord) -> bool:
        return trace.get("type") == self.type


def sni_name_for_identifier(identifier: Identifier) -> str:
    """Return the server name (SNI) that the CA sends; for an IP address, its name in the reverse tree (RFC 8738)."""
    if identifier.type is IdentifierType.IP:
        return ip_address(identifier.value).reverse_pointer
    return identifier.value


def make_validation_certificate(identifier: Identifier, key_authorization: str) -> bytes:
    """Return a new key and the self-signed certificate that the CA expects, as PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([])
    digest = hashlib.sha256(key_authorization.encode("ascii")).digest()
    certificate = (
        x509.CertificateBuilder(subject, subject, key.public_key(), x509.random_serial_number(), *_VALIDITY_PERIOD)
        .add_extension(x509.SubjectAlternativeName([identifier_to_general_name(identifier)]), critical=True)
        .add_extension(
            x509.UnrecognizedExtension(_ACME_IDENTIFIER, _SHA256_OCTET_STRING_HEADER + digest), critical=True
        )
        .sign(key, SHA256())
    )
    return key_to_pem(key).encode() + certificate.public_bytes(Encoding.PEM)
