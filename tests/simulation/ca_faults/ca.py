"""A CA that can fail in four ways, and whose own records are the truth that the server is compared with."""

from __future__ import annotations

import enum
from functools import partial

import trio
from cryptography import x509

from acme_manager.common.errors import AcmeProblemDocument, IssuanceFailed, IssuerUnavailable
from tests.fakes.ca import MemoryCa
from tests.simulation.full_stack.cluster import get_virtual_date

_STEP_SECONDS = 0.02


class Fault(enum.Enum):
    REFUSES = enum.auto()
    HANGS = enum.auto()
    IS_DOWN = enum.auto()
    LOSES_RESPONSE = enum.auto()  # of a finalization or a revocation, which the CA has carried out


class FaultyCa(MemoryCa):
    """Has `fault` in all orders and revocations, except the orders for `healthy_order_domains`."""

    def __init__(self):
        super().__init__()
        self.now = get_virtual_date
        self.fault = None
        self.healthy_order_domains = set()
        self.signed = []  # includes certificates that the server has never received

    async def _send(self, request, *, is_exempt=False):
        """Return the result of a request that changes something at the CA."""
        await trio.sleep(_STEP_SECONDS)
        if is_exempt:
            return await request()
        if self.fault is Fault.REFUSES:
            problem = AcmeProblemDocument("urn:ietf:params:acme:error:unauthorized", "the CA says no", 403)
            raise IssuanceFailed(str(problem), problem)
        if self.fault is Fault.IS_DOWN:
            raise IssuerUnavailable("the CA can't be reached")
        if self.fault is Fault.HANGS:
            await trio.sleep_forever()
        result = await request()
        if self.fault is Fault.LOSES_RESPONSE:
            raise IssuerUnavailable("the CA has closed the connection")
        return result

    def _is_healthy(self, request):
        return any(identifier.value in self.healthy_order_domains for identifier in request.identifiers)

    async def place_order(self, request, deadline):
        is_exempt = self._is_healthy(request) or self.fault is Fault.LOSES_RESPONSE
        return await self._send(partial(super().place_order, request, deadline), is_exempt=is_exempt)

    async def finalize_order(self, order, request, deadline):
        if order.url in self.issued:  # the client of a real CA finds that the order is finalized
            return self._valid(order.url)
        return await self._send(
            partial(self._sign_order, order, request, deadline), is_exempt=self._is_healthy(request)
        )

    async def _sign_order(self, order, request, deadline):
        finalized = await super().finalize_order(order, request, deadline)
        self.signed.append(x509.load_pem_x509_certificate(self.issued[order.url].chain.encode()))
        return finalized

    async def poll_order(self, order, deadline):
        return self._valid(order.url) if order.url in self.issued else order

    async def revoke_certificate(self, certificate, reason=None, **options):
        return await self._send(partial(super().revoke_certificate, certificate, reason, **options))

    def list_names(self, serial):
        return next(_list_names(leaf) for leaf in self.signed if f"{leaf.serial_number:x}" == serial)

    def list_serials(self, domain):
        """Return the serial numbers that were issued for a domain or its subdomains, oldest first."""
        return [f"{leaf.serial_number:x}" for leaf in self.signed if _is_for_domain(leaf, domain)]

    def list_revoked_serials(self):
        return {f"{x509.load_pem_x509_certificate(pem.encode()).serial_number:x}" for pem, _ in self.revoked}


def _list_names(leaf):
    return leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value.get_values_for_type(x509.DNSName)


def _is_for_domain(leaf, domain):
    return any(f".{name}".endswith(f".{domain}") for name in _list_names(leaf))
