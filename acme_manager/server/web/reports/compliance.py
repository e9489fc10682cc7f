"""`/ui/readiness`: the compliance report, as a printable page, as CSV and as CycloneDX 1.6."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta

from quart import Blueprint, Response

from acme_manager.common.portable.key_types import recognize_key_type
from acme_manager.domain.audit.actions import AUDIT_ACTIONS
from acme_manager.domain.certificates.titles import build_page_url
from acme_manager.server.actions.discovery import VERDICT_BADGES
from acme_manager.server.actions.reports.compliance import make_compliance_csv, make_cyclonedx_download
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.monitoring.catalogue.row import AUTOMATION_LEVELS
from acme_manager.server.services.monitoring.reports.compliance import AUDIT_LOOKBACK_DAYS, ComplianceReport
from acme_manager.server.web.access.viewer import require_admin_or_auditor
from acme_manager.server.web.rendering.page import render_page

routes = Blueprint("ui_readiness", __name__, url_prefix="/ui")


@routes.get("/readiness")
async def show_compliance_report() -> Response:
    """Show the report."""
    viewer = await require_admin_or_auditor()
    report = await current_services().monitoring.compliance.build_report()
    return await render_page(
        "reports/compliance.html",
        viewer,
        report=report,
        automation_labels=AUTOMATION_LEVELS,
        discovery_badges=VERDICT_BADGES,
        losing_client_auth=report.list_certificates_losing_client_auth(current_services().settings.issuers),
        manual_actions=_list_manual_actions(report),
        lookback_days=AUDIT_LOOKBACK_DAYS,
        recognize_key_type=recognize_key_type,
    )


def _list_manual_actions(report: ComplianceReport) -> Sequence[tuple[str, int, str]]:
    """Return the label and count of each manual action that occurred, with a link to its audit log entries."""
    first_day = str((report.at - timedelta(days=AUDIT_LOOKBACK_DAYS)).date())
    return [
        (action.label, report.by_hand[action.label], build_page_url("audit", action=name, **{"from": first_day}))
        for name, action in AUDIT_ACTIONS.items()
        if report.by_hand.get(action.label)
    ]


@routes.get("/readiness-csv")
async def export_compliance_csv() -> Response:
    """Return the report's figures as CSV, with the category, value and count on each line."""
    await require_admin_or_auditor()
    return make_compliance_csv(await current_services().monitoring.compliance.build_report(), "readiness")


@routes.get("/readiness-cyclonedx")
async def export_compliance_cyclonedx() -> Response:
    """Return all certificates and algorithms as a cryptographic inventory (CycloneDX 1.6)."""
    await require_admin_or_auditor()
    report = await current_services().monitoring.compliance.build_report()
    return make_cyclonedx_download(report, "readiness")
