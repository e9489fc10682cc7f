"""What the number of a storage format means for this release. The ring, backups and commands ask here."""

from __future__ import annotations

from acme_manager.common.errors import BackupInvalid
from acme_manager.domain.cluster import formats

OLDEST_USABLE_FORMAT = 38
"""The oldest format in which services run. Nodes of release 0.7.0 write this format, and may run beside this node."""

_FIRST_WITH_TEST_COPIES = 25


def needs_conversion(data_format: int) -> bool:
    """Return True if a leader must convert storage before any service uses it."""
    return data_format < OLDEST_USABLE_FORMAT


def is_without_identity(data_format: int) -> bool:
    """Return True for the format of storage that has no identity record: unused, or of the Go program."""
    return data_format == formats.FIRST


def choose_test_copy_format(backup_format: int) -> int:
    """Return the format for a restored test copy, which keeps out the releases that would ignore the copy's mark."""
    return max(backup_format, _FIRST_WITH_TEST_COPIES)


def require_readable_format(data_format: int, source_name: str) -> None:
    """Raise BackupInvalid if a format is newer than this release can read."""
    if data_format > formats.NEWEST:
        raise BackupInvalid(
            f"{source_name} has data format {data_format}, but this release reads only formats up to {formats.NEWEST}: "
            "use the release that wrote the data, or a newer release"
        )
