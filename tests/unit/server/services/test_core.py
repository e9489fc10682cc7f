"""The core orders, renews and revokes without any optional feature. An import contract checks what the core loads."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from types import SimpleNamespace

import pytest
import trio

from acme_manager.common.errors import StorageUnavailable
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.services.access.teams.owners import OwnerDirectory
from acme_manager.server.services.core import CorePorts, CoreServices, build_core
from acme_manager.server.services.issuers.solvers import BuiltinHttpSolver
from tests.fakes.ca import MemoryCa
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import ALICE, certificate_params, make_memory_deps
from tests.unit.server.services.renewal.harness import MovingClock


class NoFeatures:
    """Answers the only questions that the main job may ask of absent features. Any other call fails the test."""

    def require_approval(self, requested, *, requester=None) -> None:
        """Approve every name."""

    def list_statuses_of_certificate(self, _certificate_key):
        return ()


class FailingApprovals(NoFeatures):
    def require_approval(self, _requested, **_options) -> None:
        raise StorageUnavailable("the approvals can't be read")


def fail_if_called(*_arguments):
    pytest.fail("the core has called an optional feature")


@asynccontextmanager
async def open_core(ca: MemoryCa, clock: MovingClock, features: NoFeatures) -> AsyncIterator[CoreServices]:
    """Run the core as the leader, with all the leader's workers."""
    cluster = SingleNode()
    deps = make_memory_deps(MemoryStorage(clock), cluster, clock, ca, BuiltinHttpSolver(cluster, cluster.is_leader))
    clients = SimpleNamespace(get_account_token_id=fail_if_called)
    ports = CorePorts(
        approvals=features,
        clients=clients,
        endpoints=features,
        build_manual_order=fail_if_called,
        read_revocation_time=fail_if_called,
    )
    core = build_core(deps, OwnerDirectory(deps.state, deps.settings), ports)
    with deps.tasks.subscribed():
        async with deps.jobs.open():
            await core.leader.reconciler.take_over_as_leader()
            deps.state.announce_load_complete(cluster.get_latest_stamp())
            async with run_in_background(*deps.tasks.on_leader.loops):
                yield core
    metrics = deps.context.registry.restricted_registry(["acme_manager_worker_failures_total"]).collect()
    assert not [sample for metric in metrics for sample in metric.samples if sample.value]


async def test_core_alone_orders_renews_and_revokes(autojump_clock) -> None:
    clock = MovingClock()
    ca = MemoryCa()
    ca.now = clock.now
    async with open_core(ca, clock, NoFeatures()) as core:
        certificates = core.certificates.actions
        first = await certificates.request(ALICE, certificate_params())
        certificate_id = first.certificate.id
        assert (await certificates.get(certificate_id)).cert == first.cert

        clock.ahead = timedelta(days=80)
        core.renewal.scheduler.wakeup.notify()
        await trio.sleep(120)
        renewed = await certificates.get(certificate_id)
        assert renewed.certificate.renewal_count == first.certificate.renewal_count + 1
        assert renewed.certificate.serial != first.certificate.serial
        assert not ca.revoked

        await core.certificates.deletion.delete(certificate_id, revoke=True, caller=ALICE)
        assert ca.has_revoked(first.cert)
        assert ca.has_revoked(renewed.cert)
        assert not core.orders.store.exists(certificate_id)


async def test_nothing_is_ordered_if_the_approval_check_fails(autojump_clock) -> None:
    ca = MemoryCa(before=fail_if_called)
    async with open_core(ca, MovingClock(), FailingApprovals()) as core:
        with pytest.raises(StorageUnavailable, match="the approvals can't be read"):
            await core.certificates.actions.request(ALICE, certificate_params())
