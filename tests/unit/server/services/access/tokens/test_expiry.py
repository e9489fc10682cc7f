from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

import attrs
import pytest
import structlog.testing
import trio
import trio.testing
from prometheus_client import CollectorRegistry

from acme_manager.common.errors import NotAuthenticated, StorageDenied, StorageUnavailable, TokenNotFound
from acme_manager.domain.access.token import Scope, Token
from acme_manager.server.services.access.tokens.cleanup import ExpiredTokenCleaner
from tests.fakes.storage import MemoryStorage
from tests.support.expected_errors import raises_invalid_field
from tests.unit.server.services.access.tokens.cleaner import make_token_cleaner
from tests.unit.server.services.harness import Harness, MovableClock, open_harness, token_params


@attrs.frozen
class _Setting:
    harness: Harness
    clock: MovableClock
    worker: ExpiredTokenCleaner
    registry: CollectorRegistry

    def metric(self, name: str) -> float | None:
        return self.registry.get_sample_value(f"acme_manager_{name}")

    async def stored_keys(self) -> list[str]:
        return list(await self.harness.storage.list("tokens"))


@asynccontextmanager
async def _setting(**options: Any) -> AsyncIterator[_Setting]:
    clock, registry = MovableClock(), CollectorRegistry()
    async with open_harness(clock=clock, **options) as harness:
        yield _Setting(harness, clock, make_token_cleaner(harness, registry), registry)


async def test_no_token_is_created_that_has_expired_already() -> None:
    async with _setting() as at:
        for duration in ("0", "0d"):
            with raises_invalid_field("duration"):
                await at.harness.tokens.create_token(token_params(duration=duration))


async def test_an_expired_token_is_refused_at_once_and_disappears_with_its_history() -> None:
    async with _setting() as at:
        short, bearer = await at.harness.tokens.create_token(token_params(duration="1m"))
        short, bearer = await at.harness.tokens.replace_token(token_params(id=short.id, duration="1m"))
        ever, _ = await at.harness.tokens.create_token(token_params())
        await at.worker.report_and_remove_expired()
        assert at.harness.tokens.authenticate(bearer) == short
        at.clock.at += timedelta(minutes=1)
        with pytest.raises(NotAuthenticated, match="token expired"):
            at.harness.tokens.authenticate(bearer)
        assert at.harness.tokens.list_tokens() != [ever]
        await at.worker.report_and_remove_expired()
        assert at.harness.tokens.list_tokens() == [ever]
        assert await at.stored_keys() == [f"tokens/bob/{ever.id}"]
        assert (at.metric("tokens_expired"), at.metric("tokens_removed_total")) == (0, 1)


async def test_a_follower_reports_and_removes_nothing() -> None:
    async with _setting() as at:
        await at.harness.tokens.create_token(token_params(duration="1m"))
        at.clock.at += timedelta(minutes=1)
        at.harness.cluster.leading = False
        for _ in range(2):
            await at.worker.report_and_remove_expired()
        assert len(await at.stored_keys()) == len(at.harness.tokens.list_tokens()) == 1
        assert (at.metric("tokens_expired"), at.metric("tokens_removed_total")) == (1, 0)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "stored",
    [
        {"expires": "2030-01-01 00:00:00 +0000 UTC"},  # replaced directly in storage by another program
        {"expires": "next week"},
        {"tokenHash": ""},
        {"scope": ["rule"]},
    ],
)
async def test_expiry_uses_the_stored_token_and_skips_unreadable_records(stored: dict[str, Any]) -> None:
    async with _setting() as at:
        token, _ = await at.harness.tokens.create_token(token_params(duration="1m"))
        key = f"tokens/bob/{token.id}"
        value = (await at.harness.storage.get(key)).value
        assert value is not None
        await at.harness.storage.put(key, {**value, **stored}, expected=1)
        at.clock.at += timedelta(minutes=1)
        await at.worker.report_and_remove_expired()
        assert len(await at.harness.storage.list_versions(key)) == 2
        assert at.metric("tokens_removed_total") == 0


async def test_token_without_valid_expiry_is_rejected_but_not_removed() -> None:
    async with _setting() as at:
        token = Token(id="odd", token_hash="0" * 64, username="bob", scope=(Scope.READ,), expires="soon")
        at.harness.state.tokens.publish(token.id, token)
        await at.worker.report_and_remove_expired()
        assert at.harness.tokens.list_tokens() == [token]


async def test_token_missing_from_storage_is_removed_from_the_map() -> None:
    async with _setting() as at:
        token, _ = await at.harness.tokens.create_token(token_params(duration="1m"))
        await at.harness.storage.delete(f"tokens/bob/{token.id}")
        at.clock.at += timedelta(minutes=1)
        await at.worker.report_and_remove_expired()
        assert at.harness.tokens.list_tokens() == []
        assert len(await at.stored_keys()) == 1, "an undelete must stay possible for what somebody else has deleted"


async def test_removal_failure_fails_the_run_but_other_tokens_are_removed() -> None:
    class Guarded(MemoryStorage):
        async def put(self, key, value, *, expected):
            if key.startswith("tokens/eve/") and expected:
                raise StorageDenied("update on tokens/eve")
            return await super().put(key, value, expected=expected)

    clock = MovableClock()
    async with open_harness(Guarded(clock), clock=clock) as harness:
        registry = CollectorRegistry()
        worker = make_token_cleaner(harness, registry)
        for username in ("eve", "bob", "eve"):
            await harness.tokens.create_token(token_params(username=username, duration="1m"))
        clock.at += timedelta(minutes=1)
        with pytest.raises(StorageDenied):
            await worker.report_and_remove_expired()
        assert {token.username for token in harness.tokens.list_tokens()} == {"eve"}
        assert registry.get_sample_value("acme_manager_tokens_expired") == 2


async def test_replacing_a_token_during_its_removal_reports_an_error() -> None:
    reached, go = trio.Event(), trio.Event()

    class Slow(MemoryStorage):
        async def purge(self, key: str) -> None:
            reached.set()
            await go.wait()
            await super().purge(key)

    clock = MovableClock()
    async with open_harness(Slow(clock), clock=clock) as harness, trio.open_nursery() as nursery:
        token, _ = await harness.tokens.create_token(token_params(duration="1m"))
        clock.at += timedelta(minutes=1)
        nursery.start_soon(make_token_cleaner(harness, CollectorRegistry()).report_and_remove_expired)
        await reached.wait()

        async def replace() -> None:
            with pytest.raises(TokenNotFound):
                await harness.tokens.replace_token(token_params(id=token.id))

        nursery.start_soon(replace)
        await trio.testing.wait_all_tasks_blocked()
        go.set()


async def test_no_token_is_dropped_during_a_storage_outage() -> None:
    async with _setting() as at:
        await at.harness.tokens.create_token(token_params(duration="1m"))
        at.clock.at += timedelta(minutes=1)
        at.harness.storage.down = StorageUnavailable("sealed")
        with pytest.raises(StorageUnavailable):
            await at.worker.report_and_remove_expired()
        at.harness.storage.down = None
        await at.worker.report_and_remove_expired()
        assert at.harness.tokens.list_tokens() == []
        assert await at.stored_keys() == []


async def test_tokens_with_the_reserved_server_name_are_reported_once() -> None:
    async with _setting() as at:
        token = Token(id="old", token_hash="x", username="acme-server", scope=(Scope.READ,))
        at.harness.state.tokens.put(token.id, token)
        with structlog.testing.capture_logs() as lines:
            await at.worker.report_and_remove_expired()
            await at.worker.report_and_remove_expired()
        assert [line["id"] for line in lines if line["log_level"] == "error"] == ["old"]
        assert at.metric("tokens_reserved") == 1
        at.harness.state.tokens.remove("old")
        await at.worker.report_and_remove_expired()
        assert at.metric("tokens_reserved") == 0
