"""Encrypts and decrypts backup streams in the age format (https://age-encryption.org/v1).

pyrage reads and writes files in a thread. Its plaintext input comes from a Trio task, and its decrypted output goes to
a Trio task.
"""

from __future__ import annotations

import hashlib
import io
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, BinaryIO

import pyrage
import trio
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from pyrage import passphrase as protected
from pyrage import ssh, x25519

from acme_manager.common.errors import BackupInvalid, InvalidRequest
from acme_manager.common.portable.text_files import TextEncodingError, decode_text
from acme_manager.common.util.concurrency import unwrap_single_exception

Recipient = Any  # the classes have no common base
Identity = Any
Send = Callable[[bytes], Awaitable[None]]

_CHUNK_BYTES = 1 << 20
_UNSUPPORTED_RECIPIENT_PATTERN = re.compile("age1[^1]+1")  # `age1pq1…`; ordinary keys have only one 1
_ENCRYPTED_FILE_HEADERS = (b"age-encryption.org/", b"-----BEGIN AGE ENCRYPTED FILE-----")


class BackupKeyMismatch(BackupInvalid):
    """No private key opens the file's header. A damaged header and a wrong key cause the same error."""


def parse_recipient_key(text: str) -> Recipient:
    """Parse a public key of age or SSH. Raises InvalidRequest."""
    text = text.strip()
    if _UNSUPPORTED_RECIPIENT_PATTERN.match(text):
        reason = "post-quantum keys and age plugin keys are not supported. Generate a key with age-keygen, without -pq"
        raise InvalidRequest(f"must be a public key like age1… or ssh-ed25519 …: {reason}")
    parse = ssh.Recipient.from_str if text.startswith("ssh-") else x25519.Recipient.from_str
    try:
        return parse(text)
    except pyrage.RecipientError as error:  # the input is left out: it may be a private key
        raise InvalidRequest(f"must be a public key like age1… or ssh-ed25519 …: {error}") from None


def describe_recipients(public_keys: Sequence[str]) -> str:
    """Return who can decrypt a backup. Without public keys, the key is derived from the storage secret."""
    return ", ".join(public_keys) or "the storage secret"


def unlock_key_file(content: bytes, passphrase: str) -> bytes:
    """Return the plain content of a key file, which may be encrypted as by `age -p`. Raises InvalidRequest."""
    with suppress(TextEncodingError):  # age also has a binary format
        content = decode_text(content).encode()
    if not content.startswith(_ENCRYPTED_FILE_HEADERS):
        return content
    if not passphrase:
        raise InvalidRequest(
            "is protected by a passphrase: set --backup.passphrase-file to a file that contains the passphrase"
        )
    try:
        return bytes(protected.decrypt(content, passphrase))
    except pyrage.DecryptError:
        raise InvalidRequest(
            "can't be read with the passphrase in --backup.passphrase-file: check that the passphrase belongs to this "
            "key"
        ) from None


def derive_recipient_keys(content: bytes) -> Sequence[Recipient]:
    """Return the public keys for the private keys in an unlocked key file. Raises InvalidRequest."""
    if not content.startswith(b"-----BEGIN"):
        return [identity.to_public() for identity in parse_private_keys(content)]
    is_openssh = content.startswith(b"-----BEGIN OPENSSH")
    load_key = serialization.load_ssh_private_key if is_openssh else serialization.load_pem_private_key
    try:
        public_key = load_key(content, None).public_key()
        line = public_key.public_bytes(serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise InvalidRequest(f"the public key of the SSH private key can't be determined: {error}") from None
    return [parse_recipient_key(line.decode())]


def parse_private_keys(content: bytes, passphrase: str = "") -> Sequence[Identity]:
    """Parse a file with private keys, as `age-keygen` or `ssh-keygen` writes it. Raises InvalidRequest.

    It may be encrypted with a passphrase itself, as by `age -p`.
    """
    content = unlock_key_file(content, passphrase)
    try:
        lines = [line.strip() for line in decode_text(content).strip().splitlines()]
        if lines and lines[0].startswith("-----BEGIN"):
            return [ssh.Identity.from_buffer("\n".join([*lines, ""]).encode())]
        identities = [x25519.Identity.from_str(line) for line in lines if line and not line.startswith("#")]
    except (pyrage.IdentityError, TextEncodingError):
        identities = []
    if not identities:
        raise InvalidRequest(
            "must contain an age private key (AGE-SECRET-KEY-1…), or an SSH private key without a passphrase"
        )
    return identities


class _ChannelFileReader:
    """A file-like object from which pyrage reads the chunks in a Trio channel."""

    def __init__(self, chunks: trio.MemoryReceiveChannel[bytes]) -> None:
        self._chunks = chunks
        self._chunk = io.BytesIO()
        self.digest = hashlib.sha256()
        self.error: BaseException | None = None

    def read(self, size: int) -> bytes:
        data = self._chunk.read(size)
        while not data:
            try:
                self._chunk = io.BytesIO(trio.from_thread.run(self._chunks.receive))
            except trio.EndOfChannel:
                break
            except BaseException as error:  # pyrage would turn it into text
                self.error = error
                raise
            data = self._chunk.read(size)
        self.digest.update(data)
        return data


class _BufferedCallbackWriter:
    """A file-like object that buffers pyrage's output, and passes large chunks to a callback."""

    def __init__(self, on_chunk: Callable[[bytes], object]) -> None:
        self._on_chunk = on_chunk
        self._buffer = bytearray()
        self.error: BaseException | None = None

    def write(self, data: bytes) -> int:
        self._buffer += data
        if len(self._buffer) >= _CHUNK_BYTES:
            self.flush()
        return len(data)

    def flush(self) -> None:
        try:
            self._on_chunk(bytes(self._buffer))
        except BaseException as error:  # pyrage would turn it into text
            self.error = error
            raise
        self._buffer.clear()


async def encrypt_and_verify(
    file: BinaryIO, recipients: Sequence[Recipient], produce: Callable[[Send], Awaitable[None]]
) -> None:
    """Encrypt the chunks that `produce` sends into a file, then verify the file by decrypting it.

    For the verification, the file is also encrypted for a key that exists only in this process. Raises OSError, and the
    errors of `produce`.
    """
    verification_key = x25519.Identity.generate()
    digest = hashlib.sha256()
    send, receive = trio.open_memory_channel[bytes](0)
    source = _ChannelFileReader(receive)
    target = _BufferedCallbackWriter(file.write)

    async def encrypt_in_thread() -> None:
        try:
            await trio.to_thread.run_sync(
                pyrage.encrypt_io, source, target, [*recipients, verification_key.to_public()]
            )
        except (pyrage.EncryptError, OSError) as error:
            raise source.error or target.error or error from None
        target.flush()

    with unwrap_single_exception():
        async with trio.open_nursery() as nursery, send:
            nursery.start_soon(encrypt_in_thread)
            await produce(send.send)
    file.flush()
    file.seek(0)
    try:
        await trio.to_thread.run_sync(_decrypt_blocking, file, [verification_key], digest.update)
    except BackupInvalid as error:
        raise OSError(f"the backup file can't be read back for verification: {error}") from None
    if digest.digest() != source.digest.digest():
        raise OSError(
            "the backup file differs from the data that was written: check the disk, and run the backup again"
        )


async def decrypt_to_callback(file: BinaryIO, identities: Sequence[Identity], on_chunk: Send) -> None:
    """Decrypt a file, and pass its content to `on_chunk`.

    Raises OSError, and BackupInvalid for a wrong key or a damaged or truncated file.
    """
    await trio.to_thread.run_sync(
        _decrypt_blocking, file, identities, lambda chunk: trio.from_thread.run(on_chunk, chunk)
    )


def _decrypt_blocking(file: BinaryIO, identities: Sequence[Identity], on_chunk: Callable[[bytes], object]) -> None:
    target = _BufferedCallbackWriter(on_chunk)
    try:
        pyrage.decrypt_io(file, target, identities)
    except pyrage.DecryptError as error:
        raise BackupKeyMismatch(
            f"the file can't be decrypted with this private key: {error}. Use the private key that matches a public "
            "key for which the backup was encrypted"
        ) from None
    except OSError as error:
        if error.errno is not None:
            raise
        raise BackupInvalid("the backup file is damaged or truncated: use another copy") from None
    target.flush()
