"""Turns the problems of monitored endpoints into health results and alerts."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime

import msgspec
from msgspec.structs import replace

from acme_manager.common.portable.object_ids import append_owner
from acme_manager.common.util.paging import SortKey
from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.alerts.text import AlertText, build_runbook_text
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import IdentifierType
from acme_manager.domain.certificates.titles import build_page_url
from acme_manager.domain.certificates.wildcards import get_covering_wildcard
from acme_manager.domain.endpoints.endpoint import AutomaticEndpoint, MonitoredEndpoint
from acme_manager.domain.endpoints.state import EndpointProblem, EndpointProblemCode, EndpointState
from acme_manager.domain.health.health import Health, HealthLevel, HealthReason, evaluate_health
from acme_manager.domain.health.status import Status, describe_health
from acme_manager.domain.text.name_lists import format_names_for_title
from acme_manager.domain.times import format_utc_time

HOST_ONLY_LABEL = "Checked only on the host"
_MAX_ENDPOINTS_PER_ALERT = 5
_RANK_BY_LEVEL = {level: rank for rank, level in enumerate(HealthLevel)}


class EndpointStatus(msgspec.Struct, ProblemFacts, frozen=True, kw_only=True, gc=False):
    """An endpoint with its state, and its health at one moment."""

    endpoint: MonitoredEndpoint
    state: EndpointState
    health: Health

    @property
    def sort_key(self) -> SortKey:
        """The place in a list: the worst health first, then by title."""
        return _RANK_BY_LEVEL[self.health.level], self.endpoint.title, self.endpoint.owner

    @property
    def is_checked_only_on_host(self) -> bool:
        """Whether this is an automatic endpoint without any valid handshake, which affects no alert or health."""
        return self.endpoint.is_automatic and self.state.validated_in is None

    @property
    def display_status(self) -> Status:
        """The status that people see."""
        status = describe_health(self.health)
        return replace(status, label=HOST_ONLY_LABEL) if self.is_checked_only_on_host else status

    @property
    def certificate_keys(self) -> set[str]:
        """The keys of the managed certificates that the endpoint serves, or should serve."""
        if isinstance(self.endpoint, AutomaticEndpoint):
            return {self.endpoint.source_certificate}
        served = (certificate.managed for certificate in self.state.certificates)
        affected = (problem.certificate for problem in self.state.problems)
        return {self.endpoint.certificate, *served, *affected} - {""}

    def describe_second_certificate(self, certificate: Certificate) -> str:
        """Return a sentence if the endpoint serves an unmanaged certificate beside this one; otherwise empty."""
        others = [
            (result.certificate, result.address)
            for result in self.state.addresses
            if result.certificate is not None and not result.certificate.managed
        ]
        if not (others and any(served.is_version_of(certificate) for served in self.state.certificates)):
            return ""
        served, address = min(others, key=lambda other: other[0].not_after)
        expiry = format_utc_time(datetime.fromtimestamp(served.not_after, UTC))
        return (
            f"{self.endpoint.title} is also served with a certificate that this server does not renew, at {address}: "
            f"serial {served.serial}, valid until {expiry}."
        )

    def is_deployment_of(self, certificate_key: str) -> bool:
        """Return False if a service only sends a certificate as its default, for a name that the certificate lacks."""
        if self.endpoint.is_automatic:
            return certificate_key in self.certificate_keys
        problems = self.state.problems
        if certificate_key in {self.endpoint.certificate, *(problem.certificate for problem in problems)}:
            return True
        return all(problem.code is not EndpointProblemCode.REJECTED for problem in problems)


def evaluate_endpoint(endpoint: MonitoredEndpoint, state: EndpointState, now: datetime) -> EndpointStatus:
    """Return the status of an endpoint."""
    reasons = (build_endpoint_reason(endpoint, problem, now) for problem in state.problems)
    health = evaluate_health(reasons, now, is_verified=state.is_complete)
    return EndpointStatus(endpoint=endpoint, state=state, health=health)


def split_monitorable_names(certificate: Certificate) -> tuple[list[str], list[str]]:
    """Return the names of the current version that are hosts, and the other names: wildcards and SPIFFE IDs."""
    hosts = []
    others = []
    for identifier in certificate.issued_identifiers:
        if identifier.type in {IdentifierType.DNS, IdentifierType.IP} and not identifier.wildcard:
            hosts.append(identifier.value)
        else:
            others.append(identifier.value)
    return hosts, others


def list_unmonitored_names(certificate: Certificate, statuses: Iterable[EndpointStatus]) -> list[str]:
    """Return the names that none of a certificate's endpoints requests. One host below a wildcard counts for it."""
    requested = {status.endpoint.requested_name for status in statuses}
    requested |= set(map(get_covering_wildcard, requested))
    hosts, others = split_monitorable_names(certificate)
    wildcards = (name for name in others if name.startswith("*."))
    return [name for name in (*hosts, *wildcards) if name not in requested]


def build_endpoint_alert_key(code: str, owner: str) -> str:
    """Return the key of the alert about an owner's endpoints with one kind of problem."""
    return f"{code} {owner}"


def build_endpoint_reason(endpoint: MonitoredEndpoint, problem: EndpointProblem, now: datetime) -> HealthReason:
    """Return a problem as an input of the health evaluation."""
    code = problem.code.value
    return HealthReason(
        code=code,
        message=f"Endpoint {endpoint.title}: {problem.describe(now.timestamp())}.",
        label="Expected certificate missing" if problem.lacks_expected_certificate else "",
        steps=get_runbook_entry(problem.runbook_key).steps,
        runbook_key=problem.runbook_key,
        outage_at=None if problem.outage_at is None else datetime.fromtimestamp(problem.outage_at, UTC),
        is_outage=problem.is_outage,
        host=endpoint.address,
        alert_key=build_endpoint_alert_key(code, endpoint.owner),
    )


def describe_endpoints(
    code: str, statuses: Sequence[EndpointStatus], now: datetime, *, cause: str = "", case: str = ""
) -> AlertText:
    """Return the text for an owner's endpoints with one kind of problem. Each new endpoint or outage notifies.

    `cause` is a sentence that applies to all of the endpoints, and `case` selects the runbook's step for that cause.
    """
    reasons = (reason for status in statuses for reason in status.health.reasons if reason.code == code)
    health = evaluate_health(reasons, now)
    starts = [problem.since for status in statuses for problem in status.state.problems if problem.code == code]
    outage_starts = [reason.outage_at for reason in health.reasons if reason.outage_at and reason.outage_at <= now]
    first = statuses[0].endpoint
    subject = first.title
    page = first.page
    if len(statuses) > 1:
        subject = append_owner(format_names_for_title([status.endpoint.title for status in statuses]), first.owner)
        page = build_page_url("endpoints", owner=first.owner)
    lines = [reason.message for reason in health.reasons[:_MAX_ENDPOINTS_PER_ALERT]]
    if len(health.reasons) > len(lines):
        lines.append(f"Further problems, not listed here: {len(health.reasons) - len(lines):,}.")
    if cause:
        lines.append(cause)
    runbook_keys = {reason.runbook_key for reason in health.reasons}
    runbook_key = runbook_keys.pop() if len(runbook_keys) == 1 else code
    return replace(
        build_runbook_text(runbook_key, subject, reason="\n".join(lines), page=page, case=case),
        since=datetime.fromtimestamp(min(starts), UTC),
        repeated_at=max([datetime.fromtimestamp(max(starts), UTC), *outage_starts]),
    )
