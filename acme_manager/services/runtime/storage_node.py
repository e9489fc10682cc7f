"""Builds this node of embedded storage from the configuration, including its address for the other nodes."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager

import attrs
import trio

from acme_manager.config.embedded import EmbeddedConfig
from acme_manager.config.model import Flags
from acme_manager.errors import Complaint, ConfigInvalid, EmbeddedStorageUnusable
from acme_manager.ring.seeds import Resolver, Seed, SeedLookup, seeds_of
from acme_manager.ring.settings import find_address
from acme_manager.storage.embedded.administration import force_alone
from acme_manager.storage.embedded.folder import StorageFolder, open_storage_folder
from acme_manager.storage.embedded.metrics import EmbeddedMetrics
from acme_manager.storage.embedded.node import Place, StorageNode
from acme_manager.storage.embedded.supervisor import Supervisor, open_embedded


@asynccontextmanager
async def run_storage_node(
    embedded: EmbeddedConfig, flags: Flags, metrics: EmbeddedMetrics, *, may_create: bool
) -> AsyncIterator[Supervisor]:
    """Run this node's OpenBao until the block ends; see `run_embedded_storage` in storage.py."""
    try:
        async with open_storage_folder(embedded.path) as folder:
            node = await storage_node(embedded, flags, folder)
            if flags.ring_force_new_cluster:
                await force_alone(node)
            if may_create and node.place:
                folder.create_without(node.place.others)
            async with open_embedded(node, metrics) as supervisor:
                yield supervisor
    except EmbeddedStorageUnusable as error:
        raise ConfigInvalid("config", [Complaint("storage.embedded", str(error))]) from error


async def storage_node(embedded: EmbeddedConfig, flags: Flags, folder: StorageFolder) -> StorageNode:
    """Return this node of embedded storage. Raises ConfigInvalid."""
    return attrs.evolve(StorageNode.of(embedded, folder), place=await place_of(embedded, flags))


async def place_of(embedded: EmbeddedConfig, flags: Flags) -> Place:
    """Return the address at which other nodes reach this node's OpenBao: its ring address or member name.

    Raises ConfigInvalid.
    """
    ring = find_address(flags)
    host = ring.host
    port = ring.bind[1]
    if not embedded.members:
        members = {host, *await _addresses(host, seeds_of(flags))}
        return Place(host=host, port=embedded.port, ring_port=port, members=sorted(members))
    for member in embedded.members:
        if member == host or await _is_ours(member, host):
            return Place(host=member, port=embedded.port, ring_port=port, members=embedded.members)
    raise _wrong_members(f"must include this node's address, {host} (-ring.instance-addr)")


async def _addresses(host: str, seeds: Collection[Seed]) -> Sequence[str]:
    """Return the addresses of the nodes that the ring joins; for a name that has none yet, the name.

    All nodes must find the same ones, even before they run, or each of them could create a storage of its own.
    """
    resolver = Resolver(host)
    hosts = []
    for seed in seeds:
        addresses = await resolver.addresses([seed])
        if seed.lookup is SeedLookup.SERVICE or len(addresses) > 1:
            raise _wrong_members(
                f"is missing: list the addresses of all nodes in this setting, because '{seed}' in "
                "-ring.join-members can resolve to several nodes"
            )
        hosts.append(addresses[0][0] if addresses else seed.host)
    return hosts


async def _is_ours(name: str, host: str) -> bool:
    """Return whether a member is this node: by its host name, or its address."""
    if name.partition(".")[0] == socket.gethostname().partition(".")[0].lower():
        return True
    try:
        return any(address[0] == host for *_, address in await trio.socket.getaddrinfo(name, None))
    except OSError:
        return False


def _wrong_members(complaint: str) -> ConfigInvalid:
    return ConfigInvalid("config", [Complaint("storage.embedded.members", complaint)])
