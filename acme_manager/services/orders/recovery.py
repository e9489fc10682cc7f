"""Pure decisions: which certificate an order replaces, and what to do with an interrupted order."""

from __future__ import annotations

import enum

from acme_manager.domain.certificate import Certificate, StoredCertificate
from acme_manager.domain.keys import split_chain
from acme_manager.errors import AcmeManagerError
from acme_manager.services.orders import changes
from acme_manager.services.orders.records import OrderRecord


class Fate(enum.Enum):
    """The action for an interrupted order, whose process has died or whose callers have given up."""

    GO_ON = "it is for what is wanted"
    SETTLE = "its certificate is stored, or a later one: only the steps after that can be missing"
    ABANDON = "nobody wants its certificate any more"


def fate(left: OrderRecord, wanted: Certificate, version: int, *, gone: bool) -> Fate:
    """Decide what to do with an interrupted order.

    `version` is that of the stored secret; `is_deleted` means that the secret has no certificate. `record.expected` is
    the version that the order was to replace, so comparing them shows what has happened since.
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
        common_names = set(wanted.identifiers) & set(current.certificate.identifiers)
        return split_chain(current.cert)[0] if common_names else ""
    except (ValueError, AcmeManagerError):  # a record of another program
        return ""
