"""What an order is to replace, and what becomes of one that an earlier process has left. Pure."""

from __future__ import annotations

import enum

from acme_manager.domain.certificate import Certificate, StoredCertificate
from acme_manager.domain.keys import split_chain
from acme_manager.errors import AcmeManagerError
from acme_manager.services.orders import changes
from acme_manager.services.orders.records import OrderRecord


class Fate(enum.Enum):
    """What to do with an order whose process has died, or whose callers have given up."""

    GO_ON = "it is for what is wanted"
    SETTLE = "its certificate is stored, or a later one: only the steps after that can be missing"
    ABANDON = "nobody wants its certificate any more"


def fate(left: OrderRecord, wanted: Certificate, version: int, *, gone: bool) -> Fate:
    """Return what to do with it. `version` is that of the stored secret; `gone` says that it has no certificate.

    `expected` is the version that the order's certificate was to replace, so this tells what has happened since.
    """
    if not gone and version > left.expected:
        return Fate.SETTLE
    if (gone or version == left.expected) and changes.only_edited(left.certificate, wanted):
        return Fate.GO_ON
    return Fate.ABANDON  # other names, or another key


def replaced(wanted: Certificate, current: StoredCertificate | None) -> str:
    """Return the leaf that a new certificate replaces in the sense of RFC 9773 section 5; empty if there is none."""
    if current is None or wanted.next_issuer != current.certificate.actual_issuer:
        return ""
    try:
        shared = set(wanted.identifiers) & set(current.certificate.identifiers)
        return split_chain(current.cert)[0] if shared else ""
    except (ValueError, AcmeManagerError):  # a record of another program
        return ""
