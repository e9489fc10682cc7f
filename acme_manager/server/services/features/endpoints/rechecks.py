"""Schedules an early check of endpoints after a revocation, the loss of a root, a renewal or a change on a host."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.endpoints.state import RETRY_INTERVAL_SECONDS
from acme_manager.domain.endpoints.status import EndpointStatus
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.features.endpoints.registry import EndpointRegistry
from acme_manager.server.services.features.endpoints.trust import EndpointTrustLoader
from acme_manager.server.services.runtime.dependencies import NodeDeps

_MIN_REPORT_RECHECK_SECONDS = 60  # limits the checks that a host can cause with changing reports


class RecheckScheduler:
    """Makes such an endpoint due once. Only a handshake can tell whether the certificate is still served."""

    def __init__(self, deps: NodeDeps, registry: EndpointRegistry, trust: EndpointTrustLoader) -> None:
        self._deps = deps
        self._registry = registry
        self._trust = trust
        self._revoked = RevokedSerials(deps)
        self._scheduled_keys: set[str] = set()
        self._reported_keys: set[str] = set()

    def note_verification(self, certificate_key: str) -> bool:
        """Note that a host may have repaired a certificate's automatic endpoints. Return True if a check is due now."""
        return self._note_endpoints(self._registry.list_failing_automatic_statuses(certificate_key))

    def note_last_removal(self, certificate_key: str) -> bool:
        """Note that no host has a certificate any more. Return True if a check of an automatic endpoint is due now."""
        return self._note_endpoints(self._registry.list_automatic_statuses(certificate_key))

    def _note_endpoints(self, statuses: Sequence[EndpointStatus]) -> bool:
        unix_now = self._deps.clock.now().timestamp()
        self._reported_keys.update(status.endpoint.key for status in statuses)
        return any(status.state.checked_at + _MIN_REPORT_RECHECK_SECONDS <= unix_now for status in statuses)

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
        await self._schedule_after_reports(now)

    async def _schedule_after_reports(self, now: int) -> None:
        """Make the noted endpoints due. Their last results would otherwise outlast the host's alert or deployment."""
        async for key in CooperativeIterator(tuple(self._reported_keys)):
            state = self._registry.states.get(key)
            if state is not None:
                due_at = max(now, state.checked_at + _MIN_REPORT_RECHECK_SECONDS)
                if due_at < state.due_at:
                    self._registry.results.put(key, replace(state, due_at=due_at))
            self._reported_keys.discard(key)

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
