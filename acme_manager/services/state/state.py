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

_CERTIFICATE, _TOKEN = "certificate/", "token/"  # the Go original's names for these keys
_GONE = "gone/"  # followed by an operation's id and the key of a certificate that was removed before its turn
_SERVED = "served/"  # likewise, of a drill's certificate that was seen in use, with the milliseconds until then
_SPARED = "spared/"  # likewise, of one that was replaced, and whose earlier ones were not all revoked
_COMPLETE = "complete"  # set once a leader has read everything from storage, to the stamp of that moment


class State:
    """This node's decoded copy: the tables follow the shared map, which only the leader writes.

    Until `loaded` is set the tables are incomplete, so a missing record means nothing.
    """

    def __init__(self, shared: SharedMap) -> None:
        self._shared = shared
        of_certificates = Entries(
            shared, _CERTIFICATE, self._read_certificate, lambda one: msgspec.json.encode(certificate_to_json(one))
        )
        self.certificates = SharedTable(of_certificates)
        self.named = NamedCertificates(self.certificates)
        self.serials = Index(self.certificates, serials_of)
        self.namesakes = Namesakes()
        self.certificates.tell_always(self._certificate_changed)
        self.tokens = _table(shared, _TOKEN, lambda *it: self.still_limited(token_from_json(*it)), token_to_json)
        self.operations = SharedTable(Entries(shared, "operation/", Operation))
        # By the certificate's key:
        self.renewals = _table(shared, "renewal/", self._read_renewal, renewal_state_to_json)
        self.disclosures = SharedTable(Entries(shared, "disclosed/", Disclosure))
        self.teams = SharedTable(Entries(shared, "team/", Team))  # by owner
        self.operations.tell_always(self._operation_changed)
        self.unclean: set[str] = set()  # certificates whose entry in the map has a private key that somebody pasted
        self._clean: Mapping[str, bytes] = {}  # entries that are known to have none, while they are published
        self._open: tuple[Operation, ...] | None = ()
        self.loaded = trio.Event()
        self._read: Sized = self.certificates
        self._expected = 0
        self.arrival = Arrival()  # until then
        self._complete = trio.Event()
        self.began = -math.inf  # when `catch_up` has (monotonic)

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
        """Tell every node about a certificate that is in storage. Raises OutcomeUnknown."""
        self.certificates.publish(certificate.id.key, certificate)

    def encoded(self, certificate: Certificate) -> bytes:
        """Return a certificate's record as JSON; if the map has the same text, that one, so that there is no second."""
        text = encode(certificate_to_json(certificate))
        shared = self.certificates.entries.text(certificate.key)
        return shared if shared == text else text

    def publish_texts(self, texts: Mapping[str, bytes]) -> None:
        """Tell every node again about certificates whose entries a leader has looked through. Raises OutcomeUnknown."""
        self._clean = texts
        try:
            with too_late():
                self._shared.put_all({_CERTIFICATE + key: text for key, text in texts.items()})
        finally:
            self._clean = {}

    def withdraw(self, key: str, *, revoked: bool = False) -> None:
        """Tell every node that a certificate is gone from storage. Raises OutcomeUnknown."""
        with too_late():
            if self.open_operations and (certificate := self.certificates.get(key)) is not None:
                self._note_gone(certificate, revoked=revoked)
            self.certificates.entries.remove(key)
            self.publish_renewal(key, NOTHING_KNOWN)

    def _note_gone(self, certificate: Certificate, *, revoked: bool) -> None:
        """Note which operations will never come to a certificate; being `revoked` is what some wanted for it."""
        known = self.renewal(certificate)
        for one in self.open_operations:
            left = one.covers(certificate, known) or one.awaits(certificate, 0) or one.ends(certificate, 0)
            if left and not (revoked and one.kind is OperationKind.REVOKE):
                self._shared.put(f"{_GONE}{one.id}/{certificate.id.key}", b"1")

    def gone_before(self, operation: Operation) -> int:
        """Return how many certificates were removed before an unfinished operation came to them."""
        start = f"{_GONE}{operation.id}/"
        keys = (key.removeprefix(start) for key, _ in self._shared.items(start))
        return sum(self.certificates.get(key) is None for key in keys)  # others have been restored or requested again

    def note_spared(self, old: Certificate) -> None:
        """Tell every node that an operation has left what a certificate replaced valid. Raises OutcomeUnknown."""
        with too_late():
            for one in self.open_operations:
                # What a CA has said about the old one is known no more.
                selected = attrs.evolve(one, selector=attrs.evolve(one.selector, ari=False))
                if one.revoke and selected.covers(old, NOTHING_KNOWN):
                    self._shared.put(f"{_SPARED}{one.id}/{old.id.key}", b"1")

    def spared_by(self, operation: Operation) -> Sequence[str]:
        """Return the keys of certificates whose earlier ones an unfinished operation has not revoked."""
        start = f"{_SPARED}{operation.id}/"
        return [key.removeprefix(start) for key, _ in self._shared.items(start)]

    def note_served(self, operation: Operation, key: str, after: int) -> None:
        """Tell every node after how many milliseconds a drill's certificate was in use. Raises OutcomeUnknown."""
        with too_late():
            self._shared.put(f"{_SERVED}{operation.id}/{key}", b"%d" % after)

    def served_by(self, operation: Operation) -> Mapping[str, int]:
        """Return that for all that are, by the certificate's key."""
        start = f"{_SERVED}{operation.id}/"
        return {key.removeprefix(start): int(value) for key, value in self._shared.items(start)}

    def renewal(self, certificate: Certificate) -> RenewalState:
        """Return what is known about the renewal of this exact certificate, not of its predecessor."""
        return (self.renewals.get(certificate.key) or NOTHING_KNOWN).of(certificate.fingerprint)

    def publish_renewal(self, key: str, state: RenewalState) -> None:
        """Tell every node what is known about a renewal, if that has changed. Raises OutcomeUnknown."""
        if state == RenewalState(leaf=state.leaf):
            if self.renewals.get(key) is not None:
                self.renewals.withdraw(key)
        elif state != self.renewals.get(key):
            self.renewals.publish(key, state)

    def order_for(
        self, issuer: str, names: tuple[Identifier, ...], present: Certificate | None, at: datetime
    ) -> WantedOrder:
        """Return an order as the CA counts it: less if `present`, whose place it takes, is from there, too."""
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
        """Return what operations require of this exact certificate."""
        if not (operations := self.open_operations):
            return UNTOUCHED
        return demands_on(operations, certificate, self.renewal(certificate))

    def revocation_of(self, old: Certificate) -> Reason | None:
        """Return why operations want a certificate revoked once it has been replaced; None if they don't."""
        return revocation_of(self.open_operations, old, self.renewal(old))

    def ends(self, certificate: Certificate) -> bool:
        """Return whether an operation is going to revoke and delete a certificate."""
        known = self.renewal(certificate)
        return any(one.kind is OperationKind.REVOKE and one.covers(certificate, known) for one in self.open_operations)

    def issued_at(self, new: Certificate, now: int, heeded: Collection[str]) -> int:
        """Return when a new certificate counts as issued, for operations (domain/bulk_operation.py)."""
        return issued_at(self.open_operations, new, self.renewal(new), now, heeded)

    def publish_operation(self, operation: Operation) -> None:
        """Tell every node about an operation that is in storage. Raises OutcomeUnknown."""
        with too_late():
            self.operations.entries.put(operation.id, operation)
            if operation.state.over:
                for notes in (_GONE, _SPARED, _SERVED):
                    for key, _ in list(self._shared.items(f"{notes}{operation.id}/")):
                        self._shared.remove(key)

    def team(self, owner: str) -> Team:
        """Return what an administrator has set for an owner."""
        return self.teams.get(owner) or Team()

    def disclosed(self, certificate: Certificate) -> bool:
        """Return whether others may have seen the private key that this certificate has."""
        known = self.disclosures.get(certificate.id.key)
        return known is not None and known.is_about(certificate)

    def announce_complete(self, stamp: str) -> None:
        """Tell every node that the map up to `stamp` has everything that is in storage. Raises NotLeader, NoQuorum."""
        self._shared.put(_COMPLETE, stamp.encode())
        self.loaded.set()

    @property
    def is_new(self) -> bool:
        """Whether no leader has done so since the first node of the cluster was started."""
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
                return  # `catch_up` has begun to remove what should not be there
            if self.certificates.get(certificate.id.key) is None:
                self.certificates.put(certificate.id.key, certificate)
        for token in tokens:
            if self.tokens.get(token.id) is None:
                self.tokens.put(token.id, token)
        self.loaded.set()

    def expect(self, certificates: int, read: Sized | None = None) -> None:
        """Note how many certificates storage has, for those who wait; `read` are those found, if not in the table."""
        self._expected, self._read = certificates, self.certificates if read is None else read

    def require_loaded(self, owner: str | None = None) -> None:
        """Raise StillStarting while the tables are incomplete, or what they have of an owner."""
        if not self.loaded.is_set() and not self.arrival.has(owner):
            if owner is not None:
                self.arrival.ask_for(owner)  # whoever asks again gets an answer sooner
            raise self._starting()

    def _starting(self) -> StillStarting:
        return StillStarting(len(self._read), self._expected)

    async def health(self) -> str | None:
        """Return None once everything has been read (see Health)."""
        return None if self.loaded.is_set() else str(self._starting())

    def _certificate_changed(self, key: str) -> None:
        if self.certificates.get(key) is None:
            self.namesakes.remove(key)
            self.unclean.discard(key)
        else:
            self.namesakes.add(key)

    def _read_certificate(self, key: str, value: bytes) -> Certificate:
        certificate, unclean = certificate_from_text(value, clean=key in self._clean)
        (self.unclean.add if unclean else self.unclean.discard)(key)
        return certificate

    def _read_renewal(self, key: str, record: Mapping[str, Any]) -> RenewalState:
        state, certificate = renewal_state_from_json(record), self.certificates.get(key)
        if certificate is not None and certificate.fingerprint == state.leaf:
            return replace(state, leaf=certificate.fingerprint)  # the same text in memory
        return state

    def _operation_changed(self, _id: str) -> None:
        self._open = None

    def still_limited(self, token: Token) -> Token:
        """Return a token as limited in reading as it was: a leader of the first release drops what it does not know."""
        known = self.tokens.get(token.id)
        limited = token.write_access.limited and known is not None and known.limits_reading
        return attrs.evolve(token, limits_reading=True) if limited else token


def _table(
    shared: SharedMap, prefix: str, read: Callable[[str, dict[str, Any]], T], to_json: Callable[[T], Mapping[str, Any]]
) -> SharedTable[T]:
    def write(record: T) -> bytes:
        return msgspec.json.encode(to_json(record))

    return SharedTable(Entries(shared, prefix, lambda key, value: read(key, json_object(value)), write))
