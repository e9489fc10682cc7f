"""Counts the deleted certificates of teams with a quota, which could otherwise fill storage with deletions."""

from __future__ import annotations

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.limits.sizes import MAX_DELETED_CERTIFICATES_PER_TEAM, MAX_DELETED_CERTIFICATES_QUOTA_FACTOR
from acme_manager.server.services.certificates.deleted_list import DeletedCertificateList
from acme_manager.server.services.state.state import ClusterState


class DeletedCertificateCounter:
    """Counts in the background, so that no order waits for storage to list the deleted certificates.

    Only a deletion increases a count, so a team is first counted after a deletion that this process has seen.
    """

    def __init__(self, state: ClusterState, deleted: DeletedCertificateList) -> None:
        self._deleted = deleted
        self._state = state
        self._counts_by_owner: dict[str, int] = {}
        self._owners_to_count = set[str]()
        self._state.certificates.add_listener(self._on_certificate_changed)

    def get_reached_limit(self, owner: str) -> int | None:
        """Return the owner's limit on deleted certificates if the last count has reached that limit, otherwise None."""
        quota = self._state.get_team(owner).max_certificates
        limit = max(MAX_DELETED_CERTIFICATES_PER_TEAM, quota * MAX_DELETED_CERTIFICATES_QUOTA_FACTOR)
        if quota and self._counts_by_owner.get(owner, 0) >= limit:
            return limit
        return None

    async def run_once(self) -> None:
        """As the leader, count for teams that have new deletions or are at their limit. Raises storage errors."""
        async for owner in CooperativeIterator(sorted(self._owners_to_count)):
            sources = await self._deleted.list_sources(CertificateAccessFilter(owner), ())
            self._counts_by_owner[owner] = len(sources)
            if self.get_reached_limit(owner) is None:
                self._owners_to_count.discard(owner)
                del self._counts_by_owner[owner]

    def _on_certificate_changed(self, key: str) -> None:
        if self._state.certificates.get(key) is None:
            owner = key.partition("/")[0]
            if self._state.get_team(owner).max_certificates:
                self._owners_to_count.add(owner)
