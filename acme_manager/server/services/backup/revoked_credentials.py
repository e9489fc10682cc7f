"""Records each revocation and rotation of a token or an ACME account, and repeats it in restored data.

The other credentials need no record. Every restore ends sessions, links and install commands, and suspends the users
whom it brings back. EAB credentials end with their token or their user.

A change is recorded before it is made. If the change then fails, a restore ends the credential nevertheless.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import Conflict
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.access.session import compute_truncated_sha256
from acme_manager.domain.access.token import Token, token_from_json, token_to_storage_record
from acme_manager.domain.relations import HISTORY
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.collections.declaration import Declaration, Retention
from acme_manager.server.services.collections.layouts import Entries, GrowingShards
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.storage_upgrade.records.storage import ConvertingStorage
from acme_manager.server.storage_upgrade.records.tokens import convert_token


class RevokedCredential(msgspec.Struct, frozen=True, order=True, omit_defaults=True):
    """The end of an ACME account or its earlier keys, or of a token's secret and all its earlier secrets."""

    revoked_at: int  # in Unix milliseconds
    secret_digest: str = ""
    successor: str = ""  # after a rotation: the token's new storage record (JSON), or the account's new public key

    def covers(self, token: Token) -> bool:
        """Return True if a version of the token has a revoked secret."""
        if self.successor:
            successor = token_from_json(token.id, convert_token(json.loads(self.successor)))
            if token.token_hash == successor.token_hash:  # an agent's own rotation keeps this hash
                return token.updated_at < successor.updated_at
        return token.updated_at < self.revoked_at or compute_truncated_sha256(token.token_hash) == self.secret_digest


# By the ID of the token or account.
REVOKED_CREDENTIALS = Declaration[RevokedCredential](
    kind=keys.REVOKED_CREDENTIALS,
    title="Revoked and rotated credentials",
    entry_type=RevokedCredential,
    layout=GrowingShards(),
    sharing=None,
    retention=Retention("Forever"),
    references=HISTORY,
    merge=max,
)


class RevokedCredentials:
    """Records revoked credentials on the leader. Methods raise Unavailable."""

    def __init__(self, deps: NodeDeps) -> None:
        self._clock = deps.clock
        self._facts = deps.collections.open(REVOKED_CREDENTIALS)

    async def record(self, tokens: Iterable[Token] = (), account_ids: Iterable[str] = ()) -> None:
        """Record the tokens and accounts that are about to be revoked."""
        facts = {token.id: self._describe_end(token) for token in tokens}
        await self._store(facts | dict.fromkeys(account_ids, RevokedCredential(self._read_time())))

    async def record_new_secret(self, old: Token, new: Token) -> None:
        """Record that a token is about to get a new secret, with which its holders keep working after a restore."""
        successor = json.dumps(token_to_storage_record(new))
        await self._store({old.id: replace(self._describe_end(old), successor=successor)})

    async def record_new_account_key(self, account_id: str, new_key: str) -> None:
        """Record that an ACME account is about to get a new key."""
        await self._store({account_id: RevokedCredential(self._read_time(), successor=new_key)})

    def _read_time(self) -> int:
        return to_unix_milliseconds(self._clock.now())

    def _describe_end(self, token: Token) -> RevokedCredential:
        return RevokedCredential(max(self._read_time(), token.updated_at), compute_truncated_sha256(token.token_hash))

    async def _store(self, facts: Mapping[str, RevokedCredential]) -> None:
        def supersede(credential_id: str, stored: RevokedCredential | None) -> RevokedCredential:
            """Return the new fact as the later one, even if the clock of an earlier leader was ahead."""
            fact = facts[credential_id]
            return replace(fact, revoked_at=max(fact.revoked_at, stored.revoked_at + 1)) if stored else fact

        if facts:
            with suppress(Conflict):  # a damaged record must not prevent a revocation, and a restore names the record
                await self._facts.edit_many(facts, supersede)


async def revoke_restored_credentials(storage: Storage, prefix: str, token_prefix: str, facts: Entries) -> None:
    """Apply the entries of REVOKED_CREDENTIALS to restored data. Raises the errors of storage."""
    storage = ConvertingStorage(storage, prefix, token_prefix)

    async def revoke(path: str) -> None:
        credential_id = path.rpartition("/")[2]
        fact = REVOKED_CREDENTIALS.decode(credential_id, facts.get(credential_id))
        if fact is None:
            return
        with suppress(ValueError, TypeError):  # an unreadable record gives no access
            if keys.parse_token_path(token_prefix, path):
                await _revoke_token(storage, token_prefix, path, fact)
            else:
                await _deactivate_account(storage, path, fact)

    if facts:
        for folder in (keys.strip_slashes(token_prefix), keys.ACME_ACCOUNT.build_path(prefix)):
            await map_concurrently(revoke, await storage.list(folder))


async def _revoke_token(storage: Storage, token_prefix: str, path: str, fact: RevokedCredential) -> None:
    token = token_from_json(path.rpartition("/")[2], (await storage.get(path)).value or {})
    if not fact.covers(token):
        return
    await storage.purge(path)
    if fact.successor:
        record = convert_token(json.loads(fact.successor))
        new_path = keys.build_token_path(token_prefix, token_from_json(token.id, record).username, token.id)
        await storage.put(new_path, record, expected=(await storage.get(new_path)).version)


async def _deactivate_account(storage: Storage, path: str, fact: RevokedCredential) -> None:
    """Edit the stored fields of an `AcmeAccount`, which services can't import. A later account may have the same ID."""
    stored = await storage.get(path)
    account = stored.value or {}
    has_ended_key = "key" in account and account["key"] != fact.successor
    if has_ended_key and account.get("status") != "deactivated" and account.get("created_at", 0) <= fact.revoked_at:
        await storage.put(path, {**account, "status": "deactivated"}, expected=stored.version)
