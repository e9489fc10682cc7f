"""`/ui/teams`: the pages that list, show, create, edit and delete teams."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from quart import Blueprint, Response

from acme_manager.common.errors import AccessDenied, InvalidRequest, NotFound, ValidationError, raise_validation_errors
from acme_manager.domain.access.approval import ApprovalStatus
from acme_manager.domain.access.team import Team
from acme_manager.domain.certificates.certificate import IMPORTED_ISSUER
from acme_manager.domain.certificates.names import normalize_for_search
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.text.search import matches_search_terms, parse_search_terms
from acme_manager.server.actions.access.approvals import list_visible_approval_requests
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.access.teams import build_team_response, change_team_with_audit, delete_team_with_audit
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.web.access.team_choices import list_team_form_choices
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.rendering.forms import Form, check_no_concurrent_edit, form_handler, form_page, rebase_form
from acme_manager.server.web.rendering.page import (
    CommonPageQuery,
    redirect_to,
    render_page,
    render_page_or_json,
    wants_json,
)
from acme_manager.server.web.rendering.paging import paginate

routes = Blueprint("ui_teams", __name__, url_prefix="/ui")

# The form uses the stored names, because a follower shows it, and a leader of another release may process it.
_FORM_FIELD_NAMES = {field.name: field.encode_name for field in msgspec.structs.fields(Team)}


@routes.get("/teams")
async def show_teams_page() -> Response:
    """Show all teams to administrators, and their own team to members."""
    viewer = await _require_team_viewer()
    teams = {
        owner: team
        for owner, team in current_services().access.teams.list_teams().items()
        if viewer.can_see_owner(owner)
    }
    if wants_json():
        return json_response([build_team_response(owner, team) for owner, team in teams.items()])
    terms = parse_search_terms(parse_query(CommonPageQuery).q)
    matches = [owner for owner, team in teams.items() if matches_search_terms(terms, _build_search_text(owner, team))]
    owners = await paginate(matches, lambda owner: (owner.casefold(), owner))
    page = owners.convert_rows(lambda owner: build_team_response(owner, teams[owner]))
    return await render_page("teams/list.html", viewer, page=page, team_count=len(teams))


@routes.get("/team-details")
async def show_team_page() -> Response:
    """Show a team's members, limits and approvals. Raises NotFound, also for a team that the viewer may not see."""
    viewer = await _require_team_viewer()
    services = current_services()
    owner = parse_query(CommonPageQuery).owner or viewer.owner
    if not viewer.can_see_owner(owner) or owner not in services.access.teams.list_teams():
        raise NotFound(f"there is no team '{owner}' that you may see: check the name on the Teams page")
    team = build_team_response(owner, services.access.teams.get_team(owner))
    given_approvals = [
        f"{request.name} for {request.owner}"
        for request in await list_visible_approval_requests(viewer)
        if request.status is ApprovalStatus.APPROVED and owner in request.teams
    ]
    host_totals = await services.hosts.catalogue.count_hosts(viewer.read_access)
    return await render_page_or_json(
        "teams/detail.html",
        viewer,
        team,
        team=team,
        host_count=host_totals.by_owner.get(owner, 0),
        token_count=len(services.access.team_deletion.list_team_tokens(owner)),
        given_approvals=list(dict.fromkeys(reversed(given_approvals))),
        notifies_teams=any(receiver.teams for receiver in services.settings.common.notifications),
    )


async def _require_team_viewer() -> Viewer:
    """Return the viewer: an administrator, an auditor or a team member. Raises NotAuthenticated, AdministratorsOnly."""
    viewer = await get_current_viewer()
    if not viewer.is_admin_or_auditor:
        viewer.require_token_manager(viewer.owner)
    return viewer


def _build_search_text(owner: str, team: Team) -> str:
    return normalize_for_search(" ".join([owner, team.contact, *team.groups, *team.names, *team.protected_names]))


@form_page(routes, "team", admin=True, restorable=True)
async def show_team_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form for a new team, or for the existing team `owner`."""
    owner = _resolve_form_owner(form)
    edited = form.sent.get("edited", "")
    is_first_visit = error is None and "names" not in form.fields
    if is_first_visit and owner in current_services().access.teams.list_teams():
        edited = owner
    team = current_services().access.teams.list_teams().get(edited, Team())
    stored_form = _team_to_form(team)
    form = rebase_form(stored_form if is_first_visit else form, stored_form, error)
    return await render_page(
        "teams/form.html",
        viewer,
        owner=edited or owner,
        edited_team=edited,
        can_inherit=current_services().access.teams.is_deleted(owner)
        or not current_services().access.identities.get(ObjectKind.TEAM, edited or owner).inherits,
        owners_without_team=sorted(
            current_services().access.owners.list_owners() - current_services().access.teams.list_teams().keys()
        ),
        choices=list_team_form_choices(edited or owner, team),
        issuer_options=[
            (issuer, issuer, _describe_issuer_choice(issuer)) for issuer in _list_issuer_choices(team.issuers)
        ],
        form=form,
        failure=error,
    )


@show_team_form.on_submit("team.change")
async def submit_save_team(_viewer: Viewer, form: Form) -> Response:
    """Create a team, or save the changes to the team `edited`."""
    owner = _resolve_form_owner(form)
    edited = form.sent.get("edited", "")

    def apply_form_to_team(current: Team) -> Team:
        if not edited and owner in current_services().access.teams.list_teams():
            raise InvalidRequest("A team with this name exists. Edit that team, or choose another name.", "owner")
        if edited and edited != owner:
            raise InvalidRequest("A team can't be renamed. Create a new team, and transfer the certificates.", "owner")
        if edited:
            current_services().access.teams.get_team(edited)
        check_no_concurrent_edit(form, _team_to_form(current))
        return _parse_team_form(form)

    try:
        await change_team_with_audit(owner, apply_form_to_team, inherit=form.is_checked("inherit"))
    except InvalidRequest as error:
        raise_validation_errors([_use_form_field_name(field_error) for field_error in error.validation_errors])
        raise
    return redirect_to("teams", flash="team-changed" if edited else "team-created")


@form_handler(routes, "team-contact", "team.change")
async def submit_team_contact(viewer: Viewer, form: Form) -> Response:
    """Set the address that receives the team's notifications."""
    viewer.require_token_manager(viewer.owner)
    if not viewer.is_team_member:
        raise AccessDenied(
            "this form is for team members: as an administrator, change the contact address by editing the team "
            "on the Teams page"
        )
    await change_team_with_audit(viewer.owner, lambda team: msgspec.structs.replace(team, contact=form["contact"]))
    return redirect_to("team-details", owner=viewer.owner, flash="contact-changed")


@form_page(routes, "team-remove", admin=True)
async def show_delete_team_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show what deleting a team would do, and ask for confirmation."""
    owner = form.sent.get("owner", "")
    oidc = current_services().settings.config.ui.oidc
    (impact,) = await current_services().impact.analyze_team_deletions([owner])
    return await render_page(
        "teams/delete.html",
        viewer,
        impact=impact,
        team=build_team_response(owner, current_services().access.teams.get_team(owner)),
        tokens=current_services().access.team_deletion.list_team_tokens(owner),
        approval_count=len(current_services().features.approvals.list_requests(owner)),
        endpoint_count=current_services().features.endpoints.registry.count_of_owner(owner),
        configured_groups=[entry.group for entry in (oidc.owners if oidc else ()) if entry.owner == owner],
        revoke_tokens=error is None or form.is_checked("revoke_tokens"),
        failure=error,
    )


@show_delete_team_form.on_submit("team.remove")
async def submit_delete_team(_viewer: Viewer, form: Form) -> Response:
    """Delete a team whose name was typed."""
    owner = form.sent.get("owner", "")
    current_request().set_audit_subject(Ref(kind=ObjectKind.TEAM, name=owner))
    form.require_typed_confirmation(owner)
    revoke_tokens = form.is_checked("revoke_tokens")
    await delete_team_with_audit(owner, revoke_tokens=revoke_tokens)
    return redirect_to("teams", flash="team-removed-with-tokens" if revoke_tokens else "team-removed")


def _resolve_form_owner(form: Form) -> str:
    return current_services().access.owners.resolve_owner_name(form.sent.get("owner", ""))


def _list_issuer_choices(patterns: Sequence[str]) -> Sequence[str]:
    """Return the configured issuers, followed by the team's other patterns, which saving the form must not drop."""
    return list(dict.fromkeys([*current_services().settings.issuers, IMPORTED_ISSUER, *patterns]))


def _describe_issuer_choice(name: str) -> str:
    config = current_services().settings.issuers.get(name)
    if config is None:
        return "Certificates from other CAs" if name == IMPORTED_ISSUER else "A pattern, or no longer configured"
    return "Restricted" if config.restricted else ""


def _team_to_form(team: Team) -> Form:
    """Return the form filled in with a team's settings."""
    fields = {}
    for name, value in team.settings.items():
        text = " ".join(value) if isinstance(value, tuple) else str(value or "")
        fields[_FORM_FIELD_NAMES[name]] = (text,)
    fields["allow_lasting_tokens"] = ("on" if team.allow_lasting_tokens else "",)
    checked_issuers = tuple(issuer for issuer in _list_issuer_choices(team.issuers) if issuer in team.issuers)
    return Form({**fields, "groups": ("\n".join(team.groups),), "issuers": checked_issuers or ("",)})


def _parse_team_form(form: Form) -> Team:
    """Return the settings in a submitted form. Raises InvalidRequest."""
    form.reject_zero_limits("most_certificates", "orders_a_week", "max_token_days")
    typed_groups = tuple(filter(None, map(str.strip, form["groups"].splitlines())))
    return Team(
        names=_add_checked_values(form.get_words("names"), form.get_values("add_names")),
        issuers=form.get_values("issuers"),
        max_certificates=form.get_int("most_certificates"),
        max_orders_per_week=form.get_int("orders_a_week"),
        max_token_days=form.get_int("max_token_days"),
        allow_lasting_tokens=form.is_checked("allow_lasting_tokens"),
        groups=_add_checked_values(typed_groups, form.get_values("add_groups")),
        contact=form["contact"],
        protected_names=_add_checked_values(form.get_words("guards"), form.get_values("add_guards")),
        approved_names=form.get_words("agreed"),
    )


def _use_form_field_name(error: ValidationError) -> ValidationError:
    """Return an error about a team's attribute as an error about the form's field."""
    field = _FORM_FIELD_NAMES.get(error.where, error.where)
    return ValidationError(field, error.message.replace(f"'{error.where}'", f"'{field}'"))


def _add_checked_values(typed: tuple[str, ...], checked: tuple[str, ...]) -> tuple[str, ...]:
    return (*typed, *(value for value in checked if value not in typed))
