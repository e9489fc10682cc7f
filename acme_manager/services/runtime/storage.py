"""Opens the configured storage for the server and for commands, and runs embedded storage if necessary."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING

from prometheus_client import CollectorRegistry

from acme_manager.config.model import Config, Flags
from acme_manager.ports.cluster import RingPort
from acme_manager.services.state.tables import Fact
from acme_manager.storage.embedded.metrics import EmbeddedMetrics
from acme_manager.storage.vault import VaultStorage, open_vault

if TYPE_CHECKING:
    from acme_manager.storage.embedded.supervisor import Supervisor


@asynccontextmanager
async def open_storage(
    config: Config, flags: Flags, registry: CollectorRegistry, *, connections: int = 4, may_create: bool = False
) -> AsyncIterator[VaultStorage]:
    """Open storage for a command, which runs embedded storage itself if no server does.

    See `run_embedded_storage` for `may_create`. Raises ConfigInvalid and EmbeddedStorageFailed.
    """
    async with AsyncExitStack() as stack:
        if config.embedded is not None and not await _answers(config):
            await stack.enter_async_context(run_for_command(config, flags, registry, may_create=may_create))
        yield await stack.enter_async_context(open_vault(config.vault, registry, connections=connections))


@asynccontextmanager
async def run_for_command(
    config: Config, flags: Flags, registry: CollectorRegistry, *, may_create: bool
) -> AsyncIterator[None]:
    """Run embedded storage like `run_embedded_storage`, and enter the block only once storage is usable."""
    async with run_embedded(config, flags, registry, may_create=may_create) as supervisor:
        if supervisor is not None:
            await supervisor.serve_command()
        yield


async def _answers(config: Config) -> bool:
    """Return whether a server runs the embedded storage."""
    from acme_manager.storage.embedded.admin_client import Keeper  # noqa: PLC0415 few configurations need it

    async with Keeper(config.vault) as admin_client:
        return await admin_client.answers()


@asynccontextmanager
async def run_embedded(
    config: Config, flags: Flags, registry: CollectorRegistry, *, may_create: bool = False
) -> AsyncIterator[Supervisor | None]:
    """Run this node's OpenBao until the block ends, if embedded storage is configured.

    With `may_create`, missing storage is created without the other nodes, because `ring_members` may have been copied
    from another cluster. Raises ConfigInvalid if manual intervention is needed, and EmbeddedStorageFailed.
    """
    metrics = EmbeddedMetrics(registry)
    if config.embedded is None:
        yield None
        return
    from acme_manager.ring.settings import with_members  # noqa: PLC0415 few need these, and they take long
    from acme_manager.services.runtime.storage_node import run_storage_node  # noqa: PLC0415

    flags = with_members(flags, () if may_create and not flags.ring_force_new_cluster else config.common.ring_members)
    async with run_storage_node(config.embedded, flags, metrics, may_create=may_create) as supervisor:
        yield supervisor


def share_room(ring: RingPort, host: str) -> Collection[str]:
    """Publish this node's `host` (empty if its disk is full), and return the other hosts that have free space."""
    attribute = Fact(ring, "storage room")
    attribute.tell(host.encode())
    return {value.decode(errors="replace") for value in attribute.others().values() if value}
