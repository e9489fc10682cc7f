"""Size limits of storage records, and the limits of API requests that follow from them.

Requests are stored, so the largest request that the API accepts has to fit into a secret, in every form that it takes
there. tests/integration/storage/test_sizes.py takes the largest requests through storage, the map and a restart.

A size is the number of bytes in UTF-8. Records that earlier versions accepted may be larger, and stay usable.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import attrs
import msgspec

from acme_manager.errors import Complaint, raise_if_any

KIB = 1024

# Storage. Vault accepts secrets of 1 MiB with Raft, and of 512 KiB with Consul.
SECRET = 512 * KIB

# An entry of the shared map. The map splits larger values (ring/replica.py), but not keys, which start with a kind of
# record and often contain the key of a certificate.
ENTRY = 64 * KIB
KEY = 512
CERTIFICATE_KEY = KEY - 64

# A request.
BODY = 1024 * KIB
CRL_BODY = 16 * 1024 * KIB  # of an agent that sends its CRL: 100,000 entries are 5.3 MB
TEXT = 1 * KIB  # every text without a limit of its own
_LONGEST_LINK = 4 * KIB  # in a message; Let's Encrypt puts up to 100 names into one

# The names of a certificate are in its record three times: as sent, in the CSR, and in the certificate itself. An order
# has them in the traces of its challenges too, each with 200 bytes of tokens. Clients of TLS refuse chains of 100 KB
# (OpenSSL).
NAMES = 1500
NAMES_TEXT = 64 * KIB
CSR = 2 * NAMES_TEXT + 16 * KIB  # base64 of PEM, which is base64 too, with a key of any size
LABELS = 16 * KIB

# The lists of a token or an operation. An operation may name more certificates by their serials.
LIST = 5000
LIST_TEXT = 128 * KIB
SERIALS = 10_000
SELECTION_TEXT = 400 * KIB


class SizeLimit(msgspec.Struct, frozen=True):
    """The limits of a field: the size of a text, or of all texts of a list together, and the number of elements."""

    size: int = TEXT
    elements: int = 0  # of a list, or of a comma-separated text; 0: not a list


_MOST = "most"


def text(size: int, elements: int = 0, converter: Callable[[str], str] | None = None) -> Any:
    """Declare a text field of a request, with its size limits."""
    return attrs.field(default="", converter=converter, metadata={_MOST: SizeLimit(size, elements)})


def texts(size: int, elements: int) -> Any:
    """Declare a request field that is a list of texts, with its size limits."""
    return attrs.field(default=(), metadata={_MOST: SizeLimit(size, elements)})


def limits_of(shape: type[attrs.AttrsInstance]) -> Mapping[str, SizeLimit]:
    """Return the limits of a request's fields."""
    default_limits: Mapping[Any, SizeLimit] = {"": SizeLimit(), (): SizeLimit(LIST_TEXT, LIST)}
    fields = [field for field in attrs.fields(shape) if field.default in ("", ())]
    return {field.name: field.metadata.get(_MOST, default_limits[field.default]) for field in fields}


def check_sizes(request: attrs.AttrsInstance, stored: object = None) -> None:
    """Raise InvalidRequest if a field is too large. A value that equals the `stored` one is accepted."""
    errors = []
    for name, limit in limits_of(type(request)).items():
        value = getattr(request, name)
        if not value or value == getattr(stored, name, None):
            continue
        violation = _what_is_wrong(value, limit)
        if violation:
            errors.append(Complaint(name, f"'{name}' {violation}"))
    raise_if_any(errors)


def _what_is_wrong(value: str | tuple[str, ...], most: SizeLimit) -> str:
    size = size_of(value) if isinstance(value, str) else sum(map(size_of, value))
    if size > most.size:
        return f"has {size} bytes; at most {most.size} are allowed"
    elements = [part for part in value.split(",") if part.strip()] if isinstance(value, str) else value
    if most.elements and len(elements) > most.elements:
        return f"has {len(elements)} elements; at most {most.elements} are allowed"
    return ""


def size_of(text: str) -> int:
    """Return the size of a text in UTF-8."""
    return len(text) if text.isascii() else len(text.encode(errors="replace"))


def shortened(text: str, most: int) -> str:
    """Truncate a text to the limit, marking the cut with an ellipsis."""
    return text if len(text) <= most else f"{text[: most - 1]}…"


def shortened_but_links(text: str, most: int) -> str:
    """Truncate a message to the limit, but keep a link at its end whole: half of a link is useless."""
    before, _, last_word = text.rpartition(" ")
    if len(text) <= most or not last_word.startswith(("https://", "http://")) or len(last_word) > _LONGEST_LINK:
        return shortened(text, most)
    return f"{shortened(before, most)} {last_word}"
