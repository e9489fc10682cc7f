"""Keeps a restore of storage from silently undoing revocations.

A restore brings back the credentials that were revoked since the backup, and nothing in the restored data says which
ones. So every restore opens a review, which raises an alert until an administrator completes it.

Agents may prove later that a certificate was revoked since the backup. Its host may have been locked out, and now has a
valid token again. The names of that certificate are therefore on hold until the review is complete.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import datetime

import msgspec
import trio

from acme_manager.domain.alerts import Alert
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.request import format_truncated_name_list
from acme_manager.domain.runbook_alerts import build_runbook_alert
from acme_manager.domain.severity import Severity
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.domain.token import Token, has_token_expired
from acme_manager.errors import NameNotAllowed, NotFound
from acme_manager.ports.storage import Storage
from acme_manager.services.activity.fetches import CertificateFetchLog
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.services.runtime.stored_entries import ReplicatedRecordStore, make_json_record_store
from acme_manager.services.state.tables import SharedMapRecords, unavailable_as_outcome_unknown
from acme_manager.storage import keys
from acme_manager.util.concurrency import CooperativeIterator

HOLD_PREFIX = "restore-hold/"  # followed by the owner and a name; the value has the keys of the revoked certificates
_REVIEW_PREFIX = "restore-review/"
_REVIEW_KEY = "latest"
_MAX_LISTED_TOKENS = 1000  # more IDs don't fit into an entry of the shared map


class RestoreReview(msgspec.Struct, frozen=True, kw_only=True):
    """An open review. `token_ids` are the tokens that came back or were reverted; None if that is unknown."""

    restored_at: datetime
    token_ids: tuple[str, ...] | None = None


class RestoredToken(msgspec.Struct, frozen=True, kw_only=True):
    """A valid token whose secret is from before the restore, and the held certificates that the token can access."""

    token: Token
    was_used_since: bool
    held_certificates: Sequence[str]


async def record_restore(storage: Storage, prefix: str, now: datetime) -> None:
    """Open the review of storage that was restored while no node was running. Raises the errors of storage.

    Also ends what can't be reviewed: sessions that were logged out, and install commands that were used or cancelled.
    """
    await _purge_invitations(storage, prefix)
    await storage.purge(keys.SESSION_KEY.build_path(prefix))
    reviews = make_json_record_store(storage, prefix, keys.RESTORE_REVIEW, RestoreReview)
    await reviews.put(RestoreReview(restored_at=now), _REVIEW_KEY)


async def _purge_invitations(storage: Storage, prefix: str) -> None:
    for path in await storage.list(keys.INVITATION.build_path(prefix)):
        await storage.purge(path)


class RestoreReviews:
    """The open review and its holds. Every node reads them; only the leader writes, and raises storage errors."""

    def __init__(self, deps: NodeDeps, fetches: CertificateFetchLog) -> None:
        self._deps = deps
        self._fetches = fetches
        self._reviews = ReplicatedRecordStore(
            deps, keys.RESTORE_REVIEW, _REVIEW_PREFIX, RestoreReview, lambda _: _REVIEW_KEY
        )
        self._holds = SharedMapRecords(
            deps.ring, HOLD_PREFIX, lambda _, value: msgspec.json.decode(value, type=list[str])
        )
        self._lock = trio.Lock()

    async def load(self) -> None:
        """As a new leader, read the review from storage."""
        async with self._lock:
            await self._reviews.load_from_storage()

    def get_open_review(self) -> RestoreReview | None:
        """Return the review that waits for an administrator, if there is one."""
        return self._reviews.get(_REVIEW_KEY)

    def require_open_review(self) -> RestoreReview:
        """Return the open review. Raises NotFound, StillStarting."""
        self._deps.state.require_loaded()
        review = self.get_open_review()
        if review is None:
            raise NotFound("no restore is waiting for a review. No action is needed")
        return review

    async def record_rollback(self, token_ids: Collection[str]) -> None:
        """Open a review after storage went back in time under running nodes, which know the affected tokens."""
        await _purge_invitations(self._deps.storage, self._deps.certificate_prefix)
        if not token_ids:
            return
        async with self._lock:
            earlier = self.get_open_review()
            earlier_ids = () if earlier is None else earlier.token_ids
            all_ids = tuple(sorted({*token_ids, *(earlier_ids or ())}))
            is_list_known = earlier_ids is not None and len(all_ids) <= _MAX_LISTED_TOKENS
            await self._reviews.put(
                RestoreReview(restored_at=self._deps.clock.now(), token_ids=all_ids if is_list_known else None)
            )

    async def hold_names(self, certificates: Collection[Certificate]) -> None:
        """Refuse orders for the names of certificates that turn out to be revoked, and open a review if none is."""
        if not certificates:
            return
        async with self._lock:
            if self.get_open_review() is None:
                await self._reviews.put(RestoreReview(restored_at=self._deps.clock.now()))
            for certificate in certificates:
                with unavailable_as_outcome_unknown():
                    for hold_key in _iter_hold_keys(certificate):
                        self._holds.put(hold_key, sorted({certificate.key, *(self._holds.get(hold_key) or ())}))
                await trio.lowlevel.checkpoint()

    def reject_held_names(self, requested: Certificate, existing: Certificate | None) -> None:
        """Raise NameNotAllowed if an order would replace a held certificate, or give its names to another one."""
        if self.get_open_review() is None:
            return
        own_keys = set(_iter_hold_keys(existing)) if existing else set()
        for hold_key in _iter_hold_keys(requested):
            held_certificates = self._holds.get(hold_key)
            if held_certificates and (requested.key in held_certificates or hold_key not in own_keys):
                name = hold_key.removeprefix(f"{requested.owner}/")
                raise NameNotAllowed(
                    f"{name} is on hold: the server was restored from a backup, and a certificate for this name was "
                    "revoked after that backup. Ask an administrator to complete the review of the restore with "
                    "'acme-manager cluster review-restore'",
                    name,
                )

    def list_held_certificates(self) -> list[str]:
        """Return the keys of the certificates whose names are on hold."""
        return sorted({key for _, certificate_keys in self._holds.items() for key in certificate_keys})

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
        return sorted(restored_tokens, key=lambda restored: (not restored.held_certificates, restored.was_used_since))

    def _iter_restored_tokens(self, review: RestoreReview) -> Iterator[Token]:
        restored_at = to_unix_milliseconds(review.restored_at)
        listed_ids = None if review.token_ids is None else set(review.token_ids)
        now = self._deps.clock.now()
        for token in self._deps.state.tokens.records():
            has_renewed_itself = token.renewal is not None and bool(token.renewal.hash)
            has_old_secret = token.updated_at <= restored_at or has_renewed_itself
            if has_old_secret and (listed_ids is None or token.id in listed_ids) and not has_token_expired(token, now):
                yield token

    def _was_used_since(self, token: Token, review: RestoreReview) -> bool:
        last_use = self._fetches.last_token_use(token.id)
        return last_use is not None and last_use > review.restored_at

    def build_alerts(self) -> Iterator[Alert]:
        """Yield the alert for an open review."""
        review = self.get_open_review()
        if review is None:
            return
        unused = [
            f"{token.username}/{token.token_name or token.host or token.id}"
            for token in self._iter_restored_tokens(review)
            if not self._was_used_since(token, review)
        ]
        held = self.list_held_certificates()
        sentences = []
        if unused:
            sentences.append(f"Valid tokens that were not used since: {format_truncated_name_list(unused)}.")
        if held:
            sentences.append(
                "These certificates were revoked after the backup, and are not replaced until the review is complete: "
                f"{format_truncated_name_list(held)}."
            )
        yield build_runbook_alert(
            "restore review",
            "restore review",
            reason=" ".join(sentences),
            severity=Severity.BAD if held else Severity.WARN,
            since=review.restored_at,
            page="restore-review",
            action="Review",
        )

    async def complete_review(self) -> Sequence[Certificate]:
        """Complete the open review, and return the certificates that are no longer on hold. Also raises NotFound."""
        async with self._lock:
            review = self.require_open_review()
            released = self.list_held_certificates()
            await self._reviews.remove(review)
            with unavailable_as_outcome_unknown():
                await self._holds.tidy(lambda _key, _certificates: True)
        return list(filter(None, map(self._deps.state.certificates.get, released)))


def _iter_hold_keys(certificate: Certificate) -> Iterator[str]:
    for identifier in certificate.identifiers:
        yield f"{certificate.owner}/{identifier.value}"


def _list_accessible_keys(token: Token, certificates: Iterable[Certificate]) -> list[str]:
    access = token.read_access
    return [certificate.key for certificate in certificates if access.covers(certificate)]
