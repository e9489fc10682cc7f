"""A name server in memory: the zones of a test, with the wildcards of RFC 4592, behind Lookup's single queries."""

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

from acme_manager.config.model import DnsConfig
from acme_manager.dns.lookup import DnsLookup
from acme_manager.dns.query import DnsServer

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
        wanted = dns.name.from_text(name)
        answer = dns.message.make_response(dns.message.make_query(wanted, kind))
        answer.flags |= AA
        if recurse and validated and any(wanted.is_subdomain(dns.name.from_text(one)) for one in self.bogus):
            answer.set_rcode(SERVFAIL)
            answer.use_edns(options=[EDEOption(EDECode.SIGNATURE_EXPIRED)])
            return answer
        if recurse and name in self.failing:
            answer.set_rcode(SERVFAIL)
            return answer
        origin = max((one for one in self._content if wanted.is_subdomain(one)), key=len, default=None)
        if origin is None:
            return answer
        zone = self._content[origin]
        node = zone.get_node(_source(zone, wanted))
        found = node and (node.get_rdataset(IN, CNAME) or node.get_rdataset(IN, kind))
        if found:
            answer.answer.append(dns.rrset.from_rdata_list(wanted, found.ttl, list(found)))
        else:
            answer.authority.append(zone.get_rrset(origin, SOA))
        return answer


def _source(zone: dns.zone.Zone, name: dns.name.Name) -> dns.name.Name:
    """The name itself if it exists, else the wildcard at its closest encloser, which may not exist."""
    for at in (name, *_above(name)):
        if any(one.is_subdomain(at) for one in zone):
            return at if at == name else dns.name.from_text("*", at)
    return name


def _above(name: dns.name.Name) -> list[dns.name.Name]:
    return [dns.name.Name(name.labels[start:]) for start in range(1, len(name.labels))]
