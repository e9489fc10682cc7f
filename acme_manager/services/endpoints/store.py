"""Stores the monitored endpoints, in one record for each owner, and copies them to the shared map.

Every change is applied to the stored record with check-and-set. So neither a former leader nor an outdated shared map
can undo a change, and a request for many endpoints takes effect completely or not at all.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager

import msgspec

from acme_manager.domain.cluster import formats
from acme_manager.domain.discovery.discovered import ENDPOINT_SOURCE_TEMPLATE
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.domain.endpoints.state import EndpointState
from acme_manager.domain.limits.sizes import MAX_ENDPOINT_BYTES_PER_OWNER, MAX_ENDPOINTS, MAX_ENDPOINTS_PER_OWNER
from acme_manager.errors import Conflict
from acme_manager.services.discovery.inventory import DiscoveryInventory
from acme_manager.services.endpoints.budget import CheckBudget
from acme_manager.services.endpoints.registry import EndpointRegistry
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.services.runtime.stored_entries import make_json_record_store
from acme_manager.services.state.tables import unavailable_as_outcome_unknown
from acme_manager.storage import keys
from acme_manager.util.concurrency import CooperativeIterator, KeyedLocks, map_concurrently

_MAX_CONCURRENT_READS = 8


class StoredEndpoints(msgspec.Struct, frozen=True):
    """All endpoints of one owner, by key."""

    endpoints: dict[str, MonitoredEndpoint]


class EndpointStore:
    """Changes endpoints on the leader. Methods that wait raise the errors of storage, and OutcomeUnknown."""

    def __init__(
        self, deps: NodeDeps, registry: EndpointRegistry, discovery: DiscoveryInventory, budget: CheckBudget
    ) -> None:
        self._deps = deps
        self._registry = registry
        self._discovery = discovery
        self._budget = budget
        self._records = make_json_record_store(deps.storage, deps.certificate_prefix, keys.ENDPOINTS, StoredEndpoints)
        self._locks = KeyedLocks()

    def require_capacity(self, owner: str, owner_total: int, added: int) -> None:
        """Raise Conflict unless `added` endpoints can be added, after which the owner has `owner_total` endpoints."""
        if self._deps.ring.get_data_format() < formats.MONITORED_ENDPOINTS:
            raise Conflict(
                "endpoints can't be added while some nodes run an older release, which would not check them: upgrade "
                "all nodes first"
            )
        if added and owner_total > MAX_ENDPOINTS_PER_OWNER:
            raise Conflict(f"'{owner}' can have at most {MAX_ENDPOINTS_PER_OWNER:,} endpoints: remove endpoints first")
        if added and len(self._registry.endpoints) + added > MAX_ENDPOINTS:
            raise Conflict(f"the server can monitor at most {MAX_ENDPOINTS:,} endpoints: remove endpoints first")

    async def save(self, owner: str, endpoints: Collection[MonitoredEndpoint]) -> Mapping[str, MonitoredEndpoint]:
        """Add or replace endpoints of an owner. Return the previous settings by key. Raises Conflict, RateLimited."""
        by_key = {endpoint.key: endpoint for endpoint in endpoints}
        async with self._edit_record(owner) as stored:
            previous = {key: stored[key] for key in by_key if key in stored}
            stored.update(by_key)
            self.require_capacity(owner, len(stored), added=len(by_key) - len(previous))
            if len(msgspec.json.encode(stored)) > MAX_ENDPOINT_BYTES_PER_OWNER:
                raise Conflict(
                    f"the endpoints of '{owner}' exceed {MAX_ENDPOINT_BYTES_PER_OWNER // 1024} KiB: remove endpoints"
                )
            self._budget.charge(owner, sum(endpoint != previous.get(key) for key, endpoint in by_key.items()))
        return previous

    async def remove(self, endpoint: MonitoredEndpoint) -> None:
        """Remove an endpoint with its results."""
        async with self._edit_record(endpoint.owner) as stored:
            stored.pop(endpoint.key, None)

    async def load_if_needed(self) -> None:
        """Synchronize after a cold start or a rollback. After a failover, orders don't wait for the synchronization."""
        if not len(self._registry.endpoints) or await self._deps.ring.storage.is_rolled_back():
            await self.sync_with_storage()

    async def sync_with_storage(self) -> dict[str, int]:
        """Make the shared map equal to storage."""
        paths = await self._deps.storage.list(keys.ENDPOINTS.build_path(self._deps.certificate_prefix))
        owners = {path.rpartition("/")[2] for path in paths}
        owners |= self._registry.endpoints.owners() | self._registry.states.owners()
        await map_concurrently(self._sync_owner, sorted(owners), max_concurrency=_MAX_CONCURRENT_READS)
        return {"endpoints": len(self._registry.endpoints)}

    async def _sync_owner(self, owner: str) -> None:
        async with self._edit_record(owner):
            pass

    @asynccontextmanager
    async def _edit_record(self, owner: str) -> AsyncIterator[dict[str, MonitoredEndpoint]]:
        """Yield an owner's endpoints, and then store and publish them. Rolled-back storage gets lost endpoints back."""
        async with self._locks.hold(owner):
            record, version = await self._records.get(owner)
            stored = record.endpoints if record else {}
            edited = dict(stored)
            shared = self._registry.endpoints.records_of_owner_by_key(owner)
            if shared != stored and await self._deps.ring.storage.is_rolled_back():
                edited |= shared
            yield edited
            if edited != stored:
                await self._records.put(StoredEndpoints(edited), owner, expected=version)
            await self._publish(owner, edited)

    async def _publish(self, owner: str, endpoints: Mapping[str, MonitoredEndpoint]) -> None:
        table = self._registry.endpoints
        states = self._registry.states
        unchecked = EndpointState(due_at=int(self._deps.clock.now().timestamp()))
        async for key, endpoint in CooperativeIterator(table.records_of_owner_by_key(owner).items()):
            if key not in endpoints:
                with unavailable_as_outcome_unknown():
                    self._discovery.remove_source_observations(owner, ENDPOINT_SOURCE_TEMPLATE.format(endpoint.id))
                table.unpublish(key)
        async for key in CooperativeIterator(states.records_of_owner_by_key(owner).keys() - endpoints.keys()):
            states.unpublish(key)
        async for key, endpoint in CooperativeIterator(endpoints.items()):
            state = states.get(key)
            if table.get(key) != endpoint or state is None:
                # Only the next check can show that an edit has fixed a problem.
                kept = state if state is not None and state.problems else unchecked
                states.publish(key, msgspec.structs.replace(kept, due_at=unchecked.due_at))
                table.publish(key, endpoint)
