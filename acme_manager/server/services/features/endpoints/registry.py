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
from acme_manager.domain.endpoints.automatic import MonitoredName
from acme_manager.domain.endpoints.automatic_rules import serves_only_other_certificates
from acme_manager.domain.endpoints.certificate_rules import has_current_serial
from acme_manager.domain.endpoints.endpoint import AutomaticEndpoint, MonitoredEndpoint
from acme_manager.domain.endpoints.redirect_loops import find_redirect_loop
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
    split_monitorable_names,
)
from acme_manager.domain.health.health import HealthReason
from acme_manager.domain.relations import NotIndexed, Relation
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
    label=lambda _key, endpoint: endpoint.qualified_title,
)
MONITORED_NAMES = Declaration[MonitoredName](
    kind=keys.ENDPOINT_NAMES,
    title="Automatic endpoints",
    entry_type=MonitoredName,
    layout=GrowingShards(),
    sharing=ShareValues("endpoint-name/"),
    retention=Retention("Until the site is deleted, or the name leaves its certificate; a person's removal is kept"),
    references=NotIndexed("The records follow their certificate, and end with the certificate"),
    label=lambda _key, name: f"{name.owner}/{name.name}",
    is_optional=True,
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
    merge=lambda stored, shared: max(shared, stored, key=attrgetter("checked_at")),
    significant_part=lambda state: replace(
        state, due_at=0, checked_at=0, failures=min(state.failures, FAILURES_BEFORE_ALERT)
    ),
    is_optional=True,
)


class EndpointRegistry:
    """Holds the endpoints and their states, both by the key `OWNER/ID`. `endpoints` has the manual endpoints."""

    def __init__(self, deps: NodeDeps) -> None:
        self._deps = deps
        self.settings = deps.collections.open(ENDPOINTS)
        self.names = deps.collections.open(MONITORED_NAMES)
        self.results = deps.collections.open(ENDPOINT_RESULTS)
        self.endpoints = self.settings.table
        self.states = self.results.table
        self._statuses: dict[str, EndpointStatus] = {}  # by ID
        self._statuses_before_retry: dict[str, EndpointStatus] = {}  # by ID; one timeout must not predict an outage
        self._problem_ids: set[str] = set()
        self._looping_ids: set[str] = set()
        self._ids_by_certificate: dict[str, set[str]] = {}
        self._certificate_listeners: list[Callable[[str], None]] = []
        self._automatic: dict[str, AutomaticEndpoint] = {}  # by key, including those that are not checked now
        self._automatic_keys_by_name: dict[str, list[str]] = {}
        self._automatic_key_by_manual_key: dict[str, str] = {}
        self._paused_keys: set[str] = set()
        self.names.table.add_listener(self._on_name_changed)
        self.endpoints.add_listener(self._on_manual_endpoint_changed)
        self.states.add_listener(self._update_status)

    def watch_changes(self, listener: Callable[[str], None]) -> AbstractContextManager[None]:
        """Call `listener` with the key of each managed certificate whose endpoints change, while the block runs."""
        return temporarily_append(listener, self._certificate_listeners)

    def get_endpoint(self, key: str) -> MonitoredEndpoint | None:
        """Return an endpoint that is being checked. A manual endpoint takes the place of an equal automatic one."""
        automatic = self._automatic.get(key)
        if automatic is None:
            return self.endpoints.get(key)
        is_replaced = self.endpoints.get(automatic.manual_key) is not None
        return None if is_replaced or key in self._paused_keys else automatic

    def needs_result(self, key: str) -> bool:
        """Return True if an endpoint may exist, even an automatic endpoint that is paused or replaced."""
        is_complete = self.settings.is_complete and self.names.is_complete
        return not is_complete or key in self._automatic or self.endpoints.get(key) is not None

    def is_accessible(self, endpoint: MonitoredEndpoint, access: CertificateAccessFilter) -> bool:
        """Return True if the access covers all resources of the endpoint."""
        return all(map(access.covers, self.list_resources(endpoint)))

    def list_resources(self, endpoint: MonitoredEndpoint) -> tuple[Certificate | ServedName, ...]:
        """Return the endpoint's name, and its expected or source certificate if that exists."""
        key = endpoint.source_certificate if isinstance(endpoint, AutomaticEndpoint) else endpoint.certificate
        expected = self._deps.state.certificates.get(key)
        return (endpoint.served_name,) if expected is None else (endpoint.served_name, expected)

    def require_access(self, endpoint: MonitoredEndpoint, access: CertificateAccessFilter) -> None:
        """Raise AccessDenied if a caller's restrictions exclude an endpoint's name, or its saved settings."""
        if not access.covers(endpoint.served_name):
            raise AccessDenied(
                "your access is restricted to other names than this endpoint's: use a token for its name"
            )
        saved = self.get_endpoint(endpoint.key)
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
        """Return the number of an owner's manual endpoints."""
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
        """Return the manual endpoints that serve a certificate, or should serve it. Health results may be old."""
        return [
            status for status in self.iter_statuses_of_certificate(certificate_key) if not status.endpoint.is_automatic
        ]

    def list_current_statuses_of_certificate(self, certificate_key: str) -> list[EndpointStatus]:
        """Like `list_statuses_of_certificate`, with the health at this moment."""
        statuses = self._iter_statuses(self._ids_by_certificate.get(certificate_key, ()), self._deps.clock.now())
        return [status for status in statuses if not status.endpoint.is_automatic]

    def list_automatic_statuses(self, certificate_key: str) -> list[EndpointStatus]:
        """Return the automatic endpoints for the names of a certificate, with the health at this moment."""
        statuses = self._iter_statuses(self._ids_by_certificate.get(certificate_key, ()), self._deps.clock.now())
        return [status for status in statuses if status.endpoint.is_automatic]

    def iter_failing_statuses(self, certificate_key: str) -> Iterator[EndpointStatus]:
        """Return those manual and automatic endpoints of a certificate that have a problem."""
        endpoint_ids = self._problem_ids.intersection(self._ids_by_certificate.get(certificate_key, ()))
        return self._iter_statuses(endpoint_ids, self._deps.clock.now())

    def has_automatic_endpoints(self, certificate_key: str) -> bool:
        """Return True if a name of a certificate has an automatic endpoint."""
        return any(status.endpoint.is_automatic for status in self.iter_statuses_of_certificate(certificate_key))

    def list_health_reasons(self, certificate: Certificate) -> list[HealthReason]:
        """Return the problems that a managed certificate has at its endpoints."""
        return [
            build_endpoint_reason(status.endpoint, problem, self._deps.clock.now())
            for status in self.iter_statuses_of_certificate(certificate.key)
            for problem in status.state.problems
            if problem.certificate == certificate.key or status.endpoint.is_automatic
        ]

    def verify_certificate(self, certificate: Certificate) -> EndpointEvidence:
        """Return what a certificate's endpoints show about the deployment of its current version."""
        if self._is_served_elsewhere(certificate):
            return EndpointEvidence.SERVED_ELSEWHERE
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

    def _is_served_elsewhere(self, certificate: Certificate) -> bool:
        """Return True if every name has an endpoint, and all endpoints serve only other valid certificates."""
        statuses = []
        for endpoint_id in self._ids_by_certificate.get(certificate.key, ()):
            status = self._statuses_before_retry.get(endpoint_id) or self._statuses[endpoint_id]
            if not (status.endpoint.is_automatic and serves_only_other_certificates(status, certificate)):
                return False
            statuses.append(status)
        hosts, other_names = split_monitorable_names(certificate)
        return bool(statuses) and not other_names and {status.endpoint.host for status in statuses}.issuperset(hosts)

    def iter_problem_statuses(self) -> Iterator[EndpointStatus]:
        """Return the statuses of all endpoints that have a problem."""
        return self._iter_statuses(sorted(self._problem_ids), self._deps.clock.now())

    def list_redirect_loops(self, access: CertificateAccessFilter) -> dict[str, int]:
        """Return the names of accessible certificates that redirect in a loop, each with the time of its last check."""
        check_times = {}
        for status in map(self._statuses.__getitem__, self._looping_ids):
            certificates = filter(None, map(self._deps.state.certificates.get, status.certificate_keys))
            if any(map(access.covers, certificates)):
                check_times[status.endpoint.host] = status.state.checked_at
        return check_times

    async def list_unverified_alert_keys(self) -> set[str]:
        """Return the keys of alerts that may be missing only because an endpoint has no result yet."""
        statuses = CooperativeIterator(tuple(self._statuses.values()))
        owners = {
            status.endpoint.owner
            async for status in statuses
            if not (status.state.has_result or status.is_checked_only_on_host)
        }
        return {build_endpoint_alert_key(code, owner) for owner in owners for code in EndpointProblemCode}

    def iter_statuses_of_certificate(self, certificate_key: str) -> Iterator[EndpointStatus]:
        """Return the manual and automatic endpoints of a certificate. Health results may be old."""
        return map(self._statuses.__getitem__, sorted(self._ids_by_certificate.get(certificate_key, ())))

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

    def _on_manual_endpoint_changed(self, key: str) -> None:
        self._update_status(key)
        if key in self._automatic_key_by_manual_key:
            self._update_status(self._automatic_key_by_manual_key[key])

    def _on_name_changed(self, name_key: str) -> None:
        previous_keys = self._automatic_keys_by_name.pop(name_key, [])
        for key in previous_keys:
            del self._automatic_key_by_manual_key[self._automatic.pop(key).manual_key]
            self._paused_keys.discard(key)
        name = self.names.table.get(name_key)
        endpoints: dict[str, AutomaticEndpoint] = {}
        if name is not None:
            endpoints = {endpoint.key: endpoint for endpoint in name.list_endpoints()}
            self._automatic |= endpoints
            self._automatic_keys_by_name[name_key] = list(endpoints)
            self._automatic_key_by_manual_key |= {endpoint.manual_key: key for key, endpoint in endpoints.items()}
            if name.is_paused:
                self._paused_keys.update(endpoints)
        for key in {*previous_keys, *endpoints}:
            self._update_status(key)

    def _update_status(self, key: str) -> None:
        endpoint_id = key.rpartition("/")[2]
        previous = self._statuses_before_retry.pop(endpoint_id, None) or self._statuses.get(endpoint_id)
        certificate_keys = self._remove_status(endpoint_id)
        endpoint = self.get_endpoint(key)
        if endpoint is not None:
            status = evaluate_endpoint(endpoint, self.states.get(key) or EndpointState(), self._deps.clock.now())
            self._add_status(endpoint_id, status)
            is_retrying = 0 < status.state.failures < FAILURES_BEFORE_ALERT or not status.state.checked_at
            if is_retrying and previous is not None and previous.state.certificates:
                self._statuses_before_retry[endpoint_id] = previous
            certificate_keys |= status.certificate_keys
        for certificate_key in certificate_keys:
            for listener in self._certificate_listeners:
                listener(certificate_key)

    def _remove_status(self, endpoint_id: str) -> set[str]:
        """Remove a status from all indexes, and return the keys of its certificates."""
        self._problem_ids.discard(endpoint_id)
        self._looping_ids.discard(endpoint_id)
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
        if find_redirect_loop(status.state):
            self._looping_ids.add(endpoint_id)
