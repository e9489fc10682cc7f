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

from acme_manager.common.errors import ValidationError, raise_validation_errors
from acme_manager.domain.text.comma_lists import split_comma_list

KIB = 1024

# Storage. Vault accepts secrets of 1 MiB with Raft, and of 512 KiB with Consul.
MAX_SECRET_BYTES = 512 * KIB

# An entry of the shared map. The map splits larger values (ring/replica.py), but not keys, which start with a kind of
# record and often contain the key of a certificate.
MAX_MAP_ENTRY_BYTES = 64 * KIB
MAX_MAP_KEY_BYTES = 512
MAX_CERTIFICATE_KEY_BYTES = MAX_MAP_KEY_BYTES - 64

# A request.
MAX_BODY_BYTES = 1024 * KIB
MAX_BODY_OBJECTS = 20_000  # JSON objects; the three lists of a declarations check can have 15,000
MAX_CRL_BODY_BYTES = 16 * 1024 * KIB  # of an agent that sends its CRL: 100,000 entries are 5.3 MB
MAX_TEXT_BYTES = 1 * KIB  # every text without a limit of its own
_MAX_LINK_CHARACTERS = 4 * KIB  # in a message; Let's Encrypt puts up to 100 names into one

# The names of a certificate are in its record three times: as sent, in the CSR, and in the certificate itself. An order
# has them in the traces of its challenges too, each with 200 bytes of tokens. Clients of TLS refuse chains of 100 KB
# (OpenSSL).
MAX_NAMES_PER_CERTIFICATE = 1500
MAX_NAMES_BYTES = 64 * KIB
MAX_CSR_BYTES = 2 * MAX_NAMES_BYTES + 16 * KIB  # base64 of PEM, which is base64 too, with a key of any size
MAX_LABELS_BYTES = 16 * KIB
MAX_LABELS_PER_CERTIFICATE = 100

MAX_IMPORTED_FILES = 50  # in one import, including the files in archives
MAX_IMPORTED_CERTIFICATES = 50  # in those files
MAX_UNPACKED_IMPORT_BYTES = 1024 * KIB
MAX_IMPORTED_CHAIN_BYTES = 128 * KIB  # as PEM; OpenSSL's clients accept no longer chain
MAX_PENDING_CSRS_PER_OWNER = 200

MAX_SEARCH_WORDS = 50  # each word is compared with every row

# The lists of a token or an operation. An operation may name more certificates by their serials.
MAX_LIST_ELEMENTS = 5000
MAX_LIST_BYTES = 128 * KIB
MAX_SELECTED_SERIALS = 10_000
MAX_SELECTION_BYTES = 400 * KIB

# All tokens of an owner, which every node holds in memory. An owner can enroll 10,000 hosts, and then replace them all.
MAX_TOKENS_PER_OWNER = 25_000
MAX_TOKEN_PATTERNS_PER_OWNER = 250_000

# The names and zones that are granted to one host. They are part of the host's token.
MAX_GRANTS_PER_HOST = 1000
MAX_GRANT_BYTES_PER_HOST = 48 * KIB

# Monitored endpoints. Those of one owner are one JSON string in a secret, where escapes take further space.
MAX_ENDPOINTS = 10_000
MAX_ENDPOINTS_PER_OWNER = 1000
MAX_ENDPOINT_BYTES_PER_OWNER = 400 * KIB
MAX_ADDRESS_LIST_BYTES = 256 * KIB  # of an import, with the other columns of a spreadsheet
# Automatic endpoints have the same totals, but are counted apart.
MAX_AUTOMATIC_ENDPOINTS_PER_HOST = 250
MAX_AUTOMATIC_ENDPOINTS_PER_NAME = 10

# Records that an owner leaves in storage.
MAX_MEMBER_INSTALL_COMMANDS_PER_HOUR = 1000  # for each team; members create every command manually in the web UI
MAX_MEMBER_PROPOSALS = 1000  # for each team: the stored host migrations from its members' install commands
MAX_MEMBER_PROPOSAL_BYTES = 16 * 1024 * KIB  # of those proposals together
MAX_SYNCS_PER_HOUR = 120  # for each host: the runs of `sync` that change something on the server
MAX_STORED_SYNCS = 200  # for each host; a further sync replaces the oldest, which can then no longer be undone
MAX_DELETED_CERTIFICATES_PER_TEAM = 10_000  # of a team with a certificate quota, or the following multiple if larger
MAX_DELETED_CERTIFICATES_QUOTA_FACTOR = 100


class FieldSizeLimit(msgspec.Struct, frozen=True):
    """The limits of a field: the size of a text, or of all texts of a list together, and the number of elements."""

    size: int = MAX_TEXT_BYTES
    elements: int = 0  # of a list, or of a comma-separated text; 0: not a list


_SIZE_LIMIT_KEY = "most"
KEY_FILE_KEY = "key_file"
_FieldValue = str | tuple[str, ...]


def limited_text_field(max_bytes: int, max_elements: int = 0, converter: Callable[[str], str] | None = None) -> Any:
    """Declare a text field of a request, with its size limits."""
    return attrs.field(
        default="", converter=converter, metadata={_SIZE_LIMIT_KEY: FieldSizeLimit(max_bytes, max_elements)}
    )


def key_file_field() -> Any:
    """Declare a request field for an uploaded file. All other fields refuse private keys."""
    return attrs.field(
        default="", repr=False, metadata={_SIZE_LIMIT_KEY: FieldSizeLimit(MAX_BODY_BYTES), KEY_FILE_KEY: True}
    )


def limited_list_field(max_bytes: int, max_elements: int) -> Any:
    """Declare a request field that is a list of texts, with its size limits."""
    return attrs.field(default=(), metadata={_SIZE_LIMIT_KEY: FieldSizeLimit(max_bytes, max_elements)})


def get_field_size_limits(request_class: type[attrs.AttrsInstance]) -> Mapping[str, FieldSizeLimit]:
    """Return the limits of a request's optional texts and lists, including those whose default is None."""
    limits = {}
    for field in attrs.fields(request_class):
        if field.default == "" or str(field.type) == "str | None":
            limits[field.name] = field.metadata.get(_SIZE_LIMIT_KEY, FieldSizeLimit())
        elif field.default == () or str(field.type) == "tuple[str, ...] | None":
            limits[field.name] = field.metadata.get(_SIZE_LIMIT_KEY, FieldSizeLimit(MAX_LIST_BYTES, MAX_LIST_ELEMENTS))
    return limits


def validate_field_sizes(request: attrs.AttrsInstance, stored: object = None) -> None:
    """Raise InvalidRequest if a field is too large. A value may be as large as the `stored` value."""
    errors = []
    for name, limit in get_field_size_limits(type(request)).items():
        value = getattr(request, name)
        if not value:
            continue
        violation = _describe_size_violation(value, getattr(stored, name, None) or "", limit)
        if violation:
            errors.append(ValidationError(name, f"'{name}' {violation}"))
    raise_validation_errors(errors)


def _describe_size_violation(value: _FieldValue, stored_value: _FieldValue, limit: FieldSizeLimit) -> str:
    size = _count_bytes(value)
    if size > limit.size and size > _count_bytes(stored_value):
        return f"has {size} bytes; at most {limit.size} are allowed"
    element_count = _count_elements(value) if limit.elements else 0
    if element_count > limit.elements and element_count > _count_elements(stored_value):
        return f"has {element_count} elements; at most {limit.elements} are allowed"
    return ""


def _count_bytes(value: _FieldValue) -> int:
    return count_utf8_bytes(value if isinstance(value, str) else "".join(value))


def _count_elements(value: _FieldValue) -> int:
    if isinstance(value, str):
        return len(split_comma_list(value))
    return len(value)


def count_utf8_bytes(text: str) -> int:
    """Return the size of a text in UTF-8."""
    return len(text) if text.isascii() else len(text.encode(errors="replace"))


def truncate_text(text: str, max_characters: int) -> str:
    """Truncate a text to the limit, marking the cut with an ellipsis."""
    return text if len(text) <= max_characters else f"{text[: max_characters - 1]}…"


def truncate_keeping_final_link(text: str, max_characters: int) -> str:
    """Truncate a message to the limit, but keep a link at its end whole: half of a link is useless."""
    before, _, last_word = text.rpartition(" ")
    if (
        len(text) <= max_characters
        or not last_word.startswith(("https://", "http://"))
        or len(last_word) > _MAX_LINK_CHARACTERS
    ):
        return truncate_text(text, max_characters)
    return f"{truncate_text(before, max_characters)} {last_word}"
