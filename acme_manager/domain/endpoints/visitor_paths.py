"""Decides whether the visitors of a name still reach a host, from the renewal tests and the automatic endpoints."""

from __future__ import annotations

from collections.abc import Iterable

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.endpoints.status import EndpointStatus
from acme_manager.domain.orders.validation_advice import LOST_NAME_FAULTS
from acme_manager.domain.renewal.renewal_tests import HTTP01_CHECK, RenewalTestOutcome, RenewalTestResult


def find_departed_names(
    certificate: Certificate, result: RenewalTestResult, statuses: Iterable[EndpointStatus]
) -> set[str]:
    """Return the names that an unknown machine now answers, or that have left DNS.

    A name stays in use if an endpoint has got the certificate since then, as through a new load balancer.
    """
    departure_times = {
        name: failure.since.timestamp()
        for failure in result.failures
        if failure.is_credible and failure.runbook_key in LOST_NAME_FAULTS
        for name in failure.names
    }
    departed = set(departure_times)
    for status in statuses:
        name = status.endpoint.requested_name
        is_served = any(served.is_version_of(certificate) for served in status.state.certificates)
        if name in departed and is_served and status.state.checked_at >= int(departure_times[name]):
            departed.remove(name)
    return departed


def forwards_challenges(status: EndpointStatus, result: RenewalTestResult) -> bool:
    """Return True if HTTP-01 requests for an endpoint's name reach this server, or have done so at its addresses.

    The last test counts at any address, because the addresses of a CDN change.
    """
    name = status.endpoint.requested_name
    reached_addresses = result.addresses.get(name, ())
    if any(checked.address in reached_addresses for checked in status.state.addresses):
        return True
    has_failed = any(failure.check == HTTP01_CHECK and name in failure.names for failure in result.failures)
    return bool(reached_addresses) and not has_failed and result.outcome is not RenewalTestOutcome.UNKNOWN
