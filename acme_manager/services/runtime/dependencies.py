"""The dependencies that all services of a node share."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import attrs
import msgspec
from prometheus_client import CollectorRegistry

from acme_manager.config.load import Sources
from acme_manager.config.model import Config, Flags
from acme_manager.dns.plugin import Descriptions
from acme_manager.dns.solver import DnsSolvers
from acme_manager.observability.metrics import new_registry
from acme_manager.plugin_runner import PluginMetrics, PluginRunner
from acme_manager.ports.cluster import RingPort
from acme_manager.services.issuers.health import IssuerFindings
from acme_manager.services.issuers.issuers import Issuers
from acme_manager.services.runtime.background_tasks import Duties
from acme_manager.services.runtime.jobs import Jobs
from acme_manager.services.settings import Settings
from acme_manager.services.state.dirty_log import ChangeNotes
from acme_manager.services.state.state import State
from acme_manager.storage.guarded import GuardedStorage
from acme_manager.storage.keys import Kind
from acme_manager.storage.records import Records
from acme_manager.util.clock import SystemClock
from acme_manager.util.concurrency import Bell
from acme_manager.util.systemd import Systemd

T = TypeVar("T")


class NodeContext(msgspec.Struct, frozen=True, kw_only=True):
    """The dependencies that exist before a node opens storage or joins the cluster."""

    flags: Flags
    sources: Sources  # where the configuration is reread from
    settings: Settings
    registry: CollectorRegistry
    clock: SystemClock
    plugins: PluginRunner
    descriptions: Descriptions
    findings: IssuerFindings
    hangup: Bell  # rung to check the configuration now
    issuers_changed: Bell  # rung to check the issuers now
    systemd: Systemd = msgspec.field(default_factory=Systemd)

    @classmethod
    def of(cls, config: Config, flags: Flags, sources: Sources, hangup: Bell) -> NodeContext:
        """Create the context from the configuration, with its own metrics registry."""
        registry = new_registry("server")
        clock = SystemClock()
        plugins = PluginRunner(PluginMetrics(registry), clock)
        descriptions = Descriptions(plugins)
        descriptions.go_by(config)
        return cls(
            flags=flags,
            sources=sources,
            settings=Settings(config),
            registry=registry,
            clock=clock,
            plugins=plugins,
            descriptions=descriptions,
            findings=IssuerFindings(clock, registry),
            hangup=hangup,
            issuers_changed=Bell(),
        )


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Base:
    """A node's open adapters, replicated state, jobs and background tasks."""

    context: NodeContext
    storage: GuardedStorage
    dirty_log: ChangeNotes  # `storage` records each change of a certificate here first
    ring: RingPort
    issuers: Issuers
    solvers: DnsSolvers  # everything about DNS, shared by orders and preflight checks
    state: State
    jobs: Jobs
    duties: Duties

    def records(
        self,
        kind: Kind,
        read: type[T] | Callable[[Mapping[str, Any]], T],
        write: Callable[[T], Mapping[str, Any]] = msgspec.to_builtins,
    ) -> Records[T]:
        """Return the records of a kind in storage."""
        return Records(self.storage, self.prefix, kind, read, write)

    @property
    def clock(self) -> SystemClock:
        """The wall clock."""
        return self.context.clock

    @property
    def prefix(self) -> str:
        """The storage path of certificates. A change requires a restart, like all settings that are read only once."""
        return self.context.settings.vault.certificate_prefix

    @property
    def token_prefix(self) -> str:
        """The storage path of tokens."""
        return self.context.settings.vault.token_prefix
