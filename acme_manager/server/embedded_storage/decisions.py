"""The decisions of embedded storage: which node creates it, which nodes vote, and which are no longer members. Pure."""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Mapping, Sequence

import msgspec

from acme_manager.domain.times import format_clock_offset

CLUSTER_COMPONENT = "storage cluster"  # the part of `/ready` that is about the other nodes


class PeerDataState(enum.Enum):
    """Whether another member has storage data, as far as this node can determine."""

    NOTHING = "is empty"
    DATA = "has storage"
    OTHER_SECRET = "has another storage secret"  # noqa: S105 words
    OTHER_TIME = "has a certificate that is not valid now"
    HIDDEN = "runs, but its storage can't be reached"
    UNKNOWN = "does not answer"


class StoragePeer(msgspec.Struct, frozen=True, kw_only=True):
    """The state of another member, from its OpenBao's health report and its certificate.

    `forced` counts how often a new cluster was forced. `port` is the port at which the member's storage could not be
    reached, and `ahead` the seconds by which the member's clock is ahead of the local clock.
    """

    data_state: PeerDataState = PeerDataState.UNKNOWN
    cluster: str = ""
    members: frozenset[str] = frozenset()
    forced: int = 0
    port: int = 0
    ahead: float = 0.0
    ca_name: str = ""  # identifies the storage secret that the member uses
    marked_clusters: frozenset[str] = frozenset()  # the clusters that have had data, according to the member's markers
    is_joining: bool = False  # the member's OpenBao is restarted once it has copied the data


UNREACHABLE = StoragePeer()
_FORCE_NEW_CLUSTER_HINT = "once with --ring.force-new-cluster (for a service, in FLAGS of /etc/default/acme-manager)"
_MAX_CLOCK_SKEW_SECONDS = 30.0  # OpenBao backdates its own certificates by this much


def find_reason_to_delay_creation(
    own_host: str,
    members: Collection[str],
    peers: Mapping[str, StoragePeer],
    skipped_members: Collection[str] = (),
    loss_reason: str = "",
) -> str:
    """Return why a node without data, which could not join yet, has to wait; empty if the node creates the storage.

    The first member of the sorted list creates the storage once all others report that they have none and list the same
    members, which can't be true for two nodes. `skipped_members` are members that an administrator chose not to wait
    for. `loss_reason` is set if the cluster has had data, and must not start empty.
    """
    expected = frozenset(members) - {
        member for member in skipped_members if member in peers and peers[member].data_state is PeerDataState.UNKNOWN
    }
    others = {member: peers[member] for member in sorted(expected) if member != own_host}
    if reason := _find_creation_blocker(own_host, members, others):
        return reason
    missing = [member for member, peer in others.items() if peer.data_state is PeerDataState.UNKNOWN]
    if loss_reason and missing:
        return (
            f"no response from {format_name_list(missing)}, which may still have the data: check that these nodes run, "
            f"and that their names resolve. The following applies only if these nodes have no data: {loss_reason}"
        )
    if loss_reason:
        return loss_reason
    if missing:
        return (
            f"waiting for {format_name_list(missing)}: the storage of a new cluster is created when all its members "
            "are up. To create it without them, run: acme-manager-server storage create"
        )
    creator = min(expected)
    return "" if creator == own_host else f"waiting for {creator}, which creates the storage of the new cluster"


def _find_creation_blocker(own_host: str, members: Collection[str], others: Mapping[str, StoragePeer]) -> str:
    """Return why no node may create the storage, regardless of missing members; otherwise an empty string."""
    if connection_problem := _describe_connection_problem(own_host, others):
        return connection_problem
    other_secret_members = [member for member, peer in others.items() if peer.data_state is PeerDataState.OTHER_SECRET]
    members_with_data = [member for member, peer in others.items() if peer.data_state is PeerDataState.DATA]
    if members_with_data:
        reason = _describe_clock_skew(own_host, others) or (
            "joining requires a majority of the storage nodes to be up. If this persists, run "
            f"`acme-manager-server storage status` on {members_with_data[0]}"
        )
        return f"waiting until the storage of {format_name_list(members_with_data)} lets this node join; {reason}"
    if other_secret_members:
        return (
            f"{own_host} has a different storage secret than {format_name_list(other_secret_members)}: copy their "
            f"secret to {own_host}, and restart {own_host}"
        )
    for member, peer in others.items():
        if peer.data_state is PeerDataState.NOTHING and peer.members != frozenset(members):
            return (
                f"{own_host} lists {format_name_list(members)} as members of the cluster, but {member} lists "
                f"{format_name_list(peer.members)}: configure the same members on all nodes "
                "(storage.embedded.members, --ring.join-members or common.ring_members), and restart the nodes that "
                "you change"
            )
    return ""


def _describe_connection_problem(own_host: str, peers: Mapping[str, StoragePeer]) -> str:
    """Return why a running member can't be queried or joined, and the remedy; otherwise an empty string."""
    if hidden := {member: peer.port for member, peer in peers.items() if peer.data_state is PeerDataState.HIDDEN}:
        port = min(hidden.values())
        run = "runs" if len(hidden) == 1 else "run"
        return (
            f"{format_name_list(hidden)} {run}, but the storage there does not answer {own_host} at port {port}: open "
            f"TCP ports {port} and {port + 1} between all nodes, and check /ready there"
        )
    if invalid_date_members := [
        member for member, peer in peers.items() if peer.data_state is PeerDataState.OTHER_TIME
    ]:
        return (
            f"a storage TLS certificate is not valid by the clock of {own_host} or "
            f"{format_name_list(invalid_date_members)}: correct the clock that is wrong, and restart the server on "
            "that node"
        )
    return ""


def _describe_clock_skew(own_host: str, peers: Mapping[str, StoragePeer]) -> str:
    """Return a message if a clock is so wrong that OpenBao rejects its own certificates; otherwise an empty string."""
    for member, peer in peers.items():
        if abs(peer.ahead) > _MAX_CLOCK_SKEW_SECONDS:
            return (
                f"the clock of {member} is {format_clock_offset(peer.ahead)} that of {own_host}: synchronize the "
                "clocks with NTP"
            )
    return ""


class RaftServer(msgspec.Struct, frozen=True, kw_only=True):
    """A member of the Raft cluster, as its leader sees it (`sys/storage/raft/autopilot/state`)."""

    id: str
    address: str
    status: str  # leader, voter or non-voter
    healthy: bool
    version: str = ""
    last_contact: str = ""
    last_index: int = 0  # of the latest entry that the server has applied

    @property
    def host(self) -> str:
        """The host part of the address, as it appears in the list of members."""
        return self.address.rpartition(":")[0].strip("[]")

    @property
    def is_voter(self) -> bool:
        """True if the server counts towards the quorum."""
        return self.status != "non-voter"


def plan_voter_changes(servers: Iterable[RaftServer]) -> Sequence[tuple[str, str]]:
    """Return the changes that keep the number of voters odd, each as `promote` or `demote` with a server ID.

    With two voters, the loss of either stops writes, so one voter is safer. No server loses its vote while a server
    that could make the number odd is still catching up.
    """
    sorted_servers = sorted(servers, key=lambda server: server.id)
    voters = [server for server in sorted_servers if server.is_voter]
    non_voters = [server for server in sorted_servers if not server.is_voter]
    ready = [server.id for server in non_voters if server.healthy]
    promotions_needed = 1 if len(voters) % 2 == 0 else 2
    if len(ready) >= promotions_needed:
        return [("promote", id) for id in ready[:promotions_needed]]
    if len(voters) % 2 == 0 and not non_voters:
        followers = sorted(
            (server for server in voters if server.status != "leader"), key=lambda server: server.healthy
        )
        return [("demote", server.id) for server in followers[:1]]
    return []


STEP_DOWN = "step-down"


def plan_membership_changes(
    servers: Collection[RaftServer], departing_hosts: Collection[str]
) -> Sequence[tuple[str, str]]:
    """Return the leader's next changes: those of `plan_voter_changes`, `remove-peer` and STEP_DOWN, with server IDs.

    Departing servers first lose their votes, and are removed once they have stopped, because they need storage for
    their last requests. No change leaves the healthy voters without a majority. A departing leader steps down last, so
    that its successor is a server that stays.
    """
    staying = [server for server in servers if server.host not in departing_hosts]
    departing = [server for server in servers if server.host in departing_hosts]
    removals = [("remove-peer", server.id) for server in departing if not server.is_voter and not server.healthy]
    departing_voters = [server for server in departing if server.is_voter]
    if not departing_voters:
        return [*removals, *plan_voter_changes(staying)]
    promotions = [("promote", server.id) for server in staying if server.healthy and not server.is_voter]
    if promotions:
        return [*removals, *promotions]
    changes = removals
    voters = [server for server in servers if server.is_voter]
    for server in sorted(departing_voters, key=lambda server: (server.status == "leader", server.healthy, server.id)):
        voters.remove(server)
        if 2 * sum(voter.healthy for voter in voters) <= len(voters):
            break
        changes.append((STEP_DOWN if server.status == "leader" else "demote", server.id))
    return changes


def has_voter_with_free_disk(servers: Iterable[RaftServer], hosts_with_free_disk: Collection[str]) -> bool:
    """Return True if another healthy voter has enough free disk space to become the leader."""
    return any(server.is_voter and server.healthy and server.host in hosts_with_free_disk for server in servers)


class RaftMembership(enum.Enum):
    """The status of a running node in the storage cluster."""

    MEMBER = enum.auto()
    REMOVED = enum.auto()  # its data is useless, and it has to join again
    MOVED = enum.auto()  # the others have its old address, so it gets no data
    MOVED_ALONE = enum.auto()  # there are no others
    RECOVERED = enum.auto()  # `storage recover` has made it the only member, which takes a restart of OpenBao


def determine_membership(node_id: str, address: str, servers: Collection[RaftServer]) -> RaftMembership:
    """Determine this node's status from the server list of the leader of the cluster whose data this node has."""
    own_entry = next((server for server in servers if server.id == node_id), None)
    if own_entry is None:
        return RaftMembership.REMOVED
    if own_entry.address == address:
        return RaftMembership.MEMBER
    return RaftMembership.MOVED if len(servers) > 1 else RaftMembership.MOVED_ALONE


def find_member_with_newer_forced_cluster(cluster: str, forced: int, peers: Mapping[str, StoragePeer]) -> str:
    """Return a member that continued without this node after a permanent loss of quorum, or an empty string."""
    return next((member for member, peer in peers.items() if peer.cluster == cluster and peer.forced > forced), "")


def describe_foreign_storage_members(own_host: str, cluster: str, forced: int, peers: Mapping[str, StoragePeer]) -> str:
    """Return a message about members that belong to another storage cluster, or an empty string."""
    members_with_data = {
        member: peer for member, peer in peers.items() if peer.data_state is PeerDataState.DATA and peer.cluster
    }
    foreign_members = [
        member for member, peer in members_with_data.items() if (peer.cluster, peer.forced) != (cluster, forced)
    ]
    if not foreign_members:
        return ""
    return (
        f"{own_host} belongs to a different storage cluster than {format_name_list(foreign_members)}. Decide which "
        "data to keep. On the nodes with the other data, stop the server, run `acme-manager-server storage reset`, "
        "and start the server again"
    )


def find_reason_to_refuse_recovery(peers: Mapping[str, StoragePeer]) -> str:
    """Return why the other members don't prove that the quorum is lost for good, or an empty string if they do.

    The proof is that all members respond, and that those with data are no majority. A partition can't look like that.
    """
    states = {member: peer.data_state for member, peer in peers.items()}
    for member, state in states.items():
        if state not in {PeerDataState.DATA, PeerDataState.NOTHING}:
            return f"{member} {state.value}, and may still have data. Start that node, with an empty disk if necessary"
    empty_count = sum(state is PeerDataState.NOTHING for state in states.values())
    if 2 * empty_count < len(peers) + 1:
        return "most members still have their data. Follow the advice of `acme-manager-server storage status`"
    return ""


def describe_missing_leader(
    own_host: str,
    cluster: str,
    forced: int,
    peers: Mapping[str, StoragePeer],
    since: str = "",
    *,
    follows_stateful_set: bool = False,
) -> str:
    """Return the message for a storage cluster without a leader: since when, why, and what to do."""
    if different := describe_foreign_storage_members(own_host, cluster, forced, peers):
        return different
    when = f" since {since}" if since else ""
    if connection_problem := _describe_connection_problem(own_host, peers):
        return f"storage can't be written{when}: {connection_problem}"
    if follows_stateful_set:
        return f"storage can't be written{when}: {_describe_missing_quorum_of_pods(own_host, peers)}"
    if not peers:  # only a leader lists the members, and a restore ignores `common.ring_members`
        return (
            f"storage can't be written{when}, because {own_host} reaches no storage leader. On a single node, check "
            "for a full disk. In a cluster, start the nodes that are down. If a majority is permanently lost: stop "
            f"this server and start it {_FORCE_NEW_CLUSTER_HINT}"
        )
    if missing := [member for member, peer in peers.items() if peer.data_state is not PeerDataState.DATA]:
        return (
            f"storage can't be written{when} without {format_name_list(missing)} of "
            f"{format_name_list([own_host, *peers])}. Start the nodes that are down. If a majority is permanently "
            f"lost: stop this server and start it {_FORCE_NEW_CLUSTER_HINT}"
        )
    reason = _describe_clock_skew(own_host, peers) or (
        "Check /ready on each node for a full disk. If most nodes have new IP addresses: stop all nodes, start one "
        f"of them {_FORCE_NEW_CLUSTER_HINT}, then start the others"
    )
    return f"the storage cluster has no leader{when}, although all nodes respond. {reason}"


def _describe_missing_quorum_of_pods(own_host: str, peers: Mapping[str, StoragePeer]) -> str:
    """Return the cause and the remedy for a StatefulSet, whose pods can't be stopped or given flags individually."""
    own_pod = own_host.partition(".")[0]
    states = {member.partition(".")[0]: peer.data_state for member, peer in peers.items()}
    missing_pods = [pod for pod, state in states.items() if state is not PeerDataState.DATA]
    if not find_reason_to_refuse_recovery(peers):
        return (
            f"the data of {format_name_list(missing_pods)} is lost. To continue with the data of {own_pod}, run "
            f"`kubectl exec {own_pod} -- acme-manager-server storage recover`"
        )
    if missing_pods:
        return (
            f"the quorum needs {format_name_list(missing_pods)}. Check these pods, and undo a recent scale-down. If "
            "a pod's volume is permanently lost, delete its PersistentVolumeClaim and the pod, and check again"
        )
    return _describe_clock_skew(own_host, peers) or (
        "there is no storage leader. If the StatefulSet had more replicas before, the quorum still needs those pods: "
        "set replicaCount to the earlier number, and scale down when all pods are ready. Otherwise, check /ready on "
        "each pod for a full volume"
    )


def describe_down_voters(servers: Collection[RaftServer], tolerance: int) -> str:
    """Return a message about voters that are down while the cluster still works, or an empty string."""
    dead = {server.host for server in servers if server.is_voter and not server.healthy}
    if not dead:
        return ""
    left = f"{tolerance} more failures are" if tolerance > 1 else "1 more failure is"
    return f"{_format_down_hosts(dead)}: " + (f"{left} tolerated" if tolerance else "1 more failure stops writes")


def describe_remedy_for_down_servers(servers: Collection[RaftServer], *, follows_stateful_set: bool) -> str:
    """Return what to do about servers that are down, or an empty string if all are healthy."""
    hosts = sorted({server.host for server in servers if not server.healthy})
    if not hosts:
        return ""
    if follows_stateful_set:
        return f"Check the pods of {format_name_list(hosts)}. Pods that were scaled away are removed automatically"
    return (
        f"Start the server on {format_name_list(hosts)}. To remove a node that is permanently gone, run: "
        f"acme-manager-server storage forget {hosts[0]}"
    )


def is_message_about_down_hosts(message: str, hosts: Collection[str]) -> bool:
    """Return True if `describe_down_voters` produced the message for exactly these hosts."""
    return message.startswith(f"{_format_down_hosts(set(hosts))}: ")


def _format_down_hosts(hosts: Collection[str]) -> str:
    return f"{format_name_list(hosts)} {'is' if len(hosts) == 1 else 'are'} down"


def format_name_list(names: Iterable[str]) -> str:
    """Join the sorted names with commas and a final "and"."""
    *leading, last = sorted(names) or ["nobody"]
    return f"{', '.join(leading)} and {last}" if leading else last
