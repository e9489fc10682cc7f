"""Manages web UI sessions: encrypted cookies that any node can open, and logouts that apply on all nodes.

All nodes encrypt with the same key, which is in storage. A node reads the key at startup, so that users can log in
during a storage outage, when they need the UI most. To end all sessions at once, destroy that secret: nodes read it
again every ten minutes.
"""

from __future__ import annotations

import hashlib
import hmac
import json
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
from acme_manager.domain.clock_skew import is_ahead
from acme_manager.domain.formats import RECORD_OWNER
from acme_manager.domain.session import (
    LoginRights,
    OidcOwner,
    Proof,
    Session,
    acting_for,
    end_of,
    granted_by,
    is_over,
    session_from_json,
    session_to_json,
    short_hash,
)
from acme_manager.domain.throttle import Buckets
from acme_manager.domain.times import milliseconds
from acme_manager.domain.token import Token
from acme_manager.errors import (
    LoginDenied,
    NotAuthenticated,
    RateLimited,
    StaleVersion,
    StorageDenied,
    StorageUnavailable,
    Unavailable,
)
from acme_manager.observability.deduplication import Told
from acme_manager.services.access.tokens import Tokens
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.state.tables import Entries, Fact
from acme_manager.storage import keys
from acme_manager.storage.records import in_time, read_or_make
from acme_manager.util.concurrency import Bell, together
from acme_manager.util.files import replace_text

_log = structlog.get_logger(__name__)

# Intervals between reads of the session key. The shorter one applies while the key is missing or logouts are unsaved.
_LOOK_AGAIN = 600.0
_RETRY = 5.0
_LONGEST_COOKIE = 4096
_MUCH = 2970  # browsers silently drop longer cookies; earlier releases open only uncompressed ones
_LOGINS = {"burst": 500, "refill": 30}  # per user or key: each logout adds a record to storage


class Sessions:
    """Creates web UI sessions at login, and validates them on every request."""

    def __init__(self, base: Base, tokens: Tokens) -> None:
        self._storage = base.storage
        self._state = base.state
        self._clock = base.clock
        self._tokens = tokens
        self._settings = base.context.settings
        self.ended = EndedSessions(base)
        self._logins = Buckets(**_LOGINS)
        self._where = keys.SESSION_KEY.at(base.prefix)
        self._key: bytes | None = None
        self._turn = trio.Lock()

    async def run(self) -> None:
        """Load the session key before the first login, then reload it and save logouts periodically. Never returns."""
        error_log = Told(
            _log,
            "the session key could not be read from storage; web UI logins fail until this node has the key. Check "
            "that storage is reachable and unsealed",
        )
        while True:
            try:
                await self._read()
                error_log.over()
            except (StorageUnavailable, StorageDenied) as error:
                error_log.say(error, logins_possible=self._key is not None)
            else:
                await self.ended.settle()
            if self._key is None or self.ended.unsaved:
                await trio.sleep(_RETRY)
            else:
                with trio.move_on_after(_LOOK_AGAIN):
                    await self.ended.left.wait()

    def with_api_key(self, key: str) -> Session:
        """Log in an administrator. Raises NotAuthenticated."""
        api_key = self._tokens.check_api_key(key)
        name = api_key.purpose or "administrator"
        rights = LoginRights(admin=not api_key.read_only, auditor=api_key.read_only)
        return self._new(Proof.API_KEY, api_key.hash, name, rights)

    def with_token(self, bearer: str) -> Session:
        """Log in an owner. Raises NotAuthenticated, StorageUnavailable."""
        token = self._tokens.authenticate(bearer)
        if token.is_report_only:
            raise NotAuthenticated(
                "a token with only the scope 'report' can't log in: use a token with the scope 'read'"
            )
        rights = LoginRights(owner=token.username, scope=token.scope)
        return self._new(Proof.TOKEN, token.token_hash, token.username, rights, token)

    def with_identity(self, name: str, rights: LoginRights) -> Session:
        """Log in a user whom an OpenID provider has authenticated. Raises NotAuthenticated, LoginDenied."""
        credential = self._oidc_ground()
        if credential is None:
            raise NotAuthenticated(
                "single sign-on (ui.oidc) is not configured: log in with a token or the admin API key"
            )
        if self._is_locked(name):
            raise LoginDenied(
                f"the user '{name}' is locked out: ask an administrator to remove the user from ui.oidc.locked_users"
            )
        return self._new(Proof.OIDC, credential, name, rights)

    def granted_to(self, session: Session) -> Mapping[str, OidcOwner]:
        """Return the owners that the user can switch to, or has for some names only, with the rights for each."""
        oidc = self._settings.config.ui.oidc
        configured = granted_by(oidc.owners, session.entries) if oidc else {}
        return {**configured, **acting_for(session.groups, dict(self._state.teams.items()))}

    def leads(self, session: Session) -> bool:
        """Return True if the user is a member of the team that the session acts for."""
        return not {*session.groups}.isdisjoint(self._state.team(session.owner).groups)

    def as_owner(self, session: Session, owner: str) -> Session:
        """Return a copy of the session that acts for another owner. Raises LoginDenied."""
        granted = self.granted_to(session)
        if owner not in granted:
            raise LoginDenied(
                f"none of your SSO groups may act for the owner '{owner}': ask an administrator to add one of your "
                f"groups to the team '{owner}'"
            )
        return msgspec.structs.replace(session, owner=owner, scope=granted[owner].scope)

    async def seal(self, session: Session) -> str:
        """Return the session as a cookie value. Raises StorageUnavailable, StorageDenied."""
        return await self.seal_record(session_to_json(session))

    async def seal_record(self, record: Mapping[str, Any]) -> str:
        """Encrypt a record that a browser must return unchanged. Raises StorageUnavailable, StorageDenied."""
        text = json.dumps(record, separators=(",", ":")).encode()
        if len(text) > _MUCH:  # the user is in dozens of teams
            text = zlib.compress(text)
        now = int(self._clock.now().timestamp())
        return Fernet(await self._sealing_key()).encrypt_at_time(text, now).decode()

    async def open_record(self, cookie: str) -> Mapping[str, Any] | None:
        """Return the record that `encrypt_cookie` encrypted, or None if the cookie is invalid.

        A cookie with a future timestamp is invalid, because its expiry time is wrong too. Raises StorageUnavailable,
        StorageDenied.
        """
        if not cookie or len(cookie) > _LONGEST_COOKIE:
            return None
        fernet = Fernet(await self._sealing_key())
        now = self._clock.now().timestamp()
        try:
            text = fernet.decrypt(cookie.encode())
            record = json.loads(text if text.startswith(b"{") else zlib.decompress(text))
            if is_ahead(fernet.extract_timestamp(cookie.encode()), now):
                return None
        except (InvalidToken, ValueError):
            return None
        return record if isinstance(record, dict) else None

    async def open(self, cookie: str) -> Session | None:
        """Return the session in a cookie, or None if it has ended or is invalid.

        Raises StorageUnavailable, StorageDenied.
        """
        record = await self.open_record(cookie)
        try:
            session = session_from_json(record or {})
        except ValueError:
            return None
        if is_over(session, self._ground_of(session), self._clock.now()):
            return None
        return None if session in self.ended else session

    def could_log_in_again(self, session: Session) -> bool:
        """Return True if the session's API key, token or team membership is still valid, whatever the session's age."""
        credential = self._ground_of(session)
        return credential is not None and short_hash(credential) == session.ground

    def token_of(self, session: Session) -> Token | None:
        """Return the token that the user logged in with, in its current state."""
        return self._state.tokens.get(session.token_id) if session.token_id else None

    def purpose_of(self, session: Session) -> str:
        """Return the purpose of the token or the API key that the user logged in with."""
        token = self.token_of(session)
        key = self._api_key_of(session)
        if token:
            return token.purpose
        return key.purpose if key else ""

    async def form_token(self, id: str) -> str:
        """Return the CSRF token that a session's forms must include. Raises StorageUnavailable, StorageDenied."""
        return hmac.new(await self._sealing_key(), f"form {id}".encode(), hashlib.sha256).hexdigest()

    def _new(self, proof: Proof, ground: str, name: str, rights: LoginRights, token: Token | None = None) -> Session:
        bucket_key = f"{ground} {name}"
        now = trio.current_time()
        wait = self._logins.wait(bucket_key, now)
        if wait > 0:
            raise RateLimited(f"'{name}' has logged in too often: try again in {wait + 0.5:.0f} s", wait)
        self._logins.take(bucket_key, now)
        return Session(
            id=secrets.token_urlsafe(18),
            proof=proof,
            ground=short_hash(ground),
            name=name,
            ends=end_of(self._clock.now().astimezone(UTC), self._settings.config.ui.session_duration, token),
            token_id=token.id if token else "",
            **msgspec.structs.asdict(rights),
        )

    def _ground_of(self, session: Session) -> str | None:
        """Return the current value of the credential that a session was created with, or None if it is invalid now."""
        match session.proof:
            case Proof.API_KEY:
                key = self._api_key_of(session)
                return key.hash if key and key.read_only is session.auditor else None
            case Proof.OIDC:
                if session.groups and session.owner not in self.granted_to(session):
                    # once the state is loaded, this means that the team's groups have changed
                    self._state.require_loaded()
                    return None
                return None if self._is_locked(session.name) else self._oidc_ground()
            case Proof.TOKEN:
                token = self.token_of(session)
                if token is None or token.is_report_only:
                    self._state.require_loaded()  # once the state is loaded, this means that the token was revoked
                if token is None or (token.username, token.scope) != (session.owner, session.scope):
                    return None
                return token.token_hash

    def _api_key_of(self, session: Session) -> ApiKey | None:
        valid_keys = self._settings.administrators(self._clock.now()) if session.proof is Proof.API_KEY else ()
        return next((key for key in valid_keys if short_hash(key.hash) == session.ground), None)

    def _is_locked(self, name: str) -> bool:
        """Return True if an SSO user is locked out. The comparison ignores case."""
        oidc = self._settings.config.ui.oidc
        return oidc is not None and name.casefold() in map(str.casefold, oidc.locked_users)

    def _oidc_ground(self) -> str | None:
        """Return the OpenID Connect settings as text: changed rights must also apply to existing sessions."""
        oidc = self._settings.config.ui.oidc
        if oidc is None:
            return None
        text = repr(oidc)
        for empty_field in (", auditor_groups=()", ", groups_separator=''", ", names=()"):  # as in older releases
            text = text.replace(empty_field, "")
        return text

    async def _sealing_key(self) -> bytes:
        return await self._read() if self._key is None else self._key

    async def _read(self) -> bytes:
        previous_key = self._key
        async with self._turn:
            if self._key is None or self._key is previous_key:  # else another task has just read it
                with in_time():
                    await self.ended.learn()
                    self._key = await read_or_make(
                        self._storage, self._where, self._clock, read=_usable, make=Fernet.generate_key
                    )
            return self._key


def _usable(key: str) -> bytes:
    """Return the key as bytes, or empty bytes if it is not a valid Fernet key."""
    try:
        Fernet(key.encode())
    except ValueError:
        return b""
    return key.encode()


_MOST_TOLD = 1000  # per node: a gossiped value holds at most 64 KiB
_GLANCE = 2.0
_AT_ONCE = 8
_MARK = re.compile(r"[0-9a-f]{32}")  # a digest of a session's ID


class EndedSessions:
    """Tracks sessions that were logged out before their expiry, on all nodes and across restarts.

    The browser may not have the only copy of its cookie, so a logout must outlive all nodes. Storage has an empty
    record for each logout, named after the session's expiry time and digest. A node lists these records before it opens
    its first session.

    Any node can revoke a session, even without a leader or storage: that is when users need the UI. The node notifies
    its peers, and keeps unsaved logouts on disk.

    Enter `watch_peer_logouts` before use, and call `load_from_storage` before the first session is opened.
    """

    def __init__(self, base: Base) -> None:
        self._storage = base.storage
        self._ring = base.ring
        self._clock = base.clock
        ring = base.ring
        root = base.context.settings.common.rootpath_certificate
        self._shared = Entries(
            ring, "session-ended/", _read_end, lambda expires_at: b"%d" % expires_at
        )  # as `_revoked`
        self._fact = Fact(ring, "ended-sessions")  # the sessions that a node has revoked without a leader
        self._folder = keys.ENDED_SESSION.at(base.prefix)
        name = f"ended-sessions-{quote(ring.name, safe='')}.json"
        self._file = None if root is None else root / ".acme-manager" / name
        self._ended: dict[str, int] = {}  # expiry times in Unix milliseconds, by session digest
        self._stored: dict[str, int] = {}  # the logouts that `load_from_storage` found
        self._unsaved: set[str] = set()
        self._trouble = Told(
            _log,
            "logouts could not be saved to storage; they are in effect, and saving will be retried. Check that "
            "storage is reachable and unsealed",
        )
        self._told: list[str] = []  # digests that this node has announced without a leader
        self.left = Bell()  # rings when there are logouts to store

    @contextmanager
    def following(self) -> Iterator[None]:
        """Load unsaved logouts from disk, and receive logouts from other nodes while the block runs."""
        self._load()
        with self._fact.watched_by(self._heard):
            yield

    def __contains__(self, session: Session) -> bool:
        digest = short_hash(session.id)
        return digest in self._ended or self._shared.get(digest) is not None

    @property
    def unsaved(self) -> int:
        """The number of logouts that are not in storage yet."""
        return len(self._unsaved)

    async def add(self, session: Session) -> None:
        """Revoke a session on all nodes.

        Returns once the logout is stored, or after a short timeout; `sync_with_storage` then retries.
        """
        digest = short_hash(session.id)
        self._take({digest: milliseconds(session.ends)})
        self._tell(digest)
        with trio.move_on_after(_GLANCE), suppress(StorageUnavailable, StorageDenied):
            await self._save()
        if self._unsaved:
            self.left.ring()

    async def learn(self) -> None:
        """Read the revoked sessions from storage. Raises StorageUnavailable, StorageDenied."""
        self._stored = dict(map(_read_name, await self._storage.list(self._folder)))
        self._ended |= self._stored
        self._unsaved -= self._stored.keys()

    async def settle(self) -> None:
        """Store unsaved logouts and remove expired ones. Storage errors are only logged."""
        try:
            await self._settle()
            self._trouble.over()
        except (StorageUnavailable, StorageDenied) as error:
            self._trouble.say(error, waiting=len(self._unsaved))

    async def _settle(self) -> None:
        cutoff = self._oldest()
        is_leader = self._ring.leads()
        if is_leader:  # include logouts that an earlier release only shared, or that restored storage lacks
            self._take(dict(self._shared.items()))
            self._unsaved |= self._ended.keys() - self._stored.keys()
        expired = {digest: expires_at for digest, expires_at in self._ended.items() if expires_at <= cutoff}
        self._ended = {digest: expires_at for digest, expires_at in self._ended.items() if digest not in expired}
        self._unsaved -= expired.keys()
        await self._save()
        if is_leader:
            expired_paths = [
                self._place(digest, expires_at) for digest, expires_at in expired.items() if digest in self._stored
            ]
            await together(self._storage.purge, expired_paths, at_once=_AT_ONCE)

    async def forget(self) -> None:
        """As the leader, remove expired logouts from the shared map. Raises NotLeader, NoQuorum."""
        cutoff = self._oldest()
        await self._shared.tidy(lambda _, expires_at: expires_at <= cutoff)

    def _oldest(self) -> int:
        return milliseconds(self._clock.passed())

    def _take(self, ended: Mapping[str, int]) -> None:
        self._unsaved |= ended.keys() - self._ended.keys()
        self._ended |= ended

    def _tell(self, mark: str) -> None:
        """Send a logout to the other nodes: through the shared map on the leader, otherwise by gossip."""
        try:
            self._shared.put(mark, self._ended[mark])
        except Unavailable:  # only the leader can write to the shared map
            self._told = [*self._told, mark][-_MOST_TOLD:]
            self._fact.tell(self._text(self._told))

    def _heard(self, node: str, told: bytes | None) -> None:
        if told is not None:
            self._take(_read_text(told, node))
            self.left.ring()

    async def _save(self) -> None:
        """Write unsaved logouts to storage, and keep any that fail on disk."""
        try:
            await together(self._store, [(digest, self._ended[digest]) for digest in self._unsaved], at_once=_AT_ONCE)
        finally:
            self._spool()

    async def _store(self, ended: tuple[str, int]) -> None:
        digest, expires_at = ended
        with suppress(StaleVersion):  # already stored
            await self._storage.put(self._place(digest, expires_at), {"owner": RECORD_OWNER}, expected=0)
        self._unsaved.discard(digest)

    def _place(self, mark: str, ends: int) -> str:
        return f"{self._folder}/{ends}-{mark}"

    def _spool(self) -> None:
        if self._file is None:
            return
        try:
            if self._unsaved:
                self._file.parent.mkdir(mode=0o750, parents=True, exist_ok=True)
                replace_text(self._file, self._text(self._unsaved).decode())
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

    def _load(self) -> None:
        try:
            if self._file is not None:
                self._take(_read_text(self._file.read_bytes(), str(self._file)))
        except FileNotFoundError:
            pass
        except OSError as error:
            _log.error(
                "can't read the local file of logouts that are not yet in storage; the logged-out web UI sessions "
                "may be valid again until they expire. Check the file's permissions, then restart this node",
                path=str(self._file),
                error=str(error),
            )

    def _text(self, marks: Iterable[str]) -> bytes:
        return msgspec.json.encode({digest: self._ended[digest] for digest in marks if digest in self._ended})


def _read_end(mark: str, value: bytes) -> int:
    if not _MARK.fullmatch(mark):
        raise ValueError("not a digest")
    return int(value)


def _read_name(path: str) -> tuple[str, int]:
    expires_at, _, digest = path.rpartition("/")[2].partition("-")
    return digest, int(expires_at) if expires_at.isdecimal() else 0


def _read_text(text: bytes, where: str) -> Mapping[str, int]:
    try:
        revocations = msgspec.json.decode(text, type=dict[str, int])
    except ValueError as error:  # written by a node of another version, or damaged
        _log.warning(
            "a stored list of logouts is damaged and was skipped, so web UI sessions that were logged out may be "
            "valid again until they expire. To end the sessions that were opened with a token or API key, rotate "
            "that token or key",
            where=where,
            error=str(error),
        )
        return {}
    return {digest: expires_at for digest, expires_at in revocations.items() if _MARK.fullmatch(digest)}
