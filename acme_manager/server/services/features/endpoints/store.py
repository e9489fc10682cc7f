"""Adds, changes and removes monitored endpoints. A request for many endpoints takes effect completely or not at all."""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec

from acme_manager.common.errors import Conflict
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent
from acme_manager.domain.discovery.discovered import ENDPOINT_SOURCE_TEMPLATE
from acme_manager.domain.endpoints.automatic import MonitoredName, build_name_key
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.domain.endpoints.state import EndpointState
from acme_manager.domain.limits.sizes import MAX_ENDPOINT_BYTES_PER_OWNER, MAX_ENDPOINTS, MAX_ENDPOINTS_PER_OWNER
from acme_manager.server.services.features.discovery.inventory import DiscoveryInventory
from acme_manager.server.services.features.endpoints.budget import CheckBudget
from acme_manager.server.services.features.endpoints.registry import EndpointRegistry
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.tables import unavailable_as_outcome_unknown


class EndpointStore:
    """Changes endpoints on the leader. Methods that wait raise the errors of storage, and OutcomeUnknown."""

    def __init__(
        self,
        deps: NodeDeps,
        registry: EndpointRegistry,
        discovery: DiscoveryInventory,
        budget: CheckBudget,
        check_requested: WakeupEvent,
    ) -> None:
        self._deps = deps
        self._registry = registry
        self._discovery = discovery
        self._budget = budget
        self._check_requested = check_requested

    def require_capacity(self, owner: str, owner_total: int, added: int) -> None:
        """Raise Conflict unless `added` endpoints can be added, after which the owner has `owner_total` endpoints."""
        if added and owner_total > MAX_ENDPOINTS_PER_OWNER:
            raise Conflict(f"'{owner}' can have at most {MAX_ENDPOINTS_PER_OWNER:,} endpoints: remove endpoints first")
        if added and len(self._registry.endpoints) + added > MAX_ENDPOINTS:
            raise Conflict(f"the server can monitor at most {MAX_ENDPOINTS:,} endpoints: remove endpoints first")

    async def save(
        self, owner: str, endpoints: Collection[MonitoredEndpoint], *, may_confirm: bool = False
    ) -> Mapping[str, MonitoredEndpoint]:
        """Add or replace endpoints of an owner. Return the previous settings by key. Raises Conflict, RateLimited.

        Without `may_confirm`, a request can't bring back confirmed addresses that were withdrawn while it waited.
        """
        by_key = {endpoint.key: endpoint for endpoint in endpoints}
        previous: dict[str, MonitoredEndpoint] = {}

        def add_endpoints(stored: dict[str, MonitoredEndpoint]) -> None:
            previous.update({key: stored[key] for key in by_key if key in stored})
            for key, endpoint in by_key.items():
                stored_addresses = stored[key].confirmed_addresses if key in stored else ()
                if not may_confirm and endpoint.confirmed_addresses != stored_addresses:
                    raise Conflict(f"the endpoint {endpoint.title} has just been changed or removed: try again")
            stored.update(by_key)
            self.require_capacity(owner, len(stored), added=len(by_key) - len(previous))
            if len(msgspec.json.encode(stored)) > MAX_ENDPOINT_BYTES_PER_OWNER:
                raise Conflict(
                    f"the endpoints of '{owner}' exceed {MAX_ENDPOINT_BYTES_PER_OWNER // 1024} KiB: remove endpoints"
                )
            self._budget.charge(owner, sum(endpoint != previous.get(key) for key, endpoint in by_key.items()))

        keys.ENDPOINTS.build_path(self._deps.certificate_prefix, owner)  # validates the owner
        await self._registry.settings.edit_record(owner, add_endpoints)
        async for key, endpoint in CooperativeIterator(by_key.items()):
            if endpoint != previous.get(key):
                self.schedule_check(key, is_new=key not in previous)
        return previous

    async def remove(self, endpoint: MonitoredEndpoint) -> None:
        """Remove an endpoint with its results. No report brings an automatic endpoint back."""

        def remove_port(name: MonitoredName | None) -> MonitoredName:
            name = name or MonitoredName(owner=endpoint.owner, name=endpoint.host)
            ports = tuple(verified for verified in name.ports if verified.port != endpoint.port)
            removed_ports = tuple(sorted({*name.removed_ports, endpoint.port}))
            if not ports:  # removing a name's last endpoint withdraws its confirmation
                name = msgspec.structs.replace(name, confirmed_addresses=(), confirmed_ports=())
            return msgspec.structs.replace(name, ports=ports, removed_ports=removed_ports)

        if endpoint.is_automatic:
            await self._registry.names.edit(build_name_key(endpoint.owner, endpoint.host), remove_port)
        else:
            await self._registry.settings.delete(endpoint.key)
        await self._remove_results(endpoint.key)

    async def remove_orphaned_results(self) -> dict[str, int]:
        """Remove the results that an interrupted removal or a restore has left without their endpoint."""
        async for key in CooperativeIterator(tuple(self._registry.states.keys())):
            if not self._registry.needs_result(key):
                await self._remove_results(key)
        return {"endpoints": len(self._registry.endpoints)}

    def schedule_check(self, key: str, *, is_new: bool) -> None:
        """Make an endpoint due. Its problems stay, because only a check can show that an edit has fixed them."""
        state = self._registry.states.get(key)
        if is_new or state is None:
            state = EndpointState()
        elif not state.problems:
            state = EndpointState(validated_in=state.validated_in)
        now = int(self._deps.clock.now().timestamp())
        with unavailable_as_outcome_unknown():
            self._registry.results.put(key, msgspec.structs.replace(state, due_at=now))
        self._check_requested.notify()

    async def _remove_results(self, key: str) -> None:
        owner, _, endpoint_id = key.partition("/")
        with unavailable_as_outcome_unknown():
            self._registry.results.remove(key)
            await self._discovery.remove_source_observations(owner, ENDPOINT_SOURCE_TEMPLATE.format(endpoint_id))
