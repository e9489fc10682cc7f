"""`/ui/teams`: what owners may have, who acts for them, and names that wait for a team's word."""

from __future__ import annotations

import attrs
from quart import Blueprint, Response

from acme_manager.api.request import services
from acme_manager.api.teams import change as change_team
from acme_manager.api.teams import say as answer
from acme_manager.api.teams import shown
from acme_manager.domain.team import Team
from acme_manager.domain.times import from_milliseconds
from acme_manager.web.forms import Form, based_on, check_basis, form_page, submitted
from acme_manager.web.page import go_to, page, page_or_json
from acme_manager.web.viewer import Viewer, find_viewer

routes = Blueprint("ui_teams", __name__, url_prefix="/ui")


@routes.get("/teams")
async def teams() -> Response:
    """Show all teams to administrators, and their own to its members."""
    viewer = await find_viewer()
    if not viewer.oversees:
        viewer.require_manager(viewer.owner)
    found = [shown(owner, team) for owner, team in services().teams.all().items() if viewer.sees(owner)]
    known = services().teams.approvals.questions(refused=True)
    open_to = [one for one in known if viewer.oversees or viewer.owner in one.of]
    purpose_of = services().tokens.purpose_of
    questions = [(one, purpose_of(one.asked.by) or one.asked.by, from_milliseconds(one.asked.at)) for one in open_to]
    told = any(one.teams for one in services().settings.common.notifications)
    return await page_or_json("teams.html", viewer, found, teams=found, questions=questions, told=told)


@form_page(routes, "team", admin=True, kept=True)
async def form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form for a team, filled in with its settings."""
    owner, present = _present(form)
    if error is None and "names" not in form.fields:
        form = present
    form = based_on(form, present, error)
    owners = sorted(services().owners.all())
    return await page("team_form.html", viewer, owner=owner, owners=owners, typed=form, failure=error)


@form.submitted("team.change")
async def change(_viewer: Viewer, form: Form) -> Response:
    """Set what a team may have."""
    owner, present = _present(form)
    check_basis(form, present)
    await change_team(owner, _team(form))
    return go_to("teams", said="team-changed")


@submitted(routes, "team-contact", "team.change")
async def subscribe(viewer: Viewer, form: Form) -> Response:
    """Set where a team gets messages about what is its own."""
    viewer.require_manager(viewer.owner)
    team = services().teams.all().get(viewer.owner, Team())
    await change_team(viewer.owner, attrs.evolve(team, contact=form["contact"]))
    return go_to("teams", said="contact-changed")


@submitted(routes, "team-remove", "team.remove", admin=True)
async def remove(_viewer: Viewer, form: Form) -> Response:
    """Lift the limits of a team."""
    await change_team(form.sent.get("owner", ""), None)
    return go_to("teams", said="team-removed")


@submitted(routes, "team-answer", "team.answer")
async def say(viewer: Viewer, form: Form) -> Response:
    """Agree to a name that another owner has asked for, or refuse it."""
    viewer.require_manager(viewer.owner)
    owner, agree = form.sent.get("owner", ""), form["agree"] == "yes"
    await answer(owner, form["name"], agree=agree, team="" if viewer.admin else viewer.owner)
    return go_to("teams", said="agreed" if agree else "refused")


def _present(form: Form) -> tuple[str, Form]:
    """Return the owner that a form is about, and the form with what that may have now."""
    owner = services().owners.meant_by(form.sent.get("owner", ""))
    team = attrs.asdict(services().teams.all().get(owner, Team()))
    texts = {name: " ".join(it) if isinstance(it, tuple) else str(it or "") for name, it in team.items()}
    return owner, Form({name: (text,) for name, text in texts.items()} | {"groups": ("\n".join(team["groups"]),)})


def _team(form: Form) -> Team:
    """Return what somebody has typed."""
    return Team(
        names=form.words("names"),
        issuers=form.words("issuers"),
        most_certificates=form.number("most_certificates"),
        orders_a_week=form.number("orders_a_week"),
        groups=tuple(filter(None, map(str.strip, form["groups"].splitlines()))),
        contact=form["contact"],
        guards=form.words("guards"),
        agreed=form.words("agreed"),
    )
