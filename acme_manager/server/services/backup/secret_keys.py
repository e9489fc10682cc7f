"""The keys of a backup that are derived from the storage secret. Changing a derivation makes backups unreadable.

age doesn't authenticate the sender: anybody who knows a public key can encrypt a file for it. A backup therefore has a
message authentication code (MAC), with a key of its own.
"""

from __future__ import annotations

import hmac
from base64 import b32encode
from collections.abc import Sequence

from acme_manager.common.config.embedded import StorageSecret

_AGE_KEY_PREFIX = "age-secret-key-"
_BASE32_ALPHABET = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567"
_BECH32_ALPHABET = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
_BECH32_GENERATOR = (0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)
_BECH32_CHECKSUM_LENGTH = 6


def derive_key_file(secret: StorageSecret) -> bytes:
    """Return the private key that decrypts backups, as the content of an age identity file."""
    return f"{_encode_bech32(_AGE_KEY_PREFIX, secret.derive_key('backup encryption')).upper()}\n".encode()


def compute_backup_mac(secret: StorageSecret, content_digest: bytes, data_format: int) -> str:
    """Return the HMAC-SHA256 of a backup. `content_digest` is the SHA-256 of all lines before the footer."""
    message = content_digest + str(data_format).encode()
    return hmac.digest(secret.derive_key("backup authentication"), message, "sha256").hex()


def _encode_bech32(prefix: str, data: bytes) -> str:
    """Encode data as in BIP 173, which is the only form in which pyrage accepts a key."""
    groups = [_BASE32_ALPHABET.index(character) for character in b32encode(data).rstrip(b"=")]
    groups += _compute_bech32_checksum(prefix.encode(), groups)
    return f"{prefix}1{''.join(_BECH32_ALPHABET[group] for group in groups)}"


def _compute_bech32_checksum(prefix: bytes, groups: Sequence[int]) -> list[int]:
    expanded_prefix = [*(byte >> 5 for byte in prefix), 0, *(byte & 31 for byte in prefix)]
    checksum = 1
    for group in (*expanded_prefix, *groups, *[0] * _BECH32_CHECKSUM_LENGTH):
        overflow = checksum >> 25
        checksum = ((checksum & 0x1FFFFFF) << 5) ^ group
        for bit, coefficient in enumerate(_BECH32_GENERATOR):
            if (overflow >> bit) & 1:
                checksum ^= coefficient
    checksum ^= 1
    return [(checksum >> (5 * position)) & 31 for position in reversed(range(_BECH32_CHECKSUM_LENGTH))]
