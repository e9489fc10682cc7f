"""`/ui/readiness`: the compliance report, as a printable page, as CSV and as CycloneDX 1.6."""

from __future__ import annotations

from quart import Blueprint, Response

from acme_manager.api.request import current_services
from acme_manager.api.views.compliance import make_compliance_csv, make_cyclonedx_download
from acme_manager.api.views.discovery import VERDICT_BADGES
from acme_manager.domain.discovery import DiscoveryStatus
from acme_manager.services.catalogue.compliance import AUDIT_LOOKBACK_DAYS
from acme_manager.web.page import render_page
from acme_manager.web.viewer import require_admin_or_auditor

routes = Blueprint("ui_readiness", __name__, url_prefix="/ui")


@routes.get("/readiness")
async def show_compliance_report() -> Response:
    """Show the report."""
    viewer = await require_admin_or_auditor()
    report = await current_services().witness.build_report()
    discovered_counts = {VERDICT_BADGES[DiscoveryStatus(name)][1]: number for name, number in report.elsewhere.items()}
    losing = report.list_certificates_losing_client_auth(current_services().settings.issuers)
    return await render_page(
        "readiness.html",
        viewer,
        found=report,
        elsewhere=discovered_counts,
        losing=losing,
        looks_back=AUDIT_LOOKBACK_DAYS,
    )


@routes.get("/readiness-csv")
async def export_compliance_csv() -> Response:
    """Return the report's figures as CSV, with the category, value and count on each line."""
    await require_admin_or_auditor()
    return make_compliance_csv(await current_services().witness.build_report(), "readiness")


@routes.get("/readiness-cyclonedx")
async def export_compliance_cyclonedx() -> Response:
    """Return all certificates and algorithms as a cryptographic inventory (CycloneDX 1.6)."""
    await require_admin_or_auditor()
    report = await current_services().witness.build_report()
    return make_cyclonedx_download(report, "readiness")
