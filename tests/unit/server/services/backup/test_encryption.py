"""Backup encryption in the age format, with common key types."""

from __future__ import annotations

import errno
import io
import os
from contextlib import suppress
from functools import partial
from pathlib import Path

import pyrage
import pytest
import trio
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from pyrage import x25519

from acme_manager.common.errors import BackupInvalid, InvalidRequest, StorageUnavailable
from acme_manager.server.services.backup.encryption import (
    Send,
    decrypt_to_callback,
    encrypt_and_verify,
    parse_private_keys,
    parse_recipient_key,
)
from tests.support.program import WAIT_TIMEOUT_SECONDS

PROTECTED = (Path(__file__).parents[4] / "data" / "backup-key.age").read_bytes()
TEXT = pyrage.passphrase.decrypt(PROTECTED, "pass word")
(KEY,) = parse_private_keys(TEXT)
PIECES = [os.urandom(100_000), b"", os.urandom(3_000_000), b"end"]


async def produce(send: Send) -> None:
    for piece in PIECES:
        await send(piece)


async def opened(file: io.BytesIO, content: bytes, passphrase: str = "") -> bytes:
    chunks: list[bytes] = []

    async def take(piece: bytes) -> None:
        chunks.append(piece)

    file.seek(0)
    await decrypt_to_callback(file, parse_private_keys(content, passphrase), take)
    return b"".join(chunks)


@pytest.mark.exhaustive
async def test_private_key_decrypts_the_backup() -> None:
    file = io.BytesIO()
    await encrypt_and_verify(file, [parse_recipient_key(f" {KEY.to_public()}\n")], produce)
    for content, passphrase in ((TEXT, ""), (b"\xef\xbb\xbf" + TEXT, ""), (PROTECTED, "pass word")):
        assert await opened(file, content, passphrase) == b"".join(PIECES)


async def test_ssh_key_is_supported() -> None:
    key, file = Ed25519PrivateKey.generate(), io.BytesIO()
    public = key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
    private = key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption())
    await encrypt_and_verify(file, [parse_recipient_key(f"{public} me@laptop")], produce)
    assert await opened(file, private) == b"".join(PIECES)


@pytest.mark.exhaustive
async def test_wrong_key_and_corrupt_file_are_rejected() -> None:
    file = io.BytesIO()
    await encrypt_and_verify(file, [parse_recipient_key(str(KEY.to_public()))], produce)
    with pytest.raises(BackupInvalid, match="can't be decrypted with this private key"):
        await opened(file, str(x25519.Identity.generate()).encode())
    whole = file.getvalue()
    for damaged in (whole[:-1], whole[:1_000_000], whole[:-40] + bytes([whole[-40] ^ 1]) + whole[-39:]):
        with pytest.raises(BackupInvalid, match="damaged or truncated"):
            await opened(io.BytesIO(damaged), TEXT)


async def test_storage_and_disk_errors_propagate_unchanged() -> None:
    async def fail(send: Send) -> None:
        await send(b"some")
        raise StorageUnavailable("away")

    recipients = [parse_recipient_key(str(KEY.to_public()))]
    with pytest.raises(StorageUnavailable, match="away"):
        await encrypt_and_verify(io.BytesIO(), recipients, fail)
    for size in (100, 6_000, 3_000_000):  # programs keep a little before they write it
        with suppress(OSError), Path("/dev/full").open("wb") as full:  # noqa: ASYNC230
            with pytest.raises(OSError, match="No space left") as caught:
                await encrypt_and_verify(full, recipients, partial(_repeat, size))
            assert caught.value.errno == errno.ENOSPC


async def _repeat(size: int, send: Send) -> None:
    await send(bytes(size))


async def test_encryption_can_be_cancelled() -> None:
    async def never(send: Send) -> None:
        await send(b"some")
        scope.cancel()
        await trio.sleep_forever()

    with trio.fail_after(WAIT_TIMEOUT_SECONDS), trio.CancelScope() as scope:
        await encrypt_and_verify(io.BytesIO(), [parse_recipient_key(str(KEY.to_public()))], never)
    assert scope.cancelled_caught


@pytest.mark.parametrize("text", ["", "age1x", str(KEY), "ssh-ed25519 AAAA"])
def test_invalid_public_key_is_refused_without_echoing_it(text: str) -> None:
    with pytest.raises(InvalidRequest, match="must be a public key") as caught:
        parse_recipient_key(text)
    assert not text or text not in str(caught.value)


def test_unsupported_public_key_type_is_named() -> None:
    for kind in ("pq", "yubikey"):
        with pytest.raises(InvalidRequest, match="without -pq"):
            parse_recipient_key(f"age1{kind}1044e3hfmq2tltgck54m0gnpv8rfrwkdxjgl38psnwg8zfyv4uqdu63kk0u94")


def test_invalid_private_key_is_refused() -> None:
    for content, passphrase, message in (
        (str(KEY.to_public()).encode(), "", "must contain an age private key"),
        (b"# nothing\n", "", "must contain an age private key"),
        (b"\xff\xfe", "", "must contain an age private key"),
        (b"-----BEGIN OPENSSH PRIVATE KEY-----\n", "", "must contain an age private key"),
        (PROTECTED, "", "is protected by a passphrase"),
        (PROTECTED, "wrong", "can't be read with the passphrase"),
    ):
        with pytest.raises(InvalidRequest, match=message):
            parse_private_keys(content, passphrase)
