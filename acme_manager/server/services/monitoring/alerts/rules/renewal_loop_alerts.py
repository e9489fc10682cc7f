"""Reports the certificates that an ACME client renews in a loop."""

from __future__ import annotations

from collections.abc import Iterator

from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.visibility import Subject
from acme_manager.domain.certificates.titles import build_certificate_page_url, format_certificate_title
from acme_manager.server.services.monitoring.alerts.node_state import NodeState


def find_renewal_loops(state: NodeState) -> Iterator[Problem]:
    """Yield a problem for each certificate whose early renewals the ACME server has recently refused."""
    for certificate_key, address in state.sources.acme_clients.get_renewal_loops().items():
        certificate = state.cluster_state.certificates.get(certificate_key)
        if certificate is None:
            continue
        yield Problem(
            key=f"renewal loop {certificate.owner} {certificate.ref.uid}",
            code="renewal loop",
            subject=Subject(ref=certificate.ref, resource=certificate),
            names=(format_certificate_title(certificate),),
            reason=f"The client at {address} keeps renewing new certificates, so the server delays its orders.",
            fix=Fix(build_certificate_page_url(certificate.id), "View certificate"),
        )
