"""A new leader's writes see every acknowledged change, and no leader acts on the state of an earlier term."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

import pytest
import trio

from acme_manager.common.errors import (
    CertificateExists,
    EditConflict,
    NameNotAllowed,
    NotLeader,
    StorageUnavailable,
)
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.access.team import Team
from acme_manager.domain.bulk_operations.operation import BulkOperationKind, BulkOperationState
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.keys import leaf_matches_csr_key, parse_csr
from acme_manager.domain.request_bodies import LabelParams, OperationParams
from tests.fakes.ca import MemoryCa
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.failover import Deployment, MapContent, copy_map, lead
from tests.unit.server.services.harness import ALICE, Harness, certificate_params

EXAMPLE = CertificateId("alice", "test", "example.com")
SECRET_PATH = f"certificates/{EXAMPLE.key}"


class SlowStorage(MemoryStorage):
    """Takes `listing_seconds` to list the certificates. With `lose_next_response`, a write succeeds but fails."""

    listing_seconds = 5.0
    lose_next_response = False

    async def list(self, prefix: str, *, skip: str = "") -> Sequence[str]:
        if prefix.strip("/") == "certificates":
            await trio.sleep(self.listing_seconds)
        return await super().list(prefix, skip=skip)

    async def put(self, key: str, value: Mapping[str, Any], *, expected: int) -> int:
        version = await super().put(key, value, expected=expected)
        if self.lose_next_response and key == SECRET_PATH:
            self.lose_next_response = False
            raise StorageUnavailable("no response")
        return version


class SlowCa(MemoryCa):
    validation_seconds = 0.0

    async def answer_challenges(self, *args: Any) -> Any:
        await trio.sleep(self.validation_seconds)
        return await super().answer_challenges(*args)


def create_deployment() -> Any:
    return Deployment.create(SlowStorage, SlowCa)


def create(harness: Harness, **changes: Any) -> Awaitable[Any]:
    return harness.certificates.request(ALICE, certificate_params(**changes))


@asynccontextmanager
async def open_elected_leader(deployment: Deployment, content: MapContent) -> AsyncIterator[Harness]:
    """Run a node that has just won the election, and is taking over."""
    async with (
        deployment.open_follower(content) as harness,
        harness.jobs.open(),
        run_in_background(harness.reconciler.take_over_as_leader),
    ):
        yield harness


@asynccontextmanager
async def fail_over_after(
    change: Callable[[Harness], Awaitable[object]],
    *,
    prepare: Callable[[Harness], Awaitable[object]] | None = None,
    deployment: Deployment | None = None,
) -> AsyncIterator[Harness]:
    """Make a change on a leader, and run the next leader, whose shared map lacks that change."""
    deployment = deployment or create_deployment()
    async with deployment.open_leader(workers=False) as harness:
        if prepare is not None:
            await prepare(harness)
        content = copy_map(harness)
        await trio.sleep(1)
        await change(harness)
    async with open_elected_leader(deployment, content) as harness:
        yield harness


def limit_to_one_certificate(harness: Harness) -> Awaitable[object]:
    return harness.services.access.teams.save_team("alice", Team(max_certificates=1))


def delete(harness: Harness) -> Awaitable[None]:
    return harness.removal.delete(EXAMPLE, revoke=False)


async def test_quota_counts_a_certificate_that_was_not_replicated(autojump_clock: object) -> None:
    async with fail_over_after(create, prepare=limit_to_one_certificate) as harness:
        with pytest.raises(NameNotAllowed, match="quota"):
            await create(harness, domain="second.example")


async def test_quota_does_not_count_a_deleted_certificate(autojump_clock: object) -> None:
    async def fill_quota(harness: Harness) -> None:
        await limit_to_one_certificate(harness)
        await create(harness)

    async with fail_over_after(delete, prepare=fill_quota) as harness:
        assert (await create(harness, domain="second.example")).cert


async def test_request_that_depends_on_no_other_certificate_does_not_wait_for_all_certificates(
    autojump_clock: object,
) -> None:
    async with fail_over_after(create) as harness:
        with trio.fail_after(SlowStorage.listing_seconds / 2):
            await create(harness, domain="second.example")
            with pytest.raises(CertificateExists):
                await create(harness)


async def test_write_that_needs_all_certificates_fails_if_the_load_takes_too_long(autojump_clock: object) -> None:
    deployment = create_deployment()
    async with fail_over_after(create, prepare=limit_to_one_certificate, deployment=deployment) as harness:
        deployment.storage.listing_seconds = 3600
        with pytest.raises(StorageUnavailable, match="has not loaded all certificates"):
            await create(harness, domain="second.example")


async def test_write_that_needs_all_certificates_fails_if_the_term_ends_first(autojump_clock: object) -> None:
    async def take_over_for_one_second(harness: Harness) -> None:
        with trio.move_on_after(1):
            await harness.reconciler.take_over_as_leader()

    async with create_deployment().open_follower({}) as harness, harness.jobs.open(), trio.open_nursery() as nursery:
        nursery.start_soon(take_over_for_one_second, harness)
        with pytest.raises(NotLeader):
            await harness.services.orders.take_over.wait_until_loaded()


@pytest.mark.exhaustive
async def test_bulk_changes_select_a_certificate_that_was_not_replicated(autojump_clock: object) -> None:
    async with fail_over_after(create) as harness:
        result = await harness.services.features.bulk.metadata_changes.change_labels(
            LabelParams(all=True, add=("a=b",)), lambda *_: None
        )
        assert result.changed == 1
    async with fail_over_after(create) as harness:
        operation = await harness.operations.start_operation(
            BulkOperationKind.REVOKE, OperationParams(all=True), "test"
        )
        assert operation.total == 1


async def test_earlier_versions_of_a_certificate_that_was_not_replicated_can_be_revoked(autojump_clock: object) -> None:
    async def create_and_renew(harness: Harness) -> None:
        await create(harness)
        await harness.certificates.renew(EXAMPLE, "a test")

    async with fail_over_after(create_and_renew) as harness:
        await harness.removal.revoke_replaced_versions(EXAMPLE, ALICE)
        assert len(harness.ca.revoked) == 1


async def test_request_that_was_completed_can_not_be_dismissed(autojump_clock: object) -> None:
    async def announce(harness: Harness) -> None:
        await trio.lowlevel.checkpoint()
        harness.services.activity.attempts.announce_attempt(EXAMPLE, "requested")

    async with fail_over_after(create, prepare=announce) as harness:
        with pytest.raises(CertificateExists):
            await harness.removal.dismiss_failed_request(EXAMPLE)


async def test_labels_are_loaded_although_an_order_is_resumed(autojump_clock: object) -> None:
    deployment = create_deployment()

    async def start_slow_renewal(harness: Harness) -> None:
        await create(harness)
        deployment.ca.validation_seconds = 60
        await harness.certificates.begin_renewal(ALICE, EXAMPLE)
        await trio.sleep(1)

    def add_label(harness: Harness) -> Awaitable[object]:
        return harness.certificates.change_labels(EXAMPLE, ["a=b"], [])

    async with fail_over_after(add_label, prepare=start_slow_renewal, deployment=deployment) as harness:
        await trio.sleep(10)
        assert harness.jobs.is_running(EXAMPLE.key)
        assert harness.certificates.get_metadata(EXAMPLE).labels == "a=b"


@pytest.mark.exhaustive
@pytest.mark.parametrize("on_request", [True, False])
async def test_only_a_manual_removal_is_reported_as_such(autojump_clock: object, on_request: bool) -> None:
    def delete_manually(harness: Harness) -> Awaitable[None]:
        return harness.storage.delete(SECRET_PATH)

    async with fail_over_after(delete if on_request else delete_manually, prepare=create) as harness:
        await trio.sleep(10)
        assert harness.state.certificates.get(EXAMPLE.key) is None
        assert harness.services.activity.attempts.latest_attempts(EXAMPLE)[0]["outcome"] == (
            "issued" if on_request else "removed"
        )


async def test_conditional_update_is_checked_against_storage(autojump_clock: object) -> None:
    deployment = create_deployment()
    async with deployment.open_leader(workers=False) as harness:
        versions = {(await create(harness)).certificate.version}
        await trio.sleep(1)
        deployment.storage.lose_next_response = True
        with pytest.raises(StorageUnavailable):
            await harness.certificates.change_labels(EXAMPLE, ["a=b"], [])
        with pytest.raises(EditConflict):
            await harness.certificates.update(ALICE, certificate_params(labels="c=d"), versions=versions)
        assert harness.certificates.get_metadata(EXAMPLE).labels == "a=b"  # so that the caller can get the new version


async def test_former_leader_does_not_store_its_certificate_over_a_later_deletion(autojump_clock: object) -> None:
    deployment = create_deployment()
    async with deployment.open_leader(workers=False) as former:
        await create(former)
        deployment.ca.validation_seconds = 30
        await former.certificates.begin_renewal(ALICE, EXAMPLE)
        await trio.sleep(1)
        former.cluster.leading = False  # its tasks keep running, as in a suspended virtual machine
        await deployment.storage.put(SECRET_PATH, (await deployment.storage.get(SECRET_PATH)).value, expected=1)
        await deployment.storage.delete(SECRET_PATH)
        await trio.sleep(120)
        assert len(deployment.ca.issued) == 2
        assert (await deployment.storage.get(SECRET_PATH)).value is None


@pytest.mark.exhaustive
async def test_late_order_record_of_a_former_leader_does_not_bring_back_a_deleted_certificate(
    autojump_clock: object,
) -> None:
    deployment = create_deployment()
    order_path = keys.ORDER.build_path("certificates", EXAMPLE)
    async with deployment.open_leader(workers=False) as harness:
        await create(harness)
        deployment.ca.validation_seconds = 30
        await harness.certificates.begin_renewal(ALICE, EXAMPLE)
        await trio.sleep(1)
    late_record = (await deployment.storage.get(order_path)).value
    await deployment.storage.purge(order_path)
    async with deployment.open_leader(workers=False) as harness:
        await deployment.storage.put(order_path, late_record, expected=0)
        await delete(harness)
    async with deployment.open_leader(workers=False) as harness:
        await trio.sleep(120)
        assert harness.state.certificates.get(EXAMPLE.key) is None


@pytest.mark.exhaustive
async def test_node_that_leads_again_uses_the_stored_csr_of_an_acme_client(autojump_clock: object) -> None:
    deployment = create_deployment()
    deployment.ca.validation_seconds = 30

    async def order_and_give_up(harness: Harness, csr: str, order: str) -> None:
        with trio.move_on_after(1):
            params = certificate_params(csr=csr)
            await harness.services.features.client_orders.issue_for_client(
                ALICE, params, account="account", order=order
            )

    async with deployment.open_leader(workers=False) as harness:
        await order_and_give_up(harness, csr_for("example.com"), "first")
    latest_csr = csr_for("example.com")
    async with deployment.open_follower({}) as node:
        async with lead(node, workers=False):
            await order_and_give_up(node, csr_for("example.com"), "second")
        await deployment.storage.purge(keys.ORDER.build_path("certificates", EXAMPLE))  # the order has ended since
        async with deployment.open_leader(workers=False) as other:
            await order_and_give_up(other, latest_csr, "third")
        async with lead(node, workers=False):
            await node.certificates.wait_for_order(EXAMPLE)
            assert leaf_matches_csr_key((await node.certificates.get(EXAMPLE)).cert, parse_csr(latest_csr).der)


async def test_node_that_leads_again_publishes_the_key_disclosures_of_other_leaders(autojump_clock: object) -> None:
    async with create_deployment().open_follower({}) as node:
        async with lead(node, workers=False):
            certificate = (await create(node)).certificate
        old_record = {
            "owner": ".acme-manager",
            "certificate": EXAMPLE.key,
            "key": certificate.fingerprint,
            "found_at": 1,
        }
        await node.base.storage.put(f"certificates/.acme-manager/disclosed/{EXAMPLE.key}", old_record, expected=0)
        async with lead(node, workers=False):
            assert node.state.is_key_disclosed(certificate)


async def start_replacement(harness: Harness) -> None:
    await create(harness)
    await harness.operations.start_operation(BulkOperationKind.REPLACE, OperationParams(all=True), "a test")


async def test_bulk_operation_that_was_not_replicated_can_be_paused(autojump_clock: object) -> None:
    async with fail_over_after(start_replacement) as harness:
        assert (
            await harness.operations.change_state("1", BulkOperationState.PAUSED)
        ).state is BulkOperationState.PAUSED


async def test_bulk_operation_stays_aborted_although_the_clock_of_its_leader_was_behind(autojump_clock: object) -> None:
    deployment = create_deployment()

    def abort(harness: Harness) -> Awaitable[object]:
        deployment.clock.ahead = -timedelta(seconds=30)
        return harness.operations.change_state("1", BulkOperationState.ABORTED)

    async with fail_over_after(abort, prepare=start_replacement, deployment=deployment) as harness:
        await trio.sleep(10)
        assert harness.operations.get_operation("1").state is BulkOperationState.ABORTED
