"""Builds the host services and registers their background tasks.

Orders and the impact analysis need the reports and tokens of hosts, while a host's status needs the renewal plans.
Those parts therefore have their own functions, and `build_host_services` comes last.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import attrs

from acme_manager.common.build import AgentPackageRepository
from acme_manager.domain.hosts.host_report import AgentHostReport
from acme_manager.server.services.access.restricted_keys import RestrictedKeys
from acme_manager.server.services.access.wiring import AccessServices
from acme_manager.server.services.core import CoreServices
from acme_manager.server.services.features.discovery.expiry import DiscoveredExpiryMonitor
from acme_manager.server.services.features.discovery.inventory import DiscoveryInventory
from acme_manager.server.services.features.endpoints.registry import EndpointRegistry
from acme_manager.server.services.hosts.access.enrollment import HostEnrollment, HostTokenBinder
from acme_manager.server.services.hosts.access.inspector import HostAccessInspector
from acme_manager.server.services.hosts.access.name_verifier import NameVerifier
from acme_manager.server.services.hosts.access.sync_permissions import SyncPermissions
from acme_manager.server.services.hosts.reports.automatic_changes import AutomaticChangeAudit
from acme_manager.server.services.hosts.reports.changes import HostChanges
from acme_manager.server.services.hosts.reports.registry import HOSTS_WORKER, HostReportRegistry
from acme_manager.server.services.hosts.reports.renames import HostRenames
from acme_manager.server.services.hosts.reports.versions import identify_reported_versions
from acme_manager.server.services.hosts.status.catalogue import HostCatalogue
from acme_manager.server.services.hosts.status.evaluator import HostEvaluator
from acme_manager.server.services.hosts.status.indexes import HostIndexes
from acme_manager.server.services.hosts.streams.presence import HostPresence
from acme_manager.server.services.hosts.streams.streams import AgentStreams
from acme_manager.server.services.hosts.streams.wiring import build_agent_streams
from acme_manager.server.services.hosts.token_users import TokenUsers
from acme_manager.server.services.node_checks.isolation import IsolationMonitor
from acme_manager.server.services.runtime.dependencies import NodeDeps

_HOST_COUNT_INTERVAL_SECONDS = 60.0
_UNMANAGED_CHECK_INTERVAL_SECONDS = 60.0


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HostServices:
    """The services for hosts that run the agent."""

    reports: HostReportRegistry
    changes: HostChanges
    automatic_changes: AutomaticChangeAudit
    renames: HostRenames
    identify_versions: Callable[[str, AgentHostReport], Awaitable[AgentHostReport]]  # receives the owner and a report
    enrollment: HostEnrollment
    sync_permissions: SyncPermissions
    name_verifier: NameVerifier
    token_binder: HostTokenBinder
    access: HostAccessInspector
    token_users: TokenUsers
    catalogue: HostCatalogue
    presence: HostPresence
    streams: AgentStreams


def build_sync_permissions(deps: NodeDeps, core: CoreServices, access: AccessServices) -> SyncPermissions:
    """Build the service for the permissions of hosts."""
    return SyncPermissions(
        deps=deps,
        tokens=access.tokens,
        authorization=core.certificates.authorization,
        identities=access.identities,
        reports=core.host_reports,
        token_users=core.token_users,
    )


def build_host_enrollment(deps: NodeDeps, access: AccessServices, sync_permissions: SyncPermissions) -> HostEnrollment:
    """Build the service that exchanges enrollment codes for tokens."""
    return HostEnrollment(
        invitations=access.invitations,
        commands=access.install_commands,
        tokens=access.tokens,
        state=deps.state,
        sync_permissions=sync_permissions,
        restricted_keys=RestrictedKeys(deps),
    )


def build_host_indexes(deps: NodeDeps, reports: HostReportRegistry, evaluator: HostEvaluator) -> HostIndexes:
    """Build the indexes that keep the status of each host current."""
    indexes = HostIndexes(evaluator, deps.state, reports, deps.settings, deps.clock)
    deps.tasks.on_every_node.add_loops(indexes.run_refresh_loop)
    deps.tasks.add_subscriptions(indexes.watch_directives)
    return indexes


def build_host_services(  # noqa: PLR0913 one parameter for each dependency
    deps: NodeDeps,
    core: CoreServices,
    access: AccessServices,
    *,
    inspector: HostAccessInspector,
    enrollment: HostEnrollment,
    sync_permissions: SyncPermissions,
    name_verifier: NameVerifier,
    discovery: DiscoveryInventory,
    evaluator: HostEvaluator,
    indexes: HostIndexes,
    discovered_expiry: DiscoveredExpiryMonitor,
    isolation: IsolationMonitor,
    endpoints: EndpointRegistry,
) -> HostServices:
    """Build the remaining host services, and bundle them with the parts that were built earlier."""
    tasks = deps.tasks
    reports = core.host_reports
    changes = HostChanges(reports=reports, on_host_removed=discovery.remove_host_observations)
    renames = HostRenames(reports=reports, changes=changes, tokens=deps.state.tokens)
    tasks.on_leader.add_periodic_worker(_HOST_COUNT_INTERVAL_SECONDS, HOSTS_WORKER, changes.load_reports)
    unmanaged_check = tasks.on_every_node.make_periodic_loop(
        _UNMANAGED_CHECK_INTERVAL_SECONDS,
        "unmanaged certificates on hosts",
        partial(indexes.update_expired_unmanaged, discovered_expiry),
    )
    tasks.on_every_node.add_loops(tasks.delay_until_state_loaded(unmanaged_check))
    packages = AgentPackageRepository(deps.context.flags.agent_packages)
    catalogue = HostCatalogue(evaluator, indexes, deps.state, reports, packages.get_upgrade_version)
    presence = HostPresence(deps.ring, reports)
    return HostServices(
        reports=reports,
        changes=changes,
        automatic_changes=AutomaticChangeAudit(changes=changes, reports=reports, audit=core.audit, clock=deps.clock),
        renames=renames,
        identify_versions=partial(identify_reported_versions, deps.state, core.orders.store),
        enrollment=enrollment,
        sync_permissions=sync_permissions,
        name_verifier=name_verifier,
        token_binder=core.host_token_binder,
        access=inspector,
        token_users=core.token_users,
        catalogue=catalogue,
        presence=presence,
        streams=build_agent_streams(
            deps,
            core.activity,
            access,
            reports,
            renames,
            presence,
            catalogue,
            isolation,
            host_csrs=core.orders.host_csr_store,
            endpoints=endpoints,
        ),
    )
