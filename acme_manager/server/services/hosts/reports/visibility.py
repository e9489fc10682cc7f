"""Decides which hosts, and which of their certificates, a viewer may see."""

from __future__ import annotations

from acme_manager.domain.access.filter import CertificateAccessFilter, Owner, OwnerData
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.state.state import ClusterState


def select_visible_certificates(
    state: ClusterState, host: HostReport, access: CertificateAccessFilter
) -> tuple[InstalledCertificate, ...] | None:
    """Return a host's visible certificates; None if the host is not visible.

    A viewer who sees only some of an owner's certificates sees the hosts that have these certificates.
    """
    if not access.covers(Owner(host.owner)):
        return None
    reported = host.report.certificates
    if access.covers(OwnerData(host.owner)):
        return reported
    visible = (installed for installed in reported if is_certificate_visible(state, host.owner, installed, access))
    return tuple(visible) or None


def is_certificate_visible(
    state: ClusterState, owner: str, installed: InstalledCertificate, access: CertificateAccessFilter
) -> bool:
    """Return True if a filter covers an installed certificate, as stored or else as the host reports it."""
    certificate = state.certificates.get(installed.build_certificate_key(owner))
    return access.covers(
        certificate or Certificate(owner=owner, issuer=installed.issuer, domain=installed.domain, name=installed.name)
    )
