"""An index of the pending approval requests, which every page of the web UI counts."""

from __future__ import annotations

from collections.abc import Callable, Collection

from acme_manager.common.util.concurrency import PeriodicYielder
from acme_manager.domain.access.approval import ApprovalRequest, ApprovalStatus


class PendingApprovalIndex:
    """Tracks the pending requests, so that reading them costs nothing for approvals, which accumulate without limit.

    `with_current_teams` addresses a stored request to the teams that protect its name now. That can make a pending
    request unnecessary, or a denied request pending again.
    """

    def __init__(self, with_current_teams: Callable[[ApprovalRequest], ApprovalRequest]) -> None:
        self._with_current_teams = with_current_teams
        self._open: dict[str, ApprovalRequest] = {}  # pending or denied, as stored
        self._pending: dict[str, ApprovalRequest] = {}
        self._stale_keys: set[str] = set()  # of the open requests that must be evaluated again
        self._are_all_stale = False

    def on_request_changed(self, key: str, request: ApprovalRequest | None) -> None:
        """Record a new or changed request; None means that it was removed."""
        self._pending.pop(key, None)
        if request is None or request.status in {ApprovalStatus.APPROVED, ApprovalStatus.WITHDRAWN}:
            self._open.pop(key, None)
            self._stale_keys.discard(key)
        else:
            self._open[key] = request
            self._stale_keys.add(key)

    def invalidate(self) -> None:
        """Have all open requests evaluated again, because protected, served or approved names may have changed."""
        self._are_all_stale = True

    async def list_pending(self) -> Collection[ApprovalRequest]:
        """Return the pending requests, in no particular order."""
        if self._are_all_stale:
            self._are_all_stale = False
            self._stale_keys.update(self._open)
        yielder = PeriodicYielder()
        for key in tuple(self._stale_keys):  # a copy, so that continual changes can't keep the caller waiting
            if key not in self._stale_keys:
                continue
            self._stale_keys.remove(key)
            request = self._with_current_teams(self._open[key])
            if request.status is ApprovalStatus.PENDING:
                self._pending[key] = request
            else:
                self._pending.pop(key, None)
            await yielder.yield_if_due()
        return self._pending.values()
