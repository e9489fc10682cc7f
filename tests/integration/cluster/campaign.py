"""A campaign: three real nodes on hosts of their own, clients that write all the time, faults from a seeded plan.

python -m tests.integration.cluster.campaign --seconds 600 --seed 7
"""

from __future__ import annotations

import argparse
import random
import shutil
import sys
import tempfile
from collections import ChainMap, Counter
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import attrs
import httpx
import trio

from acme_manager.common.util.concurrency import run_in_background
from tests.consistency import audit
from tests.consistency import history as consistency
from tests.consistency.history import Operation
from tests.consistency.records import TeamClient
from tests.consistency.workload import Workload
from tests.integration.cluster.clients import (
    OWNER,
    Reader,
    Writer,
    certificates_shown_by,
    is_writers_user,
    state_in,
    token_of,
    tokens_shown_by,
)
from tests.integration.cluster.history import History, Outcome, Write, check
from tests.integration.cluster.nemesis import FAULTS, Nemesis, plan
from tests.integration.cluster.observers import OrderBook
from tests.support.cluster import SHORT_LEASE, ZONE, Cluster, open_cluster
from tests.support.namespace_hosts import open_hosts, why_no_hosts
from tests.support.node import API_KEY
from tests.support.program import ProgramFailed
from tests.support.servers.openbao import CERTIFICATES, ENGINE, TOKENS, OpenBao
from tests.support.source_tree import extract_commit

LEAST = 30  # minimum number of successful writes for a meaningful result
MIN_ORDERS = 6  # likewise
MIN_READS = 100
_WRITES_TIMEOUT_SECONDS = 300.0  # after the last fault, until that many writes have succeeded
_FORMED = 60.0  # seconds until all nodes are voters again
_EQUAL = 30.0  # and then, until all replicas are equal: invariant 5 in docs/internals/leadership.md
_AUDIT_TIMEOUT_SECONDS = 90.0  # until former leaders have delivered their entries, and revocations were retried
_RECONCILE = "--check-renewal-interval=10s"  # what a leader wrote as it lost its lease is found by then
_ORDERS = f"{CERTIFICATES}/.acme-manager/orders"


@attrs.frozen(kw_only=True)
class Load:
    """The load that clients put on the cluster during a campaign."""

    certificate_writers: int  # Pebble handles up to four concurrent orders without a deadlock
    record_writers: int  # of tokens, teams and approval requests
    read_interval_seconds: float  # for each node
    pause_factor: float = 1.0  # for the pauses of all other clients


FULL_LOAD = Load(certificate_writers=4, record_writers=3, read_interval_seconds=0.25)
LIGHT_LOAD = Load(certificate_writers=2, record_writers=2, read_interval_seconds=0.5)
SPARSE_LOAD = Load(certificate_writers=2, record_writers=2, read_interval_seconds=1.5, pause_factor=3.0)


@attrs.frozen(kw_only=True)
class Report:
    """The result of a campaign. `violations` is empty if it passed."""

    faults: int
    writes: Sequence[Write]
    operations: Sequence[Operation]  # of the workload on tokens, teams and approval requests
    reads: int
    orders: int
    violations: Sequence[str]

    def __str__(self) -> str:
        outcomes = Counter(write.outcome for write in self.writes)
        summary = ", ".join(f"{count} {outcome}" for outcome, count in sorted(outcomes.items()))
        done = f"{self.faults} faults; {len(self.writes)} writes: {summary}; {self.orders} orders; {self.reads} reads"
        done += f"; {len(self.operations)} operations on tokens, teams and approval requests"
        return "\n".join([done, *self.violations]) if self.violations else f"{done}; no violations"


async def run(
    folder: Path,
    faults: Sequence[str],
    seconds: float,
    seed: int,
    log_progress: Callable[[str], None],
    load: Load = FULL_LOAD,
    *,
    commit: str = "",
) -> Report:
    """Run a campaign that injects each of the faults at least once, and lasts at least `seconds`.

    With a `commit`, the nodes run that commit instead of this checkout.

    Raises ProgramFailed if a test server fails, a fault can't be injected, or a node exits unexpectedly.
    """
    rng = random.Random(seed)
    steps = plan(rng, faults, seconds, nodes=3)
    options = {"command": extract_commit(commit, folder / "source").server_command} if commit else {}
    async with (
        open_hosts(folder, ["n1", "n2", "n3"]) as network,
        open_cluster(folder, network=network, flags=(_RECONCILE, SHORT_LEASE), **options) as cluster,
        _open_workload(cluster, random.Random(rng.random()), load) as workload,
    ):
        book = OrderBook(cluster.to_ca, cluster.to_bao)
        writers = [
            Writer(f"w{number}", cluster.nodes, random.Random(rng.random()), load.pause_factor)
            for number in range(load.certificate_writers)
        ]
        readers = [Reader(node, pause=load.read_interval_seconds) for node in cluster.nodes]
        async with run_in_background(*(reader.run for reader in readers)):
            async with run_in_background(workload.run, *(writer.run for writer in writers)):
                await Nemesis(cluster, network, readers, workload, log_progress).run(steps)
                await trio.sleep(3)
                with trio.move_on_after(_WRITES_TIMEOUT_SECONDS):  # a busy machine has had less done meanwhile
                    while not _has_enough_requests(writers, readers, workload, book):  # noqa: ASYNC110 no event
                        await trio.sleep(0.2)
            log_progress("calm")
            violations: Sequence[str] = [f"after {_FORMED:g} s of calm not all vote, or there are orders in flight"]
            with trio.move_on_after(_FORMED) as forming:
                await cluster.wait_until_formed(within=_FORMED)
                for node in cluster.nodes:
                    await node.answering()
                while await cluster.bao.keys(_ORDERS):  # noqa: ASYNC110 another process
                    await trio.sleep(0.2)
            if not forming.cancelled_caught:
                team = await workload.create(TeamClient)  # the random writers may have created no team
                await team.use_on_every_node()
                violations = [
                    *await _find_violations(cluster, writers, readers, book),
                    *map(str, await workload.check_when_converged(_EQUAL)),
                    *await _find_audit_violations(cluster, writers, workload, book),
                ]
        return Report(
            faults=len(steps),
            writes=[write for writer in writers for write in writer.writes],
            operations=workload.history.operations,
            reads=sum(reader.answered for reader in readers),
            orders=len(book.orders),
            violations=violations,
        )


def _has_enough_requests(
    writers: Sequence[Writer], readers: Sequence[Reader], workload: Workload, book: OrderBook
) -> bool:
    successes = sum(write.outcome is Outcome.DONE for writer in writers for write in writer.writes)
    changes = sum(
        operation.action in consistency.CHANGES and operation.outcome is consistency.Outcome.ACKNOWLEDGED
        for operation in workload.history.operations
    )
    reads = sum(reader.answered for reader in readers)
    return min(successes, changes) >= LEAST and len(book.orders) >= MIN_ORDERS and reads >= MIN_READS


@asynccontextmanager
async def _open_workload(cluster: Cluster, rng: random.Random, load: Load) -> AsyncIterator[Workload]:
    async with AsyncExitStack() as stack:
        clients = {node.name: await stack.enter_async_context(node.anonymous()) for node in cluster.nodes}
        workload = Workload(
            clients,
            rng,
            api_key=API_KEY,
            issuer="pebble",
            zone=ZONE,
            writers=load.record_writers,
            pause=load.pause_factor,
        )
        await workload.set_up()
        yield workload


async def _find_violations(
    cluster: Cluster, writers: Sequence[Writer], readers: Sequence[Reader], book: OrderBook
) -> Sequence[str]:
    """Return the violations that remain after the replicas have had time to converge. Reading them can be slow, too."""
    until = trio.current_time() + _EQUAL
    while violations := check(await _history(cluster, writers, readers, book)):
        if trio.current_time() > until:
            break
    return violations


async def _find_audit_violations(
    cluster: Cluster, writers: Sequence[Writer], workload: Workload, book: OrderBook
) -> Sequence[str]:
    """Compare each node's audit log with the acknowledged requests, and with what the CA has issued and revoked.

    A certificate that has never reached storage needs no entry: the CA's response may have gone to a dead node.
    """
    acknowledged = ChainMap(workload.api.acknowledged, *(writer.acknowledged for writer in writers))
    deadline = trio.current_time() + _AUDIT_TIMEOUT_SECONDS
    while True:
        logs = [await audit.export_audit_log(workload.api, node.name) for node in cluster.nodes]
        logged_serials = {entry["serial"] for entries in logs for entry in entries if "serial" in entry}
        issued = await _ask_ca_for_statuses(cluster, book.stored | logged_serials)
        revoked = [serial for serial, status in issued.items() if status == "Revoked"]
        violations = set[str]()
        for entries in logs:
            violations.update(
                audit.check_requests(entries, acknowledged),
                audit.check_serials(entries, audit.ISSUE_ACTIONS, required=book.stored, at_ca=issued),
                audit.check_serials(entries, audit.REVOKE_ACTIONS, required=revoked, at_ca=revoked),
            )
        if not violations or trio.current_time() > deadline:
            return sorted(violations)
        await trio.sleep(2)


async def _ask_ca_for_statuses(cluster: Cluster, serials: Iterable[str]) -> dict[str, str]:
    """Return the status of each serial number that the CA has issued."""
    statuses = {}
    for serial in serials:
        with suppress(httpx.HTTPStatusError):
            statuses[serial] = await cluster.ca.status(int(serial, 16))
    return statuses


async def _history(cluster: Cluster, writers: Sequence[Writer], readers: Sequence[Reader], book: OrderBook) -> History:
    return History(
        writes=[write for writer in writers for write in writer.writes],
        visible_states={
            node.name: {**await certificates_shown_by(node), **await tokens_shown_by(node)} for node in cluster.nodes
        },
        stored=await _stored(cluster.bao),
        orders=book.orders,
        reads_refused=[refusal for reader in readers for refusal in reader.refused],
    )


async def _stored(bao: OpenBao) -> dict[str, list[str | None]]:
    stored: dict[str, list[str | None]] = {}
    folder = f"{CERTIFICATES}/{OWNER}/pebble"
    for domain in await bao.keys(folder):
        stored[domain] = await _versions(bao, f"{folder}/{domain}")
    for user in await bao.keys(TOKENS):
        if is_writers_user(user.rstrip("/")):
            stored[token_of(user.rstrip("/"))] = ["there" for _ in await bao.keys(f"{TOKENS}/{user}")]
    return stored


async def _versions(bao: OpenBao, key: str) -> list[str | None]:
    """Return the state of each version, or None for a deleted version.

    The leader may still finish a deletion whose writer has stopped, so the metadata doesn't say which versions exist.
    """
    metadata = (await bao.api("GET", f"{ENGINE}/metadata/{key}"))["data"]
    states: list[str | None] = []
    for number in sorted(metadata["versions"], key=int):
        secret = await bao.read(f"{key}?version={number}")
        states.append(None if secret is None else state_in(secret))
    return states


def main(arguments: Sequence[str]) -> int:
    """Run a campaign. Return the exit code: 1 if there are violations, 2 if the campaign can't run."""
    parser = argparse.ArgumentParser(prog="scripts/campaign", description=(__doc__ or "").splitlines()[0])
    parser.add_argument(
        "--seconds", type=float, default=120, help="the minimum duration; each fault comes at least once"
    )
    parser.add_argument("--fault", action="append", choices=FAULTS, help="inject only this fault; can be repeated")
    parser.add_argument("--seed", type=int, default=1, help="the same seed gives the same faults in the same order")
    parser.add_argument("--commit", default="", help="run the nodes from this commit instead of this checkout")
    given = parser.parse_args(arguments)
    if reason := why_no_hosts():
        _log_progress(reason)
        return 2
    folder = Path(tempfile.mkdtemp(prefix="acme-manager-campaign-"))
    try:
        report = trio.run(
            partial(run, folder, given.fault or FAULTS, given.seconds, given.seed, _log_progress, commit=given.commit)
        )
    except ProgramFailed as error:
        _log_progress(f"{error}\nlogs are in {folder}")
        return 2
    _log_progress(str(report))
    if report.violations:
        _log_progress(f"logs are in {folder}")
        return 1
    shutil.rmtree(folder)
    return 0


def _log_progress(text: str) -> None:
    sys.stdout.write(f"{datetime.now(UTC):%H:%M:%S} {text}\n")  # noqa: TID251 beside the nodes' logs
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
