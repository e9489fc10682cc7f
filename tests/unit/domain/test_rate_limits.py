from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from acme_manager.domain.rate_limits import (
    PRESETS,
    Exempt,
    KnownCa,
    Limit,
    LimitKind,
    known_ca,
    preset_for,
    speed_for,
    time_for_orders,
)


@pytest.mark.parametrize(
    ("number", "rate", "at_once", "minutes"),
    [
        (1, 200, 0, 10 / 60),
        (20, 1000, 0, 12.5 / 60),  # eight at first, and two for each that is done
        (50_000, 200, 0, 29),  # as many requests as Let's Encrypt takes
        (50_000, 6, 0, 972),  # and ZeroSSL
        (50_000, 1000, 0, 17),  # 500 at once
        (50_000, 1000, 8, 1042),
    ],
)
def test_the_time_for_many_orders_depends_on_requests_per_second_and_on_orders_at_once(
    number: int, rate: float, at_once: int, minutes: float
) -> None:
    assert time_for_orders(number, 10.0, rate, at_once) / 60 == pytest.approx(minutes, rel=0.02)


def test_what_is_known_of_a_ca_is_found_by_its_host_and_its_name() -> None:
    host = "ACME-v02.api.letsencrypt.org"
    assert (preset_for(host).preset, preset_for("ca.example").preset) == ("letsencrypt", "none")
    assert speed_for(host).most < speed_for("ca.example").most
    assert known_ca(["other", "letsencrypt.org"]).takes_lifetime is False
    assert known_ca(["other"]) == KnownCa()


def test_let_s_encrypt_has_the_limits_that_it_publishes() -> None:
    usual, staging = (PRESETS[name] for name in ("letsencrypt", "letsencrypt-staging"))
    assert [str(usual.of(kind)) for kind in LimitKind] == ["300/3h", "50/7d", "5/7d", "5/1h", "1152/1152d"]
    assert [str(staging.of(kind)) for kind in LimitKind] == ["1500/3h", "None", "None", "200/1h", "None"]
    assert usual.renewals_exempt is staging.renewals_exempt is Exempt.ALL
    known = known_ca(["letsencrypt.org"])
    assert [(name, one.names) for name, one in known.profiles.items()] == [
        ("", 100),
        ("classic", 100),
        ("tlsserver", 25),
        ("shortlived", 25),
    ]
    assert [name for name, one in known.profiles.items() if one.addresses] == ["shortlived"]
    assert known.profiles[""].common_name
    assert known.remembers
    assert known_ca(["pki.goog"]).needs_contact
    assert known_ca(["ssl.com"]).needs_contact
    assert speed_for("acme.zerossl.com").start <= speed_for("acme.zerossl.com").most < 7


def test_a_ca_may_count_some_minutes_later_than_we_do_but_not_for_long_beside_its_limit() -> None:
    assert [Limit(300, period).lag / timedelta(minutes=1) for period in (3600, 10800)] == [3, 5]


def test_what_a_clock_that_was_ahead_has_noted_of_a_limit_does_not_count() -> None:
    limit, now = Limit(5, 3600), datetime(2026, 11, 24, tzinfo=UTC)
    tomorrow = now + timedelta(days=1)
    assert (limit.left(tomorrow, now), limit.wait(tomorrow, now)) == (5, timedelta())
    assert limit.spend(tomorrow, now) == limit.spend(now, now)


@pytest.mark.parametrize(
    ("limit", "text"), [(Limit(5, 30), "5/30s"), (Limit(5, 5400), "5/90m"), (Limit(50, 604800), "50/7d")]
)
def test_a_limit_is_written_in_the_largest_unit_that_fits(limit: Limit, text: str) -> None:
    assert str(limit) == text
