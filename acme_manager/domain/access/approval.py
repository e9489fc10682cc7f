"""Approval requests: an owner asks for a name that other teams protect, and those teams decide."""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Collection, Sequence

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.access.patterns import list_unmatched_names, matches_any_pattern
from acme_manager.domain.access.token import Scope, Token

ALL_ISSUERS = ""
"""The issuer of requests and approvals in the format of releases that did not record one."""

MAX_PURPOSE_CHARACTERS = 300
MAX_REASON_CHARACTERS = 200  # fits into the detail of an audit entry
_ID_CHARACTERS = 24


class ApprovalStatus(enum.StrEnum):
    """The state of an approval request, or the decision of one team."""

    PENDING = "pending"
    APPROVED = "approved"
    DENIED = "denied"
    WITHDRAWN = "withdrawn"
    NOT_REQUIRED = "not_required"  # the name lost its protection before the teams had decided


class TeamDecision(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One team's decision. `by` is empty and `at` (Unix milliseconds) is 0 if they were not recorded.

    `reason` explains a denial or withdrawal.
    `uids` are the UIDs of the team and of the issuer, if these have the name of an earlier team or issuer.
    """

    team: str
    status: ApprovalStatus
    by: str = ""
    at: int = 0
    reason: str = ""
    uids: tuple[str, ...] = ()


class ApprovalRequest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An owner's request for one name from one issuer. Once every team has approved, this record is the approval."""

    owner: str
    name: str
    issuer: str = ALL_ISSUERS
    teams: tuple[str, ...] = ()  # all of them must approve
    decisions: tuple[TeamDecision, ...] = ()  # at most one per team
    purpose: str = ""
    requested_by: str = ""  # a token ID, `oidc <name>` or an API key
    requester: str = ""  # the display name of the requester, which outlives the token
    requested_at: int = 0  # Unix milliseconds
    applicants: tuple[str, ...] = ()  # all tokens and users who made the request; none of them may approve it

    @property
    def id(self) -> str:
        """The identifier in the API."""
        return derive_approval_id(self.owner, self.issuer, self.name)

    @property
    def status(self) -> ApprovalStatus:
        """The state that follows from the decisions: one denial outweighs any number of approvals."""
        if not self.teams:
            return ApprovalStatus.NOT_REQUIRED
        for status in (ApprovalStatus.DENIED, ApprovalStatus.WITHDRAWN):
            if any(decision.status is status for decision in self.decisions):
                return status
        return ApprovalStatus.PENDING if self.outstanding_teams else ApprovalStatus.APPROVED

    @property
    def outstanding_teams(self) -> Sequence[str]:
        """The teams that have not approved."""
        return [team for team in self.teams if not self.is_approved_by(team)]

    @property
    def changed_at(self) -> int:
        """The time of the request or of the latest decision, in Unix milliseconds."""
        return max([self.requested_at, *(decision.at for decision in self.decisions)])

    @property
    def reason(self) -> str:
        """The reasons that the teams gave for the denial or withdrawal; empty if they gave none."""
        reasons = [decision.reason for decision in self.decisions if decision.reason]
        return "; ".join(dict.fromkeys(reasons))

    def is_approved_by(self, team: str) -> bool:
        """Return True if this team's approval stands."""
        return any(decision.team == team and decision.status is ApprovalStatus.APPROVED for decision in self.decisions)

    def list_deciders(self, status: ApprovalStatus) -> Sequence[str]:
        """Return the users who made a decision with this status."""
        people = [decision.by for decision in self.decisions if decision.status is status and decision.by]
        return list(dict.fromkeys(people))

    def with_teams(self, teams: Sequence[str]) -> ApprovalRequest:
        """Return the request addressed to these teams, without the decisions of any other team."""
        decisions = tuple(decision for decision in self.decisions if decision.team in teams)
        return replace(self, teams=tuple(teams), decisions=decisions)

    def with_decision(
        self,
        teams: Collection[str],
        status: ApprovalStatus,
        *,
        by: str = "",
        at: int = 0,
        reason: str = "",
        uids: tuple[str, ...] = (),
    ) -> ApprovalRequest:
        """Return the request with a decision that replaces the earlier decisions of these teams."""
        others = [decision for decision in self.decisions if decision.team not in teams]
        new = [TeamDecision(team=team, status=status, by=by, at=at, reason=reason, uids=uids) for team in teams]
        return replace(self, decisions=(*others, *new))

    @property
    def sort_key(self) -> tuple[str | float, ...]:
        """The place in a list: the oldest request first."""
        return self.requested_at, self.owner, self.name, self.issuer


def parse_decision_reason(text: str) -> str:
    """Return the reason for a denial or withdrawal as one printable line. Raises InvalidRequest if it is too long."""
    return _parse_single_line(text, "reason", MAX_REASON_CHARACTERS)


def parse_request_purpose(text: str) -> str:
    """Return the purpose of a request as one printable line. Raises InvalidRequest if it is too long."""
    return _parse_single_line(text, "purpose", MAX_PURPOSE_CHARACTERS)


def _parse_single_line(text: str, field: str, max_characters: int) -> str:
    """Remove line breaks and control characters, with which a text could forge other lines of a notification."""
    line = " ".join(text.split())
    if len(line) > max_characters:
        raise InvalidRequest(f"'{field}' has {len(line)} characters; at most {max_characters} are allowed", field)
    return "".join(filter(str.isprintable, line))


def derive_approval_id(owner: str, issuer: str, name: str) -> str:
    """Return the ID of a request. The ID is deterministic, so a client that retries creates no duplicates."""
    return hashlib.sha256(f"{owner}\0{issuer}\0{name}".encode()).hexdigest()[:_ID_CHARACTERS]


@attrs.frozen(kw_only=True)
class ApprovalParticipant:
    """A user or token that views or acts on approval requests.

    `name` has the form of `ApprovalRequest.requested_by`. `token` has the permissions of a participant who acts for an
    owner. `speaks_for_team` is False for users who may manage an owner's certificates, but are not members of its team.
    """

    name: str
    token: Token | None = None
    is_admin: bool = False
    is_auditor: bool = False
    speaks_for_team: bool = True

    def may_view(self, request: ApprovalRequest) -> bool:
        """Return True for administrators and auditors, and for involved owners with the scope `read`."""
        if self.is_admin or self.is_auditor:
            return True
        return self._has_scope(Scope.READ) and self.is_involved(request)

    def is_involved(self, request: ApprovalRequest) -> bool:
        """Return True if the participant acts for the requester or a protecting team, and may use the name."""
        if self.is_admin:
            return True
        token = self.token
        if token is None or token.username not in {request.owner, *request.teams}:
            return False
        if token.only_installs:
            return False
        if token.certificates and token.username != request.owner:
            return False  # a host token reaches only its own certificates
        if token.domains and list_unmatched_names([request.name], token.domains):
            return False
        if not token.issuers:
            return True
        if request.issuer == ALL_ISSUERS:
            return token.username == request.owner
        return matches_any_pattern(request.issuer, token.issuers)

    def list_represented_teams(self, request: ApprovalRequest) -> Sequence[str]:
        """Return the teams in whose name the participant may approve, deny, or withdraw an approval."""
        if self.is_admin:
            return request.teams
        if self.token is None or self.token.username not in request.teams:
            return ()
        if self.speaks_for_team and self._has_scope(Scope.UPDATE) and self.is_involved(request):
            return (self.token.username,)
        return ()

    def may_cancel(self, request: ApprovalRequest) -> bool:
        """Return True if the participant may withdraw the request while it is pending."""
        if self.is_admin:
            return True
        if self.token is None or self.token.username != request.owner:
            return False
        return (self._has_scope(Scope.CREATE) or self._has_scope(Scope.UPDATE)) and self.is_involved(request)

    def _has_scope(self, scope: Scope) -> bool:
        return self.token is not None and scope.is_granted_by(self.token.scope)
