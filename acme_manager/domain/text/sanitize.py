"""Cleans pasted secrets and CSRs of what editors, mail and shells add, and detects private keys in other fields.

A private key in a text field would be visible to all readers. Keys are detected in PEM of any kind, even with damaged
line breaks; in base64-encoded PEM, which is the format of `csr`; and without their BEGIN and END lines.
"""

from __future__ import annotations

import base64
import re
import unicodedata
from collections.abc import Iterator
from contextlib import suppress

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.portable.der_lengths import get_der_sequence_content
from acme_manager.common.portable.pki_blocks import encode_pem_block
from acme_manager.common.portable.text_files import decode_text
from acme_manager.common.util.pki_files import PkiFile
from acme_manager.domain.text.encoding import decode_base64_or_empty

_CLEAN_SECRET = re.compile(r"[\w+/.~-]*={0,2}", re.ASCII)
_QUOTES = "\"'`\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb"
# Base64 may end with `=`, so a variable's `=` must be followed by a value.
_VARIABLE_PREFIX = rf"(?:export[ \t]+)?[a-z_][\w-]{{0,63}}[\"']?[ \t]*[=:][ \t]*(?=[{_QUOTES}]?\w)"
_SECRET_PREFIX = re.compile(rf"(?:[\s{_QUOTES}]|{_VARIABLE_PREFIX}|bearer\s+)*", re.IGNORECASE)
# A CSR that cryptography can read. It is left unchanged, because a different text would count as a different CSR.
_READABLE_CSR = re.compile(r"-----BEGIN ([A-Z ]*CERTIFICATE REQUEST)-----\s*+((?!(\r?\n)\3)[\w+/=\s])*-----END \1-----")
_CLEAN_CSR = re.compile(r"-----BEGIN ([A-Z ]*CERTIFICATE REQUEST)-----(?:\r?\n[A-Za-z0-9+/=]+)+\r?\n-----END \1-----")
_MAX_SECRET_CHARACTERS = 4096


def clean_pasted_secret(text: str) -> str:
    """Return a secret without whitespace, invisible characters, surrounding quotes, and a leading label.

    Labels are `NAME=`, `NAME: ` and `Bearer `. Use this only for secrets that can't contain any of these, such as
    tokens.
    """
    if _CLEAN_SECRET.fullmatch(text) or len(text) > _MAX_SECRET_CHARACTERS:
        return text
    visible = "".join(character for character in text if unicodedata.category(character) != "Cf")
    return "".join(_SECRET_PREFIX.sub("", visible, count=1).split()).rstrip(f",;{_QUOTES}")


def normalize_pasted_csr(text: str) -> str:
    """Extract a PEM CSR from surrounding text, and return it in base64. Any other text is returned unchanged.

    The text may be in base64. The BEGIN and END lines may be missing, as in a base64-encoded DER file. Line breaks may
    be escaped as in JSON.
    """
    if not text:
        return text
    lines = text
    with suppress(ValueError):  # not base64-encoded text
        file = base64.b64decode("".join(text.split()), validate=True)
        if _READABLE_CSR.search(file.decode("latin-1")):
            return text
        lines = decode_text(file)
    if clean := _CLEAN_CSR.search(lines):
        return base64.b64encode(f"{clean[0]}\n".encode()).decode()
    csrs = PkiFile(lines.encode(errors="replace"), decrypt=False).csrs
    if csrs:
        return base64.b64encode(encode_pem_block("CERTIFICATE REQUEST", csrs[0]).encode()).decode()
    if "-BEGIN " in text:  # PEM that is damaged, or is no CSR: parsing it names the cause
        return base64.b64encode(text.encode(errors="replace")).decode()
    return text


_MIN_KEY_MARKER_CHARACTERS = 16  # the length of `-BEGIN PRIVATE KEY` without spaces
_DASH = "[-\u2010-\u2015]"  # word processors turn two hyphens into a dash
_LINE_BREAKS = r"(?:\s|\\[nr])*"  # a line break may be lost, or escaped
_BASE64_CHARACTER = "[A-Za-z0-9+/]"


def _build_key_label_regex(keyword: str) -> str:
    """Return the pattern of a PEM label, which may be broken anywhere: `-BEGIN EC PRIVATE KEY-----`."""
    kind = r"[A-Z0-9\s\\nr]{0,60}?"
    label = f"{_LINE_BREAKS.join(keyword)}{kind}{_LINE_BREAKS.join('PRIVATEKEY')}"
    return f"{_DASH}{_LINE_BREAKS}{label}{_LINE_BREAKS}(?:BLOCK)?{_DASH}{{0,5}}"


_PRIVATE_KEY_MARKER = re.compile(f"{_DASH}(?:BEGIN|END)[A-Z0-9]{{0,30}}PRIVATEKEY")
_PRIVATE_KEY_BLOCK = re.compile(
    rf"{_DASH}{{0,5}}{_build_key_label_regex('BEGIN')}.*?(?:{_build_key_label_regex('END')}\s?|(?={_DASH}{{2,5}}BEGIN)|\Z)",
    re.DOTALL,
)
_CERTIFICATE_OR_CSR_BLOCK = re.compile(r"-----BEGIN ([A-Z ]*CERTIFICATE[A-Z ]*)-----[^-]*-----END \1-----\r?\n?")
_BASE64_RUN = re.compile(f"{_BASE64_CHARACTER}(?:{_BASE64_CHARACTER}|{_LINE_BREAKS[:-1]})*={{0,2}}")
# Matches how the base64 of a DER sequence begins.
_BASE64_DER_SEQUENCE = re.compile(f"M(?<!{_BASE64_CHARACTER}M){_BASE64_CHARACTER}{{15}}")


def _iter_base64_alignments(content: bytes) -> Iterator[str]:
    """Yield the base64 substring that this content produces at each of the three possible offsets in a file."""
    for offset in range(3):
        text = base64.b64encode(bytes(offset) + content).decode().rstrip("=")
        yield text[-(-offset * 8 // 6) : (offset + len(content)) * 8 // 6]


_BASE64_KEY_MARKERS = (
    *_iter_base64_alignments(b"PRIVATE KEY"),
    *_iter_base64_alignments("PRIVATE KEY".encode("utf-16-le").removesuffix(b"\0")),
)


def contains_private_key(text: str) -> bool:
    """Return whether a text contains a private key, or a part of one."""
    if len(text) < _MIN_KEY_MARKER_CHARACTERS:
        return False
    compact = _remove_whitespace(text)
    if "PRIVATEKEY" in compact and _PRIVATE_KEY_MARKER.search(compact):
        return True
    return any(marker in compact for marker in _BASE64_KEY_MARKERS) or any(
        map(_is_private_key_der, _BASE64_DER_SEQUENCE.finditer(text))
    )


def refuse_private_keys(value: object, field: str) -> None:
    """Raise InvalidRequest if the value of a request field, a text or a tuple of texts, contains a private key."""
    texts = value if isinstance(value, tuple) else (value,)
    if any(isinstance(text, str) and contains_private_key(text) for text in texts):
        raise InvalidRequest(
            f"invalid '{field}' parameter: it contains a private key, so the request was discarded. Send the request "
            "again without the key; for a CSR, send only the lines from BEGIN to END CERTIFICATE REQUEST. If anyone "
            "else may have seen the key, replace the key",
            field,
        )


def remove_private_keys(text: str) -> str:
    """Return a text without its private keys. If they can't be isolated, only CSRs and certificates are kept."""
    if not contains_private_key(text):
        return text
    rest = _BASE64_RUN.sub(_remove_keys_from_base64_run, _PRIVATE_KEY_BLOCK.sub("", text.replace("\0", "")))
    return (
        "".join(block.group() for block in _CERTIFICATE_OR_CSR_BLOCK.finditer(text))
        if contains_private_key(rest)
        else rest
    )


def _remove_keys_from_base64_run(run: re.Match[str]) -> str:
    text = run.group()
    if not contains_private_key(text):
        return text
    content = decode_base64_or_empty(_remove_whitespace(text)).decode(errors="surrogateescape")
    return base64.b64encode(remove_private_keys(content).encode(errors="surrogateescape")).decode()


def _remove_whitespace(text: str) -> str:
    """Return a text without spaces and line breaks, and without the zeros of UTF-16 that was read as UTF-8."""
    return "".join(text.replace("\0", "").replace("\\n", "").replace("\\r", "").split())


def _is_private_key_der(sequence: re.Match[str]) -> bool:
    """Return whether a DER sequence begins like PKCS #1, #8 or #12, or SEC 1: with a version.

    A certificate and a CSR begin with a sequence instead.
    """
    content = get_der_sequence_content(base64.b64decode(sequence.group()))
    return content[:2] == b"\x02\x01" and content[2:4] in {b"\0\x30", b"\0\x02", b"\x01\x04", b"\x03\x30"}
