"""The metadata of all certificates and all tokens, in memory: it answers every read.

Storage is the source of truth. The shared map is a copy of it on all nodes, so that listing and authenticating need no
request to storage, and work while it is unavailable.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager
from datetime import datetime
from typing import Any, TypeVar

import msgspec
import trio
from msgspec.structs import replace

from acme_manager.common.errors import StillStarting
from acme_manager.common.ports.cluster import Cluster, SharedMap
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import Token, token_from_json, token_to_json
from acme_manager.domain.certificates.certificate import (
    Certificate,
    certificate_to_json,
    decode_certificate_record,
    parse_json_object,
)
from acme_manager.domain.certificates.confusables import ConfusableNameIndex
from acme_manager.domain.certificates.disclosure import KeyDisclosure
from acme_manager.domain.certificates.names import Identifier
from acme_manager.domain.limits.ca_budget import PlannedOrder
from acme_manager.domain.renewal.plan import (
    EMPTY_RENEWAL_STATE,
    RenewalState,
    get_validity_period,
    renewal_state_from_json,
    renewal_state_to_json,
)
from acme_manager.domain.text.go_json import encode_go_json
from acme_manager.server.services.state.directives import DirectiveSource
from acme_manager.server.services.state.loading import CertificateLoadProgress
from acme_manager.server.services.state.serials import SerialIndex
from acme_manager.server.services.state.tables import (
    CertificateAccessIndex,
    LazyCertificateIndex,
    ReplicatedTable,
    SharedMapRecords,
    unavailable_as_outcome_unknown,
)
from acme_manager.server.services.state.team_index import TeamIndex
from acme_manager.server.services.state.token_index import TokenIndex
from acme_manager.server.storage_upgrade.records.certificates import convert_certificate_metadata
from acme_manager.server.storage_upgrade.records.tokens import convert_token

T = TypeVar("T")

# the Go original's names for these keys
_CERTIFICATE_PREFIX = "certificate/"
TOKEN_PREFIX = "token/"  # noqa: S105 a key prefix
TEAM_PREFIX = "team/"
_COMPLETE_KEY = "complete"  # holds the map version at which a leader had read everything from storage
_ACCESS_LOADED_KEY = "access-loaded"  # likewise, for the records that authorize and validate writes
_HAS_MISSING_NAMES = "missing names"  # the only value in the index of such certificates


class ClusterState:
    """This node's decoded copy: the tables follow the shared map, which only the leader writes.

    Until `loaded` is set the tables are incomplete, so a missing record means nothing.
    """

    def __init__(self, shared: SharedMap) -> None:
        self._shared = shared
        certificate_entries = SharedMapRecords(
            shared,
            _CERTIFICATE_PREFIX,
            self._decode_certificate,
            lambda certificate: msgspec.json.encode(certificate_to_json(certificate)),
        )
        self.certificates = ReplicatedTable(certificate_entries)
        self.access_index = CertificateAccessIndex(self.certificates)
        self.uid_index = LazyCertificateIndex(self.certificates, lambda certificate: [certificate.ref.uid])
        self._missing_names_index = LazyCertificateIndex(
            self.certificates, lambda certificate: [_HAS_MISSING_NAMES] if certificate.missing_names else []
        )
        self.serials = SerialIndex(shared, self.certificates, self.get_renewal_state)
        self.namesakes = ConfusableNameIndex()
        self.certificates.add_listener(self._on_certificate_changed)
        self.tokens = _make_json_replicated_table(shared, TOKEN_PREFIX, _decode_token, token_to_json)
        self.token_index = TokenIndex(self.tokens)
        self.directives = DirectiveSource()  # a feature replaces the source before any service is built
        self._deletion_listeners: list[Callable[[Certificate, bool], None]] = []
        # By the certificate's key:
        self.renewals = _make_json_replicated_table(
            shared, "renewal/", self._decode_renewal_state, renewal_state_to_json
        )
        self.disclosures = ReplicatedTable(SharedMapRecords(shared, "disclosed/", KeyDisclosure))
        self.teams = ReplicatedTable(SharedMapRecords(shared, TEAM_PREFIX, Team))  # by owner
        self.team_index = TeamIndex(self.teams)
        self.keys_with_pasted_private_key: set[str] = set()  # certificates whose map entry contains a private key
        self._known_clean_entries: Mapping[str, bytes] = {}  # checked for private keys, and being published
        self.preloaded_tables: set[ReplicatedTable[Any]] = set()  # of collections, filled without a leader
        self.loaded = trio.Event()
        self._loaded_certificates: Sized = self.certificates
        self._expected_count = 0
        self.load_progress = CertificateLoadProgress()  # until `loaded` is set
        self._complete = trio.Event()
        self.load_started_at = -math.inf  # monotonic time at which `wait_until_caught_up` began

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """Keep the tables up to date while the block runs."""
        with (
            self.certificates.subscribed(),
            self.tokens.subscribed(),
            self.renewals.subscribed(),
            self.disclosures.subscribed(),
            self.teams.subscribed(),
            self.serials.subscribed(),
            self._shared.watch(_COMPLETE_KEY, lambda _key, value: self._complete.set() if value else None),
        ):
            yield

    async def list_certificates_with_missing_names(self) -> Sequence[Certificate]:
        """Return the certificates whose current version lacks a wanted name, without reading all records."""
        return await self._missing_names_index.get_all(_HAS_MISSING_NAMES)

    def publish_certificate(self, certificate: Certificate) -> None:
        """Publish a stored certificate to every node. Raises OutcomeUnknown."""
        self.certificates.publish(certificate.id.key, certificate)

    def encode_certificate(self, certificate: Certificate) -> bytes:
        """Return a certificate's record as JSON. Reuses the map's bytes if they are equal, to save memory."""
        text = encode_go_json(certificate_to_json(certificate))
        shared = self.certificates.entries.get_raw(certificate.key)
        return shared if shared == text else text

    def publish_encoded_certificates(self, texts: Mapping[str, bytes]) -> None:
        """Republish encoded certificates that a leader has already checked for private keys. Raises OutcomeUnknown."""
        self._known_clean_entries = texts
        try:
            with unavailable_as_outcome_unknown():
                self._shared.put_all({_CERTIFICATE_PREFIX + key: text for key, text in texts.items()})
        finally:
            self._known_clean_entries = {}

    def add_deletion_listener(self, listener: Callable[[Certificate, bool], None]) -> None:
        """On the leader, call `listener` before a deleted certificate is unpublished, with True if it was revoked."""
        self._deletion_listeners.append(listener)

    def unpublish_certificate(self, key: str, *, revoked: bool = False) -> None:
        """Remove a deleted certificate from every node. Raises OutcomeUnknown."""
        with unavailable_as_outcome_unknown():
            certificate = self.certificates.get(key)
            if certificate is not None:
                for listener in self._deletion_listeners:
                    listener(certificate, revoked)
            self.certificates.entries.remove(key)
            self.publish_renewal_state(key, EMPTY_RENEWAL_STATE)

    def get_renewal_state(self, certificate: Certificate) -> RenewalState:
        """Return the renewal state of this exact certificate, not of its predecessor."""
        return (self.renewals.get(certificate.key) or EMPTY_RENEWAL_STATE).for_fingerprint(certificate.fingerprint)

    def publish_renewal_state(self, key: str, state: RenewalState) -> None:
        """Publish a renewal state to every node, if it has changed. Raises OutcomeUnknown."""
        if state == RenewalState(leaf=state.leaf):
            if self.renewals.get(key) is not None:
                self.renewals.unpublish(key)
        elif state != self.renewals.get(key):
            self.renewals.publish(key, state)

    def describe_order_for_rate_limits(
        self, issuer: str, names: tuple[Identifier, ...], existing: Certificate | None, at: datetime
    ) -> PlannedOrder:
        """Return an order as the CA counts it. Replacing an `existing` certificate of the same CA counts less."""
        validity = get_validity_period(existing) if existing else None
        expires = validity.end if validity else None
        if existing is None or issuer != existing.actual_issuer:
            return PlannedOrder(identifiers=names, expires=expires)
        ari = self.get_renewal_state(existing).ari
        return PlannedOrder(
            identifiers=names,
            renewal=set(names) == set(existing.issued_identifiers),
            ari=ari is not None and ari.contains(at),
            expires=expires,
        )

    def get_renewal_issuer(self, certificate: Certificate) -> str:
        """Return the issuer that is to renew a certificate, which may be the target of a running move."""
        return self.directives.get_requirements(certificate).select_issuer(certificate)

    def get_team(self, owner: str) -> Team:
        """Return an owner's team settings, or the defaults."""
        return self.teams.get(owner) or Team()

    def is_key_disclosed(self, certificate: Certificate) -> bool:
        """Return whether others may have seen the private key that this certificate has."""
        disclosure = self.disclosures.get(certificate.id.key)
        return disclosure is not None and disclosure.applies_to(certificate)

    def announce_access_loaded(self, version: str) -> None:
        """Announce that the map has everything that authorizes and validates writes. Raises NotLeader, NoQuorum."""
        self._shared.put(_ACCESS_LOADED_KEY, version.encode())

    def get_access_loaded_stamp(self, term: int) -> str | None:
        """Return the version at which a term's leader had loaded what authorizes writes, or None if it has not."""
        return self._get_stamp_of_term(_ACCESS_LOADED_KEY, term)

    def get_load_complete_stamp(self, term: int) -> str | None:
        """Return the version at which a term's leader had also loaded the certificates, or None if it has not."""
        return self._get_stamp_of_term(_COMPLETE_KEY, term)

    def _get_stamp_of_term(self, key: str, term: int) -> str | None:
        version = (self._shared.get(key) or b"").decode()
        return version if version.startswith(f"{term}.") else None

    def announce_load_complete(self, version: str) -> None:
        """Announce that the map contains all of storage as of `version`. Raises NotLeader, NoQuorum."""
        self._shared.put(_COMPLETE_KEY, version.encode())
        self.loaded.set()

    @property
    def is_cold_start(self) -> bool:
        """Whether no leader has loaded storage since the first node of the cluster started."""
        return self._shared.get(_COMPLETE_KEY) is None

    async def wait_until_caught_up(self, cluster: Cluster) -> None:
        """Wait until this copy has everything that a leader has found in storage, and mark it as loaded."""
        self.load_started_at = trio.current_time()
        await self._complete.wait()
        await cluster.wait_for_stamp((self._shared.get(_COMPLETE_KEY) or b"").decode())
        await self.certificates.drop_unshared()
        await self.tokens.drop_unshared()
        while self.preloaded_tables:
            await self.preloaded_tables.pop().drop_unshared()
        await self.certificates.sort_cooperatively()
        self.loaded.set()

    async def preload(self, certificates: Iterable[Certificate], tokens: Iterable[Token]) -> None:
        """Answer reads from what this node has found in storage itself, until there is a leader."""
        async for certificate in CooperativeIterator(certificates):
            if self._complete.is_set():
                return  # `wait_until_caught_up` has begun to remove unshared records
            if self.certificates.get(certificate.id.key) is None:
                self.certificates.put(certificate.id.key, convert_certificate_metadata(certificate))
        for token in tokens:
            if self.tokens.get(token.id) is None:
                self.tokens.put(token.id, token)
        self.loaded.set()

    def set_expected_certificate_count(self, count: int, loaded_so_far: Sized | None = None) -> None:
        """Set the total for progress messages. `loaded_so_far` holds loaded certificates that are not in the table."""
        self._expected_count = count
        self._loaded_certificates = self.certificates if loaded_so_far is None else loaded_so_far

    def require_loaded(self, owner: str | None = None) -> None:
        """Raise StillStarting while the tables, or the certificates of `owner`, are incomplete."""
        if not self.loaded.is_set() and not self.load_progress.is_owner_loaded(owner):
            if owner is not None:
                self.load_progress.prioritize_owner(owner)  # so that a retry succeeds sooner
            raise self._still_starting_error()

    def _still_starting_error(self) -> StillStarting:
        return StillStarting(len(self._loaded_certificates), self._expected_count)

    async def check_loaded(self) -> str | None:
        """Return None once the state is loaded, otherwise a progress message. This is a health check."""
        return None if self.loaded.is_set() else str(self._still_starting_error())

    def _on_certificate_changed(self, key: str) -> None:
        if self.certificates.get(key) is None:
            self.namesakes.remove(key)
            self.keys_with_pasted_private_key.discard(key)
        else:
            self.namesakes.add(key)

    def _decode_certificate(self, key: str, value: bytes) -> Certificate:
        certificate, has_private_key = decode_certificate_record(value, known_clean=key in self._known_clean_entries)
        if has_private_key:
            self.keys_with_pasted_private_key.add(key)
        else:
            self.keys_with_pasted_private_key.discard(key)
        return convert_certificate_metadata(certificate)

    def _decode_renewal_state(self, key: str, record: Mapping[str, Any]) -> RenewalState:
        state = renewal_state_from_json(record)
        certificate = self.certificates.get(key)
        if certificate is not None and certificate.fingerprint == state.leaf:
            return replace(state, leaf=certificate.fingerprint)  # the same text in memory
        return state


def _decode_token(token_id: str, record: Mapping[str, Any]) -> Token:
    return token_from_json(token_id, convert_token(record))


def _make_json_replicated_table(
    shared: SharedMap,
    prefix: str,
    from_json: Callable[[str, dict[str, Any]], T],
    to_json: Callable[[T], Mapping[str, Any]],
) -> ReplicatedTable[T]:
    def encode_record(record: T) -> bytes:
        return msgspec.json.encode(to_json(record))

    return ReplicatedTable(
        SharedMapRecords(shared, prefix, lambda key, value: from_json(key, parse_json_object(value)), encode_record)
    )
