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

from acme_manager.domain.encoding import from_base64
from acme_manager.errors import InvalidRequest
from acme_manager.util.files import in_utf8
from acme_manager.util.pki_files import PkiFile, pem_block

_CLEAN = re.compile(r"[\w+/.~-]*={0,2}", re.ASCII)
_QUOTES = "\"'`\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb"
# Base64 may end with `=`, so a variable's `=` must be followed by a value.
_LABEL = rf"(?:export[ \t]+)?[a-z_][\w-]{{0,63}}[\"']?[ \t]*[=:][ \t]*(?=[{_QUOTES}]?\w)"
_BEFORE = re.compile(rf"(?:[\s{_QUOTES}]|{_LABEL}|bearer\s+)*", re.IGNORECASE)
# A CSR that cryptography can read. It is left unchanged, because a different text would count as a different CSR.
_READABLE = re.compile(r"-----BEGIN ([A-Z ]*CERTIFICATE REQUEST)-----\s*+((?!(\r?\n)\3)[\w+/=\s])*-----END \1-----")
_CLEAN_CSR = re.compile(r"-----BEGIN ([A-Z ]*CERTIFICATE REQUEST)-----(?:\r?\n[A-Za-z0-9+/=]+)+\r?\n-----END \1-----")
_LONGEST = 4096


def unwrapped(text: str) -> str:
    """Return a secret without whitespace, invisible characters, surrounding quotes, and a leading label.

    Labels are `NAME=`, `NAME: ` and `Bearer `. Use this only for secrets that can't contain any of these, such as
    tokens.
    """
    if _CLEAN.fullmatch(text) or len(text) > _LONGEST:
        return text
    visible = "".join(character for character in text if unicodedata.category(character) != "Cf")
    return "".join(_BEFORE.sub("", visible, count=1).split()).rstrip(f",;{_QUOTES}")


def csr_as_sent(text: str) -> str:
    """Extract a PEM CSR from surrounding text, and return it in base64. Any other text is returned unchanged.

    The text may be in base64. The BEGIN and END lines may be missing, as in a base64-encoded DER file. Line breaks may
    be escaped as in JSON.
    """
    lines = text
    with suppress(ValueError):  # not base64-encoded text
        file = base64.b64decode("".join(text.split()), validate=True)
        if _READABLE.search(file.decode("latin-1")):
            return text
        lines = in_utf8(file).decode("utf-8-sig")
    if clean := _CLEAN_CSR.search(lines):
        return base64.b64encode(f"{clean[0]}\n".encode()).decode()
    csrs = PkiFile(lines.encode(errors="replace"), decrypt=False).csrs
    if csrs:
        return base64.b64encode(pem_block("CERTIFICATE REQUEST", csrs[0]).encode()).decode()
    if "-BEGIN " in text:  # PEM that is damaged, or is no CSR: parsing it names the cause
        return base64.b64encode(text.encode(errors="replace")).decode()
    return text


_SHORTEST = 16  # the length of `-BEGIN PRIVATE KEY` without spaces
_DASH = "[-\u2010-\u2015]"  # word processors turn two hyphens into a dash
_GAP = r"(?:\s|\\[nr])*"  # a line break may be lost, or escaped
_WORD = "[A-Za-z0-9+/]"


def _label(word: str) -> str:
    """Return the pattern of a PEM label, which may be broken anywhere: `-BEGIN EC PRIVATE KEY-----`."""
    kind = r"[A-Z0-9\s\\nr]{0,60}?"
    return f"{_DASH}{_GAP}{_GAP.join(word)}{kind}{_GAP.join('PRIVATEKEY')}{_GAP}(?:BLOCK)?{_DASH}{{0,5}}"


_ARMOUR = re.compile(f"{_DASH}(?:BEGIN|END)[A-Z0-9]{{0,30}}PRIVATEKEY")
_BLOCK = re.compile(rf"{_DASH}{{0,5}}{_label('BEGIN')}.*?(?:{_label('END')}\s?|(?={_DASH}{{2,5}}BEGIN)|\Z)", re.DOTALL)
_PUBLIC = re.compile(r"-----BEGIN ([A-Z ]*CERTIFICATE[A-Z ]*)-----[^-]*-----END \1-----\r?\n?")
_RUN = re.compile(f"{_WORD}(?:{_WORD}|{_GAP[:-1]})*={{0,2}}")
_SEQUENCE = re.compile(f"M(?<!{_WORD}M){_WORD}{{15}}")  # how the base64 of a DER sequence begins


def _in_base64(content: bytes) -> Iterator[str]:
    """Yield the base64 substring that this content produces at each of the three possible offsets in a file."""
    for offset in range(3):
        text = base64.b64encode(bytes(offset) + content).decode().rstrip("=")
        yield text[-(-offset * 8 // 6) : (offset + len(content)) * 8 // 6]


_MARKS = (*_in_base64(b"PRIVATE KEY"), *_in_base64("PRIVATE KEY".encode("utf-16-le").removesuffix(b"\0")))


def holds_private_key(text: str) -> bool:
    """Return whether a text contains a private key, or a part of one."""
    if len(text) < _SHORTEST:
        return False
    compact = _tight(text)
    if "PRIVATEKEY" in compact and _ARMOUR.search(compact):
        return True
    return any(marker in compact for marker in _MARKS) or any(map(_is_private, _SEQUENCE.finditer(text)))


def refuse_private_keys(value: object, where: str) -> None:
    """Raise InvalidRequest if the value of a request field, a text or a tuple of texts, contains a private key."""
    texts = value if isinstance(value, tuple) else (value,)
    if any(isinstance(text, str) and holds_private_key(text) for text in texts):
        raise InvalidRequest(
            f"invalid '{where}' parameter: it contains a private key, so the request was discarded. Send the request "
            "again without the key; for a CSR, send only the lines from BEGIN to END CERTIFICATE REQUEST. If anyone "
            "else may have seen the key, replace the key",
            where,
        )


def without_private_keys(text: str) -> str:
    """Return a text without its private keys. If they can't be isolated, only CSRs and certificates are kept."""
    if not holds_private_key(text):
        return text
    rest = _RUN.sub(_cut_in_base64, _BLOCK.sub("", text.replace("\0", "")))
    return "".join(block.group() for block in _PUBLIC.finditer(text)) if holds_private_key(rest) else rest


def _cut_in_base64(run: re.Match[str]) -> str:
    text = run.group()
    if not holds_private_key(text):
        return text
    content = from_base64(_tight(text)).decode(errors="surrogateescape")
    return base64.b64encode(without_private_keys(content).encode(errors="surrogateescape")).decode()


def _tight(text: str) -> str:
    """Return a text without spaces and line breaks, and without the zeros of UTF-16 that was read as UTF-8."""
    return "".join(text.replace("\0", "").replace("\\n", "").replace("\\r", "").split())


def _is_private(sequence: re.Match[str]) -> bool:
    """Return whether a DER sequence begins like PKCS #1, #8 or #12, or SEC 1: with a version.

    A certificate and a CSR begin with a sequence instead.
    """
    der = base64.b64decode(sequence.group())
    content = der[2 + (der[1] & 0x7F if der[1] & 0x80 else 0) :]
    return (
        der[0] == 0x30
        and content[:2] == b"\x02\x01"
        and content[2:4] in {b"\0\x30", b"\0\x02", b"\x01\x04", b"\x03\x30"}
    )
