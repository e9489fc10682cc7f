"""Creates the service of the private CAs."""

from __future__ import annotations

from acme_manager.server.services.core import CoreServices
from acme_manager.server.services.features.private_ca.administration import PrivateCaService
from acme_manager.server.services.features.private_ca.recovered_revocations import RecoveredRevocationHandler
from acme_manager.server.services.features.private_ca.revalidation import CertificateRevalidator
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.runtime.dependencies import NodeDeps


def build_private_ca_service(deps: NodeDeps, core: CoreServices, impact: ImpactAnalyzer) -> PrivateCaService:
    """Create the service. Its background tasks are registered later, because they need the PKI engine."""
    orders = core.orders
    revocation = core.revocation
    return PrivateCaService(
        deps=deps,
        store=orders.store,
        take_over=orders.take_over,
        revocations=revocation.actions,
        pending_revocations=revocation.pending,
        unrevoked=revocation.unrevoked,
        restore_reviews=core.restore_reviews,
        impact=impact,
        recovered_revocations=RecoveredRevocationHandler(
            deps=deps,
            take_over=orders.take_over,
            revocations=revocation.actions,
            unrevoked=revocation.unrevoked,
            revoked_serials=revocation.revoked,
            archive=revocation.archive,
            restore_reviews=core.restore_reviews,
        ),
        revalidator=CertificateRevalidator(
            deps=deps,
            store=orders.store,
            versions=revocation.versions,
            reports=core.host_reports,
            revoked=revocation.revoked,
            crls=core.renewal.crls,
        ),
    )
