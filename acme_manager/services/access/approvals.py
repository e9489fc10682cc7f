"""The approval workflow for names that teams protect: request, approve, deny and withdraw.

A name needs the approval of every other team that protects it, for each issuer. Names that the owner already has from
that issuer need none, so renewals are never blocked.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import timedelta

import trio
from msgspec.structs import replace

from acme_manager.domain import formats
from acme_manager.domain.approval import ALL_ISSUERS, MAX_PURPOSE_CHARACTERS, ApprovalRequest, Participant, Status
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.names import names_at_once
from acme_manager.domain.request import listed
from acme_manager.domain.times import from_milliseconds, milliseconds
from acme_manager.domain.token import maker_of
from acme_manager.errors import (
    ApprovalPending,
    ApprovalRequired,
    Conflict,
    Denied,
    InvalidRequest,
    NameNotAllowed,
    NotFound,
)
from acme_manager.services.access.approval_store import ApprovalStore
from acme_manager.services.access.teams import Teams
from acme_manager.services.runtime.dependencies import Base
from acme_manager.util.concurrency import Bell

RETENTION = timedelta(days=30)  # of everything but approvals, after the last change
MAX_OPEN_REQUESTS_PER_OWNER = 200  # pending or denied
_MAX_APPLICANTS = 100  # of one request


class Approvals:
    """All approval requests. Every node reads them; only the leader writes.

    Methods that write raise StorageUnavailable, StorageDenied and OutcomeUnknown.
    """

    def __init__(self, base: Base, teams: Teams) -> None:
        self._base = base
        self._store = ApprovalStore(base, teams)
        self._lock = trio.Lock()
        self.changed = Bell()  # rings when there is a request to store, or a decision to act on

    def missing(self, owner: str, issuer: str, names: Iterable[str]) -> Mapping[str, Sequence[str]]:
        """Return the names that still need approval for an owner and issuer, each with the teams that must approve."""
        missing = {}
        for name in names:
            teams = self._outstanding_teams(owner, issuer, name)
            if teams:
                missing[name] = teams
        held = self.held_names(owner, issuer) if missing else set()
        return {name: teams for name, teams in missing.items() if name not in held}

    def held_names(self, owner: str, issuer: str) -> set[str]:
        """Return the names in the owner's certificates from an issuer, or from `ALL_ISSUERS`."""
        held = set[str]()
        for certificate in self._base.state.certificates.of(owner):
            if issuer in {ALL_ISSUERS, certificate.issuer, certificate.next_issuer}:
                held.update(names_at_once(certificate.domain, certificate.san))
        return held

    def require(self, wanted: Certificate, *, requested_by: str = "") -> None:
        """Raise ApprovalRequired if a name of the certificate still needs approval.

        With `requested_by` (the caller's token ID), send the approval requests and raise ApprovalPending instead; only
        the leader can do that. Raises NameNotAllowed if a name was denied, or the owner has too many open requests.
        """
        owner = wanted.owner
        missing = self.missing(owner, wanted.issuer, [identifier.value for identifier in wanted.identifiers])
        if not missing:
            return
        for name in missing:
            self._check_not_denied(owner, wanted.issuer, name)
        names = list(missing)
        teams = sorted({team for outstanding in missing.values() for team in outstanding})
        protection = f"{listed(names)} {'is' if len(names) == 1 else 'are'} protected by {self._describe(teams)}"
        if not requested_by:
            raise ApprovalRequired(
                f"{protection}, and '{owner}' has no approval for the issuer '{wanted.issuer}': request approval with "
                "POST /api/v1/approvals",
                names[0],
            )
        issuer = wanted.issuer if self._base.ring.format() >= formats.APPROVALS else ALL_ISSUERS
        new_names = [name for name in names if not self._is_pending(owner, issuer, name)]
        self._check_capacity(owner, new_names)
        requests = [self._send(owner, issuer, name, requested_by) for name in names]
        raise ApprovalPending(
            f"pending approval: {protection}. An approval request was sent; repeat this request once it is approved",
            names[0],
            ids=[request.id for request in requests],
            new_names=new_names,
        )

    def is_in_use(self) -> bool:
        """Return True if any team protects names, or any request is left from when one did."""
        return any(team.guards for _, team in self._base.state.teams.items()) or any(self._store.all())

    def all(self, owner: str = "") -> Sequence[ApprovalRequest]:
        """Return the requests of an owner, or of all owners, oldest first."""
        requests = [self._up_to_date(request) for request in self._store.all(owner)]
        return sorted(requests, key=lambda request: (request.requested_at, request.owner, request.name, request.issuer))

    def visible_to(self, participant: Participant) -> Sequence[ApprovalRequest]:
        """Return the requests that the participant may view, oldest first. Raises StillStarting."""
        self._base.state.require_loaded()
        return [request for request in self.all() if participant.may_view(request)]

    def find(self, request_id: str, participant: Participant) -> ApprovalRequest:
        """Return a request. Raises NotFound, also if the participant has nothing to do with the request."""
        self._base.state.require_loaded()
        for stored in self._store.all():
            if stored.id == request_id:
                request = self._up_to_date(stored)
                if participant.is_auditor or participant.is_involved(request):
                    return request
        raise NotFound(
            "the approval request does not exist, or you may not see it. For the requests that you can access, see "
            "the Approvals page or GET /api/v1/approvals"
        )

    def requester_of(self, request: ApprovalRequest) -> str:
        """Return the requester's display name: a person's name, or a token with its purpose."""
        return request.requester or self._display_name(request.requested_by)

    def is_applicant(self, participant: Participant, request: ApprovalRequest) -> bool:
        """Return True if the participant asked for this approval, in person or with a token that they created."""
        return not set(self._identities(participant.name)).isdisjoint(request.applicants)

    async def set_purpose(self, owner: str, request_ids: Sequence[str], purpose: str) -> None:
        """Add a purpose to pending requests that have none, and store them."""
        async with self._lock:
            for request in list(self._store.all(owner)):
                if purpose and request.id in request_ids and request.status is Status.PENDING and not request.purpose:
                    self._store.put_pending(replace(request, purpose=purpose))
            await self._store.flush()

    async def approve(self, request_id: str, participant: Participant) -> ApprovalRequest:
        """Approve a pending or denied request for the participant's team. An administrator approves for all teams.

        Raises NotFound, Denied, and Conflict for the participant's own request or one in another state.
        """
        async with self._lock:
            request = self.find(request_id, participant)
            _check_status(request, "approved", {Status.PENDING, Status.DENIED, Status.APPROVED})
            teams = [team for team in _deciding_teams(request, participant) if not request.is_approved_by(team)]
            if self.is_applicant(participant, request):
                raise Conflict(
                    f"you can't approve your own request for {request.name}: "
                    f"ask another member of {self._describe(request.teams)}, or another administrator"
                )
            return await self._decide(request, teams, Status.APPROVED, participant)

    async def deny(self, request_id: str, participant: Participant) -> ApprovalRequest:
        """Deny a request, which blocks the same request for `RETENTION`. Raises NotFound, Denied, Conflict."""
        async with self._lock:
            request = self.find(request_id, participant)
            _check_status(request, "denied", {Status.PENDING, Status.DENIED})
            return await self._decide(request, _deciding_teams(request, participant), Status.DENIED, participant)

    async def withdraw(self, request_id: str, participant: Participant) -> ApprovalRequest:
        """Withdraw a pending request as its requester, or an approval as a team that gave it.

        Certificates that were issued stay. Raises NotFound, Denied, Conflict.
        """
        async with self._lock:
            request = self.find(request_id, participant)
            _check_status(request, "withdrawn", {Status.PENDING, Status.APPROVED})
            if request.status is Status.APPROVED:
                return await self._decide(request, _deciding_teams(request, participant), Status.WITHDRAWN, participant)
            if not participant.may_cancel(request):
                raise Denied(
                    f"only '{request.owner}' can withdraw its pending request for {request.name} (required scope: "
                    "'create' or 'update'). If you are an approver, you can deny the request instead"
                )
            await self._store.remove(request)
            self.changed.ring()
            return request.with_decision(request.teams, Status.WITHDRAWN, by=self._display_name(participant.name))

    async def forget_owner(self, owner: str) -> None:
        """Remove the requests and approvals of an owner whose team is deleted."""
        async with self._lock:
            for request in list(self._store.all(owner)):
                await self._store.remove(request)
        self.changed.ring()

    async def flush(self) -> None:
        """As the leader, store the requests that `require_approval` has sent."""
        async with self._lock:
            await self._store.flush()

    async def load(self) -> None:
        """As a new leader, read the requests from storage."""
        async with self._lock:
            await self._store.load()

    async def remove_expired(self) -> None:
        """As the leader, remove requests that have not changed for `RETENTION`. Approvals last until withdrawn."""
        now = self._base.clock.passed()
        async with self._lock:
            for request in list(self._store.all()):
                is_approval = request.status is Status.APPROVED and request.issuer != ALL_ISSUERS
                if not is_approval and now - from_milliseconds(request.changed_at) >= RETENTION:
                    await self._store.remove(request)

    def _outstanding_teams(self, owner: str, issuer: str, name: str) -> Sequence[str]:
        teams = self._store.protecting_teams(owner, name)
        if not teams or name in self._base.state.team(owner).agreed:
            return []
        request = self._store.get(owner, issuer, name)
        return [team for team in teams if request is None or not request.is_approved_by(team)]

    def _up_to_date(self, request: ApprovalRequest) -> ApprovalRequest:
        """Return an open request addressed to the teams that protect its name now."""
        if request.status in {Status.APPROVED, Status.WITHDRAWN}:
            return request
        if not self._outstanding_teams(request.owner, request.issuer, request.name):
            return request.for_teams(())
        return request.for_teams(self._store.protecting_teams(request.owner, request.name))

    def _is_pending(self, owner: str, issuer: str, name: str) -> bool:
        request = self._store.get(owner, issuer, name)
        return request is not None and self._up_to_date(request).status is Status.PENDING

    def _check_not_denied(self, owner: str, issuer: str, name: str) -> None:
        for stored in (self._store.get(owner, issuer, name), self._store.get(owner, ALL_ISSUERS, name)):
            request = None if stored is None else self._up_to_date(stored)
            if request is not None and request.status is Status.DENIED:
                teams = [decision.team for decision in request.decisions if decision.status is Status.DENIED]
                raise NameNotAllowed(
                    f"the approval request of '{owner}' for {name} was denied by "
                    f"{listed(request.decided_by(Status.DENIED))}. Ask {self._describe(teams)} to reconsider: a "
                    "denied request can still be approved on the Approvals page",
                    name,
                )

    def _check_capacity(self, owner: str, new_names: Sequence[str]) -> None:
        if not new_names:
            return
        open_requests = sum(request.status in {Status.PENDING, Status.DENIED} for request in self.all(owner))
        if open_requests + len(new_names) > MAX_OPEN_REQUESTS_PER_OWNER:
            raise NameNotAllowed(
                f"no approval request was sent for {listed(new_names)}: '{owner}' may have at most "
                f"{MAX_OPEN_REQUESTS_PER_OWNER} pending or denied requests, and has {open_requests}. Withdraw "
                "pending requests on the Approvals page, ask the approvers to reconsider denied requests, or ask "
                "for fewer names",
                new_names[0],
            )

    def _send(self, owner: str, issuer: str, name: str, requested_by: str) -> ApprovalRequest:
        """Create a pending request, or add the caller to the applicants of the existing one."""
        stored = self._store.get(owner, issuer, name)
        if stored is not None and self._is_pending(owner, issuer, name):
            request = stored
        else:
            earlier_decisions = stored.decisions if stored is not None else ()
            request = ApprovalRequest(
                owner=owner,
                issuer=issuer,
                name=name,
                decisions=tuple(decision for decision in earlier_decisions if decision.status is Status.APPROVED),
                requested_by=requested_by,
                requester=self._display_name(requested_by),
                requested_at=milliseconds(self._base.clock.now()),
            )
        # A token of the requester can't approve anyway, so only the person behind a further token is recorded.
        person = self._identities(requested_by)[-1]
        applicants = tuple(dict.fromkeys((request.requested_by, *request.applicants, person)))
        request = replace(request, applicants=applicants[:_MAX_APPLICANTS])
        request = request.for_teams(self._store.protecting_teams(owner, name))
        if request != stored:
            self._store.put_pending(request)
            self.changed.ring()
        return request

    async def _decide(
        self, request: ApprovalRequest, teams: Sequence[str], status: Status, participant: Participant
    ) -> ApprovalRequest:
        now = milliseconds(self._base.clock.now())
        decided = request.with_decision(teams, status, by=self._display_name(participant.name), at=now)
        await self._store.put(decided)
        self.changed.ring()
        return decided

    def _identities(self, caller_id: str) -> Sequence[str]:
        """Return a caller's ID and, for a token that a team member created, that person."""
        token = self._base.state.tokens.get(caller_id)
        creator = maker_of(token) if token is not None else ""
        return [caller_id, f"oidc {creator}"] if creator else [caller_id]

    def _display_name(self, caller_id: str) -> str:
        token = self._base.state.tokens.get(caller_id)
        if token is None:
            return caller_id.removeprefix("oidc ")
        return f"{token.purpose} (token {token.id})" if token.purpose else f"token {token.id}"

    def _describe(self, teams: Sequence[str]) -> str:
        """Return a phrase such as "the team 'security' (security@example.com)"."""
        described = []
        for team in teams:
            contact = self._base.state.team(team).contact
            described.append(f"'{team}' ({contact})" if contact else f"'{team}'")
        return f"the {'team' if len(teams) == 1 else 'teams'} {listed(described)}"


def check_purpose(purpose: str) -> None:
    """Raise InvalidRequest if the purpose of an approval request is too long."""
    if len(purpose) > MAX_PURPOSE_CHARACTERS:
        message = f"'purpose' has {len(purpose)} characters; at most {MAX_PURPOSE_CHARACTERS} are allowed"
        raise InvalidRequest(message, "purpose")


def _deciding_teams(request: ApprovalRequest, participant: Participant) -> Sequence[str]:
    teams = participant.decides_for(request)
    if not teams:
        raise Denied(
            f"you may not approve or deny the request for {request.name}. Ask a member of {listed(request.teams)} or "
            "an administrator, or use an approving team's token that has the scope 'update'"
        )
    return teams


def _check_status(request: ApprovalRequest, action: str, allowed: set[Status]) -> None:
    if request.status not in allowed:
        status = request.status.replace("_", " ")
        raise Conflict(
            f"the approval request of '{request.owner}' for {request.name} can't be {action}: its status is {status}. "
            "See the Approvals page for the available actions"
        )
