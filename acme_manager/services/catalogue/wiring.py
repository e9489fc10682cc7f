"""Creates the catalogues of certificates and hosts, and registers the background tasks."""

from __future__ import annotations

import attrs

from acme_manager.services.activity.wiring import ActivityServices
from acme_manager.services.catalogue.catalogue import Catalogue, CurrentRows
from acme_manager.services.catalogue.certificate_metrics import CertificateMetrics
from acme_manager.services.catalogue.hosts import Hosts
from acme_manager.services.renewal.plans import Plans
from acme_manager.services.runtime.dependencies import Base


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CatalogueServices:
    """The services that list and count certificates and hosts."""

    catalogue: Catalogue
    hosts: Hosts
    certificate_metrics: CertificateMetrics


def make_catalogue(base: Base, activity: ActivityServices, plans: Plans) -> CatalogueServices:
    """Build the catalogues of certificates and hosts, and register their background tasks."""
    state = base.state
    clock = base.clock
    reports = activity.reports
    catalogue = Catalogue(CurrentRows(base, plans, reports))
    base.duties.follow(catalogue.following)
    base.duties.always.run(catalogue.run)
    return CatalogueServices(
        catalogue=catalogue,
        hosts=Hosts(state=state, catalogue=catalogue, reports=reports, plans=plans, clock=clock),
        certificate_metrics=CertificateMetrics(base.ring, state, activity.counters, plans, reports, clock),
    )
