"""Decides which alert notifications are due: one when an alert starts, even if it flaps, and one when it is resolved.

A NotificationState records the notifications of one receiver. The leader writes to storage before it sends a
notification, and again after delivery. The next leader therefore repeats any notification that may have been lost. The
repetition has the same ID, because IDs are derived from the state.

A receiver's address may have several targets, and no target gets a delivered notification twice. A target that missed a
notification is tracked separately until it has caught up, with its own state and its own backoff.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, tzinfo

import msgspec
from msgspec.structs import replace

from acme_manager.domain.clock_skew import waits
from acme_manager.domain.condition import Tone
from acme_manager.domain.runbook import link_to
from acme_manager.util.backoff import Pauses

OVER = "-over"  # all notification IDs of one alert are equal up to the first dash
DIGEST = "digest"  # represents the monthly digest among the alert keys
LONGEST_PAUSE = 3600.0
_DAY = 86400.0
_RESTS = Pauses(10.0, 3600.0)  # between notifications about an alert that has become worse
_MOST_APART = 10  # of one kind; if more are due together, they are merged
_LISTED = 50  # per notification
_MOST_PROBLEMS = 200  # per receiver, because the state is part of a storage record
_LONGEST_TITLE = 200
_TIMES = ("since", "gone", "tried", "told", "over")
_DIGEST_HOUR = 8
_PAGE_NAMES = {"findings": "Discovery", "operations": "Bulk operations", "operation": "Bulk operation"}


class Trouble(msgspec.Struct, frozen=True, kw_only=True):
    """An active alert. `key` identifies the alert for as long as it lasts, even if its text changes.

    - `page`: the UI page with details; `action` is the action that this page offers.
    - `until`: when the alert ends automatically.
    - `by`: when TLS clients will be affected.
    - `worse`: when clients of one of its certificates were last newly affected, which causes another notification.
    - `episode`: the ID of this occurrence on all nodes, for alerts that any node may have to send.
    - `cause`: alerts with the same non-empty cause need a single fix.
    - `deleted`: the key of a deleted certificate, if restoring that certificate is a fix.
    - `urgent`: notify without delay.
    - `runbook_key`: the alert's runbook entry, if there is one.
    """

    key: str
    tone: Tone
    title: str
    detail: str = ""
    since: datetime | None = None
    until: datetime | None = None
    by: datetime | None = None
    worse: datetime | None = None
    page: str = ""
    episode: str = ""
    cause: str = ""
    deleted: str = ""
    action: str = ""
    urgent: bool = False
    runbook_key: str = ""

    @property
    def link(self) -> str:
        """The text of the link to the alert's page: the action that the page offers, or else its name."""
        path = self.page.partition("?")[0]
        return self.action or _PAGE_NAMES.get(path, path.capitalize())

    @property
    def runbook_link(self) -> str:
        """The URL of the alert's troubleshooting entry, relative to `/ui/`; empty if there is none."""
        return link_to(self.runbook_key)


class KnownProblem(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The notification history of one alert at one receiver. Times are in Unix seconds; 0 means not yet."""

    id: str  # of the alert's notification
    title: str
    since: float  # when the alert started, as far as known
    ends: float = 0.0  # when the alert ends automatically, which causes no notification
    gone: float = 0.0  # since when the alert has been inactive
    tried: float = 0.0  # when the notification was first sent; it may have been lost
    told: float = 0.0  # when the notification was delivered
    over: float = 0.0  # when the receiver was notified of the resolution
    returns: int = 0  # how often the alert has recurred since the notification was sent
    within: str = ""  # the ID of the merged notification that included the alert, if any
    worse: float = 0.0  # the time of the last escalation that the receiver was notified of


class FailedAttempts(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The failed attempts to send a notification. `unsure` counts attempts that may have delivered it nevertheless."""

    number: int = 0
    unsure: int = 0
    again: float = 0.0  # when the next attempt is due, in Unix seconds


class Ledger(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The notifications that one receiver has been sent.

    `problems` and `attempts` are indexed by alert key. `digest` is the month of the last digest, such as `2026-12`. An
    address can have several targets: `apart` has a state for each target that missed notifications which the other
    targets received. `address` identifies the receiver's address.
    """

    problems: Mapping[str, KnownProblem] = {}
    digest: str = ""
    attempts: Mapping[str, FailedAttempts] = {}
    apart: Mapping[str, Ledger] = {}
    address: str = ""  # empty if unknown

    def at(self, address: str) -> Ledger:
        """Return the state for an address. If the address has changed, no alert counts as notified."""
        return replace(self if self.address in {"", address} else Ledger(digest=self.digest), address=address)


class Message(msgspec.Struct, frozen=True, kw_only=True):
    """A notification. `about` has the keys of the alerts that it reports as active or, with `over`, as resolved."""

    id: str
    title: str
    text: str
    tone: Tone = Tone.GOOD
    about: Sequence[str] = ()
    over: bool = False
    digest: str = ""  # the month that a digest covers

    @property
    def subjects(self) -> Sequence[str]:
        """The keys under which a NotificationState tracks this notification."""
        return self.about or (DIGEST,)

    @property
    def kind(self) -> str:
        """The machine-readable type: problem, solved, digest or test."""
        if self.digest:
            return "digest"
        if not self.about:
            return "test"
        return "solved" if self.over else "problem"


def advance(
    ledger: Ledger, troubles: Mapping[str, Trouble], now: float, patience: float, hidden: Container[str] = ()
) -> Ledger:
    """Return the state updated with the active alerts. Alerts in `hidden_keys` can't be observed, and don't end.

    An alert that was never sent is dropped after it has been inactive for `delay_seconds`, unless it has recurred.
    """
    if len(troubles) > _MOST_PROBLEMS:
        keys_by_priority = sorted(troubles, key=lambda key: (key not in ledger.problems, troubles[key].tone.rank))
        troubles = {key: troubles[key] for key in keys_by_priority[:_MOST_PROBLEMS]}
    previous = {key: _by_now(tracked, now) for key, tracked in ledger.problems.items()}
    updated = {key: _seen(previous.get(key), alert, now) for key, alert in troubles.items()}
    for key, tracked in previous.items():
        if key in troubles:
            continue
        inactive_since = tracked.gone or (0.0 if key in hidden else now)
        should_keep = tracked.tried or tracked.over or not inactive_since or now - inactive_since < patience
        if not should_keep and tracked.returns:
            should_keep = True
            tracked = replace(tracked, over=now)  # noqa: PLW2901
        ended_as_planned = 0 < tracked.ends <= inactive_since
        resolved_long_ago = tracked.over and now - tracked.over >= _DAY
        if should_keep and not ended_as_planned and not resolved_long_ago:
            updated[key] = replace(tracked, gone=inactive_since)
    attempts = {key: failures for key, failures in ledger.attempts.items() if key in updated or key == DIGEST}
    return replace(ledger, problems=updated, attempts=attempts)


def _by_now(known: KnownProblem, now: float) -> KnownProblem:
    """Return the history with future timestamps set to `now`: a clock that was ahead may have recorded them."""
    clamped = {field: now for field in _TIMES if getattr(known, field) > now}
    return replace(known, **clamped)


def _seen(known: KnownProblem | None, trouble: Trouble, now: float) -> KnownProblem:
    """Return the history of an alert that is active now. `tracked` is None for a new alert."""
    title = trouble.title[:_LONGEST_TITLE]
    since = min(now, trouble.since.timestamp()) if trouble.since else now
    escalated_at = trouble.worse.timestamp() if trouble.worse else 0.0
    if known is None or known.over:  # new, or recurred after its resolution was sent
        return KnownProblem(
            id=_id(trouble.key, trouble.episode or now),
            title=title,
            since=since,
            ends=trouble.until.timestamp() if trouble.until else 0.0,
            worse=escalated_at,
            returns=0 if known is None else known.returns + 1,
        )
    if not known.tried:
        return replace(known, title=title, since=min(since, known.since), gone=0.0, worse=escalated_at)
    if escalated_at > known.worse and 0 < known.told <= now - _RESTS.after(known.returns):
        return replace(known, title=title, gone=0.0, told=0.0, returns=known.returns + 1, worse=escalated_at)
    return replace(known, gone=0.0, returns=known.returns + bool(known.gone))


def _id(key: str, of: object) -> str:
    return hashlib.sha256(f"{key} {of}".encode()).hexdigest()[:16]


def adopt(ledger: Ledger, others: Iterable[Ledger], now: float, *, leads: bool) -> Ledger:
    """Add the notifications that other nodes sent during the last day, while there was no leader.

    An alert that another node has resolved counts as a new alert if it recurs. A leader still merges such an alert,
    because it has to send the resolution.
    """
    merged = dict(ledger.problems)
    for other_state in others:
        for key, remote in other_state.problems.items():
            local = merged.get(key)
            is_newer = local is None or not local.told or (local.over and local.over < remote.told)
            if is_newer and (leads or not remote.over) and now - remote.told < _DAY:
                merged[key] = replace(remote, gone=0.0, over=0.0)
    return replace(ledger, problems=merged)


def due(
    ledger: Ledger,
    troubles: Mapping[str, Trouble],
    now: float,
    patience: float,
    link: str = "",
    dismissed: Callable[[str], bool] = lambda _key: False,
    *,
    incidents: bool = False,
) -> Sequence[Message]:
    """Return the notifications that the receiver should get now. `base_url` is the URL of the web UI's server.

    An alert is sent after it has been active for `delay_seconds`, and resolved after it has been inactive for as long.
    Each recurrence doubles the second delay. With `incidents`, each notification opens an incident at the receiver, and
    one resolution closes it once all of its alerts have ended. A dismissed alert ends without being fixed.
    """
    new_by_cause: dict[str, list[Message]] = {}
    for key, tracked in ledger.problems.items():
        has_lasted = key in troubles and (troubles[key].urgent or now - tracked.since >= patience)
        if has_lasted and not tracked.told and not rests(ledger, key, now):
            new_by_cause.setdefault(troubles[key].cause or key, []).append(_problem(troubles[key], tracked, link))
    sent_by_id: dict[str, list[tuple[str, KnownProblem]]] = {}
    unresolved_ids = set[str]()
    for key, tracked in ledger.problems.items():
        if tracked.tried and not tracked.over:
            notification_id = tracked.within if incidents and tracked.within else tracked.id
            sent_by_id.setdefault(notification_id, []).append((key, tracked))
            if not tracked.gone or now - tracked.gone < _calm(tracked, patience) or rests(ledger, key, now):
                unresolved_ids.add(notification_id)
    resolutions = [
        _solved(notification_id, group, "Dismissed" if any(dismissed(key) for key, _ in group) else "Resolved")
        for notification_id, group in sent_by_id.items()
        if notification_id not in unresolved_ids
    ]
    return [*_few([_one(group) for group in new_by_cause.values()]), *(resolutions if incidents else _few(resolutions))]


def rests(ledger: Ledger, subject: str, now: float) -> bool:
    """Return True if it is too early to retry the notification about an alert or the digest."""
    failures = ledger.attempts.get(subject)
    return failures is not None and waits(failures.again, now, LONGEST_PAUSE)


def _calm(known: KnownProblem, patience: float) -> float:
    """Return how many seconds an alert must be inactive to count as resolved. Recurrences lengthen the delay."""
    return max(patience, Pauses(patience, _DAY / 2).after(known.returns))


def _problem(trouble: Trouble, known: KnownProblem, link: str) -> Message:
    since = f"Active since {in_words(known.since)}."
    links = f"Details: {link}/ui/{trouble.page}" if link else ""
    if link and trouble.runbook_link:
        links += f"\nTroubleshooting: {link}/ui/{trouble.runbook_link}"
    impact = ""
    if trouble.by and not known.worse:
        impact = f"Unless this is fixed, clients will get TLS errors from {in_words(trouble.by.timestamp())}."
    notification_id = f"{known.id}-{known.worse:.0f}" if known.worse else known.id
    paragraphs = (trouble.detail, " ".join(filter(None, (since, impact))), links, _footer(notification_id))
    return Message(
        id=notification_id,
        title=trouble.title,
        text="\n\n".join(filter(None, paragraphs)),
        tone=trouble.tone,
        about=(trouble.key,),
    )


def _solved(id: str, same: Sequence[tuple[str, KnownProblem]], how: str) -> Message:
    """Return the notification that resolves all alerts of the notification with this ID."""
    first, *others = (tracked for _, tracked in same)
    since = min(tracked.since for _, tracked in same)
    ended_at = max(tracked.gone for _, tracked in same)
    summary = "This alert is resolved" if how == "Resolved" else "This alert was dismissed, and is no longer monitored"
    text = f"{summary}. It was active from {in_words(since)} to {in_words(ended_at)}."
    title = f"{how}: {first.title}{f', and {len(others)} more' if others else ''}"
    return Message(
        id=id + OVER, title=title, text=f"{text}\n\n{_footer(id + OVER)}", about=[key for key, _ in same], over=True
    )


def _one(same: Sequence[Message]) -> Message:
    """Return a single notification for alerts that have the same cause."""
    first, *others = same
    if not others:
        return first
    title = f"{first.title}, and {len(others)} more with the same cause"
    text, _, _old_footer = first.text.rpartition("\n\n")
    return _joined(same, title, text, "", "Alerts with the same cause:", *_titles(others))


def _few(messages: Sequence[Message]) -> Sequence[Message]:
    """Merge a flood of notifications into one: so many simultaneous alerts need a single investigation."""
    if len(messages) <= _MOST_APART:
        return messages
    description = "alerts resolved" if all(notification.over for notification in messages) else "new alerts"
    return [_joined(messages, f"{len(messages)} {description}", *_titles(messages))]


def _joined(messages: Sequence[Message], title: str, *lines: str) -> Message:
    notification_id = _id("", " ".join(sorted(notification.id for notification in messages)))
    return Message(
        id=notification_id,
        title=title,
        text="\n".join((*lines, "", _footer(notification_id))),
        tone=min((notification.tone for notification in messages), key=lambda severity: severity.rank),
        about=[key for notification in messages for key in notification.about],
        over=all(notification.over for notification in messages),
    )


def _titles(messages: Sequence[Message]) -> Sequence[str]:
    overflow = [f"- and {len(messages) - _LISTED} more"] if len(messages) > _LISTED else []
    return [*(f"- {notification.title}" for notification in messages[:_LISTED]), *overflow]


def attempted(ledger: Ledger, messages: Iterable[Message], now: float) -> Ledger:
    """Return the state to store before these notifications are sent."""
    return _noted(
        ledger, [key for notification in messages if not notification.over for key in notification.about], "tried", now
    )


def arrived(ledger: Ledger, message: Message, now: float) -> Ledger:
    """Return the state after a notification has reached the receiver."""
    attempts = {key: failures for key, failures in ledger.attempts.items() if key not in message.subjects}
    ledger = replace(ledger, attempts=attempts)
    if message.digest:
        return replace(ledger, digest=message.digest)
    updated = _noted(attempted(ledger, [message], now), message.about, "over" if message.over else "told", now)
    if message.over or len(message.about) == 1:
        return updated
    merged_alerts = {key: replace(updated.problems[key], within=message.id) for key in message.about}
    return replace(updated, problems={**updated.problems, **merged_alerts})


def _noted(ledger: Ledger, keys: Iterable[str], what: str, now: float) -> Ledger:
    """Set a timestamp field of these alerts to `now`, unless the field is already set."""
    changed = {}
    for key in keys:
        tracked = ledger.problems[key]
        if not getattr(tracked, what):
            changed[key] = replace(tracked, **{what: now})
    return replace(ledger, problems={**ledger.problems, **changed})


def digest_due(ledger: Ledger, now: datetime, zone: tzinfo) -> str:
    """Return the month for which a digest is due, or an empty string.

    A digest is due at 8:00 on the first day of the next month, in the receiver's time zone. A new receiver gets its
    first digest after its first month.
    """
    local = now.astimezone(zone)
    is_too_early = local.day == 1 and local.hour < _DIGEST_HOUR
    return _before(local) if ledger.digest and ledger.digest < _before(local) and not is_too_early else ""


def first_digest(ledger: Ledger, now: datetime, zone: tzinfo) -> Ledger:
    """Return the state with the previous month as its last digest, if it has no valid digest month yet.

    A later month is invalid: that digest was sent while the clock was ahead.
    """
    previous_month = _before(now.astimezone(zone))
    return ledger if "" < ledger.digest <= previous_month else replace(ledger, digest=previous_month)


def _before(local: datetime) -> str:
    return f"{local.year - 1}-12" if local.month == 1 else f"{local.year}-{local.month - 1:02d}"


def digest(month: str, lines: Iterable[str], receiver: str) -> Message:
    """Return the digest for a month."""
    notification_id = _id(f"digest {receiver}", month)
    return Message(
        id=notification_id,
        title=f"Certificate summary for {month}",
        text="\n".join((*lines, "", _footer(notification_id))),
        digest=month,
    )


def trial(now: float, sender: str) -> Message:
    """Return a test notification."""
    notification_id = _id("test", now)
    text = f"Notifications from {sender} work. You will be notified of each alert, and again when it is resolved."
    return Message(id=notification_id, title="Test notification", text=f"{text}\n\n{_footer(notification_id)}")


def in_words(at: float) -> str:
    """Format a time for display, such as `24 Nov 2026 17:05 UTC`."""
    return f"{datetime.fromtimestamp(at, UTC):%-d %b %Y %H:%M} UTC"


def _footer(id: str) -> str:
    return f"Notification ID: {id}"


_FIRST_PAUSE = 30.0  # doubles per attempt; quadruples if delivery is uncertain
_MOST_UNSURE = 5  # then the notification counts as delivered; takes about 45 minutes


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one attempt to send a notification.

    `missed_targets` maps each target that still needs the notification to whether it may have been delivered there
    nevertheless. A target that rejects a notification permanently, while others accept it, is not retried. If no target
    accepted the notification, `refused` means that the service did respond, so another notification may succeed.
    """

    reached: bool
    refused: bool = False
    unsure: bool = False
    lacks: Mapping[str, bool] = {}


def settled(ledger: Ledger, target: str, message: Message, outcome: Outcome, now: float) -> Ledger:
    """Return a receiver's state after an attempt to notify one lagging `target`, or all targets if that is empty."""
    if target:
        target_state = ledger.apart[target]
        done = outcome.reached or outcome.refused
        target_state = (
            arrived(target_state, message, now) if done else _failed(target_state, message, now, unsure=outcome.unsure)
        )
        return replace(ledger, apart={**ledger.apart, target: target_state})
    if not outcome.reached:
        return _failed(ledger, message, now, unsure=outcome.unsure)
    lagging = dict(ledger.apart)
    for missed_target, uncertain in outcome.lacks.items():
        lagging[missed_target] = _failed(
            _with(lagging.get(missed_target, Ledger()), ledger, message), message, now, unsure=uncertain
        )
    for delayed_target in resting(ledger, now):
        target_state = _with(lagging[delayed_target], ledger, message)
        latest_retry = max(target_state.attempts.values(), key=lambda failures: failures.again)
        lagging[delayed_target] = replace(
            target_state, attempts={**target_state.attempts, **dict.fromkeys(message.subjects, latest_retry)}
        )
    return replace(arrived(ledger, message, now), apart=lagging)


def _with(own: Ledger, ledger: Ledger, message: Message) -> Ledger:
    """Return the state of a lagging target after it has missed another notification."""
    if message.digest:
        return replace(own, digest=ledger.digest)
    missed = {key: ledger.problems[key] for key in message.about}
    if message.over:  # a target that never got an alert does not need its resolution
        return replace(own, problems={**missed, **own.problems})
    return replace(own, problems={**own.problems, **missed})


def _failed(ledger: Ledger, message: Message, now: float, *, unsure: bool) -> Ledger:
    """Return the state after a failed attempt.

    After several uncertain attempts, the notification counts as delivered.
    """
    previous = [ledger.attempts[key] for key in message.subjects if key in ledger.attempts]
    attempt_count = max((failures.number for failures in previous), default=0) + 1
    uncertain_count = max((failures.unsure for failures in previous), default=0)
    if unsure:
        uncertain_count += 1
    if uncertain_count >= _MOST_UNSURE:
        return arrived(ledger, message, now)
    delay = Pauses(_FIRST_PAUSE, LONGEST_PAUSE, growth=4.0 if unsure else 2.0).after(attempt_count - 1)
    attempts = FailedAttempts(number=attempt_count, unsure=uncertain_count, again=now + delay)
    return replace(ledger, attempts={**ledger.attempts, **dict.fromkeys(message.subjects, attempts)})


def resting(ledger: Ledger, now: float) -> Iterator[str]:
    """Yield the lagging targets whose next retry is not due yet."""
    for target, target_state in ledger.apart.items():
        if any(rests(target_state, key, now) for key in target_state.attempts):
            yield target


def caught_up(ledger: Ledger) -> Ledger:
    """Return the state without the missed notifications that targets have since received or no longer need."""
    lagging = {}
    for target, target_state in ledger.apart.items():
        problems = {
            key: tracked for key, tracked in target_state.problems.items() if _lacks(tracked, ledger.problems.get(key))
        }
        digest = target_state.digest if target_state.digest < ledger.digest else ""
        if problems or digest:
            attempts = {key: failures for key, failures in target_state.attempts.items() if key in problems or digest}
            lagging[target] = replace(target_state, problems=problems, digest=digest, attempts=attempts)
    return replace(ledger, apart=lagging)


def _lacks(own: KnownProblem, known: KnownProblem | None) -> bool:
    """Return True if a target still needs the notification of an alert, or of its resolution."""
    return known is not None and known.id == own.id and not own.over and bool(own.told) == bool(known.over)


def about(ledger: Ledger, key: str) -> Ledger:
    """Return the part of a state that concerns one alert."""
    return Ledger(
        problems={tracked_key: tracked for tracked_key, tracked in ledger.problems.items() if tracked_key == key},
        attempts={tracked_key: failures for tracked_key, failures in ledger.attempts.items() if tracked_key == key},
        apart={target: about(target_state, key) for target, target_state in ledger.apart.items()},
    )


def plain(ledger: Ledger) -> Ledger:
    """Return the state without the fields that storage format 11 lacks (domain/formats.py)."""
    problems = {key: replace(tracked, within="") for key, tracked in ledger.problems.items()}
    return replace(ledger, problems=problems, attempts={}, apart={}, address="")
