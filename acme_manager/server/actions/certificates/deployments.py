"""Lists the places where a certificate is deployed, each with its status, for the API and the web UI."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import msgspec
from msgspec.structs import replace

from acme_manager.common.util.paging import Page, PageRequest, SortKey, select_page
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.titles import build_host_page_url
from acme_manager.domain.deployments.deployment import Deployment, PlaceKind
from acme_manager.domain.endpoints.status import HOST_ONLY_LABEL, EndpointStatus
from acme_manager.domain.health.status import Status, describe_client_copy, describe_download, describe_health
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.endpoints import is_visible_deployment
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.deployments.collector import Place
from acme_manager.server.services.deployments.entries import (
    build_host_deployment,
)
from acme_manager.server.services.hosts.status.catalogue import get_deployment_sort_key
from acme_manager.server.services.hosts.status.evaluator import HostDeployment
from acme_manager.server.services.hosts.status.row import HostRow
from acme_manager.server.services.monitoring.catalogue.views import CatalogueEntry

_BEFORE_HOSTS = 0
_AMONG_HOSTS = 1
_AFTER_HOSTS = 2


class DeploymentRow(msgspec.Struct, frozen=True, kw_only=True):
    """A deployment with its status. `page` is the page of a host or an endpoint, relative to `/ui/`."""

    deployment: Deployment
    status: Status
    page: str = ""
    on_host: HostDeployment | None = None
    service_rows: Sequence[DeploymentRow] = ()  # of a host whose agent names its services

    def has_current_version(self, certificate: Certificate) -> bool:
        """Return True if the place has the certificate's current version."""
        return self.deployment.serial == certificate.serial_number


async def query_deployments(viewer: Viewer, entry: CatalogueEntry, request: PageRequest) -> Page[DeploymentRow]:
    """Return a page of the places of a visible certificate, problems first. Raises InvalidRequest for a wrong cursor.

    A certificate can have thousands of hosts, so only the hosts on the page are converted.
    """

    def get_sort_key(row: DeploymentRow | HostRow) -> SortKey:
        if isinstance(row, HostRow):
            return _AMONG_HOSTS, *get_deployment_sort_key(row, entry.key)
        severity = row.status.severity
        section = _BEFORE_HOSTS if severity.needs_attention else _AFTER_HOSTS
        return section, severity.rank, row.deployment.place, row.deployment.kind.value, row.deployment.actor

    others = sorted(await _list_rows_without_agent(viewer, entry), key=get_sort_key)
    hosts = await current_services().hosts.catalogue.list_rows_with_certificate(entry.key)
    problem_count = sum(row.status.severity.needs_attention for row in others)
    rows: list[DeploymentRow | HostRow] = [*others[:problem_count], *hosts, *others[problem_count:]]
    page = select_page(rows, get_sort_key, request)
    automatic = (
        () if viewer.public else current_services().features.endpoints.registry.list_automatic_statuses(entry.key)
    )
    reason = _describe_unchecked_names(automatic)
    return page.convert_rows(
        lambda row: _build_host_row(row, entry.certificate, reason) if isinstance(row, HostRow) else row
    )


def describe_second_certificates(viewer: Viewer, certificate: Certificate) -> list[str]:
    """Return a sentence for each visible endpoint that serves an unmanaged certificate beside a managed one."""
    registry = current_services().features.endpoints.registry
    statuses = (
        *registry.list_statuses_of_certificate(certificate.key),
        *registry.list_automatic_statuses(certificate.key),
    )
    visible = (status for status in statuses if is_visible_deployment(viewer, certificate.key, status))
    return sorted(filter(None, (status.describe_second_certificate(certificate) for status in visible)))


async def _list_rows_without_agent(viewer: Viewer, entry: CatalogueEntry) -> list[DeploymentRow]:
    places = await current_services().deployments.list_places_without_agent(
        entry.certificate, partial(is_visible_deployment, viewer, entry.key)
    )
    return [
        DeploymentRow(
            deployment=place.deployment,
            status=_describe_place(place, entry),
            page=place.endpoint.endpoint.page if place.endpoint else "",
        )
        for place in places
        if not viewer.public or place.deployment.kind is PlaceKind.ACME_CLIENT
    ]


def _describe_place(place: Place, entry: CatalogueEntry) -> Status:
    """Return the status of a place. A monitored copy has its endpoint's status, unless only the copy has a problem."""
    statuses = []
    if place.deployment.kind is PlaceKind.ACME_CLIENT:
        statuses.append(describe_client_copy(entry.own_condition))
    if place.endpoint is not None:
        statuses.append(_describe_endpoint(place.endpoint, entry.certificate))
    if place.download is not None:
        statuses.append(describe_download(place.download))
    return next((status for status in statuses if status.severity.needs_attention), statuses[0])


def _describe_endpoint(endpoint: EndpointStatus, certificate: Certificate) -> Status:
    status = describe_health(endpoint.health)
    second_certificate = endpoint.describe_second_certificate(certificate)
    if second_certificate and not status.severity.needs_attention:
        return replace(status, reason="Also serves another certificate", message=second_certificate)
    if status.severity is Severity.QUIET:
        gaps = [endpoint.state.error, *endpoint.state.skipped_parts]
        status = replace(status, message=next(filter(None, gaps), ""))
    return status


def _describe_unchecked_names(automatic: Sequence[EndpointStatus]) -> str:
    """Return a few words for the rows of hosts, if the server has had no valid handshake for a name on any port."""
    checked = {status.endpoint.host for status in automatic if not status.is_checked_only_on_host}
    if all(status.endpoint.host in checked for status in automatic):
        return ""
    return "Some names checked only on the host" if checked else HOST_ONLY_LABEL


def _build_host_row(host: HostRow, certificate: Certificate, reason: str) -> DeploymentRow:
    on_host = host.status.deployments_by_key[certificate.key]
    row = _build_row_for_state(host, on_host, certificate, reason)
    if not on_host.installed.services:
        return row
    service_rows = [_build_row_for_state(host, state, certificate, reason) for state in on_host.list_service_states()]
    return replace(row, service_rows=service_rows)


def _build_row_for_state(
    host: HostRow, on_host: HostDeployment, certificate: Certificate, reason: str
) -> DeploymentRow:
    return DeploymentRow(
        deployment=build_host_deployment(host.report, on_host.installed, certificate),
        status=Status(on_host.severity, on_host.label, reason if on_host.severity is Severity.GOOD else ""),
        page=build_host_page_url(host.status.owner, host.status.name),
        on_host=on_host,
    )
