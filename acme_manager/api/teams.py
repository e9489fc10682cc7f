"""`/api/v1/team`: what owners may have, and who acts for them. `/api/v1/question`: names that need a team's word."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.api.answers import answer, filled
from acme_manager.api.auth import for_administrators, require_caller, require_scope
from acme_manager.api.bodies import read_body
from acme_manager.api.forward import on_leader
from acme_manager.api.openapi import API_KEY, BEARER, WRITE, Nothing, describe
from acme_manager.api.request import current_request, services
from acme_manager.domain.audit import difference
from acme_manager.domain.team import Team
from acme_manager.domain.times import from_milliseconds
from acme_manager.domain.token import Scope

routes = Blueprint("teams", __name__, url_prefix="/api/v1/team")
question_routes = Blueprint("questions", __name__, url_prefix="/api/v1/question")


class TeamAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """A team: its limits as they were set, and what it has used of them."""

    owner: str
    names: list[str]
    issuers: list[str]
    most_certificates: int
    orders_a_week: int
    groups: list[str]
    contact: str
    guards: list[str]
    agreed: list[str]
    certificates: int
    ordered_this_week: int


class QuestionAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """An owner's request for a name that one of the teams `of` has to agree to."""

    owner: str
    name: str
    asked_by: str
    asked_at: str
    of: list[str]


@attrs.frozen(kw_only=True)
class AnswerParams:
    """The body of POST `/api/v1/question`: what was asked for, and whether you agree."""

    owner: str = ""
    name: str = ""
    agree: bool = False


@routes.get("")
@for_administrators({200: list[TeamAnswer]}, problems=(401, 503))
async def list_teams() -> Response:
    """List all teams."""
    return answer([shown(owner, team) for owner, team in services().teams.all().items()])


@routes.put("/<owner>")
@on_leader("team.change")
@for_administrators({204: Nothing}, body=Team, problems=(*WRITE, 409))
async def change_team(owner: str) -> Response:
    """Make an owner a team, or change what it may have.

    It replaces all of its settings. What is empty or 0 is no limit. Members of `groups` at the log-in provider act for
    the owner, without a change of the configuration.
    """
    await change(owner, await read_body(Team, strict=True))
    return Response(b"", 204)


@routes.delete("/<owner>")
@on_leader("team.remove")
@for_administrators({204: Nothing}, problems=(401, 404, 503))
async def remove_team(owner: str) -> Response:
    """Lift all limits of a team.

    Its certificates and tokens stay.
    """
    await change(owner, None)
    return Response(b"", 204)


@question_routes.get("")
@describe({200: list[QuestionAnswer]}, security=(API_KEY, BEARER), problems=(401, 503))
async def list_questions() -> Response:
    """List the names that wait for somebody's word.

    With a token, those that its owner can answer.
    """
    caller = require_caller()
    found = [
        filled(QuestionAnswer, one, asked_by=one.asked.by, asked_at=from_milliseconds(one.asked.at))
        for one in services().teams.approvals.questions()
        if caller is None or caller.username in one.of
    ]
    return answer(found)


@question_routes.post("")
@describe({204: Nothing}, body=AnswerParams, security=(API_KEY, BEARER), problems=(*WRITE, 403, 404, 409))
@on_leader("team.answer")
async def answer_question() -> Response:
    """Agree to a name, or refuse it.

    With a token, this takes the scope `update`, and an owner who guards the name. Renewals never ask again.
    """
    caller, params = require_caller(), await read_body(AnswerParams, strict=True)
    if caller is not None:
        require_scope(caller, Scope.UPDATE)
    await say(params.owner, params.name, agree=params.agree, team=caller.username if caller else "")
    return Response(b"", 204)


async def change(owner: str, team: Team | None) -> None:
    """Set what a team may have, or (None) lift its limits, with an entry in the audit log. Raises as Teams does."""
    request, teams = current_request(), services().teams
    request.audited, old = owner, teams.all().get(owner)
    request.note_change(difference(_facts(old) if old and team else None, _facts(team or old or Team())) or "nothing")
    await (teams.remove(owner) if team is None else teams.put(owner, team))


def _facts(team: Team) -> Mapping[str, Any]:
    return {name: str(it or "") if isinstance(it, int) else it for name, it in attrs.asdict(team).items()}


async def say(owner: str, name: str, *, agree: bool, team: str) -> None:
    """Answer a question for a team, or (without one) as an administrator. Raises as Teams.answer does."""
    request = current_request()
    request.audited = f"{owner}/{name}"
    request.note_change("yes" if agree else "no")
    await services().teams.approvals.answer(
        owner, name, agree=agree, by=request.actor if team else request.who, team=team
    )


def shown(owner: str, team: Team) -> dict[str, Any]:
    """Return a team, and what it has used."""
    certificates, used = services().certificates.number(owner), services().rate_limits.this_week(owner)
    return {"owner": owner, **msgspec.to_builtins(team), "certificates": certificates, "ordered_this_week": used}
