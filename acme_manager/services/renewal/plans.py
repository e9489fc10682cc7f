"""Renewal plans, which every node makes from its own copy of the state, and their JSON for lists of certificates."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from sys import intern
from typing import Any

import msgspec
from msgspec.structs import replace

from acme_manager.config.model import Config
from acme_manager.domain.bulk_operation import Demands, Operation
from acme_manager.domain.calendar import parse_calendar
from acme_manager.domain.causes import REFUSED_KEY
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.go_json import Line, encode
from acme_manager.domain.renewal_plan import NOTHING_KNOWN, Policy, RenewalPlan, RenewalState, plan
from acme_manager.domain.times import from_milliseconds, rfc3339
from acme_manager.ports.clock import Clock
from acme_manager.services.settings import Settings
from acme_manager.services.state.state import State
from acme_manager.util.concurrency import let_go

_SLACK = 1000
_KEPT = timedelta(hours=1)


class _Basis(msgspec.Struct, frozen=True, eq=False):
    """The inputs that the plans of all certificates depend on."""

    config: Config
    policy: Policy
    operations: Sequence[Operation]


class _Line(msgspec.Struct, kw_only=True, eq=False, gc=False):
    """A certificate's record and its `renewal` member as JSON, with the inputs from which they were computed."""

    certificate: Certificate
    state: RenewalState
    basis: _Basis
    configured: bool
    demands: Demands
    until: datetime | None  # afterwards the plan depends on the time; None: it never does
    record: bytes
    renewal: bytes

    def still(self, certificate: Certificate, state: RenewalState, now: datetime) -> bool:
        """Return True if the entry was computed from these objects and has not expired."""
        return self.certificate is certificate and self.state is state and (self.until is None or now < self.until)


class Plans:
    """Computes renewal plans on demand. Listings need thousands at once, so these are cached as JSON."""

    def __init__(self, state: State, settings: Settings, clock: Clock) -> None:
        self._state = state
        self._settings = settings
        self._clock = clock
        self._basis: _Basis | None = None
        self._lines: dict[str, _Line] = {}  # by the certificate's key
        self._listed_at: datetime | None = None  # None: the cache is empty

    @property
    def policy(self) -> Policy:
        """The current renewal policy from the configuration."""
        return self._current().policy

    def _current(self) -> _Basis:
        config = self._settings.config
        operations = self._state.open_operations
        inputs = self._basis
        if inputs is None or inputs.config is not config or inputs.operations is not operations:
            if inputs is not None and inputs.config.common is config.common:
                policy = inputs.policy
            else:
                common = config.common
                calendar = parse_calendar(common.renewal_windows, common.renewal_freezes, common.renewal_timezone)
                policy = Policy(window=common.cert_days_renewal, calendar=calendar)
            inputs = self._basis = _Basis(config, policy, operations)
        return inputs

    def plan(self, certificate: Certificate, now: datetime) -> RenewalPlan | None:
        """Return when to renew a certificate; None if it has no expiry date or a bulk operation holds it back."""
        return self._plan(certificate, self._state.demands_on(certificate), now)

    def _plan(self, certificate: Certificate, demands: Demands, now: datetime) -> RenewalPlan | None:
        state = self._state.renewal(certificate)
        policy = self.policy
        if demands.forced:
            forced_at = from_milliseconds(demands.turn) if demands.turn else None
            state = replace(state, forced=demands.forced, forced_at=forced_at)
            policy = policy if demands.calm else Policy(window=policy.window)
        return None if demands.held else plan(certificate, state, policy, now)

    def readable_plan(self, certificate: Certificate, now: datetime) -> RenewalPlan | None:
        """Like `plan_renewal`, but also return None if another program's record has dates near the datetime limits."""
        try:
            return self.plan(certificate, now)
        except (OverflowError, ValueError):
            return None

    def describe(self, certificate: Certificate) -> Mapping[str, Any]:
        """Return the `renewal` member of a certificate's metadata."""
        requirements = self._state.demands_on(certificate)
        planned = self._plan(certificate, requirements, self._clock.now())
        return _describe(
            certificate,
            self._state.renewal(certificate),
            requirements,
            planned,
            configured=self.has_issuer(certificate, requirements),
        )

    def lines(
        self, certificates: Iterable[Certificate], marks: Callable[[Certificate], Mapping[str, Any]]
    ) -> Iterator[Line]:
        """Yield each metadata record as JSON, with its warnings and `renewal`.

        Each is re-encoded only if it changes.
        """
        now = self._clock.now()
        inputs = self._current()
        self._listed_at = now
        for certificate in certificates:
            entry = self._line(certificate, now, inputs)
            warnings = marks(certificate)
            record = memoryview(entry.record)[:-1]
            yield (record, b"," + encode(warnings)[1:-1], entry.renewal) if warnings else (record, entry.renewal)

    async def forget_lines(self) -> None:
        """Free the cached list entries if no listing was requested for a while."""
        if self._listed_at is None or abs(self._clock.now() - self._listed_at) < _KEPT:
            return
        entries = list(self._lines.values())
        self._listed_at = None
        self._lines = {}
        await let_go(entries)

    def _line(self, certificate: Certificate, now: datetime, basis: _Basis) -> _Line:
        key = certificate.key
        state = self._state.renewals.get(key) or NOTHING_KNOWN
        entry = self._lines.get(key)
        if entry is not None and not entry.still(certificate, state, now):
            entry = None
        if entry is not None and entry.basis is basis:
            return entry
        requirements = self._state.demands_on(certificate)
        configured = self.has_issuer(certificate, requirements)
        if entry is None or (entry.basis.policy, entry.configured, entry.demands) != (
            basis.policy,
            configured,
            requirements,
        ):
            if len(self._lines) > 2 * len(self._state.certificates) + _SLACK:
                self._lines.clear()  # most of these certificates are gone
            planned = self._plan(certificate, requirements, now)
            described = _describe(
                certificate, state.of(certificate.fingerprint), requirements, planned, configured=configured
            )
            is_time_independent = planned is None or (basis.policy.calendar.empty and planned.code != "forced")
            entry = self._lines[intern(key)] = _Line(
                certificate=certificate,
                state=state,
                basis=basis,
                configured=configured,
                demands=requirements,
                until=None if planned is None or is_time_independent else planned.due,
                record=self._state.encoded(certificate),
                renewal=b"," + encode({"renewal": described})[1:],
            )
        entry.basis = basis
        return entry

    def has_issuer(self, certificate: Certificate, demands: Demands) -> bool:
        """Return whether a renewal has an issuer: an ACME client chooses one each time."""
        issuer = demands.move_to or certificate.next_issuer
        return bool(certificate.acme_account) or issuer in self._settings.config.issuers


def _describe(
    certificate: Certificate, state: RenewalState, demands: Demands, planned: RenewalPlan | None, *, configured: bool
) -> dict[str, Any]:
    """Return the `renewal` member, with times in RFC 3339 and without empty fields."""
    view: dict[str, Any] = {}
    if demands.held:
        view |= {"code": "held", "reason": demands.held}
    elif planned is None:
        view |= {
            "code": "unknown",
            "reason": "the certificate has no readable expiry date, so it is not renewed automatically",
        }
    else:
        view |= {"due": rfc3339(planned.due), "code": planned.code, "reason": planned.reason}
        view["window"] = {"start": rfc3339(planned.start), "end": rfc3339(planned.end)}
    if not configured:
        reason = (
            f"issuer '{certificate.next_issuer}' is not configured, so the certificate is not renewed: add the "
            "issuer to config.yml, or change the certificate's issuer"
        )
        view |= {"code": "no_issuer", "reason": reason}
    if demands.new_key or (certificate.csr and (certificate.revoked_at or state.cause == REFUSED_KEY)):
        view["new_key_wanted"] = True
    if state.ari is not None and not state.ari.revoked:
        ari = {"start": rfc3339(state.ari.start), "end": rfc3339(state.ari.end), "explanation": state.ari.explanation}
        ari["ask_again"] = rfc3339(state.ask_at) if state.ask_at else ""
        view["ari"] = {name: value for name, value in ari.items() if value}
    view |= {"failures": state.failures, "last_error": state.error, "cause": state.cause, "cure": state.cure}
    view |= {"next_try": rfc3339(state.retry_at) if state.retry_at else "", "waits_for": state.waits_for}
    return {name: value for name, value in view.items() if value}
