"""A workload that changes and uses tokens, teams and approval requests on every node of a cluster.

The workload uses only the public HTTP API, trio's clock and a seeded random generator, so it runs against real
processes as well as in virtual time:

    workload = Workload(clients, random.Random(seed), api_key=key, issuer="pebble", zone="example.test")
    await workload.set_up()
    async with run_in_background(workload.run):
        ...  # inject faults, and heal them
    violations = await workload.check_when_converged(timeout=30)

Faults can strike at exact points in two ways: through `workload.api.after_acknowledgement`, or between the steps of
`prepare_restrictions`.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import TypeVar

import attrs
import httpx
import trio

from tests.consistency.api import NoResponse, RecordingApi, Request
from tests.consistency.checker import Guarantee, Violation, check
from tests.consistency.history import Fields, History
from tests.consistency.records import OWNER_PREFIX, ApprovalClient, RecordClient, Site, TeamClient, TokenClient

_RETRY_TIMEOUT_SECONDS = 120.0
_RETRY_DELAY_SECONDS = 0.5
_MAX_CHANGES_PER_RECORD = 4  # few, so that later changes rarely hide a lost change from the final state
_RECENT_TOKENS = 8

Client = TypeVar("Client", bound=RecordClient)
Argument = TypeVar("Argument")
Value = TypeVar("Value")


class Workload:
    """Runs clients against a cluster, and records their history.

    `clients` has a client with a base URL and without credentials for each node's name. `issuer` must be able to issue
    one certificate below `zone`. Each of the `writers` waits about `pause` seconds between two changes, and so do the
    reader and the readiness probe of each node.
    """

    def __init__(
        self,
        clients: Mapping[str, httpx.AsyncClient],
        rng: random.Random,
        *,
        api_key: str,
        issuer: str,
        zone: str,
        writers: int = 3,
        pause: float = 1.0,
    ) -> None:
        self.api = RecordingApi(clients=clients, api_key=api_key)
        self._site = Site(api=self.api, issuer=issuer, zone=zone)
        self._nodes = list(clients)
        self._rng = rng
        self._writers = writers
        self._pause = pause
        self._records: list[RecordClient] = []
        self._tokens: list[TokenClient] = []  # only tokens whose creation was acknowledged

    @property
    def history(self) -> History:
        """The history so far."""
        return self.api.history

    async def set_up(self) -> None:
        """Create the certificate, and the team that protects names. Raises trio.TooSlowError."""
        token = await self.create(TokenClient)
        protection = {"protected_names": [f"*.{self._site.protected_zone}"]}
        await self._send_until_answered(Request("PUT", f"/team/{OWNER_PREFIX}security", protection), {204})
        certificate_request = Request("POST", "/certificate", self._site.certificate, token.bearers[0])
        await self._send_until_answered(certificate_request, {201, 409})

    async def run(self) -> None:
        """Change and use records until cancelled. Call `set_up` first."""
        async with trio.open_nursery() as nursery:
            for _ in range(self._writers):
                nursery.start_soon(self._write_continuously)
            for node in self._nodes:
                nursery.start_soon(self._repeat, self._read_with_any_token, node)
                nursery.start_soon(self._repeat, self.api.probe_readiness, node)

    async def create(self, client_class: type[Client], node: str = "") -> Client:
        """Create a record that only the caller changes, through `node` or any node. Raises trio.TooSlowError."""
        with trio.fail_after(_RETRY_TIMEOUT_SECONDS):
            while True:
                record = self._add_record(client_class)
                if await self._try_create(record, node or self._choose_node()):
                    return record
                await trio.sleep(_RETRY_DELAY_SECONDS)

    async def prepare_restrictions(self, node: str = "") -> Restrictions:
        """Create the records for a batch of restrictions, through `node` or any node. Raises trio.TooSlowError."""
        client_classes = (TokenClient, TokenClient, TokenClient, TeamClient, ApprovalClient)
        revoked, rotated, *restricted = await _gather(partial(self.create, node=node), client_classes)
        created = self._add_record(TokenClient)
        return Restrictions(revoked=revoked, rotated=rotated, restricted=restricted, created=created)

    async def check_when_converged(self, timeout: float) -> list[Violation]:
        """Read the final states, and return the history's violations. Call this after `run`, with all faults healed.

        Nodes get `timeout` seconds to reach a correct final state. Raises trio.TooSlowError if a read keeps failing.
        """
        deadline = trio.current_time() + timeout
        records = [record for record in self._records if record.path]
        while True:
            for record in records:
                states = await _gather(partial(self.read, record), self._nodes)
                self.history.final_states[record.name] = dict(zip(self._nodes, states, strict=True))
            violations = check(self.history)
            unsettled = {violation.subject for violation in violations if violation.guarantee is Guarantee.DURABILITY}
            if not unsettled or trio.current_time() >= deadline:
                return violations
            records = [record for record in records if record.name in unsettled]
            await trio.sleep(self._pause)

    async def read(self, record: RecordClient, node: str) -> Fields | None:
        """Wait until a node shows a record or its absence, without recording the reads. Raises trio.TooSlowError."""
        response = await self._send_until_answered(Request("GET", record.path), {200, 404}, node)
        return record.parse(response.json()) if response.is_success else None

    def _add_record(self, client_class: type[Client]) -> Client:
        name = f"{client_class.__name__.removesuffix('Client').lower()}-{len(self._records)}"
        record = client_class(self._site, name, random.Random(self._rng.random()))
        self._records.append(record)
        return record

    async def _try_create(self, record: RecordClient, node: str) -> bool:
        is_created = await record.create(node)
        if is_created and isinstance(record, TokenClient):
            self._tokens.append(record)
        return is_created

    async def _write_continuously(self) -> None:
        while True:
            await self._wait()
            record = self._add_record(self._rng.choice([TokenClient, TokenClient, TeamClient, ApprovalClient]))
            if not await self._try_create(record, self._choose_node()):
                continue
            await record.use_on_every_node()
            for _ in range(self._rng.randint(1, _MAX_CHANGES_PER_RECORD)):
                if record.is_finished:
                    break
                await self._wait()
                await record.change_randomly(self._choose_node())
                await self._follow_up(record)

    async def _follow_up(self, record: RecordClient) -> None:
        """Use a record right after a change, sometimes after a partial update that could undo the change."""
        if self._rng.random() < 0.5:
            await record.update(self._choose_node())
        await record.use_on_every_node()

    async def _read_with_any_token(self, node: str) -> None:
        tokens = self._rng.choice([self._tokens, self._tokens[-_RECENT_TOKENS:]])
        await self._rng.choice(tokens).read_randomly(node)

    async def _repeat(self, action: Callable[[str], Awaitable[None]], node: str) -> None:
        while True:
            await action(node)
            await self._wait()

    async def _wait(self) -> None:
        await trio.sleep(self._pause * self._rng.uniform(0.5, 1.5))

    def _choose_node(self) -> str:
        return self._rng.choice(self._nodes)

    async def _send_until_answered(self, request: Request, statuses: set[int], node: str = "") -> httpx.Response:
        """Repeat a request until the response has one of the statuses. Raises trio.TooSlowError."""
        failure = "no response"
        with trio.move_on_after(_RETRY_TIMEOUT_SECONDS):
            while True:
                try:
                    response = await self.api.send(node or self._choose_node(), request)
                except NoResponse as error:
                    failure = str(error)
                else:
                    if response.status_code in statuses:
                        return response
                    failure = response.text
                await trio.sleep(_RETRY_DELAY_SECONDS)
        raise trio.TooSlowError(f"{request} keeps failing on {node or 'all nodes'}: {failure}")


async def _gather(function: Callable[[Argument], Awaitable[Value]], arguments: Sequence[Argument]) -> list[Value]:
    """Call a function with all arguments at the same time, and return the values in the order of the arguments."""
    values: dict[int, Value] = {}

    async def call(index: int) -> None:
        values[index] = await function(arguments[index])

    async with trio.open_nursery() as nursery:
        for index in range(len(arguments)):
            nursery.start_soon(call, index)
    return [values[index] for index in range(len(arguments))]


@attrs.frozen(kw_only=True)
class Restrictions:
    """One change of every kind that a stale node would get wrong. Inject a fault before or after `apply`."""

    revoked: TokenClient
    rotated: TokenClient
    restricted: Sequence[RecordClient]
    created: TokenClient

    async def apply(self, node: str) -> None:
        """Send all changes to a node at the same time, and return right after the last response."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.revoked.revoke, node)
            nursery.start_soon(self.rotated.rotate, node)
            nursery.start_soon(self.created.create, node)
            for record in self.restricted:
                nursery.start_soon(record.restrict, node)

    async def challenge(self, *nodes: str) -> None:
        """Send the requests that would bypass or undo the changes, all at the same time.

        Every node gets the requests that use a record. The nodes take turns with the updates.
        """
        updated = [*self.restricted, self.created] if self.created.path else self.restricted
        async with trio.open_nursery() as nursery:
            for record, node in zip(updated, itertools.cycle(nodes)):
                nursery.start_soon(record.update, node)
            nursery.start_soon(self.use, *nodes)

    async def use(self, *nodes: str) -> None:
        """Use the tokens and the team on these nodes, all at the same time."""
        async with trio.open_nursery() as nursery:
            for record in (self.created, self.revoked, self.rotated, *self.restricted):
                if not isinstance(record, ApprovalClient):  # a use of an approval request is also an update
                    for node in nodes:
                        nursery.start_soon(record.use, node)
