"""The rule for tokens that expire soon, and for expired tokens on which a host or client still depends."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta

import msgspec
from msgspec.structs import replace

from acme_manager.common.portable.object_ids import append_owner, shorten_id
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import (
    EXPIRY_NOTICE,
    Token,
    compute_expiry_notice_time,
    compute_latest_token_expiry,
    estimate_secret_creation_time,
    has_token_expired,
    is_token_short_lived,
    parse_token_expiry,
)
from acme_manager.domain.alerts.active_alert import describe_from_runbook
from acme_manager.domain.alerts.advice import fill_arguments
from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.alerts.text import AlertText
from acme_manager.domain.alerts.visibility import Reader, Subject
from acme_manager.domain.health.health import HealthProblem, HealthReason, SubjectKind, evaluate_health
from acme_manager.domain.health.reasons import ReasonCode
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.impact.model import Dependent, DependentKind, ImpactAction
from acme_manager.server.services.monitoring.alerts.node_state import NodeState
from acme_manager.server.services.monitoring.alerts.rules.token_replacement import Replacement, find_replacements

_RUNBOOK_KEY = "expiring token"
_MACHINE_NOTICE = timedelta(days=30)  # before an end date on which a host or an ACME client depends
_DEPENDENT_HEADINGS = {
    DependentKind.HOST: "Hosts",
    DependentKind.ACME_CLIENT: "ACME clients",
    DependentKind.API_CLIENT: "API clients",
}
_UNKNOWN_USAGE_NOTE = (
    "A newer token has the same rights, but it is unknown whether clients still use this token, because the records "
    "of its use are incomplete."
)
_MISSED_RENEWAL_NOTE = "A running agent renews its token automatically, but no agent has renewed this token in time."


class TokenExpiry(msgspec.Struct, ProblemFacts, frozen=True):
    """A token's expiry, with the hosts and clients that depend on the token."""

    token: Token
    expires_at: datetime
    dependents: Sequence[Dependent]

    @property
    def has_machines(self) -> bool:
        """Whether a host or an ACME client depends on the token."""
        return any(dependent.kind is not DependentKind.API_CLIENT for dependent in self.dependents)

    @property
    def is_final(self) -> bool:
        """Whether no renewal by the token's holder can postpone the expiry."""
        return compute_latest_token_expiry(self.token) == self.expires_at

    def needs_alert(self, now: datetime) -> bool:
        """Return True from the start of the notice period, and after the expiry for as long as dependents remain."""
        if self.expires_at <= now:
            return bool(self.dependents) and has_token_expired(self.token, now)  # unless the date is unreadable
        if is_token_short_lived(self.token) and not self.has_machines:
            return False
        notice = _MACHINE_NOTICE if self.has_machines and self.is_final else EXPIRY_NOTICE
        created_at = estimate_secret_creation_time(self.token, self.expires_at)
        return compute_expiry_notice_time(created_at, self.expires_at, notice) < now


async def find_expiring_tokens(state: NodeState) -> Iterable[Problem]:
    """Return the expiring and expired tokens whose users have not moved to another token, the earliest first."""
    tokens = state.cluster_state.token_index
    users = state.sources.token_dependents
    expiries = []
    async for token in CooperativeIterator(tokens.list_expiring_before(state.now + _MACHINE_NOTICE)):
        if not state.is_wanted(Subject(shared_with=(token.username,))):
            continue
        dependents = await users.list_dependents([token], ImpactAction.REVOKE)
        expiry = TokenExpiry(token, parse_token_expiry(token.expires), dependents)
        if expiry.needs_alert(state.now) and (dependents or not await users.has_former_users(token)):
            expiries.append(expiry)
    api_tokens = [expiry.token async for expiry in CooperativeIterator(expiries) if not expiry.has_machines]
    replacements = await find_replacements(api_tokens, tokens, state.sources.fetches)
    return [
        await _build_problem(state, expiry, replacements.get(expiry.token.id))
        async for expiry in CooperativeIterator(expiries)
        if replacements.get(expiry.token.id) is not Replacement.COMPLETE
    ]


async def _build_problem(state: NodeState, expiry: TokenExpiry, replacement: Replacement | None) -> Problem:
    token = expiry.token
    has_expired = expiry.expires_at <= state.now
    key = f"token {token.id}"
    name = f"{key} ({token.actor_label})" if token.actor_label else key
    date = f"{'expired' if has_expired else 'expires'} on {expiry.expires_at:%-d %b %Y}"
    dependents = _describe_dependents(expiry.dependents)
    sentences = [f"{'Since' if has_expired else 'After'} that date, requests with {name} are rejected.", *dependents]
    if replacement is Replacement.USAGE_UNKNOWN:
        sentences.append(_UNKNOWN_USAGE_NOTE)
    if not expiry.is_final:
        sentences.append(_MISSED_RENEWAL_NOTE)
    failure_times = [
        _predict_failure(state, dependent, expiry.expires_at)
        async for dependent in CooperativeIterator(expiry.dependents)
    ]
    # Only hosts and certificates report an outage that has begun. These problems are consequences of this problem.
    outage_at = min((time for time in failure_times if time > state.now), default=None)
    has_failed = any(time <= state.now for time in failure_times)
    is_lifetime_limited = bool(state.cluster_state.get_team(token.username).max_token_days)
    case = "machine" if expiry.has_machines and not is_lifetime_limited else ""
    reason = HealthReason(
        code=ReasonCode.ACCESS_EXPIRES,
        message=" ".join([f"The token {date}.", *dependents]),
        steps=fill_arguments(get_runbook_entry(_RUNBOOK_KEY).with_case(case).steps, {"TOKEN": token.id}),
        runbook_key=_RUNBOOK_KEY,
        outage_at=outage_at,
        alert_key=key,
        label="Token expired" if has_expired else "",
        is_critical=has_failed,
    )
    return Problem(
        key=key,
        code=_RUNBOOK_KEY,
        subject=Subject(ref=Ref(kind=ObjectKind.TOKEN, name=token.id, owner=token.username)),
        severity=Severity.BAD if has_failed else Severity.WARN,
        title=f"{append_owner('A token', token.username)} {date}",
        case=case,
        reason=" ".join(sentences),
        until=None if expiry.dependents else expiry.expires_at,
        outage_at=outage_at,
        escalated_at=expiry.expires_at if has_expired else None,
        affects=[_build_health_problem(state, token, reason)] if expiry.dependents else [],
        fix=Fix("tokens"),
        facts=expiry,
        describe=_describe,
    )


def _predict_failure(state: NodeState, dependent: Dependent, token_end: datetime) -> datetime:
    """Return when a dependent fails at the earliest: with its certificate's expiry, or else with the token's expiry."""
    certificate = state.cluster_state.certificates.get(dependent.certificate)
    validity = get_validity_period(certificate) if certificate else None
    if validity is None or dependent.outage_at is None:
        return token_end
    # Most ACME clients don't declare which versions they have replaced, so `outage_at` may be that of an old version.
    if dependent.kind is DependentKind.ACME_CLIENT:
        return max(token_end, validity.end)
    # For an expired version, `outage_at` is the time of the query, which is later than `state.now`.
    has_expired_version = dependent.outage_at <= state.sources.deps.clock.now()
    return token_end if has_expired_version else max(token_end, dependent.outage_at)


def _describe_dependents(dependents: Sequence[Dependent]) -> list[str]:
    """Return a sentence for each kind of dependent."""
    sentences = []
    for kind, heading in _DEPENDENT_HEADINGS.items():
        members = [dependent for dependent in dependents if dependent.kind is kind]
        if members:
            names = format_truncated_name_list(map(_format_dependent, members), len(members))
            sentences.append(f"{heading} that depend on the token: {names}.")
    return sentences


def _format_dependent(dependent: Dependent) -> str:
    if dependent.kind is DependentKind.ACME_CLIENT:
        return f"{dependent.name} for {shorten_id(dependent.certificate)}"
    return dependent.name


def _build_health_problem(state: NodeState, token: Token, reason: HealthReason) -> HealthProblem:
    return HealthProblem(
        kind=SubjectKind.TOKEN,
        id=token.id,
        title=token.token_name or token.purpose or token.id,
        owner=token.username,
        page="tokens" if state.reader.only_token_id is None else "./",
        health=evaluate_health([reason], state.now),
    )


def _describe(problems: Sequence[Problem], reader: Reader) -> AlertText:
    """Return the text, without a link for a reader who can't open the Tokens page."""
    text = describe_from_runbook(problems, reader)
    return text if reader.only_token_id is None else replace(text, page="")
