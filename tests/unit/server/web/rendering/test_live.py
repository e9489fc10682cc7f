"""The event stream that updates open pages, tested over a real connection."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

import attrs
import pytest
import trio
from trio.testing import MockClock

from acme_manager.server.asgi import SECURITY_HEADERS
from acme_manager.server.http_server.listener.hypercorn_connection import ConnectionTimeouts
from acme_manager.server.services.activity.signals import TOPICS
from acme_manager.server.web.rendering import live
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import SOON, Server, open_server
from tests.unit.server.services.monitoring.catalogue.harness import certificate


@attrs.define
class Stream:
    """Reads a stream event by event, as the event's ID and its topics."""

    connection: trio.SocketStream
    received: bytes = b""

    async def until(self, words: bytes) -> str:
        """Return all events up to the expected one, or all events if the server closes the stream first."""
        while words not in self.received:
            more = await self.connection.receive_some()
            if not more:
                break
            self.received += more
        before, _, self.received = self.received.partition(words)
        return before.decode("latin-1")

    async def next(self) -> tuple[str, str]:
        event = await self.until(b"\n\n")
        if "data: " not in event:
            return "", "the end"
        return event.partition("id: ")[2].partition("\n")[0], event.partition("data: ")[2]


@asynccontextmanager
async def following(server: Server, headers: Mapping[str, str], query: str = "") -> AsyncIterator[Stream]:
    with trio.fail_after(SOON):
        async with await server.connect() as connection:
            head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
            request = f"GET /ui/events{query} HTTP/1.1\r\nHost: here\r\n{head}\r\n"
            await connection.send_all(request.encode("latin-1"))
            stream = Stream(connection)
            head = (await stream.until(b"\r\n\r\n")).lower()
            assert head.startswith("http/1.1 200")
            assert "content-type: text/event-stream" in head
            assert not [one for one in SECURITY_HEADERS.items() if f"{one[0]}: {one[1]}".lower() not in head]
            await stream.until(b"retry: 500\n\n")
            yield stream


async def streams_end() -> None:
    """Wait until all stream slots are free."""
    with trio.fail_after(SOON):
        while live._open_streams.borrowed_tokens:  # noqa: ASYNC110 the server has no event for this
            await trio.sleep(0.01)


async def test_change_is_streamed_only_to_affected_users() -> None:
    async with open_server() as server:
        signals, state = server.api.services.activity.signals, server.api.harness.state
        alice, bob = server.api.token(), server.api.token(username="bob")
        async with following(server, ADMIN) as admin, following(server, alice) as hers, following(server, bob) as his:
            state.publish_certificate(certificate("a.example", "bob"))
            assert (await admin.next())[1] == (await his.next())[1] == "certificates"
            signals.announce_change("cluster")
            assert (await hers.next())[1] == "cluster"  # the earlier change belonged to another owner
            assert (await admin.next())[1] == "cluster"


async def test_restricted_viewer_gets_events_only_for_visible_certificates() -> None:
    async with open_server() as server:
        signals, state = server.api.services.activity.signals, server.api.harness.state
        state.publish_certificate(certificate("a.example", "alice"))
        limited = server.api.token(domains=("a.*",), limits_reading=True)
        async with following(server, limited) as stream:
            for hidden, seen in (
                (
                    lambda: state.publish_certificate(certificate("b.example", "alice")),
                    lambda: state.unpublish_certificate("alice/le/a.example"),
                ),
                (
                    lambda: state.unpublish_certificate("alice/le/b.example"),
                    lambda: state.publish_certificate(certificate("a.example", "alice")),
                ),
            ):
                hidden()
                signals.announce_change("cluster")
                assert (await stream.next())[1] == "cluster"
                seen()
                assert (await stream.next())[1] == "certificates"


async def test_reconnecting_browser_gets_missed_events() -> None:
    async with open_server() as server:
        signals, epoch = server.api.services.activity.signals, server.api.services.activity.signals.epoch
        cursor = signals.cursor
        signals.announce_change("issuers")
        for query, headers in (("", {"Last-Event-ID": cursor}), (f"?after={cursor}", {})):
            async with following(server, ADMIN | headers, query) as stream:
                assert (await stream.next())[1] == "issuers"
        everything = " ".join(sorted(TOPICS))
        for unknown in ("another-5", f"{epoch}-", f"{epoch}--1", f"{epoch}-{'9' * 5000}", f"{epoch}-x", "\u00e9", "x"):
            async with following(server, ADMIN | {"Last-Event-ID": unknown}) as stream:
                assert (await stream.next())[1] == everything, unknown


async def test_graceful_shutdown_closes_streams_immediately() -> None:
    async with (
        open_server(ConnectionTimeouts(drain=60)) as server,
        following(server, ADMIN) as stream,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(server.api.services.activity.signals.close_when, server.stopping)
        server.stopping.set()
        assert (await stream.next())[1] == "the end"
        await server.stopped.wait()


async def test_disconnect_frees_slot_and_excess_streams_must_retry() -> None:
    async with open_server() as server:
        for _ in range(3):
            async with following(server, ADMIN):
                assert live._open_streams.borrowed_tokens == 1
            await streams_end()
        many, live._open_streams.total_tokens = live._open_streams.total_tokens, 1
        try:
            async with following(server, ADMIN), server.client() as client:
                refused = await client.get("/ui/events", headers=ADMIN)
                assert (refused.status_code, refused.headers["Retry-After"]) == (503, "10")
            await streams_end()
            async with following(server, ADMIN):
                pass
        finally:
            live._open_streams.total_tokens = many
        await streams_end()


async def test_one_owner_cannot_use_all_stream_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live, "_MAX_STREAMS_PER_OWNER", 1)
    async with open_server() as server, server.client() as client:
        alice, bob = server.api.token(), server.api.token(username="bob")
        async with following(server, alice), following(server, bob), following(server, ADMIN), following(server, ADMIN):
            assert (await client.get("/ui/events", headers=alice)).status_code == 503
        await streams_end()
        async with following(server, alice):
            pass
    await streams_end()


@pytest.mark.exhaustive
async def test_anonymous_users_get_no_stream_and_head_uses_no_slot() -> None:
    async with open_server() as server, server.client() as client:
        response = await client.get("/ui/events", headers={"Accept": "text/event-stream"})
        assert (response.status_code, response.headers["Location"]) == (303, "login?next=events")
        with trio.fail_after(SOON):
            assert (await client.head("/ui/events", headers=ADMIN)).status_code == 200
        await streams_end()


@pytest.mark.exhaustive
async def test_stream_sends_keepalives_and_ends_automatically(autojump_clock: MockClock) -> None:
    async with open_api() as api:
        said = [
            piece
            async for piece in live._generate_event_stream(
                api.services.activity.signals, None, None, 10**18, lambda: False
            )
        ]
    assert said == [b"retry: 500\n\n", *[b": still here\n\n"] * 4]
