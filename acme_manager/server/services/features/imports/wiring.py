"""Creates the services for imported certificates."""

from __future__ import annotations

import attrs

from acme_manager.server.services.access.restricted_keys import RestrictedKeys
from acme_manager.server.services.core import CoreServices
from acme_manager.server.services.features.imports.automation import RenewalAutomation
from acme_manager.server.services.features.imports.csrs import CsrService
from acme_manager.server.services.features.imports.importer import CertificateImporter
from acme_manager.server.services.features.imports.keys import ImportKeyFinder
from acme_manager.server.services.features.imports.orders import ManualOrders
from acme_manager.server.services.features.imports.review import ImportReviewer
from acme_manager.server.services.features.imports.targets import ImportTargets
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ImportServices:
    """The services for imported certificates."""

    importer: CertificateImporter
    csrs: CsrService
    automation: RenewalAutomation
    orders: ManualOrders


def build_import_services(deps: NodeDeps, core: CoreServices, analyzer: ImpactAnalyzer) -> ImportServices:
    """Create the services on top of the certificate actions."""
    certificates = core.certificates.actions
    authorization = core.certificates.authorization
    store = core.orders.store
    csrs = core.orders.pending_csrs
    key_reuse = core.orders.key_reuse
    revoked = core.revocation.revoked
    orders = ManualOrders(deps, store, csrs)
    targets = ImportTargets(
        deps=deps, certificates=certificates, store=store, authorization=authorization, orders=orders, pending_csrs=csrs
    )
    reviewer = ImportReviewer(
        deps=deps,
        analyzer=analyzer,
        edit_harms=core.orders.edit_harms,
        key_reuse=key_reuse,
        version_checker=core.orders.version_checker,
        revoked=revoked,
    )
    return ImportServices(
        importer=CertificateImporter(
            deps=deps,
            targets=targets,
            keys=ImportKeyFinder(csrs=csrs, versions=core.revocation.versions, restricted_keys=RestrictedKeys(deps)),
            reviewer=reviewer,
            orders=orders,
            revoked=revoked,
            authorization=authorization,
            store=store,
            pending_csrs=csrs,
            open_orders=core.orders.open_orders,
            attempts=core.orders.attempts,
            audit=core.certificate_audit,
        ),
        csrs=CsrService(deps=deps, targets=targets, store=csrs, key_reuse=key_reuse, revoked=revoked),
        automation=RenewalAutomation(
            deps=deps, certificates=certificates, authorization=authorization, edit_harms=core.orders.edit_harms
        ),
        orders=orders,
    )
