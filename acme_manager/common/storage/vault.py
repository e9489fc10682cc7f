"""The Storage port on the KV version 2 engine of Vault (or OpenBao). hvac builds the requests."""

from __future__ import annotations

import base64
import json
import math
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, nullcontext
from datetime import datetime, timedelta
from functools import partial
from typing import Any

import attrs
import structlog
import trio
from hvac.api.secrets_engines import KvV2
from prometheus_client import CollectorRegistry, Counter
from typing_extensions import override

from acme_manager.common.config.model import Config, VaultConfig
from acme_manager.common.errors import StaleVersion, StorageDenied, StorageUnavailable
from acme_manager.common.observability.metrics import initialize_counter_labels
from acme_manager.common.ports.storage import SecretVersionInfo, Storage, VersionedValue
from acme_manager.common.storage.client import VaultClient, VaultResponse
from acme_manager.common.storage.errors import (
    RequiredPermission,
    VaultResponseError,
    build_record_too_large_error,
    get_backend_display_name,
    is_caused_by_rate_limit,
    translate_vault_error,
)
from acme_manager.common.storage.keys import (
    EMPTY_FOLDER,
    FENCE,
    is_leader_fence_path,
    parse_certificate_path,
    parse_token_path,
    strip_slashes,
    validate_storage_path,
)
from acme_manager.common.storage.login import VaultCredentialCache, VaultLoginManager
from acme_manager.common.storage.metrics import StorageMetrics
from acme_manager.common.storage.pki import PkiEngine
from acme_manager.common.storage.quiet_period import QuietPeriod
from acme_manager.common.storage.transport import RequestBuilder, VaultTransport
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import map_concurrently, run_in_background, sort_cooperatively
from acme_manager.domain.alerts.runbook import load_runbook_entries
from acme_manager.domain.times import parse_http_date

_log = structlog.get_logger(__name__)

_MAX_CONCURRENT_LISTS = 3  # leaves a connection for other requests
_WRITE_CHECK_INTERVAL_SECONDS = 10.0  # after a write, until /ready needs another one
_FULL_LIST_INTERVAL_SECONDS = 600.0  # until /ready lists both prefixes again
_WRITE_CHECK_TIMEOUT_SECONDS = 2.0
_MAX_CLOCK_SKEW = timedelta(minutes=5)  # between our clock and Vault's


@asynccontextmanager
async def open_vault(
    config: VaultConfig,
    metrics_or_registry: CollectorRegistry | StorageMetrics,
    *,
    credential_cache: VaultCredentialCache | None = None,
    io_timeout: float = 5.0,
    max_connections: int = 4,
    read_connections: int = 0,
    stay_logged_in: bool = True,
    quiet_period: QuietPeriod | None = None,
) -> AsyncIterator[VaultStorage]:
    """Open Vault and stay logged in until the block ends; then revoke the token.

    The block starts even if Vault is unavailable or rejects the login; operations then report the error until it is
    fixed. Callers that need storage only occasionally turn off `stay_logged_in` and use `VaultStorage.maintain_login`.

    `io_timeout` limits connecting, and then each period of silence, in seconds: keep it shorter than callers' scopes.
    If you open Vault repeatedly, pass the metrics, because they can only be registered once, and a `credential_cache`,
    so that rejected credentials are not retried each time.

    `read_connections` are additional connections for reads. Writes stay limited to `max_connections`, because writes
    that queue for a slow disk inside Vault would run into `io_timeout`.
    """
    transport = VaultTransport(
        config, io_timeout=io_timeout, max_connections=max_connections, read_connections=read_connections
    )
    metrics = (
        metrics_or_registry if isinstance(metrics_or_registry, StorageMetrics) else StorageMetrics(metrics_or_registry)
    )
    credential_cache = credential_cache or VaultCredentialCache()
    credential_cache.load_saved_rejection(config, trio.current_time(), SystemClock().now())
    login = VaultLoginManager(config, transport, metrics, credential_cache)
    storage = VaultStorage(config, transport, login, metrics, quiet_period)
    try:
        async with storage.maintain_login() if stay_logged_in else nullcontext():
            yield storage
    finally:
        with trio.move_on_after(2, shield=True):
            await login.log_out()
            await transport.close()


class VaultStorage(Storage):
    """See ports.Storage for the operations.

    Temporary failures are retried `retry_max` times, with pauses that double from `retry_wait_min` to `retry_wait_max`.
    Once all retries have failed, operations try only once, until one succeeds.

    Reads accept packed records. Writes pack a record only with `may_pack`, which `PackingStorage` sets.
    """

    def __init__(
        self,
        config: VaultConfig,
        transport: VaultTransport,
        login: VaultLoginManager,
        metrics: StorageMetrics,
        quiet_period: QuietPeriod | None = None,
    ) -> None:
        self._config = config
        self._transport = transport
        self._login = login
        self._metrics = metrics
        self.quiet_period = quiet_period or QuietPeriod()
        self.get_server_certificate = transport.get_server_certificate
        self.try_login_again = login.retry_rejected_credentials
        self.fetch_secret_id_validity = login.fetch_secret_id_validity
        self._engine = strip_slashes(config.secret_engine)
        self._kv = KvV2(transport.adapter)
        self._client = VaultClient(config, transport, login, metrics, self._engine)
        self.deletions = AutoDeletionMonitor(metrics.expiring)
        self.check_permissions = self._client.check_permissions
        initialize_counter_labels(
            metrics.by_type, ("certificate", "token", "unknown"), metrics.secrets, ("success", "failed")
        )
        self._token_denied_test_write = ""  # the token that may not destroy versions
        self._last_listed_at = -math.inf  # when /ready has last listed both prefixes
        self._last_checked_at = -math.inf  # when /ready last probed Vault
        self._health_error: str | None = None  # the result of that probe
        self._denial: StorageDenied | None = None
        self._last_write_at = -math.inf  # start of the last successful write; all earlier changes are visible

    def maintain_login(self) -> AbstractAsyncContextManager[object]:
        """Log in if necessary, and renew the token while the block runs. The token remains valid afterwards."""
        return run_in_background(self._login.keep_logged_in)

    def get_pki_engine(self, path: str) -> PkiEngine:
        """Return the PKI engine that is mounted at a path."""
        return PkiEngine(path, self._client, self._transport.adapter.request)

    @asynccontextmanager
    async def prepare_reconfiguration(self, _old: Config, new: Config) -> AsyncIterator[Callable[[], None]]:
        """Log in with the `new` configuration; yield a function that switches to that login and the new backoff.

        The location of the secrets does not change. Raises ConfigInvalid if the login fails.
        """
        async with self._login.prepare_reconfiguration(new.vault) as switch_login:

            def apply_config() -> None:
                self._config = self._client.config = new.vault
                switch_login()

            yield apply_config

    @override
    async def get(self, key: str, version: int | None = None) -> VersionedValue:
        """Read a secret. A version that never existed, or was pruned, reads as version 0 without a value."""
        permission = self._build_required_permission("read", "data", key)
        with self._count_operation("get", key):
            try:
                response = await self._client.send_request(
                    permission,
                    lambda: self._kv.read_secret_version(key, version, self._engine, raise_on_deleted_version=True),
                    abandon_on_cancel=True,
                    urgent=is_leader_fence_path(key),
                )
            except VaultResponseError as error:
                if not error.is_secret_missing:
                    raise translate_vault_error(error, permission) from error
                # The secret does not exist, or the response says which version was deleted or destroyed.
                metadata = (error.body.get("data") or {}).get("metadata") or {}
                return VersionedValue(None, int(metadata.get("version", 0)))
            value = unpack_record(_get_kv_response_field(response, permission, "data"))
            return VersionedValue(value, int(_get_kv_response_field(response, permission, "metadata")["version"]))

    @override
    async def get_consistent(self, key: str, *, max_age: float = 0.0) -> VersionedValue:
        if self._last_write_at <= trio.current_time() - max_age:
            await self._send_no_op_write(urgent=is_leader_fence_path(key))
        return await self.get(key)

    @override
    async def put(self, key: str, value: Mapping[str, Any], *, expected: int, may_pack: bool = False) -> int:
        permission = self._build_required_permission("create, update", "data", key)
        document = dict(value)
        if may_pack and should_pack_record(value):
            document = await trio.to_thread.run_sync(pack_record, value)
        with (
            self._count_operation("put", key),
            self.quiet_period.track_write(is_fence_record=is_leader_fence_path(key)),
        ):
            may_have_succeeded = False
            for may_repeat in (True, False):
                started_at = trio.current_time()
                try:
                    response = await self._client.send_request(
                        permission,
                        lambda: self._kv.create_or_update_secret(key, document, expected, self._engine),
                        urgent=is_leader_fence_path(key),
                    )
                    new_version = int(_get_kv_response_field(response, permission, "version"))
                    self._last_write_at = started_at
                    self.deletions.record_scheduled_deletion(permission.path, response["data"].get("deletion_time"))
                    return new_version
                except VaultResponseError as error:
                    if error.exceeded_limit:
                        self._metrics.too_large.inc()
                        raise build_record_too_large_error(error, permission) from error
                    if not error.is_version_conflict:
                        raise translate_vault_error(error, permission) from error
                    may_have_succeeded = error.may_have_succeeded
                if not (may_repeat and await self._was_rejected_by_stale_standby(key, expected)):
                    break
            if may_have_succeeded and await self._version_has_value(key, value, expected + 1):
                return expected + 1
            raise StaleVersion(key, expected)

    @override
    async def delete(self, key: str) -> None:
        permission = self._build_required_permission("delete", "data", key)
        await self._send_delete_request(
            key, permission, lambda: self._kv.delete_latest_version_of_secret(key, self._engine)
        )

    @override
    async def undelete(self, key: str, version: int) -> None:
        permission = self._build_required_permission("update", "undelete", key)
        with self.quiet_period.track_write():
            await self._send_allowing_missing(
                permission, lambda: self._kv.undelete_secret_versions(key, [version], self._engine)
            )

    @override
    async def list(self, prefix: str, *, skip: str = "") -> Sequence[str]:
        return await list_keys_recursively(self._list_folder, strip_slashes(prefix), skip)

    @override
    async def list_versions(self, key: str) -> Sequence[SecretVersionInfo]:
        permission = self._build_required_permission("read", "metadata", key)
        response = await self._send_allowing_missing(
            permission, lambda: self._kv.read_secret_metadata(key, self._engine), abandon_on_cancel=True
        )
        if response is None:
            return ()
        history = _get_kv_response_field(response, permission, "versions")
        return sorted(
            (_parse_version_metadata(number, metadata) for number, metadata in history.items()),
            key=lambda info: info.version,
        )

    @override
    async def destroy_versions(self, key: str, versions: Sequence[int]) -> None:
        permission = self._build_required_permission("update", "destroy", key)
        numbers = sorted(versions)
        if numbers:
            await self._send_delete_request(
                key, permission, lambda: self._kv.destroy_secret_versions(key, numbers, self._engine)
            )

    @override
    async def purge(self, key: str) -> None:
        permission = self._build_required_permission("delete", "metadata", key)
        await self._send_delete_request(
            key, permission, lambda: self._kv.delete_metadata_and_all_versions(key, self._engine)
        )

    def estimate_server_time(self, max_age_seconds: float) -> datetime | None:
        """Return the current time on Vault's clock, or None if Vault has not responded within `max_age_seconds`."""
        date_header, received_at = self._transport.last_date_header
        elapsed = trio.current_time() - received_at
        server_time = parse_http_date(date_header)
        return (
            server_time + timedelta(seconds=elapsed) if server_time is not None and elapsed <= max_age_seconds else None
        )

    async def check_health(self) -> str | None:
        """Return None if storage is usable, otherwise an error message for `/ready`.

        Lists both prefixes once, without retries: that requires a live, unsealed Vault, a login, and a capability that
        policies often lack. Vault scans all secrets for a listing, so after a recent full listing an empty subfolder is
        listed instead. Then a write is tested, except right after a write and in a quiet period: a standby serves reads
        even if the active node is down. While rate limited, Vault is probed at most every ten seconds, to
        leave the quota to other work.
        """
        now = trio.current_time()
        if (
            not self._client.rate_limit_queue.was_recently_limited
            or now >= self._last_checked_at + _WRITE_CHECK_INTERVAL_SECONDS
        ):
            self._last_checked_at = now
            self._health_error = await self._probe_read_and_write()
        return self._health_error

    def get_last_denial(self) -> StorageDenied | None:
        """Return the error of the latest health check, if Vault responded but denied the login or a permission."""
        return self._denial

    async def _probe_read_and_write(self) -> str | None:
        started_at = trio.current_time()
        to_folder = (
            EMPTY_FOLDER.build_path
            if started_at < self._last_listed_at + _FULL_LIST_INTERVAL_SECONDS
            else strip_slashes
        )
        prefixes = [self._config.certificate_prefix]
        if not self.quiet_period.is_active():  # the server sets the policy of embedded storage, so one prefix suffices
            prefixes.append(self._config.token_prefix)
        try:
            for prefix in prefixes:
                await self._list_folder(to_folder(prefix), single_attempt=True)
            if to_folder is strip_slashes:
                self._last_listed_at = started_at
        except (StorageUnavailable, StorageDenied) as error:
            self._denial = error if isinstance(error, StorageDenied) else None
            return None if is_caused_by_rate_limit(error) else str(error)
        self._denial = None
        if self.quiet_period.is_active() or trio.current_time() < self._last_write_at + _WRITE_CHECK_INTERVAL_SECONDS:
            return None
        reason: str | None = f"no response within {_WRITE_CHECK_TIMEOUT_SECONDS:g} s"
        with trio.move_on_after(_WRITE_CHECK_TIMEOUT_SECONDS):
            try:
                await self._send_no_op_write(single_attempt=True)
                reason = None
            except StorageUnavailable as error:
                reason = None if is_caused_by_rate_limit(error) else str(error)
        return reason and f"{get_backend_display_name(self._config.url)} answers reads, but not writes: {reason}"

    async def _send_no_op_write(self, *, single_attempt: bool = False, urgent: bool = False) -> None:
        """Rewrite the fence record's metadata unchanged, by destroying a version that never exists.

        Only the active node can do that, and its response has the newest state index. The record must exist on every
        standby, because a standby without the record would respond that there is nothing to destroy.
        """
        if self._is_no_op_write_denied():
            return
        key = FENCE.build_path(self._config.certificate_prefix)
        permission = self._build_required_permission("update", "destroy", key)
        started_at = trio.current_time()
        try:
            build_request = partial(self._kv.destroy_secret_versions, key, [0], self._engine)
            with self.quiet_period.track_write():
                await self._client.send_request(
                    permission, build_request, abandon_on_cancel=True, single_attempt=single_attempt, urgent=urgent
                )
        except StorageDenied as error:
            self._token_denied_test_write = self._transport.adapter.token or ""  # each refusal would cost a login
            if not self._token_denied_test_write:
                raise
            _log.warning(
                "can't check whether storage is writable, because the Vault policy denies the test request; add the "
                "permission shown in the reason field to the policy",
                reason=error,
            )
        except VaultResponseError as response_error:
            raise translate_vault_error(response_error, permission) from response_error
        else:
            self._last_write_at = started_at

    def _is_no_op_write_denied(self) -> bool:
        return self._token_denied_test_write != "" and self._token_denied_test_write == self._transport.adapter.token

    def _build_required_permission(self, capability: str, endpoint: str, key: str) -> RequiredPermission:
        validate_storage_path(key)
        return RequiredPermission(capability, f"{self._engine}/{endpoint}/{key}")

    async def _list_folder(self, folder: str, *, single_attempt: bool = False) -> Sequence[str]:
        permission = self._build_required_permission("list", "metadata", folder)
        response = await self._send_allowing_missing(
            permission,
            lambda: self._kv.list_secrets(folder, self._engine),
            abandon_on_cancel=True,
            single_attempt=single_attempt,
        )
        names: Sequence[str] = () if response is None else _get_kv_response_field(response, permission, "keys")
        return names

    def _count_operation(self, operation: str, key: str) -> AbstractContextManager[None]:
        kind = "token" if parse_token_path(self._config.token_prefix, key) else "unknown"
        if parse_certificate_path(self._config.certificate_prefix, key):
            kind = "certificate"
        return self._metrics.count_secret_operation(operation, kind)

    async def _send_delete_request(self, key: str, permission: RequiredPermission, request: RequestBuilder) -> None:
        """Send a request whose response is not needed, and which may find nothing to remove."""
        with self._count_operation("delete", key), self.quiet_period.track_write():
            await self._send_allowing_missing(permission, request)

    async def _send_allowing_missing(
        self,
        permission: RequiredPermission,
        request: RequestBuilder,
        *,
        abandon_on_cancel: bool = False,
        single_attempt: bool = False,
    ) -> VaultResponse | None:
        """Send a request through VaultClient, and return None if the path does not exist."""
        try:
            return await self._client.send_request(
                permission, request, abandon_on_cancel=abandon_on_cancel, single_attempt=single_attempt
            )
        except VaultResponseError as error:
            if error.is_secret_missing:
                return None
            raise translate_vault_error(error, permission) from error

    async def _was_rejected_by_stale_standby(self, key: str, expected: int) -> bool:
        """Return whether a standby has refused a write because its copy did not have the expected version yet."""
        if not self._transport.consistency.index or self._is_no_op_write_denied():
            return False
        return (await self.get_consistent(key)).version == expected

    async def _version_has_value(self, key: str, value: Mapping[str, Any], version: int) -> bool:
        """Return whether a version has this value, which means that a seemingly failed write succeeded."""
        stored = await self.get(key, version)
        return stored.value is not None and stored.value == json.loads(json.dumps(dict(value)))


def _get_kv_response_field(response: VaultResponse, permission: RequiredPermission, name: str) -> Any:
    """Return a member of a response's `data`. An engine of version 1 responds too, but in another format."""
    try:
        return response["data"][name]
    except (KeyError, TypeError) as error:
        raise StorageUnavailable(
            f"Vault's response at {permission.path} is not from a KV version 2 engine; set "
            "storage.vault.secret_engine to such an engine, and restart the server"
        ) from error


def _parse_version_metadata(number: str, metadata: Mapping[str, Any]) -> SecretVersionInfo:
    """Parse the metadata of a version. With `delete_version_after`, the deletion time may be in the future."""
    deletion_time = metadata["deletion_time"]
    return SecretVersionInfo(
        int(number),
        datetime.fromisoformat(metadata["created_time"]),
        deleted=bool(deletion_time) and datetime.fromisoformat(deletion_time) < SystemClock().now() + _MAX_CLOCK_SKEW,
        destroyed=bool(metadata["destroyed"]),
    )


async def list_keys_recursively(
    list_folder: Callable[[str], Awaitable[Sequence[str]]], folder: str, skip: str = ""
) -> list[str]:
    """Return every key below a folder, sorted, except the keys below the folder `skip`.

    `list_folder` returns the names in one folder; subfolders end with a slash. A name can be both key and folder.
    """
    keys: list[str] = []
    folders = [folder]

    async def collect_folder_entries(parent: str) -> None:
        for name in await list_folder(parent):
            if name.endswith("/"):
                subfolder = parent + "/" + name.removesuffix("/")
                if subfolder != skip:
                    folders.append(subfolder)
            else:
                keys.append(parent + "/" + name)

    while folders:
        batch = folders
        folders = []
        await map_concurrently(collect_folder_entries, batch, max_concurrency=_MAX_CONCURRENT_LISTS)
    await sort_cooperatively(keys)
    return keys


_AUTO_DELETION_ALERT_SECONDS = 600.0  # the leader writes much more often


@attrs.define(eq=False)
class AutoDeletionMonitor:
    """Detects that Vault will delete records automatically, because `delete_version_after` is set."""

    _counter: Counter
    _latest_example: str = ""
    _last_seen_at: float = -math.inf

    def record_scheduled_deletion(self, path: str, deletion_time: str | None) -> None:
        """Count a new version that Vault will delete, and log the first one."""
        if not deletion_time:
            return
        if not self._latest_example:
            remedy = load_runbook_entries()["deletions"].advice
            _log.warning(
                "Vault will delete ACME Manager's records automatically (delete_version_after is set)",
                path=path,
                deletion_time=deletion_time,
                remedy=remedy,
            )
        self._latest_example, self._last_seen_at = f"{path} on {deletion_time.partition('T')[0]}", trio.current_time()
        self._counter.inc()

    async def check_auto_deletion(self) -> Mapping[str, str | None]:
        """Return the `deletions` entry of `/ready`, only if action is needed."""
        if trio.current_time() > self._last_seen_at + _AUTO_DELETION_ALERT_SECONDS:
            return {}
        return {"deletions": f"Vault will delete records that are in use, such as {self._latest_example}"}


# Records with many strings have another form: their lists are one JSON text each, compressed if it is long. Others stay
# as they are, for people and other programs that read them in Vault. The limits that a record of any size then stays
# far below, if it has less than 512 KiB:
#
# | limit | OpenBao | Vault |
# |---|---|---|
# | strings in a request, names of fields included | 1000 | |
# | entries of a list or an object; depth | | 10,000; 300 |
# | length of a text | | 1 MiB |
# | size of a value | 1 MiB (Raft) | 1 MiB (Raft), 512 KiB (Consul) |
# Records with up to this many strings are not packed.
_MAX_UNPACKED_RECORD_STRINGS = 200
_MAX_UNPACKED_FIELD_STRINGS = 10
_MAX_UNCOMPRESSED_CHARACTERS = 32 * 1024
_PACKED_FIELD = "packed"  # the field that says which others are packed, and how


def should_pack_record(record: Mapping[str, Any]) -> bool:
    """Return whether a record has so many strings that it is packed."""
    return count_json_strings(record) > _MAX_UNPACKED_RECORD_STRINGS


def pack_record(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return the packed form of a record with many strings. This can take 50 ms: run it in a thread."""
    packed = dict(record)
    encodings = dict[str, str]()
    for name, value in record.items():
        if not isinstance(value, str) and count_json_strings(value) > _MAX_UNPACKED_FIELD_STRINGS:
            packed[name], encodings[name] = _encode_packed_field(value)
    return packed | {_PACKED_FIELD: encodings}


def unpack_record(stored: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the original record. A corrupted field stays text, which the record's decoder then rejects."""
    encodings = stored.get(_PACKED_FIELD)
    if not isinstance(encodings, dict):
        return stored
    record = {name: value for name, value in stored.items() if name != _PACKED_FIELD}
    for name, encoding in encodings.items():
        try:
            text = record[name]
            record[name] = json.loads(zlib.decompress(base64.b64decode(text)) if encoding == "zlib" else text)
        except (KeyError, ValueError, TypeError, zlib.error):
            continue
    return record


def count_json_strings(value: object) -> int:
    """Return the number of strings in a JSON value, names of fields included."""
    if isinstance(value, str):
        return 1
    if isinstance(value, Mapping):
        return len(value) + sum(map(count_json_strings, value.values()))
    return sum(map(count_json_strings, value)) if isinstance(value, Iterable) else 0


def _encode_packed_field(value: object) -> tuple[str, str]:
    """Return a value as text, and the name of its encoding."""
    text = json.dumps(value, separators=(",", ":"), ensure_ascii=False)
    if len(text) > _MAX_UNCOMPRESSED_CHARACTERS:
        compressed = base64.b64encode(zlib.compress(text.encode(errors="replace"), level=1)).decode()
        if len(compressed) < len(text):
            return compressed, "zlib"
    return text, "json"
