"""Finds out whether the names of a certificate are ready for an order, and orders the missing names that are."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress

import attrs
import structlog
from msgspec.structs import replace

from acme_manager.common.errors import AcmeManagerError, OrderInProgress, Unavailable
from acme_manager.common.util.concurrency import WakeupEvent, map_concurrently
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.renewal.name_history import NameReadiness, format_names
from acme_manager.domain.renewal.name_readiness import judge_names
from acme_manager.domain.renewal.omitted_names import RETURN_REASON
from acme_manager.domain.renewal.renewal_tests import TakenName, collect_reached_addresses
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.hosts.name_lookup import HostNameLookup
from acme_manager.server.services.orders.omitted_names import OmittedNames
from acme_manager.server.services.preflight.results import RenewalTestResults
from acme_manager.server.services.renewal.plans import RenewalPlanner
from acme_manager.server.services.runtime.background_tasks import WorkerStats
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)

_RUN_INTERVAL_SECONDS = 120.0
_MAX_CONCURRENT_ORDERS = 4

UnverifiedNameFinder = Callable[[str, Iterable[str]], Sequence[str]]
"""Returns those of some names that have not recently reached the host with a token ID."""


@attrs.frozen(kw_only=True, eq=False, repr=False)
class NameReturns:
    """Runs on the leader. A failed return is no failed renewal: the current version keeps working."""

    deps: NodeDeps
    omitted_names: OmittedNames
    certificates: CertificateService
    plans: RenewalPlanner
    results: RenewalTestResults
    host_names: HostNameLookup
    list_unverified_names: UnverifiedNameFinder
    _wakeup: WakeupEvent = attrs.field(factory=WakeupEvent, init=False)

    def schedule(self) -> None:
        """Register the worker on the leader."""
        tasks = self.deps.tasks
        tasks.recheck_triggers.append(self._wakeup)
        tasks.on_leader.add_periodic_worker(
            _RUN_INTERVAL_SECONDS, "missing names", self.order_returning_names, self._wakeup
        )

    def record_test(
        self, certificate: Certificate, findings: Sequence[PreflightResult], taken_names: Sequence[TakenName]
    ) -> None:
        """Record what a renewal test says about each name. Call this before the test's own result is recorded."""
        current = self.deps.state.certificates.get(certificate.key)
        if not self.results.is_enabled or current is None or current.serial != certificate.serial:
            return
        readiness = judge_names(certificate.identifiers, findings)
        if certificate.key_token:
            moved_names = {taken.name for taken in taken_names}
            for name in self._list_unproven_names(certificate, findings, moved_names):
                if readiness.get(name) is NameReadiness.READY:
                    del readiness[name]
            readiness |= dict.fromkeys(moved_names, NameReadiness.ELSEWHERE)
        before = self.omitted_names.find_situation(certificate)
        self.omitted_names.record_readiness(certificate, readiness)
        if before is not None and not before.announced_names:
            self._advance_retry(certificate)
        if certificate.missing_names and self._is_return_due(certificate):
            self._wakeup.notify()

    def _list_unproven_names(
        self, certificate: Certificate, findings: Sequence[PreflightResult], moved_names: Collection[str]
    ) -> list[str]:
        """Return the missing names that have passed at an address which may not belong to the key's host.

        The relay of any enrolled host passes the test.
        """
        reached = collect_reached_addresses(findings)
        previous = self.results.get(certificate)
        issued_names = format_names(certificate.issued_identifiers)
        known_addresses = {
            address
            for name, addresses in (*(previous.addresses.items() if previous else ()), *reached.items())
            if name in issued_names and name not in moved_names
            for address in addresses
        }
        unproven_names = []
        for name in self._list_unverified(certificate):
            former_addresses = previous.addresses.get(name, ()) if previous else ()
            new_addresses = set(reached.get(name, ())).difference(known_addresses, former_addresses)
            if not all(self._is_address_of_host(certificate, name, address) for address in new_addresses):
                unproven_names.append(name)
        return unproven_names

    def _is_address_of_host(self, certificate: Certificate, name: str, address: str) -> bool:
        hosts = self.host_names.list_hosts_of_certificate(certificate, name, address)
        return any(host.has_address for host in hosts)

    def _list_unverified(self, certificate: Certificate) -> Sequence[str]:
        """Return the missing names for which the key's host has not recently proved that they reach the host."""
        return self.list_unverified_names(certificate.key_token, map(str, certificate.missing_identifiers))

    def _advance_retry(self, certificate: Certificate) -> None:
        """Retry a failing renewal sooner if a name works again after all names have failed."""
        situation = self.omitted_names.find_situation(certificate)
        renewal = self.deps.state.get_renewal_state(certificate)
        if situation is None or not situation.announced_names or renewal.retry_at is None:
            return
        retry_at = situation.now if situation.is_past_deadline else situation.deadline
        if retry_at is not None and retry_at < renewal.retry_at:
            with suppress(Unavailable):  # not the leader
                self.deps.state.publish_renewal_state(certificate.key, replace(renewal, retry_at=retry_at))

    async def order_returning_names(self) -> WorkerStats:
        """Order the certificates with a missing name that is ready. Raises Unavailable."""
        self.deps.state.require_loaded()
        unused_uids = set(self.omitted_names.table.keys())
        incomplete = []
        async for certificate in self.deps.state.certificates.iter_records_cooperatively():
            if unused_uids:
                unused_uids.discard(certificate.ref.uid)
            if certificate.missing_names:
                incomplete.append(certificate)
        for uid in unused_uids:
            self.omitted_names.remove(uid)
        ordered = await map_concurrently(self._order_if_due, incomplete, max_concurrency=_MAX_CONCURRENT_ORDERS)
        return {"with missing names": len(incomplete), "ordered": sum(ordered)}

    async def _order_if_due(self, certificate: Certificate) -> bool:
        if self.deps.state.certificates.get(certificate.key) != certificate:
            return False
        self._record_host_proofs(certificate)
        if not self._is_return_due(certificate):
            return False
        try:
            await self.certificates.renew(certificate.id, RETURN_REASON, quiet=True)
        except OrderInProgress:
            pass  # the order continues, and records its own result
        except AcmeManagerError as error:
            _log.info(
                "a name that was left out could not be added again; the order will be repeated. No action is needed",
                key=certificate.key,
                error=str(error),
            )
            self.omitted_names.record_refused_return(certificate, error)
        return True

    def _record_host_proofs(self, certificate: Certificate) -> None:
        """Count a host's own proof like a passed test, unless the tests have found another fault."""
        situation = self.omitted_names.find_situation(certificate)
        if situation is None or not certificate.key_token:
            return
        proven_names = [
            name
            for name in situation.missing_names.difference(self._list_unverified(certificate))
            if situation.history.get(name).readiness is not NameReadiness.FAULTY
        ]
        self.omitted_names.record_readiness(certificate, dict.fromkeys(proven_names, NameReadiness.READY))

    def _is_return_due(self, certificate: Certificate) -> bool:
        """Return True unless the renewal is paused or on hold, or another order is running or about to start."""
        situation = self.omitted_names.find_situation(certificate)
        if situation is None or not situation.returning_names or self.deps.jobs.is_running(certificate.key):
            return False
        plan = self.plans.plan_renewal_or_none(certificate, situation.now)
        return plan is not None and plan.due > situation.now
