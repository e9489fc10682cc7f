"""Interprets DNS responses, and describes them for error messages.

Names are strings: absolute, lower case, without the final dot.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

import dns.flags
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
    """Return whether a response to a TXT query has all expected values, and otherwise what it has instead."""
    inconclusive_reason = silence(message)
    if inconclusive_reason:
        return ServerAnswer(complete=False, words=inconclusive_reason, silent=True)
    rrsets = list(_of_type(message.answer, TXT))
    returned_values = [value for rrset in rrsets for value in txt_values(rrset)]
    values = frozenset(returned_values)
    ttl = max((rrset.ttl for rrset in rrsets), default=0)
    expected = set(wanted)
    present = expected & values
    if present == expected:
        return ServerAnswer(complete=True, words="returns the record", values=values, ttl=ttl)
    description = f"returns {len(present)} of {len(expected)} values" if present else _lack(message, returned_values)
    if message.flags & AA:
        return ServerAnswer(complete=False, words=description, values=values, ttl=ttl)
    cache_note = "possibly from its cache" if message.flags & RD else _INTERCEPTED
    return ServerAnswer(complete=False, words=f"{description}, {cache_note}", cached=True)


def silence(message: Message) -> str:
    """Describe why a response is inconclusive (an error code or a referral). Empty if it answers the query."""
    if not usable(message):
        return refusal(message)
    is_referral = (
        not message.answer and any(_of_type(message.authority, NS)) and not any(_of_type(message.authority, SOA))
    )
    return "refers to other servers, as it does not serve the zone" if is_referral and not message.flags & AA else ""


def unfit(message: Message) -> str:
    """Describe why a response is not from an authoritative server of the name's zone. Empty if it is."""
    return silence(message) or ("" if message.flags & AA else f"responds, {_INTERCEPTED}")


def _lack(message: Message, shown: Sequence[str]) -> str:
    """Describe a conclusive response that has none of the expected values."""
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
    """Describe the SERVFAIL of a resolver that answers when DNSSEC validation is disabled."""
    return f"rejects the DNSSEC signatures (SERVFAIL, but it answers with validation disabled){_reasons(message)}"


def _reasons(message: Message) -> str:
    """Format the extended errors of a response (RFC 8914) as a suffix for a message. Empty if there are none."""
    errors = [option for option in message.options if isinstance(option, EDEOption)]
    texts = (f"{error.code.name.replace('_', ' ').lower()} (extended error {int(error.code)})" for error in errors)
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
    zones = [plain(rrset.name) for rrset in _of_type([*message.answer, *message.authority], SOA)]
    return max((zone for zone in zones if within(name, zone)), key=len, default=None)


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
    """Return the values of the TXT records among `records`."""
    return (
        b"".join(record.strings).decode("utf-8", "replace")
        for record in data
        if isinstance(record, dns.rdtypes.ANY.TXT.TXT)
    )


def plain(name: Name) -> str:
    """Return a name in lower case, without the final dot. The root is an empty string."""
    return name.to_text(omit_final_dot=True).rstrip(".").lower()


def _of_type(section: list[RRset], kind: RdataType) -> Iterator[RRset]:
    return (rrset for rrset in section if rrset.rdtype == kind)


def _targets(rrset: RRset) -> Iterator[str]:
    return (plain(data.target) for data in rrset)
