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

from acme_manager.config.model import Config, VaultConfig
from acme_manager.domain.runbook import runbook
from acme_manager.domain.times import parse_http_date
from acme_manager.errors import StaleVersion, StorageDenied, StorageUnavailable
from acme_manager.observability.metrics import from_zero
from acme_manager.ports.storage import Storage, Versioned, VersionInfo
from acme_manager.storage.client import Answer, VaultClient
from acme_manager.storage.errors import ErrorResponse, Need, in_our_words, is_limited, too_large, whose
from acme_manager.storage.keys import (
    FENCE,
    NOTHING,
    certificate_id_from_key,
    check_key,
    clean_prefix,
    is_fence,
    token_id_from_key,
)
from acme_manager.storage.login import KnownCredentials, Login
from acme_manager.storage.metrics import StorageMetrics
from acme_manager.storage.pki import PkiEngine
from acme_manager.storage.transport import Draft, VaultTransport
from acme_manager.util.clock import SystemClock
from acme_manager.util.concurrency import background, sort_gently, together

_log = structlog.get_logger(__name__)

_AT_ONCE = 3  # leaves a connection for other requests
_WRITABLE = 10.0  # after a write, until /ready needs another one
_LISTED = 600.0  # until /ready lists both prefixes again
_SOON = 2.0
_SKEW = timedelta(minutes=5)  # between our clock and Vault's


@asynccontextmanager
async def open_vault(
    config: VaultConfig,
    counted: CollectorRegistry | StorageMetrics,
    *,
    known: KnownCredentials | None = None,
    io_timeout: float = 5.0,
    connections: int = 4,
    stay: bool = True,
) -> AsyncIterator[VaultStorage]:
    """Open Vault and stay logged in until the block ends; then revoke the token.

    The block starts even if Vault is unavailable or rejects the login; operations then report the error until it is
    fixed. Callers that need storage only occasionally turn off `stay_logged_in` and use `VaultStorage.maintain_login`.

    `io_timeout` limits connecting, and then each period of silence, in seconds: keep it shorter than callers' scopes.
    If you open Vault repeatedly, pass the metrics, because they can only be registered once, and a `credential_cache`,
    so that rejected credentials are not retried each time.
    """
    transport = VaultTransport(config, io_timeout=io_timeout, connections=connections)
    metrics = counted if isinstance(counted, StorageMetrics) else StorageMetrics(counted)
    known = known or KnownCredentials()
    known.recall(config, trio.current_time(), SystemClock().now())
    login = Login(config, transport, metrics, known)
    storage = VaultStorage(config, transport, login, metrics)
    try:
        async with storage.logged_in() if stay else nullcontext():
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

    def __init__(self, config: VaultConfig, transport: VaultTransport, login: Login, metrics: StorageMetrics) -> None:
        self._config = config
        self._transport = transport
        self._login = login
        self._metrics = metrics
        self.shown = transport.shown
        self.try_login_again = login.try_again
        self.life_of_secret_id = login.life_of_secret_id
        self._engine = clean_prefix(config.secret_engine)
        self._kv = KvV2(transport.adapter)
        self._client = VaultClient(config, transport, login, metrics, self._engine)
        self.deletions = DeletionNotices(metrics.expiring)
        self.look_at_rights = self._client.look_at_rights
        from_zero(metrics.by_type, ("certificate", "token", "unknown"), metrics.secrets, ("success", "failed"))
        self._untouchable = ""  # the token that may not destroy versions
        self._listed = -math.inf  # when /ready has last listed both prefixes
        self._looked = -math.inf  # when /ready last probed Vault
        self._wrong: str | None = None  # the result of that probe
        self._denial: StorageDenied | None = None
        self._written = -math.inf  # start of the last successful write; all earlier changes are visible

    def logged_in(self) -> AbstractAsyncContextManager[object]:
        """Log in if necessary, and renew the token while the block runs. The token remains valid afterwards."""
        return background(self._login.keep_logged_in)

    def pki(self, path: str) -> PkiEngine:
        """Return the PKI engine that is mounted at a path."""
        return PkiEngine(path, self._client, self._transport.adapter.request)

    @asynccontextmanager
    async def prepared(self, _old: Config, new: Config) -> AsyncIterator[Callable[[], None]]:
        """Log in with the `new` configuration; yield a function that switches to that login and the new backoff.

        The location of the secrets does not change. Raises ConfigInvalid if the login fails.
        """
        async with self._login.prepared(new.vault) as switch_login:

            def apply_config() -> None:
                self._config = self._client.config = new.vault
                switch_login()

            yield apply_config

    @override
    async def get(self, key: str, version: int | None = None) -> Versioned:
        """Read a secret. A version that never existed, or was pruned, reads as version 0 without a value."""
        permission = self._need("read", "data", key)
        with self._counted("get", key):
            try:
                response = await self._client.ask(
                    permission,
                    lambda: self._kv.read_secret_version(key, version, self._engine, raise_on_deleted_version=True),
                    abandon=True,
                    urgent=is_fence(key),
                )
            except ErrorResponse as error:
                if not error.nothing_there:
                    raise in_our_words(error, permission) from error
                # The secret does not exist, or the response says which version was deleted or destroyed.
                metadata = (error.body.get("data") or {}).get("metadata") or {}
                return Versioned(None, int(metadata.get("version", 0)))
            value = unpack(_field(response, permission, "data"))
            return Versioned(value, int(_field(response, permission, "metadata")["version"]))

    @override
    async def get_current(self, key: str, *, recent: float = 0.0) -> Versioned:
        if self._written <= trio.current_time() - recent:
            await self._touch(urgent=is_fence(key))
        return await self.get(key)

    @override
    async def put(self, key: str, value: Mapping[str, Any], *, expected: int, may_pack: bool = False) -> int:
        permission = self._need("create, update", "data", key)
        document = dict(value)
        if may_pack and has_many(value):
            document = await trio.to_thread.run_sync(pack, value)
        with self._counted("put", key):
            may_have_succeeded = False
            for may_repeat in (True, False):
                started_at = trio.current_time()
                try:
                    response = await self._client.ask(
                        permission,
                        lambda: self._kv.create_or_update_secret(key, document, expected, self._engine),
                        urgent=is_fence(key),
                    )
                    new_version = int(_field(response, permission, "version"))
                    self._written = started_at
                    self.deletions.note(permission.path, response["data"].get("deletion_time"))
                    return new_version
                except ErrorResponse as error:
                    if error.limit:
                        self._metrics.too_large.inc()
                        raise too_large(error, permission) from error
                    if not error.stale:
                        raise in_our_words(error, permission) from error
                    may_have_succeeded = error.doubtful
                if not (may_repeat and await self._judged_too_early(key, expected)):
                    break
            if may_have_succeeded and await self._is_ours(key, value, expected + 1):
                return expected + 1
            raise StaleVersion(key, expected)

    @override
    async def delete(self, key: str) -> None:
        permission = self._need("delete", "data", key)
        await self._remove(key, permission, lambda: self._kv.delete_latest_version_of_secret(key, self._engine))

    @override
    async def undelete(self, key: str, version: int) -> None:
        permission = self._need("update", "undelete", key)
        await self._ask(permission, lambda: self._kv.undelete_secret_versions(key, [version], self._engine))

    @override
    async def list(self, prefix: str, *, skip: str = "") -> Sequence[str]:
        return await walk(self._names_in, clean_prefix(prefix), skip)

    @override
    async def versions(self, key: str) -> Sequence[VersionInfo]:
        permission = self._need("read", "metadata", key)
        response = await self._ask(permission, lambda: self._kv.read_secret_metadata(key, self._engine), abandon=True)
        if response is None:
            return ()
        history = _field(response, permission, "versions")
        return sorted(
            (_version(number, metadata) for number, metadata in history.items()), key=lambda info: info.version
        )

    @override
    async def destroy(self, key: str, versions: Sequence[int]) -> None:
        permission = self._need("update", "destroy", key)
        numbers = sorted(versions)
        if numbers:
            await self._remove(key, permission, lambda: self._kv.destroy_secret_versions(key, numbers, self._engine))

    @override
    async def purge(self, key: str) -> None:
        permission = self._need("delete", "metadata", key)
        await self._remove(key, permission, lambda: self._kv.delete_metadata_and_all_versions(key, self._engine))

    def clock(self, within: float) -> datetime | None:
        """Return the current time on Vault's clock, or None if Vault has not responded within `max_age_seconds`."""
        date_header, received_at = self._transport.dated
        elapsed = trio.current_time() - received_at
        server_time = parse_http_date(date_header)
        return server_time + timedelta(seconds=elapsed) if server_time is not None and elapsed <= within else None

    async def health(self) -> str | None:
        """Return None if storage is usable, otherwise an error message for `/ready`.

        Lists both prefixes once, without retries: that requires a live, unsealed Vault, a login, and a capability that
        policies often lack. Vault scans all secrets for a listing, so after a recent full listing an empty subfolder is
        listed instead. Then a write is tested, unless one has just succeeded: a standby serves reads even if the active
        node is down. While rate limited, Vault is probed at most every ten seconds, to leave the quota to other work.
        """
        now = trio.current_time()
        if not self._client.quota.is_short or now >= self._looked + _WRITABLE:
            self._looked = now
            self._wrong = await self._look()
        return self._wrong

    def denial(self) -> StorageDenied | None:
        """Return the error of the latest health check, if Vault responded but denied the login or a permission."""
        return self._denial

    async def _look(self) -> str | None:
        started_at = trio.current_time()
        to_folder = NOTHING.at if started_at < self._listed + _LISTED else clean_prefix
        try:
            for prefix in (self._config.certificate_prefix, self._config.token_prefix):
                await self._names_in(to_folder(prefix), once=True)
            if to_folder is clean_prefix:
                self._listed = started_at
        except (StorageUnavailable, StorageDenied) as error:
            self._denial = error if isinstance(error, StorageDenied) else None
            return None if is_limited(error) else str(error)
        self._denial = None
        if trio.current_time() < self._written + _WRITABLE:
            return None
        reason: str | None = f"no response within {_SOON:g} s"
        with trio.move_on_after(_SOON):
            try:
                await self._touch(once=True)
                reason = None
            except StorageUnavailable as error:
                reason = None if is_limited(error) else str(error)
        return reason and f"{whose(self._config.url)} answers reads, but not writes: {reason}"

    async def _touch(self, *, once: bool = False, urgent: bool = False) -> None:
        """Rewrite the fence record's metadata unchanged, by destroying a version that never exists.

        Only the active node can do that, and its response has the newest state index. The record must exist on every
        standby, because a standby without the record would respond that there is nothing to destroy.
        """
        if self._may_not_touch():
            return
        key = FENCE.at(self._config.certificate_prefix)
        permission = self._need("update", "destroy", key)
        started_at = trio.current_time()
        try:
            build_request = partial(self._kv.destroy_secret_versions, key, [0], self._engine)
            await self._client.ask(permission, build_request, abandon=True, once=once, urgent=urgent)
        except StorageDenied as error:
            self._untouchable = self._transport.adapter.token or ""  # each refusal would cost a login
            if not self._untouchable:
                raise
            _log.warning(
                "can't check whether storage is writable, because the Vault policy denies the test request; add the "
                "permission shown in the reason field to the policy",
                reason=error,
            )
        except ErrorResponse as response_error:
            raise in_our_words(response_error, permission) from response_error
        else:
            self._written = started_at

    def _may_not_touch(self) -> bool:
        return self._untouchable != "" and self._untouchable == self._transport.adapter.token

    def _need(self, capability: str, branch: str, key: str) -> Need:
        check_key(key)
        return Need(capability, f"{self._engine}/{branch}/{key}")

    async def _names_in(self, folder: str, *, once: bool = False) -> Sequence[str]:
        permission = self._need("list", "metadata", folder)
        response = await self._ask(
            permission, lambda: self._kv.list_secrets(folder, self._engine), abandon=True, once=once
        )
        names: Sequence[str] = () if response is None else _field(response, permission, "keys")
        return names

    def _counted(self, operation: str, key: str) -> AbstractContextManager[None]:
        kind = "token" if token_id_from_key(self._config.token_prefix, key) else "unknown"
        if certificate_id_from_key(self._config.certificate_prefix, key):
            kind = "certificate"
        return self._metrics.secret(operation, kind)

    async def _remove(self, key: str, need: Need, request: Draft) -> None:
        """Send a request whose response is not needed, and which may find nothing to remove."""
        with self._counted("delete", key):
            await self._ask(need, request)

    async def _ask(self, need: Need, request: Draft, *, abandon: bool = False, once: bool = False) -> Answer | None:
        """Send a request through VaultClient, and return None if the path does not exist."""
        try:
            return await self._client.ask(need, request, abandon=abandon, once=once)
        except ErrorResponse as error:
            if error.nothing_there:
                return None
            raise in_our_words(error, need) from error

    async def _judged_too_early(self, key: str, expected: int) -> bool:
        """Return whether a standby has refused a write because its copy did not have the expected version yet."""
        if not self._transport.seen.index or self._may_not_touch():
            return False
        return (await self.get_current(key)).version == expected

    async def _is_ours(self, key: str, value: Mapping[str, Any], version: int) -> bool:
        """Return whether a version has this value, which means that a seemingly failed write succeeded."""
        stored = await self.get(key, version)
        return stored.value is not None and stored.value == json.loads(json.dumps(dict(value)))


def _field(answer: Answer, need: Need, name: str) -> Any:
    """Return a member of a response's `data`. An engine of version 1 responds too, but in another format."""
    try:
        return answer["data"][name]
    except (KeyError, TypeError) as error:
        raise StorageUnavailable(
            f"Vault's response at {need.path} is not from a KV version 2 engine; set storage.vault.secret_engine to "
            "such an engine, and restart the server"
        ) from error


def _version(number: str, facts: Mapping[str, Any]) -> VersionInfo:
    """Parse the metadata of a version. With `delete_version_after`, the deletion time may be in the future."""
    deletion_time = facts["deletion_time"]
    return VersionInfo(
        int(number),
        datetime.fromisoformat(facts["created_time"]),
        deleted=bool(deletion_time) and datetime.fromisoformat(deletion_time) < SystemClock().now() + _SKEW,
        destroyed=bool(facts["destroyed"]),
    )


async def walk(names_in: Callable[[str], Awaitable[Sequence[str]]], folder: str, skip: str = "") -> list[str]:
    """Return every key below a folder, sorted, except the keys below the folder `skip`.

    `list_folder` returns the names in one folder; subfolders end with a slash. A name can be both key and folder.
    """
    keys: list[str] = []
    folders = [folder]

    async def collect_folder_entries(parent: str) -> None:
        for name in await names_in(parent):
            if name.endswith("/"):
                subfolder = parent + "/" + name.removesuffix("/")
                if subfolder != skip:
                    folders.append(subfolder)
            else:
                keys.append(parent + "/" + name)

    while folders:
        batch = folders
        folders = []
        await together(collect_folder_entries, batch, at_once=_AT_ONCE)
    await sort_gently(keys)
    return keys


_LATELY = 600.0  # the leader writes much more often


@attrs.define(eq=False)
class DeletionNotices:
    """Detects that Vault will delete records automatically, because `delete_version_after` is set."""

    _counter: Counter
    _told: str = ""
    _at: float = -math.inf

    def note(self, path: str, deletion_time: str | None) -> None:
        """Count a new version that Vault will delete, and log the first one."""
        if not deletion_time:
            return
        if not self._told:
            remedy = runbook()["deletions"].advice
            _log.warning(
                "Vault will delete ACME Manager's records automatically (delete_version_after is set)",
                path=path,
                deletion_time=deletion_time,
                remedy=remedy,
            )
        self._told, self._at = f"{path} on {deletion_time.partition('T')[0]}", trio.current_time()
        self._counter.inc()

    async def look(self) -> Mapping[str, str | None]:
        """Return the `deletions` entry of `/ready`, only if action is needed."""
        if trio.current_time() > self._at + _LATELY:
            return {}
        return {"deletions": f"Vault will delete records that are in use, such as {self._told}"}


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
_MANY = 200
_FEW = 10
_LONG = 32 * 1024
_MARK = "packed"  # the field that says which others are packed, and how


def has_many(record: Mapping[str, Any]) -> bool:
    """Return whether a record has so many strings that it is packed."""
    return strings_in(record) > _MANY


def pack(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return the packed form of a record with many strings. This can take 50 ms: run it in a thread."""
    packed = dict(record)
    encodings = dict[str, str]()
    for name, value in record.items():
        if not isinstance(value, str) and strings_in(value) > _FEW:
            packed[name], encodings[name] = _to_text(value)
    return packed | {_MARK: encodings}


def unpack(stored: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the original record. A corrupted field stays text, which the record's decoder then rejects."""
    encodings = stored.get(_MARK)
    if not isinstance(encodings, dict):
        return stored
    record = {name: value for name, value in stored.items() if name != _MARK}
    for name, encoding in encodings.items():
        try:
            text = record[name]
            record[name] = json.loads(zlib.decompress(base64.b64decode(text)) if encoding == "zlib" else text)
        except (KeyError, ValueError, TypeError, zlib.error):
            continue
    return record


def strings_in(value: object) -> int:
    """Return the number of strings in a JSON value, names of fields included."""
    if isinstance(value, str):
        return 1
    if isinstance(value, Mapping):
        return len(value) + sum(map(strings_in, value.values()))
    return sum(map(strings_in, value)) if isinstance(value, Iterable) else 0


def _to_text(value: object) -> tuple[str, str]:
    """Return a value as text, and the name of its encoding."""
    text = json.dumps(value, separators=(",", ":"), ensure_ascii=False)
    if len(text) > _LONG:
        compressed = base64.b64encode(zlib.compress(text.encode(errors="replace"), level=1)).decode()
        if len(compressed) < len(text):
            return compressed, "zlib"
    return text, "json"
