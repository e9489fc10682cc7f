"""Statuses, causes and notifications follow an agent's facts, whatever its sentences say, or its sentences alone."""

from __future__ import annotations

import random
from datetime import timedelta

import attrs
import msgspec
import pytest

from acme_manager.agent.monitoring.manual_steps import Topic, build_certificate_step, build_general_step
from acme_manager.agent.run.report import add_manual_steps
from acme_manager.domain.alerts.silence import compute_subject_digest
from acme_manager.domain.hosts import report_phrases
from acme_manager.domain.hosts.facts import ManualStepCode, ServiceFault
from acme_manager.domain.hosts.host_report import (
    AgentHostReport,
    InstalledCertificate,
    ServedCertificateProbe,
    host_report_to_json,
)
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.actions import silences
from acme_manager.server.services.hosts.reports.record import decode_host_report, encode_host_report
from tests.unit.server.services.harness import NOW
from tests.unit.server.services.monitoring.alerts.viewers import compute_active_alerts
from tests.unit.server.services.monitoring.notifications.site import HEALTHY, open_site


def probe(code, message, sites=("shop.test",), **fields):
    fault = ServiceFault(code=code, service="nginx", ports=(443,), sites=sites, message=message, has_fix=True)
    return ServedCertificateProbe(why=message, faults=(fault,), **fields)


def step(code, reason, action=""):
    message = f"{action} test/shop.test: {reason}".strip()
    return build_certificate_step(ManualStepCode(code), "test/shop.test", message, action)


WRONG = "nginx serves the certificate of app.test for shop.test: configure it"
CHAIN = f"nginx {report_phrases.MISSING_CHAIN_WARNING}"
OLD = probe("outdated", "reload nginx", serial="1", not_after=format_rfc3339(NOW + timedelta(days=60)))
SITUATIONS = {
    "sites": {"served": probe("wrong_certificate", WRONG, ("shop.test", "www.shop.test"))},
    "check": {"served": probe("wrong_certificate", "lb:443 serves a different certificate for shop.test: serial 1")},
    "name": {"served": probe("name_removed", f"a site for shop.test, but {report_phrases.REMOVED_NAME_ERROR}")},
    "chain": {"served": probe("missing_chain", CHAIN, ok=True), "steps": [step("missing_chain", CHAIN)]},
    "reload": {"served": OLD, "steps": [step("reload_failed", report_phrases.FAILED_RELOAD_ERROR)]},
    "fetch": {"fingerprint": "old", "steps": [step("other", "the disk is full", "fetch")]},
    "general": {"steps": [build_general_step(Topic.RUN_FAILED, "run failed: no memory")]},
    "restore": {"fingerprint": "new", "steps": [step("older_version", report_phrases.OLDER_VERSION_ERROR, "fetch")]},
}


async def build_report(site, steps=(), **fields):
    await site.set_level("alice", "shop.test", HEALTHY)
    fields.setdefault("fingerprint", site.api.harness.state.certificates.get("alice/test/shop.test").fingerprint)
    installed = InstalledCertificate(issuer="test", domain="shop.test", **fields)
    return host_report_to_json(add_manual_steps(AgentHostReport(host="web", certificates=(installed,)), steps))


async def send(site, body):
    """Send a report, and return the number of the owner's notifications."""
    await site.call("POST", "certificate/report", "alice", 204, **body)
    await site.dispatch(minutes=70)
    return sum(receiver == "alice" for receiver, _ in site.sent)


async def list_causes(site):
    alerts = await compute_active_alerts(site.api.services, "alice")
    return [[(problem.code, problem.severity) for problem in alert.problems] for alert in alerts]


def without_facts(body):
    return host_report_to_json(msgspec.convert(body, AgentHostReport).without_facts())


def scramble(value, generator, field=""):
    """Replace every sentence with random text, which includes phrases that mean something else."""
    if isinstance(value, dict):
        return {name: scramble(member, generator, name) for name, member in value.items()}
    if isinstance(value, list | tuple):
        return [scramble(element, generator, field) for element in value]
    if field in {"why", "undone", "message"}:
        return f"{generator.random()}: {generator.choice((WRONG, CHAIN, 'text'))}"
    return value


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", SITUATIONS)
async def test_neither_missing_facts_nor_random_sentences_change_a_cause(name, monkeypatch):
    generator = random.Random(name)
    async with open_site(monkeypatch) as site:
        body = await build_report(site, **SITUATIONS[name])
        assert await send(site, without_facts(body)) == 1
        causes = await list_causes(site)
        names_further_sites = name in {"sites", "check"}
        assert await send(site, body) == int(names_further_sites)
        for report in (body, *(scramble(body, generator) for _ in range(3))):
            assert await send(site, report) == 0
            assert await list_causes(site) == causes
        (host,) = site.api.services.hosts.reports.all_reports().values()
        assert (
            decode_host_report(host.key, encode_host_report(host)).report == host.report != host.report.without_facts()
        )


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["reload", "general"])
async def test_neither_missing_facts_nor_random_sentences_end_a_silence(name, monkeypatch):
    async with open_site(monkeypatch) as site:
        body = await build_report(site, **SITUATIONS[name])
        await send(site, without_facts(body))
        await site.silence("web", "alice", duration="1d")
        for report in (body, scramble(body, random.Random(name))):
            await send(site, report)
            (alert,) = await site.call("GET", "alerts?q=web", "alice")
            assert alert["silenced_until"]


async def test_hosts_with_the_same_steps_share_a_notification(monkeypatch):
    async with open_site(monkeypatch) as site:
        body = await build_report(site, [step("other", "disk full")])
        assert await send(site, body) == 1
        assert await send(site, scramble(body, random.Random(0)) | {"host": "web2"}) == 0
        (alert,) = await compute_active_alerts(site.api.services, "alice")
        assert "web: test/shop.test: disk full" in alert.summary.detail


@pytest.mark.exhaustive
@pytest.mark.parametrize("converted_by", ["step", "notifications"])
async def test_silence_of_manual_steps_from_before_format_32_is_converted(monkeypatch, converted_by):
    digest = compute_subject_digest("host alice/web MANUAL_STEPS test/shop.test: disk full")
    async with open_site(monkeypatch) as site:
        body = await build_report(site, [step("other", "disk full")])
        await send(site, body)
        monkeypatch.setattr(silences, "record_levels", lambda subjects: {digest: next(iter(subjects)).level})
        await site.silence("web", "alice", duration="1d")
        await (site.api.harness.upgrade.storage.run_due_steps() if converted_by == "step" else site.dispatch())
        await send(site, scramble(body, random.Random(0)))
        (alert,) = await site.call("GET", "alerts?q=web", "alice")
        assert alert["silenced_until"]


async def test_further_site_is_notified_although_the_sentence_stays(monkeypatch):
    async with open_site(monkeypatch) as site:
        assert await send(site, await build_report(site, served=probe("wrong_certificate", WRONG))) == 1
        await site.restart()
        assert await send(site, await build_report(site, **SITUATIONS["sites"])) == 1


@pytest.mark.exhaustive
async def test_specific_steps_replace_the_general_advice(monkeypatch):
    mail = ServiceFault(code="from_a_later_agent", message="reload dovecot", has_fix=True)
    served = attrs.evolve(OLD, faults=(*OLD.faults, mail))
    async with open_site(monkeypatch) as site:
        for steps, remedy in (
            ([], "reload nginx.\nreload dovecot."),
            ([step("reload_failed", "run `nginx -t`")], "run `nginx -t`."),
            ([step("stale_mount", "restart the container")], "test/shop.test: restart the container."),
        ):
            await send(site, await build_report(site, steps, served=served))
            assert [alert["remedy"] for alert in await site.call("GET", "alerts?q=web", "alice")] == [remedy]
