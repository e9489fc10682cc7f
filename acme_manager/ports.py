"""The contracts between ACME Manager and the outside world (ports).

Each port has an adapter for the real thing, and one for tests in tests/fakes; one suite in tests/contracts runs against
both. Adapters translate foreign exceptions into those of errors.py.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from datetime import datetime
from typing import Any, Protocol

import attrs
import msgspec

from acme_manager.domain.names import Identifier
from acme_manager.domain.order import CaOrder
from acme_manager.errors import Problem, Unavailable, WrongStorage


class Clock(Protocol):
    """Wall-clock time. Monotonic time needs no port: tests already control `trio.current_time()`."""

    def now(self) -> datetime:
        """Return the current time, timezone-aware, in UTC. It may be wrong, and corrected a minute later."""

    def passed(self) -> datetime:
        """Return a time that has certainly passed, about a day ago: only what ended before that may be destroyed.

        It is the start of 1970 until the process has run for a day.
        """


@attrs.frozen
class Versioned:
    """The value of a secret, and its version number.

    `value` is None if there is nothing to read: never written, deleted or destroyed. The newest `version` is what the
    next `put` must expect; it is 0 for a key that was never written.
    """

    value: Mapping[str, Any] | None = attrs.field(repr=False)
    version: int


class VersionInfo(msgspec.Struct, frozen=True):
    """One version in a secret's history."""

    version: int
    created: datetime
    deleted: bool
    destroyed: bool


class Storage(Protocol):
    """A key-value store with versions and check-and-set, such as Vault's KV v2.

    Keys are paths without a leading slash. Every method may raise StorageUnavailable (unreachable, sealed, too slow) or
    StorageDenied (a capability is missing). A cancelled write may or may not have happened, so writes must be
    repeatable.
    """

    async def get(self, key: str, version: int | None = None) -> Versioned:
        """Read the newest version, or the given one. The result has the version that was read.

        This process's own writes are never missing; those of other nodes may take a moment to show.
        """

    async def get_current(self, key: str, *, recent: float = 0.0) -> Versioned:
        """Read the newest version, whoever wrote it. Costs a write, so it also fails if storage only answers reads.

        Use it before you conclude that something is gone which another node may have written. If what was the newest
        version `recent` seconds ago will do, a write of this process since then saves that one.
        """

    async def put(self, key: str, value: Mapping[str, Any], *, expected: int) -> int:
        """Write a new version and return its number.

        Raises StaleVersion unless `expected` is the newest; from then on, `get` shows the one that is.
        """

    async def delete(self, key: str) -> None:
        """Mark the newest version as deleted; it can be undeleted. A missing key is not an error."""

    async def undelete(self, key: str, version: int) -> None:
        """Make a version readable that was marked as deleted. One that is missing or destroyed is not an error."""

    async def list(self, prefix: str, *, skip: str = "") -> Sequence[str]:
        """Return the full path of every key below a prefix, at any depth, sorted.

        Deleted keys are included, purged ones are not. The folder `skip` is not read at all.
        """

    async def versions(self, key: str) -> Sequence[VersionInfo]:
        """Return the history of a key, oldest first; empty if the key was never written or has been purged."""

    async def destroy(self, key: str, versions: Sequence[int]) -> None:
        """Permanently remove the values of these versions. Missing versions are not an error."""

    async def purge(self, key: str) -> None:
        """Destroy every version and forget the key. A missing key is not an error."""


class SharedMap(Protocol):
    """State of which every node holds a copy. Reads are local; only the leader writes."""

    def get(self, key: str) -> bytes | None:
        """Return the value of a key in this node's copy."""

    def items(self, prefix: str) -> Iterable[tuple[str, bytes]]:
        """Return every entry whose key starts with `prefix`, in no particular order.

        They are read as the caller goes on, who may let other tasks run in between.
        """

    def put(self, key: str, value: bytes) -> None:
        """Write an entry and send it to the other nodes. Raises NotLeader or NoQuorum."""

    def put_all(self, values: Mapping[str, bytes]) -> None:
        """Write those of many entries that are new, which takes longer to reach the other nodes. Raises as `put`."""

    def remove(self, key: str) -> None:
        """Permanently remove an entry from all nodes. Raises NotLeader or NoQuorum."""

    def watch(self, prefix: str, changed: Callable[[str, bytes | None], None]) -> AbstractContextManager[None]:
        """Until the block ends, call `changed(key, value or None)` for every change below a prefix.

        It is called immediately for existing entries, and before `put` returns for the node's own writes.
        """


class StorageGuard(Protocol):
    """Whether this node's storage is the cluster's, and still has what the cluster has written there."""

    @property
    def trouble(self) -> WrongStorage | None:
        """Why this node must not use its storage; None if it may, as far as known."""

    async def require(self) -> None:
        """Raise `trouble`, if there is any, or StorageUnavailable while that can't be known. Waits after the start."""

    def wrote(self, key: str, still: Callable[[], Awaitable[bool]]) -> None:
        """Record that something in storage has changed; `still` reads whether it has what was written there."""

    async def wait_until_behind(self) -> None:
        """As the leader, wait until storage has gone back to an older state, such as a restored snapshot."""

    async def is_behind(self) -> bool:
        """Check that now. Raises StorageUnavailable."""

    def caught_up(self) -> None:
        """As the leader, continue from the older state, now that the cluster agrees with it."""

    async def accept(self) -> None:
        """Move the cluster to this node's storage. Raises Conflict unless it is another one, and nobody leads."""


class Cluster(Protocol):
    """The nodes of the cluster, and which of them is the leader."""

    @property
    def storage(self) -> StorageGuard:
        """What is known about the storage that this node uses."""

    @property
    def name(self) -> str:
        """This node's name."""

    def leads(self) -> bool:
        """Return whether this node is the leader right now, by its own clock."""

    async def confirm(self, *, recent: float = 0.0) -> None:
        """Check in storage that no other node has taken over. Raises NotLeader, NoQuorum, StorageUnavailable.

        If that was done in the last `recent` seconds, only this node's lease is checked.
        """

    def leader(self) -> str | None:
        """Return the leader's name; None if no leader has the support of a majority."""

    async def leader_changed(self) -> None:
        """Return when another node becomes the leader, or none is any more."""

    def leader_url(self) -> str | None:
        """Return the URL of the leader's API; None if there is no leader or its URL is not known yet."""

    def why_not(self) -> Unavailable:
        """Return the reason why this node can't write: NotLeader, RingNotReady, NoQuorum or StorageUnavailable."""

    def stamp(self) -> str:
        """Return the stamp of the newest write in this node's copy, as text for a header."""

    async def wait_for(self, stamp: str) -> None:
        """Return once this node's copy has every write up to a stamp. Never times out: the caller must set a limit."""

    async def replicated(self) -> None:
        """As the leader, return once another node has every write so far, or there is none. The caller sets a limit."""

    def members(self) -> Sequence[Mapping[str, Any]]:
        """Return what `/ring` shows for each member.

        These are name, address, state, url, version, heartbeat, tokens, health, voter and trouble, which is why it
        does not use its storage. `heartbeat` is a timezone-aware datetime, `tokens` a list of numbers; unknown values
        are left out.
        """

    def statistics(self) -> Mapping[str, Any]:
        """Return figures about this node's part in the cluster, by name: size of the map, queue lengths, counters."""

    def format(self) -> int:
        """Return the version of stored and shared records to write; see domain/formats.py.

        The leader raises it for good once every node reads a newer one.
        """

    def put_fact(self, name: str, value: bytes) -> None:
        """Publish a fact about this node. All nodes find it in the shared map as `member/<its name>/<name>`.

        Any node may do this at any time, leader or not. The fact is removed when the node leaves.
        """

    def proven_fact(self, member: str | None, name: str) -> bytes | None:
        """Return a fact that a member has published, if it must be from one of us: None in a ring without a key."""

    def use_tls(self, yes: bool) -> None:
        """Tell the other nodes whether this one's API is reached by https, unless its URL was given."""

    def forget(self, name: str) -> None:
        """Forget a dead member, which is then no longer a voter. Raises NotFound, and Conflict if it is alive."""


class RingPort(Cluster, SharedMap, Protocol):
    """A node's place in the ring: the cluster, and the map of which every node holds a copy."""


@attrs.frozen
class Challenge:
    """A challenge set by a CA (RFC 8555 section 8). `identifier` does not include a wildcard."""

    identifier: Identifier
    type: str  # "dns-01", "http-01" and others
    token: str
    key_authorization: str = attrs.field(repr=False)
    account: str = ""  # URL of our account
    wildcard: bool = False  # whether it must also prove the names one label below
    issuers: tuple[str, ...] = ()  # the names that identify the CA in DNS; dns-persist-01 only
    url: str = ""  # where the CA is told that it is in place
    authorization: str = ""  # URL of the authorization that it is to complete
    answered: bool = False  # the CA has been told, and is validating
    problem: Problem | None = None  # what the CA has looked for in vain


Trace = Mapping[str, str]
"""What a presented challenge leaves behind, as text that can be stored: enough to remove it after a crash."""


class Solver(Protocol):
    """Presents challenges of one type, and removes them again."""

    @property
    def type(self) -> str:
        """The challenge type that it solves: `dns-01`, `http-01`."""

    async def plan(self, challenges: Sequence[Challenge]) -> Sequence[Trace]:
        """Return what `presented` will leave behind, without presenting anything yet. Raises ChallengeFailed."""

    def presented(self, traces: Sequence[Trace]) -> AbstractAsyncContextManager[Sequence[Trace]]:
        """Present challenges and wait until the CA can see them; always remove them when the block ends.

        Yields the traces of those for which there is no room yet: present them once the CA has validated the others.
        Raises ChallengeFailed on entry. A failed removal is logged and counted, not raised.
        """

    async def remove(self, traces: Sequence[Trace]) -> None:
        """Remove what an earlier process may have left behind, if anything. Raises ChallengeFailed."""


class DnsProvider(Protocol):
    """Writes TXT records. Both methods are idempotent and leave other values of the same name alone.

    `name` is absolute, without the final dot. Raises DnsFailed.
    """

    async def put_txt(self, name: str, value: str) -> None:
        """Add a value."""

    async def remove_txt(self, name: str, value: str) -> None:
        """Remove a value. A missing value is not an error."""


class Step(enum.StrEnum):
    """The steps of an issuance that users can follow, and revocation."""

    ORDERED = "ordered"
    PRESENTED = "challenge presented"
    VALIDATED = "validated"
    FINALIZED = "finalized"
    ISSUED = "issued"
    STORED = "stored"
    REVOKED = "revoked"


@attrs.frozen(kw_only=True)
class OrderRequest:
    """What to order from a CA. `csr` is DER; 0 `days` and empty strings leave the choice to the CA.

    `replaces` is the PEM leaf that the new certificate replaces (RFC 9773 section 5). If the CA does not support this,
    or says that the leaf has already been replaced, the order is placed without it.
    """

    identifiers: tuple[Identifier, ...]
    csr: bytes = attrs.field(repr=False)
    days: int = 0
    not_after: datetime | None = None  # an exact expiry, which `days` approximates; for CAs that can honor it
    profile: str = ""
    replaces: str = attrs.field(default="", repr=False)


class PlacedOrder(msgspec.Struct, frozen=True):
    """What must be stored about an order to resume it, or to clean up after it."""

    url: str
    traces: tuple[Trace, ...] = ()


@attrs.frozen
class IssuedChain:
    """A certificate from a CA: the chain as PEM, leaf first, and the URL from which it can be fetched again."""

    chain: str = attrs.field(repr=False)
    url: str


class RenewalInfo(msgspec.Struct, frozen=True, kw_only=True):
    """When a CA wants a certificate to be renewed (RFC 9773 section 4.2).

    Times are timezone-aware, and `start` is before `end`.
    """

    start: datetime
    end: datetime
    explanation: str = ""  # URL of a page for people; empty if the CA gives none
    ask_again: float  # seconds, clamped to sensible limits


class IssuerFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What a CA says about itself in its directory (RFC 8555 section 7.1.1), and our account there."""

    caa_identities: tuple[str, ...] = ()
    profiles: Mapping[str, str] = {}  # name to description; empty if the CA has none
    renewal_info: bool = False  # whether it supports RFC 9773
    account: str = ""  # URL of our account
    private_ca: bool = False  # whether it signs without validating names
    new_ca_since: int = 0  # when the issuer began to use this CA instead of another, in Unix milliseconds


class Trust(msgspec.Struct, frozen=True, kw_only=True):
    """The trust bundle of a private CA, in PEM: its root certificates (`roots`) and its CRLs (`revoked`).

    The CRLs expire after 14 days, so fetch them daily.
    """

    roots: str
    revoked: str  # a list of what was revoked for each of its CAs


class Issuer(Protocol):
    """A CA with our account there, which all nodes share through storage.

    Raises only IssuanceFailed (with the CA's problem document), IssuerRateLimited, IssuerUnavailable and, if the
    account has to be read or written and can't be, StorageUnavailable and StorageDenied. Once the account is known,
    storage is needed only if the CA rejects the account.

    An order takes these steps: `place` or `find`, `challenges`, `answer`, `look` until the names are valid, `finalize`,
    `look` until there is a certificate, `download`. Each can be repeated, by another process too. Those that return an
    order raise IssuanceFailed with the CA's reasons if it can't succeed any more.

    A CA that is busy or away is asked again, but not after `until`, a monotonic time: callers cancel what takes longer,
    and would not learn why.
    """

    @property
    def at_once(self) -> int:
        """How many orders the CA works on at once: up to `max_orders`, as far as it takes them."""

    def slot(self) -> AbstractAsyncContextManager[object]:
        """Wait for a free slot: the CA has `at_once` of them. Orders are placed inside this block.

        Any task may leave it.
        """

    def counted(self) -> AbstractContextManager[None]:
        """Count the order that is carried out in this block, by its outcome."""

    async def place(self, request: OrderRequest, until: float) -> CaOrder:
        """Place an order that no other certificate needs: CAs return a pending one again for the same names."""

    async def find(self, url: str, request: OrderRequest, until: float) -> CaOrder | None:
        """Return an order that an earlier process has placed; None if it is of no use any more."""

    def reserve(self, order: CaOrder) -> AbstractContextManager[None]:
        """Keep an order for one certificate while the block runs, which is until the CA has the CSR."""

    def is_awaited(self, order: CaOrder) -> bool:
        """Return whether another certificate waits for a reserved order."""

    async def challenges(self, order: CaOrder, request: OrderRequest, type: str, until: float) -> Sequence[Challenge]:
        """Return what is still to be proved, by challenges of that type. Raises OrderLost if that is impossible."""

    async def answer(self, order: CaOrder, challenges: Sequence[Challenge], until: float) -> CaOrder:
        """Tell the CA that these are in place, again and again while it has looked in vain."""

    async def look(self, order: CaOrder, until: float) -> CaOrder:
        """Ask how far an order is."""

    async def finalize(self, order: CaOrder, request: OrderRequest, until: float) -> CaOrder:
        """Send the CSR: a second time only if the CA has evidently not accepted it.

        A private CA raises InvalidRequest for a CSR with other identities, and CertificateRejected.
        """

    async def download(self, order: CaOrder, request: OrderRequest, until: float) -> IssuedChain:
        """Fetch the certificate, which has passed domain/validation.py. Raises OrderLost if it does not pass."""

    async def give_up(self, challenges: Sequence[Challenge]) -> None:
        """Tell the CA that nobody will prove these. Raises no errors of the CA."""

    async def check(self, until: float = math.inf) -> None:
        """Check that the CA responds and accepts our account; create the account if there is none yet.

        Raises DirectoryUnavailable if the CA could not even be asked about the account.
        """

    async def read_account(self) -> None:
        """Check that the stored account, if any, can be read. Does not contact the CA."""

    async def revoke(
        self, certificate: str, reason: int | None = None, *, private_key: str = "", until: float = math.inf
    ) -> bool:
        """Revoke a PEM leaf, and return whether it was valid until then: not if it had been revoked, or has expired.

        The request is signed with the account's key, or with the certificate's own if `private_key` (PEM) is given (RFC
        8555 section 7.6). `reason` is a code from RFC 5280 section 5.3.1.
        """

    async def renewal_info(self, certificate_id: str, until: float = math.inf) -> RenewalInfo | None:
        """Ask when to renew the certificate with an identifier as in RFC 9773 section 4.1.

        Returns None if the CA offers no renewal information, or none for that certificate.
        """

    async def facts(self, until: float = math.inf) -> IssuerFacts:
        """Return what the CA says about itself; create the account if there is none yet."""

    async def trust(self) -> Trust | None:
        """Return what others need to judge its certificates; None for a CA that says so elsewhere."""
