"""Members to join: how `-ring.join-members` specifies them, and their current addresses."""

from __future__ import annotations

import enum
import ipaddress
import socket
from collections.abc import Iterable, Sequence

import dns.asyncresolver
import dns.exception
import dns.rdatatype
import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.config.address import split_server
from acme_manager.config.flags import Flags
from acme_manager.errors import COMMAND_LINE, Complaint, ConfigInvalid
from acme_manager.ring.types import Address

_log = structlog.get_logger(__name__)

DEFAULT_PORT = 7946
_PATIENCE = 5.0  # seconds for all names together; the rest is looked up next time


class SeedLookup(enum.StrEnum):
    """How a seed's addresses are looked up; the values are the prefixes that select it."""

    LITERAL = ""
    HOST = "dns+"  # A and AAAA records, through the host's own resolver (also /etc/hosts)
    SERVICE = "dnssrv+"  # SRV records (RFC 2782)


class Seed(msgspec.Struct, frozen=True):
    """A member to join. `expected` is false for a guess, whose failure to resolve is not logged."""

    lookup: SeedLookup
    host: str
    port: int = DEFAULT_PORT
    expected: bool = True

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self.lookup}{host}" if self.lookup is SeedLookup.SERVICE else f"{self.lookup}{host}:{self.port}"


def parse_seed(text: str) -> Seed:
    """Parse `ip:port`, `[v6]:port`, `host:port`, `dns+host:port` or `dnssrv+_service._tcp.name`; the port is optional.

    Raises ValueError with the remedy.
    """
    if text.startswith((SeedLookup.SERVICE, "dnssrvnoa+")):
        name = text.partition("+")[2].partition(":")[0]
        if not name or name.startswith("."):
            raise ValueError(
                "'dnssrv+' must be followed by the name of SRV records, like dnssrv+_gossip._tcp.example.com"
            )
        return Seed(SeedLookup.SERVICE, name, 0)
    try:
        host, port = split_server(text.removeprefix(SeedLookup.HOST), DEFAULT_PORT)
    except ValueError:
        remedy = "write ip:port, [v6]:port, host:port, dns+host:port or dnssrv+_x._tcp.zone"
        raise ValueError(f"'{text}' is not a valid node address; {remedy}") from None
    try:
        return Seed(SeedLookup.LITERAL, str(ipaddress.ip_address(host)), port)
    except ValueError:
        if ":" in host:
            raise ValueError(f"'{host}' in '{text}' is not an IP address") from None
        return Seed(SeedLookup.HOST, host, port)


def seeds_of(flags: Flags) -> tuple[Seed, ...]:
    """Return what `-ring.join-members` and `-ring.memberlist.join` specify. Raises ConfigInvalid with all errors."""
    given: dict[str, Sequence[str]] = {
        "-ring.join-members": flags.ring_join_members.split(","),
        "-ring.memberlist.join": flags.ring_memberlist["join"],  # type: ignore[dict-item]
    }
    seeds: list[Seed] = []
    complaints: list[Complaint] = []
    for flag, texts in given.items():
        for text in filter(None, map(str.strip, texts)):
            try:
                seeds.append(parse_seed(text))
            except ValueError as error:
                complaints.append(Complaint(flag, str(error)))
    if complaints:
        raise ConfigInvalid(COMMAND_LINE, complaints)
    return tuple(dict.fromkeys(seeds))


def guesses(names: Iterable[str], port: int) -> tuple[Seed, ...]:
    """Return seeds made of node names, which work if nodes are named after their hosts."""
    seeds = []
    for name in names:
        try:
            seed = parse_seed(f"{SeedLookup.HOST}{name}:{port}")
        except ValueError:
            continue
        if seed.lookup is SeedLookup.HOST:
            seeds.append(replace(seed, expected=False))
    return tuple(seeds)


class Resolver:
    """Resolves seeds to addresses of the same family as `like`. A failure is logged when it is new, not every time."""

    def __init__(self, like: str) -> None:
        self._version = ipaddress.ip_address(like).version
        self._failing: dict[Seed, str] = {}

    async def addresses(self, seeds: Iterable[Seed]) -> list[Address]:
        """Return all addresses that can be found within a bounded time, without duplicates. Never raises."""
        found: dict[Address, None] = {}

        async def look(seed: Seed) -> None:
            try:
                if seed.lookup is SeedLookup.LITERAL:
                    found[seed.host, seed.port] = None
                elif seed.lookup is SeedLookup.HOST:
                    infos = await trio.socket.getaddrinfo(seed.host, seed.port, type=socket.SOCK_STREAM)
                    found.update({(str(sockaddr[0]), int(sockaddr[1])): None for *_, sockaddr in infos})
                else:
                    answer = await dns.asyncresolver.resolve(seed.host, dns.rdatatype.SRV, lifetime=_PATIENCE)
                    for one in answer:  # each on its own (RFC 2782): one may be gone
                        target = Seed(SeedLookup.HOST, one.target.to_text(omit_final_dot=True), one.port)
                        nursery.start_soon(look, target)
            except (OSError, UnicodeError, dns.exception.DNSException) as error:
                told = str(error) or type(error).__name__
                if seed.expected and self._failing.get(seed) != told:
                    _log.warning(
                        "can't resolve the address of a node to join; check -ring.join-members and DNS",
                        member=str(seed),
                        error=told,
                    )
                self._failing[seed] = told
            else:
                self._failing.pop(seed, None)

        with trio.move_on_after(_PATIENCE) as scope:
            async with trio.open_nursery() as nursery:
                for seed in seeds:
                    nursery.start_soon(look, seed)
        if scope.cancelled_caught:
            _log.warning(
                "resolving the addresses of the nodes to join timed out; continuing with the addresses found so far. "
                "Check -ring.join-members and DNS",
                seconds=_PATIENCE,
            )
        return [address for address in found if ipaddress.ip_address(address[0]).version == self._version]
