"""Every metric of the ring: read from the node when scraped, and counted nowhere else.

Names and labels are the Go original's, and so is the meaning of push and pull: a push is a state received, a pull one
sent. Metrics that it does not have begin with `acme_manager_ring_`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from acme_manager.observability.metrics import PREFIX
from acme_manager.ports.cluster import Cluster

_RING = "acme-manager"  # the value of the label `name`
_LEADER, _FOLLOWER, _UNKNOWN = 1, 2, 0
_STATE_BYTES = "Bytes of replicated cluster state in full gossip state exchanges"


class RingCollector(Collector):
    """All metrics of the ring, for one registry."""

    def __init__(self, ring: Cluster) -> None:
        self._ring = ring

    def collect(self) -> Iterator[Metric]:
        """Yield the current values."""
        figures, members = self._ring.statistics(), self._ring.members()
        yield from _memberlist(figures)
        yield from _transport(figures["traffic"], figures["refusals"])
        yield from _members(members)
        yield from self._leadership(figures)
        yield from _own(figures)

    def _leadership(self, figures: Mapping[str, Any]) -> Iterator[Metric]:
        role = _LEADER if self._ring.leads() else _FOLLOWER if self._ring.leader() else _UNKNOWN
        yield _gauge("node_role", "Role of this node: 1 leader, 2 follower, 0 no leader is known", role)
        read_only = {_RING: role == _UNKNOWN}
        yield _gauge(
            "lifecycler_read_only",
            "1 if this node knows no leader and is therefore read-only, otherwise 0",
            read_only,
            "name",
        )
        yield _counter("ring_terms_begun", "Times that this node became the leader", figures["terms_begun"])
        yield _counter("ring_terms_lost", "Times that this node lost or gave up leadership", figures["terms_lost"])
        yield _gauge("ring_voters", "Number of nodes that vote in leader elections", len(figures["voters"]))


def _memberlist(figures: Mapping[str, Any]) -> Iterator[Metric]:
    entries, exchanges, queue = figures["map"], figures["exchanges"], figures["queue"]
    census, client = figures["members"], "memberlist_client_"
    tried, done = entries["writes_tried"], entries["writes_done"]
    dropped = queue["dropped"] + figures["membership"]["user_refused"]
    for name, help, value in (
        ("cas_attempt", "Attempted writes to the replicated cluster state", tried),
        ("cas_success", "Successful writes to the replicated cluster state", done),
        ("cas_failure", "Rejected writes to the replicated cluster state", tried - done),
        (
            "messages_to_broadcast_dropped",
            "Gossip messages dropped because the queue was full or the message was too large",
            dropped,
        ),
        ("received_broadcasts", "Gossip packets with state changes received", entries["received"]),
        ("received_broadcasts_bytes", "Bytes received in gossip packets with state changes", entries["received_bytes"]),
        (
            "received_broadcasts_dropped",
            "Gossip packets with state changes dropped because the queue was full",
            entries["dropped"],
        ),
        (
            "received_broadcasts_invalid",
            "Gossip packets with state changes that could not be decoded",
            entries["invalid"],
        ),
        ("state_pushes", "Full gossip state exchanges received from other nodes", exchanges["states_received"]),
        ("state_pushes_bytes", f"{_STATE_BYTES} received", exchanges["states_received_bytes"]),
        ("state_pulls", "Full gossip state exchanges sent to other nodes", exchanges["states_sent"]),
        ("state_pulls_bytes", f"{_STATE_BYTES} sent", exchanges["states_sent_bytes"]),
    ):
        yield _counter(client + name, help, value)
    for name, help, value in (
        (
            "cluster_members_count",
            "Cluster members that are alive or suspected of being down",
            census["alive"] + census["suspect"],
        ),
        (
            "cluster_node_health_score",
            "Gossip health score of this node; 0 is healthy, higher is worse",
            figures["health_score"],
        ),
        ("kv_store_count", "Keys in the replicated cluster state", sum(entries["keys"].values())),
        (
            "pending_key_notifications",
            "Received gossip packets with state changes that wait to be processed",
            entries["waiting"],
        ),
    ):
        yield _gauge(client + name, help, value)
    kinds, by_kind = Counter(entries["keys"]) + Counter(entries["tombstones"]), dict.fromkeys(entries["keys"], 0)
    explained = "Keys in the replicated cluster state by key prefix, including tombstones of deleted keys"
    yield _gauge("kv_keys", explained, kinds, "type")
    remembered, forgotten = by_kind | entries["tombstones"], by_kind | entries["tombstones_removed"]
    yield _gauge(
        client + "kv_store_value_tombstones",
        "Tombstones of deleted keys in the replicated cluster state",
        remembered,
        "key",
    )
    yield _counter(
        client + "kv_store_value_tombstones_removed",
        "Tombstones of deleted keys that were purged from the replicated cluster state",
        forgotten,
        "key",
    )
    waiting = client + "messages_in_broadcast_queue"
    yield _gauge(waiting, "Messages waiting to be gossiped", {"gossip": queue["length"]}, "queue")
    yield _gauge(f"{waiting}_bytes", "Bytes waiting to be gossiped", {"gossip": queue["bytes"]}, "queue")


def _transport(traffic: Mapping[str, int], refusals: Mapping[str, int]) -> Iterator[Metric]:
    for name, help, value in (
        ("incoming_streams", "Incoming TCP connections", traffic["streams_in"]),
        ("outgoing_streams", "Outgoing TCP connections", traffic["streams_out"]),
        ("outgoing_stream_errors", "Outgoing TCP connections that failed", traffic["streams_unopened"]),
        (
            "received_bytes",
            "Bytes received over UDP and TCP",
            traffic["bytes_in"] + traffic["stream_bytes_in"],
        ),
        ("sent_bytes", "Bytes sent over UDP and TCP", traffic["bytes_out"] + traffic["stream_bytes_out"]),
        ("packets_received", "UDP packets received", traffic["packets_in"]),
        ("packets_received_bytes", "Bytes received in UDP packets", traffic["bytes_in"]),
        (
            "packets_received_errors",
            "Received UDP packets that could not be read",
            refusals["bad"] + refusals["unauthenticated"],
        ),
        ("packets_sent", "UDP packets sent", traffic["packets_out"]),
        ("packets_sent_bytes", "Bytes sent in UDP packets", traffic["bytes_out"]),
        ("packets_sent_errors", "UDP packets that could not be sent", traffic["packet_errors"]),
        ("packets_dropped", "UDP packets dropped because the send buffer was full", traffic["packets_dropped"]),
        (
            "unknown_connections",
            "Incoming TCP connections that broke or carried invalid data",
            traffic["streams_failed"],
        ),
    ):
        yield _counter(f"memberlist_tcp_transport_{name}", f"{help} (cluster gossip)", value)


def _members(members: Iterable[Mapping[str, Any]]) -> Iterator[Metric]:
    members = list(members)
    states = Counter((_RING, member["state"]) for member in members)
    oldest: dict[tuple[str, ...], float] = {}
    for member in members:
        if "heartbeat" in member:
            key, at = (_RING, member["state"]), member["heartbeat"].timestamp()
            oldest[key] = min(at, oldest.get(key, at))
    tokens = sum(len(member["tokens"]) for member in members)
    yield _gauge("ring_members", "Cluster members by state", states, "name", "state")
    yield _gauge(
        "ring_oldest_member_timestamp",
        "Unix time of the oldest heartbeat among the cluster members in each state",
        oldest,
        "name",
        "state",
    )
    yield _gauge(
        "ring_tokens_total", "Hash ring tokens of all cluster members (not API tokens)", {_RING: tokens}, "name"
    )


def _own(figures: Mapping[str, Any]) -> Iterator[Metric]:
    owned = {_RING: 1 + (figures["term"] is not None)}
    yield _gauge(
        "ring_member_tokens_owned", "Hash ring tokens that this node owns: 2 on the leader, otherwise 1", owned, "name"
    )
    yield _gauge(
        "ring_member_tokens_to_own",
        "Hash ring tokens that this node should own: 2 on the leader, otherwise 1",
        owned,
        "name",
    )
    yield _counter("ring_member_heartbeats", "Cluster heartbeats of this node", {_RING: figures["heartbeats"]}, "name")
    refusals, entries, traffic = figures["refusals"], figures["map"], figures["traffic"]
    yield _gauge(
        "ring_unencrypted",
        "1 if the gossip port accepts unencrypted traffic and other hosts can reach it, otherwise 0",
        figures["unencrypted_and_reachable"],
    )
    yield _gauge(
        "ring_storage_refused",
        "1 if this node must not use its storage, because the storage belongs to another cluster or this node's "
        "version is too old",
        figures["storage_refused"],
    )
    yield _gauge(
        "ring_strangers",
        "Nodes that share this cluster's gossip encryption key but use different storage",
        len(figures["strangers"]),
    )
    for metric, help, value in (
        (
            "packets_unauthenticated",
            "Gossip packets dropped because of a wrong encryption key or cluster label",
            refusals["unauthenticated"],
        ),
        ("packets_bad", "Gossip packets and connections dropped because they could not be read", refusals["bad"]),
        ("messages_unknown", "Gossip messages dropped because their type is unknown", refusals["unknown"]),
        (
            "streams_refused",
            "Incoming gossip connections closed because too many were open",
            traffic["streams_refused"],
        ),
        ("exchanges_failed", "Gossip connections to other nodes that failed", figures["exchanges"]["failed"]),
        (
            "exchanges_dropped",
            "Gossip connections to other nodes skipped because too many were in progress",
            figures["exchanges"]["dropped"],
        ),
        ("syncs", "Successful synchronizations of the replicated cluster state with another node", entries["syncs"]),
        (
            "syncs_failed",
            "Failed synchronizations of the replicated cluster state with another node",
            entries["syncs_failed"],
        ),
        (
            "entries_synced",
            "Entries of the replicated cluster state received by synchronization instead of gossip",
            entries["entries_synced"],
        ),
        (
            "probes_failed",
            "Gossip health probes that another node did not answer",
            figures["membership"]["probes_failed"],
        ),
        (
            "probes_by_tcp",
            "Gossip health probes that another node answered over TCP only, which suggests that UDP is blocked",
            figures["membership"]["probes_by_tcp"],
        ),
        (
            "suspicions",
            "Times that this node suspected another node of being down",
            figures["membership"]["suspicions"],
        ),
        (
            "refutations",
            "Times that this node refuted another node's suspicion that it is down",
            figures["membership"]["refutations"],
        ),
        (
            "pauses",
            "Times that this process was stalled for longer than a gossip health probe",
            figures["membership"]["pauses"],
        ),
    ):
        yield _counter(f"ring_{metric}", help, value)


def _metric(
    family: type[GaugeMetricFamily | CounterMetricFamily], name: str, help: str, values: Any, *labels: str
) -> Metric:
    """Return a metric with its value or, if it has labels, with one value for each of theirs."""
    metric = family(f"{PREFIX}_{name}", help, labels=labels)
    for of, value in values.items() if labels else [((), values)]:
        metric.add_metric([of] if isinstance(of, str) else of, value)
    return metric


_gauge, _counter = partial(_metric, GaugeMetricFamily), partial(_metric, CounterMetricFamily)
