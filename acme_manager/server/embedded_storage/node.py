"""A node of embedded storage: its folder, keys and address, the configuration of its OpenBao, and its peers.

Peers are queried over mutual TLS. Every node that has the cluster's secret is accepted, whatever its address.
"""

from __future__ import annotations

import ipaddress
import re
import ssl
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from importlib import resources
from pathlib import Path
from secrets import token_hex
from typing import Any

import attrs
import httpx
import msgspec
import trio
from msgspec.structs import replace

from acme_manager.common.config.address import join_host_port
from acme_manager.common.config.embedded import (
    MISSING_SECRET_MESSAGE,
    SOCKET_NAME,
    EmbeddedConfig,
    KubernetesConfig,
    StorageSecret,
)
from acme_manager.common.config.model import VaultConfig
from acme_manager.common.errors import (
    ConfigInvalid,
    EmbeddedStorageFailed,
    EmbeddedStorageUnusable,
    StorageUnavailable,
    ValidationError,
)
from acme_manager.common.net.errors import VALIDITY_PERIOD_VERIFY_CODES, iter_error_chain
from acme_manager.common.storage.errors import VaultNoResponseError, VaultResponseError
from acme_manager.common.storage.markers import StorageMarkers
from acme_manager.common.util.backoff import Backoff
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import WakeupEvent, map_concurrently, run_in_background
from acme_manager.common.util.files import MemoryFiles
from acme_manager.domain.cluster.server_identity import STORAGE_SERVER_NAME
from acme_manager.server.embedded_storage.admin_client import BaoAdminClient, BaoHealth
from acme_manager.server.embedded_storage.certificates import (
    NodeCertificate,
    NodeClaims,
    issue_node_certificate,
    parse_node_claims,
)
from acme_manager.server.embedded_storage.decisions import UNREACHABLE, PeerDataState, StoragePeer
from acme_manager.server.embedded_storage.folder import DATA_FOLDER, DataMarker, SnapshotSchedule, StorageFolder
from acme_manager.server.embedded_storage.program import WRONG_KEY, BaoLog, OpenBaoProcess, run_openbao_process
from acme_manager.server.embedded_storage.stateful_set import StatefulSet, StatefulSetUnavailable

# `initialize` requests run once, on an empty database, with root privileges, so no root token is ever
# created or stored. Later, policies and credentials follow a release or a new secret.

ENGINE = "secret"
APPROLE = "approle"
SERVER_APPROLE = "manager"
ADMIN_APPROLE = "keeper"
_MAX_REQUEST_DURATION = "1h"  # a large snapshot may be restored over a slow connection
MAX_ENTRY_BYTES = 16 * 1024 * 1024  # a CRL is one entry of Raft, with 39 bytes for each revoked certificate
POLICY_REVISION = 8  # raise it with every change to a policy: `upgrade_role_policies` brings it to storage that exists
# The policy `default` contains templates, so OpenBao would parse that policy again for every request.
_NO_DEFAULT_POLICY = "token_no_default_policy"


_ADDITIONAL_SERVER_POLICY = """
# The private CA (services/features/private_ca/builtin_ca.py).
path "sys/mounts/pki" { capabilities = ["create", "update"] }
path "pki/*" { capabilities = ["create", "read", "update", "list"] }
"""


@attrs.frozen
class AppRole:
    """The credentials of one role."""

    role_id: str = attrs.field(repr=False)
    secret_id: str = attrs.field(repr=False)


@attrs.frozen(kw_only=True)
class StorageKeys:
    """The keys of an OpenBao, all derived from the cluster's secret.

    `server_role` is for the server's storage client, and `admin_role` for the supervisor.
    """

    seal: bytes = attrs.field(repr=False)
    seal_id: str  # the ID by which OpenBao recognizes the key
    server_role: AppRole
    admin_role: AppRole
    ca_key: bytes = attrs.field(default=b"", repr=False)  # private key of the CA of the nodes' certificates
    raft: bytes = attrs.field(default=b"", repr=False)  # private key of the certificate of the nodes' Raft
    previous: StorageKeys | None = None  # while the secret is changed

    @classmethod
    def from_secret(cls, secret: StorageSecret, previous: StorageSecret | None = None) -> StorageKeys:
        """Derive everything, so that nodes with the same secret need to exchange nothing."""
        return cls(
            seal=secret.derive_key("seal"),
            seal_id=secret.derive_key("seal id").hex()[:8],
            server_role=AppRole(SERVER_APPROLE, secret.secret_id(SERVER_APPROLE)),
            admin_role=AppRole(ADMIN_APPROLE, secret.secret_id(ADMIN_APPROLE)),
            ca_key=secret.derive_key("ca"),
            raft=secret.derive_key("raft"),
            previous=cls.from_secret(previous) if previous else None,
        )


class StorageNodeAddress(msgspec.Struct, frozen=True, kw_only=True):
    """The address of this node's OpenBao, and the cluster's members. `port` is for requests, `port` + 1 for Raft.

    `host` is advertised to the other nodes. If it is a name, OpenBao listens on `listen_address`: after a restart with
    a new IP address, DNS returns the old address for a while. A detached node runs for a command only, outside its
    cluster.
    """

    host: str
    listen_address: str = ""
    is_detached: bool = False
    port: int
    ring_port: int = 0  # where a member that runs can be reached, whatever its storage does
    members: Sequence[str]  # the hosts of all nodes, sorted; this node is missing only if it was scaled away

    @property
    def other_members(self) -> Sequence[str]:
        """The hosts of the other nodes."""
        return [member for member in self.members if member != self.host]

    @property
    def expected_address(self) -> str:
        """The IP address to which `host` must resolve; empty if `host` is an address, or any local address will do."""
        if not self.listen_address or ipaddress.ip_address(self.listen_address).is_unspecified:
            return ""
        return self.listen_address

    def member_api_url(self, member: str) -> str:
        """Return the URL of a member's OpenBao."""
        return f"https://{join_host_port(member, self.port)}"


class DevModeOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The listeners, initialization requests and policy rules that development mode adds to OpenBao."""

    listeners: Sequence[Mapping[str, Any]] = ()
    requests: Sequence[Mapping[str, Any]] = ()
    admin_policy: str = ""


def build_openbao_config(
    keys: StorageKeys,
    address: StorageNodeAddress | None,
    files: MemoryFiles,
    *,
    certificate: NodeCertificate | None,
    node_id: str,
    create: bool,
    private: bool = False,
    dev_options: DevModeOptions | None = None,
) -> dict[str, Any]:
    """Return OpenBao's configuration, and add the files that it names to `files`. Paths are relative to the folder.

    Without an address and a certificate, OpenBao is not part of a cluster, and opens no port.

    `create` adds the initialization of new storage. With `private`, requests of other nodes are not answered, so that
    no node joins meanwhile.
    """
    dev_options = dev_options or DevModeOptions()
    # Not the whole path, which may be longer than a socket's address can be.
    socket = {"address": SOCKET_NAME, "tls_disable": True, "max_request_json_strings": 100_000}
    clustered = (
        _build_cluster_config(address, files, certificate, node_id, private) if address and certificate else None
    )
    network = clustered or {"storage": {"pebbledb": {"path": DATA_FOLDER}}, "disable_clustering": True}
    listeners = [*network.pop("listener", []), *dev_options.listeners, {"unix": socket}]
    seal = {"current_key_id": keys.seal_id, "current_key": f"file://{files.create_file(keys.seal)}"}
    if old := keys.previous:
        seal |= {"previous_key_id": old.seal_id, "previous_key": f"file://{files.create_file(old.seal)}"}
    return {
        **network,
        "listener": listeners,
        "seal": {"static": seal},
        "user_lockout": [{APPROLE: {"disable_lockout": True}}],
        "telemetry": {"prometheus_retention_time": "0s"},  # off: no role may read OpenBao's metrics
        "disable_standby_reads": True,
        "raw_storage_endpoint": True,  # for certificates.py
        "ui": False,
        "log_level": "warn",
        "log_format": "json",
        **(
            {"initialize": [{"acme-manager": {"request": _build_initialize_requests(keys, address, dev_options)}}]}
            if create
            else {}
        ),
    }


def _build_cluster_config(
    address: StorageNodeAddress, files: MemoryFiles, certificate: NodeCertificate, node_id: str, private: bool
) -> dict[str, Any]:
    authority = files.create_file(certificate.authority)
    certificate_file = files.create_file(certificate.certificate)
    raft = {
        "path": DATA_FOLDER,
        "node_id": node_id,
        "performance_multiplier": 1,
        "max_entry_size": str(MAX_ENTRY_BYTES),
        "autopilot_reconcile_interval": "2s",
        "autopilot_update_interval": "1s",
    }
    if address.other_members and not private:
        raft["retry_join_as_non_voter"] = True
        raft["retry_join"] = [
            {
                "leader_api_addr": address.member_api_url(member),
                "leader_tls_servername": STORAGE_SERVER_NAME,
                "leader_ca_cert_file": authority,
                "leader_client_cert_file": certificate_file,
                "leader_client_key_file": certificate_file,
            }
            for member in address.other_members
        ]
    raft_address = join_host_port(address.host, address.port + 1)
    listen_address = address.listen_address or address.host
    tcp = {
        "address": "127.0.0.1:0" if private else join_host_port(listen_address, address.port),
        "cluster_address": join_host_port(listen_address, address.port + 1),
        "tls_min_version": "tls13",
        "tls_cert_file": certificate_file,
        "tls_key_file": certificate_file,
        "tls_client_ca_file": authority,
        "tls_require_and_verify_client_cert": True,
        "http_read_timeout": _MAX_REQUEST_DURATION,
        "max_request_duration": _MAX_REQUEST_DURATION,
    }
    return {
        "storage": {"raft": raft},
        "listener": [{"tcp": tcp}],
        "api_addr": address.member_api_url(address.host),
        "cluster_addr": f"https://{raft_address}",
    }


def build_role_policies(dev_options: DevModeOptions | None = None) -> Mapping[str, str]:
    """Return the policy of each role.

    The server's policy extends the policy that is recommended for an external Vault.
    """
    here = resources.files("acme_manager.server.embedded_storage")
    admin_policy = here.joinpath("keeper-policy.hcl").read_text() + (dev_options.admin_policy if dev_options else "")
    server_policy = here.joinpath("vault-policy.hcl").read_text() + _ADDITIONAL_SERVER_POLICY
    return {
        role: f"# revision {POLICY_REVISION}\n{text}"
        for role, text in ((SERVER_APPROLE, server_policy), (ADMIN_APPROLE, admin_policy))
    }


def _build_initialize_requests(
    keys: StorageKeys, address: StorageNodeAddress | None, dev_options: DevModeOptions
) -> list[Mapping[str, Any]]:
    allowed = build_role_policies(dev_options)
    requests = [
        make_initialize_request(f"sys/mounts/{ENGINE}", {"type": "kv", "options": {"version": "2"}}),
        make_initialize_request(f"sys/auth/{APPROLE}", {"type": "approle"}),
        *_build_approle_requests(SERVER_APPROLE, allowed[SERVER_APPROLE], keys.server_role),
        *_build_approle_requests(ADMIN_APPROLE, allowed[ADMIN_APPROLE], keys.admin_role),
    ]
    if address is not None:
        autopilot = {
            "cleanup_dead_servers": True,
            "dead_server_last_contact_threshold": "10m",
            "min_quorum": 3,
            "server_stabilization_time": "5s",
            "last_contact_threshold": "5s",
        }
        requests.append(make_initialize_request("sys/storage/raft/autopilot/configuration", autopilot))
    return [*requests, *dev_options.requests]


def _build_approle_requests(name: str, policy: str, ids: AppRole) -> list[Mapping[str, Any]]:
    role = f"auth/{APPROLE}/role/{name}"
    return [
        make_initialize_request(f"sys/policies/acl/{name}", {"policy": policy}),
        make_initialize_request(
            role, {"token_policies": [name], _NO_DEFAULT_POLICY: True, "token_ttl": "1h", "token_max_ttl": "24h"}
        ),
        make_initialize_request(f"{role}/role-id", {"role_id": ids.role_id}),
        make_initialize_request(f"{role}/custom-secret-id", {"secret_id": ids.secret_id}),
    ]


def make_initialize_request(path: str, data: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a request of `initialize`."""
    return {path.replace("/", "-"): {"operation": "update", "path": path, "data": data}}


_REVISION = re.compile(r"# revision (\d+)\n")


async def upgrade_role_policies(admin_client: BaoAdminClient, dev_options: DevModeOptions) -> None:
    """Update the policies of older storage. Nodes of an older release leave them. Raises NoResponse, ErrorResponse."""
    for role, policy in build_role_policies(dev_options).items():
        stored = str((await admin_client.send_request("GET", f"sys/policies/acl/{role}"))["data"]["policy"])
        revision = _REVISION.match(stored)
        if revision is None or int(revision[1]) < POLICY_REVISION:
            await admin_client.send_request("POST", f"sys/policies/acl/{role}", {"policy": policy})
    for role in (SERVER_APPROLE, ADMIN_APPROLE):  # last, because only the updated policies suffice without `default`
        path = f"auth/{APPROLE}/role/{role}"
        if not (await admin_client.send_request("GET", path))["data"][_NO_DEFAULT_POLICY]:
            await admin_client.send_request("POST", path, {_NO_DEFAULT_POLICY: True})


async def retire_old_secret(
    old: StorageKeys, admin_client: BaoAdminClient, previous_admin_client: BaoAdminClient
) -> None:
    """Encrypt the root key for the new secret, and refuse the credentials of the old one. Every node must have both.

    Does nothing if that was done before. Raises as `BaoAdminClient.call`.
    """
    try:
        await previous_admin_client.log_in()
    except VaultResponseError as refusal:
        if refusal.status == 400:
            return
        raise
    await admin_client.send_request("POST", "sys/rotate/root")
    for role in (old.server_role, old.admin_role):
        path = f"auth/approle/role/{role.role_id}/secret-id/destroy"
        await admin_client.send_request("POST", path, {"secret_id": role.secret_id})


CRITICAL_PEER_TIMEOUT_SECONDS = (
    6.0  # for responses on which the data depends; only a host that is switched off takes this long
)
# Each attempt adds a line to OpenBao's log.
_FIRST_POLL_SECONDS = 0.05
_MAX_POLL_SECONDS = 0.5


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RunningBao:
    """An OpenBao that has been started, which does not mean that it answers yet."""

    program: OpenBaoProcess
    log: BaoLog
    admin_client: BaoAdminClient
    found_inactive: WakeupEvent = attrs.field(factory=WakeupEvent)  # by a health check: silent, sealed or standby


@attrs.define(kw_only=True, eq=False, repr=False)
class StorageNode:
    """The settings and shared state of this node's embedded storage. Without an `address`, there is no cluster.

    With a `stateful_set`, the members in `address` change while the node runs.
    """

    folder: StorageFolder
    keys: StorageKeys
    address: StorageNodeAddress | None
    stateful_set: StatefulSet | None = None
    stateful_set_error: str = ""  # why the last `refresh_members` failed
    markers: StorageMarkers | None = None  # None if storage may be created even though the cluster has had data
    dev_options: DevModeOptions = attrs.field(factory=DevModeOptions)
    snapshots: SnapshotSchedule | None = None
    # Hosts that the ring has forgotten, until the storage has as well.
    stepped_down: trio.Event = attrs.field(factory=trio.Event, init=False)  # see step_down.py
    hosts_to_remove: set[str] = attrs.field(factory=set)
    raft_hosts: frozenset[str] | None = None  # of all members, as last reported by a storage leader
    unaudited_snapshots: list[Path] = attrs.field(factory=list)  # scheduled snapshots that are not in the audit log yet
    hosts_with_free_disk: set[str] = attrs.field(factory=set)  # other nodes only
    # Keyed by component of `/ready`; None if the component is healthy.
    problems: dict[str, str | None] = attrs.field(factory=dict)

    @classmethod
    def from_config(cls, config: EmbeddedConfig, folder: StorageFolder) -> StorageNode:
        """Return the node that the configuration describes, still without an address. Raises ConfigInvalid."""
        if config.secret is None:
            raise ConfigInvalid("config", [ValidationError("storage.embedded.secret_file", MISSING_SECRET_MESSAGE)])
        keys = StorageKeys.from_secret(config.secret, config.previous_secret)
        plan = None
        if config.snapshot_path:
            plan = SnapshotSchedule(
                folder=config.snapshot_path, interval=config.snapshot_interval, keep=config.snapshot_keep
            )
        return cls(folder=folder, keys=keys, address=None, snapshots=plan)

    async def follow_stateful_set(self, config: KubernetesConfig) -> None:
        """Take the members from this pod's StatefulSet, or the last known members while that can't be read."""
        assert self.address is not None
        self.stateful_set = StatefulSet(config, pod_name=self.address.host.partition(".")[0])
        self.address = replace(self.address, members=self.folder.last_known_members or self.address.members)
        await self.refresh_members()

    async def refresh_members(self) -> bool:
        """Read the members from the StatefulSet, if there is one, and return True if they are now current.

        A StatefulSet without replicas is a stopped cluster, which keeps its members.
        """
        if self.stateful_set is None or self.address is None:
            return False
        try:
            members = await self.stateful_set.fetch_member_hosts()
        except StatefulSetUnavailable as error:
            self.stateful_set_error = str(error)
            return False
        self.stateful_set_error = ""
        if not members:
            return False
        self.address = replace(self.address, members=members)
        with suppress(OSError):  # a full disk must not keep the members from changing
            if self.folder.is_locked_by_this_process and self.folder.last_known_members != members:
                self.folder.set_last_known_members(members)
        return True

    async def explain_why_not_to_start_empty(self, peers: Iterable[StoragePeer] = ()) -> str:
        """Return why new storage could replace lost data, according to the markers here and on the peers."""
        if self.markers is None:
            return ""
        clusters_of_peers = {cluster for peer in peers for cluster in peer.marked_clusters}
        try:
            return await self.markers.explain_why_not_to_start_empty(clusters_of_peers)
        except StorageUnavailable as error:
            return str(error)

    def prepare_empty_data_folder(self) -> None:
        """Remove incomplete data. Raises EmbeddedStorageUnusable if complete data has appeared since the start."""
        if not self.folder.is_new:
            raise EmbeddedStorageUnusable(
                f"data has appeared in {self.folder.path} while the server was waiting, probably because a disk was "
                "mounted. Start the server again"
            )
        self.folder.reset_data()

    @property
    def may_have_peers(self) -> bool:
        """Whether the cluster has other members, or can get some while this node runs."""
        return self.stateful_set is not None or (self.address is not None and bool(self.address.other_members))

    def is_host_scaled_away(self, host: str) -> bool:
        """Return True if a host was a pod of the StatefulSet, but is no longer among the members."""
        if self.stateful_set is None or self.address is None:
            return False
        return self.stateful_set.is_pod_host(host) and host not in self.address.members

    @property
    def is_scaled_away(self) -> bool:
        """Whether this pod is no longer among the members of its StatefulSet."""
        return self.address is not None and self.is_host_scaled_away(self.address.host)

    def generate_raft_node_id(self) -> str:
        """Return a new name for Raft: a node that lost its data must not keep its vote."""
        return f"{self.address.host if self.address else 'alone'}-{token_hex(3)}"

    def mark_data_complete(self, node_id: str, health: BaoHealth, forced: int) -> DataMarker:
        """Mark the data as complete. After a detached run, the next start gives Raft this node's real address."""
        marker = DataMarker(
            node_id=node_id,
            version=health.version,
            cluster=health.cluster_id,
            forced=forced,
            alone=self.address is not None and self.address.is_detached,
        )
        if marker != self.folder.data_marker:
            self.folder.write_data_marker(marker)
        return marker

    @property
    def raft_address(self) -> str:
        """Where the others' Raft reaches this node."""
        return join_host_port(self.address.host, self.address.port + 1) if self.address else ""

    def make_peer_client(self) -> StoragePeerClient:
        """Return a client for the other members, which authenticates with this node's certificate. Needs an address."""
        assert self.address is not None
        return StoragePeerClient(self.address, self.keys.admin_role, self._issue_certificate(self.address))

    def _issue_certificate(self, address: StorageNodeAddress, *, create: bool = False) -> NodeCertificate:
        """Issue a new certificate for this node. `create` is True for an OpenBao that creates new storage."""
        marker = self.folder.data_marker
        previous = self.keys.previous
        claims = NodeClaims(
            members=address.members,
            forced=marker.forced if marker else 0,
            marked_clusters=sorted(self.markers.read_local_clusters()) if self.markers and not marker else (),
            is_joining=marker is None and not create,
        )
        return issue_node_certificate(
            self.keys.ca_key, address.host, claims, previous_ca_key=previous.ca_key if previous else b""
        )

    @asynccontextmanager
    async def run_openbao(
        self, node_id: str, *, create: bool = False, private: bool = False
    ) -> AsyncIterator[RunningBao]:
        """Run OpenBao until the block ends; the parameters are those of `build_openbao_config`.

        Raises EmbeddedStorageFailed if OpenBao ends before.
        """
        log = BaoLog(self.folder.log)
        with MemoryFiles() as files:
            configuration = build_openbao_config(
                self.keys,
                self.address,
                files,
                certificate=self._issue_certificate(self.address, create=create) if self.address else None,
                node_id=node_id,
                create=create,
                private=private,
                dev_options=self.dev_options,
            )
            async with (
                run_openbao_process(self.folder, configuration, files) as program,
                self.make_admin_client(self.keys) as admin_client,
            ):

                async def raise_when_exited() -> None:
                    how = await program.wait_for_exit()
                    raise EmbeddedStorageFailed(f"OpenBao exited ({how}). {log.format_last_lines()}")

                async with run_in_background(raise_when_exited):
                    yield RunningBao(program=program, log=log, admin_client=admin_client)

    def make_admin_client(self, keys: StorageKeys) -> BaoAdminClient:
        """Return an administrative client for this node's OpenBao."""
        return BaoAdminClient(
            VaultConfig.for_embedded_storage(self.folder.socket, keys.admin_role.role_id, keys.admin_role.secret_id)
        )

    async def register_new_credentials(self) -> None:
        """During a secret rotation, register the new secret's AppRole credentials. Raises NoResponse, ErrorResponse."""
        if self.keys.previous:
            async with self.make_admin_client(self.keys.previous) as previous:
                await upgrade_role_policies(previous, self.dev_options)
                for role in (self.keys.server_role, self.keys.admin_role):
                    path = f"auth/approle/role/{role.role_id}/custom-secret-id"
                    await previous.send_request("POST", path, {"secret_id": role.secret_id})


async def wait_until_usable(node: StorageNode, bao: RunningBao) -> BaoHealth:
    """Wait until a login succeeds, which requires an active node, and return OpenBao's health report.

    Raises EmbeddedStorageUnusable if the storage secret is wrong, because waiting can't help then.
    """
    delays = iter(Backoff(_FIRST_POLL_SECONDS, _MAX_POLL_SECONDS, growth_factor=1.2))
    while True:
        try:
            health = await bao.admin_client.fetch_health()
            await bao.admin_client.log_in()
            if health.cluster_id:  # a new standby learns it a little later
                return health
        except (VaultNoResponseError, VaultResponseError) as error:
            unknown = isinstance(error, VaultResponseError) and error.status == 400
            if bao.log.contains_phrase(WRONG_KEY):
                raise EmbeddedStorageUnusable(
                    "the storage secret can't decrypt the data: restart with the secret that the storage was created "
                    "with, or with that of the other nodes. During a rotation, previous_secret_file must contain the "
                    "old secret"
                ) from None
        else:
            unknown = False
        if unknown:
            with suppress(VaultNoResponseError, VaultResponseError):
                await node.register_new_credentials()
        await trio.sleep(next(delays))


_PEER_TIMEOUT_SECONDS = 2.0
_PORT_PROBE_TIMEOUT_SECONDS = 0.5


async def resolve_host_addresses(hosts: Iterable[str]) -> Sequence[str]:
    """Return the sorted IP addresses of these hosts, omitting names that don't resolve in time."""
    addresses = set[str]()

    async def resolve(host: str) -> None:
        with trio.move_on_after(CRITICAL_PEER_TIMEOUT_SECONDS), suppress(OSError, UnicodeError):
            addresses.update(str(address[0]) for *_, address in await trio.socket.getaddrinfo(host, None))

    await map_concurrently(resolve, list(hosts))
    return sorted(addresses)


class StoragePeerClient:
    """Queries the OpenBao of the other members, and authenticates with this node's certificate."""

    def __init__(self, address: StorageNodeAddress, role: AppRole, certificate: NodeCertificate) -> None:
        self._address = address
        self._role = role
        self.tls = ssl.create_default_context(cadata=certificate.authority.decode())
        self.tls.check_hostname = False  # the CA is ours alone
        with MemoryFiles() as files:
            self.tls.load_cert_chain(files.create_file(certificate.certificate))

    async def query_peers(
        self, members: Iterable[str] = (), *, timeout: float = _PEER_TIMEOUT_SECONDS
    ) -> Mapping[str, StoragePeer]:
        """Return the state of the given members, by default of all other members, within `timeout` seconds."""
        peers = dict.fromkeys(members or self._address.other_members, UNREACHABLE)

        async def query_member(member: str) -> None:
            peers[member] = await self._query_peer(client, member)

        async with httpx.AsyncClient(verify=self.tls, trust_env=False, timeout=timeout) as client:
            with trio.move_on_after(timeout + 4 * _PORT_PROBE_TIMEOUT_SECONDS):
                await map_concurrently(query_member, peers)
        return peers

    async def find_member_with_data(self, hosts: Iterable[str]) -> str:
        """Return an address of any of these hosts at which storage with data runs, or an empty string."""
        addresses = await resolve_host_addresses(hosts)
        peers = await self.query_peers(addresses) if addresses else {}
        return next((address for address, peer in peers.items() if peer.data_state is PeerDataState.DATA), "")

    def make_admin_client(self, member: str) -> BaoAdminClient:
        """Return an administrative client for the OpenBao of another member."""
        here = VaultConfig.for_embedded_storage(None, self._role.role_id, self._role.secret_id)
        return BaoAdminClient(self.redirect_to_member(here, member))

    def redirect_to_member(self, config: VaultConfig, member: str) -> VaultConfig:
        """Return the settings with which a client of the local storage reaches the storage of a member instead."""
        return attrs.evolve(config, url=self._address.member_api_url(member), socket=None, member_tls=self.tls)

    async def _query_peer(self, client: httpx.AsyncClient, member: str) -> StoragePeer:
        try:
            response = await client.get(f"{self._address.member_api_url(member)}/v1/sys/health")
            health = msgspec.json.decode(response.content, type=BaoHealth)
            connection = response.extensions["network_stream"].get_extra_info("ssl_object")
            claims, authority = parse_node_claims(connection.getpeercert())
        except (httpx.HTTPError, msgspec.DecodeError) as error:
            return StoragePeer(
                data_state=_classify_certificate_error(error)
                or await self._diagnose_unresponsive_member(member, error),
                port=self._address.port,
            )
        return StoragePeer(
            data_state=PeerDataState.DATA if health.initialized else PeerDataState.NOTHING,
            cluster=health.cluster_id,
            members=frozenset(claims.members),
            forced=claims.forced,
            ahead=health.server_time_utc - SystemClock().now().timestamp(),
            ca_name=authority,
            marked_clusters=frozenset(claims.marked_clusters),
            is_joining=claims.is_joining,
        )

    async def _diagnose_unresponsive_member(self, member: str, error: Exception) -> PeerDataState:
        """Distinguish a member whose storage is unreachable from a member that is down, by probing its other ports."""
        if not isinstance(error, httpx.ConnectError | httpx.ConnectTimeout):
            return await self._read_tls_rejection(member) or PeerDataState.HIDDEN
        for port in filter(None, (self._address.ring_port, self._address.port, self._address.port + 1)):
            with trio.move_on_after(_PORT_PROBE_TIMEOUT_SECONDS), suppress(OSError):
                await (await trio.open_tcp_stream(member, port)).aclose()
                return PeerDataState.HIDDEN
        return PeerDataState.UNKNOWN

    async def _read_tls_rejection(self, member: str) -> PeerDataState | None:
        """Return why a member closes the connection. TLS 1.3 sends the alert after the handshake, racing a request."""
        try:
            with trio.move_on_after(_PORT_PROBE_TIMEOUT_SECONDS):
                stream = await trio.open_ssl_over_tcp_stream(member, self._address.port, ssl_context=self.tls)
                async with stream:
                    await stream.receive_some(1)
        except (OSError, trio.BrokenResourceError) as error:
            return _classify_certificate_error(error)
        return None


def _classify_certificate_error(error: Exception) -> PeerDataState | None:
    """Return why one of two members rejects the other's certificate, or None for another kind of error."""
    for cause in iter_error_chain(error):
        if isinstance(cause, ssl.SSLCertVerificationError):
            return (
                PeerDataState.OTHER_TIME
                if cause.verify_code in VALIDITY_PERIOD_VERIFY_CODES
                else PeerDataState.OTHER_SECRET
            )
        if isinstance(cause, ssl.SSLError) and "ALERT" in (cause.reason or ""):
            return PeerDataState.OTHER_TIME if "EXPIRED" in cause.reason else PeerDataState.OTHER_SECRET
    return None
