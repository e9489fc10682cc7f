"""Records outside storage that a cluster has existed, so that lost storage is not silently replaced by empty storage.

A marker contains the ID in the storage identity. Its name is derived from the storage secret, or from the location in
Vault, so a configuration for other storage is a first installation. The permission to start empty names the lost
cluster, and therefore expires when the new cluster overwrites the markers.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import attrs
import structlog
import trio

from acme_manager.common.build import locate_manual_page
from acme_manager.common.config.model import Config, Flags
from acme_manager.common.errors import StorageDenied, StorageUnavailable
from acme_manager.common.storage.keys import strip_slashes
from acme_manager.common.util.files import get_user_name, write_text_atomically
from acme_manager.common.util.service_manager import is_in_pod

_log = structlog.get_logger(__name__)

MARKER_FOLDER_NAME = "storage-markers"
START_EMPTY_KEY = "start-empty"  # in the ConfigMap, with the meaning of --storage.start-empty
FORMAT_KEY = "format"  # in the ConfigMap: CLUSTER_ID:FORMAT, with which the Helm chart rejects a downgrade
_UNREADABLE_ID = "unknown"
_CLUSTER_ID = re.compile(r"[0-9A-Za-z]{1,64}")
_IDENTITY_POLL_SECONDS = 1.0
_REFRESH_INTERVAL_SECONDS = 60.0


class MarkerConfigMap(Protocol):
    """The Kubernetes ConfigMap that holds the markers of a StatefulSet."""

    async def read_config_map(self) -> Mapping[str, str]:
        """Return the data. Raises StorageDenied if the ConfigMap is missing or forbidden, and StorageUnavailable."""

    async def update_config_map(self, key: str, value: str) -> None:
        """Set one key. Raises the errors of `read_config_map`."""


@attrs.frozen(kw_only=True, eq=False, repr=False)
class StorageMarkers:
    """The markers of the configured storage. The first of `names` is written; a secret rotation adds another."""

    names: Sequence[str]
    folders: Sequence[Path] = ()
    config_map: MarkerConfigMap | None = None
    start_empty: str = ""  # the comma-separated IDs of clusters that an administrator has given up
    is_in_pod: bool = False

    @classmethod
    def from_config(cls, config: Config, flags: Flags, config_map: MarkerConfigMap | None = None) -> StorageMarkers:
        """Return markers beside the configuration file, which is read-only in a pod, and in the node's own folder."""
        config_file = Path(flags.config_path).absolute()
        parents = [config_file.parent] if config_file.is_file() and not is_in_pod() else []
        if config.common.rootpath_certificate is not None:
            parents.append(config.common.rootpath_certificate)
        return cls(
            names=_derive_marker_names(config),
            folders=[] if flags.dev else [parent / MARKER_FOLDER_NAME for parent in parents],
            config_map=config_map,
            start_empty=flags.storage_start_empty,
            is_in_pod=is_in_pod(),
        )

    def read_local_clusters(self) -> frozenset[str]:
        """Return the IDs in the marker files."""
        files = (folder / name for folder in self.folders for name in self.names)
        return frozenset(filter(None, map(_read_marker_file, files)))

    async def explain_why_not_to_start_empty(self, clusters_of_peers: Collection[str] = ()) -> str:
        """Return which cluster has had data and what to do, or an empty string if storage may start empty.

        Raises StorageUnavailable while the ConfigMap can't be read.
        """
        data: Mapping[str, str] = {}
        if self.config_map is not None:
            with suppress(StorageDenied):  # manifests without the ConfigMap must still be able to install
                data = await self.config_map.read_config_map()
        clusters = {*self.read_local_clusters(), *clusters_of_peers}
        clusters.update(_parse_cluster_id(data[name]) for name in self.names if name in data)
        abandoned_clusters = f"{self.start_empty},{data.get(START_EMPTY_KEY, '')}".replace(",", " ").split()
        if clusters.issubset(abandoned_clusters):
            return ""
        cluster_ids = ",".join(sorted(clusters))
        return (
            f"storage has no data, but the cluster {cluster_ids} had data, so no new cluster is started. "
            f"{self._describe_remedies(cluster_ids)}"
        )

    def _describe_remedies(self, cluster_ids: str) -> str:
        if not self.is_in_pod:
            return (
                "If a disk is not mounted, or a Vault or node with the data is down, correct that and restart the "
                "server. If the data is lost, stop the server, and run `acme-manager-server restore FILE`. "
                "With your own backup key, add `--backup.identity-file=KEY_FILE` "
                f"(see {locate_manual_page('operations/backup.md')}). To "
                "give up all certificates, tokens and keys instead, start all nodes with "
                f"--storage.start-empty={cluster_ids} (for a service, in FLAGS of /etc/default/acme-manager)"
            )
        restart = "" if self.config_map else ", and then delete the pods"
        return (
            "If a volume, pod or Vault with the data still exists, bring it back. If the data is lost, restore a "
            f"backup (see {locate_manual_page('operations/backup.md')}). To give up all certificates, tokens "
            f'and keys instead, set the Helm value storage.startEmpty to "{cluster_ids}", or the flag '
            f"--storage.start-empty={cluster_ids}{restart}"
        )

    async def keep_current(self, get_cluster_id: Callable[[], str], get_data_format: Callable[[], int]) -> None:
        """Write the markers whenever they differ from the cluster's ID, which is empty while unknown. Never returns."""
        logged_errors = set[str]()
        while True:
            cluster_id = get_cluster_id()
            data_format = get_data_format()
            errors = await self._write_markers(cluster_id, data_format) if cluster_id else []
            for error in set(errors) - logged_errors:
                _log.warning(
                    "can't record that this cluster has data. The server works, but may start an empty cluster if the "
                    "data is ever lost. See the error field for the fix",
                    error=error,
                )
            logged_errors = set(errors)
            # Only the ConfigMap has the format, which must be current before anyone can undo the upgrade.
            poll_seconds = _IDENTITY_POLL_SECONDS if self.config_map or not cluster_id else _REFRESH_INTERVAL_SECONDS
            with trio.move_on_after(_REFRESH_INTERVAL_SECONDS):
                while (get_cluster_id(), get_data_format()) == (cluster_id, data_format):  # noqa: ASYNC110 no event exists
                    await trio.sleep(poll_seconds)

    async def _write_markers(self, cluster_id: str, data_format: int) -> Sequence[str]:
        """Write the markers that are missing or outdated, and return the errors."""
        errors = []
        for folder in self.folders:
            try:
                self._write_marker_files(folder, cluster_id)
            except OSError as error:
                errors.append(
                    f"{folder}: {error.strerror}. Make this directory writable for {get_user_name(os.geteuid())}"
                )
        if self.config_map is not None:
            try:
                data = await self.config_map.read_config_map()
                for name in self._select_outdated_names(data, cluster_id):
                    await self.config_map.update_config_map(name, cluster_id)
                format_marker = f"{cluster_id}:{data_format}"
                if data.get(FORMAT_KEY) != format_marker:
                    await self.config_map.update_config_map(FORMAT_KEY, format_marker)
            except (StorageDenied, StorageUnavailable) as error:
                errors.append(str(error))
        return errors

    def _write_marker_files(self, folder: Path, cluster_id: str) -> None:
        stored_ids = {name: stored_id for name in self.names if (stored_id := _read_marker_file(folder / name))}
        for name in self._select_outdated_names(stored_ids, cluster_id):
            folder.mkdir(mode=0o750, parents=True, exist_ok=True)
            write_text_atomically(folder / name, f"{cluster_id}\n")

    def _select_outdated_names(self, stored_ids: Mapping[str, str], cluster_id: str) -> Sequence[str]:
        names = [self.names[0], *(name for name in self.names[1:] if name in stored_ids)]
        return [name for name in names if stored_ids.get(name) != cluster_id]


def _derive_marker_names(config: Config) -> Sequence[str]:
    embedded = config.embedded
    if embedded is not None and embedded.secret is not None:
        secrets = filter(None, (embedded.secret, embedded.previous_secret))
        return [f"embedded-{secret.derive_key('marker name').hex()[:16]}" for secret in secrets]
    vault = config.vault
    parts = (vault.url, vault.namespace, vault.secret_engine, vault.certificate_prefix)
    location = "\n".join(map(strip_slashes, parts))
    return [f"vault-{hashlib.sha256(location.encode()).hexdigest()[:16]}"]


def _read_marker_file(file: Path) -> str:
    """Return the ID in a marker, or an empty string without a marker. A damaged marker counts too."""
    try:
        return _parse_cluster_id(file.read_text(errors="replace"))
    except OSError:
        return _UNREADABLE_ID if os.path.lexists(file) else ""


def _parse_cluster_id(text: str) -> str:
    return text.strip() if _CLUSTER_ID.fullmatch(text.strip()) else _UNREADABLE_ID
