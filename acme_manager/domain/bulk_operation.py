"""Operations on many certificates at once: replace, renew, revoke or move everything that a selector matches.

The certificates of an operation are not recorded. One belongs to it while it is selected and was issued before the
operation started, so the record of an operation is small, and any node can continue it.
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
    """Issue a new one with a new key; then, if requested, revoke the old one."""
    RENEW = "renew"
    """Issue a new one like any renewal, with the host's own CSR if there is one."""
    REVOKE = "revoke"
    """Revoke it, then delete it."""
    MOVE = "move"
    """Issue a new one like any renewal, but at another CA, which also renews it from then on."""


class OperationState(enum.StrEnum):
    """The state of a bulk operation."""

    RUNNING = "running"
    PAUSED = "paused"
    ABORTED = "aborted"
    DONE = "done"

    @property
    def over(self) -> bool:
        """Whether nothing more will happen."""
        return self in {OperationState.ABORTED, OperationState.DONE}


@attrs.frozen(kw_only=True)
class Selector:
    """Which certificates: those that match every field that is set. A field matches if one of its values does."""

    all: bool = False
    issuers: tuple[str, ...] = ()  # the issuer that renews it, or the fallback that issued it
    owners: tuple[str, ...] = ()
    names: tuple[str, ...] = ()  # globs, for any of their domains or their name
    key_types: tuple[str, ...] = ()
    serials: tuple[str, ...] = ()  # hexadecimal
    labels: tuple[str, ...] = ()  # `name=value`, or `name` with any value; all must match
    ari: bool = False  # those that the CA wants renewed early (RFC 9773)
    issued_before: int = 0  # Unix milliseconds
    keys: tuple[str, ...] = ()  # of certificates: those of a drill, a key replacement or a host lock-out

    @property
    def empty(self) -> bool:
        """Whether no field is set, which is not the same as `all`."""
        return self == Selector()

    def matches(self, certificate: Certificate, state: RenewalState, began: int) -> bool:
        """Return whether an operation that started at `began` (Unix milliseconds) selects a certificate."""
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
        """Return which of these serial numbers it names."""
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
        life = life_of(certificate)
        return life is None or milliseconds(life.start) < self.issued_before


def plain_serial(text: str) -> str:
    """Return a serial number as in our records, from any format that tools print, and from our own CSV files."""
    return text.lower().lstrip("'").removeprefix("0x").replace(":", "").replace(" ", "").lstrip("0")


def key_type_of(certificate: Certificate) -> str:
    """Return the key type as in requests, `ec256`, `rsa2048`, …, also for keys that hosts created."""
    return key_type_for(certificate.encryption) or (certificate.key_type or DEFAULT_KEY_TYPE).lower()


def wanted_early(certificate: Certificate, state: RenewalState, began: int) -> bool:
    """Return whether the CA wants early renewal: its window has started, or ends in the first half of the lifetime."""
    if state.ari is None:
        return False
    life = life_of(certificate)
    return milliseconds(state.ari.start) <= began or (life is not None and state.ari.end < life.start + life.length / 2)


@attrs.frozen(kw_only=True)
class Failure:
    """What went wrong with one certificate."""

    key: str
    cause: str
    error: str


MOST_FAILURES = 100  # per record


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
    """One operation. Times and durations are in milliseconds; times are since 1970, 0 if not set."""

    id: str
    kind: OperationKind
    selector: Selector
    revoke: bool = False  # REPLACE: revoke the old one once the new one is stored
    reason: Reason | None = None  # for the revocation
    same_key: bool = False  # hosts may keep using a compromised key
    new_key: bool = False  # REPLACE: hosts must generate a new key, whatever the reason
    to: str = ""  # MOVE: the other issuer
    new_key_type: str = ""  # REPLACE: of the new keys; empty: as before
    until: int = 0  # the turns of certificates are spread until then
    calm: bool = False  # renewals keep to the calendar
    share: int = 0  # a drill with so many percent of what was selected
    outcome: Outcome | None = None  # of a drill that is over
    created_by: str = ""
    started_at: int
    state: OperationState = OperationState.RUNNING
    total: int  # certificates selected when it started
    since: int  # start of the current state
    active: int = 0  # how long it had run before that
    ended_at: int = 0
    left: int = 0  # once it is over: certificates that were not processed; if done, they had been removed
    failures: tuple[Failure, ...] = ()  # if aborted: what was tried without success; of a drill: who was not reached

    @property
    def revokes(self) -> bool:
        """Whether the certificates that it covers are revoked."""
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
        began = self.started_at
        there = self.kind is OperationKind.MOVE and certificate.next_issuer == self.to
        left = certificate.issued_at < began and not (there or self.spares(certificate))
        return left and self.selector.matches(certificate, state, began)

    def spares(self, certificate: Certificate) -> bool:
        """Return whether a certificate can't get the new type of key, since its host or ACME client makes it."""
        elsewhere = bool(certificate.csr or certificate.acme_account)
        return bool(self.new_key_type) and elsewhere and self.reason is not Reason.keyCompromise

    def turn_of(self, certificate: Certificate) -> int:
        """Return when it is a certificate's turn; 0: at once. After a pause, those that are left keep their density."""
        if not (self.until or self.calm):
            return 0
        return self.since + int((max(self.until, self.since) - self.since) * spread(f"{self.id} {certificate.key}"))

    def missed_by(self, new: Certificate) -> bool:
        """Return whether an order that did not heed the operation has left undone what it is for."""
        return self.kind is OperationKind.MOVE or self.new_key_type not in {"", key_type_of(new)}

    def awaits(self, certificate: Certificate, now: int) -> AbstractSet[str]:
        """Return the serial numbers of what an ACME client has yet to renew, beside the current certificate.

        Only those count that the selection names. Renewal information tells their client to renew them.
        """
        if self.kind not in {OperationKind.REPLACE, OperationKind.RENEW} or not certificate.acme_account:
            return frozenset()
        return self._named(certificate, others_in_use(certificate, now))

    def ends(self, certificate: Certificate, now: int) -> AbstractSet[str]:
        """Return the serial numbers of what it has to revoke beside the current certificate, which stays.

        Only those count that the selection names. What an ACME client uses has to be replaced first, if that is wanted.
        """
        if not self.revokes:
            return frozenset()
        there = {one.serial for one in others_of(certificate) if one.expires_at > now}
        return self._named(certificate, there - self.awaits(certificate, now))

    def _named(self, certificate: Certificate, serials: AbstractSet[str]) -> AbstractSet[str]:
        named = self.selector.named(serials)
        before = replace(certificate, moved_to="")  # nobody knows whether an earlier one is from before a move
        return {one for one in named if self.covers(with_serial(before, one), NOTHING_KNOWN)}

    def active_at(self, now: int) -> int:
        """Return how long it has run, without pauses."""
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
        ended = now if state.over else 0
        return attrs.evolve(self, state=state, active=self.active_at(now), since=now, ended_at=ended)


class Demands(msgspec.Struct, frozen=True, kw_only=True):
    """What the open operations require for one certificate."""

    forced: str = ""  # why it must be renewed
    turn: int = 0  # when that is to be done, in Unix milliseconds; 0: now
    calm: bool = False  # even so, it keeps to the calendar
    held: str = ""  # why it must not be renewed automatically
    new_key: str = ""  # the operation that waits for its host to create a new key
    revoke: Reason | None = None  # reason for revoking the old one, once there is a new one
    move_to: str = ""  # the issuer to renew it at, from now on
    new_key_type: str = ""  # of its next key, if we make that


UNTOUCHED = Demands()


def demands_on(operations: Iterable[Operation], certificate: Certificate, state: RenewalState) -> Demands:
    """Return what is required for a certificate. One to be revoked, or with a leaked key, is not simply renewed."""
    found = [one for one in operations if not one.state.over and one.covers(certificate, state)]
    if not found:
        return UNTOUCHED
    renewing = [one for one in found if one.kind is not OperationKind.REVOKE and one.state is OperationState.RUNNING]
    keyless = next((one for one in found if one.wants_new_keys and certificate.csr), None)
    doomed = next((one for one in found if one.kind is OperationKind.REVOKE), None)
    held = ""
    if doomed is not None:
        held = f"bulk operation {doomed.id} will revoke this certificate"
    elif keyless is not None:
        held = (
            f"bulk operation {keyless.id} requires a new key: agents generate the key in their next run,"
            " other clients must submit a new CSR"
        )
    reasons = [Reason.superseded if one.reason is None else one.reason for one in found if one.revoke]
    first = min(renewing, key=lambda one: one.turn_of(certificate), default=None)
    return Demands(
        forced=f"bulk operation {first.id}: {first.kind}" if first and not held else "",
        turn=first.turn_of(certificate) if first else 0,
        calm=first is not None and first.calm,
        held=held,
        new_key=keyless.id if keyless else "",
        # A CA revokes only once: of several reasons, prefer the one that tells others not to trust the key.
        revoke=min(reasons, key=lambda one: one is not Reason.keyCompromise, default=None),
        move_to=next((one.to for one in renewing if one.kind is OperationKind.MOVE), ""),
        new_key_type=next((one.new_key_type for one in renewing if one.new_key_type), ""),
    )


def revocation_of(operations: Iterable[Operation], old: Certificate, state: RenewalState) -> Reason | None:
    """Return why operations want a certificate revoked once it has been replaced; None if they don't."""
    # What replaces the certificate hides it from an operation that was going to revoke and delete it.
    return demands_on([attrs.evolve(one, revoke=one.revokes) for one in operations], old, state).revoke


def issued_at(
    operations: Collection[Operation], new: Certificate, state: RenewalState, now: int, heeded: Collection[str]
) -> int:
    """Return when a new certificate counts as issued (Unix milliseconds): that decides what operations still cover.

    `operations` are open, and `heeded` are the IDs of those that were when it was requested. `new` has no `issued_at`.
    """
    # These came later, and want the certificate revoked or its host's key replaced: the order did neither.
    missed = [one for one in operations if one.id not in heeded and demands_on([one], new, state).held]
    # Nor does one heed what is paused.
    missed += [
        one
        for one in operations
        if (one.id not in heeded or one.state is OperationState.PAUSED)
        and one.covers(new, state)
        and one.missed_by(new)
    ]
    # Leaders' clocks differ: the others must not take it for a certificate that they have yet to replace.
    done = [one.started_at for one in operations if one not in missed]
    return min([max([now, *done]), *(one.started_at - 1 for one in missed)])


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
    if where := next((name for name, texts in lists.items() if not all(map(str.strip, texts))), ""):
        raise InvalidRequest(
            f"'{where}' has an empty value, which could match unintended certificates: remove the empty value", where
        )
    size = sum(sum(map(size_of, one)) for one in lists.values())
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
        at = datetime.fromisoformat(text)
        if at.tzinfo is None:
            raise ValueError("no offset")
    except ValueError as error:
        raise InvalidRequest(
            f"'{where}' must be a time like '2026-11-24T12:00:00Z', not '{text[:40]}'", where
        ) from error
    return milliseconds(at)
