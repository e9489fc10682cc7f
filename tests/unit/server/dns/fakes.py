"""An in-memory DNS provider with configurable failures and delays."""

from __future__ import annotations

import attrs
import trio

from acme_manager.common.errors import DnsFailed
from acme_manager.server.dns.propagation import PropagationTiming


@attrs.define
class MemoryProvider:
    records: set[tuple[str, str]] = attrs.field(factory=set)
    calls: list[tuple[str, str, str]] = attrs.field(factory=list)
    delay: float = 0.0
    failing: set[tuple[str, str]] = attrs.field(factory=set)  # (action, value)
    refusal: str = "can't {action} {value}"
    foreign: set[str] = attrs.field(factory=set)  # names in zones that the provider does not host
    broken: bool = False
    busy: int = 0
    busiest: int = 0

    @property
    def timing(self) -> PropagationTiming:
        return PropagationTiming(timeout=5.0, interval=1.0)

    async def put_txt(self, name: str, value: str) -> None:
        await self._simulate_call("put", name, value)
        self.records.add((name, value))

    async def remove_txt(self, name: str, value: str) -> None:
        await self._simulate_call("remove", name, value)
        self.records.discard((name, value))

    async def _simulate_call(self, action: str, name: str, value: str) -> None:
        self.calls.append((action, name, value))
        self.busy += 1
        self.busiest = max(self.busy, self.busiest)
        try:
            await trio.sleep(self.delay)
        finally:
            self.busy -= 1
        if self.broken:
            raise RuntimeError("a defect")
        if name in self.foreign:
            raise DnsFailed(f"{name} is in no zone of ours", cause="zone")
        if (action, value) in self.failing:
            raise DnsFailed(self.refusal.format(action=action, value=value), server="fake")
