"""A leader stops before and after each request to storage and the CA. The next leader must report what happened.

The observer reads only storage and the CA. A frozen leader stops like a dead one, but its unreplicated writes to the
shared map can reach the next leader later.
"""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any

import attrs
import pytest
import trio
from cryptography import x509

from acme_manager.domain.access.approval import ApprovalParticipant
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import Scope
from acme_manager.domain.bulk_operations.operation import BulkOperationKind, BulkOperationState
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.request_bodies import OperationParams, RenewParams, RevocationReason
from acme_manager.errors import ApprovalPending, IssuanceFailed, StorageUnavailable
from acme_manager.services.alerts.grouping import group_overview_problems
from tests.fakes.ca import MemoryCa
from tests.fakes.clock import virtual_clock
from tests.fakes.storage import MemoryStorage
from tests.unit.services.certificates.helpers import csr_for
from tests.unit.services.failover import Deployment, MapContent, copy_map
from tests.unit.services.world import ALICE, World, certificate_params, token_params

EXAMPLE = CertificateId("alice", "test", "example.com")
SECRET_PATH = f"certificates/{EXAMPLE.key}"
STEP_SECONDS = 0.3  # long enough for the leader to publish each step of an attempt
SETTLE_SECONDS = 15.0
OPERATION_TIMEOUT_SECONDS = 180.0  # a renewal that meets a resumed order is retried after a minute


class CrashPoints:
    """Counts the crash points of a leader. From the fatal point on, the leader makes no progress."""

    def __init__(self, fatal: int | None = None) -> None:
        self.count = 0
        self.fatal = fatal
        self.crashed = trio.Event()

    async def reach(self) -> None:
        self.count += 1
        if self.count == self.fatal:
            self.crashed.set()
        if self.crashed.is_set():
            await trio.sleep_forever()


def with_crash_points(original: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
    """Add a crash point before a request has an effect, and another before its sender knows the result."""

    async def call(self: Any, *args: Any, **options: Any) -> Any:
        points = self.points
        if points is None:
            return await original(self, *args, **options)
        await trio.sleep(STEP_SECONDS)
        await points.reach()
        result = await original(self, *args, **options)
        await points.reach()
        return result

    return call


class CrashingStorage(MemoryStorage):
    """A crash during a read is the same as a crash before the next write."""

    points: CrashPoints | None = None
    put = with_crash_points(MemoryStorage.put)
    delete = with_crash_points(MemoryStorage.delete)
    destroy_versions = with_crash_points(MemoryStorage.destroy_versions)
    purge = with_crash_points(MemoryStorage.purge)


class CrashingCa(MemoryCa):
    points: CrashPoints | None = None
    refusal: IssuanceFailed | None = None
    answer_challenges = with_crash_points(MemoryCa.answer_challenges)
    finalize_order = with_crash_points(MemoryCa.finalize_order)
    revoke_certificate = with_crash_points(MemoryCa.revoke_certificate)

    @with_crash_points
    async def place_order(self, *args: Any) -> Any:
        if self.refusal is not None:
            raise self.refusal
        return await super().place_order(*args)


class Gossip(enum.Enum):
    """Which of the old leader's writes to the shared map the next leader has."""

    COMPLETE = enum.auto()
    STOPPED_GRACEFULLY = enum.auto()  # also what the old leader wrote when its jobs were cancelled
    LAGGING = enum.auto()  # not the last second
    LOST = enum.auto()  # nothing since the request began
    LATE = enum.auto()  # like LOST, but the rest arrives after the take-over


async def create(world: World) -> None:
    await world.certificates.request(ALICE, certificate_params())


async def renew(world: World) -> None:
    await world.certificates.renew_for_caller(ALICE, RenewParams(issuer="test", domain="example.com"))


async def fail_to_renew(world: World) -> None:
    await create(world)
    world.ca.refusal = IssuanceFailed("the CA refuses")
    with suppress(IssuanceFailed):
        await renew(world)
    world.ca.refusal = None


async def create_and_delete(world: World) -> None:
    await create(world)
    await world.removal.delete(EXAMPLE, revoke=False)


async def do_nothing(_world: World) -> None:
    pass


async def queue_approved_edit(world: World) -> None:
    """Queue an edit that needs approval, and approve it. The leader's worker then submits the edit."""
    params = certificate_params(san="www.pay.example")
    with pytest.raises(ApprovalPending) as pending:
        await world.certificates.update(ALICE, params)
    (token,) = world.tokens.list_tokens()
    edited = world.certificates.get_metadata(EXAMPLE)
    await world.services.certificates.queued_requests.add(token, None, params, pending.value.ids, edited)
    await world.services.access.approvals.approve(
        pending.value.ids[0], ApprovalParticipant(name="a test", is_admin=True)
    )


async def create_beside_protected_names(world: World) -> None:
    await create(world)
    await world.services.access.teams.save_team("pay", Team(guards=("*.pay.example",)))
    await world.tokens.create_token(token_params(username="alice", scope=tuple(Scope)))


def replace_key(world: World) -> Awaitable[object]:
    certificate = world.certificates.get_metadata(EXAMPLE)
    return world.services.key_compromise.replace_keys([certificate], RevocationReason.keyCompromise, "a test")


def order_as_acme_client(world: World) -> Awaitable[object]:
    params = certificate_params(csr=csr_for("example.com"))
    return world.services.certificates.client_orders.issue_for_client(ALICE, params, account="account", order="order")


def start_operation(kind: BulkOperationKind, **params: Any) -> Callable[[World], Awaitable[object]]:
    return lambda world: world.operations.start_operation(kind, OperationParams(all=True, **params), "a test")


@attrs.frozen(kw_only=True)
class Scenario:
    request: Callable[[World], Awaitable[object]]
    prepare: Callable[[World], Awaitable[object]] = create
    issues: bool = True  # otherwise the request deletes the certificate
    revokes: bool = False


SCENARIOS: Mapping[str, Scenario] = {
    "create": Scenario(
        prepare=do_nothing, request=lambda world: world.certificates.begin_request(ALICE, certificate_params())
    ),
    "renew": Scenario(request=renew),
    "renew after a failure": Scenario(prepare=fail_to_renew, request=renew),
    "update": Scenario(
        request=lambda world: world.certificates.begin_update(
            ALICE, certificate_params(san="www.example.com", revoke=True)
        ),
        revokes=True,
    ),
    "queued edit": Scenario(prepare=create_beside_protected_names, request=queue_approved_edit),
    "replace key": Scenario(request=replace_key, revokes=True),
    "order of an ACME client": Scenario(prepare=do_nothing, request=order_as_acme_client),
    "delete": Scenario(request=lambda world: world.removal.delete(EXAMPLE, revoke=False), issues=False),
    "revoke": Scenario(
        request=lambda world: world.removal.delete(EXAMPLE, revoke=True, wait=False), issues=False, revokes=True
    ),
    "revoke after deletion": Scenario(
        prepare=create_and_delete,
        request=lambda world: world.removal.delete(EXAMPLE, revoke=True),
        issues=False,
        revokes=True,
    ),
    "bulk replacement": Scenario(request=start_operation(BulkOperationKind.REPLACE, revoke=True), revokes=True),
    "bulk revocation": Scenario(request=start_operation(BulkOperationKind.REVOKE), issues=False, revokes=True),
}


async def read_stored_pem(deployment: Deployment) -> str:
    return ((await deployment.storage.get(SECRET_PATH)).value or {}).get("cert", "")


async def run_until_crash(
    deployment: Deployment, scenario: Scenario, points: CrashPoints
) -> Mapping[Gossip, MapContent]:
    """Run the request on a leader, and return what the next leader may have of the shared map."""

    async def send_request(world: World) -> None:
        with suppress(StorageUnavailable):  # a write that can't be cancelled times out after the crash
            await scenario.request(world)

    async with deployment.open_leader() as world:
        await scenario.prepare(world)
        await trio.sleep(2)
        history = [(trio.current_time() - 1, copy_map(world))]
        deployment.storage.points = deployment.ca.points = points
        with world.cluster.watch("attempt/", lambda *_: history.append((trio.current_time(), copy_map(world)))):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(send_request, world)
                with trio.move_on_after(SETTLE_SECONDS):
                    await points.crashed.wait()
                contents = {
                    Gossip.COMPLETE: copy_map(world),
                    Gossip.LAGGING: [content for at, content in history if at <= trio.current_time() - 1][-1],
                    Gossip.LOST: history[0][1],
                    Gossip.LATE: history[0][1],
                }
                points.crashed.set()
                nursery.cancel_scope.cancel()
    deployment.storage.points = deployment.ca.points = None
    return contents | {Gossip.STOPPED_GRACEFULLY: copy_map(world)}


async def check_report(deployment: Deployment, scenario: Scenario, world: World) -> None:
    """Compare the status, the attempts and the alerts with storage and the CA."""
    issued = [chain.chain for chain in deployment.ca.issued.values()]
    old = issued[0] if scenario.prepare is not do_nothing else ""
    stored = await read_stored_pem(deployment)
    serial = f"{x509.load_pem_x509_certificate(stored.encode()).serial_number:x}" if stored else ""
    is_revoked = bool(old) and deployment.ca.has_revoked(old)
    has_changed = bool(stored) and stored not in old if scenario.issues else not stored
    is_complete = has_changed and is_revoked == scenario.revokes

    published = world.state.certificates.get(EXAMPLE.key)
    assert (published.serial if published else "") == serial
    assert len(issued) - bool(old) == (scenario.issues and is_complete), "a certificate was lost, or ordered twice"
    assert not (stored and deployment.ca.has_revoked(stored)), "a revoked certificate is served"
    for operation in world.operations.list_operations():
        assert operation.state is (BulkOperationState.DONE if is_complete else BulkOperationState.ABORTED)
        assert not operation.left
    assert [queued.error for queued in world.services.certificates.queued_requests.list_all() if queued.error] == []

    attempts = world.services.activity.attempts.latest_attempts(EXAMPLE)
    outcome = attempts[0]["outcome"] if attempts else ""
    assert outcome not in {"running", "removed"}
    overview = await world.services.catalogue.certificates.build_overview(ALL_CERTIFICATES)
    alerts = [case.condition for group in group_overview_problems(overview) for case in group.cases]
    if not is_complete:
        assert outcome != "deleted"
        assert [attempt["outcome"] for attempt in attempts].count("issued") == bool(old)
        for alert in alerts:
            assert scenario.issues or alert.advice == "Revoke and delete the certificate again."
        assert alerts or outcome != "interrupted"
    elif scenario.request is not SCENARIOS["revoke after deletion"].request or outcome != "interrupted":
        assert outcome in {"", "issued", "deleted"}
        assert alerts == []
    else:  # the CA has revoked the certificate, but only a repeated request updates storage
        assert [version for version in await world.certificates.list_versions(EXAMPLE) if version.valid]


async def crash_and_check(scenario: Scenario, fatal: int | None, gossip: Gossip) -> int:
    """Return the number of crash points that the first leader has reached."""
    deployment = Deployment.create(CrashingStorage, CrashingCa)
    points = CrashPoints(fatal)
    contents = await run_until_crash(deployment, scenario, points)
    count = points.count
    async with deployment.open_leader(contents[gossip]) as world:
        if gossip is Gossip.LATE:
            await trio.sleep(2)
            key = f"attempt/{EXAMPLE.key}"
            late_value = contents[Gossip.COMPLETE].get(key)
            if late_value and world.cluster.get(key) == contents[gossip].get(key):  # writes of a later term win
                world.cluster.put(key, late_value)
        await trio.sleep(SETTLE_SECONDS)
        with trio.fail_after(OPERATION_TIMEOUT_SECONDS):
            while world.state.open_operations:  # noqa: ASYNC110 the time is virtual
                await trio.sleep(SETTLE_SECONDS)
        await check_report(deployment, scenario, world)
    return count


def check_every_crash_point(scenario: Scenario, gossip: Gossip) -> None:
    count = trio.run(crash_and_check, scenario, None, gossip, clock=virtual_clock())
    assert count >= 4
    for fatal in range(1, count + 1):
        try:
            trio.run(crash_and_check, scenario, fatal, gossip, clock=virtual_clock())
        except BaseException as error:
            error.add_note(f"the leader stopped at crash point {fatal} of {count}")
            raise


DEFAULT_CASES = {
    ("create", Gossip.LAGGING),
    ("renew", Gossip.STOPPED_GRACEFULLY),
    ("renew after a failure", Gossip.LOST),
    ("update", Gossip.LATE),
    ("queued edit", Gossip.COMPLETE),
    ("replace key", Gossip.COMPLETE),
    ("order of an ACME client", Gossip.COMPLETE),
    ("delete", Gossip.LOST),
    ("revoke", Gossip.LAGGING),
    ("revoke after deletion", Gossip.COMPLETE),
    ("bulk replacement", Gossip.LAGGING),
    ("bulk revocation", Gossip.LOST),
}


@pytest.mark.parametrize(
    ("name", "gossip"),
    [
        pytest.param(name, gossip, marks=() if (name, gossip) in DEFAULT_CASES else pytest.mark.long)
        for name in SCENARIOS
        for gossip in Gossip
    ],
)
def test_next_leader_reports_what_storage_and_the_ca_show(name: str, gossip: Gossip) -> None:
    check_every_crash_point(SCENARIOS[name], gossip)
