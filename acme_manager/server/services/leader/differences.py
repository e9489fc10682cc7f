"""Reports the differences between storage and the shared map: as a result, as metrics, and as a rollback notice."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from datetime import datetime, timedelta
from functools import partial

import msgspec
import structlog
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, Counter, Gauge

from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import SharedMap
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.clock_skew import should_wait_until
from acme_manager.domain.times import format_utc_time
from acme_manager.server.services.backup.inventory import (
    Inventory,
    InventoryEntry,
    describe_certificate,
    describe_token,
)
from acme_manager.server.services.runtime.readiness import HealthResults
from acme_manager.server.services.state.tables import SharedMapRecords

_log = structlog.get_logger(__name__)

_ROLLBACK_KEY = "setback"
_ROLLBACK_NOTICE_DURATION = timedelta(days=1)
_MAX_KEYS_PER_LIST = 20  # all lists must fit into one entry of the shared map
_MAX_KEYS_IN_MESSAGE = 3
_CHANGE_DESCRIPTIONS = {
    "back": "that reappeared after deletion or revocation",
    "older": "reverted to an older version",
    "lost": "lost",
}


class StorageResyncResult(msgspec.Struct, kw_only=True):
    """The result of one comparison with storage: record counts, differences from the shared map, and duration.

    Certificates are listed by key (`owner/issuer/domain`, `owner/name`), tokens by ID.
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
        """For each kind of record: its name, its count, the changed keys and the deleted keys."""
        yield "certificate", self.certificates, self.certificates_changed, self.certificates_gone
        yield "token", self.tokens, self.tokens_changed, self.tokens_gone

    @property
    def figures(self) -> dict[str, int]:
        """The result as statistics for display."""
        stats = dict[str, int]()
        for kind, count, changed, deleted in self.kinds:
            stats |= {f"{kind}s": count, f"{kind}s that differed": len(changed) + len(deleted)}
        return stats


class ResyncMetrics:
    """Metrics of successful comparisons, on the node that made them as the leader."""

    def __init__(self, registry: CollectorRegistry) -> None:
        prefix = "acme_manager_storage_resync"
        gauge = partial(Gauge, registry=registry)
        counter = partial(Counter, registry=registry)
        help_text = "Unix time at which this node, as the leader, last compared the cluster state with storage"
        self._last = gauge(f"{prefix}_last_success_timestamp_seconds", help_text)
        self._seconds = gauge(
            f"{prefix}_duration_seconds",
            "Seconds taken by the last check of the in-memory certificates and tokens against storage",
        )
        self._secret_count = gauge(
            f"{prefix}_secrets",
            "Secrets covered by the last check of the in-memory certificates and tokens against storage",
            ["kind"],
        )
        help_text = "Times that storage went back to an older state, for example because a snapshot was restored"
        self.rollbacks = counter("acme_manager_storage_setbacks", help_text)
        help_text = "Differences between storage and the cluster state that were found and resolved"
        self._changes = counter(f"{prefix}_changes", help_text, ["kind", "change"])

    def record_resync(self, result: StorageResyncResult) -> None:
        """Record a successful comparison."""
        self._last.set_to_current_time()
        self._seconds.set(result.seconds)
        for kind, count, changed, deleted in result.kinds:
            self._secret_count.labels(kind).set(count)
            self._changes.labels(kind, "changed").inc(len(changed))
            self._changes.labels(kind, "gone").inc(len(deleted))


class DifferingKeys(msgspec.Struct, frozen=True, kw_only=True):
    """The number of records of a kind that differ in one way, and the first certificate keys or token IDs."""

    kind: str  # certificate, token
    change: str  # a key of _CHANGE_DESCRIPTIONS
    count: int
    keys: tuple[str, ...]

    def __str__(self) -> str:
        more = ", …" if self.count > _MAX_KEYS_IN_MESSAGE else ""
        return (
            f"{self.kind}s {_CHANGE_DESCRIPTIONS[self.change]}: {self.count} "
            f"({', '.join(self.keys[:_MAX_KEYS_IN_MESSAGE])}{more})"
        )


class StorageRollback(msgspec.Struct, frozen=True, kw_only=True):
    """A detected rollback of storage, with the records that differ."""

    at: datetime
    found: tuple[DifferingKeys, ...]

    def __str__(self) -> str:
        differences = "; ".join(map(str, self.found)) or "nothing differs"
        return f"storage went back to an older state, noticed at {format_utc_time(self.at)}: {differences}"


class StorageRollbackTracker:
    """Keeps the latest rollback of storage in the shared map."""

    def __init__(self, shared: SharedMap, clock: Clock) -> None:
        self._entries = SharedMapRecords(shared, _ROLLBACK_KEY, StorageRollback)
        self._clock = clock

    async def report_rollback(self, previous_keys: Mapping[str, Collection[str]], result: StorageResyncResult) -> None:
        """As the leader, log and publish a rollback. `previous_keys` are the keys before the comparison, by kind."""
        differences = tuple(_classify_differences(previous_keys, result))
        truncated = tuple(replace(difference, keys=difference.keys[:_MAX_KEYS_PER_LIST]) for difference in differences)
        rollback = StorageRollback(at=self._clock.now(), found=truncated)
        _log.warning(
            "storage went back to an older state, probably through a snapshot restore. The following log lines list "
            "the changed records: check each of them",
            result=str(rollback),
        )
        for difference in differences:
            async for key in CooperativeIterator(difference.keys):
                _log.warning(
                    "record changed because storage went back to an older state. Check the item that the kind and "
                    "key fields identify, and repeat any change that was lost",
                    kind=difference.kind,
                    key=key,
                    change=difference.change,
                )
        self._entries.put("", rollback)

    def recent_rollback(self) -> StorageRollback | None:
        """Return the latest rollback, if it is recent."""
        if (rollback := self._entries.get("")) is None:
            return None
        until = rollback.at + _ROLLBACK_NOTICE_DURATION
        now = self._clock.now()
        return (
            rollback
            if should_wait_until(until.timestamp(), now.timestamp(), _ROLLBACK_NOTICE_DURATION.total_seconds())
            else None
        )

    async def health_results(self) -> HealthResults:
        """Return the component `restored` of `/ready`, which exists only after a recent rollback."""
        rollback = self.recent_rollback()
        if rollback is None:
            return {}
        return {
            "restored": (
                f"{rollback}. This notice is shown until {format_utc_time(rollback.at + _ROLLBACK_NOTICE_DURATION)}"
            )
        }


async def describe_differing_records(
    result: StorageResyncResult,
    get_certificate: Callable[[str], Certificate | None],
    get_token: Callable[[str], Token | None],
) -> Inventory:
    """Return the certificates and tokens that differed, as they were before or after the comparison."""
    inventory = dict[tuple[str, str], InventoryEntry]()
    async for key in CooperativeIterator([*result.certificates_changed, *result.certificates_gone]):
        certificate = get_certificate(key)
        if certificate is not None:
            inventory |= describe_certificate(key, certificate)
    async for token_id in CooperativeIterator([*result.tokens_changed, *result.tokens_gone]):
        token = get_token(token_id)
        if token is not None:
            inventory |= describe_token(token)
    return inventory


def _classify_differences(
    previous_keys: Mapping[str, Collection[str]], result: StorageResyncResult
) -> Iterator[DifferingKeys]:
    for kind, _, changed, deleted in result.kinds:
        reappeared = set(changed) - set(previous_keys[kind])
        reverted = set(changed) & set(previous_keys[kind])
        for change, keys in zip(_CHANGE_DESCRIPTIONS, (reappeared, reverted, deleted), strict=True):
            if keys:
                yield DifferingKeys(kind=kind, change=change, count=len(keys), keys=tuple(sorted(keys)))
