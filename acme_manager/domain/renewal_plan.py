"""The plan of each renewal: when and why, based on everything that affects it.

In this order: its `renewal_date`; the window that its CA suggests (RFC 9773); earlier failures; the configured
calendar. None of them can delay a renewal until it is too late: `Life` defines the limits. And none can cause one right
after another, whatever is wrong with a window, a date or a CA.

The time in the window is drawn once, from a hash of the certificate's identity, so that it is the same on every node
and in every run, and a fleet spreads evenly over the window. Drawing again in each run would move everything to the
window's start.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from sys import intern
from typing import Any

import msgspec
from msgspec.structs import replace

from acme_manager.domain.calendar import Calendar
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.clock_skew import is_ahead
from acme_manager.domain.times import format_time, from_milliseconds, parse_time
from acme_manager.errors import InvalidRequest

_LONGEST_PAUSE = timedelta(days=199)  # between two attempts: half the life of any certificate of a public CA


class Suggestion(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The window in which a CA wants a certificate renewed (RFC 9773), and the URL of its explanation.

    `revoked`: the CA has said so by revoking the certificate, at `start`.
    """

    start: datetime
    end: datetime
    explanation: str = ""
    revoked: bool = False

    def covers(self, at: datetime) -> bool:
        """Return whether this is the time in which CAs exempt the renewal from their rate limits."""
        return self.start <= at < self.end


class RenewalState(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The state of a certificate's renewal. Times are aware, None if not set.

    `leaf` is the fingerprint of the certificate that it is about: it does not apply to any other. `noted_at` is when
    `ask_at` or `retry_at` was determined.
    """

    leaf: str = ""
    ari_id: str = ""  # by which its CA knows it (RFC 9773 section 4.1); empty: not read from storage yet
    ari: Suggestion | None = None
    ask_at: datetime | None = None  # when to ask the CA again; None: not asked yet
    ask_failures: int = 0  # consecutive requests to the CA without an answer
    failures: int = 0  # consecutive failed renewals
    error: str = ""  # of the last failure, as a sentence
    cause: str = ""  # of the last failure, its kind (domain/causes.py)
    cure: str = ""
    runbook_key: str = ""  # of the advice for the last failure; empty: the same as `cause`
    retry_at: datetime | None = None
    waits_for: str = ""  # the CA's rate limit that it is waiting for
    forced: str = ""  # why it must be renewed now, whatever the calendar says
    forced_at: datetime | None = None  # when that has to be, if not now; then all else applies, too
    noted_at: datetime | None = None

    def of(self, leaf: str) -> RenewalState:
        """Return the state if it is about this certificate, otherwise an empty one."""
        return self if self.leaf == leaf else RenewalState(leaf=leaf)

    def at(self, now: datetime) -> RenewalState:
        """Return the state without attempts that a clock which was ahead has noted: when to repeat them is unknown."""
        latest = max(filter(None, (self.ask_at, self.retry_at)), default=None)
        if latest is None:
            return self
        noted_at = self.noted_at or latest - _LONGEST_PAUSE  # older nodes don't say when it was
        if not is_ahead(noted_at.timestamp(), now.timestamp()):
            return self
        return RenewalState(
            leaf=self.leaf, ari_id=self.ari_id, ari=self.ari, forced=self.forced, forced_at=self.forced_at
        )


NOTHING_KNOWN = RenewalState()
_TEXTS = ("leaf", "ari_id", "error", "cause", "cure", "runbook_key", "waits_for", "forced")
_NUMBERS = ("ask_failures", "failures")
_INSTANTS = ("ask_at", "retry_at", "noted_at")


def renewal_state_to_json(state: RenewalState) -> dict[str, Any]:
    """Return the entry for the shared map: empty values are left out, times are Unix seconds."""
    record = {name: getattr(state, name) for name in (*_TEXTS, *_NUMBERS)}
    record |= {name: _seconds(getattr(state, name)) for name in _INSTANTS}
    if state.ari is not None:
        window = {"start": _seconds(state.ari.start), "end": _seconds(state.ari.end)}
        record["ari"] = window | {"explanation": state.ari.explanation} | ({"revoked": 1} if state.ari.revoked else {})
    return {name: value for name, value in record.items() if value}


def renewal_state_from_json(record: Mapping[str, Any]) -> RenewalState:
    """Parse an entry of the shared map; unknown fields are ignored. Raises ValueError."""
    return msgspec.convert(record, RenewalState, strict=False)  # which reads times from numbers


def _seconds(at: datetime | None) -> float:
    return 0 if at is None else at.timestamp()


_DAY = timedelta(days=1)
_WEEKEND = frozenset({5, 6})
_SHORT_LIFE = timedelta(days=10)
_EARLY = 0.29  # of the lifetime: 60 days before expiry fit 90 days, also without the second that CAs leave out
_MOST_DAYS = 36500


class RenewalWindow(msgspec.Struct, frozen=True):
    """`renewal_days`: renew when between `latest` and `earliest` days are left."""

    latest: int
    earliest: int


def parse_window(text: str) -> RenewalWindow:
    """Parse `N` or `MIN-MAX`, in days before expiry. Raises InvalidRequest with the Go original's wording."""
    parts = text.split("-")
    if len(parts) > 2:
        raise InvalidRequest(
            f"invalid value in 'cert_days_renewal': '{text}', it should (min-days)-(max-days)' or 'days'",
            "renewal_days",
        )
    try:
        latest, earliest = int(parts[0]), int(parts[-1])
    except ValueError as error:
        raise InvalidRequest(
            f"invalid value in 'cert_days_renewal': '{text}' must be whole numbers of days, as in '30' or '20-30'",
            "renewal_days",
        ) from error
    if earliest > _MOST_DAYS:
        raise InvalidRequest(
            f"invalid value in 'cert_days_renewal': days can't be more than {_MOST_DAYS}", "renewal_days"
        )
    if latest > earliest:
        raise InvalidRequest(
            "invalid value in 'cert_days_renewal': 'min-days' could not be higher than 'max-days'", "renewal_days"
        )
    return RenewalWindow(latest, earliest)


def spread(key: str) -> float:
    """Return a fraction in [0, 1) that is the same on every node and in every run."""
    return int.from_bytes(hashlib.sha256(key.encode()).digest()[:8]) / 2**64


class Draw(msgspec.Struct, frozen=True, kw_only=True):
    """A time drawn from a window. `fits` is false if a share of the lifetime was used instead of `renewal_days`; `at`
    differs from `drawn` if that was on a weekend."""

    at: datetime
    drawn: datetime
    start: datetime
    end: datetime
    fits: bool


def draw(not_before: datetime, not_after: datetime, window: RenewalWindow, key: str) -> Draw:
    """Return when to renew, and how that was determined.

    A window that begins in the first part of the lifetime does not fit: CAs shorten lifetimes, and settings stay. Then
    a share of the lifetime is used: the last third, or the last half if it is under ten days
    (https://letsencrypt.org/docs/integration-guide/ recommends renewal after two thirds).
    """
    lifetime = not_after - not_before
    start = not_after - window.earliest * _DAY
    end = not_after - window.latest * _DAY
    if start < not_before + lifetime * _EARLY:
        start = not_before + lifetime * (0.5 if short_lived(lifetime) else 2 / 3)
        # Leave a quarter of the remaining time for retries: the window must end before the certificate expires.
        end = start + (not_after - start) * 0.75
        at = start + (end - start) * spread(key)
        return Draw(at=at, drawn=at, start=start, end=end, fits=False)
    drawn = start + (end - start) * spread(key)
    return Draw(at=_on_a_weekday(drawn, start, end), drawn=drawn, start=start, end=end, fits=True)


def short_lived(lifetime: timedelta) -> bool:
    """Return whether a certificate needs half of its lifetime for renewal."""
    return lifetime < _SHORT_LIFE


def _on_a_weekday(at: datetime, start: datetime, end: datetime) -> datetime:
    """Move a time on a weekend to the nearest weekday inside the window, if there is one."""
    if at.weekday() not in _WEEKEND:
        return at
    moved = (at + days * _DAY for days in (-1, 1, -2, 2))
    return next((one for one in moved if start <= one <= end and one.weekday() not in _WEEKEND), at)


_PAUSE = timedelta(hours=6)  # minimum between two renewals of a certificate that nobody asks for
_SHORTEST_PAUSE = timedelta(seconds=5)  # the same, however little life is left: CAs cut it at their own expiry
_YEARS = range(1971, 9000)  # Go's unset time is in year 1, and 9999 means no expiry (RFC 5280 4.1.2.5)
MAX_LIFETIME_DAYS = 36500  # longer requests count as this, since dates and CAs overflow
_USUAL_LIFE = 90 * _DAY  # assumed for records without `days`


class Policy(msgspec.Struct, frozen=True, kw_only=True):
    """What the configuration says about renewals."""

    window: str  # common.cert_days_renewal
    calendar: Calendar = msgspec.field(default_factory=Calendar)


class RenewalPlan(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """When to renew and why: `code` for programs, `reason` for people; `due` is drawn from the window `start` to `end`.

    Codes: `window`, `share` (of the lifetime), `stored` (another program's date), `ari`, `ari_late`, `last_moment`,
    `retry`, `calendar` (moved to an allowed time), `overridden` (no allowed time before it is too late), `forced`.
    """

    due: datetime
    code: str
    reason: str
    start: datetime
    end: datetime


class Life(msgspec.Struct, frozen=True):
    """The validity period of a certificate."""

    start: datetime
    end: datetime

    @property
    def length(self) -> timedelta:
        """Never negative."""
        return max(self.end - self.start, timedelta())

    @property
    def last_moment(self) -> datetime:
        """The latest time to plan a first attempt for: a twentieth of the lifetime before expiry, at most a day."""
        return self.end - min(self.length / 20, _DAY)

    @property
    def safe(self) -> datetime:
        """How far a calendar can delay a renewal: to a tenth of the lifetime before expiry, at most seven days."""
        return self.end - min(self.length / 10, 7 * _DAY)

    @property
    def backstop(self) -> datetime:
        """How far a CA can delay a renewal: to a quarter of the lifetime before expiry."""
        return self.end - self.length / 4

    def patience(self, now: datetime) -> timedelta:
        """Return how long an order for the next certificate may take: another one has to fit in before expiry.

        It is a tenth of the lifetime at least, at most a day, or one that is late would never be waited for.
        """
        return max((self.end - now) / 2, min(self.length / 10, _DAY))


def life_of(certificate: Certificate) -> Life | None:
    """Return the lifetime according to the record; None if it has no readable and plausible expiry date."""
    try:
        end = parse_time(certificate.expires)
        # An issuer may have shortened an absurd request. Without an issue date, nothing else tells the lifetime.
        days = min(certificate.days, MAX_LIFETIME_DAYS) if certificate.issued_at else certificate.days
        start = end - (days * _DAY or _USUAL_LIFE)
        changed = from_milliseconds(certificate.updated_at) if certificate.updated_at else start
        issued = from_milliseconds(certificate.issued_at) if certificate.issued_at else min(start, changed)
    except (ValueError, OverflowError, OSError):  # raised for years that datetime does not support
        return None
    # A clock that was ahead may have noted that it was issued after its expiry.
    return Life(issued if issued < end else start, end) if end.year in _YEARS else None


def plan(certificate: Certificate, state: RenewalState, policy: Policy, now: datetime) -> RenewalPlan | None:
    """Return when to renew; None for a record without an expiry date, unless the renewal is forced.

    The result is the same on every node for the same arguments, and does not change until the renewal is due. An
    overdue renewal that waits for an allowed time can start as soon as there is one.
    """
    life = life_of(certificate)
    state = state.of(certificate.fingerprint).at(now)
    key = certificate.id.key
    if state.forced and (state.forced_at is None or life is None):
        return _forced(state, life or Life(now, now), now)
    if life is None:
        return None
    planned = _configured(certificate, policy, life)
    if state.ari is not None:
        planned = _suggested(planned, state.ari, life, certificate)
    if state.forced_at is not None and state.forced_at < planned.due:
        planned = replace(planned, due=state.forced_at, code="forced", reason=state.forced)
    pause_ends = life.start + min(life.length / 20, _PAUSE)
    if certificate.renewal_count and planned.due < pause_ends:
        why = f"{planned.reason}; not before {_moment(pause_ends)}, because the certificate has just been renewed"
        planned = replace(planned, due=pause_ends, reason=why)
    if planned.due > life.last_moment:
        why = f"{planned.reason}; no later than {_moment(life.last_moment)}, to leave time for another attempt"
        planned = replace(planned, due=life.last_moment, code="last_moment", reason=why)
    if certificate.renewal_count and planned.due < life.start + _SHORTEST_PAUSE:
        planned = replace(planned, due=life.start + _SHORTEST_PAUSE)
    if state.retry_at is not None and state.retry_at > planned.due:
        planned = replace(planned, due=state.retry_at, code="retry", reason=_tries(state, state.retry_at))
    return _fit_calendar(planned, state, policy.calendar, life, key, now)


def client_due(life: Life, plan: RenewalPlan) -> datetime:
    """Return when an ACME client should renew: most do so in the last third, or in the window that we suggest."""
    return max(plan.end, life.end - life.length / 3)


def client_late(life: Life, plan: RenewalPlan) -> datetime:
    """Return when it should have done so: it has a day longer, since many run only once or twice a day."""
    return client_due(life, plan) + min(_DAY, life.length / 20)


def renewal_date(certificate: Certificate, default: str) -> str:
    """Return the `renewal_date` for an otherwise complete record; `default` is used if it has no `renewal_days`.

    It is based on the same lifetime as `plan`, so that both agree. Empty for a record without an expiry date.
    """
    life = life_of(certificate)
    return "" if life is None else format_time(_drawn(certificate, default, life)[0].at)


def _forced(state: RenewalState, life: Life, now: datetime) -> RenewalPlan:
    tried = f"; {_tries(state, state.retry_at)}" if state.retry_at is not None else ""
    return RenewalPlan(
        due=state.retry_at or now, code="forced", reason=state.forced + tried, start=life.start, end=life.end
    )


def _configured(certificate: Certificate, policy: Policy, life: Life) -> RenewalPlan:
    drawn, text = _drawn(certificate, policy.window, life)
    code, reason = _words(drawn, text, life)
    at = drawn.at
    note = ""
    try:
        at = parse_time(certificate.renewal_date)
    except ValueError:
        # The Go original stores dates that it can't read again, and never renews those certificates.
        note = "; the stored renewal_date can't be read"
    if abs(at - drawn.at) > life.length / 20 and not drawn.start <= at <= drawn.end:
        code = "stored"
        reason = "the renewal_date stored with the certificate"
    elif abs(at - drawn.at) < timedelta(seconds=2) and drawn.at != drawn.drawn:
        note += f"; moved from {drawn.drawn:%a} to {drawn.at:%a}"
    return RenewalPlan(due=at, code=code, reason=intern(reason + note), start=drawn.start, end=drawn.end)


def _drawn(certificate: Certificate, default: str, life: Life) -> tuple[Draw, str]:
    """Return the time according to `renewal_days`, and the value used for these."""
    text = certificate.renewal_days or default
    try:
        window = parse_window(text)
    except InvalidRequest:  # a record that another program wrote
        text = default
        window = parse_window(text)
    return draw(life.start, life.end, window, certificate.id.key), text


def _words(drawn: Draw, text: str, life: Life) -> tuple[str, str]:
    if drawn.fits:
        return "window", f"{text} days before expiry"
    share = "half" if short_lived(life.length) else "third"
    return (
        "share",
        (
            f"in the last {share} of its lifetime, because a lifetime of {_span(life.length)} is too short to renew "
            f"{text} days before expiry"
        ),
    )


def _span(length: timedelta) -> str:
    for unit, name in ((_DAY, "days"), (_DAY / 24, "hours")):
        if length >= 2 * unit:
            return f"{round(length / unit, 1):g} {name}"
    return f"{length.total_seconds() / 60:.0f} minutes"


def _suggested(planned: RenewalPlan, ari: Suggestion, life: Life, certificate: Certificate) -> RenewalPlan:
    """Follow the CA's suggestion: a uniformly random time in its window (RFC 9773 section 4.2). The backstop is for CAs
    that suggest a time too late."""
    at = ari.start + (ari.end - ari.start) * spread(f"{certificate.id.key} {ari.start.timestamp():.0f}")
    said = f"the CA suggests renewal between {_moment(ari.start)} and {_moment(ari.end)} (ARI)"
    if ari.revoked:
        said = f"the CA revoked the certificate at {_moment(ari.start)}"
    latest = max(planned.due, life.backstop)
    if at <= latest:
        return RenewalPlan(due=at, code="ari", reason=said, start=ari.start, end=ari.end)
    return replace(
        planned,
        due=latest,
        code="ari_late",
        reason=f"{said}, but that is too close to expiry, so the renewal is earlier",
    )


def _tries(state: RenewalState, again: datetime) -> str:
    tried = f"failed {state.failures} times" if state.failures > 1 else "failed once"
    if not state.failures:
        tried = f"could not be attempted: {state.error}"
    return f"{tried}, next attempt at {_moment(again)}"


def _fit_calendar(
    planned: RenewalPlan, state: RenewalState, calendar: Calendar, life: Life, key: str, now: datetime
) -> RenewalPlan:
    """Move a renewal whose time is not allowed: to a later time if that is not too late, otherwise to an earlier one.

    The new time depends only on the planned one, so it is always the same. Only an overdue renewal that is looked at
    when renewals are not allowed gets a different one.
    """
    latest = life.safe if state.ari is None else min(life.safe, state.ari.end)
    against = calendar.against(planned.due)
    against_now = calendar.against(now)
    if against is not None:
        at = _later(calendar, planned.due, latest, key)
        if at is None:
            at = _earlier(calendar, planned.due, max(life.start + life.length / 3, state.retry_at or life.start), key)
            at = None if at is None or (at <= now and against_now is not None) else at
        if at is None:
            return _overridden(planned, against)
        planned = _moved(planned, at, against)
    if planned.due > now or against_now is None:
        return planned
    at = _later(calendar, now, latest, key)
    return _overridden(planned, against_now) if at is None else _moved(planned, at, against_now)


def _later(calendar: Calendar, at: datetime, latest: datetime, key: str) -> datetime | None:
    """Return a time in the first day of the next allowed period, different for each certificate that waits for it."""
    opening = calendar.next_allowed(at, latest)
    if opening is None:
        return None
    return opening.start + min(opening.end - opening.start, _DAY) * spread(key)


def _earlier(calendar: Calendar, at: datetime, earliest: datetime, key: str) -> datetime | None:
    """Return a time in the last day of the previous allowed period."""
    opening = calendar.last_allowed(at, earliest)
    if opening is None:
        return None
    return opening.end - min(opening.end - opening.start, _DAY) * (1 - spread(key))


def _moved(planned: RenewalPlan, at: datetime, against: str) -> RenewalPlan:
    why = f"{planned.reason}; moved from {_moment(planned.due)} because of {against}"
    return replace(planned, due=at, code="calendar", reason=why)


def _overridden(planned: RenewalPlan, against: str) -> RenewalPlan:
    why = f"{planned.reason}; overrides {against}, because waiting would risk expiry"
    return replace(planned, code="overridden", reason=why)


def _moment(at: datetime) -> str:
    return f"{at.astimezone(UTC):%Y-%m-%d %H:%M} UTC"
