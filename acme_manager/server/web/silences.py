"""The forms that silence an alert, and end a silence."""

from __future__ import annotations

from quart import Blueprint, Response

from acme_manager.domain.alerts.silence import AlertExtent
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.silences import (
    SilenceParams,
    end_silence_with_audit,
    find_alert_to_silence,
    silence_alert_with_audit,
)
from acme_manager.server.web.rendering.forms import Form, form_handler, form_page
from acme_manager.server.web.rendering.page import redirect_to, render_page

routes = Blueprint("ui_silences", __name__, url_prefix="/ui")


@form_page(routes, "alert-silence")
async def show_silence_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask how long to silence an alert, and why."""
    title, subjects = await find_alert_to_silence(viewer, form["id"])
    return await render_page(
        "alert_silence.html",
        viewer,
        alert_title=title,
        extent=AlertExtent.from_subjects(subjects),
        form=form,
        failure=error,
    )


@show_silence_form.on_submit("problem.silence")
async def submit_silence(viewer: Viewer, form: Form) -> Response:
    """Silence an alert."""
    params = SilenceParams(duration=form["duration"], reason=form["reason"])
    shown_extent = AlertExtent(*map(form.get_int, AlertExtent._fields)) if form["subjects"] else None
    await silence_alert_with_audit(viewer, form["id"], params, shown_extent)
    return redirect_to("./", flash="silenced")


@form_handler(routes, "silence-end", "problem.unsilence")
async def submit_end_silence(viewer: Viewer, form: Form) -> Response:
    """End a silence."""
    await end_silence_with_audit(viewer, form["id"])
    return redirect_to("./", flash="silence-ended")
