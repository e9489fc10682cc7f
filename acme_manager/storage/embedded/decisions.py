"""The decisions of embedded storage: which node creates it, which nodes vote, and which are no longer members. Pure."""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Mapping, Sequence

import msgspec

CLUSTER = "storage cluster"  # the part of `/ready` that is about the other nodes


class Holds(enum.Enum):
    """Whether another member has storage data, as far as this node can determine."""

    NOTHING = "is empty"
    DATA = "has storage"
    OTHER_SECRET = "has another storage secret"  # noqa: S105 words
    OTHER_TIME = "has a certificate that is not valid now"
    HIDDEN = "runs, but its storage can't be reached"
    UNKNOWN = "does not answer"


class Peer(msgspec.Struct, frozen=True, kw_only=True):
    """The state of another member, from its OpenBao's health report and its certificate.

    `forced` counts how often a new cluster was forced. `port` is the port at which the member's storage could not be
    reached, and `ahead` the seconds by which the member's clock is ahead of the local clock.
    """

    holds: Holds = Holds.UNKNOWN
    cluster: str = ""
    members: frozenset[str] = frozenset()
    forced: int = 0
    port: int = 0
    ahead: float = 0.0
    authority: str = ""  # identifies the storage secret that the member uses


UNREACHABLE = Peer()
_FORCED = "once with -ring.force-new-cluster (for a service, in FLAGS of /etc/default/acme-manager)"
_SKEW = 30.0  # OpenBao backdates its own certificates by this much


def why_wait(own: str, members: Collection[str], peers: Mapping[str, Peer], without: Collection[str] = ()) -> str:
    """Return why a node without data, which could not join yet, has to wait; empty if the node creates the storage.

    The first member of the sorted list creates the storage once all others report that they have none and list the same
    members, which can't be true for two nodes. `skipped_members` are members that an administrator chose not to wait
    for.
    """
    expected = frozenset(members) - {
        member for member in without if member in peers and peers[member].holds is Holds.UNKNOWN
    }
    others = {member: peers[member] for member in sorted(expected) if member != own}
    if reason := _obstacle(own, members, others):
        return reason
    if missing := [member for member, peer in others.items() if peer.holds is Holds.UNKNOWN]:
        return (
            f"waiting for {listed(missing)}: the storage of a new cluster is created when all its members are up. To "
            "create it without them, run: acme-manager-server storage create"
        )
    creator = min(expected)
    return "" if creator == own else f"waiting for {creator}, which creates the storage of the new cluster"


def _obstacle(own: str, members: Collection[str], others: Mapping[str, Peer]) -> str:
    """Return why no node may create the storage, regardless of missing members; otherwise an empty string."""
    if connection_problem := _hindrance(own, others):
        return connection_problem
    other_secret_members = [member for member, peer in others.items() if peer.holds is Holds.OTHER_SECRET]
    members_with_data = [member for member, peer in others.items() if peer.holds is Holds.DATA]
    if members_with_data:
        reason = _clocks(own, others) or "joining requires a majority of the storage nodes to be up"
        return f"waiting until the storage of {listed(members_with_data)} lets this node join; {reason}"
    if other_secret_members:
        return (
            f"{own} has a different storage secret than {listed(other_secret_members)}: copy their secret to {own}, "
            f"and restart {own}"
        )
    for member, peer in others.items():
        if peer.holds is Holds.NOTHING and peer.members != frozenset(members):
            return (
                f"{own} lists {listed(members)} as members of the cluster, but {member} lists {listed(peer.members)}: "
                "configure the same members on all nodes (storage.embedded.members, -ring.join-members or "
                "common.ring_members), and restart the nodes that you change"
            )
    return ""


def _hindrance(own: str, peers: Mapping[str, Peer]) -> str:
    """Return why a running member can't be queried or joined, and the remedy; otherwise an empty string."""
    if hidden := {member: peer.port for member, peer in peers.items() if peer.holds is Holds.HIDDEN}:
        port = min(hidden.values())
        run = "runs" if len(hidden) == 1 else "run"
        return (
            f"{listed(hidden)} {run}, but the storage there does not answer {own} at port {port}: open TCP ports "
            f"{port} and {port + 1} between all nodes, and check /ready there"
        )
    if invalid_date_members := [member for member, peer in peers.items() if peer.holds is Holds.OTHER_TIME]:
        return (
            f"a storage TLS certificate is not valid by the clock of {own} or {listed(invalid_date_members)}: correct "
            "the clock that is wrong, and restart the server on that node"
        )
    return ""


def _clocks(own: str, peers: Mapping[str, Peer]) -> str:
    """Return a message if a clock is so wrong that OpenBao rejects its own certificates; otherwise an empty string."""
    for member, peer in peers.items():
        if abs(peer.ahead) > _SKEW:
            return f"the clock of {member} is {_duration(peer.ahead)} that of {own}: synchronize the clocks with NTP"
    return ""


def _duration(ahead: float) -> str:
    minutes = max(1, round(abs(ahead) / 60))
    hours = round(minutes / 60)
    days = round(minutes / 1440)
    if days > 1:
        length = f"{days} days"
    elif hours > 1:
        length = f"{hours} hours"
    else:
        length = f"{minutes} min"
    return f"{length} {'ahead of' if ahead > 0 else 'behind'}"


class RaftServer(msgspec.Struct, frozen=True, kw_only=True):
    """A member of the Raft cluster, as its leader sees it (`sys/storage/raft/autopilot/state`)."""

    id: str
    address: str
    status: str  # leader, voter or non-voter
    healthy: bool
    version: str = ""
    last_contact: str = ""

    @property
    def host(self) -> str:
        """The host part of the address, as it appears in the list of members."""
        return self.address.rpartition(":")[0].strip("[]")

    @property
    def votes(self) -> bool:
        """True if the server counts towards the quorum."""
        return self.status != "non-voter"


def adjust_votes(servers: Iterable[RaftServer]) -> Sequence[tuple[str, str]]:
    """Return the changes that keep the number of voters odd, each as `promote` or `demote` with a server ID.

    With two voters, the loss of either stops writes, so one voter is safer. No server loses its vote while a server
    that could make the number odd is still catching up.
    """
    sorted_servers = sorted(servers, key=lambda server: server.id)
    voters = [server for server in sorted_servers if server.votes]
    non_voters = [server for server in sorted_servers if not server.votes]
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


def has_successor(servers: Iterable[RaftServer], roomy: Collection[str]) -> bool:
    """Return True if another healthy voter has enough free disk space to become the leader."""
    return any(server.votes and server.healthy and server.host in roomy for server in servers)


class RaftStanding(enum.Enum):
    """The status of a running node in the storage cluster."""

    MEMBER = enum.auto()
    REMOVED = enum.auto()  # its data is useless, and it has to join again
    MOVED = enum.auto()  # the others have its old address, so it gets no data
    MOVED_ALONE = enum.auto()  # there are no others


def standing(own: str, address: str, servers: Collection[RaftServer]) -> RaftStanding:
    """Determine this node's status from the server list of the leader of the cluster whose data this node has."""
    own_entry = next((server for server in servers if server.id == own), None)
    if own_entry is None:
        return RaftStanding.REMOVED
    if own_entry.address == address:
        return RaftStanding.MEMBER
    return RaftStanding.MOVED if len(servers) > 1 else RaftStanding.MOVED_ALONE


def outdated(cluster: str, forced: int, peers: Mapping[str, Peer]) -> str:
    """Return a member that continued without this node after a permanent loss of quorum, or an empty string."""
    return next((member for member, peer in peers.items() if peer.cluster == cluster and peer.forced > forced), "")


def strangers(own: str, cluster: str, forced: int, peers: Mapping[str, Peer]) -> str:
    """Return a message about members that belong to another storage cluster, or an empty string."""
    members_with_data = {member: peer for member, peer in peers.items() if peer.holds is Holds.DATA and peer.cluster}
    foreign_members = [
        member for member, peer in members_with_data.items() if (peer.cluster, peer.forced) != (cluster, forced)
    ]
    if not foreign_members:
        return ""
    return (
        f"{own} belongs to a different storage cluster than {listed(foreign_members)}. Decide which data to keep. On "
        "the nodes with the other data, stop the server, run `acme-manager-server storage reset`, and start the "
        "server again"
    )


def minority(own: str, cluster: str, forced: int, peers: Mapping[str, Peer], since: str = "") -> str:
    """Return the message for a storage cluster without a leader: since when, why, and what to do."""
    if different := strangers(own, cluster, forced, peers):
        return different
    when = f" since {since}" if since else ""
    if connection_problem := _hindrance(own, peers):
        return f"storage can't be written{when}: {connection_problem}"
    if missing := [member for member, peer in peers.items() if peer.holds is not Holds.DATA]:
        return (
            f"storage can't be written{when} without {listed(missing)} of {listed([own, *peers])}. Start the nodes "
            f"that are down. If a majority is permanently lost: stop this server and start it {_FORCED}"
        )
    reason = _clocks(own, peers) or (
        "Check /ready on each node for a full disk. If most nodes have new IP addresses: stop all nodes, start one "
        f"of them {_FORCED}, then start the others"
    )
    return f"the storage cluster has no leader{when}, although all nodes respond. {reason}"


def risk(servers: Collection[RaftServer], tolerance: int) -> str:
    """Return a message about voters that are down while the cluster still works, or an empty string."""
    dead = {server.host for server in servers if server.votes and not server.healthy}
    if not dead:
        return ""
    left = f"{tolerance} more failures are" if tolerance > 1 else "1 more failure is"
    return f"{_away(dead)}: " + (f"{left} tolerated" if tolerance else "1 more failure stops writes")


def is_about(said: str, hosts: Collection[str]) -> bool:
    """Return True if `describe_down_voters` produced the message for exactly these hosts."""
    return said.startswith(f"{_away(set(hosts))}: ")


def _away(hosts: Collection[str]) -> str:
    return f"{listed(hosts)} {'is' if len(hosts) == 1 else 'are'} down"


def listed(names: Iterable[str]) -> str:
    """Join the sorted names with commas and a final "and"."""
    *leading, last = sorted(names) or ["nobody"]
    return f"{', '.join(leading)} and {last}" if leading else last
