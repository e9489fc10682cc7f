"""Reads the members of the storage cluster from the Kubernetes StatefulSet to which this pod belongs.

Only the StatefulSet tells a pod that was scaled away from a pod that is restarting, evicted or unreachable. The
ConfigMap `NAME-storage` beside the StatefulSet holds the storage markers (storage/markers.py) and the voters.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

import httpx
import msgspec
import trio

from acme_manager.common.config.embedded import KubernetesConfig
from acme_manager.common.config.kubernetes import PORT_VARIABLE, find_api_server_url, read_api_client_options
from acme_manager.common.errors import StorageDenied, StorageUnavailable
from acme_manager.common.net.errors import describe_connection_error
from acme_manager.common.net.tls_files import UnusableTlsFile
from acme_manager.common.util.files import describe_read_error
from acme_manager.common.util.service_manager import KUBERNETES_HOST_VARIABLE

VOTERS_KEY = "voters"  # in the ConfigMap: pod names, from which the Helm chart knows how many pods a restart needs
_REQUEST_TIMEOUT_SECONDS = 3.0


class StatefulSetUnavailable(Exception):
    """The StatefulSet can't be read. The message has the reason and the remedy."""


class _Ordinals(msgspec.Struct, frozen=True):
    start: int = 0


class _StatefulSetSpec(msgspec.Struct, frozen=True, rename="camel"):
    replicas: int
    service_name: str = ""
    ordinals: _Ordinals = _Ordinals()


class _StatefulSetDocument(msgspec.Struct, frozen=True):
    spec: _StatefulSetSpec


class _ConfigMapDocument(msgspec.Struct, frozen=True):
    data: dict[str, str] = {}


class StatefulSet:
    """The StatefulSet of the pod named `pod_name`, which ends with an ordinal."""

    def __init__(self, config: KubernetesConfig, pod_name: str) -> None:
        self.config = config
        self.name = pod_name.rpartition("-")[0]
        self._host_pattern = re.compile(rf"{re.escape(self.name)}-\d+\.{re.escape(config.service)}")

    def is_pod_host(self, host: str) -> bool:
        """Return True if a host name has the form of this StatefulSet's pods, whatever the ordinal."""
        return self._host_pattern.fullmatch(host) is not None

    async def fetch_member_hosts(self) -> Sequence[str]:
        """Return the sorted host names of the pods that should exist. Raises StatefulSetUnavailable."""
        spec = await self._fetch_spec()
        if spec.service_name != self.config.service_name:
            raise self._build_error(
                f"its serviceName is '{spec.service_name}', but storage.embedded.kubernetes.service names the Service "
                f"'{self.config.service_name}'. Set both to the headless Service"
            )
        ordinals = range(spec.ordinals.start, spec.ordinals.start + spec.replicas)
        return sorted(self.config.build_pod_host(f"{self.name}-{ordinal}") for ordinal in ordinals)

    async def read_config_map(self) -> Mapping[str, str]:
        """Return the data of the ConfigMap with the markers. Raises StorageDenied and StorageUnavailable."""
        return await self._request_config_map("GET")

    async def update_config_map(self, key: str, value: str) -> None:
        """Set one key of the ConfigMap with the markers. Raises StorageDenied and StorageUnavailable."""
        await self._request_config_map("PATCH", {"data": {key: value}})

    async def _request_config_map(self, method: str, patch: object = None) -> Mapping[str, str]:
        name = f"{self.name}-storage"
        failure = f"can't use the ConfigMap {self.config.namespace}/{name}"
        try:
            response = await self._send_request(
                method, f"api/v1/namespaces/{self.config.namespace}/configmaps/{name}", patch
            )
        except StatefulSetUnavailable as error:
            raise StorageUnavailable(str(error)) from None
        if response.status_code in {403, 404}:
            raise StorageDenied(
                f"{failure} (status {response.status_code}). Create this ConfigMap, and give the pod's service account "
                "a Role with the verbs 'get' and 'patch' for the ConfigMap"
            )
        try:
            return msgspec.json.decode(response.raise_for_status().content, type=_ConfigMapDocument).data
        except (httpx.HTTPStatusError, msgspec.DecodeError):
            raise StorageUnavailable(
                f"{failure}: the API server's response (status {response.status_code}) is not a ConfigMap. Check the "
                "API server"
            ) from None

    async def _fetch_spec(self) -> _StatefulSetSpec:
        path = f"apis/apps/v1/namespaces/{self.config.namespace}/statefulsets/{self.name}"
        response = await self._send_request("GET", path)
        if response.status_code in {401, 403}:
            raise self._build_error(
                f"the API server denies access (status {response.status_code}). Give the pod's service account a Role "
                "with the verb 'get' for this resource of 'statefulsets' in the API group 'apps'"
            )
        if response.status_code == 404:
            raise self._build_error(
                "it does not exist. Check that --ring.instance-id is the pod's name, and that "
                "storage.embedded.kubernetes.service has the pod's namespace"
            )
        try:
            return msgspec.json.decode(response.raise_for_status().content, type=_StatefulSetDocument).spec
        except (httpx.HTTPStatusError, msgspec.DecodeError):
            raise self._build_error(
                f"the API server's response (status {response.status_code}) is not a StatefulSet. Check the API server"
            ) from None

    async def _send_request(self, method: str, path: str, patch: object = None) -> httpx.Response:
        server_url = find_api_server_url()
        if server_url is None:
            raise self._build_error(
                f"{KUBERNETES_HOST_VARIABLE} and {PORT_VARIABLE} do not name an API server. "
                "Outside Kubernetes, replace "
                "storage.embedded.kubernetes with storage.embedded.members"
            )
        options = await trio.to_thread.run_sync(self._read_client_options)
        headers = {} if patch is None else {"Content-Type": "application/merge-patch+json"}
        reason = f"no response within {_REQUEST_TIMEOUT_SECONDS:g} s"
        try:
            with trio.move_on_after(_REQUEST_TIMEOUT_SECONDS):
                async with httpx.AsyncClient(**options) as client:
                    return await client.request(method, f"{server_url}/{path}", headers=headers, json=patch)
        except httpx.LocalProtocolError:  # its message would contain the token
            reason = "the service account's token is not valid in an HTTP header"
        except httpx.HTTPError as error:
            reason = describe_connection_error(error)
        raise self._build_error(
            f"the API server can't be reached ({reason}). Check that network policies allow the connection"
        )

    def _read_client_options(self) -> dict[str, Any]:
        folder = self.config.service_account_path
        try:
            return read_api_client_options(folder)
        except UnusableTlsFile as error:
            reason = str(error)
        except OSError as error:
            reason = f"'{folder / 'token'}' {describe_read_error(error)}"
        raise self._build_error(f"{reason}. Set automountServiceAccountToken to true in the pod")

    def _build_error(self, reason: str) -> StatefulSetUnavailable:
        return StatefulSetUnavailable(f"can't use the StatefulSet {self.config.namespace}/{self.name}: {reason}")
