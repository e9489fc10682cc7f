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

from acme_manager.domain.cluster import formats
from acme_manager.domain.cluster.formats import RECORD_OWNER
from acme_manager.server.ring.election.fence import FenceRecord

StoragePosition = tuple[int, int]
"""The generation and the version of the identity record, which together order all states of one storage."""


class StorageIdentity(msgspec.Struct, frozen=True, kw_only=True):
    """The identity record. `id` is random and never changes; `format` only grows (domain/cluster/formats.py).

    `restoring` is the ID of a backup while that backup is being restored. No node may use storage meanwhile.
    `test_copy` marks data that was restored with `common.test_copy`.
    `generation` grows with each restored snapshot, because the record's version goes back.
    `overwritten` is the state that `storage restore-snapshot` has replaced, until a leader continues from the snapshot.
    """

    id: Annotated[str, Meta(min_length=1)]
    format: Annotated[int, Meta(ge=formats.FIRST)] = formats.FIRST
    restoring: str = ""
    test_copy: bool = False
    generation: int = 0
    overwritten: StoragePosition | None = None


class StorageWatermark(msgspec.Struct, frozen=True, kw_only=True):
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

    @property
    def position(self) -> StoragePosition:
        """The state of storage that the nodes' copies reflect."""
        return self.identity.generation, self.version

    def with_previous_storage_id(self, previous: StorageWatermark | None) -> StorageWatermark:
        """Return this watermark with `before` set for succeeding the `previous` watermark."""
        if previous is None:
            return self
        storage_changed = previous.identity.id != self.identity.id
        return msgspec.structs.replace(self, before=previous.identity.id if storage_changed else previous.before)


def _encode_identity(identity: StorageIdentity) -> dict[str, Any]:
    fields = msgspec.structs.asdict(identity)
    for name in ("test_copy", "generation", "overwritten"):
        if not fields[name]:
            del fields[name]
    return fields


def identity_to_json(identity: StorageIdentity) -> dict[str, Any]:
    """Return the record as stored."""
    return {"owner": RECORD_OWNER, **_encode_identity(identity)}


def identity_from_json(record: Mapping[str, Any]) -> StorageIdentity:
    """Parse a stored record. Raises ValueError naming the field; unknown fields are ignored."""
    return msgspec.convert({"format": None, **record}, StorageIdentity)


def watermark_to_json(watermark: StorageWatermark) -> dict[str, Any]:
    """Return the watermark as it is published in the shared map."""
    optional_fields = {name: value for name in ("before", "tokens") if (value := getattr(watermark, name))}
    return {
        **_encode_identity(watermark.identity),
        "version": watermark.version,
        "place": watermark.place,
        **optional_fields,
    }


def watermark_from_json(record: Mapping[str, Any]) -> StorageWatermark:
    """Parse a watermark. Raises ValueError naming the field; unknown fields are ignored."""
    return msgspec.convert({**record, "identity": record}, StorageWatermark)


class StorageStatus(enum.Enum):
    """How a node's storage relates to the cluster's. Only COPY and OTHER keep the node from using it."""

    SAME = "the cluster's"
    ACCEPTED = "what the cluster goes on from, whatever it was before"
    RESTORED = "the cluster's, in an older state"
    COPY = "an older copy of the cluster's"
    OTHER = "not the cluster's"


class StorageVerificationState(msgspec.Struct, frozen=True, kw_only=True):
    """A node's knowledge of its storage. Immutable: the transition methods return the next state.

    Storage that lacks writes of the leader is a copy, unless this node has already read a version there that was
    written after it joined. In that case it is the cluster's storage, restored from a snapshot.
    """

    status: StorageStatus = StorageStatus.SAME
    identity: StorageIdentity | None = None  # the record in storage
    version: int = 0  # of that record
    token_path: str = ""  # of this node's API tokens
    position_at_join: StoragePosition = (0, 0)  # the watermark's position when this node joined
    is_proven_original: bool = False  # storage has had a later version, so it is not a copy
    accepted_watermark: tuple[StorageWatermark | None] | None = None  # from which storage may differ
    is_switching_storage: bool = False  # an administrator has accepted a different storage
    is_rolled_back: bool = False  # storage lacks writes, and no leader has reconciled the cluster yet

    def after_watermark_check(
        self,
        watermark: StorageWatermark | None,
        cluster_fence: FenceRecord | None,
        stored_fence: FenceRecord | None,
        *,
        is_leader: bool,
        writes_lost: bool = False,
    ) -> StorageVerificationState:
        """Return the state after comparing storage with the cluster's watermark and fence record.

        `stored_fence` is needed if storage has no identity record. `writes_lost` means that storage no longer has
        changes that this node made as the leader.
        """
        status = StorageStatus.ACCEPTED
        proven = self.is_proven_original
        if self.accepted_watermark != (watermark,):
            status = self._classify_storage(watermark, cluster_fence, stored_fence)
            if status is StorageStatus.SAME and writes_lost:
                status = StorageStatus.COPY
            elif status is StorageStatus.SAME and watermark is not None and watermark.position > self.position_at_join:
                proven = True
            if status is StorageStatus.COPY and proven:
                status = StorageStatus.RESTORED
        # If this node no longer leads, the new leader handles the rollback.
        is_rolled_back = status is StorageStatus.RESTORED or (self.is_rolled_back and is_leader)
        return replace(self, status=status, is_proven_original=proven, is_rolled_back=is_rolled_back)

    def _classify_storage(
        self, watermark: StorageWatermark | None, cluster_fence: FenceRecord | None, stored_fence: FenceRecord | None
    ) -> StorageStatus:
        """Return SAME, OTHER, or COPY for storage that lacks writes of the leader.

        Nodes of the first release write no identity, so a cluster without a watermark recognizes storage only by the
        fence record. Storage with that record but no identity is the cluster's: it has just been upgraded, or the
        identity record was deleted.
        """
        if self.identity is None and stored_fence is None:
            return StorageStatus.SAME if watermark is None and cluster_fence is None else StorageStatus.OTHER
        if watermark is None:
            return StorageStatus.SAME
        if self.identity is None:
            is_older = cluster_fence is not None and stored_fence is not None and stored_fence.term < cluster_fence.term
        elif self.identity.id != watermark.identity.id or watermark.tokens not in {"", self.token_path}:
            return StorageStatus.OTHER
        elif self.identity.overwritten is not None:
            # A node that missed changes can't tell what the restore has undone. It loads storage, with the command's
            # review, as after any other absence.
            is_older = self.identity.overwritten <= watermark.position
        else:
            is_older = (self.identity.generation, self.version) < watermark.position
        return StorageStatus.COPY if is_older else StorageStatus.SAME

    def after_rollback_acknowledged(self, watermark: StorageWatermark | None) -> StorageVerificationState:
        """Return the state after the leader has reconciled the cluster with the older storage."""
        return replace(self, is_rolled_back=False, accepted_watermark=(watermark,))

    def after_storage_adopted(self, watermark: StorageWatermark | None) -> StorageVerificationState:
        """Return the state after an administrator has accepted storage that is not the cluster's."""
        return replace(self, accepted_watermark=(watermark,), is_switching_storage=True)

    def after_identity_written(self, identity: StorageIdentity) -> StorageVerificationState:
        """Return the state after this node has written the identity record as the leader."""
        return replace(
            self, identity=identity, version=self.version + 1, is_proven_original=True, is_switching_storage=False
        )

    def build_watermark(self, location: str) -> StorageWatermark:
        """Return the watermark to publish. This node must have read or written the identity record."""
        assert self.identity is not None
        return StorageWatermark(identity=self.identity, version=self.version, place=location, tokens=self.token_path)

    def explain_why_unusable(self, watermark: StorageWatermark | None, max_readable_format: int) -> str:
        """Return why this node must not use its storage, or an empty string if it may. The text is safe to publish."""
        if self.identity is not None and self.identity.format > max_readable_format:
            return (
                f"storage has format version {self.identity.format}, but this release reads only up to version "
                f"{max_readable_format}. Upgrade ACME Manager on this node"
            )
        if self.identity is not None and self.identity.restoring:
            return (
                "storage is being restored from a backup: wait, or run the same `restore` command again if it was "
                "interrupted"
            )
        if self.status not in {StorageStatus.COPY, StorageStatus.OTHER}:
            return ""
        local_identity = _describe_storage_identity(self.identity)
        cluster_identity = _describe_storage_identity(watermark.identity if watermark else None)
        if self.status is StorageStatus.OTHER and local_identity == cluster_identity:
            return "storage.vault.token_prefix of this node differs from the cluster's; use the same value on all nodes"
        return (
            f"the storage of this node ({local_identity}) is {self.status.value} ({cluster_identity}); check that "
            "all nodes have the same storage settings"
        )


def _describe_storage_identity(identity: StorageIdentity | None) -> str:
    return f"identity {identity.id}" if identity else "no identity"
