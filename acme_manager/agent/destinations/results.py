"""Describes the results of deliveries, for the agent's output and for its reports to the server."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime

import msgspec

from acme_manager import __version__
from acme_manager.agent.config.destination_checks import gets_chain
from acme_manager.agent.config.model import (
    ConfiguredCertificate,
    Destination,
)
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.state.model import (
    UNVERIFIED_DELIVERY_MESSAGE,
    DeliveryStage,
    DestinationDeliveryState,
)
from acme_manager.agent.verification.probe import (
    TlsProbeResult,
)
from acme_manager.agent.verification.results import convert_probe_result_for_report
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts import host_report
from acme_manager.domain.hosts.report_limits import sanitize_report_text
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import format_unix_seconds


class DestinationStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a certificate's delivery to one destination, and the probe result if a probe was possible."""

    configured: ConfiguredCertificate
    destination: Destination
    delivery: DestinationDeliveryState
    probe_result: TlsProbeResult | None
    at: float  # Unix seconds
    preview: str = ""  # what a delivery would change; only set in a dry run
    conflicting_identity: str = ""  # another configured certificate that the destination serves instead

    @property
    def is_pending(self) -> bool:
        """Whether the certificate was delivered, and the destination still has time to apply the certificate."""
        return bool(self.delivery.pending_until)

    @property
    def status_text(self) -> str:
        """The result, as shown to users."""
        if self.is_pending:
            return self.delivery.status_text
        return (
            self.error or self.preview or self.unverified_reason or self.delivery.chain_problem or self.delivery.stage
        )

    @property
    def error(self) -> str:
        """The delivery or probe error; empty if there is none, or the delivery waits for another destination."""
        if self.probe_result is None or self.probe_result.unverified:
            return self.delivery.error
        if self.probe_result.ok or self.is_pending:
            return ""
        if self.delivery.error:
            return self.delivery.error
        return self.probe_result.message if self.delivery.done else ""

    @property
    def unverified_reason(self) -> str:
        """Why a delivery that the program reported as successful is not verified; otherwise empty."""
        if not self.delivery.done or self.delivery.verified or self.error or self.is_pending:
            return ""
        return self.delivery.status_text if self.delivery.unverified else UNVERIFIED_DELIVERY_MESSAGE


def summarize_delivery_pass(statuses: Sequence[DestinationStatus], errors: Iterable[str]) -> DeliveryPassResult:
    """Return the problems of a delivery pass, including postponed destinations and `errors`."""
    problems = list[str]()
    for status in statuses:
        if status.error:
            next_try = max(status.delivery.next_attempt_at, status.delivery.awaited_until)
            retry_hint = f"; next try after {datetime.fromtimestamp(next_try, UTC):%H:%M} UTC"
            problem = f"{status.configured.identity} is not served by {status.destination.name}: {status.error}"
            if not (status.delivery.done or status.conflicting_identity):
                problem += retry_hint
            problems.append(problem)
    postponed = [status.destination.name for status in statuses if not (status.error or status.delivery.done)]
    if postponed:
        problems.append(
            f"delivery to {format_truncated_name_list(postponed)} is postponed until the certificate has been "
            "delivered to the earlier entries of its 'destinations'"
        )
    unverified = [
        f"{status.configured.identity} at {status.destination.name}: {status.unverified_reason}"
        for status in statuses
        if status.unverified_reason
    ]
    return DeliveryPassResult((*problems, *errors), tuple(unverified))


def build_destination_reports(
    statuses: Iterable[DestinationStatus], server: Mapping[str, Certificate], *, redelivers: bool
) -> Sequence[host_report.AgentHostReport]:
    """Build a report for each destination. `server` has the server's certificates by identity."""
    certificates_by_destination = dict[str, list[host_report.InstalledCertificate]]()
    for status in statuses:
        configured = status.configured
        received = status.delivery.received
        probe_result = status.probe_result
        server_certificate = server.get(configured.identity)
        name_source = server_certificate if server_certificate and configured.install else configured
        served = None
        if status.error or (probe_result is not None and not probe_result.unverified):
            probe_result = probe_result or TlsProbeResult(ok=False)
            reason = status.error or probe_result.message
            if status.delivery.stage is DeliveryStage.DUE and not probe_result.ok:
                reason = (
                    "delivery is postponed until the certificate has been delivered to the destinations listed before "
                    "this destination"
                )
            served = convert_probe_result_for_report(probe_result, reason, status.at)
        certificates_by_destination.setdefault(status.destination.name, []).append(
            host_report.InstalledCertificate(
                issuer=name_source.issuer,
                domain=name_source.domain,
                name=name_source.name,
                fingerprint=received.fingerprint,
                serial=received.serial,
                not_after=received.not_after,
                # The server would monitor the address as a site, whose visitors need the chain.
                check=status.destination.check if gets_chain(status.destination) else "",
                served=served,
                unseen=sanitize_report_text(status.unverified_reason),
                pending_until=format_unix_seconds(status.delivery.pending_until) if status.is_pending else "",
                only_installs=bool(configured.install),
            )
        )
    version = f"{__version__} on {get_reported_host_name()}"
    return [
        host_report.AgentHostReport(host=name, version=version, redelivers=redelivers, certificates=tuple(certificates))
        for name, certificates in certificates_by_destination.items()
    ]


class DeliveryPassResult(msgspec.Struct, frozen=True):
    """The result of a delivery pass: errors, and deliveries that a program reported but no probe confirmed."""

    problems: tuple[str, ...] = ()
    unverified: tuple[str, ...] = ()
