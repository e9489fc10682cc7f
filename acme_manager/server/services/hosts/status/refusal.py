"""Finds out whether the server refuses a host's agent.

The answer follows from the tokens and from accepted reports. A refused request counts only if it has a secret that the
token once had, because anybody who knows a token's ID can send other requests.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from datetime import datetime
from typing import NamedTuple

from acme_manager.domain.access.token import Token, has_token_expired, parse_token_expiry
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.hosts.reports.record import OFFLINE_AFTER, UNVERIFIED_AFTER, HostReport
from acme_manager.server.services.state.tables import ObservableTable


class RefusalReason(enum.StrEnum):
    """Why an agent is refused. The values are the keys of runbook entries."""

    EXPIRED = "host token expired"
    SUPERSEDED = "host secret superseded"
    REVOKED = "host access revoked"


class Refusal(NamedTuple):
    """The refusal of an agent's token. `since` is None if no record says when the refusal began."""

    reason: RefusalReason
    token_id: str
    since: datetime | None = None

    @property
    def is_host_state_unknown(self) -> bool:
        """Whether the host may have older certificates than it has reported, as after a return to a snapshot."""
        return self.reason is RefusalReason.SUPERSEDED


def find_refusal(host: HostReport, tokens: ObservableTable[Token], now: datetime) -> Refusal | None:
    """Return why a host's agent is refused; None if the agent has a valid secret, as far as the server knows.

    If only some of a host's agents are refused, the host counts as refused once an agent's reports are overdue.
    """
    refusals = [_check_token(host, token_id, tokens.get(token_id), now) for token_id in host.current_senders]
    has_overdue_agent = bool(host.earlier) and from_unix_milliseconds(host.oldest_report_time) < now - OFFLINE_AFTER
    newest_first = filter(None, reversed(refusals))
    if all(refusals):
        return next(newest_first, None)
    if has_overdue_agent:
        return next((refusal for refusal in newest_first if not _is_from_before_rebuild(host, refusal.token_id)), None)
    return None


def _is_from_before_rebuild(host: HostReport, token_id: str) -> bool:
    """Return True for the token of a machine that another machine has replaced. No agent sends that token any more."""
    if host.machine is None or host.machine.token_id == token_id:
        return False
    return any(replaced_token_id == token_id for _, replaced_token_id in host.machine.replaced)


def is_refused_while_running(host: HostReport, refusal: Refusal | None) -> bool:
    """Return True if an agent is refused, and is not known to have stopped before the refusal began."""
    if refusal is None:
        return False
    if refusal.since is None or not host.disconnected_at:
        return True
    return refusal.since <= from_unix_milliseconds(host.disconnected_at)


def iter_refusal_transition_times(host: HostReport, tokens: ObservableTable[Token]) -> Iterator[float]:
    """Yield the Unix times at which the host's tokens expire."""
    for token in filter(None, map(tokens.get, host.current_senders)):
        yield parse_token_expiry(token.expires).timestamp()


def _check_token(host: HostReport, token_id: str, token: Token | None, now: datetime) -> Refusal | None:
    if token is None:
        return Refusal(RefusalReason.REVOKED, token_id)
    # An agent that has just been given the new secret needs some time to report with that secret.
    is_absent = host.disconnected_at or from_unix_milliseconds(host.oldest_report_time) < now - UNVERIFIED_AFTER
    is_secret_from_person = token.renewal is None or not token.renewal.hash
    replaced_at = from_unix_milliseconds(token.updated_at)
    reported_at = from_unix_milliseconds(host.sender_times.get(token_id, host.at))
    if is_absent and is_secret_from_person and reported_at < replaced_at <= now:
        return Refusal(RefusalReason.SUPERSEDED, token_id, replaced_at)
    if has_token_expired(token, now):
        return Refusal(RefusalReason.EXPIRED, token_id, parse_token_expiry(token.expires))
    if is_absent and host.sent_superseded_secret:
        return Refusal(RefusalReason.SUPERSEDED, token_id)
    return None
