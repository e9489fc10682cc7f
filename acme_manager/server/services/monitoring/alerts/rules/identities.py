"""Alerts for certificates of private CAs that have identities beyond their record."""

from __future__ import annotations

from collections.abc import Iterator

from acme_manager.common.util.service_manager import adapt_server_command
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.titles import build_certificate_page_url
from acme_manager.server.services.monitoring.alerts.system import SystemAlertContext


def find_unrequested_identities(context: SystemAlertContext) -> Iterator[Problem]:
    """Yield one problem for each listed certificate, and one for all others. Each needs its own revocation."""
    report = context.identity_reports.latest()
    for finding in report.findings:
        facts = (
            f"The certificate with the serial number {finding.serial} from the issuer {finding.issuer} also certifies "
            f"{finding.identities}. It is valid until {finding.expires:%-d %b %Y}."
        )
        yield Problem(
            key=f"identities {finding.issuer} {finding.serial}",
            code="identities",
            severity=Severity.BAD,
            names=(finding.key,),
            arguments={"CERTIFICATE": finding.key},
            reason=facts,
            fix=Fix(build_certificate_page_url(CertificateId.from_key(finding.key))),
        )
    unlisted = report.total - len(report.findings)
    if unlisted:
        command = adapt_server_command("journalctl -u acme-manager -g 'unrequested identities'")
        yield Problem(
            key="identities",
            code="identities",
            severity=Severity.BAD,
            names=(f"{unlisted:,} more certificates",),
            reason=f"The leader's log lists all affected certificates: `{command}`.",
        )
