"""Package metadata that is common to all package formats."""

from __future__ import annotations

import msgspec


class Package(msgspec.Struct, frozen=True, kw_only=True):
    """The metadata of a package.

    `description` holds the summary line and the long text. `epoch` is the timestamp of all files.
    """

    name: str
    version: str
    architecture: str  # as Debian calls it, or `all`
    description: tuple[str, str]
    epoch: int
    compressed: bool
