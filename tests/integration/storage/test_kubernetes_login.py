"""Login with a pod's service account at a real OpenBao or Vault, which reviews the token at a mock API server."""

from __future__ import annotations

import json
from pathlib import Path

import attrs
import pytest
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import VaultConfig
from acme_manager.common.config.schema import parse_section
from acme_manager.common.errors import StorageLoginRefused
from acme_manager.common.storage.vault import open_vault
from acme_manager.domain.text.encoding import encode_base64url
from tests.integration.storage.roles import SHIPPED_POLICY, set_policy
from tests.support.servers.kubernetes_api import (
    NAMESPACE,
    SERVICE_ACCOUNT,
    SERVICE_ACCOUNT_UID,
    KubernetesApi,
    kubernetes_api,
)
from tests.support.servers.openbao import CERTIFICATES, ENGINE, TOKENS, OpenBao

KEY = "certificates/o/le/example.com"


def build_service_account_token(serial: int) -> str:
    """Return a projected token. Vault leaves the verification of its signature to the API server."""
    account = {"name": SERVICE_ACCOUNT, "uid": SERVICE_ACCOUNT_UID}
    claims = {"jti": str(serial), "kubernetes.io": {"namespace": NAMESPACE, "serviceaccount": account}}
    parts = (json.dumps({"alg": "RS256"}).encode(), json.dumps(claims).encode(), b"signature")
    return ".".join(map(encode_base64url, parts))


async def enable_kubernetes_login(bao: OpenBao, api: KubernetesApi) -> VaultConfig:
    await set_policy(bao, "shipped", SHIPPED_POLICY.read_text())
    await bao.api("POST", "sys/auth/kubernetes", {"type": "kubernetes"})
    connection = {
        "kubernetes_host": f"https://127.0.0.1:{api.port}",
        "kubernetes_ca_cert": (api.service_account_path / "ca.crt").read_text(),
        "disable_local_ca_jwt": True,
    }
    await bao.api("POST", "auth/kubernetes/config", connection)
    role = {
        "bound_service_account_names": SERVICE_ACCOUNT,
        "bound_service_account_namespaces": NAMESPACE,
        "token_policies": "shipped",
        "token_no_default_policy": True,
    }
    await bao.api("POST", "auth/kubernetes/role/acme-manager", role)
    section = {
        "url": bao.url,
        "kubernetes_role": "acme-manager",
        "kubernetes_token_file": str(api.service_account_path / "token"),
        "secret_engine": ENGINE,
        "certificate_prefix": CERTIFICATES,
        "token_prefix": TOKENS,
    }
    config, errors = parse_section(section, VaultConfig)
    assert config is not None, errors
    return config


async def test_login_reads_the_current_token_and_explains_failures(bao: OpenBao, tmp_path: Path) -> None:
    with kubernetes_api(tmp_path) as api:
        config = await enable_kubernetes_login(bao, api)
        api.rotate_token(build_service_account_token(1))
        async with open_vault(config, CollectorRegistry()) as storage:
            await storage.put(KEY, {"cert": "x"}, expected=0)
            assert await storage.check_health() is None
            assert await storage.fetch_secret_id_validity() is None

            api.rotate_token(build_service_account_token(2))
            await bao.api("POST", "auth/token/revoke", {"token": storage._transport.adapter.token})
            assert (await storage.get(KEY)).value == {"cert": "x"}

        api.valid_token = build_service_account_token(3)  # the file still has the previous token
        failures = [
            (config, "rejects the Kubernetes login at auth/kubernetes/login: 403"),
            (attrs.evolve(config, kubernetes_role="other"), "invalid role name"),
            (attrs.evolve(config, kubernetes_token_file=tmp_path / "missing"), "automountServiceAccountToken"),
        ]
        for wrong_config, message in failures:
            async with open_vault(wrong_config, CollectorRegistry(), stay_logged_in=False) as storage:
                with pytest.raises(StorageLoginRefused, match=message) as refusal:
                    await storage.get(KEY)
            assert build_service_account_token(2) not in str(refusal.value)
