"""Tests the certificates with which embedded storage nodes authenticate each other."""

from __future__ import annotations

import ssl
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography import x509

from acme_manager.server.embedded_storage.certificates import NodeClaims, issue_node_certificate, parse_node_claims

OLD, NEW, STRANGE = (bytes([number]) * 32 for number in (1, 2, 3))
CLAIMS = NodeClaims(members=("10.0.0.1", "fd00::2", "n3.example.test"), forced=2, is_joining=True)
NODES = {"old": (OLD, b""), "both": (NEW, OLD), "new": (NEW, b""), "strange": (STRANGE, b"")}


def tls_context(folder: Path, name: str, *, server: bool) -> ssl.SSLContext:
    """Return the TLS context that a node uses as server or client."""
    authority, previous = NODES[name]
    issued = issue_node_certificate(authority, "10.0.0.1", CLAIMS, previous_ca_key=previous)
    (folder / "certificate").write_bytes(issued.certificate)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=issued.authority.decode())
    context.load_cert_chain(folder / "certificate")
    return context


def connect(folder: Path, client: str, server: str) -> ssl.SSLObject:
    """Perform a TLS handshake between two nodes in memory, and return the client's side. Raises ssl.SSLError."""
    up = ssl.MemoryBIO()
    down = ssl.MemoryBIO()
    ends = [
        tls_context(folder, client, server=False).wrap_bio(down, up),
        tls_context(folder, server, server=True).wrap_bio(up, down, server_side=True),
    ]
    for _ in range(3):
        for end in ends:
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
    return ends[0]


@pytest.mark.exhaustive
@pytest.mark.parametrize("client", ["old", "both", "new"])
@pytest.mark.parametrize("server", ["old", "both", "new"])
def test_nodes_authenticate_each_other_during_secret_rotation(tmp_path: Path, client: str, server: str) -> None:
    if {client, server} == {"old", "new"}:
        with pytest.raises(ssl.SSLCertVerificationError):
            connect(tmp_path, client, server)
        return
    peer_certificate = connect(tmp_path, client, server).getpeercert()
    assert peer_certificate is not None
    claims, authority = parse_node_claims(peer_certificate)
    assert claims == CLAIMS
    assert authority.startswith("ACME Manager embedded storage ")


def test_a_node_with_another_secret_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ssl.SSLCertVerificationError):
        connect(tmp_path, "new", "strange")


@pytest.mark.parametrize("previous", [b"", OLD])
def test_node_certificates_are_valid_at_any_time(previous: bytes) -> None:
    issued = issue_node_certificate(NEW, "10.0.0.1", CLAIMS, previous_ca_key=previous)
    everything = x509.load_pem_x509_certificates(issued.authority + issued.certificate)
    assert {certificate.not_valid_before_utc for certificate in everything} == {datetime(1970, 1, 1, tzinfo=UTC)}
    assert {certificate.not_valid_after_utc.year for certificate in everything} == {9999}
