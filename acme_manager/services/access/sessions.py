"""Sessions of the web UI: sealed for the browser, opened by any node, and ended everywhere when the user logs out.

All nodes seal with the same key, which is in storage. A node reads it when it starts, so that people can also log in
while storage is unavailable, which is when they need to. To end all sessions at once, destroy that secret: nodes read
it again every ten minutes.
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

_LOOK_AGAIN, _RETRY = 600.0, 5.0  # seconds; the latter while there is no key
_LONGEST_COOKIE = 4096
_MUCH = 2970  # bytes to seal: browsers silently drop longer cookies, and earlier releases open all others
_LOGINS = {"burst": 500, "refill": 30}  # of one person, or with one key: each log-out takes a record in storage


class Sessions:
    """The sessions, created at login and checked at every request."""

    def __init__(self, base: Base, tokens: Tokens) -> None:
        self._storage, self._state, self._clock, self._tokens = base.storage, base.state, base.clock, tokens
        self._settings, self.ended = base.context.settings, EndedSessions(base)
        self._logins = Buckets(**_LOGINS)
        self._where = keys.SESSION_KEY.at(base.prefix)
        self._key: bytes | None = None
        self._turn = trio.Lock()

    async def run(self) -> None:
        """Read the key before anybody logs in, and check regularly whether it has changed. Never returns."""
        told = Told(
            _log,
            "the session key could not be read from storage; web UI logins fail until this node has the key. Check "
            "that storage is reachable and unsealed",
        )
        while True:
            try:
                await self._read()
                told.over()
            except (StorageUnavailable, StorageDenied) as error:
                told.say(error, logins_possible=self._key is not None)
            else:
                await self.ended.settle()
            if self._key is None or self.ended.unsaved:
                await trio.sleep(_RETRY)
            else:
                with trio.move_on_after(_LOOK_AGAIN):
                    await self.ended.left.wait()

    def with_api_key(self, key: str) -> Session:
        """Log in an administrator. Raises NotAuthenticated."""
        known = self._tokens.check_api_key(key)
        name = known.purpose or "administrator"
        rights = LoginRights(admin=not known.read_only, auditor=known.read_only)
        return self._new(Proof.API_KEY, known.hash, name, rights)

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
        ground = self._oidc_ground()
        if ground is None:
            raise NotAuthenticated(
                "single sign-on (ui.oidc) is not configured: log in with a token or the admin API key"
            )
        if self._is_locked(name):
            raise LoginDenied(
                f"the user '{name}' is locked out: ask an administrator to remove the user from ui.oidc.locked_users"
            )
        return self._new(Proof.OIDC, ground, name, rights)

    def granted_to(self, session: Session) -> Mapping[str, OidcOwner]:
        """Return the owners that the user can change to, or is limited to some names of, with what they may do then."""
        oidc = self._settings.config.ui.oidc
        configured = granted_by(oidc.owners, session.entries) if oidc else {}
        return {**configured, **acting_for(session.groups, dict(self._state.teams.items()))}

    def leads(self, session: Session) -> bool:
        """Return whether the user is a member of the team as which they act."""
        return not {*session.groups}.isdisjoint(self._state.team(session.owner).groups)

    def as_owner(self, session: Session, owner: str) -> Session:
        """Return the session of a user who changes to another owner. Raises LoginDenied."""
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
        """Seal a record that a browser must return unchanged. Raises StorageUnavailable, StorageDenied."""
        text = json.dumps(record, separators=(",", ":")).encode()
        if len(text) > _MUCH:  # somebody is in dozens of teams
            text = zlib.compress(text)
        now = int(self._clock.now().timestamp())
        return Fernet(await self._sealing_key()).encrypt_at_time(text, now).decode()

    async def open_record(self, cookie: str) -> Mapping[str, Any] | None:
        """Return what `seal_record` has sealed; None for anything else, and for what was sealed in the future.

        Its end is then wrong, too. Raises the same as `seal_record`.
        """
        if not cookie or len(cookie) > _LONGEST_COOKIE:
            return None
        opener, now = Fernet(await self._sealing_key()), self._clock.now().timestamp()
        try:
            text = opener.decrypt(cookie.encode())
            record = json.loads(text if text.startswith(b"{") else zlib.decompress(text))
            if is_ahead(opener.extract_timestamp(cookie.encode()), now):
                return None
        except (InvalidToken, ValueError):
            return None
        return record if isinstance(record, dict) else None

    async def open(self, cookie: str) -> Session | None:
        """Return the session in a cookie; None if it has ended or is not one of ours. Raises the same as `seal`."""
        record = await self.open_record(cookie)
        try:
            session = session_from_json(record or {})
        except ValueError:
            return None
        if is_over(session, self._ground_of(session), self._clock.now()):
            return None
        return None if session in self.ended else session

    def could_log_in_again(self, session: Session) -> bool:
        """Return True if the API key, token or team membership behind a session still stands, whatever its age."""
        ground = self._ground_of(session)
        return ground is not None and short_hash(ground) == session.ground

    def token_of(self, session: Session) -> Token | None:
        """Return the token that the user logged in with, in its current state."""
        return self._state.tokens.get(session.token_id) if session.token_id else None

    def purpose_of(self, session: Session) -> str:
        """Return the purpose of the token or the API key that the user logged in with."""
        token, key = self.token_of(session), self._api_key_of(session)
        return token.purpose if token else key.purpose if key else ""

    async def form_token(self, id: str) -> str:
        """Return the CSRF token that forms of a session must include. Raises the same as `seal`."""
        return hmac.new(await self._sealing_key(), f"form {id}".encode(), hashlib.sha256).hexdigest()

    def _new(self, proof: Proof, ground: str, name: str, rights: LoginRights, token: Token | None = None) -> Session:
        source, now = f"{ground} {name}", trio.current_time()
        if (wait := self._logins.wait(source, now)) > 0:
            raise RateLimited(f"'{name}' has logged in too often: try again in {wait + 0.5:.0f} s", wait)
        self._logins.take(source, now)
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
        match session.proof:
            case Proof.API_KEY:
                key = self._api_key_of(session)
                return key.hash if key and key.read_only is session.auditor else None
            case Proof.OIDC:
                if session.groups and session.owner not in self.granted_to(session):
                    self._state.require_loaded()  # otherwise the team has other groups by now
                    return None
                return None if self._is_locked(session.name) else self._oidc_ground()
            case Proof.TOKEN:
                token = self.token_of(session)
                if token is None or token.is_report_only:
                    self._state.require_loaded()  # otherwise it has been revoked
                if token is None or (token.username, token.scope) != (session.owner, session.scope):
                    return None
                return token.token_hash

    def _api_key_of(self, session: Session) -> ApiKey | None:
        valid = self._settings.administrators(self._clock.now()) if session.proof is Proof.API_KEY else ()
        return next((key for key in valid if short_hash(key.hash) == session.ground), None)

    def _is_locked(self, name: str) -> bool:
        """Return whether a user of the provider is locked out, in whatever case the provider writes the name."""
        oidc = self._settings.config.ui.oidc
        return oidc is not None and name.casefold() in map(str.casefold, oidc.locked_users)

    def _oidc_ground(self) -> str | None:
        """Return the OpenID Connect settings as text: changed rights must also apply to existing sessions."""
        oidc = self._settings.config.ui.oidc
        if oidc is None:
            return None
        text = repr(oidc)
        for new in (", auditor_groups=()", ", groups_separator=''", ", names=()"):  # as in older releases
            text = text.replace(new, "")
        return text

    async def _sealing_key(self) -> bytes:
        return await self._read() if self._key is None else self._key

    async def _read(self) -> bytes:
        known = self._key
        async with self._turn:
            if self._key is None or self._key is known:  # else another task has just read it
                with in_time():
                    await self.ended.learn()
                    self._key = await read_or_make(
                        self._storage, self._where, self._clock, read=_usable, make=Fernet.generate_key
                    )
            return self._key


def _usable(key: str) -> bytes:
    try:
        Fernet(key.encode())
    except ValueError:
        return b""
    return key.encode()


_MOST_TOLD = 1000  # in that fact, which takes at most 64 KiB
_GLANCE = 2.0  # seconds for storage to answer while somebody logs out
_AT_ONCE = 8
_MARK = re.compile(r"[0-9a-f]{32}")  # a digest of a session's ID


class EndedSessions:
    """Sessions that ended before they would have expired: on every node at once, and for good.

    The browser may not have the only copy of its cookie, so the end of a session must outlive all nodes. Storage has an
    empty record for each, whose name says everything. A node reads these names before it opens its first session.

    Any node can end a session, also without a leader or storage: that is when people need the UI. It tells the others,
    and keeps on disk what is not stored yet.

    Enter `following` before use, and call `learn` before the first session is opened.
    """

    def __init__(self, base: Base) -> None:
        self._storage, self._ring, self._clock = base.storage, base.ring, base.clock
        ring, root = base.ring, base.context.settings.common.rootpath_certificate
        self._shared = Entries(ring, "session-ended/", _read_end, lambda ends: b"%d" % ends)  # as `_ended`
        self._fact = Fact(ring, "ended-sessions")  # what a node has ended without a leader
        self._folder = keys.ENDED_SESSION.at(base.prefix)
        name = f"ended-sessions-{quote(ring.name, safe='')}.json"
        self._file = None if root is None else root / ".acme-manager" / name
        self._ended: dict[str, int] = {}  # by digest; when they would have expired, in Unix milliseconds
        self._stored: dict[str, int] = {}  # those that `learn` has found
        self._unsaved: set[str] = set()
        self._trouble = Told(
            _log,
            "logouts could not be saved to storage; they are in effect, and saving will be retried. Check that "
            "storage is reachable and unsealed",
        )
        self._told: list[str] = []  # by this node, without a leader
        self.left = Bell()  # rings when there is something to store

    @contextmanager
    def following(self) -> Iterator[None]:
        """Hear from other nodes while the block runs, and take up what an earlier process has left on disk."""
        self._load()
        with self._fact.watched_by(self._heard):
            yield

    def __contains__(self, session: Session) -> bool:
        mark = short_hash(session.id)
        return mark in self._ended or self._shared.get(mark) is not None

    @property
    def unsaved(self) -> int:
        """How many of them storage does not have yet."""
        return len(self._unsaved)

    async def add(self, session: Session) -> None:
        """End a session. Returns once storage has that, or after a moment: then `settle` tries again."""
        mark = short_hash(session.id)
        self._take({mark: milliseconds(session.ends)})
        self._tell(mark)
        with trio.move_on_after(_GLANCE), suppress(StorageUnavailable, StorageDenied):
            await self._save()
        if self._unsaved:
            self.left.ring()

    async def learn(self) -> None:
        """Read which sessions have ended from storage. Raises StorageUnavailable, StorageDenied."""
        self._stored = dict(map(_read_name, await self._storage.list(self._folder)))
        self._ended |= self._stored
        self._unsaved -= self._stored.keys()

    async def settle(self) -> None:
        """Store what `learn` has not found, and remove what is over. Errors of storage are only logged."""
        try:
            await self._settle()
            self._trouble.over()
        except (StorageUnavailable, StorageDenied) as error:
            self._trouble.say(error, waiting=len(self._unsaved))

    async def _settle(self) -> None:
        before, leads = self._oldest(), self._ring.leads()
        if leads:  # also what an earlier release has only shared, or an older copy of storage does not have
            self._take(dict(self._shared.items()))
            self._unsaved |= self._ended.keys() - self._stored.keys()
        over = {mark: ends for mark, ends in self._ended.items() if ends <= before}
        self._ended = {mark: ends for mark, ends in self._ended.items() if mark not in over}
        self._unsaved -= over.keys()
        await self._save()
        if leads:
            there = [self._place(mark, ends) for mark, ends in over.items() if mark in self._stored]
            await together(self._storage.purge, there, at_once=_AT_ONCE)

    async def forget(self) -> None:
        """As the leader, remove what has expired from the shared map. Raises NotLeader, NoQuorum."""
        before = self._oldest()
        await self._shared.tidy(lambda _, ends: ends <= before)

    def _oldest(self) -> int:
        return milliseconds(self._clock.passed())

    def _take(self, ended: Mapping[str, int]) -> None:
        self._unsaved |= ended.keys() - self._ended.keys()
        self._ended |= ended

    def _tell(self, mark: str) -> None:
        """Tell the other nodes."""
        try:
            self._shared.put(mark, self._ended[mark])
        except Unavailable:  # only the leader can do that
            self._told = [*self._told, mark][-_MOST_TOLD:]
            self._fact.tell(self._text(self._told))

    def _heard(self, node: str, told: bytes | None) -> None:
        if told is not None:
            self._take(_read_text(told, node))
            self.left.ring()

    async def _save(self) -> None:
        """Store what is not stored yet; until that succeeds, it is on disk."""
        try:
            await together(self._store, [(mark, self._ended[mark]) for mark in self._unsaved], at_once=_AT_ONCE)
        finally:
            self._spool()

    async def _store(self, ended: tuple[str, int]) -> None:
        mark, ends = ended
        with suppress(StaleVersion):  # it is there already
            await self._storage.put(self._place(mark, ends), {"owner": RECORD_OWNER}, expected=0)
        self._unsaved.discard(mark)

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
        return msgspec.json.encode({mark: self._ended[mark] for mark in marks if mark in self._ended})


def _read_end(mark: str, value: bytes) -> int:
    if not _MARK.fullmatch(mark):
        raise ValueError("not a digest")
    return int(value)


def _read_name(path: str) -> tuple[str, int]:
    ends, _, mark = path.rpartition("/")[2].partition("-")
    return mark, int(ends) if ends.isdecimal() else 0


def _read_text(text: bytes, where: str) -> Mapping[str, int]:
    try:
        found = msgspec.json.decode(text, type=dict[str, int])
    except ValueError as error:  # written by a node of another version, or damaged
        _log.warning(
            "a stored list of logouts is damaged and was skipped, so web UI sessions that were logged out may be "
            "valid again until they expire. To end the sessions that were opened with a token or API key, rotate "
            "that token or key",
            where=where,
            error=str(error),
        )
        return {}
    return {mark: ends for mark, ends in found.items() if _MARK.fullmatch(mark)}
