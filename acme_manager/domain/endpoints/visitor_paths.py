"""Decides whether the visitors of a name still reach a host, from the renewal tests and the automatic endpoints."""

from __future__ import annotations

from acme_manager.domain.endpoints.status import EndpointStatus
from acme_manager.domain.renewal.renewal_tests import HTTP01_CHECK, RenewalTestOutcome, RenewalTestResult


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
