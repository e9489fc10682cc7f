"""The steps of the Get started checklist, and which steps the administrators have dismissed."""

from __future__ import annotations

import enum
from collections.abc import Iterable

from acme_manager.common.storage import keys
from acme_manager.domain.relations import STANDALONE
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.runtime.dependencies import NodeDeps

DISMISSED_STEPS = Declaration[bool](
    kind=keys.DISMISSED_STEPS,
    title="Dismissed steps of Get started",
    entry_type=bool,
    layout=GrowingShards(),
    sharing=ShareValues("get-started/"),
    retention=Retention("Forever"),
    references=STANDALONE,
    allows_batches=True,
)


class ChecklistStep(enum.StrEnum):
    """A step of the checklist, in the order in which administrators do the steps."""

    ISSUER = "issuer"
    DNS = "dns"
    CERTIFICATE = "certificate"
    HOST = "host"
    NOTIFICATIONS = "notifications"
    HEARTBEAT = "heartbeat"  # dismissing this step means "I monitor the server another way"
    BACKUP = "backup"  # dismissing this step means "I back up another way"


class DismissedChecklistSteps:
    """The dismissed steps, for all administrators."""

    def __init__(self, deps: NodeDeps) -> None:
        self._ring = deps.ring
        self._records = deps.collections.open(DISMISSED_STEPS)

    def __contains__(self, step: ChecklistStep) -> bool:
        is_dismissed = self._records.table.get(step)
        if is_dismissed is None and step is ChecklistStep.HEARTBEAT:
            # Heartbeats need a receiver. This also keeps a checklist hidden that was dismissed without this step, as
            # releases up to 0.5.0 do.
            return ChecklistStep.NOTIFICATIONS in self
        return bool(is_dismissed)

    async def update(self, steps: Iterable[ChecklistStep], *, is_dismissed: bool) -> None:
        """Dismiss steps, or show them again. Raises Conflict, Unavailable."""
        async with write_batch() as batch:
            for step in steps:
                batch.put(self._records, step.value, is_dismissed)
