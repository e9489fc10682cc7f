"""Domain names, wildcards, IP addresses, Unicode names and SPIFFE IDs, each with a single spelling.

Names are compared, sorted and stored in the form that a CA sees: lower case, A-labels (RFC 5891, mapped by UTS 46), and
the canonical text of an IP address (RFC 5952, RFC 8738).

All user input goes through `clean_pasted_name` or `clean_pasted_names` first. CSRs, certificates and stored records
don't: there, a name that needs cleaning is an error.
"""

from __future__ import annotations

import enum
import functools
import ipaddress
import re
import unicodedata
from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from contextlib import suppress
from urllib.parse import quote

import attrs
import idna
from publicsuffixlist import PublicSuffixList

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.limits.sizes import MAX_NAMES_BYTES, MAX_NAMES_PER_CERTIFICATE, truncate_text
from acme_manager.domain.text.comma_lists import split_comma_list

# Host names can't have underscores, but private CAs issue for them and the Go original accepted them.
_LABEL = re.compile(r"[a-z0-9_](?:[a-z0-9_-]*[a-z0-9_])?", re.IGNORECASE)
# The fast path for most names: the last label starts with a letter, so the name is not an IP address.
_PLAIN_DOMAIN = re.compile(
    r"(?:\*\.)?(?:[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?\.)*[a-z](?:[a-z0-9_-]{0,61}[a-z0-9_])?",
    re.ASCII | re.IGNORECASE,
)
_A_LABEL = re.compile(r"\bxn--[a-z0-9-]+")
_SEPARATORS = re.compile(r"[\s,;\u3001\uff0c\uff1b]+")  # the last three are Chinese and Japanese commas and semicolons
_SURROUNDING_CHARACTERS = (
    "\"'`<>\u00ab\u00b4\u00bb\u2018\u2019\u201a\u201b\u201c\u201d\u201e\u201f\u2039\u203a\u200b\u200e\u200f\u2060\ufeff"
)
"""Quotes of all kinds, and invisible characters."""
_SAN_TYPE_PREFIX = re.compile(
    r"(?<![^\s,;])(?:(?:DNS|IP)(?:[ -][^\W\d_]+)?[:=]|[^\W\d_]+ (?:DNS|IP)=)(?!\d+(?![\w.:]))\s*", re.IGNORECASE
)
"""The prefix that OpenSSL and Windows (localized) print before each name of a certificate."""
_LIST_BULLET = re.compile(r"^[^\S\n]*(?:\d{1,4}[.)]|[*\u2022\u2013-])[^\S\n]+(?=\S)", re.MULTILINE)
"""The bullet or number at the start of a list item."""
_URL = re.compile(
    r"[a-z][a-z0-9+.-]*://(?:[^/?#@]*@)?(\[[^]/?#]*\]|[^:/?#]*)(?::\d*)?(?:[/?#].*)?", re.IGNORECASE | re.DOTALL
)
SPIFFE_SCHEME = "spiffe://"
_SPIFFE_ID = re.compile(rf"{SPIFFE_SCHEME}[a-z0-9._-]{{1,255}}(?:/(?!\.\.?(?:/|\Z))[A-Za-z0-9._-]+)+")
_DOTS = (".", "\u3002", "\uff0e", "\uff61")  # the others are what Chinese and Japanese keyboards type
_PORT_OR_PATH = re.compile(r":\d+(?:/.*)?\Z|/.*\Z", re.DOTALL)
_MAX_NAME_CHARACTERS = 253
_MAX_URI_CHARACTERS = 2048
_MAX_INPUT_CHARACTERS = 4 * _MAX_NAME_CHARACTERS  # before normalization, which can shorten a name


class IdentifierType(enum.StrEnum):
    """Identifier types (RFC 8555 section 9.7.7)."""

    DNS = "dns"
    IP = "ip"
    URI = "uri"  # no ACME CA certifies these


@attrs.frozen(order=True)
class Identifier:
    """A name to be certified. `value` is the spelling that is sent to the CA."""

    type: IdentifierType
    value: str

    @property
    def wildcard(self) -> bool:
        """Whether the name covers every name one label below."""
        return self.value.startswith("*.")

    @property
    def base(self) -> str:
        """The name without a leading wildcard, which is what the CA validates (RFC 8555 section 7.1.3)."""
        return self.value.removeprefix("*.")

    def __str__(self) -> str:
        return self.value


def clean_pasted_name(text: str) -> str:
    """Strip whitespace, quotes, a final dot and URL parts from a name that a user has typed or pasted.

    A name that `parse_identifier` accepts is returned unchanged.
    """
    if is_plain_ascii_domain(text) or len(text) > MAX_NAMES_BYTES:
        return text
    text = _SAN_TYPE_PREFIX.sub("", text.strip().strip(_SURROUNDING_CHARACTERS).strip())
    if text.lower().startswith(SPIFFE_SCHEME):  # not a URL to take the host name from
        return text
    if url := _URL.fullmatch(text):
        text = url[1]
    if text.startswith("[") and text.endswith("]") and text.count(":") > 1:  # an IPv6 address, as in URLs
        text = text[1:-1]
    return text[:-1] if text.endswith(_DOTS) and not text[:-1].endswith(("*", *_DOTS)) else text


def clean_pasted_names(text: str) -> str:
    """Convert a list of names with any separators to a comma-separated list, cleaning each name."""
    if len(text) > MAX_NAMES_BYTES:  # validation will refuse the text
        return text
    parts = [part for part in _SEPARATORS.split(_SAN_TYPE_PREFIX.sub(" ", _LIST_BULLET.sub("", text))) if part]
    if len(parts) > MAX_NAMES_PER_CERTIFICATE:  # validation will refuse this many names
        return ",".join(parts)
    return ",".join(filter(None, map(clean_pasted_name, parts)))


def clean_pasted_patterns(texts: Iterable[str]) -> tuple[str, ...]:
    """Apply `clean_pasted_name` to each name or name pattern."""
    return tuple(map(clean_pasted_name, texts))


def parse_identifier(text: str, field: str = "domain") -> Identifier:
    """Parse a name: ASCII, Unicode, with a leading `*.`, or an IP address.

    Raises InvalidRequest; `field` is the request field that the text came from.
    """
    if is_plain_ascii_domain(text):
        return Identifier(IdentifierType.DNS, text.lower())
    try:
        return _parse_non_plain_identifier(text)
    except ValueError as error:
        raise InvalidRequest(f"invalid '{field}' parameter: {error}", field) from error


def is_spiffe_id(text: str) -> bool:
    """Return True if a text is a well-formed SPIFFE ID."""
    return _SPIFFE_ID.fullmatch(text) is not None


def derive_certificate_name(domain: str) -> str:
    """Return a certificate name for a SPIFFE ID, such as `example.com-payments`. Empty for any other primary name.

    A certificate without a name is stored under its primary name, which therefore can't contain slashes.
    """
    if not is_spiffe_id(domain):
        return ""
    return re.sub(r"/|\.{2,}", "-", domain.removeprefix(SPIFFE_SCHEME))


def quote_domain_for_api_path(domain: str) -> str:
    """Return a primary name as a segment of an API path.

    No route matches the slashes of a SPIFFE ID, even escaped. The API finds such a certificate by the query parameter
    `name`, so a placeholder is enough.
    """
    return "-" if is_spiffe_id(domain) else quote(domain, safe="")


def normalize_name(name: str) -> str:
    """Return a name in the spelling of stored records. An invalid name is returned unchanged."""
    try:
        return parse_identifier(name).value
    except InvalidRequest:
        return name


def is_plain_ascii_domain(text: str) -> bool:
    """Return True if a text is certainly a valid ASCII domain name, as most names are."""
    return len(text) <= _MAX_NAME_CHARACTERS and _PLAIN_DOMAIN.fullmatch(text) is not None


@functools.lru_cache(maxsize=8192)
def _parse_non_plain_identifier(text: str) -> Identifier:
    """Parse a name on the slow path. Results are cached, because the names of a request are parsed repeatedly."""
    if text.lower().startswith(SPIFFE_SCHEME):
        if len(text) > _MAX_URI_CHARACTERS or not _SPIFFE_ID.fullmatch(text):
            raise ValueError(
                f'"{truncate_text(text, _MAX_NAME_CHARACTERS)}" is not a valid SPIFFE ID, '
                f"like {SPIFFE_SCHEME}example.com/payments"
            )
        return Identifier(IdentifierType.URI, text)
    if len(text) <= _MAX_INPUT_CHARACTERS and "%" not in text:  # `%` names a network interface of one host
        with suppress(ValueError):
            return Identifier(IdentifierType.IP, str(ipaddress.ip_address(text)))
    return Identifier(IdentifierType.DNS, _domain_to_ascii(text))


@functools.lru_cache(maxsize=16)
def parse_san(text: str) -> tuple[Identifier, ...]:
    """Parse a comma-separated list of additional names. Spaces around names are ignored, as are duplicates.

    Results are cached, because the list of a request may be long, and is parsed repeatedly.
    """
    return tuple(dict.fromkeys(parse_identifier(part, "san") for part in split_comma_list(text)))


def parse_san_leniently(san: str) -> frozenset[str]:
    """Return the names in a list: normalized if all are valid, otherwise as written."""
    try:
        return frozenset(identifier.value for identifier in parse_san(san))
    except InvalidRequest:
        return frozenset(split_comma_list(san))


def is_single_dns_name(text: str) -> bool:
    """Return True for a DNS name in its normal spelling, and False for a wildcard, an address or anything else."""
    try:
        identifier = parse_identifier(text)
    except InvalidRequest:
        return False
    return identifier.type is IdentifierType.DNS and not identifier.wildcard and identifier.value == text


def collect_certificate_names(domain: str, san: str) -> AbstractSet[str]:
    """Return all names of a certificate as strings, fast enough to search thousands of certificates."""
    text = f"{domain},{san}"
    if not text.isascii():
        return parse_san_leniently(text)
    return set(split_comma_list(text.lower()))


def _domain_to_ascii(text: str) -> str:
    """Return the A-labels of a name, in lower case. Raises ValueError."""
    wildcard_prefix = "*." if text.startswith("*.") else ""
    rest = text.removeprefix(wildcard_prefix)
    if not rest.isascii() and len(text) <= _MAX_INPUT_CHARACTERS:
        try:
            rest = _encode_idna_name(rest)
        except (idna.IDNAError, UnicodeError) as error:
            advice = _suggest_domain_fix(text)
            raise ValueError(f'domain "{text}" is not a valid internationalized name: {advice or error}') from error
    syntax_error = _find_domain_syntax_error(text, wildcard_prefix, rest)
    if syntax_error:
        raise ValueError(syntax_error)
    return (wildcard_prefix + rest).lower()


def _encode_idna_name(name: str) -> str:
    """Return a name in ASCII. IDNA 2008 has no emoji, but registries sell such names, and browsers open them.

    Raises IDNAError.
    """
    return ".".join(map(_encode_idna_label, idna.uts46_remap(name).split(".")))


def _encode_idna_label(label: str) -> str:
    without_symbols = "".join(character for character in label if unicodedata.category(character) != "So")
    encoded = idna.encode(without_symbols).decode() if without_symbols else ""
    return encoded if without_symbols == label else f"xn--{label.encode('punycode').decode()}"


def _find_domain_syntax_error(text: str, wildcard_prefix: str, base_name: str) -> str:
    """Return the error in the Go original's wording, since scripts search for it; empty if there is none."""
    if not text:
        return "domain is empty"
    if len(wildcard_prefix + base_name) > _MAX_NAME_CHARACTERS:
        excerpt = truncate_text(text, _MAX_INPUT_CHARACTERS)
        return f'domain "{excerpt}" exceeds maximum length of {_MAX_NAME_CHARACTERS} characters'
    if "*" in base_name:
        return f'domain "{text}" has a wildcard label in a non-leading position'
    for label in base_name.split("."):
        if not label:
            return f'domain "{text}" contains an empty label'
        if len(label) > 63:
            return f'domain "{text}" has a label longer than 63 characters'
        if not _LABEL.fullmatch(label):
            advice = (
                _suggest_domain_fix(text)
                or "only letters, digits, '_' and '-' are allowed, and '-' not at the start or end"
            )
            return f'domain "{text}" contains an invalid label "{label}": {advice}'
    return ""


def _suggest_domain_fix(text: str) -> str:
    """Return advice for a common mistake in a domain name; empty if the text has no such mistake."""
    if _SEPARATORS.search(text):
        return "enter a single domain name"
    if "@" in text:
        return "enter a domain name, not an e-mail address"
    suffix = _PORT_OR_PATH.search(text)
    return f'leave out "{suffix[0]}"' if suffix else ""


def domain_to_file_name(domain: str) -> str:
    """Return the spelling for file names: `*` and `:` are special to shells and file systems."""
    return domain.replace("*", "_").replace(":", "-")


def domain_to_unicode(name: str) -> str:
    """Return a name in Unicode, `müller.example` for `xn--mller-kva.example`; labels that can't be decoded stay."""
    return ".".join(map(_decode_idna_label, name.split("."))) if "xn--" in name.lower() else name


def fold_for_search(text: str) -> str:
    """Return a query or a searched text without differences in case or in how accented letters are encoded."""
    decomposed = unicodedata.normalize("NFD", text)  # as Unicode's canonical caseless match requires
    return unicodedata.normalize("NFC", decomposed.casefold())


def normalize_for_search(text: str) -> str:
    """Return a text for searching: case-folded, and with names both in Unicode and as A-labels."""
    folded = fold_for_search(text)
    return (
        f"{folded}\n{_A_LABEL.sub(lambda match: _decode_idna_label(match[0]), folded).casefold()}"
        if "xn--" in folded
        else folded
    )


def _decode_idna_label(label: str) -> str:
    try:
        return idna.decode(label)
    except UnicodeError:
        return label


def validate_names_share_challenge_type(identifiers: Iterable[Identifier]) -> None:
    """Raise InvalidRequest for names that no single type of challenge can prove, or none at all."""
    has_wildcard = False
    has_address = False
    for identifier in identifiers:
        if identifier.type is IdentifierType.URI:
            raise InvalidRequest(
                f"only a private CA can issue a certificate for {identifier}: choose an issuer of the type 'vault-pki'",
                "san",
            )
        has_wildcard = has_wildcard or identifier.wildcard
        has_address = has_address or identifier.type is IdentifierType.IP
    if has_wildcard and has_address:
        raise InvalidRequest(
            "a wildcard requires 'dns_challenge' and an IP address requires 'http_challenge', but a certificate "
            "uses the same challenge for all of its names: request two certificates",
            "san",
        )


@functools.lru_cache(maxsize=16384)
def get_registered_domain(identifier: Identifier) -> str:
    """Return the registered domain: `example.co.uk` for `*.www.example.co.uk`.

    A public suffix stands for itself. Let's Encrypt counts each IPv4 address separately, and all addresses of an IPv6
    /64 together (https://letsencrypt.org/docs/rate-limits/).
    """
    if identifier.type is IdentifierType.IP:
        address = ipaddress.ip_address(identifier.value)
        return str(ipaddress.ip_network((address, 64), strict=False)) if address.version == 6 else str(address)
    return _get_public_suffix_list().privatesuffix(identifier.base) or identifier.base


def is_public_suffix(name: str) -> bool:
    """Return True if the Public Suffix List has a name, such as `co.uk`. A company's `corp` is not on the list."""
    return bool(_get_public_suffix_list().publicsuffix(name, accept_unknown=False) == name)


def guess_dns_zone(domain: str) -> str:
    """Return the zone that a name is probably in: its registered domain."""
    try:
        return get_registered_domain(parse_identifier(domain))
    except InvalidRequest:  # a record that another program wrote
        return domain


def find_unregistered_domain(name: str, zone: str) -> str:
    """Return the registered domain of a name if DNS places the name in the root zone or in a registry's zone.

    Such a domain does not exist, or has expired. Return an empty string if the domain may exist. Company zones such as
    `corp`, and zones of services that give names to their users, don't count as registries.
    """
    if zone and _get_public_suffix_list().publicsuffix(zone) != zone:
        return ""  # the usual case needs no second list, which takes a tenth of a second to load
    if zone and _get_icann_suffix_list().publicsuffix(zone) != zone:
        return ""
    return get_registered_domain(Identifier(IdentifierType.DNS, name))


@functools.cache
def _get_icann_suffix_list() -> PublicSuffixList:
    return PublicSuffixList(accept_unknown=False, only_icann=True)


def load_public_suffixes() -> None:
    """Preload the Public Suffix List. Otherwise the first lookup loads it, which takes a tenth of a second."""
    _get_public_suffix_list()


@functools.cache
def _get_public_suffix_list() -> PublicSuffixList:
    return PublicSuffixList()
