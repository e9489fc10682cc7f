"""Derives from the observer's handshakes what the status of each certificate must be. Uses no code of the product."""

from __future__ import annotations

import ssl
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import product

import attrs

from tests.integration.health.interfaces import PROBLEM_LEVELS
from tests.integration.health.layouts import ANY_ADDRESS, Layout
from tests.integration.health.observer import Answer, fetch_serial
from tests.support.program import LOOPBACK


@attrs.frozen(kw_only=True)
class ManagedCertificate:
    id: str
    names: Sequence[str]
    serial: int
    previous_serial: int


@attrs.frozen
class Fault:
    """A bad answer to a client. At least one of the `certificates` must have one of the `levels`."""

    description: str
    certificates: Collection[str]
    levels: Collection[str]


@attrs.frozen
class Shown:
    """What an interface says about a certificate: the health levels that its status can mean, and its explanation."""

    levels: set[str]
    explanation: str


@attrs.frozen(kw_only=True)
class SiteObserver:
    ordinary_client: ssl.SSLContext
    rsa_client: ssl.SSLContext
    certificates: Sequence[ManagedCertificate]

    async def find_faults(self, layout: Layout) -> list[Fault]:
        """Connect to every name of every site, at each of the site's listeners."""
        faults = []
        for site in layout.sites:
            clients = {"a client": self.ordinary_client}
            if len(site.certificates) > 1:
                clients["an RSA client"] = self.rsa_client
            for name, listener, client in product(site.names, site.listeners, clients):
                address = LOOPBACK if listener.address == ANY_ADDRESS else listener.address
                result = await fetch_serial(clients[client], address, listener.port, name)
                visitor = f"{client} of {name} at {listener} ({' and '.join(site.certificates)})"
                assert result is not Answer.NONE, f"{visitor} gets no answer"
                faults += self._judge(visitor, name, result)
        return faults

    def _judge(self, visitor: str, name: str, result: int | Answer) -> Iterator[Fault]:
        """Yield the fault of one handshake. A certificate for the exact name takes precedence over a wildcard."""
        responsible = self._list_certificates_with(name) or self._list_certificates_with(f"*.{name.partition('.')[2]}")
        if result is Answer.REJECTED:
            yield Fault(f"{visitor} rejects the certificate", responsible, {"outage"})
        for certificate in self.certificates:
            if result == certificate.previous_serial:
                yield Fault(f"{visitor} gets an earlier version", [certificate.id], {"at_risk"})
            elif result == certificate.serial and certificate.id not in responsible:
                yield Fault(f"{visitor} gets {certificate.id}", responsible, {"at_risk"})

    def _list_certificates_with(self, name: str) -> list[str]:
        return [certificate.id for certificate in self.certificates if name in certificate.names]


def find_disagreements(faults: Sequence[Fault], shown: Mapping[str, Shown]) -> Iterator[str]:
    """Yield each fault that is not shown, and each certificate without a fault that is not shown as healthy."""
    for fault in faults:
        statuses = {certificate: shown[certificate] for certificate in fault.certificates}
        levels = {level for status in statuses.values() for level in status.levels}
        if levels.isdisjoint(fault.levels):
            kind = "wrong level" if levels & PROBLEM_LEVELS else "false all-clear"
            yield f"{kind}: {fault.description}, but the status is {statuses}"
    affected = {certificate for fault in faults for certificate in fault.certificates}
    for certificate, status in shown.items():
        if certificate not in affected and status.levels != {"healthy"}:
            kind = "false alarm" if status.levels & PROBLEM_LEVELS else "not verified"
            yield f"{kind}: all sites of {certificate} work, but the status is {status}"
