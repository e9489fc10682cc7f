"""The dependencies that all services of a node share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import attrs
import msgspec
from prometheus_client import CollectorRegistry

from acme_manager.common.config.load import ConfigSources
from acme_manager.common.config.model import Config, Flags
from acme_manager.common.observability.metrics import create_metrics_registry
from acme_manager.common.plugin_runner import PluginMetrics, PluginRunner
from acme_manager.common.ports.cluster import ClusterPort
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage.guarded import GuardedStorage
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.common.util.pauses import PauseDetector
from acme_manager.common.util.systemd import SystemdNotifier
from acme_manager.domain.endpoints.address_policy import LOOPBACK_ONLY
from acme_manager.server.dns.plugin import DnsPluginDescriptionCache
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.http01.ca_request import RedirectTargets
from acme_manager.server.http01.name_challenge import NameChallengeProbe, probe_name_challenge
from acme_manager.server.http01.reachability import ReachabilityProbe, ReachabilityResult, check_http01_reachability
from acme_manager.server.notifiers.send import is_usable_apprise_url
from acme_manager.server.services.collections.registry import CollectionRegistry
from acme_manager.server.services.issuers.health import IssuerHealthRegistry
from acme_manager.server.services.issuers.issuers import IssuerRegistry
from acme_manager.server.services.issuers.renewability_monitor import RenewabilityMonitor
from acme_manager.server.services.runtime.background_tasks import BackgroundTasks
from acme_manager.server.services.runtime.follow_ups import FollowUps
from acme_manager.server.services.runtime.jobs import JobRunner
from acme_manager.server.services.runtime.upgrade_backup import UpgradeBackup
from acme_manager.server.services.settings import Settings
from acme_manager.server.services.state.access_changes import AccessChangeLog
from acme_manager.server.services.state.dirty_log import DirtyLog
from acme_manager.server.services.state.references import ReferenceIndex
from acme_manager.server.services.state.state import ClusterState


class NodeContext(msgspec.Struct, frozen=True, kw_only=True):
    """The dependencies that exist before a node opens storage or joins the cluster."""

    flags: Flags
    sources: ConfigSources  # where the configuration is reread from
    settings: Settings
    registry: CollectorRegistry
    clock: SystemClock
    plugins: PluginRunner
    descriptions: DnsPluginDescriptionCache
    issuer_health: IssuerHealthRegistry
    hangup: WakeupEvent  # rung to check the configuration now
    issuers_changed: WakeupEvent  # rung to check the issuers now
    systemd: SystemdNotifier = msgspec.field(default_factory=SystemdNotifier)
    pauses: PauseDetector = msgspec.field(default_factory=PauseDetector)
    upgrade_backup: UpgradeBackup = msgspec.field(default_factory=UpgradeBackup)
    is_usable_apprise_url: Callable[[str], Awaitable[bool]] = is_usable_apprise_url  # starts a process
    probe_http01: ReachabilityProbe = check_http01_reachability
    probe_name_challenge: NameChallengeProbe = probe_name_challenge

    @classmethod
    def from_config(cls, config: Config, flags: Flags, sources: ConfigSources, hangup: WakeupEvent) -> NodeContext:
        """Create the context from the configuration, with its own metrics registry."""
        registry = create_metrics_registry("server")
        clock = SystemClock()
        plugins = PluginRunner(PluginMetrics(registry), clock)
        descriptions = DnsPluginDescriptionCache(plugins)
        descriptions.reconfigure(config)
        return cls(
            flags=flags,
            sources=sources,
            settings=Settings(sources.add_file_names(config)),
            registry=registry,
            clock=clock,
            plugins=plugins,
            descriptions=descriptions,
            issuer_health=IssuerHealthRegistry(clock, registry),
            hangup=hangup,
            issuers_changed=WakeupEvent(),
        )


@attrs.frozen(kw_only=True, eq=False, repr=False)
class NodeDeps:
    """A node's open adapters, replicated state, jobs and background tasks."""

    context: NodeContext
    storage: GuardedStorage  # returns certificates and tokens in their current shape
    raw_storage: Storage  # only for reading records exactly as they are stored
    unguarded_storage: Storage  # only for reading storage that may not be the cluster's
    unguarded_raw_storage: Storage  # only for the leader that backs up and converts old storage
    dirty_log: DirtyLog  # `storage` records each change of a certificate here first
    access_changes: AccessChangeLog  # services record each change of a token, team, approval or ACME account here first
    collections: CollectionRegistry
    ring: ClusterPort
    issuers: IssuerRegistry
    solvers: DnsSolverFactory  # everything about DNS, shared by orders and preflight checks
    renewability: RenewabilityMonitor
    state: ClusterState
    jobs: JobRunner
    tasks: BackgroundTasks

    @property
    def settings(self) -> Settings:
        """The holder of the current configuration."""
        return self.context.settings

    @property
    def references(self) -> ReferenceIndex:
        """The index of what depends on each object."""
        return self.collections.references

    @property
    def follow_ups(self) -> FollowUps:
        """The past events that need a person."""
        return FollowUps(self.collections, self.clock)

    @property
    def is_test_copy(self) -> bool:
        """Whether this node only tests a restore, and must not act on anything but its own storage."""
        return self.settings.common.test_copy

    @property
    def clock(self) -> SystemClock:
        """The wall clock."""
        return self.context.clock

    @property
    def certificate_prefix(self) -> str:
        """The storage path of certificates. A change requires a restart, like all settings that are read only once."""
        return self.settings.vault.certificate_prefix

    @property
    def token_prefix(self) -> str:
        """The storage path of tokens."""
        return self.settings.vault.token_prefix

    async def probe_http01(self, name: str, addresses: Sequence[str]) -> ReachabilityResult:
        """Check whether a CA's HTTP-01 requests at a name's addresses would reach this server."""
        redirect_targets = RedirectTargets.from_config(self.solvers.lookup.list_addresses, self.settings.common)
        if self.context.flags.dev:
            redirect_targets = attrs.evolve(redirect_targets, policy=LOOPBACK_ONLY)
        return await self.context.probe_http01(name, addresses, redirect_targets)
