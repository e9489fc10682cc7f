"""Checks the promises about host keys from the outside: by the disks, storage, the network and the CA's records.

A key is identified by its public numbers. Nothing here uses the product's code for keys.
"""

from __future__ import annotations

import base64
import json
import re
from collections import defaultdict
from functools import cache

import attrs
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from tests.unit.host_keys.cluster import Cluster
from tests.unit.host_keys.machine import Machine

_PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?-----END [A-Z ]*PRIVATE KEY-----", re.DOTALL)


@cache
def _load_key(pem: bytes):
    return load_pem_private_key(pem, None)


def _identify(key_or_certificate) -> str:
    return f"{key_or_certificate.public_key().public_numbers().x:x}"[:12]


def _list_encodings(pem: bytes) -> list[bytes]:
    """Return texts of which any copy of a key has one: PEM, DER or PEM in base64 at any offset, or hexadecimal."""
    key = _load_key(pem)
    secret = key.private_numbers().private_value.to_bytes(key.key_size // 8, "big")
    encoded = [base64.b64encode(data[offset : offset + 30]) for data in (secret, pem[66:]) for offset in range(3)]
    return [secret.hex().encode(), *(half for text in encoded for half in (text[:20], text[20:]))]


def read_served(machine: Machine) -> x509.Certificate:
    """Return the certificate that a machine serves, which must match the key beside it."""
    folder = machine.certificate_folder
    certificate = x509.load_pem_x509_certificate((folder / f"{machine.identity}.crt").read_bytes())
    key = _load_key((folder / f"{machine.identity}.key").read_bytes())
    assert _identify(key) == _identify(certificate), f"{machine.folder.name} serves a certificate for another key"
    return certificate


def read_served_key(machine: Machine) -> str:
    return _identify(read_served(machine))


@attrs.define(eq=False)
class Observer:
    cluster: Cluster
    # By the certificate's UID: the keys on a disk at the report of a compromise, as far as the server can know them.
    stolen_keys: dict[str, frozenset[str]] = attrs.field(factory=lambda: defaultdict(frozenset))
    served_keys: dict[Machine, list[str]] = attrs.field(factory=lambda: defaultdict(list))  # oldest first
    _encodings: set[bytes] = attrs.field(factory=set)
    _checked_serials: set[int] = attrs.field(factory=set)
    _holders: dict[str, set[Machine]] = attrs.field(factory=dict)  # of each certificate's current key, by UID

    def read_keys(self, machine: Machine) -> set[str]:
        """Return all keys on a machine's disk."""
        files = (file for file in machine.folder.rglob("*") if file.is_file() and not file.is_symlink())
        pems = {pem for file in files for pem in _PRIVATE_KEY.findall(file.read_bytes())}
        self._encodings.update(*map(_list_encodings, pems))
        return {_identify(_load_key(pem)) for pem in pems}

    def read_current_versions(self) -> dict[str, x509.Certificate]:
        """Return the current version of each certificate in storage, by UID."""
        records = (history[-1].value or {} for history in self.cluster.deployment.storage._histories.values())
        return {
            record["uid"]: x509.load_pem_x509_certificate(record["cert"].encode())
            for record in records
            if record.get("cert")
        }

    def record_compromise(self, machine: Machine) -> None:
        current_key = _identify(self.read_current_versions()[machine.uid])
        self.stolen_keys[machine.uid] |= {current_key, *self.read_keys(machine)}

    def record_server_restore(self, stolen_keys_of_backup) -> None:
        """Besides the backup's knowledge, the server keeps that of the keys whose certificates it has revoked."""
        revoked = (x509.load_pem_x509_certificate(pem.encode()) for pem, _ in self.cluster.deployment.ca.revoked)
        revoked_keys = set(map(_identify, revoked))
        for uid, keys in self.stolen_keys.items():
            self.stolen_keys[uid] = stolen_keys_of_backup.get(uid, frozenset()) | (keys & revoked_keys)
        self._holders.clear()

    def check(self, machines: list[Machine], known_machines: list[Machine]) -> None:
        """Check all promises. The server must know that the `known_machines` exist, and that they are distinct."""
        keys_by_machine = {machine: self.read_keys(machine) for machine in machines}
        self._check_no_key_has_left()
        for machine in machines:
            self._check_served_key(machine)
        for uid, version in self.read_current_versions().items():
            users = {machine for machine in machines if machine.uid == uid}
            holders = {machine for machine in users if _identify(version) in keys_by_machine[machine]}
            if version.serial_number not in self._checked_serials:
                self._checked_serials.add(version.serial_number)
                assert _identify(version) not in self.stolen_keys[uid], "a new version has a compromised key"
                former_holders = self._holders.get(uid, set()) & users
                losers = former_holders - holders if holders else set()
                is_handed_over = bool(losers) and holders.isdisjoint(former_holders)
                assert not is_handed_over, "a machine without the key has taken the certificate"
                assert losers.isdisjoint(known_machines), "a machine has taken the certificate from a known clone"
            self._holders[uid] = holders

    def _check_no_key_has_left(self) -> None:
        histories = self.cluster.deployment.storage._histories.values()
        stored = json.dumps([version.value for history in histories for version in history], default=str).encode()
        for place, content in (("storage", stored), ("a message or a backup", b"\n".join(self.cluster.transcript))):
            has_key = b"PRIVATE KEY" in content or any(encoding in content for encoding in self._encodings)
            assert not has_key, f"a private key is in {place}"
        self.cluster.transcript.clear()

    def _check_served_key(self, machine: Machine) -> None:
        key = read_served_key(machine)
        history = self.served_keys[machine]
        if history[-1:] != [key]:
            assert key not in history, f"{machine.folder.name} has returned to a key that it had replaced"
            history.append(key)
