"""The entries of the audit log: their fields, IDs and JSON form.

Entries never contain secrets: they have no bodies or credentials, and text that resembles a key is redacted.
"""

from __future__ import annotations

import hashlib
from collections.abc import Hashable, Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any

import attrs
import msgspec

from acme_manager.common.errors import OUTCOME_UNKNOWN_ADVICE
from acme_manager.domain.access.throttle import normalize_client_address
from acme_manager.domain.audit.actions import (
    DELETE_ACTION,
    DENIED_READ_ACTION,
    GAP_ACTION,
    ISSUE_ACTION,
    KEY_READ_ACTION,
    ORDER_ACTIONS,
    REVOKE_ACTION,
    WITH_DELETION_DETAIL,
    WRONG_API_KEY_ACTION,
)
from acme_manager.domain.audit.command_words import expand_action_filter
from acme_manager.domain.audit.sanitize import MAX_AUDIT_TEXT_CHARACTERS, sanitize_audit_text, sanitize_line
from acme_manager.domain.limits.sizes import truncate_text
from acme_manager.domain.times import format_rfc3339, from_unix_milliseconds

SYSTEM_ACTOR = "system"  # the actor of actions that no user requested
ENROLLMENT_ACTOR = "enrollment token"  # a host that has no API token yet
INVITATION_ACTOR = "invitation code"  # a node that joins the cluster
ACME_ACCOUNT_ACTOR_PREFIX = "ACME account "  # followed by the ID, and optionally the program
INVALID_TOKEN_ACTOR_PREFIX = "invalid token "  # noqa: S105 followed by the ID that the caller claims
CLIENT_DISCONNECTED_STATUS = 499  # as in nginx: the client closed the connection before there was a response
MAX_NAMES_CHARACTERS = 2048
_MAX_DETAIL_CHARACTERS = 2048


def _sanitize_names(names: str) -> str:
    return sanitize_line(names, MAX_NAMES_CHARACTERS)


def _sanitize_detail(detail: str) -> str:
    return sanitize_line(detail, _MAX_DETAIL_CHARACTERS) if detail else ""


def format_actor_name(actor: str, purpose: str) -> str:
    """Return an actor together with the purpose of its token or API key, such as `Anna (API key)`."""
    return f"{purpose} ({actor})" if purpose else actor


def _sanitized_text_field() -> Any:
    return attrs.field(default="", converter=sanitize_audit_text)


def _typed_field() -> Any:
    return attrs.field(default="", converter=_sanitize_detail, metadata={"typed": True})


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
    detail: str = attrs.field(default="", converter=_sanitize_detail)  # see `describe_field_changes`
    count: int = 1
    source: str = _sanitized_text_field()  # the address that the request came from
    forwarded_for: str = _sanitized_text_field()  # the origin that the request claims, which can be forged
    request_id: str = _sanitized_text_field()
    node: str = _sanitized_text_field()
    serial: str = _sanitized_text_field()  # of the certificate; see domain/audit/certificates.py
    names: str = attrs.field(default="", converter=_sanitize_names)  # of that certificate, separated by spaces
    id: str = _sanitized_text_field()  # the same in all copies of an entry; may be empty
    sha256: str = _sanitized_text_field()  # the fingerprint of that certificate
    sha1: str = _sanitized_text_field()  # only for issuances, revocations, key downloads and discovered certificates
    actor_token_name: str = _sanitized_text_field()  # `owner/name` at that time, if the actor uses a named token
    object_token_name: str = _sanitized_text_field()  # the same for the object
    on_behalf_of: str = _sanitized_text_field()  # who started the bulk operation that the server carries out
    issuer: str = _sanitized_text_field()  # the configured issuer of the certificate
    account_token_id: str = _sanitized_text_field()  # the token of the ACME account that is the actor
    decisive_write: str = ""  # only until the entry is logged; see services/audit/outcomes.py
    # The typed fields.
    object_kind: str = _typed_field()  # empty if the subject is known only by the text in `object`
    object_uid: str = _typed_field()  # empty if the kind has no UIDs, or if the object did not exist
    object_owner: str = _typed_field()  # differs from `owner` if the actor belongs to another owner
    moved_from: str = _typed_field()  # the previous ID of a certificate that has received the ID in `object`
    moved_to: str = _typed_field()  # the new ID of a certificate that has left the ID in `object`
    order_id: str = _typed_field()  # of an ACME client's order
    reason: str = _typed_field()  # of an issuance or revocation
    returned_key_serial: str = _typed_field()  # of the new version, if the response contained its private key
    key_sha256: str = _typed_field()  # of the public key, if the response contained the private key
    approval_issuer: str = _typed_field()
    shared_name: str = _typed_field()
    shared_with: str = _typed_field()  # the ID of the other certificate with `shared_name`
    alert_title: str = _typed_field()  # of a silence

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

    @property
    def has_returned_key(self) -> bool:
        """Whether the response to a request for a certificate contained the private key."""
        return bool(self.returned_key_serial)

    def has_action(self, action_or_group: str) -> bool:
        """Return True if the entry records this action, also as a step: an issuance, key download or deletion."""
        actions = [self.action]
        if self.action == REVOKE_ACTION and self.detail.startswith(WITH_DELETION_DETAIL):
            actions.append(DELETE_ACTION)
        if self.serial and self.action in ORDER_ACTIONS:
            actions.append(ISSUE_ACTION)
            if self.has_returned_key:
                actions.append(KEY_READ_ACTION)
        prefixes = expand_action_filter(action_or_group)
        return any(f"{action}.".startswith(prefixes) for action in actions)


class AuditOrigin(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Who has caused a change, as in AuditRecord. `cause` names the bulk operation that the server carries out."""

    actor: str = SYSTEM_ACTOR
    purpose: str = ""
    source: str = ""
    forwarded_for: str = ""
    request_id: str = ""
    cause: str = ""
    on_behalf_of: str = ""

    @property
    def token_id(self) -> str:
        """The ID of the actor's token; empty for other actors."""
        return self.actor.removeprefix("token ") if self.actor.startswith("token ") else ""

    def to_entry_fields(self) -> dict[str, str]:
        """Return the fields that an AuditRecord has too."""
        fields = msgspec.structs.asdict(self)
        del fields["cause"]
        return fields


SYSTEM_ORIGIN = AuditOrigin()


def derive_entry_id(*parts: str) -> str:
    """Return the ID of an event that must be recorded only once, however often the event is reported."""
    return hashlib.blake2b("\n".join(parts).encode(), digest_size=12).hexdigest()


def identify_sender_address(sender: AuditRecord | AuditOrigin) -> str:
    """Return what tells a sender's address from others: its source, and the address that a proxy has appended.

    A client can forge the appended address if there is no proxy, but can't hide its source in that way.
    """
    forwarded = normalize_client_address(sender.forwarded_for.rpartition(",")[2].strip())
    return f"{normalize_client_address(sender.source)} {forwarded}"


def derive_key_read_id(certificate_key: str, serial: str, sender: AuditRecord | AuditOrigin) -> str:
    """Return the ID of a credential's first download of a certificate version's private key from an address."""
    address = identify_sender_address(sender)
    return derive_entry_id(KEY_READ_ACTION, sanitize_audit_text(certificate_key), serial, sender.actor, address)


def collect_key_read_ids(entries: Iterable[AuditRecord]) -> set[str]:
    """Return the IDs of the first downloads that these entries record, also as part of a request."""
    return {
        derive_key_read_id(entry.object, entry.serial, entry)
        for entry in entries
        if entry.serial and entry.has_action(KEY_READ_ACTION)
    }


def exclude_known_entries(entries: Iterable[AuditRecord], known: Iterable[AuditRecord]) -> list[AuditRecord]:
    """Return the entries that are no copies of a known entry, or of an earlier entry in the list."""
    ids = set[str]()
    contents = set[Hashable]()  # of entries without an ID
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
    ids_without_key = {entry.id for entry in known if entry.id and not entry.has_returned_key}
    candidates = []
    for entry in entries:
        if entry.id in ids_without_key and entry.has_returned_key:
            detail = f"serial: {entry.serial}"
            entry_id = derive_key_read_id(entry.object, entry.serial, entry)
            candidates.append(
                attrs.evolve(entry, id=entry_id, action=KEY_READ_ACTION, detail=detail, returned_key_serial="")
            )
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


def parse_gap_entry(entry: AuditRecord) -> AuditGap:
    """Return the gap that an entry from `build_gap_entry` reports."""
    since, _, until = entry.object.partition("/")
    return AuditGap(since, until, entry.detail)


def audit_entry_to_json(entry: AuditRecord) -> dict[str, Any]:
    """Return the fields of an entry for storage, without those that have their default value."""
    fields = zip(_TYPE_BY_FIELD, _get_field_values(entry), strict=True)
    return {name: value for name, value in fields if value and (name, value) != ("count", 1)}


def audit_entry_to_public_json(entry: AuditRecord) -> dict[str, Any]:
    """Return the fields of an entry for responses, exports and the node's log."""
    return {name: value for name, value in audit_entry_to_json(entry).items() if name not in TYPED_FIELDS}


def audit_entry_from_json(record: Mapping[str, Any]) -> AuditRecord:
    """Parse an entry; unknown fields are ignored. Raises ValueError."""
    values = {name: record[name] for name in _TYPE_BY_FIELD if name in record}
    for name, value in values.items():
        expected_type = _TYPE_BY_FIELD[name]
        if type(value) is not expected_type:
            raise ValueError(f"'{name}' must be of type {expected_type.__name__}")
    if "at" not in values:
        raise ValueError("'at' is missing")
    return AuditRecord(**values)


AUDIT_TEXT_FIELDS = tuple(field.name for field in attrs.fields(AuditRecord) if field.default == "")
_TYPE_BY_FIELD = {name: str if name in AUDIT_TEXT_FIELDS else int for name in attrs.fields_dict(AuditRecord)}
_get_field_values = attrgetter(*_TYPE_BY_FIELD)
TYPED_FIELDS = frozenset(field.name for field in attrs.fields(AuditRecord) if field.metadata.get("typed"))
"""The fields for the server's own readers. Responses omit them: a UID would tell a refused caller what exists."""
