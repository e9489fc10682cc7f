"""The metadata of all certificates and all tokens, in memory: it answers every read.

Storage is the source of truth. The shared map is a copy of it on all nodes, so that listing and authenticating need no
request to storage, and work while it is unavailable.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager
from datetime import datetime
from typing import Any, TypeVar

import attrs
import msgspec
import trio
from msgspec.structs import replace

from acme_manager.domain.budget import WantedOrder
from acme_manager.domain.bulk_operation import (
    UNTOUCHED,
    Demands,
    Operation,
    OperationKind,
    demands_on,
    issued_at,
    revocation_of,
)
from acme_manager.domain.certificate import Certificate, certificate_from_text, certificate_to_json, json_object
from acme_manager.domain.confusables import Namesakes
from acme_manager.domain.disclosure import Disclosure
from acme_manager.domain.go_json import encode
from acme_manager.domain.issued import serials_of
from acme_manager.domain.names import Identifier
from acme_manager.domain.renewal_plan import NOTHING_KNOWN, RenewalState, renewal_state_from_json, renewal_state_to_json
from acme_manager.domain.request import Reason
from acme_manager.domain.team import Team
from acme_manager.domain.token import Token, token_from_json, token_to_json
from acme_manager.errors import StillStarting
from acme_manager.ports.cluster import Cluster, SharedMap
from acme_manager.services.state.loading import Arrival
from acme_manager.services.state.tables import Entries, Index, NamedCertificates, SharedTable, too_late
from acme_manager.util.concurrency import Gently

T = TypeVar("T")

# the Go original's names for these keys
_CERTIFICATE = "certificate/"
_TOKEN = "token/"  # noqa: S105 a key prefix
_GONE = "gone/"  # + "<bulk operation ID>/<key>" of a certificate that was deleted before it was processed
_SERVED = "served/"  # likewise, for a drill's deployed certificate; the value is the delay in ms
_SPARED = "spared/"  # likewise, for a replaced certificate whose predecessors were not all revoked
_COMPLETE = "complete"  # holds the map version at which a leader had read everything from storage


class State:
    """This node's decoded copy: the tables follow the shared map, which only the leader writes.

    Until `loaded` is set the tables are incomplete, so a missing record means nothing.
    """

    def __init__(self, shared: SharedMap) -> None:
        self._shared = shared
        certificate_entries = Entries(
            shared,
            _CERTIFICATE,
            self._read_certificate,
            lambda certificate: msgspec.json.encode(certificate_to_json(certificate)),
        )
        self.certificates = SharedTable(certificate_entries)
        self.named = NamedCertificates(self.certificates)
        self.serials = Index(self.certificates, serials_of)
        self.namesakes = Namesakes()
        self.certificates.tell_always(self._certificate_changed)
        self.tokens = _table(shared, _TOKEN, lambda *args: self.still_limited(token_from_json(*args)), token_to_json)
        self.operations = SharedTable(Entries(shared, "operation/", Operation))
        # By the certificate's key:
        self.renewals = _table(shared, "renewal/", self._read_renewal, renewal_state_to_json)
        self.disclosures = SharedTable(Entries(shared, "disclosed/", Disclosure))
        self.teams = SharedTable(Entries(shared, "team/", Team))  # by owner
        self.operations.tell_always(self._operation_changed)
        self.unclean: set[str] = set()  # certificates whose map entry contains a private key
        self._clean: Mapping[str, bytes] = {}  # checked for private keys, and being published
        self._open: tuple[Operation, ...] | None = ()
        self.loaded = trio.Event()
        self._read: Sized = self.certificates
        self._expected = 0
        self.arrival = Arrival()  # until `loaded` is set
        self._complete = trio.Event()
        self.began = -math.inf  # monotonic time at which `wait_until_caught_up` began

    @contextmanager
    def following(self) -> Iterator[None]:
        """Keep the tables up to date while the block runs."""
        with (
            self.certificates.following(),
            self.tokens.following(),
            self.renewals.following(),
            self.operations.following(),
            self.disclosures.following(),
            self.teams.following(),
            self._shared.watch(_COMPLETE, lambda _key, value: self._complete.set() if value else None),
        ):
            yield

    def publish(self, certificate: Certificate) -> None:
        """Publish a stored certificate to every node. Raises OutcomeUnknown."""
        self.certificates.publish(certificate.id.key, certificate)

    def encoded(self, certificate: Certificate) -> bytes:
        """Return a certificate's record as JSON. Reuses the map's bytes if they are equal, to save memory."""
        text = encode(certificate_to_json(certificate))
        shared = self.certificates.entries.text(certificate.key)
        return shared if shared == text else text

    def publish_texts(self, texts: Mapping[str, bytes]) -> None:
        """Republish encoded certificates that a leader has already checked for private keys. Raises OutcomeUnknown."""
        self._clean = texts
        try:
            with too_late():
                self._shared.put_all({_CERTIFICATE + key: text for key, text in texts.items()})
        finally:
            self._clean = {}

    def withdraw(self, key: str, *, revoked: bool = False) -> None:
        """Remove a deleted certificate from every node. Raises OutcomeUnknown."""
        with too_late():
            if self.open_operations and (certificate := self.certificates.get(key)) is not None:
                self._note_gone(certificate, revoked=revoked)
            self.certificates.entries.remove(key)
            self.publish_renewal(key, NOTHING_KNOWN)

    def _note_gone(self, certificate: Certificate, *, revoked: bool) -> None:
        """Record which bulk operations will never process a certificate. A revocation satisfies revoke operations."""
        renewal_state = self.renewal(certificate)
        for operation in self.open_operations:
            is_pending = (
                operation.covers(certificate, renewal_state)
                or operation.awaits(certificate, 0)
                or operation.ends(certificate, 0)
            )
            if is_pending and not (revoked and operation.kind is OperationKind.REVOKE):
                self._shared.put(f"{_GONE}{operation.id}/{certificate.id.key}", b"1")

    def gone_before(self, operation: Operation) -> int:
        """Return how many certificates were deleted before an unfinished bulk operation processed them."""
        start = f"{_GONE}{operation.id}/"
        keys = (key.removeprefix(start) for key, _ in self._shared.items(start))
        return sum(self.certificates.get(key) is None for key in keys)  # others have been restored or requested again

    def note_spared(self, old: Certificate) -> None:
        """Record that bulk operations have not revoked a replaced certificate. Raises OutcomeUnknown."""
        with too_late():
            for operation in self.open_operations:
                # The CA's renewal information for the old certificate is no longer available.
                selected = attrs.evolve(operation, selector=attrs.evolve(operation.selector, ari=False))
                if operation.revoke and selected.covers(old, NOTHING_KNOWN):
                    self._shared.put(f"{_SPARED}{operation.id}/{old.id.key}", b"1")

    def spared_by(self, operation: Operation) -> Sequence[str]:
        """Return the keys of certificates whose predecessors an unfinished bulk operation has not revoked."""
        start = f"{_SPARED}{operation.id}/"
        return [key.removeprefix(start) for key, _ in self._shared.items(start)]

    def note_served(self, operation: Operation, key: str, after: int) -> None:
        """Publish how long a drill's certificate took to be deployed. Raises OutcomeUnknown."""
        with too_late():
            self._shared.put(f"{_SERVED}{operation.id}/{key}", b"%d" % after)

    def served_by(self, operation: Operation) -> Mapping[str, int]:
        """Return the deployment time in milliseconds of each deployed certificate of a drill, by key."""
        start = f"{_SERVED}{operation.id}/"
        return {key.removeprefix(start): int(value) for key, value in self._shared.items(start)}

    def renewal(self, certificate: Certificate) -> RenewalState:
        """Return the renewal state of this exact certificate, not of its predecessor."""
        return (self.renewals.get(certificate.key) or NOTHING_KNOWN).of(certificate.fingerprint)

    def publish_renewal(self, key: str, state: RenewalState) -> None:
        """Publish a renewal state to every node, if it has changed. Raises OutcomeUnknown."""
        if state == RenewalState(leaf=state.leaf):
            if self.renewals.get(key) is not None:
                self.renewals.withdraw(key)
        elif state != self.renewals.get(key):
            self.renewals.publish(key, state)

    def order_for(
        self, issuer: str, names: tuple[Identifier, ...], present: Certificate | None, at: datetime
    ) -> WantedOrder:
        """Return an order as the CA counts it. Replacing an `existing` certificate of the same CA counts less."""
        if present is None or issuer != present.actual_issuer:
            return WantedOrder(identifiers=names)
        ari = self.renewal(present).ari
        return WantedOrder(
            identifiers=names,
            renewal=set(names) == set(present.identifiers),
            ari=ari is not None and ari.covers(at),
        )

    @property
    def open_operations(self) -> tuple[Operation, ...]:
        """Operations that are running or paused."""
        if self._open is None:
            self._open = tuple(operation for _, operation in self.operations.items() if not operation.state.over)
        return self._open

    def demands_on(self, certificate: Certificate) -> Demands:
        """Return the requirements that open bulk operations place on this exact certificate."""
        if not (operations := self.open_operations):
            return UNTOUCHED
        return demands_on(operations, certificate, self.renewal(certificate))

    def revocation_of(self, old: Certificate) -> Reason | None:
        """Return the reason with which bulk operations revoke a certificate after its replacement, or None."""
        return revocation_of(self.open_operations, old, self.renewal(old))

    def ends(self, certificate: Certificate) -> bool:
        """Return whether an operation is going to revoke and delete a certificate."""
        renewal_state = self.renewal(certificate)
        return any(
            operation.kind is OperationKind.REVOKE and operation.covers(certificate, renewal_state)
            for operation in self.open_operations
        )

    def issued_at(self, new: Certificate, now: int, heeded: Collection[str]) -> int:
        """Return when a new certificate counts as issued, for operations (domain/bulk_operation.py)."""
        return issued_at(self.open_operations, new, self.renewal(new), now, heeded)

    def publish_operation(self, operation: Operation) -> None:
        """Publish a stored bulk operation to every node. Raises OutcomeUnknown."""
        with too_late():
            self.operations.entries.put(operation.id, operation)
            if operation.state.over:
                for prefix in (_GONE, _SPARED, _SERVED):
                    for key, _ in list(self._shared.items(f"{prefix}{operation.id}/")):
                        self._shared.remove(key)

    def team(self, owner: str) -> Team:
        """Return an owner's team settings, or the defaults."""
        return self.teams.get(owner) or Team()

    def disclosed(self, certificate: Certificate) -> bool:
        """Return whether others may have seen the private key that this certificate has."""
        disclosure = self.disclosures.get(certificate.id.key)
        return disclosure is not None and disclosure.is_about(certificate)

    def announce_complete(self, stamp: str) -> None:
        """Announce that the map contains all of storage as of `version`. Raises NotLeader, NoQuorum."""
        self._shared.put(_COMPLETE, stamp.encode())
        self.loaded.set()

    @property
    def is_new(self) -> bool:
        """Whether no leader has loaded storage since the first node of the cluster started."""
        return self._shared.get(_COMPLETE) is None

    async def catch_up(self, cluster: Cluster) -> None:
        """Wait until this copy has everything that a leader has found in storage, and mark it as loaded."""
        self.began = trio.current_time()
        await self._complete.wait()
        await cluster.wait_for((self._shared.get(_COMPLETE) or b"").decode())
        await self.certificates.drop_unshared()
        await self.tokens.drop_unshared()
        await self.certificates.sort()
        self.loaded.set()

    async def preload(self, certificates: Iterable[Certificate], tokens: Iterable[Token]) -> None:
        """Answer reads from what this node has found in storage itself, until there is a leader."""
        async for certificate in Gently(certificates):
            if self._complete.is_set():
                return  # `wait_until_caught_up` has begun to remove unshared records
            if self.certificates.get(certificate.id.key) is None:
                self.certificates.put(certificate.id.key, certificate)
        for token in tokens:
            if self.tokens.get(token.id) is None:
                self.tokens.put(token.id, token)
        self.loaded.set()

    def expect(self, certificates: int, read: Sized | None = None) -> None:
        """Set the total for progress messages. `loaded_so_far` holds loaded certificates that are not in the table."""
        self._expected = certificates
        self._read = self.certificates if read is None else read

    def require_loaded(self, owner: str | None = None) -> None:
        """Raise StillStarting while the tables, or the certificates of `owner`, are incomplete."""
        if not self.loaded.is_set() and not self.arrival.has(owner):
            if owner is not None:
                self.arrival.ask_for(owner)  # so that a retry succeeds sooner
            raise self._starting()

    def _starting(self) -> StillStarting:
        return StillStarting(len(self._read), self._expected)

    async def health(self) -> str | None:
        """Return None once the state is loaded, otherwise a progress message. This is a health check."""
        return None if self.loaded.is_set() else str(self._starting())

    def _certificate_changed(self, key: str) -> None:
        if self.certificates.get(key) is None:
            self.namesakes.remove(key)
            self.unclean.discard(key)
        else:
            self.namesakes.add(key)

    def _read_certificate(self, key: str, value: bytes) -> Certificate:
        certificate, has_private_key = certificate_from_text(value, clean=key in self._clean)
        if has_private_key:
            self.unclean.add(key)
        else:
            self.unclean.discard(key)
        return certificate

    def _read_renewal(self, key: str, record: Mapping[str, Any]) -> RenewalState:
        state = renewal_state_from_json(record)
        certificate = self.certificates.get(key)
        if certificate is not None and certificate.fingerprint == state.leaf:
            return replace(state, leaf=certificate.fingerprint)  # the same text in memory
        return state

    def _operation_changed(self, _id: str) -> None:
        self._open = None

    def still_limited(self, token: Token) -> Token:
        """Return the token with its previous read limit, because a leader of the first release drops that field."""
        current = self.tokens.get(token.id)
        limited = token.write_access.limited and current is not None and current.limits_reading
        return attrs.evolve(token, limits_reading=True) if limited else token


def _table(
    shared: SharedMap, prefix: str, read: Callable[[str, dict[str, Any]], T], to_json: Callable[[T], Mapping[str, Any]]
) -> SharedTable[T]:
    def encode_record(record: T) -> bytes:
        return msgspec.json.encode(to_json(record))

    return SharedTable(Entries(shared, prefix, lambda key, value: read(key, json_object(value)), encode_record))
