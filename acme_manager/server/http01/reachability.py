"""Checks whether a CA's HTTP-01 requests for a name would reach this server."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from ipaddress import ip_address

import attrs

from acme_manager.common.errors import ChallengeNotFound
from acme_manager.common.net.http01 import PROBE_TOKEN, RELAY_WITHOUT_SERVER
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.endpoints.address_policy import is_forbidden_address
from acme_manager.domain.orders.validation_advice import Http01Fault
from acme_manager.server.http01.ca_request import (
    ChallengeRequest,
    RedirectTargets,
    RequestEnd,
    RequestOutcome,
    has_route,
    is_ipv6,
)

_MAX_ADDRESSES = 4
_GATEWAY_ERRORS = frozenset({502, 503, 504})
_OWN_RESPONSE = str(ChallengeNotFound(PROBE_TOKEN))


@attrs.frozen
class ReachabilityResult:
    """The result of a probe. `ok` is None if the CA may get another result, for example on its own network path."""

    ok: bool | None
    detail: str
    fault: Http01Fault | None = None
    advice: str = ""  # for a failure that has no `fault`
    final_url: str = ""  # of a probe that has not reached this server
    has_external_redirect: bool = False  # that the probe has not followed
    redirects_to_other_port: bool = False
    failed_address: str = ""  # has accepted the connection, but has not passed the request to this server
    reached_addresses: tuple[str, ...] = ()  # have passed the request to this server
    closed_addresses: tuple[str, ...] = ()  # have accepted no connection on port 80; see PreflightResult

    @property
    def remedy(self) -> str:
        """The one fix that applies; empty after a success."""
        if self.fault:
            advice = get_runbook_entry(self.fault).advice
            return advice[0].lower() + advice[1:].removesuffix(".")
        if self.ok:
            return ""
        return self.advice or f'request that URL from outside your network: the answer must be "{_OWN_RESPONSE}"'

    def for_private_ca(self) -> ReachabilityResult:
        """Return the result for a redirect to another port, if the CA is not bound by the rules of public CAs."""
        return attrs.evolve(self, ok=None, fault=None, has_external_redirect=True)


ReachabilityCheck = Callable[[str, Sequence[str]], Awaitable[ReachabilityResult]]
ReachabilityProbe = Callable[[str, Sequence[str], RedirectTargets], Awaitable[ReachabilityResult]]


async def check_http01_reachability(
    domain: str, addresses: Sequence[str], redirect_targets: RedirectTargets
) -> ReachabilityResult:
    """Request a challenge at the first addresses of a domain, as a CA does. `addresses` start with IPv6.

    The check succeeds if every address that accepts a connection reaches this server. A success lists the closed
    addresses, because only earlier tests can tell whether this server should reach them.
    """
    probed = _select_probed_addresses(addresses)
    allowed = [address for address in probed if not is_forbidden_address(ip_address(address))]
    ipv6_address = next((address for address in allowed if is_ipv6(address) and has_route(address)), "")
    ipv4_address = next((address for address in allowed if not is_ipv6(address)), "")

    async def send_request(address: str) -> RequestOutcome:
        request = ChallengeRequest(
            name=domain,
            token=PROBE_TOKEN,
            address=address,
            other_address=ipv4_address if is_ipv6(address) else ipv6_address,
            redirect_targets=redirect_targets,
        )
        return await request.send()

    outcomes = dict(zip(probed, await map_concurrently(send_request, probed), strict=True))
    results = {address: _evaluate_outcome(address, outcome) for address, outcome in outcomes.items()}
    opened = [address for address in probed if outcomes[address].end not in {RequestEnd.CLOSED, RequestEnd.NOT_SENT}]
    closed = [address for address in probed if outcomes[address].end is RequestEnd.CLOSED]
    if not opened:
        routed = list(filter(has_route, closed))
        if not routed:  # the fault is in this server's own network
            return results[probed[0]]
        # IPv4 addresses come last. More sites and servers have working IPv4 than IPv6.
        return attrs.evolve(results[routed[-1]], closed_addresses=tuple(closed))
    address = next(address for verdict in (False, None, True) for address in opened if results[address].ok is verdict)
    result = results[address]
    if result.ok:
        result = attrs.evolve(result, closed_addresses=_select_blocking_addresses(closed, addresses))
    elif _fails_only_over_ipv6(outcomes[address], outcomes):
        result = _describe_ipv6_failure(result, outcomes[address])
    return attrs.evolve(result, reached_addresses=tuple(address for address in probed if results[address].ok))


def _select_probed_addresses(addresses: Sequence[str]) -> Sequence[str]:
    """Return the first addresses. They include an IPv4 address if the name has any, because a CA falls back to it."""
    ipv6_addresses = list(filter(is_ipv6, addresses))
    ipv4_addresses = [address for address in addresses if not is_ipv6(address)]
    max_ipv6_count = _MAX_ADDRESSES - 1 if ipv4_addresses else _MAX_ADDRESSES
    return [*ipv6_addresses[:max_ipv6_count], *ipv4_addresses][:_MAX_ADDRESSES]


def _select_blocking_addresses(closed: Sequence[str], addresses: Sequence[str]) -> tuple[str, ...]:
    """Return the closed addresses that can fail a validation. A CA falls back from IPv6 to IPv4, but no further."""
    has_ipv4 = not all(map(is_ipv6, addresses))
    return tuple(address for address in closed if not (has_ipv4 and is_ipv6(address)) and has_route(address))


def _fails_only_over_ipv6(failure: RequestOutcome, outcomes: Mapping[str, RequestOutcome]) -> bool:
    """Return True if a request has got no answer over IPv6, although an IPv4 address has sent a response."""
    has_ipv4_response = any(
        not is_ipv6(address) and (outcome.end is RequestEnd.ANSWERED or outcome.is_redirected)
        for address, outcome in outcomes.items()
    )
    return failure.end is RequestEnd.NO_ANSWER and is_ipv6(failure.address) and has_ipv4_response


def _describe_ipv6_failure(result: ReachabilityResult, failure: RequestOutcome) -> ReachabilityResult:
    """Return a failure. A timeout stays unknown, because this server's own IPv6 connectivity may be broken."""
    return attrs.evolve(
        result,
        ok=None if failure.is_timeout else False,
        detail=f"{result.detail}; a CA does not fall back to IPv4 once a connection is open",
        fault=None,
        advice=f"make the web server answer at {failure.address} as it does over IPv4, or delete that AAAA record",
    )


def _evaluate_outcome(address: str, outcome: RequestOutcome) -> ReachabilityResult:
    """Return the result of the request that has started at an address."""
    unknown = ReachabilityResult(None, outcome.problem, final_url=outcome.url, failed_address=address)
    match outcome.end:
        case RequestEnd.ANSWERED if _OWN_RESPONSE.encode() in outcome.body:
            return ReachabilityResult(True, f"{address} reaches this server")
        case RequestEnd.ANSWERED:
            detail, fault = _describe_wrong_answer(outcome)
            return attrs.evolve(unknown, ok=False, detail=detail, fault=fault)
        case RequestEnd.NOT_SENT | RequestEnd.CLOSED:
            return attrs.evolve(unknown, fault=Http01Fault.UNREACHABLE, failed_address="")
        case RequestEnd.NO_ANSWER | RequestEnd.CLOSED_AFTER_REDIRECT:
            return attrs.evolve(unknown, fault=Http01Fault.REDIRECTED if outcome.is_redirected else None)
        case RequestEnd.NOT_FOLLOWED:
            return attrs.evolve(unknown, has_external_redirect=True)
        case RequestEnd.TOKEN_LOST | RequestEnd.BAD_REDIRECT | RequestEnd.OTHER_PORT:
            is_other_port = outcome.end is RequestEnd.OTHER_PORT
            return attrs.evolve(unknown, ok=False, fault=Http01Fault.REDIRECTED, redirects_to_other_port=is_other_port)


def _describe_wrong_answer(outcome: RequestOutcome) -> tuple[str, Http01Fault]:
    prefix = "after a redirect, " if outcome.is_redirected else ""
    if outcome.body == RELAY_WITHOUT_SERVER:
        return f"{prefix}the relay at {outcome.address} can't reach this server", Http01Fault.RELAY_CUT_OFF
    answer = f"does not forward the request to this server, but answers with status {outcome.status}"
    fault = Http01Fault.REDIRECTED if outcome.is_redirected else Http01Fault.NO_ROUTE
    if outcome.status in _GATEWAY_ERRORS:
        fault = Http01Fault.ROUTE_FAILS
    return f"{prefix}{outcome.address} {answer}", fault
