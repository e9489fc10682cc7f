"""The pages that review the access of a person, token or team, and offboard or demote a person."""

from __future__ import annotations

from operator import attrgetter

from quart import Blueprint, Response

from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.actions.access.offboarding import (
    AccessReviewQuery,
    demote_user,
    offboard_person,
    parse_person,
    readmit_user,
    review_access,
)
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.web.access.viewer import require_admin_or_auditor
from acme_manager.server.web.rendering.forms import Form, form_handler, form_page
from acme_manager.server.web.rendering.page import redirect_to, render_page
from acme_manager.server.web.rendering.paging import paginate

routes = Blueprint("ui_offboarding", __name__, url_prefix="/ui")

_CHOICE_FIELD_PREFIX = "choice-"  # followed by the ID of a credential


@routes.get("/offboarding")
async def show_offboarding_page() -> Response:
    """Ask whom to offboard, and list the offboarded users."""
    viewer = await require_admin_or_auditor()
    offboarded = current_services().access.offboarded_users.list_offboarded()
    return await render_page("access/offboarding.html", viewer, page=await paginate(offboarded, attrgetter("sort_key")))


@routes.get("/access-review")
async def show_access_review_page() -> Response:
    """Show what a token or a team has obtained."""
    viewer = await require_admin_or_auditor()
    query = parse_query(AccessReviewQuery)
    review = await review_access(viewer, user="", api_key="", token=query.token, team=query.team)
    return await render_page("access/review.html", viewer, review=review, token_id=query.token, team=query.team)


@form_page(routes, "user-offboard")
async def show_offboard_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show what a person has obtained, and let an administrator choose what to hand over."""
    viewer.require_admin_or_auditor()
    person = parse_person(form["user"], form["api_key"])
    access = current_services().access
    return await render_page(
        "access/offboard.html",
        viewer,
        person=person,
        review=await review_access(viewer, user=form["user"], api_key=form["api_key"], token="", team=""),
        is_offboarded=not person.has_api_key and access.offboarded_users.is_offboarded(person.name),
        invited_namesake=access.offboarding.find_invited_namesake(person),
        has_valid_api_key=access.reviewer.has_valid_api_key(person),
        form=form,
        failure=error,
    )


@show_offboard_form.on_submit("user.offboard")
async def submit_offboard(viewer: Viewer, form: Form) -> Response:
    """Offboard a person, and show the new secrets this once."""
    viewer.require_admin()
    person = parse_person(form["user"], form["api_key"])
    current_request().set_audit_subject(Ref(kind=ObjectKind.USER, name=person.name))
    form.require_typed_confirmation(person.name)
    result = await offboard_person(
        viewer,
        person,
        hand_over=_list_chosen_ids(form, "hand_over"),
        end=_list_chosen_ids(form, "end"),
        in_use=form["in_use"],
        force=form.is_checked("force"),
    )
    return await render_page("access/offboarded.html", viewer, person=person, result=result, is_demotion=False)


@form_page(routes, "user-demote", admin=True)
async def show_demote_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Let an administrator choose what happens to the credentials of a user who becomes a viewer."""
    user = current_services().access.users.get_user(form["id"])
    review = await review_access(viewer, user="", api_key=user.name, token="", team="")
    return await render_page("access/demote.html", viewer, user=user, review=review, form=form, failure=error)


@show_demote_form.on_submit("user.update")
async def submit_demote(viewer: Viewer, form: Form) -> Response:
    """Make a user a viewer, and show the new secrets this once."""
    person = current_services().access.users.get_user(form["id"]).person
    result = await demote_user(
        viewer,
        form["id"],
        hand_over=_list_chosen_ids(form, "hand_over"),
        end=_list_chosen_ids(form, "end"),
        in_use=form["in_use"],
    )
    return await render_page("access/offboarded.html", viewer, person=person, result=result, is_demotion=True)


def _list_chosen_ids(form: Form, choice: str) -> list[str]:
    """Return the credentials with a choice."""
    fields = (name for name in form if name.startswith(_CHOICE_FIELD_PREFIX) and form[name] == choice)
    return [name.removeprefix(_CHOICE_FIELD_PREFIX) for name in fields]


@form_handler(routes, "user-readmit", "user.readmit")
async def submit_readmit(viewer: Viewer, form: Form) -> Response:
    """Let an offboarded user log in again."""
    await readmit_user(viewer, form["user"])
    return redirect_to("offboarding", flash="user-readmitted")
