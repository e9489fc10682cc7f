from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from acme_manager.domain.limits.ca_rate_limits import (
    RATE_LIMIT_PRESETS,
    CaCapabilities,
    RateLimitKind,
    RenewalExemption,
    TokenBucketLimit,
    estimate_seconds_for_orders,
    get_ca_capabilities,
    get_ca_request_rates,
    get_rate_limit_preset,
)


@pytest.mark.parametrize(
    ("number", "rate", "max_concurrency", "minutes"),
    [
        (1, 200, 0, 10 / 60),
        (20, 1000, 0, 12.5 / 60),  # eight at first, and two more for each that finishes
        (50_000, 200, 0, 29),  # the request rate of Let's Encrypt
        (50_000, 6, 0, 972),  # the request rate of ZeroSSL
        (50_000, 1000, 0, 17),  # 500 concurrent orders
        (50_000, 1000, 8, 1042),
    ],
)
def test_order_time_estimate_depends_on_request_rate_and_concurrency(
    number: int, rate: float, max_concurrency: int, minutes: float
) -> None:
    assert estimate_seconds_for_orders(number, 10.0, rate, max_concurrency) / 60 == pytest.approx(minutes, rel=0.02)


def test_ca_presets_are_looked_up_by_host_and_caa_identity() -> None:
    host = "ACME-v02.api.letsencrypt.org"
    assert (get_rate_limit_preset(host).preset, get_rate_limit_preset("ca.example").preset) == ("letsencrypt", "none")
    assert get_ca_request_rates(host).max_rate < get_ca_request_rates("ca.example").max_rate
    assert get_ca_capabilities(["other", "letsencrypt.org"]).takes_lifetime is False
    assert get_ca_capabilities(["other"]) == CaCapabilities()


def test_let_s_encrypt_has_the_limits_that_it_publishes() -> None:
    production, staging = (RATE_LIMIT_PRESETS[name] for name in ("letsencrypt", "letsencrypt-staging"))
    assert [str(production.get_limit(kind)) for kind in RateLimitKind] == [
        "300/3h",
        "50/7d",
        "5/7d",
        "5/1h",
        "1152/1152d",
    ]
    assert [str(staging.get_limit(kind)) for kind in RateLimitKind] == ["1500/3h", "None", "None", "200/1h", "None"]
    assert production.renewals_exempt is staging.renewals_exempt is RenewalExemption.ALL
    capabilities = get_ca_capabilities(["letsencrypt.org"])
    assert [(name, profile.names) for name, profile in capabilities.profiles.items()] == [
        ("", 100),
        ("classic", 100),
        ("tlsserver", 25),
        ("shortlived", 25),
    ]
    assert [name for name, profile in capabilities.profiles.items() if profile.addresses] == ["shortlived"]
    assert capabilities.profiles[""].common_name
    assert capabilities.reuses_authorizations
    assert get_ca_capabilities(["pki.goog"]).needs_contact
    assert get_ca_capabilities(["ssl.com"]).needs_contact
    assert get_ca_request_rates("acme.zerossl.com").start <= get_ca_request_rates("acme.zerossl.com").max_rate < 7


def test_bucket_state_from_future_is_ignored() -> None:
    limit = TokenBucketLimit(5, 3600)
    now = datetime(2026, 11, 24, tzinfo=UTC)
    tomorrow = now + timedelta(days=1)
    assert (limit.count_available_tokens(tomorrow, now), limit.compute_wait_for_tokens(tomorrow, now)) == (
        5,
        timedelta(),
    )
    assert limit.spend_token(tomorrow, now) == limit.spend_token(now, now)


@pytest.mark.parametrize(
    ("limit", "text"),
    [(TokenBucketLimit(5, 30), "5/30s"), (TokenBucketLimit(5, 5400), "5/90m"), (TokenBucketLimit(50, 604800), "50/7d")],
)
def test_a_limit_is_written_in_the_largest_unit_that_fits(limit: TokenBucketLimit, text: str) -> None:
    assert str(limit) == text
