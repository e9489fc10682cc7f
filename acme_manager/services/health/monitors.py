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

from acme_manager.config.embedded import EmbeddedConfig
from acme_manager.domain.request import listed
from acme_manager.domain.token import ends_soon
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import Cluster
from acme_manager.ring.seeds import SeedLookup, parse_seed
from acme_manager.services.activity.node_status import NodeWatch
from acme_manager.services.runtime.readiness import Findings
from acme_manager.services.settings import Settings
from acme_manager.storage.login import SecretIdLife

ABSENT = 86400.0  # an invited host may take some time to join
ROLLOUT = 900.0  # operators change the nodes one after the other
_OPEN = "anyone who can reach the gossip port can join the cluster, read and change its state, and stop it"
_FEW_LOGINS = 20  # enough for two weeks of a token_max_ttl of a day, and some starts


class Lasting:
    """Filters conditions down to those that were present in every check for a minimum number of seconds."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._since: dict[str, float] = {}

    def of(self, found: Iterable[str]) -> list[str]:
        """Record the current conditions, and return those that have lasted long enough."""
        now = trio.current_time()
        self._since = {condition: self._since.get(condition, now) for condition in found}
        return [condition for condition, since in self._since.items() if now - since >= self._seconds]


async def absent_members(settings: Settings, cluster: Cluster, lasting: Lasting) -> Findings:
    """Report addresses in `common.ring_members` at which no node runs.

    New nodes would try to join them, and `invite` passes them on.
    """
    configured = _addresses(settings.common.ring_members)
    present = _addresses(member["address"] for member in cluster.members() if member.get("address"))
    # The check is impossible if nodes advertise other addresses than those in the list.
    absent = lasting.of(sorted(configured - present) if present <= configured and cluster.leader() is not None else ())
    if not absent:
        return {}
    return {"members": f"no node has been running at {listed(absent)} for a day"}


def _addresses(members: Iterable[str]) -> set[str]:
    seeds = map(parse_seed, members)
    return {seed.host for seed in seeds if seed.lookup is SeedLookup.LITERAL}


async def differing_issuers(cluster: Cluster, watch: NodeWatch, lasting: Lasting) -> Findings:
    """Report issuers that are missing from some nodes' `config.yml`, or that point to different CAs.

    All nodes report the same message.
    """
    active_nodes = sorted(member["name"] for member in cluster.members() if member.get("state") == "ACTIVE")
    differing = dict(_differing({name: ca_digests for name in active_nodes if (ca_digests := watch.issuers_of(name))}))
    issuers_by_difference = defaultdict[str, list[str]](list)
    for issuer in lasting.of(differing):
        issuers_by_difference[differing[issuer]].append(issuer)
    if not issuers_by_difference:
        return {}
    return {"issuers": "; ".join(f"{listed(issuers)}: {where}" for where, issuers in issuers_by_difference.items())}


def _differing(told: Mapping[str, Mapping[str, str]]) -> Iterator[tuple[str, str]]:
    """Yield each differing issuer with a description. `issuers_by_node` has the CA of each issuer on each node."""
    for issuer in sorted({name for issuers in told.values() for name in issuers}):
        nodes = defaultdict[str, list[str]](list)
        for node, issuers in told.items():
            nodes[issuers.get(issuer, "")].append(node)
        missing_on = nodes.pop("", None)
        where = [f"missing on {listed(missing_on)}"] if missing_on else []
        if len(nodes) > 1:
            where.append(f"points to one CA on {', and to another CA on '.join(map(listed, nodes.values()))}")
        if where:
            yield issuer, ", ".join(where)


async def strangers(cluster: Cluster) -> Findings:
    """Report nodes of another cluster that use this cluster's gossip key."""
    foreign_nodes = cluster.statistics().get("strangers")
    if not foreign_nodes:
        return {}
    return {"strangers": f"these nodes have this cluster's gossip key, but different storage: {listed(foreign_nodes)}"}


async def encryption(cluster: Cluster) -> Findings:
    """Report if gossip is unencrypted and reachable from other hosts."""
    return {"encryption": _OPEN} if cluster.statistics().get("unencrypted_and_reachable") else {}


async def secret_id(
    life_of: Callable[[], Awaitable[SecretIdLife | None]], clock: Clock, ends: dict[str, float]
) -> Findings:
    """Report if the Vault secret ID is about to expire or be used up, and record its expiry in `expiry_times`."""
    lifetime = await life_of() or SecretIdLife()
    now = clock.now()
    ends.pop("secret id", None)
    reason = ""
    if lifetime.logins <= _FEW_LOGINS:
        remaining_message = f"can be used for {lifetime.logins:g} more logins, and each restart uses one login"
        reason = remaining_message if lifetime.logins else "is used up or was destroyed, so the next login will fail"
    if lifetime.period is not None:
        end = lifetime.period[1]
        ends["secret id"] = end.timestamp()
        if ends_soon(*lifetime.period, min(now, end - timedelta.resolution)):  # also after expiry
            reason = f"{'expires' if now < end else 'expired'} on {end:%-d %b %Y}"
    return {"secret id": f"the secret ID {reason}"} if reason else {}


async def left_storage(config_path: str, certificates: Sized) -> Findings:
    """Report if Vault has no certificates while a former embedded storage still has data."""
    embedded_path = _embedded_storage(config_path)
    if embedded_path is None or certificates:
        return {}
    return {
        "storage move": f"the Vault has no certificates, but the embedded storage in {embedded_path} still has data"
    }


def _embedded_storage(config_path: str) -> Path | None:
    """Return the directory of an existing embedded storage, in either location that `init` uses."""
    candidates = (EmbeddedConfig().path, Path(config_path).absolute().parent / "storage")
    return next((path for path in candidates if os.access(path / "data" / "complete", os.F_OK)), None)
