"""What the nodes of embedded storage decide: who creates it, who votes, and who is no longer a member. Pure."""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Mapping, Sequence

import msgspec

CLUSTER = "storage cluster"  # the part of `/ready` that is about the other nodes


class Holds(enum.Enum):
    """What a member has, as far as this node can tell."""

    NOTHING = "is empty"
    DATA = "has storage"
    OTHER_SECRET = "has another storage secret"  # noqa: S105 words
    OTHER_TIME = "has a certificate that is not valid now"
    HIDDEN = "runs, but its storage can't be reached"
    UNKNOWN = "does not answer"


class Peer(msgspec.Struct, frozen=True, kw_only=True):
    """What another member's OpenBao and its certificate say. `forced` counts the times that a cluster was forced.

    `port` is where its storage could not be reached, and `ahead` the seconds by which its clock is ahead of ours.
    """

    holds: Holds = Holds.UNKNOWN
    cluster: str = ""
    members: frozenset[str] = frozenset()
    forced: int = 0
    port: int = 0
    ahead: float = 0.0
    authority: str = ""  # the CA of its certificate, which tells the secret that it uses


UNREACHABLE = Peer()
_FORCED = "once with -ring.force-new-cluster (for a service, in FLAGS of /etc/default/acme-manager)"
_SKEW = 30.0  # seconds; OpenBao's own certificates begin so long before they are made


def why_wait(own: str, members: Collection[str], peers: Mapping[str, Peer], without: Collection[str] = ()) -> str:
    """Return why a node without data, which has not been able to join yet, waits; empty: it creates the storage.

    The first member of the sorted list creates the storage, once all others say that they have none and list the same
    members: that can't be true twice. `without` are members that an administrator has given up for now.
    """
    expected = frozenset(members) - {one for one in without if one in peers and peers[one].holds is Holds.UNKNOWN}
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
    """Return why nobody may create anything, whoever is missing."""
    if hindered := _hindrance(own, others):
        return hindered
    strangers = [member for member, peer in others.items() if peer.holds is Holds.OTHER_SECRET]
    owners = [member for member, peer in others.items() if peer.holds is Holds.DATA]
    if owners:
        why = _clocks(own, others) or "joining requires a majority of the storage nodes to be up"
        return f"waiting until the storage of {listed(owners)} lets this node join; {why}"
    if strangers:
        return (
            f"{own} has a different storage secret than {listed(strangers)}: copy their secret to {own}, and restart "
            f"{own}"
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
    """Return what keeps a member that runs from being asked, or from joining, and what to do; empty if nothing does."""
    if hidden := {member: peer.port for member, peer in peers.items() if peer.holds is Holds.HIDDEN}:
        port = min(hidden.values())
        run = "runs" if len(hidden) == 1 else "run"
        return (
            f"{listed(hidden)} {run}, but the storage there does not answer {own} at port {port}: open TCP ports "
            f"{port} and {port + 1} between all nodes, and check /ready there"
        )
    if strange := [member for member, peer in peers.items() if peer.holds is Holds.OTHER_TIME]:
        return (
            f"a storage TLS certificate is not valid by the clock of {own} or {listed(strange)}: correct the clock "
            "that is wrong, and restart the server on that node"
        )
    return ""


def _clocks(own: str, peers: Mapping[str, Peer]) -> str:
    """Return which clock is so wrong that OpenBao refuses the certificates that it makes; empty if none is."""
    for member, peer in peers.items():
        if abs(peer.ahead) > _SKEW:
            return f"the clock of {member} is {_duration(peer.ahead)} that of {own}: synchronize the clocks with NTP"
    return ""


def _duration(ahead: float) -> str:
    minutes = max(1, round(abs(ahead) / 60))
    hours = round(minutes / 60)
    days = round(minutes / 1440)
    length = f"{days} days" if days > 1 else f"{hours} hours" if hours > 1 else f"{minutes} min"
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
        """Its host, as members are listed."""
        return self.address.rpartition(":")[0].strip("[]")

    @property
    def votes(self) -> bool:
        """Whether it counts for a majority."""
        return self.status != "non-voter"


def adjust_votes(servers: Iterable[RaftServer]) -> Sequence[tuple[str, str]]:
    """Keep the number of voters odd: with two, the loss of either stops writes, so one is safer.

    Returns whom to `promote` or `demote`: each change with the server's ID.

    Nobody loses its vote while a server that could make the number odd is still catching up.
    """
    known = sorted(servers, key=lambda server: server.id)
    voters = [one for one in known if one.votes]
    others = [one for one in known if not one.votes]
    ready = [one.id for one in others if one.healthy]
    wanted = 1 if len(voters) % 2 == 0 else 2
    if len(ready) >= wanted:
        return [("promote", id) for id in ready[:wanted]]
    if len(voters) % 2 == 0 and not others:
        followers = sorted((one for one in voters if one.status != "leader"), key=lambda one: one.healthy)
        return [("demote", one.id) for one in followers[:1]]
    return []


def has_successor(servers: Iterable[RaftServer], roomy: Collection[str]) -> bool:
    """Return whether another server could lead that has room on its disk. `roomy`: the other hosts that have."""
    return any(one.votes and one.healthy and one.host in roomy for one in servers)


class RaftStanding(enum.Enum):
    """What a running node is to the cluster."""

    MEMBER = enum.auto()
    REMOVED = enum.auto()  # its data is of no use: it has to join anew
    MOVED = enum.auto()  # the others have its old address, so it gets no data
    MOVED_ALONE = enum.auto()  # there are no others


def standing(own: str, address: str, servers: Collection[RaftServer]) -> RaftStanding:
    """Judge by the leader's list of servers, of the cluster that this node has the data of."""
    found = next((server for server in servers if server.id == own), None)
    if found is None:
        return RaftStanding.REMOVED
    if found.address == address:
        return RaftStanding.MEMBER
    return RaftStanding.MOVED if len(servers) > 1 else RaftStanding.MOVED_ALONE


def outdated(cluster: str, forced: int, peers: Mapping[str, Peer]) -> str:
    """Return the member that went on without this node after a majority was lost for good; empty if none did."""
    return next((one for one, peer in peers.items() if peer.cluster == cluster and peer.forced > forced), "")


def strangers(own: str, cluster: str, forced: int, peers: Mapping[str, Peer]) -> str:
    """Return what to say about members with storage of their own; empty if there are none."""
    known = {member: peer for member, peer in peers.items() if peer.holds is Holds.DATA and peer.cluster}
    found = [member for member, peer in known.items() if (peer.cluster, peer.forced) != (cluster, forced)]
    if not found:
        return ""
    return (
        f"{own} belongs to a different storage cluster than {listed(found)}. Decide which data to keep. On the nodes "
        "with the other data, stop the server, run `acme-manager-server storage reset`, and start the server again"
    )


def minority(own: str, cluster: str, forced: int, peers: Mapping[str, Peer], since: str = "") -> str:
    """Return what to say while there is no leader: since when, why, and what to do."""
    if different := strangers(own, cluster, forced, peers):
        return different
    when = f" since {since}" if since else ""
    if hindered := _hindrance(own, peers):
        return f"storage can't be written{when}: {hindered}"
    if missing := [member for member, peer in peers.items() if peer.holds is not Holds.DATA]:
        return (
            f"storage can't be written{when} without {listed(missing)} of {listed([own, *peers])}. Start the nodes "
            f"that are down. If a majority is permanently lost: stop this server and start it {_FORCED}"
        )
    why = _clocks(own, peers) or (
        "Check /ready on each node for a full disk. If most nodes have new IP addresses: stop all nodes, start one "
        f"of them {_FORCED}, then start the others"
    )
    return f"the storage cluster has no leader{when}, although all nodes respond. {why}"


def risk(servers: Collection[RaftServer], tolerance: int) -> str:
    """Return what to say about members that are away while the others go on; empty if there is nothing to say."""
    dead = {server.host for server in servers if server.votes and not server.healthy}
    if not dead:
        return ""
    left = f"{tolerance} more failures are" if tolerance > 1 else "1 more failure is"
    return f"{_away(dead)}: " + (f"{left} tolerated" if tolerance else "1 more failure stops writes")


def is_about(said: str, hosts: Collection[str]) -> bool:
    """Return whether `risk` has said something about exactly these hosts."""
    return said.startswith(f"{_away(set(hosts))}: ")


def _away(hosts: Collection[str]) -> str:
    return f"{listed(hosts)} {'is' if len(hosts) == 1 else 'are'} down"


def listed(names: Iterable[str]) -> str:
    """Return names in a sentence."""
    *most, last = sorted(names) or ["nobody"]
    return f"{', '.join(most)} and {last}" if most else last
