"""Recognizes the names of a request that belong to an enrolled host, whose `sync` is the way to a certificate."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

import attrs

from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.orders.validation_advice import Http01Fault
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.http01.reachability import ReachabilityCheck, ReachabilityResult
from acme_manager.server.services.hosts.name_lookup import AnsweringHost

_FAULTS_THAT_SYNC_FIXES = frozenset({Http01Fault.NO_ROUTE, Http01Fault.REDIRECTED})


@attrs.frozen(eq=False)
class ProbeRecorder:
    """A reachability check that records the addresses and the result of each name. Without `probe`, all names pass."""

    probe: ReachabilityCheck | None
    addresses: dict[str, Sequence[str]] = attrs.field(factory=dict, init=False)
    missing_routes: dict[str, ReachabilityResult] = attrs.field(factory=dict, init=False)

    async def __call__(self, name: str, addresses: Sequence[str]) -> ReachabilityResult:
        """Probe a name, and record the outcome."""
        self.addresses[name] = addresses
        if self.probe is None:
            return ReachabilityResult(True, "")
        result = await self.probe(name, addresses)
        if result.ok is False and result.fault in _FAULTS_THAT_SYNC_FIXES:
            self.missing_routes[name] = result
        return result


def add_host_advice(
    results: Sequence[PreflightResult],
    hosts_by_name: Mapping[str, Sequence[AnsweringHost]],
    missing_routes: Mapping[str, ReachabilityResult],
    *,
    is_new: bool,
) -> list[PreflightResult]:
    """Return the results with one result for each host on which `sync` is the next step.

    That result replaces the failures that `sync` fixes. Without a failure, only a new certificate gets the advice.
    """
    names_by_host = defaultdict[str, dict[str, AnsweringHost]](dict)
    for name, matches in hosts_by_name.items():
        for match in matches:
            if name in missing_routes or (is_new and match.site is not None and match.site.needs_sync):
                names_by_host[match.host.key][name] = match
    advice = [
        _build_host_result(matches, lacks_route=not missing_routes.keys().isdisjoint(matches))
        for matches in names_by_host.values()
    ]
    # Results are merged by their text, so a failure stays if a name without a host has the same remedy.
    explained = {result.remedy for result in missing_routes.values()}
    explained -= {result.remedy for name, result in missing_routes.items() if name not in hosts_by_name}
    return [*advice, *(result for result in results if result.remedy not in explained)]


def _build_host_result(matches: Mapping[str, AnsweringHost], *, lacks_route: bool) -> PreflightResult:
    host = next(iter(matches.values())).host
    host_name = host.report.host
    names = format_truncated_name_list(matches)
    sites = [match.site for match in matches.values()]
    if all(sites):
        detail = f"the enrolled host {host_name} has a site for {names}"
    else:
        detail = f"the enrolled host {host_name} answers for {names}"
    if lacks_route:
        detail += ", but HTTP-01 challenges don't reach this server yet"
    if host.report.sites is None:
        preparation = "upgrade the agent if it is outdated, add the names to a site, and then run"
    elif not all(sites):
        preparation = "add the names to a site, and then run"
    elif lacks_route and not all(match.has_address for match in matches.values()):
        preparation = "check that DNS points to that host, and run"
    else:
        preparation = "run"
    # Without arguments, `sync` skips the sites that a person has left out, or has given another certificate.
    skipped = [name for name, match in matches.items() if match.site is not None and match.site.is_skipped]
    command = " ".join((SYNC_COMMAND, *skipped))
    remedy = f"to get and install the certificate, {preparation} this command on {host_name}: `{command}`"
    if host.report.automatic_sync is not None and not skipped:
        command = ""
        step = "see the host's page for each name's status" if all(sites) else "add the names to a site, and reload it"
        remedy = f"{host_name} gets and installs the certificates of its sites automatically: {step}"
    return PreflightResult(
        check="host",
        ok=False if lacks_route else None,
        detail=detail,
        remedy=remedy,
        host=host.key,
        command=command,
    )
