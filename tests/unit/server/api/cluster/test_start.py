"""Tests the first responses after a restart of the whole cluster."""

from __future__ import annotations

from functools import partial

import httpx
import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from acme_manager.common.ports.storage import VersionedValue
from acme_manager.server.http_server.requests.request import HOP_HEADER
from tests.fakes.storage import MemoryStorage
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import Follower, open_server
from tests.unit.server.services.harness import FixedClock, certificate_params, open_harness, token_params

METADATA = "/api/v1/certificate/metadata"


class SlowStorage(MemoryStorage):
    """A storage that takes a second to read each certificate."""

    async def get(self, key: str, version: int | None = None) -> VersionedValue:
        if key.startswith(("certificates/alice/", "certificates/bob/")):
            await trio.sleep(1)
        return await super().get(key, version)


@pytest.mark.exhaustive
async def test_waiting_owners_are_served_before_loading_completes(autojump_clock: MockClock) -> None:
    storage, owners = SlowStorage(FixedClock()), {"alice": 40, "bob": 20, "carol": 0}
    async with open_harness(storage) as harness:
        bearers = {}
        for owner, count in owners.items():
            _, bearers[owner] = await harness.tokens.create_token(token_params(username=owner))
            token = next(candidate for _, candidate in harness.state.tokens.items() if candidate.username == owner)
            for number in range(count):
                await harness.certificates.request(token, certificate_params(name=f"n{number}"))
    async with open_api(storage=storage, load=False) as api, trio.open_nursery() as nursery:
        responses: dict[str, tuple[int, float]] = {}

        async def ask(who: str, headers: dict[str, str], path: str = METADATA) -> None:
            response = await api.client.get(path, headers=headers)
            responses[who] = response.status_code, trio.current_time()
            if path == METADATA:
                assert len(await response.get_json()) == owners[who]

        async def lead() -> None:
            await api.harness.reconciler.take_over_as_leader()
            api.harness.state.announce_load_complete(api.harness.cluster.get_latest_stamp())

        nursery.start_soon(api.harness.state.wait_until_caught_up, api.harness.cluster)
        for owner in ("bob", "carol"):
            nursery.start_soon(ask, owner, {"Authorization": f"Bearer {bearers[owner]}"})
        nursery.start_soon(ask, "administrator", ADMIN, "/api/v1/token")
        await wait_all_tasks_blocked()
        began = trio.current_time()
        nursery.start_soon(lead)
        await api.harness.state.loaded.wait()
        read = trio.current_time()
        await wait_all_tasks_blocked()
        assert [status for status, _ in responses.values()] == [200] * 3
        assert responses["carol"][1] == began
        assert responses["bob"][1] < read == responses["administrator"][1]


async def test_follower_without_certificates_forwards_owner_reads() -> None:
    async with (
        open_server() as leader,
        open_server(replaced={"cluster": (cluster := Follower())}, load=False) as starting,
        leader.client(headers=leader.api.token()) as there,
        starting.client(headers=leader.api.token()) as here,
        trio.open_nursery() as nursery,
    ):
        responses: dict[str, httpx.Response] = {}

        async def ask(who: str, **headers: str) -> None:
            responses[who] = await here.get(METADATA, headers=headers)

        await there.post("/api/v1/certificate", json={"domain": "a.example", "issuer": "test"})
        state = starting.api.harness.state
        nursery.start_soon(state.wait_until_caught_up, starting.api.harness.cluster)
        async with trio.open_nursery() as asking:
            asking.start_soon(partial(ask, "node", **{HOP_HEADER: "node-c"}))
            async with trio.open_nursery() as waiting:
                waiting.start_soon(ask, "agent")
                cluster.url = leader.url
            assert [certificate["domain"] for certificate in responses["agent"].json()] == ["a.example"]
            state.loaded.set()
        # A request that was already forwarded is not forwarded again, and this node does not know the token.
        assert responses["node"].json()["type"] == "/problems/state-not-current"
        nursery.cancel_scope.cancel()
