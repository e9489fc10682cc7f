"""The entries of the audit log, their actions, search criteria, and the throttling of repeated entries.

Entries never contain secrets: they have no bodies or credentials, and text that resembles a key is redacted.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any

import attrs
import msgspec

from acme_manager.domain.certificates.names import normalize_for_search
from acme_manager.domain.limits.sizes import truncate_text
from acme_manager.domain.text.sanitize import remove_private_keys
from acme_manager.domain.times import format_rfc3339, from_unix_milliseconds
from acme_manager.errors import OUTCOME_UNKNOWN_ADVICE

SYSTEM_ACTOR = "system"  # the actor of actions that no user requested
ENROLLMENT_ACTOR = "enrollment token"  # a host that has no API token yet
INVITATION_ACTOR = "invitation code"  # a node that joins the cluster
ACME_ACCOUNT_ACTOR_PREFIX = "ACME account "  # followed by the ID, and optionally the program
INVALID_TOKEN_ACTOR_PREFIX = "invalid token "  # noqa: S105 followed by the ID that the caller claims
MAX_AUDIT_TEXT_CHARACTERS = 256
MAX_NAMES_CHARACTERS = 2048
_MAX_DETAIL_CHARACTERS = 2048

_PEM_TO_END = re.compile(r"-----BEGIN .*", re.DOTALL)
_REDACTED = "[cut out]"
_APPROVAL_DECISION_ACTIONS = frozenset({"approval.approve", "approval.deny", "approval.withdraw", "team.answer"})
_LEADING_ISSUER_FIELD = re.compile(r"issuer: (.*?); status before: ")


def sanitize_audit_text(text: object) -> str:
    """Return a text that is safe for an audit entry: limited in length, on one line, and without PEM."""
    return _sanitize_text(str(text), MAX_AUDIT_TEXT_CHARACTERS) if text != "" else ""


def _sanitize_names(names: str) -> str:
    return _sanitize_text(names, MAX_NAMES_CHARACTERS)


def _sanitize_detail(detail: str) -> str:
    return _sanitize_text(detail, _MAX_DETAIL_CHARACTERS) if detail else ""


def _sanitize_text(text: str, max_characters: int) -> str:
    sanitized = remove_private_keys(_PEM_TO_END.sub(_REDACTED, text[: 4 * max_characters]))
    if not sanitized.isprintable():
        sanitized = "".join(character if character.isprintable() else " " for character in sanitized)
    return truncate_text(sanitized, max_characters)


def format_actor_name(actor: str, purpose: str) -> str:
    """Return an actor together with the purpose of its token or API key, such as `Anna (API key)`."""
    return f"{purpose} ({actor})" if purpose else actor


def describe_field_changes(before: Mapping[str, Any] | None, after: Mapping[str, Any]) -> str:
    """Describe the changes to text and unordered list fields, such as `labels: +cost=42; issuer: a → b`.

    `before` is None for a new object. A missing field counts as empty.
    """
    if before is None:
        return "; ".join(f"{name}: {_format_field_value(value)}" for name, value in after.items() if value)
    changed = {name: (before.get(name) or "", after.get(name) or "") for name in {**after, **before}}
    return "; ".join(
        f"{name}: {_describe_value_change(old, new)}" for name, (old, new) in changed.items() if old != new
    )


def describe_save(changes: str, *, is_new: bool) -> str:
    """Return the detail of an action that either creates or edits an object. The first word says which."""
    return f"{CREATED_DETAIL_PREFIX if is_new else EDITED_DETAIL_PREFIX}{changes}"


def _format_field_value(value: Any) -> str:
    return value if isinstance(value, str) else " ".join(sorted(value))


def _describe_value_change(old: Any, new: Any) -> str:
    if isinstance(old or new, str):
        return f"{old or 'none'} → {new or 'none'}"
    return describe_list_change(sorted(set(new) - set(old)), sorted(set(old) - set(new)))


def describe_list_change(added: Iterable[str], removed: Iterable[str]) -> str:
    """Describe the change to a list, such as `+cost=42 -test`."""
    return " ".join([*(f"+{item}" for item in added), *(f"-{item}" for item in removed)])


def _sanitized_text_field() -> Any:
    return attrs.field(default="", converter=sanitize_audit_text)


@attrs.frozen(kw_only=True)
class AuditRecord:
    """An audit log entry: an action that was performed or attempted. `at` is in Unix milliseconds.

    `number` is the entry's position in the log, starting at 1; 0 if it has none yet. `count` is the number of similar
    refusals within a minute that the entry represents (see AuditRepeatThrottle).
    """

    number: int = 0
    at: int
    actor: str = _sanitized_text_field()  # `token <id>`, `API key`, `oidc <subject>`, `system`; empty: unknown
    purpose: str = _sanitized_text_field()  # of the actor's token or API key
    owner: str = _sanitized_text_field()  # owner of the certificates concerned; empty if they have none
    action: str = _sanitized_text_field()  # like `certificate.renew`; these names never change
    object: str = _sanitized_text_field()  # a certificate's key, the ID of a token or an operation, or a node's name
    status: int = 0  # HTTP status; 0: there was no response
    error: str = _sanitized_text_field()  # why the action was refused or failed
    # See `describe_field_changes`. Earlier releases wrote the changes to `error`.
    detail: str = attrs.field(default="", converter=_sanitize_detail)
    count: int = 1
    source: str = _sanitized_text_field()  # the address that the request came from
    forwarded_for: str = _sanitized_text_field()  # the origin that the request claims, which can be forged
    request_id: str = _sanitized_text_field()
    node: str = _sanitized_text_field()
    serial: str = _sanitized_text_field()  # of the certificate; see domain/audit/certificates.py
    names: str = attrs.field(default="", converter=_sanitize_names)  # of that certificate, separated by spaces
    id: str = _sanitized_text_field()  # the same in all copies of an entry; earlier releases drop it
    sha256: str = _sanitized_text_field()  # the fingerprint of that certificate
    sha1: str = _sanitized_text_field()  # only for issuances, revocations, key downloads and discovered certificates
    actor_token_name: str = _sanitized_text_field()  # `owner/name` at that time, if the actor uses a named token
    object_token_name: str = _sanitized_text_field()  # the same for the object
    on_behalf_of: str = _sanitized_text_field()  # who started the bulk operation that the server carries out
    issuer: str = _sanitized_text_field()  # the configured issuer of the certificate
    account_token_id: str = _sanitized_text_field()  # the token of the ACME account that is the actor
    decisive_write: str = ""  # only until the entry is logged; see services/audit/outcomes.py

    @property
    def has_invalid_token(self) -> bool:
        """Whether the caller sent a token that is revoked or expired, or has another secret."""
        return self.actor.startswith(INVALID_TOKEN_ACTOR_PREFIX)

    @property
    def has_unknown_outcome(self) -> bool:
        """Whether the action was interrupted, and may or may not have taken effect."""
        return self.error.startswith("outcome unknown") or self.error.endswith(OUTCOME_UNKNOWN_ADVICE)

    @property
    def refused(self) -> bool:
        """Whether the action was refused or failed."""
        return self.status >= 400

    @property
    def is_denied_credential(self) -> bool:
        """Whether the caller's credential is invalid, or lacks a permission."""
        lacks_permission = bool(self.actor) and self.status == 403
        return lacks_permission or self.has_invalid_token or self.action in {WRONG_API_KEY_ACTION, DENIED_READ_ACTION}

    def has_action(self, action_or_group: str) -> bool:
        """Return True if the entry records this action. A request also stands for its issuance and key download."""
        actions = [self.action]
        if self.serial and self.action in ORDER_ACTIONS:
            actions.append(ISSUE_ACTION)
            if self.detail.endswith(KEY_RETURNED_SUFFIX):
                actions.append(KEY_READ_ACTION)
        return any(f"{action}.".startswith(f"{action_or_group}.") for action in actions)


class AuditOrigin(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Who has caused a change, as in AuditRecord. `cause` names the bulk operation that the server carries out."""

    actor: str = SYSTEM_ACTOR
    purpose: str = ""
    source: str = ""
    forwarded_for: str = ""
    request_id: str = ""
    cause: str = ""
    on_behalf_of: str = ""

    def to_entry_fields(self) -> dict[str, str]:
        """Return the fields that an AuditRecord has too."""
        fields = msgspec.structs.asdict(self)
        del fields["cause"]
        return fields


SYSTEM_ORIGIN = AuditOrigin()


def derive_entry_id(*parts: str) -> str:
    """Return the ID of an event that must be recorded only once, however often the event is reported."""
    return hashlib.blake2b("\n".join(parts).encode(), digest_size=12).hexdigest()


def derive_key_read_id(certificate_key: str, serial: str, actor: str) -> str:
    """Return the ID of a credential's first download of a certificate version's private key."""
    return derive_entry_id(KEY_READ_ACTION, sanitize_audit_text(certificate_key), serial, actor)


def collect_key_read_ids(entries: Iterable[AuditRecord]) -> set[str]:
    """Return the IDs of the first downloads that these entries record, also as part of a request."""
    return {
        derive_key_read_id(entry.object, entry.serial, entry.actor)
        for entry in entries
        if entry.serial and entry.has_action(KEY_READ_ACTION)
    }


def exclude_known_entries(entries: Iterable[AuditRecord], known: Iterable[AuditRecord]) -> list[AuditRecord]:
    """Return the entries that are no copies of a known entry, or of an earlier entry in the list."""
    ids = set[str]()
    contents = set[Hashable]()  # of entries whose ID an earlier release has dropped
    for entry in known:
        if entry.id:
            ids.add(entry.id)
        else:
            contents.add(_get_entry_content(entry))
    new_entries = []
    for entry in entries:
        if entry.id not in ids and _get_entry_content(entry) not in contents:
            new_entries.append(entry)
            if entry.id:
                ids.add(entry.id)
    return new_entries


def find_missing_entries(entries: Iterable[AuditRecord], known: Sequence[AuditRecord]) -> list[AuditRecord]:
    """Return the entries that must be added to the known entries, so that no event is lost or repeated.

    Only a request's final entry says that a private key was returned. If a new leader has logged the provisional entry
    instead, the download gets an entry of its own.
    """
    ids_without_key = {entry.id for entry in known if entry.id and not entry.detail.endswith(KEY_RETURNED_SUFFIX)}
    candidates = []
    for entry in entries:
        if entry.id in ids_without_key and entry.detail.endswith(KEY_RETURNED_SUFFIX):
            detail = f"serial: {entry.serial}"
            entry_id = derive_key_read_id(entry.object, entry.serial, entry.actor)
            candidates.append(attrs.evolve(entry, id=entry_id, action=KEY_READ_ACTION, detail=detail))
        else:
            candidates.append(entry)
    return exclude_known_entries(candidates, known)


def _get_entry_content(entry: AuditRecord) -> Hashable:
    detail = truncate_text(entry.detail, MAX_AUDIT_TEXT_CHARACTERS)  # as earlier releases do
    return entry.at, entry.node, entry.actor, entry.source, entry.action, entry.object, detail, entry.count


class AuditGap(msgspec.Struct, frozen=True):
    """A period in which entries of the audit log may be missing. The times are in RFC 3339."""

    since: str
    until: str
    cause: str


def build_gap_entry(since_ms: int, until_ms: int, cause: str) -> AuditRecord:
    """Return the entry that reports a gap. Its object is the period, as an ISO 8601 interval."""
    since = format_rfc3339(from_unix_milliseconds(since_ms))
    until = format_rfc3339(from_unix_milliseconds(until_ms + 999))  # rounded up
    return AuditRecord(at=until_ms, actor=SYSTEM_ACTOR, action=GAP_ACTION, object=f"{since}/{until}", detail=cause)


def audit_entry_to_json(entry: AuditRecord) -> dict[str, Any]:
    """Return the fields of an entry for storage and display, without those that have their default value."""
    record = attrs.asdict(entry, recurse=False)
    return {name: value for name, value in record.items() if value and (name, value) != ("count", 1)}


def audit_entry_from_json(record: Mapping[str, Any]) -> AuditRecord:
    """Parse an entry; unknown fields are ignored. Raises ValueError."""
    values = {field.name: record[field.name] for field in attrs.fields(AuditRecord) if field.name in record}
    for name, value in values.items():
        expected_type = str if name in _TEXT_FIELDS else int
        if type(value) is not expected_type:
            raise ValueError(f"'{name}' must be of type {expected_type.__name__}")
    if "at" not in values:
        raise ValueError("'at' is missing")
    return AuditRecord(**values)


_TEXT_FIELDS = tuple(field.name for field in attrs.fields(AuditRecord) if field.default == "")
# Short words occur in hashes by chance.
_SEARCHED_FIELDS = tuple(name for name in _TEXT_FIELDS if name not in {"id", "sha256", "sha1"})


def parse_approval_decision(entry: AuditRecord, requester: str) -> tuple[str, str] | None:
    """Return the name and the issuer if the entry is a successful decision on an approval request of this owner.

    The issuer is empty if the entry does not record it.
    """
    if entry.action not in _APPROVAL_DECISION_ACTIONS or not entry.status or entry.refused:
        return None
    name = entry.object.removeprefix(f"{requester}/")
    is_of_longer_owner_name = "/" in name.partition("://")[0]
    if name == entry.object or is_of_longer_owner_name:
        return None
    issuer = _LEADING_ISSUER_FIELD.match(entry.detail)
    return name, issuer[1] if issuer else ""


class AuditSearchCriteria(msgspec.Struct, frozen=True, kw_only=True):
    """Search criteria. A criterion that is empty, 0 or None matches everything. Times are in Unix milliseconds."""

    q: str = ""  # part of any text, ignoring case
    action: str = ""  # the whole action, or the part before a dot: `certificate` finds `certificate.renew`
    owner: str | None = None
    seen: Callable[[AuditRecord], bool] | None = None  # filters the owner's entries; None: all
    since: int = 0
    until: int = 0  # inclusive

    def redact_for_owner(self, entry: AuditRecord) -> AuditRecord:
        """Return another team's decision on the owner's approval request as an entry of the owner.

        The copy names the team, but not its token, user or IP address. All other entries are returned unchanged.
        """
        if self.owner is None or entry.owner in {self.owner, ""} or parse_approval_decision(entry, self.owner) is None:
            return entry
        return AuditRecord(
            number=entry.number,
            at=entry.at,
            actor=f"team {entry.owner}",
            owner=self.owner,
            action=entry.action,
            object=entry.object,
            status=entry.status,
            detail=entry.detail,
        )

    def matches(self, entry: AuditRecord) -> bool:
        """Return whether an entry matches."""
        return (
            (self.owner is None or entry.owner == self.owner)
            and self.since <= entry.at
            and (not self.until or entry.at <= self.until)
            and (not self.action or entry.has_action(self.action))
            and (not self.q or self._matches_query_text(entry))
            and (self.seen is None or self.seen(entry))
        )

    def _matches_query_text(self, entry: AuditRecord) -> bool:
        query = self.q.casefold()
        return any(query in normalize_for_search(getattr(entry, name)) for name in _SEARCHED_FIELDS)


RENAME_ACTION = "certificate.rename"
TRANSFER_ACTION = "certificate.transfer"
TRANSFER_SOURCE_PREFIX = "before "  # in the entry for the new ID; the previous ID follows
TRANSFER_TARGET_PREFIX = "now "
"""The start of the detail of a transfer's entry for the previous owner. The certificate's new ID follows."""
GAP_ACTION = "audit.gap"
ISSUE_ACTION = "certificate.issue"
ORDER_ACTIONS = frozenset(
    {"certificate.request", "certificate.update", "certificate.renew", "certificate.import", "certificate.automate"}
)
KEY_RETURNED_SUFFIX = "; private key returned"
KEY_READ_ACTION = "key.read"
REFUSED_TOKEN_ACTION = "token.refused"  # noqa: S105 not a secret
WRONG_API_KEY_ACTION = "api_key.refused"
DENIED_READ_ACTION = "access.denied"
CREATE_ORDER_ACTION = "acme_order.create"
FINALIZE_ORDER_ACTION = "acme_order.finalize"
DELETE_ACTION = "certificate.delete"
RESTORE_ACTION = "certificate.restore"
REVOKE_ACTION = "certificate.revoke"
CREATED_DETAIL_PREFIX = "created; "
EDITED_DETAIL_PREFIX = "edited; "

_MINUTE_MS = 60_000
_HOUR_MS = 3_600_000
_DAY_MS = 86_400_000
# limits on the groups of similar entries that are tracked at the same time
_MAX_REFUSAL_GROUPS = 500
_MAX_INVALID_TOKEN_GROUPS = 200
_MAX_REFUSED_TARGET_GROUPS = 100
_MAX_KEY_READ_GROUPS = 20_000


class _RepeatedEntryGroup(msgspec.Struct):
    since: int
    last: AuditRecord | None = None
    count: int = 0


class _RepeatedEntryCounter:
    """Admits the first entry of a group, then emits one entry per period with the number of suppressed entries."""

    def __init__(self, period_ms: int) -> None:
        self._period_ms = period_ms
        self._groups = dict[Hashable, _RepeatedEntryGroup]()

    def can_track_group(self, key: Hashable, max_groups: int) -> bool:
        return key in self._groups or len(self._groups) < max_groups

    def admit_or_count(self, key: Hashable, entry: AuditRecord) -> bool:
        group = self._groups.get(key)
        if group is None:
            self._groups[key] = _RepeatedEntryGroup(entry.at)
            return True
        if group.last is not None and group.last.owner != entry.owner:  # owners must not learn about each other
            entry = attrs.evolve(entry, owner="", object="", object_token_name="", names="", issuer="")
        group.last = entry
        group.count += 1
        return False

    def pop_due_summaries(self, now: int) -> list[AuditRecord]:
        summaries = []
        for key, group in tuple(self._groups.items()):
            if not group.since <= now < group.since + self._period_ms:
                if group.last is None:
                    del self._groups[key]
                else:
                    summaries.append(attrs.evolve(group.last, count=group.count))
                    self._groups[key] = _RepeatedEntryGroup(now)
        return summaries


class AuditRepeatThrottle:
    """Combines similar refusals within a minute, and reads of a private key within a day, into one audit entry.

    Refusals are grouped by source, actor, action and status; those of unknown callers only by source. Actions that need
    no authentication are grouped by source and action, and key reads by source, actor and certificate. All other
    entries pass.

    A forgotten client sends its invalid token forever, so such refusals are combined for an hour. Anyone can invent
    token IDs, so beyond a limit, these callers count as unknown. Up to another limit, each target of a token whose
    owner is known has its own group.

    Up to a limit, each target of an authenticated caller's refusals has its own group. Clients poll, so denied reads
    are combined for an hour.
    """

    def __init__(self) -> None:
        self._refusals = _RepeatedEntryCounter(_MINUTE_MS)
        self._invalid_tokens = _RepeatedEntryCounter(_HOUR_MS)
        self._invalid_token_targets = _RepeatedEntryCounter(_HOUR_MS)
        self._refused_targets = _RepeatedEntryCounter(_MINUTE_MS)
        self._denied_reads = _RepeatedEntryCounter(_HOUR_MS)
        self._reads = _RepeatedEntryCounter(_DAY_MS)

    def admit_or_count(self, entry: AuditRecord, *, is_public_action: bool = False) -> bool:
        """Return True if the entry should be logged now. Otherwise it is counted for a later summary."""
        key: Hashable = entry.source, entry.actor, entry.object, entry.serial
        if not (entry.refused or is_public_action):
            if entry.action != KEY_READ_ACTION or not self._reads.can_track_group(key, _MAX_KEY_READ_GROUPS):
                return True
            return self._reads.admit_or_count(key, entry)
        key = (entry.source, entry.actor, entry.action, entry.status) if entry.actor else entry.source
        target_key = key, entry.object, entry.names, entry.detail
        if entry.has_invalid_token:
            if entry.owner and self._invalid_token_targets.can_track_group(target_key, _MAX_REFUSED_TARGET_GROUPS):
                return self._invalid_token_targets.admit_or_count(target_key, entry)
            if self._invalid_tokens.can_track_group(key, _MAX_INVALID_TOKEN_GROUPS):
                return self._invalid_tokens.admit_or_count(key, entry)
            key = entry.source
            entry = attrs.evolve(entry, actor="", actor_token_name="")
        if is_public_action:
            key = entry.source, entry.action
        elif entry.actor:
            counter = self._denied_reads if entry.action == DENIED_READ_ACTION else self._refused_targets
            if counter.can_track_group(target_key, _MAX_REFUSED_TARGET_GROUPS):
                return counter.admit_or_count(target_key, entry)
        if not self._refusals.can_track_group(key, _MAX_REFUSAL_GROUPS):
            key = None
            entry = attrs.evolve(entry, source="many others", forwarded_for="")
        return self._refusals.admit_or_count(key, entry)

    def pop_due_summaries(self, now: int) -> list[AuditRecord]:
        """Return a summary entry, with the number of suppressed entries, for each group whose period has ended."""
        counters = (
            self._refusals,
            self._refused_targets,
            self._denied_reads,
            self._invalid_tokens,
            self._invalid_token_targets,
            self._reads,
        )
        return [summary for counter in counters for summary in counter.pop_due_summaries(now)]


class AuditActionDescription(msgspec.Struct, frozen=True):
    """The display text of an audit action, and the contents of its entries' `object` and `detail` (empty: unused)."""

    label: str
    object: str = ""
    detail: str = ""


_CERTIFICATE = "certificate"
_OWNER = "the owner"
_TOKEN = "ID of the token"  # noqa: S105 a description, not a secret
_OPERATION = "ID of the bulk operation"
_ACCOUNT = "ID of the account"
_APPROVAL = "the requesting owner and the name"
_DECISION_DETAIL = "the issuer, the previous status and the reason"
_OFFBOARDING = "who was offboarded"
_SERIAL_DETAIL = "the serial number, issuer and reason; the bulk operation, and who started it"
_SELECTION = "the action, the number of certificates and the filters"

AUDIT_ACTIONS: Mapping[str, AuditActionDescription] = {
    "certificate.request": AuditActionDescription("Requested a certificate", _CERTIFICATE),
    "certificate.update": AuditActionDescription("Edited a certificate", _CERTIFICATE, "the changed fields"),
    "certificate.renew": AuditActionDescription("Renewed a certificate", _CERTIFICATE),
    ISSUE_ACTION: AuditActionDescription("Issued a certificate", _CERTIFICATE, _SERIAL_DETAIL),
    "certificate.import": AuditActionDescription("Imported a certificate", _CERTIFICATE, "the accepted warnings"),
    "certificate.csr": AuditActionDescription("Requested a CSR", _CERTIFICATE),
    "certificate.cancel_csr": AuditActionDescription("Canceled a CSR", _CERTIFICATE),
    "certificate.automate": AuditActionDescription("Switched to automatic renewal", _CERTIFICATE),
    "certificate.replace_key": AuditActionDescription(
        "Started to replace a key", _CERTIFICATE, "the reason, and the bulk operation"
    ),
    "certificate.revoke": AuditActionDescription("Revoked a certificate", _CERTIFICATE, _SERIAL_DETAIL),
    "certificate.delete": AuditActionDescription("Deleted a certificate", _CERTIFICATE),
    "certificate.label": AuditActionDescription(
        "Changed labels in bulk",
        "certificate; none in the summary",
        "the added and removed labels; in the summary, also the number of certificates and the filters",
    ),
    TRANSFER_ACTION: AuditActionDescription(
        "Transferred a certificate to another owner", "certificate", "the new and the previous owner and name"
    ),
    RENAME_ACTION: AuditActionDescription(
        "Changed the name or owner of a certificate", "certificate", "the new and the previous owner and name"
    ),
    "certificate.restore": AuditActionDescription("Restored a deleted certificate", _CERTIFICATE),
    "certificate.share": AuditActionDescription(
        "Issued a certificate for a name that another owner also has",
        "the existing certificate",
        "the name, and the new certificate",
    ),
    "certificate.dismiss": AuditActionDescription("Dismissed a failed request", _CERTIFICATE),
    "certificate.clean_up": AuditActionDescription(
        "Removed old versions of a certificate", _CERTIFICATE, "the numbers of the versions"
    ),
    "key.download": AuditActionDescription("Downloaded a private key", _CERTIFICATE),
    "key.read": AuditActionDescription(
        "Read a private key through the API", _CERTIFICATE, "the serial number and the issuer"
    ),
    "key.removed": AuditActionDescription(
        "Removed a pasted private key", _CERTIFICATE, "the field that contained the key"
    ),
    "token.create": AuditActionDescription("Created a token", _TOKEN, "the token's owner, name and permissions"),
    "token.replace": AuditActionDescription(
        "Replaced a token", _TOKEN, "the changed fields, and whether the secret is new"
    ),
    "token.rotate": AuditActionDescription("Rotated the secret of a token", _TOKEN),
    "token.limit": AuditActionDescription("Restricted the read access of a token", _TOKEN),
    "token.renew": AuditActionDescription("Renewed a token", _TOKEN, "the new expiry date"),
    "token.allow_renewal": AuditActionDescription(
        "Changed the renewal period of a token", _TOKEN, "the changed fields"
    ),
    "token.revoke": AuditActionDescription("Revoked a token", _TOKEN, "the token's owner and name"),
    "token.hand_over": AuditActionDescription("Handed over a token", _TOKEN, _OFFBOARDING),
    "token.expire": AuditActionDescription("Removed an expired token", _TOKEN),
    "token.bind": AuditActionDescription("Changed the certificates of a host token", _TOKEN, "the certificates"),
    REFUSED_TOKEN_ACTION: AuditActionDescription("Tried to use an invalid token", _TOKEN, "the method and the path"),
    "token.acme_key": AuditActionDescription("Viewed EAB credentials", _TOKEN),
    "user.offboard": AuditActionDescription(
        "Offboarded a user", "name of the user or API key", "the number of credentials that ended or were handed over"
    ),
    "user.readmit": AuditActionDescription("Readmitted a user", "name of the user"),
    "team.change": AuditActionDescription(
        "Created or edited a team", _OWNER, "`created` or `edited`, and the changed fields"
    ),
    "team.remove": AuditActionDescription("Deleted a team", _OWNER, "the team's settings"),
    "team.answer": AuditActionDescription("Answered an approval request", _APPROVAL, "yes or no"),
    "approval.request": AuditActionDescription("Requested approval", _CERTIFICATE, "the protected names"),
    "approval.approve": AuditActionDescription("Approved a request", _APPROVAL, "the issuer and the previous status"),
    "approval.deny": AuditActionDescription("Denied a request", _APPROVAL, _DECISION_DETAIL),
    "approval.withdraw": AuditActionDescription("Withdrew a request or an approval", _APPROVAL, _DECISION_DETAIL),
    "acme_account.create": AuditActionDescription(
        "Registered an ACME client", "`token` and its ID; ID of the account if it waits for approval"
    ),
    "acme_account.approve": AuditActionDescription(
        "Approved an ACME client", _ACCOUNT, "the token, its names and issuers, the client and its IP address"
    ),
    "acme_account.refuse": AuditActionDescription(
        "Denied an ACME client", _ACCOUNT, "the client, its IP address and the reason"
    ),
    "acme_account.clear": AuditActionDescription(
        "Cleared the list of pending ACME clients", "", "the number of clients"
    ),
    "acme_account.deactivate": AuditActionDescription("Deactivated an ACME account", _ACCOUNT, _OFFBOARDING),
    "acme_account.hand_over": AuditActionDescription("Handed over an ACME account", _ACCOUNT, _OFFBOARDING),
    "acme_account.update": AuditActionDescription(
        "Changed an ACME account", _ACCOUNT, "the changed status and contacts"
    ),
    "acme_account.change_key": AuditActionDescription("Changed the key of an ACME account", _ACCOUNT),
    CREATE_ORDER_ACTION: AuditActionDescription("Created an ACME order", "the requested names", "the ID of the order"),
    FINALIZE_ORDER_ACTION: AuditActionDescription(
        "Finalized an ACME order", "certificate; the requested names if the request was refused", "the ID of the order"
    ),
    "operation.start": AuditActionDescription("Started a bulk operation", _OPERATION, _SELECTION),
    "operation.pause": AuditActionDescription("Paused a bulk operation", _OPERATION),
    "operation.resume": AuditActionDescription("Resumed a bulk operation", _OPERATION),
    "operation.abort": AuditActionDescription("Aborted a bulk operation", _OPERATION),
    "storage.resync": AuditActionDescription("Resynced with storage"),
    "storage.accept": AuditActionDescription("Accepted a different storage for the cluster"),
    "storage.backup": AuditActionDescription("Created a backup", "the file", "who can decrypt the backup"),
    "storage.ca": AuditActionDescription("Changed the private CA", "the file"),
    "storage.snapshot": AuditActionDescription("Saved a snapshot of the storage", "the file"),
    "storage.restore": AuditActionDescription("Restored the storage", "the file", "when the backup was made"),
    "storage.review": AuditActionDescription(
        "Completed the review of a restore", detail="the certificates that were on hold"
    ),
    "storage.create": AuditActionDescription(
        "Created the storage without all members", detail="the members that were missing"
    ),
    "storage.recover": AuditActionDescription("Recovered the storage from one node's data"),
    "storage.reset": AuditActionDescription("Reset a node's copy of the storage", "location of the old copy"),
    "storage.forget": AuditActionDescription("Removed a node from the storage", "address of the node"),
    "issuer.change": AuditActionDescription(
        "Added or edited an issuer", "name of the issuer", "`created` or `edited`, and the changed fields"
    ),
    "issuer.delete": AuditActionDescription("Deleted an issuer", "name of the issuer", "the issuer's settings"),
    "issuer.test": AuditActionDescription("Tested an issuer", "name of the issuer"),
    "issuer.revoke": AuditActionDescription(
        "Revoked a certificate of a private CA", "name of the issuer", "the serial number and the subject"
    ),
    "issuer.restore_revocations": AuditActionDescription(
        "Restored revocations from an earlier CRL", "name of the issuer", "the number of serial numbers"
    ),
    "issuer.add_root": AuditActionDescription("Created a new root of the private CA", "name of the issuer"),
    "issuer.retire_root": AuditActionDescription(
        "Retired a root of a private CA", "name of the issuer", "subject and fingerprint"
    ),
    "issuer.roll_over": AuditActionDescription("Rotated the ACME account key at a CA", "name of the issuer"),
    "host.dismiss": AuditActionDescription(
        "Removed a host from the list", "owner and name of the host, or `silent hosts`"
    ),
    "finding.add": AuditActionDescription(
        "Imported discovered certificates from a file",
        "the certificates' names",
        "the number of certificates, and the first 40 serial numbers",
    ),
    "finding.leave": AuditActionDescription(
        "Ignored a discovered certificate", "the certificate's names", "the reason and the end date"
    ),
    "finding.assign": AuditActionDescription(
        "Changed the owner of a discovered certificate", "the certificate's names", "the previous and the new owner"
    ),
    "finding.delete": AuditActionDescription(
        "Deleted a discovered certificate", "the certificate's names", "the serial number and the issuer"
    ),
    "endpoint.change": AuditActionDescription(
        "Added or edited an endpoint", "owner and endpoint", "`created` or `edited`, and the changed fields"
    ),
    "endpoint.monitor_certificate": AuditActionDescription(
        "Added endpoints for a certificate", _CERTIFICATE, "the port, the agent and the hosts"
    ),
    "endpoint.check": AuditActionDescription("Requested an endpoint check", "owner and endpoint"),
    "endpoint.remove": AuditActionDescription("Removed an endpoint", "owner and endpoint", "the endpoint's settings"),
    "host.redeliver": AuditActionDescription("Requested redeployment to a destination", "owner and name of the host"),
    "host.lock_out": AuditActionDescription(
        "Locked a host out", "owner and name of the host", "the reason, and what is revoked"
    ),
    "host.invite": AuditActionDescription("Created an enrollment token", "the certificate to install"),
    "host.cancel_invitation": AuditActionDescription(
        "Cancelled an install command", "the certificate to install", "who created the command"
    ),
    "host.join": AuditActionDescription("Enrolled a host", "name of the host", "the permissions of the host's token"),
    "checklist.change": AuditActionDescription(
        "Changed the Get started checklist", "the steps", "`dismissed` or `restored`"
    ),
    "receiver.change": AuditActionDescription(
        "Added or edited a receiver", "name of the receiver", "`created` or `edited`, and the changed fields"
    ),
    "receiver.delete": AuditActionDescription("Deleted a receiver", "name of the receiver", "the receiver's settings"),
    "notification.test": AuditActionDescription("Sent a test notification", "name of the receiver"),
    "problem.begin": AuditActionDescription("Opened an alert", detail="the text of the alert"),
    "problem.end": AuditActionDescription("Closed an alert", detail="the alert, and whether it was resolved"),
    "problem.silence": AuditActionDescription(
        "Silenced an alert", "ID of the silence", "the end, the reason and the alert"
    ),
    "problem.unsilence": AuditActionDescription(
        "Ended a silence", "ID of the silence", "the alert, and whether it got worse"
    ),
    "dns_credentials.change": AuditActionDescription(
        "Added or edited DNS credentials", "name of the credentials", "`created` or `edited`, and the changed fields"
    ),
    "dns_credentials.delete": AuditActionDescription(
        "Deleted DNS credentials", "name of the credentials", "the settings, without secrets"
    ),
    "dns.test": AuditActionDescription("Tested a DNS zone", "provider and domain"),
    "ring.forget": AuditActionDescription("Removed a node from the cluster", "name of the node"),
    "ring.invite": AuditActionDescription("Invited nodes", "addresses of the nodes"),
    "ring.join": AuditActionDescription("Added a node to the cluster", "the invited address"),
    "config.reload": AuditActionDescription("Applied a changed configuration", "`config.yml`", "the changed settings"),
    "api_key.replace": AuditActionDescription("Rotated an API key", "name of the API key"),
    "api_key.end": AuditActionDescription("Revoked the previous API keys"),
    "api_key.add": AuditActionDescription("Detected a new API key in the configuration", "name of the API key"),
    WRONG_API_KEY_ACTION: AuditActionDescription("Tried to read with an invalid API key"),
    "api_key.remove": AuditActionDescription(
        "Detected that an API key was removed from the configuration", "name of the API key"
    ),
    DENIED_READ_ACTION: AuditActionDescription(
        "Tried to read without permission", "the requested object or page", "the method and the path"
    ),
    "audit.export": AuditActionDescription("Exported the audit log", "", "the file's checksum, or `interrupted`"),
    GAP_ACTION: AuditActionDescription("Detected a gap in the audit log", "the period", "the cause"),
    "login": AuditActionDescription("Logged in"),
    "login.refused": AuditActionDescription("Failed to log in"),
    "logout": AuditActionDescription("Logged out"),
}
"""All audit actions. Their names never change: programs that read the log rely on them, and the manual lists them."""
