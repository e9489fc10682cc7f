"""Builds this node of embedded storage from the configuration, including its address for the other nodes."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager

import attrs
import trio

from acme_manager.config.embedded import EmbeddedConfig
from acme_manager.config.model import Flags
from acme_manager.errors import ConfigInvalid, EmbeddedStorageUnusable, ValidationError
from acme_manager.ring.seeds import Seed, SeedLookup, SeedResolver, parse_seeds_from_flags
from acme_manager.ring.settings import resolve_ring_address
from acme_manager.storage.embedded.administration import force_single_node_cluster
from acme_manager.storage.embedded.folder import StorageFolder, open_storage_folder
from acme_manager.storage.embedded.metrics import EmbeddedMetrics
from acme_manager.storage.embedded.node import StorageNode, StorageNodeAddress
from acme_manager.storage.embedded.supervisor import OpenBaoSupervisor, open_embedded_storage


@asynccontextmanager
async def run_storage_node(
    embedded: EmbeddedConfig, flags: Flags, metrics: EmbeddedMetrics, *, may_create: bool
) -> AsyncIterator[OpenBaoSupervisor]:
    """Run this node's OpenBao until the block ends; see `run_embedded_storage` in storage.py."""
    try:
        async with open_storage_folder(embedded.path) as folder:
            node = await build_storage_node(embedded, flags, folder)
            if flags.ring_force_new_cluster:
                await force_single_node_cluster(node)
            if may_create and node.address:
                folder.set_skipped_members(node.address.other_members)
            async with open_embedded_storage(node, metrics) as supervisor:
                yield supervisor
    except EmbeddedStorageUnusable as error:
        raise ConfigInvalid("config", [ValidationError("storage.embedded", str(error))]) from error


async def build_storage_node(embedded: EmbeddedConfig, flags: Flags, folder: StorageFolder) -> StorageNode:
    """Return this node of embedded storage. Raises ConfigInvalid."""
    return attrs.evolve(
        StorageNode.from_config(embedded, folder), address=await resolve_storage_node_address(embedded, flags)
    )


async def resolve_storage_node_address(embedded: EmbeddedConfig, flags: Flags) -> StorageNodeAddress:
    """Return the address at which other nodes reach this node's OpenBao: its ring address or member name.

    Raises ConfigInvalid.
    """
    ring = resolve_ring_address(flags)
    host = ring.host
    port = ring.bind[1]
    if not embedded.members:
        members = {host, *await _resolve_seed_addresses(host, parse_seeds_from_flags(flags))}
        return StorageNodeAddress(host=host, port=embedded.port, ring_port=port, members=sorted(members))
    for member in embedded.members:
        if member == host or await _is_local_member(member, host):
            return StorageNodeAddress(host=member, port=embedded.port, ring_port=port, members=embedded.members)
    raise _invalid_members_error(f"must include this node's address, {host} (-ring.instance-addr)")


async def _resolve_seed_addresses(host: str, seeds: Collection[Seed]) -> Sequence[str]:
    """Return the addresses of the nodes that the ring joins; for a name that has none yet, the name.

    All nodes must find the same ones, even before they run, or each of them could create a storage of its own.
    """
    resolver = SeedResolver(host)
    hosts = []
    for seed in seeds:
        addresses = await resolver.resolve_addresses([seed])
        if seed.lookup is SeedLookup.SERVICE or len(addresses) > 1:
            raise _invalid_members_error(
                f"is missing: list the addresses of all nodes in this setting, because '{seed}' in "
                "-ring.join-members can resolve to several nodes"
            )
        hosts.append(addresses[0][0] if addresses else seed.host)
    return hosts


async def _is_local_member(name: str, host: str) -> bool:
    """Return whether a member is this node: by its host name, or its address."""
    if name.partition(".")[0] == socket.gethostname().partition(".")[0].lower():
        return True
    try:
        return any(address[0] == host for *_, address in await trio.socket.getaddrinfo(name, None))
    except OSError:
        return False


def _invalid_members_error(message: str) -> ConfigInvalid:
    return ConfigInvalid("config", [ValidationError("storage.embedded.members", message)])
