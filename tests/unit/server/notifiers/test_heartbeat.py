"""The heartbeat request, and the responses of Healthchecks and Uptime Kuma."""

from __future__ import annotations

import pytest

from acme_manager.server.notifiers.heartbeat import send_heartbeat
from acme_manager.server.notifiers.send import NotificationFailed
from tests.support.faults import Reply, Request, faulty_server

TARGET = "/api/push/secret-token?status=up&msg=OK&ping="


async def call_monitor(reply: Reply) -> list[str]:
    requests = []

    async def respond(request: Request) -> Reply:
        requests.append(request.line)
        return reply

    async with faulty_server(respond) as monitor:
        await send_heartbeat(monitor.url + TARGET, {})
    return requests


@pytest.mark.parametrize("body", [b"", b"OK", b'{"ok":true}', pytest.param(b"x" * 300_000, id="large")])
async def test_heartbeat_is_one_get_request_for_the_unchanged_url(body):
    assert await call_monitor(Reply(status=200, body=body)) == [f"GET {TARGET}"]


@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        (Reply(status=200, body=b"OK (not found)"), "no check"),
        (Reply(status=200, body=b"OK (rate limited)"), "too often"),
        (Reply(status=404, body=TARGET.encode()), "status 404"),
        (Reply(status=302, headers=((b"Location", b"/login"),)), "status 302"),
        (Reply(status=200, body=b"OK (not found)", cut=2), "the monitor"),
    ],
)
async def test_rejection_is_an_error_without_the_url(reply, reason):
    with pytest.raises(NotificationFailed, match=reason) as failure:
        await call_monitor(reply)
    assert "secret-token" not in str(failure.value)
