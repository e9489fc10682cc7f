"""Reads from the audit log what people and tokens have obtained, including credentials that no longer exist."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain
from operator import attrgetter

import attrs
import trio

from acme_manager.common.errors import Unavailable
from acme_manager.common.util.concurrency import PeriodicYielder
from acme_manager.domain.access.origin import Person
from acme_manager.domain.audit.access_events import REQUEST_ACTIONS, SETTING_DELETIONS, SETTING_KINDS, AccessEvent
from acme_manager.domain.audit.actions import RESTORE_ACTION
from acme_manager.domain.audit.entries import AuditGap
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.server.services.audit.access_index import AccessEventScan
from acme_manager.server.services.audit.log import AuditLog

_SEARCH_TIMEOUT_SECONDS = 10.0
_BATCH_EVENTS = 500
_NEW_SECRET_ACTIONS = frozenset({"token.create", "token.rotate", "token.replace", "token.hand_over"})


@attrs.frozen(kw_only=True)
class KeyDownload:
    """A response that has contained a private key. `key_hash` and `uid` are empty if the entry lacks them."""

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
    has_expired_entries: bool = False  # whether retention has removed the start of the log
    searched_back_to: int = 0
    gaps: list[AuditGap] = attrs.field(factory=list)  # newest first
    owner_by_token: dict[str, str] = attrs.field(factory=dict)
    has_person_acted: bool = False
    login_owners: set[str] = attrs.field(factory=set)  # empty text: a login as an administrator or an auditor
    obtained_token_ids: set[str] = attrs.field(factory=set)
    installable_certificates: set[str] = attrs.field(factory=set)  # of the person's install commands
    requested_by_person: set[str] = attrs.field(factory=set)
    imported_by_person: set[str] = attrs.field(factory=set)
    downloaded_backups: set[str] = attrs.field(factory=set)  # file names; downloaded by the person
    changed_settings: set[tuple[str, str]] = attrs.field(factory=set)  # kind and name; saved by the person
    former_keys: defaultdict[str, set[str]] = attrs.field(factory=lambda: defaultdict(set))  # by key after transfers
    _deleted_settings: set[tuple[str, str]] = attrs.field(factory=set, init=False)
    _keys_after_transfers: dict[str, set[str]] = attrs.field(factory=dict, init=False)
    _transfers_by_uid: defaultdict[str, list[AccessEvent]] = attrs.field(factory=lambda: defaultdict(list), init=False)
    _requested_by_token: defaultdict[str, set[str]] = attrs.field(factory=lambda: defaultdict(set), init=False)
    _downloads_of_person: list[AccessEvent] = attrs.field(factory=list, init=False)
    _downloads_by_token: defaultdict[str, list[AccessEvent]] = attrs.field(
        factory=lambda: defaultdict(list), init=False
    )

    def add_event(self, event: AccessEvent) -> None:
        """Take note of the next older event. A repetition of an event has no effect."""
        if event.gap is not None and event.gap not in self.gaps:
            self.gaps.append(event.gap)
        if event.moved_to:
            self._add_transfer(event)
        if event.action.startswith("token.") and event.owner:
            self.owner_by_token.setdefault(event.object, event.owner)
        if event.token_id and event.action in REQUEST_ACTIONS:
            current_keys = self._keys_after_transfers.get(event.object, {event.object})
            self._requested_by_token[event.token_id].update(current_keys)
        if event.token_id and event.is_key_download:
            self._downloads_by_token[event.token_id].append(event)
        if event.action in SETTING_DELETIONS and not event.has_failed:
            self._deleted_settings.add((SETTING_DELETIONS[event.action], event.object))
        if event.person and self.person is not None and self.person.has_actor_name(event.person):
            self._add_event_of_person(event)

    def _add_transfer(self, event: AccessEvent) -> None:
        old_key = event.object
        new_key = event.moved_to
        self._transfers_by_uid[event.object_uid].append(event)
        current_keys = set(self._keys_after_transfers.get(new_key, {new_key}))
        for current_key in current_keys:
            self.former_keys[current_key].add(old_key)
        if event.action == RESTORE_ACTION:  # another certificate may keep the old key
            current_keys |= self._keys_after_transfers.get(old_key, {old_key})
        self._keys_after_transfers[old_key] = current_keys

    def _add_event_of_person(self, event: AccessEvent) -> None:
        self.has_person_acted = True
        if event.action == "login":
            self.login_owners.add(event.owner)
        elif event.action in _NEW_SECRET_ACTIONS:
            self.obtained_token_ids.add(event.object)
        elif event.action == "host.invite":
            self.installable_certificates.add(event.object)
        elif event.action in REQUEST_ACTIONS:
            self.requested_by_person.add(event.object)
        elif event.action == "certificate.import":
            self.imported_by_person.add(event.object)
        elif event.action == "storage.download" and event.object:
            self.downloaded_backups.add(event.object)
        if event.is_key_download:
            self._downloads_of_person.append(event)
        group, _, verb = event.action.partition(".")
        kind = SETTING_KINDS.get(group) if verb in {"change", "pause", "resume"} else None
        if kind is not None and (kind, event.object) not in self._deleted_settings:
            self.changed_settings.add((kind, event.object))

    def _parse_download(self, event: AccessEvent) -> KeyDownload:
        transfers = self._transfers_by_uid.get(event.object_uid, ()) if event.object_uid else ()
        later_owners = {
            CertificateId.from_key(transfer.moved_to).owner
            for transfer in transfers
            if (transfer.at, transfer.number) >= (event.at, event.number)
        }
        return KeyDownload(
            key_hash=event.key_sha256,
            certificate_key=event.object,
            uid=event.object_uid,
            fingerprint=event.sha256,
            owners=(event.object.partition("/")[0], *later_owners),
        )

    def iter_downloads(self, token_ids: Iterable[str]) -> Iterator[KeyDownload]:
        """Return the downloads of the person and of these tokens, whatever the tokens may read today."""
        of_tokens = (self._downloads_by_token.get(token_id, ()) for token_id in token_ids)
        return map(self._parse_download, chain(self._downloads_of_person, *of_tokens))

    def list_requested_by_tokens(self, token_ids: Iterable[str]) -> set[str]:
        """Return the keys of the certificates that these tokens have requested or edited."""
        return {key for token_id in token_ids for key in self._requested_by_token.get(token_id, ())}


async def read_access_history(audit: AuditLog, person: Person | None = None) -> AccessHistory:
    """Search the audit log from its newest entry, for a limited time. A storage failure only ends the search early."""
    scan = AccessEventScan()
    with trio.move_on_after(_SEARCH_TIMEOUT_SECONDS), suppress(Unavailable):
        await audit.scan_access_events(scan)
    history = AccessHistory(
        person=person,
        is_complete=scan.is_complete,
        has_expired_entries=scan.has_expired_entries,
        searched_back_to=scan.back_to,
    )
    yielder = PeriodicYielder()
    for field in ("number", "at"):  # the time decides, because an entry can reach the log late
        scan.events.sort(key=attrgetter(field))
        await yielder.yield_if_due()
    while scan.events:
        for event in reversed(scan.events[-_BATCH_EVENTS:]):
            history.add_event(event)
        del scan.events[-_BATCH_EVENTS:]
        await yielder.yield_if_due()
    return history
