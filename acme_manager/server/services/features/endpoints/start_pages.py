"""Requests the start page of an automatic endpoint's site, to find a redirect loop."""

from __future__ import annotations

from http import HTTPStatus

from acme_manager.common.tls_probe.target import ProbeTarget
from acme_manager.common.tls_probe.visits import Visit, visit_https_start_page
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.endpoints.endpoint import HTTPS_PORT, MonitoredEndpoint
from acme_manager.domain.endpoints.probe_report import EndpointProbeReport


async def check_for_redirect_loop(endpoint: MonitoredEndpoint, report: EndpointProbeReport) -> bool | None:
    """Return whether the start page redirects to itself at an address that has sent a certificate; None if unknown.

    Only a permanent redirect counts, because a site may use a temporary redirect to set a cookie.
    """
    if not endpoint.is_automatic or endpoint.port != HTTPS_PORT:
        return None

    async def visit_address(address: str) -> Visit:
        return await visit_https_start_page(ProbeTarget(host=address, port=HTTPS_PORT), endpoint.host)

    visits = await map_concurrently(visit_address, {probed.address for probed in report.addresses if probed.chain})
    responses = {(visit.status, visit.location.lower()) for visit in visits if visit.status}
    if not responses:
        return None
    return (HTTPStatus.MOVED_PERMANENTLY, f"https://{endpoint.host}/") in responses
