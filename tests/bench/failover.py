"""`scripts/bench failover`: how long a cluster takes no writes when its leader is killed, and when it stops."""

from __future__ import annotations

import random
import signal
import statistics
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import attrs
import httpx
import trio

from acme_manager.common.storage.keys import build_token_path
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.access.token import Scope, Token, hash_secret, token_to_storage_record
from acme_manager.server.ring.config import RingConfig
from tests.bench import machine
from tests.bench.failover_steps import Recorder, Steps, steps_table
from tests.bench.figures import say, spread, table
from tests.bench.servers import BenchFailed
from tests.integration.cluster.api_requests import written_with_one_retry
from tests.support.cluster import Cluster, open_cluster
from tests.support.node import AS_ADMINISTRATOR, Node
from tests.support.servers.openbao import TOKENS
from tests.support.stored_certificates import Record, store

_LEASE = RingConfig().lease
_REJOIN_TIMEOUT_SECONDS = 180.0  # until all three are voters again, and have loaded the tokens
_READY_POLL_SECONDS = 0.5
_WRITE_TIMEOUT_SECONDS = 30.0  # until a write succeeds
_EXIT_TIMEOUT_SECONDS = 20.0  # a node that has not exited by then is killed
_PAUSE = 0.02  # between two attempts to write
_CLIENTS = 4
_CLIENT_PAUSE = 0.05
_NO_ANSWER = 0  # in place of a status code
_AROUND = 1.0  # seconds of client traffic before and after a stop
_PROGRESS_INTERVAL_ROUNDS = 10  # between two progress lines
_BODY = {"username": "bench", "scope": ["read"]}


@attrs.frozen(kw_only=True)
class Stop:
    """One graceful stop. Times are seconds since SIGTERM."""

    written: float  # until another node has answered a write
    ended: float  # until the process was gone
    codes: Sequence[int]  # that clients got, from a second node where the first one failed
    slowest: float  # seconds from a client's request to its answer, the second attempt included


async def bench_failover(*, rounds: int, stops: int, tokens: int) -> None:
    """Kill the leader `rounds` times, stop it `stops` times, and print the figures. Raises BenchFailed."""
    say(f"failover: three nodes, one OpenBao; the leader is killed {rounds} times and stopped {stops} times")
    for label, value in machine.description().items():
        say(f"  {label}: {value}")
    say(f"  load average before: {machine.load()}")
    rng = random.Random()
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as name:
        async with open_cluster(Path(name), start=False) as cluster:
            await store(cluster.bao, range(tokens), _build_token_record)
            say(f"  tokens in storage: {tokens}")
            await cluster.start(ready=False)
            recorder = Recorder(cluster)
            kills = []
            for number in range(1, rounds + 1):
                kills.append(await _kill(cluster, recorder, rng))
                if number % _PROGRESS_INTERVAL_ROUNDS == 0:
                    say(f"  killed {number} times, load average {machine.load()}")
            ends = [await _stop(cluster, rng) for _ in range(stops)]
    _print_kills(kills)
    _print_stops(ends)
    say(f"  load average after: {machine.load()}")


def _build_token_record(number: int) -> Record:
    """Return the path and the value of a stored token. A new leader must know all tokens before it accepts a write."""
    token = Token(id=f"t{number}", token_hash=hash_secret("secret"), username="stored", scope=(Scope.READ,))
    return build_token_path(TOKENS, token.username, token.id), token_to_storage_record(token)


async def _kill(cluster: Cluster, recorder: Recorder, rng: random.Random) -> Steps:
    leader = await _whole(cluster, rng)
    entry_node = rng.choice(cluster.others(leader))
    async with _client(entry_node) as client:
        recorder.begin(leader)
        leader.program.kill()
        attempts = await _until_written(client)
        steps = recorder.end(entry_node, attempts)
    await cluster.start(leader, ready=False)
    return steps


async def _stop(cluster: Cluster, rng: random.Random) -> Stop:
    leader = await _whole(cluster, rng)
    answers: list[tuple[int, float]] = []
    times: dict[str, float] = {}

    async def end() -> None:
        await leader.program.stop(signal.SIGTERM, within=_EXIT_TIMEOUT_SECONDS)
        times["ended"] = trio.current_time() - began

    async with run_in_background(*(partial(_keep_asking, cluster.nodes, answers, rng) for _ in range(_CLIENTS))):
        await trio.sleep(_AROUND)
        async with _client(rng.choice(cluster.others(leader))) as client, trio.open_nursery() as nursery:
            began = trio.current_time()
            nursery.start_soon(end)
            await trio.lowlevel.checkpoint()  # SIGTERM is sent first
            await _until_written(client)
            times["written"] = trio.current_time() - began
        await trio.sleep(_AROUND)
    if leader.program.returncode != 0:
        raise BenchFailed(f"a node exited with status {leader.program.returncode}:\n{leader.program.log()[-3000:]}")
    await cluster.start(leader, ready=False)
    codes = [code for code, _ in answers]
    return Stop(**times, codes=codes, slowest=max(took for _, took in answers))


async def _whole(cluster: Cluster, rng: random.Random) -> Node:
    """Wait until all are voters that may vote, then for any moment between two renewals; returns the leader."""
    with _within(_REJOIN_TIMEOUT_SECONDS, "the three nodes are not one cluster again"):
        await _formed(cluster)
        for node in cluster.nodes:
            await _wait_until_loaded(node)
        await trio.sleep(_LEASE + rng.random() * _LEASE / 3)  # a new node grants no vote for one lease
        return await _formed(cluster)


async def _wait_until_loaded(node: Node) -> None:
    """Wait for `/ready`. After a cold start, reading thousands of tokens takes longer than tests allow for a start."""
    async with node.anonymous() as client:
        while not (await client.get("/ready")).is_success:  # noqa: ASYNC110 the node is observed from outside
            await trio.sleep(_READY_POLL_SECONDS)


async def _formed(cluster: Cluster) -> Node:
    while True:
        with suppress(httpx.HTTPError, trio.TooSlowError):  # on a busy machine, nodes may be slow to report this
            return await cluster.wait_until_formed()
        await trio.sleep(_PAUSE)


async def _until_written(client: httpx.AsyncClient) -> int:
    """Retry creating a token until that succeeds, and return the number of attempts."""
    attempts = 0
    with _within(_WRITE_TIMEOUT_SECONDS, "no write succeeded"):
        while True:
            attempts += 1
            try:
                response = await client.post("/api/v1/token", json=_BODY)
            except httpx.TransportError:
                response = None
            if response is not None and response.is_success:
                return attempts
            await trio.sleep(_PAUSE)


async def _keep_asking(nodes: Sequence[Node], answers: list[tuple[int, float]], rng: random.Random) -> None:
    while True:
        began = trio.current_time()
        try:
            code = (await written_with_one_retry(rng.sample(nodes, len(nodes)))).status_code
        except httpx.TransportError:
            code = _NO_ANSWER
        answers.append((code, trio.current_time() - began))
        await trio.sleep(_CLIENT_PAUSE)


def _client(node: Node) -> httpx.AsyncClient:
    return node.anonymous(**AS_ADMINISTRATOR)


@contextmanager
def _within(seconds: float, otherwise: str) -> Iterator[None]:
    try:
        with trio.fail_after(seconds):
            yield
    except trio.TooSlowError as error:
        raise BenchFailed(f"{otherwise} after {seconds:g} s") from error


def _print_kills(kills: Sequence[Steps]) -> None:
    waits = [kill.answered for kill in kills]
    say(f"\nkill -9 of the leader, {len(kills)} rounds: seconds until a write through another node succeeds")
    say(
        f"  {spread(waits, 2)}; targets: "
        f"median below {_LEASE + 0.5:g} ({_met(statistics.median(waits) < _LEASE + 0.5)}), "
        f"worst below {_LEASE + 1.3:g} ({_met(max(waits) < _LEASE + 1.3)})"
    )
    say(steps_table(kills))
    say(
        f"  the first request after the kill was answered in {sum(kill.attempts == 1 for kill in kills)} rounds;"
        f" more than one candidacy in {sum(kill.candidacies > 1 for kill in kills)}"
    )


def _print_stops(stops: Sequence[Stop]) -> None:
    codes = [code for stop in stops for code in stop.codes]
    failed = sum(code != httpx.codes.CREATED for code in codes)
    ended = [stop.ended for stop in stops]
    say(f"\nSIGTERM to the leader, {len(stops)} rounds, {_CLIENTS} clients that try once more at another node")
    say(
        table(
            [
                ("", "seconds", "target"),
                ("a write through another node", spread([stop.written for stop in stops], 2), ""),
                ("the process has exited", spread(ended, 2), f"below 1 ({_met(max(ended) < 1)})"),
                ("slowest request of a client", spread([stop.slowest for stop in stops], 2), ""),
            ]
        )
    )
    say(f"  {failed} of {len(codes)} requests failed; target: none ({_met(not failed)})")


def _met(reached: bool) -> str:
    return "reached" if reached else "MISSED"
