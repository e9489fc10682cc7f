"""What people are told about problems: one message for each, however often it comes and goes, and one when it is over.

A ledger has what one receiver was told. Leaders note in storage that they are about to send a message, and afterwards
that it has arrived. So the next leader repeats what may have got lost, and as a message's ID follows from the ledger,
the repetition has the same one.

An address may have several targets. Who has a message never gets it again: a target that lacks what others have is a
receiver of its own until it has that, too, with a ledger of what it lacks, and pauses of its own.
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

OVER = "-over"  # ends the ID of a message that says so; all about one problem have the same part before the first dash
DIGEST = "digest"  # stands for it among the keys of problems
LONGEST_PAUSE = 3600.0  # seconds until a message is sent again
_DAY = 86400.0
_RESTS = Pauses(10.0, 3600.0)  # until people hear again of a problem that has become worse
_MOST_APART = 10  # messages of one kind; more that are due together become one
_LISTED = 50  # titles in one message
_MOST_PROBLEMS = 200  # in a ledger, which is part of a record in storage
_LONGEST_TITLE = 200  # characters of it in a ledger
_TIMES = ("since", "gone", "tried", "told", "over")
_DIGEST_HOUR = 8
_PAGE_NAMES = {"findings": "Discovery", "operations": "Bulk operations", "operation": "Bulk operation"}


class Trouble(msgspec.Struct, frozen=True, kw_only=True):
    """One problem. `key` tells it from others for as long as it lasts, whatever is said about it.

    `page` has details; `until` is when it ends automatically, `by` when visitors notice it, and `worse` when that last
    happened with one of its certificates, which is told again. `episode` is what all nodes
    call this occurrence, for problems that each of them may have to tell of. Those with the same `cause`, unless that
    is empty, need one remedy. `deleted` is the key of a certificate whose restoration is one. `action` is what the page
    offers, and `urgent` what people are told at once. `runbook_key` is its entry in the runbook, if it has one.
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
        """The text of the link to the page: what to do there, or its name."""
        path = self.page.partition("?")[0]
        return self.action or _PAGE_NAMES.get(path, path.capitalize())

    @property
    def runbook_link(self) -> str:
        """The address of its entry on the troubleshooting page, relative to `/ui/`; empty if it has none."""
        return link_to(self.runbook_key)


class KnownProblem(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a receiver knows of a problem. Times are in Unix seconds; 0: not yet."""

    id: str  # of the message about it
    title: str
    since: float  # when it began, as far as known
    ends: float = 0.0  # when it ends by itself, which is not worth a message
    gone: float = 0.0  # since when it has not been there
    tried: float = 0.0  # when the message was first sent; it may have been lost
    told: float = 0.0  # when it arrived
    over: float = 0.0  # when the receiver was told that it is over
    returns: int = 0  # how often it has come back since it was sent
    within: str = ""  # the ID of the message that told of it, if that told of others, too
    worse: float = 0.0  # when it had last become worse, as people were told


class FailedAttempts(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The attempts to send a message that have failed so far. After `unsure` ones, it may be there in spite of that."""

    number: int = 0
    unsure: int = 0
    again: float = 0.0  # when the next one is due, in Unix seconds


class Ledger(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What one receiver was told, by the problem's key, and the month of its last digest, like `2026-12`.

    `attempts` are by the problem's key, too. An address can have several targets: those that lack something that others
    have got are `apart`, each with a ledger of that (domain/alerts.py). `address` tells this one from others.
    """

    problems: Mapping[str, KnownProblem] = {}
    digest: str = ""
    attempts: Mapping[str, FailedAttempts] = {}
    apart: Mapping[str, Ledger] = {}
    address: str = ""  # empty: not known

    def at(self, address: str) -> Ledger:
        """Return what is known at an address: at another one than before, nobody has heard of any problem."""
        return replace(self if self.address in {"", address} else Ledger(digest=self.digest), address=address)


class Message(msgspec.Struct, frozen=True, kw_only=True):
    """A message. `about` are the keys of the problems that it tells of, or says to be `over`."""

    id: str
    title: str
    text: str
    tone: Tone = Tone.GOOD
    about: Sequence[str] = ()
    over: bool = False
    digest: str = ""  # the month that it sums up

    @property
    def subjects(self) -> Sequence[str]:
        """What it is about, in a ledger."""
        return self.about or (DIGEST,)

    @property
    def kind(self) -> str:
        """What it is, for programs: problem, solved, digest or test."""
        return "digest" if self.digest else "test" if not self.about else "solved" if self.over else "problem"


def advance(
    ledger: Ledger, troubles: Mapping[str, Trouble], now: float, patience: float, hidden: Container[str] = ()
) -> Ledger:
    """Return the ledger with the problems that there are now. What is `hidden` from us doesn't count as gone.

    A problem that nobody was told of, and that is gone for longer than `patience`, is forgotten unless it has returned.
    """
    if len(troubles) > _MOST_PROBLEMS:
        order = sorted(troubles, key=lambda key: (key not in ledger.problems, troubles[key].tone.rank))
        troubles = {key: troubles[key] for key in order[:_MOST_PROBLEMS]}
    problems = {key: _by_now(known, now) for key, known in ledger.problems.items()}
    after = {key: _seen(problems.get(key), trouble, now) for key, trouble in troubles.items()}
    for key, known in problems.items():
        if key not in troubles:
            gone = known.gone or (0.0 if key in hidden else now)
            kept = known.tried or known.over or not gone or now - gone < patience
            if not kept and known.returns:
                kept, known = True, replace(known, over=now)  # noqa: PLW2901
            if kept and not 0 < known.ends <= gone and not (known.over and now - known.over >= _DAY):
                after[key] = replace(known, gone=gone)
    attempts = {key: one for key, one in ledger.attempts.items() if key in after or key == DIGEST}
    return replace(ledger, problems=after, attempts=attempts)


def _by_now(known: KnownProblem, now: float) -> KnownProblem:
    """Return what a receiver knows, with nothing in the future: a clock that was ahead may have noted it."""
    later = {when: now for when in _TIMES if getattr(known, when) > now}
    return replace(known, **later)


def _seen(known: KnownProblem | None, trouble: Trouble, now: float) -> KnownProblem:
    title = trouble.title[:_LONGEST_TITLE]
    since = min(now, trouble.since.timestamp()) if trouble.since else now
    worse = trouble.worse.timestamp() if trouble.worse else 0.0
    if known is None or known.over:  # in the second case, it is back although people were told that it is over
        return KnownProblem(
            id=_id(trouble.key, trouble.episode or now),
            title=title,
            since=since,
            ends=trouble.until.timestamp() if trouble.until else 0.0,
            worse=worse,
            returns=0 if known is None else known.returns + 1,
        )
    if not known.tried:
        return replace(known, title=title, since=min(since, known.since), gone=0.0, worse=worse)
    if worse > known.worse and 0 < known.told <= now - _RESTS.after(known.returns):
        return replace(known, title=title, gone=0.0, told=0.0, returns=known.returns + 1, worse=worse)
    return replace(known, gone=0.0, returns=known.returns + bool(known.gone))


def _id(key: str, of: object) -> str:
    return hashlib.sha256(f"{key} {of}".encode()).hexdigest()[:16]


def adopt(ledger: Ledger, others: Iterable[Ledger], now: float, *, leads: bool) -> Ledger:
    """Add what other nodes have told the receiver while there was no leader, unless that was long ago.

    What is over for them is another problem if it is back, but a leader has still to tell that it is over.
    """
    problems = dict(ledger.problems)
    for other in others:
        for key, told in other.problems.items():
            known = problems.get(key)
            news = known is None or not known.told or (known.over and known.over < told.told)
            if news and (leads or not told.over) and now - told.told < _DAY:
                problems[key] = replace(told, gone=0.0, over=0.0)
    return replace(ledger, problems=problems)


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
    """Return the messages that the receiver should get now. `link` is the address of the pages.

    A problem has to last for `patience`, and then to be gone for as long. Each time that it comes back doubles that.
    Where a message opens one of the receiver's `incidents`, another one ends it: once all that it told of is over. What
    was `dismissed` is over, but not solved.
    """
    begun: dict[str, list[Message]] = {}
    for key, known in ledger.problems.items():
        lasts = key in troubles and (troubles[key].urgent or now - known.since >= patience)
        if lasts and not known.told and not rests(ledger, key, now):
            begun.setdefault(troubles[key].cause or key, []).append(_problem(troubles[key], known, link))
    ended: dict[str, list[tuple[str, KnownProblem]]] = {}
    lasting = set[str]()
    for key, known in ledger.problems.items():
        if known.tried and not known.over:
            id = known.within if incidents and known.within else known.id
            ended.setdefault(id, []).append((key, known))
            if not known.gone or now - known.gone < _calm(known, patience) or rests(ledger, key, now):
                lasting.add(id)
    solved = [
        _solved(id, same, "Dismissed" if any(dismissed(key) for key, _ in same) else "Resolved")
        for id, same in ended.items()
        if id not in lasting
    ]
    return [*_few([_one(same) for same in begun.values()]), *(solved if incidents else _few(solved))]


def rests(ledger: Ledger, subject: str, now: float) -> bool:
    """Return whether it is too early to try again to tell a receiver of something."""
    known = ledger.attempts.get(subject)
    return known is not None and waits(known.again, now, LONGEST_PAUSE)


def _calm(known: KnownProblem, patience: float) -> float:
    return max(patience, Pauses(patience, _DAY / 2).after(known.returns))


def _problem(trouble: Trouble, known: KnownProblem, link: str) -> Message:
    since = f"Active since {in_words(known.since)}."
    page = f"Details: {link}/ui/{trouble.page}" if link else ""
    if link and trouble.runbook_link:
        page += f"\nTroubleshooting: {link}/ui/{trouble.runbook_link}"
    notice = ""
    if trouble.by and not known.worse:
        notice = f"Unless this is fixed, clients will get TLS errors from {in_words(trouble.by.timestamp())}."
    id = f"{known.id}-{known.worse:.0f}" if known.worse else known.id
    lines = (trouble.detail, " ".join(filter(None, (since, notice))), page, _footer(id))
    return Message(
        id=id, title=trouble.title, text="\n\n".join(filter(None, lines)), tone=trouble.tone, about=(trouble.key,)
    )


def _solved(id: str, same: Sequence[tuple[str, KnownProblem]], how: str) -> Message:
    """Return the message that whatever the message with this ID told of is over."""
    first, *others = (known for _, known in same)
    since, gone = min(one.since for _, one in same), max(one.gone for _, one in same)
    what = "This alert is resolved" if how == "Resolved" else "This alert was dismissed, and is no longer monitored"
    text = f"{what}. It was active from {in_words(since)} to {in_words(gone)}."
    title = f"{how}: {first.title}{f', and {len(others)} more' if others else ''}"
    return Message(
        id=id + OVER, title=title, text=f"{text}\n\n{_footer(id + OVER)}", about=[key for key, _ in same], over=True
    )


def _one(same: Sequence[Message]) -> Message:
    """Return one message about problems that have the same cause."""
    first, *others = same
    if not others:
        return first
    title = f"{first.title}, and {len(others)} more with the same cause"
    text, _, _footing = first.text.rpartition("\n\n")
    return _joined(same, title, text, "", "Alerts with the same cause:", *_titles(others))


def _few(messages: Sequence[Message]) -> Sequence[Message]:
    """Return one message instead of many: what has broken so much at once needs one look."""
    if len(messages) <= _MOST_APART:
        return messages
    what = "alerts resolved" if all(one.over for one in messages) else "new alerts"
    return [_joined(messages, f"{len(messages)} {what}", *_titles(messages))]


def _joined(messages: Sequence[Message], title: str, *lines: str) -> Message:
    id = _id("", " ".join(sorted(one.id for one in messages)))
    return Message(
        id=id,
        title=title,
        text="\n".join((*lines, "", _footer(id))),
        tone=min((one.tone for one in messages), key=lambda tone: tone.rank),
        about=[key for one in messages for key in one.about],
        over=all(one.over for one in messages),
    )


def _titles(messages: Sequence[Message]) -> Sequence[str]:
    further = [f"- and {len(messages) - _LISTED} more"] if len(messages) > _LISTED else []
    return [*(f"- {one.title}" for one in messages[:_LISTED]), *further]


def attempted(ledger: Ledger, messages: Iterable[Message], now: float) -> Ledger:
    """Return the ledger before these messages are sent."""
    return _noted(ledger, [key for one in messages if not one.over for key in one.about], "tried", now)


def arrived(ledger: Ledger, message: Message, now: float) -> Ledger:
    """Return the ledger after a message has reached the receiver."""
    attempts = {key: one for key, one in ledger.attempts.items() if key not in message.subjects}
    ledger = replace(ledger, attempts=attempts)
    if message.digest:
        return replace(ledger, digest=message.digest)
    after = _noted(attempted(ledger, [message], now), message.about, "over" if message.over else "told", now)
    if message.over or len(message.about) == 1:
        return after
    told = {key: replace(after.problems[key], within=message.id) for key in message.about}
    return replace(after, problems={**after.problems, **told})


def _noted(ledger: Ledger, keys: Iterable[str], what: str, now: float) -> Ledger:
    """Note when something has first happened to some problems."""
    new = {key: replace(known, **{what: now}) for key in keys if not getattr(known := ledger.problems[key], what)}
    return replace(ledger, problems={**ledger.problems, **new})


def digest_due(ledger: Ledger, now: datetime, zone: tzinfo) -> str:
    """Return the month that a digest is due for, in the receiver's time zone: on the first day of the next, at 8:00.

    Empty if there is none. A new receiver gets the first one after its first month.
    """
    local = now.astimezone(zone)
    early = local.day == 1 and local.hour < _DIGEST_HOUR
    return _before(local) if ledger.digest and ledger.digest < _before(local) and not early else ""


def first_digest(ledger: Ledger, now: datetime, zone: tzinfo) -> Ledger:
    """Return the ledger of a receiver with the month before the first that it gets a digest for.

    A later one was sent while the clock was ahead.
    """
    before = _before(now.astimezone(zone))
    return ledger if "" < ledger.digest <= before else replace(ledger, digest=before)


def _before(local: datetime) -> str:
    return f"{local.year - 1}-12" if local.month == 1 else f"{local.year}-{local.month - 1:02d}"


def digest(month: str, lines: Iterable[str], receiver: str) -> Message:
    """Return the digest for a month."""
    id = _id(f"digest {receiver}", month)
    return Message(
        id=id, title=f"Certificate summary for {month}", text="\n".join((*lines, "", _footer(id))), digest=month
    )


def trial(now: float, sender: str) -> Message:
    """Return a test message."""
    id = _id("test", now)
    text = f"Notifications from {sender} work. You will be notified of each alert, and again when it is resolved."
    return Message(id=id, title="Test notification", text=f"{text}\n\n{_footer(id)}")


def in_words(at: float) -> str:
    """Return a time for people: `24 Nov 2026 17:05 UTC`."""
    return f"{datetime.fromtimestamp(at, UTC):%-d %b %Y %H:%M} UTC"


def _footer(id: str) -> str:
    return f"Notification ID: {id}"


_FIRST_PAUSE = 30.0  # seconds; each further one is twice as long, and four times if the message may be there
_MOST_UNSURE = 5  # attempts after which it may be there: that takes three quarters of an hour


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """What has become of one attempt to send a message.

    `lacks` are the targets that have still to get it, and whether each may have it in spite of that. What a target
    refuses for good while others accept it is done with. If nobody has accepted the message, `refused` says that the
    service has answered, so that another message may fare better.
    """

    reached: bool
    refused: bool = False
    unsure: bool = False
    lacks: Mapping[str, bool] = {}


def settled(ledger: Ledger, target: str, message: Message, outcome: Outcome, now: float) -> Ledger:
    """Return a receiver's ledger after an attempt to send a message to all targets, or to one that is apart."""
    if target:
        own = ledger.apart[target]
        done = outcome.reached or outcome.refused
        own = arrived(own, message, now) if done else _failed(own, message, now, unsure=outcome.unsure)
        return replace(ledger, apart={**ledger.apart, target: own})
    if not outcome.reached:
        return _failed(ledger, message, now, unsure=outcome.unsure)
    apart = dict(ledger.apart)
    for one, unsure in outcome.lacks.items():
        apart[one] = _failed(_with(apart.get(one, Ledger()), ledger, message), message, now, unsure=unsure)
    for one in resting(ledger, now):
        own = _with(apart[one], ledger, message)
        longest = max(own.attempts.values(), key=lambda known: known.again)
        apart[one] = replace(own, attempts={**own.attempts, **dict.fromkeys(message.subjects, longest)})
    return replace(arrived(ledger, message, now), apart=apart)


def _with(own: Ledger, ledger: Ledger, message: Message) -> Ledger:
    """Return the ledger of a target that lacks a message, too."""
    if message.digest:
        return replace(own, digest=ledger.digest)
    lacked = {key: ledger.problems[key] for key in message.about}
    if message.over:  # who has never heard of a problem need not hear that it is over
        return replace(own, problems={**lacked, **own.problems})
    return replace(own, problems={**own.problems, **lacked})


def _failed(ledger: Ledger, message: Message, now: float, *, unsure: bool) -> Ledger:
    """Return the ledger after an attempt in vain. What may be there after several of them counts as arrived."""
    known = [one for key in message.subjects if (one := ledger.attempts.get(key))]
    number = max((one.number for one in known), default=0) + 1
    doubts = max((one.unsure for one in known), default=0) + unsure
    if doubts >= _MOST_UNSURE:
        return arrived(ledger, message, now)
    pause = Pauses(_FIRST_PAUSE, LONGEST_PAUSE, growth=4.0 if unsure else 2.0).after(number - 1)
    attempts = FailedAttempts(number=number, unsure=doubts, again=now + pause)
    return replace(ledger, attempts={**ledger.attempts, **dict.fromkeys(message.subjects, attempts)})


def resting(ledger: Ledger, now: float) -> Iterator[str]:
    """Yield the targets that did not answer a moment ago."""
    for target, own in ledger.apart.items():
        if any(rests(own, key, now) for key in own.attempts):
            yield target


def caught_up(ledger: Ledger) -> Ledger:
    """Return a ledger without what targets no longer lack, or need not hear of any more."""
    apart = {}
    for target, own in ledger.apart.items():
        problems = {key: one for key, one in own.problems.items() if _lacks(one, ledger.problems.get(key))}
        digest = own.digest if own.digest < ledger.digest else ""
        if problems or digest:
            attempts = {key: one for key, one in own.attempts.items() if key in problems or digest}
            apart[target] = replace(own, problems=problems, digest=digest, attempts=attempts)
    return replace(ledger, apart=apart)


def _lacks(own: KnownProblem, known: KnownProblem | None) -> bool:
    """Return whether a target still lacks the message about a problem, or the one that it is over."""
    return known is not None and known.id == own.id and not own.over and bool(own.told) == bool(known.over)


def about(ledger: Ledger, key: str) -> Ledger:
    """Return what a ledger has about one problem."""
    return Ledger(
        problems={one: known for one, known in ledger.problems.items() if one == key},
        attempts={one: known for one, known in ledger.attempts.items() if one == key},
        apart={target: about(own, key) for target, own in ledger.apart.items()},
    )


def plain(ledger: Ledger) -> Ledger:
    """Return a ledger in the form of version 11 (domain/formats.py)."""
    problems = {key: replace(one, within="") for key, one in ledger.problems.items()}
    return replace(ledger, problems=problems, attempts={}, apart={}, address="")
