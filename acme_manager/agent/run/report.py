"""Builds and sends this host's status report: the installed certificates, and whether services serve them."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import attrs
import httpx
import structlog

from acme_manager import __version__
from acme_manager.agent.config.model import KeyRenewal
from acme_manager.agent.host.identity import get_reported_host_name, read_machine_id
from acme_manager.agent.run.plan.model import CertificatePlanInput, PlanInput
from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.agent.verification.probe import TlsProbeResult
from acme_manager.agent.verification.results import ServiceVerification, convert_probe_result_for_report
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.clock_skew import should_wait_until
from acme_manager.domain.discovery.discovered import AGENT_SOURCE_TEMPLATE
from acme_manager.domain.hosts import host_report
from acme_manager.domain.hosts.facts import ManualStep
from acme_manager.domain.hosts.report_limits import (
    MAX_NAMES_CHARACTERS,
    MAX_REASON_CHARACTERS,
    MAX_REPORTED_CERTIFICATES,
    MAX_UNDONE_ITEMS,
    MAX_VERIFIED_SITES,
    sanitize_report_text,
)
from acme_manager.domain.limits.sizes import MAX_BODY_OBJECTS
from acme_manager.domain.times import format_unix_seconds

_log = structlog.get_logger(__name__)

_DISCOVERY_REPORT_INTERVAL_SECONDS = 86400.0
_REPORT_INTERVAL_SECONDS = 3600.0  # the server counts a host as offline after a week without a report
_MAX_BYTES_WITH_FACTS = 500 * 1024  # servers reject a report above 512 KiB


def build_host_report(
    host: str,
    situation: PlanInput,
    probe_results: Mapping[str, TlsProbeResult],
    probed_at: float,
    *,
    addresses: Mapping[str, Sequence[str]] | None = None,
    services: Iterable[ServiceVerification] = (),
    old_clients: Mapping[str, Sequence[host_report.OldClientCertificate]] | None = None,
) -> host_report.AgentHostReport:
    """Build a report from the files on disk and the `probe_results`, by identity. `probed_at` is in Unix seconds.

    If there are more certificates than the server accepts, the last ones by name are left out. Only requests are
    reported as listed. A certificate without a `check` is reported with the first of the `addresses` that
    verification has found.
    """
    addresses = addresses or {}
    old_clients = old_clients or {}
    services_by_identity = defaultdict(list)
    for service in services:
        if service.name:
            services_by_identity[service.identity].append(_build_reported_service(service, probed_at))
    certificates = [
        _build_certificate_report_entry(
            situation.for_certificate(identity),
            probe_results.get(identity),
            probed_at,
            addresses.get(identity, ()),
            old_clients.get(identity, ()),
            only_installs=situation.config.only_installs(identity),
        ).with_services(services_by_identity[identity])
        for identity, disk in sorted(situation.disk.items())
        if disk.fingerprint
    ]
    certificates = _keep_one_entry_per_certificate(certificates)
    return host_report.AgentHostReport(
        holds_keys=True,
        host=host,
        version=__version__,
        certificates=tuple(certificates[:MAX_REPORTED_CERTIFICATES]),
    )


def _build_reported_service(service: ServiceVerification, probed_at: float) -> host_report.ReportedService:
    failing_addresses = [address for address, result in service.checks.items() if result.is_failure]
    reported = host_report.ReportedService(name=service.name, check=next(iter(failing_addresses or service.checks), ""))
    result = service.result
    if result is None or service.is_starting:
        return reported
    if result.unverified:
        return attrs.evolve(reported, unseen=sanitize_report_text(result.message))
    return attrs.evolve(reported, served=convert_probe_result_for_report(result, result.message, probed_at))


def _keep_one_entry_per_certificate(
    entries: Sequence[host_report.InstalledCertificate],
) -> list[host_report.InstalledCertificate]:
    """Of several sets of files for one certificate, report a failing set, or else a served set, or the latest."""

    def rank(entry: host_report.InstalledCertificate) -> tuple[bool, bool, str, str]:
        return (
            entry.served is not None and not entry.served.ok,
            entry.served is not None,
            entry.installed_at,
            entry.not_after,
        )

    by_id: dict[str, host_report.InstalledCertificate] = {}
    for entry in entries:
        server_id = entry.name or f"{entry.issuer}/{entry.domain}"
        by_id[server_id] = max(by_id.get(server_id, entry), entry, key=rank)
    return list(by_id.values())


def add_manual_steps(report: host_report.AgentHostReport, steps: Sequence[ManualStep]) -> host_report.AgentHostReport:
    """Return the report with as many of the steps as a server accepts, in place of any earlier steps."""
    reported = tuple(
        attrs.evolve(
            step,
            certificate=sanitize_report_text(step.certificate),
            topic=sanitize_report_text(step.topic),
            message=sanitize_report_text(step.message),
            has_fix=step.has_fix and len(step.message) <= MAX_REASON_CHARACTERS,
        )
        for step in steps[:MAX_UNDONE_ITEMS]
    )
    return attrs.evolve(report, undone=tuple(step.message for step in reported), manual_steps=reported)


def _encode_within_limit(report: host_report.AgentHostReport) -> dict[str, Any]:
    """Return the request body. Optional details of hundreds of certificates must not get the report rejected."""
    without_sites = report.without_sites()
    without_services = without_sites.without_services()
    without_old_clients = without_services.without_old_clients()
    without_verified_sites = without_old_clients.without_verified_sites()
    for candidate in (report, without_sites, without_services, without_old_clients, without_verified_sites):
        body = host_report.host_report_to_json(candidate)
        text = json.dumps(body, separators=(",", ":"))
        if len(text) <= _MAX_BYTES_WITH_FACTS and text.count("{") <= MAX_BODY_OBJECTS:
            return body
    return host_report.host_report_to_json(without_verified_sites.without_facts().without_expiry())


class HostReportSender:
    """Sends a host's report when something has changed, otherwise once an hour."""

    def __init__(self) -> None:
        self.last: host_report.AgentHostReport | None = None  # the latest report about this host
        self._sent_by_host = dict[str, tuple[host_report.ReportComparisonKey, float]]()  # with the next due time
        self._sent_discovery: tuple[Sequence[Mapping[str, str]], float] = (), 0.0  # with the next due time

    def mark_reports_as_due(self) -> None:
        """Have the next run send its reports, even if nothing has changed."""
        self._sent_by_host.clear()

    async def send_report_if_due(
        self, server_client: ServerClient, report: host_report.AgentHostReport, unix_now: float
    ) -> None:
        """Send a report if it is due; `unix_now` is in Unix seconds. Failures are only logged."""
        last_facts, due_at = self._sent_by_host.get(report.host, (None, 0.0))
        if report.comparison_key == last_facts and should_wait_until(due_at, unix_now, _REPORT_INTERVAL_SECONDS):
            return
        report = attrs.evolve(report, machine_id=read_machine_id())
        try:
            await server_client.send_host_report(_encode_within_limit(report))
        except ServerRejectedRequest as error:
            if error.status != httpx.codes.NOT_FOUND:  # the server does not support reports
                _log.warning(
                    "the server rejected this host's status report, so the Hosts page of the web UI may be out of "
                    "date. Certificates are installed as usual; fix the cause shown in the err field",
                    err=str(error),
                    alerted_as="silent",
                )
        except AcmeManagerError as error:  # the next run retries
            _log.warning(
                "this host's status report could not be sent to the server, the next run retries. No action is needed "
                "unless this repeats",
                err=str(error),
                alerted_as="silent",
            )
            return
        self._sent_by_host[report.host] = report.comparison_key, unix_now + _REPORT_INTERVAL_SECONDS

    async def send_discovery_if_due(
        self, server_client: ServerClient, discovered: Sequence[Mapping[str, str]], unix_now: float
    ) -> None:
        """Report this host's discovered certificates if they have changed, otherwise once a day."""
        last_discovered, due_at = self._sent_discovery
        if discovered == last_discovered and should_wait_until(due_at, unix_now, _DISCOVERY_REPORT_INTERVAL_SECONDS):
            return
        interval = _DISCOVERY_REPORT_INTERVAL_SECONDS
        try:
            await server_client.report_discovered_certificates(
                {"by": AGENT_SOURCE_TEMPLATE.format(get_reported_host_name()), "complete": True, "found": discovered}
            )
        except AcmeManagerError as error:  # the Go server has no discovery
            _log.debug("discovered certificates could not be reported to the server", err=str(error))
            interval = _REPORT_INTERVAL_SECONDS
        self._sent_discovery = discovered, unix_now + interval


def _build_certificate_report_entry(
    state: CertificatePlanInput,
    probe_result: TlsProbeResult | None,
    probed_at: float,
    addresses: Sequence[str],
    old_clients: Sequence[host_report.OldClientCertificate],
    *,
    only_installs: bool,
) -> host_report.InstalledCertificate:
    configured = state.configured
    server_certificate = state.server_certificate
    entry = state.entry
    if configured is not None and configured.check_addresses:
        addresses = configured.check_addresses
    request = None if configured is None or configured.install else configured
    name_source = next(
        (candidate for candidate in (request, server_certificate, entry, configured) if candidate and candidate.domain),
        CertificateStateEntry(issuer="", domain="", name=state.identity),
    )
    return host_report.InstalledCertificate(
        issuer=name_source.issuer,
        domain=name_source.domain,
        name=name_source.name,
        fingerprint=state.disk.fingerprint,
        serial=state.disk.serial,
        not_after=state.disk.not_after,
        installed_at=format_unix_seconds(entry.installed_at) if entry is not None and entry.installed_at else "",
        check=addresses[0] if addresses else "",
        served=None
        if probe_result is None or probe_result.unverified
        else convert_probe_result_for_report(probe_result, probe_result.message, probed_at),
        unseen=sanitize_report_text(probe_result.message)
        if probe_result is not None and probe_result.unverified
        else "",
        verified_sites=probe_result.verified_sites[:MAX_VERIFIED_SITES] if probe_result else (),
        old_clients=tuple(old_clients),
        listed=request is not None,
        only_installs=only_installs,
        extra_names=_join_names_within_limit(state.entry.lost_names) if state.entry else "",
        keep_key=configured is not None and configured.key_renewal is KeyRenewal.KEEP,
    )


def _join_names_within_limit(names: Sequence[str]) -> str:
    """Return as many whole names as a report allows, separated by commas."""
    text = "".join(f"{name}," for name in names)
    return text[:MAX_NAMES_CHARACTERS].rpartition(",")[0]
