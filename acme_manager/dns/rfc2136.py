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
from dns.rcode import NOERROR, NOTAUTH, NOTZONE, NXDOMAIN, REFUSED, SERVFAIL
from dns.rcode import to_text as rcode_text
from dns.rdataclass import IN
from dns.rdatatype import CNAME, SOA, TXT
from dns.tsig import HMAC_SHA1, HMAC_SHA224, HMAC_SHA256, HMAC_SHA384, HMAC_SHA512, Key

from acme_manager.config.address import split_server
from acme_manager.dns.challenge import enclosing
from acme_manager.dns.propagation import Timing
from acme_manager.dns.providers import ProviderVariables
from acme_manager.dns.query import Server
from acme_manager.dns.responses import referral, zone_of
from acme_manager.dns.tcp_pool import KeptStreams, Talk
from acme_manager.domain.encoding import from_base64
from acme_manager.errors import DnsFailed
from acme_manager.net.errors import reason
from acme_manager.util.cache import ExpiringCache
from acme_manager.util.sockets import exactly

ALGORITHMS = (HMAC_SHA1, HMAC_SHA224, HMAC_SHA256, HMAC_SHA384, HMAC_SHA512)
_FUDGE = 300  # the allowed difference between clocks
T = TypeVar("T")
PREFIXES = {"rfc2136": ("RFC2136_", "DNSUPDATE_"), "dnsupdate": ("DNSUPDATE_", "RFC2136_")}
_ZONE_MEMORY = 300.0
# After these response codes, the server may have another zone for clients with our key.
_PERHAPS_ANOTHER_ZONE = frozenset({REFUSED, NOTAUTH, NOTZONE})
_CAUSES = {  # causes as in DnsFailed
    REFUSED: "credentials",
    NOTAUTH: "zone",
    NOTZONE: "zone",
    SERVFAIL: "unavailable",
}
_ALGORITHMS = {str(name).rstrip("."): name for name in ALGORITHMS}
_KEY = re.compile(r'\bkey\s+"?(?P<name>[^\s"{;]+)"?\s*\{(?P<body>[^}]*)\}', re.DOTALL)
_FIELD = re.compile(r'(?P<field>algorithm|secret)\s+"?(?P<value>[^\s";]+)"?\s*;')
_COMMENT = re.compile(r"(?<![^\s;{}])(?://|#)[^\n]*|/\*.*?\*/", re.DOTALL)  # base64 can contain slashes


@attrs.frozen(kw_only=True)
class Rfc2136Settings:
    """The values of the `RFC2136_*` or `DNSUPDATE_*` variables, which docs/reference/dns-providers.md lists."""

    host: str
    port: int
    key: dns.tsig.Key | None = attrs.field(repr=False)
    ttl: int
    timeout: float  # seconds for one change, including connecting
    timing: Timing


def read_settings(environ: Mapping[str, str], name: str = "rfc2136") -> Rfc2136Settings:
    """Read the settings from environment variables. Raises ConfigInvalid with all validation errors."""
    variables = ProviderVariables(environ, *PREFIXES[name])
    nameserver = variables.needed("NAMESERVER", "the address of the primary name server: host or host:port")
    host, port = _host_and_port(variables, nameserver) if nameserver else ("", 53)
    settings = Rfc2136Settings(
        host=host,
        port=port,
        key=read_key(variables),
        ttl=variables.whole("TTL", 120, most=2**31 - 1),
        timeout=variables.seconds("DNS_TIMEOUT", 10.0),
        timing=variables.timing(Timing()),
    )
    variables.check(f"DNS provider {name}")
    return settings


def _host_and_port(variables: ProviderVariables, text: str) -> tuple[str, int]:
    try:
        return split_server(text, 53)
    except ValueError:
        variables.complain("NAMESERVER", f"'{text}' is not of the form host or host:port")
        return "", 53


class Rfc2136:
    """The DnsProvider for servers that accept dynamic updates: BIND, Knot, PowerDNS, Windows and others.

    `get_cached_zone` may already know a name's zone on the server, which saves a query. All providers share `tcp_pool`.
    """

    def __init__(
        self,
        settings: Rfc2136Settings,
        zone_at: Callable[[str, Server], str | None] = lambda _name, _server: None,
        streams: KeptStreams | None = None,
    ) -> None:
        self._settings = settings
        self._zone_at = zone_at
        self._streams = streams or KeptStreams()
        self._zones = ExpiringCache[str](_ZONE_MEMORY, 4096)
        self._at = Server(settings.host, settings.port)
        self._server = str(self._at)
        self.timing = settings.timing

    async def put_txt(self, name: str, value: str) -> None:
        """Add a value and keep the others: a wildcard and its base domain share a name. Raises DnsFailed."""
        await self._change(name, value, add=True)

    async def remove_txt(self, name: str, value: str) -> None:
        """Remove only this value. Raises DnsFailed."""
        await self._change(name, value, add=False)

    async def own_zone(self, name: str) -> str:
        """Return the server's zone that contains a name. Raises DnsFailed, also if the server rejects the key.

        Nothing more can be checked without writing: only an update shows what the key may change in the zone.
        """
        return await self._talk(lambda stream: self._zone_of(stream, name))

    async def alias(self, name: str) -> dns.message.Message:
        """Return the server's response to a query for a name's CNAME record. Raises DnsFailed."""
        query = dns.message.make_query(name, CNAME, flags=dns.flags.Flag(0))
        return await self._talk(lambda stream: self._exchange(stream, query))

    async def _talk(self, talk: Talk[T]) -> T:
        """Run an exchange with the server over one connection, with a timeout. Any error is raised as DnsFailed."""
        try:
            with trio.fail_after(self._settings.timeout):
                return await self._streams.use((self._settings.host, self._settings.port), talk)
        except trio.TooSlowError as error:
            raise self._failed(f"did not respond within {self._settings.timeout:g} s", "unavailable") from error
        except (OSError, trio.BrokenResourceError) as error:
            raise self._failed(f"can't be reached: {reason(error)}", "unavailable") from error
        except dns.exception.DNSException as error:
            is_transient = isinstance(error, (dns.exception.FormError, dns.tsig.PeerBadTime, dns.tsig.BadTime))
            raise self._failed(self._explain(error), "" if is_transient else "credentials") from error

    async def _change(self, name: str, value: str, *, add: bool) -> None:
        ttl = self._settings.ttl if add else None
        confirmed_zone = self._zones.get(name)
        guessed_zone = None if confirmed_zone else self._zone_at(name, self._at)

        async def send_update(stream: trio.SocketStream) -> tuple[str, dns.message.Message]:
            zone = confirmed_zone or guessed_zone or await self._zone_of(stream, name)
            reply = await self._send(stream, write_update(zone, name, value, ttl))
            if guessed_zone and reply.rcode() in _PERHAPS_ANOTHER_ZONE:
                zone = await self._zone_of(stream, name)
                reply = await self._send(stream, write_update(zone, name, value, ttl))
            return zone, reply

        zone, reply = await self._talk(send_update)
        if reply.rcode() != NOERROR:
            self._zones.forget(name)
            raise self._failed(self._refusal(reply, name, zone), _CAUSES.get(reply.rcode(), ""))
        self._zones.put(name, zone)

    async def _zone_of(self, stream: trio.SocketStream, name: str) -> str:
        """Query the server for the zone that contains a name. The query is signed, as the key may select the view."""
        for candidate in enclosing(name):
            query = dns.message.make_query(candidate, SOA, flags=dns.flags.Flag(0))
            response = await self._exchange(stream, query)
            zone = zone_of(response, candidate)
            if zone:
                return zone
            child_zone = referral(response, candidate, "")
            if child_zone:
                raise self._failed(
                    f"is not authoritative for {name}: it refers to the servers of zone {child_zone}", "zone"
                )
        raise self._failed(f"is not authoritative for any zone that contains {name}", "zone")

    async def _exchange(self, stream: trio.SocketStream, message: dns.message.Message) -> dns.message.Message:
        """Send a query, signed if there is a key, and read the response."""
        reply = await self._send(stream, message)
        if reply.rcode() == NOTAUTH:  # PowerDNS's only response to a query with a bad key
            raise dns.tsig.PeerBadKey
        return reply

    async def _send(self, stream: trio.SocketStream, message: dns.message.Message) -> dns.message.Message:
        """Send a query or an update, signed if there is a key, and return the response (RFC 1035 section 4.2.2)."""
        if self._settings.key:
            message.use_tsig(self._settings.key, fudge=_FUDGE)
        await stream.send_all(message.to_wire(prepend_length=True))
        length = int.from_bytes(await exactly(stream, 2), "big")
        reply = _read(await exactly(stream, length), self._settings.key, message.mac or b"")
        if not message.is_response(reply):
            raise dns.exception.FormError
        return reply

    def _failed(self, what: str, cause: str = "") -> DnsFailed:
        return DnsFailed(f"name server {self._server} {what}", server=self._server, cause=cause)

    def _explain(self, error: dns.exception.DNSException) -> str:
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
                return f"does not sign its responses with the TSIG key '{key}'; check that both sides have the same key"
            case _Unsigned():
                return (
                    "did not sign its response to a signed message: the response may be forged; check that "
                    "RFC2136_NAMESERVER names the right server"
                )
            case _:
                return f"sent a response that can't be read ({type(error).__name__})"

    def _refusal(self, reply: dns.message.Message, name: str, zone: str) -> str:
        code = reply.rcode()
        record_text = f"the TXT record of {name} in zone {zone} ({rcode_text(code)})"
        if code in {REFUSED, NOTAUTH} and not self._settings.key:
            return (
                f"refuses to change {record_text}: the update was not signed, because RFC2136_TSIG_KEY or "
                "RFC2136_TSIG_SECRET is not set"
            )
        if code == REFUSED:
            key = self._settings.key.name.to_text(omit_final_dot=True) if self._settings.key else ""
            return (
                f"refuses to change {record_text}. Allow the TSIG key '{key}' in the zone's update policy or, if you "
                f"delegate challenges to another zone, add the missing CNAME record for {name}. Other causes: the "
                "zone is frozen ('rndc thaw'), or PowerDNS needs dnsupdate=yes"
            )  # servers return REFUSED for all these causes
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


class _Unsigned(dns.exception.DNSException):
    """The response to a signed message is not signed, which only errors may be (RFC 8945 section 5.3)."""


def _read(wire: bytes, key: Key | None, mac: bytes) -> dns.message.Message:
    """Parse a response, and verify its TSIG signature against the MAC of the request."""
    try:
        reply = dns.message.from_wire(wire, keyring=key, request_mac=mac)
    except dns.exception.FormError:
        reply = dns.message.from_wire(wire)  # raises again, unless only the signature was missing
    if key and not reply.had_tsig and reply.rcode() in {NOERROR, NXDOMAIN}:
        raise _Unsigned
    return reply


def read_key(variables: ProviderVariables) -> Key | None:
    """Return the key to sign with; None if updates are not signed, because the key's name or secret is not set."""
    path = variables.text("TSIG_FILE")
    if path:
        return _from_file(variables, path)
    name = variables.text("TSIG_KEY")
    secret = variables.text("TSIG_SECRET")
    if not (name and secret):
        return None
    algorithm = variables.text("TSIG_ALGORITHM", "hmac-sha1")
    return _key(variables, ("TSIG_KEY", name), ("TSIG_SECRET", secret), ("TSIG_ALGORITHM", algorithm))


def _from_file(variables: ProviderVariables, path: str) -> Key | None:
    error_count = len(variables.complaints)
    content = variables.file(variables.variable("TSIG_FILE"), path)
    if len(variables.complaints) > error_count:
        return None
    key_statement = _KEY.search(_COMMENT.sub(" ", content))
    fields = (
        {match["field"]: match["value"] for match in _FIELD.finditer(key_statement["body"])} if key_statement else {}
    )
    if key_statement is None or "secret" not in fields:
        variables.complain(
            "TSIG_FILE", f"'{path}' contains no key statement of the form: key NAME {{ algorithm ...; secret ...; }};"
        )
        return None
    variable = "TSIG_FILE"
    algorithm = fields.get("algorithm", "hmac-sha1")
    return _key(variables, (variable, key_statement["name"]), (variable, fields["secret"]), (variable, algorithm))


def _key(
    variables: ProviderVariables, name: tuple[str, str], secret: tuple[str, str], algorithm: tuple[str, str]
) -> Key | None:
    """Create a TSIG key. Each argument is a pair of a variable and its value. Errors never contain the secret."""
    name_variable, name_text = name
    secret_variable, secret_text = secret
    algorithm_variable, algorithm_text = algorithm
    tsig_algorithm = _ALGORITHMS.get(algorithm_text.rstrip(".").lower())
    if tsig_algorithm is None:
        variables.complain(
            algorithm_variable,
            f"'{algorithm_text}' is not a supported TSIG algorithm; use one of {', '.join(_ALGORITHMS)}",
        )
    secret_bytes = from_base64(secret_text)
    if not secret_bytes:
        variables.complain(secret_variable, "the secret is not valid base64")
    try:
        key_name = dns.name.from_text(name_text.lower())
    except (dns.exception.DNSException, ValueError):
        variables.complain(name_variable, f"'{name_text}' is not a valid key name")
        return None
    return Key(key_name, secret_bytes, tsig_algorithm) if tsig_algorithm and secret_bytes else None


def write_update(zone: str, name: str, value: str, ttl: int | None) -> dns.update.UpdateMessage:
    """Return a message that adds a value to the TXT records of a name, or removes it if `ttl` is None."""
    update = dns.update.UpdateMessage(dns.name.from_text(zone))
    owner = dns.name.from_text(name)
    record = dns.rdtypes.ANY.TXT.TXT(IN, TXT, [value.encode("ascii")])
    if ttl is None:
        update.delete(owner, record)
    else:
        update.add(owner, ttl, record)
    return update
