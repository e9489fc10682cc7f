"""Builds the services of host migrations."""

from __future__ import annotations

import attrs

from acme_manager.server.services.access.wiring import AccessServices
from acme_manager.server.services.core import CoreServices
from acme_manager.server.services.deployments.collector import MonitoredEndpoints
from acme_manager.server.services.features.dane.tlsa_monitor import TlsaMonitor
from acme_manager.server.services.features.migrations.automatic_budget import AutomaticSyncBudget
from acme_manager.server.services.features.migrations.changes import MigrationChangeFinder
from acme_manager.server.services.features.migrations.grants import MigrationGrants
from acme_manager.server.services.features.migrations.key_moves import KeyMoves
from acme_manager.server.services.features.migrations.name_changes import NameChanges
from acme_manager.server.services.features.migrations.orders import MigrationOrders
from acme_manager.server.services.features.migrations.planner import MigrationPlanner
from acme_manager.server.services.features.migrations.removals import SyncRemovals
from acme_manager.server.services.features.migrations.rights import MigrationRights
from acme_manager.server.services.features.migrations.rolled_back import RolledBackCertificates
from acme_manager.server.services.features.migrations.store import MigrationStore
from acme_manager.server.services.features.migrations.sync_rules import SyncRules
from acme_manager.server.services.features.migrations.waiting import WaitingProposals
from acme_manager.server.services.hosts.access.enrollment import HostEnrollment
from acme_manager.server.services.hosts.access.name_grants import NameGrants
from acme_manager.server.services.hosts.access.name_verifier import NameVerifier
from acme_manager.server.services.hosts.access.sync_permissions import SyncPermissions
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.preflight.check import PreflightChecker
from acme_manager.server.services.runtime.dependencies import NodeDeps

_COMPARISON_INTERVAL_SECONDS = 3600.0  # and at the start of each leadership term


@attrs.frozen(kw_only=True, eq=False, repr=False)
class MigrationServices:
    """The services behind an install command without a certificate, and behind `sync`."""

    store: MigrationStore
    changes: MigrationChangeFinder
    planner: MigrationPlanner
    rights: MigrationRights
    orders: MigrationOrders
    grants: MigrationGrants
    sync_rules: SyncRules
    removals: SyncRemovals
    waiting: WaitingProposals
    key_moves: KeyMoves
    automatic_budget: AutomaticSyncBudget


def build_migration_services(  # noqa: PLR0913 one parameter for each dependency
    deps: NodeDeps,
    core: CoreServices,
    access: AccessServices,
    enrollment: HostEnrollment,
    preflight: PreflightChecker,
    impact: ImpactAnalyzer,
    tlsa: TlsaMonitor,
    *,
    endpoints: MonitoredEndpoints,
    permissions: SyncPermissions,
    name_verifier: NameVerifier,
) -> MigrationServices:
    """Build the services. No worker advances a migration, because the host drives it."""
    authorization = core.certificates.authorization
    store = MigrationStore(deps, access.invitations)
    changes = MigrationChangeFinder(deps=deps, tlsa=tlsa)
    planner = MigrationPlanner(
        deps=deps,
        store=store,
        authorization=authorization,
        changes=changes,
        key_reuse=core.orders.key_reuse,
        token_users=core.token_users,
        key_holders=core.orders.key_holders,
    )
    rights = MigrationRights(
        state=deps.state,
        identities=access.identities,
        commands=access.install_commands,
        authorization=authorization,
        permissions=permissions,
    )
    sync_rules = SyncRules(
        deps=deps,
        store=store,
        permissions=permissions,
        impact=impact,
        endpoints=endpoints,
        name_verifier=name_verifier,
        name_grants=NameGrants(deps=deps, reports=core.host_reports),
    )
    name_changes = NameChanges(
        deps=deps,
        rights=rights,
        rules=sync_rules,
        planner=planner,
        certificates=core.certificates.actions,
        authorization=authorization,
        deletion=core.certificates.deletion,
        preflight=preflight,
        audit=core.audit,
        omitted_names=core.orders.omitted_names,
    )
    removals = SyncRemovals(
        deps=deps,
        rights=rights,
        rules=sync_rules,
        enrollment=enrollment,
        tokens=access.tokens,
        deletion=core.certificates.deletion,
        restoration=core.certificates.restoration,
        audit=core.audit,
    )
    rolled_back = RolledBackCertificates(
        deps=deps,
        store=store,
        certificates=core.certificates.actions,
        archive=core.revocation.archive,
        restoration=core.certificates.restoration,
        audit=core.audit,
    )
    orders = MigrationOrders(
        store=store,
        rights=rights,
        planner=planner,
        changes=changes,
        sync_rules=sync_rules,
        name_changes=name_changes,
        rolled_back=rolled_back,
        jobs=deps.jobs,
        host_keys=core.certificates.host_keys,
        host_csrs=core.orders.host_csrs,
        certificates=core.certificates.actions,
        authorization=authorization,
        deletion=core.certificates.deletion,
        preflight=preflight,
        audit=core.audit,
    )
    grants = MigrationGrants(
        deps=deps,
        store=store,
        rights=rights,
        orders=orders,
        sync_rules=sync_rules,
        removals=removals,
        host_keys=core.certificates.host_keys,
        enrollment=enrollment,
        tokens=access.tokens,
        deletion=core.certificates.deletion,
        impact=impact,
        audit=core.audit,
    )
    waiting = WaitingProposals(deps, store, rights)
    deps.tasks.add_subscriptions(waiting.table.subscribed)
    deps.tasks.on_leader.add_periodic_worker(
        _COMPARISON_INTERVAL_SECONDS, "waiting proposals", waiting.compare_with_storage
    )
    key_moves = KeyMoves(
        deps=deps,
        certificates=core.certificates,
        orders=core.orders,
        budgets=core.limits.budgets,
        reports=core.host_reports,
        token_users=core.token_users,
        sync_rules=sync_rules,
    )
    automatic_budget = AutomaticSyncBudget(deps, core.limits)
    store.add_listener(automatic_budget.release_ended_orders)
    return MigrationServices(
        automatic_budget=automatic_budget,
        key_moves=key_moves,
        waiting=waiting,
        changes=changes,
        store=store,
        planner=planner,
        rights=rights,
        orders=orders,
        grants=grants,
        sync_rules=sync_rules,
        removals=removals,
    )
