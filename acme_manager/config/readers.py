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

from acme_manager.domain.calendar import parse_span, parse_zone
from acme_manager.domain.rate_limits import Limit
from acme_manager.domain.renewal_plan import parse_window
from acme_manager.domain.times import parse_go_duration, parse_prometheus_duration
from acme_manager.errors import InvalidRequest
from acme_manager.net.proxy_config import is_loopback
from acme_manager.net.tls_files import ca_file_problem

Reader = Callable[[Any], Any]
"""Parses a value. A key that needs more than its type names its reader in the annotation: `Annotated[str, reader]`."""

_TRUTHS = {
    **dict.fromkeys(("true", "t", "yes", "on", "1"), True),
    **dict.fromkeys(("false", "f", "no", "off", "0"), False),
}
_NAMES = {bool: "true or false", int: "a number", float: "a fraction", list: "a list", dict: "a mapping"}


def kind_of(value: object) -> str:
    """Return the type of a raw value in plain words."""
    if value is None:
        return "nothing"
    if isinstance(value, str):
        return "text"
    return _NAMES.get(type(value), "a date")


class Unquoted(ValueError):
    """YAML has read an unquoted text as a number, a date or a boolean."""


def text(value: Any) -> str:
    """Read text. YAML reads some words as numbers, dates or booleans, so these must be in quotes."""
    if isinstance(value, str):
        return value
    if isinstance(value, list | dict) or value is None:
        raise ValueError(f"must be text, not {kind_of(value)}")
    raise Unquoted(f"must be text, but YAML reads it as {kind_of(value)}: put it in quotes")


def truth(value: Any) -> bool:
    """Read a boolean, also written as 0 or 1, or in quotes."""
    if isinstance(value, bool) or (isinstance(value, int) and value in {0, 1}):
        return bool(value)
    if isinstance(value, str) and (boolean := _TRUTHS.get(value.strip().lower())) is not None:
        return boolean
    raise ValueError(f"must be true or false, not {kind_of(value)}")


def is_true(value: Any) -> bool:
    """Return True if the value reads as true. An invalid value counts as false."""
    with suppress(ValueError):
        return truth(value)
    return False


def unquoted(value: Any) -> Any:
    """Return a quoted number, or a whole number written with `.0`, as a plain number. Other values are unchanged."""
    if isinstance(value, str) and re.fullmatch(r"\s*[0-9]{1,19}(\.[0-9]{1,9})?\s*", value):
        value = float(value) if "." in value else int(value)
    return int(value) if isinstance(value, float) and value.is_integer() else value


def whole(low: int, high: int) -> Reader:
    """Return a reader for whole numbers within limits."""

    def read_integer(value: Any) -> int:
        value = unquoted(value)
        if isinstance(value, bool) or not isinstance(value, int):
            raise ValueError(f"must be a whole number, not {kind_of(value)}")
        if not low <= value <= high:
            raise ValueError(f"must be between {low} and {high}")
        return value

    return read_integer


def seconds(low: float, high: float) -> Reader:
    """Return a reader for numbers of seconds within limits."""

    def read_seconds(value: Any) -> float:
        value = unquoted(value)
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise ValueError(f"must be a number of seconds without a unit, not {kind_of(value)}")
        if not low <= value <= high:  # rejects NaN, too
            raise ValueError(f"must be between {low:g} and {high:g} seconds")
        return float(value)

    return read_seconds


def bare(value: Any) -> str:
    """Read text without blanks and line breaks around it, such as the last one of a YAML block (`|`)."""
    return text(value).strip()


def filled(value: Any) -> str:
    """Read text that is not empty, without surrounding whitespace."""
    if not bare(value):
        raise ValueError("must not be empty")
    return bare(value)


def path(value: Any) -> Path:
    """Read the path of a file or folder, as the process sees it."""
    if "\0" in filled(value):
        raise ValueError("must be a path without NUL characters")
    return Path(value)


def folder(value: Any) -> Path:
    """Read the path of a folder. `~` is a home directory, unless there is a folder of that name: see warnings.py."""
    folder_path = path(value)
    if str(folder_path).startswith("~"):
        with suppress(OSError, RuntimeError):  # can't be read, or no such user
            return folder_path if folder_path.exists() else folder_path.expanduser()
    return folder_path


def absolute(value: Any) -> Path:
    """Read an absolute path."""
    if not path(value).is_absolute():
        raise ValueError("must be an absolute path, beginning with /")
    return path(value)


def certificates(value: Any) -> Path:
    """Read the path of a file with CA certificates, which must exist."""
    file = path(value)
    with suppress(OSError):
        if b"CERTIFICATE-----" in file.read_bytes():  # damaged PEM gets a warning only: earlier releases accepted it
            return file
    if problem := ca_file_problem(file):
        raise ValueError(f"must be a file with CA certificates, but the file {problem}")
    return file


def go_duration(value: Any) -> float:
    """Read a Go duration above zero, and return it in seconds."""
    duration = parse_go_duration(text(value))
    if duration <= 0:
        raise ValueError("must be a positive duration, like 1h, 30m or 90s")
    return duration


def renewal_window(value: Any) -> str:
    """Read `N` or `MIN-MAX` days; `N` can also be a number."""
    window = str(value) if type(value) is int else text(value)
    try:
        parse_window(window)
    except InvalidRequest as error:
        raise ValueError(str(error)) from None
    return window


def entries(value: Any) -> list[Any]:
    """Read a list, of whatever it contains."""
    if not isinstance(value, list):
        raise ValueError(f"must be a list, not {kind_of(value)}")
    return value


def texts(value: Any) -> tuple[str, ...]:
    """Read a list of texts that are not empty."""
    return tuple(map(filled, entries(value)))


def spans(value: Any) -> tuple[str, ...]:
    """Read recurring times (domain/calendar.py)."""
    for number, span in enumerate(texts(value), 1):
        try:
            parse_span(span)
        except ValueError as error:
            raise ValueError(f"entry {number} {error}") from None
    return tuple(value)


def time_zone(value: Any) -> str:
    """Read the IANA name of a time zone."""
    parse_zone(text(value))
    return str(value)


def rate_limit(value: Any) -> Limit | None:
    """Read `COUNT/PERIOD`; None for the word `none`."""
    if value == "none":
        return None
    count, _, period = text(value).partition("/")
    message = "must be COUNT/PERIOD, like 300/3h or 50/7d, or none"
    if not re.fullmatch("[0-9]{1,9}", count):
        raise ValueError(message)
    try:
        limit = Limit(int(count), parse_prometheus_duration(period))
    except ValueError as error:
        raise ValueError(message) from error
    if not limit.count or not limit.period:
        raise ValueError(message)
    return limit


def one_of(choices: Iterable[str]) -> Reader:
    """Return a reader for one of these texts."""
    choices_by_text = {str(choice): choice for choice in choices}

    def read_choice(value: Any) -> str:
        if text(value) not in choices_by_text:
            raise ValueError(f"must be one of {', '.join(choices_by_text)}")
        return choices_by_text[value]

    return read_choice


def api_key_hash(value: Any) -> str:
    """Read the SHA-256 (or legacy SHA-1) of the admin API key in hex."""
    if not re.fullmatch(r"[0-9a-fA-F]{64}|[0-9a-fA-F]{40}", text(value)):
        raise ValueError("must be the SHA-256 of the API key as 64 hex digits: printf %s KEY | sha256sum")
    return str(value).lower()


def checksum(value: Any) -> str:
    """Read a SHA-256 in hex, and return it in lower case, without the prefix `sha256:`."""
    match = re.fullmatch(r"(?:sha256:)?([0-9a-fA-F]{64})", text(value))
    if match is None:
        raise ValueError("must be the file's SHA-256 as 64 hex digits: sha256sum FILE")
    return match[1].lower()


def base64url(value: Any) -> str:
    """Read base64url, and return it without padding. Plain base64 and padding are accepted, since some CAs use them."""
    unpadded = bare(value).rstrip("=").translate(str.maketrans("+/", "-_"))
    if not re.fullmatch(r"[A-Za-z0-9_-]+", unpadded) or len(unpadded) % 4 == 1:
        raise ValueError("must be base64url, as the CA gave it: letters, digits, - and _ only")
    return unpadded


def https_url(value: Any) -> str:
    """Read an https URL; plain http is allowed only for this machine."""
    scheme, host = _scheme_and_host(text(value))
    if scheme == "https" or (scheme == "http" and is_loopback(host)):
        return str(value)
    raise ValueError("must be an https URL; plain http is only allowed for loopback addresses")


def crl_base_url(value: Any) -> str:
    """Read an http or https URL to which a path is appended, and which certificates can contain."""
    url = http_url(value)
    if not re.fullmatch(r"[!-~]+", url) or set(url) & set("?#@"):
        raise ValueError("must be an ASCII URL without spaces, '?', '#' and '@', like http://acme.example.com:8989")
    return url


def http_url(value: Any) -> str:
    """Read an http or https URL, and return it without a trailing slash."""
    scheme, _ = _scheme_and_host(text(value))
    if scheme not in {"http", "https"}:
        raise ValueError("must be a URL that begins with https:// or http://")
    return str(value).rstrip("/")


def vault_url(value: Any) -> str:
    """Read the URL of Vault, also from a browser, with `/ui/…`, or from its API's documentation, with `/v1`."""
    server = re.fullmatch(r"(\w+://[^/?#]+(?:/[^/?#]+)*?)/(?:ui|v1)(?:[/?#].*)?", text(value).strip())
    url = http_url(server[1] if server else value)
    if "?" in url or "#" in url:
        raise ValueError("must be a URL without '?' and '#', like https://vault.example.com:8200")
    return url


def _scheme_and_host(url: str) -> tuple[str, str]:
    try:
        parts = urlsplit(url)
        if parts.port == 0 or parts.username is not None or re.search(r"[\s\x00-\x1f]", url):
            raise ValueError
    except ValueError:
        raise ValueError("must be a URL like https://host:port/path, without spaces, user or password") from None
    return (parts.scheme, parts.hostname) if parts.hostname else ("", "")


def store_path(value: Any) -> str:
    """Read a path in Vault, and return it without slashes at its ends."""
    stripped = filled(value).strip("/")
    if (
        not stripped
        or any(part in {"", ".", ".."} for part in stripped.split("/"))
        or re.search(r"[\s?#%\x00-\x1f]", stripped)
    ):
        raise ValueError("must be a path in Vault, like certificates or team/certificates")
    return stripped


def read_server(text: str) -> tuple[str, int]:
    """Parse an IP address with an optional port. Raises ValueError, which says what is valid."""
    for address, port in ((text, "53"), text.rpartition(":")[::2]):
        try:
            unbracketed = address[1:-1] if address.startswith("[") and address.endswith("]") else address
            return str(ipaddress.ip_address(unbracketed)), read_port(port)
        except ValueError:
            continue
    raise ValueError(f"'{text}' must be an IP address with an optional port, like 192.0.2.1:53 or [2001:db8::1]:53")


def read_port(text: str) -> int:
    """Parse a port. Raises ValueError, which says what is valid."""
    if not (text.isascii() and text.isdigit() and len(text) < 6 and 1 <= int(text) <= 65535):
        raise ValueError("must be a port number between 1 and 65535")
    return int(text)


Bare = Annotated[str, bare]
CertificateFile = Annotated[Path | None, path]  # the file may be missing when a server starts
Checksum = Annotated[str, checksum]
Count = Annotated[int, whole(1, 1000)]
Duration = Annotated[float, go_duration]
Filled = Annotated[str, filled]
Folder = Annotated[Path | None, folder]
KeyHash = Annotated[str, api_key_hash]
Spans = Annotated[tuple[str, ...], spans]
StorePath = Annotated[str, store_path]
Texts = Annotated[tuple[str, ...], texts]
TimeZone = Annotated[str, time_zone]
Timeout = Annotated[float, seconds(1, 86400)]
Wait = Annotated[float, seconds(0.001, 3600)]
