"""Manages web UI sessions: encrypted cookies that any node can open, and logouts that apply on all nodes.

All nodes encrypt with the same key, which is in storage. A node reads the key at startup, so that users can log in
during a storage outage, when they need the UI most. To end all sessions at once, destroy that secret: nodes read it
again every ten minutes.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import math
import re
import secrets
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC
from typing import Any
from urllib.parse import quote

import msgspec
import structlog
import trio
from cryptography.fernet import Fernet, InvalidToken

from acme_manager.config.model import ApiKey
from acme_manager.domain.clock_skew import is_recorded_in_future
from acme_manager.domain.formats import RECORD_OWNER
from acme_manager.domain.session import (
    LoginMethod,
    LoginPermissions,
    LoginSession,
    OidcOwner,
    compute_session_expiry,
    compute_truncated_sha256,
    has_session_ended,
    map_groups_to_team_owners,
    merge_owner_grants,
    session_from_json,
    session_to_json,
)
from acme_manager.domain.throttle import PerSourceTokenBuckets
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.domain.token import Token
from acme_manager.errors import (
    LoginDenied,
    NotAuthenticated,
    OutcomeUnknown,
    RateLimited,
    StaleVersion,
    StateNotCurrent,
    StorageDenied,
    StorageUnavailable,
    Unavailable,
)
from acme_manager.observability.deduplication import DeduplicatingErrorLogger
from acme_manager.services.access.freshness import AccessFreshness
from acme_manager.services.access.tokens import Tokens
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.services.state.tables import NodeAttribute, SharedMapRecords
from acme_manager.storage import keys
from acme_manager.storage.records import limit_storage_wait, read_or_create_shared_key
from acme_manager.util.cache import ExpiringCache
from acme_manager.util.concurrency import WakeupEvent, map_concurrently
from acme_manager.util.files import write_text_atomically

_log = structlog.get_logger(__name__)

# Intervals between reads of the session key. The shorter one applies while the key is missing or logouts are unsaved.
_KEY_REFRESH_SECONDS = 600.0
_RETRY_SECONDS = 5.0
# Added to the age of a confirmation by other nodes, this must stay below the 10 s that the manual promises.
_LOGOUT_CHECK_INTERVAL_SECONDS = 1.5
_MAX_TRACKED_SESSIONS = 10_000
_MAX_COOKIE_CHARACTERS = 4096
_MAX_UNCOMPRESSED_BYTES = 2970  # browsers silently drop longer cookies; earlier releases open only uncompressed ones
_LOGIN_RATE_LIMIT = {"burst": 500, "refill": 30}  # per user or key: each logout adds a record to storage


class WebSessions:
    """Creates web UI sessions at login, and validates them on every request."""

    def __init__(self, deps: NodeDeps, tokens: Tokens, freshness: AccessFreshness) -> None:
        self._storage = deps.storage
        self._state = deps.state
        self._clock = deps.clock
        self._tokens = tokens
        self._freshness = freshness
        self._cluster = deps.ring
        self._confirmed_ids = ExpiringCache[bool](_LOGOUT_CHECK_INTERVAL_SECONDS, _MAX_TRACKED_SESSIONS)
        self._ids_created_without_leader = ExpiringCache[bool](math.inf, _MAX_TRACKED_SESSIONS)
        self._settings = deps.context.settings
        self.revocations = RevokedSessions(deps)
        self._login_buckets = PerSourceTokenBuckets(**_LOGIN_RATE_LIMIT)
        self._key_path = keys.SESSION_KEY.build_path(deps.certificate_prefix)
        self._key: bytes | None = None
        self._key_lock = trio.Lock()

    async def run_key_refresh_loop(self) -> None:
        """Load the session key before the first login, then reload it and save logouts periodically. Never returns."""
        error_log = DeduplicatingErrorLogger(
            _log,
            "the session key could not be read from storage; web UI logins fail until this node has the key. Check "
            "that storage is reachable and unsealed",
        )
        while True:
            try:
                await self._reload_encryption_key()
                error_log.log_recovery()
            except (StorageUnavailable, StorageDenied) as error:
                error_log.log_failure(error, logins_possible=self._key is not None)
            else:
                await self.revocations.sync_with_storage()
            if self._key is None or self.revocations.unsaved_count:
                await trio.sleep(_RETRY_SECONDS)
            else:
                with trio.move_on_after(_KEY_REFRESH_SECONDS):
                    await self.revocations.save_needed.wait()

    def log_in_with_api_key(self, key: str) -> LoginSession:
        """Log in an administrator. Raises NotAuthenticated."""
        api_key = self._tokens.authenticate_api_key(key)
        name = api_key.purpose or "administrator"
        rights = LoginPermissions(admin=not api_key.read_only, auditor=api_key.read_only)
        return self._create_session(LoginMethod.API_KEY, api_key.hash, name, rights)

    async def log_in_with_token(self, bearer: str) -> LoginSession:
        """Log in an owner. Raises NotAuthenticated, StillStarting, StateNotCurrent."""
        token = await self._freshness.confirm_bearer(bearer)
        if token.is_report_only:
            raise NotAuthenticated(
                "a token with only the scope 'report' can't log in: use a token with the scope 'read'"
            )
        rights = LoginPermissions(owner=token.username, scope=token.scope)
        return self._create_session(LoginMethod.TOKEN, token.token_hash, token.username, rights, token)

    def log_in_with_oidc(self, name: str, rights: LoginPermissions) -> LoginSession:
        """Log in a user whom an OpenID provider has authenticated. Raises NotAuthenticated, LoginDenied."""
        credential = self._serialize_oidc_settings()
        if credential is None:
            raise NotAuthenticated(
                "single sign-on (ui.oidc) is not configured: log in with a token or the admin API key"
            )
        if self.is_user_locked_out(name):
            raise LoginDenied(
                f"the user '{name}' is locked out: ask an administrator to remove the user from ui.oidc.locked_users"
            )
        return self._create_session(LoginMethod.OIDC, credential, name, rights)

    def get_granted_owners(self, session: LoginSession) -> Mapping[str, OidcOwner]:
        """Return the owners that the user can switch to, or has for some names only, with the rights for each."""
        oidc = self._settings.config.ui.oidc
        configured = merge_owner_grants(oidc.owners, session.entries) if oidc else {}
        return {**configured, **map_groups_to_team_owners(session.groups, dict(self._state.teams.items()))}

    def is_team_member(self, session: LoginSession) -> bool:
        """Return True if the user is a member of the team that the session acts for."""
        return not {*session.groups}.isdisjoint(self._state.get_team(session.owner).groups)

    def switch_owner(self, session: LoginSession, owner: str) -> LoginSession:
        """Return a copy of the session that acts for another owner. Raises LoginDenied."""
        granted = self.get_granted_owners(session)
        if owner not in granted:
            raise LoginDenied(
                f"none of your SSO groups may act for the owner '{owner}': ask an administrator to add one of your "
                f"groups to the team '{owner}'"
            )
        return msgspec.structs.replace(session, owner=owner, scope=granted[owner].scope)

    async def encrypt_session(self, session: LoginSession) -> str:
        """Return the session as a cookie value. Raises StorageUnavailable, StorageDenied."""
        return await self.encrypt_cookie(session_to_json(session))

    async def encrypt_cookie(self, record: Mapping[str, Any]) -> str:
        """Encrypt a record that a browser must return unchanged. Raises StorageUnavailable, StorageDenied."""
        text = json.dumps(record, separators=(",", ":")).encode()
        if len(text) > _MAX_UNCOMPRESSED_BYTES:  # the user is in dozens of teams
            text = zlib.compress(text)
        now = int(self._clock.now().timestamp())
        return Fernet(await self._get_encryption_key()).encrypt_at_time(text, now).decode()

    async def decrypt_cookie(self, cookie: str) -> Mapping[str, Any] | None:
        """Return the record that `encrypt_cookie` encrypted, or None if the cookie is invalid.

        A cookie with a future timestamp is invalid, because its expiry time is wrong too. Raises StorageUnavailable,
        StorageDenied.
        """
        if not cookie or len(cookie) > _MAX_COOKIE_CHARACTERS:
            return None
        fernet = Fernet(await self._get_encryption_key())
        now = self._clock.now().timestamp()
        try:
            text = fernet.decrypt(cookie.encode())
            record = json.loads(text if text.startswith(b"{") else zlib.decompress(text))
            if is_recorded_in_future(fernet.extract_timestamp(cookie.encode()), now):
                return None
        except (InvalidToken, ValueError):
            return None
        return record if isinstance(record, dict) else None

    async def load_session(self, cookie: str, *, strict: bool = False) -> LoginSession | None:
        """Return the session in a cookie, or None if it has ended or is invalid.

        `strict` is as for `AccessFreshness`. Raises StorageUnavailable, StorageDenied, StateNotCurrent.
        """
        record = await self.decrypt_cookie(cookie)
        try:
            session = session_from_json(record or {})
        except ValueError:
            return None
        return session if await self.confirm_session(session, strict=strict) else None

    async def confirm_session(self, session: LoginSession, *, strict: bool) -> bool:
        """Return True if a session is still valid. Raises the errors of `load_session`."""
        if session.ends <= self._clock.now() or session in self.revocations:
            return False
        if strict:
            with limit_storage_wait():
                await self._freshness.catch_up_with_storage()
                await self.revocations.read_revocation(session)
        # This node may not have the session's new token or team yet, so only a strict check can end the session.
        is_credential_strict = strict or not self.is_credential_still_valid(session)
        if session.proof is LoginMethod.TOKEN:
            await self._freshness.confirm_token(session.token_id, strict=is_credential_strict)
        elif session.groups and session.owner:
            await self._freshness.confirm_team(session.owner, strict=is_credential_strict)
        if not strict:
            await self._confirm_logouts(session)
        has_ended = has_session_ended(session, self._get_current_credential(session), self._clock.now())
        return not has_ended and session not in self.revocations

    async def _confirm_logouts(self, session: LoginSession) -> None:
        """Raise StateNotCurrent unless this node would know of a session's logout, by storage or from other nodes.

        A node that reaches neither accepts only the sessions that it has created since, so that administrators can log
        in again to diagnose the node.
        """
        if self._confirmed_ids.get(session.id):
            return
        is_new = self._ids_created_without_leader.get(session.id)
        if await self.revocations.try_read_revocation(session):
            self._ids_created_without_leader.invalidate(session.id)
        elif not is_new and not await self._freshness.is_in_contact_with_cluster():
            raise StateNotCurrent(
                "this node can't check your session, because it reaches neither storage nor the other nodes: use "
                "another node, or log in again with the admin API key at /ui/login"
            )
        self._confirmed_ids.put(session.id, True)

    def is_credential_still_valid(self, session: LoginSession) -> bool:
        """Return True if the session's API key, token or team membership is still valid, whatever the session's age."""
        credential = self._get_current_credential(session)
        return credential is not None and compute_truncated_sha256(credential) == session.ground

    def get_login_token(self, session: LoginSession) -> Token | None:
        """Return the token that the user logged in with, in its current state."""
        return self._state.tokens.get(session.token_id) if session.token_id else None

    def get_credential_purpose(self, session: LoginSession) -> str:
        """Return the purpose of the token or the API key that the user logged in with."""
        token = self.get_login_token(session)
        key = self._find_login_api_key(session)
        if token:
            return token.actor_label
        return key.purpose if key else ""

    async def compute_csrf_token(self, session_id: str) -> str:
        """Return the CSRF token that a session's forms must include. Raises StorageUnavailable, StorageDenied."""
        return hmac.new(await self._get_encryption_key(), f"form {session_id}".encode(), hashlib.sha256).hexdigest()

    def _create_session(
        self, auth_method: LoginMethod, credential: str, name: str, rights: LoginPermissions, token: Token | None = None
    ) -> LoginSession:
        bucket_key = f"{credential} {name}"
        now = trio.current_time()
        wait = self._login_buckets.compute_wait_seconds(bucket_key, now)
        if wait > 0:
            raise RateLimited(f"'{name}' has logged in too often: try again in {wait + 0.5:.0f} s", wait)
        self._login_buckets.record_attempt(bucket_key, now)
        session_id = secrets.token_urlsafe(18)
        if self._cluster.get_leader_name() is None:
            self._ids_created_without_leader.put(session_id, True)
        return LoginSession(
            id=session_id,
            proof=auth_method,
            ground=compute_truncated_sha256(credential),
            name=name,
            ends=compute_session_expiry(
                self._clock.now().astimezone(UTC), self._settings.config.ui.session_duration, token
            ),
            token_id=token.id if token else "",
            **msgspec.structs.asdict(rights),
        )

    def _get_current_credential(self, session: LoginSession) -> str | None:
        """Return the current value of the credential that a session was created with, or None if it is invalid now."""
        match session.proof:
            case LoginMethod.API_KEY:
                key = self._find_login_api_key(session)
                return key.hash if key and key.read_only is session.auditor else None
            case LoginMethod.OIDC:
                if session.groups and session.owner not in self.get_granted_owners(session):
                    # once the state is loaded, this means that the team's groups have changed
                    self._state.require_loaded()
                    return None
                return None if self.is_user_locked_out(session.name) else self._serialize_oidc_settings()
            case LoginMethod.TOKEN:
                token = self.get_login_token(session)
                if token is None or token.is_report_only:
                    self._state.require_loaded()  # once the state is loaded, this means that the token was revoked
                if token is None or (token.username, token.scope) != (session.owner, session.scope):
                    return None
                return token.token_hash

    def _find_login_api_key(self, session: LoginSession) -> ApiKey | None:
        valid_keys = self._settings.valid_api_keys(self._clock.now()) if session.proof is LoginMethod.API_KEY else ()
        return next((key for key in valid_keys if compute_truncated_sha256(key.hash) == session.ground), None)

    def is_user_locked_out(self, name: str) -> bool:
        """Return True if an SSO user is locked out. The comparison ignores case."""
        oidc = self._settings.config.ui.oidc
        return oidc is not None and name.casefold() in map(str.casefold, oidc.locked_users)

    def _serialize_oidc_settings(self) -> str | None:
        """Return the OpenID Connect settings as text: changed rights must also apply to existing sessions."""
        oidc = self._settings.config.ui.oidc
        if oidc is None:
            return None
        text = repr(oidc)
        for empty_field in (", auditor_groups=()", ", groups_separator=''", ", names=()"):  # as in older releases
            text = text.replace(empty_field, "")
        return text

    async def _get_encryption_key(self) -> bytes:
        return await self._reload_encryption_key() if self._key is None else self._key

    async def _reload_encryption_key(self) -> bytes:
        previous_key = self._key
        async with self._key_lock:
            if self._key is None or self._key is previous_key:  # else another task has just read it
                with limit_storage_wait():
                    await self.revocations.load_from_storage()
                    self._key = await read_or_create_shared_key(
                        self._storage,
                        self._key_path,
                        self._clock,
                        parse_key=_parse_fernet_key,
                        generate_key=Fernet.generate_key,
                    )
            return self._key


def _parse_fernet_key(key: str) -> bytes:
    """Return the key as bytes, or empty bytes if it is not a valid Fernet key."""
    try:
        Fernet(key.encode())
    except ValueError:
        return b""
    return key.encode()


_MAX_GOSSIPED_LOGOUTS = 1000  # per node: a gossiped value holds at most 64 KiB
_LOGOUT_SAVE_TIMEOUT_SECONDS = 2.0
_LOGOUT_READ_TIMEOUT_SECONDS = 1.0
_MAX_CONCURRENT_WRITES = 8
_SESSION_DIGEST_PATTERN = re.compile(r"[0-9a-f]{32}")  # a digest of a session's ID


class RevokedSessions:
    """Tracks sessions that were logged out before their expiry, on all nodes and across restarts.

    The browser may not have the only copy of its cookie, so a logout must outlive all nodes. Storage has an empty
    record for each logout, named after the session's expiry time and digest. A node lists these records before it opens
    its first session.

    Any node can revoke a session, even without a leader or storage: that is when users need the UI. The node notifies
    its peers, and keeps unsaved logouts on disk.

    Enter `watch_peer_logouts` before use, and call `load_from_storage` before the first session is opened.
    """

    def __init__(self, deps: NodeDeps) -> None:
        self._storage = deps.storage
        self._ring = deps.ring
        self._clock = deps.clock
        ring = deps.ring
        root = deps.context.settings.common.rootpath_certificate
        self._shared = SharedMapRecords(
            ring, "session-ended/", _parse_session_expiry, lambda expires_at: b"%d" % expires_at
        )  # as `_revoked`
        self._gossip = NodeAttribute(ring, "ended-sessions")  # the sessions that a node has revoked without a leader
        self._folder = keys.ENDED_SESSION.build_path(deps.certificate_prefix)
        name = f"ended-sessions-{quote(ring.name, safe='')}.json"
        self._file = None if root is None else root / ".acme-manager" / name
        self._revoked: dict[str, int] = {}  # expiry times in Unix milliseconds, by session digest
        self._stored: dict[str, int] = {}  # the logouts that `load_from_storage` found
        self._unsaved: set[str] = set()
        self._error_log = DeduplicatingErrorLogger(
            _log,
            "logouts could not be saved to storage; they are in effect, and saving will be retried. Check that "
            "storage is reachable and unsealed",
        )
        self._gossiped: list[str] = []  # digests that this node has announced without a leader
        self._read_failed_at = -math.inf
        self.save_needed = WakeupEvent()  # rings when there are logouts to store

    @contextmanager
    def watch_peer_logouts(self) -> Iterator[None]:
        """Load unsaved logouts from disk, and receive logouts from other nodes while the block runs."""
        self._load_unsaved_from_disk()
        with self._gossip.watch_changes(self._on_peer_revocations):
            yield

    def __contains__(self, session: LoginSession) -> bool:
        digest = compute_truncated_sha256(session.id)
        return digest in self._revoked or self._shared.get(digest) is not None

    @property
    def unsaved_count(self) -> int:
        """The number of logouts that are not in storage yet."""
        return len(self._unsaved)

    async def revoke_session(self, session: LoginSession) -> None:
        """Revoke a session on all nodes.

        Returns once storage or a majority of the nodes has the logout. Otherwise raises OutcomeUnknown after a short
        timeout. `sync_with_storage` stores the logout later.
        """
        digest = compute_truncated_sha256(session.id)
        self._merge_revocations({digest: to_unix_milliseconds(session.ends)})
        self._broadcast_revocation(digest)
        with trio.move_on_after(_LOGOUT_SAVE_TIMEOUT_SECONDS), suppress(StorageUnavailable, StorageDenied):
            await self._save_pending_revocations()
        if self._unsaved:
            self.save_needed.notify()
        if digest in self._unsaved and not await self._try_sync_with_majority():
            raise OutcomeUnknown(
                "you are logged out only on this node, because it reaches neither storage nor the other nodes. Until "
                "this node is back, the session works on the other nodes: log out again on another node"
            )

    async def _try_sync_with_majority(self) -> bool:
        with trio.move_on_after(_LOGOUT_SAVE_TIMEOUT_SECONDS):
            return await self._ring.sync_with_majority()
        return False

    async def read_revocation(self, session: LoginSession) -> None:
        """Look for a session's logout in storage, because gossip can be lost. Raises the errors of storage."""
        digest = compute_truncated_sha256(session.id)
        expires_at = to_unix_milliseconds(session.ends)
        if (await self._storage.get(self._build_storage_path(digest, expires_at))).value is not None:
            self._revoked[digest] = expires_at

    async def try_read_revocation(self, session: LoginSession) -> bool:
        """Call `read_revocation`, and return True on success. After a failure, storage is not asked for a while."""
        if trio.current_time() < self._read_failed_at + _RETRY_SECONDS:
            return False
        with trio.move_on_after(_LOGOUT_READ_TIMEOUT_SECONDS), suppress(Unavailable):
            await self.read_revocation(session)
            return True
        self._read_failed_at = trio.current_time()
        return False

    async def load_from_storage(self) -> None:
        """Read the revoked sessions from storage. Raises StorageUnavailable, StorageDenied."""
        self._stored = dict(map(_parse_revocation_path, await self._storage.list(self._folder)))
        self._revoked |= self._stored
        self._unsaved -= self._stored.keys()

    async def sync_with_storage(self) -> None:
        """Store unsaved logouts and remove expired ones. Storage errors are only logged."""
        try:
            await self._save_and_purge_expired()
            self._error_log.log_recovery()
        except (StorageUnavailable, StorageDenied) as error:
            self._error_log.log_failure(error, waiting=len(self._unsaved))

    async def _save_and_purge_expired(self) -> None:
        cutoff = self._get_expiry_cutoff_ms()
        is_leader = self._ring.is_leader()
        if is_leader:  # include logouts that an earlier release only shared, or that restored storage lacks
            self._merge_revocations(dict(self._shared.items()))
            self._unsaved |= self._revoked.keys() - self._stored.keys()
        expired = {digest: expires_at for digest, expires_at in self._revoked.items() if expires_at <= cutoff}
        self._revoked = {digest: expires_at for digest, expires_at in self._revoked.items() if digest not in expired}
        self._unsaved -= expired.keys()
        await self._save_pending_revocations()
        if is_leader:
            expired_paths = [
                self._build_storage_path(digest, expires_at)
                for digest, expires_at in expired.items()
                if digest in self._stored
            ]
            await map_concurrently(self._storage.purge, expired_paths, max_concurrency=_MAX_CONCURRENT_WRITES)

    async def prune_shared_map(self) -> None:
        """As the leader, remove expired logouts from the shared map. Raises NotLeader, NoQuorum."""
        cutoff = self._get_expiry_cutoff_ms()
        await self._shared.tidy(lambda _, expires_at: expires_at <= cutoff)

    def _get_expiry_cutoff_ms(self) -> int:
        return to_unix_milliseconds(self._clock.certainly_passed_time())

    def _merge_revocations(self, revocations: Mapping[str, int]) -> None:
        self._unsaved |= revocations.keys() - self._revoked.keys()
        self._revoked |= revocations

    def _broadcast_revocation(self, digest: str) -> None:
        """Send a logout to the other nodes: through the shared map on the leader, otherwise by gossip."""
        try:
            self._shared.put(digest, self._revoked[digest])
        except Unavailable:  # only the leader can write to the shared map
            self._gossiped = [*self._gossiped, digest][-_MAX_GOSSIPED_LOGOUTS:]
            self._gossip.publish(self._encode_revocations(self._gossiped))

    def _on_peer_revocations(self, node: str, payload: bytes | None) -> None:
        if payload is not None:
            self._merge_revocations(_decode_revocations(payload, node))
            self.save_needed.notify()

    async def _save_pending_revocations(self) -> None:
        """Write unsaved logouts to storage, and keep any that fail on disk."""
        try:
            await map_concurrently(
                self._store_revocation,
                [(digest, self._revoked[digest]) for digest in self._unsaved],
                max_concurrency=_MAX_CONCURRENT_WRITES,
            )
        finally:
            self._write_unsaved_to_disk()

    async def _store_revocation(self, revocation: tuple[str, int]) -> None:
        digest, expires_at = revocation
        with suppress(StaleVersion):  # already stored
            await self._storage.put(self._build_storage_path(digest, expires_at), {"owner": RECORD_OWNER}, expected=0)
        self._unsaved.discard(digest)

    def _build_storage_path(self, digest: str, expires_at: int) -> str:
        return f"{self._folder}/{expires_at}-{digest}"

    def _write_unsaved_to_disk(self) -> None:
        if self._file is None:
            return
        try:
            if self._unsaved:
                self._file.parent.mkdir(mode=0o750, parents=True, exist_ok=True)
                write_text_atomically(self._file, self._encode_revocations(self._unsaved).decode())
            else:
                self._file.unlink(missing_ok=True)
        except OSError as error:
            _log.warning(
                "logouts could not be saved to the local disk, where they are kept until they are written to "
                "storage. If all nodes restart before then, the logged-out web UI sessions become valid again. "
                "Check the free space and permissions of the directory",
                path=str(self._file),
                error=str(error),
            )

    def _load_unsaved_from_disk(self) -> None:
        try:
            if self._file is not None:
                self._merge_revocations(_decode_revocations(self._file.read_bytes(), str(self._file)))
        except FileNotFoundError:
            pass
        except OSError as error:
            _log.error(
                "can't read the local file of logouts that are not yet in storage; the logged-out web UI sessions "
                "may be valid again until they expire. Check the file's permissions, then restart this node",
                path=str(self._file),
                error=str(error),
            )

    def _encode_revocations(self, digests: Iterable[str]) -> bytes:
        return msgspec.json.encode({digest: self._revoked[digest] for digest in digests if digest in self._revoked})


def _parse_session_expiry(digest: str, value: bytes) -> int:
    if not _SESSION_DIGEST_PATTERN.fullmatch(digest):
        raise ValueError("not a digest")
    return int(value)


def _parse_revocation_path(path: str) -> tuple[str, int]:
    expires_at, _, digest = path.rpartition("/")[2].partition("-")
    return digest, int(expires_at) if expires_at.isdecimal() else 0


def _decode_revocations(text: bytes, source: str) -> Mapping[str, int]:
    try:
        revocations = msgspec.json.decode(text, type=dict[str, int])
    except ValueError as error:  # written by a node of another version, or damaged
        _log.warning(
            "a stored list of logouts is damaged and was skipped, so web UI sessions that were logged out may be "
            "valid again until they expire. To end the sessions that were opened with a token or API key, rotate "
            "that token or key",
            where=source,
            error=str(error),
        )
        return {}
    return {
        digest: expires_at for digest, expires_at in revocations.items() if _SESSION_DIGEST_PATTERN.fullmatch(digest)
    }
