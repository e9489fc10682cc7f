"""A cluster node's settings and network addresses. The protocol parameters are in config.py."""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import cast

import attrs
import ifaddr
import msgspec

from acme_manager.common.config.flags import MEMBERLIST_FLAG_PREFIX, MEMBERLIST_FLAGS, Flags
from acme_manager.common.config.model import GENERATED, PLAINTEXT, Config
from acme_manager.common.errors import make_flag_error, make_setting_error
from acme_manager.domain.cluster import formats
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.server.ring.config import RingConfig
from acme_manager.server.ring.election.leases import LeaseConfig
from acme_manager.server.ring.seeds import (
    Seed,
    SeedLookup,
    guess_seeds_from_node_names,
    parse_seed,
    parse_seeds_from_flags,
)
from acme_manager.server.ring.types import Address

_MEMBERLIST_FLAG_DEFAULTS = {flag.name.removeprefix(MEMBERLIST_FLAG_PREFIX): flag.default for flag in MEMBERLIST_FLAGS}


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RingSettings:
    """A node's settings. Times are in seconds. `name` must survive restarts, because the voter list contains it."""

    name: str = attrs.field(validator=attrs.validators.min_len(1))
    address: RingAddress
    api_url: str = ""  # URL of this node's API, as other nodes reach it
    api_url_is_explicit: bool = False  # set by the administrator, so its scheme is never adjusted
    seeds: tuple[Seed, ...] = ()
    guess_seeds: bool = True  # also try the voters' names as host names
    ring_keys: tuple[str, ...] = (PLAINTEXT,)  # as in `common.ring_keys`, but never empty
    data_folder: Path | None = None  # for the copy of the generated gossip key
    config: RingConfig = attrs.field(factory=RingConfig)
    heartbeat_period: float = 5.0
    heartbeat_timeout: float = 60.0
    keep_on_shutdown: bool = True  # others show a stopped node as LEAVING for a while
    compare_period: tuple[float, float] = (5.0, 10.0)  # range of the delay between two summaries sent to peers
    startup_sync_timeout: float = 10.0  # how long startup waits for another member's state
    force_new_cluster: bool = False
    max_readable_format: int = formats.NEWEST  # the newest storage format that this program reads
    is_test_copy: bool = False
    storage_host: str = ""  # this node's host in the cluster of embedded storage
    get_storage_hosts: Callable[[], Collection[str] | None] = tuple  # all hosts of that cluster; None while unknown
    is_format_switch_delayed: Callable[[], bool] = bool  # asked before a switch; true until a backup is made

    @classmethod
    def from_flags(cls, flags: Flags, *, api_url: str, ring_keys: tuple[str, ...]) -> RingSettings:
        """Return the settings from the command line. Raises ConfigInvalid naming the flag.

        `randomize-node-name` has no effect: a voter must keep its name across restarts.
        """
        return cls(
            name=get_node_name(flags),
            address=resolve_ring_address(flags),
            api_url=api_url,
            seeds=parse_seeds_from_flags(flags),
            ring_keys=ring_keys,
            config=RingConfig.from_flags(flags),
            heartbeat_period=flags.ring_heartbeat_period,
            heartbeat_timeout=flags.ring_heartbeat_timeout,
            keep_on_shutdown=flags.ring_keep_instance_in_ring_on_shutdown,
            force_new_cluster=flags.ring_force_new_cluster,
        )

    @property
    def lease(self) -> LeaseConfig:
        """Durations for leadership. A dead voter is removed after three heartbeat timeouts."""
        return LeaseConfig(leader_lease=self.config.lease, forget_after=3 * self.heartbeat_timeout)

    def list_seeds(self, voters: tuple[str, ...]) -> tuple[Seed, ...]:
        """Return the configured seeds, and seeds guessed from the voters' names."""
        other_voters = [name for name in voters if name != self.name] if self.guess_seeds else []
        return (*self.seeds, *guess_seeds_from_node_names(other_voters, self.address.bind[1]))


class RingAddress(msgspec.Struct, frozen=True, kw_only=True):
    """The gossip addresses. `bind` is a local address or a wildcard (`0.0.0.0`, `::`); `host` is advertised to peers.

    A `port` of 0 means the bound port.
    """

    bind: Address
    host: str
    port: int = 0
    is_explicit: bool = True  # True if configured, False if detected from the interfaces

    @property
    def is_loopback(self) -> bool:
        """Whether other hosts can't reach this node."""
        return ipaddress.ip_address(self.host).is_loopback

    def get_advertised_address(self, bound_address: Address) -> Address:
        """Return the address to advertise to other nodes."""
        return self.host, self.port or bound_address[1]


def get_ring_keys(config: Config) -> tuple[str, ...]:
    """Return the entries of `common.ring_keys`. Without any, the cluster generates its key."""
    return config.common.ring_keys or (GENERATED,)


def apply_ring_members_to_flags(flags: Flags, members: Sequence[str]) -> Flags:
    """Fill unset flags from `common.ring_members`: the members to join, and this host's address among them.

    Flags that already name members to join are returned unchanged. Raises ConfigInvalid.
    """
    if flags.ring_join_members or not members:
        return flags
    local_addresses = list_local_member_addresses(members)
    address = flags.ring_instance_addr or (local_addresses[0] if len(local_addresses) == 1 else "")
    return attrs.evolve(flags, ring_join_members=",".join(members), ring_instance_addr=address)


def list_local_member_addresses(members: Sequence[str]) -> list[str]:
    """Return the addresses in `common.ring_members` that belong to this host. Raises ConfigInvalid."""
    local_addresses = set(map(str, list_local_addresses()))
    try:
        return [seed.host for seed in map(parse_seed, members) if seed.host in local_addresses]
    except ValueError as error:
        raise make_setting_error("common.ring_members", str(error)) from None


def list_remote_member_hosts(members: Sequence[str]) -> list[str]:
    """Return the hosts in `common.ring_members` other than this host. Raises ConfigInvalid."""
    local_addresses = list_local_member_addresses(members)
    return [seed.host for seed in map(parse_seed, members) if seed.host not in local_addresses]


def lacks_routable_address(flags: Flags) -> bool:
    """Return True if there are members on other hosts, and this host has no address yet that they could reach."""
    address = resolve_ring_address(flags)
    literal_seeds = (seed for seed in parse_seeds_from_flags(flags) if seed.lookup is SeedLookup.LITERAL)
    local_ip = ipaddress.ip_address(address.host)
    return (
        not address.is_explicit
        and (local_ip.is_loopback or local_ip.is_link_local)
        and not all(ipaddress.ip_address(seed.host).is_loopback for seed in literal_seeds)
    )


def get_node_name(flags: Flags) -> str:
    """Return the name of this node."""
    return str(flags.ring_memberlist["nodename"]) or flags.ring_instance_id or socket.gethostname()


def resolve_ring_address(flags: Flags) -> RingAddress:
    """Return the addresses from the flags; missing ones are looked up on this host's interfaces.

    A `--ring.memberlist.*` flag that differs from its default overrides `--ring.instance-addr` and
    `--ring.instance-port`. Raises ConfigInvalid, naming the flag.
    """
    memberlist_flags = flags.ring_memberlist
    bind_addresses = cast("Sequence[str]", memberlist_flags["bind-addr"])
    if len(bind_addresses) > 1:
        raise make_flag_error(
            f"--{MEMBERLIST_FLAG_PREFIX}bind-addr", "specify only one address; 0.0.0.0 listens on all IPv4 addresses"
        )
    advertise_address = str(memberlist_flags["advertise-addr"]) or flags.ring_instance_addr
    listen_address = bind_addresses[0] if bind_addresses else flags.ring_instance_addr
    for flag, text in (
        (MEMBERLIST_FLAG_PREFIX + "bind-addr", listen_address),
        (MEMBERLIST_FLAG_PREFIX + "advertise-addr", advertise_address),
    ):
        try:
            ipaddress.ip_address(text or "::")
        except ValueError:
            name = "ring.instance-addr" if text == flags.ring_instance_addr else flag
            raise make_flag_error(
                f"--{name}", f"'{text}' is not an IP address; host names are not resolved here"
            ) from None
    interfaces = split_comma_list(flags.ring_instance_interface_names)
    detected_address = "" if listen_address and advertise_address else detect_local_address(interfaces, listen_address)
    listen_address = listen_address or detected_address
    is_wildcard = ipaddress.ip_address(listen_address).is_unspecified
    host = advertise_address or (detected_address if is_wildcard else listen_address)
    return RingAddress(
        bind=(listen_address, _get_memberlist_port_override(flags, "bind-port") or flags.ring_instance_port),
        host=host,
        port=_get_memberlist_port_override(flags, "advertise-port"),
        is_explicit=bool(interfaces) or host != detected_address,
    )


def detect_local_address(interface_names: Sequence[str] = (), same_family_as: str = "") -> str:
    """Return the address of this host that other nodes are most likely to reach.

    Loopback comes last, link-local IPv4 (RFC 3927) before it. Among the others, IPv4 comes before IPv6. The search can
    be limited to `interface_names`, and to the family of `same_family_as`. Raises ConfigInvalid if no address remains.
    """
    version = ipaddress.ip_address(same_family_as).version if same_family_as else None
    usable = [
        ip
        for ip in list_local_addresses(interface_names)
        if version in {None, ip.version} and not (ip.version == 6 and ip.is_link_local)
    ]
    if not usable:
        where = f"on interface {' or '.join(interface_names)}" if interface_names else "on this host"
        raise make_flag_error(
            "--ring.instance-addr",
            f"there is no usable address {where}; set one with this flag: an IP address at which the other nodes can "
            "reach this node",
        )
    return str(min(usable, key=lambda ip: (ip.is_loopback, ip.is_link_local, ip.version)))


def list_local_addresses(interface_names: Sequence[str] = ()) -> list[ipaddress.IPv4Address | ipaddress.IPv6Address]:
    """Return this host's addresses, on the given interfaces or on all.

    Raises ConfigInvalid for an unknown interface.
    """
    adapters = list(ifaddr.get_adapters())
    available_names = {adapter.name for adapter in adapters}
    missing = [name for name in interface_names if name not in available_names]
    if missing:
        available_text = ", ".join(sorted(available_names))
        raise make_flag_error(
            "--ring.instance-interface-names", f"this host has no interface '{missing[0]}'; it has: {available_text}"
        )
    return [
        ipaddress.ip_address(ip.ip if isinstance(ip.ip, str) else ip.ip[0])
        for adapter in adapters
        if not interface_names or adapter.name in interface_names
        for ip in adapter.ips
    ]


def _get_memberlist_port_override(flags: Flags, flag_name: str) -> int:
    """Return a memberlist port, or 0 if it has its default, which can't be told apart from an unset flag."""
    port = cast("int", flags.ring_memberlist[flag_name])
    return 0 if port == _MEMBERLIST_FLAG_DEFAULTS[flag_name] else port
