"""What people type and paste into a search: words, addresses of sites, and numbers of certificates in any form."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sequence
from contextlib import suppress
from unicodedata import normalize

from acme_manager.domain.bulk_operation import plain_serial
from acme_manager.domain.names import bare_name

_LABEL = re.compile(
    r"(?<!\w)(?:serial(?:[ _]?number)?|(?:sha-?(?:1|256) )?(?:finger|thumb)print|sha-?(?:1|256))\s*[:=]?\s*"
    r"(?=(?:0x)?[0-9a-f]{2}[: ]?[0-9a-f]{2}|\d+\s*(?:\(0x|$))"
)
"""What OpenSSL, browsers and Windows show before a number."""
_SUBJECT = re.compile(r"(?<!\w)cn\s*=\s*([^\s,/+]+)")
"""A name in the subject that they show, whatever else that has."""
_IDENTITY = re.compile(r"(?<!\S)[^\s/.:=]+(?:/[^\s/]+){1,2}(?!\S)")  # as in the audit log: owner/issuer/domain
_IN_PAIRS = re.compile(r"(?<!\w)[0-9a-f]{2}(?:[\s-][0-9a-f]{2}){7,}(?!\w)")
_HEX = re.compile(r"0x[0-9a-f]+|[0-9a-f]{2}(?::[0-9a-f]{2})+|0[0-9a-f]{15,}")
_DECIMAL = re.compile(r"\d{30,49}")  # so many digits are hardly hexadecimal; serial numbers have up to 20 bytes
_SITE = re.compile(r"([^/:]+\.[^/:]+)(?::\d+)?(?:/.*)?")

Words = Sequence[Sequence[str]]
"""For each word that has to be there, the ways in which it may be written."""


def words_in(text: str) -> Words:
    """Return what to look for in texts that went through `searchable`."""
    plain = _LABEL.sub("", normalize("NFC", text).casefold())
    if subject := _SUBJECT.search(plain):
        plain = subject[1]
    plain = _IDENTITY.sub(lambda one: one[0].replace("/", " "), plain)
    return [_spellings(word) for word in _IN_PAIRS.sub(lambda one: re.sub(r"[\s-]", "", one[0]), plain).split()]


def typed_serial(text: str) -> str:
    """Return a serial number as in our records, from whatever people have copied it."""
    words = words_in(text.rpartition("(")[2].strip(" \t[])*-"))  # OpenSSL writes short ones twice: 10 (0xa)
    return plain_serial(words[0][-1] if len(words) == 1 else text)


def fits(words: Words, text: str) -> bool:
    """Return whether a text has all of these words."""
    return all(any(one in text for one in spellings) for spellings in words)


def _spellings(word: str) -> Sequence[str]:
    name = bare_name(word.strip(",;"))
    found = [word]
    if _HEX.fullmatch(name):  # eight pairs could be an IPv6 address, too, which is written without zeros
        return [*dict.fromkeys((word, plain_serial(name)))]
    if _DECIMAL.fullmatch(name):
        found.append(f"{int(name):x}")
    elif site := _SITE.fullmatch(name):
        found.append(site[1])
        if "://" in word:  # somebody looks for the certificate that is served there
            found.append(f"*.{site[1].partition('.')[2]}")
    else:
        found.append(name)
    with suppress(ValueError):
        found.append(str(ipaddress.ip_address(name)))
    return [*dict.fromkeys(found)]
