from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta

import attrs
import pytest

from acme_manager.common.errors import (
    AcmeProblemDocument,
    BudgetSpent,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
)
from acme_manager.domain.limits.ca_rate_limits import (
    RATE_LIMIT_PRESETS,
    CaRateLimits,
    RenewalExemption,
    TokenBucketLimit,
)
from acme_manager.domain.orders.causes import classify_issuance_error
from acme_manager.server.services.limits import ca_budgets as module
from tests.unit.server.services.limits.nodes import (
    DAY,
    HOUR,
    Node,
    ids,
    issuance_error,
    open_node,
    order,
    rate_limit_error,
    record_issuance,
)


@pytest.fixture
def node() -> Iterator[Node]:
    with open_node() as opened:
        yield opened


def test_preset_forecasts_a_wait_for_the_sixth_certificate_but_refuses_no_order(node: Node) -> None:
    for _ in range(5):
        assert node.wait("a.example", "b.example") == (0.0, "")
        node.order("a.example", "b.example")
    limit = "5 certificates per 7 days for this exact set of names (a.example and 1 more)"
    assert node.wait("b.example", "a.example") == (7 * DAY / 5, limit)
    assert node.wait("a.example") == (0.0, "")
    node.order("b.example", "a.example")


def test_configured_limit_is_enforced_for_each_registered_domain() -> None:
    limits = attrs.evolve(RATE_LIMIT_PRESETS["letsencrypt"], certificates_per_domain=TokenBucketLimit(50, 7 * DAY))
    with open_node(limits) as node:
        for number in range(50):
            node.order(f"{number}.shop.example.co.uk")
        node.order("www.other.co.uk")
        limit = r"issuer 'le'.*50 certificates per 7 days for names under example\.co\.uk.*le\.limits"
        with pytest.raises(BudgetSpent, match=limit):
            node.order("a.example.co.uk", "b.other.co.uk")


@pytest.mark.parametrize("kind", ["new_orders", "certificates_per_domain", "certificates_per_set"])
def test_order_in_progress_holds_its_token_only_until_it_fails(kind: str) -> None:
    with open_node(CaRateLimits(preset="none", **{kind: TokenBucketLimit(1, DAY)})) as node:
        with suppress(IssuerUnavailable), node.budgets.tracking_order("first", "le", order("a.example")):
            with pytest.raises(BudgetSpent) as caught:
                node.order("a.example")
            raise IssuerUnavailable("away")
        assert caught.value.retry_after == 60
        node.order("a.example")


@pytest.mark.parametrize(("first", "other"), [("2001:db8::1", "2001:db8::ffff"), ("192.0.2.1", "192.0.2.1")])
def test_addresses_are_counted_like_domains(first: str, other: str) -> None:
    with open_node(CaRateLimits(preset="none", certificates_per_domain=TokenBucketLimit(1, HOUR))) as node:
        node.order(first)
        assert node.wait(other)[0] == HOUR
        assert node.wait("2001:db8:0:1::1", "192.0.2.2") == (0.0, "")


def test_renewals_are_exempt_from_what_the_ca_exempts_them_from() -> None:
    figures = CaRateLimits(
        preset="none",
        new_orders=TokenBucketLimit(1, HOUR),
        certificates_per_domain=TokenBucketLimit(1, DAY),
        failed_authorizations=TokenBucketLimit(1, 60),
    )
    for exempt, waits in {
        RenewalExemption.ALL: (0, 0, 60),
        RenewalExemption.ARI: (1, 0, 60),
        RenewalExemption.NONE: (1, 1, 60),
    }.items():
        with open_node(attrs.evolve(figures, renewals_exempt=exempt)) as node:
            node.order("a.example")
            plain, ari, failures = waits
            assert bool(node.wait("a.example", renewal=True)[0]) == bool(plain)
            assert bool(node.wait("a.example", renewal=True, ari=True)[0]) == bool(ari)
            node.clock.forward(2 * DAY)
            node.refused("a.example", error=issuance_error("dns", "a.example"))
            assert node.wait("a.example", renewal=True)[0] == failures
            assert bool(node.wait("a.example", renewal=True, ari=True)[0]) == bool(exempt is RenewalExemption.NONE)


def test_certificates_that_the_ca_does_not_hold_back_count_for_the_set_of_their_names(node: Node) -> None:
    for _ in range(6):
        node.order("a.example", renewal=True, ari=True)
    assert node.wait("a.example", renewal=True, ari=True) == (0.0, "")
    assert "this exact set of names" in node.wait("a.example", renewal=True)[1]


def test_last_tenth_of_orders_is_reserved_for_manual_and_urgent_requests() -> None:
    with open_node(CaRateLimits(preset="none", new_orders=TokenBucketLimit(100, 100 * HOUR))) as node:
        for number in range(89):
            node.order(f"{number}.example")
        assert node.wait("a.example", renewal=True) == (0.0, "")
        node.order("a.example", renewal=True)
        assert node.wait("b.example", renewal=True)[0] == HOUR
        assert node.wait("b.example", renewal=True, urgent=True) == (0.0, "")
        assert node.wait("b.example") == (0.0, "")


def test_failed_validations_count_for_the_names_that_failed(node: Node) -> None:
    names = ("a.example.com", "*.b.example.com", "c.example.com")
    for _ in range(5):
        node.refused(
            *names,
            error=issuance_error(
                "compound",
                "",
                AcmeProblemDocument("urn:ietf:params:acme:error:dns", "", 400, "a.example.com"),
                AcmeProblemDocument("urn:ietf:params:acme:error:unauthorized", "", 403, "b.example.com"),
                AcmeProblemDocument("urn:ietf:params:acme:error:rejectedIdentifier", "", 403, "c.example.com"),
            ),
        )
    assert node.wait("a.example.com") == (HOUR / 5, "5 failed validations per hour for a.example.com")
    assert node.wait("*.b.example.com")[0] == HOUR / 5
    assert node.wait("c.example.com") == (0.0, "")


@pytest.mark.parametrize(
    ("error", "counts"),
    [
        (issuance_error("connection"), True),
        (issuance_error("dns", "a.example"), True),
        (issuance_error("unauthorized"), False),  # the account, for all we know
        (issuance_error("dns", "elsewhere.example"), False),
        (issuance_error("badCSR"), False),
        (IssuanceFailed("ours"), False),
        (IssuerUnavailable("away"), False),
        (BudgetSpent("ours", retry_after=60.0), False),
    ],
)
def test_only_validation_failures_reported_by_the_ca_count(error: IssuanceFailed, counts: bool) -> None:
    with open_node(CaRateLimits(preset="none", failed_authorizations=TokenBucketLimit(1, HOUR))) as node:
        node.refused("a.example", error=error)
        assert bool(node.wait("a.example")[0]) == counts


def test_success_resets_only_the_consecutive_failure_budget() -> None:
    limits = CaRateLimits(
        preset="none",
        consecutive_failures=TokenBucketLimit(2, 2 * DAY),
        failed_authorizations=TokenBucketLimit(2, HOUR),
    )
    with open_node(limits) as node:
        for _ in range(2):
            node.refused("a.example", error=issuance_error("dns", "a.example"))
        assert node.wait("a.example") == (DAY, "2 consecutive failed validations per 2 days for a.example")
        node.budgets.record_success("le", ids("a.example", "b.example"))
        seconds, reason = node.wait("a.example")
        assert (seconds, reason) == (HOUR / 2, "2 failed validations per hour for a.example")


@pytest.mark.parametrize(
    ("detail", "problem", "stopped", "goes_on"),
    [
        ("too many new orders (300) from this account in the last 3h0m0s", {}, ["z.example"], []),
        ("slow down", {}, ["a.example.com,a.example.org"], ["a.example.com", "z.example"]),
        (
            'too many certificates (50) already issued for "example.com" in the last 168h0m0s, retry after 2026-11-25',
            {},
            ["z.example.com", "a.example.com,a.example.org"],
            ["a.example.org", "z.example"],
        ),
        (
            "too many certificates (5) already issued for this exact set of identifiers in the last 168h0m0s",
            {},
            ["a.example.com,a.example.org"],
            ["a.example.com", "z.example"],
        ),
        (
            'too many failed authorizations (5) for "a.example.com" in the last 1h0m0s: see https://a.example.org/x',
            {},
            ["a.example.com"],
            ["b.example.com", "a.example.org"],
        ),
        (
            "Your account is temporarily prevented from requesting certificates for a.example.org.",
            {},
            ["a.example.org", "*.a.example.org"],
            ["a.example.com"],
        ),
        ("busy", {"identifier": "a.example.com"}, ["a.example.com"], ["b.example.com", "a.example.org"]),
    ],
)
def test_ca_rate_limit_error_applies_to_its_scope(
    node: Node, detail: str, problem: dict[str, object], stopped: list[str], goes_on: list[str]
) -> None:
    node.refused("a.example.com", "a.example.org", error=rate_limit_error(detail, 1234.5, **problem))
    for names in stopped:
        seconds, reason = node.wait(*names.split(","))
        assert (seconds, "the CA asked this server to wait before ordering again" in reason) == (1234.5, True)
    for names in goes_on:
        assert node.wait(*names.split(",")) == (0.0, "")
    node.clock.forward(1234.5)
    assert node.wait(*stopped[0].split(",")) == (0.0, "")


@pytest.mark.parametrize(("preset", "renewal_delay"), [("none", 60.0), ("letsencrypt", 0.0)])
def test_refusal_of_new_orders_delays_no_exempt_renewal(preset: str, renewal_delay: float) -> None:
    with open_node(RATE_LIMIT_PRESETS[preset]) as node:
        node.refused("a.example", error=rate_limit_error("too many new orders", 60.0))
        assert node.wait("b.example")[0] == 60.0
        assert node.wait("b.example", renewal=True)[0] == renewal_delay


@pytest.mark.parametrize(("retry_after", "believed"), [(None, 900.0), (10.0**9, 7 * DAY)])
def test_ca_limit_with_missing_or_invalid_retry_time_gets_a_bounded_reported_delay(
    node: Node, retry_after: float | None, believed: float
) -> None:
    error = rate_limit_error("slow down", retry_after)
    node.refused("a.example", error=error)
    assert node.wait("a.example")[0] == error.retry_after == believed


def test_the_next_leader_goes_on_with_the_same_budgets(node: Node) -> None:
    node.orders(5, "a.example")
    node.refused("b.example", error=rate_limit_error("busy", 60.0, identifier="b.example"))
    with open_node(shared=node.shared) as next_leader:
        next_leader.clock.at = node.clock.at
        assert next_leader.wait("a.example") == node.wait("a.example") != (0.0, "")
        assert next_leader.wait("b.example") == node.wait("b.example") != (0.0, "")


def test_former_leader_records_nothing_and_raises_no_error(node: Node) -> None:
    node.shared.leading = False
    node.order("a.example")
    node.refused("a.example", error=rate_limit_error("slow down", 60.0))
    node.budgets.record_success("le", ids("a.example"))
    assert node.wait("a.example") == (0.0, "")


def test_refilled_entries_are_removed(node: Node) -> None:
    node.order("a.example")
    node.refused("a.example", error=rate_limit_error("busy", 60.0))
    assert len(list(node.shared.items("budget/le/"))) == 5
    node.clock.forward(7 * DAY / 5)
    node.order("b.example")
    assert {key.partition("/le/")[2].rpartition(" #")[0] or key for key, _ in node.shared.items("budget/")} == {
        "budget/le/new_orders/",
        "budget/le/certificates_per_domain/b.example",
        "certificates_per_set/b.example",
    }
    assert len(node.budgets.get_ledger("le")) == 3


def test_entries_of_a_removed_issuer_are_removed(node: Node) -> None:
    node.order("a.example")
    other = attrs.evolve(node.settings.config.issuers["le"], name="other")
    node.settings.apply_config(attrs.evolve(node.settings.config, issuers={"other": other}))
    assert node.wait("a.example") == (0.0, "")
    node.clock.forward(60)
    record_issuance(node.budgets, "other", order("a.example"))
    assert list(node.shared.items("budget/le/")) == []


def test_ca_pause_does_not_apply_to_another_ca_under_the_same_issuer_name(node: Node) -> None:
    node.refused("a.example", error=IssuerRateLimited("too many", retry_after=DAY))
    assert node.wait("a.example")[0] > HOUR
    new = attrs.evolve(node.settings.issuers["le"], ca_dir_url="https://other.example/dir")
    for config in (node.settings.config, attrs.evolve(node.settings.config, issuers={"le": new})):
        node.budgets.reconfigure(config)
        assert (node.wait("a.example")[0] > HOUR) is (config is node.settings.config)


def test_least_significant_entries_are_evicted_first(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_MAX_ENTRIES_PER_ISSUER", 10)
    node.orders(3, "first.example")
    for number in range(20):
        node.order(f"{number}.example", renewal=True)
    node.clock.forward(60)
    node.order("last.example", renewal=True)
    assert len(node.budgets.get_ledger("le")) == 11
    assert any("certificates_per_set/first.example" in key for key in node.budgets.get_ledger("le"))


def test_mass_renewal_evicts_neither_pauses_nor_account_usage(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_MAX_ENTRIES_PER_ISSUER", 10)
    node.orders(5, "0.example", "1.example")
    node.refused("a.example", error=rate_limit_error("too many new orders", 600.0))
    expected_entries = {
        key: at for key, at in node.budgets.get_ledger("le").items() if not key.startswith("certificates_per_set/")
    }
    for number in range(20):
        record_issuance(node.budgets, "le", order(f"{number}.example", renewal=True, ari=True))
    node.clock.forward(60)
    record_issuance(node.budgets, "le", order("last.example", renewal=True, ari=True))
    assert len(node.budgets.get_ledger("le")) == 11
    assert expected_entries.items() <= node.budgets.get_ledger("le").items()
    assert node.wait("a.example")[0] == 540


@pytest.mark.parametrize("value", [b"tomorrow", b"\xff", b"9999-12-31T23:59:59", b"2027-11-24T12:00:00"])
def test_unreadable_or_implausible_entry_does_not_block_orders_for_long(node: Node, value: bytes) -> None:
    node.shared.put("budget/le/new_orders/", value)
    assert node.wait("a.example")[0] <= 36


@pytest.mark.exhaustive
def test_paused_names_can_be_ordered_right_after_unpausing(node: Node) -> None:
    link = "https://portal.letsencrypt.org/sfe/v1/unpause?jwt=x"
    for _ in range(1152):
        node.refused("a.example", error=issuance_error("unauthorized", "a.example"))
    node.clock.forward(2 * HOUR)
    assert "consecutive failed validations" in node.wait("a.example")[1]
    node.refused(
        "a.example", error=rate_limit_error(f"prevented from requesting certificates for a.example. Visit: {link}")
    )
    assert node.wait("a.example") == (0.0, "")


@pytest.mark.exhaustive
@pytest.mark.parametrize("hours", [4, 10, 24 * 365])
def test_order_recorded_with_a_future_time_is_dropped_after_clock_correction(node: Node, hours: int) -> None:
    began = node.clock.at
    node.clock.forward(hours * HOUR)
    node.orders(3, "a.example")
    node.clock.at = began
    assert node.wait("b.example") == (0.0, "")
    node.order("b.example")
    for _ in range(298):
        node.order("a.example", renewal=True, ari=True)
    assert node.wait("c.example") == (0.0, "")


@pytest.mark.parametrize("ahead", [3 * DAY, 365 * DAY])
def test_pause_recorded_with_a_future_time_ends_after_clock_correction(node: Node, ahead: float) -> None:
    began = node.clock.at
    node.clock.forward(ahead)
    node.refused("a.example", error=rate_limit_error("slow down", HOUR))
    assert node.wait("a.example")[0] == HOUR
    node.clock.at = began
    assert node.wait("a.example") == (0.0, "")
    node.refused("a.example", error=rate_limit_error("slow down", HOUR))
    assert node.wait("a.example")[0] == HOUR


def test_a_clock_that_is_ahead_for_a_minute_ends_no_pause(node: Node) -> None:
    node.refused("a.example", error=rate_limit_error("slow down", HOUR))
    node.clock.ahead = timedelta(days=365)
    node.order("b.example")
    node.clock.ahead = timedelta()
    assert node.wait("a.example")[0] == HOUR


def test_undated_pause_from_an_earlier_version_still_applies(node: Node) -> None:
    until = node.clock.at + timedelta(hours=2)
    node.shared.put("budget/le/paused/new_orders/", until.isoformat().encode())
    assert node.wait("a.example")[0] == 2 * HOUR
    node.shared.put("budget/le/paused/new_orders/", (until + timedelta(days=300)).isoformat().encode())
    assert node.wait("a.example") == (0.0, "")


def test_pause_refuses_a_requested_order_only_if_the_ca_gave_the_time(node: Node) -> None:
    node.refused("a.example", error=rate_limit_error("slow down"))
    assert "gave no retry time" in node.wait("a.example")[1]
    node.order("a.example")
    node.refused("a.example", error=rate_limit_error("slow down", 60.0))
    with pytest.raises(BudgetSpent, match="the CA asked"):
        node.order("a.example")


@pytest.mark.parametrize(
    "detail",
    [
        "too many new orders (300) from this account",
        'too many certificates (50) already issued for "example.com"',
        'too many failed authorizations (5) for "a.example.com"',
    ],
)
def test_retry_time_blocks_only_the_refused_names_and_paces_automatic_work(node: Node, detail: str) -> None:
    node.refused("a.example.com", "b.example.com", error=rate_limit_error(detail, HOUR))
    node.order("a.example.com")
    assert node.wait("a.example.com")[0] == HOUR
    assert node.budgets.urgent_delay("le", order("a.example.com"))[0] == HOUR
    with pytest.raises(BudgetSpent, match="the CA asked"):
        node.order("b.example.com", "a.example.com")
    node.clock.forward(HOUR)
    node.order("b.example.com", "a.example.com")


@pytest.mark.parametrize(
    ("detail", "runbook_key"),
    [
        ("too many certificates (5) already issued for this exact set of identifiers", "duplicate limit"),
        ('too many certificates (50) already issued for "example.com"', ""),
        ('too many failed authorizations (5) for "a.example.com"', ""),
        ("too many new orders", ""),
    ],
)
def test_only_the_duplicate_limit_gets_its_advice_also_in_a_repeated_request(node, detail, runbook_key):
    refusal = rate_limit_error(detail, 1234.0)
    node.refused("a.example.com", error=refusal)
    with pytest.raises(BudgetSpent) as repeated:
        node.order("a.example.com")
    assert classify_issuance_error(refusal).runbook_key == runbook_key
    assert classify_issuance_error(repeated.value).runbook_key == runbook_key
