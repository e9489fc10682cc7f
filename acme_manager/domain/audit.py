"""The audit log: entries, search, throttling of repeated entries, and the hash-chained segments in storage.

Entries never contain secrets: they have no bodies or credentials, and text that resembles a key is redacted.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any

import attrs
import msgspec

from acme_manager.domain.names import searchable
from acme_manager.domain.sanitize import without_private_keys
from acme_manager.domain.sizes import shortened

SYSTEM = "system"  # the actor of actions that no user requested
LONGEST = 256

_KEY = re.compile(r"-----BEGIN .*", re.DOTALL)
_CUT_OUT = "[cut out]"


def safe_text(text: object) -> str:
    """Return a text that is safe for an audit entry: limited in length, on one line, and without PEM."""
    sanitized = without_private_keys(_KEY.sub(_CUT_OUT, str(text)[: 4 * LONGEST]))
    if not sanitized.isprintable():
        sanitized = "".join(character if character.isprintable() else " " for character in sanitized)
    return shortened(sanitized, LONGEST)


def actor_name(actor: str, purpose: str) -> str:
    """Return an actor together with the purpose of its token or API key, such as `Anna (API key)`."""
    return f"{purpose} ({actor})" if purpose else actor


def difference(before: Mapping[str, Any] | None, now: Mapping[str, Any]) -> str:
    """Describe the changes to text and unordered list fields, such as `labels: +cost=42; issuer: a → b`.

    `before` is None for a new object.
    """
    if before is None:
        return "; ".join(f"{name}: {_listed(value)}" for name, value in now.items() if value)
    changed = {name: (before[name] or "", value or "") for name, value in now.items()}
    return "; ".join(f"{name}: {_became(old, new)}" for name, (old, new) in changed.items() if old != new)


def _listed(value: Any) -> str:
    return value if isinstance(value, str) else " ".join(sorted(value))


def _became(old: Any, new: Any) -> str:
    if isinstance(old or new, str):
        return f"{old or 'none'} → {new or 'none'}"
    return added_and_removed(sorted(set(new) - set(old)), sorted(set(old) - set(new)))


def added_and_removed(added: Iterable[str], removed: Iterable[str]) -> str:
    """Describe the change to a list, such as `+cost=42 -test`."""
    return " ".join([*(f"+{item}" for item in added), *(f"-{item}" for item in removed)])


def _text() -> Any:
    return attrs.field(default="", converter=safe_text)


@attrs.frozen(kw_only=True)
class AuditRecord:
    """An audit log entry: an action that was performed or attempted. `at` is in Unix milliseconds.

    `number` is the entry's position in the log, starting at 1; 0 if it has none yet. `count` is the number of similar
    refusals within a minute that the entry represents (see AuditRepeatThrottle).
    """

    number: int = 0
    at: int
    actor: str = _text()  # `token <id>`, `API key`, `oidc <subject>`, `system`; empty: unknown
    purpose: str = _text()  # of the actor's token or API key
    owner: str = _text()  # owner of the certificates concerned; empty if they have none
    action: str = _text()  # like `certificate.renew`; these names never change
    object: str = _text()  # a certificate's key, the ID of a token or an operation, or a node's name
    status: int = 0  # HTTP status; 0: there was no response
    error: str = _text()  # why the action was refused or failed
    detail: str = _text()  # see `describe_field_changes`; earlier releases wrote the changes to `error`
    count: int = 1
    source: str = _text()  # the address that the request came from
    forwarded_for: str = _text()  # the origin that the request claims, which can be forged
    request_id: str = _text()
    node: str = _text()

    @property
    def refused(self) -> bool:
        """Whether the action was refused or failed."""
        return self.status >= 400


def entry_to_json(entry: AuditRecord) -> dict[str, Any]:
    """Return the fields of an entry for storage and display, without those that have their default value."""
    record = attrs.asdict(entry)
    return {name: value for name, value in record.items() if value and (name, value) != ("count", 1)}


def entry_from_json(record: Mapping[str, Any]) -> AuditRecord:
    """Parse an entry; unknown fields are ignored. Raises ValueError."""
    values = {field.name: record[field.name] for field in attrs.fields(AuditRecord) if field.name in record}
    for name, value in values.items():
        expected_type = str if name in _TEXTS else int
        if type(value) is not expected_type:
            raise ValueError(f"'{name}' must be of type {expected_type.__name__}")
    if "at" not in values:
        raise ValueError("'at' is missing")
    return AuditRecord(**values)


_TEXTS = tuple(field.name for field in attrs.fields(AuditRecord) if field.default == "")


class AuditSearch(msgspec.Struct, frozen=True, kw_only=True):
    """Search criteria. A criterion that is empty, 0 or None matches everything. Times are in Unix milliseconds."""

    q: str = ""  # part of any text, ignoring case; `actor` and `object` match part of their fields likewise
    action: str = ""  # the whole action, or the part before a dot: `certificate` finds `certificate.renew`
    actor: str = ""
    object: str = ""
    owner: str | None = None
    seen: Callable[[AuditRecord], bool] | None = None  # filters the owner's entries; None: all
    since: int = 0
    until: int = 0  # inclusive

    def matches(self, entry: AuditRecord) -> bool:
        """Return whether an entry matches."""
        return (
            (self.owner is None or entry.owner == self.owner)
            and self.since <= entry.at
            and (not self.until or entry.at <= self.until)
            and (not self.action or entry.action == self.action or entry.action.startswith(self.action + "."))
            and self.actor.casefold() in entry.actor.casefold()
            and self.object.casefold() in searchable(entry.object)
            and (not self.q or self._found_in(entry))
            and (self.seen is None or self.seen(entry))
        )

    def _found_in(self, entry: AuditRecord) -> bool:
        query = self.q.casefold()
        return any(query in searchable(getattr(entry, name)) for name in _TEXTS)


KEY_READ = "key.read"

_MINUTE = 60_000
_DAY = 86_400_000
# limits on the groups of similar entries that are tracked at the same time
_MOST_REFUSALS = 500
_MOST_READS = 20_000


class _Kind(msgspec.Struct):
    since: int
    last: AuditRecord | None = None
    count: int = 0


class _Repeats:
    """Admits the first entry of a group, then emits one entry per period with the number of suppressed entries."""

    def __init__(self, period: int) -> None:
        self._period = period
        self._kinds = dict[Hashable, _Kind]()

    def has_room(self, key: Hashable, most: int) -> bool:
        return key in self._kinds or len(self._kinds) < most

    def admits(self, key: Hashable, entry: AuditRecord) -> bool:
        group = self._kinds.get(key)
        if group is None:
            self._kinds[key] = _Kind(entry.at)
            return True
        if group.last is not None and group.last.owner != entry.owner:  # owners must not learn about each other
            entry = attrs.evolve(entry, owner="", object="")
        group.last = entry
        group.count += 1
        return False

    def due(self, now: int) -> list[AuditRecord]:
        summaries = []
        for key, group in tuple(self._kinds.items()):
            if not group.since <= now < group.since + self._period:
                if group.last is None:
                    del self._kinds[key]
                else:
                    summaries.append(attrs.evolve(group.last, count=group.count))
                    self._kinds[key] = _Kind(now)
        return summaries


class RepeatThrottle:
    """Combines similar refusals within a minute, and reads of a private key within a day, into one audit entry.

    Refusals are grouped by source, actor, action and status; those of unknown callers only by source. Actions that need
    no authentication are grouped by source and action, and key reads by source, actor and certificate. All other
    entries pass.
    """

    def __init__(self) -> None:
        self._refusals = _Repeats(_MINUTE)
        self._reads = _Repeats(_DAY)

    def admits(self, entry: AuditRecord, *, for_anybody: bool = False) -> bool:
        """Return True if the entry should be logged now. Otherwise it is counted for a later summary."""
        key: Hashable = entry.source, entry.actor, entry.object
        if not (entry.refused or for_anybody):
            if entry.action != KEY_READ or not self._reads.has_room(key, _MOST_READS):
                return True
            return self._reads.admits(key, entry)
        key = (entry.source, entry.actor, entry.action, entry.status) if entry.actor else entry.source
        if for_anybody:
            key = entry.source, entry.action
        if not self._refusals.has_room(key, _MOST_REFUSALS):
            key = None
            entry = attrs.evolve(entry, source="many others", forwarded_for="")
        return self._refusals.admits(key, entry)

    def due(self, now: int) -> list[AuditRecord]:
        """Return a summary entry, with the number of suppressed entries, for each group whose period has ended."""
        return [*self._refusals.due(now), *self._reads.due(now)]


class AuditEvent(msgspec.Struct, frozen=True):
    """The display text of an audit action, and the contents of its entries' `object` and `detail` (empty: unused)."""

    words: str
    object: str = ""
    detail: str = ""


_CERTIFICATE = "certificate"
_OWNER = "the owner"
_TOKEN = "ID of the token"  # noqa: S105 a description, not a secret
_OPERATION = "ID of the bulk operation"
_ACCOUNT = "ID of the account"
_APPROVAL = "the requesting owner and the name"
_APPROVAL_DETAIL = "the issuer and the previous status"
_SELECTION = "the action and the number of certificates"

EVENTS: Mapping[str, AuditEvent] = {
    "certificate.request": AuditEvent("Requested a certificate", _CERTIFICATE),
    "certificate.update": AuditEvent("Edited a certificate", _CERTIFICATE, "the changed fields"),
    "certificate.renew": AuditEvent("Renewed a certificate", _CERTIFICATE),
    "certificate.replace_key": AuditEvent(
        "Started to replace a key", _CERTIFICATE, "the reason, and the bulk operation"
    ),
    "certificate.revoke": AuditEvent("Revoked a certificate", _CERTIFICATE, "the bulk operation, and who started it"),
    "certificate.delete": AuditEvent("Deleted a certificate", _CERTIFICATE),
    "certificate.label": AuditEvent("Changed labels in bulk", "", "the added and removed labels"),
    "certificate.transfer": AuditEvent(
        "Transferred a certificate to another owner", "certificate", "the new and the previous owner and name"
    ),
    "certificate.restore": AuditEvent("Restored a deleted certificate", _CERTIFICATE),
    "certificate.share": AuditEvent(
        "Issued a certificate for a name that another owner also has",
        "the existing certificate",
        "the name, and the new certificate",
    ),
    "certificate.dismiss": AuditEvent("Dismissed a failed request", _CERTIFICATE),
    "key.download": AuditEvent("Downloaded a private key", _CERTIFICATE),
    "key.read": AuditEvent("Read a private key through the API", _CERTIFICATE),
    "key.removed": AuditEvent("Removed a pasted private key", _CERTIFICATE, "the field that contained the key"),
    "token.create": AuditEvent("Created a token", _TOKEN, "the token's owner, name and permissions"),
    "token.replace": AuditEvent("Replaced a token", _TOKEN, "the changed fields"),
    "token.rotate": AuditEvent("Rotated the secret of a token", _TOKEN),
    "token.limit": AuditEvent("Restricted the read access of a token", _TOKEN),
    "token.renew": AuditEvent("Renewed a token", _TOKEN, "the new expiry date"),
    "token.allow_renewal": AuditEvent("Changed the renewal period of a token", _TOKEN, "the changed fields"),
    "token.revoke": AuditEvent("Revoked a token", _TOKEN, "the token's owner and name"),
    "token.expire": AuditEvent("Removed an expired token", _TOKEN),
    "token.acme_key": AuditEvent("Viewed EAB credentials", _TOKEN),
    "team.change": AuditEvent("Created or edited a team", _OWNER, "the changed fields"),
    "team.remove": AuditEvent("Deleted a team", _OWNER, "the team's settings"),
    "team.answer": AuditEvent("Answered an approval request", _APPROVAL, "yes or no"),
    "approval.request": AuditEvent("Requested approval", _CERTIFICATE, "the protected names"),
    "approval.approve": AuditEvent("Approved a request", _APPROVAL, _APPROVAL_DETAIL),
    "approval.deny": AuditEvent("Denied a request", _APPROVAL, _APPROVAL_DETAIL),
    "approval.withdraw": AuditEvent("Withdrew a request or an approval", _APPROVAL, _APPROVAL_DETAIL),
    "acme_account.create": AuditEvent(
        "Registered an ACME client", "`token` and its ID; ID of the account if it waits for approval"
    ),
    "acme_account.approve": AuditEvent(
        "Approved an ACME client", _ACCOUNT, "the token, its names and issuers, the client and its IP address"
    ),
    "acme_account.refuse": AuditEvent("Denied an ACME client", _ACCOUNT, "the client and its IP address"),
    "acme_account.clear": AuditEvent("Cleared the list of pending ACME clients", "", "the number of clients"),
    "acme_account.update": AuditEvent("Changed an ACME account", _ACCOUNT),
    "acme_account.change_key": AuditEvent("Changed the key of an ACME account", _ACCOUNT),
    "acme_order.create": AuditEvent("Created an ACME order", _CERTIFICATE),
    "acme_order.finalize": AuditEvent("Finalized an ACME order", "ID of the order, if the request was denied"),
    "operation.start": AuditEvent("Started a bulk operation", _OPERATION, _SELECTION),
    "operation.pause": AuditEvent("Paused a bulk operation", _OPERATION),
    "operation.resume": AuditEvent("Resumed a bulk operation", _OPERATION),
    "operation.abort": AuditEvent("Aborted a bulk operation", _OPERATION),
    "storage.resync": AuditEvent("Resynced with storage"),
    "storage.accept": AuditEvent("Accepted a different storage for the cluster"),
    "storage.backup": AuditEvent("Created a backup", "the file", "who can decrypt the backup"),
    "storage.ca": AuditEvent("Changed the private CA", "the file"),
    "storage.snapshot": AuditEvent("Saved a snapshot of the storage", "the file"),
    "storage.restore": AuditEvent("Restored the storage", "the file", "when the backup was made"),
    "storage.create": AuditEvent("Created the storage without all members", detail="the members that were missing"),
    "storage.reset": AuditEvent("Reset a node's copy of the storage", "location of the old copy"),
    "storage.forget": AuditEvent("Removed a node from the storage", "address of the node"),
    "issuer.revoke": AuditEvent(
        "Revoked a certificate of a private CA", "name of the issuer", "the serial number and the subject"
    ),
    "issuer.restore_revocations": AuditEvent(
        "Restored revocations from an earlier CRL", "name of the issuer", "the number of serial numbers"
    ),
    "issuer.add_root": AuditEvent("Created a new root of the private CA", "name of the issuer"),
    "issuer.retire_root": AuditEvent("Retired a root of a private CA", "name of the issuer", "subject and fingerprint"),
    "issuer.roll_over": AuditEvent("Rotated the ACME account key at a CA", "name of the issuer"),
    "host.dismiss": AuditEvent("Removed a host from the list", "owner and name of the host, or `silent hosts`"),
    "finding.add": AuditEvent("Imported discovered certificates from a file"),
    "finding.leave": AuditEvent(
        "Ignored a discovered certificate", "the certificate's names", "the reason and the end date"
    ),
    "host.redeliver": AuditEvent("Requested redeployment to a destination", "owner and name of the host"),
    "host.lock_out": AuditEvent("Locked a host out", "owner and name of the host", "the reason, and what is revoked"),
    "host.invite": AuditEvent("Created an enrollment token", "the certificate to install"),
    "host.join": AuditEvent("Enrolled a host", "name of the host", "the permissions of the host's token"),
    "notification.test": AuditEvent("Sent a test notification", "name of the receiver"),
    "problem.begin": AuditEvent("Opened an alert", detail="the text of the alert"),
    "problem.end": AuditEvent("Closed an alert", detail="the alert, and whether it was resolved"),
    "dns.test": AuditEvent("Tested a DNS zone", "provider and domain"),
    "ring.forget": AuditEvent("Removed a node from the cluster", "name of the node"),
    "ring.invite": AuditEvent("Invited nodes", "addresses of the nodes"),
    "ring.join": AuditEvent("Added a node to the cluster", "the invited address"),
    "config.reload": AuditEvent("Applied a changed configuration", "`config.yml`", "the changed settings"),
    "api_key.replace": AuditEvent("Rotated an API key", "name of the API key"),
    "api_key.end": AuditEvent("Revoked the previous API keys"),
    "api_key.add": AuditEvent("Detected a new API key in the configuration", "name of the API key"),
    "api_key.refused": AuditEvent("Tried to read with an invalid API key"),
    "api_key.remove": AuditEvent("Detected that an API key was removed from the configuration", "name of the API key"),
    "login": AuditEvent("Logged in"),
    "login.refused": AuditEvent("Failed to log in"),
    "logout": AuditEvent("Logged out"),
}
"""All audit actions. Their names never change: programs that read the log rely on them, and the manual lists them."""


MOST_BREAKS = 20
_MOST = 100  # a search reads whole segments
_MOST_STRINGS = 400  # OpenBao refuses requests with more than 1000


class Head(msgspec.Struct, frozen=True, kw_only=True):
    """The start and end of the hash chain: `before` is copied from the first segment, `digest` is the last one's hash.

    `last` is 0 if there are no segments. `entry` is the number of the newest entry. `version` is the storage version of
    the head's record, and is not part of that record.
    """

    first: int = 1
    before: str = ""
    last: int = 0
    digest: str = ""
    entry: int = 0
    version: int = 0


class ChainBreak(msgspec.Struct, frozen=True):
    """A segment at which the hash chain differs from how it was written."""

    segment: int
    words: str


def digest(record: Mapping[str, Any]) -> str:
    """Return the SHA-256 of a segment, exactly as stored, in hex."""
    return hashlib.sha256(json.dumps(record, sort_keys=True, separators=(",", ":")).encode()).hexdigest()


def fitting(entries: Sequence[AuditRecord], *, packed: bool) -> Sequence[AuditRecord]:
    """Return as many leading entries as fit into one segment.

    `packed` is True if storage receives long lists as a single string (storage/vault.py).
    """
    if packed:
        return entries[:_MOST]
    strings_left = _MOST_STRINGS
    for count, entry in enumerate(entries):
        strings_left -= 2 * len(entry_to_json(entry))
        if strings_left < 0:
            return entries[:count]
    return entries


def segment_of(number: int, before: str, entries: Iterable[AuditRecord]) -> dict[str, Any]:
    """Return the storage record of a segment. The first segment has number 1 and an empty `previous_hash`."""
    return {"number": number, "before": before, "entries": list(map(entry_to_json, entries))}


def entries_of(record: Mapping[str, Any] | None) -> tuple[AuditRecord, ...]:
    """Return the readable entries of a stored segment. A tampered entry must not hide the other entries."""
    raw_entries = record.get("entries") if record is not None else None
    entries = []
    for raw_entry in raw_entries if isinstance(raw_entries, list) else ():
        try:
            entries.append(entry_from_json(raw_entry))
        except (ValueError, TypeError, AttributeError):
            continue
    return tuple(entries)


def head_from_json(record: Mapping[str, Any]) -> Head:
    """Parse the head of the hash chain. Raises ValueError."""
    try:
        first, last, entry = (int(record[name]) for name in ("first", "last", "entry"))
        return Head(first=first, before=str(record["before"]), last=last, digest=str(record["digest"]), entry=entry)
    except (KeyError, TypeError) as error:
        raise ValueError(f"invalid head of the audit log: {error!r}") from error


class ChainCheck:
    """Verifies the hash chain from its oldest segment, and records where the chain is broken."""

    def __init__(self, before: str | None) -> None:
        self._digest = before  # None if the previous segment is missing
        self.breaks: list[ChainBreak] = []
        self.last = 0
        self.segments = 0
        self.entries = 0

    def take(self, number: int, record: Mapping[str, Any] | None) -> None:
        """Verify the record that is stored as segment `number`; None means that it is missing."""
        self.last = number
        if record is None:
            self._note(number, "the segment is missing")
            self._digest = None
            return
        entries = record.get("entries")
        self.segments += 1
        self.entries += len(entries_of(record))
        if record.get("number") != number:
            self._note(number, f"the segment was replaced by segment {record.get('number')}")
        elif not isinstance(entries, list) or len(entries_of(record)) != len(entries):
            self._note(number, "the segment has unreadable entries")
        if self._digest is not None and record.get("before") != self._digest:
            self._note(number, "the previous segment, or its hash in this segment, has been changed")
        self._digest = digest(record)

    def end(self, expected: str) -> None:
        """Check that the last segment has the digest that the head expects."""
        if self._digest is not None and self._digest != expected:
            mismatch = ChainBreak(self.last, "the segment does not match the latest recorded hash")
            self.breaks[MOST_BREAKS - 1 :] = [mismatch]

    def _note(self, number: int, words: str) -> None:
        if len(self.breaks) < MOST_BREAKS:
            self.breaks.append(ChainBreak(number, words))
