"""The agent against a real API: change notifications, server failover and host reports."""

from __future__ import annotations

from functools import partial

import pytest
import trio
from quart import Response
from trio.testing import wait_all_tasks_blocked

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.run.daemon import LongPollTimings, watch_server_for_changes
from acme_manager.agent.server.client import open_server_client
from acme_manager.agent.server.connection import ServerConnectionSettings
from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.server.list_tracker import ServerListTracker
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.certificates.certificate import CertificateId, compute_certificates_digest
from tests.integration.site import eventually
from tests.unit.server.api.socket_server import SOON, Recorder, Server, open_server, serving
from tests.unit.server.services.harness import ALICE, certificate_params

NOBODY = "http://127.0.0.1:1/api/v1"


def access(server: Server, *before: str) -> ServerConnectionSettings:
    bearer = server.api.token()["Authorization"].removeprefix("Bearer ")
    return ServerConnectionSettings(urls=(*before, f"{server.url}/api/v1"), token=bearer)


async def test_change_wakes_the_agent_immediately_while_one_server_is_down() -> None:
    async with open_server() as server, open_server_client(access(server, NOBODY), CommonSection()) as manager:
        tracker, woken = ServerListTracker(), trio.Event()
        await server.api.harness.certificates.request(ALICE, certificate_params())
        tracker.record_list_read(await manager.list_certificates())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                watch_server_for_changes,
                manager.wait_for_certificate_change,
                tracker,
                woken.set,
                LongPollTimings(poll_timeout=5 * SOON),
            )
            await wait_all_tasks_blocked(0.1)
            assert not woken.is_set()
            renewed = await server.api.harness.certificates.renew(CertificateId("alice", "test", "example.com"), "due")
            with trio.fail_after(SOON):  # long before the wait is over
                await woken.wait()
            listed = await manager.list_certificates()
            assert compute_certificates_digest(listed) == server.api.services.activity.changes.get_digest(
                ALICE.read_access
            )
            assert [certificate.fingerprint for certificate in listed] == [renewed.certificate.fingerprint]
            nursery.cancel_scope.cancel(reason="seen")


async def test_a_host_is_shown_as_it_reports_itself() -> None:
    async with open_server() as server, open_server_client(access(server, NOBODY), CommonSection()) as manager:
        await manager.send_host_report({"host": "web1", "certificates": [{"name": "front", "fingerprint": "f"}]})
        assert [
            host.report.host
            for host, _ in server.api.services.hosts.reports.hosts_with_certificate(
                CertificateId("alice", name="front")
            )
        ] == ["web1"]
        with pytest.raises(ServerRejectedRequest, match="'host' must be a name"):
            await manager.send_host_report({"host": ""})


async def test_authorization_and_connection_failures_are_reported() -> None:
    async with open_server() as server:
        for urls, token, expected, message in (
            ((f"{server.url}/api/v1",), "x", ServerRejectedRequest, "invalid token format"),
            ((NOBODY, NOBODY), "x", ServerUnavailable, "no server answered GET /events .*: http:.*Connection refused"),
        ):
            async with open_server_client(ServerConnectionSettings(urls=urls, token=token), CommonSection()) as manager:
                with pytest.raises(expected, match=message):
                    await manager.wait_for_certificate_change("", 1)


async def test_agent_tolerates_the_go_server_without_events() -> None:
    async def answer() -> Response:
        return Response("404 page not found\n", 404, content_type="text/plain; charset=utf-8")

    recorder = Recorder(answer)

    async def has_asked() -> bool:
        return bool(recorder.scopes)

    async with serving(recorder.app) as server:
        async with open_server_client(
            ServerConnectionSettings(urls=(f"{server.url}/api/v1",), token="x"), CommonSection()
        ) as manager:
            intervals = LongPollTimings(first_retry_delay=0.01, max_retry_delay=0.01)
            async with run_in_background(
                partial(
                    watch_server_for_changes,
                    manager.wait_for_certificate_change,
                    ServerListTracker(),
                    lambda: None,
                    intervals,
                )
            ):
                await eventually(has_asked)
                await trio.sleep(0.2)  # after another error, it would have asked again
        assert len(recorder.scopes) == 1
