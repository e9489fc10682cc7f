"""The settings of a ring node, apart from the protocol parameters in config.py, and the addresses that it uses."""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Sequence
from typing import cast

import attrs
import ifaddr
import msgspec

from acme_manager.config.flags import MEMBERLIST_FLAGS, PREFIX, Flags
from acme_manager.config.model import PLAINTEXT, Config
from acme_manager.domain import formats
from acme_manager.domain.encoding import from_base64
from acme_manager.errors import wrong_flag, wrong_setting
from acme_manager.ring.config import RingConfig
from acme_manager.ring.election.leases import LeaseConfig
from acme_manager.ring.protocol.envelope import Envelope, Keyring
from acme_manager.ring.seeds import Seed, SeedLookup, guesses, parse_seed, seeds_of
from acme_manager.ring.types import Address

_DEFAULTS = {flag.name.removeprefix(PREFIX): flag.default for flag in MEMBERLIST_FLAGS}


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RingSettings:
    """Times are in seconds. `name` must survive restarts, because the list of voters contains it."""

    name: str = attrs.field(validator=attrs.validators.min_len(1))
    address: RingAddress
    api_url: str = ""  # URL of this node's API, as other nodes reach it
    api_url_given: bool = False  # by people, who know how it is reached: it stays as it is
    seeds: tuple[Seed, ...] = ()
    guess_seeds: bool = True  # also try the voters' names as host names
    envelope: Envelope = attrs.field(factory=Envelope)
    config: RingConfig = attrs.field(factory=RingConfig)
    heartbeat_period: float = 5.0
    heartbeat_timeout: float = 60.0
    keep_on_shutdown: bool = True  # others show a stopped node as LEAVING for a while
    compare_period: tuple[float, float] = (5.0, 10.0)  # range of the pause between comparisons with another copy
    start_patience: float = 10.0  # how long startup waits for another member's state, at most
    force_new_cluster: bool = False
    reads: int = formats.NEWEST  # the newest version of records that this program reads

    @classmethod
    def from_flags(cls, flags: Flags, *, api_url: str, keyring: Keyring) -> RingSettings:
        """Return the settings from the command line. Raises ConfigInvalid naming the flag.

        `randomize-node-name` has no effect: a voter must keep its name across restarts.
        """
        config = RingConfig.from_flags(flags)
        return cls(
            name=name_of(flags),
            address=find_address(flags),
            api_url=api_url,
            seeds=seeds_of(flags),
            envelope=Envelope(label=config.label.encode(), keyring=keyring, any_label=not config.verify_label),
            config=config,
            heartbeat_period=flags.ring_heartbeat_period,
            heartbeat_timeout=flags.ring_heartbeat_timeout,
            keep_on_shutdown=flags.ring_keep_instance_in_ring_on_shutdown,
            force_new_cluster=flags.ring_force_new_cluster,
        )

    @property
    def lease(self) -> LeaseConfig:
        """Durations for leadership. A dead voter is removed after three heartbeat timeouts."""
        return LeaseConfig(lease=self.config.lease, forget_after=3 * self.heartbeat_timeout)

    def all_seeds(self, voters: tuple[str, ...]) -> tuple[Seed, ...]:
        """Return the members to join: the configured ones, and the voters of the fence record by name."""
        others = [name for name in voters if name != self.name] if self.guess_seeds else []
        return (*self.seeds, *guesses(others, self.address.bind[1]))


class RingAddress(msgspec.Struct, frozen=True, kw_only=True):
    """`bind` is an address of this host, or all of them (`0.0.0.0`, `::`); `host` is what other nodes are told.

    A `port` of 0 means the one that has been bound.
    """

    bind: Address
    host: str
    port: int = 0
    chosen: bool = True  # by whoever configured it; otherwise it is the best that this host has

    @property
    def on_loopback(self) -> bool:
        """Whether other hosts can't reach this node."""
        return ipaddress.ip_address(self.host).is_loopback

    def advertised(self, bound: Address) -> Address:
        """Return the address that other nodes are told, given the bound one."""
        return self.host, self.port or bound[1]


def keyring(config: Config) -> Keyring:
    """Return the encryption keys of the ring."""
    return Keyring(*(None if key == PLAINTEXT else from_base64(key) for key in config.common.ring_keys))


def with_members(flags: Flags, members: Sequence[str]) -> Flags:
    """Return the flags, with `common.ring_members` where they name no members, and this host's address among them.

    Raises ConfigInvalid.
    """
    if flags.ring_join_members or not members:
        return flags
    own = own_members(members)
    address = flags.ring_instance_addr or (own[0] if len(own) == 1 else "")
    return attrs.evolve(flags, ring_join_members=",".join(members), ring_instance_addr=address)


def own_members(members: Sequence[str]) -> list[str]:
    """Return those addresses of `common.ring_members` that are this host's. Raises ConfigInvalid."""
    here = set(map(str, addresses_here()))
    try:
        return [seed.host for seed in map(parse_seed, members) if seed.host in here]
    except ValueError as error:
        raise wrong_setting("common.ring_members", str(error)) from None


def other_members(members: Sequence[str]) -> list[str]:
    """Return the hosts in `common.ring_members` that are others. Raises ConfigInvalid."""
    own = own_members(members)
    return [seed.host for seed in map(parse_seed, members) if seed.host not in own]


def lacks_network(flags: Flags) -> bool:
    """Return whether other hosts are members, and this one has no address yet at which they could reach it."""
    address, others = find_address(flags), (one for one in seeds_of(flags) if one.lookup is SeedLookup.LITERAL)
    own = ipaddress.ip_address(address.host)
    return (
        not address.chosen
        and (own.is_loopback or own.is_link_local)
        and not all(ipaddress.ip_address(one.host).is_loopback for one in others)
    )


def name_of(flags: Flags) -> str:
    """Return the name of this node."""
    return str(flags.ring_memberlist["nodename"]) or flags.ring_instance_id or socket.gethostname()


def find_address(flags: Flags) -> RingAddress:
    """Return the addresses from the flags; missing ones are looked up on this host's interfaces.

    A `-ring.memberlist.*` flag that differs from its default overrides `-ring.instance-addr` and `-ring.instance-port`.
    Raises ConfigInvalid, naming the flag.
    """
    given = flags.ring_memberlist
    bound = cast("Sequence[str]", given["bind-addr"])
    if len(bound) > 1:
        raise wrong_flag(f"-{PREFIX}bind-addr", "specify only one address; 0.0.0.0 listens on all IPv4 addresses")
    told = str(given["advertise-addr"]) or flags.ring_instance_addr
    listen = bound[0] if bound else flags.ring_instance_addr
    for flag, text in ((PREFIX + "bind-addr", listen), (PREFIX + "advertise-addr", told)):
        try:
            ipaddress.ip_address(text or "::")
        except ValueError:
            name = "ring.instance-addr" if text == flags.ring_instance_addr else flag
            raise wrong_flag(f"-{name}", f"'{text}' is not an IP address; host names are not resolved here") from None
    interfaces = [name.strip() for name in flags.ring_instance_interface_names.split(",") if name.strip()]
    own = "" if listen and told else own_address(interfaces, listen)
    listen = listen or own
    everywhere = ipaddress.ip_address(listen).is_unspecified
    host = told or (own if everywhere else listen)
    return RingAddress(
        bind=(listen, _override(flags, "bind-port") or flags.ring_instance_port),
        host=host,
        port=_override(flags, "advertise-port"),
        chosen=bool(interfaces) or host != own,
    )


def own_address(names: Sequence[str] = (), like: str = "") -> str:
    """Return the address of this host that others are most likely to reach.

    Loopback comes last, link-local IPv4 (RFC 3927) before it. Among the others, IPv4 comes before IPv6. `names` limits
    the search to those interfaces, `like` to that address's family. Raises ConfigInvalid if there is none.
    """
    version = ipaddress.ip_address(like).version if like else None
    usable = [
        ip
        for ip in addresses_here(names)
        if version in {None, ip.version} and not (ip.version == 6 and ip.is_link_local)
    ]
    if not usable:
        where = f"on interface {' or '.join(names)}" if names else "on this host"
        raise wrong_flag(
            "-ring.instance-addr",
            f"there is no usable address {where}; set one with this flag: an IP address at which the other nodes can "
            "reach this node",
        )
    return str(min(usable, key=lambda ip: (ip.is_loopback, ip.is_link_local, ip.version)))


def addresses_here(names: Sequence[str] = ()) -> list[ipaddress.IPv4Address | ipaddress.IPv6Address]:
    """Return the addresses of this host, on these interfaces or on all. Raises ConfigInvalid if one is missing."""
    adapters = list(ifaddr.get_adapters())
    here = {adapter.name for adapter in adapters}
    missing = [name for name in names if name not in here]
    if missing:
        there_are = ", ".join(sorted(here))
        raise wrong_flag(
            "-ring.instance-interface-names", f"this host has no interface '{missing[0]}'; it has: {there_are}"
        )
    return [
        ipaddress.ip_address(ip.ip if isinstance(ip.ip, str) else ip.ip[0])
        for adapter in adapters
        if not names or adapter.name in names
        for ip in adapter.ips
    ]


def _override(flags: Flags, name: str) -> int:
    """Return a memberlist port, or 0 if it has its default, which can't be told apart from an unset flag."""
    port = cast("int", flags.ring_memberlist[name])
    return 0 if port == _DEFAULTS[name] else port
