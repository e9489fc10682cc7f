"""A team's maximum token lifetime, which limits both a token's `duration` and its renewals."""

from __future__ import annotations

from datetime import datetime, timedelta

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import Token, compute_latest_token_expiry, parse_token_expiry


def cap_token_days(team: Team, days: int) -> int:
    """Return `days`, or the team's maximum token lifetime if that is shorter."""
    return min(days, team.max_token_days or days)


def check_token_lifetime(team: Team, token: Token, now: datetime) -> None:
    """Raise InvalidRequest if a token can be valid for longer than its team allows."""
    if not team.max_token_days:
        return
    for field, end in (
        ("duration", parse_token_expiry(token.expires)),
        ("renewable_for", compute_latest_token_expiry(token)),
    ):
        if (end - now) / timedelta(days=1) > team.max_token_days:
            limit = f"can be valid for at most {team.max_token_days} days, including renewals: choose a shorter period"
            raise InvalidRequest(f"invalid '{field}' parameter: tokens of the team '{token.username}' {limit}", field)
