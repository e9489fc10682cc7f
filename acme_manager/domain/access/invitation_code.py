"""Single-use codes with which a node joins the cluster, or a host enrolls.

A code has 120 random bits, so it can't be guessed. A node's code also encrypts the data that the node needs, because
the ciphertext may be intercepted.
"""

from __future__ import annotations

import base64
import re
import secrets

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from acme_manager.common.errors import InvalidRequest

_CODE_BYTES = 15
_CONFUSABLE_DIGITS = str.maketrans("018", "olb")  # digits that no code has, mapped to the letters that they resemble
_NONCE = bytes(12)  # each key encrypts one text


class InvitationCode(msgspec.Struct, frozen=True):
    """A join code or enrollment token, in groups of four letters and digits."""

    text: str

    @classmethod
    def generate(cls) -> InvitationCode:
        """Return a random code."""
        letters = base64.b32encode(secrets.token_bytes(_CODE_BYTES)).decode().lower()
        return cls("-".join(re.findall("....", letters)))

    @classmethod
    def parse(cls, text: str) -> InvitationCode:
        """Parse a code that a user has typed. Raises InvalidRequest."""
        letters = re.sub(r"[\s-]", "", text).lower().translate(_CONFUSABLE_DIGITS)
        if not re.fullmatch(r"[a-z2-7]{24}", letters):
            raise InvalidRequest(
                "the code must have 24 letters and digits, in groups of four. Copy the complete code again: from the "
                "install command in the web UI (for a host), or from the output of `acme-manager-server invite` (for "
                "a cluster node)",
                "code",
            )
        return cls("-".join(re.findall("....", letters)))

    @property
    def id(self) -> str:
        """The ID under which the server stores a node's invitation. It does not reveal the code."""
        return self._derive_key("id")[:16].hex()

    @property
    def host_id(self) -> str:
        """The ID of a host's enrollment token. It differs from `id`, so that no node can use the code."""
        return self._derive_key("host id")[:16].hex()

    def encrypt(self, content: bytes) -> str:
        """Encrypt and authenticate the content, and return it in base64."""
        return base64.b64encode(AESGCM(self._derive_key("key")).encrypt(_NONCE, content, None)).decode()

    def decrypt(self, ciphertext: str) -> bytes:
        """Decrypt the result of `encrypt`. Raises InvalidRequest if the ciphertext was altered."""
        try:
            return AESGCM(self._derive_key("key")).decrypt(_NONCE, base64.b64decode(ciphertext), None)
        except (InvalidTag, ValueError):
            raise InvalidRequest(
                "the response of the other node can't be decrypted with this code, and may have been altered in "
                "transit. Check that node's URL, create a new join code there with `acme-manager-server invite`, and "
                "try again",
                "code",
            ) from None

    def _derive_key(self, purpose: str) -> bytes:
        info = f"acme-manager invitation {purpose}".encode()
        return HKDF(hashes.SHA256(), 32, salt=None, info=info).derive(self.text.encode())
