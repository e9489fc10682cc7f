"""Makes the parts of this package, and says what a node does with them by itself."""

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

_KEYS_INTERVAL = 30.0  # seconds; a run reads one record
_HOSTS_INTERVAL = 3600.0  # seconds; mostly there is nothing to do


@attrs.frozen(kw_only=True, eq=False, repr=False)
class AccessServices:
    """Who may do what."""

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
    """Make what lets people and programs in."""
    context, storage, ring, state, duties = base.context, base.storage, base.ring, base.state, base.duties
    settings, clock = context.settings, context.clock
    owners = Owners(state, settings)
    teams, tokens = Teams(base, owners), Tokens(base, owners)
    approvals = Approvals(base, teams)
    sessions = Sessions(base, tokens)
    expiry = TokenExpiry(tokens, ring, context.registry, audit)
    host_tokens = HostTokens(base=base, tokens=tokens)
    api_keys = KeyChanges(base, audit)

    duties.follow(sessions.ended.following)
    duties.always.run(duties.once_loaded(sessions.run))
    duties.always.every(context.flags.check_token_interval, "token expiry", expiry.look)
    duties.leading.every(_KEYS_INTERVAL, "API keys", api_keys.run_once)
    duties.leading.every(_HOSTS_INTERVAL, "tokens of hosts", host_tokens.run_once)
    duties.upkeep += (sessions.ended.forget, approvals.remove_expired)
    duties.loaders.append(approvals.load)
    duties.kept.append(LEGACY_PREFIX)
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
        host_tokens=host_tokens,
    )
