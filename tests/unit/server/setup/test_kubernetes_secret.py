"""The Job that generates the chart's secrets, against a fake API server. The release check uses a real server."""

from __future__ import annotations

import hashlib
import json
from base64 import b64decode, b64encode
from copy import deepcopy

import httpx
import pytest

from acme_manager.common.config.embedded import StorageSecret
from acme_manager.common.errors import Conflict, Unavailable
from acme_manager.domain.cluster.server_identity import ServerIdentity
from acme_manager.server.cli.installation import kubernetes_secret
from acme_manager.server.setup.kubernetes_secret import ensure_api_key_secret, ensure_cluster_secret

SECRET = "/secrets/am-secrets"
CONFIG_MAP = "/configmaps/am-ca"


def ensure(objects: dict, *, forbidden: bool = False) -> bool:
    def respond(request: httpx.Request) -> httpx.Response:
        path = request.url.path
        if forbidden:
            return httpx.Response(403, json={"message": "secrets is forbidden"})
        if request.method == "GET":
            return httpx.Response(200 if path in objects else 404, json=objects.get(path, {}))
        content = json.loads(request.content)
        if request.method == "POST":
            path += f"/{content['metadata']['name']}"
        assert (path in objects) == (request.method == "PUT")
        objects[path] = content
        return httpx.Response(201, json=content)

    with httpx.Client(base_url="https://api.test", transport=httpx.MockTransport(respond)) as client:
        is_new = ensure_cluster_secret(client, "am-secrets", "am-ca")
        ensure_api_key_secret(client, "am-metrics")
        return is_new


def test_secrets_are_generated_once() -> None:
    objects = {}
    assert ensure(objects)
    values = {key: b64decode(value) for key, value in objects[SECRET]["data"].items()}
    assert len(set(values.values())) == 5
    assert values["api-key-hash"].decode() == hashlib.sha256(values["api-key"]).hexdigest()
    assert len(StorageSecret.read(values["storage-secret"]).value) == 32
    assert objects[CONFIG_MAP]["data"]["pin"] == ServerIdentity(b64decode(values["tls-secret"])).pin
    metrics = {key: b64decode(value) for key, value in objects["/secrets/am-metrics"]["data"].items()}
    assert (
        metrics["api-key-hash"].decode()
        == hashlib.sha256(metrics["api-key"]).hexdigest()
        != values["api-key-hash"].decode()
    )
    first_objects = deepcopy(objects)
    assert not ensure(objects)
    assert objects == first_objects


def test_config_map_follows_a_rotated_tls_secret() -> None:
    objects = {}
    ensure(objects)
    objects[SECRET]["data"]["tls-secret"] = b64encode(b64encode(b"x" * 32) + b"\n").decode()
    ensure(objects)
    assert objects[CONFIG_MAP]["data"]["pin"] == ServerIdentity(b"x" * 32).pin
    del objects[SECRET]["data"]["tls-secret"]
    with pytest.raises(Conflict, match="tls-secret of the Secret am-secrets is missing or invalid"):
        ensure(objects)


def test_deleted_secret_is_not_replaced() -> None:
    objects = {}
    ensure(objects)
    del objects[SECRET]
    with pytest.raises(Conflict, match="Restore the Secret from your copy"):
        ensure(objects)
    assert SECRET not in objects


def test_denied_access_is_explained() -> None:
    with pytest.raises(Unavailable, match=r"status 403: secrets is forbidden\. Check the Role"):
        ensure({}, forbidden=True)


@pytest.mark.parametrize(
    ("names", "error"), [(("a", "b"), "run this command in a pod"), (("a", "../b"), "'../b' is not a valid name")]
)
def test_command_refuses_to_run_without_a_pod_or_valid_names(names, error, monkeypatch, capsys) -> None:
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    assert kubernetes_secret.main(names) == 1
    assert error in capsys.readouterr().err
