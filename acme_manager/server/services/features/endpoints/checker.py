"""Runs the endpoint checks that are due or requested. The schedule is replicated, so a new leader continues it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from ipaddress import ip_address
from itertools import chain, zip_longest
from typing import NamedTuple

import trio
from msgspec.structs import replace

from acme_manager.common.tls_probe.endpoint import MAX_CONCURRENT_PROBES, EndpointProber
from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent, map_concurrently
from acme_manager.domain.certificates.issued import get_certificate_key_algorithm
from acme_manager.domain.certificates.wildcards import get_covering_wildcard
from acme_manager.domain.endpoints.address_policy import AddressPolicy, IpAddress
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.domain.endpoints.state import OVERDUE_AFTER_SECONDS, EndpointState, mark_if_overdue
from acme_manager.domain.endpoints.status import EndpointStatus
from acme_manager.server.services.features.discovery.inventory import DiscoveryInventory
from acme_manager.server.services.features.endpoints.budget import CheckBudget
from acme_manager.server.services.features.endpoints.rechecks import RecheckScheduler
from acme_manager.server.services.features.endpoints.recorder import EndpointCheckRecorder
from acme_manager.server.services.features.endpoints.registry import EndpointRegistry
from acme_manager.server.services.features.endpoints.start_pages import check_for_redirect_loop
from acme_manager.server.services.features.endpoints.validation import build_address_refusal, get_server_address_policy
from acme_manager.server.services.runtime.dependencies import NodeDeps

_MAX_CHECKS_PER_RUN = 8 * MAX_CONCURRENT_PROBES
# All endpoints can be due at once after a restart. This pace leaves most of the CPU time to orders and pages.
_CHECK_SPACING_SECONDS = 0.1
_NAME_LOOKUP_TIMEOUT_SECONDS = 2.0


class ProbePlan(NamedTuple):
    """The arguments of `EndpointProber.probe` that follow from the server's records."""

    confirmed: list[str]
    key_types: list[str]


class EndpointChecker:
    """Checks endpoints on the leader. Methods that wait raise NotLeader and NoQuorum."""

    def __init__(
        self,
        deps: NodeDeps,
        registry: EndpointRegistry,
        recorder: EndpointCheckRecorder,
        budget: CheckBudget,
        rechecks: RecheckScheduler,
        discovery: DiscoveryInventory,
    ) -> None:
        self._deps = deps
        self._registry = registry
        self._recorder = recorder
        self._budget = budget
        self._rechecks = rechecks
        self._discovery = discovery
        self._prober = _DevelopmentProber() if deps.context.flags.dev else EndpointProber()
        self._started_at = self._get_unix_seconds()
        self.wakeup = WakeupEvent()

    def get_address_policy(self, endpoint: MonitoredEndpoint) -> AddressPolicy:
        """Return the addresses at which the server may check an endpoint under the current configuration."""
        return get_server_address_policy(self._deps.context, endpoint)

    async def resolve_hosts(self, hosts: Collection[str]) -> dict[str, set[IpAddress]]:
        """Return the addresses of each host that gets a prompt answer."""
        resolved = {}

        async def resolve_host(host: str) -> None:
            with suppress(OSError, ValueError):
                resolved[host] = await self._prober.resolve(host)

        with trio.move_on_after(_NAME_LOOKUP_TIMEOUT_SECONDS):
            await map_concurrently(resolve_host, hosts, max_concurrency=MAX_CONCURRENT_PROBES)
        return resolved

    async def require_allowed_name(self, endpoints: Sequence[MonitoredEndpoint]) -> None:
        """Raise InvalidRequest if all of these endpoints are new, and resolve only to addresses that checks skip.

        A name without a prompt answer is accepted, because each check applies the policy too. Raises RateLimited.
        """
        refusals = []
        with trio.move_on_after(_NAME_LOOKUP_TIMEOUT_SECONDS), suppress(OSError, ValueError):
            for endpoint in endpoints:
                if endpoint.agent or self._registry.endpoints.get(endpoint.key) is not None:
                    return
                addresses = await self._prober.resolve(endpoint.host)
                refusal = build_address_refusal(endpoint.host, addresses, self.get_address_policy(endpoint))
                if refusal is None:
                    return
                refusals.append(refusal)
        if len(refusals) == len(endpoints):
            self._budget.charge(endpoints[0].owner, len(endpoints))  # a refusal says as much about a name as a check
            raise refusals[0]

    async def check_due_endpoints(self) -> dict[str, int]:
        """Check a batch of the server's due endpoints, and mark overdue endpoints, including those of agents."""
        now = self._get_unix_seconds()
        await self._rechecks.schedule_rechecks(now)
        # Storage lacks the times of checks with an unchanged result, and nothing is checked while the server is down.
        may_be_overdue = abs(now - self._started_at) >= OVERDUE_AFTER_SECONDS
        due = []
        async for status in CooperativeIterator(self._registry.iter_all_statuses()):
            state = status.state if status.state.due_at else EndpointState(due_at=now)
            if not state.is_due(now):
                continue
            marked = state
            if may_be_overdue and not status.is_checked_only_on_host:
                marked = mark_if_overdue(state, status.endpoint.agent, now)
            if marked is not status.state:
                self._registry.results.put(status.endpoint.key, marked)
            if not status.endpoint.agent:
                due.append(status)
        batch = _select_batch(due)
        await self._check_batch(batch)
        if len(due) > len(batch):
            self.wakeup.notify()
        return {"checked": len(batch), "waiting": len(due) - len(batch)}

    async def check_now(self, endpoint: MonitoredEndpoint) -> None:
        """Check an endpoint, or make the endpoint due if an agent checks it. Also raises RateLimited."""
        with self._budget.admit_manual_check(endpoint.owner):
            if endpoint.agent:
                state = self.get_state(endpoint)
                due_at = min(state.due_at, self._get_unix_seconds())
                self._registry.results.put(endpoint.key, replace(state, due_at=due_at))
            else:
                await self._check(endpoint)

    def list_due_for_agent(self, owner: str, host: str) -> list[MonitoredEndpoint]:
        """On any node, return the endpoints that a host's agent should check now, the longest due first."""
        now = self._get_unix_seconds()
        endpoints = self._registry.endpoints.records_of_owner(owner)
        states = {endpoint: self.get_state(endpoint) for endpoint in endpoints if endpoint.agent == host}
        due = (endpoint for endpoint, state in states.items() if state.is_due(now))
        return sorted(due, key=lambda endpoint: states[endpoint].due_at)

    async def _check_batch(self, batch: Collection[MonitoredEndpoint]) -> None:
        next_start = trio.current_time()

        async def check_in_turn(endpoint: MonitoredEndpoint) -> None:
            nonlocal next_start
            start = max(next_start, trio.current_time())
            next_start = start + _CHECK_SPACING_SECONDS
            await trio.sleep_until(start)
            await self._check_if_still_due(endpoint)

        await map_concurrently(check_in_turn, batch, max_concurrency=MAX_CONCURRENT_PROBES)

    async def _check_if_still_due(self, endpoint: MonitoredEndpoint) -> None:
        is_unchanged = self._registry.get_endpoint(endpoint.key) == endpoint
        if is_unchanged and self.get_state(endpoint).is_due(self._get_unix_seconds()):
            await self._check(endpoint)

    async def _check(self, endpoint: MonitoredEndpoint) -> None:
        plan = await self.plan_probe(endpoint)
        report = await self._prober.probe(endpoint, self.get_address_policy(endpoint), plan.confirmed, plan.key_types)
        is_looping = await check_for_redirect_loop(endpoint, report)
        await self._recorder.record(endpoint, report, is_looping=is_looping)

    async def plan_probe(self, endpoint: MonitoredEndpoint) -> ProbePlan:
        """On any node, plan a probe for each key type of the owner's certificates for the endpoint's name."""
        key_types: dict[str, str] = {}  # by certificate key
        for name in (endpoint.requested_name, get_covering_wildcard(endpoint.requested_name)):
            for certificate in await self._discovery.find_managed_certificates(name):
                if certificate.owner == endpoint.owner:
                    key_types[certificate.key] = get_certificate_key_algorithm(certificate)
        confirmed = self.get_state(endpoint).list_confirmed_fingerprints(key_types)
        return ProbePlan(confirmed=confirmed, key_types=sorted(set(key_types.values())))

    def get_state(self, endpoint: MonitoredEndpoint) -> EndpointState:
        """Return the result of an endpoint's last check; an empty state before the first check."""
        return self._registry.states.get(endpoint.key) or EndpointState()

    def _get_unix_seconds(self) -> int:
        return int(self._deps.clock.now().timestamp())


class _DevelopmentProber(EndpointProber):
    """Resolves the names of the examples like the development name server, which the system's resolver never asks."""

    async def resolve(self, host: str) -> set[IpAddress]:
        return {ip_address("127.0.0.1")} if host.endswith(".test") else await super().resolve(host)


def _select_batch(due: Iterable[EndpointStatus]) -> list[MonitoredEndpoint]:
    """Take each owner's longest due endpoint in turn, so that one owner's hanging endpoints don't starve the others.

    Manual endpoints come before all automatic endpoints.
    """
    queues = defaultdict[str, list[MonitoredEndpoint]](list)
    for status in sorted(due, key=lambda status: (status.endpoint.is_automatic, status.state.due_at)):
        queues[status.endpoint.owner].append(status.endpoint)
    turns = chain.from_iterable(zip_longest(*queues.values()))
    return sorted(filter(None, turns), key=lambda endpoint: endpoint.is_automatic)[:_MAX_CHECKS_PER_RUN]
