"""Finds the names that DNS sends to an address of a web server at which only other sites are configured."""

from __future__ import annotations

import socket
from collections.abc import Collection, Mapping
from ipaddress import ip_address

import trio

from acme_manager.agent.verification.installed import InstalledCertificateIndex
from acme_manager.agent.verification.probe import list_hostnames_to_probe
from acme_manager.agent.verification.sites import HostSites, select_external_addresses
from acme_manager.common.util.concurrency import map_concurrently

_LOOKUP_TIMEOUT_SECONDS = 10.0  # for all names
_MAX_CONCURRENT_LOOKUPS = 16
_NO_RECORD_ERRORS = frozenset({socket.EAI_NONAME, socket.EAI_NODATA})
_FAMILY_BY_IP_VERSION = {4: socket.AF_INET, 6: socket.AF_INET6}

# A name and an IP version. Versions are looked up separately, because an IPv4 line in /etc/hosts would hide IPv6.
_Query = tuple[str, int]


async def require_names_at_resolved_addresses(host: HostSites, installed: InstalledCertificateIndex) -> None:
    """Add each managed name to the ports that its DNS records lead to, and record the failed lookups."""
    candidates = [
        (sites, address, (name, ip_address(address).version))
        for listener, sites, names in host.list_missing_names()
        for address in sorted(select_external_addresses({listener.address, *sites.other_addresses}))
        for name in list_hostnames_to_probe(names)
        if not name.startswith("*") and installed.find_responsible_certificates(name, listener.endpoint)
    ]
    answers = await _look_up_addresses({query for _, _, query in candidates})
    for sites, address, query in candidates:
        name, _ = query
        if query not in answers:
            sites.unresolved_names.add(name)
        elif address in answers[query]:
            sites.require_name(name, address)


async def _look_up_addresses(queries: Collection[_Query]) -> Mapping[_Query, Collection[str]]:
    """Return the addresses for each query. Queries that fail or time out are left out."""
    answers: dict[_Query, Collection[str]] = {}

    async def look_up(query: _Query) -> None:
        name, version = query
        try:
            records = await trio.socket.getaddrinfo(name, None, _FAMILY_BY_IP_VERSION[version], socket.SOCK_STREAM)
        except OSError as error:
            if error.errno in _NO_RECORD_ERRORS:
                answers[query] = ()
        else:
            answers[query] = {str(address[0]) for *_, address in records}

    with trio.move_on_after(_LOOKUP_TIMEOUT_SECONDS):
        await map_concurrently(look_up, queries, max_concurrency=_MAX_CONCURRENT_LOOKUPS)
    return answers
