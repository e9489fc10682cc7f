"""What a node notices that people have to do something about: each time, a sentence that says what.

`Duties.watch` has them look now and then. `/ready`, a metric and messages show what they return, by a name of its own;
what nobody has to care about has none.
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

ABSENT = 86400.0  # seconds for which a member is missing; a host that was invited may take some time
ROLLOUT = 900.0  # seconds for which nodes differ; people change one after the other
_OPEN = "anyone who can reach the gossip port can join the cluster, read and change its state, and stop it"
_FEW_LOGINS = 20  # enough for two weeks of a token_max_ttl of a day, and some starts


class Lasting:
    """What has been found each time for so many seconds."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._since: dict[str, float] = {}

    def of(self, found: Iterable[str]) -> list[str]:
        """Return that part of what is found now."""
        now = trio.current_time()
        self._since = {one: self._since.get(one, now) for one in found}
        return [one for one, since in self._since.items() if now - since >= self._seconds]


async def absent_members(settings: Settings, cluster: Cluster, lasting: Lasting) -> Findings:
    """Look for addresses in `common.ring_members` at which there is no node.

    New nodes would look for them, and `invite` hands them on.
    """
    named = _addresses(settings.common.ring_members)
    there = _addresses(one["address"] for one in cluster.members() if one.get("address"))
    # Where nodes advertise other addresses than those in the list, nobody can tell.
    gone = lasting.of(sorted(named - there) if there <= named and cluster.leader() is not None else ())
    if not gone:
        return {}
    return {"members": f"no node has been running at {listed(gone)} for a day"}


def _addresses(members: Iterable[str]) -> set[str]:
    seeds = map(parse_seed, members)
    return {seed.host for seed in seeds if seed.lookup is SeedLookup.LITERAL}


async def differing_issuers(cluster: Cluster, watch: NodeWatch, lasting: Lasting) -> Findings:
    """Look for issuers that not all nodes have in their `config.yml`, or under whose name they have different CAs.

    All nodes say the same about it.
    """
    there = sorted(one["name"] for one in cluster.members() if one.get("state") == "ACTIVE")
    differing = dict(_differing({name: found for name in there if (found := watch.issuers_of(name))}))
    alike = defaultdict[str, list[str]](list)
    for issuer in lasting.of(differing):
        alike[differing[issuer]].append(issuer)
    if not alike:
        return {}
    return {"issuers": "; ".join(f"{listed(issuers)}: {where}" for where, issuers in alike.items())}


def _differing(told: Mapping[str, Mapping[str, str]]) -> Iterator[tuple[str, str]]:
    """Yield each issuer that differs, and on which nodes. `told`: the CA of each issuer, by node."""
    for issuer in sorted({name for issuers in told.values() for name in issuers}):
        nodes = defaultdict[str, list[str]](list)
        for node, issuers in told.items():
            nodes[issuers.get(issuer, "")].append(node)
        without = nodes.pop("", None)
        where = [f"missing on {listed(without)}"] if without else []
        if len(nodes) > 1:
            where.append(f"points to one CA on {', and to another CA on '.join(map(listed, nodes.values()))}")
        if where:
            yield issuer, ", ".join(where)


async def strangers(cluster: Cluster) -> Findings:
    """Look for nodes of another cluster that use this one's key."""
    found = cluster.statistics().get("strangers")
    if not found:
        return {}
    return {"strangers": f"these nodes have this cluster's gossip key, but different storage: {listed(found)}"}


async def encryption(cluster: Cluster) -> Findings:
    """Look whether other hosts can reach the ring, which has no key."""
    return {"encryption": _OPEN} if cluster.statistics().get("unencrypted_and_reachable") else {}


async def secret_id(
    life_of: Callable[[], Awaitable[SecretIdLife | None]], clock: Clock, ends: dict[str, float]
) -> Findings:
    """Look whether this node can't log in at Vault much longer. `ends` is that of the dependencies."""
    life, now = await life_of() or SecretIdLife(), clock.now()
    ends.pop("secret id", None)
    why = ""
    if life.logins <= _FEW_LOGINS:
        left = f"can be used for {life.logins:g} more logins, and each restart uses one login"
        why = left if life.logins else "is used up or was destroyed, so the next login will fail"
    if life.period is not None:
        end = life.period[1]
        ends["secret id"] = end.timestamp()
        if ends_soon(*life.period, min(now, end - timedelta.resolution)):  # also once it has ended
            why = f"{'expires' if now < end else 'expired'} on {end:%-d %b %Y}"
    return {"secret id": f"the secret ID {why}"} if why else {}


async def left_storage(config_path: str, certificates: Sized) -> Findings:
    """Look whether the Vault has no certificates, while embedded storage has data that was left behind."""
    left = _embedded_storage(config_path)
    if left is None or certificates:
        return {}
    return {"storage move": f"the Vault has no certificates, but the embedded storage in {left} still has data"}


def _embedded_storage(config_path: str) -> Path | None:
    """Return where `init` puts it, in either of its places, if there is any."""
    places = (EmbeddedConfig().path, Path(config_path).absolute().parent / "storage")
    return next((one for one in places if os.access(one / "data" / "complete", os.F_OK)), None)
