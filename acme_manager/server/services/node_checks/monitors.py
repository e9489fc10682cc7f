"""Probes for conditions of a node that need an operator's attention.

`BackgroundTasks.add_dependency_monitor` runs them periodically. Each returns a message under its own component name,
for `/ready`, a metric and notifications, and returns nothing if all is well.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sized
from datetime import timedelta
from pathlib import Path

import trio

from acme_manager.common.config.embedded import EmbeddedConfig
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import Cluster
from acme_manager.common.storage.login import SecretIdValidity
from acme_manager.domain.access.token import is_credential_expiring_soon
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.ring.seeds import SeedLookup, parse_seed
from acme_manager.server.services.activity.node_status import NodeStatusExchange
from acme_manager.server.services.runtime.readiness import HealthResults
from acme_manager.server.services.settings import Settings

ABSENT_MEMBER_GRACE_SECONDS = 86400.0  # an invited host may take some time to join
CONFIG_ROLLOUT_GRACE_SECONDS = 900.0  # operators change the nodes one after the other
_LOW_LOGINS_THRESHOLD = 20  # enough for two weeks of a token_max_ttl of a day, and some starts


class PersistentConditionFilter:
    """Filters conditions down to those that were present in every check for a minimum number of seconds."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._since: dict[str, float] = {}

    def update_and_get_persistent(self, conditions: Iterable[str]) -> list[str]:
        """Record the current conditions, and return those that have lasted long enough."""
        now = trio.current_time()
        self._since = {condition: self._since.get(condition, now) for condition in conditions}
        return [condition for condition, since in self._since.items() if now - since >= self._seconds]


async def check_absent_members(
    settings: Settings, cluster: Cluster, persistence: PersistentConditionFilter
) -> HealthResults:
    """Report addresses in `common.ring_members` at which no node runs.

    New nodes would try to join them, and `invite` passes them on.
    """
    configured = _literal_member_hosts(settings.common.ring_members)
    present = _literal_member_hosts(member["address"] for member in cluster.describe_members() if member.get("address"))
    # The check is impossible if nodes advertise other addresses than those in the list.
    absent = persistence.update_and_get_persistent(
        sorted(configured - present) if present <= configured and cluster.get_leader_name() is not None else ()
    )
    if not absent:
        return {}
    return {"members": f"no node has been running at {format_truncated_name_list(absent)} for a day"}


def _literal_member_hosts(members: Iterable[str]) -> set[str]:
    seeds = map(parse_seed, members)
    return {seed.host for seed in seeds if seed.lookup is SeedLookup.LITERAL}


async def check_issuers_match_across_nodes(
    cluster: Cluster, node_status: NodeStatusExchange, persistence: PersistentConditionFilter
) -> HealthResults:
    """Report issuers that are missing from some nodes' `config.yml`, or that point to different CAs.

    All nodes report the same message.
    """
    active_nodes = sorted(member["name"] for member in cluster.describe_members() if member.get("state") == "ACTIVE")
    differing = dict(
        _find_issuer_differences(
            {name: ca_digests for name in active_nodes if (ca_digests := node_status.issuer_digests_of_member(name))}
        )
    )
    issuers_by_difference = defaultdict[str, list[str]](list)
    for issuer in persistence.update_and_get_persistent(differing):
        issuers_by_difference[differing[issuer]].append(issuer)
    if not issuers_by_difference:
        return {}
    return {
        "issuers": "; ".join(
            f"{format_truncated_name_list(issuers)}: {where}" for where, issuers in issuers_by_difference.items()
        )
    }


def _find_issuer_differences(issuers_by_node: Mapping[str, Mapping[str, str]]) -> Iterator[tuple[str, str]]:
    """Yield each differing issuer with a description. `issuers_by_node` has the CA of each issuer on each node."""
    for issuer in sorted({name for issuers in issuers_by_node.values() for name in issuers}):
        nodes = defaultdict[str, list[str]](list)
        for node, issuers in issuers_by_node.items():
            nodes[issuers.get(issuer, "")].append(node)
        missing_on = nodes.pop("", None)
        where = [f"missing on {format_truncated_name_list(missing_on)}"] if missing_on else []
        if len(nodes) > 1:
            where.append(
                f"points to one CA on {', and to another CA on '.join(map(format_truncated_name_list, nodes.values()))}"
            )
        if where:
            yield issuer, ", ".join(where)


async def check_foreign_cluster_nodes(cluster: Cluster) -> HealthResults:
    """Report nodes of another cluster that use this cluster's gossip key."""
    foreign_nodes = cluster.get_statistics().get("strangers")
    if not foreign_nodes:
        return {}
    return {
        "strangers": (
            "these nodes have this cluster's gossip key, but different storage: "
            f"{format_truncated_name_list(foreign_nodes)}"
        )
    }


async def check_vault_secret_id_expiry(
    get_lifetime: Callable[[], Awaitable[SecretIdValidity | None]], clock: Clock, expiry_times: dict[str, float]
) -> HealthResults:
    """Report if the Vault secret ID is about to expire or be used up, and record its expiry in `expiry_times`."""
    lifetime = await get_lifetime() or SecretIdValidity()
    now = clock.now()
    expiry_times.pop("secret id", None)
    reason = ""
    if lifetime.logins_left <= _LOW_LOGINS_THRESHOLD:
        remaining_message = f"can be used for {lifetime.logins_left:g} more logins, and each restart uses one login"
        reason = (
            remaining_message if lifetime.logins_left else "is used up or was destroyed, so the next login will fail"
        )
    if lifetime.period is not None:
        end = lifetime.period[1]
        expiry_times["secret id"] = end.timestamp()
        if is_credential_expiring_soon(*lifetime.period, min(now, end - timedelta.resolution)):  # also after expiry
            reason = f"{'expires' if now < end else 'expired'} on {end:%-d %b %Y}"
    return {"secret id": f"the secret ID {reason}"} if reason else {}


async def check_abandoned_embedded_storage(config_path: str, certificates: Sized) -> HealthResults:
    """Report if Vault has no certificates while a former embedded storage still has data."""
    embedded_path = _find_embedded_storage_dir(config_path)
    if embedded_path is None or certificates:
        return {}
    return {
        "storage move": f"the Vault has no certificates, but the embedded storage in {embedded_path} still has data"
    }


def _find_embedded_storage_dir(config_path: str) -> Path | None:
    """Return the directory of an existing embedded storage, in either location that `init` uses."""
    candidates = (EmbeddedConfig().path, Path(config_path).absolute().parent / "storage")
    return next((path for path in candidates if os.access(path / "data" / "complete", os.F_OK)), None)
