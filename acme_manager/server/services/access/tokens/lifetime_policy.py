"""Applies the rules of lifetime.py with the current teams, time and storage format."""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime

import attrs

from acme_manager.common.errors import Conflict
from acme_manager.domain.access.origin import (
    CredentialOrigin,
)
from acme_manager.domain.access.token import (
    NEVER_EXPIRES,
    Token,
    copy_token_validity,
    has_token_expired,
    set_machine_kind,
    set_token_renewal_period,
)
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.server.services.access.teams.store import TEAMS, describe_unreadable_team
from acme_manager.server.services.access.tokens.lifetime import (
    LIMITED_MACHINE_DAYS,
    allows_lasting_tokens,
    cap_token_days,
    check_token_lifetime,
)
from acme_manager.server.services.runtime.dependencies import NodeDeps


class TokenLifetimePolicy:
    """Chooses and checks the lifetimes of tokens."""

    def __init__(self, deps: NodeDeps) -> None:
        self._state = deps.state
        self._clock = deps.clock
        self._teams = deps.collections.open(TEAMS, deps.state.teams)

    def check_lifetime(self, token: Token) -> None:
        """Raise InvalidRequest if a token exceeds the maximum token lifetime of its team. Also raises Conflict."""
        if self._teams.is_unreadable(token.username):
            raise Conflict(describe_unreadable_team(token.username))
        check_token_lifetime(self._state.get_team(token.username), token, self._clock.now())

    def cap_token_days(self, owner: str, days: int) -> int:
        """Return `days`, or the maximum token lifetime of the owner's team if that is shorter."""
        return cap_token_days(self._state.get_team(owner), days)

    def apply_default_lifetime(self, params: TokenParams, days: int, renewable_days: int = 0) -> TokenParams:
        """Return `params` with `duration` and `renewable_for` set, as far as the team allows."""
        days = self.cap_token_days(params.username, days)
        renewable_days = self.cap_token_days(params.username, renewable_days)
        is_renewable = renewable_days > days
        return attrs.evolve(params, duration=f"{days}d", renewable_for=f"{renewable_days}d" if is_renewable else "")

    def may_create_lasting(self, owner: str, origin: CredentialOrigin) -> bool:
        """Return True if a person may create machine tokens for an owner that never expire. Raises StillStarting."""
        self._teams.require_loaded()
        return not self._teams.is_unreadable(owner) and allows_lasting_tokens(self._state.get_team(owner), origin)

    def apply_machine_lifetime(self, params: TokenParams, origin: CredentialOrigin) -> TokenParams:
        """Return the request for a machine token with the default lifetime for its creator and team."""
        if self.may_create_lasting(params.username, origin):
            return attrs.evolve(params, duration="")
        days = self._state.get_team(params.username).max_token_days or LIMITED_MACHINE_DAYS
        return attrs.evolve(params, duration=f"{days}d")

    def require_unexpired(self, token: Token) -> None:
        """Raise Conflict if a token has expired, before a change that keeps its expiry date."""
        if has_token_expired(token, self._clock.now()):
            raise Conflict(
                f"token '{token.id}' has expired, and this change would not extend it. An administrator can extend the "
                f"token with 'acme-manager token extend {token.id}'. For a new secret, select Replace "
                "on the Tokens page (`acme-manager token rotate TOKEN --duration DURATION`), or send PUT /api/v1/token "
                "with a new 'duration'"
            )

    def apply_validity(
        self,
        token: Token,
        old: Token | None,
        sent_fields: Collection[str],
        renewable_until: datetime | None,
        renewable_for: str,
    ) -> Token:
        """Return a token with the expiry date and renewal from the request if they were sent, or else from `old`.

        Raises Conflict if the token would stay expired, and InvalidRequest if it would exceed its team's limit.
        """
        if old is not None and "duration" not in sent_fields:
            self.require_unexpired(old)
            token = set_machine_kind(copy_token_validity(token, old), token.machine)
        elif old is not None and token.expires != NEVER_EXPIRES and not token.rules.is_lasting:
            token = attrs.evolve(copy_token_validity(token, old), expires=token.expires)
        if "renewable_for" in sent_fields:
            token = set_token_renewal_period(token, renewable_until, renewable_for)
        if old is None or old.username != token.username or "duration" in sent_fields or "renewable_for" in sent_fields:
            self.check_lifetime(token)
        return token
