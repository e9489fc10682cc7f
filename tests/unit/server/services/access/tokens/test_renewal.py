"""Token self-renewal across storage and leader changes, and token creation times."""

from __future__ import annotations

from datetime import timedelta

import attrs
import pytest

from acme_manager.common.errors import Conflict, InvalidRequest, NotAuthenticated, StorageUnavailable, TokenNotFound
from acme_manager.domain.access.token import Token, encode_bearer_token, hash_secret, token_to_storage_record
from acme_manager.server.services.monitoring.alerts.system import Alert
from tests.fakes.storage import MemoryStorage
from tests.support.expected_errors import raises_invalid_field
from tests.unit.server.services.harness import NOW, Harness, MovableClock, open_harness, token_params
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts

DAY = timedelta(days=1)
RENEWABLE = token_params(duration="90d", renewable_for="1y")


async def token_alerts(harness: Harness) -> list[Alert]:
    """Return the token alerts that administrators are notified of."""
    alerts = await compute_notified_alerts(harness.services.monitoring.alerts.collector, None)
    return [alert for alert in alerts.values() if alert.key.startswith("token ")]


async def test_renewed_token_survives_a_cluster_restart_and_a_lost_response() -> None:
    clock = MovableClock()
    async with open_harness(MemoryStorage(clock), clock=clock) as harness:
        token, first = await harness.tokens.create_token(RENEWABLE)
        clock.at += 50 * DAY
        assert harness.tokens.is_renewal_due(token, first)
        after, second = await harness.tokens.renew_token(first)
        assert (after.id, after.username, after.scope) == (token.id, token.username, token.scope)
        assert second != first
        assert harness.tokens.scanner.is_credential(second)
    async with open_harness(harness.storage, clock=clock) as again:
        assert again.tokens.authenticate(first) == again.tokens.authenticate(second)
        assert await again.tokens.renew_token(first) == (again.tokens.get_token(token.id), second)
        clock.at += 41 * DAY
        with pytest.raises(NotAuthenticated, match="token expired"):
            again.tokens.authenticate(first)
        again.tokens.authenticate(second)


async def test_next_leader_returns_the_same_secret_after_a_failed_publish(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = MovableClock()
    async with open_harness(MemoryStorage(clock), clock=clock) as harness:
        token, first = await harness.tokens.create_token(RENEWABLE)
        clock.at += 50 * DAY
        with monkeypatch.context() as patch:
            patch.setattr(harness.state.tokens, "publish", lost_leadership)
            with pytest.raises(StorageUnavailable):
                await harness.tokens.renew_token(first)
        clock.at += DAY
        after, second = await harness.tokens.renew_token(first)
        assert harness.tokens.authenticate(second) == after
        assert after.expires == "2027-04-13 12:00:00 +0000 UTC", "as at the first attempt"
        assert len(await harness.storage.list_versions(f"tokens/bob/{token.id}")) == 2


def lost_leadership(_id: str, _token: Token) -> None:
    raise StorageUnavailable("this node no longer leads")


async def test_revoking_or_replacing_a_token_invalidates_all_its_secrets() -> None:
    clock = MovableClock()
    async with open_harness(MemoryStorage(clock), clock=clock) as harness:
        (_, unaffected), (revoked, first), (replaced, other) = [
            await harness.tokens.create_token(RENEWABLE) for _ in range(3)
        ]
        clock.at += 50 * DAY
        secrets = [
            first,
            (await harness.tokens.renew_token(first))[1],
            other,
            (await harness.tokens.renew_token(other))[1],
        ]
        await harness.tokens.revoke_token(revoked.id)
        await harness.tokens.replace_token(attrs.evolve(RENEWABLE, id=replaced.id))
        for secret in secrets:
            with pytest.raises(NotAuthenticated):
                harness.tokens.authenticate(secret)
        await harness.tokens.renew_token(unaffected)


async def test_renewal_does_not_restore_a_token_revoked_in_storage() -> None:
    clock = MovableClock()
    async with open_harness(MemoryStorage(clock), clock=clock) as harness:
        token, first = await harness.tokens.create_token(RENEWABLE)
        await harness.storage.purge(f"tokens/bob/{token.id}")
        clock.at += 50 * DAY
        for call in (harness.tokens.renew_token(first), harness.tokens.set_renewal_period(token.id, "1y")):
            with pytest.raises(TokenNotFound):
                await call
        with pytest.raises(TokenNotFound):
            await harness.tokens.restrict_read_access(token.id)
        assert await harness.storage.list("tokens") == []


async def test_administrator_enables_and_disables_renewal_and_replaces_an_expired_token() -> None:
    clock = MovableClock()
    async with open_harness(MemoryStorage(clock), clock=clock) as harness:
        token, first = await harness.tokens.create_token(token_params(duration="90d"))
        clock.at += 80 * DAY
        assert await harness.tokens.renew_token(first) == (token, first)
        await harness.tokens.set_renewal_period(token.id, "1y")
        assert harness.tokens.is_renewal_due(harness.tokens.authenticate(first), first)
        _, second = await harness.tokens.renew_token(first)
        after = await harness.tokens.set_renewal_period(token.id, "")
        clock.at += 80 * DAY
        assert await harness.tokens.renew_token(second) == (after, second)
        clock.at += 11 * DAY
        with pytest.raises(Conflict, match="with a new 'duration'"):
            await harness.tokens.set_renewal_period(token.id, "1y")
        _, third = await harness.tokens.replace_token(attrs.evolve(RENEWABLE, id=token.id))
        harness.tokens.authenticate(third)
        forever, _ = await harness.tokens.create_token(token_params())
        with raises_invalid_field("renewable_for"):
            await harness.tokens.set_renewal_period(forever.id, "1y")


@pytest.mark.parametrize(("renewable_for", "text"), [("90d", "longer than 'duration'"), ("a year", "not a valid")])
async def test_an_unusable_time_is_refused(renewable_for: str, text: str) -> None:
    async with open_harness() as harness:
        with pytest.raises(InvalidRequest, match=text) as refused:
            await harness.tokens.create_token(token_params(duration="90d", renewable_for=renewable_for))
        assert refused.value.where == "renewable_for"


async def test_short_lived_token_raises_no_alert_after_a_cluster_restart() -> None:
    clock = MovableClock()
    async with open_harness(MemoryStorage(clock), clock=clock) as harness:
        made = [(await harness.tokens.create_token(token_params(duration=duration)))[0] for duration in ("1d", "40d")]
        for duration in ("2d", "41d"):  # as version 10 has written them
            old = Token(
                id=duration,
                token_hash=hash_secret("s"),
                username="eve",
                scope=(),
                duration=duration,
                expires=ends_in(duration),
            )
            await harness.storage.put(f"tokens/eve/{duration}", token_to_storage_record(old), expected=0)
    async with open_harness(harness.storage, clock=clock) as again:
        assert [again.tokens.get_token(token.id) for token in made] == made
        assert again.tokens.authenticate(encode_bearer_token("41d", "s")).updated_at == 0
        assert await token_alerts(again) == []
        clock.at += 29 * DAY
        assert await token_alerts(again) == []
        clock.at += 3 * DAY
        assert sorted(alert.title for alert in await token_alerts(again)) == [
            "A token of bob expires on 3 Jan 2027",
            "A token of eve expires on 4 Jan 2027",
        ]
        assert (await again.reconciler.resync()).tokens_changed == []


def ends_in(duration: str) -> str:
    return (NOW + int(duration.removesuffix("d")) * DAY).strftime("%Y-%m-%d %H:%M:%S +0000 UTC")


async def test_host_that_stops_renewing_is_detected_among_hosts_that_renew() -> None:
    clock = MovableClock()
    async with open_harness(MemoryStorage(clock), clock=clock) as harness:
        (_, first), (late, _) = [await harness.tokens.create_token(RENEWABLE) for _ in range(2)]
        clock.at += 80 * DAY
        await harness.tokens.renew_token(first)
        (problem,) = await token_alerts(harness)
        assert late.id in problem.key
        assert "A running agent renews its token automatically" in problem.detail
