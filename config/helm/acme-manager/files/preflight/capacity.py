"""Decides whether a lack of capacity stops only the trial pod, or would stop the nodes too."""

from __future__ import annotations

import re
from collections.abc import Iterable
from decimal import Decimal

from .cluster import Object
from .release import Release, dig, parse_quantity

_NO_CAPACITY = re.compile(
    "exceeded quota|Insufficient |Too many pods|free ports|existing pods anti-affinity|Multi-Attach|ReadWriteOncePod"
)
_QUOTA = re.compile(r"exceeded quota: .* used: (\S+), limited: (\S+)")
_INSUFFICIENT_RESOURCE = re.compile(r"Insufficient ([-./\w]*\w)")


def lacks_only_spare_capacity(message: str, installed: Release, new: Release, job_resources: Object) -> bool:
    """Return True if the message reports no room for an additional pod, but the new pods can replace the old pods."""
    quota = _QUOTA.search(message)
    if not quota:
        names = _INSUFFICIENT_RESOURCE.findall(message)
        needs_more = any(_sum_pod_usage(new, name) > _sum_pod_usage(installed, name) for name in names)
        return bool(_NO_CAPACITY.search(message)) and not needs_more
    used, limits = (dict(entry.split("=") for entry in group.split(",")) for group in quota.groups())
    for name, limit in limits.items():
        old_usage, new_usage = _sum_pod_usage(installed, name), _sum_pod_usage(new, name)
        growth = new.spec["replicas"] * new_usage - installed.spec["replicas"] * old_usage
        available = parse_quantity(limit) - parse_quantity(used.get(name, 0)) + _sum_usage([job_resources], name)
        if new_usage > old_usage and growth > available:
            return False
    return True


def _sum_pod_usage(release: Release, name: str) -> Decimal:
    return _sum_usage((container.get("resources") for container in release.pod["containers"]), name)


def _sum_usage(container_resources: Iterable[Object], name: str) -> Decimal:
    """Return the total of a resource such as limits.memory, requests.cpu or cpu. A request defaults to its limit."""
    section = "limits" if name.startswith("limits.") else "requests"
    resource = name.removeprefix(f"{section}.")
    quantities = (dig(item, section, resource) or dig(item, "limits", resource) or 0 for item in container_resources)
    return sum(map(parse_quantity, quantities), Decimal())
