"""Builds this node of embedded storage from the configuration, including its address for the other nodes."""

from __future__ import annotations

import re
import socket
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial

from acme_manager.common.config.embedded import EmbeddedConfig
from acme_manager.common.config.model import Config, Flags, VaultConfig
from acme_manager.common.errors import (
    ConfigInvalid,
    EmbeddedStorageUnusable,
    StorageUnavailable,
    ValidationError,
    make_flag_error,
)
from acme_manager.common.storage.errors import VaultNoResponseError, VaultResponseError
from acme_manager.common.storage.markers import StorageMarkers
from acme_manager.server.embedded_storage.administration import force_single_node_cluster
from acme_manager.server.embedded_storage.decisions import PeerDataState
from acme_manager.server.embedded_storage.folder import StorageFolder, open_storage_folder
from acme_manager.server.embedded_storage.metrics import EmbeddedMetrics
from acme_manager.server.embedded_storage.node import (
    CRITICAL_PEER_TIMEOUT_SECONDS,
    StorageNode,
    StorageNodeAddress,
    resolve_host_addresses,
)
from acme_manager.server.embedded_storage.supervisor import OpenBaoSupervisor, open_embedded_storage
from acme_manager.server.ring.seeds import Seed, SeedLookup, SeedResolver, parse_seeds_from_flags
from acme_manager.server.ring.settings import RingAddress, get_node_name, list_local_addresses, resolve_ring_address

_LOOPBACK = "127.0.0.1"
_POD_NAME = re.compile(r"[a-z0-9][a-z0-9-]*-[0-9]+")


@asynccontextmanager
async def run_storage_node(
    config: Config, flags: Flags, metrics: EmbeddedMetrics, *, may_create: bool, for_command: bool = False
) -> AsyncIterator[OpenBaoSupervisor]:
    """Run this node's OpenBao until the block ends; see `run_embedded_storage` in storage.py."""
    embedded = config.embedded
    assert embedded is not None
    try:
        async with open_storage_folder(embedded.path) as folder:
            if for_command and await _must_run_detached(embedded, flags):
                node = await _build_detached_node(embedded, flags, folder)
            else:
                node = await build_storage_node(embedded, flags, folder)
            if not may_create:
                node.markers = StorageMarkers.from_config(config, flags, node.stateful_set)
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
    node = StorageNode.from_config(embedded, folder)
    node.address = await resolve_storage_node_address(embedded, flags)
    if embedded.kubernetes is not None:
        await node.follow_stateful_set(embedded.kubernetes)
    return node


def _build_loopback_node(embedded: EmbeddedConfig, folder: StorageFolder) -> StorageNode:
    """Return a node on the loopback address that is no member of the configured cluster. Raises ConfigInvalid."""
    node = StorageNode.from_config(embedded, folder)
    node.address = StorageNodeAddress(host=_LOOPBACK, port=embedded.port, members=[_LOOPBACK], is_detached=True)
    return node


async def locate_remote_storage(embedded: EmbeddedConfig, vault: VaultConfig, host: str) -> VaultConfig:
    """Return `vault`, changed to reach the embedded storage at `host`. Raises ConfigInvalid and StorageUnavailable.

    A name may have several addresses, as a headless Service does. The first address with working storage is used.
    """
    peer_client = _build_loopback_node(embedded, StorageFolder(embedded.path)).make_peer_client()
    addresses = await resolve_host_addresses([host])
    if not addresses:
        raise StorageUnavailable(f"the host name '{host}' has no address: check the name, and that its nodes run")
    peers = await peer_client.query_peers(addresses, timeout=CRITICAL_PEER_TIMEOUT_SECONDS)
    for address, peer in peers.items():
        if peer.data_state is PeerDataState.DATA:
            with suppress(VaultNoResponseError, VaultResponseError):
                async with peer_client.make_admin_client(address) as admin_client:
                    await admin_client.log_in()
                return peer_client.redirect_to_member(vault, address)
    states = "; ".join(f"{address} {peer.data_state.value}" for address, peer in peers.items())
    raise StorageUnavailable(
        f"no node at '{host}' has working storage ({states}). Run `acme-manager-server storage status` on a node, and "
        f"check that this host has the same storage secret and can reach TCP port {embedded.port}"
    )


async def _must_run_detached(embedded: EmbeddedConfig, flags: Flags) -> bool:
    """Return True if a command can't run storage under a member's name, as in a Kubernetes Job."""
    if embedded.kubernetes is not None:
        return True
    return bool(embedded.members) and await _find_own_member(embedded.members, resolve_ring_address(flags).host) is None


async def _build_detached_node(embedded: EmbeddedConfig, flags: Flags, folder: StorageFolder) -> StorageNode:
    """Return a node that runs its data alone. Raises EmbeddedStorageUnusable if that could split the cluster."""
    node = _build_loopback_node(embedded, folder)
    hosts = [embedded.kubernetes.service] if embedded.kubernetes else embedded.members
    if running_member := await node.make_peer_client().find_member_with_data(hosts):
        raise EmbeddedStorageUnusable(
            f"the storage cluster is running on {running_member}, so this command can't run storage alone. Stop "
            "all nodes first, or run the command on one of them"
        )
    marker = folder.data_marker
    if marker is not None and not marker.alone and not flags.ring_force_new_cluster:
        raise EmbeddedStorageUnusable(
            f"{folder.path} has the data of a cluster member, which can't run without the other members. Use an empty "
            "volume, or add --ring.force-new-cluster to continue from this data alone; all other nodes then need empty "
            "volumes"
        )
    return node


async def resolve_storage_node_address(embedded: EmbeddedConfig, flags: Flags) -> StorageNodeAddress:
    """Return the address at which other nodes reach this node's OpenBao: its ring address or member name.

    In a StatefulSet, the members are not known yet. Raises ConfigInvalid.
    """
    ring = resolve_ring_address(flags)
    make_address = partial(StorageNodeAddress, port=embedded.port, ring_port=ring.bind[1])
    if embedded.kubernetes is not None:
        host = embedded.kubernetes.build_pod_host(_get_pod_name(flags))
        return make_address(host=host, listen_address=ring.bind[0], members=[host])
    if not embedded.members:
        members = {ring.host, *await _resolve_seed_addresses(ring.host, parse_seeds_from_flags(flags))}
        return make_address(host=ring.host, members=sorted(members))
    member = await _find_own_member(embedded.members, ring.host)
    if member is None:
        raise _invalid_members_error(
            f"must include this node's address, {ring.host} (--ring.instance-addr), or its host name, "
            f"{socket.gethostname()}"
        )
    return make_address(
        host=member, listen_address=await _choose_listen_address(member, ring), members=embedded.members
    )


def _get_pod_name(flags: Flags) -> str:
    name = get_node_name(flags).partition(".")[0].lower()
    if not _POD_NAME.fullmatch(name):
        raise make_flag_error(
            "--ring.instance-id",
            f"must be the name of a StatefulSet's pod, like acme-manager-0, not '{name}', because "
            "storage.embedded.kubernetes is set",
        )
    return name


async def _find_own_member(members: Sequence[str], host: str) -> str | None:
    for member in members:
        if member == host or await _is_local_member(member, host):
            return member
    return None


async def _choose_listen_address(member: str, ring: RingAddress) -> str:
    """Return the address to listen on for a member name; empty if the member is an address.

    That is the ring's address, unless the name resolves to another address of this host, as on a storage network.
    """
    if member == ring.host:
        return ""
    resolved = await resolve_host_addresses([member])
    if ring.host in resolved:
        return ring.host
    local_addresses = {str(address) for address in list_local_addresses() if not address.is_loopback}
    return next((address for address in resolved if address in local_addresses), ring.bind[0])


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
                "--ring.join-members can resolve to several nodes"
            )
        hosts.append(addresses[0][0] if addresses else seed.host)
    return hosts


async def _is_local_member(name: str, host: str) -> bool:
    """Return whether a member is this node: by its host name, or its address."""
    if name.partition(".")[0] == socket.gethostname().partition(".")[0].lower():
        return True
    return host in await resolve_host_addresses([name])


def _invalid_members_error(message: str) -> ConfigInvalid:
    return ConfigInvalid("config", [ValidationError("storage.embedded.members", message)])
