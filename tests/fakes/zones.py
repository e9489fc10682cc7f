"""An in-memory name server that answers DnsLookup's queries from a test's zones, with RFC 4592 wildcards."""

from __future__ import annotations

from collections.abc import Mapping

import dns.message
import dns.name
import dns.rrset
import dns.zone
from dns.edns import EDECode, EDEOption
from dns.flags import AA
from dns.message import Message
from dns.rcode import SERVFAIL
from dns.rdataclass import IN
from dns.rdatatype import CNAME, SOA, RdataType

from acme_manager.common.config.model import DnsConfig
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.query import DnsServer

_HEAD = "@ 300 IN SOA ns host {serial} 60 60 600 60\n@ 300 IN NS ns\nns 300 IN A 127.0.0.1\n"


class ServedLookup(DnsLookup):
    """`zones` is {name: the lines of its file}. Every server answers for all of them."""

    def __init__(self, zones: Mapping[str, str], config: DnsConfig | None = None, serial: int = 1) -> None:
        super().__init__(config or DnsConfig(resolvers=(("127.0.0.1", 53),)))
        self.client.query_server = self.ask
        self._content = {
            dns.name.from_text(name): dns.zone.from_text(_HEAD.format(serial=serial) + text, name, relativize=False)
            for name, text in zones.items()
        }
        self.bogus: set[str] = set()  # zones whose signatures resolvers reject
        self.failing: set[str] = set()  # names for which resolvers fail

    async def ask(
        self,
        server: DnsServer,
        name: str,
        kind: RdataType,
        *,
        recurse: bool,
        server_count: int = 1,
        validated: bool = True,
    ) -> Message:
        query_name = dns.name.from_text(name)
        response = dns.message.make_response(dns.message.make_query(query_name, kind))
        response.flags |= AA
        if (
            recurse
            and validated
            and any(query_name.is_subdomain(dns.name.from_text(bogus_zone)) for bogus_zone in self.bogus)
        ):
            response.set_rcode(SERVFAIL)
            response.use_edns(options=[EDEOption(EDECode.SIGNATURE_EXPIRED)])
            return response
        if recurse and name in self.failing:
            response.set_rcode(SERVFAIL)
            return response
        origin = max(
            (zone_name for zone_name in self._content if query_name.is_subdomain(zone_name)), key=len, default=None
        )
        if origin is None:
            return response
        zone = self._content[origin]
        node = zone.get_node(_find_owner_name(zone, query_name))
        rdataset = node and (node.get_rdataset(IN, CNAME) or node.get_rdataset(IN, kind))
        if rdataset:
            response.answer.append(dns.rrset.from_rdata_list(query_name, rdataset.ttl, list(rdataset)))
        else:
            response.authority.append(zone.get_rrset(origin, SOA))
        return response


def _find_owner_name(zone: dns.zone.Zone, name: dns.name.Name) -> dns.name.Name:
    """Return the name if it exists, otherwise the wildcard at its closest encloser, which may not exist."""
    for ancestor in (name, *_list_parent_names(name)):
        if any(owner.is_subdomain(ancestor) for owner in zone):
            return ancestor if ancestor == name else dns.name.from_text("*", ancestor)
    return name


def _list_parent_names(name: dns.name.Name) -> list[dns.name.Name]:
    return [dns.name.Name(name.labels[start:]) for start in range(1, len(name.labels))]
