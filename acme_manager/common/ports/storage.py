"""The interface of the versioned key-value store."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Protocol

import attrs
import msgspec

SERVER_READ_CONNECTIONS = 16
"""How many reads a server sends at once. Each read takes a round trip if the active storage node is at another site."""


@attrs.frozen
class VersionedValue:
    """The value of a secret, and its version number.

    `value` is None if there is nothing to read: never written, deleted or destroyed. The newest `version` is what the
    next `put` must expect; it is 0 for a key that was never written.
    """

    value: Mapping[str, Any] | None = attrs.field(repr=False)
    version: int


class SecretVersionInfo(msgspec.Struct, frozen=True):
    """One version in a secret's history."""

    version: int
    created: datetime
    deleted: bool
    destroyed: bool


class Storage(Protocol):
    """A key-value store with versions and check-and-set, such as Vault's KV v2.

    Keys are paths without a leading slash. Every method may raise StorageUnavailable (unreachable, sealed, too slow) or
    StorageDenied (a capability is missing). A cancelled write may or may not have happened, so writes must be
    repeatable.
    """

    async def get(self, key: str, version: int | None = None) -> VersionedValue:
        """Read the newest version, or the given version. The result has the version that was read.

        This process's own writes are always visible. Writes of other nodes may appear with a short delay.
        """

    async def get_consistent(self, key: str, *, max_age: float = 0.0) -> VersionedValue:
        """Read the newest version, regardless of which node wrote it.

        This costs a write, so it also fails if storage only serves reads. Use it before concluding that a key is
        missing which another node may have written. If data that is `max_age` seconds old is acceptable, any write by
        this process within that time saves the extra write.
        """

    async def put(self, key: str, value: Mapping[str, Any], *, expected: int) -> int:
        """Write a new version and return its number.

        Raises StaleVersion unless `expected` is the newest version. After that error, `get` returns the newest version.
        """

    async def delete(self, key: str) -> None:
        """Mark the newest version as deleted; it can be undeleted. A missing key is not an error."""

    async def undelete(self, key: str, version: int) -> None:
        """Restore a version that was marked as deleted. A missing or destroyed version is not an error."""

    async def list(self, prefix: str, *, skip: str = "") -> Sequence[str]:
        """Return the full path of every key below a prefix, at any depth, sorted.

        Deleted keys are included, purged ones are not. The folder `skip` is not read at all.
        """

    async def list_versions(self, key: str) -> Sequence[SecretVersionInfo]:
        """Return the history of a key, oldest first; empty if the key was never written or has been purged."""

    async def destroy_versions(self, key: str, versions: Sequence[int]) -> None:
        """Permanently remove the values of these versions. Missing versions are not an error."""

    async def purge(self, key: str) -> None:
        """Destroy every version and forget the key. A missing key is not an error."""
