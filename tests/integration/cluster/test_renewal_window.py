"""A CA with renewal information and external account binding: its windows are known on every node, and are heeded."""

from __future__ import annotations

import base64
import json
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.x509.oid import ExtensionOID

from tests.integration.cluster.api_requests import metadata, path_of
from tests.integration.cluster.observers import payload_of, unpadded
from tests.integration.site import eventually, leaf
from tests.support.cluster import ZONE, open_cluster
from tests.support.faults import Reply, Request, fault_proxy
from tests.support.node import Node
from tests.support.servers.acme2certifier import acme2certifier
from tests.support.servers.bind import bind

KEY = "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAsUDkMTQ12W"
DOMAIN = f"www.{ZONE}"


async def test_a_window_that_moves_is_seen_on_every_node_and_leads_to_a_renewal(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        dns = await enter(bind(tmp_path, {ZONE: "zonesub TXT"}))
        ca = await enter(acme2certifier(tmp_path, dns=dns.at, eab={"kid-1": KEY}))
        base, _, path = ca.directory.rpartition("/")
        to_ca = await enter(fault_proxy(base))
        accounts: list[str] = []
        to_ca.observe = partial(note_new_accounts, accounts)
        issuer: dict[str, Any] = {"ca_dir_url": f"{to_ca.url}/{path}", "dns_challenge": "rfc2136"}
        issuer |= {"eab": True, "kid": "kid-1", "hmac": KEY, "contact": "admin@example.test"}
        cluster = await enter(open_cluster(tmp_path, dns=dns, issuers={"bound": issuer}))
        leader = await cluster.wait_for_leader()
        follower = cluster.others(leader)[0]
        async with follower.client() as client:
            created = await client.post("/api/v1/certificate", json={"issuer": "bound", "domain": DOMAIN})
        assert created.status_code == 201, created.text
        for node in cluster.nodes:
            await eventually(partial(knows_the_window, node))
        renewals = [await renewal(node) for node in cluster.nodes]
        assert renewals[0] == renewals[1] == renewals[2]
        assert renewals[0]["ari"]["start"] <= renewals[0]["due"] <= renewals[0]["ari"]["end"]
        assert renewals[0]["reason"].startswith("the CA suggests renewal between ")

        await ca.renew_now()
        # Renewal windows are not stored, so after a full restart the nodes query the CA immediately.
        for node in cluster.nodes:
            node.program.kill()
        await cluster.start()
        for node in cluster.nodes:
            await eventually(partial(is_renewed, node))
        orders = [
            payload_of(ca_request) for ca_request in to_ca.seen if ca_request.line.startswith("POST /acme/neworders")
        ]
        assert [order.get("replaces") for order in orders] == [None, ari_id(leaf(created.json()))]
        assert accounts == ["kid-1"]  # bound once, for all nodes and for good
        async with follower.client() as client:
            assert (await client.get(path_of(DOMAIN, "bound"))).json()["serial"] != created.json()["serial"]


def note_new_accounts(accounts: list[str], request: Request, reply: Reply) -> None:
    """Note which key each new account was bound with."""
    if request.line.startswith("POST /acme/newaccount") and reply.status == 201:
        binding = payload_of(request)["externalAccountBinding"]
        accounts.append(json.loads(unpadded(binding["protected"]))["kid"])


async def renewal(node: Node) -> dict[str, Any]:
    (listed,) = await metadata(node)
    return dict(listed["renewal"])


async def knows_the_window(node: Node) -> bool:
    listed = await metadata(node)
    return bool(listed) and "ari" in listed[0]["renewal"]


async def is_renewed(node: Node) -> bool:
    (listed,) = await metadata(node)
    renewal = listed["renewal"]
    return listed.get("renewal_count") == 1 and "because the certificate has just been renewed" in renewal["reason"]


def ari_id(certificate: x509.Certificate) -> str:
    """Return the ARI identifier of a certificate (RFC 9773 section 4.1)."""
    extension = certificate.extensions.get_extension_for_oid(ExtensionOID.AUTHORITY_KEY_IDENTIFIER).value
    assert isinstance(extension, x509.AuthorityKeyIdentifier)
    assert extension.key_identifier is not None
    serial = certificate.serial_number
    parts = (extension.key_identifier, serial.to_bytes(serial.bit_length() // 8 + 1))
    return ".".join(base64.urlsafe_b64encode(part).decode().rstrip("=") for part in parts)
