"""Dynamic updates (RFC 2136), signed with TSIG (RFC 8945), over TCP.

TCP, because a lost datagram would leave it unclear whether an update was made, and because some servers are slow over
UDP. Connecting takes a third of the CPU time of a change, so orders in progress share connections.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import TypeVar

import attrs
import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.rdtypes.ANY.TXT
import dns.tsig
import dns.update
import trio
from cachetools import TTLCache
from dns.rcode import NOERROR, NOTAUTH, NOTZONE, NXDOMAIN, REFUSED, SERVFAIL
from dns.rcode import to_text as rcode_text
from dns.rdataclass import IN
from dns.rdatatype import CNAME, SOA, TXT
from dns.tsig import HMAC_SHA1, HMAC_SHA224, HMAC_SHA256, HMAC_SHA384, HMAC_SHA512, Key

from acme_manager.common.config.address import parse_server_address
from acme_manager.common.errors import DnsFailed
from acme_manager.common.net.errors import describe_connection_error
from acme_manager.common.util.sockets import receive_exactly
from acme_manager.domain.text.encoding import decode_base64_or_empty
from acme_manager.server.dns.challenge import list_name_and_parent_domains
from acme_manager.server.dns.propagation import PropagationTiming
from acme_manager.server.dns.providers import ProviderVariableReader
from acme_manager.server.dns.query import DnsServer
from acme_manager.server.dns.responses import get_referral_zone, get_zone_from_soa
from acme_manager.server.dns.tcp_pool import DnsTcpConnectionPool, StreamExchange

TSIG_ALGORITHMS = (HMAC_SHA1, HMAC_SHA224, HMAC_SHA256, HMAC_SHA384, HMAC_SHA512)
_TSIG_FUDGE_SECONDS = 300  # the allowed difference between clocks
T = TypeVar("T")
RFC2136_VARIABLE_PREFIXES = {"rfc2136": ("RFC2136_", "DNSUPDATE_"), "dnsupdate": ("DNSUPDATE_", "RFC2136_")}
_ZONE_CACHE_TTL_SECONDS = 300.0
# After these response codes, the server may have another zone for clients with our key.
_WRONG_ZONE_RCODES = frozenset({REFUSED, NOTAUTH, NOTZONE})
_CAUSE_BY_RCODE = {  # causes as in DnsFailed
    REFUSED: "credentials",
    NOTAUTH: "zone",
    NOTZONE: "zone",
    SERVFAIL: "unavailable",
}
_ALGORITHM_BY_NAME = {str(name).rstrip("."): name for name in TSIG_ALGORITHMS}
_KEY_STATEMENT_PATTERN = re.compile(r'\bkey\s+"?(?P<name>[^\s"{;]+)"?\s*\{(?P<body>[^}]*)\}', re.DOTALL)
_KEY_FIELD_PATTERN = re.compile(r'(?P<field>algorithm|secret)\s+"?(?P<value>[^\s";]+)"?\s*;')
_COMMENT_PATTERN = re.compile(r"(?<![^\s;{}])(?://|#)[^\n]*|/\*.*?\*/", re.DOTALL)  # base64 can contain slashes


@attrs.frozen(kw_only=True)
class Rfc2136Settings:
    """The values of the `RFC2136_*` or `DNSUPDATE_*` variables, which docs/reference/dns-providers.md lists."""

    host: str
    port: int
    key: dns.tsig.Key | None = attrs.field(repr=False)
    ttl: int
    timeout: float  # seconds for one change, including connecting
    timing: PropagationTiming


def read_rfc2136_settings(environ: Mapping[str, str], provider_name: str = "rfc2136") -> Rfc2136Settings:
    """Read the settings from environment variables. Raises ConfigInvalid with all validation errors."""
    variables = ProviderVariableReader(environ, *RFC2136_VARIABLE_PREFIXES[provider_name])
    nameserver = variables.read_required_string(
        "NAMESERVER", "the address of the primary name server: host or host:port"
    )
    host, port = _parse_name_server_address(variables, nameserver) if nameserver else ("", 53)
    settings = Rfc2136Settings(
        host=host,
        port=port,
        key=read_tsig_key(variables),
        ttl=variables.read_integer("TTL", 120, maximum=2**31 - 1),
        timeout=variables.read_seconds("DNS_TIMEOUT", 10.0),
        timing=variables.read_propagation_timing(PropagationTiming()),
    )
    variables.raise_if_invalid(f"DNS provider {provider_name}")
    return settings


def _parse_name_server_address(variables: ProviderVariableReader, text: str) -> tuple[str, int]:
    try:
        return parse_server_address(text, 53)
    except ValueError:
        variables.add_error("NAMESERVER", f"'{text}' is not of the form host or host:port")
        return "", 53


class Rfc2136DnsProvider:
    """The DnsProvider for servers that accept dynamic updates: BIND, Knot, PowerDNS, Windows and others.

    `get_cached_zone` may already know a name's zone on the server, which saves a query. All providers share `tcp_pool`.
    """

    def __init__(
        self,
        settings: Rfc2136Settings,
        get_cached_zone: Callable[[str, DnsServer], str | None] = lambda _name, _server: None,
        tcp_pool: DnsTcpConnectionPool | None = None,
    ) -> None:
        self._settings = settings
        self._get_cached_zone = get_cached_zone
        self._tcp_pool = tcp_pool or DnsTcpConnectionPool()
        self._zone_by_name = TTLCache[str, str](4096, _ZONE_CACHE_TTL_SECONDS, trio.current_time)
        self._name_server = DnsServer(settings.host, settings.port)
        self._server_label = str(self._name_server)
        self.timing = settings.timing

    async def put_txt(self, name: str, value: str) -> None:
        """Add a value and keep the others: a wildcard and its base domain share a name. Raises DnsFailed."""
        await self._update_txt_record(name, value, add=True)

    async def remove_txt(self, name: str, value: str) -> None:
        """Remove only this value. Raises DnsFailed."""
        await self._update_txt_record(name, value, add=False)

    async def find_hosted_zone(self, name: str) -> str:
        """Return the server's zone that contains a name. Raises DnsFailed, also if the server rejects the key.

        Nothing more can be checked without writing: only an update shows what the key may change in the zone.
        """
        return await self._run_with_connection(lambda stream: self._query_zone(stream, name))

    async def query_cname(self, name: str) -> dns.message.Message:
        """Return the server's response to a query for a name's CNAME record. Raises DnsFailed."""
        query = dns.message.make_query(name, CNAME, flags=dns.flags.Flag(0))
        return await self._run_with_connection(lambda stream: self._send_query(stream, query))

    async def _run_with_connection(self, exchange: StreamExchange[T]) -> T:
        """Run an exchange with the server over one connection, with a timeout. Any error is raised as DnsFailed."""
        try:
            with trio.fail_after(self._settings.timeout):
                return await self._tcp_pool.run_with_connection((self._settings.host, self._settings.port), exchange)
        except trio.TooSlowError as error:
            raise self._make_server_error(
                f"did not respond within {self._settings.timeout:g} s", "unavailable"
            ) from error
        except (OSError, trio.BrokenResourceError) as error:
            raise self._make_server_error(
                f"can't be reached: {describe_connection_error(error)}", "unavailable"
            ) from error
        except dns.exception.DNSException as error:
            raise self._make_server_error(
                self._describe_dns_exception(error), _classify_dns_exception(error)
            ) from error

    async def _update_txt_record(self, name: str, value: str, *, add: bool) -> None:
        ttl = self._settings.ttl if add else None
        confirmed_zone = self._zone_by_name.get(name)
        guessed_zone = None if confirmed_zone else self._get_cached_zone(name, self._name_server)

        unconfirmed_updates = 0  # the pool repeats an exchange whose connection breaks

        async def send_to_zone(stream: trio.SocketStream, zone: str) -> dns.message.Message:
            nonlocal unconfirmed_updates
            unconfirmed_updates += 1
            try:
                reply = await self._send_signed_message(stream, build_txt_update_message(zone, name, value, ttl))
            except dns.tsig.PeerError:  # the name server has rejected the signature
                unconfirmed_updates -= 1
                raise
            unconfirmed_updates -= 1
            return reply

        async def send_update(stream: trio.SocketStream) -> tuple[str, dns.message.Message]:
            zone = confirmed_zone or guessed_zone or await self._query_zone(stream, name)
            reply = await send_to_zone(stream, zone)
            if guessed_zone and reply.rcode() in _WRONG_ZONE_RCODES:
                zone = await self._query_zone(stream, name)
                reply = await send_to_zone(stream, zone)
            return zone, reply

        try:
            zone, reply = await self._run_with_connection(send_update)
            if reply.rcode() != NOERROR:
                self._zone_by_name.pop(name, None)
                raise self._make_server_error(
                    self._describe_rejected_update(reply, name, zone), _CAUSE_BY_RCODE.get(reply.rcode(), "")
                )
        except DnsFailed as error:
            if not unconfirmed_updates:
                raise
            message = f"{error}. The update may have been applied"
            raise DnsFailed(message, error.server, error.cause, outcome_unknown=True) from error
        self._zone_by_name[name] = zone

    async def _query_zone(self, stream: trio.SocketStream, name: str) -> str:
        """Query the server for the zone that contains a name. The query is signed, as the key may select the view."""
        for candidate in list_name_and_parent_domains(name):
            query = dns.message.make_query(candidate, SOA, flags=dns.flags.Flag(0))
            response = await self._send_query(stream, query)
            zone = get_zone_from_soa(response, candidate)
            if zone:
                return zone
            child_zone = get_referral_zone(response, candidate, "")
            if child_zone:
                raise self._make_server_error(
                    f"is not authoritative for {name}: it refers to the servers of zone {child_zone}", "zone"
                )
        raise self._make_server_error(f"is not authoritative for any zone that contains {name}", "zone")

    async def _send_query(self, stream: trio.SocketStream, message: dns.message.Message) -> dns.message.Message:
        """Send a query, signed if there is a key, and read the response."""
        reply = await self._send_signed_message(stream, message)
        if reply.rcode() == NOTAUTH:  # PowerDNS's only response to a query with a bad key
            raise dns.tsig.PeerBadKey
        return reply

    async def _send_signed_message(
        self, stream: trio.SocketStream, message: dns.message.Message
    ) -> dns.message.Message:
        """Send a query or an update, signed if there is a key, and return the response (RFC 1035 section 4.2.2)."""
        if self._settings.key:
            message.use_tsig(self._settings.key, fudge=_TSIG_FUDGE_SECONDS)
        await stream.send_all(message.to_wire(prepend_length=True))
        length = int.from_bytes(await receive_exactly(stream, 2), "big")
        reply = _parse_and_verify_response(
            await receive_exactly(stream, length), self._settings.key, message.mac or b""
        )
        if not message.is_response(reply):
            raise dns.exception.FormError
        return reply

    def _make_server_error(self, description: str, cause: str = "") -> DnsFailed:
        return DnsFailed(f"name server {self._server_label} {description}", server=self._server_label, cause=cause)

    def _describe_dns_exception(self, error: dns.exception.DNSException) -> str:
        key = self._settings.key.name.to_text(omit_final_dot=True) if self._settings.key else ""
        algorithm = self._settings.key.algorithm.to_text(omit_final_dot=True) if self._settings.key else ""
        match error:
            case dns.tsig.PeerBadSignature():
                return (
                    f"rejects the TSIG signature: its key '{key}' has a different secret or algorithm than the "
                    f"configured key ({algorithm}); correct the DNS provider's TSIG settings"
                )
            case dns.tsig.PeerBadKey():
                return (
                    f"does not know the TSIG key '{key}' with the algorithm {algorithm}, or has a different secret "
                    "for it; correct the DNS provider's TSIG settings"
                )
            case dns.tsig.PeerBadTime() | dns.tsig.BadTime():
                return (
                    "has a clock that differs from this host's by more than TSIG allows (5 minutes); synchronize "
                    "both clocks with NTP"
                )
            case dns.tsig.PeerBadTruncation():
                return (
                    "requires longer TSIG signatures than ACME Manager sends; check the key's algorithm on the name "
                    "server"
                )
            case dns.tsig.BadSignature() | dns.tsig.BadKey() | dns.tsig.BadAlgorithm() | dns.message.UnknownTSIGKey():
                return (
                    f"sent a response whose signature does not verify with the TSIG key '{key}'; check whether a "
                    "proxy or firewall between the two servers changes DNS messages"
                )
            case _UnsignedResponseError():
                return (
                    "did not sign its response to a signed message: the response may be forged; check that "
                    "RFC2136_NAMESERVER names the right server"
                )
            case _:
                return f"sent a response that can't be read ({type(error).__name__})"

    def _describe_rejected_update(self, reply: dns.message.Message, name: str, zone: str) -> str:
        code = reply.rcode()
        record_text = f"the TXT record of {name} in zone {zone} ({rcode_text(code)})"
        if code in {REFUSED, NOTAUTH} and not self._settings.key:
            return (
                f"refuses to change {record_text}: the update was not signed, because RFC2136_TSIG_KEY or "
                "RFC2136_TSIG_SECRET is not set"
            )
        if code == REFUSED:
            key = self._settings.key.name.to_text(omit_final_dot=True) if self._settings.key else ""
            # Servers return REFUSED for all these causes.
            return (
                f"refuses to change {record_text}. Allow the TSIG key '{key}' in the zone's update policy or, if you "
                f"delegate challenges to another zone, add the missing CNAME record for {name}. Other causes: the "
                "zone is frozen ('rndc thaw'), or PowerDNS needs dnsupdate=yes"
            )
        if code in {NOTAUTH, NOTZONE}:
            return (
                f"does not change {record_text}: it is not the primary server of that zone; set RFC2136_NAMESERVER to "
                "the primary"
            )
        if code == SERVFAIL:
            return (
                f"failed to change {record_text}; see the name server's log (often it can't write the zone's journal)"
            )
        return f"did not change {record_text}; see the name server's log"


class _UnsignedResponseError(dns.exception.DNSException):
    """The response to a signed message is not signed, which only errors may be (RFC 8945 section 5.3)."""


def _classify_dns_exception(error: dns.exception.DNSException) -> str:
    """Return the DnsFailed cause. Only dnspython's `Peer…` errors mean that the name server has rejected a message."""
    match error:
        case dns.tsig.PeerBadTime() | dns.tsig.BadTime():
            return "clock"
        case dns.tsig.PeerError():
            return "credentials"
        case (
            dns.tsig.BadSignature()
            | dns.tsig.BadKey()
            | dns.tsig.BadAlgorithm()
            | dns.message.UnknownTSIGKey()
            | _UnsignedResponseError()
        ):
            return "signature"
    return ""


def _parse_and_verify_response(wire: bytes, key: Key | None, request_mac: bytes) -> dns.message.Message:
    """Parse a response, and verify its TSIG signature against the MAC of the request."""
    try:
        reply = dns.message.from_wire(wire, keyring=key, request_mac=request_mac)
    except dns.exception.FormError:
        reply = dns.message.from_wire(wire)  # raises again, unless only the signature was missing
    if key and not reply.had_tsig and reply.rcode() in {NOERROR, NXDOMAIN}:
        raise _UnsignedResponseError
    return reply


def read_tsig_key(variables: ProviderVariableReader) -> Key | None:
    """Return the key to sign with; None if updates are not signed, because the key's name or secret is not set."""
    path = variables.read_string("TSIG_FILE")
    if path:
        return _read_tsig_key_file(variables, path)
    name = variables.read_string("TSIG_KEY")
    secret = variables.read_string("TSIG_SECRET")
    if not (name and secret):
        return None
    if _KEY_STATEMENT_PATTERN.search(secret):
        variables.add_error(
            "TSIG_SECRET", "the value is a whole BIND key file: set RFC2136_TSIG_FILE to its path instead"
        )
        return None
    algorithm = variables.read_string("TSIG_ALGORITHM", "hmac-sha1")
    return _create_tsig_key(variables, ("TSIG_KEY", name), ("TSIG_SECRET", secret), ("TSIG_ALGORITHM", algorithm))


def _read_tsig_key_file(variables: ProviderVariableReader, path: str) -> Key | None:
    error_count = len(variables.errors)
    content = variables.read_file_variable(variables.resolve_variable_name("TSIG_FILE"), path)
    if len(variables.errors) > error_count:
        return None
    key_statement = _KEY_STATEMENT_PATTERN.search(_COMMENT_PATTERN.sub(" ", content))
    fields = (
        {match["field"]: match["value"] for match in _KEY_FIELD_PATTERN.finditer(key_statement["body"])}
        if key_statement
        else {}
    )
    if key_statement is None or "secret" not in fields:
        variables.add_error(
            "TSIG_FILE", f"'{path}' contains no key statement of the form: key NAME {{ algorithm ...; secret ...; }};"
        )
        return None
    variable = "TSIG_FILE"
    algorithm = fields.get("algorithm", "hmac-sha1")
    return _create_tsig_key(
        variables, (variable, key_statement["name"]), (variable, fields["secret"]), (variable, algorithm)
    )


def _create_tsig_key(
    variables: ProviderVariableReader, name: tuple[str, str], secret: tuple[str, str], algorithm: tuple[str, str]
) -> Key | None:
    """Create a TSIG key. Each argument is a pair of a variable and its value. Errors never contain the secret."""
    name_variable, name_text = name
    secret_variable, secret_text = secret
    algorithm_variable, algorithm_text = algorithm
    tsig_algorithm = _ALGORITHM_BY_NAME.get(algorithm_text.rstrip(".").lower())
    if tsig_algorithm is None:
        variables.add_error(
            algorithm_variable,
            f"'{algorithm_text}' is not a supported TSIG algorithm; use one of {', '.join(_ALGORITHM_BY_NAME)}",
        )
    secret_bytes = decode_base64_or_empty(secret_text)
    if not secret_bytes:
        variables.add_error(secret_variable, "the secret is not valid base64")
    try:
        key_name = dns.name.from_text(name_text.lower())
    except (dns.exception.DNSException, ValueError):
        variables.add_error(name_variable, f"'{name_text}' is not a valid key name")
        return None
    return Key(key_name, secret_bytes, tsig_algorithm) if tsig_algorithm and secret_bytes else None


def build_txt_update_message(zone: str, name: str, value: str, ttl: int | None) -> dns.update.UpdateMessage:
    """Return a message that adds a value to the TXT records of a name, or removes it if `ttl` is None."""
    update = dns.update.UpdateMessage(dns.name.from_text(zone))
    owner = dns.name.from_text(name)
    record = dns.rdtypes.ANY.TXT.TXT(IN, TXT, [value.encode("ascii")])
    if ttl is None:
        update.delete(owner, record)
    else:
        update.add(owner, ttl, record)
    return update
