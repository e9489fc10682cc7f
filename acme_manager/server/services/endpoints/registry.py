"""Every node's view of the monitored endpoints: their statuses, their alerts, and their effect on certificates."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from datetime import datetime
from operator import attrgetter

from msgspec.structs import replace

from acme_manager.common.errors import AccessDenied, NotFound
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator, temporarily_append
from acme_manager.domain.access.filter import CertificateAccessFilter, ServedName
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.cluster import formats
from acme_manager.domain.endpoints.certificate_rules import has_current_serial
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.domain.endpoints.state import (
    FAILURES_BEFORE_ALERT,
    EndpointEvidence,
    EndpointProblemCode,
    EndpointState,
)
from acme_manager.domain.endpoints.status import (
    EndpointStatus,
    build_endpoint_alert_key,
    build_endpoint_reason,
    evaluate_endpoint,
    list_unmonitored_names,
)
from acme_manager.domain.health.health import HealthReason
from acme_manager.domain.relations import Relation
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues, Writes
from acme_manager.server.services.collections.layouts import Grouped, GrowingShards
from acme_manager.server.services.runtime.dependencies import NodeDeps

ENDPOINTS = Declaration[MonitoredEndpoint](
    kind=keys.ENDPOINTS,
    title="Endpoints",
    entry_type=MonitoredEndpoint,
    layout=Grouped(lambda key: key.partition("/")[0], wrapper="endpoints"),
    sharing=ShareValues("endpoint/"),
    retention=Retention("Until deleted"),
    references={
        Relation.ENDPOINT_CHECKED_BY_HOST: lambda _key, endpoint: (
            [f"{endpoint.owner}/{endpoint.agent}"] if endpoint.agent else []
        ),
        Relation.ENDPOINT_EXPECTS_CERTIFICATE: lambda _key, endpoint: [endpoint.certificate],
        Relation.ENDPOINT_OF_TEAM: lambda _key, endpoint: [endpoint.owner],
    },
    first_format=formats.MONITORED_ENDPOINTS,
    label=lambda _key, endpoint: endpoint.qualified_title,
)
ENDPOINT_RESULTS = Declaration[EndpointState](
    kind=keys.ENDPOINT_RESULTS,
    title="Results of endpoint checks",
    entry_type=EndpointState,
    layout=GrowingShards(),
    sharing=ShareValues("endpoint-state/"),
    retention=Retention("Until the next check, or until the endpoint is deleted"),
    references={
        Relation.ENDPOINT_SERVES_CERTIFICATE: lambda _key, state: [
            name for served in state.certificates for name in (served.managed, served.version_key)
        ]
    },
    writes=Writes.PERIODIC,
    first_format=formats.COLLECTIONS,
    merge=lambda stored, shared: max(shared, stored, key=attrgetter("checked_at")),
    significant_part=lambda state: replace(
        state, due_at=0, checked_at=0, failures=min(state.failures, FAILURES_BEFORE_ALERT)
    ),
    is_optional=True,
)


class EndpointRegistry:
    """Holds the endpoints and their states, both by the key `OWNER/ID`."""

    def __init__(self, deps: NodeDeps) -> None:
        self._deps = deps
        self.settings = deps.collections.open(ENDPOINTS)
        self.results = deps.collections.open(ENDPOINT_RESULTS)
        self.endpoints = self.settings.table
        self.states = self.results.table
        self._statuses: dict[str, EndpointStatus] = {}  # by ID
        self._problem_ids: set[str] = set()
        self._ids_by_certificate: dict[str, set[str]] = {}
        self._certificate_listeners: list[Callable[[str], None]] = []
        self.endpoints.add_listener(self._update_status)
        self.states.add_listener(self._update_status)

    def watch_changes(self, listener: Callable[[str], None]) -> AbstractContextManager[None]:
        """Call `listener` with the key of each managed certificate whose endpoints change, while the block runs."""
        return temporarily_append(listener, self._certificate_listeners)

    def is_accessible(self, endpoint: MonitoredEndpoint, access: CertificateAccessFilter) -> bool:
        """Return True if the access covers all resources of the endpoint."""
        return all(map(access.covers, self.list_resources(endpoint)))

    def list_resources(self, endpoint: MonitoredEndpoint) -> tuple[Certificate | ServedName, ...]:
        """Return the endpoint's name, and its expected certificate if that exists."""
        expected = self._deps.state.certificates.get(endpoint.certificate)
        return (endpoint.served_name,) if expected is None else (endpoint.served_name, expected)

    def require_access(self, endpoint: MonitoredEndpoint, access: CertificateAccessFilter) -> None:
        """Raise AccessDenied if a caller's restrictions exclude an endpoint's name, or its saved settings."""
        if not access.covers(endpoint.served_name):
            raise AccessDenied(
                "your access is restricted to other names than this endpoint's: use a token for its name"
            )
        saved = self.endpoints.get(endpoint.key)
        if saved is not None and not self.is_accessible(saved, access):
            raise AccessDenied(
                "this endpoint monitors a certificate outside your access: use a token for that certificate"
            )

    def get_status(self, access: CertificateAccessFilter, endpoint_id: str) -> EndpointStatus:
        """Return an endpoint's status. Raises StillStarting, and NotFound also for a hidden endpoint."""
        self.settings.require_loaded()
        for status in self._iter_statuses([endpoint_id], self._deps.clock.now()):
            if self.is_accessible(status.endpoint, access):
                return status
        raise NotFound("the endpoint is not monitored, or you lack permission to view it: check the list of endpoints")

    def count_of_owner(self, owner: str) -> int:
        """Return the number of an owner's endpoints."""
        return self.endpoints.page_of_owner(owner, slice(0))[1]

    def get_last_status(self, key: str) -> EndpointStatus | None:
        """Return the result of an endpoint's last check, with the health at this moment."""
        return self._get_current_status(key.rpartition("/")[2], self._deps.clock.now())

    def iter_all_statuses(self) -> Iterator[EndpointStatus]:
        """Yield the statuses of all owners, in no particular order. The caller may wait between items."""
        return self._iter_statuses(self._statuses, self._deps.clock.now())

    async def list_statuses(self, access: CertificateAccessFilter) -> list[EndpointStatus]:
        """Return the visible statuses, in no particular order. Raises StillStarting."""
        self.settings.require_loaded()
        statuses = CooperativeIterator(self.iter_all_statuses())
        return [status async for status in statuses if self.is_accessible(status.endpoint, access)]

    def list_statuses_of_certificate(self, certificate_key: str) -> list[EndpointStatus]:
        """Return the endpoints that serve a managed certificate, or should serve it. Health results may be old."""
        endpoint_ids = sorted(self._ids_by_certificate.get(certificate_key, ()))
        return [self._statuses[endpoint_id] for endpoint_id in endpoint_ids]

    def list_current_statuses_of_certificate(self, certificate_key: str) -> list[EndpointStatus]:
        """Like `list_statuses_of_certificate`, with the health at this moment."""
        return list(self._iter_statuses(self._ids_by_certificate.get(certificate_key, ()), self._deps.clock.now()))

    def list_health_reasons(self, certificate: Certificate) -> list[HealthReason]:
        """Return the problems that a managed certificate has at its endpoints."""
        return [
            build_endpoint_reason(status.endpoint, problem, self._deps.clock.now())
            for status in self.list_statuses_of_certificate(certificate.key)
            for problem in status.state.problems
            if problem.certificate == certificate.key
        ]

    def verify_certificate(self, certificate: Certificate) -> EndpointEvidence:
        """Return what a certificate's endpoints show about the deployment of its current version."""
        statuses = self.list_statuses_of_certificate(certificate.key)
        statuses = [status for status in statuses if status.is_deployment_of(certificate.key)]
        if not statuses:
            return EndpointEvidence.NONE
        if not all(status.state.is_complete for status in statuses):
            return EndpointEvidence.NOT_CHECKED
        if list_unmonitored_names(certificate, statuses):
            return EndpointEvidence.NAMES_MISSING
        for status in statuses:
            is_current = all(has_current_serial(certificate, served.serial) for served in status.state.certificates)
            if status.state.problems or not is_current:
                return EndpointEvidence.INSUFFICIENT
        return EndpointEvidence.VERIFIED

    def iter_problem_statuses(self) -> Iterator[EndpointStatus]:
        """Return the statuses of all endpoints that have a problem."""
        return self._iter_statuses(sorted(self._problem_ids), self._deps.clock.now())

    async def list_unverified_alert_keys(self) -> set[str]:
        """Return the keys of alerts that may be missing only because an endpoint has no result yet."""
        statuses = CooperativeIterator(tuple(self._statuses.values()))
        owners = {status.endpoint.owner async for status in statuses if not status.state.has_result}
        return {build_endpoint_alert_key(code, owner) for owner in owners for code in EndpointProblemCode}

    def _iter_statuses(self, endpoint_ids: Iterable[str], now: datetime) -> Iterator[EndpointStatus]:
        for endpoint_id in tuple(endpoint_ids):
            status = self._get_current_status(endpoint_id, now)
            if status is not None:
                yield status

    def _get_current_status(self, endpoint_id: str, now: datetime) -> EndpointStatus | None:
        status = self._statuses.get(endpoint_id)
        if status is not None and status.health.until is not None and status.health.until <= now:
            self._update_status(status.endpoint.key)
        return self._statuses.get(endpoint_id)

    def _update_status(self, key: str) -> None:
        endpoint_id = key.rpartition("/")[2]
        certificate_keys = self._remove_status(endpoint_id)
        endpoint = self.endpoints.get(key)
        if endpoint is not None:
            status = evaluate_endpoint(endpoint, self.states.get(key) or EndpointState(), self._deps.clock.now())
            self._add_status(endpoint_id, status)
            certificate_keys |= status.certificate_keys
        for certificate_key in certificate_keys:
            for listener in self._certificate_listeners:
                listener(certificate_key)

    def _remove_status(self, endpoint_id: str) -> set[str]:
        """Remove a status from all indexes, and return the keys of its certificates."""
        self._problem_ids.discard(endpoint_id)
        status = self._statuses.pop(endpoint_id, None)
        certificate_keys = status.certificate_keys if status else set()
        for certificate_key in certificate_keys:
            self._ids_by_certificate[certificate_key].discard(endpoint_id)
            if not self._ids_by_certificate[certificate_key]:
                del self._ids_by_certificate[certificate_key]
        return certificate_keys

    def _add_status(self, endpoint_id: str, status: EndpointStatus) -> None:
        self._statuses[endpoint_id] = status
        for certificate_key in status.certificate_keys:
            self._ids_by_certificate.setdefault(certificate_key, set()).add(endpoint_id)
        if status.health.reasons:
            self._problem_ids.add(endpoint_id)
