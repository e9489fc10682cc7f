"""Interprets DNS responses, and describes them for error messages.

Names are strings: absolute, lower case, without the final dot.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

import dns.asyncquery
import dns.exception
import dns.flags
import dns.inet
import dns.message
import dns.name
import dns.rdtypes.ANY.TXT
from dns.edns import EDEOption
from dns.flags import AA, RD
from dns.message import Message
from dns.name import Name
from dns.rcode import Rcode
from dns.rcode import to_text as rcode_text
from dns.rdata import Rdata
from dns.rdatatype import CNAME, NS, SOA, TXT, RdataType
from dns.rrset import RRset

from acme_manager.dns.challenge import ServerAnswer, within

_VALUES_SHOWN = 3
_INTERCEPTED = "but not authoritatively: a DNS cache answers in its place"
_RCODES = {
    Rcode.NXDOMAIN: "reports that the name does not exist (NXDOMAIN)",
    Rcode.REFUSED: "refuses the query (REFUSED)",
    Rcode.SERVFAIL: "fails to answer the query (SERVFAIL)",
}


UNSEEN = ServerAnswer(complete=False, words="has not responded yet", silent=True)


def see(message: Message, wanted: Collection[str]) -> ServerAnswer:
    """Return whether a response to a TXT query has all of the wanted values, and what it has instead."""
    if said := silence(message):
        return ServerAnswer(complete=False, words=said, silent=True)
    found = list(_of_type(message.answer, TXT))
    shown = [value for rrset in found for value in txt_values(rrset)]
    values, ttl = frozenset(shown), max((rrset.ttl for rrset in found), default=0)
    needed = set(wanted)
    there = needed & values
    if there == needed:
        return ServerAnswer(complete=True, words="returns the record", values=values, ttl=ttl)
    lack = f"returns {len(there)} of {len(needed)} values" if there else _lack(message, shown)
    if message.flags & AA:
        return ServerAnswer(complete=False, words=lack, values=values, ttl=ttl)
    whose = "possibly from its cache" if message.flags & RD else _INTERCEPTED
    return ServerAnswer(complete=False, words=f"{lack}, {whose}", cached=True)


def silence(message: Message) -> str:
    """Return words for a response that says nothing about the name, empty for any other."""
    if not usable(message):
        return refusal(message)
    refers = not message.answer and any(_of_type(message.authority, NS)) and not any(_of_type(message.authority, SOA))
    return "refers to other servers, as it does not serve the zone" if refers and not message.flags & AA else ""


def unfit(message: Message) -> str:
    """Return why a response is not that of a server of the name's zone, in such words; empty if it is."""
    return silence(message) or ("" if message.flags & AA else f"responds, {_INTERCEPTED}")


def _lack(message: Message, shown: Sequence[str]) -> str:
    """Describe a usable response without the wanted values."""
    if message.rcode() != Rcode.NOERROR:
        return refusal(message)
    if not shown:
        aliases = [str(target) for rrset in _of_type(message.answer, CNAME) for target in _targets(rrset)]
        return f"returns a CNAME to {aliases[-1]}" if aliases else "returns no TXT record"
    more = f" and {len(shown) - _VALUES_SHOWN} more" if len(shown) > _VALUES_SHOWN else ""
    values = ", ".join(f"'{value[:60]}'" for value in shown[:_VALUES_SHOWN])
    return f"returns other values: {values}{more}"


def refusal(message: Message) -> str:
    """Describe a response code other than NOERROR, in words that continue a sentence that starts with the server."""
    code = message.rcode()
    return _RCODES.get(code, f"returns {rcode_text(code)}") + _reasons(message)


def bogus(message: Message) -> str:
    """Describe the refusal of a resolver that would answer without DNSSEC validation, in such words."""
    return f"rejects the DNSSEC signatures (SERVFAIL, but it answers with validation disabled){_reasons(message)}"


def _reasons(message: Message) -> str:
    """Return the extended errors in a response (RFC 8914), to follow other words; empty if there are none."""
    found = [one for one in message.options if isinstance(one, EDEOption)]
    texts = (f"{one.code.name.replace('_', ' ').lower()} (extended error {int(one.code)})" for one in found)
    return "".join(f": {text}" for text in texts)


def usable(message: Message) -> bool:
    """Return whether the server gave information about the name, even if only that it does not exist."""
    return message.rcode() in {Rcode.NOERROR, Rcode.NXDOMAIN}


def alias_of(message: Message, name: str) -> str | None:
    """Return the target of a name's CNAME record in a response."""
    for rrset in _of_type(message.answer, CNAME):
        if plain(rrset.name) == name:
            return next(_targets(rrset), None)
    return None


def zone_of(message: Message, name: str) -> str | None:
    """Return the zone of a name if the response has the zone's SOA record, as an answer or as proof of a denial."""
    if alias_of(message, name) is not None:
        return None  # the SOA record belongs to the zone of the alias's target
    found = [plain(rrset.name) for rrset in _of_type([*message.answer, *message.authority], SOA)]
    return max((zone for zone in found if within(name, zone)), key=len, default=None)


def referral(message: Message, name: str, zone: str) -> str | None:
    """Return the zone below `zone` to which a server refers because it does not know the name itself."""
    if message.answer or any(_of_type(message.authority, SOA)):
        return None
    cuts = [plain(rrset.name) for rrset in _of_type(message.authority, NS)]
    return next((cut for cut in cuts if cut != zone and within(cut, zone) and within(name, cut)), None)


def delegated(message: Message, cut: str) -> list[str]:
    """Return the servers of a zone to which a response refers."""
    return [host for rrset in _of_type(message.authority, NS) if plain(rrset.name) == cut for host in _targets(rrset)]


def targets(message: Message, kind: RdataType) -> list[str]:
    """Return all records of one type in a response as text: names for NS, addresses for A."""
    return [str(data).rstrip(".").lower() for rrset in _of_type(message.answer, kind) for data in rrset]


def records_of(message: Message, name: str, kind: RdataType) -> tuple[Rdata, ...]:
    """Return a name's own records of one type in a response."""
    return tuple(data for rrset in _of_type(message.answer, kind) if plain(rrset.name) == name for data in rrset)


def serials(message: Message) -> set[str]:
    """Return the serial number of the zone that a response is from; nothing if the response has no SOA record."""
    return {str(soa).split()[2] for rrset in _of_type([*message.answer, *message.authority], SOA) for soa in rrset}


def txt_values(data: Iterable[Rdata]) -> Iterator[str]:
    """Return the values of those records that are TXT records."""
    return (
        b"".join(one.strings).decode("utf-8", "replace") for one in data if isinstance(one, dns.rdtypes.ANY.TXT.TXT)
    )


def plain(name: Name) -> str:
    """Return our spelling of a name; the root is empty."""
    return name.to_text(omit_final_dot=True).rstrip(".").lower()


def _of_type(section: list[RRset], kind: RdataType) -> Iterator[RRset]:
    return (rrset for rrset in section if rrset.rdtype == kind)


def _targets(rrset: RRset) -> Iterator[str]:
    return (plain(data.target) for data in rrset)
