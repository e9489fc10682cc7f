"""Creates and restores backups of storage. A decrypted backup is gzip-compressed JSON Lines.

| line | content |
|---|---|
| first | `{"acme_manager_backup": 1, "id": …, "made": …}` |
| others | `{"below": "certificate_prefix", "key": "alice/letsencrypt/example.com", "versions": [{…}, …]}`: one secret |
| last | `{"secrets": 1234, "format": 4}`: their number, and the version of records in storage (domain/formats.py) |

Keys are relative, so a backup can be restored below other prefixes. Versions are oldest first, and the newest is null
if the secret was deleted.
"""

from __future__ import annotations

import json
import secrets
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from math import nan
from typing import Any, Literal

import attrs
import msgspec
import structlog
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, Gauge

from acme_manager.config.model import VaultConfig
from acme_manager.domain import formats
from acme_manager.domain.bulk_operation import Operation, OperationState
from acme_manager.domain.formats import RECORD_OWNER
from acme_manager.domain.times import rfc3339
from acme_manager.errors import BackupInvalid, Conflict, StaleVersion, Unavailable
from acme_manager.observability.metrics import PREFIX
from acme_manager.ports.storage import Storage
from acme_manager.ring.fence_store import StoredFence
from acme_manager.ring.storage_guard.identity import StorageIdentity, identity_from_json
from acme_manager.storage import keys
from acme_manager.storage.keys import clean_prefix
from acme_manager.storage.records import Records
from acme_manager.util.concurrency import together

_log = structlog.get_logger(__name__)

Prefix = Literal["certificate_prefix", "token_prefix"]

_LAYOUT = 1
_GZIP = 31  # selects the gzip container in zlib


class BackupStart(msgspec.Struct, frozen=True, kw_only=True):
    """The first line of a backup. `id` is random, and `made` is when the backup began."""

    acme_manager_backup: int = _LAYOUT
    id: str
    made: str


class StoredSecret(msgspec.Struct, frozen=True, kw_only=True):
    """A secret with its readable versions. `key` is its path relative to the prefix that `below` names."""

    below: Prefix
    key: str
    versions: list[dict[str, Any] | None]


class BackupEnd(msgspec.Struct, frozen=True, kw_only=True):
    """The last line of a backup: the number of secrets, and the storage format version."""

    secrets: int
    format: int


def prefixes_of(vault: VaultConfig) -> Mapping[Prefix, str]:
    """Return the storage prefixes that a backup covers, by their names in the configuration."""
    return {
        "certificate_prefix": clean_prefix(vault.certificate_prefix),
        "token_prefix": clean_prefix(vault.token_prefix),
    }


def check_format(format: int, what: str) -> None:
    """Raise BackupInvalid if the data format is newer than this release can read."""
    if format > formats.NEWEST:
        raise BackupInvalid(
            f"{what} has data format {format}, but this release reads only formats up to {formats.NEWEST}: use the "
            "release that wrote the data, or a newer release"
        )


class BackupWriter:
    """Serializes and compresses the lines of a backup, and sends the result in chunks."""

    def __init__(self, send: Callable[[bytes], Awaitable[None]]) -> None:
        self._send = send
        self._press = zlib.compressobj(wbits=_GZIP)

    async def write(self, line: msgspec.Struct) -> None:
        """Append a record as one JSON line."""
        # Not msgspec's encoder: it refuses numbers beyond 64 bits, which other programs may have stored.
        chunk = self._press.compress(json.dumps(msgspec.structs.asdict(line)).encode() + b"\n")
        if chunk:
            await self._send(chunk)

    async def close(self) -> None:
        """Flush the compressor, and send the last chunk."""
        await self._send(self._press.flush())


class BackupReader:
    """Parses a decrypted backup in chunks, and passes its secrets to an optional callback. Raises BackupInvalid."""

    def __init__(self, found: Callable[[Sequence[StoredSecret]], Awaitable[None]] | None = None) -> None:
        self._found = found
        self._unpress = zlib.decompressobj(wbits=_GZIP)
        self._rest = b""
        self._start: BackupStart | None = None
        self._end: BackupEnd | None = None
        self._secrets = 0
        self.empty = True  # no certificate has been read so far

    async def take(self, piece: bytes) -> None:
        """Decompress and parse the next chunk of the backup."""
        try:
            *lines, self._rest = (self._rest + self._unpress.decompress(piece)).split(b"\n")
            parsed = (self._read(json.loads(line)) for line in lines)
            secrets = [secret for secret in parsed if secret is not None]
        except (zlib.error, ValueError) as error:  # includes msgspec's errors
            raise BackupInvalid(
                f"this is not a backup of ACME Manager: {error}. Check that you specified the right file"
            ) from None
        self._secrets += len(secrets)
        self.empty &= all(secret.below == "token_prefix" or RECORD_OWNER in secret.key.split("/") for secret in secrets)
        if self._found is not None:
            await self._found(secrets)

    def close(self) -> tuple[BackupStart, BackupEnd]:
        """Return the header and the footer. Raises BackupInvalid unless the backup is complete."""
        if self._start is None or self._end is None or self._end.secrets != self._secrets:
            raise BackupInvalid("the backup is not complete: use another backup file")
        check_format(self._end.format, "the backup")
        return self._start, self._end

    def _read(self, line: dict[str, Any]) -> StoredSecret | None:
        if self._start is None:
            self._start = msgspec.convert(line, BackupStart)
            if self._start.acme_manager_backup > _LAYOUT:
                raise BackupInvalid(
                    "the backup was made by a newer release: upgrade ACME Manager to that release or later, then "
                    "restore again"
                )
        elif "versions" in line:
            return msgspec.convert(line, StoredSecret)
        else:
            self._end = msgspec.convert(line, BackupEnd)
        return None


_AT_ONCE = 8
_BATCH = 200


@attrs.define(kw_only=True, eq=False, repr=False)
class Saving:
    """Creates a backup while the nodes keep running. Needs only the permissions to list and read."""

    storage: Storage
    prefixes: Mapping[Prefix, str]
    secrets: int = 0  # read so far
    certificates: int = 0  # of these, not counting deleted ones
    tokens: int = 0
    _seen: set[str] = attrs.field(factory=set, init=False)  # already read, or excluded

    async def run(self, start: BackupStart, send: Callable[[bytes], Awaitable[None]]) -> None:
        """Read all secrets, and send the backup in chunks. Raises StorageUnavailable, StorageDenied, BackupInvalid.

        No secret is older than the start of the backup, but some may be newer. So the server's own records come first:
        operations, orders and change logs list pending work on certificates, and repeating that work is harmless.
        """
        await self._format()
        writer = BackupWriter(send)
        await writer.write(start)
        certificate_prefix = self.prefixes["certificate_prefix"]
        token_prefix = self.prefixes["token_prefix"]
        internal_prefix = keys.ours_prefix(certificate_prefix)
        self._seen = self._left_out()
        # The second round finds what was moved during the first, and what a standby of Vault did not have yet.
        for _ in range(2):
            await self._folder(internal_prefix, writer)
            await self._folder(certificate_prefix, writer, skip=internal_prefix)
            await self._folder(token_prefix, writer)
        await writer.write(BackupEnd(secrets=self.secrets, format=await self._format()))
        await writer.close()

    def _left_out(self) -> set[str]:
        """Return the keys that a restored cluster recreates. `_back_up_folder` also excludes the index snapshot.

        These are the cluster's identity, its leader record, and the head of the audit log, which might not match the
        segments by then.
        """
        prefix = self.prefixes["certificate_prefix"]
        return {keys.IDENTITY.at(prefix), keys.FENCE.at(prefix), keys.AUDIT_HEAD.at(prefix)}

    async def _folder(self, folder: str, to: BackupWriter, skip: str = "") -> None:
        """Write the secrets in a folder that have not been read yet.

        Keys are read in reverse order: the audit log loses its oldest segments, and must not have a gap.
        """
        snapshot_prefix = keys.PICTURE.at(self.prefixes["certificate_prefix"]) + "/"
        listed_keys = [key for key in await self.storage.list(folder, skip=skip) if not key.startswith(snapshot_prefix)]
        unread_keys = [key for key in reversed(listed_keys) if key not in self._seen]
        for offset in range(0, len(unread_keys), _BATCH):
            for secret in await together(self._read, unread_keys[offset : offset + _BATCH], at_once=_AT_ONCE):
                if secret is not None:
                    self._count(secret)
                    await to.write(secret)

    async def _read(self, key: str) -> StoredSecret | None:
        """Return a secret with its history, or None if no version can be read."""
        newest = await self.storage.get(key)
        if newest.version:
            self._seen.add(key)
        earlier = [] if newest.version <= 1 else await self.storage.versions(key)
        numbers = [info.version for info in earlier if info.version < newest.version and not info.destroyed]
        values = [(await self.storage.get(key, number)).value for number in numbers]
        history = [dict(value) for value in values if value is not None]
        if newest.value is None and not history:
            return None
        latest = None if newest.value is None else dict(newest.value)
        prefix_name = self._prefix_of(key)
        return StoredSecret(
            below=prefix_name, key=key.removeprefix(self.prefixes[prefix_name] + "/"), versions=[*history, latest]
        )

    def _prefix_of(self, key: str) -> Prefix:
        """Return the name of the prefix that contains a key; the longer prefix if they are nested."""
        matching = [name for name, prefix in self.prefixes.items() if key.startswith(prefix + "/")]
        return max(matching, key=lambda name: len(self.prefixes[name]))

    def _count(self, secret: StoredSecret) -> None:
        self.secrets += 1
        exists = secret.versions[-1] is not None
        path = f"{self.prefixes[secret.below]}/{secret.key}"
        if exists and secret.below == "token_prefix":
            self.tokens += 1
        elif exists and keys.certificate_id_from_key(self.prefixes["certificate_prefix"], path):
            self.certificates += 1

    async def _format(self) -> int:
        """Return the storage format version. Raises BackupInvalid if it is too new, or a restore is unfinished."""
        record = (await self.storage.get(keys.IDENTITY.at(self.prefixes["certificate_prefix"]))).value
        identity = StorageIdentity(id="none") if record is None else identity_from_json(record)
        check_format(identity.format, "storage")
        if identity.restoring:
            raise BackupInvalid(
                "a restore into this storage has not finished: wait for the restore, or run it again if it was "
                "interrupted"
            )
        return identity.format


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Restoring:
    """Restores a backup into empty storage. An interrupted restore resumes where it stopped.

    Storage first gets a new identity, which keeps nodes from using it until the restore has finished. There is no
    leader record: the first node to start founds the cluster, whatever its name.
    """

    storage: Storage
    prefixes: Mapping[Prefix, str]

    async def begin(self, start: BackupStart, end: BackupEnd, *, replacing: bool, empty: bool) -> None:
        """Prepare storage. Raises Conflict if it holds anything but an interrupted restore of this backup.

        With `replace_existing`, existing data is purged with all its versions. That is refused if a leader is still
        using the storage, or if an empty backup of unused storage would erase certificates or tokens.
        """
        identity, _ = await self._records.read_identity()
        if identity is not None and identity.restoring == start.id:
            _log.info("continuing an interrupted restore")
            return
        existing_keys = [key for prefix in self.prefixes.values() for key in await self.storage.list(prefix)]
        if existing_keys and not replacing:
            raise Conflict(
                f"storage already has secrets ({len(existing_keys)}) below {' and '.join(self.prefixes.values())}, "
                f"such as {existing_keys[0]}. Restore into empty storage (see backup.md in the manual), or stop all "
                "nodes and add -backup.replace to erase the existing data"
            )
        if empty and end.format == formats.FIRST and not all(RECORD_OWNER in key.split("/") for key in existing_keys):
            raise Conflict(
                "the backup has no certificates: it was made from a storage location that no node had used. "
                "Restoring this backup would erase your data: use another backup file"
            )
        leader = await self._records.leader() if existing_keys else None
        if leader:
            raise Conflict(f"node '{leader}' is the leader of a cluster that uses this storage: stop all nodes first")
        await together(self.storage.purge, existing_keys, at_once=_AT_ONCE)
        identity = StorageIdentity(id=secrets.token_hex(8), format=end.format, restoring=start.id)
        if not await self._records.claim(identity):
            raise Conflict("another process is writing to this storage: stop all nodes and other restores first")

    async def write(self, found: Sequence[StoredSecret]) -> None:
        """Write the secret versions that storage lacks. Raises StaleVersion if another process writes too."""
        await together(self._write, found, at_once=_AT_ONCE)

    async def end(self) -> None:
        """Release storage to the nodes. Bulk operations are paused: they may have been stopped since the backup."""
        operations = Records(self.storage, self.prefixes["certificate_prefix"], keys.OPERATION, Operation)
        for operation in (await operations.all()).values():
            if operation.state is OperationState.RUNNING:
                await operations.put(operation.moved_to(OperationState.PAUSED, operation.since), operation.id)
        identity, version = await self._records.read_identity()
        if identity is not None:
            await self._records.write_identity(replace(identity, restoring=""), version)

    async def _write(self, secret: StoredSecret) -> None:
        key = f"{self.prefixes[secret.below]}/{secret.key}"
        for number in range((await self.storage.get(key)).version, len(secret.versions)):
            await self.storage.put(key, secret.versions[number] or {}, expected=number)
        if secret.versions[-1] is None:
            await self.storage.delete(key)

    @property
    def _records(self) -> StoredFence:
        prefix = self.prefixes["certificate_prefix"]
        return StoredFence(self.storage, keys.FENCE.at(prefix), keys.IDENTITY.at(prefix))


_NEVER = datetime.fromtimestamp(0, UTC)


@asynccontextmanager
async def noting_backup(storage: Storage, prefix: str, at: datetime, interval: float) -> AsyncIterator[None]:
    """Record in storage that the block has made a backup. An interval of 0 means unscheduled: nothing is recorded.

    A failure before the first successful backup is recorded too, so that it raises an alert.
    """
    try:
        yield
    except Exception:
        await _note(storage, prefix, _NEVER, interval)  # noqa: ASYNC120 it raises nothing
        raise
    await _note(storage, prefix, at, interval)


async def _note(storage: Storage, prefix: str, at: datetime, interval: float) -> None:
    if not interval:
        return
    key = keys.LAST_BACKUP.at(prefix)
    record = {"owner": RECORD_OWNER, "at": rfc3339(at), "interval": interval}
    try:
        stored = await storage.get(key)
        if at != _NEVER or stored.value is None:
            await storage.put(key, record, expected=stored.version)
    except (StaleVersion, Unavailable) as error:
        _log.warning(
            "backup time not saved to storage, so the backup metrics and alerts won't count this backup. The backup "
            "itself is not affected. Check that storage is reachable and unsealed",
            error=str(error),
        )


class BackupNote(msgspec.Struct, frozen=True):
    """The time of the last scheduled backup, and the seconds between backups (0 if they are not scheduled)."""

    at: datetime
    interval: float

    @property
    def last(self) -> datetime | None:
        """The time of the last backup, or None if no backup has succeeded."""
        return None if self.at == _NEVER else self.at

    def late(self, now: datetime) -> bool:
        """Return True if the next backup is overdue by more than half of the interval."""
        return self.interval > 0 and now > self.at + timedelta(seconds=1.5 * self.interval)


class LatestBackup:
    """Exports the last backup's record as metrics.

    Both gauges are 0 without scheduled backups, and NaN until the record has been read from storage.
    """

    def __init__(self, registry: CollectorRegistry, storage: Storage, prefix: str) -> None:
        self._storage = storage
        self._prefix = prefix
        self.note: BackupNote | None = None
        timestamp_help = (
            "Unix time of the last scheduled backup by acme-manager-server backup; 0 if there has been none"
        )
        interval_help = "Expected seconds between scheduled backups, from -backup.interval"
        self._at = Gauge(f"{PREFIX}_backup_last_success_timestamp_seconds", timestamp_help, registry=registry)
        self._interval = Gauge(f"{PREFIX}_backup_interval_seconds", interval_help, registry=registry)
        self._at.set(nan)
        self._interval.set(nan)

    async def look(self) -> None:
        """Read the record and update the gauges. While storage is unavailable, the previous values stay."""
        with suppress(Unavailable):
            stored = (await self._storage.get(keys.LAST_BACKUP.at(self._prefix))).value or {}
            with suppress(LookupError, ValueError, TypeError):  # the record was edited manually
                interval = float(stored.get("interval", 0))
                record = BackupNote(datetime.fromisoformat(stored["at"]), interval) if stored else None
                self.note = record
                self._interval.set(record.interval if record else 0.0)
                self._at.set(record.at.timestamp() if record else 0.0)
