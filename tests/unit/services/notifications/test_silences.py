"""Silences hold back notifications, survive a failover, and end when their alert gets worse."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from typing import Any

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.config.model import CommonConfig, NotificationReceiver
from acme_manager.domain.access.token import Scope
from acme_manager.domain.cluster import formats
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.notifications.schedule import Notification, NotificationSendResult
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.times import format_go_time
from acme_manager.services.notifications import silence_store
from acme_manager.services.notifications.notifier import Notifier
from tests.unit.api.audit.helpers import audited
from tests.unit.api.world import ADMIN, Api, open_api
from tests.unit.services.notifications.scene import make_dispatcher
from tests.unit.services.world import ALICE, NOW, MovableClock, certificate_params

OWNERS = ("alice", "bob")
ADMINISTRATORS = "administrators"
HEALTHY, FAILING, CRITICAL, EXPIRED = range(4)
DAYS_LEFT = {HEALTHY: 80, FAILING: 80, CRITICAL: 0.95, EXPIRED: -1}


class Site:
    """A node with one receiver for each owner, and one for the administrators."""

    def __init__(self, api: Api, clock: MovableClock) -> None:
        self.api = api
        self.clock = clock
        self.dispatcher = make_dispatcher(api.world)
        self.headers = {ADMINISTRATORS: ADMIN} | {owner: api.token(*Scope, username=owner) for owner in OWNERS}
        self.sent: list[tuple[str, Notification]] = []

    async def call(self, method: str, path: str, caller: str = ADMINISTRATORS, status: int = 200, **body: str) -> Any:
        response = await self.api.client.open(
            f"/api/v1/{path}", method=method, headers=self.headers[caller], json=body or None
        )
        assert response.status_code == status, await response.get_data()
        return await response.get_json()

    async def silence(self, search: str, caller: str = ADMINISTRATORS, status: int = 201, **changes: str) -> Any:
        (alert,) = await self.call("GET", f"alerts?q={search}", caller)
        body = {"duration": "1h", "reason": "known"} | changes
        return await self.call("POST", f"alerts/{alert['id']}/silence", caller, status, **body)

    async def set_level(self, owner: str, domain: str, level: int) -> None:
        world = self.api.world
        key = f"{owner}/test/{domain}"
        if world.state.certificates.get(key) is None:
            await world.certificates.request(attrs.evolve(ALICE, username=owner), certificate_params(domain=domain))
        certificate = world.state.certificates.get(key)
        expires = format_go_time(NOW + timedelta(days=DAYS_LEFT[level]))
        world.state.publish_certificate(replace(certificate, expires=expires))
        renewal = RenewalState(leaf=certificate.fingerprint)
        if level != HEALTHY:
            renewal = replace(renewal, retry_at=NOW, error="no zone", cause="unknown_zone", cure="person", failures=1)
        world.state.publish_renewal_state(key, renewal)

    async def dispatch(self, minutes: int = 0) -> set[tuple[str, str]]:
        """Return the receiver and the last word of the alert's key, for each notification of an active alert."""
        self.clock.at += timedelta(minutes=minutes)
        self.sent.clear()
        await self.dispatcher.send_due_notifications()
        return {(name, key.split()[-1]) for name, message in self.sent if not message.over for key in message.about}

    def restart(self) -> None:
        """Continue as a leader that has only storage."""
        world = self.api.world
        for key, _ in list(world.cluster.items("silence/")):
            world.cluster.remove(key)
        self.dispatcher = make_dispatcher(world)
        self.dispatcher.silencer = attrs.evolve(self.dispatcher.silencer, store=silence_store.SilenceStore(world.base))


@asynccontextmanager
async def open_site(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    async def send(_notifier: Notifier, receiver: NotificationReceiver, message: Notification, **_: object) -> object:
        site.sent.append((receiver.name, message))
        return NotificationSendResult(reached=True)

    monkeypatch.setattr(Notifier, "send", send)
    receivers = tuple(
        NotificationReceiver(
            name=name, to=f"json://127.0.0.1:1/{name}", after=0, owners=(name,) if name in OWNERS else ()
        )
        for name in (ADMINISTRATORS, *OWNERS)
    )
    clock = MovableClock()
    async with open_api(clock=clock, common=CommonConfig(notifications=receivers)) as api, audited(api):
        site = Site(api, clock)
        await site.dispatch()
        yield site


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
            if now >= silence.expires_at or (is_worse and problems.keys() & silence.levels.keys()):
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
        site.restart()
    if model.list_problems(caller) and rng.random() < 0.6:
        health = await site.call("GET", "health")
        created = await site.silence("shop.test", caller)
        model.silences[caller] = ModelSilence(
            created["id"], site.clock.at + timedelta(hours=1), model.list_problems(caller)
        )
        assert await site.call("GET", "health") == health


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 20))])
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


async def test_silence_of_a_host_group_covers_each_host_until_another_host_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with open_site(monkeypatch) as site:
        await site.set_level("alice", "a.shop.test", HEALTHY)
        fingerprint = site.api.world.state.certificates.get("alice/test/a.shop.test").fingerprint
        installed = InstalledCertificate(issuer="test", domain="a.shop.test", fingerprint=fingerprint)

        def report(number: int) -> None:
            host_report = AgentHostReport(host=f"web{number}", certificates=(installed,), undone=("restart haproxy",))
            site.api.services.activity.reports.accept_report("alice", host_report)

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


async def test_owner_learns_only_the_expiry_of_an_administrators_silence(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_site(monkeypatch) as site:
        await site.set_level("alice", "a.shop.test", FAILING)
        silence = await site.silence("shop.test")
        (alert,) = await site.call("GET", "alerts?q=shop.test", "alice")
        assert alert["silenced_until"] == silence["expires_at"]
        assert await site.call("GET", "silences", "alice") == []
        await site.call("DELETE", f"silences/{silence['id']}", "alice", 404)


async def test_silence_needs_valid_input_upgraded_nodes_and_room(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_site(monkeypatch) as site:
        for domain in ("a.shop.test", "a.blog.test"):
            await site.set_level("alice", domain, FAILING)
        for invalid in ({"duration": "31d"}, {"duration": "0"}, {"duration": "x"}, {"reason": " "}, {"until": "1h"}):
            await site.silence("shop.test", status=400, **invalid)
        with monkeypatch.context() as patch:
            patch.setattr(site.api.world.cluster, "get_data_format", lambda: formats.SILENCES - 1)
            await site.silence("shop.test", status=409)
        assert await site.call("GET", "silences") == []
        for limit in ("MAX_SILENCES_PER_OWNER", "MAX_SUBJECTS_PER_OWNER"):
            with monkeypatch.context() as patch:
                patch.setattr(silence_store, limit, 1)
                await site.silence("shop.test", "alice")
                await site.silence("blog.test", "alice", status=409)
                await site.silence("blog.test")
