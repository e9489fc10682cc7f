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
import secrets
import zlib
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from datetime import UTC
from functools import partial
from typing import Any

import msgspec
import structlog
import trio
from cachetools import FIFOCache, TTLCache
from cryptography.fernet import Fernet, InvalidToken

from acme_manager.common.config.model import ApiKey
from acme_manager.common.errors import (
    LoginDenied,
    NotAuthenticated,
    RateLimited,
    StateNotCurrent,
    StorageDenied,
    StorageUnavailable,
    Unavailable,
)
from acme_manager.common.observability.deduplication import DeduplicatingErrorLogger
from acme_manager.common.ports.cluster import has_responsive_leader
from acme_manager.common.storage import keys
from acme_manager.common.storage.records import limit_storage_wait, read_or_create_shared_key
from acme_manager.domain.access.session import (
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
from acme_manager.domain.access.throttle import PerSourceTokenBuckets
from acme_manager.domain.access.token import Token
from acme_manager.domain.clock_skew import is_recorded_in_future
from acme_manager.server.services.access.freshness import AccessFreshness
from acme_manager.server.services.access.offboarding.offboarded_users import (
    OffboardedUsers,
    describe_unreadable_offboarding,
)
from acme_manager.server.services.access.sessions.logouts import RevokedSessions
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.access.users.store import UserDirectory, get_key_user_id, get_login_credential
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)

# Intervals between reads of the session key. The shorter one applies while the key is missing or logouts are unsaved.
_KEY_REFRESH_SECONDS = 600.0
_RETRY_SECONDS = 5.0
# Added to the age of a confirmation by other nodes, this must stay below the 10 s that the manual promises.
_LOGOUT_CHECK_INTERVAL_SECONDS = 1.5
_LOGOUT_READ_TIMEOUT_SECONDS = 1.0
_MAX_TRACKED_SESSIONS = 10_000
_MAX_COOKIE_CHARACTERS = 4096
_MAX_UNCOMPRESSED_BYTES = 2970  # browsers silently drop longer cookies; earlier releases open only uncompressed ones
_LOGIN_RATE_LIMIT = {"burst": 500, "refill": 30}  # per user or key: each logout adds a record to storage


class WebSessions:
    """Creates web UI sessions at login, and validates them on every request."""

    def __init__(self, deps: NodeDeps, tokens: Tokens, freshness: AccessFreshness, users: OffboardedUsers) -> None:
        self._storage = deps.storage
        self._state = deps.state
        self._clock = deps.clock
        self._tokens = tokens
        self._freshness = freshness
        self._users = users
        self._invited_users = UserDirectory(deps)
        self._read_failed_at = -math.inf
        self._cluster = deps.ring
        self._confirmed_ids = TTLCache[str, bool](
            _MAX_TRACKED_SESSIONS, _LOGOUT_CHECK_INTERVAL_SECONDS, trio.current_time
        )
        self._ids_created_without_leader = FIFOCache[str, bool](_MAX_TRACKED_SESSIONS)
        self._settings = deps.settings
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

    def request_key_reload(self) -> None:
        """Have the session key read again now, because a restore replaces the key."""
        self.revocations.save_needed.notify()

    def log_in_with_api_key(self, key: str) -> LoginSession:
        """Log in an administrator. Raises NotAuthenticated."""
        api_key = self._tokens.authenticate_api_key(key)
        name = api_key.purpose or "administrator"
        rights = LoginPermissions(admin=not api_key.read_only, auditor=api_key.read_only)
        session = self._create_session(LoginMethod.API_KEY, get_login_credential(api_key), name, rights)
        return msgspec.structs.replace(session, user_id=get_key_user_id(api_key))

    async def log_in_with_token(self, bearer: str) -> LoginSession:
        """Log in an owner. Raises NotAuthenticated, StillStarting, StateNotCurrent."""
        token = await self._freshness.confirm_bearer(bearer)
        if token.is_report_only:
            raise NotAuthenticated(
                "a token with only the scope 'report' can't log in: use a token with the scope 'read'"
            )
        rights = LoginPermissions(owner=token.username, scope=token.scope)
        return self._create_session(LoginMethod.TOKEN, token.token_hash, token.username, rights, token)

    async def prepare_oidc_login(self, name: str) -> None:
        """Find out from storage whether a user is offboarded. Without storage, the shared map decides."""
        await self._try_reading_storage(partial(self._users.read_from_storage, name))

    def log_in_with_oidc(self, name: str, rights: LoginPermissions) -> LoginSession:
        """Log in a user whom an OpenID provider has authenticated. Raises NotAuthenticated, LoginDenied."""
        credential = self._build_oidc_credential(name)
        if credential is None:
            raise NotAuthenticated(
                "single sign-on (ui.oidc) is not configured: log in with a token or the admin API key"
            )
        if self._users.is_unreadable(name):
            raise LoginDenied(describe_unreadable_offboarding(name))
        if self._users.is_offboarded(name):
            raise LoginDenied(f"the user '{name}' was offboarded: ask an administrator to readmit the user")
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
        unix_now = self._clock.now().timestamp()
        try:
            text = fernet.decrypt(cookie.encode())
            record = json.loads(text if text.startswith(b"{") else zlib.decompress(text))
            if is_recorded_in_future(fernet.extract_timestamp(cookie.encode()), unix_now):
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
        if session.expires_at <= self._clock.now() or session in self.revocations:
            return False
        if strict:
            with limit_storage_wait():
                await self._freshness.catch_up_with_storage()
                await self._read_session_end(session)
        # This node may not have the session's new token or team yet, so only a strict check can end the session.
        is_credential_strict = strict or not self.is_credential_still_valid(session)
        if session.proof is LoginMethod.TOKEN:
            await self._freshness.confirm_token(session.token_id, strict=is_credential_strict)
        elif session.user_id:
            await self._freshness.confirm_user(session.user_id, strict=is_credential_strict)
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
        if await self._try_reading_storage(partial(self._read_session_end, session)):
            self._ids_created_without_leader.pop(session.id, None)
        elif not is_new and not await self._freshness.is_in_contact_with_cluster():
            raise StateNotCurrent(
                "this node can't check your session, because it reaches neither storage nor the other nodes: use "
                "another node, or log in again with the admin API key at /ui/login"
            )
        self._confirmed_ids[session.id] = True

    async def _read_session_end(self, session: LoginSession) -> None:
        """Look in storage for a session's logout, and for the offboarding of its user. Raises the errors of storage."""
        await self.revocations.read_revocation(session)
        if session.proof is LoginMethod.OIDC:
            await self._users.read_from_storage(session.name)

    async def _try_reading_storage(self, read: Callable[[], Awaitable[None]]) -> bool:
        """Call `read`, and return True on success. After a failure, storage is not asked for a while."""
        if trio.current_time() < self._read_failed_at + _RETRY_SECONDS:
            return False
        with trio.move_on_after(_LOGOUT_READ_TIMEOUT_SECONDS), suppress(Unavailable):
            await read()
            return True
        self._read_failed_at = trio.current_time()
        return False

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
        if not has_responsive_leader(self._cluster):
            self._ids_created_without_leader[session_id] = True
        return LoginSession(
            id=session_id,
            proof=auth_method,
            ground=compute_truncated_sha256(credential),
            name=name,
            expires_at=compute_session_expiry(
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
                return get_login_credential(key) if key and key.read_only is session.auditor else None
            case LoginMethod.OIDC:
                if session.groups and session.owner not in self.get_granted_owners(session):
                    # once the state is loaded, this means that the team's groups have changed
                    self._state.require_loaded()
                    return None
                if self._users.is_unreadable(session.name):
                    return None
                return None if self.is_user_locked_out(session.name) else self._build_oidc_credential(session.name)
            case LoginMethod.TOKEN:
                token = self.get_login_token(session)
                if token is None or token.is_report_only:
                    self._state.require_loaded()  # once the state is loaded, this means that the token was revoked
                if token is None or (token.username, token.scope) != (session.owner, session.scope):
                    return None
                return token.token_hash

    def _find_login_api_key(self, session: LoginSession) -> ApiKey | None:
        if session.user_id:
            return self._invited_users.get_api_key(session.user_id)
        valid_keys = self._settings.valid_api_keys(self._clock.now()) if session.proof is LoginMethod.API_KEY else ()
        return next((key for key in valid_keys if compute_truncated_sha256(key.hash) == session.ground), None)

    def is_user_locked_out(self, name: str) -> bool:
        """Return True if an SSO user is offboarded, or in `ui.oidc.locked_users`. The comparison ignores case."""
        oidc = self._settings.config.ui.oidc
        is_locked = oidc is not None and name.casefold() in map(str.casefold, oidc.locked_users)
        return is_locked or self._users.is_offboarded(name)

    def _build_oidc_credential(self, name: str) -> str | None:
        """Return a text that changes with the OpenID Connect settings, and when the user is offboarded."""
        oidc = self._settings.config.ui.oidc
        if oidc is None:
            return None
        text = repr(oidc)
        for empty_field in (", auditor_groups=()", ", groups_separator=''", ", names=()"):  # as in older releases
            text = text.replace(empty_field, "")
        revision = self._users.get_revision(name)
        return f"{text} {revision}" if revision else text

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
