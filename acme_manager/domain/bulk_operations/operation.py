"""Bulk operations: replace, renew, revoke or move all certificates that a selector matches.

An operation covers the certificates that were selected when it was confirmed (confirmed_selection.py). Without such a
record, it covers those that match the selector and were issued before it started. The progress follows from the
certificates alone, so any node can continue an operation.
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Collection, Iterable
from collections.abc import Set as AbstractSet

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.portable.labels import split_labels
from acme_manager.domain.access.patterns import NamePatternMatcher, validate_pattern_complexity
from acme_manager.domain.audit.entries import AuditOrigin
from acme_manager.domain.bulk_operations.confirmed_selection import ConfirmedSelection
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.issued import (
    find_previous_serials_in_use,
    get_metadata_for_serial,
    iter_previous_certificates,
)
from acme_manager.domain.certificates.keys import DEFAULT_KEY_TYPE, encryption_to_key_type
from acme_manager.domain.certificates.labels import LabelFilter, matches_label_filter, parse_label_filter
from acme_manager.domain.limits.sizes import MAX_SELECTION_BYTES, count_utf8_bytes
from acme_manager.domain.renewal.directive import NO_REQUIREMENTS, RenewalRequirements
from acme_manager.domain.renewal.plan import (
    EMPTY_RENEWAL_STATE,
    RenewalState,
    compute_jitter_fraction,
    get_validity_period,
)
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import to_unix_milliseconds


class BulkOperationKind(enum.StrEnum):
    """The action that a bulk operation performs on each selected certificate."""

    REPLACE = "replace"
    """Issue a new certificate with a new key; then, if requested, revoke the old certificate."""
    RENEW = "renew"
    """Renew the certificate as usual, with the host's own CSR if there is one."""
    REVOKE = "revoke"
    """Revoke the certificate, then delete it."""
    MOVE = "move"
    """Renew the certificate at another CA, which also handles all later renewals."""


class BulkOperationState(enum.StrEnum):
    """The state of a bulk operation."""

    RUNNING = "running"
    PAUSED = "paused"
    ABORTED = "aborted"
    DONE = "done"

    @property
    def is_final(self) -> bool:
        """Whether the operation has ended."""
        return self in {BulkOperationState.ABORTED, BulkOperationState.DONE}


@attrs.frozen(kw_only=True)
class CertificateSelector:
    """Selects the certificates that match every field that is set. A field matches if any of its values does."""

    all: bool = False
    issuers: tuple[str, ...] = ()  # the issuer that renews the certificate, or the fallback that issued it
    owners: tuple[str, ...] = ()
    names: tuple[str, ...] = ()  # globs, matched against each domain and the certificate's name
    key_types: tuple[str, ...] = ()
    serials: tuple[str, ...] = ()  # hexadecimal
    labels: tuple[str, ...] = ()  # `name=value`, or `name` with any value; all must match
    ari: bool = False  # certificates that the CA wants renewed early (RFC 9773)
    issued_before: int = 0  # Unix milliseconds
    keys: tuple[str, ...] = ()  # certificate keys, for a drill, a key replacement or a host lock-out

    @property
    def is_empty(self) -> bool:
        """Whether no field is set, which is not the same as `all`."""
        return self == CertificateSelector()

    @property
    def lists_certificates(self) -> bool:
        """Whether the selector names each certificate, so that no other certificate can come to match."""
        return bool(self.serials or self.keys)

    def matches(self, certificate: Certificate, state: RenewalState, started_at: int) -> bool:
        """Return True if an operation that started at `started_at` (Unix milliseconds) selects the certificate."""
        issuers, owners, serials, keys = self._lookup_sets
        return (
            (not keys or certificate.key in keys)
            and (not issuers or not issuers.isdisjoint((certificate.next_issuer, certificate.actual_issuer)))
            and (not owners or certificate.owner in owners)
            and (not serials or certificate.serial_number in serials)
            and (not self.key_types or get_key_type(certificate) in self.key_types)
            and (not self.labels or matches_label_filter(split_labels(certificate.labels), self._label_filter))
            and (not self.names or self._matches_name_pattern(certificate))
            and (not self.issued_before or self._is_issued_before_cutoff(certificate))
            and (
                not self.ari
                or is_early_renewal_requested(certificate, state.for_fingerprint(certificate.fingerprint), started_at)
            )
        )

    def filter_selected_serials(self, serials: AbstractSet[str]) -> AbstractSet[str]:
        """Return the subset of these serial numbers that the selector lists."""
        return self._lookup_sets[2] & serials

    @functools.cached_property
    def _lookup_sets(self) -> tuple[frozenset[str], frozenset[str], frozenset[str], frozenset[str]]:
        """Issuers, owners, serials and keys: there may be thousands, compared with thousands of certificates."""
        return frozenset(self.issuers), frozenset(self.owners), frozenset(self.serials), frozenset(self.keys)

    @functools.cached_property
    def _name_patterns(self) -> NamePatternMatcher:
        return NamePatternMatcher(self.names)

    @functools.cached_property
    def _label_filter(self) -> LabelFilter:
        return parse_label_filter(self.labels)

    def _matches_name_pattern(self, certificate: Certificate) -> bool:
        names = (certificate.domain, certificate.name, *certificate.san.split(","))
        return any(self._name_patterns.matches_name(name.strip()) for name in names)

    def _is_issued_before_cutoff(self, certificate: Certificate) -> bool:
        validity = get_validity_period(certificate)
        return validity is None or to_unix_milliseconds(validity.start) < self.issued_before


def get_key_type(certificate: Certificate) -> str:
    """Return the key type as in requests, `ec256`, `rsa2048`, …, also for keys that hosts created."""
    return encryption_to_key_type(certificate.encryption) or (certificate.key_type or DEFAULT_KEY_TYPE).lower()


def is_early_renewal_requested(certificate: Certificate, state: RenewalState, started_at: int) -> bool:
    """Return whether the CA wants early renewal: its window has started, or ends in the first half of the lifetime."""
    if state.ari is None:
        return False
    validity = get_validity_period(certificate)
    return to_unix_milliseconds(state.ari.start) <= started_at or (
        validity is not None and state.ari.end < validity.start + validity.length / 2
    )


@attrs.frozen(kw_only=True)
class BulkOperationFailure:
    """The failure of a bulk operation for one certificate."""

    key: str
    cause: str
    error: str


MAX_RECORDED_FAILURES = 100  # per operation


@attrs.frozen(kw_only=True)
class DrillResult:
    """The result of a mass-revocation drill so far.

    `reached` is the number of replaced certificates that were verified as deployed. `first`, `median` and `last` are
    the seconds until deployment.
    """

    reached: int
    first: int
    median: int
    last: int


@attrs.frozen(kw_only=True)
class BulkOperation:
    """A bulk operation. Durations are in milliseconds; times are in Unix milliseconds, and 0 if not set."""

    id: str
    kind: BulkOperationKind
    selector: CertificateSelector
    confirmed: ConfirmedSelection | None = None  # dropped when the operation ends
    revoke: bool = False  # REPLACE: revoke the old certificate once the new one is stored
    reason: RevocationReason | None = None  # for the revocation
    same_key: bool = False  # hosts may keep using a compromised key
    new_key: bool = False  # REPLACE: hosts must generate a new key, whatever the reason
    to: str = ""  # MOVE: the target issuer
    new_key_type: str = ""  # REPLACE: of the new keys; empty: as before
    until: int = 0  # processing is spread out until this time
    calm: bool = False  # the stored name of `respects_calendar`
    share: int = 0  # for a drill: the percentage of the selected certificates
    outcome: DrillResult | None = None  # of a finished drill
    created_by: str = ""
    started_at: int
    state: BulkOperationState = BulkOperationState.RUNNING
    total: int  # certificates selected when it started
    since: int  # start of the current state
    active: int = 0  # running time before the current state
    ended_at: int = 0
    left: int = 0  # after the end: unprocessed certificates; if DONE, these had been removed
    failures: tuple[BulkOperationFailure, ...] = ()  # if aborted: failed attempts; for a drill: undeployed certificates

    @property
    def respects_calendar(self) -> bool:
        """Whether renewals respect the renewal windows and freezes."""
        return self.calm

    @property
    def revokes(self) -> bool:
        """Whether the operation revokes the certificates that it covers."""
        return self.revoke or self.kind is BulkOperationKind.REVOKE

    @property
    def requires_new_keys(self) -> bool:
        """Whether a CSR that was sent before the operation must not be reused."""
        compromised = self.reason is RevocationReason.keyCompromise and not self.same_key
        return self.kind is BulkOperationKind.REPLACE and (self.new_key or compromised)

    @property
    def is_emergency(self) -> bool:
        """Whether "Replace key" or "Lock this host out" has started the operation."""
        return bool(self.selector.keys) and not self.share

    @property
    def is_urgent(self) -> bool:
        """Whether the renewals take precedence over routine renewals."""
        return self.is_emergency or self.reason is RevocationReason.keyCompromise

    @property
    def title(self) -> str:
        """The name of the operation in messages."""
        return f"bulk operation {self.id}"

    @property
    def creator_name(self) -> str:
        """The name of the person or token that has started the operation, without the request's ID."""
        return self.created_by.partition(", request ")[0]

    @property
    def origin(self) -> AuditOrigin:
        """The origin of the operation's work. Owners can't see operations, so the origin names the person."""
        return AuditOrigin(
            cause=f"{self.title} started by {self.created_by}",
            on_behalf_of=self.creator_name,
        )

    @property
    def renewal_reason(self) -> str:
        """The reason of the orders that this operation starts."""
        if self.kind is BulkOperationKind.REPLACE:  # often of a single certificate
            return f"key replacement (operation {self.id})"
        return f"bulk operation {self.id}: {self.kind}"

    def is_pending_for(self, certificate: Certificate, state: RenewalState) -> bool:
        """Return whether the operation still has to process a certificate."""
        started_at = self.started_at
        already_moved = self.kind is BulkOperationKind.MOVE and certificate.next_issuer == self.to
        is_unprocessed = certificate.issued_at < started_at and not (
            already_moved or self.should_skip_key_type_change(certificate) or self.should_skip_imported(certificate)
        )
        return is_unprocessed and self._selects(certificate, state)

    def _selects(self, certificate: Certificate, state: RenewalState) -> bool:
        if self.confirmed is not None and self.confirmed.includes(certificate):
            renewal = state.for_fingerprint(certificate.fingerprint)
            return not self.selector.ari or is_early_renewal_requested(certificate, renewal, self.started_at)
        if self.confirmed is not None and certificate.issued_at not in self.confirmed.backdated_times:
            return False
        return self.selector.matches(certificate, state, self.started_at)

    def should_skip_key_type_change(self, certificate: Certificate) -> bool:
        """Return True if a certificate can't get the new key type, because its host or ACME client creates the key."""
        has_external_key = not certificate.has_managed_key
        return bool(self.new_key_type) and has_external_key and self.reason is not RevocationReason.keyCompromise

    def should_skip_imported(self, certificate: Certificate) -> bool:
        """Return True for an imported certificate, unless the operation has to wait until a person has replaced it.

        A move switches imported certificates to automatic renewal, but only if their issuer is selected explicitly.
        """
        if certificate.renewer is not Renewer.PERSON:
            return False
        if self.kind is BulkOperationKind.MOVE:
            return certificate.issuer not in self.selector.issuers
        return bool(self.share) or not (self.revokes or self.requires_new_keys)

    def compute_scheduled_time(self, certificate: Certificate) -> int:
        """Return when a certificate is to be processed, in Unix milliseconds; 0 means immediately.

        After a pause, the remaining certificates keep their density.
        """
        if not (self.until or self.respects_calendar):
            return 0
        return self.since + int(
            (max(self.until, self.since) - self.since) * compute_jitter_fraction(f"{self.id} {certificate.key}")
        )

    def is_unfulfilled_by(self, new_certificate: Certificate) -> bool:
        """Return True if a certificate that was ordered without regard to the operation does not fulfill it."""
        if self.requires_new_keys and new_certificate.key_token:  # its key may be from before the operation
            return True
        return self.kind is BulkOperationKind.MOVE or self.new_key_type not in {"", get_key_type(new_certificate)}

    def find_serials_awaiting_renewal(self, certificate: Certificate, now: int) -> AbstractSet[str]:
        """Return the serial numbers, other than the current certificate's, that an ACME client has yet to renew.

        Only serial numbers that the selector lists count. Renewal information (ARI) asks the client to renew them.
        """
        if (
            self.kind not in {BulkOperationKind.REPLACE, BulkOperationKind.RENEW}
            or certificate.renewer is not Renewer.CLIENT
        ):
            return frozenset()
        return self._filter_pending_serials(certificate, find_previous_serials_in_use(certificate, now))

    def find_serials_to_revoke(self, certificate: Certificate, now: int) -> AbstractSet[str]:
        """Return the serial numbers to revoke, other than that of the current certificate, which stays valid.

        Only serial numbers that the selector lists count. If the operation replaces certificates, those that an ACME
        client uses must be replaced first.
        """
        if not self.revokes:
            return frozenset()
        unexpired = {other.serial for other in iter_previous_certificates(certificate) if other.expires_at > now}
        return self._filter_pending_serials(
            certificate, unexpired - self.find_serials_awaiting_renewal(certificate, now)
        )

    def _filter_pending_serials(self, certificate: Certificate, serials: AbstractSet[str]) -> AbstractSet[str]:
        selected = self.selector.filter_selected_serials(serials)
        unmoved = replace(certificate, moved_to="")  # an earlier certificate may predate the move
        return {
            serial
            for serial in selected
            if self.is_pending_for(get_metadata_for_serial(unmoved, serial), EMPTY_RENEWAL_STATE)
        }

    def compute_running_time(self, now: int) -> int:
        """Return how many milliseconds the operation has run, excluding pauses."""
        return self.active + (max(now - self.since, 0) if self.state is BulkOperationState.RUNNING else 0)

    def transition_to(self, state: BulkOperationState, now: int) -> BulkOperation:
        """Return the operation in another state. Raises ValueError if this transition is not allowed."""
        allowed = {
            BulkOperationState.RUNNING: {BulkOperationState.PAUSED},
            BulkOperationState.PAUSED: {BulkOperationState.RUNNING},
            BulkOperationState.ABORTED: {BulkOperationState.RUNNING, BulkOperationState.PAUSED},
            BulkOperationState.DONE: {BulkOperationState.RUNNING},
        }
        if self.state not in allowed[state]:
            raise ValueError(f"operation {self.id} is {self.state}")
        ended_at = now if state.is_final else 0
        return attrs.evolve(
            self,
            state=state,
            active=self.compute_running_time(now),
            since=now,
            ended_at=ended_at,
            confirmed=None if state.is_final else self.confirmed,
        )


def compute_bulk_requirements(
    operations: Iterable[BulkOperation], certificate: Certificate, state: RenewalState
) -> RenewalRequirements:
    """Return the requirements of open operations for a certificate.

    Renewal is put on hold if the certificate is to be revoked, or if its host must first replace the key.
    """
    pending = [
        operation
        for operation in operations
        if not operation.state.is_final and operation.is_pending_for(certificate, state)
    ]
    if not pending:
        return NO_REQUIREMENTS
    renewing = [
        operation
        for operation in pending
        if operation.kind is not BulkOperationKind.REVOKE
        and (operation.state is BulkOperationState.RUNNING or _awaits_import_after_leak(operation, certificate))
    ]
    awaiting_key = next(
        (operation for operation in pending if operation.requires_new_keys and not certificate.has_managed_key), None
    )
    revoking = next((operation for operation in pending if operation.kind is BulkOperationKind.REVOKE), None)
    holding = revoking or awaiting_key
    hold_reason = ""
    if revoking is not None and certificate.renewer is Renewer.PERSON:
        hold_reason = f"bulk operation {revoking.id} waits until a person has revoked and deleted this certificate"
    elif revoking is not None:
        hold_reason = f"bulk operation {revoking.id} will revoke this certificate"
    elif awaiting_key is not None:
        hold_reason = (
            f"bulk operation {awaiting_key.id} requires a new key: agents generate the key in their next run,"
            " other clients must submit a new CSR"
        )
    reasons = [
        RevocationReason.superseded if operation.reason is None else operation.reason
        for operation in pending
        if operation.revokes  # a replacement hides the certificate from an operation that was going to delete it
    ]
    leaks = [operation for operation in pending if operation.reason is RevocationReason.keyCompromise]
    earliest = min(renewing, key=lambda operation: operation.compute_scheduled_time(certificate), default=None)
    force_reason = "" if earliest is None or hold_reason else earliest.renewal_reason
    return RenewalRequirements(
        force_reason=force_reason,
        scheduled_at=earliest.compute_scheduled_time(certificate) if earliest else 0,
        respect_calendar=earliest is not None and earliest.respects_calendar,
        hold_reason=hold_reason,
        is_scheduled_for_revocation=revoking is not None,
        held_by=holding.id if holding else "",
        new_key=awaiting_key.id if awaiting_key else "",
        # A CA revokes only once, so prefer the reason that marks the key as untrusted.
        revoke=min(reasons, key=lambda reason: reason is not RevocationReason.keyCompromise, default=None),
        leak_reported_at=min((operation.started_at for operation in leaks), default=0),
        move_to=next((operation.to for operation in renewing if operation.kind is BulkOperationKind.MOVE), ""),
        new_key_type=next((operation.new_key_type for operation in renewing if operation.new_key_type), ""),
    )


def _awaits_import_after_leak(operation: BulkOperation, certificate: Certificate) -> bool:
    """Return True if a person has to replace a compromised key. A pause stops orders, but not that reminder."""
    return (
        certificate.renewer is Renewer.PERSON
        and operation.kind is BulkOperationKind.REPLACE
        and operation.reason is RevocationReason.keyCompromise
    )


def compute_effective_issue_time(
    operations: Collection[BulkOperation],
    new_certificate: Certificate,
    state: RenewalState,
    now: int,
    applied_operation_ids: Collection[str],
) -> int:
    """Return when a new certificate counts as issued, in Unix milliseconds. This decides which operations cover it.

    `operations` are open now, and `applied_operation_ids` were open when the certificate was requested.
    `new_certificate` has no `issued_at` yet.
    """
    # Operations that started later and require revocation or a new host key: the order did neither.
    missed = [
        operation
        for operation in operations
        if operation.id not in applied_operation_ids
        and compute_bulk_requirements([operation], new_certificate, state).hold_reason
    ]
    # An order does not apply paused operations either.
    missed += [
        operation
        for operation in operations
        if (operation.id not in applied_operation_ids or operation.state is BulkOperationState.PAUSED)
        and operation.is_pending_for(new_certificate, state)
        and operation.is_unfulfilled_by(new_certificate)
    ]
    if missed:  # exactly this time, even if the clock is behind: see ConfirmedSelection
        return min(operation.started_at for operation in missed) - 1
    # Leaders' clocks differ, and fulfilled operations must not treat the new certificate as still to be replaced.
    return max([now, *(operation.started_at for operation in operations)])


def validate_selector(selector: CertificateSelector) -> None:
    """Raise InvalidRequest for a selector that is empty or too large, has an empty text, or has `all` with others."""
    if selector.is_empty:
        raise InvalidRequest(
            "nothing is selected: select certificates, for example by issuer, owner or name, or specify "
            "'all' for all certificates",
            "all",
        )
    if selector.all and selector != CertificateSelector(all=True):
        raise InvalidRequest("'all' selects everything: remove either 'all' or the other selectors", "all")
    lists = {name: value for name, value in attrs.asdict(selector, recurse=False).items() if isinstance(value, tuple)}
    empty_field = next((name for name, texts in lists.items() if not all(map(str.strip, texts))), "")
    if empty_field:
        raise InvalidRequest(
            f"'{empty_field}' has an empty value, which could match unintended certificates: remove the empty value",
            empty_field,
        )
    size = sum(sum(map(count_utf8_bytes, texts)) for texts in lists.values())
    if size > MAX_SELECTION_BYTES:
        raise InvalidRequest(
            f"the certificate selection is too long ({size} bytes; at most {MAX_SELECTION_BYTES} are allowed): "
            "split it into several operations"
        )
    validate_pattern_complexity(selector.names, "names")
