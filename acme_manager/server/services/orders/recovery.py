"""Pure decisions: which certificate an order replaces, and what to do with an interrupted order.

Storing a certificate and deleting its order's record are two writes, so a record does not prove that the order is
unfinished. The record therefore has `expected`, the version of the certificate's secret that the order was to replace.
A new leader repeats the request of each record (leader/reconciler.py). That request, or any other request for the same
certificate, first compares the record with storage:

    Stored certificate          Request     Action
    newer than `expected`       any         FINISH: revoke the old certificate if requested, and delete the record
    at `expected`, or none      the same    RESUME: continue the same order at the CA, with the same key
    at `expected`, or none      another     ABANDON: remove the challenge responses, and delete the record
    older than `expected`       any         ABANDON

Requests that differ only in metadata, such as labels, count as the same. An edit of metadata also creates a version,
which must not look like the order's result. So preparation.py first merges such edits into the record.
"""

from __future__ import annotations

import enum

from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.keys import split_chain
from acme_manager.server.services.orders import changes
from acme_manager.server.services.orders.records import OrderRecord


class RecoveryAction(enum.Enum):
    """The action for an interrupted order, whose process has died or whose callers have given up."""

    RESUME = "it is for what is wanted"
    FINISH = "its certificate is stored, or a later one: only the steps after that can be missing"
    ABANDON = "nobody wants its certificate any more"


def choose_recovery_action(
    record: OrderRecord, requested: Certificate, version: int, *, is_deleted: bool
) -> RecoveryAction:
    """Decide what to do with an interrupted order.

    `version` is that of the stored secret; `is_deleted` means that the secret has no certificate. `record.expected` is
    the version that the order was to replace, so comparing them shows what has happened since.
    """
    if not is_deleted and version > record.expected:
        return RecoveryAction.FINISH
    if (is_deleted or version == record.expected) and changes.differs_only_in_metadata(record.certificate, requested):
        return RecoveryAction.RESUME
    return RecoveryAction.ABANDON  # other names, or another key


def find_replaced_leaf(requested: Certificate, current: StoredCertificate | None) -> str:
    """Return the leaf that a new certificate replaces in the sense of RFC 9773 section 5; empty if there is none."""
    if current is None or requested.next_issuer != current.certificate.actual_issuer:
        return ""
    try:
        common_names = set(requested.issued_identifiers) & set(current.certificate.issued_identifiers)
        return split_chain(current.cert)[0] if common_names else ""
    except (ValueError, AcmeManagerError):  # a record of another program
        return ""
