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

from acme_manager.acme_server.jws import compute_jwk_thumbprint
from acme_manager.acme_server.problems import REGISTER_AGAIN_HINT, AcmeProblem
from acme_manager.acme_server.records import AcmeAccount, AcmeAccountStatus
from acme_manager.domain.access.throttle import get_client_network_key
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.errors import NotFound, RateLimited, StaleVersion, StorageUnavailable, Unavailable
from acme_manager.ports.acme_clients import AcmeAccountSummary
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import SharedMap
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.services.state.tables import LazyCertificateIndex, SharedMapRecords
from acme_manager.storage import keys
from acme_manager.util.concurrency import CooperativeIterator, PeriodicYielder, map_concurrently

PENDING_ACCOUNT_PREFIX = "acme-pending/"  # followed by the account's ID
_ACCOUNT_PREFIX = "acme-account/"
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


class PendingAccounts(SharedMapRecords[PendingAccount]):
    """The accounts without permissions, by ID, until an administrator binds them to a token or denies them.

    These accounts have no records in storage, since most are never approved. Only the leader writes.
    """

    def __init__(self, shared_map: SharedMap, clock: Clock) -> None:
        super().__init__(shared_map, PENDING_ACCOUNT_PREFIX, PendingAccount)
        self._clock = clock

    def require_account(self, account_id: str) -> PendingAccount:
        """Return the pending or denied account with this ID. Raises NotFound."""
        account = self.get(account_id)
        if account is None:
            raise NotFound(
                f"no ACME client with the account '{account_id}' is waiting for approval: check the ID on the ACME "
                "clients page"
            )
        return account

    def list_awaiting_approval(self) -> list[PendingAccount]:
        """Return the accounts that are waiting for approval, newest first."""
        return [account for account in self._list_newest_first() if not account.refused_at]

    def add_account(self, account: PendingAccount) -> None:
        """Add an account, evicting another if the list is full. Raises RateLimited, NotLeader, NoQuorum."""
        self.remove_expired()
        accounts = self._list_newest_first()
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
            self.remove(evicted.id)
        self.put(account.id, account)

    def deny_account(self, account_id: str) -> PendingAccount:
        """Mark a pending account as denied, and return it. Raises NotFound, NotLeader, NoQuorum."""
        denied = replace(self.require_account(account_id), refused_at=to_unix_milliseconds(self._clock.now()))
        self.put(account_id, denied)
        return denied

    def remove_awaiting_approval(self) -> int:
        """Remove the accounts that are waiting for approval, and return their number. Raises NotLeader, NoQuorum."""
        waiting = self.list_awaiting_approval()
        for account in waiting:
            self.remove(account.id)
        return len(waiting)

    def remove_expired(self) -> None:
        """Remove undecided and denied accounts after their retention period. Raises NotLeader, NoQuorum."""
        now = self._clock.certainly_passed_time()
        for account in self._list_newest_first():
            retention = _DENIED_RETENTION if account.refused_at else _PENDING_RETENTION
            if (account.refused_at or account.created_at) < to_unix_milliseconds(now - retention):
                self.remove(account.id)

    def _list_newest_first(self) -> list[PendingAccount]:
        accounts = [account for _, account in self.items()]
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
_MAX_CLEANUP_CONCURRENCY = 4


class _AccountKeyAlias(msgspec.Struct, frozen=True):
    """The record at the thumbprint of a rotated key. It points to the account that has, or will have, that key."""

    account: str


class AcmeClientAccountStore:
    """Stores the accounts of ACME clients, and finds them by ID or by key.

    An account is stored under the thumbprint of its first key. The thumbprints of later keys have alias records.
    """

    def __init__(self, deps: NodeDeps) -> None:
        self._storage = deps.storage
        self._state = deps.state
        self._clock = deps.clock
        self._prefix = deps.certificate_prefix
        self._ring = deps.ring
        self._access_changes = deps.access_changes
        self._shared_accounts = SharedMapRecords(deps.ring, _ACCOUNT_PREFIX, AcmeAccount)  # by ID
        self.pending = PendingAccounts(deps.ring, deps.clock)
        self._token_by_account: dict[str, str] = {}
        # Each value maps account IDs to creation times.
        self._accounts_by_token: defaultdict[str, dict[str, int]] = defaultdict(dict)
        self._certificates_by_account = LazyCertificateIndex(
            deps.state.certificates, lambda certificate: (certificate.acme_account,) if certificate.acme_account else ()
        )
        deps.access_changes.record_loaders[_ACCOUNT_PREFIX] = self._load_account
        deps.tasks.loaders.append(self._store_accounts_after_rollback)

    def subscribed(self) -> AbstractContextManager[None]:
        """Keep the indexes of accounts and tokens up to date while the block runs."""
        return self._shared_accounts.watch_changes(self._update_token_index)

    def _update_token_index(self, account_id: str, account: AcmeAccount | None) -> None:
        previous_token_id = self._token_by_account.pop(account_id, None)
        if previous_token_id is not None:
            del self._accounts_by_token[previous_token_id][account_id]
        if account is not None:
            self._token_by_account[account_id] = account.token
            self._accounts_by_token[account.token][account_id] = account.created_at

    def get_accounts_of_token(self, token_id: str) -> Mapping[str, int]:
        """Return the creation times of a token's accounts by account ID, in Unix milliseconds."""
        return self._accounts_by_token.get(token_id, {})

    def get_creation_time(self, account_id: str) -> int:
        """Return an account's `created_at`; 0 if the account is unknown."""
        account = self._shared_accounts.get(account_id)
        return 0 if account is None else account.created_at

    def list_active_accounts(self, token_id: str) -> list[AcmeAccount]:
        """Return a token's accounts that are neither deactivated nor ended, the latest first."""
        accounts = filter(None, map(self._shared_accounts.get, self.get_accounts_of_token(token_id)))
        return sorted(filter(self._is_active, accounts), key=lambda account: -account.created_at)

    async def summarize_accounts(self) -> list[AcmeAccountSummary]:
        """Return all accounts in the shared map, with their certificates."""
        index = self._certificates_by_account
        await index.ensure_built()
        return [
            AcmeAccountSummary(
                id=account.id,
                token_id=account.token,
                owner=account.owner,
                origin=account.origin,
                client=account.client,
                is_active=self._is_active(account),
                certificates=[certificate.key for certificate in index.find_prepared(account.id)],
            )
            async for _, account in CooperativeIterator(self._shared_accounts.items())
        ]

    def _is_active(self, account: AcmeAccount) -> bool:
        token = self._state.tokens.get(account.token)
        if token is None or account.was_ended_with_secret(token):
            return False
        return account.status is AcmeAccountStatus.VALID

    def get_account_token_id(self, account_id: str) -> str:
        """Return the ID of an account's token, or an empty string if there is none."""
        return self._token_by_account.get(account_id, "")

    async def find_by_id(self, account_id: str, *, from_storage: bool = False) -> AcmeAccount | None:
        """Return the account with this ID, or None. Raises StorageUnavailable, StorageDenied.

        With `from_storage`, read from storage, which has changes before the shared map does.
        """
        if not _ACCOUNT_ID_PATTERN.fullmatch(account_id):
            return None
        cached = self._shared_accounts.get(account_id) or self.pending.get(account_id)
        # An unreadable entry in the shared map counts as no account.
        if not from_storage and (cached is not None or self._shared_accounts.get_raw(account_id) is not None):
            return cached
        # The shared map lacks an account if all nodes have been stopped since the account was last used.
        record, _ = await self._read_record_and_version(account_id)
        if not isinstance(record, AcmeAccount):
            return cached
        if self._shared_accounts.get(account_id) is None:  # no concurrent change has shared the account meanwhile
            with suppress(Unavailable):  # only the leader can share, and it handles the client's next order
                self.publish_account(record)
        return record

    async def find_by_key(self, key: str) -> AcmeAccount | None:
        """Return the account whose current key is `key`, or None. Raises StorageUnavailable, StorageDenied."""
        key_thumbprint = compute_jwk_thumbprint(key)
        pending_account = self.pending.get(key_thumbprint)
        if pending_account is not None:
            return pending_account
        record, _ = await self._read_record_and_version(key_thumbprint)
        if isinstance(record, _AccountKeyAlias):
            record, _ = await self._read_record_and_version(record.account)
        return record if isinstance(record, AcmeAccount) and record.key == key else None

    async def create_account(self, account: AcmeAccount) -> None:
        """Store a new account. Runs on the leader. Raises AcmeProblem, RateLimited, StaleVersion."""
        existing, version = await self._read_record_and_version(account.id)
        if existing not in (None, account):  # an earlier attempt may have stored this account before it timed out
            raise AcmeProblem(
                "malformed", f"this account key was already used by an earlier account: {REGISTER_AGAIN_HINT}"
            )
        await self._evict_unused_account_if_full(account.token)
        await self._store_and_publish(account, version)

    async def _evict_unused_account_if_full(self, token_id: str) -> None:
        """Delete a token's oldest unused account if there are too many: some clients register at each start."""
        created_at_by_id = self.get_accounts_of_token(token_id)
        if len(created_at_by_id) < _MAX_UNUSED_ACCOUNTS_PER_TOKEN:
            return
        unused = [
            account_id
            for account_id in tuple(created_at_by_id)
            if not await self._certificates_by_account.get_all(account_id)
        ]
        if len(unused) < _MAX_UNUSED_ACCOUNTS_PER_TOKEN:
            return
        oldest_id = min(unused, key=created_at_by_id.__getitem__)
        if created_at_by_id[oldest_id] > to_unix_milliseconds(self._clock.now() - _MIN_UNUSED_ACCOUNT_AGE):
            message = f"{len(unused)} accounts without a certificate were registered with these EAB credentials today"
            raise RateLimited(
                f"{message}: make your ACME clients keep their accounts between runs, or register with the EAB "
                "credentials of another API token (the limit is per token)",
                3600.0,
            )
        await self._delete_account(oldest_id, token_id)

    async def clean_up_accounts(self) -> None:
        """Copy all accounts to the shared map, and delete accounts that ended long ago. Runs on the leader.

        Raises StorageUnavailable, StorageDenied, StaleVersion, NotLeader, NoQuorum.
        """
        self.pending.remove_expired()
        self._state.require_loaded()
        storage_keys = await self._storage.list(keys.ACME_ACCOUNT.build_path(self._prefix))
        stored_ids = {key.rpartition("/")[2] for key in storage_keys}
        for account_id, account in tuple(self._shared_accounts.items()):
            if account_id not in stored_ids:  # storage was rolled back
                with suppress(StaleVersion):  # the account has just been created
                    await self._store_and_publish(account, 0)
        checkpoints = PeriodicYielder()

        async def clean_up_with_checkpoint(stored_id: str) -> None:
            await checkpoints.yield_if_due()
            await self._clean_up_account(stored_id, stored_ids)

        await map_concurrently(clean_up_with_checkpoint, stored_ids, max_concurrency=_MAX_CLEANUP_CONCURRENCY)

    async def _clean_up_account(self, account_id: str, stored_ids: Collection[str]) -> None:
        shared_account = self._shared_accounts.get(account_id)
        account = (
            shared_account
            if self._shared_accounts.get_raw(account_id) is not None
            else (await self._read_record_and_version(account_id))[0]
        )
        if isinstance(account, _AccountKeyAlias) and account.account not in stored_ids:
            await self._storage.purge(keys.ACME_ACCOUNT.build_path(self._prefix, account_id))
        if not isinstance(account, AcmeAccount):
            return
        now = self._clock.now()
        # An account without a certificate stays active too: its client may order again.
        ended_at = 0
        if not self._is_active(account):
            ended_at = account.ended_at or to_unix_milliseconds(now)
        if ended_at != account.ended_at:
            await self.update_account(account, ended_at=ended_at)
        elif ended_at and ended_at < to_unix_milliseconds(
            self._clock.certainly_passed_time() - _ENDED_ACCOUNT_RETENTION
        ):
            await self._delete_account(account_id, account.token)
        elif shared_account is None:
            self.publish_account(account)

    async def _delete_account(self, account_id: str, token_id: str) -> None:
        _log.info("unused or deactivated ACME account removed. No action is needed", id=account_id, token=token_id)
        # Remove the shared copy first: `clean_up_accounts` restores shared accounts that storage lacks.
        self._shared_accounts.remove(account_id)
        await self._storage.purge(keys.ACME_ACCOUNT.build_path(self._prefix, account_id))

    async def update_account(self, account: AcmeAccount, **changes: Any) -> AcmeAccount:
        """Change fields of an account, and return the result. Runs on the leader. Raises StaleVersion.

        Wherever this is interrupted, the record in storage is authoritative.
        """
        record, version = await self._read_record_and_version(account.id)
        self._shared_accounts.remove(account.id)
        changed = replace(record if isinstance(record, AcmeAccount) else account, **changes)
        await self._store_and_publish(changed, version)
        return changed

    async def rotate_account_key(self, account: AcmeAccount, new_key: str) -> AcmeAccount:
        """Give an account a new key that no other account has. Runs on the leader. Raises AcmeProblem, StaleVersion.

        Wherever this is interrupted, exactly one of the two keys works.
        """
        key_thumbprint = compute_jwk_thumbprint(new_key)
        existing, version = await self._read_record_and_version(key_thumbprint)
        if existing is not None and existing != _AccountKeyAlias(account.id):
            raise AcmeProblem(
                "malformed", "the new key was already used by an account: create a new account key", status=409
            )
        if existing is None:
            storage_key = keys.ACME_ACCOUNT.build_path(self._prefix, key_thumbprint)
            await self._storage.put(storage_key, msgspec.to_builtins(_AccountKeyAlias(account.id)), expected=version)
        return await self.update_account(account, key=new_key)

    def publish_account(self, account: AcmeAccount) -> None:
        """Write an account to the shared map. Runs on the leader. Raises NotLeader, NoQuorum."""
        self._shared_accounts.put(account.id, account)

    async def _store_and_publish(self, account: AcmeAccount, expected_version: int) -> None:
        storage_key = keys.ACME_ACCOUNT.build_path(self._prefix, account.id)
        async with self._access_changes.record_change(_ACCOUNT_PREFIX + account.id, storage_key):
            await self._storage.put(storage_key, msgspec.to_builtins(account), expected=expected_version)
            self.publish_account(account)

    async def _store_accounts_after_rollback(self) -> None:
        """Store the shared accounts again if storage went back in time, or a restart would undo their deactivation."""
        if not await self._ring.storage.is_rolled_back():
            return

        async def store_if_different(account_id: str) -> None:
            secret = await self._storage.get(keys.ACME_ACCOUNT.build_path(self._prefix, account_id))
            account = self._shared_accounts.get(account_id)
            if account is not None and secret.value != msgspec.json.decode(msgspec.json.encode(account)):
                with suppress(StaleVersion):  # a request has just changed the account
                    await self._store_and_publish(account, secret.version)

        account_ids = [account_id for account_id, _ in self._shared_accounts.items()]
        await map_concurrently(store_if_different, account_ids, max_concurrency=_MAX_CLEANUP_CONCURRENCY)

    async def _load_account(self, account_id: str) -> None:
        """As a new leader, publish an account as it is in storage."""
        record = (await self._storage.get(keys.ACME_ACCOUNT.build_path(self._prefix, account_id))).value
        try:
            account = msgspec.convert(dict(record or {}), AcmeAccount)
        except ValueError:  # deleted, or damaged, which the account's next request reports
            self._shared_accounts.remove(account_id)
        else:
            self.publish_account(account)

    async def _read_record_and_version(self, key_thumbprint: str) -> tuple[AcmeAccount | _AccountKeyAlias | None, int]:
        secret = await self._storage.get(keys.ACME_ACCOUNT.build_path(self._prefix, key_thumbprint))
        if secret.value is None:
            return None, secret.version
        try:
            record_type: type[AcmeAccount | _AccountKeyAlias] = (
                _AccountKeyAlias if "account" in secret.value else AcmeAccount
            )
            return msgspec.convert(dict(secret.value), record_type), secret.version
        except ValueError as error:
            raise StorageUnavailable(
                f"the storage record of the ACME account '{key_thumbprint}' is damaged ({error}): ask an "
                "administrator to restore it from a backup, or register a new account"
            ) from error
