"""Ties the switch to a new storage format to a fresh backup, with which an administrator can roll back."""

from __future__ import annotations

import math

import trio

from acme_manager.common.util.concurrency import WakeupEvent

_MAX_AGE_SECONDS = 60.0  # a rollback loses the changes since the backup, and releases can run side by side for weeks


class UpgradeBackup:
    """The state of this node's backup in the earlier format. `wakeup` is notified when a new backup becomes due."""

    def __init__(self) -> None:
        self.is_due = True
        self.wakeup = WakeupEvent()
        self._finished_at = -math.inf

    def mark_as_made(self) -> None:
        """Record that a backup has just finished."""
        self.is_due = False
        self._finished_at = trio.current_time()

    def delays_format_switch(self) -> bool:
        """Return True until there is a fresh backup, and request that backup. Call this only if a switch is due."""
        if not self.is_due and trio.current_time() - self._finished_at > _MAX_AGE_SECONDS:
            self.is_due = True
            self.wakeup.notify()
        return self.is_due
