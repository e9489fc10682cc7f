"""Builds the access services and registers their background tasks."""

from __future__ import annotations

import attrs

from acme_manager.domain.throttle import Throttle
from acme_manager.oidc.providers import OpenIdProviders
from acme_manager.services.access.api_key_audit import KeyChanges
from acme_manager.services.access.approval_store import LEGACY_PREFIX
from acme_manager.services.access.approvals import Approvals
from acme_manager.services.access.enrollment import HostCodes, HostTokens
from acme_manager.services.access.invitations import Invitations
from acme_manager.services.access.owners import Owners
from acme_manager.services.access.sessions import Sessions
from acme_manager.services.access.team_deletion import TeamDeletion
from acme_manager.services.access.teams import Teams
from acme_manager.services.access.tokens import TokenExpiry, Tokens
from acme_manager.services.audit.log import Audit
from acme_manager.services.runtime.dependencies import Base

_KEYS_INTERVAL = 30.0  # a run reads one record
_HOSTS_INTERVAL = 3600.0  # most runs have nothing to do


@attrs.frozen(kw_only=True, eq=False, repr=False)
class AccessServices:
    """The services for authentication and authorization."""

    owners: Owners
    approvals: Approvals
    teams: Teams
    team_deletion: TeamDeletion
    tokens: Tokens
    wrong_api_keys: Throttle
    sessions: Sessions
    oidc: OpenIdProviders
    invitations: Invitations  # of nodes
    host_codes: HostCodes
    host_tokens: HostTokens


def make_access(base: Base, audit: Audit) -> AccessServices:
    """Build the access services and register their background tasks."""
    context = base.context
    storage = base.storage
    ring = base.ring
    state = base.state
    tasks = base.duties
    settings = context.settings
    clock = context.clock
    owners = Owners(state, settings)
    teams = Teams(base, owners)
    tokens = Tokens(base, owners)
    approvals = Approvals(base, teams)
    sessions = Sessions(base, tokens)
    token_cleaner = TokenExpiry(tokens, ring, context.registry, audit)
    host_token_binder = HostTokens(base=base, tokens=tokens)
    api_key_auditor = KeyChanges(base, audit)

    tasks.follow(sessions.ended.following)
    tasks.always.run(tasks.once_loaded(sessions.run))
    tasks.always.every(context.flags.check_token_interval, "token expiry", token_cleaner.look)
    tasks.leading.every(_KEYS_INTERVAL, "API keys", api_key_auditor.run_once)
    tasks.leading.every(_HOSTS_INTERVAL, "tokens of hosts", host_token_binder.run_once)
    tasks.upkeep += (sessions.ended.forget, approvals.remove_expired)
    tasks.loaders.append(approvals.load)
    tasks.kept.append(LEGACY_PREFIX)
    invitations = Invitations(storage=storage, clock=clock, prefix=base.prefix)
    return AccessServices(
        owners=owners,
        approvals=approvals,
        team_deletion=TeamDeletion(teams=teams, tokens=tokens, approvals=approvals),
        teams=teams,
        tokens=tokens,
        wrong_api_keys=Throttle(),
        sessions=sessions,
        oidc=OpenIdProviders(clock),
        invitations=invitations,
        host_codes=HostCodes(invitations=invitations, tokens=tokens, state=state),
        host_tokens=host_token_binder,
    )
