"""Checks that each alert sends one notification, even across leader changes."""

from __future__ import annotations

from pathlib import Path

import trio

from tests.integration.site import case, eventually
from tests.support.cluster import open_cluster
from tests.support.faults import HangUp
from tests.support.node import AS_ADMINISTRATOR
from tests.support.servers.mailbox import SECRET, mailbox

RETRY_TIMEOUT_SECONDS = 180
DOWN = {"Issuer pebble is unavailable": 1, "Issuer web is unavailable": 1}


async def test_each_alert_notifies_once_across_leader_crash(tmp_path: Path) -> None:
    async with mailbox() as box:
        brisk = {"http_client_retry_max": 1, "http_client_retry_wait_min": 0.1, "http_client_retry_wait_max": 0.1}
        common = {"notifications": box.receivers, **brisk}
        async with open_cluster(tmp_path, common=common, flags=("--check-issuer-interval=1s",)) as cluster:
            leader = await cluster.wait_for_leader()

            async def all_notified() -> bool:
                return box.told("Issuer", leader.name) == [expected, expected]

            async def has_first_arrived() -> bool:  # the check of either issuer can fail first
                return all(box.told("Issuer"))

            async def is_first_repeated() -> bool:
                by_receiver = [[message for message in sent if message[0] in DOWN] for sent in (box.mails, box.posts)]
                return all(messages.count(messages[0]) > 1 for messages in by_receiver)

            with case("the leader is killed when messages have arrived, but before it hears of that"):
                box.unheard = "Issuer"
                cluster.to_ca.plan(HangUp(), times=10**6)
                await eventually(has_first_arrived)
                leader.program.kill()
                box.unheard = "-"
                expected = {**DOWN, f"No contact with {leader.name}": 1}
                # If the old leader has replicated its failure, the new leader waits for the retry delay.
                await eventually(is_first_repeated, within=RETRY_TIMEOUT_SECONDS)
                await eventually(all_notified, within=RETRY_TIMEOUT_SECONDS)  # the repetition has the same ID

            with case("it is over"):
                cluster.to_ca.heal()
                expected |= {f"Resolved: {title}": 1 for title in DOWN}
                await eventually(all_notified)


async def test_one_node_notifies_about_missing_leader_during_storage_outage(tmp_path: Path) -> None:
    async with mailbox() as box, open_cluster(tmp_path, common={"notifications": box.receivers[1:]}) as cluster:
        title = "The cluster has no leader"

        async def all_over() -> bool:  # there may have been no leader for more than a second at the start
            titles = [title for title, _ in set(box.posts)]
            return titles.count(title) == titles.count(f"Resolved: {title}")

        await eventually(all_over)
        earlier_posts = set(box.posts)
        await cluster.bao.seal()

        def list_new_posts():
            """Skip an earlier notification that is repeated, because the sealed storage could not record it."""
            return [post for post in box.posts if post not in earlier_posts]

        async def is_notified() -> bool:
            return bool(list_new_posts())

        await eventually(is_notified)
        await trio.sleep(3)  # by then, the other nodes have checked and sent nothing
        ((notification, id),) = list_new_posts()
        assert notification == title
        await cluster.bao.unseal()
        await eventually(all_over)
        assert list_new_posts()[1:] == [(f"Resolved: {title}", f"{id}-over")]


async def test_stored_receiver_is_notified_by_a_new_leader_and_without_storage(tmp_path: Path) -> None:
    quick_checks = {
        "notifications": [
            {"name": "sets-the-interval", "to": "json://127.0.0.1:1", "after": "1s", "owners": ["nobody"]}
        ]
    }
    async with mailbox() as box, open_cluster(tmp_path, common=quick_checks) as cluster:
        leader = await cluster.wait_until_formed()
        follower = cluster.others(leader)[0]
        settings = {"type": "webhook", "url": box.hook, "signing_secret": SECRET, "delay_seconds": 1}

        async def wait_for_notification(title: str) -> None:
            already_sent = len(box.posts)

            async def has_arrived() -> bool:
                return title in dict(box.posts[already_sent:])

            await eventually(has_arrived)

        async with follower.anonymous(**AS_ADMINISTRATOR) as client:

            async def is_added() -> bool:  # refused until the leader knows that all nodes support the format
                return (await client.put("/api/v1/receivers/hook", json=settings)).is_success

            await eventually(is_added)
            assert (await client.post("/api/v1/receivers/hook/test")).json()["delivered"]
        leader.program.kill()
        await wait_for_notification(f"No contact with {leader.name}")
        await cluster.bao.seal()
        await wait_for_notification("The cluster has no leader")
        await cluster.bao.unseal()
        await wait_for_notification("Resolved: The cluster has no leader")
