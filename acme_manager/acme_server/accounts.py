"""Manages the accounts of ACME clients, and the accounts that are waiting for approval.

Accounts are persisted in storage, and copied to the shared map so that any node can verify signatures.
"""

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
_MOST_PENDING = 100  # a limit is needed because anybody can register
_WAITS = timedelta(days=7)
_REFUSED = timedelta(days=30)
_AT_LEAST = 1000  # before an account can be evicted; this slows down a flood of registrations


class PendingAccount(AcmeAccount, frozen=True, kw_only=True, omit_defaults=True):
    """An ACME account that has no token yet.

    `address` is the IP address that the client connected from, and `forwarded_for` the address that a proxy reports.
    """

    address: str = ""
    forwarded_for: str = ""
    refused_at: int = 0  # when it was denied, in Unix milliseconds; 0: not decided yet

    @property
    def came_from(self) -> str:
        """The client's address, formatted for users."""
        return f"{self.forwarded_for} via {self.address}" if self.forwarded_for else self.address


class PendingAccounts(Entries[PendingAccount]):
    """The accounts without permissions, by ID, until an administrator binds them to a token or denies them.

    These accounts have no records in storage, since most are never approved. Only the leader writes.
    """

    def __init__(self, shared: SharedMap, clock: Clock) -> None:
        super().__init__(shared, PENDING, PendingAccount)
        self._clock = clock

    def find(self, id: str) -> PendingAccount:
        """Return the pending or denied account with this ID. Raises NotFound."""
        account = self.get(id)
        if account is None:
            raise NotFound(
                f"no ACME client with the account '{id}' is waiting for approval: check the ID on the ACME clients page"
            )
        return account

    def all(self) -> list[PendingAccount]:
        """Return the accounts that are waiting for approval, newest first."""
        return [account for account in self._known() if not account.refused_at]

    def add(self, account: PendingAccount) -> None:
        """Add an account, evicting another if the list is full. Raises RateLimited, NotLeader, NoQuorum."""
        self.forget_old()
        accounts = self._known()
        if len(accounts) >= _MOST_PENDING:
            denied = [candidate for candidate in accounts if candidate.refused_at]
            if denied:
                evicted = min(denied, key=lambda candidate: candidate.refused_at)
            else:
                evicted = gives_way(accounts, account)
            if 0 <= account.created_at - evicted.created_at < _AT_LEAST:
                raise RateLimited(
                    "too many ACME clients are waiting for an administrator's approval: try again in a minute", 60.0
                )
            self.remove(evicted.id)
        self.put(account.id, account)

    def refuse(self, id: str) -> PendingAccount:
        """Mark a pending account as denied, and return it. Raises NotFound, NotLeader, NoQuorum."""
        denied = replace(self.find(id), refused_at=milliseconds(self._clock.now()))
        self.put(id, denied)
        return denied

    def clear(self) -> int:
        """Remove the accounts that are waiting for approval, and return their number. Raises NotLeader, NoQuorum."""
        waiting = self.all()
        for account in waiting:
            self.remove(account.id)
        return len(waiting)

    def forget_old(self) -> None:
        """Remove undecided and denied accounts after their retention period. Raises NotLeader, NoQuorum."""
        now = self._clock.passed()
        for account in self._known():
            retention = _REFUSED if account.refused_at else _WAITS
            if (account.refused_at or account.created_at) < milliseconds(now - retention):
                self.remove(account.id)

    def _known(self) -> list[PendingAccount]:
        accounts = [account for _, account in self.items()]
        return sorted(accounts, key=lambda account: account.created_at, reverse=True)


def gives_way(waiting: Sequence[PendingAccount], new: PendingAccount) -> PendingAccount:
    """Return the pending account to evict for a new account: the oldest from the address with the most accounts.

    Behind a load balancer, all clients have the same address, so the forwarded address decides. If there is none, the
    oldest account is evicted, so that a client that fills the list can't keep other clients out.
    """
    group_keys: Sequence[Callable[[PendingAccount], object]] = (
        lambda account: household(account.address),
        lambda account: (household(account.address), household(account.forwarded_for)),
    )
    for group_key in group_keys:
        group_sizes = Counter(map(group_key, [*waiting, new]))
        max_group_size = max(group_sizes[group_key(account)] for account in waiting)
        waiting = [account for account in waiting if group_sizes[group_key(account)] == max_group_size]
    return min(waiting, key=lambda account: account.created_at)


def why_without_rights(account: AcmeAccount) -> AcmeProblem:
    """Return the ACME problem for an account that is waiting for approval or was denied."""
    if isinstance(account, PendingAccount) and account.refused_at:
        return AcmeProblem(
            "unauthorized",
            f"an administrator has denied this ACME client. Ask an administrator to approve the account {account.id}",
        )
    message = (
        "an administrator has to approve this ACME client on the ACME clients page; then run the client again. The "
        f"account is {account.id}"
    )
    return AcmeProblem("unauthorized", message)


_log = structlog.get_logger(__name__)

_ID = re.compile("[A-Za-z0-9_-]{43}")
_KEPT = timedelta(days=365)  # until then, the client gets the reason why its account ended
_MOST_IDLE = 10_000  # accounts without a certificate
_IDLE = timedelta(days=1)  # before an account without a certificate can be evicted
_AT_ONCE = 4


class _Moved(msgspec.Struct, frozen=True):
    """The record at the thumbprint of a rotated key. It points to the account that has, or will have, that key."""

    account: str


class AcmeAccounts:
    """Stores the accounts of ACME clients, and finds them by ID or by key.

    An account is stored under the thumbprint of its first key. The thumbprints of later keys have alias records.
    """

    def __init__(self, storage: Storage, shared: SharedMap, state: State, clock: Clock, prefix: str) -> None:
        self._storage = storage
        self._state = state
        self._clock = clock
        self._prefix = prefix
        self._shared = Entries(shared, "acme-account/", AcmeAccount)  # by ID
        self.pending = PendingAccounts(shared, clock)
        self._tokens: dict[str, str] = {}
        self._accounts: defaultdict[str, dict[str, int]] = defaultdict(dict)  # values: creation time by account ID
        self._certificates = Index(
            state.certificates, lambda certificate: (certificate.acme_account,) if certificate.acme_account else ()
        )

    def following(self) -> AbstractContextManager[None]:
        """Keep the indexes of accounts and tokens up to date while the block runs."""
        return self._shared.watched_by(self._changed)

    def _changed(self, id: str, account: AcmeAccount | None) -> None:
        previous_token_id = self._tokens.pop(id, None)
        if previous_token_id is not None:
            del self._accounts[previous_token_id][id]
        if account is not None:
            self._tokens[id] = account.token
            self._accounts[account.token][id] = account.created_at

    def with_token(self, token: str) -> Mapping[str, int]:
        """Return the creation times of a token's accounts by account ID, in Unix milliseconds."""
        return self._accounts.get(token, {})

    def owner_of(self, account: str) -> str:
        """Return the username of an account's token, or an empty string if there is none."""
        token = self._state.tokens.get(self._tokens.get(account, ""))
        return token.username if token else ""

    async def find(self, id: str, *, stored: bool = False) -> AcmeAccount | None:
        """Return the account with this ID, or None. Raises StorageUnavailable, StorageDenied.

        With `from_storage`, read from storage, which has changes before the shared map does.
        """
        if not _ID.fullmatch(id):
            return None
        cached = self._shared.get(id) or self.pending.get(id)
        # An unreadable entry in the shared map counts as no account.
        if not stored and (cached is not None or self._shared.text(id) is not None):
            return cached
        # The shared map lacks an account if all nodes have been stopped since the account was last used.
        record, _ = await self._stored(id)
        if not isinstance(record, AcmeAccount):
            return cached
        if self._shared.get(id) is None:  # no concurrent change has shared the account meanwhile
            with suppress(Unavailable):  # only the leader can share, and it handles the client's next order
                self.share(record)
        return record

    async def with_key(self, key: str) -> AcmeAccount | None:
        """Return the account whose current key is `key`, or None. Raises StorageUnavailable, StorageDenied."""
        key_thumbprint = thumbprint(key)
        pending_account = self.pending.get(key_thumbprint)
        if pending_account is not None:
            return pending_account
        record, _ = await self._stored(key_thumbprint)
        if isinstance(record, _Moved):
            record, _ = await self._stored(record.account)
        return record if isinstance(record, AcmeAccount) and record.key == key else None

    async def create(self, account: AcmeAccount) -> None:
        """Store a new account. Runs on the leader. Raises AcmeProblem, RateLimited, StaleVersion."""
        existing, version = await self._stored(account.id)
        if existing not in (None, account):  # an earlier attempt may have stored this account before it timed out
            raise AcmeProblem("malformed", f"this account key was already used by an earlier account: {REGISTER_AGAIN}")
        await self._make_room(account.token)
        await self._put(account, version)

    async def _make_room(self, token: str) -> None:
        """Delete a token's oldest unused account if there are too many: some clients register at each start."""
        created_at_by_id = self.with_token(token)
        if len(created_at_by_id) < _MOST_IDLE:
            return
        unused = [account_id for account_id in tuple(created_at_by_id) if not await self._certificates.all(account_id)]
        if len(unused) < _MOST_IDLE:
            return
        oldest_id = min(unused, key=created_at_by_id.__getitem__)
        if created_at_by_id[oldest_id] > milliseconds(self._clock.now() - _IDLE):
            message = f"{len(unused)} accounts without a certificate were registered with these EAB credentials today"
            raise RateLimited(
                f"{message}: make your ACME clients keep their accounts between runs, or register with the EAB "
                "credentials of another API token (the limit is per token)",
                3600.0,
            )
        await self._remove(oldest_id, token)

    async def tidy(self) -> None:
        """Copy all accounts to the shared map, and delete accounts that ended long ago. Runs on the leader.

        Raises StorageUnavailable, StorageDenied, StaleVersion, NotLeader, NoQuorum.
        """
        self.pending.forget_old()
        self._state.require_loaded()
        storage_keys = await self._storage.list(keys.ACME_ACCOUNT.at(self._prefix))
        stored_ids = {key.rpartition("/")[2] for key in storage_keys}
        for account_id, account in tuple(self._shared.items()):
            if account_id not in stored_ids:  # storage was rolled back
                with suppress(StaleVersion):  # the account has just been created
                    await self._put(account, 0)
        checkpoints = Checkpoints()

        async def clean_up_with_checkpoint(stored_id: str) -> None:
            await checkpoints.take()
            await self._tidy(stored_id, stored_ids)

        await together(clean_up_with_checkpoint, stored_ids, at_once=_AT_ONCE)

    async def _tidy(self, id: str, ids: Collection[str]) -> None:
        shared_account = self._shared.get(id)
        account = shared_account if self._shared.text(id) is not None else (await self._stored(id))[0]
        if isinstance(account, _Moved) and account.account not in ids:
            await self._storage.purge(keys.ACME_ACCOUNT.at(self._prefix, id))
        if not isinstance(account, AcmeAccount):
            return
        now = self._clock.now()
        # An account without a certificate stays active too: its client may order again.
        is_active = account.status is AccountStatus.VALID and self._state.tokens.get(account.token) is not None
        ended_at = 0
        if not is_active:
            ended_at = account.ended_at or milliseconds(now)
        if ended_at != account.ended_at:
            await self.change(account, ended_at=ended_at)
        elif ended_at and ended_at < milliseconds(self._clock.passed() - _KEPT):
            await self._remove(id, account.token)
        elif shared_account is None:
            self.share(account)

    async def _remove(self, id: str, token: str) -> None:
        _log.info("unused or deactivated ACME account removed. No action is needed", id=id, token=token)
        # Remove the shared copy first: `clean_up_accounts` restores shared accounts that storage lacks.
        self._shared.remove(id)
        await self._storage.purge(keys.ACME_ACCOUNT.at(self._prefix, id))

    async def change(self, account: AcmeAccount, **changes: Any) -> AcmeAccount:
        """Change fields of an account, and return the result. Runs on the leader. Raises StaleVersion.

        Wherever this is interrupted, the record in storage is authoritative.
        """
        record, version = await self._stored(account.id)
        self._shared.remove(account.id)
        changed = replace(record if isinstance(record, AcmeAccount) else account, **changes)
        await self._put(changed, version)
        return changed

    async def change_key(self, account: AcmeAccount, key: str) -> AcmeAccount:
        """Give an account a new key that no other account has. Runs on the leader. Raises AcmeProblem, StaleVersion.

        Wherever this is interrupted, exactly one of the two keys works.
        """
        key_thumbprint = thumbprint(key)
        existing, version = await self._stored(key_thumbprint)
        if existing is not None and existing != _Moved(account.id):
            raise AcmeProblem(
                "malformed", "the new key was already used by an account: create a new account key", status=409
            )
        if existing is None:
            storage_key = keys.ACME_ACCOUNT.at(self._prefix, key_thumbprint)
            await self._storage.put(storage_key, msgspec.to_builtins(_Moved(account.id)), expected=version)
        return await self.change(account, key=key)

    def share(self, account: AcmeAccount) -> None:
        """Write an account to the shared map. Runs on the leader. Raises NotLeader, NoQuorum."""
        self._shared.put(account.id, account)

    async def _put(self, account: AcmeAccount, version: int) -> None:
        storage_key = keys.ACME_ACCOUNT.at(self._prefix, account.id)
        await self._storage.put(storage_key, msgspec.to_builtins(account), expected=version)
        self.share(account)

    async def _stored(self, id: str) -> tuple[AcmeAccount | _Moved | None, int]:
        secret = await self._storage.get(keys.ACME_ACCOUNT.at(self._prefix, id))
        if secret.value is None:
            return None, secret.version
        try:
            record_type: type[AcmeAccount | _Moved] = _Moved if "account" in secret.value else AcmeAccount
            return msgspec.convert(dict(secret.value), record_type), secret.version
        except ValueError as error:
            raise StorageUnavailable(
                f"the storage record of the ACME account '{id}' is damaged ({error}): ask an administrator to restore "
                "it from a backup, or register a new account"
            ) from error
