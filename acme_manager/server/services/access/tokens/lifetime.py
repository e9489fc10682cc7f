"""The rules for a token's end date: a team's maximum lifetime, who may omit the date, and how the date is moved."""

from __future__ import annotations

from datetime import datetime, timedelta

import attrs

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.access.holder import MachineKind, TokenHolder
from acme_manager.domain.access.origin import CreatorRole, CredentialOrigin
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import (
    NEVER_EXPIRES,
    Token,
    compute_latest_token_expiry,
    format_token_expiry,
    parse_token_expiry,
    set_machine_kind,
    set_token_renewal_period,
)

LIMITED_MACHINE_DAYS = 730
"""The longest lifetime of a machine token whose creator must give an end date, and of host tokens before format 32."""
YEAR_DAYS = 365
"""The default period of an extension or a renewal, and the default lifetime of a token for one certificate."""
LEGACY_HOST_SECRET_DAYS = 90
"""The lifetime of each secret of a host token before format 32."""


def allows_lasting_tokens(team: Team, origin: CredentialOrigin) -> bool:
    """Return True if a person may create machine tokens for a team that never expire."""
    return not team.max_token_days and (origin.role is CreatorRole.ADMINISTRATOR or team.allow_lasting_tokens)


def check_member_lifetime(team: Team, token: Token, now: datetime) -> None:
    """Raise InvalidRequest if a token lasts so long that a team member may not obtain its secret."""
    if token.rules.is_lasting and team.allow_lasting_tokens:
        return
    if token.expires == NEVER_EXPIRES:
        raise InvalidRequest(
            "a team's token must expire: in the token's form, enter a duration such as 90d in 'Valid for'. Only an "
            "administrator can create or rotate a token that never expires, or allow that for the team's machines",
            "duration",
        )
    remaining = parse_token_expiry(token.expires) - now
    if token.rules.is_lasting and not team.max_token_days and remaining > timedelta(days=LIMITED_MACHINE_DAYS):
        raise InvalidRequest(
            f"a team's machine token can be valid for at most {LIMITED_MACHINE_DAYS} days: enter a shorter duration in "
            "'Valid for', or ask an administrator to allow lasting tokens for the team",
            "duration",
        )


def extend_end_date(token: Token, end: datetime | None) -> Token:
    """Return a token with a later end date, or with none. Secrets that were superseded stay invalid.

    A host's token that outlasts its renewal period becomes an agent token, so that its secret keeps rotating. Raises
    InvalidRequest.
    """
    current_end = parse_token_expiry(token.expires)
    if end is not None and end < current_end:
        validity = "never expires" if token.expires == NEVER_EXPIRES else f"is valid until {current_end:%Y-%m-%d}"
        raise InvalidRequest(
            f"the token {validity}, so this duration would not extend it. To shorten a token, rotate the token with a "
            "new duration",
            "duration",
        )
    outlasts_renewals = end is None or end >= compute_latest_token_expiry(token)
    if token.holder is TokenHolder.LEGACY_AGENT and token.renewal and token.renewal.until and outlasts_renewals:
        token = set_machine_kind(token, MachineKind.AGENT)
    return attrs.evolve(token, expires=format_token_expiry(end))


def apply_renewal_period(token: Token, until: datetime | None, period: str, now: datetime) -> Token:
    """Return a token that its holder can use until this time, or that can no longer be renewed (None).

    For a machine token, the result is the same end of access as for the renewable host tokens of earlier releases.
    """
    if token.rules.is_lasting and until is not None:
        return attrs.evolve(token, expires=format_token_expiry(until))
    if token.rules.rotates_secret:
        end = min(parse_token_expiry(token.expires), now + timedelta(days=LEGACY_HOST_SECRET_DAYS))
        return attrs.evolve(token, machine="", expires=format_token_expiry(end), duration=f"{LEGACY_HOST_SECRET_DAYS}d")
    return set_token_renewal_period(token, until, period)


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
