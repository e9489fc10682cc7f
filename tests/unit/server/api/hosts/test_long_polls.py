from __future__ import annotations

from typing import Any

import httpx
import pytest
import structlog.testing
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import compute_certificates_digest
from acme_manager.server.http_server.listener.hypercorn_connection import ConnectionTimeouts
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.hosts.long_polls import EMPTY_LIST_DIGEST, EVENTS, store_certificate
from tests.unit.server.api.socket_server import SOON, open_server
from tests.unit.server.services.harness import ALICE, certificate_params


async def test_poll_without_digest_returns_current_state_immediately() -> None:
    async with open_api() as api:
        certificate = store_certificate(api, "f")
        store_certificate(api, "g", owner="bob")
        with trio.fail_after(SOON):
            response = await api.client.get(f"{EVENTS}?certificate=", headers=api.token(Scope.DELETE))
        assert await response.get_json() == {
            "digest": compute_certificates_digest([certificate]),
            "changed": True,
            "certificates": [
                {"issuer": "test", "domain": "a.example", "name": "", "fingerprint": "f", "updated_at": 7}
            ],
        }


async def test_digest_matches_metadata_list() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        event = await (await api.client.get(EVENTS, headers=api.token())).get_json()
        assert event["digest"] == compute_certificates_digest(
            api.harness.certificates.list(CertificateAccessFilter("alice"))
        )


async def test_poll_returns_on_change() -> None:
    async with open_api() as api:
        answers: list[Any] = []

        async def poll() -> None:
            response = await api.client.get(f"{EVENTS}?digest={EMPTY_LIST_DIGEST}&wait=300", headers=api.token())
            answers.append(await response.get_json())

        with trio.fail_after(SOON):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(poll)
                await wait_all_tasks_blocked(0.05)
                store_certificate(api, "g", owner="bob")
                await wait_all_tasks_blocked(0.05)
                assert answers == []
                certificate = store_certificate(api, "f")
        assert (answers[0]["digest"], answers[0]["changed"]) == (compute_certificates_digest([certificate]), True)


async def test_poll_times_out_and_wait_is_excluded_from_latency(
    autojump_clock: MockClock,
) -> None:
    async with open_api() as api:
        began = trio.current_time()
        with structlog.testing.capture_logs() as lines:
            for wait in ("", "&wait=0", "&wait=300"):
                response = await api.client.get(f"{EVENTS}?digest={EMPTY_LIST_DIGEST}{wait}", headers=api.token())
                assert await response.get_json() == {"digest": EMPTY_LIST_DIGEST, "changed": False, "certificates": []}
        assert trio.current_time() - began == pytest.approx(325, abs=1)
        assert [line["log_level"] for line in lines if line.get("waited")] == ["debug"] * 2
        name = "acme_manager_http_request_duration_seconds_sum"
        took = api.served(name, method="GET", path=EVENTS)
        assert took is not None
        assert took < 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("wait", ["-1", "301", "soon", "nan", "inf"])
async def test_invalid_wait_error_names_parameter(wait: str) -> None:
    async with open_api() as api:
        response = await api.client.get(f"{EVENTS}?wait={wait}", headers=api.token())
        assert response.status_code == 400
        assert (await response.get_json())["complaints"] == [
            {"field": "wait", "detail": f"'wait' must be a number from 0 to 300, not '{wait}'"}
        ]


async def test_token_revocation_ends_poll() -> None:
    async with open_api() as api:
        statuses: list[int] = []
        headers = api.token()

        async def poll() -> None:
            response = await api.client.get(f"{EVENTS}?digest={EMPTY_LIST_DIGEST}&wait=300", headers=headers)
            statuses.append(response.status_code)

        with trio.fail_after(SOON):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(poll)
                await wait_all_tasks_blocked(0.05)
                for token, _ in list(api.harness.state.tokens.items()):
                    api.harness.state.tokens.remove(token)
        assert statuses == [401]
        assert (await api.client.get(EVENTS)).status_code == 401


@pytest.mark.exhaustive
async def test_long_polls_do_not_delay_shutdown() -> None:
    async with open_server(ConnectionTimeouts(drain=10 * SOON)) as server, trio.open_nursery() as nursery:
        headers, answers = server.api.token(), []
        nursery.start_soon(server.api.services.activity.changes.close_when, server.stopping)
        limits = httpx.Limits(max_connections=None)
        async with server.client(limits=limits) as client, trio.open_nursery() as polls:

            async def poll() -> None:
                response = await client.get(
                    f"{EVENTS}?digest={EMPTY_LIST_DIGEST}&wait=300", headers=headers, timeout=60
                )
                answers.append(response.json()["changed"])

            for _ in range(50):
                polls.start_soon(poll)
            with trio.fail_after(SOON):
                while server.api.served("acme_manager_http_requests_in_flight") != 50:  # noqa: ASYNC110 a metric
                    await trio.sleep(0.01)
            server.stopping.set()
            with trio.fail_after(SOON):
                await server.stopped.wait()
        assert answers == [False] * 50
