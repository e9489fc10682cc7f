"""Replays the requests of ACME clients that can't run here, as their source code builds them."""

from __future__ import annotations

from typing import Any

import attrs
import pytest
from josepy.jwk import JWKRSA

from acme_manager.domain.certificates.keys import KeyType, generate_private_key
from acme_manager.server.issuance.jws import AccountKey
from tests.unit.server.acme_server.harness import csr_for, der, open_acme_test_server


@pytest.mark.exhaustive
async def test_proxmox_ve_orders_renews_and_revokes(monkeypatch: pytest.MonkeyPatch) -> None:
    key = AccountKey.from_private_key(generate_private_key(KeyType.RSA2048))
    fields = {**key.jwk, "use": "sig"}
    monkeypatch.setattr(JWKRSA, "fields_to_partial_json", lambda _key: dict(fields))
    async with open_acme_test_server() as server:
        client = attrs.evolve(server.client(), key=key)
        assert "Replay-Nonce" in (await server.http.get("/acme/new-nonce")).headers

        async def post(url: str, payload: Any, expected: int = 200, **changes: Any) -> Any:
            response, record = await client.post(url, payload, **changes)
            assert response.status_code == expected, record
            return response, record

        # There are no terms of service, so the client does not agree to any.
        binding = client.binding(await server.eab(await server.token()))
        account_request = {"contact": ["mailto:a@example.com"], "externalAccountBinding": binding}
        response, _ = await post("new-account", account_request, 201, kid="")
        client.account = response.headers["Location"]
        await post(client.account, {})

        old = ""
        for _ in range(2):
            names = {"identifiers": [{"type": "dns", "value": "pve.example.com"}]}
            response, order = await post("new-order", names, 201)
            assert (await post(order["authorizations"][0], None))[1]["status"] == "valid"
            assert (await post(response.headers["Location"], None))[1]["status"] == "ready"
            await post(order["finalize"], {"csr": csr_for("pve.example.com")})
            _, order = await post(response.headers["Location"], None)
            _, chain = await post(order["certificate"], None)
            if old:
                await post("revoke-cert", {"certificate": der(old), "reason": 0})
            old = chain
        assert len(server.harness.ca.revoked) == 1


async def test_dehydrated_0_6_finds_its_account_again() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        # The URL that dehydrated derives on its second run.
        client.account = client.account.replace("/account/", "/new-account/")
        assert (await client.order("www.example.com"))[0].status_code == 201
