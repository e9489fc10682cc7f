"""Starts the registry of host reports on storage that outlasts a restart."""

from __future__ import annotations

from contextlib import ExitStack
from unittest.mock import AsyncMock

import attrs

from acme_manager.common.config.model import CommonConfig
from acme_manager.server.services.hosts.reports.changes import HostChanges
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import MovableClock, make_partial_deps, settings_with


@attrs.frozen
class Nodes:
    """All nodes; they can be restarted together."""

    clock: MovableClock
    storage: MemoryStorage
    stack: ExitStack

    def start(self) -> HostChanges:
        base = make_partial_deps(self.storage, SingleNode(), self.clock, settings_with(CommonConfig()))
        reports = HostReportRegistry(base.ring, self.clock, base.collections, base.state.serials)
        self.stack.enter_context(reports.subscribed())
        return HostChanges(reports=reports, on_host_removed=AsyncMock())
