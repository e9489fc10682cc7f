"""Limits the number and the total size of the hosts' reports."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from acme_manager.server.services.hosts.reports.record import HostReport

_MAX_HOSTS_PER_OWNER = 10_000
_MAX_TOTAL_BYTES = 32 * 1024 * 1024  # of all reports: every node holds them in memory
_RESERVE_SHARE = 1 / 8  # of the total limit: extra room, so that one owner can't block the reports of the others
_SITES_SHARE = 3 / 4  # of the total limit: above this share, reports lose their sites, to leave room for more hosts


class ExceededLimit(NamedTuple):
    """A limit that a report would exceed. `owner` is empty for the limit that all owners share."""

    reason: str
    owner: str = ""


class ReportCapacity:
    """Counts the hosts and bytes of each owner."""

    def __init__(self) -> None:
        self.host_counts: Counter[str] = Counter()
        self._bytes_by_owner: Counter[str] = Counter()
        self._total_bytes = 0

    def add(self, host: HostReport) -> None:
        """Count a report."""
        self.host_counts[host.owner] += 1
        self._bytes_by_owner[host.owner] += host.size
        self._total_bytes += host.size

    def remove(self, host: HostReport) -> None:
        """Stop counting a report."""
        self.host_counts[host.owner] -= 1
        self._bytes_by_owner[host.owner] -= host.size
        self._total_bytes -= host.size
        if not self.host_counts[host.owner]:
            del self.host_counts[host.owner]
            del self._bytes_by_owner[host.owner]

    def find_exceeded_limit(self, previous: HostReport | None, owner: str, size: int) -> ExceededLimit | None:
        """Return the limit that keeps a report of `size` bytes from replacing `previous`; None if the report fits."""
        if previous is None and self.host_counts[owner] >= _MAX_HOSTS_PER_OWNER:
            return ExceededLimit(
                f"owner '{owner}' has reached the limit of {_MAX_HOSTS_PER_OWNER} reporting hosts", owner
            )
        if not self._has_room_for(owner, size - (previous.size if previous else 0)):
            return ExceededLimit(f"the reports of all hosts have reached the total limit of {_MAX_TOTAL_BYTES} bytes")
        return None

    def has_room_for_sites(self, previous: HostReport | None, size: int) -> bool:
        """Return True if a report that has `size` bytes with its sites may keep them when it replaces `previous`."""
        return self._total_bytes + size - (previous.size if previous else 0) <= _MAX_TOTAL_BYTES * _SITES_SHARE

    def _has_room_for(self, owner: str, added_bytes: int) -> bool:
        """Return True if an owner's reports may grow. Only owners with at most half of the limit get the reserve."""
        limit = _MAX_TOTAL_BYTES
        if self._bytes_by_owner[owner] + added_bytes <= _MAX_TOTAL_BYTES // 2:
            limit += int(_MAX_TOTAL_BYTES * _RESERVE_SHARE)
        return added_bytes <= 0 or self._total_bytes + added_bytes <= limit
