"""Plans when each certificate is renewed, and gives the reason.

The inputs apply in this order: the certificate's `renewal_date`, the CA's ARI window (RFC 9773), earlier failures, and
the renewal calendar. None of them can delay a renewal until it is too late: `ValidityPeriod` defines the limits. Nor
can a faulty window, date or CA cause one renewal right after another.

The time in the window is derived from a hash of the certificate's identity. It is thus the same on every node and in
every run, and a fleet spreads evenly over the window. Drawing a new random time in each run would move all renewals to
the window's start.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from sys import intern
from typing import Any

import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.clock_skew import is_recorded_in_future
from acme_manager.domain.renewal.calendar import RenewalCalendar
from acme_manager.domain.renewal.thresholds import CALENDAR_DEADLINE, LATEST_FIRST_ATTEMPT, MANUAL_RENEWAL
from acme_manager.domain.times import format_go_time, format_utc_time, from_unix_milliseconds, parse_go_time

_MAX_ATTEMPT_INTERVAL = timedelta(days=199)  # half the maximum lifetime at a public CA


class AriRenewalWindow(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The window in which a CA wants a certificate renewed (RFC 9773), and the URL of its explanation.

    `revoked` means that the window results from the CA's revocation of the certificate, at `start`.
    """

    start: datetime
    end: datetime
    explanation: str = ""
    revoked: bool = False

    def contains(self, at: datetime) -> bool:
        """Return True if the time is within the window, when CAs exempt the renewal from their rate limits."""
        return self.start <= at < self.end


class RenewalState(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The state of a certificate's renewal. Times are aware, and None if not set.

    `leaf` is the fingerprint of the only certificate that the state applies to. `noted_at` is when `ask_at` or
    `retry_at` was determined.
    """

    leaf: str = ""
    ari_id: str = ""  # RFC 9773 section 4.1; empty: not read from storage yet
    ari: AriRenewalWindow | None = None
    ask_at: datetime | None = None  # the next ARI poll; None: not polled yet
    ask_failures: int = 0  # consecutive failed ARI polls
    failures: int = 0  # consecutive failed renewals
    error: str = ""  # of the last failure, as a sentence
    cause: str = ""  # of the last failure (domain/orders/causes.py)
    cure: str = ""
    runbook_key: str = ""  # of the advice for the last failure; empty: the same as `cause`
    retry_at: datetime | None = None
    waits_for: str = ""  # the CA's rate limit that delays the renewal
    forced: str = ""  # why the certificate must be renewed now, regardless of the calendar
    forced_at: datetime | None = None  # the time of a forced renewal, if not now; then all other rules apply too
    noted_at: datetime | None = None
    defect: str = ""  # why clients reject the certificate's chain, such as a retired root
    unusable_predecessors: int = 0  # consecutive revoked or defective versions before this version

    @property
    def is_unusable(self) -> bool:
        """Whether the certificate is revoked or defective."""
        return self.is_revoked or bool(self.defect)

    @property
    def is_revoked(self) -> bool:
        """Whether the CA's CRL lists the certificate."""
        return self.ari is not None and self.ari.revoked

    def has_past_window(self, now: datetime) -> bool:
        """Return True if the CA's renewal window has ended, which is how a CA announces a revocation."""
        return self.ari is not None and self.ari.end <= now

    def for_fingerprint(self, fingerprint: str) -> RenewalState:
        """Return this state if it belongs to the certificate with this fingerprint, otherwise an empty state."""
        return self if self.leaf == fingerprint else RenewalState(leaf=fingerprint)

    def without_future_attempts(self, now: datetime) -> RenewalState:
        """Return the state without attempts recorded by a clock that was ahead: their retry times are invalid."""
        latest = max(filter(None, (self.ask_at, self.retry_at)), default=None)
        if latest is None:
            return self
        recorded_at = self.noted_at or latest - _MAX_ATTEMPT_INTERVAL  # the time may be unknown
        if not is_recorded_in_future(recorded_at.timestamp(), now.timestamp()):
            return self
        return RenewalState(
            leaf=self.leaf,
            ari_id=self.ari_id,
            ari=self.ari,
            forced=self.forced,
            forced_at=self.forced_at,
            defect=self.defect,
            unusable_predecessors=self.unusable_predecessors,
        )


EMPTY_RENEWAL_STATE = RenewalState()
_TEXT_FIELDS = ("leaf", "ari_id", "error", "cause", "cure", "runbook_key", "waits_for", "forced", "defect")
_NUMBER_FIELDS = ("ask_failures", "failures", "unusable_predecessors")
_TIME_FIELDS = ("ask_at", "retry_at", "noted_at")


def renewal_state_to_json(state: RenewalState) -> dict[str, Any]:
    """Return the entry for the shared map: empty values are left out, times are Unix seconds."""
    record = {name: getattr(state, name) for name in (*_TEXT_FIELDS, *_NUMBER_FIELDS)}
    record |= {name: _to_unix_seconds(getattr(state, name)) for name in _TIME_FIELDS}
    if state.ari is not None:
        window = {"start": _to_unix_seconds(state.ari.start), "end": _to_unix_seconds(state.ari.end)}
        record["ari"] = window | {"explanation": state.ari.explanation} | ({"revoked": 1} if state.ari.revoked else {})
    return {name: value for name, value in record.items() if value}


def renewal_state_from_json(record: Mapping[str, Any]) -> RenewalState:
    """Parse an entry of the shared map; unknown fields are ignored. Raises ValueError."""
    return msgspec.convert(record, RenewalState, strict=False)  # which reads times from numbers


def _to_unix_seconds(at: datetime | None) -> float:
    return 0 if at is None else at.timestamp()


_DAY = timedelta(days=1)
_WEEKEND = frozenset({5, 6})
_SHORT_LIVED_THRESHOLD = timedelta(days=10)
_EARLIEST_RENEWAL_SHARE = 0.29  # of the lifetime; allows 60 days before the expiry of 90 days less a second
_RESERVE_SHARE = 0.25  # of the lifetime, for retries and outages; more than a week from a lifetime of 30 days
_MAX_RENEWAL_DAYS = 36500


class RenewalWindow(msgspec.Struct, frozen=True):
    """`renewal_days`: renew when between `latest` and `earliest` days are left."""

    latest: int
    earliest: int


def parse_renewal_window(text: str) -> RenewalWindow:
    """Parse `N` or `MIN-MAX`, in days before expiry. Raises InvalidRequest with the Go original's wording."""
    parts = text.split("-")
    if len(parts) > 2:
        raise InvalidRequest(
            f"invalid value in 'cert_days_renewal': '{text}', it should (min-days)-(max-days)' or 'days': write "
            "'30' or '20-30'",
            "renewal_days",
        )
    try:
        latest, earliest = int(parts[0]), int(parts[-1])
    except ValueError as error:
        raise InvalidRequest(
            f"invalid value in 'cert_days_renewal': '{text}' must be whole numbers of days, as in '30' or '20-30'",
            "renewal_days",
        ) from error
    if earliest > _MAX_RENEWAL_DAYS:
        raise InvalidRequest(
            f"invalid value in 'cert_days_renewal': days can't be more than {_MAX_RENEWAL_DAYS}", "renewal_days"
        )
    if latest > earliest:
        raise InvalidRequest(
            "invalid value in 'cert_days_renewal': 'min-days' could not be higher than 'max-days': write the lower "
            "number first, as in '20-30'",
            "renewal_days",
        )
    return RenewalWindow(latest, earliest)


def compute_jitter_fraction(key: str) -> float:
    """Return a fraction in [0, 1) that is the same on every node and in every run."""
    return int.from_bytes(hashlib.sha256(key.encode()).digest()[:8]) / 2**64


class JitteredRenewalTime(msgspec.Struct, frozen=True, kw_only=True):
    """A renewal time within a window.

    `fits` is False if a share of the lifetime was used instead of `renewal_days`. `at` differs from `drawn` if the
    drawn time was on a weekend.
    """

    at: datetime
    drawn: datetime
    start: datetime
    end: datetime
    fits: bool


def pick_renewal_time(
    not_before: datetime, not_after: datetime, window: RenewalWindow, jitter_key: str
) -> JitteredRenewalTime:
    """Return the renewal time within the window, and how it was determined.

    A window that begins in the first part of the lifetime does not fit: CAs shorten lifetimes, while settings stay.
    Then a share of the lifetime is used: the last third, or the last half if the lifetime is under ten days
    (https://letsencrypt.org/docs/integration-guide/ recommends renewal after two thirds), without the last quarter.
    """
    lifetime = not_after - not_before
    start = not_after - window.earliest * _DAY
    end = not_after - window.latest * _DAY
    if start < not_before + lifetime * _EARLIEST_RENEWAL_SHARE:
        start = not_before + lifetime * (0.5 if is_short_lived(lifetime) else 2 / 3)
        end = not_after - lifetime * _RESERVE_SHARE
        at = start + (end - start) * compute_jitter_fraction(jitter_key)
        return JitteredRenewalTime(at=at, drawn=at, start=start, end=end, fits=False)
    drawn = start + (end - start) * compute_jitter_fraction(jitter_key)
    return JitteredRenewalTime(at=_move_to_weekday(drawn, start, end), drawn=drawn, start=start, end=end, fits=True)


def is_short_lived(lifetime: timedelta) -> bool:
    """Return whether a certificate needs half of its lifetime for renewal."""
    return lifetime < _SHORT_LIVED_THRESHOLD


def _move_to_weekday(at: datetime, start: datetime, end: datetime) -> datetime:
    """Move a time on a weekend to the nearest weekday inside the window, if there is one."""
    if at.weekday() not in _WEEKEND:
        return at
    candidates = (at + days * _DAY for days in (-1, 1, -2, 2))
    return next(
        (candidate for candidate in candidates if start <= candidate <= end and candidate.weekday() not in _WEEKEND), at
    )


_MIN_RENEWAL_INTERVAL = timedelta(hours=6)  # between two automatic renewals of a certificate
_ABSOLUTE_MIN_RENEWAL_INTERVAL = timedelta(seconds=5)  # even if the CA's own expiry leaves almost no lifetime
_FIRST_REPLACEMENT_DELAY = timedelta(minutes=1)  # if the replacement of an unusable version is unusable too
_MAX_REPLACEMENT_DOUBLINGS = 9  # enough to reach _MIN_RENEWAL_INTERVAL
_PLAUSIBLE_EXPIRY_YEARS = range(1971, 9000)  # Go's unset time is in year 1, and 9999 means no expiry (RFC 5280 4.1.2.5)
MAX_LIFETIME_DAYS = 36500  # longer requests count as this, since dates and CAs overflow
_DEFAULT_LIFETIME = 90 * _DAY  # assumed for records without `days`
_MAX_URGENT_REMINDER_PERIOD = timedelta(days=14)


class RenewalPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """The configured default renewal window, and the renewal calendar."""

    window: str  # common.cert_days_renewal
    calendar: RenewalCalendar = msgspec.field(default_factory=RenewalCalendar)


class RenewalPlan(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """When to renew, and why. `due` is picked from the window `start` to `end`; `reason` is for display.

    `code` is one of: `window`, `share` (of the lifetime), `stored` (another program's date), `ari`, `ari_late`,
    `latest_first_attempt`, `retry`, `calendar` (moved to an allowed time), `overridden` (no allowed time before it is
    too late), `forced`, `manual` (a person has to renew, and is reminded from `due`).
    """

    due: datetime
    code: str
    reason: str
    start: datetime
    end: datetime


class ValidityPeriod(msgspec.Struct, frozen=True):
    """The validity period of a certificate."""

    start: datetime
    end: datetime

    @property
    def length(self) -> timedelta:
        """The lifetime, which is never negative."""
        return max(self.end - self.start, timedelta())

    @property
    def latest_first_attempt(self) -> datetime:
        """The latest time to plan a first attempt for: a twentieth of the lifetime before expiry, at most a day."""
        return self.end - LATEST_FIRST_ATTEMPT.compute_lead_time(self.length)

    @property
    def calendar_deadline(self) -> datetime:
        """How far a calendar can delay a renewal: to a tenth of the lifetime before expiry, at most seven days."""
        return self.end - CALENDAR_DEADLINE.compute_lead_time(self.length)

    @property
    def ari_deadline(self) -> datetime:
        """How far a CA can delay a renewal: to a quarter of the lifetime before expiry."""
        return self.end - self.length * _RESERVE_SHARE

    def compute_order_timeout(self, now: datetime) -> timedelta:
        """Return how long an order for the next certificate may take, so that a second order fits in before expiry.

        The minimum is a tenth of the lifetime or a day, whichever is less. Otherwise a late order could never finish.
        """
        return max((self.end - now) / 2, min(self.length / 10, _DAY))


def get_validity_period(certificate: Certificate) -> ValidityPeriod | None:
    """Return the validity period according to the record; None if it has no readable and plausible expiry date."""
    try:
        end = parse_go_time(certificate.expires)
        # An issuer may have shortened an absurd request. Without an issue date, `days` is the only source.
        days = min(certificate.days, MAX_LIFETIME_DAYS) if certificate.issued_at else certificate.days
        start = end - (days * _DAY or _DEFAULT_LIFETIME)
        changed = from_unix_milliseconds(certificate.updated_at) if certificate.updated_at else start
        issued = from_unix_milliseconds(certificate.issued_at) if certificate.issued_at else min(start, changed)
    except (ValueError, OverflowError, OSError):  # raised for years that datetime does not support
        return None
    # A clock that was ahead may have recorded an issue time after the expiry.
    return ValidityPeriod(issued if issued < end else start, end) if end.year in _PLAUSIBLE_EXPIRY_YEARS else None


def plan_renewal(
    certificate: Certificate, state: RenewalState, policy: RenewalPolicy, now: datetime
) -> RenewalPlan | None:
    """Return when to renew; None for a record without an expiry date, unless the renewal is forced.

    The result is the same on every node for the same arguments, and does not change until the renewal is due. An
    overdue renewal that waits for an allowed time can start as soon as there is one.
    """
    validity = get_validity_period(certificate)
    state = state.for_fingerprint(certificate.fingerprint).without_future_attempts(now)
    planned = _plan_next_attempt(certificate, state, policy, validity, now)
    if planned is None or validity is None or not (state.is_unusable and state.unusable_predecessors):
        return planned
    return _apply_replacement_backoff(planned, certificate, state.unusable_predecessors, validity, now)


def count_unusable_versions(certificate: Certificate, state: RenewalState, now: datetime) -> int:
    """Return the `unusable_predecessors` of the next version. A version that has lasted a day starts a new series."""
    if not state.is_unusable:
        return 0
    if now.timestamp() - certificate.issued_at / 1000 > _DAY.total_seconds():
        return 1
    return state.unusable_predecessors + 1


def _apply_replacement_backoff(
    planned: RenewalPlan, certificate: Certificate, predecessors: int, validity: ValidityPeriod, now: datetime
) -> RenewalPlan:
    """Delay the replacement of an unusable version, so that a CA that keeps issuing such versions causes no loop."""
    issued = from_unix_milliseconds(certificate.issued_at)
    doubled = _FIRST_REPLACEMENT_DELAY * 2 ** min(predecessors - 1, _MAX_REPLACEMENT_DOUBLINGS)
    due = issued + min(doubled, max(validity.length / 2, _FIRST_REPLACEMENT_DELAY), _MIN_RENEWAL_INTERVAL)
    if due <= planned.due or is_recorded_in_future(issued.timestamp(), now.timestamp()):
        return planned
    reason = (
        f"{planned.reason}; not before {format_utc_time(due)}, because the last {predecessors + 1} versions were "
        "revoked or defective"
    )
    return replace(planned, due=due, reason=reason)


def _plan_next_attempt(
    certificate: Certificate, state: RenewalState, policy: RenewalPolicy, validity: ValidityPeriod | None, now: datetime
) -> RenewalPlan | None:
    key = certificate.id.key
    if state.forced and (state.forced_at is None or validity is None):
        return _plan_forced_renewal(state, validity or ValidityPeriod(now, now), now)
    if validity is None:
        return None
    planned = _plan_configured_renewal(certificate, policy, validity)
    if state.ari is not None:
        planned = _apply_ari_window(planned, state.ari, validity, certificate)
    if state.forced_at is not None and state.forced_at < planned.due:
        planned = replace(planned, due=state.forced_at, code="forced", reason=state.forced)
    earliest_renewal = validity.start + min(validity.length / 20, _MIN_RENEWAL_INTERVAL)
    if certificate.renewal_count and planned.due < earliest_renewal and not state.is_revoked:
        reason = (
            f"{planned.reason}; not before {format_utc_time(earliest_renewal)}, because the certificate has just "
            "been renewed"
        )
        planned = replace(planned, due=earliest_renewal, reason=reason)
    if planned.due > validity.latest_first_attempt:
        reason = (
            f"{planned.reason}; no later than {format_utc_time(validity.latest_first_attempt)}, to leave time for "
            "another attempt"
        )
        planned = replace(planned, due=validity.latest_first_attempt, code="last_moment", reason=reason)
    if certificate.renewal_count and planned.due < validity.start + _ABSOLUTE_MIN_RENEWAL_INTERVAL:
        planned = replace(planned, due=validity.start + _ABSOLUTE_MIN_RENEWAL_INTERVAL)
    if state.retry_at is not None and state.retry_at > planned.due:
        planned = replace(
            planned, due=state.retry_at, code="retry", reason=_describe_failed_attempts(state, state.retry_at)
        )
    return _apply_renewal_calendar(planned, state, policy.calendar, validity, key, now)


def plan_manual_renewal(certificate: Certificate, force_reason: str = "") -> RenewalPlan | None:
    """Return when the reminders about an imported certificate start (`due`), and when they become urgent (`end`)."""
    validity = get_validity_period(certificate)
    if validity is None:
        return None
    period = _get_reminder_period(certificate, validity)
    end = validity.end - min(_MAX_URGENT_REMINDER_PERIOD, period / 2)
    if force_reason:
        start = min(validity.start, end)
        return RenewalPlan(due=start, code="forced", reason=force_reason, start=start, end=end)
    start = validity.end - period
    reason = f"renewed manually; reminders start {format_lifetime(period)} before expiry"
    return RenewalPlan(due=start, code="manual", reason=intern(reason), start=start, end=end)


def _get_reminder_period(certificate: Certificate, validity: ValidityPeriod) -> timedelta:
    """Return how long before its expiry the reminders about an imported certificate start.

    `validity` begins with the import. Only `renewal_date` was computed from the certificate's whole lifetime.
    """
    with suppress(InvalidRequest):  # not set
        return parse_renewal_window(certificate.renewal_days).earliest * _DAY
    with suppress(ValueError):
        return validity.end - parse_go_time(certificate.renewal_date)
    return MANUAL_RENEWAL.maximum


def compute_acme_client_due_time(validity: ValidityPeriod, plan: RenewalPlan) -> datetime:
    """Return when an ACME client should renew. Most renew in the last third, or in the suggested ARI window."""
    return max(plan.end, validity.end - validity.length / 3)


def compute_acme_client_overdue_time(validity: ValidityPeriod, plan: RenewalPlan) -> datetime:
    """Return when an ACME client's renewal is overdue. It gets a day more, since many run only once or twice a day."""
    return compute_acme_client_due_time(validity, plan) + min(_DAY, validity.length / 20)


def compute_renewal_date(certificate: Certificate, default_window: str, not_before: datetime | None = None) -> str:
    """Return the `renewal_date` for an otherwise complete record; empty if the record has no expiry date.

    `default_window` is used if the record has no `renewal_days`. The date is based on the same lifetime as
    `plan_renewal`, so that both agree. An imported certificate needs its `not_before`, which the record lacks.
    """
    validity = get_validity_period(certificate)
    if validity is None:
        return ""
    if certificate.renewer is not Renewer.PERSON:
        return format_go_time(_pick_configured_renewal_time(certificate, default_window, validity)[0].at)
    if not_before is None or certificate.renewal_days:
        return format_go_time(validity.end - _get_reminder_period(certificate, validity))
    return format_go_time(validity.end - MANUAL_RENEWAL.compute_lead_time(validity.end - not_before))


def _plan_forced_renewal(state: RenewalState, validity: ValidityPeriod, now: datetime) -> RenewalPlan:
    retry_note = f"; {_describe_failed_attempts(state, state.retry_at)}" if state.retry_at is not None else ""
    return RenewalPlan(
        due=state.retry_at or now,
        code="forced",
        reason=state.forced + retry_note,
        start=validity.start,
        end=validity.end,
    )


def _plan_configured_renewal(certificate: Certificate, policy: RenewalPolicy, validity: ValidityPeriod) -> RenewalPlan:
    picked, renewal_days = _pick_configured_renewal_time(certificate, policy.window, validity)
    code, reason = _explain_renewal_time(picked, renewal_days, validity)
    due = picked.at
    note = ""
    try:
        due = parse_go_time(certificate.renewal_date)
    except ValueError:
        # The Go original stores dates that it can't read again, and never renews those certificates.
        note = "; the stored renewal_date can't be read"
    if not picked.fits and due > picked.end:  # earlier releases stored dates in the last quarter of the lifetime
        due = picked.at
    if abs(due - picked.at) > validity.length / 20 and not picked.start <= due <= picked.end:
        code = "stored"
        reason = "the renewal_date stored with the certificate"
    elif abs(due - picked.at) < timedelta(seconds=2) and picked.at != picked.drawn:
        note += f"; moved to {picked.at:%A} to avoid the weekend"
    return RenewalPlan(due=due, code=code, reason=intern(reason + note), start=picked.start, end=picked.end)


def _pick_configured_renewal_time(
    certificate: Certificate, default_window: str, validity: ValidityPeriod
) -> tuple[JitteredRenewalTime, str]:
    """Return the renewal time, and the `renewal_days` value from which it was computed."""
    renewal_days = certificate.renewal_days or default_window
    try:
        window = parse_renewal_window(renewal_days)
    except InvalidRequest:  # a record that another program wrote
        renewal_days = default_window
        window = parse_renewal_window(renewal_days)
    return pick_renewal_time(validity.start, validity.end, window, certificate.id.key), renewal_days


def _explain_renewal_time(picked: JitteredRenewalTime, renewal_days: str, validity: ValidityPeriod) -> tuple[str, str]:
    """Return the code and the reason of a plan that follows `renewal_days`."""
    if picked.fits:
        return "window", f"{renewal_days} days before expiry"
    share = "half" if is_short_lived(validity.length) else "third"
    return (
        "share",
        (
            f"in the last {share} of its lifetime, because a lifetime of {format_lifetime(validity.length)} is too "
            f"short to renew {renewal_days} days before expiry"
        ),
    )


def format_lifetime(length: timedelta) -> str:
    """Format a certificate's lifetime: `90 days`, `6.7 days`, `12 hours`."""
    for unit, name in ((_DAY, "days"), (_DAY / 24, "hours")):
        if length >= 2 * unit:
            return f"{round(length / unit, 1):g} {name}"
    return f"{length.total_seconds() / 60:.0f} minutes"


def _apply_ari_window(
    planned: RenewalPlan, ari: AriRenewalWindow, validity: ValidityPeriod, certificate: Certificate
) -> RenewalPlan:
    """Move a plan to a uniformly random time in the CA's ARI window (RFC 9773 section 4.2).

    If the CA suggests a time that is too late, `ValidityPeriod.ari_deadline` applies.
    """
    suggested = ari.start + (ari.end - ari.start) * compute_jitter_fraction(
        f"{certificate.id.key} {ari.start.timestamp():.0f}"
    )
    reason = f"the CA suggests renewal between {format_utc_time(ari.start)} and {format_utc_time(ari.end)} (ARI)"
    if ari.revoked:
        reason = f"the CA revoked the certificate at {format_utc_time(ari.start)}"
    latest = max(planned.due, validity.ari_deadline)
    if suggested <= latest:
        # A renewal is overdue only after its window, and acme2certifier's windows last until the certificate expires.
        end = min(ari.end, max(latest, validity.calendar_deadline))
        if certificate.renewer is Renewer.CLIENT:  # the client gets this window, and may pick its last moment
            end = min(end, latest)
        return RenewalPlan(due=suggested, code="ari", reason=reason, start=ari.start, end=end)
    return replace(
        planned,
        due=latest,
        code="ari_late",
        reason=f"{reason}, but that is too close to expiry, so the renewal is earlier",
    )


def _describe_failed_attempts(state: RenewalState, retry_at: datetime) -> str:
    summary = f"failed {state.failures} times" if state.failures > 1 else "failed once"
    if not state.failures:
        summary = f"could not be attempted: {state.error}"
    return f"{summary}, next attempt at {format_utc_time(retry_at)}"


def _apply_renewal_calendar(
    planned: RenewalPlan,
    state: RenewalState,
    calendar: RenewalCalendar,
    validity: ValidityPeriod,
    jitter_key: str,
    now: datetime,
) -> RenewalPlan:
    """Move a renewal that the calendar forbids: to a later time if that is not too late, otherwise to an earlier time.

    The new time depends only on the planned time, so it is stable. It differs only for an overdue renewal that is
    planned while renewals are forbidden.
    """
    latest = validity.calendar_deadline if state.ari is None else min(validity.calendar_deadline, state.ari.end)
    restriction = calendar.describe_restriction_at(planned.due)
    current_restriction = calendar.describe_restriction_at(now)
    if restriction is not None:
        allowed_at = _pick_next_allowed_time(calendar, planned.due, latest, jitter_key)
        if allowed_at is None:
            allowed_at = _pick_previous_allowed_time(
                calendar,
                planned.due,
                max(validity.start + validity.length / 3, state.retry_at or validity.start),
                jitter_key,
            )
            if allowed_at is not None and allowed_at <= now and current_restriction is not None:
                allowed_at = None
        if allowed_at is None:
            return _mark_calendar_overridden(planned, restriction)
        planned = _reschedule_for_calendar(planned, allowed_at, restriction)
    if planned.due > now or current_restriction is None:
        return planned
    allowed_at = _pick_next_allowed_time(calendar, now, latest, jitter_key)
    return (
        _mark_calendar_overridden(planned, current_restriction)
        if allowed_at is None
        else _reschedule_for_calendar(planned, allowed_at, current_restriction)
    )


def _pick_next_allowed_time(
    calendar: RenewalCalendar, at: datetime, latest: datetime, jitter_key: str
) -> datetime | None:
    """Return a time in the first day of the next allowed period, different for each certificate that waits for it."""
    period = calendar.find_next_allowed_period(at, latest)
    if period is None:
        return None
    return period.start + min(period.end - period.start, _DAY) * compute_jitter_fraction(jitter_key)


def _pick_previous_allowed_time(
    calendar: RenewalCalendar, at: datetime, earliest: datetime, jitter_key: str
) -> datetime | None:
    """Return a time in the last day of the previous allowed period."""
    period = calendar.find_last_allowed_period(at, earliest)
    if period is None:
        return None
    return period.end - min(period.end - period.start, _DAY) * (1 - compute_jitter_fraction(jitter_key))


def _reschedule_for_calendar(planned: RenewalPlan, due: datetime, restriction: str) -> RenewalPlan:
    reason = f"{planned.reason}; moved from {format_utc_time(planned.due)} because of {restriction}"
    return replace(planned, due=due, code="calendar", reason=reason)


def _mark_calendar_overridden(planned: RenewalPlan, restriction: str) -> RenewalPlan:
    reason = f"{planned.reason}; overrides {restriction}, because waiting would risk expiry"
    return replace(planned, code="overridden", reason=reason)
