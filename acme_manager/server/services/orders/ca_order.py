"""Runs an order at one CA: after the hooks, and within the issuer's concurrency and rate limits."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import AsyncExitStack, contextmanager
from functools import partial

import attrs
import trio

from acme_manager.common.config.plugins import HOOK
from acme_manager.common.errors import (
    LEADER_LOG_HINT,
    AcmeManagerError,
    CertificateRejected,
    DomainValidationFailed,
    HookFailed,
    IssuanceTimedOut,
    OrderRejectedByHook,
    Unavailable,
)
from acme_manager.common.plugin_runner import PluginFailed
from acme_manager.common.ports.acme_clients import OrderingClients
from acme_manager.common.ports.challenges import ChallengeSolver
from acme_manager.common.ports.issuance import IssuedChain, Issuer, OrderSlot
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.keys import (
    leaf_matches_csr_key,
)
from acme_manager.domain.certificates.names import Identifier
from acme_manager.server.dns.solver import Dns01Solver
from acme_manager.server.services.activity.attempts import IssuanceAttemptLog
from acme_manager.server.services.impact.version_check import VersionChecker
from acme_manager.server.services.issuers.dns_status import DnsStatusRecords
from acme_manager.server.services.limits.ca_budgets import CaRateLimitBudgets
from acme_manager.server.services.orders.acceptance import AcceptedChain
from acme_manager.server.services.orders.driver import ActiveOrder, OrderDriver
from acme_manager.server.services.orders.open_orders import OpenOrders
from acme_manager.server.services.orders.records import CertificateSpool
from acme_manager.server.services.preflight.diagnosis import add_http01_diagnosis
from acme_manager.server.services.preflight.responders import ChallengeResponders
from acme_manager.server.services.runtime.dependencies import NodeDeps

MAX_CONFIRMATION_AGE_SECONDS = 0.25  # a new leader needs longer to start, and the lease is checked anyway
RECORD_DELETE_TIMEOUT_SECONDS = 10.0


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CaOrderRunner:
    """Prepares an order for the driver, and records the outcome in the status of the issuer."""

    deps: NodeDeps
    spool: CertificateSpool
    budgets: CaRateLimitBudgets
    attempts: IssuanceAttemptLog
    dns_status: DnsStatusRecords
    open_orders: OpenOrders
    version_checker: VersionChecker
    clients: OrderingClients
    responders: ChallengeResponders

    async def run(self, order: ActiveOrder) -> AcceptedChain:
        """Place or resume an order, and return its certificate. Raises the errors of the steps of ports.Issuer."""
        record = order.record
        requested = record.certificate
        ordered = record.ordered
        placed = record.order
        await self.deps.issuers.refresh_automatic_challenge(ordered)
        solver = self.deps.issuers.solver_for(ordered)
        if placed.url:
            spooled_chain = self.spool.load(requested.id, placed.url)
            if spooled_chain and leaf_matches_csr_key(spooled_chain, record.csr):
                await solver.remove_records(placed.traces)
                return await self._accept_spooled_chain(order, spooled_chain)
        else:  # first, because hooks can be slow, and can refuse
            if isinstance(solver, Dns01Solver):
                solver.raise_if_provider_rate_limited()
            dns_provider, _ = self.deps.issuers.resolve_challenges(ordered)
            await self._run_pre_issuance_hooks(ordered.issued_identifiers, ordered.issuer, dns=bool(dns_provider))
        async with AsyncExitStack() as slot:
            # Wait before the timeout starts and the budget is reserved, since other orders cause the wait.
            issuer, order_slot = await self._acquire_issuer_slot(ordered.issuer, slot)
            if isinstance(solver, Dns01Solver):
                solver.wait_before_validation = partial(self._wait_for_dns, order, order_slot, solver)
                # Many ACME clients give up within a minute, so a needless wait would fail each of their orders.
                has_client = requested.renewer is Renewer.CLIENT
                solver.waits_only_after_miss = has_client and not self.clients.is_patient_client(requested.acme_client)
            order.ca = self.version_checker.find_configured_ca(ordered.issuer)
            await self.deps.ring.confirm_leadership(max_age=MAX_CONFIRMATION_AGE_SECONDS)
            state = self.deps.state
            current = state.certificates.get(requested.id.key) if record.replaces else None
            counted_order = state.describe_order_for_rate_limits(
                ordered.issuer, ordered.issued_identifiers, current, self.deps.clock.now()
            )
            budget = self.budgets.tracking_order(
                requested.id.key, ordered.issuer, counted_order, resumed=bool(placed.url)
            )
            self.attempts.observe_solver(requested.id, ordered.issuer, solver)
            try:
                async with order.running_at_ca(slot):
                    with budget as on_placed, self._record_status(ordered.issuer, issuer, solver):
                        return await OrderDriver(issuer=issuer, solver=solver, order=order, on_placed=on_placed).issue(
                            placed
                        )
            except (Unavailable, IssuanceTimedOut):
                raise  # the order may still succeed, perhaps with the next leader: its record stays
            except AcmeManagerError as error:
                with trio.move_on_after(RECORD_DELETE_TIMEOUT_SECONDS, shield=True):
                    await self.open_orders.delete_record(self.open_orders.get_record(requested.id))
                if isinstance(error, DomainValidationFailed):
                    await slot.aclose()  # noqa: ASYNC120 other orders must not wait for the diagnosis
                    await add_http01_diagnosis(self.deps, self.responders, ordered, error)  # noqa: ASYNC120 the order has ended
                raise

    async def _wait_for_dns(
        self, order: ActiveOrder, slot: OrderSlot | None, solver: Dns01Solver, seconds: float
    ) -> None:
        with self.attempts.record_dns_wait(order.record.certificate.id, seconds):
            await order.wait_for_dns(seconds)
        if slot is not None:
            slot.excluded_seconds += seconds + solver.queued_seconds
            solver.queued_seconds = 0.0  # the next batch of records queues again

    @contextmanager
    def _record_status(self, issuer_name: str, issuer: Issuer, solver: ChallengeSolver) -> Iterator[None]:
        """Update the status of the issuer and of the DNS credentials with the outcome of the order in the block."""
        context = self.deps.context
        if isinstance(solver, Dns01Solver):
            solver.on_record_result = partial(self.dns_status.record_order, context.settings.config.dns_credentials)

        def record_outcome(error: AcmeManagerError | None) -> None:
            if self.deps.issuers.is_current(issuer_name, issuer):
                context.issuer_health.record_order(issuer_name, error)

        try:
            yield
        except AcmeManagerError as error:
            record_outcome(error)
            raise
        record_outcome(None)

    async def _accept_spooled_chain(self, order: ActiveOrder, chain: str) -> AcceptedChain:
        """Check a certificate from the spool, which an earlier release may have left. Raises CertificateRejected."""
        order.ca = self.version_checker.find_configured_ca(order.issuer)
        try:
            return order.accept(IssuedChain(chain, ""))
        except CertificateRejected:
            with trio.move_on_after(RECORD_DELETE_TIMEOUT_SECONDS, shield=True):
                await self.open_orders.delete_record(order.record)
            self.spool.remove(order.record.certificate.id)
            raise

    async def _run_pre_issuance_hooks(self, identifiers: Iterable[Identifier], issuer: str, *, dns: bool) -> None:
        """Run all pre-issuance hooks. Raises OrderRejectedByHook at the first hook that rejects the order or fails.

        Each hook gets the names, the issuer and the challenge type. Its output is only written to the server's log.
        """
        arguments = [",".join(map(str, identifiers)), issuer, "dns" if dns else "http"]
        for plugin in self.deps.settings.common.plugins:
            if plugin.type != HOOK:
                continue
            try:
                result = await self.deps.context.plugins.run(plugin, HOOK, arguments)
            except PluginFailed as error:
                raise HookFailed(
                    f"the certificate was not ordered because a pre-issuance hook failed: {error}. Ask an "
                    "administrator to fix the hook in common.plugins"
                ) from error
            if result.returncode:
                reason = (
                    f"the pre-issuance hook '{plugin.name}' rejected the order with exit code {result.returncode}; "
                    f"{LEADER_LOG_HINT}"
                )
                raise OrderRejectedByHook(f"the certificate was not ordered: {reason}")

    async def _acquire_issuer_slot(self, issuer_name: str, slot: AsyncExitStack) -> tuple[Issuer, OrderSlot | None]:
        """Return the issuer and its slot. Raises InvalidRequest if the issuer has left the configuration meanwhile."""
        while True:
            issuer = self.deps.issuers.get(issuer_name)
            order_slot = await slot.enter_async_context(issuer.acquire_order_slot())
            if self.deps.issuers.is_current(issuer_name, issuer):
                return issuer, order_slot
            await slot.aclose()  # a configuration reload replaced the issuer
