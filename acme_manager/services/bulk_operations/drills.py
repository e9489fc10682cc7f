"""Drills: a share of the certificates is replaced, to see how long it takes until visitors get the new ones.

A drill is an operation that also notes when each of its certificates was first seen in use, and that ends after a day.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime

import attrs

from acme_manager.domain.bulk_operation import MOST_FAILURES, Failure, Operation, Outcome, Selector
from acme_manager.domain.certificate import Certificate, CertificateId
from acme_manager.domain.host_report import HostUse
from acme_manager.domain.renewal_plan import spread
from acme_manager.domain.runbook import entry_of
from acme_manager.domain.times import from_milliseconds, milliseconds
from acme_manager.ports.clock import Clock
from acme_manager.services.activity.host_reports import Reports
from acme_manager.services.state.state import State

_DAY = 86_400_000  # milliseconds


def sample(places: Mapping[str, Sequence[str]], share: int, salt: str) -> Sequence[str]:
    """Return a share (percent) of certificates with their hosts: of as many hosts as possible, then as many owners."""
    owners, hosts, ranked = Counter[str](), Counter[str](), list[tuple[int, int, str]]()
    for key in sorted(places, key=lambda one: spread(f"{salt} {one}")):
        owner = key.partition("/")[0]
        ranked.append((max((hosts[one] for one in places[key]), default=0), owners[owner], key))
        owners[owner] += 1
        hosts.update(places[key])
    return sorted(key for _, _, key in sorted(ranked, key=lambda one: one[:2])[: math.ceil(len(places) * share / 100)])


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Drills:
    """What operations need for drills. Any node knows what has been noted; only the leader notes."""

    state: State
    reports: Reports
    clock: Clock

    def drawn(self, wanted: Operation, left: Sequence[str]) -> Operation:
        """Return an operation with a share of what it would concern, another one each time."""
        places = {key: [host.report.host for host, _ in self.reports.of(CertificateId.from_key(key))] for key in left}
        salt = str(max((int(id) for id, _ in self.state.operations.items() if id.isdecimal()), default=0))
        keys = tuple(sample(places, wanted.share, salt))
        return attrs.evolve(wanted, selector=Selector(keys=keys or ("",)))  # none would select everything

    def look(self, operation: Operation) -> bool:
        """As the leader, note what is in use by now; return whether the time is up. Raises OutcomeUnknown."""
        known = self.state.served_by(operation)
        for key in operation.selector.keys:
            certificate = self.state.certificates.get(key)
            if key not in known and certificate is not None and (at := self._served_at(operation, certificate)):
                self.state.note_served(operation, key, at - operation.started_at)
        now = milliseconds(self.clock.now())
        return operation.active_at(now) >= _DAY + max(operation.until - operation.started_at, 0)

    def outcome(self, operation: Operation) -> Outcome:
        """Return how long it has taken so far, or at all."""
        if operation.outcome is not None:
            return operation.outcome
        times = sorted(self.state.served_by(operation).values())
        first, median, last = (times[at] // 1000 for at in (0, len(times) // 2, -1)) if times else (0, 0, 0)
        return Outcome(reached=len(times), first=first, median=median, last=last)

    def ended(self, operation: Operation) -> Operation:
        """Return an operation that ends now with its outcome, and who was not reached, and why."""
        known = self.state.served_by(operation)
        missed = [self._missed(operation, key) for key in operation.selector.keys if key not in known]
        return attrs.evolve(operation, outcome=self.outcome(operation), failures=tuple(missed[:MOST_FAILURES]))

    def _served_at(self, operation: Operation, certificate: Certificate) -> int:
        """Return when the last of its hosts was first seen to use the new certificate; 0: not yet."""
        if certificate.issued_at < operation.started_at or {*self.reports.uses(certificate)} != {HostUse.CURRENT}:
            return 0
        looks = (one.served.at for _, one in self.reports.of(certificate.id) if one.served and one.served.at)
        seen = max((milliseconds(datetime.fromisoformat(at)) for at in looks), default=0)
        # Clocks of hosts may be wrong.
        return min(max(seen, certificate.issued_at), milliseconds(self.clock.now()))

    def _missed(self, operation: Operation, key: str) -> Failure:
        certificate = self.state.certificates.get(key)
        if certificate is None:
            return Failure(key=key, cause="removed", error="the certificate was deleted during the drill")
        known, owner = self.state.renewal(certificate), f"owner {certificate.owner}"
        if certificate.issued_at >= operation.started_at:
            why = "; ".join(self._of_hosts(certificate)) or "no host reports using the certificate"
            return Failure(key=key, cause="not_seen", error=f"{owner}: {why}")
        if known.error:
            return Failure(key=key, cause=known.cause, error=f"{owner}: {known.error}")
        if certificate.acme_account:
            client = certificate.acme_client or "the ACME client"
            return Failure(key=key, cause="client", error=f"{owner}: {client} has not renewed the certificate")
        why = "the drill ended before the replacement was due"
        if known.waits_for:
            why = f"the replacement was waiting for {known.waits_for}"
        return Failure(key=key, cause="not_replaced", error=f"{owner}: {why}")

    def _of_hosts(self, certificate: Certificate) -> Iterator[str]:
        for host, installed in self.reports.of(certificate.id):
            use, name = self.reports.use_of(host, installed, certificate), host.report.host
            if host.reported(installed) <= certificate.issued_at:
                yield f"{name} has not reported since {from_milliseconds(host.reported(installed)):%-d %b, %H:%M} UTC"
            elif use.wrong:
                yield f"{name}: {entry_of(use).title}"
            elif use is not HostUse.CURRENT:
                yield f"{name}: the deployment was not verified"
