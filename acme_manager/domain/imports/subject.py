"""The subject of a CSR for a CA that validates organizations."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from cryptography import x509
from cryptography.x509.oid import NameOID

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.keys import list_subject_alternative_names
from acme_manager.domain.certificates.names import normalize_name

_EXTRA_ATTRIBUTES = {"emailAddress": NameOID.EMAIL_ADDRESS, "serialNumber": NameOID.SERIAL_NUMBER}
_SEPARATOR_WITH_SPACES = re.compile(r"(?<!\\),\s+")
_OPENSSL_ATTRIBUTE = re.compile(r"/(?P<type>[\w.]+)=(?P<value>(?:\\.|[^/\\])*)")
_RFC4514_SPECIAL_CHARACTER = re.compile(r'[\\"+,;<># ]')
_ESCAPED_CHARACTER = re.compile(r"\\(.)")


def parse_subject(text: str) -> Sequence[x509.NameAttribute[Any]]:
    """Parse a distinguished name as in RFC 4514, or as in `openssl req -subj`. Raises InvalidRequest."""
    text = text.strip()
    try:
        if text.startswith("/"):
            text = _convert_openssl_subject(text)
        return list(x509.Name.from_rfc4514_string(_SEPARATOR_WITH_SPACES.sub(",", text), _EXTRA_ATTRIBUTES))
    except (ValueError, TypeError) as error:
        raise InvalidRequest(
            "invalid 'subject' parameter: write attributes such as 'O=Example Inc,L=Boston,ST=Massachusetts,C=US', "
            "or '/C=US/O=Example Inc', with a two-letter country code, and a backslash before a separator inside a "
            "value",
            "subject",
        ) from error


def _convert_openssl_subject(text: str) -> str:
    """Convert `/C=US/O=Example` to RFC 4514, which has the reverse order. Raises ValueError."""
    if _OPENSSL_ATTRIBUTE.sub("", text) not in {"", "/"}:
        raise ValueError("a part of the subject is not TYPE=VALUE")
    attributes = []
    for match in _OPENSSL_ATTRIBUTE.finditer(text):
        value = _ESCAPED_CHARACTER.sub(r"\1", match["value"])
        if value:  # OpenSSL omits an empty attribute too
            attributes.append(match["type"] + "=" + _RFC4514_SPECIAL_CHARACTER.sub(r"\\\g<0>", value))
    return ",".join(reversed(attributes))


def inherit_subject(previous: x509.Certificate | x509.CertificateSigningRequest) -> Sequence[x509.NameAttribute[Any]]:
    """Return the attributes that the next CSR keeps: all, except a common name that repeats an alternative name."""
    names = {str(name.value).lower() for name in list_subject_alternative_names(previous)}
    return [
        attribute
        for attribute in previous.subject
        if attribute.oid != NameOID.COMMON_NAME or normalize_name(str(attribute.value)) not in names
    ]
