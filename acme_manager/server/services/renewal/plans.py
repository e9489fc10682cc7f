"""Renewal plans, which every node makes from its own copy of the state, and their JSON for lists of certificates."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from sys import intern
from typing import Any

import msgspec
from msgspec.structs import replace

from acme_manager.common.config.model import Config
from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.concurrency import clear_list_incrementally
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.orders.causes import REFUSED_KEY
from acme_manager.domain.renewal.calendar import parse_renewal_calendar
from acme_manager.domain.renewal.directive import Directive, RenewalRequirements
from acme_manager.domain.renewal.plan import (
    EMPTY_RENEWAL_STATE,
    RenewalPlan,
    RenewalPolicy,
    RenewalState,
    plan_manual_renewal,
    plan_renewal,
)
from acme_manager.domain.text.go_json import JsonFragments, encode_go_json
from acme_manager.domain.times import format_rfc3339, from_unix_milliseconds
from acme_manager.domain.versions.model import IssuingCa
from acme_manager.server.services.issuers.ca_identity import identify_ca, is_leftover_from_staging
from acme_manager.server.services.settings import Settings
from acme_manager.server.services.state.state import ClusterState

_MAX_EXTRA_CACHE_ENTRIES = 1000
_CACHE_IDLE_TIMEOUT = timedelta(hours=1)


class _PlanningInputs(msgspec.Struct, frozen=True, eq=False):
    """The inputs that the plans of all certificates depend on."""

    config: Config
    policy: RenewalPolicy
    directives: Sequence[Directive]


class _CachedListEntry(msgspec.Struct, kw_only=True, eq=False, gc=False):
    """A certificate's record and its `renewal` member as JSON, with the inputs from which they were computed."""

    certificate: Certificate
    state: RenewalState
    inputs: _PlanningInputs
    has_issuer: bool
    requirements: RenewalRequirements
    valid_until: datetime | None  # afterwards the plan depends on the time; None: it never does
    record: bytes
    renewal: bytes

    def is_current(self, certificate: Certificate, state: RenewalState, now: datetime) -> bool:
        """Return True if the entry was computed from these objects and has not expired."""
        return (
            self.certificate is certificate
            and self.state is state
            and (self.valid_until is None or now < self.valid_until)
        )


class RenewalPlanner:
    """Computes renewal plans on demand. Listings need thousands at once, so these are cached as JSON."""

    def __init__(self, state: ClusterState, settings: Settings, clock: Clock) -> None:
        self._state = state
        self._settings = settings
        self._clock = clock
        self._inputs: _PlanningInputs | None = None
        self._list_cache: dict[str, _CachedListEntry] = {}  # by the certificate's key
        self._listed_at: datetime | None = None  # None: the cache is empty

    @property
    def policy(self) -> RenewalPolicy:
        """The current renewal policy from the configuration."""
        return self._current_inputs().policy

    def _current_inputs(self) -> _PlanningInputs:
        config = self._settings.config
        directives = self._state.directives.open
        inputs = self._inputs
        if inputs is None or inputs.config is not config or inputs.directives is not directives:
            if inputs is not None and inputs.config.common is config.common:
                policy = inputs.policy
            else:
                common = config.common
                calendar = parse_renewal_calendar(
                    common.renewal_windows, common.renewal_freezes, common.renewal_timezone
                )
                policy = RenewalPolicy(window=common.cert_days_renewal, calendar=calendar)
            inputs = self._inputs = _PlanningInputs(config, policy, directives)
        return inputs

    def _find_ca(self, issuer: str) -> IssuingCa | None:
        config = self._settings.issuers.get(issuer)
        return identify_ca(config) if config else None

    def _get_requirements(self, certificate: Certificate) -> RenewalRequirements:
        requirements = self._state.directives.get_requirements(certificate)
        if not requirements.force_reason and is_leftover_from_staging(certificate, self._find_ca):
            return replace(requirements, force_reason="the issuer no longer uses the staging CA of this version")
        return requirements

    def plan_renewal(self, certificate: Certificate, now: datetime) -> RenewalPlan | None:
        """Return when to renew a certificate; None if it has no expiry date, or its renewal is paused or on hold."""
        return self._plan_with_requirements(certificate, self._get_requirements(certificate), now)

    def is_paused(self, certificate: Certificate) -> bool:
        """Return True if the renewal is paused, and nothing overrides the pause."""
        return certificate.renewal_paused and _is_pause_in_effect(
            certificate,
            self._state.get_renewal_state(certificate),
            self._get_requirements(certificate),
        )

    def _plan_with_requirements(
        self, certificate: Certificate, requirements: RenewalRequirements, now: datetime
    ) -> RenewalPlan | None:
        state = self._state.get_renewal_state(certificate)
        if _is_pause_in_effect(certificate, state, requirements):
            return None
        policy = self.policy
        if requirements.force_reason:
            forced_at = from_unix_milliseconds(requirements.scheduled_at) if requirements.scheduled_at else None
            state = replace(state, forced=requirements.force_reason, forced_at=forced_at)
            if forced_at is None:  # a user's request does not wait for the backoff
                state = replace(state, unusable_predecessors=0)
            policy = policy if requirements.respect_calendar else RenewalPolicy(window=policy.window)
        if certificate.renewer is Renewer.PERSON and not requirements.move_to:
            return plan_manual_renewal(certificate, requirements.force_reason or requirements.hold_reason)
        return None if requirements.hold_reason else plan_renewal(certificate, state, policy, now)

    def plan_renewal_or_none(self, certificate: Certificate, now: datetime) -> RenewalPlan | None:
        """Like `plan_renewal`, but also return None if another program's record has dates near the datetime limits."""
        try:
            return self.plan_renewal(certificate, now)
        except (OverflowError, ValueError):
            return None

    def describe_renewal(self, certificate: Certificate) -> Mapping[str, Any]:
        """Return the `renewal` member of a certificate's metadata."""
        requirements = self._get_requirements(certificate)
        planned = self._plan_with_requirements(certificate, requirements, self._clock.now())
        return _build_renewal_json(
            certificate,
            self._state.get_renewal_state(certificate),
            requirements,
            planned,
            configured=self.has_issuer(certificate, requirements),
        )

    def encode_list_entries(
        self, certificates: Iterable[Certificate], get_warning_fields: Callable[[Certificate], Mapping[str, Any]]
    ) -> Iterator[JsonFragments]:
        """Yield each metadata record as JSON, with its warnings and `renewal`.

        Each is re-encoded only if it changes.
        """
        now = self._clock.now()
        inputs = self._current_inputs()
        self._listed_at = now
        for certificate in certificates:
            entry = self._get_list_entry(certificate, now, inputs)
            warnings = get_warning_fields(certificate)
            record = memoryview(entry.record)[:-1]
            yield (
                (record, b"," + encode_go_json(warnings)[1:-1], entry.renewal) if warnings else (record, entry.renewal)
            )

    async def evict_idle_cache(self) -> None:
        """Free the cached list entries if no listing was requested for a while."""
        if self._listed_at is None or abs(self._clock.now() - self._listed_at) < _CACHE_IDLE_TIMEOUT:
            return
        entries = list(self._list_cache.values())
        self._listed_at = None
        self._list_cache = {}
        await clear_list_incrementally(entries)

    def _get_list_entry(self, certificate: Certificate, now: datetime, inputs: _PlanningInputs) -> _CachedListEntry:
        key = certificate.key
        state = self._state.renewals.get(key) or EMPTY_RENEWAL_STATE
        entry = self._list_cache.get(key)
        if entry is not None and not entry.is_current(certificate, state, now):
            entry = None
        if entry is not None and entry.inputs is inputs:
            return entry
        requirements = self._get_requirements(certificate)
        configured = self.has_issuer(certificate, requirements)
        if entry is None or (entry.inputs.policy, entry.has_issuer, entry.requirements) != (
            inputs.policy,
            configured,
            requirements,
        ):
            if len(self._list_cache) > 2 * len(self._state.certificates) + _MAX_EXTRA_CACHE_ENTRIES:
                self._list_cache.clear()  # most of these certificates are gone
            planned = self._plan_with_requirements(certificate, requirements, now)
            described = _build_renewal_json(
                certificate,
                state.for_fingerprint(certificate.fingerprint),
                requirements,
                planned,
                configured=configured,
            )
            is_time_independent = planned is None or (inputs.policy.calendar.is_empty and planned.code != "forced")
            entry = self._list_cache[intern(key)] = _CachedListEntry(
                certificate=certificate,
                state=state,
                inputs=inputs,
                has_issuer=configured,
                requirements=requirements,
                valid_until=None if planned is None or is_time_independent else planned.due,
                record=self._state.encode_certificate(certificate),
                renewal=b"," + encode_go_json({"renewal": described})[1:],
            )
        entry.inputs = inputs
        return entry

    def has_issuer(self, certificate: Certificate, requirements: RenewalRequirements) -> bool:
        """Return whether a renewal has an issuer: an ACME client, or a person, chooses one each time."""
        issuer = requirements.select_issuer(certificate)
        return certificate.renewer is not Renewer.SERVER or issuer in self._settings.config.issuers


def _is_pause_in_effect(certificate: Certificate, state: RenewalState, requirements: RenewalRequirements) -> bool:
    """Return True if the renewal is paused. Revocations, defects, leaked keys and directives override a pause."""
    if not certificate.renewal_paused or requirements.force_reason or requirements.hold_reason:
        return False
    return not (certificate.revoked_at or state.is_unusable or state.forced or state.cause == REFUSED_KEY)


def _build_renewal_json(
    certificate: Certificate,
    state: RenewalState,
    requirements: RenewalRequirements,
    planned: RenewalPlan | None,
    *,
    configured: bool,
) -> dict[str, Any]:
    """Return the `renewal` member, with times in RFC 3339 and without empty fields."""
    view: dict[str, Any] = {}
    if requirements.hold_reason:
        view |= {"code": "held", "reason": requirements.hold_reason}
    elif _is_pause_in_effect(certificate, state, requirements):
        view |= {"code": "paused", "reason": "automatic renewal is paused until someone resumes it"}
    elif planned is None:
        view |= {
            "code": "unknown",
            "reason": "the certificate has no readable expiry date, so it is not renewed automatically",
        }
    else:
        view |= {"due": format_rfc3339(planned.due), "code": planned.code, "reason": planned.reason}
        view["window"] = {"start": format_rfc3339(planned.start), "end": format_rfc3339(planned.end)}
    if not configured:
        reason = (
            f"issuer '{certificate.next_issuer}' is not configured, so the certificate is not renewed: add the "
            "issuer on the Issuers page (`acme-manager issuer create NAME --ca CA`), or change the certificate's issuer"
        )
        view |= {"code": "no_issuer", "reason": reason}
    if requirements.new_key or (
        not certificate.has_managed_key and (certificate.revoked_at or state.cause == REFUSED_KEY)
    ):
        view["new_key_wanted"] = True
    if state.ari is not None and not state.ari.revoked:
        ari = {
            "start": format_rfc3339(state.ari.start),
            "end": format_rfc3339(state.ari.end),
            "explanation": state.ari.explanation,
        }
        ari["ask_again"] = format_rfc3339(state.ask_at) if state.ask_at else ""
        view["ari"] = {name: value for name, value in ari.items() if value}
    view |= {"failures": state.failures, "last_error": state.error, "cause": state.cause, "cure": state.cure}
    view |= {"next_try": format_rfc3339(state.retry_at) if state.retry_at else "", "waits_for": state.waits_for}
    return {name: value for name, value in view.items() if value}
