"""Tells a zone that has left its DNS provider from a failure of the provider's credentials.

No provider reports its name servers. The other records of an order show them, and that the credentials work.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

import trio

from acme_manager.common.errors import DnsFailed
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.dns.challenge import TxtRecord
from acme_manager.server.dns.credentials import DnsProviderBinding
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.propagation import DnsPropagationChecker, RecordVisibility
from acme_manager.server.dns.record_state import get_provider_binding

_CAUSES_OF_MOVED_ZONE = frozenset({"zone", "propagation"})  # the provider has dropped the zone, or still has a copy
_DIAGNOSIS_TIMEOUT_SECONDS = 15.0
_MAX_CONCURRENT_CHECKS = 16


@asynccontextmanager
async def detecting_moved_zones(
    lookup: DnsLookup, propagation: DnsPropagationChecker, records: Sequence[TxtRecord]
) -> AsyncIterator[None]:
    """Give an error in the block its `moved_names`. The block writes the records, and waits for their propagation."""
    failure = None
    try:
        yield
    except DnsFailed as error:
        failure = error
    if failure is None:
        return
    names: tuple[str, ...] = ()
    if failure.cause in _CAUSES_OF_MOVED_ZONE and len(records) > 1:
        with trio.move_on_after(_DIAGNOSIS_TIMEOUT_SECONDS), suppress(DnsFailed):
            names = await _find_moved_names(lookup, propagation, records)
    if not names:
        raise failure
    message = (
        f"the zone of {format_truncated_name_list(names)} has other name servers than the zones in which the same DNS "
        f"credentials work: {failure}"
    )
    raise DnsFailed(message, server=failure.server, cause=failure.cause, moved_names=names) from failure


async def _find_moved_names(
    lookup: DnsLookup, propagation: DnsPropagationChecker, records: Sequence[TxtRecord]
) -> tuple[str, ...]:
    """Return the names whose record is missing at servers that show no other record of the same credentials."""
    visibilities = await map_concurrently(propagation.check_visibility, records, max_concurrency=_MAX_CONCURRENT_CHECKS)
    working_servers = defaultdict[DnsProviderBinding, set[str]](set)
    missing_records = []
    for record, visibility in zip(records, visibilities, strict=True):
        if visibility is RecordVisibility.VISIBLE:
            working_servers[get_provider_binding(record)] |= await _identify_servers(lookup, record)
        elif visibility is RecordVisibility.ABSENT:
            missing_records.append(record)
    names = []
    for record in missing_records:
        servers = working_servers[get_provider_binding(record)]
        if servers and servers.isdisjoint(await _identify_servers(lookup, record)):
            names.append(record.domain)
    return tuple(dict.fromkeys(names))


async def _identify_servers(lookup: DnsLookup, record: TxtRecord) -> set[str]:
    """Return the names and the addresses of a record's name servers. A provider's server may have many names."""
    servers = await lookup.find_authoritative_servers(record.name)
    return {label for server in servers for label in (server.name, f"{server.address} {server.port}") if label}
