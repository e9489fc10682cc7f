"""Tests throttling of failed authentication attempts."""

import pytest

from acme_manager.domain.access.throttle import (
    FailedAuthenticationThrottle,
    PerSourceTokenBuckets,
    get_client_network_key,
    normalize_client_address,
)


def test_source_must_wait_after_burst() -> None:
    buckets = PerSourceTokenBuckets(burst=3, refill=10)
    for _ in range(3):
        assert buckets.compute_wait_seconds("a", 100.0) == 0
        buckets.record_attempt("a", 100.0)
    assert buckets.compute_wait_seconds("a", 100.0) == 10
    assert buckets.compute_wait_seconds("a", 107.0) == 3
    assert buckets.compute_wait_seconds("b", 100.0) == 0
    assert buckets.compute_wait_seconds("a", 110.0) == 0


def test_peer_with_invented_sources_is_still_throttled() -> None:
    throttle = FailedAuthenticationThrottle()
    for number in range(100):
        assert throttle.compute_wait_seconds("peer", f"client-{number}", 0.0) == 0
        throttle.record_failed_attempt("peer", f"client-{number}", 0.0)
    assert throttle.compute_wait_seconds("peer", "another", 0.0) == 0.5
    assert throttle.compute_wait_seconds("another peer", "", 0.0) == 0


def test_ports_and_ipv6_addresses_of_one_client_share_a_bucket() -> None:
    throttle = FailedAuthenticationThrottle()
    for number in range(10):
        throttle.record_failed_attempt("192.0.2.1", f"203.0.113.9:{50000 + number}", 0.0)
        throttle.record_failed_attempt(f"2001:db8::{number}", "", 0.0)
    assert throttle.compute_wait_seconds("192.0.2.1", "203.0.113.9", 0.0) == 6
    assert throttle.compute_wait_seconds("2001:db8::ffff", "", 0.0) == 6
    assert throttle.compute_wait_seconds("192.0.2.1", "203.0.113.8", 0.0) == 0


def test_many_sources_do_not_evict_throttled_source() -> None:
    buckets = PerSourceTokenBuckets(burst=2, refill=60)
    for _ in range(9):
        buckets.record_attempt("guilty", 0.0)
    for number in range(25_000):
        buckets.record_attempt(str(number), 1.0)
    assert buckets.compute_wait_seconds("guilty", 1.0) > 400


def test_number_of_buckets_is_bounded() -> None:
    buckets = PerSourceTokenBuckets(burst=1, refill=60)
    for number in range(25_000):
        buckets.record_attempt(str(number), float(number))
    assert len(buckets._full_at) <= 10_000


@pytest.mark.parametrize(
    ("written", "address"),
    [
        ("203.0.113.9", "203.0.113.9"),
        ("203.0.113.9:51234", "203.0.113.9"),  # as Azure's gateways write it
        ("::ffff:203.0.113.9", "203.0.113.9"),
        ("[::ffff:203.0.113.9]:51234", "203.0.113.9"),
        ("2001:DB8::0:1", "2001:db8::1"),
        ("[2001:db8::1]", "2001:db8::1"),
        (" [2001:db8::1]:51234", "2001:db8::1"),
        ("2001:db8::1:5123", "2001:db8::1:5123"),
        ("unknown", "unknown"),
        ("203.0.113.999:1", "203.0.113.999:1"),
        ("", ""),
    ],
)
def test_client_address_is_normalized(written: str, address: str) -> None:
    assert str(normalize_client_address(written)) == address


def test_ipv6_clients_are_grouped_by_network() -> None:
    assert (
        get_client_network_key("2001:db8::1")
        == get_client_network_key("[2001:db8::ffff:2]:443")
        != get_client_network_key("2001:db8:0:1::1")
    )
    assert (
        get_client_network_key("203.0.113.9:1")
        == get_client_network_key("::ffff:203.0.113.9")
        != get_client_network_key("203.0.113.8")
    )
