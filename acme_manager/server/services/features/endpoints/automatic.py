"""Keeps the automatic endpoints in step with the certificates and the hosts' reports."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Mapping

import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.endpoints.automatic import MonitoredName, VerifiedPort, build_name_key
from acme_manager.domain.endpoints.automatic_rules import outlasts_site
from acme_manager.domain.endpoints.state import EndpointState
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.server.services.features.endpoints.name_plan import NamePlan
from acme_manager.server.services.features.endpoints.rechecks import RecheckScheduler
from acme_manager.server.services.features.endpoints.registry import EndpointRegistry
from acme_manager.server.services.features.endpoints.site_hosts import SiteHosts
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.token_users import TokenUsers
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)

# Planning reads all reports. While a fleet changes, each run is followed by a pause that is this many times as long.
_PAUSE_FACTOR = 20
_MAX_PAUSE_SECONDS = 30.0


class AutomaticEndpointUpdater:
    """Adds and ends automatic endpoints on the leader. A run starts from stored data, so any leader can continue."""

    def __init__(
        self,
        deps: NodeDeps,
        registry: EndpointRegistry,
        reports: HostReportRegistry,
        token_users: TokenUsers,
        rechecks: RecheckScheduler,
        check_requested: WakeupEvent,
    ) -> None:
        self._deps = deps
        self._registry = registry
        self._token_users = token_users
        self._reports = reports
        self._rechecks = rechecks
        self._check_requested = check_requested
        self._site_hashes: dict[str, int] = {}  # by host key
        self._held_certificate_keys = set[str]()  # of the certificates that a host had at the last plan
        self._gone_site_keys = set[str]()  # of the endpoints whose sites no host had at the last plan
        self._change_count = 0
        self._planned_inputs: object = None
        self._next_plan_at = -math.inf
        self.over_limit_count = 0
        self.wakeup = WakeupEvent()
        self._reports.add_host_listener(self._on_report_changed)
        deps.state.certificates.add_listener(self._on_certificate_changed)
        registry.states.add_listener(self._on_result_changed)

    @property
    def is_enabled(self) -> bool:
        """Whether the configuration asks for automatic endpoints."""
        return self._deps.settings.common.automatic_endpoints

    def is_site_gone(self, endpoint_key: str) -> bool:
        """Return True if no host has the site of an automatic endpoint any more. Only the leader knows."""
        return endpoint_key in self._gone_site_keys

    async def update_endpoints(self) -> dict[str, int]:
        """Store what has changed since the last run. Raises the errors of storage."""
        await trio.sleep_until(self._next_plan_at)
        names = self._registry.names
        inputs = (self.is_enabled, self._change_count, names.table.change_count)
        # An unreadable record may hold a person's removal.
        if inputs != self._planned_inputs and names.is_complete:
            stored = dict(names.table.items())
            if self.is_enabled:
                planned = await self._plan(stored)
            else:
                planned = {
                    key: replace(name, is_paused=True) async for key, name in CooperativeIterator(stored.items())
                }
                self.over_limit_count = 0
            await self._store(stored, planned)
            self._planned_inputs = inputs
        return {"names": len(names.table), "over_limit": self.over_limit_count}

    async def _plan(self, stored: Mapping[str, MonitoredName]) -> dict[str, MonitoredName]:
        started_at = trio.current_time()
        site_hosts = SiteHosts()
        deployments = list[tuple[str, InstalledCertificate, Certificate]]()  # with the host's enrolled name
        async for host in CooperativeIterator(tuple(self._reports.all_reports().values())):
            enrolled_name = self._token_users.get_enrolled_name(host)
            site_hosts.add_host(host, enrolled_name)
            async for installed in CooperativeIterator(host.report.certificates):
                certificate = self._deps.state.certificates.get(installed.build_certificate_key(host.owner))
                is_outdated = certificate is not None and self._reports.is_outdated(installed, certificate)
                site_hosts.add_certificate(host, installed, is_outdated=is_outdated)
                if certificate is not None:
                    deployments.append((enrolled_name, installed, certificate))
        plan = NamePlan(site_hosts)
        async for name in CooperativeIterator(await self._end_deleted_sites(stored.values(), site_hosts)):
            plan.keep(name, await self._find_certificate(name))
        held_certificate_keys = set[str]()
        async for enrolled_name, installed, certificate in CooperativeIterator(deployments):
            plan.add_sites(enrolled_name, installed, certificate)
            held_certificate_keys.add(certificate.key)
        plan.finish()
        async for key in CooperativeIterator(tuple(plan.names)):
            plan.assign_hosts(key)
        await self._recheck_removed_certificates(held_certificate_keys)
        if plan.over_limit and not self.over_limit_count:
            _log.warning(
                "some verified sites get no automatic endpoint, because a limit is reached. Add the important sites "
                "with 'acme-manager endpoint add ADDRESS'",
                count=len(plan.over_limit),
            )
        self.over_limit_count = len(plan.over_limit)
        pause_seconds = min(_PAUSE_FACTOR * (trio.current_time() - started_at), _MAX_PAUSE_SECONDS)
        self._next_plan_at = trio.current_time() + pause_seconds
        return plan.names

    async def _end_deleted_sites(self, names: Collection[MonitoredName], site_hosts: SiteHosts) -> list[MonitoredName]:
        """Return the names without the ports whose sites are gone, unless their checks still show something."""
        gone_keys = set[str]()
        addresses_by_host = defaultdict[tuple[str, str], set[str]](set)
        async for name in CooperativeIterator(names):
            for verified in name.ports:
                key = name.build_endpoint(verified).key
                state = self._registry.states.get(key)
                if site_hosts.is_gone(name, verified):
                    gone_keys.add(key)
                elif state is not None:
                    addresses = (result.address for result in state.addresses if result.certificate is not None)
                    addresses_by_host[name.owner, verified.host_name].update(addresses)
        self._gone_site_keys = gone_keys

        def is_kept(name: MonitoredName, verified: VerifiedPort) -> bool:
            key = name.build_endpoint(verified).key
            certificate = self._deps.state.certificates.get(name.certificate)
            if key not in gone_keys or certificate is None:  # `NamePlan` follows a rename, a transfer or a deletion
                return True
            state = self._registry.states.get(key) or EndpointState()
            return outlasts_site(name.name, state, certificate, addresses_by_host[name.owner, verified.host_name])

        remaining = []
        async for name in CooperativeIterator(names):
            ports = tuple(verified for verified in name.ports if is_kept(name, verified))
            if ports or name.removed_ports or name.confirmed_addresses:
                remaining.append(replace(name, ports=ports))
        return remaining

    async def _recheck_removed_certificates(self, held_certificate_keys: set[str]) -> None:
        """Request checks for each certificate that has left its last host: only endpoints can now show a use."""
        async for key in CooperativeIterator(self._held_certificate_keys - held_certificate_keys):
            if self._rechecks.note_last_removal(key):
                self._check_requested.notify()
        self._held_certificate_keys = held_certificate_keys

    async def _find_certificate(self, name: MonitoredName) -> Certificate | None:
        """Return a name's certificate, also after a rename or a transfer."""
        certificate = self._deps.state.certificates.get(name.certificate)
        if certificate is not None and certificate.ref.uid == name.certificate_uid:
            return certificate
        return await self._deps.state.uid_index.get_latest(name.certificate_uid) if name.certificate_uid else None

    async def _store(self, stored: Mapping[str, MonitoredName], planned: Mapping[str, MonitoredName]) -> None:
        """Write the differences. Deletions come last, so that an interrupted transfer loses no name."""

        def apply_plan(key: str, current: MonitoredName | None) -> MonitoredName | None:
            # A person's change since the plan wins, and causes another plan.
            return planned.get(key) if current == stored.get(key) else current

        changed_keys = [key async for key, name in CooperativeIterator(planned.items()) if name != stored.get(key)]
        ended_keys = stored.keys() - planned.keys()
        if changed_keys:
            await self._registry.names.edit_many(changed_keys, apply_plan)
        async for key in CooperativeIterator(ended_keys):
            await self._hand_over_results(stored[key], planned)
        if ended_keys:
            await self._registry.names.edit_many(ended_keys, apply_plan)
        async for key in CooperativeIterator(stored.keys() & {*changed_keys, *ended_keys}):
            for endpoint in stored[key].list_endpoints():
                if not self._registry.needs_result(endpoint.key):
                    self._registry.results.remove(endpoint.key)
        if changed_keys:
            self._check_requested.notify()

    async def _hand_over_results(self, ended: MonitoredName, planned: Mapping[str, MonitoredName]) -> None:
        """After a transfer, let the valid handshakes count for the new owner, who must hear of a site that fails."""
        certificate = await self._find_certificate(ended)
        if certificate is None or build_name_key(certificate.owner, ended.name) not in planned:
            return
        for endpoint in ended.list_endpoints():
            state = self._registry.states.get(endpoint.key)
            if state is not None and state.validated_in is not None:
                now = int(self._deps.clock.now().timestamp())
                successor = replace(endpoint, owner=certificate.owner)
                self._registry.results.put(successor.key, EndpointState(due_at=now, validated_in=state.validated_in))

    def _on_report_changed(self, host_key: str) -> None:
        """Request a run and checks if a report has other sites, versions, results or tokens. Most reports have not."""
        previous_hash = self._site_hashes.pop(host_key, None)
        host = self._reports.all_reports().get(host_key)
        if host is None:
            self._rechecks.forget_host(host_key)
            return
        results = {}  # by certificate key
        for installed in host.report.certificates:
            certificate_key = installed.build_certificate_key(host.owner)
            served = installed.served
            probe = None if served is None else (served.ok, served.serial, served.faults, installed.lacks_chain)
            sites = (installed.verified_sites, installed.check, bool(installed.unseen))
            results[certificate_key] = (installed.fingerprint, sites, probe)
        self._site_hashes[host_key] = hash((host.senders, *results.items()))
        if self._site_hashes[host_key] == previous_hash:
            return
        self._request_run()
        if self._rechecks.note_host_change(host):
            self._check_requested.notify()

    def _on_result_changed(self, endpoint_key: str) -> None:
        if self.is_site_gone(endpoint_key):
            self._request_run()

    def _on_certificate_changed(self, key: str) -> None:
        if self._registry.has_automatic_endpoints(key):
            self._request_run()
        else:
            self._change_count += 1

    def _request_run(self) -> None:
        self._change_count += 1
        if self._deps.settings.common.automatic_endpoints:
            self.wakeup.notify()
