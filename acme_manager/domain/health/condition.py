"""The condition of a certificate: a code, a message, a remedy, and the inputs from which they are computed.

A condition describes only the certificate. The rules are in condition_rules.py, and faults.py judges the places.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from itertools import product
from typing import Any

import msgspec

from acme_manager.domain.alerts.advised import AdvisedRecord
from acme_manager.domain.alerts.runbook import NO_FILES, DefiningFiles
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.certificate import Certificate, certificate_from_json
from acme_manager.domain.deployments.assumed import ClientActivity
from acme_manager.domain.hosts.key_exchange import describe_key_host
from acme_manager.domain.orders.validation_advice import ValidationDiagnosis
from acme_manager.domain.renewal.plan import (
    EMPTY_RENEWAL_STATE,
    RenewalPlan,
    RenewalState,
    ValidityPeriod,
    compute_acme_client_overdue_time,
)
from acme_manager.domain.renewal.thresholds import PAUSE_WARNING

# Allows time for an order, and for hosts that check only periodically; see `compute_grace_period`.
_MAX_GRACE_PERIOD = timedelta(hours=1)
FAILED_REQUEST_RETENTION = timedelta(days=3)  # how long a failed request is shown
MAX_ATTEMPT_DURATION = timedelta(hours=1)
"""An attempt that has run this long counts as ended, whatever its record says: its node has died."""
REQUEST_REASON = "requested"  # the reason of an attempt to create or edit a certificate
REQUESTED_RENEWAL_REASON_PREFIX = "requested by "  # starts the reason of an attempt to renew on request
REVOKE_AND_DELETE_REASON = "revocation and deletion"  # the `reason` of the only attempts that order nothing


class CsrWait(msgspec.Struct, frozen=True, kw_only=True):
    """The CSR for which an order waits.

    - `host`: the host that holds the key; empty if the server no longer knows that host.
    - `names`: the requested names as a short list.
    - `key_type`: the requested key type.
    - `until`: when the order fails without an answer.
    - `refusal`: why the server has refused the host's last answer, and what to do; empty if it has refused none.
    """

    host: str
    names: str
    key_type: str
    until: datetime
    refusal: str = ""

    def describe(self) -> str:
        """Return a noun phrase that says what is waited for, and from whom."""
        return f"a CSR from {describe_key_host(self.host)} for {self.names} ({self.key_type})"


class IssuanceAttempt(msgspec.Struct, frozen=True, kw_only=True):
    """An issuance attempt, or a manual removal from storage. services/activity/attempts.py writes `outcome`.

    `steps` has the name and time of each step, oldest first.
    """

    outcome: str
    started_at: datetime = msgspec.field(name="began")
    ended: datetime | None = None
    reason: str = ""
    issuer: str = ""
    error: str = ""
    cause: str = ""  # of a failure (domain/orders/causes.py)
    runbook_key: str = ""  # of the advice for a failure; empty: the same as `cause`
    problem: str = ""  # the CA's error message
    retry_error: str = ""  # the temporary error that delays a running attempt
    steps: tuple[tuple[str, datetime], ...] = ()
    request: Certificate | None = None  # the requested settings, until a certificate has them
    csr_wait: CsrWait | None = None
    csr_received_at: datetime | None = None

    @property
    def abandoned_at(self) -> datetime:
        """When a running attempt exceeds MAX_ATTEMPT_DURATION. The wait for a host's CSR does not count."""
        if self.csr_wait is not None:
            return self.csr_wait.until + MAX_ATTEMPT_DURATION
        return (self.csr_received_at or self.started_at) + MAX_ATTEMPT_DURATION

    @property
    def running(self) -> bool:
        """Whether the attempt has no result yet: it is in progress, or its node has died."""
        return self.outcome == "running"

    def is_in_progress(self, now: datetime) -> bool:
        """Return True if the attempt is running and has not exceeded MAX_ATTEMPT_DURATION."""
        return self.running and now < self.abandoned_at

    @property
    def failed_at(self) -> datetime | None:
        """When the attempt failed, or will count as failed if it is still running then; None if it succeeded."""
        if self.running:
            return self.abandoned_at
        if self.outcome in {"failed", "interrupted", "removed"}:
            return self.ended or self.started_at
        return None


_ATTEMPT_TEXT_FIELDS = ("reason", "issuer", "error", "cause", "runbook_key", "problem", "retry_error")


def attempt_from_json(record: Mapping[str, Any]) -> IssuanceAttempt:
    """Parse an attempt from the shared map. Raises ValueError."""
    try:
        return IssuanceAttempt(
            outcome=str(record["outcome"]),
            started_at=_parse_iso_time_as_utc(record["began"]),
            ended=_parse_iso_time_as_utc(record["ended"]) if record.get("ended") else None,
            **{name: str(record.get(name, "")) for name in _ATTEMPT_TEXT_FIELDS},
            steps=tuple((str(step["step"]), _parse_iso_time_as_utc(step["at"])) for step in record.get("steps", ())),
            request=certificate_from_json(record["request"]) if record.get("request") else None,
            csr_wait=msgspec.convert(record.get("csr_wait"), CsrWait | None),
            csr_received_at=msgspec.convert(record.get("csr_received_at"), datetime | None),
        )
    except (KeyError, TypeError, AttributeError, ValueError) as error:
        raise ValueError(f"invalid attempt: {error!r}") from error


def _parse_iso_time_as_utc(text: str) -> datetime:
    return datetime.fromisoformat(text).astimezone(UTC)


class ConditionCode(enum.StrEnum):
    """The machine-readable condition of a certificate, most urgent first.

    The codes that are about places come only from `CertificateAssessment.summarize`, never from a rule.
    """

    EXPIRED = "expired"
    REVOKED = "revoked"  # by its CA or a holder of the private key, or because the key is compromised
    UNTRUSTED = "untrusted"  # clients reject its chain
    FAILING = "failing"  # the renewal fails
    LATE = "late"  # past its renewal window, for no known reason
    KEY_DISCLOSED = "key_disclosed"  # the private key may have been exposed
    MANUAL_RENEWAL = "manual_renewal"  # a person has to import the next version
    NO_ISSUER = "no_issuer"
    UNRENEWABLE = "unrenewable"  # other settings, or the loss of the key's host, rule out the next renewal
    NOT_SERVED = "not_served"  # this and the next two codes mirror the hosts' deployment status
    OLD_SERVED = "old_served"
    NOT_INSTALLED = "not_installed"
    REQUEST_FAILED = "request_failed"  # a request to create or edit the certificate has failed
    REMOVED = "removed"  # removed from storage externally; no existing certificate has this code
    HELD = "held"  # on hold for a bulk operation
    PAUSED = "paused"  # a user has paused automatic renewal
    UNKNOWN = "unknown"  # no readable expiry date
    WAITING = "waiting"  # for a rate limit of its CA, or for an allowed time
    DUE = "due"
    RENEWING = "renewing"
    ARRIVING = "arriving"  # recently issued, and being deployed to its hosts
    ISSUED = "issued"  # recently issued, and no host has reported it
    UNSEEN = "unseen"  # the deployment has not been verified recently
    FINE = "fine"  # the certificate has no problem; in a summary, its deployment has been verified too


class ConditionRemedy(enum.StrEnum):
    """The kind of action that fixes a condition, if any."""

    NONE = "none"  # the condition resolves itself, or a third party has to act
    RENEW = "renew"
    CHANGE = "change"  # edit the certificate: its names, issuer or key
    DNS = "dns"  # records, or the credentials for writing them
    ISSUER = "issuer"  # its configuration, or the account there
    OPERATION = "operation"
    HOSTS = "hosts"


class BlockingSetting(enum.Enum):
    """The kind of setting that rules out a renewal."""

    MISSING_ISSUER = enum.auto()
    ISSUER = enum.auto()
    CHALLENGE = enum.auto()
    DNS_CREDENTIALS = enum.auto()


class SettingsBlocker(msgspec.Struct, frozen=True, gc=False):
    """Why a certificate can't be renewed with the current settings. The certificate's owner may see `reason`."""

    setting: BlockingSetting
    reason: str


CONDITION_CODES = tuple(ConditionCode)
SEVERITIES = tuple(Severity)
_URGENCY_RANKS = {pair: rank for rank, pair in enumerate(product(SEVERITIES, CONDITION_CODES))}


def compute_urgency_rank(severity: Severity, code: ConditionCode) -> int:
    """Return the sort key by severity, then by code: the smaller, the more urgent."""
    return _URGENCY_RANKS[severity, code]


def compute_grace_period(validity: ValidityPeriod | None) -> timedelta:
    """Return how long a renewal or deployment may take before it is reported: an hour, or 1/20 of a short lifetime."""
    return _MAX_GRACE_PERIOD if validity is None else min(_MAX_GRACE_PERIOD, validity.length / 20)


class CertificateCondition(AdvisedRecord, frozen=True, kw_only=True, gc=False):
    """The condition of one certificate. It does not change before `until`, unless its inputs do."""

    code: ConditionCode
    severity: Severity = msgspec.field(name="tone")
    sentence: str
    remedy: ConditionRemedy = ConditionRemedy.NONE
    cause: str = ""  # of a failure (domain/orders/causes.py)
    cure: str = ""
    error: str = ""  # of the last failure, which `sentence` quotes
    diagnosis: ValidationDiagnosis | None = None  # of the last failure
    failures: int = 0  # consecutive
    next_try: datetime | None = None
    under_way: bool = False  # an attempt is in progress
    until: datetime | None = None
    outage_at: datetime | None = None  # when clients get the first error, if the condition lasts
    is_outage: bool = False  # clients get errors now, although the start is unknown
    needs_replacement: bool = False  # a person must replace an imported certificate early, for example after a leak
    may_be_unused: bool = False  # nothing shows that the certificate is in use, so its expiry is no outage

    @property
    def urgency(self) -> int:
        """The sort key; see `compute_urgency_rank`."""
        return compute_urgency_rank(self.severity, self.code)


class ConditionInputs(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that the condition of a certificate depends on, except the time."""

    validity: ValidityPeriod | None  # None if the record has no readable expiry date
    plan: RenewalPlan | None = None
    renewal: RenewalState = EMPTY_RENEWAL_STATE  # of this exact certificate
    issuer: str = ""
    blocker: SettingsBlocker | None = None
    holder_missing_from: datetime | None = None  # the host that holds the key is gone, a problem from this time
    defining_files: DefiningFiles = NO_FILES  # only needed after a failure, or with a blocker
    has_acme_client: bool = False  # an ACME client renews the certificate, not the server
    is_renewed_manually: bool = False  # a person has to import the next version
    was_renewed: bool = False
    diagnosis: ValidationDiagnosis | None = None  # of the renewal's failure
    request_diagnosis: ValidationDiagnosis | None = None  # of the failure of `attempt`
    renewal_note: str = ""  # for that person
    expires_with_ca: bool = False  # `validity` ends with the CA certificate, before the leaf's own expiry
    is_paused: bool = False  # a user has paused automatic renewal, and nothing overrides the pause
    hold_reason: str = ""  # why a bulk operation has put the renewal on hold
    awaits_revocation: bool = False  # a bulk operation has to revoke and delete the certificate
    revoked: bool = False  # because the private key may be compromised
    revoked_at: datetime | None = None
    has_revoked_serial: bool = False  # the record may not show the revocation, as after a restore
    awaits_key_replacement: bool = False  # a bulk operation replaces the private key because of a compromise
    disclosed: bool = False  # the private key was reported as compromised, or pasted into a request
    host_key: bool = False  # a new key needs a CSR that the server can't ask for
    is_observed: bool = False  # a host or a monitored endpoint has the certificate, or should have it
    is_served_elsewhere: bool = False  # visitors of every name get another valid certificate, and nothing shows a use
    hosts_with_removed_site: Sequence[str] = ()  # set only if these hosts are the certificate's only places
    client_activity: ClientActivity | None = None  # set once an ACME client should renew
    attempt: IssuanceAttempt | None = None  # the latest attempt, unless it succeeded

    @property
    def window_end(self) -> datetime | None:
        """The end of the renewal window; without a plan, the last safe time to renew."""
        if self.plan is not None:
            return self.plan.end
        return self.validity.calendar_deadline if self.validity is not None else None

    @property
    def overdue_at(self) -> datetime | None:
        """When the renewal is overdue: its window is over, and the planned time has passed by more than `grace`."""
        if self.plan is None or self.is_renewed_manually:
            return None
        if self.has_acme_client and self.validity is not None:
            return compute_acme_client_overdue_time(self.validity, self.plan)
        return max(self.plan.end, self.plan.due + compute_grace_period(self.validity))

    @property
    def omission_overdue_at(self) -> datetime | None:
        """When the renewal without the names that have left should have succeeded; None if none is planned."""
        diagnosis = self.diagnosis
        if diagnosis is None or diagnosis.omission is None or not diagnosis.avoids_outage:
            return None
        return diagnosis.omission.starts_at + compute_grace_period(self.validity)

    @property
    def pause_warning_at(self) -> datetime | None:
        """When a paused renewal becomes a problem: a quarter of the lifetime before expiry, at most 30 days."""
        if not self.is_paused or self.validity is None:
            return None
        return self.validity.end - PAUSE_WARNING.compute_lead_time(self.validity.length)

    @property
    def has_evidence_of_use(self) -> bool:
        """Whether an ACME client's certificate is observed, or the client tries or can't try to renew it."""
        return self.is_observed or self.attempt is not None or self.blocker is not None

    @property
    def is_unused(self) -> bool:
        """Whether no visitor gets the certificate, because its sites have moved or were removed."""
        return self.is_served_elsewhere or bool(self.hosts_with_removed_site)

    @property
    def may_be_unused(self) -> bool:
        """Whether a working ACME client has stopped renewing the certificate. Clients never announce a removal."""
        return self.client_activity is ClientActivity.MOVED_ON and not self.has_evidence_of_use

    def has_attempt_in_progress(self, now: datetime) -> bool:
        """Return whether an attempt is in progress."""
        return self.attempt is not None and self.attempt.is_in_progress(now)

    def iter_transition_times(self) -> Iterator[datetime | None]:
        """Yield every time at which the condition can change although the inputs don't."""
        yield from (self.window_end, self.overdue_at, self.omission_overdue_at, self.holder_missing_from)
        if self.validity is not None:
            yield from (self.validity.end, self.pause_warning_at)
        if self.plan is not None:
            yield self.plan.due
        if self.attempt is not None and self.attempt.failed_at is not None:
            yield from (self.attempt.failed_at, self.attempt.failed_at + FAILED_REQUEST_RETENTION)
