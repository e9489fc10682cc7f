"""The age format (https://age-encryption.org/v1): a stream that only the holders of some private keys can read.

pyrage reads and writes files in a thread. What it reads comes from a Trio task, and what it has decrypted goes to one.
"""

from __future__ import annotations

import hashlib
import io
import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, BinaryIO

import pyrage
import trio
from pyrage import passphrase as protected
from pyrage import ssh, x25519

from acme_manager.errors import BackupInvalid, InvalidRequest
from acme_manager.util.concurrency import lone_error
from acme_manager.util.files import in_utf8

Recipient = Any  # the classes have no common base
Identity = Any
Send = Callable[[bytes], Awaitable[None]]

_CHUNK = 1 << 20
_NAMED_KIND = re.compile("age1[^1]+1")  # `age1pq1…`; in others, nothing but the beginning has a 1
_PROTECTED = (b"age-encryption.org/", b"-----BEGIN AGE ENCRYPTED FILE-----")


def read_recipient(text: str) -> Recipient:
    """Parse a public key of age or SSH. Raises InvalidRequest."""
    text = text.strip()
    if _NAMED_KIND.match(text):
        other = "post-quantum keys and age plugin keys are not supported. Generate a key with age-keygen, without -pq"
        raise InvalidRequest(f"must be a public key like age1… or ssh-ed25519 …: {other}")
    parse = ssh.Recipient.from_str if text.startswith("ssh-") else x25519.Recipient.from_str
    try:
        return parse(text)
    except pyrage.RecipientError as error:  # its text is left out: somebody may have taken the private key
        raise InvalidRequest(f"must be a public key like age1… or ssh-ed25519 …: {error}") from None


def read_identities(content: bytes, passphrase: str = "") -> Sequence[Identity]:
    """Parse a file with private keys, as `age-keygen` or `ssh-keygen` writes it. Raises InvalidRequest.

    It may be encrypted with a passphrase itself, as by `age -p`.
    """
    try:
        content = in_utf8(content)
        if content.startswith(_PROTECTED):
            if not passphrase:
                raise InvalidRequest(
                    "is protected by a passphrase: set -backup.passphrase-file to a file that contains the passphrase"
                )
            content = protected.decrypt(content, passphrase)
        if content.startswith(b"-----BEGIN"):
            return [ssh.Identity.from_buffer(content)]
        lines = [line.strip() for line in content.decode("utf-8-sig").splitlines()]
        found = [x25519.Identity.from_str(line) for line in lines if line and not line.startswith("#")]
    except pyrage.DecryptError:
        raise InvalidRequest(
            "can't be read with the passphrase in -backup.passphrase-file: check that the passphrase belongs to this "
            "key"
        ) from None
    except (pyrage.IdentityError, UnicodeDecodeError):
        found = []
    if not found:
        raise InvalidRequest(
            "must contain an age private key (AGE-SECRET-KEY-1…), or an SSH private key without a passphrase"
        )
    return found


class _Source:
    """What pyrage reads: the chunks in a channel."""

    def __init__(self, chunks: trio.MemoryReceiveChannel[bytes]) -> None:
        self._chunks, self._chunk = chunks, io.BytesIO()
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


class _Target:
    """What pyrage writes to: passes on large chunks, and the last one when it is flushed."""

    def __init__(self, take: Callable[[bytes], object]) -> None:
        self._take, self._chunk = take, bytearray()
        self.error: BaseException | None = None

    def write(self, data: bytes) -> int:
        self._chunk += data
        if len(self._chunk) >= _CHUNK:
            self.flush()
        return len(data)

    def flush(self) -> None:
        try:
            self._take(bytes(self._chunk))
        except BaseException as error:  # pyrage would turn it into text
            self.error = error
            raise
        self._chunk.clear()


async def encrypt(file: BinaryIO, recipients: Sequence[Recipient], produce: Callable[[Send], Awaitable[None]]) -> None:
    """Encrypt what `produce` sends, then read the file again and compare. Raises OSError, and what `produce` does.

    The file is also encrypted for a key that exists only in this process, or nobody here could read it again.
    """
    witness, digest = x25519.Identity.generate(), hashlib.sha256()
    send, receive = trio.open_memory_channel[bytes](0)
    source, target = _Source(receive), _Target(file.write)

    async def write() -> None:
        try:
            await trio.to_thread.run_sync(pyrage.encrypt_io, source, target, [*recipients, witness.to_public()])
        except (pyrage.EncryptError, OSError) as error:
            raise source.error or target.error or error from None
        target.flush()

    with lone_error():
        async with trio.open_nursery() as nursery, send:
            nursery.start_soon(write)
            await produce(send.send)
    file.flush()
    file.seek(0)
    try:
        await trio.to_thread.run_sync(_decrypt, file, [witness], digest.update)
    except BackupInvalid as error:
        raise OSError(f"the backup file can't be read back for verification: {error}") from None
    if digest.digest() != source.digest.digest():
        raise OSError(
            "the backup file differs from the data that was written: check the disk, and run the backup again"
        )


async def decrypt(file: BinaryIO, identities: Sequence[Identity], take: Send) -> None:
    """Pass on a file's content. Raises BackupInvalid, for a file that was cut off at the end, and OSError."""
    await trio.to_thread.run_sync(_decrypt, file, identities, lambda piece: trio.from_thread.run(take, piece))


def _decrypt(file: BinaryIO, identities: Sequence[Identity], take: Callable[[bytes], object]) -> None:
    target = _Target(take)
    try:
        pyrage.decrypt_io(file, target, identities)
    except pyrage.DecryptError as error:
        raise BackupInvalid(
            f"the file can't be decrypted with this private key: {error}. Use the private key that matches a public "
            "key for which the backup was encrypted"
        ) from None
    except OSError as error:
        if error.errno is not None:
            raise
        raise BackupInvalid("the backup file is damaged or truncated: use another copy") from None
    target.flush()
