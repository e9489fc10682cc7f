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

from acme_manager.server.ring.protocol.messages import MessageType
from acme_manager.server.ring.types import BadPacket

MAX_LABEL_BYTES = 255
ENCRYPTION_OVERHEAD_BYTES = 29
_NONCE_BYTES = 12
_ENCRYPTION_VERSION = b"\1"  # used by peers with memberlist protocol 2 or later


# An encrypted blob is `version(1) | nonce(12) | ciphertext | tag(16)`. The protocol has no replay protection.


@attrs.frozen(init=False, repr=False, eq=False)
class Keyring:
    """The gossip encryption keys of a cluster. Immutable: create a new keyring to change the keys.

    A key of None stands for plaintext, as does an empty keyring. Adding the first key is thus an ordinary key rotation.
    """

    _ciphers: tuple[AESGCM | None, ...]
    encrypts: bool  # whether outgoing traffic is encrypted
    accepts_plaintext: bool

    def __init__(self, *keys: bytes | None) -> None:
        """Use the first key to encrypt and all keys to decrypt.

        Raises ValueError for a wrong key length, without revealing any key.
        """
        ciphers = tuple(None if key is None else AESGCM(key) for key in dict.fromkeys(keys or (None,)))
        self.__attrs_init__(ciphers, ciphers[0] is not None, None in ciphers)

    def __repr__(self) -> str:
        return f"<Keyring of {len(self._ciphers)}>"

    def encrypt(self, plaintext: bytes, associated_data: bytes) -> bytes:
        """Encrypt with the first key, unless that key is None. Decryption needs the same `associated_data`."""
        cipher = self._ciphers[0]
        nonce = secrets.token_bytes(_NONCE_BYTES)
        if cipher is None:
            return plaintext
        return _ENCRYPTION_VERSION + nonce + cipher.encrypt(nonce, plaintext, associated_data)

    def decrypt_untrusted(self, blob: bytes, associated_data: bytes) -> bytes:
        """Try each key, and return the plaintext. Raises only BadPacket."""
        if len(blob) < ENCRYPTION_OVERHEAD_BYTES or not blob.startswith(_ENCRYPTION_VERSION):
            raise BadPacket("a message is too short, not encrypted, or in an unknown way")
        for cipher in filter(None, self._ciphers):
            with suppress(InvalidTag):
                return cipher.decrypt(blob[1 : 1 + _NONCE_BYTES], blob[1 + _NONCE_BYTES :], associated_data)
        raise BadPacket("a message is encrypted with a key, or for a label, that this node does not use")


@attrs.frozen(kw_only=True)
class GossipEnvelope:
    """Adds and removes the cluster label and encryption. Create a new envelope to change the label or the keys.

    `label` may be empty. `accepts_any_label` also accepts other labels and no label, for changing the label.
    """

    label: bytes = attrs.field(default=b"", validator=attrs.validators.max_len(MAX_LABEL_BYTES))
    keyring: Keyring = Keyring()
    accepts_any_label: bool = False

    def wrap_packet(self, payload: bytes) -> bytes:
        """Encrypt a payload and prepend the label."""
        return self.encode_label_header() + self.keyring.encrypt(payload, self.label)

    def unwrap_packet_untrusted(self, packet: bytes) -> bytes:
        """Check a packet's label, and return its decrypted content for `parse_packet_untrusted`.

        Raises only BadPacket.
        """
        label = b""
        if packet[:1] == bytes([MessageType.LABEL]):
            label_end = 2 + int.from_bytes(packet[1:2])
            if not 2 < label_end <= len(packet):
                raise BadPacket("a packet's label is empty or truncated")
            label = packet[2:label_end]
            packet = packet[label_end:]
        self.check_label(label)
        try:
            return self.keyring.decrypt_untrusted(packet, label)
        except BadPacket:
            if not self.keyring.accepts_plaintext:
                raise
            return packet  # plaintext may begin with the same byte as ciphertext

    def wrap_stream(self, plaintext: bytes) -> bytes:
        """Encrypt a TCP request and prepend the label."""
        return self.encode_label_header() + self.wrap_reply(plaintext, self.label)

    def wrap_reply(self, plaintext: bytes, label: bytes) -> bytes:
        """Encrypt a TCP reply. `label` is the label of the request."""
        if not self.keyring.encrypts:
            return plaintext
        header = encode_encrypted_stream_header(len(plaintext) + ENCRYPTION_OVERHEAD_BYTES)
        return header + self.keyring.encrypt(plaintext, header + label)

    def encode_label_header(self) -> bytes:
        """Return the encoded label that precedes a message; empty if there is none."""
        return bytes([MessageType.LABEL, len(self.label)]) + self.label if self.label else b""

    def check_label(self, label: bytes) -> None:
        """Raise BadPacket for another cluster's label."""
        if label != self.label and not self.accepts_any_label:
            raise BadPacket(f"the label {label!r} belongs to another cluster")


def encode_encrypted_stream_header(length: int) -> bytes:
    """Return the five bytes that precede `length` encrypted bytes in a stream."""
    return bytes([MessageType.ENCRYPT]) + length.to_bytes(4, "big")
