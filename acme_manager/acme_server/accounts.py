"""The accounts of ACME clients: in storage for good, and in the shared map for signatures to be checked anywhere."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from datetime import timedelta
from typing import Any

import msgspec
import structlog
from msgspec.structs import replace

from acme_manager.acme_server.jws import thumbprint
from acme_manager.acme_server.problems import REGISTER_AGAIN, AcmeProblem
from acme_manager.acme_server.records import AccountStatus, AcmeAccount
from acme_manager.domain.throttle import household
from acme_manager.domain.times import milliseconds
from acme_manager.errors import NotFound, RateLimited, StaleVersion, StorageUnavailable, Unavailable
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import SharedMap
from acme_manager.ports.storage import Storage
from acme_manager.services.state.state import State
from acme_manager.services.state.tables import Entries, Index
from acme_manager.storage import keys
from acme_manager.util.concurrency import Checkpoints, together

PENDING = "acme-pending/"  # followed by the account's ID
_MOST_PENDING = 100  # clients in the list: anybody can register
_WAITS, _REFUSED = timedelta(days=7), timedelta(days=30)
_AT_LEAST = 1000  # milliseconds for which a client is in the list: whoever registers again and again is slowed down


class PendingAccount(AcmeAccount, frozen=True, kw_only=True, omit_defaults=True):
    """An account without a token. `address` is where its client came from, `forwarded_for` what a proxy says."""

    address: str = ""
    forwarded_for: str = ""
    refused_at: int = 0  # Unix milliseconds; 0: nobody has decided

    @property
    def came_from(self) -> str:
        """Where the client is, for people."""
        return f"{self.forwarded_for} via {self.address}" if self.forwarded_for else self.address


class PendingAccounts(Entries[PendingAccount]):
    """Accounts without rights, by ID, until an administrator binds them to a token, or refuses them.

    They have no records in storage, since most are never approved. The leader writes.
    """

    def __init__(self, shared: SharedMap, clock: Clock) -> None:
        super().__init__(shared, PENDING, PendingAccount)
        self._clock = clock

    def find(self, id: str) -> PendingAccount:
        """Return the pending or refused account with that ID. Raises NotFound."""
        if (found := self.get(id)) is None:
            raise NotFound(
                f"no ACME client with the account '{id}' is waiting for approval: check the ID on the ACME clients page"
            )
        return found

    def all(self) -> list[PendingAccount]:
        """Return the accounts that wait, newest first."""
        return [one for one in self._known() if not one.refused_at]

    def add(self, account: PendingAccount) -> None:
        """Add an account. If the list is full, another one gives way. Raises RateLimited, NotLeader, NoQuorum."""
        self.forget_old()
        known = self._known()
        if len(known) >= _MOST_PENDING:
            refused = [one for one in known if one.refused_at]
            other = min(refused, key=lambda one: one.refused_at) if refused else gives_way(known, account)
            if 0 <= account.created_at - other.created_at < _AT_LEAST:
                raise RateLimited(
                    "too many ACME clients are waiting for an administrator's approval: try again in a minute", 60.0
                )
            self.remove(other.id)
        self.put(account.id, account)

    def refuse(self, id: str) -> PendingAccount:
        """Refuse a client, and return its account. Raises NotFound, NotLeader, NoQuorum."""
        refused = replace(self.find(id), refused_at=milliseconds(self._clock.now()))
        self.put(id, refused)
        return refused

    def clear(self) -> int:
        """Forget the clients that wait, and return how many they were. Raises NotLeader, NoQuorum."""
        waiting = self.all()
        for account in waiting:
            self.remove(account.id)
        return len(waiting)

    def forget_old(self) -> None:
        """Remove what nobody has decided in time, and old refusals. Raises NotLeader, NoQuorum."""
        passed = self._clock.passed()
        for account in self._known():
            kept = _REFUSED if account.refused_at else _WAITS
            if (account.refused_at or account.created_at) < milliseconds(passed - kept):
                self.remove(account.id)

    def _known(self) -> list[PendingAccount]:
        return sorted((one for _, one in self.items()), key=lambda one: one.created_at, reverse=True)


def gives_way(waiting: Sequence[PendingAccount], new: PendingAccount) -> PendingAccount:
    """Return which client makes room for a new one: the oldest of the address that has the most.

    Behind a load balancer, all have its address. Then what it says about them decides; if it says nothing, the oldest
    gives way, so that whoever fills the list can't keep others out.
    """
    shares: Sequence[Callable[[PendingAccount], object]] = (
        lambda one: household(one.address),
        lambda one: (household(one.address), household(one.forwarded_for)),
    )
    for share in shares:
        sizes = Counter(map(share, [*waiting, new]))
        most = max(sizes[share(one)] for one in waiting)
        waiting = [one for one in waiting if sizes[share(one)] == most]
    return min(waiting, key=lambda one: one.created_at)


def why_without_rights(account: AcmeAccount) -> AcmeProblem:
    """Return what a client without a token is told."""
    if isinstance(account, PendingAccount) and account.refused_at:
        return AcmeProblem(
            "unauthorized",
            f"an administrator has denied this ACME client. Ask an administrator to approve the account {account.id}",
        )
    told = (
        "an administrator has to approve this ACME client on the ACME clients page; then run the client again. The "
        f"account is {account.id}"
    )
    return AcmeProblem("unauthorized", told)


_log = structlog.get_logger(__name__)

_ID = re.compile("[A-Za-z0-9_-]{43}")
_KEPT = timedelta(days=365)  # after an account has ended: until then, its client is told why
_MOST_IDLE = 10_000  # accounts of a token without a certificate
_IDLE = timedelta(days=1)  # after its registration, an account without a certificate counts as unused
_AT_ONCE = 4


class _Moved(msgspec.Struct, frozen=True):
    """What is at the thumbprint of a later key: the account that has, or will have, this key."""

    account: str


class AcmeAccounts:
    """Accounts by ID and by key. A record is below the thumbprint of its first key; those of later keys lead there."""

    def __init__(self, storage: Storage, shared: SharedMap, state: State, clock: Clock, prefix: str) -> None:
        self._storage, self._state, self._clock, self._prefix = storage, state, clock, prefix
        self._shared = Entries(shared, "acme-account/", AcmeAccount)  # by ID
        self.pending = PendingAccounts(shared, clock)
        self._tokens: dict[str, str] = {}  # by account
        self._accounts: defaultdict[str, dict[str, int]] = defaultdict(dict)  # by token, and when each was created
        self._certificates = Index(state.certificates, lambda one: (one.acme_account,) if one.acme_account else ())

    def following(self) -> AbstractContextManager[None]:
        """Learn who has accounts while the block runs."""
        return self._shared.watched_by(self._changed)

    def _changed(self, id: str, account: AcmeAccount | None) -> None:
        if (before := self._tokens.pop(id, None)) is not None:
            del self._accounts[before][id]
        if account is not None:
            self._tokens[id] = account.token
            self._accounts[account.token][id] = account.created_at

    def with_token(self, token: str) -> Mapping[str, int]:
        """Return the accounts of a token, and when each was created, in Unix milliseconds."""
        return self._accounts.get(token, {})

    def owner_of(self, account: str) -> str:
        """Return the owner of an account; empty if there is none."""
        token = self._state.tokens.get(self._tokens.get(account, ""))
        return token.username if token else ""

    async def find(self, id: str, *, stored: bool = False) -> AcmeAccount | None:
        """Return an account, if there is one; `stored`: as in storage, which hears of changes first. Raises as that."""
        if not _ID.fullmatch(id):
            return None
        known = self._shared.get(id) or self.pending.get(id)
        if not stored and (known is not None or self._shared.text(id) is not None):  # one that can't be read is none
            return known
        found, _ = await self._stored(id)  # without `stored`: all nodes have been stopped since it was last used
        if not isinstance(found, AcmeAccount):
            return known
        if self._shared.get(id) is None:  # nobody has changed it meanwhile
            with suppress(Unavailable):  # only the leader can, and gets the client's next order
                self.share(found)
        return found

    async def with_key(self, key: str) -> AcmeAccount | None:
        """Return the account that has this key now, if there is one. Raises StorageUnavailable, StorageDenied."""
        id = thumbprint(key)
        if (waiting := self.pending.get(id)) is not None:
            return waiting
        found, _ = await self._stored(id)
        if isinstance(found, _Moved):
            found, _ = await self._stored(found.account)
        return found if isinstance(found, AcmeAccount) and found.key == key else None

    async def create(self, account: AcmeAccount) -> None:
        """As the leader, add an account. Raises AcmeProblem or RateLimited if that can't be, StaleVersion."""
        found, version = await self._stored(account.id)
        if found not in (None, account):  # storage may have had no time to say that it has this one
            raise AcmeProblem("malformed", f"this account key was already used by an earlier account: {REGISTER_AGAIN}")
        await self._make_room(account.token)
        await self._put(account, version)

    async def _make_room(self, token: str) -> None:
        """Forget a token's oldest unused account if there are too many: some clients register at each start."""
        own = self.with_token(token)
        if len(own) < _MOST_IDLE:
            return
        unused = [id for id in tuple(own) if not await self._certificates.all(id)]
        if len(unused) < _MOST_IDLE:
            return
        oldest = min(unused, key=own.__getitem__)
        if own[oldest] > milliseconds(self._clock.now() - _IDLE):
            told = f"{len(unused)} accounts without a certificate were registered with these EAB credentials today"
            raise RateLimited(
                f"{told}: make your ACME clients keep their accounts between runs, or register with the EAB "
                "credentials of another API token (the limit is per token)",
                3600.0,
            )
        await self._remove(oldest, token)

    async def tidy(self) -> None:
        """As the leader, share all accounts, and remove those that ended long ago.

        Raises StorageUnavailable, StorageDenied, StaleVersion, NotLeader, NoQuorum.
        """
        self.pending.forget_old()
        self._state.require_loaded()
        where = await self._storage.list(keys.ACME_ACCOUNT.at(self._prefix))
        ids = {key.rpartition("/")[2] for key in where}
        for id, account in tuple(self._shared.items()):
            if id not in ids:  # storage went back in time
                with suppress(StaleVersion):  # it has just been created
                    await self._put(account, 0)
        turns = Checkpoints()

        async def look(id: str) -> None:
            await turns.take()
            await self._tidy(id, ids)

        await together(look, ids, at_once=_AT_ONCE)

    async def _tidy(self, id: str, ids: Collection[str]) -> None:
        shared = self._shared.get(id)
        account = shared if self._shared.text(id) is not None else (await self._stored(id))[0]
        if isinstance(account, _Moved) and account.account not in ids:
            await self._storage.purge(keys.ACME_ACCOUNT.at(self._prefix, id))
        if not isinstance(account, AcmeAccount):
            return
        now = self._clock.now()
        # It lives also without a certificate: its client may come for another.
        lives = account.status is AccountStatus.VALID and self._state.tokens.get(account.token) is not None
        ended_at = 0 if lives else account.ended_at or milliseconds(now)
        if ended_at != account.ended_at:
            await self.change(account, ended_at=ended_at)
        elif ended_at and ended_at < milliseconds(self._clock.passed() - _KEPT):
            await self._remove(id, account.token)
        elif shared is None:
            self.share(account)

    async def _remove(self, id: str, token: str) -> None:
        _log.info("unused or deactivated ACME account removed. No action is needed", id=id, token=token)
        self._shared.remove(id)  # first: `tidy` writes again what nodes know and storage lacks
        await self._storage.purge(keys.ACME_ACCOUNT.at(self._prefix, id))

    async def change(self, account: AcmeAccount, **changes: Any) -> AcmeAccount:
        """As the leader, change an account, and return it. Raises StaleVersion.

        Wherever this is interrupted, what is in storage counts.
        """
        found, version = await self._stored(account.id)
        self._shared.remove(account.id)
        changed = replace(found if isinstance(found, AcmeAccount) else account, **changes)
        await self._put(changed, version)
        return changed

    async def change_key(self, account: AcmeAccount, key: str) -> AcmeAccount:
        """As the leader, give an account another key, which no other has. Raises AcmeProblem, StaleVersion.

        Wherever this is interrupted, exactly one of the two keys works.
        """
        place = thumbprint(key)
        found, version = await self._stored(place)
        if found is not None and found != _Moved(account.id):
            raise AcmeProblem(
                "malformed", "the new key was already used by an account: create a new account key", status=409
            )
        if found is None:
            where = keys.ACME_ACCOUNT.at(self._prefix, place)
            await self._storage.put(where, msgspec.to_builtins(_Moved(account.id)), expected=version)
        return await self.change(account, key=key)

    def share(self, account: AcmeAccount) -> None:
        """As the leader, tell every node about an account. Raises NotLeader, NoQuorum."""
        self._shared.put(account.id, account)

    async def _put(self, account: AcmeAccount, version: int) -> None:
        where = keys.ACME_ACCOUNT.at(self._prefix, account.id)
        await self._storage.put(where, msgspec.to_builtins(account), expected=version)
        self.share(account)

    async def _stored(self, id: str) -> tuple[AcmeAccount | _Moved | None, int]:
        secret = await self._storage.get(keys.ACME_ACCOUNT.at(self._prefix, id))
        if secret.value is None:
            return None, secret.version
        try:
            kind: type[AcmeAccount | _Moved] = _Moved if "account" in secret.value else AcmeAccount
            return msgspec.convert(dict(secret.value), kind), secret.version
        except ValueError as error:
            raise StorageUnavailable(
                f"the storage record of the ACME account '{id}' is damaged ({error}): ask an administrator to restore "
                "it from a backup, or register a new account"
            ) from error
