"""Backups: how they are made of storage, and restored. Once decrypted, one is lines of JSON, compressed by gzip.

| line | is |
|---|---|
| first | `{"acme_manager_backup": 1, "id": …, "made": …}` |
| others | `{"below": "certificate_prefix", "key": "alice/letsencrypt/example.com", "versions": [{…}, …]}`: one secret |
| last | `{"secrets": 1234, "format": 4}`: their number, and the version of records in storage (domain/formats.py) |

So storage may have other prefixes when it is restored. Versions are oldest first, and the newest is null if the secret
was deleted.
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
_GZIP = 31  # zlib's number for it


class BackupStart(msgspec.Struct, frozen=True, kw_only=True):
    """The first line. `id` is random, `made` is when the backup began."""

    acme_manager_backup: int = _LAYOUT
    id: str
    made: str


class StoredSecret(msgspec.Struct, frozen=True, kw_only=True):
    """A secret with the versions that could be read; `key` is its path below the prefix."""

    below: Prefix
    key: str
    versions: list[dict[str, Any] | None]


class BackupEnd(msgspec.Struct, frozen=True, kw_only=True):
    """The last line."""

    secrets: int
    format: int


def prefixes_of(vault: VaultConfig) -> Mapping[Prefix, str]:
    """Return the paths that a backup is of, by their names in the configuration."""
    return {
        "certificate_prefix": clean_prefix(vault.certificate_prefix),
        "token_prefix": clean_prefix(vault.token_prefix),
    }


def check_format(format: int, what: str) -> None:
    """Raise BackupInvalid if a newer release has written what this one would have to read."""
    if format > formats.NEWEST:
        raise BackupInvalid(
            f"{what} has data format {format}, but this release reads only formats up to {formats.NEWEST}: use the "
            "release that wrote the data, or a newer release"
        )


class BackupWriter:
    """Sends the content of a backup in pieces."""

    def __init__(self, send: Callable[[bytes], Awaitable[None]]) -> None:
        self._send, self._press = send, zlib.compressobj(wbits=_GZIP)

    async def write(self, line: msgspec.Struct) -> None:
        """Add a line."""
        # Not msgspec's encoder: it refuses numbers beyond 64 bits, which other programs may have stored.
        if piece := self._press.compress(json.dumps(msgspec.structs.asdict(line)).encode() + b"\n"):
            await self._send(piece)

    async def close(self) -> None:
        """Send the rest."""
        await self._send(self._press.flush())


class BackupReader:
    """Takes the content of a backup in pieces, and passes on its secrets if they are wanted. Raises BackupInvalid."""

    def __init__(self, found: Callable[[Sequence[StoredSecret]], Awaitable[None]] | None = None) -> None:
        self._found, self._unpress, self._rest = found, zlib.decompressobj(wbits=_GZIP), b""
        self._start: BackupStart | None = None
        self._end: BackupEnd | None = None
        self._secrets, self.empty = 0, True  # empty: it has no certificates

    async def take(self, piece: bytes) -> None:
        """Read on."""
        try:
            *lines, self._rest = (self._rest + self._unpress.decompress(piece)).split(b"\n")
            secrets = [secret for line in lines if (secret := self._read(json.loads(line))) is not None]
        except (zlib.error, ValueError) as error:  # msgspec's error is one
            raise BackupInvalid(
                f"this is not a backup of ACME Manager: {error}. Check that you specified the right file"
            ) from None
        self._secrets += len(secrets)
        self.empty &= all(one.below == "token_prefix" or RECORD_OWNER in one.key.split("/") for one in secrets)
        if self._found is not None:
            await self._found(secrets)

    def close(self) -> tuple[BackupStart, BackupEnd]:
        """Return the first line and the last. Raises BackupInvalid unless the backup is complete."""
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
_BATCH = 200  # secrets in memory


@attrs.define(kw_only=True, eq=False, repr=False)
class Saving:
    """Makes a backup while nodes go on working. Needs only the rights to list and to read."""

    storage: Storage
    prefixes: Mapping[Prefix, str]
    secrets: int = 0  # read so far
    certificates: int = 0  # of these, not counting deleted ones
    tokens: int = 0
    _seen: set[str] = attrs.field(factory=set, init=False)  # what has been read

    async def run(self, start: BackupStart, send: Callable[[bytes], Awaitable[None]]) -> None:
        """Read everything, and send it in pieces. Raises StorageUnavailable, StorageDenied, BackupInvalid.

        No secret is older than when the backup began, but some may be newer. So our own records come first: operations,
        orders and notes say what is still to be done with certificates, and doing it again is harmless.
        """
        await self._format()
        to = BackupWriter(send)
        await to.write(start)
        certificates, tokens = self.prefixes["certificate_prefix"], self.prefixes["token_prefix"]
        ours = keys.ours_prefix(certificates)
        self._seen = self._left_out()
        # The second round finds what was moved during the first, and what a standby of Vault did not have yet.
        for _ in range(2):
            await self._folder(ours, to)
            await self._folder(certificates, to, skip=ours)
            await self._folder(tokens, to)
        await to.write(BackupEnd(secrets=self.secrets, format=await self._format()))
        await to.close()

    def _left_out(self) -> set[str]:
        """Return what a restored cluster makes anew, besides the picture of its certificates (`_folder`).

        That is its identity, who leads it, and the head of the audit log, which might not fit the segments by then.
        """
        prefix = self.prefixes["certificate_prefix"]
        return {keys.IDENTITY.at(prefix), keys.FENCE.at(prefix), keys.AUDIT_HEAD.at(prefix)}

    async def _folder(self, folder: str, to: BackupWriter, skip: str = "") -> None:
        """Write the secrets in a folder that have not been seen yet.

        The last come first: the audit log loses its oldest segments, and must not have a gap.
        """
        picture = keys.PICTURE.at(self.prefixes["certificate_prefix"]) + "/"
        there = [key for key in await self.storage.list(folder, skip=skip) if not key.startswith(picture)]
        found = [key for key in reversed(there) if key not in self._seen]
        for first in range(0, len(found), _BATCH):
            for secret in await together(self._read, found[first : first + _BATCH], at_once=_AT_ONCE):
                if secret is not None:
                    self._count(secret)
                    await to.write(secret)

    async def _read(self, key: str) -> StoredSecret | None:
        """Return a secret with its history; None if nothing of it can be read."""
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
        below = self._prefix_of(key)
        return StoredSecret(below=below, key=key.removeprefix(self.prefixes[below] + "/"), versions=[*history, latest])

    def _prefix_of(self, key: str) -> Prefix:
        """Return the prefix that a secret is below; the longer one if it is inside the other."""
        found = [name for name, prefix in self.prefixes.items() if key.startswith(prefix + "/")]
        return max(found, key=lambda name: len(self.prefixes[name]))

    def _count(self, secret: StoredSecret) -> None:
        self.secrets += 1
        exists, path = secret.versions[-1] is not None, f"{self.prefixes[secret.below]}/{secret.key}"
        if exists and secret.below == "token_prefix":
            self.tokens += 1
        elif exists and keys.certificate_id_from_key(self.prefixes["certificate_prefix"], path):
            self.certificates += 1

    async def _format(self) -> int:
        """Return the version of records in storage."""
        found = (await self.storage.get(keys.IDENTITY.at(self.prefixes["certificate_prefix"]))).value
        identity = StorageIdentity(id="none") if found is None else identity_from_json(found)
        check_format(identity.format, "storage")
        if identity.restoring:
            raise BackupInvalid(
                "a restore into this storage has not finished: wait for the restore, or run it again if it was "
                "interrupted"
            )
        return identity.format


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Restoring:
    """Restores a backup to storage that is empty. An interrupted restore goes on where it was.

    Storage gets an identity of its own first, which keeps nodes from using it until the restore has finished. There is
    no record of who leads: the first node to start founds the cluster, whatever its name.
    """

    storage: Storage
    prefixes: Mapping[Prefix, str]

    async def begin(self, start: BackupStart, end: BackupEnd, *, replacing: bool, empty: bool) -> None:
        """Prepare storage. Raises Conflict if it has something else than an interrupted restore of this backup.

        With `replacing`, that is removed for good, with all its versions, unless a leader is still using it, or the
        backup is `empty` and of storage that no node had used, and would take certificates or tokens away.
        """
        identity, _ = await self._records.read_identity()
        if identity is not None and identity.restoring == start.id:
            _log.info("continuing an interrupted restore")
            return
        there = [key for prefix in self.prefixes.values() for key in await self.storage.list(prefix)]
        if there and not replacing:
            raise Conflict(
                f"storage already has secrets ({len(there)}) below {' and '.join(self.prefixes.values())}, such as "
                f"{there[0]}. Restore into empty storage (see backup.md in the manual), or stop all nodes and add "
                "-backup.replace to erase the existing data"
            )
        if empty and end.format == formats.FIRST and not all(RECORD_OWNER in key.split("/") for key in there):
            raise Conflict(
                "the backup has no certificates: it was made from a storage location that no node had used. "
                "Restoring this backup would erase your data: use another backup file"
            )
        if there and (leader := await self._records.leader()):
            raise Conflict(f"node '{leader}' is the leader of a cluster that uses this storage: stop all nodes first")
        await together(self.storage.purge, there, at_once=_AT_ONCE)
        identity = StorageIdentity(id=secrets.token_hex(8), format=end.format, restoring=start.id)
        if not await self._records.claim(identity):
            raise Conflict("another process is writing to this storage: stop all nodes and other restores first")

    async def write(self, found: Sequence[StoredSecret]) -> None:
        """Write secrets, as far as they are not there yet. Raises StaleVersion if somebody else writes as well."""
        await together(self._write, found, at_once=_AT_ONCE)

    async def end(self) -> None:
        """Let nodes use storage. Bulk actions are paused: somebody may have stopped them since the backup."""
        operations = Records(self.storage, self.prefixes["certificate_prefix"], keys.OPERATION, Operation)
        for one in (await operations.all()).values():
            if one.state is OperationState.RUNNING:
                await operations.put(one.moved_to(OperationState.PAUSED, one.since), one.id)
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
    """Note that the block has made a backup, and in how many seconds another one is due; 0: not regularly.

    If it fails before there has been any, that is noted, so that people hear of it.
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
        found = await storage.get(key)
        if at != _NEVER or found.value is None:
            await storage.put(key, record, expected=found.version)
    except (StaleVersion, Unavailable) as error:
        _log.warning(
            "backup time not saved to storage, so the backup metrics and alerts won't count this backup. The backup "
            "itself is not affected. Check that storage is reachable and unsealed",
            error=str(error),
        )


class BackupNote(msgspec.Struct, frozen=True):
    """When the last regular backup was made, and in how many seconds another one is due; 0: not regularly."""

    at: datetime
    interval: float

    @property
    def last(self) -> datetime | None:
        """Like `at`; None if none has succeeded."""
        return None if self.at == _NEVER else self.at

    def late(self, now: datetime) -> bool:
        """Return whether the next one is overdue by more than half of the interval."""
        return self.interval > 0 and now > self.at + timedelta(seconds=1.5 * self.interval)


class LatestBackup:
    """Shows the record. Both gauges are 0 where no regular backups are made, and NaN until storage has told."""

    def __init__(self, registry: CollectorRegistry, storage: Storage, prefix: str) -> None:
        self._storage, self._prefix = storage, prefix
        self.note: BackupNote | None = None
        made = "Unix time of the last scheduled backup by acme-manager-server backup; 0 if there has been none"
        due = "Expected seconds between scheduled backups, from -backup.interval"
        self._at = Gauge(f"{PREFIX}_backup_last_success_timestamp_seconds", made, registry=registry)
        self._interval = Gauge(f"{PREFIX}_backup_interval_seconds", due, registry=registry)
        self._at.set(nan)
        self._interval.set(nan)

    async def look(self) -> None:
        """Read the record. While storage is unavailable, the last one counts."""
        with suppress(Unavailable):
            found = (await self._storage.get(keys.LAST_BACKUP.at(self._prefix))).value or {}
            with suppress(LookupError, ValueError, TypeError):  # changed by hand
                interval = float(found.get("interval", 0))
                self.note = note = BackupNote(datetime.fromisoformat(found["at"]), interval) if found else None
                self._interval.set(note.interval if note else 0.0)
                self._at.set(note.at.timestamp() if note else 0.0)
