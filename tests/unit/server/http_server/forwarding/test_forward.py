from __future__ import annotations

import gzip
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import attrs
import httpx
import pytest
import structlog.testing
import trio
import trio.testing
import trustme
from quart import Response

from acme_manager.common.config.model import ApiKey, CommonConfig, Flags
from acme_manager.common.errors import (
    ClusterNotReady,
    NoQuorum,
    NotLeader,
    OutcomeUnknown,
    RateLimited,
    StorageUnavailable,
    WrongStorage,
)
from acme_manager.domain.access.token import hash_secret
from acme_manager.server.http_server.app import ApiLimits
from acme_manager.server.http_server.forwarding import held_requests
from acme_manager.server.http_server.forwarding.forward import FORWARDER_EXTENSION, ForwardingTimeouts
from acme_manager.server.http_server.forwarding.leader_client import send_to_leader
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from tests.support.tls import authority, self_signed, server_files
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import SOON, Follower, Recorder, Server, open_server, serving

BODY = {"domain": "a.example", "issuer": "test"}
QUICK = 0.3  # seconds; the limit under test
NOWHERE = "http://127.0.0.1:1"
IMPATIENT = ForwardingTimeouts(leader_election=QUICK, retry_delay=0.02)


@attrs.frozen
class Pair:
    """A follower and its leader."""

    follower: Server
    cluster: Follower
    leader: Server


@asynccontextmanager
async def pair(waits: ForwardingTimeouts | None = None, **leader: Any) -> AsyncIterator[Pair]:
    async with (
        open_server(**leader) as second,
        open_server(replaced={"cluster": (cluster := Follower(second.url))}, waits=waits) as first,
    ):
        yield Pair(first, cluster, second)


@asynccontextmanager
async def follower(cluster: Follower, **options: Any) -> AsyncIterator[httpx.AsyncClient]:
    async with open_server(replaced={"cluster": cluster}, **options) as server, server.client() as client:
        yield client


def are_responses_equal(first: httpx.Response, other: httpx.Response) -> bool:
    """Return True if two responses are equal apart from their per-request headers."""
    differing = {"date", "x-request-id", "x-acme-manager-stamp"}
    headers = [
        sorted(item for item in response.headers.multi_items() if item[0] not in differing)
        for response in (first, other)
    ]
    return first.status_code == other.status_code and headers[0] == headers[1] and first.content == other.content


@pytest.mark.exhaustive
async def test_writes_are_forwarded_and_reads_are_local() -> None:
    async with pair() as nodes, nodes.follower.client() as client:
        bearer = nodes.leader.api.token()
        created = await client.post("/api/v1/certificate", json=BODY, headers=bearer)
        assert (created.status_code, created.json()["domain"], created.headers["Owner"]) == (201, "a.example", "alice")
        changed = await client.put("/api/v1/certificate", json={**BODY, "labels": "a=b"}, headers=bearer)
        assert (changed.status_code, changed.json()["labels"]) == (200, "a=b")
        leader_certificates = nodes.leader.api.harness.state.certificates
        assert [key for key, _ in leader_certificates.items()] == ["alice/test/a.example"]
        assert len(nodes.follower.api.harness.state.certificates) == 0

        assert (await client.delete("/api/v1/certificate/test/a.example", headers=bearer)).status_code == 204
        assert len(leader_certificates) == 0
        named = await client.post("/api/v1/certificate", json={**BODY, "name": "web"}, headers=bearer)
        assert named.status_code == 201
        assert (await client.delete("/api/v1/certificate/web?revoke=true", headers=bearer)).status_code == 204
        assert len(nodes.leader.api.harness.ca.revoked) == 1

        token_response = await client.post("/api/v1/token", json={"username": "bob", "scope": ["read"]}, headers=ADMIN)
        id = token_response.json()["id"]
        assert token_response.status_code == 201
        replaced = await client.put(
            "/api/v1/token", json={"id": id, "username": "bob", "scope": ["read"]}, headers=ADMIN
        )
        assert (replaced.status_code, replaced.json()["token"] == token_response.json()["token"]) == (200, False)
        assert nodes.leader.api.harness.state.tokens.get(id) is not None
        assert (await client.get(f"/api/v1/token/{id}", headers=ADMIN)).status_code == 404
        assert (await client.delete(f"/api/v1/token/{id}", headers=ADMIN)).status_code == 204
        assert nodes.leader.api.harness.state.tokens.get(id) is None


@pytest.mark.exhaustive
async def test_an_api_key_must_be_valid_on_both_the_follower_and_the_leader() -> None:
    common_config = CommonConfig(api_keys=(ApiKey(hash=hash_secret("new"), purpose="Anna"),))
    outdated = CommonConfig(api_keys=(ApiKey(hash=hash_secret("old"), purpose="Anna"),))
    old_key = {"X-API-Key": "old"}
    async with open_server(common=outdated) as leader, follower(Follower(leader.url), common=common_config) as client:
        token_params = {"username": "alice", "scope": ["read"]}
        response = await client.post("/api/v1/token", json=token_params, headers={"X-API-Key": "new"})
        assert (response.status_code, "give all nodes the same" in response.text) == (401, True)
        response = await client.post("/api/v1/token", json=token_params, headers={"X-API-Key": "wrong"})
        assert "API Key not valid" in response.text
        for headers in (old_key, old_key | leader.api.token()):
            response = await client.post("/api/v1/token", json=token_params, headers=headers)
            assert (response.status_code, response.json()["type"]) == (401, "/problems/not-authenticated")


async def test_reads_need_no_leader() -> None:
    async with open_server(replaced={"cluster": Follower(NOWHERE)}) as server, server.client() as client:
        bearer = server.api.token()
        for path in ("/api/v1/certificate/metadata", "/api/v1/token/self", "/health", "/ready"):
            assert (await client.get(path, headers=bearer)).status_code == 200
        assert (await client.get("/api/v1/certificate/web", headers=bearer)).status_code == 404
        assert (await client.get("/api/v1/token", headers=ADMIN)).status_code == 200
        assert (await client.get("/.well-known/acme-challenge/x")).status_code == 404


@pytest.mark.exhaustive
async def test_response_is_identical_on_every_node() -> None:
    async with pair() as nodes, nodes.follower.client() as here, nodes.leader.client() as there:
        bearer = nodes.leader.api.token(username="zoé")
        assert (await there.post("/api/v1/certificate", json=BODY, headers=bearer)).status_code == 201
        calls: list[tuple[str, str, dict[str, Any]]] = [
            ("POST", "/api/v1/certificate", {"json": BODY, "headers": bearer}),
            ("PUT", "/api/v1/certificate", {"json": BODY, "headers": bearer}),
            ("POST", "/api/v1/certificate", {"content": b"nonsense", "headers": bearer}),
            ("POST", "/api/v1/certificate", {"json": BODY}),
            ("POST", "/api/v1/certificate", {"json": BODY, "headers": ADMIN}),
            ("DELETE", "/api/v1/certificate/none", {"headers": bearer}),
            ("POST", "/api/v1/token", {"json": {"domain": 7}, "headers": {"X-API-Key": "wrong"}}),
            ("POST", "/ring", {"data": {"forget": "node-9"}, "headers": ADMIN}),
        ]
        id = {"X-Request-ID": "same"}
        for method, path, options in calls:
            options["headers"] = {**options.get("headers", {}), **id}
            assert are_responses_equal(
                await here.request(method, path, **options), await there.request(method, path, **options)
            )


async def test_leader_retry_after_is_passed_through() -> None:
    class Limited:
        async def request(self, *_: Any) -> None:
            raise RateLimited("3 of 3 requests used", 41.2)

    async with pair(replaced={"certificates.actions": Limited()}) as nodes, nodes.follower.client() as client:
        response = await client.post("/api/v1/certificate", json=BODY, headers=nodes.leader.api.token())
        assert (response.status_code, response.headers["Retry-After"]) == (429, "42")
        assert response.headers["Content-Type"] == "application/problem+json"
        assert response.json()["detail"] == "3 of 3 requests used"


async def test_request_is_forwarded_unchanged() -> None:
    recorder = Recorder()
    async with serving(recorder.app) as leader, open_server(replaced={"cluster": Follower(leader.url)}) as server:
        body = b'{"revoke":' + b" " * 900_000 + b'"true"}'
        target = b"/api/v1/certificate/a%2Eb%20c/%C3%A9?revoke=true&name=%20&&reason"
        head = (
            b"DELETE %b HTTP/1.1\r\nHost: public.example\r\nAuthorization: Bearer abc\r\n"
            b"X-Twice: 1\r\nX-Twice: \xe9\r\n"
            b"X-Request-ID: r1\r\nX-Forwarded-For: 203.0.113.9\r\nConnection: keep-alive, X-Private\r\nX-Private: p\r\n"
            b"X-Acme-Manager-Stamp: forged\r\nX-Acme-Manager-Deadline: 33\r\nTE: trailers\r\nExpect: 100-continue\r\n"
            b"Content-Length: %d\r\n\r\n"
        )
        stream = await server.connect()
        await stream.send_all(head % (target, len(body)) + body)
        with trio.fail_after(SOON):
            received = b""
            while b"HTTP/1.1 200" not in received:
                received += await stream.receive_some(65536)
        (scope,) = recorder.scopes
        path, _, query = target.partition(b"?")
        assert (scope["method"], scope["raw_path"], scope["query_string"]) == ("DELETE", path, query)
        assert recorder.bodies == [body]
        assert recorder.headers("Authorization") == [b"Bearer abc"]
        assert recorder.headers("X-Twice") == [b"1", b"\xe9"]
        assert recorder.headers("X-Request-ID") == [b"r1"]
        assert recorder.headers("X-Forwarded-For") == [b"203.0.113.9, 127.0.0.1"]
        assert recorder.headers("Host") == [leader.address.encode()]
        assert recorder.headers("X-Acme-Manager-Hop") == [b"node-a"]
        assert 30 < float(recorder.headers("X-Acme-Manager-Deadline")[0]) <= 33
        for dropped in ("X-Private", "TE", "Expect", "Connection", "X-Acme-Manager-Stamp"):
            assert recorder.headers(dropped) == []


async def test_response_is_relayed_unchanged() -> None:
    packed = gzip.compress(b"x" * 200_000)

    async def give() -> Response:
        response = Response(packed, 418, content_type="x/y; z=1")
        response.headers.add("Content-Encoding", "gzip")
        response.headers.add("Retry-After", "7")
        response.headers.add("Owner", "zoé")
        response.headers.add("Set-Cookie", "a=1")
        response.headers.add("Set-Cookie", "b=2")
        response.headers.add("Connection", "close, X-Private")
        response.headers.add("X-Private", "p")
        return response

    async with serving(Recorder(give).app) as leader, follower(Follower(leader.url)) as client:
        async with client.stream("POST", "/api/v1/token", content=b"") as relayed:
            raw = b"".join([part async for part in relayed.aiter_raw()])
        assert (relayed.status_code, raw) == (418, packed)
        assert [relayed.headers[name] for name in ("Content-Type", "Retry-After", "Content-Encoding")] == [
            "x/y; z=1", "7", "gzip",
        ]  # fmt: skip
        assert relayed.headers.get_list("Set-Cookie") == ["a=1", "b=2"]
        assert dict(relayed.headers.raw)[b"owner"].decode() == "zoé"
        assert len(relayed.headers.get_list("Date")) == 1
        assert "X-Private" not in relayed.headers


@pytest.mark.exhaustive
async def test_http2_request_is_forwarded() -> None:
    async with pair() as nodes, nodes.follower.client(http1=False, http2=True) as client:
        response = await client.post("/api/v1/certificate", json=BODY, headers=nodes.leader.api.token())
        assert (response.http_version, response.status_code) == ("HTTP/2", 201)


@pytest.mark.exhaustive
async def test_many_writes_share_the_connections() -> None:
    async with pair() as nodes, nodes.follower.client() as client:
        bearer = nodes.leader.api.token()
        statuses: list[int] = []

        async def write(number: int) -> None:
            body = {**BODY, "domain": f"n{number}.example"}
            statuses.append((await client.post("/api/v1/certificate", json=body, headers=bearer)).status_code)

        async with trio.open_nursery() as nursery:
            for number in range(40):
                nursery.start_soon(write, number)
        assert statuses == [201] * 40


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("status", "text"), [(405, ""), (404, '{"title":"There is nothing at this address"}'), (404, "no such token")]
)
async def test_route_unknown_to_older_leader_requires_upgrade(status: int, text: str) -> None:
    async def give() -> Response:
        return Response(text, status)

    async with serving(Recorder(give).app) as leader, follower(Follower(leader.url)) as client:
        response = await client.post("/api/v1/operations/move", json={}, headers=ADMIN)
    if "token" in text:
        assert (response.status_code, response.text) == (status, text)
    else:
        assert (response.status_code, response.headers["Retry-After"]) == (503, "60")
        assert "'node-b' does not support this request" in response.json()["detail"]


async def test_oversized_body_is_rejected_before_forwarding() -> None:
    recorder = Recorder()
    async with (
        serving(recorder.app) as leader,
        follower(Follower(leader.url), settings=ApiLimits(max_body=1000)) as client,
    ):
        assert (await client.post("/api/v1/token", content=b"x" * 1001)).status_code == 413
        assert (await client.post("/api/v1/token", content=b"x" * 1000)).status_code == 200
        assert [len(body) for body in recorder.bodies] == [1000]


async def test_client_disconnect_propagates_to_leader() -> None:
    started, cancelled = trio.Event(), trio.Event()

    async def hang() -> Response:
        started.set()
        try:
            await trio.sleep_forever()
        finally:
            cancelled.set()

    async with serving(Recorder(hang).app) as leader, open_server(replaced={"cluster": Follower(leader.url)}) as server:
        stream = await server.connect()
        await stream.send_all(b"DELETE /api/v1/token/x HTTP/1.1\r\nHost: x\r\n\r\n")
        with trio.fail_after(SOON):
            await started.wait()
            await stream.aclose()
            await cancelled.wait()


@pytest.mark.exhaustive
async def test_forwarding_loop_stops_after_one_hop() -> None:
    first, second = Follower(), Follower()
    async with (
        open_server(replaced={"cluster": second}, waits=IMPATIENT) as other,
        open_server(replaced={"cluster": first}, waits=IMPATIENT) as server,
        server.client() as client,
    ):
        first.url, second.url = other.url, server.url
        response = await client.post("/api/v1/token", json={}, headers=ADMIN)
        assert (response.status_code, response.json()["type"]) == (503, "/problems/not-leader")
        assert response.json()["detail"] == "'node-b' is no longer the leader: retry in a few seconds"
        assert "Retry-After" in response.headers
        marked = await client.post("/api/v1/token", json={}, headers={**ADMIN, "X-Acme-Manager-Hop": "node-z"})
        assert (marked.status_code, marked.headers["X-Acme-Manager-Hop"]) == (503, "refused")
        hops = {"method": "POST", "path": "/api/v1/token", "status_code": "503"}
        before = other.api.served("acme_manager_http_requests_total", **hops)
        assert before is not None
        assert server.api.served("acme_manager_http_requests_total", **hops) == 2  # no request was forwarded back


@pytest.mark.parametrize(
    ("write_error", "type"),
    [
        (NoQuorum("1 of 3 voters in reach, 2 needed", 7), "no-quorum"),
        (ClusterNotReady("the members to join do not answer", 7), "ring-not-ready"),
    ],
)
async def test_write_during_long_outage_fails_immediately_with_reason(write_error: Any, type: str) -> None:
    async with follower(Follower(write_error=write_error), waits=ForwardingTimeouts(leader_election=3600)) as client:
        response = await client.post("/api/v1/certificate", json=BODY)
        assert (response.status_code, response.headers["Retry-After"]) == (503, "7")
        assert (response.json()["type"], response.json()["detail"]) == (f"/problems/{type}", str(write_error))


async def test_node_with_mismatched_storage_rejects_writes_with_reason() -> None:
    async with pair() as nodes, nodes.follower.client() as client:
        nodes.cluster.storage.error = WrongStorage("the storage of this node, A, is not the cluster's, B")
        response = await client.post("/api/v1/certificate", json=BODY, headers=nodes.leader.api.token())
        assert (response.status_code, response.json()["type"]) == (503, "/problems/wrong-storage")
        assert response.json()["detail"] == "the storage of this node, A, is not the cluster's, B"
        assert len(nodes.leader.api.harness.state.certificates) == 0


@pytest.mark.exhaustive
@pytest.mark.parametrize("url", [None, NOWHERE, "ftp://127.0.0.1", "http://[", "nonsense"])
async def test_unreachable_leader_returns_503_after_timeout(url: str | None) -> None:
    async with follower(Follower(url), waits=IMPATIENT) as client:
        began = time.monotonic()
        response = await client.post("/api/v1/certificate", json=BODY)
        assert (response.status_code, response.json()["type"]) == (503, "/problems/not-leader")
        assert int(response.headers["Retry-After"]) >= 1
        assert response.json()["nothing_changed"] is True
        assert QUICK <= time.monotonic() - began < SOON
        assert ("no node leads" if url is None else "node-b") in response.json()["detail"]


@pytest.mark.exhaustive
async def test_a_write_waits_for_the_next_leader() -> None:
    cluster = Follower(NOWHERE)
    async with open_server() as leader, follower(cluster, waits=ForwardingTimeouts(leader_election=3600)) as client:
        bearer = leader.api.token()

        async def elect() -> None:
            await trio.sleep(QUICK)
            cluster.url = None
            await trio.sleep(QUICK)
            cluster.url = leader.url

        async with trio.open_nursery() as nursery:
            nursery.start_soon(elect)
            response = await client.post("/api/v1/certificate", json=BODY, headers=bearer)
        assert response.status_code == 201


@pytest.mark.exhaustive
async def test_a_write_waits_as_long_as_the_lease_of_a_silent_leader_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Follower(NOWHERE)
    async with open_server() as silent, open_server() as leader, follower(cluster, waits=IMPATIENT) as client:
        cluster.url = silent.url  # accepts connections, and would refuse the token
        monkeypatch.setattr(Follower, "is_leader_silent", lambda _cluster: cluster.url == silent.url)
        bearer = leader.api.token()

        async def elect() -> None:
            await trio.sleep(3 * QUICK)
            cluster.url = leader.url

        async with trio.open_nursery() as nursery:
            nursery.start_soon(elect)
            response = await client.post("/api/v1/certificate", json=BODY, headers=bearer)
        assert response.status_code == 201


async def test_the_next_leader_may_be_this_node_itself() -> None:
    cluster = Follower(NOWHERE)
    async with (
        open_server(replaced={"cluster": cluster}, waits=ForwardingTimeouts(leader_election=3600)) as server,
        server.client() as client,
    ):
        bearer = server.api.token()

        async def elect() -> None:
            await trio.sleep(QUICK)
            cluster.leading = True

        async with trio.open_nursery() as nursery:
            nursery.start_soon(elect)
            response = await client.post("/api/v1/certificate", json=BODY, headers=bearer)
        assert (response.status_code, response.json()["domain"]) == (201, "a.example")


async def test_leader_disconnect_after_request_reports_unknown_outcome() -> None:
    request_count = 0

    async def take(stream: trio.SocketStream) -> None:
        nonlocal request_count
        request_count += 1
        async with stream:
            await stream.receive_some(65536)

    async with trio.open_nursery() as nursery:
        (listener,) = await nursery.start(partial(trio.serve_tcp, take, 0, host="127.0.0.1"))
        port = listener.socket.getsockname()[1]
        async with follower(Follower(f"http://127.0.0.1:{port}")) as client:
            response = await client.post("/api/v1/certificate", json=BODY)
        assert (response.status_code, response.json()["type"]) == (503, "/problems/outcome-unknown")
        assert "send the request again" in response.json()["detail"]
        assert "nothing_changed" not in response.json()
        assert request_count == 1
        nursery.cancel_scope.cancel()


async def test_wait_for_unresponsive_leader_ends_on_leader_change() -> None:
    cluster, started = Follower(), trio.Event()

    async def hang() -> Response:
        started.set()
        await trio.sleep_forever()
        raise AssertionError

    async with (
        serving(Recorder(hang).app) as leader,
        follower(cluster, waits=ForwardingTimeouts(takeover=QUICK)) as client,
    ):
        cluster.url = leader.url

        async def take_over() -> None:
            await started.wait()
            cluster.leader_name = "node-c"

        with trio.fail_after(SOON):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(take_over)
                response = await client.post("/api/v1/certificate", json=BODY)
        assert (response.status_code, response.json()["type"]) == (503, "/problems/outcome-unknown")
        assert "'node-b' stopped being the leader before it responded" in response.json()["detail"]


async def test_stale_connections_are_not_reused_after_leader_restart() -> None:
    cluster, first, second = Follower(), Recorder(), Recorder()
    async with follower(cluster) as client:
        async with serving(first.app) as leader:
            cluster.url = leader.url
            assert (await client.post("/api/v1/token")).status_code == 200
        async with serving(second.app, Flags(listen_address=leader.address)):
            assert (await client.post("/api/v1/token")).status_code == 200
        assert (len(first.scopes), len(second.scopes)) == (1, 1)


class HangingCertificateService:
    """A certificate service whose requests never finish."""

    async def request(self, *_: Any) -> None:
        await trio.sleep_forever()


@pytest.mark.exhaustive
async def test_leader_honors_caller_deadline() -> None:
    async with pair(replaced={"certificates.actions": HangingCertificateService()}) as nodes:
        headers = {**nodes.leader.api.token(), "X-Acme-Manager-Deadline": str(QUICK)}
        for node in (nodes.follower, nodes.leader):
            async with node.client() as client:
                response = await client.post("/api/v1/certificate", json=BODY, headers=headers)
                assert (response.status_code, response.json()["type"]) == (504, "/problems/too-slow")
                assert response.json()["owner"] == "alice"  # the response comes from the leader


async def test_forwarding_times_out_when_leader_misses_deadline() -> None:
    async def hang() -> Response:
        await trio.sleep_forever()
        raise AssertionError

    waits = ForwardingTimeouts(response=QUICK, grace=QUICK)
    async with serving(Recorder(hang).app) as leader, follower(Follower(leader.url), waits=waits) as client:
        response = await client.post("/api/v1/certificate", json=BODY)
        assert (response.status_code, response.json()["type"]) == (504, "/problems/too-slow")


@pytest.mark.exhaustive
@pytest.mark.parametrize("text", ["", "soon", "0", "-1", "nan", "inf"])
async def test_invalid_deadline_is_rejected(text: str) -> None:
    async with open_server() as server, server.client() as client:
        headers = {**server.api.token(), "X-Acme-Manager-Deadline": text}
        response = await client.post("/api/v1/certificate", json=BODY, headers=headers)
        assert response.status_code == 400
        assert "X-Acme-Manager-Deadline must be a number of seconds above 0" in response.json()["detail"]


@pytest.mark.exhaustive
async def test_write_response_waits_for_local_replica() -> None:
    async with pair(ForwardingTimeouts(replication=3600)) as nodes, nodes.follower.client() as client:
        nodes.cluster.caught_up = trio.Event()
        bearer = nodes.leader.api.token()
        answers: list[httpx.Response] = []

        async def write() -> None:
            answers.append(await client.post("/api/v1/certificate", json=BODY, headers=bearer))

        with trio.fail_after(SOON):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(write)
                while not nodes.cluster.awaited:  # noqa: ASYNC110 the leader's work is no event
                    await trio.sleep(0.01)
                await trio.sleep(QUICK)
                assert not answers
                nodes.cluster.caught_up.set()
        assert [response.status_code for response in answers] == [201]
        assert nodes.cluster.awaited == [nodes.leader.api.harness.cluster.get_latest_stamp()]
        assert (await client.post("/api/v1/certificate", json=BODY, headers=bearer)).status_code == 409
        assert len(nodes.cluster.awaited) == 1  # nothing was written


async def test_wait_for_lagging_replica_is_bounded() -> None:
    async with pair(ForwardingTimeouts(replication=QUICK)) as nodes, nodes.follower.client() as client:
        nodes.cluster.caught_up = trio.Event()
        with structlog.testing.capture_logs() as lines:
            response = await client.post("/api/v1/certificate", json=BODY, headers=nodes.leader.api.token())
        assert response.status_code == 201
        assert [line["stamp"] for line in lines if "leader's latest write" in line["event"]] == [
            nodes.leader.api.harness.cluster.get_latest_stamp()
        ]


@pytest.mark.exhaustive
async def test_log_names_serving_node_and_omits_secrets() -> None:
    async with pair() as nodes, nodes.follower.client() as client:
        with structlog.testing.capture_logs() as lines:
            bearer = nodes.leader.api.token()
            await client.post("/api/v1/certificate", json=BODY, headers={**bearer, **ADMIN, "X-Request-ID": "r1"})
            nodes.cluster.url = NOWHERE
            await client.delete("/api/v1/certificate/x", headers={**bearer, "X-Acme-Manager-Deadline": "0.2"})
        served = [line for line in lines if line["event"] == "request served" and line["request_id"] == "r1"]
        assert sorted(line.get("passed_to", "") for line in served) == ["", "node-b"]
        assert {line["owner"] for line in served} == {"alice"}
        assert bearer["Authorization"].removeprefix("Bearer ") not in str(lines)
        assert "admin" not in str(lines)


@pytest.mark.parametrize(
    ("error", "kind", "words"),
    [
        (httpx.ConnectError("refused"), NotLeader, "can't be reached: refused"),
        (httpx.ConnectTimeout(""), NotLeader, "can't be reached: the connection attempt timed out"),
        (httpx.PoolTimeout(""), NotLeader, "can't be reached: too many forwarded requests are already in progress"),
        (httpx.WriteTimeout(""), OutcomeUnknown, r"did not respond \(WriteTimeout\)"),
        (httpx.ReadError(""), OutcomeUnknown, r"did not respond \(the connection was lost\)"),
        (httpx.RemoteProtocolError("left"), OutcomeUnknown, r"did not respond \(left\)"),
    ],
)
async def test_errors_distinguish_unknown_outcome_from_unsent_request(
    error: Exception, kind: type[Exception], words: str
) -> None:
    def fail(_request: httpx.Request) -> httpx.Response:
        raise error

    with pytest.raises(kind, match=f"the leader 'node-b' at https://b:1 {words}"):
        await send_to_leader(httpx.MockTransport(fail), httpx.Request("POST", "https://b:1/x"), "node-b")


@pytest.fixture
def flags(tmp_path: Path) -> Flags:
    """Return flags for mutual TLS that admits only the cluster's nodes."""
    files = server_files(tmp_path)
    return Flags(tls_cert_file=str(files.chain), tls_key_file=str(files.key), tls_client_ca_file=str(files.ca))


@pytest.mark.exhaustive
async def test_nodes_authenticate_with_certificates(flags: Flags) -> None:
    async with open_server(flags=flags) as leader:
        assert leader.url.startswith("https://")
        async with open_server(replaced={"cluster": Follower(leader.url)}, flags=flags) as server:
            trust = authority().issue_cert("client.example")
            context = httpx.create_ssl_context(verify=False)
            trust.configure_cert(context)
            async with server.client(verify=context) as client:
                response = await client.post("/api/v1/certificate", json=BODY, headers=leader.api.token())
                assert response.status_code == 201


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "leaf",
    [trustme.CA().issue_cert("127.0.0.1"), authority().issue_cert("elsewhere.example")],
    ids=["of another CA", "for another address"],
)
async def test_request_is_not_forwarded_to_untrusted_leader(
    leaf: trustme.LeafCert, flags: Flags, tmp_path: Path
) -> None:
    leaf.private_key_and_cert_chain_pem.write_to_path(str(tmp_path / "other.pem"))
    other = Flags(tls_cert_file=str(tmp_path / "other.pem"), tls_key_file=str(tmp_path / "other.pem"))
    recorder = Recorder()
    async with serving(recorder.app, other) as leader:
        cluster = Follower(leader.url)
        serve_plainly = attrs.evolve(flags, tls_client_ca_file="")
        for trusting in (flags, serve_plainly):  # the cluster's own CA; the system's
            async with open_server(replaced={"cluster": cluster}, flags=trusting, waits=IMPATIENT) as server:
                context = httpx.create_ssl_context(verify=False)
                authority().issue_cert("client.example").configure_cert(context)
                async with server.client(verify=context) as client:
                    response = await client.post(
                        "/api/v1/certificate", json=BODY, headers={"Authorization": "Bearer x"}
                    )
                assert (response.status_code, response.json()["type"]) == (503, "/problems/not-leader")
                assert "certificate verify failed" in response.json()["detail"]
    assert recorder.scopes == []


@pytest.mark.exhaustive
async def test_forwarding_fails_when_client_certificate_is_rejected(flags: Flags, tmp_path: Path) -> None:
    certificate, key = self_signed(tmp_path)
    stranger = ServerTlsManager(attrs.evolve(flags, tls_cert_file=str(certificate), tls_key_file=str(key)))
    async with (
        open_server(flags=flags) as leader,
        open_api(replaced={"cluster": Follower(leader.url)}, tls=stranger, waits=IMPATIENT) as api,
    ):
        response = await api.client.post("/api/v1/certificate", json=BODY)
        # TLS 1.3 rejects a client after it has sent its request, so the outcome is unknown.
        assert (response.status_code, (await response.get_json())["type"]) == (503, "/problems/outcome-unknown")


async def test_tls_node_never_forwards_over_plain_http(flags: Flags) -> None:
    recorder = Recorder()
    async with serving(recorder.app) as leader:
        serve_plainly = attrs.evolve(flags, tls_client_ca_file="")
        cluster = Follower(leader.url)
        async with (
            open_server(replaced={"cluster": cluster}, flags=serve_plainly, waits=IMPATIENT) as server,
            server.client(verify=False) as client,
        ):
            response = await client.post("/api/v1/certificate", json=BODY)
        assert response.status_code == 503
        assert "without TLS: enable TLS on the leader" in response.json()["detail"]
    assert recorder.scopes == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("error", [NoQuorum("no quorum"), StorageUnavailable("sealed"), ClusterNotReady("joining")])
async def test_write_is_held_while_an_outage_is_short(error: Any) -> None:
    cluster = Follower(write_error=error)
    async with open_server(replaced={"cluster": cluster}, waits=IMPATIENT) as server, server.client() as client:
        bearer = server.api.token()
        forwarder = get_forwarder(server)

        async def end_outage(*, elected: bool) -> None:
            await wait_until_held(forwarder)
            cluster.leading = elected
            cluster.leaderless_seconds = 60

        for elected, status in ((False, 503), (True, 201)):
            cluster.leaderless_seconds = 1
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(end_outage, elected=elected))
                response = await client.post("/api/v1/certificate", json=BODY, headers=bearer)
            assert response.status_code == status
            assert response.json().get("nothing_changed", False) == (not elected)


@pytest.mark.parametrize("error", [NotLeader("the term has ended"), StorageUnavailable("sealed")])
async def test_request_that_a_leader_has_run_is_never_reported_as_without_effect(error: Exception) -> None:
    cluster = Follower(write_error=NoQuorum("no quorum"))
    request = MagicMock(headers={}, received_at=0, attempts_with_possible_effect=0, error_without_effect=None)
    request.read_body_bytes = AsyncMock()
    async with open_server(replaced={"cluster": cluster}, waits=IMPATIENT) as server:
        for is_leading in (True, False):  # the ACME server repeats requests like this
            cluster.leading = is_leading
            with pytest.raises(type(error) if is_leading else NoQuorum):
                await get_forwarder(server).run_on_leader(request, AsyncMock(side_effect=error), lambda: True)
            assert request.error_without_effect is None


async def test_held_writes_are_limited_in_time_and_number(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Follower(write_error=NoQuorum("no quorum"))
    cluster.leaderless_seconds = 1
    async with follower(cluster, waits=ForwardingTimeouts(max_hold=0.05, retry_delay=0.01)) as client:
        assert (await client.post("/api/v1/certificate", json=BODY)).json()["type"] == "/problems/no-quorum"
    monkeypatch.setattr(held_requests, "MAX_HELD_REQUESTS", 0)
    async with follower(cluster) as client:
        assert "Nothing was changed" in (await client.post("/api/v1/certificate", json=BODY)).json()["detail"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("reason", ["handover", "overdue heartbeat"])
async def test_leader_that_is_about_to_step_down_leaves_new_writes_to_its_successor(reason: str) -> None:
    async with pair(IMPATIENT) as nodes, nodes.follower.client() as client:
        nodes.cluster.leading = True
        nodes.cluster.leadership_expiring = reason == "overdue heartbeat"
        forwarder = get_forwarder(nodes.follower)

        async def step_down() -> None:
            async with forwarder.pause_local_writes() if reason == "handover" else nullcontext():
                await wait_until_held(forwarder)
                nodes.cluster.leading = False

        async with trio.open_nursery() as nursery:
            nursery.start_soon(step_down)
            await trio.testing.wait_all_tasks_blocked()
            response = await client.post("/api/v1/certificate", json=BODY, headers=nodes.leader.api.token())
        assert response.status_code == 201
        assert len(nodes.leader.api.harness.state.certificates) == 1


@pytest.mark.parametrize(("write_seconds", "closed_after"), [(3, 3), (100, 20)])
async def test_handover_waits_for_writes_in_progress(
    write_seconds: float, closed_after: float, autojump_clock: trio.testing.MockClock
) -> None:
    gate = held_requests.WriteGate()

    async def write(task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        with gate.track_write():
            task_status.started()
            await trio.sleep(write_seconds)

    async with trio.open_nursery() as nursery:
        await nursery.start(write)
        started_at = trio.current_time()
        async with gate.close(20):
            assert (trio.current_time() - started_at, gate.is_open) == (pytest.approx(closed_after), False)
        assert gate.is_open


def get_forwarder(server: Server) -> Any:
    return server.api.app.extensions[FORWARDER_EXTENSION]


async def wait_until_held(forwarder: Any) -> None:
    with trio.fail_after(SOON):
        while not forwarder._held_requests._count:  # noqa: ASYNC110 the forwarder sets no event
            await trio.sleep(0.005)
