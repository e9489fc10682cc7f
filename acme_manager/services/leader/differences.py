"""Differences found by a comparison with storage: as a value, as metrics, and for a day after a restored snapshot."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from datetime import datetime, timedelta
from functools import partial

import msgspec
import structlog
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, Counter, Gauge

from acme_manager.domain.clock_skew import waits
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import SharedMap
from acme_manager.services.runtime.readiness import Findings
from acme_manager.services.state.tables import Entries
from acme_manager.util.concurrency import Gently

_log = structlog.get_logger(__name__)

_KEY = "setback"
_SHOWN = timedelta(days=1)
_MOST = 20  # keys in each list: all lists must fit into one entry of the shared map
_NAMED = 3  # of them, in a sentence
_WORDS = {
    "back": "that reappeared after deletion or revocation",
    "older": "reverted to an older version",
    "lost": "lost",
}


class Resync(msgspec.Struct, kw_only=True):
    """One comparison: how much is in storage, what of it the shared map did not know, and how long it took.

    Certificates are listed by key (`owner/issuer/domain`, `owner/name`), tokens by id.
    """

    certificates: int = 0
    tokens: int = 0
    certificates_changed: list[str] = []  # including new ones
    certificates_gone: list[str] = []
    tokens_changed: list[str] = []
    tokens_gone: list[str] = []
    seconds: float = 0.0

    @property
    def kinds(self) -> Iterator[tuple[str, int, list[str], list[str]]]:
        """Each kind of record: how many there are, which were changed, and which are gone."""
        yield "certificate", self.certificates, self.certificates_changed, self.certificates_gone
        yield "token", self.tokens, self.tokens_changed, self.tokens_gone

    @property
    def figures(self) -> dict[str, int]:
        """What people are told about it."""
        found = dict[str, int]()
        for kind, there, changed, gone in self.kinds:
            found |= {f"{kind}s": there, f"{kind}s that differed": len(changed) + len(gone)}
        return found


class ResyncMetrics:
    """Metrics of successful comparisons, on the node that made them as the leader."""

    def __init__(self, registry: CollectorRegistry) -> None:
        prefix = "acme_manager_storage_resync"
        gauge, counter = partial(Gauge, registry=registry), partial(Counter, registry=registry)
        told = "Unix time at which this node, as the leader, last compared the cluster state with storage"
        self._last = gauge(f"{prefix}_last_success_timestamp_seconds", told)
        self._seconds = gauge(
            f"{prefix}_duration_seconds",
            "Seconds taken by the last check of the in-memory certificates and tokens against storage",
        )
        self._found = gauge(
            f"{prefix}_secrets",
            "Secrets covered by the last check of the in-memory certificates and tokens against storage",
            ["kind"],
        )
        told = "Times that storage went back to an older state, for example because a snapshot was restored"
        self.rollbacks = counter("acme_manager_storage_setbacks", told)
        told = "Differences between storage and the cluster state that were found and resolved"
        self._changes = counter(f"{prefix}_changes", told, ["kind", "change"])

    def note(self, done: Resync) -> None:
        """Record a successful comparison."""
        self._last.set_to_current_time()
        self._seconds.set(done.seconds)
        for kind, there, changed, gone in done.kinds:
            self._found.labels(kind).set(there)
            self._changes.labels(kind, "changed").inc(len(changed))
            self._changes.labels(kind, "gone").inc(len(gone))


class DifferingKeys(msgspec.Struct, frozen=True, kw_only=True):
    """How many records of a kind differ in one way, and the first of them: certificates by key, tokens by id."""

    kind: str  # certificate, token
    change: str  # a key of _WORDS
    count: int
    keys: tuple[str, ...]

    def __str__(self) -> str:
        more = ", …" if self.count > _NAMED else ""
        return f"{self.kind}s {_WORDS[self.change]}: {self.count} ({', '.join(self.keys[:_NAMED])}{more})"


class StorageRollback(msgspec.Struct, frozen=True, kw_only=True):
    """One time that storage went back."""

    at: datetime
    found: tuple[DifferingKeys, ...]

    def __str__(self) -> str:
        differences = "; ".join(map(str, self.found)) or "nothing differs"
        return f"storage went back to an older state, noticed at {self.at:%Y-%m-%d %H:%M} UTC: {differences}"


class StorageRollbacks:
    """The latest rollback of storage, in the shared map."""

    def __init__(self, shared: SharedMap, clock: Clock) -> None:
        self._entries = Entries(shared, _KEY, StorageRollback)
        self._clock = clock

    async def report(self, known: Mapping[str, Collection[str]], done: Resync) -> None:
        """As the leader, tell everybody what a comparison has found. `known`: the keys before it, by kind."""
        found = tuple(_differences(known, done))
        first = tuple(replace(some, keys=some.keys[:_MOST]) for some in found)
        rollback = StorageRollback(at=self._clock.now(), found=first)
        _log.warning(
            "storage went back to an older state, probably through a snapshot restore. The following log lines list "
            "the changed records: check each of them",
            result=str(rollback),
        )
        for some in found:
            async for key in Gently(some.keys):
                _log.warning(
                    "record changed because storage went back to an older state. Check the item that the kind and "
                    "key fields identify, and repeat any change that was lost",
                    kind=some.kind,
                    key=key,
                    change=some.change,
                )
        self._entries.put("", rollback)

    def latest(self) -> StorageRollback | None:
        """Return the latest one, if it is recent."""
        if (rollback := self._entries.get("")) is None:
            return None
        until, now = rollback.at + _SHOWN, self._clock.now()
        return rollback if waits(until.timestamp(), now.timestamp(), _SHOWN.total_seconds()) else None

    async def findings(self) -> Findings:
        """Return it as a part of `/ready`, which is only there when there is something to say."""
        rollback = self.latest()
        if rollback is None:
            return {}
        return {"restored": f"{rollback}. This notice is shown until {rollback.at + _SHOWN:%Y-%m-%d %H:%M} UTC"}


def _differences(known: Mapping[str, Collection[str]], done: Resync) -> Iterator[DifferingKeys]:
    for kind, _, changed, gone in done.kinds:
        back, older = set(changed) - set(known[kind]), set(changed) & set(known[kind])
        for change, keys in zip(_WORDS, (back, older, gone), strict=True):
            if keys:
                yield DifferingKeys(kind=kind, change=change, count=len(keys), keys=tuple(sorted(keys)))
