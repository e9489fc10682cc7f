"""A team's maximum token lifetime, which limits both a token's `duration` and its renewals."""

from __future__ import annotations

from datetime import datetime, timedelta

from acme_manager.domain.team import Team
from acme_manager.domain.token import Token, end_of, last_valid_time
from acme_manager.errors import InvalidRequest


def allowed_days(team: Team, days: int) -> int:
    """Return `days`, or the team's maximum token lifetime if that is shorter."""
    return min(days, team.max_token_days or days)


def check_lifetime(team: Team, token: Token, now: datetime) -> None:
    """Raise InvalidRequest if a token can be valid for longer than its team allows."""
    if not team.max_token_days:
        return
    for field, end in (("duration", end_of(token.expires)), ("renewable_for", last_valid_time(token))):
        if (end - now) / timedelta(days=1) > team.max_token_days:
            limit = f"can be valid for at most {team.max_token_days} days, including renewals: choose a shorter period"
            raise InvalidRequest(f"invalid '{field}' parameter: tokens of the team '{token.username}' {limit}", field)
