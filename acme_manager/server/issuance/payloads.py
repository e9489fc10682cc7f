"""Builds the payloads of requests about orders and certificates (RFC 8555 section 7), with `acme`'s messages."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from acme import messages
from cryptography import x509
from josepy import json_util

from acme_manager.common.ports.issuance import OrderRequest
from acme_manager.domain.times import format_rfc3339


class _NewOrder(messages.NewOrder):
    """A new order with the fields that `acme` lacks: the lifetime, and the predecessor (RFC 9773 section 5)."""

    not_after: Any = json_util.field("notAfter", omitempty=True, encoder=format_rfc3339)
    replaces: Any = json_util.field("replaces", omitempty=True)


class _Finalization(messages.CertificateRequest):
    """A request whose CSR is sent as received. Old clients write CSRs that CAs accept, but `cryptography` refuses."""

    csr: Any = json_util.field("csr", encoder=json_util.encode_b64jose)


def build_new_order(request: OrderRequest, not_after: datetime | None, replaced_id: str = "") -> Any:
    """Return the payload for `newOrder`. `replaced_id` is the ARI ID of the certificate that the order replaces."""
    identifiers = [
        messages.Identifier(typ=messages.IdentifierType.from_json(identifier.type.value), value=identifier.value)
        for identifier in request.identifiers
    ]
    order = _NewOrder(
        identifiers=identifiers, profile=request.profile or None, not_after=not_after, replaces=replaced_id or None
    )
    return order.to_json()


def build_finalization(csr: bytes) -> Any:
    """Return the payload that finalizes an order with a CSR in DER."""
    return _Finalization(csr=csr).to_json()


def build_authorization_deactivation() -> Any:
    """Return the payload that deactivates an authorization."""
    return messages.UpdateAuthorization(status=messages.STATUS_DEACTIVATED).to_json()


def build_revocation(certificate: x509.Certificate, reason: int | None) -> Any:
    """Return the payload for `revokeCert`. Without a reason, the field is left out, because some CAs accept none."""
    payload = messages.Revocation(certificate=certificate, reason=reason).to_json()
    return {name: value for name, value in payload.items() if value is not None}
