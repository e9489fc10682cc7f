"""The rotation of an agent token's secret, which never locks out a host that is switched off.

The server asks for a renewal at each of these steps, so agents of all releases take part:

1. The agent exchanges its secret for the successor. Both secrets are now valid for as long as the token.
2. The agent renews with the successor, which confirms that the successor has arrived. The previous secret ends one
   interval later, so that a clone or a restored snapshot of the host can still catch up. Step 1 is then due again.

A shared token takes neither step, because one host can't confirm a secret for the other hosts.
"""

from __future__ import annotations

from datetime import datetime, timedelta

import attrs

from acme_manager.domain.access.token import (
    NEVER_EXPIRES,
    Token,
    TokenRenewalState,
    derive_next_secret,
    generate_token_secret,
    hash_secret,
    is_previous_secret,
    parse_token_expiry,
)
from acme_manager.domain.times import format_go_time, from_unix_milliseconds, to_unix_milliseconds

ROTATION_INTERVAL = timedelta(days=45)
_MAX_CLOCK_DIFFERENCE = timedelta(days=1)


def is_rotation_due(token: Token, secret: str, now: datetime, *, is_shared: bool) -> bool:
    """Return True if the holder of this valid secret should send a renewal request."""
    if is_previous_secret(token, secret):
        return True
    if is_shared:
        return False
    if token.renewal is None or not token.renewal.hash:
        return abs(now - from_unix_milliseconds(token.updated_at)) >= ROTATION_INTERVAL
    return _awaits_confirmation(token.renewal, now) or parse_token_expiry(token.renewal.earlier_expires) <= now


def rotate_if_due(token: Token, secret: str, now: datetime, *, is_shared: bool) -> tuple[Token, str]:
    """Take the step that is due for a valid secret, and return the token and the secret to use from now on."""
    if not is_rotation_due(token, secret, now, is_shared=is_shared):
        return token, secret
    renewal = token.renewal or TokenRenewalState(until="", key=generate_token_secret())
    next_secret = derive_next_secret(renewal, secret)
    if is_previous_secret(token, secret):
        return token, next_secret
    if _awaits_confirmation(renewal, now):
        confirmed = attrs.evolve(renewal, earlier_expires=format_go_time(now + ROTATION_INTERVAL))
        return attrs.evolve(token, renewal=confirmed), secret
    rotated = attrs.evolve(
        renewal,
        hash=hash_secret(next_secret),
        earlier_hash=renewal.hash or token.token_hash,
        earlier_expires=NEVER_EXPIRES,
    )
    return attrs.evolve(token, renewal=rotated, updated_at=to_unix_milliseconds(now)), next_secret


def _awaits_confirmation(renewal: TokenRenewalState, now: datetime) -> bool:
    """Return True if the previous secret has no end date, or has its date from a clock that was ahead."""
    return parse_token_expiry(renewal.earlier_expires) > now + ROTATION_INTERVAL + _MAX_CLOCK_DIFFERENCE
