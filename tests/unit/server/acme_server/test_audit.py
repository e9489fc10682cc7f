"""Tests the audit log entries for ACME clients."""

from __future__ import annotations

import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import load_pem_x509_certificate

from acme_manager.domain.certificates.keys import KeyType, generate_private_key
from acme_manager.domain.text.encoding import encode_base64url
from acme_manager.server.issuance.jws import AccountKey
from tests.unit.server.acme_server.harness import Client, csr_for
from tests.unit.server.acme_server.helpers import ADMIN, entries, open_audited


async def test_revocation_with_certificate_key_is_audited_for_owner() -> None:
    async with open_audited() as server:
        client = await server.registered()
        key = generate_private_key(KeyType.EC256)
        _, chain = await client.certificate("www.example.com", csr=csr_for("www.example.com", key=key))
        leaf = encode_base64url(load_pem_x509_certificate(chain.encode()).public_bytes(Encoding.DER))
        holder = Client(http=server.http, key=AccountKey.from_private_key(key))
        assert (await holder.post("revoke-cert", {"certificate": leaf}, kid=""))[0].status_code == 200
        (entry,) = await entries(server, owner="alice", action="certificate.revoke")
        assert entry.object.startswith("alice/")


async def test_account_approval_is_audited_for_owner() -> None:
    async with open_audited(approval=True) as server:
        response, _ = await server.client().post("new-account", {}, kid="")
        payload = {"account": response.headers["Location"].rpartition("/")[2], "token": (await server.token()).id}
        await server.http.post("/api/v1/acme-account/approve", json=payload, headers=ADMIN)
        (entry,) = await entries(server, owner="alice", action="acme_account.approve")
        assert entry.object == payload["account"]


@pytest.mark.exhaustive
async def test_actor_filter_finds_acme_orders_by_token_name() -> None:
    async with open_audited() as server:
        client = await server.registered(token_name="ingress")
        await client.certificate("www.example.com")
        other_client = await server.registered(token_name="mail")
        await other_client.certificate("mail.example.com")
        response = await server.http.get("/api/v1/audit?actor=alice/ingress", headers=ADMIN)
        found = (await response.get_json())["entries"]
        actions = sorted(entry["action"] for entry in found)
        assert actions == ["acme_account.create", "acme_order.create", "acme_order.finalize", "certificate.issue"]
        assert all("ACME account" in entry["actor_name"] for entry in found)


async def test_order_with_revoked_token_is_audited_as_invalid_token() -> None:
    async with open_audited() as server:
        token = await server.token()
        client = server.client()
        await client.register(await server.eab(token))
        await server.http.delete(f"/api/v1/token/{token.id}", headers=ADMIN)
        response, _ = await client.post("new-order", {"identifiers": [{"type": "dns", "value": "www.example.com"}]})
        assert response.status_code == 403
        (entry,) = await entries(server, action="acme_order.create")
        assert (entry.actor, entry.owner) == (f"invalid token {token.id}", "alice")


@pytest.mark.exhaustive
async def test_filters_find_acme_orders_by_token_id() -> None:
    async with open_audited() as server:
        token = await server.token()
        client = server.client()
        await client.register(await server.eab(token))
        await client.certificate("www.example.com")
        other_client = await server.registered()
        await other_client.certificate("mail.example.com")
        for query in (f"actor={token.id}", f"actor=token+{token.id}", f"q={token.id}"):
            response = await server.http.get(f"/api/v1/audit?action=certificate.issue&{query}", headers=ADMIN)
            assert [entry["names"] for entry in (await response.get_json())["entries"]] == ["www.example.com"], query


@pytest.mark.exhaustive
async def test_history_has_the_order_and_no_entry_has_a_provisional_id() -> None:
    async with open_audited() as server:
        client = await server.registered()
        await client.certificate("www.example.com")
        (issuance,) = await entries(server, action="certificate.issue")
        await client.certificate("mail.example.com")
        response = await server.http.get(f"/api/v1/audit?history={issuance.object}", headers=ADMIN)
        assert [(entry["action"], entry["object"]) for entry in (await response.get_json())["entries"]] == [
            ("certificate.issue", issuance.object),
            ("acme_order.finalize", issuance.object),
            ("acme_order.create", "www.example.com"),
        ]


async def test_each_denied_order_has_its_names() -> None:
    async with open_audited() as server:
        client = await server.registered()
        names = ["a.forbidden.test", "b.forbidden.test"]
        for name in names:
            await client.post("new-order", {"identifiers": [{"type": "dns", "value": name}]})
        recorded = await entries(server, owner="alice", action="acme_order.create")
        assert sorted(entry.object for entry in recorded if entry.refused) == names


@pytest.mark.exhaustive
async def test_denied_revocation_has_the_serial_but_not_the_id_of_another_owner() -> None:
    async with open_audited() as server:
        _, chain = await (await server.registered()).certificate("www.example.com")
        leaf = load_pem_x509_certificate(chain.encode())
        stranger = await server.registered(username="bob")
        await stranger.post("revoke-cert", {"certificate": encode_base64url(leaf.public_bytes(Encoding.DER))})
        (entry,) = await entries(server, action="certificate.revoke")
        assert (entry.status, entry.object, entry.detail) == (403, "", f"requested serial: {leaf.serial_number:x}")
