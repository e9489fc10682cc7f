"""Finds values that the schema accepts, but that would stop the service or cut the nodes off from their data."""

from __future__ import annotations

import re
import socket
from base64 import b64decode
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib import import_module

import pyrage
import yaml
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from .cluster import Object
from .release import Release, dig, parse_bytes

_NAME_LABEL = "app.kubernetes.io/name"
_INSTANCE_LABEL = "app.kubernetes.io/instance"
_SECRET_BYTES = 32
_CHART_SECRET_FILES = (
    None,
    "/etc/acme-manager/secrets/storage-secret",
    "/etc/acme-manager/secrets/previous-storage-secret",
)
_FORMAT_MODULES = ("acme_manager.domain.cluster.formats", "acme_manager.domain.formats")  # depends on the release
_MIN_MEMORY_LIMIT = "256Mi"
_OVERRIDE_ADVICE = "If you have prepared this change, make a backup and set configCheck.enabled=false"


def find_installed_release(plan: Object, objects: Object) -> Release | None:
    """Return the installed release, even if the new values give the StatefulSet another name."""
    metadata = plan["statefulSet"]["metadata"]
    renamed = None
    for stateful_set in objects["statefulSets"]:
        if stateful_set["metadata"]["name"] == metadata["name"]:
            return Release(stateful_set, _parse_config(objects["config"]))
        # A parent chart's release has other StatefulSets too. Early versions of this chart set no helm.sh/chart.
        labels = stateful_set["metadata"].get("labels", {})
        chart = labels.get("helm.sh/chart") or labels.get(_NAME_LABEL, "")
        instance = dig(stateful_set, "spec", "selector", "matchLabels", _INSTANCE_LABEL)
        if (
            re.match(rf"{re.escape(plan['chart'])}($|-\d+\.)", chart)
            and instance == metadata["labels"][_INSTANCE_LABEL]
        ):
            renamed = Release(stateful_set, {})
    return renamed


def _parse_config(text: str) -> Object:
    """Return the installed configuration, or nothing if a manual edit has damaged the file."""
    try:
        config = yaml.safe_load(text)
    except yaml.YAMLError:
        return {}
    return config if isinstance(config, dict) else {}


def find_errors(plan: Object, objects: Object, secrets: Sequence[bytes]) -> Iterator[str]:
    """Yield the reasons to reject the plan. `secrets` are the storage secrets that the new pods would use."""
    new = Release(plan["statefulSet"], plan["config"])
    installed = find_installed_release(plan, objects)
    yield from _check_backup(plan, objects["claims"])
    if new.storage_type == "embedded" and not (installed and installed.are_all_pods_ready):
        yield from _check_quorum(new, objects)
    if installed is None:
        return
    if installed.name != new.name:
        yield (
            f"the StatefulSet {installed.name} can't be renamed to {new.name}, which would have empty volumes: keep "
            "the previous fullnameOverride and nameOverride"
        )
        return
    yield from _check_immutable_fields(installed, new)
    if new.storage_type == "embedded" and not plan["isRestore"]:
        yield from _check_data_format(installed, new, objects["markers"])
    if installed.has_working_settings and installed.config:
        yield from _check_storage(installed, new, is_restore=plan["isRestore"])
        yield from _check_members(installed, new)
        if installed.storage_type == new.storage_type == "embedded":
            yield from _check_storage_secret(plan, objects["markers"], secrets)
            yield from _check_embedded_pod(installed, new)


def find_dns_errors(plan: Object) -> Iterator[str]:
    """Yield an error if several nodes could not find each other. This pod has the DNS settings of the nodes."""
    if plan["statefulSet"]["spec"]["replicas"] < 2:
        return
    host = f"kubernetes.default.svc.{plan['clusterDomain']}"
    try:
        socket.getaddrinfo(host, None)
    except (OSError, UnicodeError):
        yield f"{host} does not resolve, so no node can find its peers: correct clusterDomain, dnsPolicy or dnsConfig"


def _check_backup(plan: Object, claims: Sequence[str] | None) -> Iterator[str]:
    backup = plan["backup"]
    if not backup["enabled"] or plan["isRestore"]:
        return
    for index, recipient in enumerate(backup["recipients"]):
        key_type = pyrage.ssh if recipient.startswith("ssh-") else pyrage.x25519
        try:
            key_type.Recipient.from_str(recipient.strip())
        except pyrage.RecipientError as error:
            yield f"backup.recipients[{index}] is not a usable public key ({error}): use the output of `age-keygen -y`"
    claim = backup["existingClaim"]
    if claims is not None and claim not in claims and not is_created_later(plan, claim):
        yield f"the PersistentVolumeClaim {claim} does not exist: create the claim, or correct backup.existingClaim"


def is_created_later(plan: Object, name: str) -> bool:
    """Return True if extraObjects or a parent chart may create an object after this check."""
    return bool(plan["hasParentChart"] or name in plan["extraObjectNames"])


def _check_quorum(new: Release, objects: Object) -> Iterator[str]:
    """Only a running storage cluster can withdraw votes. Pods whose claims were deleted can't help any longer."""
    voters = set(filter(None, objects["markers"].get("voters", "").split(",")))
    surplus = voters - {f"{new.name}-{ordinal}" for ordinal in range(new.spec["replicas"])}
    has_surplus_data = any(f"data-{pod}" in (objects["claims"] or ()) for pod in surplus)
    if new.spec["replicas"] and has_surplus_data and 2 * len(surplus) >= len(voters):
        needed_replicas = max(int(pod.rpartition("-")[2]) for pod in surplus) + 1
        yield (
            f"the storage quorum still needs {', '.join(sorted(surplus))}: set replicaCount to {needed_replicas}, and "
            "scale down when all pods are ready"
        )


def _check_immutable_fields(installed: Release, new: Release) -> Iterator[str]:
    """Kubernetes rejects these changes too, but only after other objects have changed."""
    name_label = dig(installed.spec, "selector", "matchLabels", _NAME_LABEL)
    if name_label != dig(new.spec, "selector", "matchLabels", _NAME_LABEL):
        yield f"the selector of the StatefulSet {new.name} can't change: set nameOverride to '{name_label}'"
    old_claim = installed.spec["volumeClaimTemplates"][0]
    new_claim = new.spec["volumeClaimTemplates"][0]
    claims = f"the claims data-{new.name}-*"
    size = dig(old_claim, "spec", "resources", "requests", "storage")
    if parse_bytes(size) != parse_bytes(dig(new_claim, "spec", "resources", "requests", "storage")):
        yield f"persistence.size can't change: set the value to {size}. To grow the volumes, edit {claims}"
    storage_class = _get_storage_class_value(old_claim)
    if storage_class != _get_storage_class_value(new_claim):
        yield (
            f"persistence.storageClass can't change from '{storage_class}'. If {claims} are all Pending, uninstall the "
            "release, delete those claims, and install again. Otherwise, keep the value, or restore a backup into a "
            "new release"
        )
    for field in ("labels", "annotations"):
        # Additional entries in the installed claim may come from an admission webhook.
        for key, value in new_claim["metadata"].get(field, {}).items():
            if value != dig(old_claim, "metadata", field, key):
                yield f"persistence.{field} can't change: undo the change of '{key}', and edit {claims} instead"


def _check_data_format(installed: Release, new: Release, markers: Object) -> Iterator[str]:
    """After a restore, the markers are outdated until a node runs. Older nodes then replace only the cluster's ID."""
    cluster_id, _, data_format = markers.get("format", "").partition(":")
    is_current = installed.spec["replicas"] and data_format.isdecimal() and cluster_id in markers.values()
    if not is_current or installed.server["image"] == new.server["image"]:
        return
    readable_format = _find_readable_format()
    if readable_format is not None and readable_format < int(data_format):
        yield (
            f"storage has format {data_format}, but {new.server['image']} reads only formats up to {readable_format}: "
            "use a newer image. To downgrade, restore a backup from before the upgrade into a new release"
        )


def _find_readable_format() -> int | None:
    """Return the newest storage format of the new image, in which this Job runs, or None if the format is unknown."""
    for module in _FORMAT_MODULES:
        with suppress(ImportError, AttributeError):
            return int(import_module(module).NEWEST)
    return None


def _check_storage(installed: Release, new: Release, *, is_restore: bool) -> Iterator[str]:
    if installed.storage_type != new.storage_type:
        changes: Object = {"storage.type": installed.storage_type}
    else:
        changes = _select_changed(installed.describe_data_location(), new.describe_data_location())
    has_same_vault = dig(installed.config, "storage", "vault", "url") == dig(new.config, "storage", "vault", "url")
    if not is_restore:
        for setting, value in changes.items():
            yield (
                f"a change of {setting} moves no data: keep '{value}', or make a backup and restore the backup with "
                "restore.enabled. If the new storage already has the data, set configCheck.enabled=false"
            )
    elif not changes and has_same_vault:
        yield f"restore.enabled needs empty storage, but {new.name} has data: restore the backup into a new release"


def _check_members(installed: Release, new: Release) -> Iterator[str]:
    if installed.spec["replicas"] < 2:
        return
    if installed.storage_type == new.storage_type:
        for setting, value in _select_changed(
            installed.describe_member_address(), new.describe_member_address()
        ).items():
            yield f"{setting} is part of the members' addresses: keep '{value}'. {_OVERRIDE_ADVICE}"
    if new.get_flag("ring.force-new-cluster") == "true":
        yield "--ring.force-new-cluster would split the running cluster: remove the flag from extraArgs"


def _select_changed(old: Object, new: Object) -> Object:
    return {setting: value for setting, value in old.items() if new[setting] != value}


def _check_storage_secret(plan: Object, markers: Object, secrets: Sequence[bytes]) -> Iterator[str]:
    """The nodes name their marker after their storage secret, so this Job needs no permission to read Secrets."""
    secret_files = [dig(plan["config"], "storage", "embedded", key) for key in ("secret_file", "previous_secret_file")]
    if not secret_files[0] or any(file not in _CHART_SECRET_FILES for file in secret_files):
        return  # `config` takes a secret from a source that this Job does not mount
    name = plan["secretName"]
    if not secrets and name not in plan["ownObjectNames"] and is_created_later(plan, name):
        return
    marker_names = {key for key in markers if key.startswith("embedded-")}
    if marker_names and marker_names.isdisjoint(map(_derive_marker_name, secrets)):
        yield (
            f"the Secret {name} is missing, or can't decrypt the volumes: keep the previous existingSecret, or copy "
            f"all keys of the previous Secret into {name}. To rotate storage-secret, also set the key "
            "previous-storage-secret and config.storage.embedded.previous_secret_file"
        )


def _derive_marker_name(content: bytes) -> str:
    """Return the name that is part of the server's stored format, or an empty string for an invalid secret."""
    try:
        secret = content if len(content) == _SECRET_BYTES else b64decode(content + b"==", altchars=b"-_")
    except ValueError:
        return ""
    key = HKDF(SHA256(), _SECRET_BYTES, b"acme-manager embedded storage v1", b"marker name").derive(secret)
    return f"embedded-{key.hex()[:16]}"


def _check_embedded_pod(installed: Release, new: Release) -> Iterator[str]:
    """Find mistakes that the trial pod would survive, because its volume is empty."""
    old_limit, limit = (dig(release.server, "resources", "limits", "memory") for release in (installed, new))
    if limit and 0 < parse_bytes(limit) < min(
        parse_bytes(old_limit or _MIN_MEMORY_LIMIT), parse_bytes(_MIN_MEMORY_LIMIT)
    ):
        yield f"resources.limits.memory is too low for the server and OpenBao: allow at least {_MIN_MEMORY_LIMIT}"
    old_user, user = (
        dig(release.server, "securityContext", "runAsUser") or dig(release.pod, "securityContext", "runAsUser")
        for release in (installed, new)
    )
    has_same_group = dig(installed.pod, "securityContext", "fsGroup") == dig(new.pod, "securityContext", "fsGroup")
    keeps_file_modes = has_same_group and dig(new.pod, "securityContext", "fsGroupChangePolicy") == "OnRootMismatch"
    if old_user and user and user != old_user and keeps_file_modes:
        yield (
            f"the user {user} can't read the files of the user {old_user}: also change podSecurityContext.fsGroup, or "
            "set podSecurityContext.fsGroupChangePolicy to Always"
        )


def _get_storage_class_value(claim: dict) -> str:
    """Return the value of persistence.storageClass that renders this claim."""
    name = claim["spec"].get("storageClassName")
    if name is None:
        return ""
    return name or "-"
