"""Stores approval requests, in the current format and in that of earlier releases.

Earlier releases recorded no issuer. Their open requests are `LegacyApprovalEntry` values in the shared map, and their
approvals are the team's approved names. Both appear here as requests for `ALL_ISSUERS`. Such requests are also written
in the old format, so approvals keep working while a cluster has nodes of an earlier release.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.domain.access.approval import ALL_ISSUERS, ApprovalRequest, ApprovalStatus, derive_approval_id
from acme_manager.domain.access.team import Team
from acme_manager.domain.certificates.certificate import SERVER_OWNER
from acme_manager.services.access.teams import TeamStore
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.services.runtime.stored_entries import ReplicatedRecordStore
from acme_manager.services.state.tables import SharedMapRecords
from acme_manager.storage import keys

APPROVAL_PREFIX = "approval/"
LEGACY_APPROVAL_PREFIX = "asked/"


class LegacyApprovalEntry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An approval request as format 16 shares it, keyed by `<owner>/<name>`.

    Earlier releases ignore `request`, and may drop it.
    """

    by: str  # the ID of the requester
    at: int  # when the request last changed, in Unix milliseconds
    refused_by: str = ""
    person: str = ""  # the person who created the token `by`
    request: ApprovalRequest | None = None


class ApprovalStore:
    """Reads and writes approval requests.

    Methods that write raise the errors of `ReplicatedRecordStore` and `TeamStore.update_team`.
    """

    def __init__(self, deps: NodeDeps, teams: TeamStore) -> None:
        self._state = deps.state
        self._teams = teams
        self._current = ReplicatedRecordStore(deps, keys.APPROVAL, APPROVAL_PREFIX, ApprovalRequest, _build_request_key)
        self._legacy = SharedMapRecords(deps.ring, LEGACY_APPROVAL_PREFIX, LegacyApprovalEntry)
        self._keys_by_id: dict[str, str] = {}

    def find_protecting_teams(self, owner: str, name: str) -> Sequence[str]:
        """Return the other teams that protect a name. The server's own certificates need no approval."""
        if owner == SERVER_OWNER:
            return []
        return [team for team in self._state.team_index.find_protecting_teams(name) if team != owner]

    def get_request(self, owner: str, issuer: str, name: str) -> ApprovalRequest | None:
        """Return the request for exactly this issuer, as it was last written."""
        if issuer == ALL_ISSUERS:
            return self._read_legacy_request(owner, name)
        return self._current.get(f"{owner}/{derive_approval_id(owner, issuer, name)}")

    def iter_requests(self, owner: str = "") -> Iterator[ApprovalRequest]:
        """Yield the requests of an owner, or of all owners, in no particular order. The caller may wait in between."""
        yield from self._current.iter_records(owner)
        yield from self._iter_requests_without_issuer(owner)

    def find_request_by_id(self, request_id: str, owner: str = "") -> ApprovalRequest | None:
        """Return the request with an ID, as it was last written. Works only while `watch_requests` is active.

        `owner` shortens the search among the requests in the old format.
        """
        if request_id in self._keys_by_id:
            return self._current.get(self._keys_by_id[request_id])
        return next(
            (request for request in self._iter_requests_without_issuer(owner) if request.id == request_id), None
        )

    def _iter_requests_without_issuer(self, owner: str) -> Iterator[ApprovalRequest]:
        legacy_keys = {key for key, _ in self._legacy.items(f"{owner}/" if owner else "")}
        approved_names = self._state.team_index.approved_names
        for team in [owner] if owner else approved_names:
            legacy_keys.update(f"{team}/{name}" for name in approved_names.get(team, ()))
        for key in legacy_keys:
            request = self._read_legacy_request(*key.split("/", 1))
            if request is not None:
                yield request

    def watch_requests(self, listener: Callable[[str, ApprovalRequest | None], None]) -> AbstractContextManager[None]:
        """Call `listener` with the key and value of each existing or changed request in the current format."""

        def index_and_notify(key: str, request: ApprovalRequest | None) -> None:
            request_id = key.rpartition("/")[2]
            if request is None:
                self._keys_by_id.pop(request_id, None)
            else:
                self._keys_by_id[request_id] = key
            listener(key, request)

        return self._current.watch_changes(index_and_notify)

    def iter_legacy_requests(self) -> Iterator[ApprovalRequest]:
        """Yield the requests in the old format, without the approved names that are only in a team's record."""
        for key, _ in self._legacy.items(""):
            request = self._read_legacy_request(*key.split("/", 1))
            if request is not None:
                yield request

    def put_pending(self, request: ApprovalRequest) -> None:
        """Share a pending request without waiting for storage; `flush` stores it. Raises NotLeader, NoQuorum."""
        if request.issuer == ALL_ISSUERS:
            self._publish_legacy_request(request)
            return
        self._current.put_deferred(request)
        self._remove_legacy_request(request)  # the request with an issuer replaces it

    async def refresh(self, request: ApprovalRequest) -> int | None:
        """Share a request as it is in storage, and return its version. Requests in the old format have no version."""
        if request.issuer == ALL_ISSUERS:
            return None
        return await self._current.refresh(_build_request_key(request))

    async def put(self, request: ApprovalRequest, *, expected: int | None) -> None:
        """Store a request after a decision, over the version that `refresh` has returned."""
        if request.issuer != ALL_ISSUERS:
            await self._current.put(request, expected=expected)
            return
        await self._set_name_approved(request, approved=request.status is ApprovalStatus.APPROVED)
        if request.status is ApprovalStatus.WITHDRAWN:  # earlier releases would show the entry as pending
            self._remove_legacy_request(request)
        else:
            self._publish_legacy_request(request)

    async def remove(self, request: ApprovalRequest) -> None:
        """Remove a request. A name in the team's approved names stays there."""
        if request.issuer == ALL_ISSUERS:
            self._remove_legacy_request(request)
        else:
            await self._current.remove(request)

    async def purge_removed_requests(self) -> None:
        """Remove what is left of removed requests in storage."""
        await self._current.purge_tombstones()

    @property
    def has_unsaved_requests(self) -> bool:
        """Whether `flush` has anything to do."""
        return self._current.has_unsaved_records

    async def flush(self) -> None:
        """Store the pending requests that are only in the shared map."""
        await self._current.flush()

    async def load_requests(self) -> None:
        """As a new leader, read the requests from storage."""
        await self._current.load_from_storage(_is_unsaved_request)

    def _read_legacy_request(self, owner: str, name: str) -> ApprovalRequest | None:
        entry = self._legacy.get(f"{owner}/{name}")
        approved = self._state.team_index.is_name_approved(owner, name)
        if entry is not None and entry.request is not None:
            was_approved = entry.request.status is ApprovalStatus.APPROVED
            if was_approved == approved:
                return entry.request
            if was_approved:
                return None  # an administrator has removed the name from the team
        if entry is None and not approved:
            return None
        request = ApprovalRequest(owner=owner, name=name, teams=tuple(self.find_protecting_teams(owner, name)))
        if entry is not None:
            applicants = tuple(filter(None, (entry.by, entry.person)))
            request = replace(request, requested_by=entry.by, requested_at=entry.at, applicants=applicants)
        if approved:
            return request.with_decision(request.teams, ApprovalStatus.APPROVED)
        if entry is not None and entry.refused_by:
            return request.with_decision(request.teams, ApprovalStatus.DENIED, by=entry.refused_by, at=entry.at)
        return request

    def _publish_legacy_request(self, request: ApprovalRequest) -> None:
        entry = LegacyApprovalEntry(
            by=request.requested_by,
            at=request.changed_at,
            refused_by=", ".join(request.list_deciders(ApprovalStatus.DENIED)),
            person=next((person for person in request.applicants if person != request.requested_by), ""),
            request=request,
        )
        self._legacy.put(f"{request.owner}/{request.name}", entry)

    def _remove_legacy_request(self, request: ApprovalRequest) -> None:
        key = f"{request.owner}/{request.name}"
        if self._legacy.get_raw(key) is not None:
            self._legacy.remove(key)

    async def _set_name_approved(self, request: ApprovalRequest, *, approved: bool) -> None:
        def update_approved_names(team: Team) -> Team:
            names = [name for name in team.agreed if name != request.name]
            if approved:
                names.append(request.name)
            return attrs.evolve(team, agreed=tuple(names))

        if approved != self._state.team_index.is_name_approved(request.owner, request.name):
            await self._teams.update_team(request.owner, update_approved_names)


def _build_request_key(request: ApprovalRequest) -> str:
    return f"{request.owner}/{request.id}"


def _is_unsaved_request(shared: ApprovalRequest, stored: ApprovalRequest | None) -> bool:
    """Return True if a shared request still has to be written to storage.

    Only pending requests are shared before they are stored. Decisions reach storage first.
    """
    return shared.status is ApprovalStatus.PENDING and (stored is None or shared.requested_at > stored.changed_at)
