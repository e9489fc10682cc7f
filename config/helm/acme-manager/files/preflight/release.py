"""One view of the installed release and of the new release."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from decimal import Decimal
from pathlib import PurePosixPath
from typing import Any

from .cluster import Object

_UNIT_FACTORS: dict[str, int | Decimal] = {
    "m": Decimal("0.001"),
    **{unit: 1000**power for power, unit in enumerate(("", "k", "M", "G", "T", "P", "E"))},
    **{unit: 1024**power for power, unit in enumerate(("Ki", "Mi", "Gi", "Ti", "Pi", "Ei"), start=1)},
}


def dig(document: Any, *keys: str) -> Any:
    """Return a nested value, or None if a key is missing."""
    for key in keys:
        document = document.get(key) if isinstance(document, dict) else None
    return document


def parse_quantity(quantity: object) -> Decimal:
    """Return the value of a Kubernetes quantity. The API server rewrites quantities, such as 1.5Gi to 1536Mi."""
    number = re.sub("[A-Za-z]+$", "", str(quantity))
    return Decimal(number) * _UNIT_FACTORS[str(quantity).removeprefix(number)]


def parse_bytes(quantity: object) -> int:
    """Return a Kubernetes quantity in whole bytes."""
    return math.ceil(parse_quantity(quantity))


@dataclass(frozen=True)
class Release:
    """A StatefulSet, and the config.yml of its pods."""

    stateful_set: Object
    config: Object

    @property
    def name(self) -> str:
        """The name of the StatefulSet."""
        return str(self.stateful_set["metadata"]["name"])

    @property
    def spec(self) -> Object:
        """The specification of the StatefulSet."""
        return dict(self.stateful_set["spec"])

    @property
    def pod(self) -> Object:
        """The specification of the pods."""
        return dict(self.spec["template"]["spec"])

    @property
    def server(self) -> Object:
        """The server's container."""
        containers = self.pod["containers"]
        return dict(next((container for container in containers if container["name"] == "server"), containers[0]))

    @property
    def storage_type(self) -> str:
        """The value of storage.type."""
        return "embedded" if dig(self.config, "storage", "embedded") else "vault"

    @property
    def are_all_pods_ready(self) -> bool:
        """True if there are pods, and all are ready."""
        return bool(0 < self.spec["replicas"] <= (dig(self.stateful_set, "status", "readyReplicas") or 0))

    @property
    def has_working_settings(self) -> bool:
        """True if ready pods prove that the settings are right. Otherwise, an upgrade may be the repair."""
        status = self.stateful_set.get("status", {})
        outdated_pods = status.get("replicas", 0) - status.get("updatedReplicas", 0)
        return self.are_all_pods_ready or bool(status.get("readyReplicas", 0) > outdated_pods)

    def get_flag(self, name: str) -> str:
        """Return the last value of a server flag, "true" for a flag without a value, or an empty string."""
        arguments = " ".join(self.server.get("args", ()))
        values = re.findall(rf"(?:^| )--?{re.escape(name)}(?:[= ]([^- ]\S*))?(?= |$)", arguments)
        return str(values[-1] or "true") if values else ""

    def describe_data_location(self) -> dict[str, object]:
        """Return the settings that decide where the nodes look for their data, by the name of the chart's value."""
        storage = dig(self.config, "storage", self.storage_type)
        if self.storage_type == "vault":
            keys = {
                "secretEngine": "secret_engine",
                "certificatePrefix": "certificate_prefix",
                "tokenPrefix": "token_prefix",
            }
            return {f"storage.vault.{value}": str(dig(storage, key)).strip("/") for value, key in keys.items()}
        path = PurePosixPath(str(dig(storage, "path") or "/var/lib/acme-manager/storage"))
        mounts = [mount for mount in self.server["volumeMounts"] if path.is_relative_to(mount.get("mountPath", ""))]
        innermost_mount = max(mounts, key=lambda mount: len(mount["mountPath"]), default=None)
        return {
            "config.storage.embedded.path": str(path),
            "the volume of the storage folder (extraVolumeMounts)": dig(innermost_mount, "name"),
        }

    def describe_member_address(self) -> dict[str, object]:
        """Return the settings with which the nodes find each other, by the name of the chart's value."""
        embedded = dig(self.config, "storage", "embedded")
        return {
            "clusterDomain": str(dig(embedded, "kubernetes", "service")).partition(".svc.")[2],
            "config.storage.embedded.port": dig(embedded, "port") or 8200,
            "--ring.instance-id in extraArgs": self.get_flag("ring.instance-id"),
            "--ring.instance-addr in extraArgs": self.get_flag("ring.instance-addr"),
            "--ring.instance-port in extraArgs": self.get_flag("ring.instance-port") or "7946",
        }
