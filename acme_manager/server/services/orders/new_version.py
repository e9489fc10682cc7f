"""Builds the version of a certificate that a completed order stores."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime

from msgspec.structs import replace

from acme_manager.common.ports.issuance import IssuedChain
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.identity import choose_uid
from acme_manager.domain.certificates.keys import (
    compute_effective_expiry,
    extract_leaf_public_key,
    hash_pem_text,
    parse_leaf_certificate,
    split_chain,
)
from acme_manager.domain.renewal.plan import compute_renewal_date
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from acme_manager.server.services.orders.records import OrderRecord
from acme_manager.server.services.runtime.dependencies import NodeDeps


def build_stored_certificate(
    deps: NodeDeps,
    record: OrderRecord,
    issued: IssuedChain,
    issued_at: datetime | None = None,
    *,
    ca: str = "",
    primary_ca: str = "",
    current: StoredCertificate | None = None,
) -> StoredCertificate:
    """Return the record to store for a completed order. By default, the certificate has just been issued."""
    requested = record.certificate
    leaf, issuer_chain = split_chain(issued.chain)
    cert = issued.chain if requested.bundle else leaf
    cert_info = parse_leaf_certificate(issued.chain)
    issued_at = issued_at or cert_info.estimate_issue_time(deps.clock.now())
    expiry = compute_effective_expiry(issued.chain, issued_at)
    certificate = replace(
        requested,
        encryption=cert_info.encryption,
        serial=cert_info.serial,
        expires=format_go_time(expiry),
        expires_with_ca=requested.renewer is Renewer.PERSON and expiry < cert_info.not_after,
        fingerprint=hash_pem_text(cert),
        leaf_sha256=cert_info.sha256,
        updated_at=to_unix_milliseconds(issued_at),
        issued_by=record.fallback_request.issuer if record.fallback_request else "",
        ca=ca,
        primary_ca=primary_ca,
        key_certified_at=_find_key_certification_time(requested, leaf, issued_at, current),
    )
    effective_issued_at = deps.state.directives.compute_issue_time(
        certificate,
        to_unix_milliseconds(issued_at),
        record.directive_ids,
        record.expected,
    )
    replaced = current.certificate if current else deps.state.certificates.get(requested.key)
    uid = requested.uid if requested.edited_key else choose_uid(certificate, replaced)
    paused = certificate.renewer is Renewer.SERVER and replaced is not None and replaced.renewal_paused
    certificate = replace(certificate, issued_at=effective_issued_at, uid=uid, renewal_paused=paused)
    due = compute_renewal_date(certificate, deps.settings.common.cert_days_renewal, cert_info.not_before)
    return StoredCertificate(
        certificate=replace(certificate, renewal_date=due),
        cert=cert,
        ca_issuer=issuer_chain,
        url=issued.url,
        private_key=record.private_key,
    )


def _find_key_certification_time(
    requested: Certificate, leaf: str, issued_at: datetime, current: StoredCertificate | None
) -> int:
    """Return `Certificate.key_certified_at` for a new version. An imported key may have been certified any time."""
    if requested.renewer is Renewer.PERSON:
        return 0
    with suppress(ValueError):  # the current version is unreadable
        if current is not None and extract_leaf_public_key(current.cert) == extract_leaf_public_key(leaf):
            return current.certificate.key_certified_at
    return to_unix_milliseconds(issued_at)
