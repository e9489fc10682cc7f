"""Token uses survive a restart. Where they are lost, no answer says that a token is unused."""

from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta

import pytest
import trio.testing

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.services.impact.model import ImpactAction
from tests.unit.server.services.harness import ALICE, NOW, MovableClock, certificate_params, open_harness, token_params
from tests.unit.server.services.monitoring.alerts.viewers import compute_viewed_alerts

RECORDS = "certificates/.acme-manager"


@asynccontextmanager
async def run_node(storage=None, *, day):
    clock = MovableClock()
    clock.at += timedelta(days=day)
    async with open_harness(storage, clock=clock) as harness:
        yield harness
        await harness.services.activity.fetches.store_pending()


async def preview(harness):
    impacts = await harness.services.impact.analyze_tokens(harness.state.tokens.records(), ImpactAction.REVOKE)
    return impacts[0]


async def test_use_just_before_a_shutdown_survives(monkeypatch):
    # A node that has just started doesn't trust its clock yet.
    monkeypatch.setattr(MovableClock, "certainly_passed_time", lambda _: datetime.fromtimestamp(0, UTC))
    async with run_node(day=0) as harness:
        await harness.tokens.create_token(token_params())
        harness.services.activity.fetches.record_token_use(*harness.state.tokens.keys())
    async with run_node(harness.storage, day=1) as harness:
        impact = await preview(harness)
        assert (impact.in_use, impact.usage_unknown) == (True, False)


@pytest.mark.exhaustive
@pytest.mark.parametrize("loss", [None, "upgrade", "damage", "restore"])
async def test_usage_is_unknown_until_lost_uses_no_longer_count(loss):
    async with run_node(day=0) as harness:
        for duration in ("30d", "300d"):
            await harness.tokens.create_token(token_params(duration=duration))
    storage = harness.storage
    if loss == "upgrade":
        await storage.purge(f"{RECORDS}/usage-start")
    if loss == "damage":
        await storage.put(f"{RECORDS}/usage/s", {"entries": "?"}, expected=0)
    async with run_node(storage, day=28) as harness:
        if loss == "restore":
            harness.services.activity.fetches.record_first_uses_after(NOW + timedelta(days=28))
        assert (await preview(harness)).usage_unknown == bool(loss)
    await storage.purge(f"{RECORDS}/usage/s")

    async with run_node(storage, day=29) as harness:
        clock = harness.base.clock
        impact = await preview(harness)
        assert impact.summary.startswith("Usage unknown") == bool(loss)
        assert not impact.in_use
        assert not impact.warnings
        alerts = await compute_viewed_alerts(harness.services)
        assert ["unknown" in alert.detail for alert in alerts if alert.key.startswith("token ")] == (
            [True] if loss else []
        )
        reviewer = harness.services.access.offboarding.reviewer
        credentials = await reviewer._collect_credentials(harness.state.tokens.records(), ())
        assert {token.is_usage_unknown for token in credentials.tokens} == {bool(loss)}
        assert bool(credentials.ids_in_use) == bool(loss)
        clock.at += timedelta(days=32)
        assert not (await preview(harness)).usage_unknown


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_older_than_gap", [True, False])
async def test_gap_concerns_only_tokens_and_certificates_that_existed(is_older_than_gap):
    async with run_node(day=0) as harness:
        await harness.tokens.create_token(token_params())
        certificate = (await harness.certificates.request(ALICE, certificate_params())).certificate
        harness.services.activity.fetches.record_first_uses_after(NOW + timedelta(hours=1 if is_older_than_gap else -1))
        harness.base.clock.at += timedelta(days=1)
        await harness.certificates.renew(certificate.id, "due")
        assert (await preview(harness)).usage_unknown == is_older_than_gap
        assert harness.services.impact.summarize("certificate", certificate.key, ()).usage_unknown == is_older_than_gap
        review = await harness.services.access.offboarding.reviewer.review_token(*harness.state.tokens.keys())
        assert [token.is_usage_unknown for token in review.credentials.tokens] == [is_older_than_gap]


async def test_first_use_survives_a_crash():
    async with open_harness() as harness:
        fetches = harness.services.activity.fetches
        await harness.tokens.create_token(token_params())
        fetches.record_token_use(*harness.state.tokens.keys())
        await fetches.flush()
        async with run_in_background(harness.base.collections.run_early_flushes):
            await trio.testing.wait_all_tasks_blocked()
    async with run_node(harness.storage, day=1) as harness:
        assert (await preview(harness)).in_use
