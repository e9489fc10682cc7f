"""The subject of a CSR for a CA that validates organizations."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from cryptography import x509
from cryptography.x509.oid import NameOID

from acme_manager.domain.certificates.keys import list_subject_alternative_names
from acme_manager.domain.certificates.names import normalize_name
from acme_manager.errors import InvalidRequest

_EXTRA_ATTRIBUTES = {"emailAddress": NameOID.EMAIL_ADDRESS, "serialNumber": NameOID.SERIAL_NUMBER}
_SEPARATOR_WITH_SPACES = re.compile(r"(?<!\\),\s+")


def parse_subject(text: str) -> Sequence[x509.NameAttribute[Any]]:
    """Parse a distinguished name as in RFC 4514, with optional spaces after the commas. Raises InvalidRequest."""
    try:
        return list(x509.Name.from_rfc4514_string(_SEPARATOR_WITH_SPACES.sub(",", text.strip()), _EXTRA_ATTRIBUTES))
    except (ValueError, TypeError) as error:
        raise InvalidRequest(
            "invalid 'subject' parameter: write attributes such as 'O=Example Inc,L=Boston,ST=Massachusetts,C=US', "
            "with a two-letter country code, and a backslash before a comma inside a value",
            "subject",
        ) from error


def inherit_subject(previous: x509.Certificate | x509.CertificateSigningRequest) -> Sequence[x509.NameAttribute[Any]]:
    """Return the attributes that the next CSR keeps: all, except a common name that repeats an alternative name."""
    names = {str(name.value).lower() for name in list_subject_alternative_names(previous)}
    return [
        attribute
        for attribute in previous.subject
        if attribute.oid != NameOID.COMMON_NAME or normalize_name(str(attribute.value)) not in names
    ]
