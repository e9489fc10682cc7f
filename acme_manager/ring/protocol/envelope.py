"""The envelope around all gossip traffic: the cluster label and encryption.

    packet    [ f4 length label ] encrypted, or plain
    stream    [ f4 length label ] 0a length(4) encrypted, or plain      only the dialling side sends the label

Encryption also authenticates the label and, in a stream, the five header bytes before the ciphertext.
"""

from __future__ import annotations

import secrets
from contextlib import suppress

import attrs
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from acme_manager.ring.protocol.messages import Type
from acme_manager.ring.types import BadPacket

MAX_LABEL = 255
OVERHEAD = 29
_NONCE = 12
_VERSION = b"\1"  # used by peers with memberlist protocol 2 or later


# An encrypted blob is `version(1) | nonce(12) | ciphertext | tag(16)`. The protocol has no replay protection.


@attrs.frozen(init=False, repr=False, eq=False)
class Keyring:
    """The gossip encryption keys of a cluster. Immutable: create a new keyring to change the keys.

    A key of None stands for plaintext, as does an empty keyring. Adding the first key is thus an ordinary key rotation.
    """

    _ciphers: tuple[AESGCM | None, ...]
    encrypts: bool  # whether outgoing traffic is encrypted
    reads_plaintext: bool

    def __init__(self, *keys: bytes | None) -> None:
        """Use the first key to encrypt and all keys to decrypt.

        Raises ValueError for a wrong key length, without revealing any key.
        """
        ciphers = tuple(None if key is None else AESGCM(key) for key in dict.fromkeys(keys or (None,)))
        self.__attrs_init__(ciphers, ciphers[0] is not None, None in ciphers)

    def __repr__(self) -> str:
        return f"<Keyring of {len(self._ciphers)}>"

    def seal(self, text: bytes, associated: bytes) -> bytes:
        """Encrypt with the first key, unless that key is None. Decryption needs the same `associated_data`."""
        cipher = self._ciphers[0]
        nonce = secrets.token_bytes(_NONCE)
        if cipher is None:
            return text
        return _VERSION + nonce + cipher.encrypt(nonce, text, associated)

    def open_untrusted(self, blob: bytes, associated: bytes) -> bytes:
        """Try each key, and return the plaintext. Raises only BadPacket."""
        if len(blob) < OVERHEAD or not blob.startswith(_VERSION):
            raise BadPacket("a message is too short, not encrypted, or in an unknown way")
        for cipher in filter(None, self._ciphers):
            with suppress(InvalidTag):
                return cipher.decrypt(blob[1 : 1 + _NONCE], blob[1 + _NONCE :], associated)
        raise BadPacket("a message is encrypted with a key, or for a label, that this node does not use")


@attrs.frozen(kw_only=True)
class Envelope:
    """Adds and removes the cluster label and encryption. Create a new envelope to change the label or the keys.

    `label` may be empty. `accepts_any_label` also accepts other labels and no label, for changing the label.
    """

    label: bytes = attrs.field(default=b"", validator=attrs.validators.max_len(MAX_LABEL))
    keyring: Keyring = Keyring()
    any_label: bool = False

    def wrap_packet(self, payload: bytes) -> bytes:
        """Encrypt a payload and prepend the label."""
        return self.header() + self.keyring.seal(payload, self.label)

    def unwrap_packet_untrusted(self, packet: bytes) -> bytes:
        """Check a packet's label, and return its decrypted content for `parse_packet_untrusted`.

        Raises only BadPacket.
        """
        label = b""
        if packet[:1] == bytes([Type.LABEL]):
            label_end = 2 + int.from_bytes(packet[1:2])
            if not 2 < label_end <= len(packet):
                raise BadPacket("a packet's label is empty or truncated")
            label = packet[2:label_end]
            packet = packet[label_end:]
        self.check_label(label)
        try:
            return self.keyring.open_untrusted(packet, label)
        except BadPacket:
            if not self.keyring.reads_plaintext:
                raise
            return packet  # plaintext may begin with the same byte as ciphertext

    def wrap_stream(self, plain: bytes) -> bytes:
        """Encrypt a TCP request and prepend the label."""
        return self.header() + self.wrap_reply(plain, self.label)

    def wrap_reply(self, plain: bytes, label: bytes) -> bytes:
        """Encrypt a TCP reply. `label` is the label of the request."""
        if not self.keyring.encrypts:
            return plain
        header = sealed_header(len(plain) + OVERHEAD)
        return header + self.keyring.seal(plain, header + label)

    def header(self) -> bytes:
        """Return the encoded label that precedes a message; empty if there is none."""
        return bytes([Type.LABEL, len(self.label)]) + self.label if self.label else b""

    def check_label(self, label: bytes) -> None:
        """Raise BadPacket for another cluster's label."""
        if label != self.label and not self.any_label:
            raise BadPacket(f"the label {label!r} belongs to another cluster")


def sealed_header(length: int) -> bytes:
    """Return the five bytes that precede `length` encrypted bytes in a stream."""
    return bytes([Type.ENCRYPT]) + length.to_bytes(4, "big")
