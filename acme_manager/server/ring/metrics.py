"""The cluster's Prometheus metrics, computed from the node's statistics at each scrape.

Names and labels are the Go original's, and so is the meaning of push and pull: a push is a received state, a pull a
sent state. Metrics that the original does not have begin with `acme_manager_ring_`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from acme_manager.common.observability.metrics import METRIC_PREFIX
from acme_manager.common.ports.cluster import Cluster

_RING_NAME = "acme-manager"  # the value of the label `name`
_ROLE_LEADER = 1
_ROLE_FOLLOWER = 2
_ROLE_UNKNOWN = 0
_STATE_BYTES_HELP = "Bytes of replicated cluster state in full gossip state exchanges"


class RingMetricsCollector(Collector):
    """The Prometheus collector for all cluster and gossip metrics."""

    def __init__(self, ring: Cluster) -> None:
        self._ring = ring

    def collect(self) -> Iterator[Metric]:
        """Yield the current values."""
        stats = self._ring.get_statistics()
        members = self._ring.describe_members()
        yield from _collect_memberlist_metrics(stats)
        yield from _collect_transport_metrics(stats["traffic"], stats["refusals"])
        yield from _collect_member_metrics(members)
        yield from self._collect_leadership_metrics(stats)
        yield from _collect_local_node_metrics(stats)

    def _collect_leadership_metrics(self, stats: Mapping[str, Any]) -> Iterator[Metric]:
        if self._ring.is_leader():
            role = _ROLE_LEADER
        elif self._ring.get_leader_name():
            role = _ROLE_FOLLOWER
        else:
            role = _ROLE_UNKNOWN
        yield _build_gauge("node_role", "Role of this node: 1 leader, 2 follower, 0 no leader is known", role)
        read_only = {_RING_NAME: role == _ROLE_UNKNOWN}
        yield _build_gauge(
            "lifecycler_read_only",
            "1 if this node knows no leader and is therefore read-only, otherwise 0",
            read_only,
            "name",
        )
        yield _build_counter("ring_terms_begun", "Times that this node became the leader", stats["terms_begun"])
        yield _build_counter("ring_terms_lost", "Times that this node lost or gave up leadership", stats["terms_lost"])
        yield _build_gauge("ring_voters", "Number of nodes that vote in leader elections", len(stats["voters"]))


def _collect_memberlist_metrics(stats: Mapping[str, Any]) -> Iterator[Metric]:
    map_stats = stats["map"]
    exchanges = stats["exchanges"]
    queue = stats["queue"]
    member_counts = stats["members"]
    prefix = "memberlist_client_"
    writes_attempted = map_stats["writes_tried"]
    writes_succeeded = map_stats["writes_done"]
    dropped = queue["dropped"] + stats["membership"]["user_refused"]
    for name, help_text, value in (
        ("cas_attempt", "Attempted writes to the replicated cluster state", writes_attempted),
        ("cas_success", "Successful writes to the replicated cluster state", writes_succeeded),
        ("cas_failure", "Rejected writes to the replicated cluster state", writes_attempted - writes_succeeded),
        (
            "messages_to_broadcast_dropped",
            "Gossip messages dropped because the queue was full or the message was too large",
            dropped,
        ),
        ("received_broadcasts", "Gossip packets with state changes received", map_stats["received"]),
        (
            "received_broadcasts_bytes",
            "Bytes received in gossip packets with state changes",
            map_stats["received_bytes"],
        ),
        (
            "received_broadcasts_dropped",
            "Gossip packets with state changes dropped because the queue was full",
            map_stats["dropped"],
        ),
        (
            "received_broadcasts_invalid",
            "Gossip packets with state changes that could not be decoded",
            map_stats["invalid"],
        ),
        ("state_pushes", "Full gossip state exchanges received from other nodes", exchanges["states_received"]),
        ("state_pushes_bytes", f"{_STATE_BYTES_HELP} received", exchanges["states_received_bytes"]),
        ("state_pulls", "Full gossip state exchanges sent to other nodes", exchanges["states_sent"]),
        ("state_pulls_bytes", f"{_STATE_BYTES_HELP} sent", exchanges["states_sent_bytes"]),
    ):
        yield _build_counter(prefix + name, help_text, value)
    for name, help_text, value in (
        (
            "cluster_members_count",
            "Cluster members that are alive or suspected of being down",
            member_counts["alive"] + member_counts["suspect"],
        ),
        (
            "cluster_node_health_score",
            "Gossip health score of this node; 0 is healthy, higher is worse",
            stats["health_score"],
        ),
        ("kv_store_count", "Keys in the replicated cluster state", sum(map_stats["keys"].values())),
        (
            "pending_key_notifications",
            "Received gossip packets with state changes that wait to be processed",
            map_stats["waiting"],
        ),
    ):
        yield _build_gauge(prefix + name, help_text, value)
    key_counts = Counter(map_stats["keys"]) + Counter(map_stats["tombstones"])
    zero_counts = dict.fromkeys(map_stats["keys"], 0)
    key_count_help = "Keys in the replicated cluster state by key prefix, including tombstones of deleted keys"
    yield _build_gauge("kv_keys", key_count_help, key_counts, "type")
    tombstones = zero_counts | map_stats["tombstones"]
    purged_tombstones = zero_counts | map_stats["tombstones_removed"]
    yield _build_gauge(
        prefix + "kv_store_value_tombstones",
        "Tombstones of deleted keys in the replicated cluster state",
        tombstones,
        "key",
    )
    yield _build_counter(
        prefix + "kv_store_value_tombstones_removed",
        "Tombstones of deleted keys that were purged from the replicated cluster state",
        purged_tombstones,
        "key",
    )
    queue_metric = prefix + "messages_in_broadcast_queue"
    yield _build_gauge(queue_metric, "Messages waiting to be gossiped", {"gossip": queue["length"]}, "queue")
    yield _build_gauge(f"{queue_metric}_bytes", "Bytes waiting to be gossiped", {"gossip": queue["bytes"]}, "queue")


def _collect_transport_metrics(traffic: Mapping[str, int], rejections: Mapping[str, int]) -> Iterator[Metric]:
    for name, help_text, value in (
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
            rejections["bad"] + rejections["unauthenticated"],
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
        yield _build_counter(f"memberlist_tcp_transport_{name}", f"{help_text} (cluster gossip)", value)


def _collect_member_metrics(members: Iterable[Mapping[str, Any]]) -> Iterator[Metric]:
    members = list(members)
    states = Counter((_RING_NAME, member["state"]) for member in members)
    oldest_heartbeats: dict[tuple[str, ...], float] = {}
    for member in members:
        if "heartbeat" in member:
            key = (_RING_NAME, member["state"])
            timestamp = member["heartbeat"].timestamp()
            oldest_heartbeats[key] = min(timestamp, oldest_heartbeats.get(key, timestamp))
    tokens = sum(len(member["tokens"]) for member in members)
    yield _build_gauge("ring_members", "Cluster members by state", states, "name", "state")
    yield _build_gauge(
        "ring_oldest_member_timestamp",
        "Unix time of the oldest heartbeat among the cluster members in each state",
        oldest_heartbeats,
        "name",
        "state",
    )
    yield _build_gauge(
        "ring_tokens_total", "Hash ring tokens of all cluster members (not API tokens)", {_RING_NAME: tokens}, "name"
    )


def _collect_local_node_metrics(stats: Mapping[str, Any]) -> Iterator[Metric]:
    tokens_owned = {_RING_NAME: 1 if stats["term"] is None else 2}
    yield _build_gauge(
        "ring_member_tokens_owned",
        "Hash ring tokens that this node owns: 2 on the leader, otherwise 1",
        tokens_owned,
        "name",
    )
    yield _build_gauge(
        "ring_member_tokens_to_own",
        "Hash ring tokens that this node should own: 2 on the leader, otherwise 1",
        tokens_owned,
        "name",
    )
    yield _build_counter(
        "ring_member_heartbeats", "Cluster heartbeats of this node", {_RING_NAME: stats["heartbeats"]}, "name"
    )
    rejections = stats["refusals"]
    map_stats = stats["map"]
    traffic = stats["traffic"]
    yield _build_gauge(
        "ring_unencrypted",
        "1 if the gossip port accepts unencrypted traffic and other hosts can reach it, otherwise 0",
        stats["unencrypted_and_reachable"],
    )
    yield _build_gauge(
        "ring_storage_refused",
        "1 if this node must not use its storage, because the storage belongs to another cluster or this node's "
        "version is too old",
        stats["storage_refused"],
    )
    yield _build_gauge(
        "ring_strangers",
        "Nodes that share this cluster's gossip encryption key but use different storage",
        len(stats["strangers"]),
    )
    for metric, help_text, value in (
        (
            "packets_unauthenticated",
            "Gossip packets dropped because of a wrong encryption key or cluster label",
            rejections["unauthenticated"],
        ),
        ("packets_bad", "Gossip packets and connections dropped because they could not be read", rejections["bad"]),
        ("messages_unknown", "Gossip messages dropped because their type is unknown", rejections["unknown"]),
        (
            "streams_refused",
            "Incoming gossip connections closed because too many were open",
            traffic["streams_refused"],
        ),
        ("exchanges_failed", "Gossip connections to other nodes that failed", stats["exchanges"]["failed"]),
        (
            "exchanges_dropped",
            "Gossip connections to other nodes skipped because too many were in progress",
            stats["exchanges"]["dropped"],
        ),
        ("syncs", "Successful synchronizations of the replicated cluster state with another node", map_stats["syncs"]),
        (
            "syncs_failed",
            "Failed synchronizations of the replicated cluster state with another node",
            map_stats["syncs_failed"],
        ),
        (
            "entries_synced",
            "Entries of the replicated cluster state received by synchronization instead of gossip",
            map_stats["entries_synced"],
        ),
        (
            "probes_failed",
            "Gossip health probes that another node did not answer",
            stats["membership"]["probes_failed"],
        ),
        (
            "probes_by_tcp",
            "Gossip health probes that another node answered over TCP only, which suggests that UDP is blocked",
            stats["membership"]["probes_by_tcp"],
        ),
        (
            "suspicions",
            "Times that this node suspected another node of being down",
            stats["membership"]["suspicions"],
        ),
        (
            "refutations",
            "Times that this node refuted another node's suspicion that it is down",
            stats["membership"]["refutations"],
        ),
        (
            "pauses",
            "Times that this process was stalled for longer than a gossip health probe",
            stats["membership"]["pauses"],
        ),
    ):
        yield _build_counter(f"ring_{metric}", help_text, value)


def _build_metric(
    family: type[GaugeMetricFamily | CounterMetricFamily], name: str, help_text: str, values: Any, *labels: str
) -> Metric:
    """Build a metric from a single value or, if it has labels, from a mapping of label values to values."""
    metric = family(f"{METRIC_PREFIX}_{name}", help_text, labels=labels)
    for label_values, value in values.items() if labels else [((), values)]:
        metric.add_metric([label_values] if isinstance(label_values, str) else label_values, value)
    return metric


_build_gauge = partial(_build_metric, GaugeMetricFamily)
_build_counter = partial(_build_metric, CounterMetricFamily)
