"""What one rule gives to alerts, health, metrics and notifications, and what happens if a rule is faulty."""

from __future__ import annotations

from datetime import timedelta

import attrs
import msgspec
import pytest
from msgspec.structs import replace

from acme_manager.common.errors import IssuerUnavailable
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.alerts.active_alert import describe_from_runbook
from acme_manager.domain.alerts.advice import AdviceStep
from acme_manager.domain.alerts.problem import Blockage, Problem, Symptoms
from acme_manager.domain.alerts.visibility import Reader, Subject, can_see
from acme_manager.domain.endpoints.state import EndpointProblemCode
from acme_manager.domain.health.health import HealthProblem, HealthReason, SubjectKind, evaluate_health
from acme_manager.domain.health.reasons import REASON_LABELS, ReasonCode
from acme_manager.domain.limits.ca_rate_limits import CaRateLimits, TokenBucketLimit
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.services.monitoring.alerts.rule import Effect, Rule
from acme_manager.server.services.monitoring.alerts.rules import registry
from tests.unit.server.api.issuers.issuer_settings import DNS, send
from tests.unit.server.services.harness import NOW
from tests.unit.server.services.monitoring.notifications.incident import publish_certificate, start_incident
from tests.unit.server.services.monitoring.notifications.site import ADMINISTRATORS, Site, open_site
from tests.unit.server.web.overview.public_read import enable_public_read

PROBLEM = Problem(key="secret-key", code="backup", reason="secret-reason")
CERTIFICATE = Subject(ref=Ref(kind=ObjectKind.CERTIFICATE, name="alice/test/a.test", owner="alice"))
OUTAGE = evaluate_health([HealthReason(code="new_code", message="Down.", is_outage=True)], NOW)
AFFECTED = HealthProblem(kind=SubjectKind.ENDPOINT, id="1", title="shop", owner="alice", page="", health=OUTAGE)


def add_rule(monkeypatch: pytest.MonkeyPatch, effect: Effect | None = None) -> list[Problem]:
    """Register a rule, and return the list of its results."""
    found = []
    monkeypatch.setattr(registry, "RULES", [*registry.RULES, Rule("tests", lambda _state: found, effect)])
    return found


async def list_notifications(site: Site) -> list[tuple[str, str]]:
    await site.dispatch(minutes=5)
    return sorted((receiver, message.kind) for receiver, message in site.sent)


@pytest.mark.exhaustive
async def test_blocking_problem_sets_the_status_and_alerts_the_owner(monkeypatch):
    found = add_rule(monkeypatch, Effect.BLOCKS_RENEWALS)
    async with open_site(monkeypatch) as site:
        publish_certificate(site, "alice", "a.test", 45)
        found.append(replace(PROBLEM, blocks=(Blockage(issuer="test", explains=Symptoms()),)))
        (row,) = await site.call("GET", "health", "alice")
        (alert,) = await site.call("GET", "alerts", "alice")
        assert (alert["title"], alert["outage_at"]) == ("Renewal blocked: a.test", row["health"]["outage_at"])
        assert alert["who_can_fix"]
        assert [cause["consequence_count"] for cause in await site.call("GET", "alerts")] == [1]
        assert await list_notifications(site) == [(ADMINISTRATORS, "problem"), ("alice", "problem")]
        assert "secret-" not in f"{row} {alert} {dict(site.sent)['alice']}"
        await site.silence("", "alice")
        found.clear()
        assert await site.call("GET", "health") == []
        assert await list_notifications(site) == [(ADMINISTRATORS, "solved"), ("alice", "solved")]


@pytest.mark.exhaustive
async def test_failure_and_expiry_do_not_resolve_a_blocked_renewal(monkeypatch):
    async with open_site(monkeypatch) as site:
        await send(site.api, "PUT /dns/credentials/corp", 201, DNS | {"zones": ["bad.test"]})
        credentials = site.api.services.settings.config.dns_credentials["corp"]
        site.api.services.issuer_settings.dns_status.record_test(credentials, "bad.test", "BADSIG")
        for days_left, cause in ((45, ""), (20, "credentials"), (-1, "credentials")):
            publish_certificate(site, "alice", "a.bad.test", days_left, cause, dns_challenge="corp")
            assert [kind for receiver, kind in await list_notifications(site) if receiver == "alice"] == ["problem"]
            assert len(await site.call("GET", "alerts", "alice")) == 1


async def test_owner_does_not_learn_the_name_of_failed_dns_credentials(monkeypatch):
    async with open_site(monkeypatch) as site:
        await send(site.api, "PUT /dns/credentials/secret-name", 201, DNS | {"zones": ["bad.test"]})
        credentials = site.api.services.settings.config.dns_credentials["secret-name"]
        site.api.services.issuer_settings.dns_status.record_test(credentials, "bad.test", "BADSIG")
        publish_certificate(site, "alice", "a.bad.test", 45, dns_challenge="auto")
        for path in ("health", "certificates", "forecast", "alerts"):
            response = str(await site.call("GET", path, "alice"))
            assert "secret-name" not in response
            assert "A problem of the server will make the next renewal fail" in response
        for path in ("health", "certificates", "forecast", "alerts"):
            assert "secret-name" in str(await site.call("GET", path))


async def test_problem_of_an_unmanaged_object_reaches_health_and_the_forecast(monkeypatch):
    found = add_rule(monkeypatch, Effect.UNMANAGED_HEALTH)
    async with open_site(monkeypatch) as site:
        found.append(replace(PROBLEM, subject=Subject(shared_with=("alice",)), affects=[AFFECTED]))
        for reader, count in ((ADMINISTRATORS, 1), ("alice", 1), ("bob", 0)):
            assert len(await site.call("GET", "health", reader)) == count
            assert len(await site.call("GET", "alerts", reader)) == count
            assert (await site.call("GET", "status", reader))["health"]["outage"] == count
        assert (await site.call("GET", "forecast"))["subject"] == "shop"


@pytest.mark.exhaustive
async def test_faulty_rule_is_reported_and_neither_hides_nor_resolves_alerts(monkeypatch):
    found = add_rule(monkeypatch)
    async with open_site(monkeypatch) as site:
        found.append(PROBLEM)
        await site.dispatch()
        publish_certificate(site, "alice", "a.test", -1, "caa")
        for faulty in (
            None,
            replace(PROBLEM, code="bakup"),
            replace(PROBLEM, code="node"),
            replace(PROBLEM, code="node", names=("a", "b")),
            replace(PROBLEM, outage_at=NOW.replace(tzinfo=None)),
            replace(PROBLEM, blocks=(Blockage(explains=Symptoms()),)),
            replace(PROBLEM, affects=[AFFECTED]),
            replace(PROBLEM, subject=CERTIFICATE, outage_at=NOW),
        ):
            found[:] = [faulty]
            titles = {alert["title"] for alert in await site.call("GET", "alerts", "alice")}
            assert titles == {"Alerts about tests may be missing", "Expired: a.test"}
        assert await list_notifications(site) == [*[(ADMINISTRATORS, "problem")] * 2, ("alice", "problem")]


async def test_owner_is_notified_with_the_cause_that_the_page_shows(monkeypatch):
    async with open_site(monkeypatch) as site:
        site.api.harness.issuer_health.record_check("test", IssuerUnavailable("no response"))
        publish_certificate(site, "alice", "a.test", -1, "ca_unavailable")
        (alert,) = await site.call("GET", "alerts", "alice")
        assert await list_notifications(site) == [(ADMINISTRATORS, "problem"), ("alice", "problem")]
        message = dict(site.sent)["alice"]
        assert message.title == dict(site.sent)[ADMINISTRATORS].title == f"Expired: a.test. Cause: {alert['title']}"
        assert alert["detail"] in message.text
        assert f"{alert['remedy']}\n\nConsequences:\n- Expired: a.test" in message.text


async def test_mass_failure_hides_no_other_failure_and_its_entries_are_reused(monkeypatch):
    async with open_site(monkeypatch) as site:
        for number in range(9):
            publish_certificate(site, "bob", f"{number}.test", 10 + number, "ca_unavailable")
        publish_certificate(site, "alice", "owner.test", 20, "ca_unavailable")
        publish_certificate(site, "bob", "cause.test", 21, "caa")
        catalogue = site.api.services.monitoring.catalogue.certificates
        entries = (await catalogue.build_overview(ALL_CERTIFICATES, max_problems=4)).problems
        assert [entry.certificate.domain for entry in entries] == ["0.test", "1.test", "owner.test", "cause.test"]
        publish_certificate(site, "bob", "1.test", 11, "dns")
        unchanged, changed, *_ = (await catalogue.build_overview(ALL_CERTIFICATES)).problems
        assert unchanged is entries[0]
        assert changed.condition.cause == "dns"


def test_restricted_token_sees_no_certificate_whose_names_are_unknown():
    assert can_see(Reader(access=CertificateAccessFilter("alice")), CERTIFICATE)
    assert not can_see(Reader(access=CertificateAccessFilter("alice", keys=("alice/test/b.test",))), CERTIFICATE)


def test_every_reason_has_a_label():
    assert {*ReasonCode, *EndpointProblemCode} <= REASON_LABELS.keys()


async def test_shared_list_tells_a_restricted_token_nothing_about_other_certificates(monkeypatch):
    async with open_site(monkeypatch) as site:
        start_incident(site)
        problems = await site.api.services.monitoring.alerts.collector.list_all_problems()
        alerts = await problems.build_alerts(Reader(access=CertificateAccessFilter("alice", ("other.test",))))
        assert [problem.key for alert in alerts for problem in alert.problems] == ["issuer test"]


async def test_anonymous_viewer_gets_no_key_of_a_hidden_obstacle(monkeypatch):
    found = add_rule(monkeypatch, Effect.BLOCKS_RENEWALS)
    async with open_site(monkeypatch) as site:
        publish_certificate(site, "alice", "a.test", 45)
        found.append(replace(PROBLEM, key="secret-key", blocks=(Blockage(explains=Symptoms()),)))
        enable_public_read(site.api.services.settings)
        for page in ("", "health", "certificates", "find?q=a.test"):
            response = await site.api.client.get(f"/ui/{page}", headers={"Accept": "application/json"})
            text = str(await response.get_json())
            assert "a.test" in text
            assert "secret-" not in text


@pytest.mark.exhaustive
@pytest.mark.parametrize(("cause", "has_alert"), [("rate limits", True), ("secret ID", True), ("secret ID", False)])
async def test_predicted_outage_is_the_same_in_totals_health_forecast_and_alerts(cause, has_alert, monkeypatch):
    async def check_secret_id():
        return {"secret id": "expires soon" if has_alert else None}

    async with open_site(monkeypatch) as site:
        services = site.api.services
        for owner, days_left in (("bob", 44), ("bob", 45), ("alice", 46)):
            publish_certificate(site, owner, f"{days_left}.test", days_left)
        if cause == "rate limits":
            config = services.settings.config
            limits = CaRateLimits(preset="none", new_orders=TokenBucketLimit(1, timedelta(days=100).total_seconds()))
            issuer = attrs.evolve(config.issuers["test"], limits=limits)
            services.settings.apply_config(attrs.evolve(config, issuers={"test": issuer}))
        else:
            services.health.dependencies.expiry_times["secret id"] = (NOW + timedelta(days=5)).timestamp()
            await services.health.dependencies.run_probe(check_secret_id)
        for reader in (ADMINISTRATORS, "alice"):
            rows = await site.call("GET", "health", reader)
            forecast = await site.call("GET", "forecast", reader)
            alerts = await site.call("GET", "alerts", reader)
            (reason,) = rows[0]["health"]["reasons"]
            start = "" if cause == "rate limits" else f" from {NOW + timedelta(days=5):%-d %b}"
            assert rows[0]["display_status"]["reason"] == f"Renewal blocked{start}"
            assert (await site.call("GET", "status", reader))["health"]["at_risk"] == len(rows)
            assert (reason["outage_at"], reason["message"]) == (forecast["until"], f"{forecast['reason']}.")
            assert [alert["outage_at"] for alert in alerts] == ([reason["outage_at"]] if has_alert else [])
            assert (cause in f"{rows} {alerts}") == (reader == ADMINISTRATORS)


async def test_blockage_explains_only_its_symptoms_and_only_for_the_renewals_that_it_stops(monkeypatch):
    found = add_rule(monkeypatch, Effect.BLOCKS_RENEWALS)
    async with open_site(monkeypatch) as site:
        publish_certificate(site, "alice", "a.test", 20, "ca_unavailable")
        for issuer, cause, count in (("test", "ca_unavailable", 1), ("test", "caa", 2), ("other", "ca_unavailable", 2)):
            found[:] = [replace(PROBLEM, blocks=(Blockage(issuer=issuer, explains=Symptoms(causes=(cause,))),))]
            assert len(await site.call("GET", "alerts")) == count
        found[:] = [replace(PROBLEM, blocks=(Blockage(explains=Symptoms(causes=("misspelled",))),))]
        assert "Alerts about tests may be missing" in str(await site.call("GET", "alerts"))


@pytest.mark.exhaustive
@pytest.mark.parametrize("code", ["node", ""])
async def test_faulty_text_stops_neither_the_list_nor_notifications(code, monkeypatch):
    found = add_rule(monkeypatch)
    async with open_site(monkeypatch) as site:
        found.append(replace(PROBLEM, code=code, describe=lambda _problems, _reader: 1 / 0))
        publish_certificate(site, "alice", "a.test", -1, "caa")
        expired, faulty = await site.call("GET", "alerts")
        assert expired["title"] == "Expired: a.test"
        assert "internal error (ZeroDivisionError)" in faulty["detail"]
        assert await list_notifications(site) == [*[(ADMINISTRATORS, "problem")] * 2, ("alice", "problem")]


async def test_group_lists_each_reason_once(monkeypatch):
    found = add_rule(monkeypatch)
    async with open_site(monkeypatch) as site:
        found += [replace(PROBLEM, key=str(number), group="all", reason=f"error {number // 2}") for number in range(24)]
        (alert,) = await site.call("GET", "alerts")
        assert "Error 8. Error 9. Further reasons: 2." in str(alert)


async def test_blockage_of_dns_credentials_without_zones_stops_all_their_zones(monkeypatch):
    found = add_rule(monkeypatch, Effect.BLOCKS_RENEWALS)
    async with open_site(monkeypatch) as site:
        await send(site.api, "PUT /dns/credentials/corp", 201, DNS | {"zones": ["bad.test"]})
        publish_certificate(site, "alice", "a.bad.test", 45, dns_challenge="corp")
        for zones, count in (((), 1), (("other.test",), 0), (("bad.test",), 1)):
            found[:] = [replace(PROBLEM, blocks=(Blockage(dns_credentials="corp", zones=zones, explains=Symptoms()),))]
            assert len(await site.call("GET", "alerts", "alice")) == count


async def test_unsupported_blockage_is_refused(monkeypatch):
    found = add_rule(monkeypatch, Effect.BLOCKS_RENEWALS)
    async with open_site(monkeypatch) as site:
        for subject, fields in (
            (Subject(shared_with=("bob",)), {"issuer": "test"}),
            (CERTIFICATE, {}),
            (Subject(), {"issuer": "test", "dns_credentials": "corp"}),
            (Subject(), {"dns_provider": "route53", "zones": ("a.test",)}),
            (Subject(), {"dns_provider": "route53", "stops_crls": True}),
            (Subject(), {"profile": "shortlived"}),
        ):
            found[:] = [replace(PROBLEM, subject=subject, blocks=(Blockage(explains=Symptoms(), **fields),))]
            assert "Alerts about tests may be missing" in str(await site.call("GET", "alerts"))


def test_problem_with_its_own_steps_keeps_its_reason():
    problem = replace(PROBLEM, reason="The disk is full", steps=(AdviceStep("Free some space."),))
    assert describe_from_runbook([problem], Reader()).detail == "The disk is full. Free some space."


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_before_upgrade", [False, True])
async def test_new_problem_of_a_group_ends_its_silence_unless_silenced_one_by_one(is_before_upgrade, monkeypatch):
    found = add_rule(monkeypatch)
    async with open_site(monkeypatch) as site:
        found.append(replace(PROBLEM, group="all"))
        await site.silence("")
        if is_before_upgrade:
            store = site.api.services.monitoring.silencer.store
            (silence,) = (await store.collection.stored.read_all()).entries.values()
            await store.save(replace(silence, includes_consequences=msgspec.UNSET))
        assert await list_notifications(site) == []
        found.append(replace(PROBLEM, key="second", group="all"))
        assert await list_notifications(site) == [(ADMINISTRATORS, "problem")]
        assert bool(await site.call("GET", "silences")) == is_before_upgrade
