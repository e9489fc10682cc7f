"""Manages the accounts of ACME clients, and the accounts that are waiting for approval.

Accounts are persisted in storage, and copied to the shared map so that any node can verify signatures.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Sequence
from collections.abc import Set as AbstractSet
from datetime import datetime, timedelta
from typing import Any, cast

import msgspec
import structlog
from msgspec.structs import replace

from acme_manager.common.errors import Conflict, NotFound, RateLimited, StorageUnavailable
from acme_manager.common.ports.acme_clients import AcmeAccountSummary
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.throttle import get_client_network_key
from acme_manager.domain.relations import STANDALONE, Relation
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.acme_server.jws import compute_jwk_thumbprint
from acme_manager.server.acme_server.problems import REGISTER_AGAIN_HINT, AcmeProblem
from acme_manager.server.acme_server.records import AcmeAccount, AcmeAccountStatus
from acme_manager.server.services.backup.revoked_credentials import RevokedCredentials
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.collections.declaration import Codec, Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import GrowingShards, RecordPerKey
from acme_manager.server.services.runtime.dependencies import NodeDeps

_MAX_PENDING_ACCOUNTS = 100  # a limit is needed because anybody can register
_PENDING_RETENTION = timedelta(days=7)
_DENIED_RETENTION = timedelta(days=30)
_MIN_PENDING_MILLISECONDS = 1000  # before an account can be evicted; this slows down a flood of registrations


class PendingAccount(AcmeAccount, frozen=True, kw_only=True, omit_defaults=True):
    """An ACME account that has no token yet.

    `address` is the IP address that the client connected from, and `forwarded_for` the address that a proxy reports.
    """

    address: str = ""
    forwarded_for: str = ""
    refused_at: int = 0  # when it was denied, in Unix milliseconds; 0: not decided yet

    @property
    def source_description(self) -> str:
        """The client's address, formatted for users."""
        return f"{self.forwarded_for} via {self.address}" if self.forwarded_for else self.address


def _is_pending_account_expired(account: PendingAccount, now: datetime) -> bool:
    retention = _DENIED_RETENTION if account.refused_at else _PENDING_RETENTION
    return (account.refused_at or account.created_at) < to_unix_milliseconds(now - retention)


PENDING_ACME_ACCOUNTS = Declaration[PendingAccount](
    kind=keys.PENDING_ACME_ACCOUNTS,
    title="Pending and denied ACME clients",
    entry_type=PendingAccount,
    layout=GrowingShards(),
    sharing=ShareValues("acme-pending/"),
    retention=Retention(
        f"{_PENDING_RETENTION.days} days, {_DENIED_RETENTION.days} days if denied; at most {_MAX_PENDING_ACCOUNTS}",
        _is_pending_account_expired,
    ),
    references=STANDALONE,
    allows_batches=True,
)


class PendingAccounts:
    """The accounts without permissions, by ID, until an administrator binds them to a token or denies them.

    Only the leader writes.
    """

    def __init__(self, deps: NodeDeps) -> None:
        self._accounts = deps.collections.open(PENDING_ACME_ACCOUNTS)
        self._clock = deps.clock

    def get(self, account_id: str) -> PendingAccount | None:
        """Return the pending or denied account with this ID, if there is one."""
        return self._accounts.table.get(account_id)

    async def remove(self, account_id: str) -> None:
        """Remove an account. Raises Unavailable."""
        async with write_batch() as batch:
            batch.remove(self._accounts, account_id)

    def require_account(self, account_id: str) -> PendingAccount:
        """Return the pending or denied account with this ID. Raises NotFound."""
        account = self.get(account_id)
        if account is None:
            raise NotFound(
                f"no ACME client with the account '{account_id}' is waiting for approval: check the ID on the ACME "
                "clients page (`acme-manager acme-client list-pending`)"
            )
        return account

    def list_awaiting_approval(self) -> list[PendingAccount]:
        """Return the accounts that are waiting for approval, newest first."""
        return [account for account in self._list_newest_first() if not account.refused_at]

    async def add_account(self, account: PendingAccount) -> None:
        """Add an account, evicting another if the list is full. Raises RateLimited, Unavailable."""
        accounts = self._list_newest_first()
        async with write_batch() as batch:
            if len(accounts) >= _MAX_PENDING_ACCOUNTS:
                denied = [candidate for candidate in accounts if candidate.refused_at]
                if denied:
                    evicted = min(denied, key=lambda candidate: candidate.refused_at)
                else:
                    evicted = choose_account_to_evict(accounts, account)
                if 0 <= account.created_at - evicted.created_at < _MIN_PENDING_MILLISECONDS:
                    raise RateLimited(
                        "too many ACME clients are waiting for an administrator's approval: try again in a minute", 60.0
                    )
                batch.remove(self._accounts, evicted.id)
            batch.put(self._accounts, account.id, account)

    async def deny_account(self, account_id: str) -> None:
        """Mark a pending account as denied. Raises NotFound, Unavailable."""
        denied = replace(self.require_account(account_id), refused_at=to_unix_milliseconds(self._clock.now()))
        async with write_batch() as batch:
            batch.put(self._accounts, account_id, denied)

    async def remove_awaiting_approval(self) -> int:
        """Remove the accounts that are waiting for approval, and return their number. Raises Unavailable."""
        waiting = self.list_awaiting_approval()
        async with write_batch() as batch:
            for account in waiting:
                batch.remove(self._accounts, account.id)
        return len(waiting)

    def _list_newest_first(self) -> list[PendingAccount]:
        accounts = self._accounts.table.records()
        return sorted(accounts, key=lambda account: account.created_at, reverse=True)


def choose_account_to_evict(waiting: Sequence[PendingAccount], new_account: PendingAccount) -> PendingAccount:
    """Return the pending account to evict for a new account: the oldest from the address with the most accounts.

    Behind a load balancer, all clients have the same address, so the forwarded address decides. If there is none, the
    oldest account is evicted, so that a client that fills the list can't keep other clients out.
    """
    group_keys: Sequence[Callable[[PendingAccount], object]] = (
        lambda account: get_client_network_key(account.address),
        lambda account: (get_client_network_key(account.address), get_client_network_key(account.forwarded_for)),
    )
    for group_key in group_keys:
        group_sizes = Counter(map(group_key, [*waiting, new_account]))
        max_group_size = max(group_sizes[group_key(account)] for account in waiting)
        waiting = [account for account in waiting if group_sizes[group_key(account)] == max_group_size]
    return min(waiting, key=lambda account: account.created_at)


def build_not_approved_problem(account: AcmeAccount) -> AcmeProblem:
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

_ACCOUNT_ID_PATTERN = re.compile("[A-Za-z0-9_-]{43}")
_ENDED_ACCOUNT_RETENTION = timedelta(days=365)  # until then, the client gets the reason why its account ended
_MAX_UNUSED_ACCOUNTS_PER_TOKEN = 10_000  # accounts without a certificate
_MIN_UNUSED_ACCOUNT_AGE = timedelta(days=1)  # before an account without a certificate can be evicted


class _AccountKeyAlias(msgspec.Struct, frozen=True):
    """The record at the thumbprint of a rotated key. It points to the account that has, or will have, that key."""

    account: str


_AccountRecord = AcmeAccount | _AccountKeyAlias


def _decode_record(_key_thumbprint: str, encoded: bytes) -> _AccountRecord:
    fields = msgspec.json.decode(encoded, type=dict[str, Any])
    if "account" in fields:
        return msgspec.convert(fields, _AccountKeyAlias)
    return msgspec.convert(fields, AcmeAccount)


def _refer_to(get_name: Callable[[AcmeAccount], str]) -> Callable[[str, _AccountRecord], list[str]]:
    return lambda _key, record: [get_name(record)] if isinstance(record, AcmeAccount) else []


ACME_ACCOUNTS = Declaration[_AccountRecord](
    kind=keys.ACME_ACCOUNT,
    title="ACME accounts",
    entry_type=Codec(_decode_record),
    layout=RecordPerKey(None),
    sharing=ShareValues("acme-account/"),
    retention=Retention(
        f"{_ENDED_ACCOUNT_RETENTION.days} days after the account or its token has ended; a token keeps at most "
        f"{_MAX_UNUSED_ACCOUNTS_PER_TOKEN:,} accounts without a certificate"
    ),
    references={
        Relation.ACCOUNT_BOUND_TO_TOKEN: _refer_to(lambda account: account.token),
        Relation.ACCOUNT_OF_TEAM: _refer_to(lambda account: account.owner),
        Relation.ACCOUNT_OBTAINED_BY_USER: _refer_to(
            lambda account: account.origin.creator.casefold() if account.origin else ""
        ),
    },
    tombstone={"account": "deleted"},  # to earlier releases, the alias of a missing account, which they purge
    is_optional=True,
)


class AcmeClientAccountStore:
    """Stores the accounts of ACME clients, and finds them by ID or by key.

    An account is stored under the thumbprint of its first key. The thumbprints of later keys have alias records.
    """

    def __init__(self, deps: NodeDeps) -> None:
        self._state = deps.state
        self._clock = deps.clock
        self._records = deps.collections.open(ACME_ACCOUNTS)
        self._revoked = RevokedCredentials(deps)
        self.pending = PendingAccounts(deps)
        self._references = deps.references
        self._by_token = deps.references.follow(Relation.ACCOUNT_BOUND_TO_TOKEN)

    def get_cached_account(self, account_id: str) -> AcmeAccount | None:
        """Return an account from the shared map, without reading storage."""
        record = self._records.table.get(account_id)
        return record if isinstance(record, AcmeAccount) else None

    def get_accounts_of_token(self, token_id: str) -> AbstractSet[str]:
        """Return the IDs of a token's accounts. Don't keep the result across a checkpoint."""
        return self._by_token.get_keys(token_id)

    def get_creation_time(self, account_id: str) -> int:
        """Return an account's `created_at`; 0 if the account is unknown."""
        account = self.get_cached_account(account_id)
        return 0 if account is None else account.created_at

    def list_active_accounts(self, token_id: str) -> list[AcmeAccount]:
        """Return a token's accounts that are neither deactivated nor ended, the latest first."""
        accounts = filter(None, map(self.get_cached_account, self.get_accounts_of_token(token_id)))
        return sorted(filter(self._is_active, accounts), key=lambda account: -account.created_at)

    async def summarize_accounts(self, account_ids: Sequence[str]) -> list[AcmeAccountSummary]:
        """Return accounts from the shared map, with their certificates."""
        return [
            AcmeAccountSummary(
                id=account.id,
                token_id=account.token,
                owner=account.owner,
                origin=account.origin,
                client=account.client,
                is_active=self._is_active(account),
                certificates=await self._references.find_keys(Relation.CERTIFICATE_ORDERED_BY_ACCOUNT, account.id),
            )
            async for account in CooperativeIterator(filter(None, map(self.get_cached_account, account_ids)))
        ]

    def _is_active(self, account: AcmeAccount) -> bool:
        token = self._state.tokens.get(account.token)
        if token is None or account.was_ended_with_secret(token):
            return False
        return account.status is AcmeAccountStatus.VALID

    def get_account_token_id(self, account_id: str) -> str:
        """Return the ID of an account's token, or an empty string if there is none."""
        account = self.get_cached_account(account_id)
        return "" if account is None else account.token

    async def find_by_id(self, account_id: str, *, from_storage: bool = False) -> AcmeAccount | None:
        """Return the account with this ID, or None. Raises StorageUnavailable, StorageDenied.

        With `from_storage`, read from storage, which has changes before the shared map does.
        """
        if not _ACCOUNT_ID_PATTERN.fullmatch(account_id):
            return None
        cached = self.get_cached_account(account_id) or self.pending.get(account_id)
        if cached is not None and not from_storage:
            return cached
        record = await self._read_record(account_id)
        return record if isinstance(record, AcmeAccount) else cached

    async def find_by_key(self, key: str) -> AcmeAccount | None:
        """Return the account whose current key is `key`, or None. Raises StorageUnavailable, StorageDenied."""
        key_thumbprint = compute_jwk_thumbprint(key)
        pending_account = self.pending.get(key_thumbprint)
        if pending_account is not None:
            return pending_account
        record = await self._read_record(key_thumbprint)
        if isinstance(record, _AccountKeyAlias):
            record = await self._read_record(record.account)
        return record if isinstance(record, AcmeAccount) and record.key == key else None

    async def create_account(self, account: AcmeAccount) -> None:
        """Store a new account. Runs on the leader. Raises AcmeProblem, RateLimited, StaleVersion."""

        def create(existing: _AccountRecord | None) -> AcmeAccount:
            if existing not in (None, account):  # an earlier attempt may have stored this account before it timed out
                raise AcmeProblem(
                    "malformed", f"this account key was already used by an earlier account: {REGISTER_AGAIN_HINT}"
                )
            return account

        if self._records.table.get(account.id) is None:
            await self._evict_unused_account_if_full(account.token)
        await self._records.edit(account.id, create)

    async def _evict_unused_account_if_full(self, token_id: str) -> None:
        """Delete a token's oldest unused account if there are too many: some clients register at each start."""
        account_ids = self.get_accounts_of_token(token_id)
        if len(account_ids) < _MAX_UNUSED_ACCOUNTS_PER_TOKEN:
            return
        unused = [
            account_id
            for account_id in tuple(account_ids)
            if not await self._references.find_keys(Relation.CERTIFICATE_ORDERED_BY_ACCOUNT, account_id)
        ]
        if len(unused) < _MAX_UNUSED_ACCOUNTS_PER_TOKEN:
            return
        oldest_id = min(unused, key=self.get_creation_time)
        if self.get_creation_time(oldest_id) > to_unix_milliseconds(self._clock.now() - _MIN_UNUSED_ACCOUNT_AGE):
            message = f"{len(unused)} accounts without a certificate were registered with these EAB credentials today"
            raise RateLimited(
                f"{message}: make your ACME clients keep their accounts between runs, or register with the EAB "
                "credentials of another API token (the limit is per token)",
                3600.0,
            )
        await self._records.delete(oldest_id)
        _log_removal(oldest_id, token_id)

    async def clean_up_accounts(self) -> None:
        """Note which accounts have ended, and delete accounts that ended long ago. Runs on the leader.

        Raises Unavailable and Conflict.
        """
        self._records.require_loaded()
        table = self._records.table
        outdated = {
            key: table.get(key)
            async for key in CooperativeIterator(tuple(table.keys()))
            if self._apply_retention(table.get(key)) != table.get(key)
        }
        results = await self._records.edit_many(outdated, lambda _key, record: self._apply_retention(record))
        for key, record in outdated.items():
            if isinstance(record, AcmeAccount) and results[key] is None:
                _log_removal(record.id, record.token)

    def _apply_retention(self, record: _AccountRecord | None) -> _AccountRecord | None:
        """Return a record with the current `ended_at`, or None if the record is to be deleted."""
        if record is None:
            return None
        if isinstance(record, _AccountKeyAlias):
            knows_all_accounts = self._records.is_complete and not self._records.synchronizer.needs_comparison
            return None if knows_all_accounts and self.get_cached_account(record.account) is None else record
        if self._is_active(record):  # also without a certificate: its client may order again
            return replace(record, ended_at=0)
        if not record.ended_at:
            return replace(record, ended_at=to_unix_milliseconds(self._clock.now()))
        cutoff = to_unix_milliseconds(self._clock.certainly_passed_time() - _ENDED_ACCOUNT_RETENTION)
        return None if record.ended_at < cutoff else record

    async def update_account(self, account: AcmeAccount, **changes: Any) -> AcmeAccount:
        """Change fields of an account, and return the result. Runs on the leader. Raises Unavailable, Conflict."""

        def update(record: _AccountRecord | None) -> AcmeAccount:
            return replace(record if isinstance(record, AcmeAccount) else account, **changes)

        if changes.get("status") is AcmeAccountStatus.DEACTIVATED:
            await self._revoked.record(account_ids=[account.id])
        return cast("AcmeAccount", await self._records.edit(account.id, update))

    async def rotate_account_key(self, account: AcmeAccount, new_key: str) -> AcmeAccount:
        """Give an account a new key that no other account has. Runs on the leader. Raises AcmeProblem, StaleVersion.

        Wherever this is interrupted, exactly one of the two keys works.
        """
        alias = _AccountKeyAlias(account.id)

        def reserve_key(existing: _AccountRecord | None) -> _AccountKeyAlias:
            if existing not in (None, alias):
                raise AcmeProblem(
                    "malformed", "the new key was already used by an account: create a new account key", status=409
                )
            return alias

        await self._records.edit(compute_jwk_thumbprint(new_key), reserve_key)
        await self._revoked.record_new_account_key(account.id, new_key)
        return await self.update_account(account, key=new_key)

    async def _read_record(self, key_thumbprint: str) -> _AccountRecord | None:
        try:
            return await self._records.stored.read(key_thumbprint)
        except Conflict as error:
            raise StorageUnavailable(
                f"the storage record of the ACME account '{key_thumbprint}' is damaged: ask an "
                "administrator to restore it from a backup, or register a new account"
            ) from error


def _log_removal(account_id: str, token_id: str) -> None:
    _log.info("unused or deactivated ACME account removed. No action is needed", id=account_id, token=token_id)
