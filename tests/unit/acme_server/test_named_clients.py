"""What clients send that run only on their own systems, as their source code has it."""

from __future__ import annotations

from typing import Any

import attrs

from acme_manager.domain.keys import KeyType, generate_private_key
from acme_manager.issuance.jws import AccountKey
from tests.unit.acme_server.world import csr_for, der, open_house


async def test_proxmox_ve_orders_renews_and_revokes() -> None:
    async with open_house() as house:
        key = AccountKey.from_private_key(generate_private_key(KeyType.RSA2048))
        client = attrs.evolve(house.client(), key=attrs.evolve(key, jwk={**key.jwk, "use": "sig"}))
        assert "Replay-Nonce" in (await house.http.get("/acme/new-nonce")).headers

        async def post(url: str, payload: Any, expected: int = 200, **changes: Any) -> Any:
            answer, record = await client.post(url, payload, **changes)
            assert answer.status_code == expected, record
            return answer, record

        # There are no terms of service, so it does not agree to any.
        binding = client.binding(await house.eab(await house.token()))
        wanted = {"contact": ["mailto:a@example.com"], "externalAccountBinding": binding}
        answer, _ = await post("new-account", wanted, 201, kid="")
        client.account = answer.headers["Location"]
        await post(client.account, {})

        old = ""
        for _ in range(2):
            names = {"identifiers": [{"type": "dns", "value": "pve.example.com"}]}
            answer, order = await post("new-order", names, 201)
            assert (await post(order["authorizations"][0], None))[1]["status"] == "valid"
            assert (await post(answer.headers["Location"], None))[1]["status"] == "ready"
            await post(order["finalize"], {"csr": csr_for("pve.example.com")})
            _, order = await post(answer.headers["Location"], None)
            _, chain = await post(order["certificate"], None)
            if old:
                await post("revoke-cert", {"certificate": der(old), "reason": 0})
            old = chain
        assert len(house.world.ca.revoked) == 1


async def test_dehydrated_0_6_finds_its_account_again() -> None:
    async with open_house() as house:
        client = await house.registered()
        client.account = client.account.replace("/account/", "/new-account/")  # as its second run takes it to be
        assert (await client.order("www.example.com"))[0].status_code == 201
