"""A node of embedded storage: its folder, keys and address, the configuration of its OpenBao, and its peers.

Peers are queried over mutual TLS. Every node that has the cluster's secret is accepted, whatever its address.
"""

from __future__ import annotations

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

from acme_manager.config.address import join_host_port
from acme_manager.config.embedded import NO_SECRET, SOCKET, EmbeddedConfig, StorageSecret
from acme_manager.config.model import VaultConfig
from acme_manager.errors import Complaint, ConfigInvalid, EmbeddedStorageFailed, EmbeddedStorageUnusable
from acme_manager.net.errors import BY_DATE, causes
from acme_manager.storage.embedded.admin_client import BaoHealth, Keeper
from acme_manager.storage.embedded.certificates import SERVER_NAME, NodeCertificate, NodeFacts, issue, read_facts
from acme_manager.storage.embedded.decisions import UNREACHABLE, Holds, Peer
from acme_manager.storage.embedded.folder import DATA, DataMarker, SnapshotPlan, StorageFolder
from acme_manager.storage.embedded.program import WRONG_KEY, BaoLog, StorageProgram, started
from acme_manager.storage.errors import ErrorResponse, NoResponse
from acme_manager.util.backoff import Pauses
from acme_manager.util.clock import SystemClock
from acme_manager.util.concurrency import background, together
from acme_manager.util.files import MemoryFiles

# `initialize` requests run once, on an empty database, with root privileges but without a root token that somebody
# would have to keep. Nobody ever has one. Later, policies and credentials follow a release or a new secret.

ENGINE = "secret"
APPROLE = "approle"
MANAGER = "manager"
KEEPER = "keeper"
_LONGEST = "1h"  # a large snapshot may be restored over a slow connection
MAX_ENTRY_BYTES = 16 * 1024 * 1024  # a CRL is one entry of Raft, with 39 bytes for each revoked certificate
POLICY_REVISION = 6  # raise it with every change to a policy: `extend_policies` brings it to storage that exists


_HOUSE_CA = """
# The CA of the house (services/private_ca/builtin_ca.py).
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
    manager: AppRole
    keeper: AppRole
    authority: bytes = attrs.field(default=b"", repr=False)  # private key of the CA of the nodes' certificates
    raft: bytes = attrs.field(default=b"", repr=False)  # private key of the certificate of the nodes' Raft
    previous: StorageKeys | None = None  # while the secret is changed

    @classmethod
    def of(cls, secret: StorageSecret, previous: StorageSecret | None = None) -> StorageKeys:
        """Derive everything, so that nodes with the same secret need to exchange nothing."""
        return cls(
            seal=secret.derive("seal"),
            seal_id=secret.derive("seal id").hex()[:8],
            manager=AppRole(MANAGER, secret.secret_id(MANAGER)),
            keeper=AppRole(KEEPER, secret.secret_id(KEEPER)),
            authority=secret.derive("ca"),
            raft=secret.derive("raft"),
            previous=cls.of(previous) if previous else None,
        )


class Place(msgspec.Struct, frozen=True, kw_only=True):
    """The address of this node's OpenBao, and the cluster's members. `port` is for requests, `port` + 1 for Raft."""

    host: str
    port: int
    ring_port: int = 0  # where a member that runs can be reached, whatever its storage does
    members: Sequence[str]  # the hosts of all nodes, sorted, this one among them

    @property
    def others(self) -> Sequence[str]:
        """The hosts of the other nodes."""
        return [member for member in self.members if member != self.host]

    def api(self, member: str) -> str:
        """Return the URL of a member's OpenBao."""
        return f"https://{join_host_port(member, self.port)}"


class Additions(msgspec.Struct, frozen=True, kw_only=True):
    """The listeners, initialization requests and policy rules that development mode adds to OpenBao."""

    listeners: Sequence[Mapping[str, Any]] = ()
    requests: Sequence[Mapping[str, Any]] = ()
    keeper_policy: str = ""


def configure(
    keys: StorageKeys,
    place: Place | None,
    files: MemoryFiles,
    *,
    certificate: NodeCertificate | None,
    node_id: str,
    create: bool,
    private: bool = False,
    additions: Additions | None = None,
) -> dict[str, Any]:
    """Return OpenBao's configuration, and add the files that it names to `files`. Paths are relative to the folder.

    Without an address and a certificate, OpenBao is not part of a cluster, and opens no port.

    `create` adds the initialization of new storage. With `private`, requests of other nodes are not answered, so that
    no node joins meanwhile.
    """
    additions = additions or Additions()
    # Not the whole path, which may be longer than a socket's address can be.
    socket = {"address": SOCKET, "tls_disable": True, "max_request_json_strings": 100_000}
    clustered = _clustered(place, files, certificate, node_id, private) if place and certificate else None
    network = clustered or {"storage": {"pebbledb": {"path": DATA}}, "disable_clustering": True}
    listeners = [*network.pop("listener", []), *additions.listeners, {"unix": socket}]
    seal = {"current_key_id": keys.seal_id, "current_key": f"file://{files.add(keys.seal)}"}
    if old := keys.previous:
        seal |= {"previous_key_id": old.seal_id, "previous_key": f"file://{files.add(old.seal)}"}
    return {
        **network,
        "listener": listeners,
        "seal": {"static": seal},
        "user_lockout": [{APPROLE: {"disable_lockout": True}}],
        "telemetry": {"prometheus_retention_time": "60s"},
        "disable_standby_reads": True,
        "raw_storage_endpoint": True,  # for certificates.py
        "ui": False,
        "log_level": "warn",
        "log_format": "json",
        **({"initialize": [{"acme-manager": {"request": _requests(keys, place, additions)}}]} if create else {}),
    }


def _clustered(
    place: Place, files: MemoryFiles, certificate: NodeCertificate, node_id: str, private: bool
) -> dict[str, Any]:
    authority = files.add(certificate.authority)
    certificate_file = files.add(certificate.certificate)
    raft = {
        "path": DATA,
        "node_id": node_id,
        "performance_multiplier": 1,
        "max_entry_size": str(MAX_ENTRY_BYTES),
        "autopilot_reconcile_interval": "2s",
        "autopilot_update_interval": "1s",
    }
    if place.others and not private:
        raft["retry_join_as_non_voter"] = True
        raft["retry_join"] = [
            {
                "leader_api_addr": place.api(member),
                "leader_tls_servername": SERVER_NAME,
                "leader_ca_cert_file": authority,
                "leader_client_cert_file": certificate_file,
                "leader_client_key_file": certificate_file,
            }
            for member in place.others
        ]
    raft_address = join_host_port(place.host, place.port + 1)
    tcp = {
        "address": "127.0.0.1:0" if private else join_host_port(place.host, place.port),
        "cluster_address": raft_address,
        "tls_min_version": "tls13",
        "tls_cert_file": certificate_file,
        "tls_key_file": certificate_file,
        "tls_client_ca_file": authority,
        "tls_require_and_verify_client_cert": True,
        "http_read_timeout": _LONGEST,
        "max_request_duration": _LONGEST,
    }
    return {
        "storage": {"raft": raft},
        "listener": [{"tcp": tcp}],
        "api_addr": place.api(place.host),
        "cluster_addr": f"https://{raft_address}",
    }


def policies(additions: Additions | None = None) -> Mapping[str, str]:
    """Return the policy of each role.

    The server's policy extends the policy that is recommended for an external Vault.
    """
    here = resources.files("acme_manager.storage.embedded")
    admin_policy = here.joinpath("keeper-policy.hcl").read_text() + (additions.keeper_policy if additions else "")
    server_policy = here.joinpath("vault-policy.hcl").read_text() + _HOUSE_CA
    return {
        role: f"# revision {POLICY_REVISION}\n{text}"
        for role, text in ((MANAGER, server_policy), (KEEPER, admin_policy))
    }


def _requests(keys: StorageKeys, place: Place | None, additions: Additions) -> list[Mapping[str, Any]]:
    allowed = policies(additions)
    requests = [
        update(f"sys/mounts/{ENGINE}", {"type": "kv", "options": {"version": "2"}}),
        update(f"sys/auth/{APPROLE}", {"type": "approle"}),
        *_role(MANAGER, allowed[MANAGER], keys.manager),
        *_role(KEEPER, allowed[KEEPER], keys.keeper),
    ]
    if place is not None:
        autopilot = {
            "cleanup_dead_servers": True,
            "dead_server_last_contact_threshold": "10m",
            "min_quorum": 3,
            "server_stabilization_time": "5s",
            "last_contact_threshold": "5s",
        }
        requests.append(update("sys/storage/raft/autopilot/configuration", autopilot))
    return [*requests, *additions.requests]


def _role(name: str, policy: str, ids: AppRole) -> list[Mapping[str, Any]]:
    role = f"auth/{APPROLE}/role/{name}"
    return [
        update(f"sys/policies/acl/{name}", {"policy": policy}),
        update(role, {"token_policies": [name], "token_ttl": "1h", "token_max_ttl": "24h"}),
        update(f"{role}/role-id", {"role_id": ids.role_id}),
        update(f"{role}/custom-secret-id", {"secret_id": ids.secret_id}),
    ]


def update(path: str, data: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a request of `initialize`."""
    return {path.replace("/", "-"): {"operation": "update", "path": path, "data": data}}


_REVISION = re.compile(r"# revision (\d+)\n")


async def extend_policies(keeper: Keeper, additions: Additions) -> None:
    """Update the policies of older storage. Nodes of an older release leave them. Raises NoResponse, ErrorResponse."""
    for role, policy in policies(additions).items():
        stored = str((await keeper.call("GET", f"sys/policies/acl/{role}"))["data"]["policy"])
        revision = _REVISION.match(stored)
        if revision is None or int(revision[1]) < POLICY_REVISION:
            await keeper.call("POST", f"sys/policies/acl/{role}", {"policy": policy})


async def retire(old: StorageKeys, keeper: Keeper, previous: Keeper) -> None:
    """Encrypt the root key for the new secret, and refuse the credentials of the old one. Every node must have both.

    Does nothing if that was done before. Raises as `Keeper.call`.
    """
    try:
        await previous.log_in()
    except ErrorResponse as refusal:
        if refusal.status == 400:
            return
        raise
    await keeper.call("POST", "sys/rotate/root")
    for role in (old.manager, old.keeper):
        path = f"auth/approle/role/{role.role_id}/secret-id/destroy"
        await keeper.call("POST", path, {"secret_id": role.secret_id})


CAREFUL = 6.0  # for responses on which the data depends; only a host that is switched off takes this long
# Each attempt adds a line to OpenBao's log.
_POLL = 0.05
_LONGEST_POLL = 0.5


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RunningBao:
    """An OpenBao that has been started, which does not mean that it answers yet."""

    program: StorageProgram
    log: BaoLog
    keeper: Keeper


@attrs.frozen(kw_only=True, eq=False, repr=False)
class StorageNode:
    """The settings and shared state of this node's embedded storage. Without an `address`, there is no cluster."""

    folder: StorageFolder
    keys: StorageKeys
    place: Place | None
    additions: Additions = attrs.field(factory=Additions)
    snapshots: SnapshotPlan | None = None
    forgotten: set[str] = attrs.field(factory=set)  # hosts that the ring has forgotten, until the storage has as well
    saved: list[Path] = attrs.field(factory=list)  # scheduled snapshots that are not in the audit log yet
    roomy: set[str] = attrs.field(factory=set)  # other nodes only
    findings: dict[str, str | None] = attrs.field(
        factory=dict
    )  # by component of `/ready`; None if the component is healthy

    @classmethod
    def of(cls, config: EmbeddedConfig, folder: StorageFolder) -> StorageNode:
        """Return the node that the configuration describes, still without an address. Raises ConfigInvalid."""
        if config.secret is None:
            raise ConfigInvalid("config", [Complaint("storage.embedded.secret_file", NO_SECRET)])
        keys = StorageKeys.of(config.secret, config.previous_secret)
        plan = None
        if config.snapshot_path:
            plan = SnapshotPlan(
                folder=config.snapshot_path, interval=config.snapshot_interval, keep=config.snapshot_keep
            )
        return cls(folder=folder, keys=keys, place=None, snapshots=plan)

    def new_id(self) -> str:
        """Return a new name for Raft: a node that lost its data must not keep its vote."""
        return f"{self.place.host if self.place else 'alone'}-{token_hex(3)}"

    def complete(self, node_id: str, health: BaoHealth, forced: int) -> DataMarker:
        """Mark the data as complete."""
        marker = DataMarker(node_id=node_id, version=health.version, cluster=health.cluster_id, forced=forced)
        if marker != self.folder.completed:
            self.folder.complete(marker)
        return marker

    @property
    def raft_address(self) -> str:
        """Where the others' Raft reaches this node."""
        return join_host_port(self.place.host, self.place.port + 1) if self.place else ""

    def peers(self) -> Peers:
        """Return a client for the other members, which authenticates with this node's certificate. Needs an address."""
        assert self.place is not None
        return Peers(self.place, self.keys.keeper, self._certificate(self.place))

    def _certificate(self, place: Place) -> NodeCertificate:
        """Issue a new certificate for this node."""
        marker = self.folder.completed
        previous = self.keys.previous
        claims = NodeFacts(members=place.members, forced=marker.forced if marker else 0)
        return issue(self.keys.authority, place.host, claims, previous=previous.authority if previous else b"")

    @asynccontextmanager
    async def running(self, node_id: str, *, create: bool = False, private: bool = False) -> AsyncIterator[RunningBao]:
        """Run OpenBao until the block ends; the parameters are those of `configure`.

        Raises EmbeddedStorageFailed if OpenBao ends before.
        """
        log = BaoLog(self.folder.log)
        with MemoryFiles() as files:
            configuration = configure(
                self.keys,
                self.place,
                files,
                certificate=self._certificate(self.place) if self.place else None,
                node_id=node_id,
                create=create,
                private=private,
                additions=self.additions,
            )
            async with started(self.folder, configuration, files) as program, self.keeper(self.keys) as admin_client:

                async def raise_when_exited() -> None:
                    how = await program.ended()
                    raise EmbeddedStorageFailed(f"OpenBao exited ({how}). {log.last_words()}")

                async with background(raise_when_exited):
                    yield RunningBao(program=program, log=log, keeper=admin_client)

    def keeper(self, keys: StorageKeys) -> Keeper:
        """Return an administrative client for this node's OpenBao."""
        return Keeper(VaultConfig.embedded(self.folder.socket, keys.keeper.role_id, keys.keeper.secret_id))

    async def introduce(self) -> None:
        """During a secret rotation, register the new secret's AppRole credentials. Raises NoResponse, ErrorResponse."""
        if self.keys.previous:
            async with self.keeper(self.keys.previous) as previous:
                await extend_policies(previous, self.additions)
                for role in (self.keys.manager, self.keys.keeper):
                    path = f"auth/approle/role/{role.role_id}/custom-secret-id"
                    await previous.call("POST", path, {"secret_id": role.secret_id})


async def wait_until_usable(node: StorageNode, bao: RunningBao) -> BaoHealth:
    """Wait until a login succeeds, which requires an active node, and return OpenBao's health report.

    Raises EmbeddedStorageUnusable if the storage secret is wrong, because waiting can't help then.
    """
    delays = iter(Pauses(_POLL, _LONGEST_POLL, growth=1.2))
    while True:
        try:
            health = await bao.keeper.health()
            await bao.keeper.log_in()
            if health.cluster_id:  # a new standby learns it a little later
                return health
        except (NoResponse, ErrorResponse) as error:
            unknown = isinstance(error, ErrorResponse) and error.status == 400
            if bao.log.says(WRONG_KEY):
                raise EmbeddedStorageUnusable(
                    "the storage secret can't decrypt the data: restart with the secret that the storage was created "
                    "with, or with that of the other nodes. During a rotation, previous_secret_file must contain the "
                    "old secret"
                ) from None
        else:
            unknown = False
        if unknown:
            with suppress(NoResponse, ErrorResponse):
                await node.introduce()
        await trio.sleep(next(delays))


_PEER_PATIENCE = 2.0
_PROBE = 0.5


class Peers:
    """Queries the OpenBao of the other members, and authenticates with this node's certificate."""

    def __init__(self, place: Place, role: AppRole, certificate: NodeCertificate) -> None:
        self._place = place
        self._role = role
        self.tls = ssl.create_default_context(cadata=certificate.authority.decode())
        self.tls.check_hostname = False  # the CA is ours alone
        with MemoryFiles() as files:
            self.tls.load_cert_chain(files.add(certificate.certificate))

    async def look(self, members: Iterable[str] = (), *, patience: float = _PEER_PATIENCE) -> Mapping[str, Peer]:
        """Return the state of the given members, by default of all other members, within `timeout` seconds."""
        peers = dict.fromkeys(members or self._place.others, UNREACHABLE)

        async def query_member(member: str) -> None:
            peers[member] = await self._ask(client, member)

        async with httpx.AsyncClient(verify=self.tls, trust_env=False, timeout=patience) as client:
            with trio.move_on_after(patience + 4 * _PROBE):
                await together(query_member, peers)
        return peers

    def keeper(self, member: str) -> Keeper:
        """Return an administrative client for the OpenBao of another member."""
        here = VaultConfig.embedded(None, self._role.role_id, self._role.secret_id)
        return Keeper(attrs.evolve(here, url=self._place.api(member)), tls=self.tls)

    async def _ask(self, client: httpx.AsyncClient, member: str) -> Peer:
        try:
            response = await client.get(f"{self._place.api(member)}/v1/sys/health")
            health = msgspec.json.decode(response.content, type=BaoHealth)
            connection = response.extensions["network_stream"].get_extra_info("ssl_object")
            claims, authority = read_facts(connection.getpeercert())
        except (httpx.HTTPError, msgspec.DecodeError) as error:
            return Peer(holds=_refusal(error) or await self._without_answer(member, error), port=self._place.port)
        return Peer(
            holds=Holds.DATA if health.initialized else Holds.NOTHING,
            cluster=health.cluster_id,
            members=frozenset(claims.members),
            forced=claims.forced,
            ahead=health.server_time_utc - SystemClock().now().timestamp(),
            authority=authority,
        )

    async def _without_answer(self, member: str, error: Exception) -> Holds:
        """Distinguish a member whose storage is unreachable from a member that is down, by probing its other ports."""
        if not isinstance(error, httpx.ConnectError | httpx.ConnectTimeout):
            return await self._refused_by(member) or Holds.HIDDEN
        for port in filter(None, (self._place.ring_port, self._place.port, self._place.port + 1)):
            with trio.move_on_after(_PROBE), suppress(OSError):
                await (await trio.open_tcp_stream(member, port)).aclose()
                return Holds.HIDDEN
        return Holds.UNKNOWN

    async def _refused_by(self, member: str) -> Holds | None:
        """Return why a member closes the connection. TLS 1.3 sends the alert after the handshake, racing a request."""
        try:
            with trio.move_on_after(_PROBE):
                stream = await trio.open_ssl_over_tcp_stream(member, self._place.port, ssl_context=self.tls)
                async with stream:
                    await stream.receive_some(1)
        except (OSError, trio.BrokenResourceError) as error:
            return _refusal(error)
        return None


def _refusal(error: Exception) -> Holds | None:
    """Return why one of two members rejects the other's certificate, or None for another kind of error."""
    for cause in causes(error):
        if isinstance(cause, ssl.SSLCertVerificationError):
            return Holds.OTHER_TIME if cause.verify_code in BY_DATE else Holds.OTHER_SECRET
        if isinstance(cause, ssl.SSLError) and "ALERT" in (cause.reason or ""):
            return Holds.OTHER_TIME if "EXPIRED" in cause.reason else Holds.OTHER_SECRET
    return None
