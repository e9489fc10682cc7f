"""Identifies the versions that a report names only by a digest.

The API accepts a report without a serial number. An agent sends one for a destination whose last delivery has only the
digest of the leaf's PEM text in the state file, and that digest is not in a bundled certificate's metadata. So the
leader looks up these digests in the stored certificate. The expiry of a version that is no longer stored stays unknown.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import attrs

from acme_manager.common.errors import CertificateNotFound, InvalidRequest, Unavailable
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.issued import parse_stored_previous_certificates
from acme_manager.domain.certificates.version import VersionIdentity, is_same_version
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.hosts.reports.record import HostReport, check_report_size
from acme_manager.server.services.state.state import ClusterState

_MAX_CONCURRENT_READS = 8


async def identify_reported_versions(
    state: ClusterState, store: CertificateStore, owner: str, report: AgentHostReport
) -> AgentHostReport:
    """Return the report with serial numbers and expiries, as far as the stored certificates are readable."""
    ids_by_key: dict[str, CertificateId] = {}
    for installed in report.certificates:
        if installed.serial or not installed.fingerprint:
            continue
        certificate = state.certificates.get(installed.build_certificate_key(owner))
        if certificate is not None and not is_same_version(installed.fingerprint, certificate):
            ids_by_key[certificate.key] = certificate.id
    if not ids_by_key:
        return report
    versions = await map_concurrently(
        partial(_read_versions, store), list(ids_by_key.values()), max_concurrency=_MAX_CONCURRENT_READS
    )
    versions_by_key = dict(zip(ids_by_key, versions, strict=True))
    certificates = tuple(
        _identify_version(installed, versions_by_key.get(installed.build_certificate_key(owner), ()))
        for installed in report.certificates
    )
    identified = attrs.evolve(report, certificates=certificates)
    try:
        check_report_size(HostReport(owner=owner, report=identified, at=0, size=0))
    except InvalidRequest:  # the additions must not get the report rejected
        return report
    return identified


async def _read_versions(store: CertificateStore, certificate_id: CertificateId) -> Sequence[VersionIdentity]:
    """Return the current and the earlier versions in a certificate's record."""
    versions = []
    with suppress(CertificateNotFound, Unavailable, ValueError):  # one damaged record must not block a host's reports
        stored = await store.read(certificate_id)
        versions.append(VersionIdentity.from_pem(stored.cert))
        for previous in parse_stored_previous_certificates(stored):
            leaf = VersionIdentity.from_pem(previous.cert)
            versions.append(attrs.evolve(leaf, fingerprint=previous.fingerprint or leaf.fingerprint))
    return versions


def _identify_version(installed: InstalledCertificate, versions: Sequence[VersionIdentity]) -> InstalledCertificate:
    for version in versions:
        if is_same_version(installed.fingerprint, version):
            return attrs.evolve(
                installed, fingerprint=version.fingerprint, serial=version.serial, not_after=version.not_after
            )
    return installed
