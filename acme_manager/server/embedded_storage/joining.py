"""How a node without data joins the storage cluster, or creates it if no member has data."""

from __future__ import annotations

from contextlib import suppress

import structlog
import trio

from acme_manager.common.errors import EmbeddedStorageFailed, EmbeddedStorageUnusable
from acme_manager.common.storage.errors import VaultNoResponseError, VaultResponseError
from acme_manager.server.embedded_storage.certificates import replace_raft_certificate
from acme_manager.server.embedded_storage.decisions import (
    CLUSTER_COMPONENT,
    find_member_with_newer_forced_cluster,
    find_reason_to_delay_creation,
)
from acme_manager.server.embedded_storage.folder import DataMarker
from acme_manager.server.embedded_storage.node import (
    CRITICAL_PEER_TIMEOUT_SECONDS,
    RunningBao,
    StorageNode,
    wait_until_usable,
)

_log = structlog.get_logger(__name__)

_RETRY_DELAY_SECONDS = 1.0
_FIRST_WARNING_DELAY_SECONDS = 10.0
_WARNING_INTERVAL_SECONDS = 60.0
_CREATION_TIMEOUT_SECONDS = 600.0  # 3 seconds are normal, but creation waits for the disk hundreds of times


async def join_or_create_storage(node: StorageNode) -> None:
    """Return once the node's data is complete. OpenBao runs neither before nor after.

    Raises EmbeddedStorageUnusable if waiting can't help.
    """
    joiner = _Joiner(node)
    while True:
        try:
            await joiner.join_or_create()
        except _MembersChanged:
            continue
        except EmbeddedStorageUnusable:
            raise
        except EmbeddedStorageFailed as error:  # its OpenBao has ended
            _log.error(
                "can't join or create the storage cluster; retrying. If this persists, fix the cause shown in the "
                "error field",
                error=str(error),
                alerted_as="storage",
            )
            await trio.sleep(_RETRY_DELAY_SECONDS)
        else:
            node.problems[CLUSTER_COMPONENT] = None
            node.folder.set_skipped_members(())
            return


async def keep_data_unless_superseded(node: StorageNode, marker: DataMarker) -> bool:
    """Return True if OpenBao may start on this node's data. Otherwise move the data aside, and return False.

    OpenBao must not start if other nodes continued without this node after a permanent loss of quorum: two such nodes
    are a majority of the old cluster, and would revive it.
    """
    if node.address is None or not node.address.other_members:
        return True
    ahead = find_member_with_newer_forced_cluster(
        marker.cluster, marker.forced, await node.make_peer_client().query_peers(timeout=CRITICAL_PEER_TIMEOUT_SECONDS)
    )
    if ahead:
        old_data = str(node.folder.move_data_aside(marker))
        _log.warning(
            "the storage cluster was recovered without this node; moved this node's old data aside, and joining "
            "again. No action is needed",
            seen_at=ahead,
            old_data=old_data,
        )
    return not ahead


class _MembersChanged(Exception):
    """The StatefulSet was scaled. OpenBao must restart, because it reads the members to join only at its start."""


class _Joiner:
    """One node's attempts to join or create the storage cluster."""

    def __init__(self, node: StorageNode) -> None:
        self._node = node
        self._pod_with_data = ""  # any pod that has ever reported data during these attempts
        self._reason_since = trio.current_time()
        self._logged_reason = ""

    async def join_or_create(self) -> None:
        """Return once the node's data is complete. Raises EmbeddedStorageFailed and _MembersChanged."""
        node = self._node
        await self._wait_until_member_of_stateful_set()
        node_id = node.generate_raft_node_id()
        node.prepare_empty_data_folder()
        async with node.run_openbao(node_id) as bao:
            if await self._wait_to_join(bao):
                health = await wait_until_usable(node, bao)
                peers = (await node.make_peer_client().query_peers()).values()
                forced = max((peer.forced for peer in peers if peer.cluster == health.cluster_id), default=0)
                node.mark_data_complete(node_id, health, forced)
                _log.info("joined the storage cluster", node=node_id)
                return
        await self._create_storage(node_id)

    async def _create_storage(self, node_id: str) -> None:
        node = self._node
        node.prepare_empty_data_folder()
        async with node.run_openbao(node_id, create=True, private=True) as bao:
            with trio.move_on_after(_CREATION_TIMEOUT_SECONDS):
                health = await wait_until_usable(node, bao)
                with suppress(VaultNoResponseError, VaultResponseError):  # the cluster maintenance retries later
                    await replace_raft_certificate(bao.admin_client, node.keys.raft, alone=True)
                node.mark_data_complete(node_id, health, forced=0)
                _log.info("created the storage cluster", node=node_id)
                return
            raise EmbeddedStorageFailed(
                f"the newly created storage was not ready within {_CREATION_TIMEOUT_SECONDS:g} s. Check the OpenBao "
                f"log for the cause, then start the server again. {bao.log.format_last_lines()}"
            )

    async def _wait_until_member_of_stateful_set(self) -> None:
        """In a StatefulSet, wait until the API server lists this pod among the members."""
        node = self._node
        while node.stateful_set is not None and (not await node.refresh_members() or node.is_scaled_away):
            self._report_waiting(node.stateful_set_error or "this pod is not among the replicas of its StatefulSet")
            await trio.sleep(_RETRY_DELAY_SECONDS)

    async def _wait_to_join(self, bao: RunningBao) -> bool:
        """Wait until a login works, which shows that this node has joined. Return False if it is to create storage."""
        node = self._node
        address = node.address
        assert address is not None
        peer_client = node.make_peer_client()
        while True:
            with suppress(VaultNoResponseError, VaultResponseError):
                await bao.admin_client.log_in()
                return True
            await node.refresh_members()
            if node.address != address:
                raise _MembersChanged
            peers = await peer_client.query_peers()
            loss_reason = await node.explain_why_not_to_start_empty(peers.values())
            reason = find_reason_to_delay_creation(
                address.host, address.members, peers, node.folder.skipped_members, loss_reason
            )
            stateful_set_reason = await self._explain_stateful_set_wait()
            if not reason and not stateful_set_reason:
                return False
            self._report_waiting(reason or stateful_set_reason)
            await trio.sleep(_RETRY_DELAY_SECONDS)

    async def _explain_stateful_set_wait(self) -> str:
        """Return why the list of members is no proof that the cluster is new, or an empty string.

        The pods with the data may have just been scaled away.
        """
        node = self._node
        if node.stateful_set is None:
            return ""
        self._pod_with_data = self._pod_with_data or await node.make_peer_client().find_member_with_data(
            [node.stateful_set.config.service]
        )
        if self._pod_with_data:
            return (
                f"the pod at {self._pod_with_data} had storage data, so this pod creates no new storage. Scale the "
                "StatefulSet up until it includes the pods with the data. To start with empty storage instead, "
                "restart this pod"
            )
        return node.stateful_set_error

    def _report_waiting(self, reason: str) -> None:
        """Show the reason in `/ready`, and log it if it persists."""
        now = trio.current_time()
        if reason != self._node.problems.get(CLUSTER_COMPONENT):
            self._node.problems[CLUSTER_COMPONENT] = reason
            self._reason_since = now
        delay = _WARNING_INTERVAL_SECONDS if self._logged_reason == reason else _FIRST_WARNING_DELAY_SECONDS
        if now > self._reason_since + delay:
            _log.warning(
                "this node is still waiting to join or create the storage cluster. See the reason field for what to do",
                reason=reason,
                alerted_as="storage",
            )
            self._reason_since = now
            self._logged_reason = reason
