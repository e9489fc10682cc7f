"""Creates the search services."""

from __future__ import annotations

from collections.abc import Sequence

import attrs

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.server.services.core import CoreServices
from acme_manager.server.services.features.search.deleted import DeletedSearch
from acme_manager.server.services.features.search.revoked import RevokedSearch
from acme_manager.server.services.features.search.versions import VersionSearch
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.tables import LazyCertificateIndex


@attrs.frozen(kw_only=True, eq=False, repr=False)
class SearchServices:
    """The indexes that the global search needs besides the catalogue."""

    versions: VersionSearch
    deleted: DeletedSearch
    revoked: RevokedSearch
    wildcards: LazyCertificateIndex


def build_search_services(deps: NodeDeps, core: CoreServices) -> SearchServices:
    """Create the search services, which register their background loops."""
    return SearchServices(
        versions=VersionSearch(deps, core.revocation, core.certificates.deleted),
        deleted=DeletedSearch(deps, core.revocation, core.certificates.deleted),
        revoked=RevokedSearch(deps, core.audit),
        wildcards=LazyCertificateIndex(deps.state.certificates, _list_wildcards),
    )


def _list_wildcards(certificate: Certificate) -> Sequence[str]:
    return [name for name in collect_certificate_names(certificate.domain, certificate.san) if name.startswith("*.")]
