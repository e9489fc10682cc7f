"""Opens the configured storage for the server and for commands, and runs embedded storage if necessary."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING

from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import Config, Flags
from acme_manager.common.ports.cluster import ClusterPort
from acme_manager.common.storage.vault import VaultStorage, open_vault
from acme_manager.server.embedded_storage.metrics import EmbeddedMetrics
from acme_manager.server.services.state.tables import NodeAttribute

if TYPE_CHECKING:
    from acme_manager.server.embedded_storage.supervisor import OpenBaoSupervisor


@asynccontextmanager
async def open_storage(
    config: Config, flags: Flags, registry: CollectorRegistry, *, connections: int = 4, may_create: bool = False
) -> AsyncIterator[VaultStorage]:
    """Open storage for a command, which runs embedded storage itself if no server does.

    See `run_embedded_storage` for `may_create`. Raises ConfigInvalid and EmbeddedStorageFailed.
    """
    async with AsyncExitStack() as stack:
        if await must_start_embedded_storage(config):
            await stack.enter_async_context(
                run_embedded_storage_for_command(config, flags, registry, may_create=may_create)
            )
        yield await stack.enter_async_context(open_vault(config.vault, registry, max_connections=connections))


@asynccontextmanager
async def run_embedded_storage_for_command(
    config: Config, flags: Flags, registry: CollectorRegistry, *, may_create: bool
) -> AsyncIterator[None]:
    """Run embedded storage like `run_embedded_storage`, and enter the block only once storage is usable."""
    async with run_embedded_storage(config, flags, registry, may_create=may_create, for_command=True) as supervisor:
        if supervisor is not None:
            await supervisor.wait_until_usable_for_command()
        yield


async def must_start_embedded_storage(config: Config) -> bool:
    """Return True if a command uses this host's embedded storage, and no server runs that storage.

    Waits for a server that is restarting its OpenBao. Raises EmbeddedStorageFailed if that OpenBao stays down.
    """
    if config.vault.socket is None or config.embedded is None:
        return False
    from acme_manager.server.embedded_storage.admin_client import BaoAdminClient  # noqa: PLC0415 few configurations need it

    async with BaoAdminClient(config.vault) as admin_client:
        return not await admin_client.wait_for_running_server(config.embedded.path)


@asynccontextmanager
async def run_embedded_storage(
    config: Config, flags: Flags, registry: CollectorRegistry, *, may_create: bool = False, for_command: bool = False
) -> AsyncIterator[OpenBaoSupervisor | None]:
    """Run this node's OpenBao until the block ends, if embedded storage is configured.

    With `may_create`, missing storage is created for a restore: despite the markers, and without the other nodes,
    because `ring_members` may have been copied from another cluster. With `for_command`, this host needs no member's
    name. Raises ConfigInvalid if manual intervention is needed, and EmbeddedStorageFailed.
    """
    metrics = EmbeddedMetrics(registry)
    if config.embedded is None:
        yield None
        return
    from acme_manager.server.ring.settings import apply_ring_members_to_flags  # noqa: PLC0415 few need these, and they take long
    from acme_manager.server.services.runtime.storage_node import run_storage_node  # noqa: PLC0415

    flags = apply_ring_members_to_flags(
        flags, () if may_create and not flags.ring_force_new_cluster else config.common.ring_members
    )
    async with run_storage_node(config, flags, metrics, may_create=may_create, for_command=for_command) as supervisor:
        yield supervisor


def exchange_hosts_with_free_disk_space(ring: ClusterPort, host: str) -> Collection[str]:
    """Publish this node's `host` (empty if its disk is full), and return the other hosts that have free space."""
    attribute = NodeAttribute(ring, "storage room")
    attribute.publish(host.encode())
    return {value.decode(errors="replace") for value in attribute.values_of_other_nodes().values() if value}
