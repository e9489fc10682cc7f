"""Records the last downloads of each certificate, and the last use of each token.

Any node serves reads, but only the leader writes to the shared map. So the other nodes publish their records as a node
attribute: gossip carries attributes anyway, as securely as everything else, every node may publish them at any time,
and a new leader finds them. This avoids a route that would need its own secret. Records are few, because the same
caller is recorded once in five minutes. Nothing depends on them, and any excess is dropped.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, suppress
from datetime import datetime, timedelta
from itertools import islice

import msgspec
import structlog
import trio
from msgspec.json import decode, encode
from msgspec.structs import astuple

from acme_manager.domain.certificate import CertificateId
from acme_manager.domain.times import from_milliseconds, milliseconds
from acme_manager.errors import InvalidRequest, Unavailable
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import RingPort
from acme_manager.services.state.state import State
from acme_manager.services.state.tables import Entries, Fact
from acme_manager.util.concurrency import Gently

_log = structlog.get_logger(__name__)

FACT = "fetches"
_MOST = 3
_AGAIN = 300_000  # for the same caller
_KEPT = timedelta(days=90)
_MONTH = timedelta(days=32)
_DAY = timedelta(days=1)
_LONGEST = 90  # of a program's name, and of its address including a proxy's
_MOST_WAITING = 20_000  # on this node
_MOST_BYTES = 48 * 1024  # a node attribute takes at most 64 KiB
_PAUSE = 4.0
_BETWEEN = 10.0  # gives the leader time to see a node's previous batch

Note = tuple[str, "Fetch"]  # the certificate's key, and its download


class Fetch(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A caller, and when it last received the certificate (give or take five minutes), in Unix milliseconds.

    `by` is as in the audit log: `token <id>`, `ACME account <id>`. `program` is the product that the caller claims to
    be: `curl/8.5.0`.
    """

    by: str
    address: str
    program: str
    at: int

    @property
    def when(self) -> datetime:
        """The time, in UTC."""
        return from_milliseconds(self.at)

    @property
    def caller(self) -> tuple[str, str, str]:
        """The fields that identify the caller."""
        return self.by, self.address, self.program

    def is_before(self, issued_at: int) -> bool:
        """Return whether the download was before the certificate issued at that time existed."""
        return self.at + _AGAIN < issued_at


class Fetches:
    """Logs certificate downloads and token use. Any node records them, and the leader writes them to the shared map.

    Enter `subscribed` and start `flush_forever` before use.
    """

    def __init__(self, ring: RingPort, state: State, clock: Clock) -> None:
        self._ring = ring
        self._state = state
        self._clock = clock
        self._waiting: dict[tuple[str, tuple[str, str, str]], Fetch] = {}  # by the certificate's key and the caller
        self._shared = Entries(ring, "fetch/", lambda _, value: decode(value, type=list[Fetch]))  # by key
        self._fact = Fact(ring, FACT)
        self._batches: dict[str, bytes] = {}  # the latest batch of each node
        self._next_batch = -math.inf  # trio.current_time() from which it may be sent

    def of(self, id: CertificateId) -> Sequence[Fetch]:
        """Return the last three callers, latest first."""
        return self._shared.get(id.key) or ()

    def note(self, id: CertificateId, *, by: str, address: str, user_agent: str) -> None:
        """Record a download of a certificate. Never raises, and takes microseconds."""
        now = milliseconds(self._clock.now())
        self._note(id.key, Fetch(by=by, address=address[:_LONGEST], program=program_of(user_agent), at=now))

    def note_use(self, token: str) -> None:
        """Record a use of a token, once a day. Never raises, and takes microseconds."""
        self._note(token, Fetch(by="", address="", program="", at=milliseconds(self._clock.now())))

    def last_use(self, token: str) -> datetime | None:
        """Return a token's last use, give or take a day; None if it was unused for longer than a monthly job's
        interval.
        """
        since = self._clock.passed() - _MONTH
        return next((use.when for use in self._shared.get(token) or () if use.when > since), None)

    def _note(self, key: str, fetch: Fetch) -> None:
        pending_key = key, fetch.caller
        recorded = self._shared.get(key) or ()
        if pending_key not in self._waiting and len(self._waiting) < _MOST_WAITING and _with(fetch, recorded):
            self._waiting[pending_key] = fetch

    def following(self) -> AbstractContextManager[None]:
        """Receive the batches of other nodes while the block runs."""
        return self._fact.watched_by(self._told)

    async def run(self) -> None:
        """Write the records while this node leads, else publish them for the leader. Never returns."""
        while True:
            await trio.sleep(_PAUSE)
            with suppress(Unavailable):  # no longer the leader
                await self.look()

    async def look(self) -> None:
        """Write the pending records as the leader, or publish them for the leader. Raises NotLeader, NoQuorum."""
        if self._ring.leads():
            pending = self._waiting
            self._waiting = {}
            batches = self._batches
            self._batches = {}
            await self._write((key, fetch) for (key, _), fetch in pending.items())
            for batch in batches.values():
                await self._write(_decode_batch(batch))
        elif self._waiting and trio.current_time() >= self._next_batch:
            self._next_batch = trio.current_time() + _BETWEEN
            self._hand_in()

    async def forget_old(self) -> None:
        """As the leader, drop records older than 90 days or of deleted objects. Raises NotLeader, NoQuorum."""
        cutoff = milliseconds(self._clock.passed() - _KEPT)
        await self._shared.tidy(lambda key, fetches: not fetches or fetches[0].at < cutoff or not self._is_there(key))

    def _is_there(self, key: str) -> bool:
        return (self._state.certificates if "/" in key else self._state.tokens).get(key) is not None

    def _hand_in(self) -> None:
        records: list[bytes] = []
        size = 0
        for (key, _), fetch in self._waiting.items():
            record = encode([key, *astuple(fetch)])
            size += len(record) + 1
            if size > _MOST_BYTES:
                break
            records.append(record)
        for pending_key in tuple(islice(self._waiting, len(records))):
            del self._waiting[pending_key]
        self._fact.tell(b"[" + b",".join(records) + b"]")

    def _told(self, node: str, batch: bytes | None) -> None:
        if batch is None:
            self._batches.pop(node, None)
        else:
            self._batches[node] = batch  # for the next leader; processing it twice does no harm

    async def _write(self, notes: Iterable[Note]) -> None:
        async for key, fetch in Gently(notes):
            recorded = self._shared.get(key) or ()
            if not self._is_there(key):
                continue
            merged = _with(fetch, recorded)
            if merged:
                with suppress(InvalidRequest):  # its key is too long for the map
                    self._shared.put(key, merged)


def program_of(user_agent: str) -> str:
    """Return the product that a caller claims to be, with its version."""
    program = user_agent.partition(" ")[0][:_LONGEST]
    return program if program.isprintable() else ""


def _with(fetch: Fetch, known: Sequence[Fetch]) -> list[Fetch]:
    """Return the latest callers including this one; empty if there is nothing to update."""
    min_interval_ms = _AGAIN if fetch.by else _DAY / timedelta(milliseconds=1)
    if any(other.caller == fetch.caller and fetch.at < other.at + min_interval_ms for other in known):
        return []
    others = [other for other in known if other.caller != fetch.caller]
    latest = sorted([fetch, *others], key=lambda entry: entry.at, reverse=True)[:_MOST]
    return latest if fetch in latest else []


def _decode_batch(batch: bytes) -> list[Note]:
    try:
        return [(str(key), msgspec.convert(fetch, Fetch)) for key, *fetch in decode(batch)]
    except (ValueError, TypeError) as error:
        _log.warning(
            "another node sent certificate download records that can't be decoded; these records are ignored. If this "
            "recurs, check that all nodes run the same release",
            error=str(error),
        )
        return []
