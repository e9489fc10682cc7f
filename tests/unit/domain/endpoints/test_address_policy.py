"""The address rules of endpoint checks. These tests open no socket."""

from __future__ import annotations

from ipaddress import ip_address, ip_network

import pytest

from acme_manager.common.config.readers import read_endpoint_networks
from acme_manager.domain.endpoints.address_policy import LOOPBACK_ONLY, AddressPolicy

PUBLIC = ["93.184.215.14", "2606:2800:21f::1", "::ffff:93.184.215.14", "64:ff9b::93.184.215.14"]
LOOPBACK = ["127.0.0.1", "127.8.9.1", "::1", "::ffff:127.0.0.1"]
INTERNAL = [
    *("10.0.4.7", "172.16.0.1", "192.168.1.1", "100.64.0.1", "198.18.0.1", "192.0.0.8", "240.0.0.1"),
    *("fd12::1", "fec0::1", "::ffff:10.0.4.7", "::10.0.4.7", "2002:a00:407::", "2001::1"),
    *("64:ff9b::10.0.4.7", "64:ff9b::127.0.0.1", "64:ff9b:1::1"),
]
FORBIDDEN = [
    *("169.254.169.254", "::ffff:169.254.169.254", "64:ff9b::169.254.169.254", "fe80::1", "2606:2800:21f::1%eth0"),
    *("168.63.129.16", "100.100.100.200", "fd00:ec2::254", "0.0.0.0", "::", "::ffff:0.0.0.0"),
    *("224.0.0.1", "ff02::1", "255.255.255.255"),
]


def make_policy(*networks: str, allows_public: bool) -> AddressPolicy:
    return AddressPolicy(networks=tuple(map(ip_network, networks)), allows_public=allows_public, advice="ask")


@pytest.mark.parametrize(
    ("policy", "allowed"),
    [
        (make_policy(allows_public=True), PUBLIC),
        (make_policy(allows_public=False), []),
        (make_policy("10.0.4.0/24", allows_public=False), ["10.0.4.7", "::ffff:10.0.4.7", "64:ff9b::10.0.4.7"]),
        (make_policy("0.0.0.0/0", "::/0", allows_public=True), [*PUBLIC, *LOOPBACK, *INTERNAL]),
        (LOOPBACK_ONLY, LOOPBACK),
    ],
)
def test_policy_allows_exactly_these_addresses(policy: AddressPolicy, allowed: list[str]) -> None:
    candidates = [*PUBLIC, *LOOPBACK, *INTERNAL, *FORBIDDEN]
    assert [text for text in candidates if not policy.explain_refusal(ip_address(text))] == allowed


@pytest.mark.parametrize("text", ["169.254.0.0/16", "fe80::/64", "10.0.4.7/24", "intranet.example.com"])
def test_configuration_refuses_a_network_that_would_not_work_as_written(text: str) -> None:
    with pytest.raises(ValueError, match="entry 2"):
        read_endpoint_networks(["10.0.0.0/8", text])
