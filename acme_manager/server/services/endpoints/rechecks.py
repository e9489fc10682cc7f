"""Schedules an early check of the endpoints whose certificate was revoked, has lost its root, or was renewed."""

from __future__ import annotations

from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.endpoints.state import RETRY_INTERVAL_SECONDS
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.endpoints.registry import EndpointRegistry
from acme_manager.server.services.endpoints.trust import EndpointTrustLoader
from acme_manager.server.services.runtime.dependencies import NodeDeps


class RecheckScheduler:
    """Makes such an endpoint due once. Only a handshake can tell whether the certificate is still served."""

    def __init__(self, deps: NodeDeps, registry: EndpointRegistry, trust: EndpointTrustLoader) -> None:
        self._deps = deps
        self._registry = registry
        self._trust = trust
        self._revoked = RevokedSerials(deps)
        self._scheduled_keys: set[str] = set()

    async def schedule_rechecks(self, now: int) -> None:
        """As the leader, make the newly affected endpoints due at a Unix time. Raises NotLeader, NoQuorum."""
        issuers = self._deps.state.serials.revoking_issuers.union(self._deps.issuers.names())
        affected_keys = {
            status.endpoint.key
            async for status in CooperativeIterator(self._registry.iter_all_statuses())
            for served in status.state.certificates
            if self._deps.state.serials.look_up(served.serial).is_revoked
            or self._revoked.is_untrusted(served.serial, issuers)
        }
        async for key in CooperativeIterator(affected_keys - self._scheduled_keys):
            state = self._registry.states.get(key)
            if state is not None:
                self._trust.expire_private_cas()
                self._registry.results.put(key, replace(state, due_at=min(state.due_at, now)))
        self._scheduled_keys = affected_keys
        await self._schedule_after_renewals(now)

    async def _schedule_after_renewals(self, now: int) -> None:
        """Make the endpoints with a problem due, once the agents have had time to deploy a new version."""
        async for status in CooperativeIterator(list(self._registry.iter_problem_statuses())):
            state = self._registry.states.get(status.endpoint.key)
            if state is None or state.is_due(now):
                continue
            certificates = filter(None, map(self._deps.state.certificates.get, status.certificate_keys))
            renewal_times = (from_unix_milliseconds(certificate.issued_at).timestamp() for certificate in certificates)
            if any(state.checked_at < renewed_at + RETRY_INTERVAL_SECONDS <= now for renewed_at in renewal_times):
                self._registry.results.put(status.endpoint.key, replace(state, due_at=now))
