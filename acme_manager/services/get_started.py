"""The steps of the Get started checklist, and which steps the administrators have dismissed."""

from __future__ import annotations

import enum
from collections.abc import Iterable

from acme_manager.domain.cluster import formats
from acme_manager.errors import Conflict
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.services.state.tables import SharedMapRecords

_PREFIX = "get-started/"


class ChecklistStep(enum.StrEnum):
    """A step of the checklist, in the order in which administrators do the steps."""

    ISSUER = "issuer"
    DNS = "dns"
    CERTIFICATE = "certificate"
    HOST = "host"
    NOTIFICATIONS = "notifications"


class DismissedChecklistSteps:
    """The dismissed steps, for all administrators. They are among the shared map entries that the leader persists."""

    def __init__(self, deps: NodeDeps) -> None:
        self._ring = deps.ring
        self._records = SharedMapRecords(deps.ring, _PREFIX, bool)
        deps.persist_decisions(_PREFIX)

    def __contains__(self, step: ChecklistStep) -> bool:
        return bool(self._records.get(step))

    def update(self, steps: Iterable[ChecklistStep], *, is_dismissed: bool) -> None:
        """Dismiss steps, or show them again. Raises Conflict, NotLeader, NoQuorum."""
        if self._ring.get_data_format() < formats.DISMISSED_CHECKLIST_STEPS:
            raise Conflict("the checklist can't be changed while some nodes run an older release: upgrade all nodes")
        for step in steps:
            self._records.put(step, is_dismissed)
