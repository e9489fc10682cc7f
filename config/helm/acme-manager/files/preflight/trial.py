"""Starts the trial pod of templates/trial.yaml, and reports why its containers don't become ready."""

from __future__ import annotations

import re
import time
from dataclasses import dataclass

from .capacity import lacks_only_spare_capacity
from .cluster import Namespace, Object
from .release import Release, dig
from .rules import is_created_later

_VAULT_CHECK = "vault-check"  # the only container that is meant to exit
_FORMAT_ERROR = "this release reads only formats up to"
_POLL_SECONDS = 1.0
_TIMEOUT_SECONDS = 180.0  # leaves time for the other hooks within Helm's default timeout
_ERROR_TIMEOUT_SECONDS = 20.0  # Kubernetes retries a pull or a mount within this time
_PROBE_TIMEOUT_SECONDS = 90.0
_STABLE_SECONDS = 5.0
_NORMAL_WAITING_REASONS = {None, "ContainerCreating", "PodInitializing"}
_MISSING_OBJECT = re.compile(r'"([-.a-z0-9]+)" not found')


@dataclass(frozen=True)
class Obstacle:
    """Why the pod is not ready, and for how long this kind of obstacle may last."""

    message: str
    timeout_seconds: float = _ERROR_TIMEOUT_SECONDS


def run_trial(namespace: Namespace, plan: Object, installed: Release) -> list[str]:
    """Run the trial pod if the pod template changes, and return the errors. Raises ApiError."""
    checksum = ("metadata", "annotations", "checksum/trial")
    if dig(installed.stateful_set, *checksum) == dig(plan["statefulSet"], *checksum):
        return []
    new = Release(plan["statefulSet"], plan["config"])
    path = f"replicasets/{plan['trial']}"
    namespace.scale(path, 1)
    try:
        pod = namespace.read(path)["spec"]["template"]["spec"]
        ignored_containers = _select_ignored_containers(pod, installed, new)
        message = _wait_until_ready(namespace, path, ignored_containers, _sum_probe_delays(pod))
    finally:
        namespace.scale(path, 0)
    if not message:
        return []
    missing_names = _MISSING_OBJECT.findall(message)
    is_too_early = any(name in plan["ownObjectNames"] or is_created_later(plan, name) for name in missing_names)
    if is_too_early or lacks_only_spare_capacity(message, installed, new, plan["jobResources"]):
        print(f"warning: the new pod template was not tested, because no trial pod can start now: {message}")
        return []
    advice = "Correct the values. If this problem can't affect the nodes, set configCheck.trialPod=false"
    return [f"a trial pod with the new values did not become ready: {message}\n{advice}"]


def _select_ignored_containers(pod: Object, installed: Release, new: Release) -> set[str]:
    """Return the containers whose settings don't change, and which may need the nodes' data or network policy."""
    names = {container["name"] for container in pod["containers"][1:] if container in installed.pod["containers"]}
    if not installed.has_working_settings or _describe_vault_login(installed) == _describe_vault_login(new):
        names.add(_VAULT_CHECK)
    return names


def _describe_vault_login(release: Release) -> list[object]:
    sources = dig(release.pod["volumes"][0], "projected", "sources") or ()
    return [
        dig(release.config, "storage", "vault"),
        release.pod.get("serviceAccountName"),
        [dig(source, "secret", "name") for source in sources],
        [variable for variable in release.server.get("env", ()) if variable["name"].startswith("VAULT_")],
    ]


def _sum_probe_delays(pod: Object) -> int:
    probes = [container.get(name, {}) for container in pod["containers"] for name in ("startupProbe", "readinessProbe")]
    return sum(probe.get("initialDelaySeconds", 0) + probe.get("periodSeconds", 0) for probe in probes)


def _wait_until_ready(namespace: Namespace, path: str, ignored_containers: set[str], probe_delay_seconds: int) -> str:
    """Return an empty string once the containers have stayed ready, or the message of an obstacle that persists."""
    state_since = time.monotonic()
    deadline = state_since + _TIMEOUT_SECONDS + probe_delay_seconds
    previous_timeout = None
    while True:
        obstacle = _find_obstacle(namespace, path, ignored_containers, probe_delay_seconds)
        message = obstacle.message if obstacle else ""
        timeout = obstacle.timeout_seconds if obstacle else _STABLE_SECONDS
        now = time.monotonic()
        if timeout != previous_timeout:
            state_since = now
            previous_timeout = timeout
            if timeout:
                print(f"trial pod: {message or 'all containers are ready'}")
        if now >= min(deadline, state_since + timeout):
            return message
        time.sleep(_POLL_SECONDS)


def _find_obstacle(
    namespace: Namespace, path: str, ignored_containers: set[str], probe_delay_seconds: int
) -> Obstacle | None:
    replica_set = namespace.read(path)
    pods = [
        pod
        for pod in namespace.read("pods", labelSelector="app.kubernetes.io/component=trial")["items"]
        if any(
            owner["uid"] == dig(replica_set, "metadata", "uid") for owner in pod["metadata"].get("ownerReferences", ())
        )
    ]
    if not pods:
        failures = dig(replica_set, "status", "conditions")
        return (
            Obstacle(failures[0]["message"]) if failures else Obstacle("the pod does not exist yet", _TIMEOUT_SECONDS)
        )
    status = pods[0]["status"]
    containers = [*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())]
    if obstacle := _find_format_error(containers):
        return obstacle
    containers = [container for container in containers if container["name"] not in ignored_containers]
    for container in containers:
        if obstacle := _find_container_failure(container):
            return obstacle
    unready = [container for container in containers if not _has_succeeded(container)]
    if containers and not unready:
        return None
    warning = _read_last_warning(namespace, pods[0])
    message = warning.get("message", "")
    if status.get("phase") == "Running":
        names = ", ".join(container["name"] for container in unready)
        return Obstacle(f"not ready: {names}. {message}", _PROBE_TIMEOUT_SECONDS + probe_delay_seconds)
    is_unscheduled = warning.get("reason") == "FailedScheduling" and not containers
    if is_unscheduled or _MISSING_OBJECT.search(message) or "Multi-Attach" in message:
        return Obstacle(message)
    return Obstacle(f"the containers are starting. {message}", _TIMEOUT_SECONDS)


def _find_format_error(containers: list[Object]) -> Obstacle | None:
    """An image that is too old for the data in Vault would stop the nodes, even if the login is unchanged."""
    for container in containers:
        for state in ("state", "lastState"):
            message = dig(container, state, "terminated", "message") or ""
            if container["name"] == _VAULT_CHECK and _FORMAT_ERROR in message:
                return Obstacle(message.strip(), 0)
    return None


def _has_succeeded(container: Object) -> bool:
    if container["name"] == _VAULT_CHECK:
        return any(dig(container, state, "terminated", "exitCode") == 0 for state in ("state", "lastState"))
    return bool(container["ready"])


def _find_container_failure(container: Object) -> Obstacle | None:
    name = container["name"]
    if name != "server" and _has_succeeded(container):
        return None
    last_exit = dig(container, "lastState", "terminated")
    if last_exit:
        message = f"the container {name} exited with status {last_exit['exitCode']} ({last_exit.get('reason')})."
        if last_exit.get("reason") == "OOMKilled":
            message += " Raise its memory limit."
        elif name == "server" and last_exit["exitCode"] in {0, 137, 143}:
            message += " Check that startupProbe and livenessProbe allow enough time."
        # A sidecar may exit until the server listens.
        is_final = name == "server" or container["restartCount"] > 2
        return Obstacle(f"{message} {last_exit.get('message', '')}".strip(), 0 if is_final else _TIMEOUT_SECONDS)
    waiting = dig(container, "state", "waiting") or {}
    if waiting.get("reason") not in _NORMAL_WAITING_REASONS:
        return Obstacle(f"the container {name} can't start ({waiting['reason']}): {waiting.get('message', '')}")
    return None


def _read_last_warning(namespace: Namespace, pod: Object) -> Object:
    selector = f"involvedObject.uid={pod['metadata']['uid']},type=Warning"
    events: list[Object] = namespace.read("events", fieldSelector=selector)["items"]
    return max(events, key=lambda event: event.get("lastTimestamp") or event.get("eventTime") or "", default={})
