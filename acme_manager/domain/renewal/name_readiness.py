"""Splits the findings of a renewal test by name."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import Identifier
from acme_manager.domain.orders.validation_advice import LOST_NAME_FAULTS, Http01Fault
from acme_manager.domain.renewal.name_history import NameReadiness
from acme_manager.domain.renewal.renewal_tests import CHALLENGE_TYPES, VALIDATION_CHECKS
from acme_manager.domain.request_bodies import PreflightResult

_ELSEWHERE_FAULTS = LOST_NAME_FAULTS | {Http01Fault.SITE_MOVED}


def judge_names(identifiers: Iterable[Identifier], findings: Iterable[PreflightResult]) -> dict[str, NameReadiness]:
    """Return the readiness of each name for which the test was conclusive. A wildcard is tested at its base name."""
    findings_by_name = defaultdict[str, list[PreflightResult]](list)
    for finding in findings:
        if finding.check in VALIDATION_CHECKS:
            for name in finding.names:
                findings_by_name[name].append(finding)
    readiness: dict[str, NameReadiness] = {}
    for identifier in identifiers:
        own_findings = [*findings_by_name[str(identifier)], *findings_by_name[identifier.base]]
        result = _judge_name(own_findings)
        if result is not NameReadiness.UNKNOWN:
            readiness[str(identifier)] = result
    return readiness


def _judge_name(findings: Sequence[PreflightResult]) -> NameReadiness:
    failures = [finding for finding in findings if finding.ok is False]
    if any(failure.runbook_key in _ELSEWHERE_FAULTS for failure in failures):
        return NameReadiness.ELSEWHERE
    if failures:
        return NameReadiness.FAULTY
    has_passed = any(
        finding.check in CHALLENGE_TYPES and (finding.ok or finding.has_passed_lookups) for finding in findings
    )
    return NameReadiness.READY if has_passed else NameReadiness.UNKNOWN


def exempt_missing_names(certificate: Certificate, findings: Sequence[PreflightResult]) -> list[PreflightResult]:
    """Return the findings as they affect the next renewal, which succeeds without the names that are missing now."""
    if not certificate.missing_names:
        return list(findings)
    issued_names = {name for item in certificate.issued_identifiers for name in (str(item), item.base)}
    exempted = []
    for finding in findings:
        names = tuple(name for name in finding.names if name in issued_names)
        if finding.check not in VALIDATION_CHECKS or names == finding.names:
            exempted.append(finding)
        elif names:
            exempted.append(replace(finding, names=names))
        elif finding.ok is False:
            detail = (
                f"{finding.detail.removesuffix('.')}. This does not stop the renewal, which leaves out a missing name"
            )
            exempted.append(PreflightResult(check=finding.check, ok=None, detail=detail, remedy=finding.remedy))
        else:
            exempted.append(replace(finding, names=()))
    return exempted
