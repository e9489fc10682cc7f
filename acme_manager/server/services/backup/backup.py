"""Creates and restores backups of storage. A decrypted backup is gzip-compressed JSON Lines.

| line | content |
|---|---|
| first | `{"acme_manager_backup": 1, "id": …, "made": …, "cluster": …}` |
| others | `{"below": "certificate_prefix", "key": "alice/letsencrypt/example.com", "versions": [{…}, …]}`: one secret |
| last | `{"secrets": 1234, "format": 4}`: their number, and the version of records in storage
(domain/cluster/formats.py) |

Keys are relative, so a backup can be restored below other prefixes. Versions are oldest first, and the newest is null
if the secret was deleted.

A backup of a whole server also has `configuration` in the first line (configuration.py), and `mac` in the last line
(secret_keys.py). Earlier releases ignore both fields, and restore the data.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import secrets
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from functools import cached_property
from math import inf, nan
from typing import Annotated, Any, Literal

import attrs
import msgspec
import structlog
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, Gauge

from acme_manager.common.config.embedded import StorageSecret
from acme_manager.common.config.model import VaultConfig
from acme_manager.common.errors import BackupInvalid, Conflict, Unavailable
from acme_manager.common.observability.metrics import METRIC_PREFIX
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.common.storage.keys import strip_slashes
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.cluster.formats import RECORD_OWNER
from acme_manager.domain.relations import STANDALONE
from acme_manager.server.ring.fence_store import FenceRecordStore
from acme_manager.server.ring.storage_guard.identity import StorageIdentity, identity_from_json
from acme_manager.server.services.backup.configuration import BackupConfiguration
from acme_manager.server.services.backup.facts import StoredFacts
from acme_manager.server.services.backup.restore_record import (
    OverwrittenState,
    open_fence_store,
    read_overwritten_state,
    record_restore,
)
from acme_manager.server.services.backup.secret_keys import compute_backup_mac
from acme_manager.server.services.collections.declaration import Declaration, Retention
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.collections.offline import OfflineCollection
from acme_manager.server.services.collections.stored import StoredCollection
from acme_manager.server.storage_upgrade.versions import (
    choose_test_copy_format,
    is_without_identity,
    require_readable_format,
)

_log = structlog.get_logger(__name__)

Prefix = Literal["certificate_prefix", "token_prefix"]

_BACKUP_FILE_VERSION = 1
_GZIP_WBITS = 31  # selects the gzip container in zlib


class BackupHeader(msgspec.Struct, frozen=True, kw_only=True):
    """The first line of a backup. `id` is random, and `made` is when the backup began.

    `cluster` is the ID in the storage identity. Earlier releases neither write nor read that field.
    """

    acme_manager_backup: int = _BACKUP_FILE_VERSION
    id: str
    made: str
    cluster: str = ""
    configuration: BackupConfiguration | None = None


class BackupSecretRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A secret with its readable versions. `key` is its path relative to the prefix that `below` names."""

    below: Prefix
    key: str
    versions: Annotated[list[dict[str, Any] | None], msgspec.Meta(min_length=1)]


class BackupFooter(msgspec.Struct, frozen=True, kw_only=True):
    """The last line of a backup: the number of secrets, the storage format version, and an optional MAC."""

    secrets: int
    format: int
    mac: str | None = None


class BackupTotals(msgspec.Struct):
    """The number of secrets in a backup, and of the certificates and tokens among them that are not deleted."""

    secrets: int = 0
    certificates: int = 0
    tokens: int = 0

    def add(self, secret: BackupSecretRecord) -> None:
        """Count a secret."""
        self.secrets += 1
        if secret.versions[-1] is None:
            return
        if secret.below == "token_prefix":
            self.tokens += 1
        elif keys.parse_certificate_path(secret.below, f"{secret.below}/{secret.key}"):
            self.certificates += 1

    def __str__(self) -> str:
        return f"certificates: {self.certificates}, tokens: {self.tokens}, secrets in total: {self.secrets}"


def get_backup_prefixes(vault: VaultConfig) -> Mapping[Prefix, str]:
    """Return the storage prefixes that a backup covers, by their names in the configuration."""
    return {
        "certificate_prefix": strip_slashes(vault.certificate_prefix),
        "token_prefix": strip_slashes(vault.token_prefix),
    }


async def list_stored_keys(storage: Storage, prefixes: Mapping[Prefix, str]) -> Sequence[str]:
    """Return the sorted keys of all secrets below the prefixes."""
    return sorted({key for prefix in prefixes.values() for key in await storage.list(prefix)})


class BackupWriter:
    """Serializes and compresses the lines of a backup, and sends the result in chunks."""

    def __init__(self, send: Callable[[bytes], Awaitable[None]]) -> None:
        self._send = send
        self._compressor = zlib.compressobj(wbits=_GZIP_WBITS)
        self.content_hash = hashlib.sha256()  # of the lines so far

    async def write_line(self, line: msgspec.Struct) -> None:
        """Append a record as one JSON line, without the fields that are None."""
        fields = {name: value for name, value in msgspec.structs.asdict(line).items() if value is not None}
        # Not msgspec's encoder: it refuses numbers beyond 64 bits, which other programs may have stored.
        encoded_line = json.dumps(fields, default=msgspec.to_builtins).encode() + b"\n"
        self.content_hash.update(encoded_line)
        chunk = self._compressor.compress(encoded_line)
        if chunk:
            await self._send(chunk)

    async def close(self) -> None:
        """Flush the compressor, and send the last chunk."""
        await self._send(self._compressor.flush())


class BackupReader:
    """Parses a decrypted backup in chunks, and passes its secrets to an optional callback. Raises BackupInvalid."""

    def __init__(self, on_secrets: Callable[[Sequence[BackupSecretRecord]], Awaitable[None]] | None = None) -> None:
        self._on_secrets = on_secrets
        self._decompressor = zlib.decompressobj(wbits=_GZIP_WBITS)
        self._partial_line = b""
        self._start: BackupHeader | None = None
        self._end: BackupFooter | None = None
        self.content_hash = hashlib.sha256()  # of the lines before the footer
        self.totals = BackupTotals()
        self.empty = True  # no certificate has been read so far

    async def feed_chunk(self, chunk: bytes) -> None:
        """Decompress and parse the next chunk of the backup."""
        try:
            *lines, self._partial_line = (self._partial_line + self._decompressor.decompress(chunk)).split(b"\n")
            parsed = map(self._parse_line, lines)
            secrets = [secret for secret in parsed if secret is not None]
        except (zlib.error, ValueError) as error:  # includes msgspec's errors
            raise BackupInvalid(
                f"this is not a backup of ACME Manager: {error}. Check that you specified the right file"
            ) from None
        for secret in secrets:
            self.totals.add(secret)
        self.empty &= all(secret.below == "token_prefix" or RECORD_OWNER in secret.key.split("/") for secret in secrets)
        if self._on_secrets is not None:
            await self._on_secrets(secrets)

    def finish_and_verify(self) -> tuple[BackupHeader, BackupFooter]:
        """Return the header and the footer. Raises BackupInvalid unless the backup is complete."""
        if self._start is None or self._end is None or self._end.secrets != self.totals.secrets:
            raise BackupInvalid("the backup is not complete: use another backup file")
        require_readable_format(self._end.format, "the backup")
        return self._start, self._end

    def is_authenticated_by(self, storage_secret: StorageSecret) -> bool:
        """Return True if the whole backup was written by a holder of the storage secret."""
        if self._end is None or self._end.mac is None:
            return False
        expected_mac = compute_backup_mac(storage_secret, self.content_hash.digest(), self._end.format)
        return self._end.mac.isascii() and hmac.compare_digest(self._end.mac, expected_mac)

    def _parse_line(self, encoded_line: bytes) -> BackupSecretRecord | None:
        if self._end is not None:
            raise ValueError("there is data after the last line")
        line = msgspec.convert(json.loads(encoded_line), dict[str, Any])
        if self._start is None or "versions" in line:
            self.content_hash.update(encoded_line + b"\n")
        if self._start is None:
            self._start = msgspec.convert(line, BackupHeader)
            if self._start.acme_manager_backup > _BACKUP_FILE_VERSION:
                raise BackupInvalid(
                    "the backup was made by a newer release: upgrade ACME Manager to that release or later, then "
                    "restore again"
                )
        elif "versions" in line:
            return msgspec.convert(line, BackupSecretRecord)
        else:
            self._end = msgspec.convert(line, BackupFooter)
        return None


_MAX_CONCURRENT_REQUESTS = 8
_MAX_SECRETS_IN_MEMORY = 200


@attrs.define(kw_only=True, eq=False, repr=False)
class BackupCreator:
    """Creates a backup while the nodes keep running. Needs only the permissions to list and read."""

    storage: Storage
    prefixes: Mapping[Prefix, str]
    allow_newer_format: bool = False  # only a newer release can restore such a backup
    totals: BackupTotals = attrs.field(factory=BackupTotals, init=False)  # of the secrets read so far
    _skipped_keys: set[str] = attrs.field(factory=set, init=False)  # already read

    async def require_used_storage(self) -> None:
        """Raise BackupInvalid if no node has ever used this storage, which points to a wrong configuration.

        Storage of the Go program has certificates, but no identity or leader record.
        """
        prefix = self.prefixes["certificate_prefix"]
        for record in (keys.IDENTITY, keys.FENCE):
            if (await self.storage.get(record.build_path(prefix))).version:
                return
        if not await self.storage.list(prefix, skip=keys.build_internal_records_prefix(prefix)):
            raise BackupInvalid(
                f"no node has used the storage below '{prefix}', so there is nothing to back up. Check that the "
                "section 'storage' of this configuration is the same as on the servers, including certificate_prefix"
            )

    async def stream_backup(
        self,
        header: BackupHeader,
        send: Callable[[bytes], Awaitable[None]],
        storage_secret: StorageSecret | None = None,
    ) -> None:
        """Read all secrets, and send the backup in chunks. Raises StorageUnavailable, StorageDenied, BackupInvalid.

        No secret is older than the start of the backup, but some may be newer. So the server's own records come first:
        operations, orders and change logs list pending work on certificates, and repeating that work is harmless.

        With `storage_secret`, the backup gets a MAC.
        """
        await self.read_storage_identity()
        writer = BackupWriter(send)
        await writer.write_line(header)
        certificate_prefix = self.prefixes["certificate_prefix"]
        token_prefix = self.prefixes["token_prefix"]
        internal_prefix = keys.build_internal_records_prefix(certificate_prefix)
        self._skipped_keys.clear()
        # The second round finds what was moved during the first, and what a standby of Vault did not have yet.
        for _ in range(2):
            await self._back_up_folder(internal_prefix, writer)
            await self._back_up_folder(certificate_prefix, writer, skip=internal_prefix)
            await self._back_up_folder(token_prefix, writer)
        identity = await self.read_storage_identity()
        mac = None
        if storage_secret is not None:
            mac = compute_backup_mac(storage_secret, writer.content_hash.digest(), identity.format)
        await writer.write_line(BackupFooter(secrets=self.totals.secrets, format=identity.format, mac=mac))
        await writer.close()

    async def _back_up_folder(self, folder: str, writer: BackupWriter, skip: str = "") -> None:
        """Write the secrets in a folder that have not been read yet.

        Keys are read in reverse order: the audit log loses its oldest segments, and must not have a gap.
        """
        prefix = self.prefixes["certificate_prefix"]
        omitted = tuple(f"{kind.build_path(prefix)}/" for kind in keys.list_record_kinds(keys.OnRestore.OMIT))
        listed_keys = [key for key in await self.storage.list(folder, skip=skip) if not f"{key}/".startswith(omitted)]
        unread_keys = [key for key in reversed(listed_keys) if key not in self._skipped_keys]
        for offset in range(0, len(unread_keys), _MAX_SECRETS_IN_MEMORY):
            for secret in await map_concurrently(
                self._read_secret_with_history,
                unread_keys[offset : offset + _MAX_SECRETS_IN_MEMORY],
                max_concurrency=_MAX_CONCURRENT_REQUESTS,
            ):
                if secret is not None:
                    self.totals.add(secret)
                    await writer.write_line(secret)

    async def _read_secret_with_history(self, key: str) -> BackupSecretRecord | None:
        """Return a secret with its history, or None if no version can be read."""
        newest = await self.storage.get(key)
        if newest.version:
            self._skipped_keys.add(key)
        earlier = [] if newest.version <= 1 else await self.storage.list_versions(key)
        numbers = [info.version for info in earlier if info.version < newest.version and not info.destroyed]
        values = [(await self.storage.get(key, number)).value for number in numbers]
        history = [dict(value) for value in values if value is not None]
        if newest.value is None and not history:
            return None
        latest = None if newest.value is None else dict(newest.value)
        prefix_name = self._find_prefix_name(key)
        return BackupSecretRecord(
            below=prefix_name, key=key.removeprefix(self.prefixes[prefix_name] + "/"), versions=[*history, latest]
        )

    def _find_prefix_name(self, key: str) -> Prefix:
        """Return the name of the prefix that contains a key; the longer prefix if they are nested."""
        matching = [name for name, prefix in self.prefixes.items() if key.startswith(prefix + "/")]
        return max(matching, key=lambda name: len(self.prefixes[name]))

    async def read_storage_identity(self) -> StorageIdentity:
        """Return the storage identity. Raises BackupInvalid if the format is too new, or a restore is unfinished."""
        record = (await self.storage.get(keys.IDENTITY.build_path(self.prefixes["certificate_prefix"]))).value
        identity = StorageIdentity(id="none") if record is None else identity_from_json(record)
        if not self.allow_newer_format:
            require_readable_format(identity.format, "storage")
        if identity.restoring:
            raise BackupInvalid(
                "a restore into this storage has not finished: wait for the restore, or run it again if it was "
                "interrupted"
            )
        if identity.test_copy:
            raise BackupInvalid(
                "storage holds a test copy, whose backup could be mistaken for a current backup: run the command on a "
                "production node"
            )
        return identity


@attrs.frozen(kw_only=True, eq=False, repr=False)
class BackupRestorer:
    """Restores a backup into empty storage. An interrupted restore resumes where it stopped.

    Storage first gets a new identity, which keeps nodes from using it until the restore has finished. There is no
    leader record: the first node to start founds the cluster, whatever its name.

    Readable facts are never erased, so an interruption can't lose them. The backup's facts are merged into them.
    """

    storage: Storage
    prefixes: Mapping[Prefix, str]
    as_test_copy: bool = False
    is_run_by_server: bool = False  # True for embedded storage whose server is running

    @cached_property
    def _facts(self) -> StoredFacts:
        return StoredFacts(self.storage, self.prefixes["certificate_prefix"])

    def select_keys_to_erase(self, existing_keys: Sequence[str]) -> list[str]:
        """Return the keys of the existing secrets that a restore erases."""
        return [key for key in existing_keys if not self._facts.has_path(key)]

    async def prepare_storage(
        self,
        header: BackupHeader,
        footer: BackupFooter,
        *,
        replace_existing: bool,
        is_backup_empty: bool,
        before_erasing: Callable[[], Awaitable[None]] | None = None,
    ) -> OverwrittenState:
        """Purge existing data with all its versions, and reserve storage for the restore. Raises Conflict.

        `before_erasing` is called if there is data that may be erased. If the call fails, the data stays.
        Pass the result to `finish_restore`.
        """
        if await self.is_interrupted_restore_of(header):
            _log.info("continuing an interrupted restore")
            return OverwrittenState()
        existing_keys = await list_stored_keys(self.storage, self.prefixes)
        await self.require_replaceable(
            existing_keys, footer, replace_existing=replace_existing, is_backup_empty=is_backup_empty
        )
        if existing_keys and before_erasing is not None:
            await before_erasing()
        existing = await self.read_existing_identity()
        overwritten = await read_overwritten_state(
            self.storage,
            self.prefixes["certificate_prefix"],
            self.prefixes["token_prefix"],
            header.cluster,
            is_same_cluster=existing is not None and existing.id == header.cluster,
        )
        overwritten = replace(overwritten, unreadable_fact_paths=tuple(await self._facts.list_unreadable_paths()))
        await self._facts.prepare_for_restore()
        await map_concurrently(
            self.storage.purge, self.select_keys_to_erase(existing_keys), max_concurrency=_MAX_CONCURRENT_REQUESTS
        )
        identity = StorageIdentity(id=secrets.token_hex(8), format=footer.format, restoring=header.id)
        if self.as_test_copy:
            identity = replace(identity, test_copy=True, format=choose_test_copy_format(footer.format))
        if not await self._fence_store.create_identity_if_missing(identity):
            raise Conflict("another process is writing to this storage: stop all nodes and other restores first")
        return overwritten

    async def read_existing_identity(self) -> StorageIdentity | None:
        """Return the identity of the data that storage holds now, if there is one."""
        identity, _ = await self._fence_store.read_identity()
        return identity

    async def is_interrupted_restore_of(self, header: BackupHeader) -> bool:
        """Return True if storage holds an unfinished restore of this backup."""
        identity = await self.read_existing_identity()
        return identity is not None and identity.restoring == header.id and identity.test_copy == self.as_test_copy

    async def require_replaceable(
        self, existing_keys: Sequence[str], footer: BackupFooter, *, replace_existing: bool, is_backup_empty: bool
    ) -> None:
        """Raise Conflict unless the restore may erase the existing secrets.

        That needs `replace_existing`. It is refused if a leader is still using the storage, or if an empty backup of
        unused storage would erase certificates or tokens. A test copy replaces only another test copy.
        """
        if existing_keys and self.as_test_copy:
            identity = await self.read_existing_identity()
            if identity is None or not identity.test_copy:
                raise Conflict(
                    "common.test_copy is set, but this storage has data that may be production's: set the section "
                    "'storage' to empty storage of the copy's own"
                )
        if existing_keys and not replace_existing:
            raise Conflict(
                f"storage already has secrets ({len(existing_keys)}) below {' and '.join(self.prefixes.values())}, "
                f"such as {existing_keys[0]}. Restore into empty storage (see backup.md in the manual), or stop all "
                "nodes and add --backup.replace to erase the existing data"
            )
        if (
            is_backup_empty
            and is_without_identity(footer.format)
            and not all(RECORD_OWNER in key.split("/") for key in existing_keys)
        ):
            raise Conflict(
                "the backup has no certificates: it was made from a storage location that no node had used. "
                "Restoring this backup would erase your data: use another backup file"
            )
        if not existing_keys:
            return
        leader = await self._fence_store.detect_active_leader(is_run_by_server=self.is_run_by_server)
        if leader:
            raise Conflict(f"node '{leader}' is the leader of a cluster that uses this storage: stop all nodes first")

    async def restore_secrets(self, batch: Sequence[BackupSecretRecord]) -> None:
        """Write the secret versions that storage lacks. Raises StaleVersion if another process writes too."""
        await map_concurrently(self._restore_secret, batch, max_concurrency=_MAX_CONCURRENT_REQUESTS)

    async def finish_restore(self, overwritten: OverwrittenState | None = None) -> None:
        """Open the review of the restore, and release storage to the nodes."""
        await self._facts.apply_to_restored_data(self.prefixes["token_prefix"])
        later_revocations = await self._facts.list_later_revocations()
        overwritten = replace(overwritten or OverwrittenState(), later_revocations=later_revocations)
        await record_restore(
            self.storage,
            self.prefixes["certificate_prefix"],
            self.prefixes["token_prefix"],
            SystemClock().now(),
            overwritten,
        )
        identity, version = await self._fence_store.read_identity()
        if identity is not None:
            await self._fence_store.write_identity(replace(identity, restoring=""), version)

    async def _restore_secret(self, secret: BackupSecretRecord) -> None:
        key = f"{self.prefixes[secret.below]}/{secret.key}"
        if self._facts.has_path(key):
            await self._merge_facts(key, secret)
            return
        for number in range((await self.storage.get(key)).version, len(secret.versions)):
            await self.storage.put(key, secret.versions[number] or {}, expected=number)
        if secret.versions[-1] is None:
            await self.storage.delete(key)

    async def _merge_facts(self, key: str, secret: BackupSecretRecord) -> None:
        """Merge the newest readable version of a record. Facts only grow, so the earlier versions add nothing."""
        for value in reversed(secret.versions):
            try:
                await self._facts.merge_record(key, value or {})
            except ValueError:
                _log.warning(
                    "skipping a version of a record in the backup that can't be read. Repeat the revocations, key "
                    "replacements or offboardings that the record held",
                    key=key,
                )
            else:
                return

    @property
    def _fence_store(self) -> FenceRecordStore:
        return open_fence_store(self.storage, self.prefixes["certificate_prefix"])


_NEVER = datetime.fromtimestamp(0, UTC)


@asynccontextmanager
async def track_backup_outcome(
    storage: Storage, prefix: str, backup_time: datetime, interval_seconds: float, *, is_on_own_disk: bool = False
) -> AsyncIterator[None]:
    """Record in storage that the block has made a backup. An interval of 0 means unscheduled: nothing is recorded.

    A failure before the first successful backup is recorded too, so that it raises an alert.
    """
    record = LastBackupRecord(backup_time.replace(microsecond=0), interval_seconds, is_on_own_disk)
    try:
        yield
    except Exception:
        await _record_last_backup(storage, prefix, replace(record, at=_NEVER))  # noqa: ASYNC120 it raises nothing
        raise
    await _record_last_backup(storage, prefix, record)


async def _record_last_backup(storage: Storage, prefix: str, record: LastBackupRecord) -> None:
    if not record.interval:
        return
    stored = OfflineCollection(LAST_BACKUP, storage, prefix)
    try:
        await stored.edit("", lambda previous: previous if previous and record.last is None else record)
    except (Conflict, Unavailable) as error:
        _log.warning(
            "backup time not saved to storage, so the backup metrics and alerts won't count this backup. The backup "
            "itself is not affected. Check that storage is reachable and unsealed",
            error=str(error),
        )


class LastBackupRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The time of the last scheduled backup, and the seconds between backups (0 if they are not scheduled)."""

    at: datetime
    interval: float = 0.0
    is_on_own_disk: bool = False  # the job writes to the disk of a node with embedded storage

    @property
    def last(self) -> datetime | None:
        """The time of the last backup, or None if no backup has succeeded."""
        return None if self.at == _NEVER else self.at

    @property
    def overdue_timestamp(self) -> float:
        """The Unix time at which the next backup is late by half of the interval."""
        return self.at.timestamp() + 1.5 * self.interval if self.interval > 0 else inf

    def is_overdue(self, now: datetime) -> bool:
        """Return True if the next backup is overdue by more than half of the interval."""
        return now.timestamp() > self.overdue_timestamp


LAST_BACKUP = Declaration[LastBackupRecord](
    kind=keys.LAST_BACKUP,
    title="Time of the last scheduled backup",
    entry_type=LastBackupRecord,
    layout=RecordPerKey(field=None),
    sharing=None,  # the backup command writes the record, without a leader
    retention=Retention("until the next scheduled backup"),
    references=STANDALONE,
)


class LastBackupMonitor:
    """Exports the last scheduled backup as metrics: of a backup job or of this node, whichever is overdue first.

    Both gauges are 0 without scheduled backups, and NaN until the record has been read from storage.
    """

    def __init__(self, registry: CollectorRegistry, stored: StoredCollection[LastBackupRecord]) -> None:
        self._stored = stored
        self.timer_record: LastBackupRecord | None = None  # written by the command `backup`
        self.is_loaded = False
        self._daily_record: LastBackupRecord | None = None
        timestamp_help = "Unix time of the last scheduled backup; 0 if there has been none"
        interval_help = "Expected seconds between scheduled backups: one day, or --backup.interval"
        self._timestamp_gauge = Gauge(
            f"{METRIC_PREFIX}_backup_last_success_timestamp_seconds", timestamp_help, registry=registry
        )
        self._interval_gauge = Gauge(f"{METRIC_PREFIX}_backup_interval_seconds", interval_help, registry=registry)
        self._timestamp_gauge.set(nan)
        self._interval_gauge.set(nan)

    async def refresh_from_storage(self) -> None:
        """Read the record and update the gauges. While storage is unavailable, the previous values stay."""
        with suppress(Unavailable, Conflict):  # a Conflict means that the record was edited manually
            self.timer_record = await self._stored.read("")
            self.is_loaded = True
            self._update_gauges()

    def set_daily_record(self, record: LastBackupRecord | None) -> None:
        """Set this node's last daily backup."""
        self._daily_record = record
        if self.is_loaded:
            self._update_gauges()

    def _update_gauges(self) -> None:
        records = [record for record in (self._daily_record, self.timer_record) if record is not None]
        record = min(records, key=lambda record: record.overdue_timestamp, default=None)
        self._interval_gauge.set(record.interval if record else 0.0)
        self._timestamp_gauge.set(record.at.timestamp() if record else 0.0)
