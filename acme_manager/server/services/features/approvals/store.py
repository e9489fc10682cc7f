"""Stores approval requests.

Most requests are for one issuer. A team's approved names appear here as approved requests for `ALL_ISSUERS`, and the
other facts about such a request are an `AllIssuersEntry`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime, timedelta

import msgspec
from msgspec.structs import replace

from acme_manager.common.storage import keys
from acme_manager.domain.access.approval import ALL_ISSUERS, ApprovalRequest, ApprovalStatus, derive_approval_id
from acme_manager.domain.access.patterns import list_unmatched_names
from acme_manager.domain.access.team import Team
from acme_manager.domain.certificates.certificate import SERVER_OWNER
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.relations import NotIndexed, Relation
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.access.teams.store import TeamStore
from acme_manager.server.services.collections.batch import WriteBatch, write_batch
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import GrowingShards, RecordPerKey
from acme_manager.server.services.features.approvals.served_names import ServedNameIndex
from acme_manager.server.services.runtime.dependencies import NodeDeps

RETENTION = timedelta(days=30)  # of everything but approvals, after the last change


class AllIssuersEntry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request for all issuers, keyed by `<owner>/<name>`."""

    by: str  # the ID of the requester
    at: int  # when the request last changed, in Unix milliseconds
    refused_by: str = ""  # only for the storage upgrade
    person: str = ""  # likewise
    request: ApprovalRequest | None = None  # missing until the storage upgrade


def _is_expired(request: ApprovalRequest, now: datetime) -> bool:
    """Return whether a request has expired. An approval for all issuers lives on in the team's approved names."""
    is_approval = request.status is ApprovalStatus.APPROVED and request.issuer != ALL_ISSUERS
    return not is_approval and now - from_unix_milliseconds(request.changed_at) >= RETENTION


def _choose_later_request(stored: ApprovalRequest, shared: ApprovalRequest) -> ApprovalRequest:
    """Return the later version. Only pending requests are shared before they are stored."""
    is_unsaved = shared.status is ApprovalStatus.PENDING and shared.requested_at > stored.changed_at
    return shared if is_unsaved else stored


APPROVALS = Declaration[ApprovalRequest](
    kind=keys.APPROVAL,
    title="Approvals",
    entry_type=ApprovalRequest,
    layout=RecordPerKey(),
    sharing=ShareValues("approval/"),
    retention=Retention(
        f"Until withdrawn if approved, otherwise {RETENTION.days} days after the last change", _is_expired
    ),
    references={
        Relation.APPROVAL_DECIDED_BY_TEAM: lambda _key, request: request.teams,
        Relation.APPROVAL_FOR_ISSUER: lambda _key, request: [request.issuer],
        Relation.APPROVAL_OF_TEAM: lambda _key, request: [request.owner],
    },
    allows_batches=True,
    label=lambda _key, request: f"{request.owner}/{request.issuer}/{request.name}",
    merge=_choose_later_request,
)
ALL_ISSUER_APPROVALS = Declaration[AllIssuersEntry](
    kind=keys.LEGACY_APPROVALS,
    title="Approval requests for all issuers",
    entry_type=AllIssuersEntry,
    layout=GrowingShards(),
    sharing=ShareValues("asked/"),
    retention=Retention(
        f"{RETENTION.days} days after the last change",
        lambda entry, now: now - from_unix_milliseconds(entry.at) >= RETENTION,
    ),
    references=NotIndexed("The teams' records have the approved names, and these entries expire"),
    allows_batches=True,
)


class ApprovalStore:
    """Reads and writes approval requests.

    Methods that write raise the errors of `Collection` and `TeamStore.update_team`.
    """

    def __init__(self, deps: NodeDeps, teams: TeamStore, served_names: ServedNameIndex) -> None:
        self._state = deps.state
        self._settings = deps.settings
        self._served_names = served_names
        self._teams = teams
        self._for_one_issuer = deps.collections.open(APPROVALS)
        self._for_all_issuers = deps.collections.open(ALL_ISSUER_APPROVALS)
        self._keys_by_id: dict[str, str] = {}

    def find_protecting_teams(self, owner: str, name: str) -> Sequence[str]:
        """Return the other owners that protect or serve a name. The server's own certificates need no approval."""
        if owner == SERVER_OWNER:
            return []
        teams = self.find_serving_owners(owner, self._state.teams.get(owner), name)
        teams.update(self._state.team_index.find_protecting_teams(name))
        return sorted(teams - {owner})

    def find_serving_owners(self, owner: str, team: Team | None, name: str) -> set[str]:
        """Return the other owners whose approval a team needs, because their hosts serve a name.

        `team` is None for an owner without a team's record. Unless `ui.oidc.owners` gives that owner members, only
        administrators create its tokens, and so choose its names.
        """
        if team is not None and team.names and not list_unmatched_names([name], team.names):
            return set()
        serving_owners = self._served_names.find_serving_owners(name) - {owner}
        return serving_owners if serving_owners and (team is not None or self._has_sso_members(owner)) else set()

    def _has_sso_members(self, owner: str) -> bool:
        oidc = self._settings.config.ui.oidc
        return oidc is not None and any(entry.owner == owner for entry in oidc.owners)

    def get_request(self, owner: str, issuer: str, name: str) -> ApprovalRequest | None:
        """Return the request for exactly this issuer, as it was last written."""
        if issuer == ALL_ISSUERS:
            return self._read_request_for_all_issuers(owner, name)
        return self._drop_ended_decisions(
            self._for_one_issuer.table.get(f"{owner}/{derive_approval_id(owner, issuer, name)}")
        )

    def _drop_ended_decisions(self, request: ApprovalRequest | None) -> ApprovalRequest | None:
        """Drop the decisions of a predecessor of a team, or for a predecessor of the issuer; None if that is all."""
        if request is None or not request.decisions:
            return request
        identities = self._teams.identities
        issuer = identities.get(ObjectKind.ISSUER, request.issuer)
        decisions = tuple(
            decision
            for decision in request.decisions
            if issuer.accepts(decision.uids) and identities.get(ObjectKind.TEAM, decision.team).accepts(decision.uids)
        )
        return replace(request, decisions=decisions) if decisions else None

    def list_stored_requests(self, owner: str = "") -> Sequence[ApprovalRequest]:
        """Return the requests for single issuers of an owner, or of all owners, with their ended decisions."""
        table = self._for_one_issuer.table
        return list(table.records_of_owner(owner) if owner else table.records())

    def iter_requests(self, owner: str = "") -> Iterator[ApprovalRequest]:
        """Yield the requests of an owner, or of all owners, in no particular order. The caller may wait in between."""
        yield from filter(None, map(self._drop_ended_decisions, self.list_stored_requests(owner)))
        yield from self._iter_requests_without_issuer(owner)

    def find_request_by_id(self, request_id: str, owner: str = "") -> ApprovalRequest | None:
        """Return the request with an ID, as it was last written. Works only while `watch_requests` is active.

        `owner` shortens the search among the requests for all issuers.
        """
        if request_id in self._keys_by_id:
            return self._drop_ended_decisions(self._for_one_issuer.table.get(self._keys_by_id[request_id]))
        return next(
            (request for request in self._iter_requests_without_issuer(owner) if request.id == request_id), None
        )

    def _iter_requests_without_issuer(self, owner: str) -> Iterator[ApprovalRequest]:
        table = self._for_all_issuers.table
        entry_keys = set(table.records_of_owner_by_key(owner) if owner else table.keys())
        approved_names = self._state.team_index.approved_names
        for team in [owner] if owner else approved_names:
            entry_keys.update(f"{team}/{name}" for name in approved_names.get(team, ()))
        for key in entry_keys:
            request = self._read_request_for_all_issuers(*key.split("/", 1))
            if request is not None:
                yield request

    @contextmanager
    def watch_requests(self, listener: Callable[[str, ApprovalRequest | None], None]) -> Iterator[None]:
        """Call `listener` with the key and value of each existing or changed request for one issuer."""

        def index_and_notify(key: str) -> None:
            request = self._for_one_issuer.table.get(key)
            request_id = key.rpartition("/")[2]
            if request is None:
                self._keys_by_id.pop(request_id, None)
            else:
                self._keys_by_id[request_id] = key
            listener(key, self._drop_ended_decisions(request))

        identities = self._teams.identities.collection.table

        def on_identity_changed(identity_key: str) -> None:
            identity = identities.get(identity_key)
            if identity is not None and identity.uid:
                for key, request in self._for_one_issuer.table.items():
                    if identity.name == request.issuer or identity.name in request.teams:
                        index_and_notify(key)

        with (
            identities.replay_and_watch_changes(on_identity_changed),
            self._for_one_issuer.table.replay_and_watch_changes(index_and_notify),
        ):
            yield

    def iter_recorded_requests_for_all_issuers(self) -> Iterator[ApprovalRequest]:
        """Yield the requests for all issuers, without the approved names that are only in a team's record."""
        for key in tuple(self._for_all_issuers.table.keys()):
            request = self._read_request_for_all_issuers(*key.split("/", 1))
            if request is not None:
                yield request

    def put_pending(self, batch: WriteBatch, request: ApprovalRequest) -> None:
        """Add a pending request to a batch. A repeated request is not published again. Raises NotLeader, NoQuorum."""
        is_repeated = request == self.get_request(request.owner, request.issuer, request.name)
        if request.issuer == ALL_ISSUERS:
            if is_repeated:
                batch.include(self._for_all_issuers, f"{request.owner}/{request.name}")
            else:
                self._publish_request_for_all_issuers(batch, request)
        elif is_repeated:
            batch.include(self._for_one_issuer, _build_request_key(request))
        else:
            batch.put(self._for_one_issuer, _build_request_key(request), request)
            self._remove_request_for_all_issuers(batch, request)  # the request with an issuer replaces it

    async def store_decision(self, request: ApprovalRequest, decide: Callable[[], ApprovalRequest]) -> ApprovalRequest:
        """Bring a request up to date with storage, then store and return the result of `decide`."""
        if request.issuer == ALL_ISSUERS:
            decided = decide()
            await self._store_decision_for_all_issuers(decided)
            return decided
        return await self._for_one_issuer.edit(_build_request_key(request), lambda _request: decide()) or request

    async def refresh(self, request: ApprovalRequest) -> None:
        """Bring a request up to date with storage. The two differ after a write whose outcome was unknown."""
        if request.issuer != ALL_ISSUERS:
            await self._for_one_issuer.reread(_build_request_key(request))

    async def _store_decision_for_all_issuers(self, request: ApprovalRequest) -> None:
        await self._set_name_approved(request, approved=request.status is ApprovalStatus.APPROVED)
        async with write_batch() as batch:
            if request.status is ApprovalStatus.WITHDRAWN:
                self._remove_request_for_all_issuers(batch, request)
            else:
                self._publish_request_for_all_issuers(batch, request)

    async def remove(self, request: ApprovalRequest) -> None:
        """Remove a request. A name in the team's approved names stays there."""
        if request.issuer == ALL_ISSUERS:
            async with write_batch() as batch:
                self._remove_request_for_all_issuers(batch, request)
        else:
            await self._for_one_issuer.delete(_build_request_key(request))

    async def remove_requests_of_owner(self, owner: str) -> None:
        """Remove all requests of an owner."""
        for request in [*self.list_stored_requests(owner), *self._iter_requests_without_issuer(owner)]:
            await self.remove(request)

    def _read_request_for_all_issuers(self, owner: str, name: str) -> ApprovalRequest | None:
        entry = self._for_all_issuers.table.get(f"{owner}/{name}")
        recorded = entry.request if entry is not None else None
        is_approved = self._state.team_index.is_name_approved(owner, name)
        if recorded is not None and (recorded.status is ApprovalStatus.APPROVED) == is_approved:
            return recorded
        if not is_approved:  # an administrator may have removed the name from the team
            return None
        request = ApprovalRequest(owner=owner, name=name, teams=tuple(self.find_protecting_teams(owner, name)))
        if recorded is not None:
            request = replace(
                request,
                requested_by=recorded.requested_by,
                requested_at=recorded.requested_at,
                applicants=recorded.applicants,
            )
        return request.with_decision(request.teams, ApprovalStatus.APPROVED)

    def _publish_request_for_all_issuers(self, batch: WriteBatch, request: ApprovalRequest) -> None:
        entry = AllIssuersEntry(by=request.requested_by, at=request.changed_at, request=request)
        batch.put(self._for_all_issuers, f"{request.owner}/{request.name}", entry)

    def _remove_request_for_all_issuers(self, batch: WriteBatch, request: ApprovalRequest) -> None:
        key = f"{request.owner}/{request.name}"
        if self._for_all_issuers.table.get(key) is not None:
            batch.remove(self._for_all_issuers, key)

    async def _set_name_approved(self, request: ApprovalRequest, *, approved: bool) -> None:
        def update_approved_names(team: Team) -> Team:
            names = [name for name in team.approved_names if name != request.name]
            if approved:
                names.append(request.name)
            return msgspec.structs.replace(team, approved_names=tuple(names))

        if approved != self._state.team_index.is_name_approved(request.owner, request.name):
            await self._teams.update_team(request.owner, update_approved_names)


def _build_request_key(request: ApprovalRequest) -> str:
    return f"{request.owner}/{request.id}"
