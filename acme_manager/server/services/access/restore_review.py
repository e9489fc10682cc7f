"""Keeps a restore of storage from silently undoing revocations.

A restore brings back the credentials that were revoked since the backup, and nothing in the restored data says which
ones. So every restore opens a review, which raises an alert until an administrator completes it. `OnRestore` in
common/storage/keys.py states the restore rule.

Agents may prove later that a certificate was revoked since the backup. Its host may have been locked out, and now has a
valid token again. The names of that certificate are therefore on hold until the review is complete. If the certificate
is newer than the backup, its names are unknown, so the restored tokens get no new names from a private CA until then.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from datetime import datetime
from operator import attrgetter

import msgspec
import trio
from msgspec.structs import replace

from acme_manager.common.errors import NameOnHold, NotFound, StateNotCurrent
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.common.util.paging import SortKey
from acme_manager.domain.access.token import Token
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.access.users.store import User, UserDirectory
from acme_manager.server.services.activity.fetches import CertificateFetchLog
from acme_manager.server.services.backup.inventory import (
    CERTIFICATES_TITLE,
    RestoredEntries,
    combine_consecutive_restores,
    compare_inventories,
    iter_hold_keys,
    merge_entries,
    read_inventory,
)
from acme_manager.server.services.backup.review_record import (
    HELD_NAMES,
    MAX_LISTED_SERIALS,
    RESTORE_REVIEWS,
    REVIEW_KEY,
    RestoreReview,
    end_sessions_and_install_commands,
)
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.tables import unavailable_as_outcome_unknown

# The review has to fit into an entry of the shared map.
_MAX_LISTED_TOKENS = 1000
_MAX_LISTED_TEAMS = 100
_RELOAD_TIMEOUT_SECONDS = 60.0
_COMPLETE_REVIEW_HINT = (
    "Complete the review of the restore with 'acme-manager cluster review-restore' (needs administrator rights)"
)


class RestoredToken(msgspec.Struct, frozen=True, kw_only=True):
    """A valid token whose secret is from before the restore, and the held certificates that the token can access."""

    token: Token
    was_used_since: bool
    held_certificates: Sequence[str]

    @property
    def sort_key(self) -> SortKey:
        """The place in a list: first the tokens that can access a held certificate, then the unused tokens."""
        return not self.held_certificates, self.was_used_since, self.token.id


class RestoreReviews:
    """The open review and its holds. Every node reads them; only the leader writes, and raises storage errors."""

    def __init__(self, deps: NodeDeps, fetches: CertificateFetchLog) -> None:
        self._deps = deps
        self._fetches = fetches
        self._reviews = deps.collections.open(RESTORE_REVIEWS)
        self._holds = deps.collections.open(HELD_NAMES)
        self._users = UserDirectory(deps)
        self._lock = trio.Lock()
        self._reload_started_at: datetime | None = None
        self._reload_ended = trio.Event()

    def watch_reviews(self, listener: Callable[[], None]) -> AbstractContextManager[None]:
        """While the block runs, call `listener` whenever a review is opened or changed, and track the tokens' use."""

        def on_review_changed(_key: str) -> None:
            review = self.get_open_review()
            if review is not None:
                self._fetches.record_first_uses_after(review.restored_at)
                listener()

        return self._reviews.table.replay_and_watch_changes(on_review_changed)

    def get_open_review(self) -> RestoreReview | None:
        """Return the review that waits for an administrator, if there is one."""
        return self._reviews.table.get(REVIEW_KEY)

    def require_open_review(self) -> RestoreReview:
        """Return the open review. Raises NotFound, StillStarting."""
        self._reviews.require_loaded()
        review = self.get_open_review()
        if review is None:
            raise NotFound("no restore is waiting for a review. No action is needed")
        return review

    def begin_reload(self, started_at: datetime) -> None:
        """Note since when the tokens of a rollback may work again. A retry keeps the time of the first attempt."""
        if self._reload_started_at is None:
            self._reload_started_at = started_at
            self._reload_ended = trio.Event()

    def end_reload(self) -> None:
        """Note that no rollback waits for this node to load the restored data."""
        self._reload_started_at = None
        self._reload_ended.set()

    async def wait_until_reloaded(self) -> None:
        """Wait until the restored certificates are loaded, so that a hold misses none. Raises Unavailable."""
        if self._reload_started_at is not None:
            with trio.move_on_after(_RELOAD_TIMEOUT_SECONDS) as timeout:
                await self._reload_ended.wait()
            if timeout.cancelled_caught:
                raise StateNotCurrent("the leader is still loading the restored certificates: try again shortly")

    async def record_rollback(
        self, token_ids: Collection[str], teams: Collection[str], certificates: Iterable[RestoredEntries] = ()
    ) -> None:
        """Open a review after storage went back in time under running nodes, which know what came back."""
        await end_sessions_and_install_commands(self._deps.storage, self._deps.certificate_prefix)
        unshared = [
            collection.declaration for collection in self._deps.collections if not collection.declaration.sharing
        ]
        restored = await read_inventory(self._deps.storage, self._deps.certificate_prefix, unshared)
        async with self._lock:
            restored_at = self._reload_started_at or self._deps.clock.now()
            earlier = await self._reviews.reread(REVIEW_KEY) or RestoreReview(restored_at=restored_at, token_ids=())
            all_ids = tuple(sorted({*token_ids, *(earlier.token_ids or ())}))
            is_list_known = earlier.token_ids is not None and len(all_ids) <= _MAX_LISTED_TOKENS
            listed_teams = tuple(heapq.nsmallest(_MAX_LISTED_TEAMS, {*teams, *earlier.teams}))
            changes = combine_consecutive_restores(earlier.entries, list(certificates))
            await self._store(
                replace(
                    earlier.with_rollback(),
                    restored_at=restored_at,
                    token_ids=all_ids if is_list_known else None,
                    teams=listed_teams,
                    entries=merge_entries([*changes, *compare_inventories(None, restored)]),
                )
            )

    async def hold_names(self, certificates: Collection[Certificate], unknown_serials: Collection[str]) -> None:
        """Put the names of certificates that turn out to be revoked on hold. Open a review unless one is open."""
        if not certificates and not unknown_serials:
            return
        async with self._lock:
            review = await self._reviews.reread(REVIEW_KEY) or RestoreReview(restored_at=self._deps.clock.now())
            listed_serials = heapq.nsmallest(MAX_LISTED_SERIALS, {*review.unknown_serials, *unknown_serials})
            await self._store(replace(review, unknown_serials=tuple(listed_serials)))
            async with write_batch() as batch:
                for certificate in certificates:
                    with unavailable_as_outcome_unknown():
                        for hold_key in iter_hold_keys(certificate):
                            batch.put(
                                self._holds,
                                hold_key,
                                sorted({certificate.key, *(self._holds.table.get(hold_key) or ())}),
                            )
                    await trio.lowlevel.checkpoint()

    async def _store(self, review: RestoreReview) -> None:
        await self._reviews.edit(REVIEW_KEY, lambda _earlier: review)

    def reject_held_names(self, caller: Token | None, requested: Certificate, existing: Certificate | None) -> None:
        """Raise NameOnHold if an order may replace a certificate that was revoked after the backup."""
        review = self.get_open_review()
        if review is None:
            return
        own_keys = set(iter_hold_keys(existing)) if existing else set()
        holds_new_names = self._holds_new_names(review, caller, requested.issuer)
        keeps_issuer = existing is not None and existing.issuer == requested.issuer
        for hold_key in iter_hold_keys(requested):
            name = hold_key.removeprefix(f"{requested.owner}/")
            held_certificates = self._holds.table.get(hold_key)
            if held_certificates and (requested.key in held_certificates or hold_key not in own_keys):
                raise NameOnHold(
                    f"{name} is on hold: the server was restored from a backup, and a certificate for this name was "
                    f"revoked after that backup. {_COMPLETE_REVIEW_HINT}",
                    name,
                )
            if holds_new_names and not (keeps_issuer and hold_key in own_keys):
                raise NameOnHold(
                    f"{name} is on hold: the server was restored from a backup, and certificates that the backup "
                    "lacks were revoked. Tokens from before the restore therefore get no new names from the private "
                    f"CA. {_COMPLETE_REVIEW_HINT}",
                    name,
                )

    def _holds_new_names(self, review: RestoreReview, caller: Token | None, issuer: str) -> bool:
        """Return True if the caller may be a host whose revoked certificate is not in the restored data."""
        token = self._deps.state.tokens.get(caller.id) if caller else None
        return (
            bool(review.unknown_serials)
            and token is not None
            and _has_secret_from_before(token, review)
            and self._deps.issuers.is_private_ca(issuer)
        )

    def list_held_certificates(self) -> list[str]:
        """Return the keys of the certificates whose names are on hold."""
        return sorted({key for _, certificate_keys in self._holds.table.items() for key in certificate_keys})

    async def list_restored_entries(self, review: RestoreReview) -> list[RestoredEntries]:
        """Return the entries to check. No CRL need show that an imported key has leaked."""
        entries = list(review.entries)
        if review.may_lack_leaked_keys:
            certificate_keys = []
            imported = []
            async for certificate in self._deps.state.certificates.iter_records_cooperatively():
                certificate_keys.append(certificate.key)
                if certificate.imported:
                    imported.append(certificate.key)
            if certificate_keys:
                entries.append(RestoredEntries.from_names(CERTIFICATES_TITLE, "unknown", certificate_keys))
            if imported:
                entries.append(RestoredEntries.from_names("Keys of imported certificates", "unknown", imported))
        return entries

    async def list_restored_tokens(self, review: RestoreReview) -> list[RestoredToken]:
        """Return the tokens to review: first those that can access a held certificate, then the unused ones."""
        held_by_owner = dict[str, list[Certificate]]()
        for certificate in filter(None, map(self._deps.state.certificates.get, self.list_held_certificates())):
            held_by_owner.setdefault(certificate.owner, []).append(certificate)
        restored_tokens = [
            RestoredToken(
                token=token,
                was_used_since=self._was_used_since(token, review),
                held_certificates=_list_accessible_keys(token, held_by_owner.get(token.username, ())),
            )
            async for token in CooperativeIterator(list(self._iter_restored_tokens(review)))
        ]
        return sorted(restored_tokens, key=attrgetter("sort_key"))

    def _iter_restored_tokens(self, review: RestoreReview) -> Iterator[Token]:
        """Yield the tokens that may have been revoked since the backup, also expired ones, which could be extended."""
        listed_ids = None if review.token_ids is None else set(review.token_ids)
        for token in self._deps.state.tokens.records():
            is_listed = listed_ids is None or token.id in listed_ids
            if is_listed and _has_secret_from_before(token, review):
                yield token

    def _was_used_since(self, token: Token, review: RestoreReview) -> bool:
        last_use = self._fetches.last_token_activity(token.id)
        return last_use is not None and last_use > review.restored_at

    def list_suspended_users(self) -> list[str]:
        """Return the names of the users who need a new invitation link because of a restore."""
        return sorted(user.name for user in self._users.collection.table.records() if self._users.is_suspended(user))

    def find_problems(self) -> Iterator[Problem]:
        """Yield a problem for an open review, except in a test copy, where the review can't be completed."""
        review = self.get_open_review()
        if review is None or self._deps.is_test_copy:
            return
        unused = [
            f"{token.username}/{token.token_name or token.enrolled_host or token.id}"
            for token in self._iter_restored_tokens(review)
            if not self._was_used_since(token, review)
        ]
        held = self.list_held_certificates()
        sentences = []
        if unused:
            sentences.append(f"Restored tokens that were not used since: {format_truncated_name_list(unused)}.")
        suspended = self.list_suspended_users()
        if suspended:
            sentences.append(
                f"These users need new invitation links: {format_truncated_name_list(suspended)}. "
                "The restore has made these users viewers. Remove the users who have left."
            )
        if review.teams:
            sentences.append(f"Deleted teams that are back: {format_truncated_name_list(review.teams)}.")
        if review.entries:
            kinds = dict.fromkeys(entries.kind for entries in review.entries)
            sentences.append(f"The review lists further entries to check: {', '.join(kinds)}.")
        if held:
            sentences.append(
                "These certificates were revoked after the backup, and are not replaced until the review is complete: "
                f"{format_truncated_name_list(held)}."
            )
        if review.unknown_serials:
            sentences.append(
                "Certificates that the backup lacks were revoked, so tokens from before the restore get no new names "
                "from the private CA until the review is complete."
            )
        yield Problem(
            key="restore review",
            code="restore review",
            reason=" ".join(sentences),
            severity=Severity.BAD if held or review.unknown_serials else Severity.WARN,
            since=review.restored_at,
            fix=Fix("restore-review", "Review"),
        )

    async def complete_review(self) -> Sequence[Certificate]:
        """Complete the open review, and return the certificates that are no longer on hold. Also raises NotFound."""
        async with self._lock:
            self.require_open_review()
            released = self.list_held_certificates()
            invited_ids = [user.uid for user in self._users.collection.table.records()]
            if invited_ids:
                await self._users.collection.edit_many(invited_ids, self._end_restored_access)
            await self._reviews.delete(REVIEW_KEY)
            async with write_batch() as batch:
                with unavailable_as_outcome_unknown():
                    async for hold_key in CooperativeIterator(tuple(self._holds.table.keys())):
                        batch.remove(self._holds, hold_key)
        return list(filter(None, map(self._deps.state.certificates.get, released)))

    def _end_restored_access(self, _uid: str, user: User | None) -> User | None:
        """Make the effect of the restore on a user outlast the review."""
        return self._users.apply_restore(user) if user else None


def _has_secret_from_before(token: Token, review: RestoreReview) -> bool:
    has_renewed_itself = token.renewal is not None and bool(token.renewal.hash)
    return token.updated_at <= to_unix_milliseconds(review.restored_at) or has_renewed_itself


def _list_accessible_keys(token: Token, certificates: Iterable[Certificate]) -> list[str]:
    access = token.read_access
    return [certificate.key for certificate in certificates if access.covers(certificate)]
