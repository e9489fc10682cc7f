"""Decides which IP addresses an endpoint check may connect to, so that users can't scan internal networks."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network

import msgspec

IpAddress = IPv4Address | IPv6Address
IpNetwork = IPv4Network | IPv6Network

_FORBIDDEN_NETWORKS = tuple(
    map(
        ip_network,
        (
            "169.254.0.0/16",  # link-local, with the metadata service of most clouds
            "fe80::/10",
            "100.100.100.200/32",  # the metadata services of Alibaba Cloud, Azure, Oracle Cloud, AWS and Google Cloud
            "168.63.129.16/32",
            "192.0.0.192/32",
            "fd00:ec2::/32",
            "fd20:ce::254/128",
            "0.0.0.0/8",  # unspecified, which Linux connects to this host
            "::/128",
            "224.0.0.0/4",  # multicast and broadcast
            "255.255.255.255/32",
            "ff00::/8",
        ),
    )
)
# Private networks (RFC 1918), the shared address space that VPNs use (RFC 6598), and unique local addresses (RFC 4193).
_LAN_NETWORKS = tuple(map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7")))
_IPV6_GLOBAL_UNICAST = IPv6Network("2000::/3")
_NAT64 = IPv6Network("64:ff9b::/96")
# Protocol assignments with Teredo, and 6to4. `is_global` depends on the Python version for these networks.
_SPECIAL_PURPOSE_NETWORKS = tuple(map(ip_network, ("192.0.0.0/24", "2001::/23", "2002::/16")))


class AddressPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """The addresses that checks may reach. `advice` tells users what to do about any other address."""

    networks: tuple[IpNetwork, ...]
    allows_public: bool
    advice: str

    def explain_refusal(self, address: IpAddress) -> str:
        """Return why an address must not be checked, or an empty string.

        The text omits the address, which would tell users what an internal name resolves to.
        """
        destination = _find_destination(address)
        if is_forbidden_address(address):
            return "link-local, multicast, unspecified and cloud metadata addresses are never checked"
        if any(destination in network for network in self.networks):
            return ""
        if self.allows_public and _is_public(destination):
            return ""
        return f"the address is outside the allowed networks: {self.advice}"


LOOPBACK_ONLY = AddressPolicy(
    networks=(ip_network("127.0.0.0/8"), ip_network("::1/128")),
    allows_public=False,
    advice="a development server checks only loopback addresses",
)


def is_forbidden_network(network: IpNetwork) -> bool:
    """Return True if no policy can allow any address of a network."""
    return any(network[0] in forbidden and network[-1] in forbidden for forbidden in _FORBIDDEN_NETWORKS)


def is_lan_address(address: IpAddress) -> bool:
    """Return True for an address in a private network, which an administrator can confirm for an endpoint."""
    return not is_forbidden_address(address) and any(address in network for network in _LAN_NETWORKS)


def is_forbidden_address(address: IpAddress) -> bool:
    """Return True for an address that no policy can allow."""
    has_zone = isinstance(address, IPv6Address) and address.scope_id is not None
    destination = _find_destination(address)
    return has_zone or any(destination in network for network in _FORBIDDEN_NETWORKS)


def _find_destination(address: IpAddress) -> IpAddress:
    """Return the IPv4 address that the kernel or a NAT64 gateway connects to instead, or else the address itself."""
    if isinstance(address, IPv4Address):
        return address
    if address.ipv4_mapped is not None:
        return address.ipv4_mapped
    if address in _NAT64:
        translated = IPv4Address(address.packed[-4:])
        return address if translated.is_loopback else translated  # the gateway's loopback is not this host's
    return address


def _is_public(address: IpAddress) -> bool:
    if isinstance(address, IPv6Address) and address not in _IPV6_GLOBAL_UNICAST:
        return False
    return address.is_global and not any(address in network for network in _SPECIAL_PURPOSE_NETWORKS)
