"""Typed references to objects, and the permanent identities that they carry.

People type names, but a name can pass to another object. A UID survives a rename or a transfer, and an object that is
created after a deletion gets a new UID. Rights and history therefore belong to the UID.
"""

from __future__ import annotations

import enum
import hashlib
import secrets

import msgspec

_UID_BYTES = 8


class ObjectKind(enum.StrEnum):
    """The kinds of object that records and audit entries refer to."""

    ACME_ACCOUNT = "acme-account"
    ACME_ORDER = "acme-order"
    API_KEY = "api-key"
    APPROVAL = "approval"
    BULK_OPERATION = "bulk-operation"
    CERTIFICATE = "certificate"
    CHECKLIST_STEP = "checklist-step"
    DISCOVERED_CERTIFICATE = "discovered-certificate"
    DNS_CREDENTIALS = "dns-credentials"
    DNS_ZONE = "dns-zone"
    ENDPOINT = "endpoint"
    FILE = "file"
    HOST = "host"
    ISSUER = "issuer"
    NODE = "node"
    RECEIVER = "receiver"
    REQUEST_TARGET = "request-target"
    SILENCE = "silence"
    TEAM = "team"
    TOKEN = "token"  # noqa: S105
    USER = "user"


class Ref(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A reference to one object.

    `name` is the object's name or ID when the reference was made. `uid` is empty if the kind has no UIDs, or if the
    reference means whichever object has the name. `owner` is empty for objects of the whole installation.
    """

    kind: ObjectKind
    name: str
    uid: str = ""
    owner: str = ""


def generate_uid() -> str:
    """Return the UID for a new object."""
    return secrets.token_hex(_UID_BYTES)


def resolve_uid(kind: ObjectKind, name: str, stored_uid: str) -> str:
    """Return an object's UID.

    An object that nobody has given a UID, such as an issuer in config.yml, has a hash of its name on every node.
    """
    return stored_uid or hashlib.sha256(f"{kind}/{name}".encode()).hexdigest()[: 2 * _UID_BYTES]
