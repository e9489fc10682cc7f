"""Runs drills, which replace a share of the certificates to measure how long clients wait for the new ones.

A drill is a bulk operation that also records when each certificate was first seen in use, and ends after a day.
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

_DAY = 86_400_000


def sample(places: Mapping[str, Sequence[str]], share: int, salt: str) -> Sequence[str]:
    """Return a percentage of the certificate keys, covering as many hosts as possible, then as many owners."""
    owners = Counter[str]()
    hosts = Counter[str]()
    ranked = list[tuple[int, int, str]]()
    for key in sorted(places, key=lambda candidate: spread(f"{salt} {candidate}")):
        owner = key.partition("/")[0]
        ranked.append((max((hosts[host] for host in places[key]), default=0), owners[owner], key))
        owners[owner] += 1
        hosts.update(places[key])
    ranked.sort(key=lambda entry: entry[:2])
    sample_size = math.ceil(len(places) * share / 100)
    return sorted(key for _, _, key in ranked[:sample_size])


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Drills:
    """Selects the certificates of drills and measures their deployment. Only the leader records measurements."""

    state: State
    reports: Reports
    clock: Clock

    def drawn(self, wanted: Operation, left: Sequence[str]) -> Operation:
        """Return the operation limited to a sample of its certificates. Each drill gets a different sample."""
        hosts_by_certificate = {
            key: [host.report.host for host, _ in self.reports.of(CertificateId.from_key(key))] for key in left
        }
        salt = str(
            max(
                (int(operation_id) for operation_id, _ in self.state.operations.items() if operation_id.isdecimal()),
                default=0,
            )
        )
        keys = tuple(sample(hosts_by_certificate, wanted.share, salt))
        return attrs.evolve(wanted, selector=Selector(keys=keys or ("",)))  # an empty selector would select everything

    def look(self, operation: Operation) -> bool:
        """As the leader, record newly served certificates, and return True if the drill's time is up.

        Raises OutcomeUnknown.
        """
        recorded = self.state.served_by(operation)
        for key in operation.selector.keys:
            certificate = self.state.certificates.get(key)
            if key in recorded or certificate is None:
                continue
            served_at = self._served_at(operation, certificate)
            if served_at:
                self.state.note_served(operation, key, served_at - operation.started_at)
        now = milliseconds(self.clock.now())
        return operation.active_at(now) >= _DAY + max(operation.until - operation.started_at, 0)

    def outcome(self, operation: Operation) -> Outcome:
        """Return the drill's deployment times: so far, or final if it has ended."""
        if operation.outcome is not None:
            return operation.outcome
        times = sorted(self.state.served_by(operation).values())
        if not times:
            return Outcome(reached=0, first=0, median=0, last=0)
        return Outcome(
            reached=len(times), first=times[0] // 1000, median=times[len(times) // 2] // 1000, last=times[-1] // 1000
        )

    def ended(self, operation: Operation) -> Operation:
        """Return the operation with its final outcome, and a failure for each certificate that was not deployed."""
        recorded = self.state.served_by(operation)
        missed = [self._missed(operation, key) for key in operation.selector.keys if key not in recorded]
        return attrs.evolve(operation, outcome=self.outcome(operation), failures=tuple(missed[:MOST_FAILURES]))

    def _served_at(self, operation: Operation, certificate: Certificate) -> int:
        """Return when the last host was first seen to serve the new certificate, or 0 if not all hosts do yet."""
        if certificate.issued_at < operation.started_at or {*self.reports.uses(certificate)} != {HostUse.CURRENT}:
            return 0
        probe_times = (
            installed.served.at
            for _, installed in self.reports.of(certificate.id)
            if installed.served and installed.served.at
        )
        last_probe = max((milliseconds(datetime.fromisoformat(time)) for time in probe_times), default=0)
        # Clocks of hosts may be wrong.
        return min(max(last_probe, certificate.issued_at), milliseconds(self.clock.now()))

    def _missed(self, operation: Operation, key: str) -> Failure:
        certificate = self.state.certificates.get(key)
        if certificate is None:
            return Failure(key=key, cause="removed", error="the certificate was deleted during the drill")
        renewal = self.state.renewal(certificate)
        owner = f"owner {certificate.owner}"
        if certificate.issued_at >= operation.started_at:
            reason = "; ".join(self._of_hosts(certificate)) or "no host reports using the certificate"
            return Failure(key=key, cause="not_seen", error=f"{owner}: {reason}")
        if renewal.error:
            return Failure(key=key, cause=renewal.cause, error=f"{owner}: {renewal.error}")
        if certificate.acme_account:
            client = certificate.acme_client or "the ACME client"
            return Failure(key=key, cause="client", error=f"{owner}: {client} has not renewed the certificate")
        reason = "the drill ended before the replacement was due"
        if renewal.waits_for:
            reason = f"the replacement was waiting for {renewal.waits_for}"
        return Failure(key=key, cause="not_replaced", error=f"{owner}: {reason}")

    def _of_hosts(self, certificate: Certificate) -> Iterator[str]:
        for host, installed in self.reports.of(certificate.id):
            use = self.reports.use_of(host, installed, certificate)
            name = host.report.host
            if host.reported(installed) <= certificate.issued_at:
                yield f"{name} has not reported since {from_milliseconds(host.reported(installed)):%-d %b, %H:%M} UTC"
            elif use.wrong:
                yield f"{name}: {entry_of(use).title}"
            elif use is not HostUse.CURRENT:
                yield f"{name}: the deployment was not verified"
