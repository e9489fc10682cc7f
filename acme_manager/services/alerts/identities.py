"""Alerts for certificates of private CAs that have identities beyond their record."""

from __future__ import annotations

from collections.abc import Iterator

from acme_manager.domain.alerts import Trouble
from acme_manager.domain.certificate import CertificateId
from acme_manager.domain.condition import Tone
from acme_manager.domain.runbook import entry_of
from acme_manager.domain.titles import of_certificate
from acme_manager.services.certificates.identity_scan import IdentityReport


def identity_alerts(report: IdentityReport) -> Iterator[Trouble]:
    """Yield one alert for each listed certificate, and one for all others. Only administrators may see them."""
    entry = entry_of("identities")
    for finding in report.findings:
        facts = (
            f"The certificate with the serial number {finding.serial} from the issuer {finding.issuer} also certifies "
            f"{finding.identities}. It is valid until {finding.expires:%-d %b %Y}."
        )
        yield Trouble(
            key=f"identities {finding.issuer} {finding.serial}",
            tone=Tone.BAD,
            title=entry.about(finding.key),
            detail=f"{facts} {entry.standing}",
            page=of_certificate(CertificateId.from_key(finding.key)),
            cause="identities",
            runbook_key="identities",
        )
    unlisted = report.total - len(report.findings)
    if unlisted:
        command = "journalctl -u acme-manager -g 'unrequested identities'"
        yield Trouble(
            key="identities",
            tone=Tone.BAD,
            title=entry.about(f"{unlisted:,} more certificates"),
            detail=f"The leader's log lists all affected certificates: `{command}`. {entry.standing}",
            cause="identities",
            runbook_key="identities",
        )
