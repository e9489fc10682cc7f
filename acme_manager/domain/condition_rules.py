"""The rules that determine a certificate's condition (condition.py), most urgent first.

No rule has a fixed number of days: what is early or late depends on the renewal window, so that the rules work for
lifetimes of 6 days and of 398.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime

from msgspec.structs import replace

from acme_manager.domain.condition import SHOWN_FOR, Attempt, Code, Condition, ConditionFacts, Remedy, Tone
from acme_manager.domain.host_report import HostUse, advice_on
from acme_manager.domain.request import listed
from acme_manager.domain.runbook import runbook
from acme_manager.errors import LEADERS_LOG


def condition(facts: ConditionFacts, now: datetime) -> Condition:
    """Return the most urgent condition that applies."""
    candidates = (rule(facts, now) for rule in _RULES)
    result = next(candidate for candidate in candidates if candidate is not None)
    if facts.life is not None and facts.life.end <= now:
        result = _expired(result, renewable=not facts.client)
    until = min((at for at in facts.boundaries() if at is not None and at > now), default=None)
    return replace(result, until=until, under_way=facts.running(now))


def failed_request(attempt: Attempt, now: datetime) -> Condition | None:
    """Return the condition after a failed request, with or without a certificate; None if the failure is too old.

    A manual removal from storage counts too, because the certificate may have to be requested again.
    """
    failed_at = attempt.failed_at
    if failed_at is None or not failed_at <= now < failed_at + SHOWN_FOR:
        return None
    if attempt.outcome == "removed":
        return _REMOVED
    runbook_key = _runbook_key(attempt.runbook_key, attempt.cause)
    if attempt.outcome == "failed":
        sentence = attempt.error or LEADERS_LOG
        advice = _advice_on_request(runbook_key)
    else:
        sentence = "it was interrupted because a node stopped"
        advice = "Request the certificate again."
    return Condition(
        code=Code.REQUEST_FAILED,
        tone=Tone.WARN,
        sentence=f"The last request failed: {sentence}",
        remedy=Remedy.DNS if _button(attempt.cause) is Remedy.DNS else Remedy.CHANGE,
        advice=advice,
        runbook_key=runbook_key,
        cause=attempt.cause,
        error=attempt.error,
    )


def _runbook_key(specific: str, cause: str) -> str:
    """Return the key of the entry with the advice for a failure. A later release may have recorded unknown keys."""
    return next((key for key in (specific, cause) if key in runbook()), "")


def _advice_on_request(runbook_key: str) -> str:
    """Return the advice for a failed request, which is not retried automatically."""
    entry = runbook().get(runbook_key)
    if entry is None:
        return "Try again."
    return entry.for_everybody if entry.user_advice else f"{entry.advice} Then try again."


def _button(cause: str) -> Remedy:
    return _BUTTONS.get(cause, Remedy.CHANGE if cause in runbook() else Remedy.RENEW)


def _expired(why: Condition, *, renewable: bool) -> Condition:
    is_unexplained = why.code in {Code.LATE, Code.ARRIVING, Code.ISSUED, Code.UNSEEN, Code.FINE}
    if renewable and (is_unexplained or why.code is Code.DUE):
        why = replace(why, advice=why.advice or _RENEW_NOW, remedy=Remedy.RENEW)
    sentence = EXPIRED_SENTENCE if is_unexplained else f"{EXPIRED_SENTENCE} {why.sentence}"
    return replace(why, code=Code.EXPIRED, tone=Tone.BAD, sentence=sentence)


def _failing(facts: ConditionFacts, now: datetime) -> Condition | None:
    renewal = facts.renewal
    if not renewal.error:
        return None
    advice = _RENEW_NOW
    runbook_key = _runbook_key(renewal.runbook_key, renewal.cause)
    if runbook_key:
        entry = runbook()[runbook_key]
        advice = f"The renewal is retried automatically. {entry.for_operators}" if entry.user_advice else entry.advice
    summary = "The renewal could not be attempted" if not renewal.failures else "The renewal is failing"
    rate_limit_note = f"The renewal is waiting for a CA rate limit: {renewal.waits_for}. " if renewal.waits_for else ""
    return Condition(
        code=Code.FAILING,
        tone=_tone(facts, now),
        sentence=f"{rate_limit_note}{summary}: {renewal.error}",
        remedy=_button(renewal.cause),
        advice=advice,
        runbook_key=runbook_key,
        cause=renewal.cause,
        cure=renewal.cure,
        error=renewal.error,
        failures=renewal.failures,
        next_try=renewal.retry_at,
    )


def _no_issuer(facts: ConditionFacts, now: datetime) -> Condition | None:
    if facts.configured:
        return None
    due = facts.plan is not None and facts.plan.due <= now
    return Condition(
        code=Code.NO_ISSUER,
        tone=Tone.BAD if due else Tone.WARN,
        sentence=f"The issuer '{facts.issuer}' is not configured, so the certificate will not be renewed.",
        remedy=Remedy.ISSUER,
        advice="Ask an administrator to add the issuer to `config.yml` on all nodes, or to move its certificates to "
        "another issuer on the Bulk operations page.",
    )


def _renewing(facts: ConditionFacts, now: datetime) -> Condition | None:
    if facts.attempt is None or not facts.running(now):
        return None
    return Condition(
        code=Code.RENEWING, tone=Tone.BUSY, sentence=f"An order is in progress ({facts.attempt.reason or 'requested'})."
    )


def _revoked(facts: ConditionFacts, _now: datetime) -> Condition | None:
    if not facts.revoked:
        return None
    sentence = "The certificate was revoked because its private key may be compromised. It needs a new key."
    return _new_key(Code.REVOKED, sentence, facts)


def _key_disclosed(facts: ConditionFacts, _now: datetime) -> Condition | None:
    if not facts.disclosed:
        return None
    sentence = "The certificate's private key was pasted into a request, where others could read it."
    return _new_key(Code.KEY_DISCLOSED, sentence, facts)


def _new_key(code: Code, sentence: str, facts: ConditionFacts) -> Condition:
    remedy = Remedy.RENEW
    advice = runbook()["disclosed"].advice
    if facts.client:
        remedy = Remedy.HOSTS
        advice = (
            "Make the ACME client order a new certificate with a new key, or delete the certificate if it is unused."
        )
    elif facts.host_key:
        remedy = Remedy.CHANGE
        advice = _NEW_KEY_AFTER_REVOCATION if facts.revoked else _NEW_KEY_AFTER_EXPOSURE
    return Condition(code=code, tone=Tone.BAD, sentence=sentence, remedy=remedy, advice=advice, runbook_key="disclosed")


def _waiting(facts: ConditionFacts, now: datetime) -> Condition | None:
    plan = facts.plan
    limit = facts.renewal.waits_for
    if plan is None or facts.client:  # the server's rate limits and calendar don't delay an ACME client
        return None
    if limit and plan.due <= now:
        return Condition(
            code=Code.WAITING,
            tone=Tone.BAD if now >= plan.end else Tone.BUSY,
            sentence=f"The renewal is due, and is waiting for a CA rate limit: {limit}.",
        )
    if plan.code == "calendar" and plan.end <= now < plan.due:
        sentence = "The renewal window has passed. The renewal is waiting until the renewal calendar allows it."
        return Condition(code=Code.WAITING, tone=Tone.WARN, sentence=sentence, remedy=Remedy.RENEW, advice=_RENEW_NOW)
    return None


def _late(facts: ConditionFacts, now: datetime) -> Condition | None:
    if facts.late is None or now < facts.late:
        return None
    sentence = "The renewal window has passed, but the certificate has not been renewed."
    remedy = Remedy.RENEW
    advice = "Renew the certificate now, and ask an administrator to check the Cluster page for a failing worker."
    if facts.client:
        sentence = "The renewal window has passed, but the ACME client has not renewed the certificate."
        remedy = Remedy.HOSTS
        advice = runbook()["client"].advice
    runbook_key = "client" if facts.client else "late"
    return Condition(
        code=Code.LATE, tone=Tone.BAD, sentence=sentence, remedy=remedy, advice=advice, runbook_key=runbook_key
    )


def _behind(facts: ConditionFacts, now: datetime) -> Condition | None:
    overdue = {status: names for status, names in facts.hosts.items() if facts.is_behind(status, now)}
    if not overdue:
        return None
    outdated_hosts = [
        name for status, names in overdue.items() if status.old for name in names if name not in facts.never_delivered
    ]
    unserved_hosts = [*overdue.get(HostUse.NOT_SERVED, ()), *facts.never_delivered]
    expired = facts.predecessor_end is not None and facts.predecessor_end <= now
    sentences = (
        f"The previous certificate is still served by {listed(outdated_hosts)}." if outdated_hosts else "",
        f"A certificate that is still being served expired on {facts.predecessor_end:%Y-%m-%d %H:%M} UTC."
        if expired
        else "",
        f"The certificate is not served by {listed(unserved_hosts)}." if unserved_hosts else "",
    )
    if HostUse.OLD_SERVED in overdue:
        code = Code.OLD_SERVED
    elif outdated_hosts:
        code = Code.NOT_INSTALLED
    else:
        code = Code.NOT_SERVED
    return Condition(
        code=code,
        tone=facts.tone_of_hosts(now),
        sentence=" ".join(filter(None, sentences)),
        remedy=Remedy.HOSTS,
        advice=advice_on(overdue),
        runbook_key=next(status.value for status in HostUse if status in overdue),
    )


def _request_failed(facts: ConditionFacts, now: datetime) -> Condition | None:
    due = facts.plan is not None and facts.plan.due <= now and not facts.client  # then it is retried automatically
    restored = facts.attempt is not None and facts.attempt.outcome == "removed"
    return None if facts.attempt is None or due or restored else failed_request(facts.attempt, now)


def _held(facts: ConditionFacts, now: datetime) -> Condition | None:
    if not facts.held:
        return None
    sentence = f"Automatic renewal is on hold: {facts.held}."
    advice = (
        "Wait for the bulk operation to finish. An administrator can resume or abort it on the Bulk operations page."
    )
    return Condition(code=Code.HELD, tone=_tone(facts, now), sentence=sentence, remedy=Remedy.OPERATION, advice=advice)


def _due(facts: ConditionFacts, now: datetime) -> Condition | None:
    if facts.plan is None or facts.plan.due > now:
        return None
    sentence = "The renewal is due and about to start."
    if facts.client:
        sentence = "The renewal is due. The ACME client should renew the certificate at one of its next runs."
    return Condition(code=Code.DUE, tone=Tone.BUSY, sentence=sentence)


def _unknown(facts: ConditionFacts, _now: datetime) -> Condition | None:
    if facts.life is not None:
        return None
    sentence = "The certificate's stored record has no readable expiry date, so it is not renewed automatically."
    advice = "Renew the certificate manually once to repair the record."
    return Condition(code=Code.UNKNOWN, tone=Tone.WARN, sentence=sentence, remedy=Remedy.RENEW, advice=advice)


def _arriving(facts: ConditionFacts, now: datetime) -> Condition | None:
    if facts.seen or facts.settled is None or facts.has_settled(now):
        return None
    if not facts.hosts:
        return Condition(
            code=Code.ISSUED,
            tone=Tone.QUIET,
            sentence="The certificate is new, and no host has reported installing it yet.",
        )
    pending_hosts = [name for status, names in facts.hosts.items() if status.wrong for name in names]
    hosts = listed(pending_hosts) if pending_hosts else "its hosts"
    sentence = (
        f"The certificate is being deployed to {hosts}. This should finish by {facts.settled:%Y-%m-%d %H:%M} UTC."
    )
    return Condition(code=Code.ARRIVING, tone=Tone.BUSY, sentence=sentence)


def _served(facts: ConditionFacts, _now: datetime) -> Condition:
    renewal_note = "An ACME client renews this certificate." if facts.client else "It will be renewed automatically."
    if facts.seen:
        return Condition(code=Code.FINE, tone=Tone.GOOD, sentence=f"The certificate is deployed. {renewal_note}")
    if facts.client:  # agents report only the certificates that they manage
        return Condition(code=Code.UNSEEN, tone=Tone.QUIET, sentence=renewal_note)
    sentence = f"No agent has verified in the last 24 hours that the certificate is being served. {renewal_note}"
    return Condition(code=Code.UNSEEN, tone=Tone.QUIET, sentence=sentence, advice=_LOOK)


_RULES: tuple[Callable[[ConditionFacts, datetime], Condition | None], ...] = (
    _revoked,
    _failing,
    _no_issuer,
    _renewing,
    _key_disclosed,
    _waiting,
    _late,
    _behind,
    _request_failed,
    _held,
    _due,
    _unknown,
    _arriving,
    _served,
)

_REMOVED = Condition(
    code=Code.REMOVED,
    tone=Tone.WARN,
    sentence="The certificate is missing from storage, but was not deleted through this server.",
    remedy=Remedy.CHANGE,
    advice="If the certificate is still needed, restore its secret in Vault, or request the certificate again.",
)
_BUTTONS = {
    **dict.fromkeys(("caa", "dns", "credentials", "unknown_zone", "challenge"), Remedy.DNS),
    **dict.fromkeys(("rate_limit", "storage", "cluster"), Remedy.NONE),
    **dict.fromkeys(("ca_unavailable", "timeout", "paused", "internal"), Remedy.RENEW),
    **dict.fromkeys(("account", "private_ca"), Remedy.ISSUER),
    "wrong_certificate": Remedy.RENEW,
}
_LOOK = (
    "To verify the deployment, run an agent on the host. If the certificate is served on another address, set 'check' "
    "in the agent's configuration to that address."
)
_NEW_KEY_AFTER_REVOCATION = (
    "If an agent manages the key, it generates a new key at its next run. Otherwise, generate a new key on the host, "
    "then edit the certificate and paste the new CSR."
)
_NEW_KEY_AFTER_EXPOSURE = (
    "If an agent manages the key, choose Replace key. Otherwise, generate a new key on the host, then edit the "
    "certificate, paste the new CSR, and choose to revoke the previous certificate."
)
EXPIRED_SENTENCE = "The certificate has expired."
_RENEW_NOW = "Renew the certificate now, or wait for the next automatic attempt."


def _tone(facts: ConditionFacts, now: datetime) -> Tone:
    return Tone.BAD if facts.closes is not None and now >= facts.closes else Tone.WARN
