"""Alerts for certificates of private CAs that have identities beyond their record."""

from __future__ import annotations

from collections.abc import Iterator

from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.titles import build_certificate_page_url
from acme_manager.service_manager import adapt_server_commands
from acme_manager.services.certificates.identity_scan import IdentityReport


def identity_alerts(report: IdentityReport) -> Iterator[Alert]:
    """Yield one alert for each listed certificate, and one for all others. Only administrators may see them."""
    entry = get_runbook_entry("identities")
    for finding in report.findings:
        facts = (
            f"The certificate with the serial number {finding.serial} from the issuer {finding.issuer} also certifies "
            f"{finding.identities}. It is valid until {finding.expires:%-d %b %Y}."
        )
        yield Alert(
            key=f"identities {finding.issuer} {finding.serial}",
            severity=Severity.BAD,
            title=entry.format_title(finding.key),
            detail=f"{facts} {entry.alert_advice}",
            page=build_certificate_page_url(CertificateId.from_key(finding.key)),
            cause="identities",
            runbook_key="identities",
        )
    unlisted = report.total - len(report.findings)
    if unlisted:
        command = adapt_server_commands("`journalctl -u acme-manager -g 'unrequested identities'`")
        yield Alert(
            key="identities",
            severity=Severity.BAD,
            title=entry.format_title(f"{unlisted:,} more certificates"),
            detail=f"The leader's log lists all affected certificates: {command}. {entry.alert_advice}",
            cause="identities",
            runbook_key="identities",
        )
