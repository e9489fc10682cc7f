"""The identity of the cluster's storage, which tells it from any other and from its own older states. Pure.

Storage has a record of its own for this, and the ring shares what the leader last wrote there, and where: the mark.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from acme_manager.domain import formats
from acme_manager.domain.formats import RECORD_OWNER
from acme_manager.ring.election.fence import Fence


class StorageIdentity(msgspec.Struct, frozen=True, kw_only=True):
    """The record. `id` is random, and never changes; `format` only grows (domain/formats.py).

    `restoring` is the ID of a backup while that is being restored, until then nobody must use storage.
    """

    id: Annotated[str, Meta(min_length=1)]
    format: Annotated[int, Meta(ge=formats.FIRST)] = formats.FIRST
    restoring: str = ""


class Mark(msgspec.Struct, frozen=True, kw_only=True):
    """What the leader last wrote: `version` is that of the record, `place` tells people where it is.

    `before` is the ID of the storage that the cluster had before an administrator accepted this one. `tokens` is the
    path of the API tokens, which may lie anywhere beside the record; leaders of earlier releases don't name it.
    """

    identity: StorageIdentity
    version: int = 0
    place: str = ""
    before: str = ""
    tokens: str = ""

    def after(self, other: Mark | None) -> Mark:
        """Return this mark as the one that follows another."""
        if other is None:
            return self
        moved = other.identity.id != self.identity.id
        return msgspec.structs.replace(self, before=other.identity.id if moved else other.before)


def identity_to_json(identity: StorageIdentity) -> dict[str, Any]:
    """Return the record as stored."""
    return {"owner": RECORD_OWNER, **msgspec.structs.asdict(identity)}


def identity_from_json(record: Mapping[str, Any]) -> StorageIdentity:
    """Parse a stored record. Raises ValueError naming the field; unknown fields are ignored."""
    return msgspec.convert({"format": None, **record}, StorageIdentity)


def mark_to_json(mark: Mark) -> dict[str, Any]:
    """Return the mark as the ring shares it."""
    more = {name: value for name in ("before", "tokens") if (value := getattr(mark, name))}
    return {**msgspec.structs.asdict(mark.identity), "version": mark.version, "place": mark.place, **more}


def mark_from_json(record: Mapping[str, Any]) -> Mark:
    """Parse a mark. Raises ValueError naming the field; unknown fields are ignored."""
    return msgspec.convert({**record, "identity": record}, Mark)


class Standing(enum.Enum):
    """What storage is. Only the last two keep a node from using it."""

    SAME = "the cluster's"
    ACCEPTED = "what the cluster goes on from, whatever it was before"
    RESTORED = "the cluster's, in an older state"
    COPY = "an older copy of the cluster's"
    OTHER = "not the cluster's"


class StorageView(msgspec.Struct, frozen=True, kw_only=True):
    """What a node knows of its storage. Each method returns what it knows next.

    Storage that lacks writes of the leader is a copy, unless this node has already read something there that was
    written after it joined: then it is the cluster's storage, restored from a snapshot.
    """

    standing: Standing = Standing.SAME
    identity: StorageIdentity | None = None  # the record in storage
    version: int = 0  # of that record
    tokens: str = ""  # where this node has API tokens there
    first: int = 0  # the version that the ring knew when this node joined
    proven: bool = False  # it has shown a later one, so it is no copy
    accepted: tuple[Mark | None] | None = None  # the mark from which storage may differ
    moving: bool = False  # because an administrator has said that it is another one
    behind: bool = False  # it lacks something, and no leader has brought the cluster in line with that

    def looked(
        self, mark: Mark | None, led: Fence | None, fence: Fence | None, *, leads: bool, lost: bool = False
    ) -> StorageView:
        """Compare it with what the ring shares: the `mark`, and the fence record that `led`.

        `fence` is that in storage, needed if there is no identity. `lost`: storage no longer has what this node has
        changed there as the leader.
        """
        standing, proven = Standing.ACCEPTED, self.proven
        if self.accepted != (mark,):
            standing = self._compared(mark, led, fence)
            if standing is Standing.SAME and lost:
                standing = Standing.COPY
            elif standing is Standing.SAME and mark is not None and mark.version > self.first:
                proven = True
            if standing is Standing.COPY and proven:
                standing = Standing.RESTORED
        behind = standing is Standing.RESTORED or (self.behind and leads)  # another leader sees to it
        return replace(self, standing=standing, proven=proven, behind=behind)

    def _compared(self, mark: Mark | None, led: Fence | None, fence: Fence | None) -> Standing:
        """Return the same, another, or a copy, which lacks writes of the leader.

        Nodes of the first release write no identity, so a ring without a mark knows storage only by the fence record.
        Storage with that record but no identity is the cluster's: it has just been upgraded, or somebody deleted the
        identity.
        """
        if self.identity is None and fence is None:
            return Standing.SAME if mark is None and led is None else Standing.OTHER
        if mark is None:
            return Standing.SAME
        if self.identity is None:
            older = led is not None and fence is not None and fence.term < led.term
        elif self.identity.id != mark.identity.id or mark.tokens not in {"", self.tokens}:
            return Standing.OTHER
        else:
            older = self.version < mark.version
        return Standing.COPY if older else Standing.SAME

    def caught_up(self, mark: Mark | None) -> StorageView:
        """The leader has brought the cluster in line with the older state."""
        return replace(self, behind=False, accepted=(mark,))

    def moved(self, mark: Mark | None) -> StorageView:
        """An administrator has accepted storage that isn't the cluster's."""
        return replace(self, accepted=(mark,), moving=True)

    def identified(self, identity: StorageIdentity) -> StorageView:
        """This node has written the record, as the leader."""
        return replace(self, identity=identity, version=self.version + 1, proven=True, moving=False)

    def mark(self, place: str) -> Mark:
        """Return what the leader tells the others of it. This node must have found the record, or written it."""
        assert self.identity is not None
        return Mark(identity=self.identity, version=self.version, place=place, tokens=self.tokens)

    def why_not(self, mark: Mark | None, reads: int) -> str:
        """Return why this node must not use it, for everybody; empty if it may. It reads records up to that version."""
        if self.identity is not None and self.identity.format > reads:
            return (
                f"storage has format version {self.identity.format}, but this release reads only up to version "
                f"{reads}. Upgrade ACME Manager on this node"
            )
        if self.identity is not None and self.identity.restoring:
            return (
                "storage is being restored from a backup: wait, or run the same `restore` command again if it was "
                "interrupted"
            )
        if self.standing not in {Standing.COPY, Standing.OTHER}:
            return ""
        here, there = _name(self.identity), _name(mark.identity if mark else None)
        if self.standing is Standing.OTHER and here == there:
            return "storage.vault.token_prefix of this node differs from the cluster's; use the same value on all nodes"
        return (
            f"the storage of this node ({here}) is {self.standing.value} ({there}); check that all nodes have the "
            "same storage settings"
        )


def _name(identity: StorageIdentity | None) -> str:
    return f"identity {identity.id}" if identity else "no identity"
