"""Looks up the TLSA records of certificates on the leader, and shares the results with all nodes.

The check is advisory: it never delays or prevents a renewal, and a failed lookup keeps the previous result.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager

import attrs
import dns.rdatatype
import msgspec
import structlog
import trio
from cryptography import x509
from dns.rdtypes.tlsabase import TLSABase

from acme_manager.common.errors import CertificateNotFound, DnsFailed, InvalidRequest
from acme_manager.common.portable.labels import split_labels
from acme_manager.common.util.concurrency import WakeupEvent, map_concurrently
from acme_manager.domain.alerts.active_alert import summarize_problem
from acme_manager.domain.alerts.advice import build_text_steps
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.alerts.visibility import Reader, Subject, Visibility
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.keys import parse_csr
from acme_manager.domain.certificates.titles import build_certificate_page_url, format_certificate_title
from acme_manager.domain.dane import (
    HTTPS_PORT,
    SMTP_PORT,
    TlsaRecord,
    TlsaStatus,
    build_key_record,
    build_recommended_tlsa_record,
    evaluate_tlsa_records,
    list_tlsa_record_names,
)
from acme_manager.domain.health.health import HealthReason
from acme_manager.domain.health.reasons import ReasonCode
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.text.sentences import format_as_sentence
from acme_manager.server.services.certificate_store.host_csrs import HostCsrStore
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.orders.key_reuse import KeyDecision, KeyReusePolicy
from acme_manager.server.services.runtime.background_tasks import WorkerStats
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.tables import SharedMapRecords

_log = structlog.get_logger(__name__)

PORTS_LABEL = "tlsa_ports"
CHECK_INTERVAL_SECONDS = 300.0
_ABSENT_RECHECK_SECONDS = 6 * 3600.0  # for a name without records, which is nearly every name
_LOOKUP_TIMEOUT_SECONDS = 15.0
_RUN_TIMEOUT_SECONDS = 240.0  # the next run continues with the names that are left
_MAX_CONCURRENT_LOOKUPS = 8

_RUNBOOK_ENTRIES = {
    TlsaStatus.MISMATCH: "TLSA mismatch",
    TlsaStatus.NEXT_KEY_MISMATCH: "TLSA next key",
    TlsaStatus.NEXT_CERTIFICATE_MISMATCH: "TLSA next certificate",
    TlsaStatus.NEXT_CA_MISMATCH: "TLSA next certificate",
}


class TlsaResult(msgspec.Struct, frozen=True, kw_only=True):
    """The status of each name that has TLSA records, for one certificate."""

    record_to_publish: str
    statuses: Mapping[str, TlsaStatus]

    @property
    def worst_problem(self) -> TlsaStatus | None:
        """The most urgent status that needs an alert, if there is one."""
        return next((status for status in _RUNBOOK_ENTRIES if status in self.statuses.values()), None)


class DaneSummary(msgspec.Struct, frozen=True, kw_only=True):
    """What happens to a certificate's key at renewal, and the status of the checked names that have TLSA records."""

    key: KeyDecision
    checked_names: Sequence[str]
    sha512_record: str  # the record to publish, if published records make clients ignore the usual `3 1 1` record
    next_record: str  # for the key that the host has supplied for the next renewal
    statuses: Mapping[str, TlsaStatus]


@attrs.define(kw_only=True, eq=False, repr=False)
class TlsaMonitor:
    """Checks TLSA records, and turns the results into alerts."""

    deps: NodeDeps
    reports: HostReportRegistry
    store: CertificateStore
    key_reuse: KeyReusePolicy
    host_csrs: HostCsrStore
    _results: SharedMapRecords[TlsaResult] = attrs.field(init=False)  # by certificate key
    _skip_until: dict[str, float] = attrs.field(factory=dict, init=False)  # by DNS name, in monotonic time

    @_results.default
    def _create_results_table(self) -> SharedMapRecords[TlsaResult]:
        return SharedMapRecords(self.deps.ring, "tlsa/", TlsaResult)

    def get_tlsa_names_and_ports(self, certificate: Certificate) -> Mapping[str, int]:
        """Return the DNS names that are checked for a certificate, each with its port."""
        try:
            ports = self._get_ports_to_check(certificate)
            return list_tlsa_record_names(certificate.issued_identifiers, ports) if ports else {}
        except InvalidRequest:  # a record that another program wrote has an invalid name
            return {}

    def build_dane_summary(self, certificate: Certificate) -> DaneSummary:
        """Return what a certificate's page shows about DANE."""
        result = self.get_last_result(certificate)
        is_enabled = self.deps.settings.common.tlsa_check
        checked_names = list(self.get_tlsa_names_and_ports(certificate)) if is_enabled else []
        return DaneSummary(
            key=self.key_reuse.predict_for_renewal(certificate),
            checked_names=checked_names,
            sha512_record=result.record_to_publish if result and result.record_to_publish.startswith("3 1 2") else "",
            next_record=self._build_next_record(certificate),
            statuses=result.statuses if result else {},
        )

    def _find_next_key(self, certificate: Certificate) -> bytes:
        """Return the public key that the host has supplied in advance, if the next renewal will use that key."""
        next_csr = self.host_csrs.find_next(certificate) if certificate.key_token else None
        if next_csr is None or self.key_reuse.is_pinned(certificate):
            return b""
        if self.key_reuse.find_reason_to_replace_key(certificate):  # the order asks for another key
            return b""
        return parse_csr(next_csr.csr).public_key_info

    def _build_next_record(self, certificate: Certificate) -> str:
        next_key = self._find_next_key(certificate)
        return str(build_key_record(next_key)) if next_key else ""

    def get_last_result(self, certificate: Certificate) -> TlsaResult | None:
        """Return the last result for a certificate, or None if no TLSA record is known."""
        return self._results.get(certificate.key)

    def find_problems(self) -> Iterator[Problem]:
        """Yield each certificate whose records don't match now, or won't match after the renewal."""
        for key, result in self._results.items():
            certificate = self.deps.state.certificates.get(key)
            if certificate is not None and result.worst_problem is not None:
                yield self._build_problem(certificate, result, result.worst_problem)

    def watch_changes(self, listener: Callable[[str], None]) -> AbstractContextManager[None]:
        """Call `listener` with the key of each certificate whose result changes, while the block runs."""
        return self._results.watch_changes(lambda key, _result: listener(key))

    def list_health_reasons(self, certificate: Certificate) -> Iterator[HealthReason]:
        """Yield a reason if a certificate's records don't match now, or won't match after the renewal."""
        result = self.get_last_result(certificate)
        if result is None or result.worst_problem is None:
            return
        problem = self._build_problem(certificate, result, result.worst_problem)
        alert = summarize_problem(problem, Reader())
        yield HealthReason(
            code=ReasonCode.DANE_MISMATCH,
            message=format_as_sentence(alert.title),
            steps=build_text_steps(alert.reason) + alert.steps,
            runbook_key=alert.runbook_key,
            is_outage=alert.severity is Severity.BAD,
            alert_key=alert.key,
        )

    async def check_due_certificates(self) -> WorkerStats:
        """Check the certificates that have records, then look for records of the other certificates."""
        checked: set[str] = set()
        due = await self._list_due_certificates()

        async def check_and_mark_done(certificate: Certificate) -> None:
            await self._check_tlsa_records(certificate)
            checked.add(certificate.key)

        with trio.move_on_after(_RUN_TIMEOUT_SECONDS):
            await map_concurrently(check_and_mark_done, due, max_concurrency=_MAX_CONCURRENT_LOOKUPS)
        due_keys = {certificate.key for certificate in due}
        await self._results.tidy(lambda key, _: key not in due_keys)
        return {"certificates checked": len(checked)}

    async def recheck_names_on_reload(self, reload: WakeupEvent, check_now: WakeupEvent) -> None:
        """Look up all names again whenever the configuration is reloaded. Never returns."""
        while True:
            await reload.wait()
            self._skip_until.clear()
            check_now.notify()

    def _get_ports_to_check(self, certificate: Certificate) -> set[int]:
        value = split_labels(certificate.labels).get(PORTS_LABEL) if PORTS_LABEL in certificate.labels else None
        if value:
            return {int(port) for port in re.findall(r"\b[0-9]{1,5}\b", value)}  # `none` has no ports
        ports = {SMTP_PORT, HTTPS_PORT} if certificate.reuse_key else set()
        return ports.union(self.reports.get_tlsa_ports(certificate.id))

    async def _list_due_certificates(self) -> Sequence[Certificate]:
        """Return the certificates to check, starting with those that are known to have records."""
        if not self.deps.settings.common.tlsa_check:
            return ()
        now = trio.current_time()
        self._skip_until = {name: until for name, until in self._skip_until.items() if until > now}
        with_records: list[Certificate] = []
        others: list[Certificate] = []
        async for certificate in self.deps.state.certificates.iter_records_cooperatively():
            names = self.get_tlsa_names_and_ports(certificate)
            if names and self._results.get_raw(certificate.key) is not None:
                with_records.append(certificate)
            elif any(name not in self._skip_until for name in names):
                others.append(certificate)
        return [*with_records, *others]

    async def _check_tlsa_records(self, certificate: Certificate) -> None:
        previous = self.get_last_result(certificate)
        known_names = previous.statuses if previous else {}
        ports = self.get_tlsa_names_and_ports(certificate)
        records: dict[str, Sequence[TlsaRecord]] = {}
        statuses: dict[str, TlsaStatus] = {}
        for name in ports:
            if name in self._skip_until and name not in known_names:
                continue
            name_records = await self.resolve_tlsa_records(name)
            if name_records:
                records[name] = name_records
            elif name_records is None and name in known_names:
                statuses[name] = known_names[name]
            else:
                self._skip_until[name] = trio.current_time() + _ABSENT_RECHECK_SECONDS
        if records or statuses:
            await self._compare_and_publish_result(certificate, records, ports, statuses)
        elif previous is not None:
            self._results.remove(certificate.key)

    async def resolve_tlsa_records(self, name: str) -> Sequence[TlsaRecord] | None:
        """Return the TLSA records that a DANE client's resolver finds, or None if the lookup fails."""
        try:
            with trio.fail_after(_LOOKUP_TIMEOUT_SECONDS):
                answers = await self.deps.solvers.lookup.fetch_records_from_resolvers(name, dns.rdatatype.TLSA)
        except (DnsFailed, trio.TooSlowError) as error:
            _log.debug("TLSA lookup failed", name=name, error=str(error) or "timeout")
            return None
        tlsa_answers = [answer for answer in answers if isinstance(answer, TLSABase)]
        return [TlsaRecord(answer.usage, answer.selector, answer.mtype, answer.cert) for answer in tlsa_answers]

    async def _compare_and_publish_result(
        self,
        certificate: Certificate,
        records: Mapping[str, Sequence[TlsaRecord]],
        ports: Mapping[str, int],
        earlier_statuses: Mapping[str, TlsaStatus],
    ) -> None:
        """Publish how the records compare with the stored certificate. `earlier_statuses` are of failed lookups."""
        try:
            stored = await self.store.read(certificate.id)
            chain = x509.load_pem_x509_certificates(f"{stored.cert}\n{stored.ca_issuer}".encode())
        except (CertificateNotFound, ValueError):  # deleted meanwhile, or damaged: other alerts cover that
            return
        current = stored.certificate
        keeps_key = self.key_reuse.predict_for_renewal(current).keep
        keeps_ca = current.next_issuer == current.actual_issuer
        next_key = self._find_next_key(current)
        statuses = dict(earlier_statuses)
        for name, name_records in records.items():
            status = evaluate_tlsa_records(
                name_records, ports[name], chain, keeps_key=keeps_key, keeps_ca=keeps_ca, next_key=next_key
            )
            if status:
                statuses[name] = status
        published = (record for name_records in records.values() for record in name_records)
        result = TlsaResult(
            record_to_publish=str(build_recommended_tlsa_record(chain[0], published)), statuses=statuses
        )
        if result != self.get_last_result(current):
            self._results.put(current.key, result)

    def _build_problem(self, certificate: Certificate, result: TlsaResult, status: TlsaStatus) -> Problem:
        names = format_truncated_name_list(
            sorted(name for name, name_status in result.statuses.items() if name_status is status)
        )
        if status is TlsaStatus.MISMATCH:
            reason = f"No TLSA record at {names} matches the certificate, so DANE clients refuse the connection"
        elif status is TlsaStatus.NEXT_KEY_MISMATCH:
            replacement_reason = self.key_reuse.predict_for_renewal(certificate).reason
            reason = (
                f"The TLSA record at {names} pins the key, and the next renewal replaces the key ({replacement_reason})"
            )
            next_record = self._build_next_record(certificate)
            if next_record:
                reason += f". The record for the next key is: {next_record}"
        elif status is TlsaStatus.NEXT_CA_MISMATCH:
            reason = f"The TLSA record at {names} pins the CA, and '{certificate.next_issuer}' issues the renewal"
        else:
            reason = f"The TLSA record at {names} pins the whole certificate, which changes at every renewal"
        if status is not TlsaStatus.NEXT_KEY_MISMATCH:
            reason += f". The record for the current key is: {result.record_to_publish}"
        return Problem(
            key=f"{_RUNBOOK_ENTRIES[status]} {certificate.key}",
            code=_RUNBOOK_ENTRIES[status],
            subject=Subject(visibility=Visibility.PUBLIC, shared_with=(certificate.owner,), resource=certificate),
            names=(format_certificate_title(certificate),),
            reason=reason,
            severity=Severity.BAD if status is TlsaStatus.MISMATCH else Severity.WARN,
            fix=Fix(build_certificate_page_url(certificate.id)),
        )
