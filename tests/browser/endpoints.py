"""A monitored endpoint for the pages. The result comes from a simulated agent, so no node connects."""

from __future__ import annotations

import httpx

from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from tests.fakes.hierarchy import make_ca, to_pem

_HOST = "partner.example.test"
_AGENT = "gateway"


def build_endpoint_id(owner: str) -> str:
    return MonitoredEndpoint(owner=owner, host=_HOST, port=443, agent=_AGENT).id


async def add_checked_endpoint(client: httpx.AsyncClient) -> None:
    """Add an endpoint with an untrusted certificate at one address, and no answer at another address."""
    added = await client.post("/api/v1/endpoints", json={"address": _HOST, "agent": _AGENT})
    ca = make_ca("Partner CA")
    addresses = [
        {"address": "192.0.2.7", "chain": to_pem(ca.issue(_HOST), ca.certificate)},
        {"address": "2001:db8::7", "error": "no answer within 5 s"},
    ]
    path = f"/api/v1/endpoint-checks/{added.raise_for_status().json()['id']}"
    (await client.post(path, json={"addresses": addresses})).raise_for_status()
