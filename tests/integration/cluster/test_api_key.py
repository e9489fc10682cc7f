"""`acme-manager-server api-key` on one node of a cluster, while administrators keep working on all nodes."""

from __future__ import annotations

import io
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import httpx
import pytest
import trio

from acme_manager.server.cli import main as server
from tests.integration.site import case, eventually
from tests.support.cluster import open_cluster
from tests.support.node import API_KEY, Node

Run = Callable[..., Awaitable[str]]


@pytest.fixture(name="run")
def fixture_run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs the command on a node's host and returns its output."""

    async def run(node: Node, *words: str) -> str:
        monkeypatch.setattr("sys.stdin", io.StringIO())
        files = (f"--config-path={node.folder}/config.yml", f"--env-config-path={node.folder}/.env")
        code = await trio.to_thread.run_sync(server.main, ["api-key", *words, *files])
        captured = capsys.readouterr()
        assert code == 0, captured
        return captured.out

    return run


async def opens(node: Node, key: str) -> bool:
    """Return True if a key can read and write. The leader handles the write."""
    async with node.anonymous(**{"X-API-Key": key}) as client:
        read = await client.get("/api/v1/token")
        written = await client.post("/api/v1/token", json={"username": "x", "scope": ["read"], "duration": "1h"})
    assert {read.status_code, written.status_code} <= {200, 201, 401, 429}, read.text + written.text
    return read.is_success and written.is_success


async def names_a_caller(node: Node, key: str) -> bool:
    """Return True if the Cluster page lists, for each node, a caller that uses a replaced key."""
    async with node.anonymous(**{"X-API-Key": key, "Accept": "application/json"}) as client:
        warned = (await client.get("/ui/cluster")).json()["warned"].values()
    texts = ["\n".join(line["text"] for line in lines) for lines in warned]
    return len(texts) > 1 and all("127.0.0.1 still uses an admin API key that was rotated" in text for text in texts)


async def first_answer(node: Node, key: str) -> int:
    """Return the first response of a newly started node to a key."""
    answers: list[int] = []

    async def has_answered() -> bool:
        with suppress(httpx.TransportError):
            async with node.anonymous(**{"X-API-Key": key}) as client:
                answers.append((await client.get("/api/v1/token")).status_code)
        return bool(answers)

    await eventually(has_answered)
    return answers[0]


async def test_a_key_is_replaced_on_all_nodes_at_once_and_no_request_is_refused(tmp_path: Path, run: Run) -> None:
    async with open_cluster(tmp_path, flags=("--check-config-interval=1s",)) as cluster:
        (first, *others), moved = cluster.nodes, trio.Event()
        files = {node.name: (node.folder / "config.yml").read_text() for node in cluster.nodes}

        async def work(node: Node) -> None:
            """Simulate a script that uses the old key until it is updated."""
            while not moved.is_set():
                assert await opens(node, API_KEY)
                await trio.sleep(0.25)  # the nodes need the processor, too

        async with trio.open_nursery() as nursery:
            for node in cluster.nodes:
                nursery.start_soon(work, node)
            key_file = tmp_path / "key"
            output = await run(first, f"--api-key-file={key_file}")
            key = key_file.read_text().strip()
            assert key not in output
            for node in cluster.nodes:
                await eventually(partial(opens, node, key))
            with case("the page Cluster names who uses the old key"):
                await eventually(partial(names_a_caller, first, key))
            moved.set()
        with case("the old key goes on at a node that is restarted with the new file"):
            await first.program.stop()
            first.program.start()
            assert await first_answer(first, API_KEY) == 200
            await first.answering()

        with case("the old key is ended"):
            assert "Would revoke the old API key" in await run(first, "--end-old", "--dry-run")
            assert await opens(first, API_KEY)
            await run(first, "--end-old")

            async def is_refused() -> bool:
                return not any([await opens(node, API_KEY) for node in cluster.nodes])

            await eventually(is_refused)
            assert all([await opens(node, key) for node in cluster.nodes])
        with case("a node with the old file, which is restarted, replaces the new key"):
            assert [(node.folder / "config.yml").read_text() == files[node.name] for node in cluster.nodes] == [
                False,
                True,
                True,
            ]
            await others[0].program.stop()
            await others[0].start()
            newest = re.search(r"^ +(\S{43})$", await run(others[0], "--overlap=0s"), re.MULTILINE)
            assert newest

            async def has_changed() -> bool:
                return all([await opens(node, newest[1]) and not await opens(node, key) for node in cluster.nodes])

            await eventually(has_changed)
