"""Parses and resolves seeds: the addresses of members to join, as in `--ring.join-members`."""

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

from acme_manager.common.config.address import parse_server_address
from acme_manager.common.config.flags import Flags
from acme_manager.common.errors import COMMAND_LINE_SOURCE, ConfigInvalid, ValidationError
from acme_manager.server.ring.types import Address

_log = structlog.get_logger(__name__)

DEFAULT_PORT = 7946
_RESOLVE_TIMEOUT_SECONDS = 5.0  # for all names together; unresolved names are retried next time


class SeedLookup(enum.StrEnum):
    """How a seed's addresses are looked up; the values are the prefixes that select it."""

    LITERAL = ""
    HOST = "dns+"  # A and AAAA records, through the host's own resolver (also /etc/hosts)
    SERVICE = "dnssrv+"  # SRV records (RFC 2782)


class Seed(msgspec.Struct, frozen=True):
    """The address of a member to join. `expected` is False for a guessed seed, whose lookup failures are not logged."""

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
        host, port = parse_server_address(text.removeprefix(SeedLookup.HOST), DEFAULT_PORT)
    except ValueError:
        remedy = "write ip:port, [v6]:port, host:port, dns+host:port or dnssrv+_x._tcp.zone"
        raise ValueError(f"'{text}' is not a valid node address; {remedy}") from None
    try:
        return Seed(SeedLookup.LITERAL, str(ipaddress.ip_address(host)), port)
    except ValueError:
        if ":" in host:
            raise ValueError(f"'{host}' in '{text}' is not an IP address") from None
        return Seed(SeedLookup.HOST, host, port)


def parse_seeds_from_flags(flags: Flags) -> tuple[Seed, ...]:
    """Parse `--ring.join-members` and `--ring.memberlist.join`. Raises ConfigInvalid with all errors."""
    texts_by_flag: dict[str, Sequence[str]] = {
        "--ring.join-members": flags.ring_join_members.split(","),
        "--ring.memberlist.join": flags.ring_memberlist["join"],  # type: ignore[dict-item]
    }
    seeds: list[Seed] = []
    errors: list[ValidationError] = []
    for flag, texts in texts_by_flag.items():
        for text in filter(None, map(str.strip, texts)):
            try:
                seeds.append(parse_seed(text))
            except ValueError as error:
                errors.append(ValidationError(flag, str(error)))
    if errors:
        raise ConfigInvalid(COMMAND_LINE_SOURCE, errors)
    return tuple(dict.fromkeys(seeds))


def guess_seeds_from_node_names(names: Iterable[str], port: int) -> tuple[Seed, ...]:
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


class SeedResolver:
    """Resolves seeds to addresses of the same IP version as `local_ip`. Only new failures are logged."""

    def __init__(self, local_ip: str) -> None:
        self._ip_version = ipaddress.ip_address(local_ip).version
        self._last_errors: dict[Seed, str] = {}

    async def resolve_addresses(self, seeds: Iterable[Seed]) -> list[Address]:
        """Return all addresses that can be found within a bounded time, without duplicates. Never raises."""
        resolved: dict[Address, None] = {}
        unanswered: list[Seed] = []

        async def resolve_seed(seed: Seed) -> None:
            unanswered.append(seed)
            try:
                if seed.lookup is SeedLookup.LITERAL:
                    resolved[seed.host, seed.port] = None
                elif seed.lookup is SeedLookup.HOST:
                    address_infos = await trio.socket.getaddrinfo(seed.host, seed.port, type=socket.SOCK_STREAM)
                    resolved.update({(str(sockaddr[0]), int(sockaddr[1])): None for *_, sockaddr in address_infos})
                else:
                    srv_records = await dns.asyncresolver.resolve(
                        seed.host, dns.rdatatype.SRV, lifetime=_RESOLVE_TIMEOUT_SECONDS
                    )
                    for srv_record in srv_records:  # resolved separately (RFC 2782), because a target may be gone
                        target = Seed(SeedLookup.HOST, srv_record.target.to_text(omit_final_dot=True), srv_record.port)
                        nursery.start_soon(resolve_seed, target)
            except (OSError, UnicodeError, dns.exception.DNSException) as error:
                self._record_failure(seed, str(error) or type(error).__name__)
            else:
                self._last_errors.pop(seed, None)
            unanswered.remove(seed)

        with trio.move_on_after(_RESOLVE_TIMEOUT_SECONDS):
            async with trio.open_nursery() as nursery:
                for seed in seeds:
                    nursery.start_soon(resolve_seed, seed)
        for seed in unanswered:
            self._record_failure(seed, f"no response within {_RESOLVE_TIMEOUT_SECONDS:g} s")
        return [address for address in resolved if ipaddress.ip_address(address[0]).version == self._ip_version]

    def _record_failure(self, seed: Seed, message: str) -> None:
        """Log a failed lookup, unless the seed is a guess or its previous lookup failed in the same way."""
        if seed.expected and self._last_errors.get(seed) != message:
            _log.warning(
                "can't resolve the address of a node to join; check --ring.join-members and DNS",
                member=str(seed),
                error=message,
            )
        self._last_errors[seed] = message
