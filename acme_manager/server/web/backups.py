"""`/ui/backups`: the last backups and their folders, and the download."""

from __future__ import annotations

from quart import Blueprint, Response

from acme_manager.common.util.service_manager import is_in_container, is_in_pod
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.backups import describe_backups, download_backup
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.get_started import ChecklistStep
from acme_manager.server.web.access.viewer import require_admin_or_auditor
from acme_manager.server.web.rendering.forms import Form, form_handler
from acme_manager.server.web.rendering.page import redirect_to, render_page

routes = Blueprint("ui_backups", __name__, url_prefix="/ui")


@routes.get("/backups")
async def show_backups_page() -> Response:
    """Show the backups, and the command for the next step."""
    viewer = await require_admin_or_auditor()
    services = current_services()
    await services.health.backup.refresh_from_storage()
    return await render_page(
        "backups.html",
        viewer,
        backups=describe_backups(),
        has_copies_elsewhere=services.backups.status.has_copies_elsewhere,
        is_dismissed=ChecklistStep.BACKUP in services.dismissed_checklist_steps,
        is_in_pod=is_in_container() and is_in_pod(),
        command_prefix="docker exec CONTAINER" if is_in_container() else "sudo",
    )


@form_handler(routes, "backup-download", "storage.download", admin=True)
async def submit_backup_download(_viewer: Viewer, _form: Form) -> Response:
    """Return an encrypted backup. Runs on the leader."""
    return await download_backup()


@form_handler(routes, "backup-job-remove", "backup.remove_job", admin=True)
async def submit_backup_job_removal(_viewer: Viewer, _form: Form) -> Response:
    """Stop monitoring the backup job."""
    await current_services().backups.status.remove_job()
    return redirect_to("backups")
