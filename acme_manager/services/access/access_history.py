"""Reads from the audit log what people and tokens have obtained, including credentials that no longer exist."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

import attrs
import trio

from acme_manager.domain.access.origin import Person
from acme_manager.domain.audit.actions import GAP_ACTION, KEY_READ_ACTION, RESTORE_ACTION
from acme_manager.domain.audit.entries import (
    AuditGap,
    AuditRecord,
    format_actor_name,
    parse_gap_entry,
    with_typed_fields,
)
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.services.audit.log import AuditLog

_SEARCH_TIMEOUT_SECONDS = 10.0
_PAGE_ENTRIES = 1000
_NEW_SECRET_ACTIONS = frozenset({"token.create", "token.rotate", "token.replace", "token.hand_over"})
_SETTING_KINDS = {
    "receiver": "Notification receiver",
    "issuer": "Issuer",
    "dns_credentials": "DNS credentials",
    "team": "Team",
}
_ORDER_ACTIONS = frozenset({"certificate.request", "certificate.update"})
_DOWNLOAD_ACTIONS = frozenset({"key.download", KEY_READ_ACTION})


@attrs.frozen(kw_only=True)
class KeyDownload:
    """A response that has contained a private key. Before format 29 `key_hash` is empty, and before 28 also `uid`."""

    key_hash: str
    certificate_key: str
    uid: str
    fingerprint: str
    owners: tuple[str, ...]  # at the download, and after each later transfer


@attrs.define(kw_only=True, eq=False)
class AccessHistory:
    """What the audit log says about all tokens, and about one `person`.

    If the search has not reached the start of the log, `searched_back_to` is the time of the oldest entry that it has
    examined, in Unix milliseconds, or 0 if it has examined none.
    """

    person: Person | None
    is_complete: bool = False
    searched_back_to: int = 0
    gaps: list[AuditGap] = attrs.field(factory=list)  # newest first
    owner_by_token: dict[str, str] = attrs.field(factory=dict)
    has_person_acted: bool = False
    login_owners: set[str] = attrs.field(factory=set)  # empty text: a login as an administrator or an auditor
    obtained_token_ids: set[str] = attrs.field(factory=set)
    installable_certificates: set[str] = attrs.field(factory=set)  # of the person's install commands
    requested_by_person: set[str] = attrs.field(factory=set)
    imported_by_person: set[str] = attrs.field(factory=set)
    changed_settings: set[tuple[str, str]] = attrs.field(factory=set)  # kind and name; saved by the person
    former_keys: defaultdict[str, set[str]] = attrs.field(factory=lambda: defaultdict(set))  # by key after transfers
    _deleted_settings: set[tuple[str, str]] = attrs.field(factory=set, init=False)
    _keys_after_transfers: dict[str, set[str]] = attrs.field(factory=dict, init=False)
    _later_owners_by_uid: defaultdict[str, set[str]] = attrs.field(factory=lambda: defaultdict(set), init=False)
    _requested_by_token: defaultdict[str, set[str]] = attrs.field(factory=lambda: defaultdict(set), init=False)
    _downloads_of_person: set[KeyDownload] = attrs.field(factory=set, init=False)
    _downloads_by_token: dict[str, set[KeyDownload]] = attrs.field(factory=dict, init=False)

    def add_entry(self, entry: AuditRecord) -> None:
        """Take note of the next older entry. A request that has failed on the server may still have had its effect."""
        if 400 <= entry.status < 500:
            return
        entry = with_typed_fields(entry)
        if entry.action == GAP_ACTION:
            self.gaps.append(parse_gap_entry(entry))
        if entry.moved_to:
            self._add_transfer(entry)
        if entry.action.startswith("token.") and entry.owner:
            self.owner_by_token.setdefault(entry.object, entry.owner)
        if entry.action in _ORDER_ACTIONS and entry.actor.startswith("token "):
            current_keys = self._keys_after_transfers.get(entry.object, {entry.object})
            self._requested_by_token[entry.actor.removeprefix("token ")].update(current_keys)
        if _is_key_download(entry) and entry.actor.startswith("token "):
            downloads = self._downloads_by_token.setdefault(entry.actor.removeprefix("token "), set())
            downloads.add(self._parse_download(entry))
        setting = _identify_setting(entry, "delete") or _identify_setting(entry, "remove")
        if setting is not None and entry.status < 400:
            self._deleted_settings.add(setting)
        if self.person is not None and self.person.has_actor_name(format_actor_name(entry.actor, entry.purpose)):
            self._add_entry_of_person(entry)

    def _add_transfer(self, entry: AuditRecord) -> None:
        old_key = entry.object
        new_key = entry.moved_to
        self._later_owners_by_uid[entry.object_uid].add(CertificateId.from_key(new_key).owner)
        current_keys = set(self._keys_after_transfers.get(new_key, {new_key}))
        for current_key in current_keys:
            self.former_keys[current_key].add(old_key)
        if entry.action == RESTORE_ACTION:  # another certificate may keep the old key
            current_keys |= self._keys_after_transfers.get(old_key, {old_key})
        self._keys_after_transfers[old_key] = current_keys

    def _add_entry_of_person(self, entry: AuditRecord) -> None:
        self.has_person_acted = True
        if entry.action == "login":
            self.login_owners.add(entry.owner)
        elif entry.action in _NEW_SECRET_ACTIONS:
            self.obtained_token_ids.add(entry.object)
        elif entry.action == "host.invite":
            self.installable_certificates.add(entry.object)
        elif entry.action in _ORDER_ACTIONS:
            self.requested_by_person.add(entry.object)
        elif entry.action == "certificate.import":
            self.imported_by_person.add(entry.object)
        if _is_key_download(entry):
            self._downloads_of_person.add(self._parse_download(entry))
        setting = _identify_setting(entry, "change")
        if setting is not None and setting not in self._deleted_settings:
            self.changed_settings.add(setting)

    def _parse_download(self, entry: AuditRecord) -> KeyDownload:
        later_owners = self._later_owners_by_uid.get(entry.object_uid, ()) if entry.object_uid else ()
        return KeyDownload(
            key_hash=entry.key_sha256,
            certificate_key=entry.object,
            uid=entry.object_uid,
            fingerprint=entry.sha256,
            owners=(entry.object.partition("/")[0], *later_owners),
        )

    def list_downloads(self, token_ids: Iterable[str]) -> set[KeyDownload]:
        """Return the downloads of the person and of these tokens, whatever the tokens may read today."""
        return self._downloads_of_person.union(*(self._downloads_by_token.get(token_id, ()) for token_id in token_ids))

    def list_requested_by_tokens(self, token_ids: Iterable[str]) -> set[str]:
        """Return the keys of the certificates that these tokens have requested or edited."""
        return {key for token_id in token_ids for key in self._requested_by_token.get(token_id, ())}


def _is_key_download(entry: AuditRecord) -> bool:
    """Return True if a response has contained the key of a certificate that the entry names."""
    return (entry.action in _DOWNLOAD_ACTIONS or entry.has_returned_key) and "/" in entry.object


def _identify_setting(entry: AuditRecord, verb: str) -> tuple[str, str] | None:
    """Return the kind and name of the stored setting to which an entry has applied `verb`, if any."""
    kind = _SETTING_KINDS.get(entry.action.removesuffix(f".{verb}"))
    return None if kind is None else (kind, entry.object)


async def read_access_history(audit: AuditLog, person: Person | None = None) -> AccessHistory:
    """Search the audit log from its newest entry, for a limited time. A storage failure only ends the search early."""
    history = AccessHistory(person=person)
    cursor = ""
    with trio.move_on_after(_SEARCH_TIMEOUT_SECONDS):
        while True:
            page = await audit.search(AuditSearchCriteria(), limit=_PAGE_ENTRIES, before=cursor)
            for entry in page.entries:
                history.add_entry(entry)
            history.is_complete = page.complete
            history.searched_back_to = page.back_to or history.searched_back_to
            if page.complete or page.storage_error or page.cursor in {"", cursor}:
                break
            cursor = page.cursor
            await trio.lowlevel.checkpoint()
    return history
