"""The approval workflow for names that teams protect: request, approve, deny and withdraw.

A name needs the approval of every other team that protects it, for each issuer. Towards a team, an owner also protects
the names that its hosts serve. Names that the requester already has from that issuer need no approval, so renewals are
never blocked.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from operator import attrgetter

import trio
from msgspec.structs import replace

from acme_manager.common.errors import (
    REQUEST_APPROVAL_HINT,
    AccessDenied,
    ApprovalPending,
    ApprovalRequired,
    Conflict,
    NameNotAllowed,
    NotFound,
)
from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent
from acme_manager.domain.access.approval import ALL_ISSUERS, ApprovalParticipant, ApprovalRequest, ApprovalStatus
from acme_manager.domain.access.origin import CreatorRole, Person
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import SERVER_OWNER, Certificate
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.relations import Relation
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.access.approval_requests import ApprovalRequestDue
from acme_manager.server.services.access.owner_names import collect_owner_names
from acme_manager.server.services.access.teams.store import TeamStore
from acme_manager.server.services.access.users.store import UserDirectory, UserRole
from acme_manager.server.services.collections.batch import WriteBatch, write_batch
from acme_manager.server.services.features.approvals.pending import PendingApprovalIndex
from acme_manager.server.services.features.approvals.served_names import ServedNameIndex
from acme_manager.server.services.features.approvals.store import APPROVALS, ApprovalStore
from acme_manager.server.services.hosts.reports.record import HOST_REPORTS
from acme_manager.server.services.runtime.dependencies import NodeDeps

MAX_OPEN_REQUESTS_PER_OWNER = 200  # pending or denied
_MAX_APPLICANTS = 100  # of one request
_OLDEST_FIRST = attrgetter("sort_key")


class Approvals:
    """All approval requests. Every node reads them; only the leader writes.

    Methods that write raise StorageUnavailable, StorageDenied and OutcomeUnknown.
    """

    def __init__(self, deps: NodeDeps, teams: TeamStore) -> None:
        self._deps = deps
        self._pending_index = PendingApprovalIndex(self._with_current_teams)
        self._served_names = ServedNameIndex(
            deps.collections.open(HOST_REPORTS).table, deps.state.certificates, self._pending_index.invalidate
        )
        self._store = ApprovalStore(deps, teams, self._served_names)
        self._identities = teams.identities
        self._users = UserDirectory(deps)
        self._lock = trio.Lock()
        self.changed = WakeupEvent()  # rings when there is a decision to act on
        deps.state.teams.add_listener(lambda _owner: self._pending_index.invalidate())

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """Keep the indexes of requests and of served names up to date while the block runs."""
        with self._served_names.subscribed(), self._store.watch_requests(self._pending_index.on_request_changed):
            yield

    def find_unapproved_names(self, owner: str, issuer: str, names: Iterable[str]) -> Mapping[str, Sequence[str]]:
        """Return the names that still need approval for an owner and issuer, each with the teams that must approve."""
        missing = {}
        for name in names:
            teams = self._find_outstanding_teams(owner, issuer, name)
            if teams:
                missing[name] = teams
        held = self.get_held_names(owner, issuer) if missing else set()
        return {name: teams for name, teams in missing.items() if name not in held}

    def will_need_approval(self, owner: str, issuer: str, name: str, declared_teams: Mapping[str, Team]) -> bool:
        """Return True if a name that the owner doesn't hold needs approval once the declared teams are saved."""
        if name in declared_teams.get(owner, self._deps.state.get_team(owner)).approved_names:
            return False
        if owner == SERVER_OWNER:
            return False
        teams = set(self._deps.state.team_index.find_protecting_teams(name)) - declared_teams.keys()
        teams.update(other for other, team in declared_teams.items() if team.protects_name(name))
        own_team = declared_teams.get(owner, self._deps.state.teams.get(owner))
        teams |= self._store.find_serving_owners(owner, own_team, name)
        return bool(self._omit_approving_teams(owner, issuer, name, teams - {owner}))

    def get_held_names(self, owner: str, issuer: str, ignored_keys: Collection[str] = ()) -> set[str]:
        """Return the names in the owner's certificates from an issuer, or from `ALL_ISSUERS`."""
        return collect_owner_names(self._deps.state, owner, None if issuer == ALL_ISSUERS else issuer, ignored_keys)

    def require_approval(self, requested: Certificate, *, requester: Token | None = None) -> None:
        """Raise ApprovalRequired if a name of the certificate still needs approval.

        With `requester` (the caller's token), the error is an ApprovalRequestDue, for `sending_approval_requests`.
        Raises NameNotAllowed if a name was denied.
        """
        owner = requested.owner
        missing = self.find_unapproved_names(
            owner, requested.issuer, [identifier.value for identifier in requested.identifiers]
        )
        if not missing:
            return
        for name in missing:
            self._check_not_denied(owner, requested.issuer, name)
        names = list(missing)
        teams = sorted({team for outstanding in missing.values() for team in outstanding})
        is_protected = any(map(self._deps.state.team_index.find_protecting_teams, names))
        protection = (
            f"{format_truncated_name_list(names)} {'is' if len(names) == 1 else 'are'} "
            f"{'protected by' if is_protected else 'served by a host of'} {self._describe_teams(teams)}"
        )
        refusal = f"{protection}, and '{owner}' has no approval for the issuer '{requested.issuer}'"
        if requester is None:
            raise ApprovalRequired(refusal + REQUEST_APPROVAL_HINT, names[0])
        raise ApprovalRequestDue(
            refusal, names[0], partial(self._send_requests, requested, names, requester, protection)
        )

    async def _send_requests(
        self, requested: Certificate, names: Sequence[str], requester: Token, protection: str
    ) -> ApprovalPending:
        """Store approval requests, and return the requester's answer. Raises NameNotAllowed if too many are open."""
        owner = requested.owner
        issuer = requested.issuer
        new_names = [name for name in names if not self._is_pending(owner, issuer, name)]
        self._check_open_request_limit(owner, new_names)
        async with write_batch() as batch:
            requests = [self._submit_request(batch, owner, issuer, name, requester) for name in names]
        return ApprovalPending(
            f"pending approval: {protection}. An approval request was sent; repeat this request once it is approved",
            names[0],
            ids=[request.id for request in requests],
            new_names=new_names,
        )

    def is_in_use(self) -> bool:
        """Return True if any team protects names, or any request is left from when one did."""
        return self._deps.state.team_index.has_protected_names or any(self._store.iter_requests())

    def list_requests(self, owner: str = "") -> Sequence[ApprovalRequest]:
        """Return the requests of an owner, or of all owners, oldest first."""
        requests = [self._with_current_teams(request) for request in self._store.iter_requests(owner)]
        return sorted(requests, key=_OLDEST_FIRST)

    async def list_requests_for_issuer(self, issuer: str) -> Sequence[ApprovalRequest]:
        """Return the requests for an issuer, including the decisions that ended with a team or an issuer."""
        table = self._deps.collections.open(APPROVALS).table
        return await self._deps.references.find_records(Relation.APPROVAL_FOR_ISSUER, issuer, table)

    async def list_all_requests(self) -> Sequence[ApprovalRequest]:
        """Return the requests of all owners, oldest first, and let other tasks run meanwhile."""
        stored = CooperativeIterator(self._store.iter_requests())
        return sorted([self._with_current_teams(request) async for request in stored], key=_OLDEST_FIRST)

    async def list_visible_requests(self, participant: ApprovalParticipant) -> Sequence[ApprovalRequest]:
        """Return the requests that the participant may view, oldest first. Raises StillStarting."""
        self._deps.state.require_loaded()
        requests = CooperativeIterator(await self.list_all_requests())
        return [request async for request in requests if participant.may_view(request)]

    async def count_pending_requests(self, participant: ApprovalParticipant) -> int:
        """Count the pending requests that the participant may view. Raises StillStarting."""
        self._deps.state.require_loaded()
        for_all_issuers = map(self._with_current_teams, self._store.iter_recorded_requests_for_all_issuers())
        pending_for_all_issuers = [request for request in for_all_issuers if request.status is ApprovalStatus.PENDING]
        pending = CooperativeIterator([*await self._pending_index.list_pending(), *pending_for_all_issuers])
        return sum([participant.may_view(request) async for request in pending])

    def get_request(self, request_id: str, participant: ApprovalParticipant) -> ApprovalRequest:
        """Return a request. Raises NotFound, also if the participant has nothing to do with the request."""
        self._deps.state.require_loaded()
        stored = self._store.find_request_by_id(request_id)
        if stored is not None:
            request = self._with_current_teams(stored)
            if participant.is_auditor or participant.is_involved(request):
                return request
        raise NotFound(
            "the approval request does not exist, or you may not see it. For the requests that you can access, see "
            "the Approvals page (`acme-manager approval list`) or GET /api/v1/approvals"
        )

    def collect_statuses(self, owner: str, request_ids: Iterable[str]) -> set[ApprovalStatus | None]:
        """Return the statuses of some of an owner's requests, with None for a request that no longer exists."""
        requests = (self._store.find_request_by_id(request_id, owner) for request_id in request_ids)
        return {None if request is None else self._with_current_teams(request).status for request in requests}

    def describe_requester(self, request: ApprovalRequest) -> str:
        """Return the requester's display name: a person's name, or a token's description, name or ID."""
        return request.requester or self._get_display_name(request.requested_by)

    def is_applicant(self, participant: ApprovalParticipant, request: ApprovalRequest) -> bool:
        """Return True if the participant asked for this approval, in person or with a token that they created.

        Users count as each of their direct and indirect inviters, who could have used the links.
        """
        token = self._deps.state.tokens.get(participant.name)
        identities = {participant.name, token.creator} if token and token.creator else {participant.name}
        identities = {name for identity in identities for name in self._users.list_with_inviters(identity)}
        return not identities.isdisjoint(request.applicants)

    def describe_other_approvers(self, applicant: ApprovalParticipant, request: ApprovalRequest) -> str:
        """Tell an applicant who can approve the request. Only administrators learn the names of administrators."""
        ask_team = f"Ask another member of {self._describe_teams(request.outstanding_teams or request.teams)}"
        if not applicant.is_admin:
            return f"{ask_team}, or an administrator"
        rule = "Invited users and their inviter count as one person"
        names = self._list_independent_administrators(request)
        if names:
            return f"{rule}. {ask_team}, or one of these administrators: {format_truncated_name_list(names)}"
        if self._deps.context.settings.config.ui.oidc is not None:
            return f"{rule}. {ask_team}, or another administrator who logs in through single sign-on"
        return (
            f"{rule}, so no other administrator can approve. {ask_team}, add a colleague's own key to "
            f"'common.api_keys' in config.yml, or add the name to the approved names of the team '{request.owner}'"
        )

    def _list_independent_administrators(self, request: ApprovalRequest) -> list[str]:
        """Return the names of the administrators with an API key who don't count as applicants."""
        # A key that is configured twice has the purpose of its first entry.
        keys_by_hash = {key.hash: key for key in reversed(self._deps.context.settings.common.administrators)}
        names = {key.purpose for key in keys_by_hash.values() if not key.read_only}
        names.update(user.name for user in self._users.list_users() if user.role is UserRole.ADMINISTRATOR)
        independent = []
        for name in sorted(names):
            administrator = ApprovalParticipant(name=Person(name, has_api_key=True).actor_name, is_admin=True)
            if not self.is_applicant(administrator, request):
                independent.append(name or administrator.name)
        return independent

    async def set_purpose(self, owner: str, request_ids: Sequence[str], purpose: str) -> None:
        """Add a purpose to pending requests that have none."""
        async with self._lock, write_batch() as batch:
            for request in list(self._store.iter_requests(owner)):
                if (
                    purpose
                    and request.id in request_ids
                    and request.status is ApprovalStatus.PENDING
                    and not request.purpose
                ):
                    self._store.put_pending(batch, replace(request, purpose=purpose))

    async def approve(self, request_id: str, participant: ApprovalParticipant) -> ApprovalRequest:
        """Approve a pending or denied request for the participant's team. An administrator approves for all teams.

        Raises NotFound, Denied, and Conflict for the participant's own request or one in another state.
        """

        def decide() -> ApprovalRequest:
            request = self.get_request(request_id, participant)
            _check_status_allows_action(
                request, "approved", {ApprovalStatus.PENDING, ApprovalStatus.DENIED, ApprovalStatus.APPROVED}
            )
            teams = [team for team in _require_deciding_teams(request, participant) if not request.is_approved_by(team)]
            if self.is_applicant(participant, request):
                advice = self.describe_other_approvers(participant, request)
                raise Conflict(f"you can't approve your own request for {request.name}. {advice}")
            return self._add_decision(request, teams, ApprovalStatus.APPROVED, participant)

        async with self._lock:
            return await self._store_decision(self.get_request(request_id, participant), decide)

    def get_deniable_request(self, request_id: str, participant: ApprovalParticipant) -> ApprovalRequest:
        """Return a request that the participant can deny now. Raises NotFound, Denied, Conflict."""
        request = self.get_request(request_id, participant)
        _check_status_allows_action(request, "denied", {ApprovalStatus.PENDING, ApprovalStatus.DENIED})
        _require_deciding_teams(request, participant)
        return request

    async def deny(self, request_id: str, participant: ApprovalParticipant, reason: str = "") -> ApprovalRequest:
        """Deny a request, which blocks the same request until it expires. Raises NotFound, Denied, Conflict."""

        def decide() -> ApprovalRequest:
            request = self.get_deniable_request(request_id, participant)
            teams = participant.list_represented_teams(request)
            return self._add_decision(request, teams, ApprovalStatus.DENIED, participant, reason)

        async with self._lock:
            return await self._store_decision(self.get_request(request_id, participant), decide)

    def get_withdrawable_request(self, request_id: str, participant: ApprovalParticipant) -> ApprovalRequest:
        """Return a request or approval that the participant can withdraw now. Raises NotFound, Denied, Conflict."""
        request = self.get_request(request_id, participant)
        _check_status_allows_action(request, "withdrawn", {ApprovalStatus.PENDING, ApprovalStatus.APPROVED})
        if request.status is ApprovalStatus.APPROVED:
            _require_deciding_teams(request, participant)
        elif not participant.may_cancel(request):
            raise AccessDenied(
                f"only '{request.owner}' can withdraw its pending request for {request.name} (required scope: "
                "'create' or 'update'). If you are an approver, you can deny the request instead"
            )
        return request

    async def withdraw(self, request_id: str, participant: ApprovalParticipant, reason: str = "") -> ApprovalRequest:
        """Withdraw a pending request as its requester, or an approval as a team that gave it.

        Certificates that were issued stay. Raises NotFound, Denied, Conflict.
        """

        def withdraw_approval() -> ApprovalRequest:
            approval = self.get_withdrawable_request(request_id, participant)
            teams = participant.list_represented_teams(approval)
            return self._add_decision(approval, teams, ApprovalStatus.WITHDRAWN, participant, reason)

        async with self._lock:
            await self._store.refresh(self.get_request(request_id, participant))
            request = self.get_withdrawable_request(request_id, participant)
            if request.status is ApprovalStatus.APPROVED:
                return await self._store_decision(request, withdraw_approval)
            await self._store.remove(request)
            self.changed.notify()
            return request.with_decision(
                request.teams, ApprovalStatus.WITHDRAWN, by=self._get_display_name(participant.name), reason=reason
            )

    async def remove_owner_requests(self, owner: str) -> None:
        """Remove the requests and approvals of an owner whose team is deleted."""
        async with self._lock:
            await self._store.remove_requests_of_owner(owner)
        self.changed.notify()

    def _find_outstanding_teams(self, owner: str, issuer: str, name: str) -> Sequence[str]:
        teams = self._store.find_protecting_teams(owner, name)
        if not teams or self._deps.state.team_index.is_name_approved(owner, name):
            return []
        return self._omit_approving_teams(owner, issuer, name, teams)

    def _omit_approving_teams(self, owner: str, issuer: str, name: str, teams: Iterable[str]) -> Sequence[str]:
        request = self._store.get_request(owner, issuer, name)
        return [team for team in teams if request is None or not request.is_approved_by(team)]

    def _with_current_teams(self, request: ApprovalRequest) -> ApprovalRequest:
        """Return an open request addressed to the teams that protect its name now."""
        if request.status in {ApprovalStatus.APPROVED, ApprovalStatus.WITHDRAWN}:
            return request
        if not self._find_outstanding_teams(request.owner, request.issuer, request.name):
            return request.with_teams(())
        return request.with_teams(self._store.find_protecting_teams(request.owner, request.name))

    def _is_pending(self, owner: str, issuer: str, name: str) -> bool:
        request = self._store.get_request(owner, issuer, name)
        return request is not None and self._with_current_teams(request).status is ApprovalStatus.PENDING

    def _check_not_denied(self, owner: str, issuer: str, name: str) -> None:
        for stored in (self._store.get_request(owner, issuer, name), self._store.get_request(owner, ALL_ISSUERS, name)):
            request = None if stored is None else self._with_current_teams(stored)
            if request is not None and request.status is ApprovalStatus.DENIED:
                teams = [decision.team for decision in request.decisions if decision.status is ApprovalStatus.DENIED]
                reason = f" (reason: {request.reason})" if request.reason else ""
                raise NameNotAllowed(
                    f"the approval request of '{owner}' for {name} was denied by "
                    f"{format_truncated_name_list(request.list_deciders(ApprovalStatus.DENIED))}{reason}. Ask "
                    f"{self._describe_teams(teams)} to reconsider: a denied request can still be approved on the "
                    "Approvals page (`acme-manager approval approve ID`)",
                    name,
                )

    def _check_open_request_limit(self, owner: str, new_names: Sequence[str]) -> None:
        if not new_names:
            return
        open_requests = sum(
            request.status in {ApprovalStatus.PENDING, ApprovalStatus.DENIED} for request in self.list_requests(owner)
        )
        if open_requests + len(new_names) > MAX_OPEN_REQUESTS_PER_OWNER:
            raise NameNotAllowed(
                f"no approval request was sent for {format_truncated_name_list(new_names)}: '{owner}' may have at most "
                f"{MAX_OPEN_REQUESTS_PER_OWNER} pending or denied requests, and has {open_requests}. Withdraw "
                "pending requests on the Approvals page "
                "(`acme-manager approval withdraw ID`), ask the approvers to reconsider denied requests, or ask "
                "for fewer names",
                new_names[0],
            )

    def _submit_request(
        self, batch: WriteBatch, owner: str, issuer: str, name: str, requester: Token
    ) -> ApprovalRequest:
        """Create a pending request, or add the caller to the applicants of the existing one."""
        stored = self._store.get_request(owner, issuer, name)
        if stored is not None and self._is_pending(owner, issuer, name):
            request = stored
        else:
            earlier_decisions = stored.decisions if stored is not None else ()
            request = ApprovalRequest(
                owner=owner,
                issuer=issuer,
                name=name,
                decisions=tuple(
                    decision for decision in earlier_decisions if decision.status is ApprovalStatus.APPROVED
                ),
                requested_by=requester.id,
                requester=self._get_display_name(requester.id),
                requested_at=to_unix_milliseconds(self._deps.clock.now()),
            )
        # A token of the requester can't approve anyway, so only the person behind a further token is recorded.
        person = _get_requesting_person(requester)
        identities = self._users.list_with_inviters(person)
        applicants = tuple(dict.fromkeys((request.requested_by, *request.applicants, *identities)))
        request = replace(request, applicants=applicants[:_MAX_APPLICANTS])
        request = request.with_teams(self._store.find_protecting_teams(owner, name))
        self._store.put_pending(batch, request)
        return request

    def _add_decision(
        self,
        request: ApprovalRequest,
        teams: Sequence[str],
        status: ApprovalStatus,
        participant: ApprovalParticipant,
        reason: str = "",
    ) -> ApprovalRequest:
        now = to_unix_milliseconds(self._deps.clock.now())
        decider = self._get_display_name(participant.name)
        issuer_uid = self._identities.get(ObjectKind.ISSUER, request.issuer).uid
        for team in teams:
            uids = tuple(filter(None, (self._identities.get(ObjectKind.TEAM, team).uid, issuer_uid)))
            request = request.with_decision([team], status, by=decider, at=now, reason=reason, uids=uids)
        return request

    async def _store_decision(self, request: ApprovalRequest, decide: Callable[[], ApprovalRequest]) -> ApprovalRequest:
        decided = await self._store.store_decision(request, decide)
        self.changed.notify()
        return decided

    def _get_display_name(self, caller_id: str) -> str:
        token = self._deps.state.tokens.get(caller_id)
        if token is None:
            return caller_id.removeprefix("oidc ")
        return f"token '{token.actor_label}'" if token.actor_label else f"token {token.id}"

    def _describe_teams(self, teams: Sequence[str]) -> str:
        """Return a phrase such as "the team 'security' (security@example.com)"."""
        described = []
        for team in teams:
            contact = self._deps.state.get_team(team).contact
            described.append(f"'{team}' ({contact})" if contact else f"'{team}'")
        return f"the {'team' if len(teams) == 1 else 'teams'} {format_truncated_name_list(described)}"


def _get_requesting_person(caller: Token) -> str:
    """Return the member who obtained the caller's credential, or else the caller. Administrators hand tokens on."""
    return caller.creator if caller.origin.role is CreatorRole.MEMBER and caller.creator else caller.id


def _require_deciding_teams(request: ApprovalRequest, participant: ApprovalParticipant) -> Sequence[str]:
    teams = participant.list_represented_teams(request)
    if not teams:
        raise AccessDenied(
            f"you may not approve or deny the request for {request.name}. Ask a member of "
            f"{format_truncated_name_list(request.teams)} or an administrator, or use an approving team's token that "
            "has the scope 'update'"
        )
    return teams


def _check_status_allows_action(request: ApprovalRequest, action: str, allowed_statuses: set[ApprovalStatus]) -> None:
    if request.status not in allowed_statuses:
        status = request.status.replace("_", " ")
        raise Conflict(
            f"the approval request of '{request.owner}' for {request.name} can't be {action}: its status is {status}. "
            "See the Approvals page for the available actions "
            "(`acme-manager approval list`)"
        )
