"""`/ui/teams`: the pages that list, create, edit and delete teams."""

from __future__ import annotations

from collections.abc import Sequence

import attrs
from quart import Blueprint, Response

from acme_manager.api.request import current_request, services
from acme_manager.api.teams import change as change_team
from acme_manager.api.teams import delete as delete_team
from acme_manager.api.teams import team_answer
from acme_manager.domain.approval import Status
from acme_manager.domain.team import Team
from acme_manager.errors import Denied, InvalidRequest
from acme_manager.web.approvals import visible_requests
from acme_manager.web.forms import Form, based_on, check_basis, form_page, submitted
from acme_manager.web.page import go_to, page, page_or_json
from acme_manager.web.viewer import Viewer, find_viewer

routes = Blueprint("ui_teams", __name__, url_prefix="/ui")


@routes.get("/teams")
async def teams() -> Response:
    """Show all teams to administrators, and their own team to members."""
    viewer = await find_viewer()
    if not viewer.oversees:
        viewer.require_manager(viewer.owner)
    visible = [team_answer(owner, team) for owner, team in services().teams.all().items() if viewer.sees(owner)]
    return await page_or_json(
        "teams.html",
        viewer,
        visible,
        teams=visible,
        approved=[request for request in visible_requests(viewer) if request.status is Status.APPROVED],
        notifies_teams=any(receiver.teams for receiver in services().settings.common.notifications),
    )


@form_page(routes, "team", admin=True, kept=True)
async def form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form for a new team, or for the existing team `owner`."""
    owner = _owner(form)
    edited = form.sent.get("edited", "")
    is_first_visit = error is None and "names" not in form.fields
    if is_first_visit and owner in services().teams.all():
        edited = owner
    team = services().teams.all().get(edited, Team())
    stored_form = _form_of(team)
    form = based_on(stored_form if is_first_visit else form, stored_form, error)
    return await page(
        "team_form.html",
        viewer,
        owner=edited or owner,
        edited=edited,
        owners=sorted(services().owners.all() - services().teams.all().keys()),
        issuers=_issuer_choices(team.issuers),
        configured_issuers=services().settings.issuers,
        typed=form,
        failure=error,
    )


@form.submitted("team.change")
async def change(_viewer: Viewer, form: Form) -> Response:
    """Create a team, or save the changes to the team `edited`."""
    owner = _owner(form)
    edited = form.sent.get("edited", "")

    def apply_form_to_team(current: Team) -> Team:
        if not edited and owner in services().teams.all():
            raise InvalidRequest("A team with this name exists. Edit that team, or choose another name.", "owner")
        if edited and edited != owner:
            raise InvalidRequest("A team can't be renamed. Create a new team, and transfer the certificates.", "owner")
        if edited:
            services().teams.get(edited)
        check_basis(form, _form_of(current))
        return _team_of(form)

    await change_team(owner, apply_form_to_team)
    return go_to("teams", said="team-changed")


@submitted(routes, "team-contact", "team.change")
async def subscribe(viewer: Viewer, form: Form) -> Response:
    """Set the address that receives the team's notifications."""
    viewer.require_manager(viewer.owner)
    if not viewer.leads:
        raise Denied(
            "this form is for team members: as an administrator, change the contact address by editing the team "
            "on the Teams page"
        )
    await change_team(viewer.owner, lambda team: attrs.evolve(team, contact=form["contact"]))
    return go_to("teams", said="contact-changed")


@form_page(routes, "team-remove", admin=True)
async def remove_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show what deleting a team would do, and ask for confirmation."""
    owner = form.sent.get("owner", "")
    oidc = services().settings.config.ui.oidc
    return await page(
        "team_remove.html",
        viewer,
        team=team_answer(owner, services().teams.get(owner)),
        tokens=services().team_deletion.tokens_of(owner),
        approvals=len(services().approvals.all(owner)),
        configured_groups=[entry.group for entry in (oidc.owners if oidc else ()) if entry.owner == owner],
        revoke_tokens=error is None or form.ticked("revoke_tokens"),
        failure=error,
    )


@remove_page.submitted("team.remove")
async def remove(_viewer: Viewer, form: Form) -> Response:
    """Delete a team whose name was typed."""
    owner = form.sent.get("owner", "")
    current_request().audited = owner
    form.require_typed(owner)
    revoke_tokens = form.ticked("revoke_tokens")
    await delete_team(owner, revoke_tokens=revoke_tokens)
    return go_to("teams", said="team-removed-with-tokens" if revoke_tokens else "team-removed")


def _owner(form: Form) -> str:
    return services().owners.meant_by(form.sent.get("owner", ""))


def _issuer_choices(patterns: Sequence[str]) -> Sequence[str]:
    """Return the configured issuers, followed by the team's other patterns, which saving the form must not drop."""
    return list(dict.fromkeys([*services().settings.issuers, *patterns]))


def _form_of(team: Team) -> Form:
    """Return the form filled in with a team's settings."""
    fields = {}
    for name, value in attrs.asdict(team).items():
        text = " ".join(value) if isinstance(value, tuple) else str(value or "")
        fields[name] = (text,)
    checked_issuers = tuple(issuer for issuer in _issuer_choices(team.issuers) if issuer in team.issuers)
    return Form({**fields, "groups": ("\n".join(team.groups),), "issuers": checked_issuers or ("",)})


def _team_of(form: Form) -> Team:
    """Return the settings in a submitted form."""
    return Team(
        names=form.words("names"),
        issuers=form.all("issuers"),
        most_certificates=form.number("most_certificates"),
        orders_a_week=form.number("orders_a_week"),
        max_token_days=form.number("max_token_days"),
        groups=tuple(filter(None, map(str.strip, form["groups"].splitlines()))),
        contact=form["contact"],
        guards=form.words("guards"),
        agreed=form.words("agreed"),
    )
