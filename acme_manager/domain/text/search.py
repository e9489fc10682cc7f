"""Parses search queries: words, URLs, and serial numbers or fingerprints in any notation."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sequence
from contextlib import suppress
from unicodedata import normalize

from acme_manager.domain.bulk_operations.operation import normalize_serial
from acme_manager.domain.certificates.key_labels import KEY_TYPE_PATTERN, normalize_key_type
from acme_manager.domain.certificates.names import clean_pasted_name
from acme_manager.domain.limits.sizes import MAX_SEARCH_WORDS, MAX_TEXT_BYTES, count_utf8_bytes
from acme_manager.errors import InvalidRequest

_NUMBER_LABEL = re.compile(
    r"(?<!\w)(?:serial(?:[ _]?number)?|(?:sha-?(?:1|256) )?(?:finger|thumb)print|sha-?(?:1|256))\s*(?:[:=]\s*)?"
    r"(?=(?:0x)?[0-9a-f]{2}[: ]?[0-9a-f]{2}|\d+\s*(?:\(0x|$))"
)
"""The label that OpenSSL, browsers and Windows show before a serial number or fingerprint."""
_SUBJECT_COMMON_NAME = re.compile(r"(?<!\w)cn\s*=\s*([^\s,/+]+)")
"""The common name in a pasted subject. Other attributes are ignored."""
_CERTIFICATE_KEY = re.compile(r"(?<!\S)[^\s/.:=]+(?:/[^\s/]+){1,2}(?!\S)")  # as in the audit log: owner/issuer/domain
_SPACED_HEX_PAIRS = re.compile(r"(?<!\w)[0-9a-f]{2}(?:[\s-][0-9a-f]{2}){7,}(?!\w)")
_HEX = re.compile(r"0x[0-9a-f]+|[0-9a-f]{2}(?::[0-9a-f]{2})+|0[0-9a-f]{15,}")
_DECIMAL = re.compile(r"\d{30,49}")  # so many digits are hardly hexadecimal; serial numbers have up to 20 bytes
_HOST_WITH_PORT_OR_PATH = re.compile(r"([^/:]+\.[^/:]+)(?::\d+)?(?:/.*)?")
_WORD = re.compile(rf"(?:{KEY_TYPE_PATTERN})(?!\S)|\S+")  # a key type, such as "rsa 2048", is one word

SearchTerms = Sequence[Sequence[str]]
"""The alternative spellings of each word that a result must contain."""


def parse_search_terms(text: str) -> SearchTerms:
    """Return the terms to look for in texts that went through `normalize_for_search`.

    Raises InvalidRequest if the search is too long, or has too many different words.
    """
    size = count_utf8_bytes(text)
    if size > MAX_TEXT_BYTES:
        raise InvalidRequest(f"the search has {size} bytes; at most {MAX_TEXT_BYTES} are allowed", "q")
    words = dict.fromkeys(_split_words(text))
    if len(words) > MAX_SEARCH_WORDS:
        raise InvalidRequest(f"the search has {len(words)} words; at most {MAX_SEARCH_WORDS} are allowed", "q")
    return [_list_search_spellings(word) for word in words]


def _split_words(text: str) -> list[str]:
    query = _NUMBER_LABEL.sub("", normalize("NFC", text).casefold())
    if subject := _SUBJECT_COMMON_NAME.search(query):
        query = subject[1]
    query = _CERTIFICATE_KEY.sub(lambda match: match[0].replace("/", " "), query)
    query = _SPACED_HEX_PAIRS.sub(lambda match: re.sub(r"[\s-]", "", match[0]), query)
    return _WORD.findall(query)


def parse_pasted_serial(text: str) -> str:
    """Convert a pasted serial number in any notation to the stored form."""
    if len(text) > MAX_TEXT_BYTES:  # no notation is this long
        return normalize_serial(text)
    words = _split_words(text.rpartition("(")[2].strip(" \t[])*-"))  # OpenSSL writes short ones twice: 10 (0xa)
    return normalize_serial(_list_search_spellings(words[0])[-1] if len(words) == 1 else text)


def matches_search_terms(terms: SearchTerms, text: str) -> bool:
    """Return True if a text contains a spelling of every term."""
    return all(any(spelling in text for spelling in spellings) for spellings in terms)


def _list_search_spellings(word: str) -> Sequence[str]:
    key_type = normalize_key_type(word)
    if key_type:
        return [*dict.fromkeys((word, key_type))]
    name = clean_pasted_name(word.strip(",;"))
    spellings = [word]
    if _HEX.fullmatch(name):  # eight pairs could be an IPv6 address, too, which is written without zeros
        return [*dict.fromkeys((word, normalize_serial(name)))]
    if _DECIMAL.fullmatch(name):
        spellings.append(f"{int(name):x}")
    elif site := _HOST_WITH_PORT_OR_PATH.fullmatch(name):
        spellings.append(site[1])
        if "://" in word:  # a URL also finds the wildcard certificate that may be served there
            spellings.append(f"*.{site[1].partition('.')[2]}")
    else:
        spellings.append(name)
    with suppress(ValueError):
        spellings.append(str(ipaddress.ip_address(name)))
    return [*dict.fromkeys(spellings)]
