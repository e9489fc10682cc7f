"""Tests the results and the cost of applying nameConstraints."""

from __future__ import annotations

import cProfile
from ipaddress import ip_network

from cryptography import x509

from acme_manager.domain.certificates.client_validation import validate_as_client
from tests.fakes.hierarchy import START, make_ca


def test_nested_and_adjacent_subtrees_cover_exactly_their_members() -> None:
    permitted = [x509.DNSName(domain) for domain in ("a.shop.test", ".Shop.test", "shop-2.test")]
    networks = [x509.IPAddress(ip_network(network)) for network in ("10.0.0.0/24", "10.0.0.0/9", "::/0")]
    ca = make_ca("Root", extensions=[x509.NameConstraints(permitted, [x509.DNSName("pay.shop.test"), *networks])])
    allowed = ["shop.test", "z.shop.test", "payroll.shop.test", "a.shop-2.test", "10.128.0.0"]
    forbidden = ["shops.test", "myshop.test", "a.pay.shop.test", "10.127.255.255", "2001:db8::1"]
    verdict = validate_as_client([ca.issue(*allowed, *forbidden), ca.certificate], START)
    assert [defect.name for defect in verdict.defects] == forbidden


def count_validation_calls(scale: int) -> int:
    root = make_ca("Root")
    other_root = make_ca("Other root")
    cross_signed = [make_ca("Root", other_root, key=root.key).certificate for _ in range(scale)]
    excluded = [x509.DNSName(f"excluded{number}.test") for number in range(20 * scale)]
    ca = make_ca("Intermediate", root, extensions=[x509.NameConstraints(None, excluded)])
    leaf = ca.issue(*(f"host{number}.test" for number in range(20 * scale)))
    with cProfile.Profile() as profile:
        assert not validate_as_client([leaf, ca.certificate, *cross_signed], START).defects
    return sum(entry.callcount for entry in profile.getstats())


def test_names_constraints_and_paths_do_not_multiply_the_cost() -> None:
    assert count_validation_calls(10) < 30 * count_validation_calls(1)
