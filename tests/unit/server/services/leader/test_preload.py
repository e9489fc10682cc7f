"""Loading the state from storage while there is no leader."""

from __future__ import annotations

import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from acme_manager.common.errors import (
    StorageUnavailable,
)
from acme_manager.domain.access.filter import CertificateAccessFilter
from tests.fakes.single_node import SingleNode
from tests.unit.server.services.harness import (
    ALICE,
    certificate_params,
    open_harness,
    token_params,
)
from tests.unit.server.services.leader.preloader import preload


@pytest.mark.exhaustive
async def test_a_node_that_starts_without_a_leader_answers_reads(autojump_clock: trio.testing.MockClock) -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        await harness.certificates.request(ALICE, certificate_params(name="gone"))
        _, bearer = await harness.tokens.create_token(token_params())
    storage, cluster = harness.storage, SingleNode()
    cluster.leading = False
    storage.fail_next = [StorageUnavailable("not yet")] * 2
    async with open_harness(storage, load=False, lead=False, cluster=cluster) as late:
        with trio.fail_after(20), capture_logs() as logs:
            await preload(late).run_until_loaded()
        assert [str(line["error"]) for line in logs if "error" in line] == ["not yet"]
        assert {certificate.name for certificate in late.certificates.list(CertificateAccessFilter("alice"))} == {
            "",
            "gone",
        }
        assert late.tokens.authenticate(bearer).username == "bob"
        assert await late.state.check_loaded() is None

        await storage.delete("certificates/alice/gone")
        cluster.leading = True
        await late.reconciler.resync()
        assert [key for key, _ in cluster.items("certificate/")] == ["certificate/alice/test/example.com"]
        assert len(list(cluster.items("token/"))) == 1
        assert [certificate.name for certificate in late.certificates.list(CertificateAccessFilter("alice"))] == [""]


@pytest.mark.exhaustive
async def test_preloaded_entries_missing_from_the_leader_are_dropped() -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        await harness.tokens.create_token(token_params())
    cluster = SingleNode()
    async with open_harness(harness.storage, load=False, lead=False, cluster=cluster) as late:
        await preload(late).load_from_storage()
        assert len(late.state.tokens) == len(late.state.certificates) == 1
        cluster.put("complete", b"1.1")
        await late.state.wait_until_caught_up(cluster)
        assert len(late.state.tokens) == len(late.state.certificates) == 0


@pytest.mark.parametrize("leading", [True, False])
async def test_preload_skips_storage_when_state_is_loaded(leading: bool) -> None:
    async with open_harness() as harness:
        harness.cluster.leading = leading
        unused_error = StorageUnavailable("any call to storage consumes this error")
        harness.storage.fail_next = [unused_error]
        await preload(harness).run_until_loaded()
        assert harness.storage.fail_next == [unused_error]
