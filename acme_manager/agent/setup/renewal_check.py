"""Has the server test the renewal of the certificates that an install command has installed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import attrs
import trio

from acme_manager.agent.server.client import HostEnrollment, RenewalFailure, ServerClient
from acme_manager.agent.setup.challenges.route_check import find_unrouted_names
from acme_manager.agent.setup.challenges.routes import advise_on_left_out_names, format_manual_route
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.plan.routes import RouteAddition
from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.times import parse_go_time

_TIMEOUT_SECONDS = 120.0  # for all certificates together
_EXISTING_ROUTE_TIMEOUT_SECONDS = 5.0  # no reload is under way
_MAX_CONCURRENT_TESTS = 4
_HTTP01_CHECK = "http-01"
_OTHER_MACHINE_ADVICE = (
    "this host passes the challenges to the server, so check that all A and AAAA records of each name lead to a host "
    f"with the challenge route, and that any proxy in front of this host forwards {ACME_CHALLENGE_PATH}. If a name has "
    "moved elsewhere, remove the name from the certificate"
)


@attrs.frozen(kw_only=True)
class RenewalOutlook:
    """What an install command says about a certificate's renewal.

    The CA takes another network path than the server's test, so a failed test alone doesn't fail the command. With
    `needs_manual_route`, a request on this host has confirmed the failure.
    """

    clause: str = ""  # continues the sentence "The certificate is installed"
    lines: Sequence[str] = ()
    has_failed: bool = False
    needs_manual_route: bool = False


def predict_renewal(
    host: HostEnroller, enrollment: HostEnrollment, certificate: Certificate | None, route: RouteAddition | None
) -> RenewalOutlook:
    """Test the renewal of one installed certificate. `route` is the result of adding the certificate's route."""
    if certificate is None:
        return RenewalOutlook()
    if certificate.imported:
        return RenewalOutlook(
            clause=f" and must be renewed manually before {parse_go_time(certificate.expires):%Y-%m-%d}"
        )
    (failures,) = fetch_renewal_failures(host, [enrollment.entry])
    if not failures:
        return RenewalOutlook(clause=" and renews automatically" if host.places.has_systemd_service else "")
    manual_route = ""
    if route and any(failure.check == _HTTP01_CHECK for failure in failures):
        manual_route = _describe_manual_route(route, host.url)
    lines = list(
        describe_renewal_failures(enrollment.title, failures, has_route=bool(route), manual_route=manual_route)
    )
    return RenewalOutlook(
        clause=", but its renewal test has failed", lines=lines, has_failed=True, needs_manual_route=bool(manual_route)
    )


def _describe_manual_route(route: RouteAddition, server_url: str) -> str:
    """Return what the user has to change; empty if this host passes the challenges of all names to the server."""
    if not route.missing_names:
        return ""
    unrouted = find_unrouted_names(route.missing_names, route.change, _EXISTING_ROUTE_TIMEOUT_SECONDS)
    if not unrouted:
        return ""
    if route.obstacle or route.failure:  # the host has no relay
        return format_manual_route(route.server, unrouted, server_url)
    return advise_on_left_out_names(route.server, route.change, sorted(unrouted))


def fetch_renewal_failures(
    host: HostEnroller, entries: Sequence[Mapping[str, Any]]
) -> Sequence[Sequence[RenewalFailure]]:
    """Return the failed checks for each entry of an enrollment.

    A test without a result has no failures, because the server may be busy or unreachable.
    """
    failures: list[Sequence[RenewalFailure]] = [() for _ in entries]

    async def run_tests(server_client: ServerClient) -> None:
        async def run_test(index: int) -> None:
            with suppress(AcmeManagerError):
                failures[index] = await server_client.list_renewal_failures(entries[index])

        with trio.move_on_after(_TIMEOUT_SECONDS):
            await map_concurrently(run_test, range(len(entries)), max_concurrency=_MAX_CONCURRENT_TESTS)

    with suppress(AcmeManagerError, OSError):
        host.send(run_tests, host.places.read_existing_api_token())
    return failures


def describe_renewal_failures(
    name: str, failures: Sequence[RenewalFailure], *, has_route: bool, manual_route: str = ""
) -> Iterator[str]:
    """Yield each cause with its fix. With `has_route`, this host is known to pass the challenges to the server."""
    yield f"\nThe server's renewal test for {name} has failed:"
    for failure in failures:
        yield f"  - {failure.detail}"
        remedy = failure.remedy
        if failure.check == _HTTP01_CHECK and manual_route:
            remedy = "give the site the challenge route, as follows"
        elif failure.check == _HTTP01_CHECK and has_route:
            remedy = _OTHER_MACHINE_ADVICE
        if remedy:
            yield f"    Fix: {remedy}"
        if failure.record:
            yield f"    {failure.record}"
    if manual_route:
        yield manual_route
