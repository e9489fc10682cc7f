"""Invitations of further nodes: what a new node needs, encrypted, and handed out once. Those of hosts are like them.

The server knows neither the code nor the key, only the ID that follows from the code as well (`setup/other_node.py`).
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
_AGAIN, _MOST = 60.0, 1000  # seconds for which that many IDs are known to lead nowhere
_ID = re.compile(r"[0-9a-f]{32}")


class Invitation(msgspec.Struct, frozen=True):
    """An invitation in storage, and where it is."""

    key: str
    version: int
    record: Mapping[str, str]

    @property
    def node(self) -> str:
        """The address of the node that it is for; the last release did not note that."""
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
        """What it has for its node. Raises Conflict if it was used."""
        if "sealed" not in self.record:
            raise Conflict(
                f"the code was already used at {self.record['taken']}, from {self.record['by']}. A code "
                "works only once: create a new code with 'acme-manager-server invite' (for a node) "
                "or on the page 'Add a host' (for an agent)"
            )
        return self.record["sealed"]


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Invitations:
    """The invitations in storage. `prefix` is that of certificates."""

    storage: Storage
    clock: Clock
    prefix: str
    wrong: Throttle = attrs.field(factory=Throttle)  # who asks for invitations that don't exist
    missing: ExpiringCache[bool] = attrs.field(factory=lambda: ExpiringCache(_AGAIN, _MOST))  # by ID

    async def leave(
        self, id: str, sealed: str, *, node: str = "", actor: str = "", actor_purpose: str = ""
    ) -> datetime:
        """Store an invitation for a node's address, and return when it expires. Removes those that have expired."""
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
        """Return an invitation, also one that was used. Raises NotFound, and what storage does."""
        key = keys.INVITATION.at(self.prefix, id) if _ID.fullmatch(id) and not self.missing.get(id) else ""
        found = await self.storage.get_current(key) if key else None
        record = found.value if found else None
        if found is None or record is None or not self._lasts(record):
            if key:
                self.missing.put(id, True)
            raise NotFound(
                "the code is wrong, or older than an hour: check it for typing errors, or "
                "create a new code with 'acme-manager-server invite' (for a node) "
                "or on the page 'Add a host' (for an agent)"
            )
        return Invitation(key, found.version, record)

    async def note(self, invitation: Invitation, facts: Mapping[str, str]) -> None:
        """Add to an invitation what its maker should know. Raises StaleVersion if it has just been used, too."""
        await self.storage.put(invitation.key, {**invitation.record, **facts}, expected=invitation.version)

    async def take(self, invitation: Invitation, by: str) -> str:
        """Return what an invitation has for its node, once. Raises Conflict if it was used, and what storage does."""
        sealed = invitation.sealed
        taken = {name: value for name, value in invitation.record.items() if name != "sealed"}
        taken |= {"taken": rfc3339(self.clock.now()), "by": by}
        try:
            await self.storage.put(invitation.key, taken, expected=invitation.version)
        except StaleVersion:
            raise Conflict(
                "another machine has just used this code, which works only once. If you don't know that "
                "machine, tell an administrator that the code has leaked. Otherwise, "
                "create a new code with 'acme-manager-server invite' (for a node) "
                "or on the page 'Add a host' (for an agent)"
            ) from None
        with suppress(Unavailable):  # whoever has the code needs what it is for, and the rest is encrypted
            await self.storage.destroy(invitation.key, [invitation.version])
        return sealed
