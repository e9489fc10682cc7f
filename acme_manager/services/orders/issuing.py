"""The story of an order, from the wish to the stored certificate. The process may die between any two of its steps.

placed at a CA -> in the journal -> challenges -> CSR -> certificate -> storage -> the old one revoked, if asked ->
forgotten. The steps from the first to the certificate are in driver.py.

The order's record is written before anything becomes visible, and deleted last. A process that finds a record can tell
from the versions of the stored secret whether the certificate has already been stored.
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

RECENT = 0.25  # seconds; whoever takes over needs longer to begin, and the lease is checked in any case

_FORGET_SECONDS = 10.0
_LONGEST = 14 * 86400.0  # seconds that an order may go on


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Issuing:
    """Carries out orders. Its methods run inside jobs (jobs.py)."""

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
        """Have `wanted` issued, and store it; with `revoke`, then revoke the certificate it replaces, for that reason.

        `before` is the certificate as it was when that was requested: labels that have been edited since stay, unless
        the request has others itself.
        `reason` is why it is issued, for the log; `heeded` are the operations that were open when it was requested.
        Raises what the steps of ports.Issuer raise, and StorageUnavailable as long as nothing has been issued.
        """
        with self._noted(wanted, reason):
            began = trio.current_time()
            current, version = await self._stored(wanted.id)
            if before is not None and current is not None:
                wanted = changes.with_edits_since(wanted, before, current.certificate)
            earlier = await self._earlier(wanted, current, version)
            if isinstance(earlier, StoredCertificate):
                return earlier
            record = earlier or await self._new(wanted, current, version, heeded, revoke)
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
                seconds=round(trio.current_time() - began, 3),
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
        """Return for how many seconds the order for what replaces a certificate may go on without its callers."""
        life = life_of(current.certificate) if current else None
        return min(_LONGEST, life.patience(self.base.clock.now()).total_seconds()) if life else _LONGEST

    @contextmanager
    def _noted(self, wanted: Certificate, reason: str) -> Iterator[None]:
        """Show the attempt, and how it ends."""
        request = None if self.store.knows(wanted.id) else wanted
        try:
            with self.attempts.noted(wanted.id, reason, request=request):
                yield
        except CertificateNotFound:
            self.attempts.note_removal(wanted)
            raise

    async def _stored(self, id: CertificateId) -> tuple[StoredCertificate | None, int]:
        """Return what the new certificate replaces, and the version of the secret."""
        ordered = self.open_orders.of(id) is not None
        if not ordered and not self.store.knows(id):
            return None, 0  # most likely new; if not, `keep` finds out
        current, version = await self.store.read_version(id)
        return (current, version) if ordered or current is not None else await self.store.read_lost(id)

    async def _earlier(
        self, wanted: Certificate, current: StoredCertificate | None, version: int
    ) -> OrderRecord | StoredCertificate | None:
        """Return the order for the same that an earlier process has left, or its certificate; None if there is none."""
        left = self.open_orders.of(wanted.id)
        if left is None:
            return None
        same = changes.comparable(left.certificate) == changes.comparable(wanted)
        if current is not None and (edited := await self._edited(left, current, version)) is not None:
            wanted = edited.certificate if same else wanted
            left = edited
        match fate(left, wanted, version, gone=current is None):
            case Fate.SETTLE:
                await self.open_orders.settle(left)
                if same and current is not None:
                    self.store.publish(current)
                    return current
            case Fate.ABANDON:
                await self.open_orders.abandon(left)
            case Fate.GO_ON:  # perhaps with other labels, but with its key
                # `replaces` is not in the record, see OrderRecord.
                replaces = replaced(wanted, current) if left.ordered.issuer == wanted.next_issuer else ""
                return attrs.evolve(left.with_csr_of(wanted), certificate=wanted, replaces=replaces)
        return None

    async def _edited(self, record: OrderRecord, current: StoredCertificate, version: int) -> OrderRecord | None:
        """Return the record with what people have edited since the order: labels, the renewal window.

        None if nothing is newer, or if that is another certificate.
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
        """Order from the certificate's own CA, else from one that stands in. Raises what the first one raises."""
        first: AcmeManagerError | None = None
        tried = {order.issuer}
        while True:
            try:
                return await self._order_at_ca(order)
            except AcmeManagerError as error:
                if isinstance(error, CertificateRejected) and self.base.issuers.is_private_ca(order.issuer):
                    await revoke_rejected(self.open_orders.revocations, order.record, error.chain)
                failure = await self.fallback.explained(error, order.record.ordered)
            first = first or failure
            wanted = order.record.certificate
            following = await self.fallback.after(failure, wanted, tried)
            if following is None:
                raise first
            # Once placed, the next order replaces this one in storage; what this one has left in DNS is removed first.
            left = self.open_orders.of(wanted.id)
            if left is not None:
                await self.open_orders.try_to_clean_up(left)
            stand_in = following if following != wanted else None
            order.record = attrs.evolve(order.record, stand_in=stand_in, replaces="", order=PlacedOrder(""))

    async def _order_at_ca(self, order: Order) -> IssuedChain:
        record = order.record
        wanted = record.certificate
        ordered = record.ordered
        placed = record.order
        solver = self.base.issuers.solver_for(ordered)
        if placed.url:
            copy = self.spool.load(wanted.id, placed.url)
            if copy and belong_together(copy, record.csr):
                await solver.remove(placed.traces)
                await self._validate_copy(record, copy)
                return IssuedChain(copy, "")
        else:  # first, because hooks can be slow, and can refuse
            if isinstance(solver, DnsSolver):
                solver.check_open()
            dns, _ = self.base.issuers.choice(ordered)
            await self._ask_hooks(ordered.identifiers, ordered.issuer, dns=bool(dns))
        async with AsyncExitStack() as slot:
            # Before the time limit and the budget, since others cause the wait.
            issuer = await self._with_slot(ordered.issuer, slot)
            await self.base.ring.confirm(recent=RECENT)
            state = self.base.state
            current = state.certificates.get(wanted.id.key) if record.replaces else None
            counted = state.order_for(ordered.issuer, ordered.identifiers, current, self.base.clock.now())
            budget = self.budgets.ordering(ordered.issuer, counted, resumed=bool(placed.url))
            self.attempts.watch(wanted.id, ordered.issuer, solver)
            try:
                async with order.at_ca(slot):
                    with budget:
                        return await OrderAtCa(issuer=issuer, solver=solver, order=order).issue(placed)
            except (Unavailable, IssuanceTimedOut):
                raise  # the order may still succeed, perhaps with the next leader: its record stays
            except AcmeManagerError:
                with trio.move_on_after(_FORGET_SECONDS, shield=True):
                    await self.open_orders.forget(self.open_orders.of(wanted.id))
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
        """Return once all hooks have accepted an order. Raises OrderRefused at the first that does not.

        Each is given the names, the issuer and the kind of challenge. Its output is only written to our log.
        """
        arguments = [",".join(map(str, identifiers)), issuer, "dns" if dns else "http"]
        for plugin in self.base.context.settings.common.plugins:
            if plugin.type != HOOK:
                continue
            try:
                done = await self.base.context.plugins.run(plugin, HOOK, arguments)
            except PluginFailed as error:
                raise OrderRefused(
                    f"the certificate was not ordered because a pre-issuance hook failed: {error}. Ask an "
                    "administrator to fix the hook in common.plugins"
                ) from error
            if done.returncode:
                why = (
                    f"the pre-issuance hook '{plugin.name}' rejected the order with exit code {done.returncode}; "
                    f"{LEADERS_LOG}"
                )
                raise OrderRefused(f"the certificate was not ordered: {why}")

    async def _with_slot(self, name: str, slot: AsyncExitStack) -> Issuer:
        """Return the issuer once it has a slot. Raises InvalidRequest if it has left the configuration meanwhile."""
        while True:
            issuer = self.base.issuers.get(name)
            await slot.enter_async_context(issuer.slot())
            if self.base.issuers.has(name, issuer):
                return issuer
            await slot.aclose()  # it was replaced

    def _as_stored(self, record: OrderRecord, issued: IssuedChain) -> StoredCertificate:
        wanted = record.certificate
        leaf, rest = split_chain(issued.chain)
        cert = issued.chain if wanted.bundle else leaf
        facts = describe(leaf)
        at = facts.issued_at(self.base.clock.now())
        certificate = replace(
            wanted,
            encryption=facts.encryption,
            serial=facts.serial,
            expires=format_time(usable_until(issued.chain, at)),
            fingerprint=fingerprint(cert),
            leaf_sha256=facts.sha256,
            updated_at=milliseconds(at),
            issued_by=record.stand_in.issuer if record.stand_in else "",
        )
        counted = self.base.state.issued_at(certificate, milliseconds(at), record.heeded)
        certificate = replace(certificate, issued_at=counted)
        due = renewal_date(certificate, self.base.context.settings.common.cert_days_renewal)
        return StoredCertificate(
            certificate=replace(certificate, renewal_date=due),
            cert=cert,
            ca_issuer=rest,
            url=issued.url,
            private_key=record.private_key,
        )

    async def _keep(self, order: Order, issued: IssuedChain) -> StoredCertificate:
        record = order.record
        url = order.record.order.url
        id = record.certificate.id
        stored = self._as_stored(record, issued)
        chain = stored.cert if stored.certificate.bundle else stored.cert + stored.ca_issuer

        async def outdated() -> tuple[StoredCertificate, int]:
            # Ours is the newest certificate, whatever was written meanwhile: a deletion, a change of labels.
            current, version = await self.store.read_version(id)
            edited = await self._edited(record, current, version) if current is not None else None
            return self._as_stored(edited or record, issued), version

        def not_yet(error: Exception) -> None:
            self.spool.save(id, url, chain)
            told = f"the certificate has been issued, and will be stored once storage is available: {error}"
            order.job.tell(InterimAnswer(StorageUnavailable(told, 10.0)))

        try:
            stored = await self.store.keep(stored, expected=record.expected, outdated=outdated, on_failure=not_yet)
        except RecordTooLarge:  # the order's record stays: the next request tries again, without a new order
            self.spool.save(id, url, chain)
            raise
        self.spool.remove(id)
        return stored
