"""An in-memory node with storage cleanup, and secrets of any age."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import attrs
import trio

from acme_manager.common.config.model import Flags
from acme_manager.domain.certificates.cleanup import CleanupAction, CleanupDecision
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.server.services.activity.usage_gap import USAGE_START
from acme_manager.server.services.certificates.cleanup import ScannedSecret, StorageCleanup
from tests.fakes import secrets
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import NOW, Harness, MovableClock, open_harness

WEB = "certificates/alice/test/www.example.com"

pem, secret = partial(secrets.pem, now=NOW), partial(secrets.secret, now=NOW)


async def put(storage: MemoryStorage, key: str, *values: dict[str, Any]) -> None:
    for value in values:
        await storage.put(key, value, expected=len(await storage.list_versions(key)))


@attrs.frozen
class Cleaning:
    harness: Harness
    cleanup: StorageCleanup
    clock: MovableClock

    @property
    def storage(self) -> MemoryStorage:
        return self.harness.storage

    @property
    def revoked(self) -> list[str]:
        """The serials that the CA has revoked, in order."""
        return [parse_leaf_certificate(cert).serial for cert, _ in self.harness.ca.revoked]

    async def preview(self) -> list[tuple[str, int, CleanupAction]]:
        """Return the actions that a cleanup run would take."""
        seen: list[tuple[str, int, CleanupAction]] = []

        async def collect(secret: ScannedSecret, decisions: list[CleanupDecision]) -> None:
            await trio.lowlevel.checkpoint()
            seen.extend(
                (secret.key, decision.version, decision.action)
                for decision in decisions
                if decision.action is not CleanupAction.KEEP
            )

        await self.cleanup.scanner.scan_secrets(collect)
        return sorted(seen)

    async def destroyed(self, key: str = WEB) -> list[int]:
        """The versions that are destroyed."""
        return [version.version for version in await self.storage.list_versions(key) if version.destroyed]

    def counted(self, action: str) -> float:
        """Return the value of the action's counter."""
        return self.harness.registry.get_sample_value("acme_manager_cleanup_actions_total", {"action": action}) or 0


@asynccontextmanager
async def open_cleaning(
    storage: MemoryStorage | None = None, *, last_version: bool = False, **options: Any
) -> AsyncIterator[Cleaning]:
    clock = MovableClock()
    flags = Flags(cleanup=True, cleanup_cert_revoke_last_version=last_version)
    async with open_harness(storage or MemoryStorage(clock), clock=clock, flags=flags, **options) as harness:
        harness.base.collections.open(USAGE_START).table.put("", 0)  # no download of the samples is lost
        yield Cleaning(harness, harness.services.cleanup, clock)
