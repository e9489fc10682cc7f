"""Follows the redirects to HTTPS that a change adds, at each address of this host where the site has answered."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from http import HTTPStatus

import trio

from acme_manager.agent.setup.transaction.addresses import find_local_host
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.setup.web_servers.routing import Address, NameOutcome, list_hosts_behind
from acme_manager.agent.web_config.model import ANY_ADDRESS, ANY_IPV6_ADDRESS, HTTP_PORT, HTTPS_PORT
from acme_manager.common.tls_probe.target import ProbeTarget
from acme_manager.common.tls_probe.visits import Visit, visit_https_start_page, visit_plain_site
from acme_manager.common.util.concurrency import map_concurrently

_MAX_CONCURRENT_VISITS = 8
_ROUND_TIMEOUT_SECONDS = 60.0  # for one visit of every name

_Place = tuple[NameOutcome, str]
"""A name's site on port 80, and an IP address at which this host reaches that site."""


class RedirectFollower:
    """Visits the names whose redirect changes. Methods raise Interrupted."""

    def __init__(
        self, outcomes: Sequence[NameOutcome], listening: Collection[Address], interruption: Interruption
    ) -> None:
        self._interruption = interruption
        configured = {outcome.address for outcome in outcomes}
        changing = [
            outcome for outcome in outcomes if outcome.changes_redirect and outcome.name and "*" not in outcome.name
        ]
        addresses = {outcome.address for outcome in changing}
        hosts = {address: set(_list_local_hosts(address, configured, listening)) - {""} for address in addresses}
        self._places = [(outcome, host) for outcome in changing for host in sorted(hosts[outcome.address])]
        self._before: dict[_Place, Visit] = {}

    async def record_baseline(self) -> None:
        """Record where the names' start pages answer before the change."""

        async def record(place: _Place) -> None:
            visit = await self._visit_port_80(place)
            if visit.status and not _leads_to_https(place, visit):
                self._before[place] = visit

        with trio.move_on_after(_ROUND_TIMEOUT_SECONDS):
            await map_concurrently(record, self._places, max_concurrency=_MAX_CONCURRENT_VISITS)

    async def find_losses(self, retry_delays: Sequence[float]) -> Mapping[NameOutcome, str]:
        """Return what the visitors of each name lose if they follow its new redirect, also in every retry."""
        losses = await self._follow(list(self._before))
        for delay in retry_delays:
            if losses:
                await trio.sleep(delay)
                losses = await self._follow(list(losses))
        return {outcome: loss for (outcome, _), loss in losses.items()}

    async def _follow(self, places: Sequence[_Place]) -> Mapping[_Place, str]:
        losses: dict[_Place, str] = {}

        async def follow(place: _Place) -> None:
            outcome, host = place
            if not _leads_to_https(place, await self._visit_port_80(place)):
                return
            target = await visit_https_start_page(ProbeTarget(host=host, port=HTTPS_PORT), outcome.name)
            loss = _describe_loss(outcome.name, self._before[place], target)
            if loss:
                losses[place] = (
                    f"visitors who connect to {host} would be redirected to HTTPS, where {loss}. Fix port "
                    f"{HTTPS_PORT} at that address, or add --no-redirect"
                )

        with trio.move_on_after(_ROUND_TIMEOUT_SECONDS):
            await map_concurrently(follow, places, max_concurrency=_MAX_CONCURRENT_VISITS)
        return losses

    async def _visit_port_80(self, place: _Place) -> Visit:
        self._interruption.check()
        outcome, host = place
        target = ProbeTarget(host=host, port=HTTP_PORT, proxy_protocol=outcome.proxy_protocol)
        return await visit_plain_site(target, outcome.name)


def _list_local_hosts(
    address: Address, configured: Collection[Address], listening: Collection[Address]
) -> Iterator[str]:
    """Yield an IP address for each way from a configured address on port 80 to a socket or a site on port 443."""
    site_host, _ = address
    http_hosts = {host for host, port in configured if port == HTTP_PORT}
    known_hosts = {host for host, port in (*configured, *listening) if port in {HTTP_PORT, HTTPS_PORT}}
    hosts = list_hosts_behind(site_host, http_hosts, known_hosts)
    if site_host == ANY_ADDRESS:
        hosts = [*hosts, ANY_IPV6_ADDRESS]
    for host in hosts:
        yield find_local_host((host, HTTP_PORT), configured, listening)


def _leads_to_https(place: _Place, visit: Visit) -> bool:
    outcome, _ = place
    return visit.is_redirect and visit.location.lower() == f"https://{outcome.name}/"


def _describe_loss(name: str, before: Visit, target: Visit) -> str:
    """Return what visitors get at a redirect's target in place of the page `before`; empty if they lose nothing."""
    if not target.leaves:
        return f"they can't connect ({min(target.errors.values())})"
    if not target.list_key_types(name):
        return "they get a certificate for other names"
    if target.is_redirect and target.location.lower().removesuffix("/") == f"http://{name}":
        return "the site sends them back to HTTP"
    if before.status < HTTPStatus.BAD_REQUEST and not 0 < target.status < HTTPStatus.BAD_REQUEST:
        return f"they get {target.response} instead of {before.response}"
    return ""
