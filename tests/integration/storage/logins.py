"""Inspects the logins and the token of a Vault storage adapter."""

from __future__ import annotations

from prometheus_client import CollectorRegistry

from acme_manager.common.storage.vault import VaultStorage
from tests.support.servers.openbao import OpenBao

KEY = "certificates/o/le/example.com"


def count_logins(registry: CollectorRegistry, outcome: str = "success") -> float | None:
    return registry.get_sample_value(f"acme_manager_vault_login_{outcome}_total")


def token_of(storage: VaultStorage) -> str:
    return storage._transport.adapter.token or ""


async def look_up_token(bao: OpenBao, token: str) -> dict[str, object]:
    answer = await bao.api("POST", "auth/token/lookup", {"token": token})
    return dict(answer["data"])
