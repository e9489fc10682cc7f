"""Builds the access services and registers their background tasks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import attrs

from acme_manager.common.ports.acme_clients import AcmeClientAdministration
from acme_manager.domain.access.throttle import FailedAuthenticationThrottle
from acme_manager.domain.relations import Relation
from acme_manager.server.oidc.providers import OidcClientCache
from acme_manager.server.services.access.api_keys.audit import ApiKeyChangeAuditor
from acme_manager.server.services.access.freshness import AccessFreshness
from acme_manager.server.services.access.install_commands import InstallCommands
from acme_manager.server.services.access.invitations import InvitationStore
from acme_manager.server.services.access.offboarding.access_review import (
    AccessReviewer,
    RevocationAnalyzer,
    TokenUserLookup,
)
from acme_manager.server.services.access.offboarding.offboarded_users import OffboardedUsers
from acme_manager.server.services.access.offboarding.service import (
    PENDING_OFFBOARDINGS,
    Offboarding,
    WaitingOrderCanceller,
)
from acme_manager.server.services.access.pending_requests import PendingRequests
from acme_manager.server.services.access.restore_review import RestoreReviews
from acme_manager.server.services.access.sessions.service import WebSessions
from acme_manager.server.services.access.teams.deletion import TeamDeletion
from acme_manager.server.services.access.teams.owners import OwnerDirectory
from acme_manager.server.services.access.teams.store import TeamStore
from acme_manager.server.services.access.tokens.cleanup import ExpiredTokenCleaner
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.access.users.management import UserManagement, UserStatus
from acme_manager.server.services.access.users.store import User, UserDirectory
from acme_manager.server.services.activity.wiring import ActivityServices
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.backup.revoked_credentials import RevokedCredentials
from acme_manager.server.services.certificate_store.pending_csrs import PendingCsrStore
from acme_manager.server.services.revocation.wiring import RevocationServices
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.identities import Identities

_API_KEY_AUDIT_INTERVAL_SECONDS = 30.0  # a run reads one record


@attrs.frozen(kw_only=True, eq=False, repr=False)
class AccessServices:
    """The services for authentication and authorization."""

    owners: OwnerDirectory
    identities: Identities
    teams: TeamStore
    team_deletion: TeamDeletion
    tokens: Tokens
    freshness: AccessFreshness
    failed_api_key_attempts: FailedAuthenticationThrottle
    sessions: WebSessions
    oidc: OidcClientCache
    invitations: InvitationStore  # of nodes
    install_commands: InstallCommands
    offboarding: Offboarding
    offboarded_users: OffboardedUsers
    reviewer: AccessReviewer
    users: UserManagement
    user_directory: UserDirectory
    restore_reviews: RestoreReviews


def build_access_services(  # noqa: PLR0913 one parameter for each dependency
    deps: NodeDeps,
    audit: AuditLog,
    activity: ActivityServices,
    revocation: RevocationServices,
    *,
    owners: OwnerDirectory,
    teams: TeamStore,
    tokens: Tokens,
    token_users: TokenUserLookup,
    users: OffboardedUsers,
    restore_reviews: RestoreReviews,
    remove_approval_requests: Callable[[str], Awaitable[None]],
    acme_clients: AcmeClientAdministration,
    analyze_revocations: RevocationAnalyzer,
    cancel_waiting_orders: WaitingOrderCanceller,
) -> AccessServices:
    """Build the remaining access services, and bundle them with the parts that were built earlier."""
    context = deps.context
    storage = deps.storage
    ring = deps.ring
    state = deps.state
    tasks = deps.tasks
    clock = context.clock
    freshness = AccessFreshness(deps, tokens, teams)
    sessions = WebSessions(deps, tokens, freshness, users)
    token_cleaner = ExpiredTokenCleaner(tokens, ring, context.registry, audit, analyze_revocations)
    api_key_auditor = ApiKeyChangeAuditor(deps, audit)

    tasks.add_subscriptions(sessions.revocations.watch_peer_logouts)
    tasks.add_subscriptions(partial(restore_reviews.watch_reviews, sessions.request_key_reload))
    tasks.on_every_node.add_loops(tasks.delay_until_state_loaded(sessions.run_key_refresh_loop))
    tasks.on_every_node.add_periodic_worker(
        context.flags.check_token_interval, "token expiry", token_cleaner.report_and_remove_expired
    )
    tasks.on_leader.add_periodic_worker(_API_KEY_AUDIT_INTERVAL_SECONDS, "API keys", api_key_auditor.audit_key_changes)
    tasks.map_cleanups.append(sessions.revocations.prune_shared_map)
    invitations = InvitationStore(storage=storage, clock=clock, prefix=deps.certificate_prefix)
    install_commands = InstallCommands(invitations=invitations, sessions=sessions)
    deps.references.add_storage_lookup(Relation.INSTALL_COMMAND_OF_TEAM, install_commands.list_ids_of_owner)
    csrs = PendingCsrStore(deps)
    deps.references.add_storage_lookup(Relation.PENDING_CSR_OF_TEAM, csrs.list_certificate_keys)
    directory = UserDirectory(deps)

    def has_valid_key_or_link(user: User) -> bool:
        return invited_users.get_status(user) in {UserStatus.ACTIVE, UserStatus.INVITED}

    reviewer = AccessReviewer(
        deps=deps,
        token_users=token_users,
        users=directory,
        has_valid_key_or_link=has_valid_key_or_link,
        audit=audit,
        acme_clients=acme_clients,
        install_commands=install_commands,
        unrevoked=revocation.unrevoked,
        shared_keys=revocation.shared_keys,
        fetches=activity.fetches,
        analyze_revocations=analyze_revocations,
        csrs=csrs,
    )
    invited_users = UserManagement(
        deps=deps, directory=directory, sessions=sessions, offboarded=users, reviewer=reviewer
    )
    return AccessServices(
        users=invited_users,
        user_directory=directory,
        offboarded_users=users,
        reviewer=reviewer,
        owners=owners,
        identities=teams.identities,
        team_deletion=TeamDeletion(
            state=state,
            token_ids_by_team=deps.references.follow(Relation.TOKEN_OF_TEAM),
            teams=teams,
            tokens=tokens,
            remove_approval_requests=remove_approval_requests,
            install_commands=install_commands,
            audit=audit,
        ),
        teams=teams,
        tokens=tokens,
        freshness=freshness,
        failed_api_key_attempts=FailedAuthenticationThrottle(),
        sessions=sessions,
        oidc=OidcClientCache(clock),
        invitations=invitations,
        install_commands=install_commands,
        offboarding=Offboarding(
            deps=deps,
            audit=audit,
            pending=PendingRequests(deps, PENDING_OFFBOARDINGS),
            revoked=RevokedCredentials(deps),
            cancel_waiting_orders=cancel_waiting_orders,
            users=users,
            invited_users=invited_users,
            directory=directory,
            reviewer=reviewer,
            csrs=csrs,
            tokens=tokens,
            invitations=invitations,
            acme_clients=acme_clients,
        ),
        restore_reviews=restore_reviews,
    )
