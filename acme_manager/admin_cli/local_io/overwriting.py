"""Decides whether an output file may replace an existing file, so that a wrong file name never destroys a secret."""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Collection
from enum import Enum
from pathlib import Path
from typing import NamedTuple

from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.common.portable.text_files import decode_text

_MAX_INSPECTED_BYTES = 4 * 1024 * 1024
_PEM_PRIVATE_KEY = re.compile(rb"^(?:\xef\xbb\xbf)?[ \t]*-----BEGIN [A-Z0-9 ]*PRIVATE KEY-----\r?$", re.MULTILINE)
_DER_SEQUENCE = rb"\x30(?:[\x00-\x80]|\x81.|\x82..|\x83...)"
_PKCS12 = re.compile(_DER_SEQUENCE + rb"\x02\x01\x03\x30", re.DOTALL)
# A plain key starts with its version, and an encrypted key with the object identifier of a PKCS#5 scheme.
_DER_PRIVATE_KEY = re.compile(
    _DER_SEQUENCE + rb"(?:\x02\x01[\x00\x01]|" + _DER_SEQUENCE + rb"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x05)",
    re.DOTALL,
)
_BASE64_LINE = re.compile(rb"^(?:\xef\xbb\xbf)?[ \t]*([A-Za-z0-9+/]{32,400})={0,2}[ \t\r]*$", re.MULTILINE)
_DECODED_TOKEN = re.compile(rb"([\w-]+):[!-~]{16,}")


class SecretKind(Enum):
    """What a file contains, as messages describe it."""

    PRIVATE_KEY = "a private key"
    KEY_AND_CERTIFICATE = "a certificate with a private key"
    PKCS12 = "a PKCS#12 archive"
    TOKEN = "the secret of an API token"  # noqa: S105


class OverwriteRule(NamedTuple):
    """What an output may replace. By default, that is any file without a secret.

    A file with a secret that is not among `secret_kinds` is refused. Of any other file, a backup is kept if
    `describe_loss` returns a text for its content, such as "the secret of another token".
    """

    secret_kinds: Collection[SecretKind] = ()
    describe_loss: Callable[[bytes], str] | None = None


KEEP_ALL_SECRETS = OverwriteRule()


def check_overwrite(path: Path, rule: OverwriteRule) -> bytes:
    """Return the start of an existing file, or no bytes. Raises InvalidInput if the file must not be replaced."""
    if not path.is_file():
        return b""
    advice = "Nothing was changed. Choose another file name, or remove the file if you no longer need it."
    try:
        with path.open("rb") as file:
            content = file.read(_MAX_INSPECTED_BYTES)
    except OSError as error:
        raise InvalidInput(f"can't check whether {path} contains a secret: {error.strerror}", advice) from None
    if detect_secret(content) is None:  # binary secrets would not survive the decoding
        content = decode_text(content, errors="replace").encode()
    kind = detect_secret(content)
    if kind is not None and kind not in rule.secret_kinds:
        raise InvalidInput(f"{path} contains {kind.value}, which this command would overwrite", advice)
    return content


def detect_secret(content: bytes) -> SecretKind | None:
    """Return the kind of secret in a file's content, if there is a secret."""
    if _PEM_PRIVATE_KEY.search(content):
        return SecretKind.KEY_AND_CERTIFICATE if b"-----BEGIN CERTIFICATE-----" in content else SecretKind.PRIVATE_KEY
    if _DER_PRIVATE_KEY.match(content):
        return SecretKind.PRIVATE_KEY
    if _PKCS12.match(content):
        return SecretKind.PKCS12
    return SecretKind.TOKEN if _find_token_ids(content) else None


def build_token_rule(token_id: str | None) -> OverwriteRule:
    """Return the rule for a new secret of this token. `token_id` is None for a token that has yet to be created.

    Scripts create token after token in one file, so the secret of another token is backed up instead of refused.
    """

    def describe_loss(content: bytes) -> str:
        other_ids = sorted(_find_token_ids(content) - {token_id})
        return f"the secret of another token ({', '.join(other_ids)})" if other_ids else ""

    return OverwriteRule({SecretKind.TOKEN}, describe_loss)


def _find_token_ids(content: bytes) -> set[str]:
    """Return the IDs of the tokens whose secret, which is `ID:SECRET` in base64, is a line of the content."""
    token_ids = set()
    for line in _BASE64_LINE.findall(content):
        if len(line) % 4 == 1:  # not valid base64
            continue
        token = _DECODED_TOKEN.fullmatch(base64.b64decode(line + b"=="))
        if token:
            token_ids.add(token[1].decode())
    return token_ids
