"""Collects the places where a certificate is deployed. Pages, the API and previews all read this list."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from typing import Protocol

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.identity import list_version_keys
from acme_manager.domain.deployments.assumed import DownloadStatus
from acme_manager.domain.deployments.deployment import Deployment
from acme_manager.domain.endpoints.automatic_rules import is_explained_by_site_host
from acme_manager.domain.endpoints.endpoint import AutomaticEndpoint
from acme_manager.domain.endpoints.status import EndpointStatus
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.domain.relations import Relation
from acme_manager.server.services.deployments.downloads import DownloadedCopies
from acme_manager.server.services.deployments.entries import (
    build_acme_client_deployment,
    build_endpoint_deployment,
    build_host_deployment,
)
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.runtime.dependencies import NodeDeps


class MonitoredEndpoints(Protocol):
    """What deployments and the impact analysis need to know about monitored endpoints."""

    def list_statuses_of_certificate(self, certificate_key: str) -> Iterable[EndpointStatus]:
        """Return the manual endpoints that serve a managed certificate, or should serve it."""

    def list_automatic_statuses(self, certificate_key: str) -> Iterable[EndpointStatus]:
        """Return the automatic endpoints for the names of a certificate."""

    def get_last_status(self, key: str) -> EndpointStatus | None:
        """Return the result of an endpoint's last check, with the health at this moment."""


class Place(msgspec.Struct, frozen=True, kw_only=True):
    """A deployment, and the records that it comes from. A monitored copy has both `download` and `endpoint`."""

    deployment: Deployment
    holding: tuple[HostReport, InstalledCertificate] | None = None
    download: DownloadStatus | None = None
    endpoint: EndpointStatus | None = None

    @property
    def held_versions(self) -> Mapping[str, datetime | None]:
        """The deployment's versions, and a downloaded version that the monitored address does not serve yet."""
        downloaded = self.download.deployment.versions if self.download else {}
        return {**self.deployment.versions, **downloaded}


@attrs.frozen(kw_only=True, eq=False, repr=False)
class DeploymentCollector:
    """Lists each place of a certificate once, however many records describe the place. Works on every node."""

    deps: NodeDeps
    reports: HostReportRegistry
    downloads: DownloadedCopies
    endpoints: MonitoredEndpoints

    async def list_places(self, certificate: Certificate) -> list[Place]:
        """Return all places, also of a deleted certificate. Offline hosts count: their services keep running."""
        hosts = [
            Place(deployment=build_host_deployment(host, installed, certificate), holding=(host, installed))
            async for host, installed in CooperativeIterator(self.reports.list_holdings(certificate))
        ]
        return hosts + await self.list_places_without_agent(certificate)

    async def list_places_without_agent(
        self, certificate: Certificate, includes_endpoint: Callable[[EndpointStatus], bool] = lambda _status: True
    ) -> list[Place]:
        """Return the ACME client, the downloads and the endpoints, for a caller that pages through the hosts."""
        now = self.deps.clock.now()
        places = []
        if certificate.renewer is Renewer.CLIENT and self.deps.state.certificates.get(certificate.key) is not None:
            places.append(Place(deployment=build_acme_client_deployment(certificate, now)))
        related = filter(None, map(self.endpoints.get_last_status, await self._list_endpoint_keys(certificate)))
        statuses = [status for status in related if not status.endpoint.is_automatic]
        statuses += await self._list_automatic_endpoints(certificate)
        endpoints = {
            status.endpoint.key: Place(deployment=build_endpoint_deployment(status, certificate), endpoint=status)
            async for status in CooperativeIterator(statuses)
            if includes_endpoint(status)
        }
        for download in self.downloads.list_statuses(certificate, now):
            endpoint = endpoints.pop(download.deployment.endpoint_key, None)
            if endpoint is None:
                places.append(Place(deployment=download.deployment, download=download))
            else:
                places.append(_merge_monitored_copy(download, endpoint))
        return [*places, *endpoints.values()]

    async def _list_automatic_endpoints(self, certificate: Certificate) -> list[EndpointStatus]:
        """Return the automatic endpoints that add to the hosts: a fault, a second certificate, or a hostless site."""
        statuses = self.endpoints.list_automatic_statuses(certificate.key)
        if not self.reports.count_hosts_with_certificate(certificate.id):
            return [status for status in statuses if not status.is_checked_only_on_host]
        return [
            status
            async for status in CooperativeIterator(statuses)
            if status.describe_second_certificate(certificate) or not self._is_shown_by_host(status, certificate)
        ]

    def _is_shown_by_host(self, status: EndpointStatus, certificate: Certificate) -> bool:
        """Return True if an automatic endpoint has no problem, or the row of its site's host shows every problem."""
        problems = status.state.problems
        if not (problems and isinstance(status.endpoint, AutomaticEndpoint)):
            return not problems
        for host in self.reports.reports_of_host(certificate.owner, status.endpoint.site_host):
            for installed in host.report.certificates:
                if installed.build_certificate_key(host.owner) != certificate.key:
                    continue
                if installed.lacks_chain or self.reports.deployment_state(host, installed, certificate).needs_attention:
                    return all(is_explained_by_site_host(problem.code, status, installed) for problem in problems)
        return False

    async def _list_endpoint_keys(self, certificate: Certificate) -> list[str]:
        """Return the endpoints that should serve a certificate, or have served a version under any ID."""
        keys = {status.endpoint.key for status in self.endpoints.list_statuses_of_certificate(certificate.key)}
        for name in (certificate.key, *list_version_keys(certificate)):
            keys.update(await self.deps.references.find_keys(Relation.ENDPOINT_SERVES_CERTIFICATE, name))
        return sorted(keys)


def _merge_monitored_copy(download: DownloadStatus, endpoint: Place) -> Place:
    """Return one place for a download and its address. What a handshake has shown replaces what is assumed."""
    observed = endpoint.deployment
    deployment = replace(
        download.deployment,
        evidence=observed.evidence,
        last_seen=observed.last_seen,
        versions=observed.versions,
        service=observed.place,
        actor="",
    )
    return replace(endpoint, deployment=deployment, download=download)
