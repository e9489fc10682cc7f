"""Silences hold back notifications, survive a failover, and end when their alert ends or gets worse."""

from __future__ import annotations

import json
import random
from datetime import datetime, timedelta

import attrs
import pytest

from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.orders.causes import clear_renewal_failures
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.services.monitoring.notifications import silences
from tests.unit.server.services.monitoring.notifications.site import (
    ADMINISTRATORS,
    CRITICAL,
    EXPIRED,
    FAILING,
    HEALTHY,
    OWNERS,
    Site,
    open_site,
)

pytestmark = pytest.mark.exhaustive


@attrs.define
class ModelSilence:
    id: str
    expires_at: datetime
    levels: dict[tuple[str, str], int]


class Model:
    """The failing certificates of one zone, and the silence of each caller."""

    def __init__(self) -> None:
        self.levels: dict[tuple[str, str], int] = {}
        self.silences: dict[str, ModelSilence] = {}

    def list_problems(self, caller: str) -> dict[tuple[str, str], int]:
        return {key: level for key, level in self.levels.items() if level and caller in {ADMINISTRATORS, key[0]}}

    def end_silences(self, now: datetime) -> None:
        for caller, silence in list(self.silences.items()):
            problems = self.list_problems(caller)
            is_worse = any(level > silence.levels.get(key, HEALTHY) for key, level in problems.items())
            if now >= silence.expires_at or is_worse or problems.keys().isdisjoint(silence.levels):
                del self.silences[caller]

    def needs_notification(self, receiver: str) -> bool:
        silences = [silence for caller, silence in self.silences.items() if caller in {ADMINISTRATORS, receiver}]
        return any(
            all(level > silence.levels.get(key, HEALTHY) for silence in silences)
            for key, level in self.list_problems(receiver).items()
        )


async def take_random_step(site: Site, model: Model, rng: random.Random) -> None:
    caller = rng.choice(list(site.headers))
    step = rng.choices(["change", "recover", "end", "restart"], [6, 2, 1, 1])[0]
    if step == "change":
        owner = rng.choice(OWNERS)
        key = owner, f"{owner}{rng.randrange(2)}.shop.test"
        model.levels[key] = rng.choice([FAILING, FAILING, CRITICAL, EXPIRED])
        await site.set_level(*key, model.levels[key])
    elif step == "recover":
        for key in model.list_problems(caller):
            model.levels[key] = HEALTHY
            await site.set_level(*key, HEALTHY)
    elif step == "end" and caller in model.silences:
        await site.call("DELETE", f"silences/{model.silences.pop(caller).id}", caller, 204)
    elif step == "restart":
        await site.restart()
    if model.list_problems(caller) and rng.random() < 0.6:
        health = await site.call("GET", "health")
        created = await site.silence("shop.test", caller)
        model.silences[caller] = ModelSilence(
            created["id"], site.clock.at + timedelta(hours=1), model.list_problems(caller)
        )
        assert await site.call("GET", "health") == health


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 20))])
async def test_random_sequences_agree_with_the_model(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    model = Model()
    notified = set[str]()  # the receivers that know of the active alert
    async with open_site(monkeypatch) as site:
        for _ in range(80):
            await take_random_step(site, model, rng)
            await site.dispatch(minutes=rng.choice([1, 5, 20]))
            model.end_silences(site.clock.at)
            listed = await site.call("GET", "silences")
            assert {silence["id"] for silence in listed} == {silence.id for silence in model.silences.values()}
            for receiver, message in site.sent:
                if not any(key.endswith("shop.test") for key in message.about):
                    continue
                if message.over:
                    assert not model.list_problems(receiver)
                    notified.remove(receiver)
                else:
                    assert model.needs_notification(receiver)
                    notified.add(receiver)
            assert set(filter(model.needs_notification, site.headers)) <= notified


@pytest.mark.parametrize("was_dispatched", [False, True])
async def test_silence_ends_with_its_alert(was_dispatched: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_site(monkeypatch) as site:
        await site.set_level("alice", "a.shop.test", FAILING)
        await site.silence("shop.test")
        if was_dispatched:
            assert not await site.dispatch()
        await site.set_level("alice", "a.shop.test", HEALTHY)
        await site.dispatch()
        assert await site.call("GET", "silences") == []
        await site.set_level("alice", "a.shop.test", FAILING)
        assert ("alice", "shop.test") in await site.dispatch(minutes=1)
        await site.api.settle()
        assert "the alert has ended" in str(await site.call("GET", "audit?action=problem.unsilence"))


async def test_silence_of_a_failed_request_outlasts_another_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_site(monkeypatch) as site:

        def record_attempt(outcome: str) -> None:
            time = format_rfc3339(site.clock.at)
            attempt = {"began": time, "ended": time, "outcome": outcome, "reason": "requested", "error": "no zone"}
            site.api.harness.cluster.put("attempt/alice/test/a.shop.test", json.dumps([attempt]).encode())

        record_attempt("failed")
        await site.silence("shop.test")
        for outcome in ("failed", "running", "failed"):
            record_attempt(outcome)
            assert not await site.dispatch(minutes=1)
            assert await site.call("GET", "silences")


async def test_recreated_certificate_inherits_no_silence(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_site(monkeypatch) as site:
        await site.set_level(OWNERS[0], "www.shop.test", CRITICAL)
        await site.silence("shop.test", ADMINISTRATORS)
        assert (ADMINISTRATORS, "shop.test") not in await site.dispatch(minutes=5)
        await site.api.harness.removal.delete(site.api.harness.state.certificates.records()[0].id, revoke=False)
        await site.set_level(OWNERS[0], "www.shop.test", CRITICAL)
        assert (ADMINISTRATORS, "shop.test") in await site.dispatch(minutes=5)


async def test_silence_of_a_host_group_covers_each_host_until_another_host_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with open_site(monkeypatch) as site:
        await site.set_level("alice", "a.shop.test", HEALTHY)
        fingerprint = site.api.harness.state.certificates.get("alice/test/a.shop.test").fingerprint
        installed = InstalledCertificate(issuer="test", domain="a.shop.test", fingerprint=fingerprint)

        def report(number: int) -> None:
            host_report = AgentHostReport(host=f"web{number}", certificates=(installed,), undone=("restart haproxy",))
            site.api.services.hosts.reports.accept_report("alice", host_report)

        for number in range(12):
            report(number)
        await site.silence("haproxy", "alice")
        assert await site.dispatch(1) == {(ADMINISTRATORS, "undone")}
        report(12)
        assert ("alice", "undone") in await site.dispatch(1)
        assert await site.call("GET", "silences") == []
        await site.api.settle()
        entries = str(await site.call("GET", "audit?action=problem"))
        assert "(known)" in entries
        assert "the alert got worse" in entries


@pytest.mark.parametrize("level", [FAILING, CRITICAL])
async def test_leaked_key_ends_the_silence_of_a_failing_renewal(level: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_site(monkeypatch) as site:
        await site.set_level("alice", "a.shop.test", level)
        await site.silence("shop.test")
        await site.dispatch(minutes=1)
        selection = {"owners": ["alice"], "revoke": True, "reason": "keyCompromise"}
        await site.call("POST", "operations/replace", status=202, **selection)
        assert ("alice", "shop.test") in await site.dispatch(minutes=1)
        assert await site.call("GET", "silences") == []
        (alert,) = await site.call("GET", "alerts?q=shop.test")
        assert (alert["severity"], alert["title"]) == ("critical", "Key exposed: a.shop.test")
        assert "no zone" in str(alert)


@pytest.mark.parametrize("has_failed", [False, True])
async def test_leaked_key_needs_no_recorded_failure(has_failed: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_site(monkeypatch) as site:
        await site.set_level("alice", "a.shop.test", FAILING)
        state = site.api.harness.state
        certificate = state.certificates.get("alice/test/a.shop.test")
        failure = state.get_renewal_state(certificate)
        forgotten = clear_renewal_failures(failure)
        state.publish_renewal_state(certificate.key, failure if has_failed else forgotten)
        selection = {"owners": ["alice"], "revoke": True, "reason": "keyCompromise"}
        await site.call("POST", "operations/replace", status=202, **selection)
        assert (("alice", "shop.test") in await site.dispatch(minutes=1)) == has_failed

        state.publish_renewal_state(certificate.key, forgotten)  # as after a restart
        await site.restart()
        await site.dispatch()
        (alert,) = await site.call("GET", "alerts?q=shop.test")
        assert (alert["severity"], alert["title"]) == ("critical", "Key exposed: a.shop.test")
        assert (("alice", "shop.test") in await site.dispatch(minutes=30)) != has_failed
        assert not any(message.over for _, message in site.sent)


async def test_owner_learns_only_the_expiry_of_an_administrators_silence(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_site(monkeypatch) as site:
        await site.set_level("alice", "a.shop.test", FAILING)
        silence = await site.silence("shop.test")
        (alert,) = await site.call("GET", "alerts?q=shop.test", "alice")
        assert alert["silenced_until"] == silence["expires_at"]
        assert await site.call("GET", "silences", "alice") == []
        await site.call("DELETE", f"silences/{silence['id']}", "alice", 404)


async def test_silence_needs_valid_input_and_room(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_site(monkeypatch) as site:
        for domain in ("a.shop.test", "a.blog.test"):
            await site.set_level("alice", domain, FAILING)
        for invalid in ({"duration": "31d"}, {"duration": "0"}, {"duration": "x"}, {"reason": " "}, {"until": "1h"}):
            await site.silence("shop.test", status=400, **invalid)
        assert await site.call("GET", "silences") == []
        for limit in ("MAX_SILENCES_PER_OWNER", "MAX_SUBJECTS_PER_OWNER"):
            with monkeypatch.context() as patch:
                patch.setattr(silences, limit, 1)
                await site.silence("shop.test", "alice")
                await site.silence("blog.test", "alice", status=409)
                await site.silence("blog.test")
