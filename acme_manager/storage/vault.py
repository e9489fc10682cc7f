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
_WRITABLE = 10.0  # seconds after a write until /ready needs another one
_LISTED = 600.0  # seconds after both prefixes have been listed until /ready does it again
_SOON = 2.0  # seconds in which that has to succeed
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

    The block starts even if Vault is unavailable or refuses the login; operations then report the problem until it is
    fixed. Without `stay`, it is for whoever needs storage now and then, see `VaultStorage.logged_in`.

    `io_timeout` limits connecting, and then each period of silence, in seconds: keep it shorter than callers' scopes.
    If you open Vault repeatedly, pass the metrics, because they can only be registered once, and what is `known` about
    credentials, so that refused ones are not tried each time.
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
        self._config, self._transport, self._login, self._metrics = config, transport, login, metrics
        self.shown = transport.shown
        self.try_login_again, self.life_of_secret_id = login.try_again, login.life_of_secret_id
        self._engine, self._kv = clean_prefix(config.secret_engine), KvV2(transport.adapter)
        self._client = VaultClient(config, transport, login, metrics, self._engine)
        self.deletions, self.look_at_rights = DeletionNotices(metrics.expiring), self._client.look_at_rights
        from_zero(metrics.by_type, ("certificate", "token", "unknown"), metrics.secrets, ("success", "failed"))
        self._untouchable = ""  # the token that may not destroy versions
        self._listed = -math.inf  # when /ready has last listed both prefixes
        self._looked = -math.inf  # when /ready has last asked
        self._wrong: str | None = None  # what it has learnt
        self._denial: StorageDenied | None = None
        self._written = -math.inf  # when the last write began that has succeeded: until then, we have seen everything

    def logged_in(self) -> AbstractAsyncContextManager[object]:
        """Log in unless we are, and renew the token while the block runs. It remains valid after that."""
        return background(self._login.keep_logged_in)

    def pki(self, path: str) -> PkiEngine:
        """Return the PKI engine that is mounted at a path."""
        return PkiEngine(path, self._client, self._transport.adapter.request)

    @asynccontextmanager
    async def prepared(self, _old: Config, new: Config) -> AsyncIterator[Callable[[], None]]:
        """Log in as `new` says; yield the step that switches to that login and to the new pauses.

        The location of the secrets does not change. Raises ConfigInvalid if the login fails.
        """
        async with self._login.prepared(new.vault) as log_in:

            def step() -> None:
                self._config = self._client.config = new.vault
                log_in()

            yield step

    @override
    async def get(self, key: str, version: int | None = None) -> Versioned:
        """A version that never existed, or was pruned, reads as version 0 without a value."""
        need = self._need("read", "data", key)
        with self._counted("get", key):
            try:
                answer = await self._client.ask(
                    need,
                    lambda: self._kv.read_secret_version(key, version, self._engine, raise_on_deleted_version=True),
                    abandon=True,
                    urgent=is_fence(key),
                )
            except ErrorResponse as refusal:
                if not refusal.nothing_there:
                    raise in_our_words(refusal, need) from refusal
                # The secret does not exist, or the response says which version was deleted or destroyed.
                metadata = (refusal.body.get("data") or {}).get("metadata") or {}
                return Versioned(None, int(metadata.get("version", 0)))
            value = unpack(_field(answer, need, "data"))
            return Versioned(value, int(_field(answer, need, "metadata")["version"]))

    @override
    async def get_current(self, key: str, *, recent: float = 0.0) -> Versioned:
        if self._written <= trio.current_time() - recent:
            await self._touch(urgent=is_fence(key))
        return await self.get(key)

    @override
    async def put(self, key: str, value: Mapping[str, Any], *, expected: int, may_pack: bool = False) -> int:
        need = self._need("create, update", "data", key)
        document = dict(value)
        if may_pack and has_many(value):
            document = await trio.to_thread.run_sync(pack, value)
        with self._counted("put", key):
            doubtful = False
            for may_repeat in (True, False):
                began = trio.current_time()
                try:
                    answer = await self._client.ask(
                        need,
                        lambda: self._kv.create_or_update_secret(key, document, expected, self._engine),
                        urgent=is_fence(key),
                    )
                    written = int(_field(answer, need, "version"))
                    self._written = began
                    self.deletions.note(need.path, answer["data"].get("deletion_time"))
                    return written
                except ErrorResponse as refusal:
                    if refusal.limit:
                        self._metrics.too_large.inc()
                        raise too_large(refusal, need) from refusal
                    if not refusal.stale:
                        raise in_our_words(refusal, need) from refusal
                    doubtful = refusal.doubtful
                if not (may_repeat and await self._judged_too_early(key, expected)):
                    break
            if doubtful and await self._is_ours(key, value, expected + 1):
                return expected + 1
            raise StaleVersion(key, expected)

    @override
    async def delete(self, key: str) -> None:
        need = self._need("delete", "data", key)
        await self._remove(key, need, lambda: self._kv.delete_latest_version_of_secret(key, self._engine))

    @override
    async def undelete(self, key: str, version: int) -> None:
        need = self._need("update", "undelete", key)
        await self._ask(need, lambda: self._kv.undelete_secret_versions(key, [version], self._engine))

    @override
    async def list(self, prefix: str, *, skip: str = "") -> Sequence[str]:
        return await walk(self._names_in, clean_prefix(prefix), skip)

    @override
    async def versions(self, key: str) -> Sequence[VersionInfo]:
        need = self._need("read", "metadata", key)
        answer = await self._ask(need, lambda: self._kv.read_secret_metadata(key, self._engine), abandon=True)
        if answer is None:
            return ()
        history = _field(answer, need, "versions")
        return sorted((_version(number, facts) for number, facts in history.items()), key=lambda one: one.version)

    @override
    async def destroy(self, key: str, versions: Sequence[int]) -> None:
        need = self._need("update", "destroy", key)
        numbers = sorted(versions)
        if numbers:
            await self._remove(key, need, lambda: self._kv.destroy_secret_versions(key, numbers, self._engine))

    @override
    async def purge(self, key: str) -> None:
        need = self._need("delete", "metadata", key)
        await self._remove(key, need, lambda: self._kv.delete_metadata_and_all_versions(key, self._engine))

    def clock(self, within: float) -> datetime | None:
        """Return what Vault's clock shows now, if it has answered within so many seconds."""
        text, at = self._transport.dated
        passed, then = trio.current_time() - at, parse_http_date(text)
        return then + timedelta(seconds=passed) if then is not None and passed <= within else None

    async def health(self) -> str | None:
        """Return None if storage can be used, otherwise what is wrong, worded for `/ready`.

        Lists both prefixes once, without retries: that requires a live, unsealed Vault, a login, and a capability that
        policies often lack. Vault goes through all secrets for that: if it has done so lately, an empty folder below
        them has to do. Then it writes, unless that has worked a moment ago: a standby answers reads even if the active
        node doesn't. While a quota is short, it looks every ten seconds at most: others have work to do.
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
        began = trio.current_time()
        folder = NOTHING.at if began < self._listed + _LISTED else clean_prefix
        try:
            for prefix in (self._config.certificate_prefix, self._config.token_prefix):
                await self._names_in(folder(prefix), once=True)
            if folder is clean_prefix:
                self._listed = began
        except (StorageUnavailable, StorageDenied) as error:
            self._denial = error if isinstance(error, StorageDenied) else None
            return None if is_limited(error) else str(error)
        self._denial = None
        if trio.current_time() < self._written + _WRITABLE:
            return None
        why: str | None = f"no response within {_SOON:g} s"
        with trio.move_on_after(_SOON):
            try:
                await self._touch(once=True)
                why = None
            except StorageUnavailable as error:
                why = None if is_limited(error) else str(error)
        return why and f"{whose(self._config.url)} answers reads, but not writes: {why}"

    async def _touch(self, *, once: bool = False, urgent: bool = False) -> None:
        """Write the metadata of the fence record as they are: destroy a version that never exists.

        Only the active node can do that, and its response has the index of the newest state. It must be a record that
        every standby has, since one that knows nothing of it would answer that there is nothing to destroy.
        """
        if self._may_not_touch():
            return
        key = FENCE.at(self._config.certificate_prefix)
        need, began = self._need("update", "destroy", key), trio.current_time()
        try:
            touch = partial(self._kv.destroy_secret_versions, key, [0], self._engine)
            await self._client.ask(need, touch, abandon=True, once=once, urgent=urgent)
        except StorageDenied as error:
            self._untouchable = self._transport.adapter.token or ""  # each refusal would cost a login
            if not self._untouchable:
                raise
            _log.warning(
                "can't check whether storage is writable, because the Vault policy denies the test request; add the "
                "permission shown in the reason field to the policy",
                reason=error,
            )
        except ErrorResponse as refusal:
            raise in_our_words(refusal, need) from refusal
        else:
            self._written = began

    def _may_not_touch(self) -> bool:
        return self._untouchable != "" and self._untouchable == self._transport.adapter.token

    def _need(self, capability: str, branch: str, key: str) -> Need:
        check_key(key)
        return Need(capability, f"{self._engine}/{branch}/{key}")

    async def _names_in(self, folder: str, *, once: bool = False) -> Sequence[str]:
        need = self._need("list", "metadata", folder)
        answer = await self._ask(need, lambda: self._kv.list_secrets(folder, self._engine), abandon=True, once=once)
        names: Sequence[str] = () if answer is None else _field(answer, need, "keys")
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
        """Send a request as VaultClient does, and return None if there is nothing at that place."""
        try:
            return await self._client.ask(need, request, abandon=abandon, once=once)
        except ErrorResponse as refusal:
            if refusal.nothing_there:
                return None
            raise in_our_words(refusal, need) from refusal

    async def _judged_too_early(self, key: str, expected: int) -> bool:
        """Return whether a standby has refused a write because its copy did not have the expected version yet."""
        if not self._transport.seen.index or self._may_not_touch():
            return False
        return (await self.get_current(key)).version == expected

    async def _is_ours(self, key: str, value: Mapping[str, Any], version: int) -> bool:
        """Return whether a version has what we wanted to write: then an attempt that seemed to fail did succeed."""
        found = await self.get(key, version)
        return found.value is not None and found.value == json.loads(json.dumps(dict(value)))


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
    """Read what Vault knows of a version. With `delete_version_after`, the time of its deletion may be yet to come."""
    end = facts["deletion_time"]
    return VersionInfo(
        int(number),
        datetime.fromisoformat(facts["created_time"]),
        deleted=bool(end) and datetime.fromisoformat(end) < SystemClock().now() + _SKEW,
        destroyed=bool(facts["destroyed"]),
    )


async def walk(names_in: Callable[[str], Awaitable[Sequence[str]]], folder: str, skip: str = "") -> list[str]:
    """Return every key below a folder, sorted, except those below the folder `skip`.

    `names_in` returns the names in one folder; those of subfolders end with a slash. A name can be both key and folder.
    """
    found: list[str] = []
    folders = [folder]

    async def read(one: str) -> None:
        for name in await names_in(one):
            if name.endswith("/"):
                below = one + "/" + name.removesuffix("/")
                if below != skip:
                    folders.append(below)
            else:
                found.append(one + "/" + name)

    while folders:
        batch, folders = folders, []
        await together(read, batch, at_once=_AT_ONCE)
    await sort_gently(found)
    return found


_LATELY = 600.0  # seconds; a leader writes all the time


@attrs.define(eq=False)
class DeletionNotices:
    """Notices that Vault will delete records by itself, because somebody has set `delete_version_after`."""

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
        """Return the part `deletions` of `/ready`, which is there only if somebody has to do something."""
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
_MANY, _FEW = 200, 10  # strings: records up to the first stay as they are, and so do lists up to the second
_LONG = 32 * 1024  # characters of a text to compress
_MARK = "packed"  # the field that says which others are packed, and how


def has_many(record: Mapping[str, Any]) -> bool:
    """Return whether a record has so many strings that it is packed."""
    return strings_in(record) > _MANY


def pack(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return the stored form of a record that has many. It can take 50 ms: run it in a thread."""
    packed, forms = dict(record), dict[str, str]()
    for name, value in record.items():
        if not isinstance(value, str) and strings_in(value) > _FEW:
            packed[name], forms[name] = _to_text(value)
    return packed | {_MARK: forms}


def unpack(stored: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the record that was stored. A field that somebody has spoilt stays text, which its reader refuses."""
    forms = stored.get(_MARK)
    if not isinstance(forms, dict):
        return stored
    record = {name: value for name, value in stored.items() if name != _MARK}
    for name, form in forms.items():
        try:
            text = record[name]
            record[name] = json.loads(zlib.decompress(base64.b64decode(text)) if form == "zlib" else text)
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
    """Return a value as text, and the form of that text."""
    text = json.dumps(value, separators=(",", ":"), ensure_ascii=False)
    if len(text) > _LONG:
        short = base64.b64encode(zlib.compress(text.encode(errors="replace"), level=1)).decode()
        if len(short) < len(text):
            return short, "zlib"
    return text, "json"
