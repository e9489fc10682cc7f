"""Converts host reports that have only sentences: from before format 32, or too large to include their facts."""

from __future__ import annotations

import attrs

from acme_manager.domain.hosts.facts import ManualStep, ManualStepCode
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.hosts.legacy_reports import translate_probe_message
from acme_manager.domain.hosts.report_phrases import (
    FAILED_RELOAD_ERROR,
    MISSING_CHAIN_WARNING,
    NO_LONGER_LISTED_ERROR,
    OLDER_VERSION_ERROR,
)

_UNRECOGNIZED = "unrecognized"  # the code of a translated step without a known phrase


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


def translate_manual_step(message: str) -> ManualStep:
    """Return the facts of a step in the form `IDENTITY: REASON` or `ACTION IDENTITY: ERROR`."""
    subject, _, reason = message.partition(": ")
    action, _, certificate = subject.rpartition(" ")
    code = _UNRECOGNIZED
    if NO_LONGER_LISTED_ERROR in reason and not action:
        code = ManualStepCode.NOT_LISTED
    elif MISSING_CHAIN_WARNING in reason:
        code = ManualStepCode.MISSING_CHAIN
    elif reason.startswith(OLDER_VERSION_ERROR) and action:
        code = ManualStepCode.OLDER_VERSION
    elif reason.startswith(FAILED_RELOAD_ERROR) and not action:
        code = ManualStepCode.RELOAD_FAILED
    return ManualStep(code=code, certificate=certificate, action=action, topic=subject, message=message)
