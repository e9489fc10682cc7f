"""A machine keeps its access until somebody ends the access, and an extension brings back nothing that was ended."""

from __future__ import annotations

import random
from datetime import timedelta

import attrs
import pytest

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.access.origin import CredentialOrigin
from acme_manager.domain.access.team import Team
from acme_manager.domain.hosts.host_report import AgentHostReport
from acme_manager.server.services.access.offboarding.offboarded_users import OffboardedUsers
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import MovableClock, token_params

AGENT = {"username": "alice", "scope": ["read"], "machine": "agent"}
MEMBER = CredentialOrigin.for_member("anna", "alice")
SEEDS = [*range(3), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 30))]


async def post(api, path, body=None, status=200):
    response = await api.client.post(f"/api/v1{path}", json=body, headers=ADMIN)
    assert response.status_code == status, await response.get_data()
    return await response.get_json()


async def is_accepted(api, bearer):
    response = await api.client.get("/api/v1/token/self", headers={"Authorization": f"Bearer {bearer}"})
    return response.status_code == 200


async def run_agent(api, bearer):
    """Follow the renewal protocol as released agents do, and return the bearer value to save."""
    headers = {"Authorization": f"Bearer {bearer}"}
    response = await api.client.get("/api/v1/token/self", headers=headers)
    assert response.status_code == 200, "the host is locked out"
    if response.headers.get("Token-Renewal") != "due":
        return bearer
    return (await (await api.client.post("/api/v1/token/self/renew", headers=headers)).get_json())["token"]


def report(api, host, token):
    api.services.hosts.reports.accept_report("alice", AgentHostReport(host=host), sender=token["id"])


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", SEEDS)
async def test_agent_survives_pauses_and_lost_responses_while_old_secrets_end(seed):
    choices = random.Random(seed)
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        token = await post(api, "/token", AGENT | {"duration": "1y"}, 201)
        end = clock.at + timedelta(days=365)
        secrets = [token["token"]]
        superseded_at = {}
        for _ in range(30):
            clock.at += timedelta(days=choices.choice([0, 1, 20, 46, 130, 800]))
            if clock.at >= end:
                assert not any([await is_accepted(api, secret) for secret in secrets[-2:]])
                await post(api, f"/token/{token['id']}/extend", {"duration": "3y"})
                end = clock.at + timedelta(days=3 * 365)
            for secret, at in list(superseded_at.items())[-2:]:
                assert await is_accepted(api, secret) == (clock.at - at < timedelta(days=45))
            received = await run_agent(api, secrets[-1])
            if len(secrets) > 1:
                superseded_at.setdefault(secrets[-2], clock.at)
            is_lost = choices.random() < 0.3
            if received != secrets[-1] and not is_lost:
                secrets.append(received)
        assert len(secrets) > 3, "the secret rotates"


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", SEEDS)
async def test_hosts_that_share_a_token_never_lock_each_other_out(seed):
    choices = random.Random(seed)
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        token = await post(api, "/token", AGENT, 201)
        bearers = dict.fromkeys(("busy", "rarely-on"), token["token"])
        for host in bearers:
            report(api, host, token)
        for host in [*choices.choices(list(bearers), weights=(6, 1), k=20), *bearers]:
            clock.at += timedelta(days=choices.choice([1, 46, 130]))
            bearers[host] = await run_agent(api, bearers[host])


async def test_rotation_continues_after_the_clock_was_years_ahead():
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        first = (await post(api, "/token", AGENT, 201))["token"]
        clock.ahead = timedelta(days=3650)
        second = await run_agent(api, await run_agent(api, first))
        clock.ahead = timedelta()
        assert await run_agent(api, second) == second
        clock.at += timedelta(days=45)
        assert not await is_accepted(api, first)
        assert await run_agent(api, second) != second


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("team", "duration"),
    [
        (Team(), "730d"),
        (Team(allow_lasting_tokens=True), ""),
        (Team(allow_lasting_tokens=True, max_token_days=30), "30d"),
    ],
)
async def test_member_gets_a_lasting_token_only_for_a_machine_of_an_allowed_team(team, duration):
    async with open_api() as api:
        tokens = api.services.access.tokens
        params = token_params(username="alice", machine="agent", duration="")
        lasting, _ = await tokens.create_token(params)
        await api.services.access.teams.save_team("alice", team)
        token, _ = await tokens.create_token(tokens.lifetimes.apply_machine_lifetime(params, MEMBER), origin=MEMBER)
        assert token.duration == duration
        with pytest.raises(InvalidRequest):
            await tokens.replace_token(token_params(id=lasting.id), sent_fields={"machine"}, origin=MEMBER)
        if duration:
            with pytest.raises(InvalidRequest):
                await tokens.create_token(attrs.evolve(params, duration="100y"), origin=MEMBER)
            with pytest.raises(InvalidRequest):
                await tokens.create_token(params, origin=MEMBER)
            with pytest.raises(InvalidRequest):
                await tokens.rotate_secret(lasting.id, origin=MEMBER)


async def test_extension_is_audited_and_stays_within_the_team_limit():
    async with open_api() as api, audited(api):
        await api.services.access.teams.save_team("alice", Team(max_token_days=90))
        token = await post(api, "/token", AGENT | {"duration": "30d"}, 201)
        path = f"/token/{token['id']}/extend"
        for body in ({"duration": ""}, {"duration": "91d"}, {"duration": "29d"}, {"duration": "soon"}):
            await post(api, path, body, 400)
        extended = await post(api, path, {})
        (entry,) = [
            entry for entry in await entries(api) if (entry["action"], entry["status"]) == ("token.extend", 200)
        ]
        assert token["expires"] in entry["detail"]
        assert extended["expires"] in entry["detail"]


async def test_expired_token_of_a_locked_out_host_cannot_be_extended():
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        token = await post(api, "/token", AGENT | {"duration": "30d"}, 201)
        report(api, "web1", token)
        clock.at += timedelta(days=100)
        await post(api, "/hosts/lock-out", {"owner": "alice", "host": "web1"}, 202)
        await post(api, f"/token/{token['id']}/extend", {"duration": "1y"}, 404)


async def test_hand_over_of_an_expired_token_ends_the_secret_that_the_person_knows():
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        params = token_params(username="alice", machine="agent", duration="30d")
        token, known_bearer = await api.services.access.tokens.create_token(params, origin=MEMBER)
        report(api, "web1", {"id": token.id})
        clock.at += timedelta(days=100)
        result = await post(api, "/users/offboard", {"user": "anna", "in_use": "hand_over"})
        await post(api, f"/token/{token.id}/extend", {"duration": "1y"})
        assert not await is_accepted(api, known_bearer)
        assert await is_accepted(api, result["new_secrets"][0]["token"])


@pytest.mark.exhaustive
async def test_extended_token_keeps_renewing_itself_within_a_longer_renewal_period():
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        token = await post(api, "/token", AGENT | {"machine": "", "duration": "90d", "renewable_for": "10y"}, 201)
        await post(api, f"/token/{token['id']}/extend", {"duration": "1y"})
        bearer = token["token"]
        for _ in range(24):
            clock.at += timedelta(days=30)
            bearer = await run_agent(api, bearer)
        assert not await is_accepted(api, token["token"])


async def test_token_that_an_offboarding_has_left_behind_cannot_be_extended():
    async with open_api() as api:
        token, _ = await api.services.access.tokens.create_token(token_params(duration="30d"), origin=MEMBER)
        await OffboardedUsers(api.services.impact.deps).offboard("Anna", "API key")
        await post(api, f"/token/{token.id}/extend", {"duration": "1y"}, 403)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("period", "days"), [("", 90), ("1y", 365)])
async def test_renewal_period_ends_an_agent_token_as_in_earlier_releases(period, days):
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        token = await post(api, "/token", AGENT, 201)
        await api.client.put(f"/api/v1/token/{token['id']}/renewal", json={"renewable_for": period}, headers=ADMIN)
        clock.at += timedelta(days=days - 1)
        bearer = await run_agent(api, token["token"])
        clock.at += timedelta(days=1)
        assert not await is_accepted(api, bearer)
        assert not await is_accepted(api, token["token"])
