"""Generates a cluster's secrets once, into a Kubernetes Secret, and publishes the nodes' CA in a ConfigMap."""

from __future__ import annotations

import secrets
from base64 import b64decode, b64encode
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import httpx
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.common.config.kubernetes import SERVICE_ACCOUNT_PATH, find_api_server_url, read_api_client_options
from acme_manager.common.errors import Conflict, Unavailable
from acme_manager.common.net.errors import describe_connection_error
from acme_manager.domain.access.token import hash_secret
from acme_manager.domain.cluster.server_identity import ServerIdentity
from acme_manager.domain.text.encoding import decode_base64_or_empty, parse_json_object_or_none

_REQUEST_TIMEOUT_SECONDS = 30.0
_SECRET_BYTES = 32
_LABELS = {"app.kubernetes.io/name": "acme-manager"}

KubernetesObject = dict[str, Any]


@contextmanager
def open_namespace_client() -> Iterator[httpx.Client]:
    """Yield a client for the core API of this pod's namespace. Raises Unavailable and OSError."""
    server_url = find_api_server_url()
    if server_url is None:
        raise Unavailable("KUBERNETES_SERVICE_HOST and _PORT do not name an API server: run this command in a pod")
    namespace = (SERVICE_ACCOUNT_PATH / "namespace").read_text().strip()
    with httpx.Client(
        base_url=f"{server_url}/api/v1/namespaces/{namespace}",
        timeout=_REQUEST_TIMEOUT_SECONDS,
        **read_api_client_options(SERVICE_ACCOUNT_PATH),
    ) as client:
        yield client


def ensure_cluster_secret(client: httpx.Client, secret_name: str, config_map_name: str) -> bool:
    """Create the Secret unless it exists, and update the ConfigMap. Return True if the Secret is new.

    Raises Conflict and Unavailable.
    """
    secret = _read_object(client, f"secrets/{secret_name}")
    config_map = _read_object(client, f"configmaps/{config_map_name}")
    if secret is None and config_map is not None:
        # Running pods still have the old secrets in their files, which the kubelet would replace with the new ones.
        raise Conflict(
            f"the Secret {secret_name} is missing, but the ConfigMap {config_map_name} shows that it existed. Restore "
            "the Secret from your copy, because new secrets can't decrypt the existing volumes. To start without any "
            "data instead, delete the ConfigMap and the pods' PersistentVolumeClaims"
        )
    is_new = secret is None
    if secret is None:
        secret = _build_object("Secret", secret_name, _generate_secret_data())
        _write_object(client, "POST", "secrets", secret)
    public_data = _derive_public_data(secret)
    if config_map is None:
        _write_object(client, "POST", "configmaps", _build_object("ConfigMap", config_map_name, public_data))
    elif config_map.get("data") != public_data:
        _write_object(client, "PUT", f"configmaps/{config_map_name}", {**config_map, "data": public_data})
    return is_new


def ensure_api_key_secret(client: httpx.Client, secret_name: str) -> None:
    """Create a Secret with only an API key and its hash, unless the Secret exists. Raises Unavailable."""
    if _read_object(client, f"secrets/{secret_name}") is None:
        data = _encode_secret_data(_generate_api_key())
        _write_object(client, "POST", "secrets", _build_object("Secret", secret_name, data))


def _generate_api_key() -> dict[str, str]:
    api_key = secrets.token_urlsafe(_SECRET_BYTES)
    return {"api-key": api_key, "api-key-hash": hash_secret(api_key)}


def _generate_secret_data() -> dict[str, str]:
    values = _generate_api_key()
    for key in ("ring-keys", "storage-secret", "tls-secret"):
        values[key] = b64encode(secrets.token_bytes(_SECRET_BYTES)).decode()
    return _encode_secret_data(values)


def _encode_secret_data(values: Mapping[str, str]) -> dict[str, str]:
    return {key: b64encode(value.encode()).decode() for key, value in values.items()}


def _derive_public_data(secret: KubernetesObject) -> dict[str, str]:
    """Return the CA certificate and the public key pin, with which clients verify the nodes."""
    stored_value = b64decode(secret.get("data", {}).get("tls-secret", ""))
    tls_secret = decode_base64_or_empty(stored_value.decode(errors="replace").strip())
    if len(tls_secret) != _SECRET_BYTES:
        raise Conflict(
            f"the key tls-secret of the Secret {secret['metadata']['name']} is missing or invalid: set the key to the "
            "output of 'openssl rand -base64 32'"
        )
    identity = ServerIdentity(tls_secret)
    return {"ca.crt": identity.ca_certificate.public_bytes(Encoding.PEM).decode(), "pin": identity.pin}


def _build_object(kind: str, name: str, data: Mapping[str, str]) -> KubernetesObject:
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "labels": _LABELS}, "data": data}


def _read_object(client: httpx.Client, path: str) -> KubernetesObject | None:
    response = _send_request(client, "GET", path)
    if response.status_code == 404:
        return None
    return _require_object(response)


def _write_object(client: httpx.Client, method: str, path: str, content: KubernetesObject) -> None:
    _require_object(_send_request(client, method, path, content))


def _send_request(
    client: httpx.Client, method: str, path: str, content: KubernetesObject | None = None
) -> httpx.Response:
    try:
        return client.request(method, path, json=content)
    except httpx.HTTPError as error:
        raise Unavailable(
            f"the Kubernetes API server can't be reached ({describe_connection_error(error)}). Check that network "
            "policies allow the connection"
        ) from None


def _require_object(response: httpx.Response) -> KubernetesObject:
    content = parse_json_object_or_none(response.content)
    if response.is_success and content is not None:
        return dict(content)
    reason = (content or {}).get("message", "no reason given")
    advice = "Check the Role of the pod's service account" if response.status_code in {401, 403} else "Try again"
    raise Unavailable(
        f"the Kubernetes API server answered {response.request.method} {response.request.url.path} with status "
        f"{response.status_code}: {reason}. {advice}"
    )
