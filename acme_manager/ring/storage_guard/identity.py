"""The storage identity, which distinguishes the cluster's storage from other storage and from its own older states.

Storage holds an identity record. The leader publishes the record's last version and location as the watermark.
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
    """The identity record. `id` is random and never changes; `format` only grows (domain/formats.py).

    `restoring` is the ID of a backup while that backup is being restored. No node may use storage meanwhile.
    """

    id: Annotated[str, Meta(min_length=1)]
    format: Annotated[int, Meta(ge=formats.FIRST)] = formats.FIRST
    restoring: str = ""


class Mark(msgspec.Struct, frozen=True, kw_only=True):
    """The leader's last write of the identity record: its `version`, and the storage's location (`place`).

    `before` is the ID of the cluster's previous storage, if an administrator has accepted this storage instead.
    `tokens` is the path of the API tokens, which is independent of the record's path; leaders of earlier releases omit
    it.
    """

    identity: StorageIdentity
    version: int = 0
    place: str = ""
    before: str = ""
    tokens: str = ""

    def after(self, other: Mark | None) -> Mark:
        """Return this watermark with `before` set for succeeding the `previous` watermark."""
        if other is None:
            return self
        storage_changed = other.identity.id != self.identity.id
        return msgspec.structs.replace(self, before=other.identity.id if storage_changed else other.before)


def identity_to_json(identity: StorageIdentity) -> dict[str, Any]:
    """Return the record as stored."""
    return {"owner": RECORD_OWNER, **msgspec.structs.asdict(identity)}


def identity_from_json(record: Mapping[str, Any]) -> StorageIdentity:
    """Parse a stored record. Raises ValueError naming the field; unknown fields are ignored."""
    return msgspec.convert({"format": None, **record}, StorageIdentity)


def mark_to_json(mark: Mark) -> dict[str, Any]:
    """Return the watermark as it is published in the shared map."""
    optional_fields = {name: value for name in ("before", "tokens") if (value := getattr(mark, name))}
    return {**msgspec.structs.asdict(mark.identity), "version": mark.version, "place": mark.place, **optional_fields}


def mark_from_json(record: Mapping[str, Any]) -> Mark:
    """Parse a watermark. Raises ValueError naming the field; unknown fields are ignored."""
    return msgspec.convert({**record, "identity": record}, Mark)


class Standing(enum.Enum):
    """How a node's storage relates to the cluster's. Only COPY and OTHER keep the node from using it."""

    SAME = "the cluster's"
    ACCEPTED = "what the cluster goes on from, whatever it was before"
    RESTORED = "the cluster's, in an older state"
    COPY = "an older copy of the cluster's"
    OTHER = "not the cluster's"


class StorageView(msgspec.Struct, frozen=True, kw_only=True):
    """A node's knowledge of its storage. Immutable: the transition methods return the next state.

    Storage that lacks writes of the leader is a copy, unless this node has already read a version there that was
    written after it joined. In that case it is the cluster's storage, restored from a snapshot.
    """

    standing: Standing = Standing.SAME
    identity: StorageIdentity | None = None  # the record in storage
    version: int = 0  # of that record
    tokens: str = ""  # of this node's API tokens
    first: int = 0  # the watermark's version when this node joined
    proven: bool = False  # storage has had a later version, so it is not a copy
    accepted: tuple[Mark | None] | None = None  # from which storage may differ
    moving: bool = False  # an administrator has accepted a different storage
    behind: bool = False  # storage lacks writes, and no leader has reconciled the cluster yet

    def looked(
        self, mark: Mark | None, led: Fence | None, fence: Fence | None, *, leads: bool, lost: bool = False
    ) -> StorageView:
        """Return the state after comparing storage with the cluster's watermark and fence record.

        `stored_fence` is needed if storage has no identity record. `writes_lost` means that storage no longer has
        changes that this node made as the leader.
        """
        status = Standing.ACCEPTED
        proven = self.proven
        if self.accepted != (mark,):
            status = self._compared(mark, led, fence)
            if status is Standing.SAME and lost:
                status = Standing.COPY
            elif status is Standing.SAME and mark is not None and mark.version > self.first:
                proven = True
            if status is Standing.COPY and proven:
                status = Standing.RESTORED
        is_rolled_back = status is Standing.RESTORED or (self.behind and leads)  # else the new leader handles it
        return replace(self, standing=status, proven=proven, behind=is_rolled_back)

    def _compared(self, mark: Mark | None, led: Fence | None, fence: Fence | None) -> Standing:
        """Return SAME, OTHER, or COPY for storage that lacks writes of the leader.

        Nodes of the first release write no identity, so a cluster without a watermark recognizes storage only by the
        fence record. Storage with that record but no identity is the cluster's: it has just been upgraded, or the
        identity record was deleted.
        """
        if self.identity is None and fence is None:
            return Standing.SAME if mark is None and led is None else Standing.OTHER
        if mark is None:
            return Standing.SAME
        if self.identity is None:
            is_older = led is not None and fence is not None and fence.term < led.term
        elif self.identity.id != mark.identity.id or mark.tokens not in {"", self.tokens}:
            return Standing.OTHER
        else:
            is_older = self.version < mark.version
        return Standing.COPY if is_older else Standing.SAME

    def caught_up(self, mark: Mark | None) -> StorageView:
        """Return the state after the leader has reconciled the cluster with the older storage."""
        return replace(self, behind=False, accepted=(mark,))

    def moved(self, mark: Mark | None) -> StorageView:
        """Return the state after an administrator has accepted storage that is not the cluster's."""
        return replace(self, accepted=(mark,), moving=True)

    def identified(self, identity: StorageIdentity) -> StorageView:
        """Return the state after this node has written the identity record as the leader."""
        return replace(self, identity=identity, version=self.version + 1, proven=True, moving=False)

    def mark(self, place: str) -> Mark:
        """Return the watermark to publish. This node must have read or written the identity record."""
        assert self.identity is not None
        return Mark(identity=self.identity, version=self.version, place=place, tokens=self.tokens)

    def why_not(self, mark: Mark | None, reads: int) -> str:
        """Return why this node must not use its storage, or an empty string if it may. The text is safe to publish."""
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
        local_identity = _name(self.identity)
        cluster_identity = _name(mark.identity if mark else None)
        if self.standing is Standing.OTHER and local_identity == cluster_identity:
            return "storage.vault.token_prefix of this node differs from the cluster's; use the same value on all nodes"
        return (
            f"the storage of this node ({local_identity}) is {self.standing.value} ({cluster_identity}); check that "
            "all nodes have the same storage settings"
        )


def _name(identity: StorageIdentity | None) -> str:
    return f"identity {identity.id}" if identity else "no identity"
