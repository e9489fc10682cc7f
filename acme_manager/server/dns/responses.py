"""Interprets DNS responses, and describes them for error messages.

Names are strings: absolute, lower case, without the final dot.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

import dns.flags
import dns.message
import dns.name
import dns.rdtypes.ANY.TXT
import msgspec
from dns.edns import EDEOption
from dns.flags import AA, RD
from dns.message import Message
from dns.name import Name
from dns.rcode import Rcode
from dns.rcode import to_text as rcode_text
from dns.rdata import Rdata
from dns.rdatatype import AAAA, CNAME, NS, SOA, TXT, A, RdataType
from dns.rrset import RRset

from acme_manager.server.dns.challenge import TxtQueryResult, is_within_zone

_MAX_LISTED_VALUES = 3
_INTERCEPTED_TEXT = "but not authoritatively: a DNS cache answers in its place"
_RCODE_DESCRIPTIONS = {
    Rcode.NXDOMAIN: "reports that the name does not exist (NXDOMAIN)",
    Rcode.REFUSED: "refuses the query (REFUSED)",
    Rcode.SERVFAIL: "fails to answer the query (SERVFAIL)",
}


NO_RESPONSE_YET = TxtQueryResult(has_all_values=False, description="has not responded yet", is_inconclusive=True)


def evaluate_txt_response(message: Message, expected_values: Collection[str]) -> TxtQueryResult:
    """Return whether a response to a TXT query has all expected values, and otherwise what it has instead."""
    inconclusive_reason = describe_inconclusive_response(message)
    if inconclusive_reason:
        return TxtQueryResult(has_all_values=False, description=inconclusive_reason, is_inconclusive=True)
    rrsets = list(_filter_rrsets_by_type(message.answer, TXT))
    returned_values = [value for rrset in rrsets for value in decode_txt_values(rrset)]
    values = frozenset(returned_values)
    ttl = max((rrset.ttl for rrset in rrsets), default=0)
    expected = set(expected_values)
    present = expected & values
    if present == expected:
        return TxtQueryResult(has_all_values=True, description="returns the record", values=values, ttl=ttl)
    description = (
        f"returns {len(present)} of {len(expected)} values"
        if present
        else _describe_missing_txt_values(message, returned_values)
    )
    if message.flags & AA:
        return TxtQueryResult(has_all_values=False, description=description, values=values, ttl=ttl)
    cache_note = "possibly from its cache" if message.flags & RD else _INTERCEPTED_TEXT
    return TxtQueryResult(has_all_values=False, description=f"{description}, {cache_note}", is_cached=True)


def describe_inconclusive_response(message: Message) -> str:
    """Describe why a response is inconclusive (an error code or a referral). Empty if it answers the query."""
    if not is_usable_response(message):
        return describe_response_code(message)
    is_referral = (
        not message.answer
        and any(_filter_rrsets_by_type(message.authority, NS))
        and not any(_filter_rrsets_by_type(message.authority, SOA))
    )
    return "refers to other servers, as it does not serve the zone" if is_referral and not message.flags & AA else ""


def describe_non_authoritative_response(message: Message) -> str:
    """Describe why a response is not from an authoritative server of the name's zone. Empty if it is."""
    return describe_inconclusive_response(message) or ("" if message.flags & AA else f"responds, {_INTERCEPTED_TEXT}")


def _describe_missing_txt_values(message: Message, returned_values: Sequence[str]) -> str:
    """Describe a conclusive response that has none of the expected values."""
    if message.rcode() != Rcode.NOERROR:
        return describe_response_code(message)
    if not returned_values:
        aliases = [
            str(target)
            for rrset in _filter_rrsets_by_type(message.answer, CNAME)
            for target in _iter_target_names(rrset)
        ]
        return f"returns a CNAME to {aliases[-1]}" if aliases else "returns no TXT record"
    more = f" and {len(returned_values) - _MAX_LISTED_VALUES} more" if len(returned_values) > _MAX_LISTED_VALUES else ""
    values = ", ".join(f"'{value[:60]}'" for value in returned_values[:_MAX_LISTED_VALUES])
    return f"returns other values: {values}{more}"


def describe_response_code(message: Message) -> str:
    """Describe a response code other than NOERROR, in words that continue a sentence that starts with the server."""
    code = message.rcode()
    return _RCODE_DESCRIPTIONS.get(code, f"returns {rcode_text(code)}") + _format_extended_dns_errors(message)


def describe_dnssec_failure(message: Message) -> str:
    """Describe the SERVFAIL of a resolver that answers when DNSSEC validation is disabled."""
    return (
        "rejects the DNSSEC signatures (SERVFAIL, but it answers with validation "
        f"disabled){_format_extended_dns_errors(message)}"
    )


def _format_extended_dns_errors(message: Message) -> str:
    """Format the extended errors of a response (RFC 8914) as a suffix for a message. Empty if there are none."""
    errors = [option for option in message.options if isinstance(option, EDEOption)]
    texts = (f"{error.code.name.replace('_', ' ').lower()} (extended error {int(error.code)})" for error in errors)
    return "".join(f": {text}" for text in texts)


def is_usable_response(message: Message) -> bool:
    """Return whether the server gave information about the name, even if only that it does not exist."""
    return message.rcode() in {Rcode.NOERROR, Rcode.NXDOMAIN}


def get_cname_target(message: Message, name: str) -> str | None:
    """Return the target of a name's CNAME record in a response."""
    for rrset in _filter_rrsets_by_type(message.answer, CNAME):
        if normalize_dns_name(rrset.name) == name:
            return next(_iter_target_names(rrset), None)
    return None


def get_zone_from_soa(message: Message, name: str) -> str | None:
    """Return the zone of a name if the response has the zone's SOA record, as an answer or as proof of a denial."""
    if get_cname_target(message, name) is not None:
        return None  # the SOA record belongs to the zone of the alias's target
    zones = [
        normalize_dns_name(rrset.name) for rrset in _filter_rrsets_by_type([*message.answer, *message.authority], SOA)
    ]
    return max((zone for zone in zones if is_within_zone(name, zone)), key=len, default=None)


def get_referral_zone(message: Message, name: str, zone: str) -> str | None:
    """Return the zone below `zone` to which a server refers because it does not know the name itself."""
    if message.answer or any(_filter_rrsets_by_type(message.authority, SOA)):
        return None
    cuts = [normalize_dns_name(rrset.name) for rrset in _filter_rrsets_by_type(message.authority, NS)]
    return next((cut for cut in cuts if cut != zone and is_within_zone(cut, zone) and is_within_zone(name, cut)), None)


class Delegation(msgspec.Struct, frozen=True):
    """A zone's name servers according to its parent zone. `glue` has their addresses, by host and record type."""

    hosts: tuple[str, ...] = ()
    glue: Mapping[tuple[str, RdataType], Sequence[str]] = {}


def parse_delegation(message: Message, parent_zone: str, child_zone: str) -> Delegation:
    """Return the delegation in a referral. Like a resolver, ignore glue records from outside the parent zone."""
    hosts = tuple(
        host
        for rrset in _filter_rrsets_by_type(message.authority, NS)
        if normalize_dns_name(rrset.name) == child_zone
        for host in _iter_target_names(rrset)
    )
    glue = {}
    for rrset in message.additional:
        host = normalize_dns_name(rrset.name)
        if rrset.rdtype in {A, AAAA} and host in hosts and is_within_zone(host, parent_zone):
            glue[host, rrset.rdtype] = [str(address) for address in rrset]
    return Delegation(hosts, glue)


def get_answer_texts(message: Message, record_type: RdataType) -> list[str]:
    """Return all records of one type in a response as text: names for NS, addresses for A."""
    return [
        str(data).rstrip(".").lower() for rrset in _filter_rrsets_by_type(message.answer, record_type) for data in rrset
    ]


def get_answer_records(message: Message, name: str, record_type: RdataType) -> tuple[Rdata, ...]:
    """Return a name's own records of one type in a response."""
    return tuple(
        data
        for rrset in _filter_rrsets_by_type(message.answer, record_type)
        if normalize_dns_name(rrset.name) == name
        for data in rrset
    )


def get_soa_serials(message: Message) -> set[str]:
    """Return the serial number of the zone that a response is from; nothing if the response has no SOA record."""
    return {
        str(soa).split()[2]
        for rrset in _filter_rrsets_by_type([*message.answer, *message.authority], SOA)
        for soa in rrset
    }


def decode_txt_values(records: Iterable[Rdata]) -> Iterator[str]:
    """Return the values of the TXT records among `records`."""
    return (
        b"".join(record.strings).decode("utf-8", "replace")
        for record in records
        if isinstance(record, dns.rdtypes.ANY.TXT.TXT)
    )


def normalize_dns_name(name: Name) -> str:
    """Return a name in lower case, without the final dot. The root is an empty string."""
    return name.to_text(omit_final_dot=True).rstrip(".").lower()


def _filter_rrsets_by_type(section: list[RRset], record_type: RdataType) -> Iterator[RRset]:
    return (rrset for rrset in section if rrset.rdtype == record_type)


def _iter_target_names(rrset: RRset) -> Iterator[str]:
    return (normalize_dns_name(data.target) for data in rrset)
