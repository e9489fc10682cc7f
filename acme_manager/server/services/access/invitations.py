"""Stores single-use invitations, which hold the encrypted settings that a new node needs.

Host enrollment uses them too.

The server knows neither the invitation code nor the encryption key, only the ID that is derived from the code.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from datetime import datetime, timedelta

import attrs
import msgspec
import trio
from cachetools import TTLCache

from acme_manager.common.errors import Conflict, NotFound, RateLimited, StaleVersion, Unavailable
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator, KeyedLocks, map_concurrently
from acme_manager.domain.access.throttle import FailedAuthenticationThrottle
from acme_manager.domain.clock_skew import should_wait_until
from acme_manager.domain.cluster.formats import RECORD_OWNER
from acme_manager.domain.limits.sizes import MAX_MEMBER_INSTALL_COMMANDS_PER_HOUR
from acme_manager.domain.times import format_rfc3339

INVITATION_LIFETIME = timedelta(hours=1)
TEAM_FIELD = "team"  # of an install command that a team member has created
MIGRATION_FIELD = "migration"  # of an install command without a certificate, whose payload is only the owner
TRUSTED_ISSUER_FIELD = "trusted_issuer"  # of an install command for roots and CRLs, whose payload is only the owner
# Not a lockout, which needs a report that the host may never send. The token goes first, because it can read a new key.
LEAKED_INSTALL_COMMAND_ADVICE = (
    "If an unknown host has used the install command, revoke that host's token on the Tokens page "
    "(`acme-manager token revoke TOKEN`), and then replace the certificate's key"
)
# The cache of invitation IDs that were not found.
_MISSING_ID_CACHE_SECONDS = 60.0
_MAX_CACHED_MISSING_IDS = 1000
_MAX_CONCURRENT_READS = 8
INVITATION_ID_PATTERN = re.compile(r"[0-9a-f]{32}")


class Invitation(msgspec.Struct, frozen=True):
    """A stored invitation, with its storage key and version."""

    key: str
    version: int
    record: Mapping[str, str]

    @property
    def id(self) -> str:
        """The ID, which is derived from the code."""
        return self.key.rpartition("/")[2]

    @property
    def node(self) -> str:
        """The address of the invited node; empty if unknown."""
        return self.record.get("node", "")

    @property
    def actor(self) -> str:
        """Who created a host's invitation, as in the audit log; empty if unknown."""
        return self.record.get("actor", "")

    @property
    def is_for_host(self) -> bool:
        """Whether the invitation is an install command, and not the invitation of a node."""
        return bool(self.actor)

    @property
    def is_for_migration(self) -> bool:
        """Whether the invitation is an install command whose host proposes its certificates."""
        return MIGRATION_FIELD in self.record

    @property
    def trusted_issuer(self) -> str:
        """The issuer whose roots and CRLs the install command is for; empty for any other invitation."""
        return self.record.get(TRUSTED_ISSUER_FIELD, "")

    @property
    def has_certificate(self) -> bool:
        """Whether the payload of an install command is the key of a certificate."""
        return not (self.is_for_migration or self.trusted_issuer)

    @property
    def is_cancelled(self) -> bool:
        """Whether the invitation was cancelled. Earlier releases take such an invitation for a used one."""
        return "cancelled" in self.record

    @property
    def is_used(self) -> bool:
        """Whether the invitation was redeemed or cancelled."""
        return "sealed" not in self.record

    @property
    def sealed_payload(self) -> str:
        """The payload for the invited node or host. Raises Conflict if the invitation was used."""
        if self.is_cancelled:
            raise Conflict(f"the install command was cancelled at {self.record['taken']}: create a new install command")
        if self.is_used:
            raise Conflict(
                f"the code was already used at {self.record['taken']}, from {self.record['by']}. A code "
                "works only once: create a new code with 'acme-manager-server invite' (for a node) "
                "or on the page 'Add a host' (for an agent)"
            )
        return self.record["sealed"]


class _InvitationSummary(msgspec.Struct, frozen=True):
    """The fields of a stored invitation that never change."""

    expires: str
    team: str


@attrs.frozen(kw_only=True, eq=False, repr=False)
class InvitationStore:
    """Creates, finds and redeems invitations. `prefix` is the storage prefix of certificates."""

    storage: Storage
    clock: Clock
    prefix: str
    # Throttles callers that ask for unknown invitations.
    failed_lookups: FailedAuthenticationThrottle = attrs.field(factory=FailedAuthenticationThrottle)
    missing_ids: TTLCache[str, bool] = attrs.field(
        factory=lambda: TTLCache(_MAX_CACHED_MISSING_IDS, _MISSING_ID_CACHE_SECONDS, trio.current_time)
    )
    _summaries_by_path: dict[str, _InvitationSummary] = attrs.field(factory=dict, init=False)
    _team_locks: KeyedLocks = attrs.field(factory=KeyedLocks, init=False)

    async def create_invitation(
        self, invitation_id: str, sealed: str, *, node: str = "", creator_fields: Mapping[str, str] | None = None
    ) -> datetime:
        """Store an invitation for a node's address, and return its expiry time. Also removes expired invitations.

        Raises RateLimited if the team in `creator_fields` has too many invitations, and storage errors.
        """
        expires = self.clock.now() + INVITATION_LIFETIME
        record = {"owner": RECORD_OWNER, "expires": format_rfc3339(expires), "sealed": sealed, "node": node}
        record.update(creator_fields or {})
        team = record.get(TEAM_FIELD, "")
        async with self._team_locks.hold(team) if team else nullcontext():
            await self._purge_expired_invitations()
            if team:
                self._check_team_limit(team)
            await self.storage.put(keys.INVITATION.build_path(self.prefix, invitation_id), record, expected=0)
        return expires

    def _check_team_limit(self, team: str) -> None:
        """Raise RateLimited at the team's limit. Used and cancelled invitations count, because they stay in storage."""
        expiry_times = [summary.expires for summary in self._summaries_by_path.values() if summary.team == team]
        if len(expiry_times) >= MAX_MEMBER_INSTALL_COMMANDS_PER_HOUR:
            raise RateLimited(
                f"the members of '{team}' have reached the limit of {MAX_MEMBER_INSTALL_COMMANDS_PER_HOUR} install "
                "commands per hour: try again later, or ask an administrator to create the install command",
                (datetime.fromisoformat(min(expiry_times)) - self.clock.now()).total_seconds(),
            )

    async def _purge_expired_invitations(self) -> None:
        """Remove expired invitations. An expiry time never changes, so a valid invitation is read only once."""
        paths = await self.storage.list(keys.INVITATION.build_path(self.prefix))
        for removed_path in self._summaries_by_path.keys() - set(paths):
            del self._summaries_by_path[removed_path]
        async for path in CooperativeIterator(paths):
            summary = self._summaries_by_path.get(path)
            if summary is not None and self._is_unexpired(summary.expires):
                continue
            record = (await self.storage.get(path)).value
            if record is not None and self._is_unexpired(record["expires"]):
                self._summaries_by_path[path] = _InvitationSummary(record["expires"], record.get(TEAM_FIELD, ""))
            else:
                self._summaries_by_path.pop(path, None)
                await self.storage.purge(path)

    def _is_unexpired(self, expiry_time: str) -> bool:
        expires = datetime.fromisoformat(expiry_time)
        return should_wait_until(expires.timestamp(), self.clock.now().timestamp(), INVITATION_LIFETIME.total_seconds())

    async def get_invitation(self, invitation_id: str) -> Invitation:
        """Return an invitation, even if it was used. Raises NotFound and storage errors."""
        key = (
            keys.INVITATION.build_path(self.prefix, invitation_id)
            if INVITATION_ID_PATTERN.fullmatch(invitation_id) and not self.missing_ids.get(invitation_id)
            else ""
        )
        stored = await self.storage.get_consistent(key) if key else None
        record = stored.value if stored else None
        if stored is None or record is None or not self._is_unexpired(record["expires"]):
            if key:
                self.missing_ids[invitation_id] = True
            raise NotFound(
                "the code is wrong, or older than an hour: check it for typing errors, or "
                "create a new code with 'acme-manager-server invite' (for a node) "
                "or on the page 'Add a host' (for an agent)"
            )
        return Invitation(key, stored.version, record)

    async def list_unused_invitations(self) -> Sequence[Invitation]:
        """Return the invitations that can still be redeemed. Raises storage errors."""
        paths = await self.storage.list(keys.INVITATION.build_path(self.prefix))
        secrets = await map_concurrently(self.storage.get, paths, max_concurrency=_MAX_CONCURRENT_READS)
        invitations = (
            Invitation(path, secret.version, secret.value)
            for path, secret in zip(paths, secrets, strict=True)
            if secret.value and self._is_unexpired(secret.value["expires"])
        )
        return [invitation for invitation in invitations if not invitation.is_used]

    async def cancel_invitation(self, invitation_id: str, by: str) -> None:
        """Make an invitation unusable. Raises NotFound, Conflict if it was already used, and storage errors."""
        while True:
            invitation = await self.get_invitation(invitation_id)
            if invitation.is_cancelled:
                return
            if invitation.is_used:
                raise Conflict(
                    f"the install command can't be cancelled, because it was used at {invitation.record['taken']}, "
                    f"from {invitation.record['by']}. {LEAKED_INSTALL_COMMAND_ADVICE}"
                )
            with suppress(StaleVersion):  # a host has just used the invitation, or has reported an error
                record = self._build_used_record(invitation, by) | {"cancelled": "true"}
                await self.storage.put(invitation.key, record, expected=invitation.version)
                return

    def _build_used_record(self, invitation: Invitation, by: str) -> dict[str, str]:
        record = {name: value for name, value in invitation.record.items() if name != "sealed"}
        return record | {"taken": format_rfc3339(self.clock.now()), "by": by}

    async def annotate_invitation(self, invitation: Invitation, fields: Mapping[str, str]) -> None:
        """Add fields to an invitation, for its creator to read. Raises StaleVersion if it has just been used."""
        await self.storage.put(invitation.key, {**invitation.record, **fields}, expected=invitation.version)

    async def redeem_invitation(self, invitation: Invitation, by: str) -> str:
        """Mark an invitation as used, and return its payload. Raises Conflict if already used, and storage errors."""
        sealed = invitation.sealed_payload
        try:
            await self.storage.put(invitation.key, self._build_used_record(invitation, by), expected=invitation.version)
        except StaleVersion:
            raise Conflict(
                "another machine has just used this code, which works only once. If you don't know that "
                "machine, tell an administrator that the code has leaked. Otherwise, "
                "create a new code with 'acme-manager-server invite' (for a node) "
                "or on the page 'Add a host' (for an agent)"
            ) from None
        with suppress(Unavailable):  # best effort: the caller needs the payload, and the old version is encrypted
            await self.storage.destroy_versions(invitation.key, [invitation.version])
        return sealed
