"""Converts host reports that have only sentences: from before format 32, or too large to include their facts."""

from __future__ import annotations

import attrs

from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.hosts.legacy_reports import translate_manual_step, translate_probe_message


def convert_host_report(report: AgentHostReport) -> AgentHostReport:
    """Return a report with the faults and manual steps that its sentences describe."""
    certificates = tuple(map(_add_faults, report.certificates))
    if certificates != report.certificates:
        report = attrs.evolve(report, certificates=certificates)
    if report.undone and not report.manual_steps:
        report = attrs.evolve(report, manual_steps=tuple(map(translate_manual_step, report.undone)))
    return report


def _add_faults(installed: InstalledCertificate) -> InstalledCertificate:
    """Only the certificate's own probe gets faults: the probes of its services are merely displayed."""
    served = installed.served
    if served is None or served.faults or not served.why:
        return installed
    faults = translate_probe_message(served.why, ok=served.ok)
    return attrs.evolve(installed, served=attrs.evolve(served, faults=faults)) if faults else installed
