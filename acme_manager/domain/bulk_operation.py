"""Bulk operations: replace, renew, revoke or move all certificates that a selector matches.

The certificates of an operation are not recorded. A certificate belongs to an operation while it matches the selector
and was issued before the operation started. The operation's record is therefore small, and any node can continue it.
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Collection, Iterable
from collections.abc import Set as AbstractSet
from datetime import datetime

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.domain.certificate import Certificate
from acme_manager.domain.issued import others_in_use, others_of, with_serial
from acme_manager.domain.keys import DEFAULT_KEY_TYPE, key_type_for
from acme_manager.domain.labels import WantedLabels, has_labels, split_labels, wanted_labels
from acme_manager.domain.patterns import Patterns, check_effort
from acme_manager.domain.renewal_plan import NOTHING_KNOWN, RenewalState, life_of, spread
from acme_manager.domain.request import Reason
from acme_manager.domain.sizes import SELECTION_TEXT, size_of
from acme_manager.domain.times import milliseconds
from acme_manager.errors import InvalidRequest


class OperationKind(enum.StrEnum):
    """The action that a bulk operation performs on each selected certificate."""

    REPLACE = "replace"
    """Issue a new certificate with a new key; then, if requested, revoke the old certificate."""
    RENEW = "renew"
    """Renew the certificate as usual, with the host's own CSR if there is one."""
    REVOKE = "revoke"
    """Revoke the certificate, then delete it."""
    MOVE = "move"
    """Renew the certificate at another CA, which also handles all later renewals."""


class OperationState(enum.StrEnum):
    """The state of a bulk operation."""

    RUNNING = "running"
    PAUSED = "paused"
    ABORTED = "aborted"
    DONE = "done"

    @property
    def over(self) -> bool:
        """Whether the operation has ended."""
        return self in {OperationState.ABORTED, OperationState.DONE}


@attrs.frozen(kw_only=True)
class Selector:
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
    def empty(self) -> bool:
        """Whether no field is set, which is not the same as `all`."""
        return self == Selector()

    def matches(self, certificate: Certificate, state: RenewalState, began: int) -> bool:
        """Return True if an operation that started at `started_at` (Unix milliseconds) selects the certificate."""
        issuers, owners, serials, keys = self._sets
        return (
            (not keys or certificate.key in keys)
            and (not issuers or not issuers.isdisjoint((certificate.next_issuer, certificate.actual_issuer)))
            and (not owners or certificate.owner in owners)
            and (not serials or plain_serial(certificate.serial) in serials)
            and (not self.key_types or key_type_of(certificate) in self.key_types)
            and (not self.labels or has_labels(split_labels(certificate.labels), self._labels))
            and (not self.names or self._has_name(certificate))
            and (not self.issued_before or self._old_enough(certificate))
            and (not self.ari or wanted_early(certificate, state.of(certificate.fingerprint), began))
        )

    def named(self, serials: AbstractSet[str]) -> AbstractSet[str]:
        """Return the subset of these serial numbers that the selector lists."""
        return self._sets[2] & serials

    @functools.cached_property
    def _sets(self) -> tuple[frozenset[str], frozenset[str], frozenset[str], frozenset[str]]:
        """Issuers, owners, serials and keys: there may be thousands, compared with thousands of certificates."""
        return frozenset(self.issuers), frozenset(self.owners), frozenset(self.serials), frozenset(self.keys)

    @functools.cached_property
    def _names(self) -> Patterns:
        return Patterns(self.names)

    @functools.cached_property
    def _labels(self) -> WantedLabels:
        return wanted_labels(self.labels)

    def _has_name(self, certificate: Certificate) -> bool:
        names = (certificate.domain, certificate.name, *certificate.san.split(","))
        return any(self._names.cover(name.strip()) for name in names)

    def _old_enough(self, certificate: Certificate) -> bool:
        validity = life_of(certificate)
        return validity is None or milliseconds(validity.start) < self.issued_before


def plain_serial(text: str) -> str:
    """Convert a serial number to the stored form, from any format that tools print or that our CSV files use."""
    return text.lower().lstrip("'").removeprefix("0x").replace(":", "").replace(" ", "").lstrip("0")


def key_type_of(certificate: Certificate) -> str:
    """Return the key type as in requests, `ec256`, `rsa2048`, …, also for keys that hosts created."""
    return key_type_for(certificate.encryption) or (certificate.key_type or DEFAULT_KEY_TYPE).lower()


def wanted_early(certificate: Certificate, state: RenewalState, began: int) -> bool:
    """Return whether the CA wants early renewal: its window has started, or ends in the first half of the lifetime."""
    if state.ari is None:
        return False
    validity = life_of(certificate)
    return milliseconds(state.ari.start) <= began or (
        validity is not None and state.ari.end < validity.start + validity.length / 2
    )


@attrs.frozen(kw_only=True)
class Failure:
    """The failure of a bulk operation for one certificate."""

    key: str
    cause: str
    error: str


MOST_FAILURES = 100  # per operation


@attrs.frozen(kw_only=True)
class Outcome:
    """The result of a mass-revocation drill so far.

    `reached` is the number of replaced certificates that were verified as deployed. `first`, `median` and `last` are
    the seconds until deployment.
    """

    reached: int
    first: int
    median: int
    last: int


@attrs.frozen(kw_only=True)
class Operation:
    """A bulk operation. Durations are in milliseconds; times are in Unix milliseconds, and 0 if not set."""

    id: str
    kind: OperationKind
    selector: Selector
    revoke: bool = False  # REPLACE: revoke the old certificate once the new one is stored
    reason: Reason | None = None  # for the revocation
    same_key: bool = False  # hosts may keep using a compromised key
    new_key: bool = False  # REPLACE: hosts must generate a new key, whatever the reason
    to: str = ""  # MOVE: the target issuer
    new_key_type: str = ""  # REPLACE: of the new keys; empty: as before
    until: int = 0  # processing is spread out until this time
    calm: bool = False  # renewals respect the renewal calendar
    share: int = 0  # for a drill: the percentage of the selected certificates
    outcome: Outcome | None = None  # of a finished drill
    created_by: str = ""
    started_at: int
    state: OperationState = OperationState.RUNNING
    total: int  # certificates selected when it started
    since: int  # start of the current state
    active: int = 0  # running time before the current state
    ended_at: int = 0
    left: int = 0  # after the end: unprocessed certificates; if DONE, these had been removed
    failures: tuple[Failure, ...] = ()  # if aborted: failed attempts; for a drill: undeployed certificates

    @property
    def revokes(self) -> bool:
        """Whether the operation revokes the certificates that it covers."""
        return self.revoke or self.kind is OperationKind.REVOKE

    @property
    def wants_new_keys(self) -> bool:
        """Whether a CSR that was sent before the operation must not be reused."""
        compromised = self.reason is Reason.keyCompromise and not self.same_key
        return self.kind is OperationKind.REPLACE and (self.new_key or compromised)

    @property
    def is_emergency(self) -> bool:
        """Whether "Replace key" or "Lock this host out" has started the operation."""
        return bool(self.selector.keys) and not self.share

    def covers(self, certificate: Certificate, state: RenewalState) -> bool:
        """Return whether the operation still has to process a certificate."""
        started_at = self.started_at
        already_moved = self.kind is OperationKind.MOVE and certificate.next_issuer == self.to
        is_unprocessed = certificate.issued_at < started_at and not (already_moved or self.spares(certificate))
        return is_unprocessed and self.selector.matches(certificate, state, started_at)

    def spares(self, certificate: Certificate) -> bool:
        """Return True if a certificate can't get the new key type, because its host or ACME client creates the key."""
        has_external_key = bool(certificate.csr or certificate.acme_account)
        return bool(self.new_key_type) and has_external_key and self.reason is not Reason.keyCompromise

    def turn_of(self, certificate: Certificate) -> int:
        """Return when a certificate is to be processed, in Unix milliseconds; 0 means immediately.

        After a pause, the remaining certificates keep their density.
        """
        if not (self.until or self.calm):
            return 0
        return self.since + int((max(self.until, self.since) - self.since) * spread(f"{self.id} {certificate.key}"))

    def missed_by(self, new: Certificate) -> bool:
        """Return True if a certificate that was ordered without regard to the operation does not fulfill it."""
        return self.kind is OperationKind.MOVE or self.new_key_type not in {"", key_type_of(new)}

    def awaits(self, certificate: Certificate, now: int) -> AbstractSet[str]:
        """Return the serial numbers, other than the current certificate's, that an ACME client has yet to renew.

        Only serial numbers that the selector lists count. Renewal information (ARI) asks the client to renew them.
        """
        if self.kind not in {OperationKind.REPLACE, OperationKind.RENEW} or not certificate.acme_account:
            return frozenset()
        return self._named(certificate, others_in_use(certificate, now))

    def ends(self, certificate: Certificate, now: int) -> AbstractSet[str]:
        """Return the serial numbers to revoke, other than that of the current certificate, which stays valid.

        Only serial numbers that the selector lists count. If the operation replaces certificates, those that an ACME
        client uses must be replaced first.
        """
        if not self.revokes:
            return frozenset()
        unexpired = {other.serial for other in others_of(certificate) if other.expires_at > now}
        return self._named(certificate, unexpired - self.awaits(certificate, now))

    def _named(self, certificate: Certificate, serials: AbstractSet[str]) -> AbstractSet[str]:
        selected = self.selector.named(serials)
        unmoved = replace(certificate, moved_to="")  # an earlier certificate may predate the move
        return {serial for serial in selected if self.covers(with_serial(unmoved, serial), NOTHING_KNOWN)}

    def active_at(self, now: int) -> int:
        """Return how many milliseconds the operation has run, excluding pauses."""
        return self.active + (max(now - self.since, 0) if self.state is OperationState.RUNNING else 0)

    def moved_to(self, state: OperationState, now: int) -> Operation:
        """Return the operation in another state. Raises ValueError if this transition is not allowed."""
        allowed = {
            OperationState.RUNNING: {OperationState.PAUSED},
            OperationState.PAUSED: {OperationState.RUNNING},
            OperationState.ABORTED: {OperationState.RUNNING, OperationState.PAUSED},
            OperationState.DONE: {OperationState.RUNNING},
        }
        if self.state not in allowed[state]:
            raise ValueError(f"operation {self.id} is {self.state}")
        ended_at = now if state.over else 0
        return attrs.evolve(self, state=state, active=self.active_at(now), since=now, ended_at=ended_at)


class Demands(msgspec.Struct, frozen=True, kw_only=True):
    """The requirements of all open bulk operations for one certificate."""

    forced: str = ""  # why the certificate must be renewed
    turn: int = 0  # of the forced renewal, in Unix milliseconds; 0: now
    calm: bool = False  # applies to the forced renewal
    held: str = ""  # why the certificate must not be renewed automatically
    new_key: str = ""  # the ID of the operation that waits for the host to create a new key
    revoke: Reason | None = None  # the reason for revoking the old certificate after its replacement
    move_to: str = ""  # the issuer of this and all later renewals
    new_key_type: str = ""  # of the next key, if the server generates it


UNTOUCHED = Demands()


def demands_on(operations: Iterable[Operation], certificate: Certificate, state: RenewalState) -> Demands:
    """Return the requirements of open operations for a certificate.

    Renewal is put on hold if the certificate is to be revoked, or if its host must first replace the key.
    """
    pending = [
        operation for operation in operations if not operation.state.over and operation.covers(certificate, state)
    ]
    if not pending:
        return UNTOUCHED
    renewing = [
        operation
        for operation in pending
        if operation.kind is not OperationKind.REVOKE and operation.state is OperationState.RUNNING
    ]
    awaiting_key = next((operation for operation in pending if operation.wants_new_keys and certificate.csr), None)
    revoking = next((operation for operation in pending if operation.kind is OperationKind.REVOKE), None)
    hold_reason = ""
    if revoking is not None:
        hold_reason = f"bulk operation {revoking.id} will revoke this certificate"
    elif awaiting_key is not None:
        hold_reason = (
            f"bulk operation {awaiting_key.id} requires a new key: agents generate the key in their next run,"
            " other clients must submit a new CSR"
        )
    reasons = [
        Reason.superseded if operation.reason is None else operation.reason for operation in pending if operation.revoke
    ]
    earliest = min(renewing, key=lambda operation: operation.turn_of(certificate), default=None)
    return Demands(
        forced=f"bulk operation {earliest.id}: {earliest.kind}" if earliest and not hold_reason else "",
        turn=earliest.turn_of(certificate) if earliest else 0,
        calm=earliest is not None and earliest.calm,
        held=hold_reason,
        new_key=awaiting_key.id if awaiting_key else "",
        # A CA revokes only once, so prefer the reason that marks the key as untrusted.
        revoke=min(reasons, key=lambda reason: reason is not Reason.keyCompromise, default=None),
        move_to=next((operation.to for operation in renewing if operation.kind is OperationKind.MOVE), ""),
        new_key_type=next((operation.new_key_type for operation in renewing if operation.new_key_type), ""),
    )


def revocation_of(operations: Iterable[Operation], old: Certificate, state: RenewalState) -> Reason | None:
    """Return the reason with which operations require a replaced certificate to be revoked; None if they don't."""
    # The replacement hides the certificate from an operation that was going to revoke and delete it.
    return demands_on(
        [attrs.evolve(operation, revoke=operation.revokes) for operation in operations], old, state
    ).revoke


def issued_at(
    operations: Collection[Operation], new: Certificate, state: RenewalState, now: int, heeded: Collection[str]
) -> int:
    """Return when a new certificate counts as issued, in Unix milliseconds. This decides which operations cover it.

    `operations` are open now, and `applied_operation_ids` were open when the certificate was requested.
    `new_certificate` has no `issued_at` yet.
    """
    # Operations that started later and require revocation or a new host key: the order did neither.
    missed = [
        operation for operation in operations if operation.id not in heeded and demands_on([operation], new, state).held
    ]
    # An order does not apply paused operations either.
    missed += [
        operation
        for operation in operations
        if (operation.id not in heeded or operation.state is OperationState.PAUSED)
        and operation.covers(new, state)
        and operation.missed_by(new)
    ]
    # Leaders' clocks differ, and fulfilled operations must not treat the new certificate as still to be replaced.
    fulfilled_start_times = [operation.started_at for operation in operations if operation not in missed]
    return min([max([now, *fulfilled_start_times]), *(operation.started_at - 1 for operation in missed)])


def check_selector(selector: Selector) -> None:
    """Raise InvalidRequest for a selector that is empty or too large, has an empty text, or has `all` with others."""
    if selector.empty:
        raise InvalidRequest(
            "nothing is selected: select certificates, for example by issuer, owner or name, or specify "
            "'all' for all certificates",
            "all",
        )
    if selector.all and selector != Selector(all=True):
        raise InvalidRequest("'all' selects everything: remove either 'all' or the other selectors", "all")
    lists = {name: value for name, value in attrs.asdict(selector, recurse=False).items() if isinstance(value, tuple)}
    empty_field = next((name for name, texts in lists.items() if not all(map(str.strip, texts))), "")
    if empty_field:
        raise InvalidRequest(
            f"'{empty_field}' has an empty value, which could match unintended certificates: remove the empty value",
            empty_field,
        )
    size = sum(sum(map(size_of, texts)) for texts in lists.values())
    if size > SELECTION_TEXT:
        raise InvalidRequest(
            f"the certificate selection is too long ({size} bytes; at most {SELECTION_TEXT} are allowed): "
            "split it into several operations"
        )
    check_effort(selector.names, "names")


def instant_of(text: str, where: str) -> int:
    """Return the Unix milliseconds of an RFC 3339 time; 0 for an empty text. Raises InvalidRequest."""
    if not text:
        return 0
    try:
        parsed = datetime.fromisoformat(text)
        if parsed.tzinfo is None:
            raise ValueError("no offset")
    except ValueError as error:
        raise InvalidRequest(
            f"'{where}' must be a time like '2026-11-24T12:00:00Z', not '{text[:40]}'", where
        ) from error
    return milliseconds(parsed)
