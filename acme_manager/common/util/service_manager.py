"""Detects whether systemd, Docker or Kubernetes runs the server, and adapts the commands in advice to that.

Advice is written for the packages, which use systemd. Capitalized words stand for names that the reader fills in,
because the advice is often about another node.
"""

from __future__ import annotations

import os
import re
from typing import NamedTuple

KUBERNETES_HOST_VARIABLE = "KUBERNETES_SERVICE_HOST"


class _ContainerCommand(NamedTuple):
    """A pattern for a command of the packages, and its replacements."""

    pattern: str
    docker: str
    kubernetes: str


_CONTAINER_COMMANDS = (
    _ContainerCommand(
        "systemctl start acme-manager", "docker start CONTAINER", "kubectl scale statefulset/NAME --replicas=COUNT"
    ),
    _ContainerCommand("systemctl status acme-manager", "docker logs CONTAINER", "kubectl describe pod POD"),
    _ContainerCommand("systemctl restart acme-manager", "docker restart CONTAINER", "kubectl delete pod POD"),
    # The image has no program that could send a signal inside a pod.
    _ContainerCommand(
        "systemctl reload acme-manager",
        "docker kill --signal=HUP CONTAINER",
        "kubectl rollout restart statefulset/NAME",
    ),
    _ContainerCommand("journalctl -u acme-manager -p warning", "docker logs CONTAINER", "kubectl logs POD"),
    _ContainerCommand(
        "journalctl -u acme-manager -g (.+)", r"docker logs CONTAINER 2>&1 | grep \1", r"kubectl logs POD | grep \1"
    ),
    _ContainerCommand(
        "journalctl -u acme-manager-backup",
        "docker exec CONTAINER acme-manager-server backup OPTIONS",
        "kubectl logs job/BACKUP_JOB",
    ),
    _ContainerCommand(
        "acme-manager-server backup-schedule",
        "docker exec CONTAINER acme-manager-server backup-schedule",
        "helm upgrade RELEASE CHART --reuse-values --set backup.enabled=true OPTIONS",
    ),
    _ContainerCommand(
        r"(acme-manager-server (?:storage status|--config-check|--dns\.check).*)",
        r"docker exec CONTAINER \1",
        r"kubectl exec POD -- \1",
    ),
)


def is_in_container() -> bool:
    """Return whether this process runs in one of the project's container images."""
    return bool(os.environ.get("ACME_MANAGER_CONTAINER"))


def is_in_pod() -> bool:
    """Return whether this process runs in a Kubernetes pod."""
    return KUBERNETES_HOST_VARIABLE in os.environ


def adapt_server_command(command: str) -> str:
    """Return the `docker` or `kubectl` command that does the same, if this server runs in a container.

    Commands for agents stay, because agents run on other hosts.
    """
    if not is_in_container():
        return command
    for candidate in _CONTAINER_COMMANDS:
        match = re.fullmatch(candidate.pattern, command)
        if match:
            return match.expand(candidate.kubernetes if is_in_pod() else candidate.docker)
    return command
