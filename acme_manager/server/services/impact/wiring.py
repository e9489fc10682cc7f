"""Creates the impact analyzer."""

from __future__ import annotations

import attrs

from acme_manager.common.ports.acme_clients import AcmeClientQueries
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.activity.fetches import CertificateFetchLog
from acme_manager.server.services.deployments.collector import DeploymentCollector
from acme_manager.server.services.deployments.downloads import DownloadedCopies
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.token_users import TokenUsers
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.impact.edit_harms import EditHarmFinder
from acme_manager.server.services.impact.holders import HolderFinder
from acme_manager.server.services.impact.losses import CERTIFICATE_LOSSES
from acme_manager.server.services.impact.name_uses import NameUseFinder
from acme_manager.server.services.impact.side_effects import SideEffectFinder
from acme_manager.server.services.impact.token_dependents import TokenDependentFinder
from acme_manager.server.services.impact.updates import UpdateAnalyzer
from acme_manager.server.services.impact.version_check import VersionChecker
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ImpactServices:
    """The services that predict what a change would break."""

    analyzer: ImpactAnalyzer
    updates: UpdateAnalyzer
    token_dependents: TokenDependentFinder
    side_effects: SideEffectFinder


def build_impact_services(  # noqa: PLR0913 one parameter for each dependency
    deps: NodeDeps,
    downloads: DownloadedCopies,
    token_users: TokenUsers,
    authorization: CertificateAuthorizer,
    acme_clients: AcmeClientQueries,
    side_effects: SideEffectFinder,
    version_checker: VersionChecker,
    *,
    name_uses: NameUseFinder,
    revocations: RevocationService,
    reports: HostReportRegistry,
    fetches: CertificateFetchLog,
    deployments: DeploymentCollector,
) -> ImpactServices:
    """Build the impact analyzer."""
    deps.collections.open(CERTIFICATE_LOSSES)  # before the leader loads the collections
    holders = HolderFinder(
        deployments=deployments,
        reports=reports,
        downloads=downloads,
        clock=deps.clock,
        token_users=token_users,
        authorization=authorization,
        acme_clients=acme_clients,
    )
    token_dependents = TokenDependentFinder(
        deps=deps, holders=holders, token_users=token_users, acme_clients=acme_clients, reports=reports, fetches=fetches
    )
    analyzer = ImpactAnalyzer(
        deps=deps,
        holders=holders,
        token_dependents=token_dependents,
        reports=reports,
        downloads=downloads,
        revocations=revocations,
        fetches=fetches,
        side_effects=side_effects,
        version_checker=version_checker,
    )
    edit_harms = EditHarmFinder(
        deps=deps, reports=reports, downloads=downloads, name_uses=name_uses, version_checker=version_checker
    )
    updates = UpdateAnalyzer(
        deps=deps,
        analyzer=analyzer,
        holders=holders,
        name_uses=name_uses,
        edit_harms=edit_harms,
        side_effects=side_effects,
        token_dependents=token_dependents,
        version_checker=version_checker,
        revocations=revocations,
    )
    return ImpactServices(
        analyzer=analyzer,
        updates=updates,
        token_dependents=token_dependents,
        side_effects=side_effects,
    )
