"""The TLS certificates with which the nodes' OpenBao processes authenticate each other.

The CA is the same on every node, because its key is derived from the storage secret. A certificate of this CA
therefore proves knowledge of the secret. All certificates are valid at any time, so a wrong clock locks no node out and
nothing needs renewal. The key of a node's certificate exists only in memory, for the lifetime of its OpenBao.

During a rotation of the secret, some nodes know only the old secret, some both, and later some only the new secret.
Nodes that know both trust both CAs. They present a certificate of the new CA, cross-signed by the old CA, which all
nodes accept.
"""

from __future__ import annotations

import base64
import ipaddress
import json
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import parse_qs, urlencode, urlsplit

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from acme_manager.domain.certificates.keys import CA_KEY_USAGE, add_tls_extensions, build_x509_name
from acme_manager.domain.cluster.server_identity import STORAGE_SERVER_NAME
from acme_manager.server.embedded_storage.admin_client import BaoAdminClient

NOT_BEFORE = datetime(1970, 1, 1, tzinfo=UTC)
NOT_AFTER = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)


class NodeClaims(msgspec.Struct, frozen=True, kw_only=True):
    """The data that a node publishes in its certificate, because the other nodes need it before storage exists."""

    members: Sequence[str] = ()  # the cluster members in this node's configuration
    forced: int = 0  # how often a new cluster was forced from this node's data, after a permanent loss of quorum
    marked_clusters: Sequence[str] = ()  # the clusters that have had data, according to this node's marker files
    is_joining: bool = False  # this OpenBao process only copies the data, and is then restarted


class NodeCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A node's certificate with its key, and the CAs that it trusts, in PEM."""

    authority: bytes
    certificate: bytes  # the private key, followed by the certificate


def issue_node_certificate(
    ca_key: bytes, host: str, claims: NodeClaims | None = None, *, previous_ca_key: bytes = b""
) -> NodeCertificate:
    """Issue a certificate for a node. `previous_ca_key` is the old CA's private key during a secret rotation."""
    signer = Ed25519PrivateKey.from_private_bytes(ca_key)
    node_key = Ed25519PrivateKey.generate()
    issuer = _ca_subject_name(signer)
    trusted = _issue_ca_certificate(signer, signer)
    chain = b""
    if previous_ca_key:
        replaced = Ed25519PrivateKey.from_private_bytes(previous_ca_key)
        trusted = trusted + _issue_ca_certificate(replaced, replaced)
        chain = _issue_ca_certificate(signer, replaced)
    subject = build_x509_name(host[:64])
    names = [x509.DNSName(STORAGE_SERVER_NAME), _host_to_general_name(host), _claims_to_uri(claims or NodeClaims())]
    builder = x509.CertificateBuilder(
        issuer, subject, node_key.public_key(), x509.random_serial_number(), NOT_BEFORE, NOT_AFTER
    )
    leaf = add_tls_extensions(builder, names, signer.public_key()).sign(signer, None)
    return NodeCertificate(
        authority=trusted,
        certificate=node_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        + leaf.public_bytes(Encoding.PEM)
        + chain,
    )


def _host_to_general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def parse_node_claims(certificate: Mapping[str, Any]) -> tuple[NodeClaims, str]:
    """Return a node's claims and the name of its CA, from a certificate as `ssl` decodes it."""
    uri = next((value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"), "")
    given = {name: values[0] for name, values in parse_qs(urlsplit(uri).query).items()}
    claims = NodeClaims(
        members=tuple(given.get("members", "").split()),
        forced=int(given.get("forced", 0)),
        marked_clusters=tuple(given.get("marked", "").split()),
        is_joining=given.get("joining") == "1",
    )
    return claims, "".join(value for ((_, value),) in certificate.get("issuer", ()))


def _claims_to_uri(claims: NodeClaims) -> x509.UniformResourceIdentifier:
    query = urlencode(
        {
            "members": " ".join(claims.members),
            "forced": claims.forced,
            "marked": " ".join(claims.marked_clusters),
            "joining": int(claims.is_joining),
        }
    )
    return x509.UniformResourceIdentifier(f"acme-manager:?{query}")


def derive_ca_name(ca_key: bytes) -> str:
    """Return the name of the CA with this private key, as `parse_node_claims` does."""
    public = Ed25519PrivateKey.from_private_bytes(ca_key).public_key()
    return f"ACME Manager embedded storage {x509.SubjectKeyIdentifier.from_public_key(public).digest.hex()[:8]}"


def _ca_subject_name(ca_key: Ed25519PrivateKey) -> x509.Name:
    return build_x509_name(derive_ca_name(ca_key.private_bytes_raw()))


def _issue_ca_certificate(ca_key: Ed25519PrivateKey, signer: Ed25519PrivateKey) -> bytes:
    """Return the certificate of one CA by another, or by itself."""
    public = ca_key.public_key()
    certificate = (
        x509.CertificateBuilder(_ca_subject_name(signer), _ca_subject_name(ca_key), public, 1, NOT_BEFORE, NOT_AFTER)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(CA_KEY_USAGE, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
        .sign(signer, None)
    )
    return certificate.public_bytes(Encoding.PEM)


# Every day, OpenBao generates the certificate for Raft connections, valid from that moment. If the active node's clock
# is ahead then, no node can reach another after the clock is corrected, and a restarted cluster has no storage until
# that time arrives. The active node therefore replaces the certificate by one that is derived from the secret. OpenBao
# keeps it, because it renews certificates a day after their creation date, which is far in the future here. The
# certificate is identical in every cluster with this secret, so nodes also connect after a snapshot of another cluster
# is restored.
_RAFT_KEYRING_PATH = "sys/raw/core/raft/tls"
_CLOCK_TOLERANCE = timedelta(seconds=20)
_MAX_ACTIVE_AGE = timedelta(days=10_000)
_RAFT_KEY_CREATION_TIME = datetime(2200, 1, 1, tzinfo=UTC)


async def replace_raft_certificate(admin_client: BaoAdminClient, key: bytes, *, alone: bool = False) -> None:
    """Distribute the Raft certificate of this private key to all nodes. Raises NoResponse, ErrorResponse.

    OpenBao uses the certificate as soon as all nodes have reached its `applied_index`. With `alone`, there are no other
    nodes yet, and OpenBao uses the certificate from its next start.
    """
    keyring = json.loads((await admin_client.send_request("GET", _RAFT_KEYRING_PATH))["data"]["value"])
    private = ec.derive_private_key(int.from_bytes(key, "big"), ec.SECP521R1())
    name = f"raft-{x509.SubjectKeyIdentifier.from_public_key(private.public_key()).digest.hex()}"
    entry = next((key_entry for key_entry in keyring["keys"] if key_entry["id"] == name), None)
    if entry is None and len(keyring["keys"]) == 1:  # otherwise OpenBao is about to switch to another key
        entry = _build_keyring_entry(private, name)
        keyring["keys"].append(entry)
        keyring["term"] += 1
        if alone:
            keyring |= {"keys": [entry], "active_key_id": name}
        await _write_raft_keyring(admin_client, keyring)
    if entry is not None and not entry["applied_index"]:
        reached = (await admin_client.send_request("GET", "sys/leader"))["raft_applied_index"]
        entry["applied_index"] = keyring["applied_index"] = reached
        await _write_raft_keyring(admin_client, keyring)


async def has_clock_changed_since_election(admin_client: BaoAdminClient) -> bool:
    """Return True if the active node's clock has jumped since the node became active. Raises NoResponse, ErrorResponse.

    The certificate with which the node receives forwarded requests is valid from that moment, for 30 years.
    """
    active_time = (await admin_client.send_request("GET", "sys/leader")).get("active_time")
    if active_time is None:  # the node has just lost the leadership
        return False
    since = datetime.fromisoformat(active_time)
    return (
        not timedelta()
        <= datetime.fromtimestamp((await admin_client.fetch_health()).server_time_utc, UTC) - since + _CLOCK_TOLERANCE
        < _MAX_ACTIVE_AGE
    )


async def _write_raft_keyring(admin_client: BaoAdminClient, keyring: dict[str, Any]) -> None:
    await admin_client.send_request("POST", _RAFT_KEYRING_PATH, {"value": json.dumps(keyring)})


def _build_keyring_entry(private: ec.EllipticCurvePrivateKey, name: str) -> dict[str, Any]:
    """Return a key with its certificate as OpenBao stores them."""
    subject = build_x509_name(name)
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    certificate = (
        x509.CertificateBuilder(subject, subject, private.public_key(), 1, NOT_BEFORE, NOT_AFTER)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .sign(private, SHA256(), ecdsa_deterministic=True)
    )
    numbers = private.private_numbers()
    point = numbers.public_numbers
    return {
        "id": name,
        "key_type": "p521",
        "applied_index": 0,
        "cluster_cert": base64.b64encode(certificate.public_bytes(Encoding.DER)).decode(),
        "cluster_key_params": {"type": "p521", "x": point.x, "y": point.y, "d": numbers.private_value},
        "created_time": _RAFT_KEY_CREATION_TIME.isoformat(),
    }
