"""Runs an order from the request to the stored certificate. The process may die between any two steps.

The steps are: place the order at a CA, write its record, solve the challenges, send the CSR, download the certificate,
store it, revoke the old one if requested, and delete the record. The steps up to the download are in driver.py.

The record is written before anything becomes visible, and deleted last. A process that finds a record can tell from the
versions of the stored secret whether the certificate has already been stored.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import AsyncExitStack, contextmanager

import attrs
import structlog
import trio
from msgspec.structs import replace

from acme_manager.config.plugins import HOOK
from acme_manager.dns.solver import DnsSolver
from acme_manager.domain.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.keys import (
    belong_together,
    cut_short,
    describe,
    fingerprint,
    key_to_pem,
    make_csr,
    parse_csr,
    split_chain,
    usable_until,
)
from acme_manager.domain.lifetime import shortened_lifetime
from acme_manager.domain.names import Identifier
from acme_manager.domain.renewal_plan import life_of, renewal_date
from acme_manager.domain.request import Reason
from acme_manager.domain.times import format_time, milliseconds
from acme_manager.domain.validation import validate_certificate
from acme_manager.errors import (
    LEADERS_LOG,
    AcmeManagerError,
    CertificateNotFound,
    CertificateRejected,
    IssuanceTimedOut,
    OrderRefused,
    RecordTooLarge,
    StorageUnavailable,
    Unavailable,
)
from acme_manager.plugin_runner import PluginFailed
from acme_manager.ports.issuance import IssuedChain, Issuer, PlacedOrder, Step
from acme_manager.services.activity.attempts import Attempts, IssuanceProgress
from acme_manager.services.certificate_store.store import CertificateStore
from acme_manager.services.limits.budgets import Budgets
from acme_manager.services.orders import changes
from acme_manager.services.orders.driver import Order, OrderAtCa
from acme_manager.services.orders.fallback import Fallback
from acme_manager.services.orders.key_reuse import KeyReuse
from acme_manager.services.orders.open_orders import OpenOrders
from acme_manager.services.orders.records import OrderRecord, Spool
from acme_manager.services.orders.recovery import Fate, fate, replaced
from acme_manager.services.orders.rejected import revoke_rejected
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.runtime.jobs import InterimAnswer, Job

_log = structlog.get_logger(__name__)

RECENT = 0.25  # a new leader needs longer to start, and the lease is checked anyway

_FORGET_SECONDS = 10.0
_LONGEST = 14 * 86400.0  # how long an order may continue


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Issuing:
    """Runs certificate orders. Its methods are called inside jobs (jobs.py)."""

    base: Base
    store: CertificateStore
    spool: Spool
    budgets: Budgets
    progress: IssuanceProgress
    attempts: Attempts
    fallback: Fallback
    open_orders: OpenOrders
    key_reuse: KeyReuse

    async def issue(
        self,
        wanted: Certificate,
        job: Job[StoredCertificate],
        *,
        before: Certificate | None = None,
        revoke: Reason | None = None,
        reason: str,
        heeded: tuple[str, ...] = (),
    ) -> StoredCertificate:
        """Obtain and store a certificate. If `revoke` gives a reason, then revoke the certificate that it replaces.

        `previous` is the certificate at the time of the request: labels that were edited since are preserved, unless
        the request changes them too. `reason` is for the log. `applied_operation_ids` are the bulk operations that were
        open at the time of the request.

        Raises the errors of the steps of ports.Issuer, and StorageUnavailable as long as nothing has been issued.
        """
        with self._noted(wanted, reason):
            started_at = trio.current_time()
            current, version = await self._stored(wanted.id)
            if before is not None and current is not None:
                wanted = changes.with_edits_since(wanted, before, current.certificate)
            recovered = await self._earlier(wanted, current, version)
            if isinstance(recovered, StoredCertificate):
                return recovered
            record = recovered or await self._new(wanted, current, version, heeded, revoke)
            order = Order(
                record=attrs.evolve(record, revoke=revoke),
                job=job,
                settings=self.base.context.settings,
                open_orders=self.open_orders,
                progress=self.progress,
                longest=self._longest(current),
            )
            issued = await self._have_issued(order)
            job.tell(None)
            stored = await self._keep(order, issued)
            self.progress.publish(wanted.id, Step.STORED)
            await self.open_orders.settle(order.record)
            _log.info(
                "certificate issued",
                key=wanted.id.key,
                issuer=order.issuer,
                serial=stored.certificate.serial,
                expires=stored.certificate.expires,
                renewal_date=stored.certificate.renewal_date,
                renewal_count=stored.certificate.renewal_count,
                reason=reason,
                seconds=round(trio.current_time() - started_at, 3),
            )
            notice = shortened_lifetime(stored.certificate)
            if notice:
                _log.info(
                    "certificate was issued with a shorter lifetime than requested, because the issuer limits the "
                    "lifetime. No action is needed",
                    key=wanted.id.key,
                    issuer=order.issuer,
                    notice=notice,
                )
            if cut_short(issued.chain) is not None:
                _log.warning(
                    "the certificate is only usable until the CA's own certificate expires; renew the CA's "
                    "certificate, or use another issuer",
                    key=wanted.id.key,
                    issuer=order.issuer,
                    expires=stored.certificate.expires,
                    told="profile",
                )
            return stored

    def _longest(self, current: StoredCertificate | None) -> float:
        """Return how many seconds the order that replaces `current` may continue without its callers."""
        validity = life_of(current.certificate) if current else None
        return min(_LONGEST, validity.patience(self.base.clock.now()).total_seconds()) if validity else _LONGEST

    @contextmanager
    def _noted(self, wanted: Certificate, reason: str) -> Iterator[None]:
        """Record the block as an issuance attempt, with its result."""
        request = None if self.store.knows(wanted.id) else wanted
        try:
            with self.attempts.noted(wanted.id, reason, request=request):
                yield
        except CertificateNotFound:
            self.attempts.note_removal(wanted)
            raise

    async def _stored(self, id: CertificateId) -> tuple[StoredCertificate | None, int]:
        """Return the certificate that the order replaces, and the version of its secret."""
        has_open_order = self.open_orders.of(id) is not None
        if not has_open_order and not self.store.knows(id):
            return None, 0  # most likely new; if not, the write detects the conflict
        current, version = await self.store.read_version(id)
        return (current, version) if has_open_order or current is not None else await self.store.read_lost(id)

    async def _earlier(
        self, wanted: Certificate, current: StoredCertificate | None, version: int
    ) -> OrderRecord | StoredCertificate | None:
        """Return the resumable order of an earlier process for the same request, or its certificate, or None."""
        record = self.open_orders.of(wanted.id)
        if record is None:
            return None
        is_same_request = changes.comparable(record.certificate) == changes.comparable(wanted)
        edited = await self._edited(record, current, version) if current is not None else None
        if edited is not None:
            if is_same_request:
                wanted = edited.certificate
            record = edited
        match fate(record, wanted, version, gone=current is None):
            case Fate.SETTLE:
                await self.open_orders.settle(record)
                if is_same_request and current is not None:
                    self.store.publish(current)
                    return current
            case Fate.ABANDON:
                await self.open_orders.abandon(record)
            case Fate.GO_ON:  # keeps the order's key; labels may differ
                # `replaces` is not in the record, see OrderRecord.
                replaces = replaced(wanted, current) if record.ordered.issuer == wanted.next_issuer else ""
                return attrs.evolve(record.with_csr_of(wanted), certificate=wanted, replaces=replaces)
        return None

    async def _edited(self, record: OrderRecord, current: StoredCertificate, version: int) -> OrderRecord | None:
        """Return the record with the edits that users made since the order, such as labels or the renewal window.

        Return None if storage has no newer version, or if that version is a different certificate.
        """
        if not 0 < record.expected < version:
            return None
        old, _ = await self.store.read_version(record.certificate.id, record.expected)
        if old is None or old.cert != current.cert:
            return None
        certificate = changes.with_edits(record.certificate, old.certificate, current.certificate)
        return attrs.evolve(record, certificate=certificate, expected=version)

    async def _new(
        self,
        wanted: Certificate,
        current: StoredCertificate | None,
        version: int,
        heeded: tuple[str, ...],
        revoke: Reason | None,
    ) -> OrderRecord:
        csr = parse_csr(wanted.csr).der if wanted.csr else b""
        private_key = ""
        if not csr:
            key = await self.key_reuse.key_for(wanted, current, revoke)
            csr = make_csr(key, wanted.identifiers)
            private_key = key_to_pem(key)
        return OrderRecord(
            certificate=wanted,
            csr=csr,
            private_key=private_key,
            expected=version,
            stand_in=await self.fallback.instead(wanted) if wanted.moved_to else None,
            replaces=replaced(wanted, current),
            heeded=heeded,
            order=PlacedOrder(""),
        )

    async def _have_issued(self, order: Order) -> IssuedChain:
        """Order from the certificate's own CA, then from its fallback CAs. Raises the error of the first CA."""
        first_failure: AcmeManagerError | None = None
        tried = {order.issuer}
        while True:
            try:
                return await self._order_at_ca(order)
            except AcmeManagerError as error:
                if isinstance(error, CertificateRejected) and self.base.issuers.is_private_ca(order.issuer):
                    await revoke_rejected(self.open_orders.revocations, order.record, error.chain)
                failure = await self.fallback.explained(error, order.record.ordered)
            first_failure = first_failure or failure
            requested = order.record.certificate
            next_request = await self.fallback.after(failure, requested, tried)
            if next_request is None:
                raise first_failure
            # The next order will replace this one in storage, so remove this one's DNS records first.
            failed_record = self.open_orders.of(requested.id)
            if failed_record is not None:
                await self.open_orders.try_to_clean_up(failed_record)
            fallback_request = next_request if next_request != requested else None
            order.record = attrs.evolve(order.record, stand_in=fallback_request, replaces="", order=PlacedOrder(""))

    async def _order_at_ca(self, order: Order) -> IssuedChain:
        record = order.record
        requested = record.certificate
        ordered = record.ordered
        placed = record.order
        solver = self.base.issuers.solver_for(ordered)
        if placed.url:
            spooled_chain = self.spool.load(requested.id, placed.url)
            if spooled_chain and belong_together(spooled_chain, record.csr):
                await solver.remove(placed.traces)
                await self._validate_copy(record, spooled_chain)
                return IssuedChain(spooled_chain, "")
        else:  # first, because hooks can be slow, and can refuse
            if isinstance(solver, DnsSolver):
                solver.check_open()
            dns_provider, _ = self.base.issuers.choice(ordered)
            await self._ask_hooks(ordered.identifiers, ordered.issuer, dns=bool(dns_provider))
        async with AsyncExitStack() as slot:
            # Wait before the timeout starts and the budget is charged, since other orders cause the wait.
            issuer = await self._with_slot(ordered.issuer, slot)
            await self.base.ring.confirm(recent=RECENT)
            state = self.base.state
            current = state.certificates.get(requested.id.key) if record.replaces else None
            counted_order = state.order_for(ordered.issuer, ordered.identifiers, current, self.base.clock.now())
            budget = self.budgets.ordering(ordered.issuer, counted_order, resumed=bool(placed.url))
            self.attempts.watch(requested.id, ordered.issuer, solver)
            try:
                async with order.at_ca(slot):
                    with budget:
                        return await OrderAtCa(issuer=issuer, solver=solver, order=order).issue(placed)
            except (Unavailable, IssuanceTimedOut):
                raise  # the order may still succeed, perhaps with the next leader: its record stays
            except AcmeManagerError:
                with trio.move_on_after(_FORGET_SECONDS, shield=True):
                    await self.open_orders.forget(self.open_orders.of(requested.id))
                raise

    async def _validate_copy(self, record: OrderRecord, chain: str) -> None:
        """Validate a certificate from the spool, which an earlier release may have left. Raises CertificateRejected."""
        request = record.request
        issuer = record.ordered.issuer
        private_ca = self.base.issuers.is_private_ca(issuer)
        try:
            validate_certificate(
                chain, request.csr, request.identifiers, replaces=request.replaces, private_ca=private_ca
            )
        except CertificateRejected as rejection:
            with trio.move_on_after(_FORGET_SECONDS, shield=True):
                await self.open_orders.forget(record)
            self.spool.remove(record.certificate.id)
            raise rejection.of_issuer(issuer) from rejection

    async def _ask_hooks(self, identifiers: Iterable[Identifier], issuer: str, *, dns: bool) -> None:
        """Run all pre-issuance hooks. Raises OrderRefused at the first hook that rejects the order.

        Each hook gets the names, the issuer and the challenge type. Its output is only written to the server's log.
        """
        arguments = [",".join(map(str, identifiers)), issuer, "dns" if dns else "http"]
        for plugin in self.base.context.settings.common.plugins:
            if plugin.type != HOOK:
                continue
            try:
                result = await self.base.context.plugins.run(plugin, HOOK, arguments)
            except PluginFailed as error:
                raise OrderRefused(
                    f"the certificate was not ordered because a pre-issuance hook failed: {error}. Ask an "
                    "administrator to fix the hook in common.plugins"
                ) from error
            if result.returncode:
                reason = (
                    f"the pre-issuance hook '{plugin.name}' rejected the order with exit code {result.returncode}; "
                    f"{LEADERS_LOG}"
                )
                raise OrderRefused(f"the certificate was not ordered: {reason}")

    async def _with_slot(self, name: str, slot: AsyncExitStack) -> Issuer:
        """Return the issuer once it has a slot. Raises InvalidRequest if it has left the configuration meanwhile."""
        while True:
            issuer = self.base.issuers.get(name)
            await slot.enter_async_context(issuer.slot())
            if self.base.issuers.has(name, issuer):
                return issuer
            await slot.aclose()  # a configuration reload replaced the issuer

    def _as_stored(self, record: OrderRecord, issued: IssuedChain) -> StoredCertificate:
        requested = record.certificate
        leaf, issuer_chain = split_chain(issued.chain)
        cert = issued.chain if requested.bundle else leaf
        cert_info = describe(leaf)
        issued_at = cert_info.issued_at(self.base.clock.now())
        certificate = replace(
            requested,
            encryption=cert_info.encryption,
            serial=cert_info.serial,
            expires=format_time(usable_until(issued.chain, issued_at)),
            fingerprint=fingerprint(cert),
            leaf_sha256=cert_info.sha256,
            updated_at=milliseconds(issued_at),
            issued_by=record.stand_in.issuer if record.stand_in else "",
        )
        effective_issued_at = self.base.state.issued_at(certificate, milliseconds(issued_at), record.heeded)
        certificate = replace(certificate, issued_at=effective_issued_at)
        due = renewal_date(certificate, self.base.context.settings.common.cert_days_renewal)
        return StoredCertificate(
            certificate=replace(certificate, renewal_date=due),
            cert=cert,
            ca_issuer=issuer_chain,
            url=issued.url,
            private_key=record.private_key,
        )

    async def _keep(self, order: Order, issued: IssuedChain) -> StoredCertificate:
        record = order.record
        url = order.record.order.url
        id = record.certificate.id
        stored = self._as_stored(record, issued)
        chain = stored.cert if stored.certificate.bundle else stored.cert + stored.ca_issuer

        async def rebuild_after_conflict() -> tuple[StoredCertificate, int]:
            # The new certificate wins over anything written meanwhile, such as a deletion or a change of labels.
            current, version = await self.store.read_version(id)
            edited = await self._edited(record, current, version) if current is not None else None
            return self._as_stored(edited or record, issued), version

        def spool_and_notify_callers(error: Exception) -> None:
            self.spool.save(id, url, chain)
            message = f"the certificate has been issued, and will be stored once storage is available: {error}"
            order.job.tell(InterimAnswer(StorageUnavailable(message, 10.0)))

        try:
            stored = await self.store.keep(
                stored, expected=record.expected, outdated=rebuild_after_conflict, on_failure=spool_and_notify_callers
            )
        except RecordTooLarge:  # the order's record stays: the next request tries again, without a new order
            self.spool.save(id, url, chain)
            raise
        self.spool.remove(id)
        return stored
