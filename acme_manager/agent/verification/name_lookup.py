"""Asks DNS which names visitors request: names without a site at their address, and names that are retired."""

from __future__ import annotations

import socket
from collections.abc import Collection, Mapping, Sequence
from ipaddress import ip_address
from itertools import product

import trio

from acme_manager.agent.verification.installed import InstalledCertificateIndex
from acme_manager.agent.verification.observations import ServedCertificateObservation
from acme_manager.agent.verification.probe import list_hostnames_to_probe
from acme_manager.agent.verification.sites import HostSites, select_external_addresses
from acme_manager.common.net.errors import is_missing_dns_record
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.wildcards import is_name_covered

_LOOKUP_TIMEOUT_SECONDS = 10.0  # for all names
_MAX_CONCURRENT_LOOKUPS = 16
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


async def omit_retired_names(
    observations: Mapping[str, Sequence[ServedCertificateObservation]], installed: InstalledCertificateIndex
) -> Mapping[str, Sequence[ServedCertificateObservation]]:
    """Return the observations, by identity, without the sites whose name has left both its certificate and the host."""
    names_by_identity = {}
    for identity, observed in observations.items():
        names = list_hostnames_to_probe({observation.name for observation in observed})
        hostnames = {name for name in names if not name.startswith("*")}
        removed = {name for name in hostnames if not is_name_covered(installed.leaves[identity].names, name)}
        if removed:
            names_by_identity[identity] = (removed, hostnames - removed)
    kept = dict(observations)
    for identity, retired in (await find_names_without_visitors(names_by_identity)).items():
        kept[identity] = [observation for observation in kept[identity] if observation.name not in retired]
    return kept


async def find_names_without_visitors(
    names_by_identity: Mapping[str, tuple[Collection[str], Collection[str]]],
) -> Mapping[str, Collection[str]]:
    """Return the uncovered names that have no DNS record, or that point to another machine.

    Each certificate has its uncovered and its covered names. The covered names show how visitors reach this host.
    If no covered name has an address other than loopback, this host's resolver doesn't see the visitors' DNS records,
    so every name may have visitors.
    """
    if not names_by_identity:
        return {}
    all_names = {name for uncovered, covered in names_by_identity.values() for name in (*uncovered, *covered)}
    answers = await _look_up_addresses(list(product(all_names, _FAMILY_BY_IP_VERSION)))
    without_visitors = {}
    for identity, (uncovered, covered) in names_by_identity.items():
        queries = product(covered, _FAMILY_BY_IP_VERSION)
        own_addresses = {address for query in queries for address in answers.get(query, ())}
        without_visitors[identity] = {
            name
            for name in uncovered
            if (name, 4) in answers
            and (name, 6) in answers
            and _leads_elsewhere({*answers[name, 4], *answers[name, 6]}, own_addresses)
        }
    return without_visitors


async def select_names_at_addresses(candidates: Collection[tuple[str, str]]) -> Collection[tuple[str, str]]:
    """Return the pairs of a name and an IP address in which the name resolves to the address."""
    queries = {(name, address): (name, 6 if ":" in address else 4) for name, address in candidates}
    answers = await _look_up_addresses(set(queries.values()))
    return {(name, address) for (name, address), query in queries.items() if address in answers.get(query, ())}


async def select_direct_names(names: Collection[str]) -> set[str]:
    """Return the names that resolve to an external address of this host, so that no other machine is in front."""
    if not names:
        return set()
    answers = await _look_up_addresses(list(product(names, _FAMILY_BY_IP_VERSION)))
    return {
        name for (name, _), addresses in answers.items() if any(map(_is_local, select_external_addresses(addresses)))
    }


def _leads_elsewhere(addresses: Collection[str], own_addresses: Collection[str]) -> bool:
    if all(ip_address(address).is_loopback for address in own_addresses):  # from the hosts file, or no answer
        return False
    return not any(address in own_addresses or _is_local(address) for address in addresses)


def _is_local(address: str) -> bool:
    """Return True if this host has an address. Binding a UDP socket sends nothing."""
    try:
        with socket.socket(_FAMILY_BY_IP_VERSION[ip_address(address).version], socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return True


async def _look_up_addresses(queries: Collection[_Query]) -> Mapping[_Query, Collection[str]]:
    """Return the addresses for each query. Queries that fail or time out are left out."""
    answers: dict[_Query, Collection[str]] = {}

    async def look_up(query: _Query) -> None:
        name, version = query
        try:
            records = await trio.socket.getaddrinfo(name, None, _FAMILY_BY_IP_VERSION[version], socket.SOCK_STREAM)
        except OSError as error:
            if is_missing_dns_record(error):
                answers[query] = ()
        else:
            answers[query] = {str(address[0]) for *_, address in records}

    with trio.move_on_after(_LOOKUP_TIMEOUT_SECONDS):
        await map_concurrently(look_up, queries, max_concurrency=_MAX_CONCURRENT_LOOKUPS)
    return answers
