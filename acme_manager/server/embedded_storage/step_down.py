"""Gives up the storage leadership, and keeps OpenBao's sleep after a step-down from causing an outage.

After `sys/step-down`, OpenBao sleeps for ten seconds (`manualStepDownSleepPeriod` in its source). Meanwhile it neither
becomes active nor exits, but it still takes part in Raft. If the Raft leadership stays with this member or returns to
it, storage has no active node until the sleep ends. Only a kill ends the sleep, and Raft loses no write by a kill.
"""

from __future__ import annotations

from contextlib import suppress

import structlog
import trio

from acme_manager.common.storage.errors import VaultNoResponseError, VaultResponseError
from acme_manager.server.embedded_storage.admin_client import BaoAdminClient
from acme_manager.server.embedded_storage.node import RunningBao, StorageNode

_log = structlog.get_logger(__name__)

_OPENBAO_SLEEP_SECONDS = 10.0
_NO_ACTIVE_NODE_TIMEOUT_SECONDS = 3.0  # a successful transfer takes less than a second
_POLL_SECONDS = 0.1
_CHECK_INTERVAL_SECONDS = 0.5


async def step_down(node: StorageNode, admin_client: BaoAdminClient) -> None:
    """Ask this node's OpenBao to give up the leadership. Raises VaultNoResponseError and VaultResponseError."""
    await admin_client.send_request("POST", "sys/step-down")
    node.stepped_down.set()


async def kill_if_stuck_after_step_down(node: StorageNode, bao: RunningBao) -> None:
    """Kill OpenBao if storage has no active node while OpenBao sleeps. The supervisor then restarts OpenBao."""
    while True:
        node.stepped_down = trio.Event()
        await node.stepped_down.wait()
        wakes_at = trio.current_time() + _OPENBAO_SLEEP_SECONDS
        bao.program.ignores_sigterm_until = wakes_at
        with trio.move_on_at(wakes_at):
            await _wait_for_outage(bao.admin_client)
            break
    _log.warning(
        "storage has no active node after this node stepped down; restarting this node's OpenBao to force an "
        "election. No action is needed",
        alerted_as="storage",
    )
    await bao.program.kill()


async def _wait_for_outage(admin_client: BaoAdminClient) -> None:
    while True:
        with trio.move_on_after(_NO_ACTIVE_NODE_TIMEOUT_SECONDS) as waiting:
            await _wait_for_active_node(admin_client)
        if waiting.cancelled_caught:
            return
        await trio.sleep(_CHECK_INTERVAL_SECONDS)


async def _wait_for_active_node(admin_client: BaoAdminClient) -> None:
    """Repeat a read that only an active node answers. `sys/leader` can still name the last active node."""
    while True:
        with suppress(VaultNoResponseError, VaultResponseError):
            await admin_client.send_request("GET", "sys/storage/raft/autopilot/configuration")
            return
        await trio.sleep(_POLL_SECONDS)
