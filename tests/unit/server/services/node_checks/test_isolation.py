"""A follower is not ready if only this follower has lost storage or the leader's API."""

import trio

from acme_manager.server.services.node_checks.isolation import IsolationMonitor
from tests.fakes.single_node import Seat, SingleNode
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import ALICE, certificate_params, token_params


class Follower(Seat):
    leader = "node1"

    def get_leader_name(self):
        return self.leader

    def describe_members(self):
        return [{"name": name, "state": "ACTIVE"} for name in ("node1", "node2", "node3")]


async def probe(monitor, error):
    async def report():
        return {"forwarding": error}

    await monitor.run_forwarding_probe(report)


async def test_follower_is_cut_off_only_if_another_follower_reaches_the_same_leader():
    shared = SingleNode()
    cluster = Follower("node2", shared)
    monitor, other = IsolationMonitor(cluster), IsolationMonitor(Follower("node3", shared))
    await probe(other, None)
    await probe(monitor, "refused")
    assert monitor.explain_blocked_port() is None, "the leader may have just crashed"
    await probe(monitor, "refused")
    assert "can't forward writes to 'node1'" in monitor.explain_blocked_port()
    cluster.leader = "node3"
    assert monitor.explain_blocked_port() is None
    cluster.leader = "node1"
    await probe(other, "refused")
    assert monitor.explain_blocked_port() is None, "no node would be left to answer reads"


async def test_follower_without_storage_is_cut_off_only_if_the_leader_stays(autojump_clock):
    cluster = Follower("node2", SingleNode())
    monitor = IsolationMonitor(cluster)
    monitor.record_storage_check("unreachable")
    await trio.sleep(15)
    assert monitor.explain_blocked_port() is None
    await trio.sleep(10)
    assert "can't use storage" in monitor.explain_blocked_port()
    cluster.leader = None
    assert monitor.explain_blocked_port() is None


async def test_node_without_a_leader_serves_nothing_that_it_knows_to_be_outdated(autojump_clock):
    async with open_api() as api:
        harness = api.harness
        _, bearer = await harness.tokens.create_token(token_params(username="alice"))
        stored = await harness.certificates.request(ALICE, certificate_params())
        harness.state.unpublish_certificate(stored.certificate.key)  # gossip has not delivered the certificate
        harness.cluster.leading = False
        harness.cluster.is_replica_current = False

        async def get_status(path):
            headers = {"Authorization": f"Bearer {bearer}"}
            return (await api.client.get(f"/api/v1/certificate/{path}", headers=headers)).status_code

        await trio.sleep(10)
        assert [await get_status(path) for path in ("metadata", "test/example.com", "missing")] == [200, 503, 404]
        harness.cluster.unreachable_leader = "node1"
        assert await get_status("metadata") == 503
