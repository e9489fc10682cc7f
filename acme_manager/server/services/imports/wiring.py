"""Creates the services for imported certificates."""

from __future__ import annotations

import attrs

from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.imports.automation import RenewalAutomation
from acme_manager.server.services.imports.csrs import CsrService
from acme_manager.server.services.imports.importer import CertificateImporter
from acme_manager.server.services.imports.keys import ImportKeyFinder
from acme_manager.server.services.imports.review import ImportReviewer
from acme_manager.server.services.imports.targets import ImportTargets
from acme_manager.server.services.orders.issuing import IssuanceService
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ImportServices:
    """The services for imported certificates."""

    importer: CertificateImporter
    csrs: CsrService
    automation: RenewalAutomation


def build_import_services(
    deps: NodeDeps, issuing: IssuanceService, certificates: CertificateService, analyzer: ImpactAnalyzer
) -> ImportServices:
    """Create the services on top of the certificate actions."""
    targets = ImportTargets(deps=deps, certificates=certificates, store=issuing.store)
    orders = certificates.manual_orders
    versions = issuing.open_orders.revocations.versions
    revoked = versions.revoked
    keys = ImportKeyFinder(csrs=orders.csrs, versions=versions)
    reviewer = ImportReviewer(deps=deps, analyzer=analyzer, key_reuse=issuing.key_reuse)
    return ImportServices(
        importer=CertificateImporter(
            deps=deps, targets=targets, keys=keys, reviewer=reviewer, issuing=issuing, orders=orders, revoked=revoked
        ),
        csrs=CsrService(deps=deps, targets=targets, store=orders.csrs, key_reuse=issuing.key_reuse, revoked=revoked),
        automation=RenewalAutomation(deps=deps, certificates=certificates),
    )
