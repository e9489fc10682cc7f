"""Creates the service for event streams, and registers its background tasks and its metric."""

from __future__ import annotations

from prometheus_client import Gauge

from acme_manager.server.services.access.wiring import AccessServices
from acme_manager.server.services.activity.wiring import ActivityServices
from acme_manager.server.services.certificate_store.host_csrs import HostCsrStore
from acme_manager.server.services.features.endpoints.registry import EndpointRegistry
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.reports.renames import HostRenames
from acme_manager.server.services.hosts.status.catalogue import HostCatalogue
from acme_manager.server.services.hosts.streams.disconnects import DisconnectDetector
from acme_manager.server.services.hosts.streams.presence import HostPresence
from acme_manager.server.services.hosts.streams.streams import AgentStreams
from acme_manager.server.services.node_checks.isolation import IsolationMonitor
from acme_manager.server.services.runtime.dependencies import NodeDeps


def build_agent_streams(  # noqa: PLR0913 one parameter for each dependency
    deps: NodeDeps,
    activity: ActivityServices,
    access: AccessServices,
    reports: HostReportRegistry,
    renames: HostRenames,
    presence: HostPresence,
    hosts: HostCatalogue,
    isolation: IsolationMonitor,
    *,
    host_csrs: HostCsrStore,
    endpoints: EndpointRegistry,
) -> AgentStreams:
    """Create the service that generates the event streams of agents."""
    streams = AgentStreams(
        presence=presence,
        deps=deps,
        changes=activity.changes,
        tokens=access.tokens,
        freshness=access.freshness,
        reports=reports,
        hosts=hosts,
        isolation=isolation,
        host_csrs=host_csrs,
        endpoints=endpoints,
    )
    open_streams = Gauge(
        "acme_manager_event_streams",
        "Number of event streams that agents have open on this node",
        registry=deps.context.registry,
    )
    open_streams.set_function(lambda: streams.open_count)
    deps.tasks.on_every_node.add_loops(streams.monitor_node_forever, presence.publish_forever)
    detector = DisconnectDetector(
        state=deps.state,
        ring=deps.ring,
        presence=presence,
        reports=reports,
        renames=renames,
        clock=deps.clock,
        fetches=activity.fetches,
    )
    deps.tasks.on_leader.add_loops(detector.check_forever, detector.mark_superseded_secrets_forever)
    return streams
