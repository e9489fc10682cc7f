"""A client for the Kubernetes objects in this pod's namespace."""

from __future__ import annotations

import os
import ssl
from pathlib import Path
from typing import Any

import httpx

Object = dict[str, Any]

_SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_REQUEST_TIMEOUT_SECONDS = 15.0


class ApiError(Exception):
    """The API server can't be reached, or has refused a request."""


class Namespace:
    """Sends requests with the permissions in templates/preflight.yaml. All methods raise ApiError."""

    def __init__(self, client: httpx.Client, name: str) -> None:
        self._client = client
        self._name = name

    @classmethod
    def connect(cls) -> Namespace:
        """Return a client that acts as the pod's service account."""
        if not (_SERVICE_ACCOUNT / "token").exists():
            raise ApiError("the Job has no permissions. Set configCheck.createRole=true")
        host = os.environ["KUBERNETES_SERVICE_HOST"]
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # the default context rejects the CAs of older clusters
        tls.load_verify_locations(_SERVICE_ACCOUNT / "ca.crt")
        client = httpx.Client(
            base_url=httpx.URL(scheme="https", host=host, port=int(os.environ["KUBERNETES_SERVICE_PORT"])),
            headers={"Authorization": f"Bearer {(_SERVICE_ACCOUNT / 'token').read_text().strip()}"},
            verify=tls,
            timeout=_REQUEST_TIMEOUT_SECONDS,
            trust_env=False,
        )
        return cls(client, (_SERVICE_ACCOUNT / "namespace").read_text().strip())

    def read(self, path: str, **query: str) -> Object:
        """Return an object or a list, or an empty dictionary if the object does not exist."""
        return self._send("GET", path, params=query)

    def scale(self, path: str, replicas: int) -> None:
        """Set the number of replicas."""
        headers = {"Content-Type": "application/merge-patch+json"}
        self._send("PATCH", f"{path}/scale", headers=headers, json={"spec": {"replicas": replicas}})

    def read_release_objects(self, name: str) -> Object:
        """Return what the rules compare, in the format of the template acme-manager.lookedUpObjects."""
        return {
            "statefulSets": self.read("statefulsets")["items"],
            "claims": [claim["metadata"]["name"] for claim in self.read("persistentvolumeclaims")["items"]],
            "config": self.read(f"configmaps/{name}-config").get("data", {}).get("config.yml", ""),
            "markers": self.read(f"configmaps/{name}-storage").get("data", {}),
        }

    def _send(self, method: str, path: str, **options: Any) -> Object:
        group = "apis/apps" if path.startswith(("statefulsets", "replicasets")) else "api"
        try:
            response = self._client.request(method, f"/{group}/v1/namespaces/{self._name}/{path}", **options)
        except httpx.HTTPError as error:
            raise ApiError(f"the Kubernetes API server can't be reached ({error!r})") from None
        if response.status_code == 404 and method == "GET":
            return {}
        if not response.is_success:
            raise ApiError(f"the Kubernetes API server answered {method} {path} with status {response.status_code}")
        return dict(response.json())
