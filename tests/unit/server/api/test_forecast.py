from __future__ import annotations

import json
from typing import Any

import attrs
import pytest

from acme_manager.common.errors import IssuerUnavailable
from acme_manager.domain.access.token import TokenRenewalState
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.limits.ca_rate_limits import CaRateLimits, TokenBucketLimit
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from tests.unit.server.api.cluster.forecasts import (
    DAY,
    MAIL,
    SHOP,
    api,
    clock,
    forecast,
    issued,
    read_days_until_outage,
    store_certificates,
)
from tests.unit.server.api.harness import Api
from tests.unit.server.services.harness import NOW, MovableClock
from tests.unit.server.services.limits.nodes import pause_new_orders
from tests.unit.server.web.browser import administrator

__all__ = ["api", "clock"]  # fixtures


def report(api: Api, host: str, **facts: Any) -> None:
    installed = InstalledCertificate(**{"issuer": "test", "domain": SHOP, "fingerprint": SHOP, "serial": "b1", **facts})
    api.services.hosts.reports.accept_report("alice", AgentHostReport(host=host, certificates=(installed,)))


async def test_healthy_system_forecasts_no_outage_and_lists_blind_spots(api: Api) -> None:
    assert await forecast(api) == {"unseen": 2}
    report(api, "web-1")
    assert await forecast(api) == {"unseen": 2}
    report(api, "web-1", served=ServedCertificateProbe(ok=True))
    assert await forecast(api) == {"unseen": 1}


async def test_hanging_renewal_does_not_hide_expiry_and_invalid_date_is_not_expiry(
    api: Api,
) -> None:
    """As reported to cert-manager (7895) and to CertMate (786)."""
    store_certificates(api, issued("undated.example", expires="soon"))
    assert await forecast(api) == {"unseen": 3}
    store_certificates(api, issued(SHOP, age=91))
    began = (NOW - DAY / 48).isoformat()
    record = json.dumps([{"began": began, "outcome": "running", "reason": "due", "steps": []}]).encode()
    api.harness.cluster.put(f"attempt/alice/test/{SHOP}", record)
    assert (await forecast(api))["until"] == await read_days_until_outage(api) == -1


async def test_overdue_renewal_affects_forecast_and_metric(api: Api) -> None:
    store_certificates(api, issued(SHOP, age=80))
    assert (await forecast(api))["until"] == await read_days_until_outage(api) == 10


async def test_intentionally_late_renewal_raises_no_alert(api: Api) -> None:
    """As reported to cert-utils-operator (180)."""
    late = {"renewal_days": "5", "renewal_date": format_go_time(NOW + 3 * DAY)}
    store_certificates(api, issued(SHOP, age=82, **late))
    assert "until" not in await forecast(api)


async def test_ca_outage_forecasts_first_expiry_unless_fallback_ca_exists(
    api: Api,
) -> None:
    api.harness.issuer_health.record_check("test", IssuerUnavailable("it does not answer"))
    result = await forecast(api)
    assert (result["until"], result["certificate"]["domain"]) == (60, SHOP)
    assert result["reason"] == "Issuer test is unavailable"
    assert "Error: It does not answer. Check the CA's status page" in result["advice"]
    issuers = api.services.settings.config.issuers
    both = {"test": attrs.evolve(issuers["test"], fallback=("other",)), "other": issuers["test"]}
    api.services.settings.apply_config(attrs.evolve(api.services.settings.config, issuers=both))
    api.harness.issuer_health.record_check("other", None)
    assert "until" not in await forecast(api)


async def test_storage_outage_and_expiring_server_certificate_affect_all_owners(api: Api) -> None:
    api.services.health.dependencies.expiry_times["expiry server certificate"] = (NOW + 40 * DAY).timestamp()
    result = await forecast(api)
    # The other certificate is renewed before then.
    assert (result["until"], result["certificate"]["domain"]) == (
        80,
        MAIL,
    )
    assert result["reason"] == "A certificate in the server's configuration is expiring: server certificate"
    api.services.health.checker.latest = {"storage": "Vault is sealed"}
    result = await forecast(api)
    assert (result["until"], result["reason"]) == (60, "Storage is unavailable")


async def test_broken_dependency_is_forecast_before_first_renewal_fails(api: Api) -> None:
    store_certificates(api, issued(SHOP, profile="classic", dns_challenge="route53"))
    api.harness.issuer_health.record_check("test", None, withdrawn={"classic": 1})
    result = await forecast(api)
    assert (result["until"], result["reason"]) == (60, "Renewals at issuer test will fail")
    api.harness.issuer_health.record_check("test", None)
    dependencies = api.services.health.dependencies
    for part, certificate in (("dns route53", SHOP), ("dns other", None), ("plugin approval", SHOP)):
        failures: dict[str, str | None] = {part: "it can't be run"}

        async def check_health(results: dict[str, str | None] = failures) -> dict[str, str | None]:
            return results

        await dependencies.run_probe(check_health)
        assert (await forecast(api)).get("certificate", {}).get("domain") == certificate
        failures[part] = None


async def test_failing_renewal_worker_and_long_ca_backoff_are_forecast(
    api: Api,
) -> None:
    times = {"expires": format_go_time(NOW + 3 * DAY), "renewal_date": format_go_time(NOW + DAY)}
    store_certificates(api, issued("short.example", age=3, days=6, **times))
    for days, until in ((2, None), (4, 3)):
        pause_new_orders(api.harness.budgets, "test", days * DAY.total_seconds())
        assert (await forecast(api)).get("until") == until
    pause_new_orders(api.harness.budgets, "test", 0)
    assert "until" not in await forecast(api)
    with (
        pytest.raises(IssuerUnavailable),
        api.services.activity.worker_runs.record_run("renewal", 60, leader_only=True),
    ):
        raise IssuerUnavailable("no")
    assert (await forecast(api))["reason"] == "The renewal worker is failing on alone"
    assert (await forecast(api, api.token()))["reason"] == "The server will not be able to renew the certificate"


@pytest.mark.exhaustive
async def test_long_rate_limit_wait_is_forecast_for_each_affected_owner(api: Api) -> None:
    store_certificates(api, *(issued(f"{number}.example", age=60, owner="bob") for number in range(40)))
    store_certificates(api, issued("last.example", age=59))
    config = api.services.settings.config

    def limit(**limits: TokenBucketLimit) -> None:
        limited = attrs.evolve(config.issuers["test"], limits=CaRateLimits(preset="none", **limits))
        api.services.settings.apply_config(attrs.evolve(config, issuers={"test": limited}))

    limit(new_orders=TokenBucketLimit(7, 7 * DAY.total_seconds()))
    result = await forecast(api)
    assert (result["until"], result["reason"]) == (
        30,
        "The rate limits of test don't allow all certificates to be renewed in time",
    )
    result = await forecast(api, api.token())
    assert (result["until"], result["certificate"]["domain"]) == (31, "last.example")
    limit(new_orders=TokenBucketLimit(14, 7 * DAY.total_seconds()))
    assert "until" not in await forecast(api)
    limit(certificates_per_domain=TokenBucketLimit(1, 100 * DAY.total_seconds()))  # each certificate has its own domain
    assert "until" not in await forecast(api)
    store_certificates(api, *(issued(f"{number}.{SHOP}", age=60) for number in range(2)))
    assert (await forecast(api))["until"] == 30


async def test_failing_renewal_forecasts_expiry_and_revocation_is_immediate(api: Api) -> None:
    api.harness.state.renewals.put(f"alice/test/{MAIL}", RenewalState(leaf=MAIL, failures=1, error="no", cause="dns"))
    result = await forecast(api)
    assert (result["until"], result["certificate"]["domain"]) == (80, MAIL)
    assert "no" in result["reason"]
    store_certificates(api, issued(SHOP, revoked_at=to_unix_milliseconds(NOW - DAY)))
    assert (await forecast(api))["until"] == -1


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("facts", "until"),
    [
        ({"fingerprint": "old", "serial": "a0"}, 12),  # the expiry date comes from the certificate record
        ({"fingerprint": "older", "serial": "77"}, 0),  # already expired, because it was renewed on schedule
        ({"served": ServedCertificateProbe(serial="a0", fingerprint="old")}, 12),  # installed, and not in use
        ({"served": ServedCertificateProbe(why="connection refused")}, 0),
    ],
)
async def test_outdated_host_forecasts_expiry_of_old_certificate(api: Api, facts: dict[str, Any], until: float) -> None:
    old = f"a0:{to_unix_milliseconds(NOW - 78 * DAY)}:{to_unix_milliseconds(NOW + 12 * DAY)}"
    store_certificates(api, issued(SHOP, others=old))
    report(api, "web-1", **facts)
    result = await forecast(api)
    assert (result["until"], result["host"]) == (until, "web-1")


async def test_host_offline_for_a_day_is_assumed_to_miss_renewal(api: Api, clock: MovableClock) -> None:
    report(api, "web-1")
    clock.at += 2 * DAY
    result = await forecast(api)
    assert (result["until"], result["host"]) == (60, "web-1")


@pytest.mark.exhaustive
async def test_expiring_token_stops_delivery_unless_renewed(api: Api) -> None:
    end = format_go_time(NOW + 25 * DAY)
    client = api.token(expires=end)
    (token,) = (candidate for _, candidate in api.harness.state.tokens.items())
    assert "until" not in await forecast(api)
    certificate_id = issued(SHOP).id
    api.services.activity.fetches.record_fetch(
        certificate_id, by=f"token {token.id}", address="127.0.0.1", user_agent="manual-download"
    )
    await api.services.activity.fetches.flush()
    assert "until" not in await forecast(api)
    api.services.activity.fetches.record_fetch(
        certificate_id, by=f"token {token.id}", address="192.0.2.1", user_agent="curl/8"
    )
    await api.services.activity.fetches.flush()
    result = await forecast(api)
    assert (result["until"], result["certificate"]["domain"]) == (60, SHOP)
    assert result["reason"].startswith(f"The token '{token.id}', which has downloaded the certificate, expires on")
    assert (await forecast(api, client))["reason"].startswith("A token that has downloaded")
    page = await (await administrator(api)).get()
    assert page.id("status").text.startswith("Outage possible in")
    assert page.root.all("title")[0].text.startswith("Outage possible on")
    assert f"a downloaded file of {SHOP} will expire" in page.id("status").text
    assert "Client token expires" in page.text
    renewed = attrs.evolve(token, renewal=TokenRenewalState(until=format_go_time(NOW + 700 * DAY), key="k"))
    api.harness.state.tokens.put(token.id, renewed)
    assert "until" not in await forecast(api)


async def test_owner_forecast_covers_own_certificates_and_metric_covers_all(api: Api) -> None:
    store_certificates(api, issued("old.example", age=88, owner="bob"))
    api.harness.state.renewals.put("bob/test/old.example", RenewalState(leaf="old.example", failures=3, cause="dns"))
    assert (await forecast(api))["until"] == 2
    assert "until" not in await forecast(api, api.token())
    assert await read_days_until_outage(api) == 2
