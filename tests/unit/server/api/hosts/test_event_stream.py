"""Event streams and list versions, between one node and its clients, in virtual time."""

from __future__ import annotations

import random
from datetime import timedelta
from itertools import pairwise

import attrs
import pytest
import trio
from msgspec.structs import replace

from acme_manager.agent.config.model import ListedCertificate
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import Certificate, encode_quoted_text
from acme_manager.domain.orders.causes import REFUSED_KEY
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.times import format_go_time
from acme_manager.server.http_server.listener.capacity import ConnectionLimits
from acme_manager.server.services.activity.long_poll import CertificateLongPoll
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.hosts.event_streams import LIST, open_node, set_members
from tests.unit.server.api.hosts.long_polls import EMPTY_LIST_DIGEST, store_certificate


async def test_idle_stream_has_heartbeats_until_its_time_is_over(autojump_clock):
    async with open_node() as node:
        stream = await node.open_stream(node.api.token())
        assert node.api.served("acme_manager_event_streams") == 1
        await trio.sleep(600)
        assert [event.final for event in stream.events] == [False] * 12 + [True]
        assert max(later - earlier for earlier, later in pairwise(stream.times)) < 51
        assert node.api.served("acme_manager_event_streams") == 0


async def test_only_a_watched_change_ends_the_stream_and_a_hidden_change_leaves_no_trace(autojump_clock):
    async with open_node() as node:
        watching = await node.open_stream(node.api.token(), certificate="test/a.example")
        other = await node.open_stream(node.api.token(Scope.UPDATE), certificate="test/b.example")
        hidden = await node.open_stream(
            node.api.token(Scope.READ, domains=("b.example",), limits_reading=True), certificate="test/a.example"
        )
        store_certificate(node.api, "f")
        await trio.sleep(0.1)
        assert watching.has_ended
        assert watching.events[-1].digest != EMPTY_LIST_DIGEST
        assert len(other.events) == len(hidden.events) == 1
        await trio.sleep(50)
        assert other.events[1].list_version != other.events[0].list_version
        assert hidden.events[1].list_version == hidden.events[0].list_version


@pytest.mark.exhaustive
@pytest.mark.parametrize("loss", ["revoked", "narrowed", "rotated", "report-only", "expired"])
async def test_token_that_loses_access_gets_no_further_event(loss, autojump_clock):
    async with open_node() as node:
        expires = format_go_time(node.api.services.clock.now() + timedelta(seconds=20))
        stream = await node.open_stream(node.api.token(expires=expires))
        tokens = node.api.harness.state.tokens
        token = tokens.get("t-alice-")
        changes = {
            "narrowed": {"domains": ("b.example",), "limits_reading": True},
            "rotated": {"token_hash": "0" * 64},
            "report-only": {"scope": (Scope.REPORT,)},
        }
        if loss == "revoked":
            tokens.remove(token.id)
        elif loss == "expired":
            await trio.sleep(25)
        else:
            tokens.put(token.id, attrs.evolve(token, **changes[loss]))
        store_certificate(node.api, "f")
        await trio.sleep(0.1)
        assert stream.has_ended
        assert len(stream.events) == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize(("other_nodes", "seconds"), [(0, 10), (2, 5)])
async def test_shutdown_ends_streams_and_spreads_the_reconnects(other_nodes, seconds, monkeypatch, autojump_clock):
    monkeypatch.setattr("acme_manager.server.services.hosts.streams.streams._RECONNECTS_PER_SECOND_AND_NODE", 1)
    async with open_node() as node:
        set_members(node.api, monkeypatch, *range(other_nodes))
        node.nursery.start_soon(node.api.services.hosts.streams.monitor_node_forever)
        headers = node.api.token()
        streams = [await node.open_stream(headers) for _ in range(10)]
        await trio.sleep(50)
        stopping = trio.Event()
        stopping.set()
        await node.api.services.activity.changes.close_when(stopping)
        await trio.sleep(0.1)
        assert all(stream.has_ended and not stream.events[-1].final for stream in streams)
        assert {stream.events[-1].reconnect_within for stream in streams} == {seconds}


async def test_streams_are_limited_and_leave_room_for_other_requests(monkeypatch, autojump_clock):
    limits = ConnectionLimits(max_connections=20, spare_connections=2, max_requests=12, max_requests_per_owner=8)
    monkeypatch.setattr(ConnectionLimits, "for_current_process", lambda: limits)
    async with open_node() as node:
        alice = node.api.token()
        bob = node.api.token(username="bob")
        streams = [await node.open_stream(alice) for _ in range(9)]
        assert [stream.status for stream in streams] == [200] * 8 + [503]
        assert [(await node.open_stream(bob)).status for _ in range(5)] == [200] * 4 + [503]
        assert (await node.client.get(LIST, headers=alice)).status_code == 200
        streams[0].scope.cancel()
        await trio.sleep(1)
        assert (await node.open_stream(alice)).events


async def test_joining_node_ends_only_the_streams_whose_agents_can_learn_its_address(monkeypatch, autojump_clock):
    async with open_node("https") as node:
        node.nursery.start_soon(node.api.services.hosts.streams.monitor_node_forever)
        headers = node.api.token()
        set_members(node.api, monkeypatch, 1, 2)
        informed = await node.open_stream(headers)
        set_members(node.api, monkeypatch, 1)
        uninformed = await node.open_stream(headers)
        proxied = await node.open_stream(headers | {"X-Forwarded-For": "192.0.2.9"})
        await trio.sleep(100)
        assert not uninformed.has_ended
        set_members(node.api, monkeypatch, 1, 2)
        await trio.sleep(65)
        assert uninformed.events[-1].final
        assert not informed.has_ended
        assert not proxied.has_ended


async def test_invalid_stream_parameters_are_refused(autojump_clock):
    async with open_node() as node:
        for parameters in ({"stream": 1801}, {"stream": "nan"}, {"host": "a/b"}):
            assert (await node.open_stream(node.api.token(), **parameters)).status == 400


async def test_host_is_connected_only_through_a_token_with_which_it_has_reported(autojump_clock):
    async with open_node() as node:
        headers = node.api.token()
        (await node.client.post("/api/v1/certificate/report", json={"host": "web"}, headers=headers)).raise_for_status()
        presence = node.api.services.hosts.streams.presence
        await node.open_stream(node.api.token(Scope.READ), host="web")
        await trio.sleep(60)
        assert not presence.build_connected_check()("alice/web")
        await node.open_stream(headers | {"X-Forwarded-For": "192.0.2.9"}, host="web", stream=1800)  # the last request
        await trio.sleep(640)
        assert presence.build_connected_check()("alice/web")
        await trio.sleep(60)
        assert not presence.build_connected_check()("alice/web")


@pytest.mark.exhaustive
async def test_list_version_identifies_everything_that_an_agent_reads_from_the_list(autojump_clock):
    rng = random.Random(0)
    lists_by_version = {}
    async with open_api() as api:
        state = api.harness.state
        headers = api.token()
        access = state.tokens.get("t-alice-").read_access
        template = Certificate(owner="alice", issuer="test", quoted_csr=encode_quoted_text("csr"))
        for _ in range(150):
            certificate = replace(
                template, domain=rng.choice("ab"), fingerprint=rng.choice("fg"), revoked_at=rng.choice([0, 0, 1])
            )
            renewal = RenewalState(leaf=rng.choice("fg"), cause=rng.choice(["", REFUSED_KEY]))
            table, record = rng.choice([(state.certificates, certificate), (state.renewals, renewal)])
            if rng.random() < 0.2:
                table.remove(certificate.key)
            else:
                table.put(certificate.key, record)
            response = await api.client.get(LIST, headers=headers)
            listed = [ListedCertificate.of(entry) for entry in await response.get_json()]
            version = response.headers["List-Version"]
            assert lists_by_version.setdefault(version, listed) == listed
            restarted_node = CertificateLongPoll(state, api.services.clock)
            with restarted_node.subscribed():
                assert restarted_node.get_list_version(access) == version
        assert "List-Version" not in (await api.client.get(f"{LIST}?limit=1", headers=headers)).headers


@pytest.mark.exhaustive
@pytest.mark.parametrize("waiting", [{"stream": 600}, {"stream": 0, "wait": 50}])
async def test_watched_certificates_are_limited_per_owner(monkeypatch, autojump_clock, waiting):
    monkeypatch.setattr("acme_manager.server.http_server.listener.capacity._MAX_WATCHED_CERTIFICATES_PER_OWNER", 3)
    async with open_node() as node:
        alice = node.api.token()
        first = await node.open_stream(alice, certificate=["a", "b"], **waiting)
        assert (await node.open_stream(alice, certificate=["c", "d"], **waiting)).status == 503
        assert (await node.open_stream(alice, certificate=["c"])).events
        assert (await node.open_stream(alice)).events
        assert (await node.open_stream(node.api.token(username="bob"), certificate=["c", "d"])).events
        first.scope.cancel()
        await trio.sleep(60)
        assert (await node.open_stream(alice, certificate=["c", "d"])).events


async def test_watched_certificates_are_limited_across_owners(monkeypatch, autojump_clock):
    monkeypatch.setattr("acme_manager.server.http_server.listener.capacity._MAX_WATCHED_CERTIFICATES_PER_NODE", 200)
    names = [f"c{number}" for number in range(200)]
    async with open_node() as node:
        bob = node.api.token(username="bob")
        first = await node.open_stream(node.api.token(), certificate=names)
        assert (await node.open_stream(bob, certificate=names[:101])).status == 503
        assert (await node.open_stream(bob, certificate=names[:5])).events
        first.scope.cancel()
        await trio.sleep(60)
        assert (await node.open_stream(bob, certificate=names[:101])).events
