"""The condition of a certificate: a code, a sentence for people, what helps, and the facts that it is based on.

The rules are in condition_rules.py.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from itertools import product
from typing import Any

import msgspec

from acme_manager.domain.certificate import Certificate, certificate_from_json
from acme_manager.domain.host_report import HostUse
from acme_manager.domain.renewal_plan import NOTHING_KNOWN, Life, RenewalPlan, RenewalState, client_late
from acme_manager.domain.runbook import link_to

# For what takes time: an order, and hosts that check only now and then; see ConditionFacts.grace.
_GRACE = timedelta(hours=1)
SHOWN_FOR = timedelta(days=3)  # how long a failed request is shown
STALE = timedelta(hours=1)
"""An attempt that has run this long is over, whatever its record says: its node has died."""


class Attempt(msgspec.Struct, frozen=True, kw_only=True):
    """An attempt, or a removal by hand. `outcome` is written by services/activity/attempts.py.

    `steps` are names and times, oldest first.
    """

    outcome: str
    began: datetime
    ended: datetime | None = None
    reason: str = ""
    issuer: str = ""
    error: str = ""
    cause: str = ""  # of a failure (domain/causes.py)
    runbook_key: str = ""  # of the advice for a failure; empty: the same as `cause`
    problem: str = ""  # the CA's error message
    steps: tuple[tuple[str, datetime], ...] = ()
    request: Certificate | None = None  # what was requested, as long as no certificate shows it

    @property
    def running(self) -> bool:
        """Whether it has no result yet: it is in progress, or its node has died."""
        return self.outcome == "running"

    def goes_on(self, now: datetime) -> bool:
        """Return whether it is in progress. One that has run for too long was cut off."""
        return self.running and now < self.began + STALE

    @property
    def failed_at(self) -> datetime | None:
        """When it failed, or will count as failed if it has not ended by then; None if it succeeded."""
        if self.running:
            return self.began + STALE
        return (self.ended or self.began) if self.outcome in {"failed", "interrupted", "removed"} else None


_ATTEMPT_TEXTS = ("reason", "issuer", "error", "cause", "runbook_key", "problem")


def attempt_from_json(record: Mapping[str, Any]) -> Attempt:
    """Parse an attempt from the shared map. Raises ValueError."""
    try:
        return Attempt(
            outcome=str(record["outcome"]),
            began=_instant(record["began"]),
            ended=_instant(record["ended"]) if record.get("ended") else None,
            **{name: str(record.get(name, "")) for name in _ATTEMPT_TEXTS},
            steps=tuple((str(step["step"]), _instant(step["at"])) for step in record.get("steps", ())),
            request=certificate_from_json(record["request"]) if record.get("request") else None,
        )
    except (KeyError, TypeError, AttributeError, ValueError) as error:
        raise ValueError(f"invalid attempt: {error!r}") from error


def _instant(text: str) -> datetime:
    return datetime.fromisoformat(text).astimezone(UTC)


class Code(enum.StrEnum):
    """What is going on, most urgent first."""

    EXPIRED = "expired"
    REVOKED = "revoked"  # by whoever has its private key, or because of that
    FAILING = "failing"  # its renewal fails
    LATE = "late"  # past its renewal window, for no known reason
    KEY_DISCLOSED = "key_disclosed"  # others may have seen its private key
    NO_ISSUER = "no_issuer"
    NOT_SERVED = "not_served"  # as HostUse has it, like the next two
    OLD_SERVED = "old_served"
    NOT_INSTALLED = "not_installed"
    REQUEST_FAILED = "request_failed"  # a request for it, or to edit it, has failed
    REMOVED = "removed"  # somebody has removed it from storage; no certificate has this
    HELD = "held"  # by an operation
    UNKNOWN = "unknown"  # no readable expiry date
    WAITING = "waiting"  # for a rate limit of its CA, or for an allowed time
    DUE = "due"
    RENEWING = "renewing"
    ARRIVING = "arriving"  # issued so lately that its hosts may take a while
    ISSUED = "issued"  # as lately, and no host has reported it
    UNSEEN = "unseen"  # nobody has lately seen it served
    FINE = "fine"  # somebody has


class Tone(enum.StrEnum):
    """How it is shown, worst first."""

    BAD = "bad"
    WARN = "warn"
    BUSY = "busy"
    QUIET = "quiet"  # nothing is known to be wrong, as nobody can see it
    GOOD = "good"

    @property
    def wrong(self) -> bool:
        """Whether somebody should look into it."""
        return self in {Tone.BAD, Tone.WARN}

    @property
    def rank(self) -> int:
        """Its place in an order with the worst first."""
        return list(Tone).index(self)


class Remedy(enum.StrEnum):
    """What helps, if anything."""

    NONE = "none"  # it resolves itself, or somebody else has to act
    RENEW = "renew"
    CHANGE = "change"  # edit the certificate: its names, issuer or key
    DNS = "dns"  # records, or the credentials for writing them
    ISSUER = "issuer"  # its configuration, or the account there
    OPERATION = "operation"
    HOSTS = "hosts"


CODES, TONES = tuple(Code), tuple(Tone)
_ORDER = {both: number for number, both in enumerate(product(TONES, CODES))}


def urgency(tone: Tone, code: Code) -> int:
    """Return the sort key by tone, then by code: the smaller, the more urgent."""
    return _ORDER[tone, code]


class Condition(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The condition of one certificate. It does not change before `until`, unless the facts do."""

    code: Code
    tone: Tone
    sentence: str
    remedy: Remedy = Remedy.NONE
    advice: str = ""  # what to do about it, in a sentence
    runbook_key: str = ""  # of the runbook entry with that advice, if there is one
    cause: str = ""  # of a failure (domain/causes.py)
    cure: str = ""
    error: str = ""  # of the last failure, which `sentence` quotes
    failures: int = 0  # consecutive
    next_try: datetime | None = None
    under_way: bool = False  # an attempt is in progress
    until: datetime | None = None

    @property
    def urgency(self) -> int:
        """See `urgency`."""
        return urgency(self.tone, self.code)

    @property
    def runbook_link(self) -> str:
        """The address of its entry on the troubleshooting page, relative to `/ui/`; empty if it has none."""
        return link_to(self.runbook_key)


class ConditionFacts(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that the condition of a certificate depends on, except the time."""

    life: Life | None  # None: its record has no readable expiry date
    plan: RenewalPlan | None = None
    renewal: RenewalState = NOTHING_KNOWN  # of this exact certificate
    issuer: str = ""
    configured: bool = True  # whether its issuer is in the configuration
    client: bool = False  # whether an ACME client renews it, not the server
    held: str = ""  # why an operation holds it back, in words
    revoked: bool = False  # since others may have its private key
    disclosed: bool = False  # whether they may because somebody has pasted it into a request
    host_key: bool = False  # whether its host made that, not the server
    hosts: Mapping[HostUse, Sequence[str]] = {}  # their names, by how they use it
    predecessor_end: datetime | None = None  # the earliest expiry of the predecessors that hosts serve
    never_delivered: Collection[str] = ()  # destinations whose first delivery failed: they have no predecessor
    attempt: Attempt | None = None  # the latest one, unless it succeeded

    @property
    def grace(self) -> timedelta:
        """How long things may take before they are reported: an hour, or a twentieth of a short lifetime."""
        return _GRACE if self.life is None else min(_GRACE, self.life.length / 20)

    @property
    def closes(self) -> datetime | None:
        """The end of the renewal window; without a plan, `Life.safe`."""
        if self.plan is not None:
            return self.plan.end
        return self.life.safe if self.life is not None else None

    @property
    def late(self) -> datetime | None:
        """When the renewal is overdue: its window is over, and the planned time has passed by more than `grace`."""
        if self.plan is None:
            return None
        if self.client and self.life is not None:
            return client_late(self.life, self.plan)
        return max(self.plan.end, self.plan.due + self.grace)

    @property
    def settled(self) -> datetime | None:
        """When its hosts should have installed it. The grace period ends when a served predecessor expires."""
        if self.life is None:
            return None
        grace_end = self.life.start + self.grace
        return grace_end if self.predecessor_end is None else min(grace_end, self.predecessor_end)

    @property
    def predecessor_gone(self) -> datetime | None:
        """When its predecessor has expired too, if that was renewed at the start of a similar window.

        If hosts have reported the expiry, that counts instead.
        """
        if self.predecessor_end is not None:
            return self.predecessor_end
        if self.life is None or self.plan is None:
            return None
        return self.life.start + (self.life.end - min(max(self.plan.start, self.life.start), self.life.end))

    @property
    def seen(self) -> bool:
        """Whether it was seen lately wherever it should be served."""
        return HostUse.CURRENT in self.hosts and not any(use.wrong or use is HostUse.UNSEEN for use in self.hosts)

    def has_settled(self, now: datetime) -> bool:
        """Return whether its hosts have had enough time."""
        return self.settled is None or now >= self.settled

    def is_behind(self, use: HostUse, now: datetime) -> bool:
        """Return whether a host that uses it like this should do better by now: only installing takes a while."""
        return use.wrong and (use is not HostUse.NOT_INSTALLED or self.has_settled(now))

    def tone_of_hosts(self, now: datetime) -> Tone:
        """Return how bad it is that a host still has its predecessor."""
        return Tone.BAD if self.predecessor_gone is not None and now >= self.predecessor_gone else Tone.WARN

    def running(self, now: datetime) -> bool:
        """Return whether an attempt is in progress."""
        return self.attempt is not None and self.attempt.goes_on(now)

    def boundaries(self) -> Iterator[datetime | None]:
        """Yield every time at which the condition can change although the facts don't."""
        yield from (self.closes, self.late, self.settled, self.predecessor_gone)
        if self.life is not None:
            yield self.life.end
        if self.plan is not None:
            yield self.plan.due
        if self.attempt is not None and self.attempt.failed_at is not None:
            yield from (self.attempt.failed_at, self.attempt.failed_at + SHOWN_FOR)
