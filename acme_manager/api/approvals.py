"""`/api/v1/approvals`: approval requests for protected names. `/api/v1/question` is the older interface to them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Annotated

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.api.answers import answer, filled
from acme_manager.api.auth import require_caller, require_scope, require_token
from acme_manager.api.bodies import read_body
from acme_manager.api.forward import on_leader
from acme_manager.api.openapi import API_KEY, BEARER, WRITE, Nothing, describe
from acme_manager.api.request import current_request, services
from acme_manager.domain.approval import ALL_ISSUERS, ApprovalRequest, Participant, Status
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.names import bare_name, bare_names
from acme_manager.domain.sizes import NAMES, NAMES_TEXT, check_sizes, text
from acme_manager.domain.times import from_milliseconds, rfc3339
from acme_manager.domain.token import Scope
from acme_manager.errors import ApprovalPending, InvalidRequest, NotFound
from acme_manager.services.access.approvals import check_purpose

routes = Blueprint("approvals", __name__, url_prefix="/api/v1/approvals")
question_routes = Blueprint("questions", __name__, url_prefix="/api/v1/question")

_ANY_CALLER = (API_KEY, BEARER)
_DECISION_PROBLEMS = (401, 403, 404, 409, 503, 504)

Action = Callable[[str, Participant], Awaitable[ApprovalRequest]]


class DecisionAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """One team's decision. `by` and `at` are empty for a name in the team's `approved_names`."""

    team: str
    status: Status
    by: str
    at: str


class ApprovalAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """An owner's request for a protected name. All `teams` must approve. An empty `issuer` means all issuers."""

    id: str
    status: Status
    owner: str
    name: str
    issuer: str
    purpose: str
    requester: str
    requested_at: str
    teams: list[str]
    decisions: list[DecisionAnswer]


class ApprovalQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/approvals`."""

    status: Annotated[str, msgspec.Meta(description=f"Only requests with this status: {', '.join(Status)}.")] = ""


@attrs.frozen(kw_only=True)
class ApprovalRequestParams:
    """The body of POST `/api/v1/approvals`: `issuer`, `domain` and `san` as for a certificate, and your reason."""

    issuer: str = ""
    domain: str = attrs.field(default="", converter=bare_name)
    san: str = text(NAMES_TEXT, NAMES, converter=bare_names)
    purpose: str = ""


@routes.get("")
@describe({200: list[ApprovalAnswer]}, query=ApprovalQuery, security=_ANY_CALLER, problems=(400, 401, 403, 503))
async def list_approvals() -> Response:
    """List approval requests and approvals.

    A token needs the scope `read`. It sees the requests from and to its owner, within its own restrictions.
    """
    requests = services().approvals.visible_to(_participant(Scope.READ))
    status = current_request().args.get("status", "")
    if status not in {"", *Status}:
        raise InvalidRequest(f"'status' must be one of: {', '.join(Status)}", "status")
    return answer([approval_answer(request) for request in requests if status in {"", request.status}])


@routes.get("/<id>")
@describe({200: ApprovalAnswer}, security=_ANY_CALLER, problems=(401, 403, 404, 503))
async def get_approval(id: str) -> Response:
    """Show an approval request."""
    return answer(approval_answer(services().approvals.find(id, _participant(Scope.READ))))


@routes.post("")
@describe({200: list[ApprovalAnswer]}, body=ApprovalRequestParams, problems=(*WRITE, 403))
@on_leader("approval.request")
async def request_approval() -> Response:
    """Request approval for protected names, with a purpose.

    This needs the scope `create`, and issues no certificate. The response lists the pending requests; it is empty if
    no approval is missing.
    """
    caller = require_token(Scope.CREATE)
    params = await read_body(ApprovalRequestParams, strict=True)
    check_sizes(params)
    check_purpose(params.purpose)
    services().issuers.get(params.issuer)
    wanted = Certificate(owner=caller.username, issuer=params.issuer, domain=params.domain, san=params.san)
    current_request().audited = wanted.id.key
    try:
        services().authorization.check(caller, wanted, request_approval=True)
    except ApprovalPending as pending:
        current_request().note_pending_approval(pending)
        approvals = services().approvals
        await approvals.set_purpose(wanted.owner, pending.ids, params.purpose.strip())
        requests = [request for request in approvals.all(wanted.owner) if request.id in pending.ids]
        return answer([approval_answer(request) for request in requests])
    current_request().action = None  # nothing was requested
    return answer([])


@routes.post("/<id>/approve")
@describe({200: ApprovalAnswer}, security=_ANY_CALLER, problems=_DECISION_PROBLEMS)
@on_leader("approval.approve")
async def approve_request(id: str) -> Response:
    """Approve a request.

    A token needs the scope `update`, must belong to a protecting team, and must be allowed the name and the issuer.
    The API key approves for all teams. Nobody can approve their own request.
    """
    participant = _participant(Scope.UPDATE)
    return answer(approval_answer(await perform(services().approvals.approve, id, participant)))


@routes.post("/<id>/deny")
@describe({200: ApprovalAnswer}, security=_ANY_CALLER, problems=_DECISION_PROBLEMS)
@on_leader("approval.deny")
async def deny_request(id: str) -> Response:
    """Deny a request.

    This needs the same rights as approving. The same request is refused for 30 days, unless it is approved after all.
    """
    participant = _participant(Scope.UPDATE)
    return answer(approval_answer(await perform(services().approvals.deny, id, participant)))


@routes.post("/<id>/withdraw")
@describe({200: ApprovalAnswer}, security=_ANY_CALLER, problems=_DECISION_PROBLEMS)
@on_leader("approval.withdraw")
async def withdraw_request(id: str) -> Response:
    """Withdraw a pending request, or an approval.

    The requester withdraws a pending request, with the scope `create` or `update`. A protecting team withdraws its
    approval, with the scope `update`. Certificates that were issued stay valid, and are renewed.
    """
    participant = _participant(None)
    if participant.token is not None and not Scope.CREATE.given_by(participant.token.scope):
        require_scope(participant.token, Scope.UPDATE)
    return answer(approval_answer(await perform(services().approvals.withdraw, id, participant)))


class QuestionAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """A pending approval request. `of` lists the teams that have yet to approve."""

    owner: str
    name: str
    asked_by: str
    asked_at: str
    of: list[str]
    issuer: str
    purpose: str


@attrs.frozen(kw_only=True)
class AnswerParams:
    """The body of POST `/api/v1/question`. `issuer` selects among several requests for the same name."""

    owner: str = ""
    name: str = ""
    agree: bool = False
    issuer: str = ""


@question_routes.get("")
@describe({200: list[QuestionAnswer]}, security=_ANY_CALLER, problems=(401, 403, 503), deprecated=True)
async def list_questions() -> Response:
    """List the pending approval requests that the caller's team has yet to approve.

    Use GET `/api/v1/approvals` instead. A token needs the scope `read`.
    """
    participant = _participant(Scope.READ)
    questions = []
    for request in services().approvals.visible_to(participant):
        teams = list(request.outstanding_teams)
        if request.status is Status.PENDING and (participant.token is None or participant.token.username in teams):
            asked_at = from_milliseconds(request.requested_at)
            questions.append(
                filled(QuestionAnswer, request, asked_by=request.requested_by, asked_at=asked_at, of=teams)
            )
    return answer(questions)


@question_routes.post("")
@describe({204: Nothing}, body=AnswerParams, security=_ANY_CALLER, problems=(*WRITE, 403, 404, 409), deprecated=True)
@on_leader("team.answer")
async def answer_question() -> Response:
    """Approve or deny a request by owner and name.

    Use `/api/v1/approvals/{id}/approve`, `/deny` and `/withdraw` instead. `agree: true` approves the oldest open
    request for the name. `agree: false` denies all open requests for it, and withdraws its approvals.
    """
    participant = _participant(Scope.UPDATE)
    params = await read_body(AnswerParams, strict=True)
    current_request().audited = f"{params.owner}/{params.name}"
    current_request().note_change("yes" if params.agree else "no")
    approvals = services().approvals
    requests = _answerable(params, participant)
    if params.agree:
        await approvals.approve(requests[0].id, participant)
        return Response(b"", 204)
    for request in requests:
        action = approvals.withdraw if request.status is Status.APPROVED else approvals.deny
        await action(request.id, participant)
    return Response(b"", 204)


def _answerable(params: AnswerParams, participant: Participant) -> Sequence[ApprovalRequest]:
    """Return the requests that an answer applies to, pending ones first. Raises NotFound if there are none."""
    requests = []
    for request in services().approvals.all(params.owner):
        if (request.owner, request.name) != (params.owner, params.name):
            continue
        if params.issuer and request.issuer not in {params.issuer, ALL_ISSUERS}:
            continue
        teams = participant.decides_for(request)
        if params.agree:
            teams = [team for team in teams if not request.is_approved_by(team)]
        if teams and request.status is not Status.WITHDRAWN:
            requests.append(request)
    if not requests:
        raise NotFound(f"'{params.owner}' has no request for '{params.name}' that you can answer")
    return sorted(requests, key=lambda request: request.status is not Status.PENDING)


async def perform(action: Action, request_id: str, participant: Participant) -> ApprovalRequest:
    """Approve, deny or withdraw, and describe the request in the audit log. Raises what the action raises."""
    request = services().approvals.find(request_id, participant)
    current_request().audited = f"{request.owner}/{request.name}"
    if participant.is_admin:
        current_request().owner = request.owner
    current_request().note_change(f"issuer: {request.issuer or 'all'}; status before: {request.status}")
    return await action(request_id, participant)


def approval_answer(request: ApprovalRequest) -> ApprovalAnswer:
    """Return a request as the API shows it."""
    decisions = [filled(DecisionAnswer, decision, at=_timestamp(decision.at)) for decision in request.decisions]
    return filled(
        ApprovalAnswer,
        request,
        requester=services().approvals.requester_of(request),
        requested_at=_timestamp(request.requested_at),
        decisions=decisions,
    )


def _timestamp(unix_milliseconds: int) -> str:
    return rfc3339(from_milliseconds(unix_milliseconds)) if unix_milliseconds else ""


def _participant(scope: Scope | None) -> Participant:
    """Authenticate the caller. Raises NotAuthenticated, MissingScope, and ReadOnly for a write with a read-only key."""
    token = require_caller()
    if token is None:
        return Participant(name=current_request().who, is_admin=True)
    if scope is not None:
        require_scope(token, scope)
    return Participant(name=token.id, token=token)
