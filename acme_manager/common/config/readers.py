"""Parsers for single configuration values: `reader(raw value) -> value`, or ValueError, which says what is valid.

Messages never contain the given text: it may be a secret in the wrong place.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import urlsplit

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.net.tls_files import check_ca_file
from acme_manager.common.portable.no_proxy import is_loopback
from acme_manager.domain.certificates.keys import KeyType
from acme_manager.domain.endpoints.address_policy import IpNetwork, is_forbidden_network
from acme_manager.domain.limits.ca_rate_limits import TokenBucketLimit
from acme_manager.domain.renewal.calendar import parse_time_span, parse_time_zone
from acme_manager.domain.renewal.plan import parse_renewal_window
from acme_manager.domain.times import parse_setting_duration

Reader = Callable[[Any], Any]
"""Parses a value. A key that needs more than its type names its reader in the annotation: `Annotated[str, reader]`."""

NO_HEARTBEAT_URL = "none"  # a secret's file or variable can't be empty
_MIN_RATE_PERIOD_SECONDS = 0.001
_BOOLEAN_WORDS = {
    **dict.fromkeys(("true", "t", "yes", "on", "1"), True),
    **dict.fromkeys(("false", "f", "no", "off", "0"), False),
}
_TYPE_DESCRIPTIONS = {bool: "true or false", int: "a number", float: "a fraction", list: "a list", dict: "a mapping"}


def describe_value_type(value: object) -> str:
    """Return the type of a raw value in plain words."""
    if value is None:
        return "nothing"
    if isinstance(value, str):
        return "text"
    return _TYPE_DESCRIPTIONS.get(type(value), "a date")


class UnquotedTextError(ValueError):
    """YAML has read an unquoted text as a number, a date or a boolean."""


def read_string(value: Any) -> str:
    """Read text. YAML reads some words as numbers, dates or booleans, so these must be in quotes."""
    if isinstance(value, str):
        return value
    if isinstance(value, list | dict) or value is None:
        raise ValueError(f"must be text, not {describe_value_type(value)}")
    raise UnquotedTextError(f"must be text, but YAML reads it as {describe_value_type(value)}: put it in quotes")


def read_boolean(value: Any) -> bool:
    """Read a boolean, also written as 0 or 1, or in quotes."""
    if isinstance(value, bool) or (isinstance(value, int) and value in {0, 1}):
        return bool(value)
    if isinstance(value, str) and (boolean := _BOOLEAN_WORDS.get(value.strip().lower())) is not None:
        return boolean
    raise ValueError(f"must be true or false, not {describe_value_type(value)}")


def is_true(value: Any) -> bool:
    """Return True if the value reads as true. An invalid value counts as false."""
    with suppress(ValueError):
        return read_boolean(value)
    return False


def coerce_number(value: Any) -> Any:
    """Return a quoted number, or a whole number written with `.0`, as a plain number. Other values are unchanged."""
    if isinstance(value, str) and re.fullmatch(r"\s*[0-9]{1,19}(\.[0-9]{1,9})?\s*", value):
        value = float(value) if "." in value else int(value)
    return int(value) if isinstance(value, float) and value.is_integer() else value


def make_integer_reader(low: int, high: int) -> Reader:
    """Return a reader for whole numbers within limits."""

    def read_integer(value: Any) -> int:
        value = coerce_number(value)
        if isinstance(value, bool) or not isinstance(value, int):
            raise ValueError(f"must be a whole number, not {describe_value_type(value)}")
        if not low <= value <= high:
            raise ValueError(f"must be between {low} and {high}")
        return value

    return read_integer


def make_seconds_reader(low: float, high: float) -> Reader:
    """Return a reader for numbers of seconds within limits."""

    def read_seconds(value: Any) -> float:
        value = coerce_number(value)
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise ValueError(f"must be a number of seconds without a unit, not {describe_value_type(value)}")
        if not low <= value <= high:  # rejects NaN, too
            raise ValueError(f"must be between {low:g} and {high:g} seconds")
        return float(value)

    return read_seconds


def read_stripped_string(value: Any) -> str:
    """Read text without blanks and line breaks around it, such as the last one of a YAML block (`|`)."""
    return read_string(value).strip()


def read_nonempty_string(value: Any) -> str:
    """Read text that is not empty, without surrounding whitespace."""
    if not read_stripped_string(value):
        raise ValueError("must not be empty")
    return read_stripped_string(value)


def read_path(value: Any) -> Path:
    """Read the path of a file or folder, as the process sees it."""
    if "\0" in read_nonempty_string(value):
        raise ValueError("must be a path without NUL characters")
    return Path(value)


def read_folder_path(value: Any) -> Path:
    """Read the path of a folder. `~` is a home directory, unless there is a folder of that name: see warnings.py."""
    folder_path = read_path(value)
    if str(folder_path).startswith("~"):
        with suppress(OSError, RuntimeError):  # can't be read, or no such user
            return folder_path if folder_path.exists() else folder_path.expanduser()
    return folder_path


def read_absolute_path(value: Any) -> Path:
    """Read an absolute path."""
    if not read_path(value).is_absolute():
        raise ValueError("must be an absolute path, beginning with /")
    return read_path(value)


def read_ca_file_path(value: Any) -> Path:
    """Read the path of a file with CA certificates, which must exist."""
    file = read_path(value)
    with suppress(OSError):
        if b"CERTIFICATE-----" in file.read_bytes():  # damaged PEM gets a warning only: earlier releases accepted it
            return file
    if problem := check_ca_file(file):
        raise ValueError(f"must be a file with CA certificates, but the file {problem}")
    return file


def read_duration(value: Any) -> float:
    """Read a duration above zero, and return it in seconds."""
    duration = parse_setting_duration(read_string(value))
    if duration <= 0:
        raise ValueError("must be a positive duration, like 1h, 30m or 90s")
    return duration


def read_renewal_window(value: Any) -> str:
    """Read `N` or `MIN-MAX` days; `N` can also be a number."""
    window = str(value) if type(value) is int else read_string(value)
    try:
        parse_renewal_window(window)
    except InvalidRequest as error:
        raise ValueError(str(error)) from None
    return window


def read_list(value: Any) -> list[Any]:
    """Read a list, of whatever it contains."""
    if not isinstance(value, list):
        raise ValueError(f"must be a list, not {describe_value_type(value)}")
    return value


def read_string_list(value: Any) -> tuple[str, ...]:
    """Read a list of texts that are not empty."""
    return tuple(map(read_nonempty_string, read_list(value)))


def read_endpoint_networks(value: Any) -> tuple[IpNetwork, ...]:
    """Read the networks in which monitored endpoints may be checked."""
    networks = []
    for number, text in enumerate(read_string_list(value), 1):
        try:
            network = ipaddress.ip_network(text)
        except ValueError:
            raise ValueError(
                f"entry {number} must be an IP address, or a network without host bits, like 10.0.4.0/24"
            ) from None
        if is_forbidden_network(network):
            raise ValueError(
                f"entry {number} is link-local, multicast, unspecified or a metadata address, and is never checked"
            )
        networks.append(network)
    return tuple(networks)


def read_calendar_spans(value: Any) -> tuple[str, ...]:
    """Read recurring times (domain/renewal/calendar.py)."""
    for number, span in enumerate(read_string_list(value), 1):
        try:
            parse_time_span(span)
        except ValueError as error:
            raise ValueError(f"entry {number} {error}") from None
    return tuple(value)


def read_time_zone(value: Any) -> str:
    """Read the IANA name of a time zone."""
    parse_time_zone(read_string(value))
    return str(value)


def read_rate_limit(value: Any) -> TokenBucketLimit | None:
    """Read `COUNT/PERIOD`; None for the word `none`."""
    if value == "none":
        return None
    count, _, period = read_string(value).partition("/")
    message = "must be COUNT/PERIOD, like 300/3h or 50/7d, or none"
    if not re.fullmatch("[0-9]{1,9}", count):
        raise ValueError(message)
    try:
        limit = TokenBucketLimit(int(count), parse_setting_duration(period))
    except ValueError as error:
        raise ValueError(message) from error
    if not limit.count or limit.period < _MIN_RATE_PERIOD_SECONDS:
        raise ValueError(message)
    return limit


def make_choice_reader(choices: Iterable[str]) -> Reader:
    """Return a reader for one of these texts."""
    choices_by_text = {str(choice): choice for choice in choices}

    def read_choice(value: Any) -> str:
        if read_string(value) not in choices_by_text:
            raise ValueError(f"must be one of {', '.join(choices_by_text)}")
        return choices_by_text[value]

    return read_choice


def read_key_type(value: Any) -> str:
    """Read the type of a key that the server and the agent can generate, and return it in lower case. May be empty."""
    text = read_stripped_string(value).lower()
    return make_choice_reader(key_type.lower() for key_type in KeyType)(text) if text else ""


def read_api_key_hash(value: Any) -> str:
    """Read the SHA-256 (or legacy SHA-1) of the admin API key in hex."""
    if not re.fullmatch(r"[0-9a-fA-F]{64}|[0-9a-fA-F]{40}", read_string(value)):
        raise ValueError("must be the SHA-256 of the API key as 64 hex digits: printf %s KEY | sha256sum")
    return str(value).lower()


def read_sha256_checksum(value: Any) -> str:
    """Read a SHA-256 in hex, and return it in lower case, without the prefix `sha256:`."""
    match = re.fullmatch(r"(?:sha256:)?([0-9a-fA-F]{64})", read_string(value))
    if match is None:
        raise ValueError("must be the file's SHA-256 as 64 hex digits: sha256sum FILE")
    return match[1].lower()


def read_base64url(value: Any) -> str:
    """Read base64url, and return it without padding. Plain base64 and padding are accepted, since some CAs use them."""
    unpadded = read_stripped_string(value).rstrip("=").translate(str.maketrans("+/", "-_"))
    if not re.fullmatch(r"[A-Za-z0-9_-]+", unpadded) or len(unpadded) % 4 == 1:
        raise ValueError("must be base64url, as the CA gave it: letters, digits, - and _ only")
    return unpadded


def read_https_url(value: Any) -> str:
    """Read an https URL; plain http is allowed only for this machine."""
    scheme, host = _parse_scheme_and_host(read_string(value))
    if scheme == "https" or (scheme == "http" and is_loopback(host)):
        return str(value)
    raise ValueError("must be an https URL; plain http is only allowed for loopback addresses")


def read_crl_base_url(value: Any) -> str:
    """Read an http or https URL to which a path is appended, and which certificates can contain."""
    url = read_http_url(value)
    if not re.fullmatch(r"[!-~]+", url) or set(url) & set("?#@"):
        raise ValueError("must be an ASCII URL without spaces, '?', '#' and '@', like http://acme.example.com:8989")
    return url


def read_http_url(value: Any) -> str:
    """Read an http or https URL, and return it without a trailing slash."""
    scheme, _ = _parse_scheme_and_host(read_string(value))
    if scheme not in {"http", "https"}:
        raise ValueError("must be a URL that begins with https:// or http://")
    return str(value).rstrip("/")


def read_heartbeat_url(value: Any) -> str:
    """Read an http or https URL, and keep a trailing slash. Return an empty string for `none`."""
    url = read_stripped_string(value)
    if url == NO_HEARTBEAT_URL:
        return ""
    read_http_url(url)
    return url


def read_vault_url(value: Any) -> str:
    """Read the URL of Vault, also from a browser, with `/ui/…`, or from its API's documentation, with `/v1`."""
    server = re.fullmatch(r"(\w+://[^/?#]+(?:/[^/?#]+)*?)/(?:ui|v1)(?:[/?#].*)?", read_string(value).strip())
    url = read_http_url(server[1] if server else value)
    if "?" in url or "#" in url:
        raise ValueError("must be a URL without '?' and '#', like https://vault.example.com:8200")
    return url


def _parse_scheme_and_host(url: str) -> tuple[str, str]:
    try:
        parts = urlsplit(url)
        if parts.port == 0 or parts.username is not None or re.search(r"[\s\x00-\x1f]", url):
            raise ValueError
    except ValueError:
        raise ValueError("must be a URL like https://host:port/path, without spaces, user or password") from None
    return (parts.scheme, parts.hostname) if parts.hostname else ("", "")


def read_vault_path(value: Any) -> str:
    """Read a path in Vault, and return it without slashes at its ends."""
    stripped = read_nonempty_string(value).strip("/")
    if (
        not stripped
        or any(part in {"", ".", ".."} for part in stripped.split("/"))
        or re.search(r"[\s?#%\x00-\x1f]", stripped)
    ):
        raise ValueError("must be a path in Vault, like certificates or team/certificates")
    return stripped


def parse_dns_server_address(text: str) -> tuple[str, int]:
    """Parse an IP address with an optional port. Raises ValueError, which says what is valid."""
    for address, port in ((text, "53"), text.rpartition(":")[::2]):
        try:
            unbracketed = address[1:-1] if address.startswith("[") and address.endswith("]") else address
            return str(ipaddress.ip_address(unbracketed)), parse_port(port)
        except ValueError:
            continue
    raise ValueError(f"'{text}' must be an IP address with an optional port, like 192.0.2.1:53 or [2001:db8::1]:53")


def parse_port(text: str) -> int:
    """Parse a port. Raises ValueError, which says what is valid."""
    if not (text.isascii() and text.isdigit() and len(text) < 6 and 1 <= int(text) <= 65535):
        raise ValueError("must be a port number between 1 and 65535")
    return int(text)


StrippedString = Annotated[str, read_stripped_string]
CertificateFile = Annotated[Path | None, read_path]  # the file may be missing when a server starts
Checksum = Annotated[str, read_sha256_checksum]
Count = Annotated[int, make_integer_reader(1, 1000)]
Duration = Annotated[float, read_duration]
EndpointNetworks = Annotated[tuple[IpNetwork, ...], read_endpoint_networks]
NonEmptyString = Annotated[str, read_nonempty_string]
Folder = Annotated[Path | None, read_folder_path]
KeyHash = Annotated[str, read_api_key_hash]
Spans = Annotated[tuple[str, ...], read_calendar_spans]
VaultPath = Annotated[str, read_vault_path]
StringList = Annotated[tuple[str, ...], read_string_list]
TimeZone = Annotated[str, read_time_zone]
Timeout = Annotated[float, make_seconds_reader(1, 86400)]
RetryDelay = Annotated[float, make_seconds_reader(0.001, 3600)]
