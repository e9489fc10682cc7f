"""Requests that the tests of the global search share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cryptography import x509

from tests.unit.server.api.harness import ADMIN, Api


async def call(api: Api, method: str, path: str, headers: Mapping[str, str] = ADMIN, **options: Any) -> Any:
    response = await api.client.open(f"/api/v1/{path}", method=method, headers=dict(headers), **options)
    assert response.status_code < 300, await response.get_data()
    await api.settle()
    return await response.get_json()


async def search(api: Api, text: str, headers: Mapping[str, str] = ADMIN) -> Any:
    return await call(api, "GET", "search", headers, query_string={"q": text})


async def find_kinds(api: Api, text: str) -> list[str]:
    return [result["kind"] for result in (await search(api, text))["results"]]


async def issue(api: Api, domain: str, owner: str = "alice", route: str = "certificate") -> x509.Certificate:
    body = {"issuer": "test", "domain": domain} | ({"dns_challenge": "rfc2136"} if route == "certificate" else {})
    record = await call(api, "POST", f"{route}?owner={owner}", json=body)
    return x509.load_pem_x509_certificate(record["cert"].encode())


async def renew(api: Api, domain: str, owner: str = "alice") -> x509.Certificate:
    return await issue(api, domain, owner, "certificate/renew")
