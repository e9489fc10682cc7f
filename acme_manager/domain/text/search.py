"""Parses search queries: words, URLs, and serial numbers or fingerprints in any notation."""

from __future__ import annotations

import ipaddress
import re
import string
from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress

import msgspec

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.portable.key_types import KEY_TYPE_PATTERN, recognize_key_type
from acme_manager.domain.certificates.names import (
    clean_pasted_name,
    fold_for_search,
    normalize_for_search,
    normalize_name,
)
from acme_manager.domain.certificates.serials import normalize_serial
from acme_manager.domain.certificates.wildcards import get_covering_wildcard
from acme_manager.domain.limits.sizes import MAX_SEARCH_WORDS, MAX_TEXT_BYTES, count_utf8_bytes

_NUMBER_LABEL = re.compile(
    r"(?<!\w)(?:serial(?:[ _]?number)?|(?:sha-?(?:1|256) )?(?:finger|thumb)print|sha-?(?:1|256)"
    r"|cert hash\(sha(?:1|256)\))\s*(?:[:=]\s*)?"
    r"(?=(?:0x)?[0-9a-f]{2}[: ]?[0-9a-f]{2}|\d+\s*\(0x|(?:\d+|[0-9a-f]{2})\s*$)"
)
"""The label that OpenSSL, browsers and Windows show before a serial number or fingerprint."""
_SUBJECT_COMMON_NAME = re.compile(r"(?<!\w)cn\s*=\s*([^\s,/+]+)")
"""The common name in a pasted subject. Other attributes are ignored."""
_CERTIFICATE_KEY = re.compile(r"(?<!\S)[^\s/.:=]+(?:/[^\s/]+){1,2}(?!\S)")  # as in the audit log: owner/issuer/domain
_SPACED_HEX_PAIRS = re.compile(r"(?<!\w)[0-9a-f]{2}(?:[\s-][0-9a-f]{2}){7,}(?!\w)")
_HEX = re.compile(r"0x[0-9a-f]+|[0-9a-f]{2}(?::[0-9a-f]{2})+|0[0-9a-f]{15,}")
_DECIMAL = re.compile(r"\d{30,49}")  # so many digits are hardly hexadecimal; serial numbers have up to 20 bytes
_HOST_WITH_PORT_OR_PATH = re.compile(r"([^/:]+\.[^/:]+)(?::\d+)?(?:/.*)?")
_IPV6_WITH_PORT = re.compile(r"\[([0-9a-f:.]+)\]:\d+")
_WORD = re.compile(rf"(?:{KEY_TYPE_PATTERN})(?!\S)|\S+")  # a key type, such as "rsa 2048", is one word
_INVISIBLE_MARKS = re.compile(r"[\u200b\u200e\u200f\u202a-\u202e\ufeff]")  # Windows copies one with each thumbprint
_WHOLE_NUMBER = re.compile(r"(?:0x)?[0-9a-f]+|[0-9a-f]{2}(?:[\s:-]+[0-9a-f]{2})+")
_DECIMAL_AND_HEX = re.compile(r"\d+\s*\((0x[0-9a-f]+)\)")  # how OpenSSL prints a short serial number
_DNS_NAME = re.compile(r"(?:[\w-]+\.)+[\w-]+")
_MIN_UNLABELED_NUMBER_CHARACTERS = 8  # a shorter text, such as `db01`, is more likely a word
_MIN_UNIQUE_HEX_DIGITS = 16
_MIN_FINGERPRINT_HEX_DIGITS = 36  # SHA-1 has 40, of which the leading zeros are removed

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


class GlobalQuery(msgspec.Struct, frozen=True, kw_only=True):
    """A search text, and what the text can stand for."""

    text: str  # of a URL, only the host
    terms: SearchTerms
    identifiers: AbstractSet[str]  # see `parse_pasted_identifiers`
    dns_name: str  # as in certificates; empty unless the whole text is a DNS name, an endpoint or a URL
    is_short_serial: bool = False  # such as `serial=4D`, whose digits are part of many longer numbers

    @property
    def may_be_fingerprint(self) -> bool:
        """Whether the text is a number that is long enough for a fingerprint."""
        return any(len(identifier) >= _MIN_FINGERPRINT_HEX_DIGITS for identifier in self.identifiers)


def parse_global_query(text: str) -> GlobalQuery:
    """Parse a search for words, a name or a number. Raises the errors of `parse_search_terms`."""
    terms = parse_search_terms(text)
    identifiers = parse_pasted_identifiers(text)
    is_short = any(len(identifier) < _MIN_UNLABELED_NUMBER_CHARACTERS for identifier in identifiers)
    if is_short and not set(text) <= set(string.hexdigits):
        return GlobalQuery(
            text=text, terms=[[text.casefold()]], identifiers=identifiers, dns_name="", is_short_serial=True
        )
    site = _HOST_WITH_PORT_OR_PATH.fullmatch(clean_pasted_name(terms[0][0])) if len(terms) == 1 else None
    dns_name = normalize_name(site[1]) if site and _DNS_NAME.fullmatch(site[1]) else ""
    if dns_name and "://" in text:
        return parse_global_query(dns_name)
    return GlobalQuery(text=text, terms=terms, identifiers=identifiers, dns_name=dns_name)


def parse_pasted_identifiers(text: str) -> AbstractSet[str]:
    """Return the serial numbers or fingerprints that a whole text can stand for, in hex without leading zeros.

    Digits alone can be hexadecimal or decimal. The result is empty for any other text than one number.
    """
    return frozenset(_list_number_readings(text))


def _list_number_readings(text: str) -> Sequence[str]:
    """Return a pasted number read as hexadecimal and then, if plausible, as decimal. Both results are in hex."""
    if len(text) > MAX_TEXT_BYTES:
        return []
    unlabeled, label_count = _NUMBER_LABEL.subn("", _fold_pasted_text(text))
    number = unlabeled.strip().strip("'\"")
    both_notations = _DECIMAL_AND_HEX.fullmatch(number)
    if both_notations:
        number = both_notations[1]
    is_marked = label_count or number.startswith("0x") or ":" in number
    if not _WHOLE_NUMBER.fullmatch(number) or not (is_marked or len(number) >= _MIN_UNLABELED_NUMBER_CHARACTERS):
        return []
    readings: list[str] = [normalize_serial(re.sub(r"[\s-]", "", number))]
    if _DECIMAL.fullmatch(number):
        readings.append(f"{int(number):x}")
    return [reading for reading in readings if reading]


def list_serial_readings(text: str) -> Sequence[str]:
    """Return the numbers, in the stored form, that the text of a serial number field can stand for.

    The hexadecimal reading is first. A decimal reading follows for 30 to 49 digits without a leading zero. Unlike in a
    search, a number may be short or grouped irregularly, and a labeled fingerprint has no reading.
    """
    folded = _fold_pasted_text(text).strip()
    if any(not label.startswith("serial") for label in _NUMBER_LABEL.findall(folded)):
        return []
    readings = _list_number_readings(folded)
    if folded.startswith(("0", "serial=")):  # `openssl x509 -serial` prints hex
        readings = readings[:1]
    digits = normalize_serial(folded.removeprefix("serial=").replace("-", ""))
    if not readings and digits and set(digits) <= set(string.hexdigits):
        return [digits]
    return readings


def parse_pasted_host_names(text: str) -> AbstractSet[str]:
    """Return the spellings of the one DNS name or IP address in a text such as a URL, an endpoint or a subject."""
    try:
        query = parse_global_query(text)
    except InvalidRequest:
        return frozenset()
    if query.dns_name:
        return {query.dns_name}
    return set(query.terms[0]) if len(query.terms) == 1 else frozenset()


def is_unique_identifier(identifiers: AbstractSet[str]) -> bool:
    """Return True if a pasted number is too long for two CAs to have assigned it."""
    return any(len(identifier) >= _MIN_UNIQUE_HEX_DIGITS for identifier in identifiers)


def _fold_pasted_text(text: str) -> str:
    return _INVISIBLE_MARKS.sub("", fold_for_search(text))


def _split_words(text: str) -> list[str]:
    query = _NUMBER_LABEL.sub("", _fold_pasted_text(text))
    if subject := _SUBJECT_COMMON_NAME.search(query):
        query = subject[1]
    query = _CERTIFICATE_KEY.sub(lambda match: match[0].replace("/", " "), query)
    query = _SPACED_HEX_PAIRS.sub(lambda match: re.sub(r"[\s-]", "", match[0]), query)
    return _WORD.findall(query)


def parse_pasted_serial(text: str) -> str:
    """Convert a serial number, also an item of a pasted list, to the stored form. Prefers the decimal reading."""
    if len(text) > MAX_TEXT_BYTES:  # no notation is this long
        return normalize_serial(text)
    words = _split_words(text.rpartition("(")[2].strip(" \t[])*-"))  # OpenSSL writes short ones twice: 10 (0xa)
    number = clean_pasted_name(words[0].strip(",;")) if len(words) == 1 else text
    readings = list_serial_readings(number)
    return readings[-1] if readings else normalize_serial(number)


def matches_search_terms(terms: SearchTerms, text: str, hidden_text: str = "") -> bool:
    """Return True if a spelling of every term is in a text, or in the result of `build_hidden_search_text`."""
    return all(
        any(spelling in text or (hidden_text and to_hidden_spelling(spelling) in hidden_text) for spelling in spellings)
        for spellings in terms
    )


def build_hidden_search_text(values: Iterable[str]) -> str:
    """Return the search text for values that nobody has named, such as serial numbers, fingerprints and key types."""
    return normalize_for_search(f" {' '.join(values)} ")


def to_hidden_spelling(spelling: str) -> str:
    """Return what to look for in a hidden search text, where a short word must be a whole value.

    `db1` is part of many fingerprints, and `ec2` of a key type. A user who selects all results expects neither.
    """
    return spelling if len(spelling) >= _MIN_UNLABELED_NUMBER_CHARACTERS else f" {spelling} "


def _list_search_spellings(word: str) -> Sequence[str]:
    key_type = recognize_key_type(word)
    if key_type:
        return [*dict.fromkeys((word, key_type))]
    name = clean_pasted_name(word.strip(",;"))
    if endpoint := _IPV6_WITH_PORT.fullmatch(name):
        name = endpoint[1]
    spellings = [word]
    if _HEX.fullmatch(name):  # eight pairs could be an IPv6 address, too, which is written without zeros
        return [*dict.fromkeys((word, normalize_serial(name)))]
    if _DECIMAL.fullmatch(name):
        spellings.append(f"{int(name):x}")
    elif site := _HOST_WITH_PORT_OR_PATH.fullmatch(name):
        spellings.append(site[1])
        if "://" in word:  # a URL also finds the wildcard certificate that may be served there
            spellings.append(get_covering_wildcard(site[1]))
    else:
        spellings.append(name)
    with suppress(ValueError):
        spellings.append(str(ipaddress.ip_address(name)))
    return [*dict.fromkeys(spellings)]
