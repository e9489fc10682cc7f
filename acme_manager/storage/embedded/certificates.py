"""The TLS certificates with which the nodes' OpenBaos know each other.

The CA is the same on every node: its key is derived from the secret. So whoever has a certificate of this CA has the
secret. All of them are valid at any time: a clock that is wrong keeps no node out, and nothing has to be renewed. The
key of a node's certificate is only in memory, and ends with its OpenBao.

While the secret is changed, some nodes know only the old one, some both, and soon some only the new one. Those that
know both trust both CAs. They show a certificate of the new one, with one for that CA by the old one: so all accept it.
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

from acme_manager.domain.keys import SIGNS_CERTIFICATES, common_name, for_tls
from acme_manager.storage.embedded.admin_client import Keeper

SERVER_NAME = "storage.acme-manager.internal"  # in every node's certificate, so that addresses may change
BEGIN = datetime(1970, 1, 1, tzinfo=UTC)
END = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)


class NodeFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What a node tells the others in its certificate, since they need it before there is storage to share."""

    members: Sequence[str] = ()  # whom it lists as members of the cluster
    forced: int = 0  # how often its data has outlived a majority that was lost for good


class NodeCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A node's certificate with its key, and the CAs that it trusts, in PEM."""

    authority: bytes
    certificate: bytes  # after its key


def issue(authority: bytes, host: str, facts: NodeFacts | None = None, *, previous: bytes = b"") -> NodeCertificate:
    """Issue a certificate for a node. `authority` is the CA's private key, `previous` that of the CA before it."""
    signer = Ed25519PrivateKey.from_private_bytes(authority)
    own = Ed25519PrivateKey.generate()
    issuer = _name_of(signer)
    trusted = _certify(signer, signer)
    chain = b""
    if previous:
        replaced = Ed25519PrivateKey.from_private_bytes(previous)
        trusted = trusted + _certify(replaced, replaced)
        chain = _certify(signer, replaced)
    subject = common_name(host[:64])
    names = [x509.DNSName(SERVER_NAME), _name(host), _told(facts or NodeFacts())]
    builder = x509.CertificateBuilder(issuer, subject, own.public_key(), x509.random_serial_number(), BEGIN, END)
    leaf = for_tls(builder, names, signer.public_key()).sign(signer, None)
    return NodeCertificate(
        authority=trusted,
        certificate=own.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        + leaf.public_bytes(Encoding.PEM)
        + chain,
    )


def _name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def read_facts(certificate: Mapping[str, Any]) -> tuple[NodeFacts, str]:
    """Return what a node tells, and the name of its CA, from a certificate as `ssl` shows it."""
    told = next((value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"), "")
    given = {name: values[0] for name, values in parse_qs(urlsplit(told).query).items()}
    facts = NodeFacts(members=tuple(given.get("members", "").split()), forced=int(given.get("forced", 0)))
    return facts, "".join(value for ((_, value),) in certificate.get("issuer", ()))


def _told(facts: NodeFacts) -> x509.UniformResourceIdentifier:
    query = urlencode({"members": " ".join(facts.members), "forced": facts.forced})
    return x509.UniformResourceIdentifier(f"acme-manager:?{query}")


def authority_name(authority: bytes) -> str:
    """Return the name of the CA with this private key, as `read_facts` does."""
    public = Ed25519PrivateKey.from_private_bytes(authority).public_key()
    return f"ACME Manager embedded storage {x509.SubjectKeyIdentifier.from_public_key(public).digest.hex()[:8]}"


def _name_of(authority: Ed25519PrivateKey) -> x509.Name:
    return common_name(authority_name(authority.private_bytes_raw()))


def _certify(authority: Ed25519PrivateKey, signer: Ed25519PrivateKey) -> bytes:
    """Return the certificate of one CA by another, or by itself."""
    public = authority.public_key()
    certificate = (
        x509.CertificateBuilder(_name_of(signer), _name_of(authority), public, 1, BEGIN, END)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(SIGNS_CERTIFICATES, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
        .sign(signer, None)
    )
    return certificate.public_bytes(Encoding.PEM)


# OpenBao makes the certificate with which the nodes' Raft connects each day, valid from that moment on. If the clock of
# the active node is ahead then, no node can reach another once it is right again: a cluster that restarts has no
# storage until the time has come. So the active node replaces it by one that follows from the secret, and OpenBao goes
# on with that: it renews certificates a day after the date that they have here. It is the same in every cluster with
# this secret, octet for octet: so nodes find each other again after a snapshot of another one was restored.
_KEYRING = "sys/raw/core/raft/tls"
_MARGIN = timedelta(seconds=20)
_LIFE = timedelta(days=10_000)
_MADE = datetime(2200, 1, 1, tzinfo=UTC)


async def replace_raft_certificate(keeper: Keeper, key: bytes, *, alone: bool = False) -> None:
    """Let all nodes know the certificate of this private key. Raises as `Keeper.call`.

    OpenBao uses it as soon as all of them do: that is when they have the state with the number in `applied_index`. With
    `alone`, there are no others yet, and it is used from OpenBao's next start on.
    """
    keyring = json.loads((await keeper.call("GET", _KEYRING))["data"]["value"])
    private = ec.derive_private_key(int.from_bytes(key, "big"), ec.SECP521R1())
    name = f"raft-{x509.SubjectKeyIdentifier.from_public_key(private.public_key()).digest.hex()}"
    ours = next((one for one in keyring["keys"] if one["id"] == name), None)
    if ours is None and len(keyring["keys"]) == 1:  # otherwise OpenBao is about to use another one
        ours = _entry(private, name)
        keyring["keys"].append(ours)
        keyring["term"] += 1
        if alone:
            keyring |= {"keys": [ours], "active_key_id": name}
        await _write(keeper, keyring)
    if ours is not None and not ours["applied_index"]:
        reached = (await keeper.call("GET", "sys/leader"))["raft_applied_index"]
        ours["applied_index"] = keyring["applied_index"] = reached
        await _write(keeper, keyring)


async def became_active_at_another_time(keeper: Keeper) -> bool:
    """Return whether the clock of the active node was another one when it became active. Raises as `Keeper.call`.

    From that moment on, and for 30 years, the certificate is valid at which the others send it their requests.
    """
    since = datetime.fromisoformat((await keeper.call("GET", "sys/leader"))["active_time"])
    return (
        not timedelta()
        <= datetime.fromtimestamp((await keeper.health()).server_time_utc, UTC) - since + _MARGIN
        < _LIFE
    )


async def _write(keeper: Keeper, keyring: dict[str, Any]) -> None:
    await keeper.call("POST", _KEYRING, {"value": json.dumps(keyring)})


def _entry(private: ec.EllipticCurvePrivateKey, name: str) -> dict[str, Any]:
    """Return a key with its certificate as OpenBao stores them."""
    subject = common_name(name)
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    certificate = (
        x509.CertificateBuilder(subject, subject, private.public_key(), 1, BEGIN, END)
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
        "created_time": _MADE.isoformat(),
    }
