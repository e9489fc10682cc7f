"""Automatic sync leaves a reserve of the CA's rate limits and of the team's weekly order limit."""

from __future__ import annotations

import random
from datetime import timedelta

import attrs
import pytest

from acme_manager.domain.limits.ca_rate_limits import CaRateLimits, TokenBucketLimit
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.hosts.migrating_host import BLOG, SHOP, propose, read_json
from tests.unit.server.api.hosts.syncing_host import SyncingHost, open_sync_api
from tests.unit.server.services.harness import MovableClock

pytestmark = pytest.mark.exhaustive

NAMES = [f"site{number}.example.com" for number in range(24)]
LIMIT = 10
ORDERS_BEFORE_THE_RESERVE = 8
WEEK = timedelta(days=7)


async def limit_ca(api):
    limit = TokenBucketLimit(LIMIT, WEEK.total_seconds(), is_estimate=True)
    config = api.services.settings.config
    issuer = attrs.evolve(config.issuers["test"], limits=CaRateLimits(preset="none", certificates_per_domain=limit))
    api.services.settings.apply_config(attrs.evolve(config, issuers={"test": issuer}))


async def limit_team(api):
    response = await api.client.put("/api/v1/team/alice", json={"max_orders_per_week": LIMIT}, headers=ADMIN)
    await read_json(response, 204)


async def enroll(api, name, domain):
    host = await SyncingHost.enroll(api, name, domain)
    host.answered_names.update(NAMES)
    return host


async def list_refusals(host, names, *, is_automatic=True):
    examination = await host.examine(*map(propose, names), is_automatic=is_automatic)
    return [examination["certificates"][name]["refusal"] for name in names]


@pytest.mark.parametrize("set_limit", [limit_ca, limit_team])
async def test_large_request_stops_at_the_reserve_which_a_person_may_use(set_limit):
    clock = MovableClock()
    async with open_sync_api(*NAMES, clock=clock) as api, audited(api):
        await set_limit(api)
        host = await enroll(api, "web", SHOP)
        room = ORDERS_BEFORE_THE_RESERVE - 1  # the enrollment has ordered a certificate
        names = NAMES[: room + 1]
        *fitting, refusal = await list_refusals(host, names)
        assert not any(fitting)
        assert "to renewals and people, and continues after 20" in refusal
        assert not any(await list_refusals(host, names, is_automatic=False))

        await host.verify(*names)
        await host.submit(*map(propose, names), is_automatic=True, expect=429)
        sync = await host.submit(*map(propose, names[:room]), is_automatic=True)
        assert {result["order"] for result in (await sync.order(*names[:room])).values()} == {"issued"}
        requests = [entry for entry in await entries(api, "?limit=200") if entry["action"] == "host.sync"]
        assert [entry["detail"].split("; ")[0] for entry in requests] == ["automatic"] * 2

        assert all(await list_refusals(host, NAMES[-1:]))
        _, result = await host.sync(names[-1])
        assert result["order"] == "issued"
        clock.at += WEEK + timedelta(minutes=1)
        assert not any(await list_refusals(host, NAMES[-1:]))


@pytest.mark.parametrize("set_limit", [limit_ca, limit_team])
async def test_hosts_that_request_at_the_same_time_leave_the_reserve_together(set_limit):
    choices = random.Random(1)
    async with open_sync_api(*NAMES, clock=MovableClock()) as api:
        await set_limit(api)
        hosts = [await enroll(api, "web1", SHOP), await enroll(api, "web2", BLOG)]
        admitted = []
        for index in range(0, len(NAMES), 2):
            host = choices.choice(hosts)
            wanted = NAMES[index : index + choices.choice([1, 2])]
            refusals = await list_refusals(host, wanted)
            names = [name for name, refusal in zip(wanted, refusals, strict=True) if not refusal]
            if names:
                await host.verify(*names)
                admitted.append((await host.submit(*map(propose, names), is_automatic=True), names))
            if admitted and choices.random() < 0.2:
                sync, names = admitted.pop(0)
                await sync.order(*names)
        for sync, names in admitted:
            await sync.order(*names)
        assert len(api.harness.state.certificates.keys()) == ORDERS_BEFORE_THE_RESERVE


async def test_request_that_is_never_ordered_holds_the_budget_only_briefly():
    clock = MovableClock()
    async with open_sync_api(*NAMES, clock=clock) as api:
        await limit_ca(api)
        host = await enroll(api, "web", SHOP)
        names = NAMES[: ORDERS_BEFORE_THE_RESERVE - 1]
        await host.submit(*map(propose, names), is_automatic=True)
        assert not any(await list_refusals(host, names))
        assert all(await list_refusals(host, NAMES[-1:]))
        clock.at += timedelta(minutes=16)
        assert not any(await list_refusals(host, NAMES[-1:]))
