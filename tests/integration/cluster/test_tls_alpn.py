"""Three nodes with a self-signed TLS certificate, and tls-alpn-01: the leader orders, and the CA asks any node."""

from __future__ import annotations

from base64 import b64encode
from pathlib import Path

from tests.integration.cluster.api_requests import certificate_request
from tests.integration.site import csr_for, names
from tests.support.cluster import open_cluster
from tests.support.program import EVERYWHERE, free_port
from tests.support.tls import self_signed


async def test_nodes_authenticated_by_ring_key_validate_a_name_and_an_address(tmp_path: Path) -> None:
    """Their certificate names no address, and no CA has issued it."""
    port = free_port(EVERYWHERE)
    certificate, key = self_signed(tmp_path)
    tls = f"--server.tls-cert-file={certificate}", f"--server.tls-key-file={key}"
    common = {"ring_keys": [b64encode(bytes(32)).decode()]}
    async with open_cluster(tmp_path, tls_port=port, start=False, flags=tls, common=common) as cluster:
        for node in cluster.nodes:
            flag = f"--server.tls-alpn-address={node.program.place.address}:{port}"
            node.program.argv = (*node.program.argv, flag)
        await cluster.start()
        leader = await cluster.wait_until_formed()
        follower, other = cluster.others(leader)
        name, address = f"{follower.name}.example.test", other.program.place.address
        csr = csr_for(name, address)
        body = certificate_request(name, "web", san=address, http_challenge="tls-alpn-01") | {"csr": csr}
        async with follower.client(await other.new_token()) as client:
            answer = await client.post("/api/v1/certificate", json=body)
        assert answer.is_success, answer.text
        assert names(answer.json()) == {name, address}
        for node, expected_text in ((follower, f"server_name={name}"), (other, "in-addr.arpa")):
            lines = [line for line in node.program.log().splitlines() if "tls-alpn-01 validation" in line]
            assert lines
            assert all(expected_text in line and "outcome=shown" in line for line in lines)
