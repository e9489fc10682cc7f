"""Stores single-use invitations, which hold the encrypted settings that a new node needs.

Host enrollment uses them too.

The server knows neither the invitation code nor the encryption key, only the ID that is derived from the code.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime, timedelta

import attrs
import msgspec

from acme_manager.domain.clock_skew import waits
from acme_manager.domain.formats import RECORD_OWNER
from acme_manager.domain.throttle import Throttle
from acme_manager.domain.times import rfc3339
from acme_manager.errors import Conflict, NotFound, StaleVersion, Unavailable
from acme_manager.ports.clock import Clock
from acme_manager.ports.storage import Storage
from acme_manager.storage import keys
from acme_manager.util.cache import ExpiringCache

LIFETIME = timedelta(hours=1)
# The cache of invitation IDs that were not found.
_AGAIN = 60.0
_MOST = 1000
_ID = re.compile(r"[0-9a-f]{32}")


class Invitation(msgspec.Struct, frozen=True):
    """A stored invitation, with its storage key and version."""

    key: str
    version: int
    record: Mapping[str, str]

    @property
    def node(self) -> str:
        """The address of the invited node; empty if an earlier release stored the invitation."""
        return self.record.get("node", "")

    @property
    def actor(self) -> str:
        """Who created a host's invitation, as in the audit log; empty if an earlier release stored it."""
        return self.record.get("actor", "")

    @property
    def actor_purpose(self) -> str:
        """The purpose of the API key that created a host's invitation, if any."""
        return self.record.get("actor_purpose", "")

    @property
    def sealed(self) -> str:
        """The payload for the invited node or host. Raises Conflict if the invitation was used."""
        if "sealed" not in self.record:
            raise Conflict(
                f"the code was already used at {self.record['taken']}, from {self.record['by']}. A code "
                "works only once: create a new code with 'acme-manager-server invite' (for a node) "
                "or on the page 'Add a host' (for an agent)"
            )
        return self.record["sealed"]


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Invitations:
    """Creates, finds and redeems invitations. `prefix` is the storage prefix of certificates."""

    storage: Storage
    clock: Clock
    prefix: str
    wrong: Throttle = attrs.field(factory=Throttle)  # throttles callers that ask for unknown invitations
    missing: ExpiringCache[bool] = attrs.field(factory=lambda: ExpiringCache(_AGAIN, _MOST))

    async def leave(
        self, id: str, sealed: str, *, node: str = "", actor: str = "", actor_purpose: str = ""
    ) -> datetime:
        """Store an invitation for a node's address, and return its expiry time. Also removes expired invitations."""
        for key in await self.storage.list(keys.INVITATION.at(self.prefix)):
            record = (await self.storage.get(key)).value
            if record is None or not self._lasts(record):
                await self.storage.purge(key)
        expires = self.clock.now() + LIFETIME
        record = {"owner": RECORD_OWNER, "expires": rfc3339(expires), "sealed": sealed, "node": node}
        if actor:
            record |= {"actor": actor, "actor_purpose": actor_purpose}
        await self.storage.put(keys.INVITATION.at(self.prefix, id), record, expected=0)
        return expires

    def _lasts(self, record: Mapping[str, str]) -> bool:
        expires = datetime.fromisoformat(record["expires"])
        return waits(expires.timestamp(), self.clock.now().timestamp(), LIFETIME.total_seconds())

    async def find(self, id: str) -> Invitation:
        """Return an invitation, even if it was used. Raises NotFound and storage errors."""
        key = keys.INVITATION.at(self.prefix, id) if _ID.fullmatch(id) and not self.missing.get(id) else ""
        stored = await self.storage.get_current(key) if key else None
        record = stored.value if stored else None
        if stored is None or record is None or not self._lasts(record):
            if key:
                self.missing.put(id, True)
            raise NotFound(
                "the code is wrong, or older than an hour: check it for typing errors, or "
                "create a new code with 'acme-manager-server invite' (for a node) "
                "or on the page 'Add a host' (for an agent)"
            )
        return Invitation(key, stored.version, record)

    async def note(self, invitation: Invitation, facts: Mapping[str, str]) -> None:
        """Add fields to an invitation, for its creator to read. Raises StaleVersion if it has just been used."""
        await self.storage.put(invitation.key, {**invitation.record, **facts}, expected=invitation.version)

    async def take(self, invitation: Invitation, by: str) -> str:
        """Mark an invitation as used, and return its payload. Raises Conflict if already used, and storage errors."""
        sealed = invitation.sealed
        redeemed_record = {name: value for name, value in invitation.record.items() if name != "sealed"}
        redeemed_record |= {"taken": rfc3339(self.clock.now()), "by": by}
        try:
            await self.storage.put(invitation.key, redeemed_record, expected=invitation.version)
        except StaleVersion:
            raise Conflict(
                "another machine has just used this code, which works only once. If you don't know that "
                "machine, tell an administrator that the code has leaked. Otherwise, "
                "create a new code with 'acme-manager-server invite' (for a node) "
                "or on the page 'Add a host' (for an agent)"
            ) from None
        with suppress(Unavailable):  # best effort: the caller needs the payload, and the old version is encrypted
            await self.storage.destroy(invitation.key, [invitation.version])
        return sealed
