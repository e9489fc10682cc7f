"""Leaders that leave challenge records behind."""

from __future__ import annotations

from unittest.mock import AsyncMock

import attrs
from prometheus_client import CollectorRegistry

from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.registry import DnsProviderRegistry
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.dns.sources.builtin import BuiltInProviderSource
from acme_manager.server.services.orders.open_orders import OrphanedTxtRecords
from tests.fakes.storage import MemoryStorage
from tests.unit.server.dns.fakes import MemoryProvider
from tests.unit.server.dns.samples import OFFLINE, challenge_records
from tests.unit.server.services.harness import FixedClock, MovableClock


@attrs.define
class LeftoverRecordSite:
    """A provider and a storage that outlive each leader."""

    provider: MemoryProvider = attrs.field(factory=MemoryProvider)
    clock: MovableClock = attrs.field(factory=MovableClock)
    storage: MemoryStorage = attrs.field(factory=lambda: MemoryStorage(FixedClock()))
    follow_ups: AsyncMock = attrs.field(factory=AsyncMock)
    registry: CollectorRegistry = attrs.field(factory=CollectorRegistry)

    def leader(self) -> OrphanedTxtRecords:
        self.registry = CollectorRegistry()
        registry = DnsProviderRegistry(
            [BuiltInProviderSource({"memory": lambda _name, _environ, _lookup: self.provider})]
        )
        solvers = DnsSolverFactory(OFFLINE, {}, DnsMetrics(self.registry), registry)
        return OrphanedTxtRecords(
            solvers=solvers, storage=self.storage, clock=self.clock, follow_ups=self.follow_ups, prefix="certificates"
        )


async def leave_records(leader: OrphanedTxtRecords, provider: MemoryProvider, *values: str) -> None:
    """Run an order whose records the provider does not remove."""
    provider.failing |= {("remove", value) for value in values}
    async with leader.solvers.create_solver("memory").present(challenge_records(*values)):
        pass
