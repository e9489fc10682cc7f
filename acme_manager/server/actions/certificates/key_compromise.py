"""Replaces a leaked key, and locks out a host."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Literal

from acme_manager.common.errors import CertificateNotFound, Conflict, InvalidRequest, RevocationPending
from acme_manager.domain.bulk_operations.operation import BulkOperation
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import KeyHolder
from acme_manager.domain.request_bodies import RevocationReason, parse_revocation_reason
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.actions.access.tokens import revoke_tokens_with_audit
from acme_manager.server.http_server.requests.request import (
    current_request,
    current_services,
    describe_operation_creator,
)
from acme_manager.server.services.features.bulk_operations.preview import check_tokens_to_revoke
from acme_manager.server.services.hosts.access.inspector import LockOutPlan

_NON_PERMANENT_REASONS = frozenset({RevocationReason.certificateHold, RevocationReason.removeFromCRL})


def parse_permanent_revocation_reason(text: str) -> RevocationReason:
    """Parse the reason of a permanent revocation. Raises InvalidRequest."""
    reason = parse_revocation_reason(text)
    if reason is None or reason in _NON_PERMANENT_REASONS:
        raise InvalidRequest(
            "'reason' must be a permanent revocation reason, such as keyCompromise or superseded", "reason"
        )
    return reason


def determine_who_generates_key(certificate: Certificate) -> Literal["server", "host", "acme_client"]:
    """Return who generates the key of a certificate."""
    if certificate.key_holder is KeyHolder.CLIENT:
        return "acme_client"
    return "host" if certificate.is_key_on_host else "server"


async def start_key_replacement(
    certificate: Certificate,
    reason: RevocationReason,
    end_tokens: Collection[str],
    *,
    is_rate_limited: bool,
    revoke_now: bool,
) -> BulkOperation:
    """Revoke the tokens with the IDs in `end_tokens`, start replacing the key, and record both for the audit log.

    With `revoke_now`, the revocation doesn't wait for the host's CSR. Raises InvalidRequest for a token that can't read
    the key, and the errors of `reject_order_on_hold`, `replace_keys` and `revoke_compromised_versions`.
    """
    if revoke_now and not (certificate.key_token and reason is RevocationReason.keyCompromise):
        raise InvalidRequest(
            "'revoke_now' applies only if an agent holds the key, and the reason is keyCompromise: omit 'revoke_now'",
            "revoke_now",
        )
    current_services().certificates.actions.reject_order_on_hold(None, certificate)
    request = current_request()
    key_compromise = current_services().features.bulk.key_compromise
    readers = await key_compromise.list_tokens_reading_new_key(certificate) if end_tokens else ()
    check_tokens_to_revoke(end_tokens, readers)
    tokens_to_revoke = list(filter(None, map(current_services().state.tokens.get, sorted(set(end_tokens)))))
    revoke_tokens = partial(revoke_tokens_with_audit, tokens_to_revoke)
    operation = await key_compromise.replace_keys(
        [certificate], reason, describe_operation_creator(), enforce_limits=is_rate_limited, before_start=revoke_tokens
    )
    request.owner = certificate.owner
    request.audit_detail = f"reason: {reason.name}; bulk operation {operation.id}"
    if revoke_now:
        request.audit_detail += "; revoked without waiting for the host"
        await current_services().certificates.deletion.revoke_compromised_versions(certificate)
    return operation


async def wait_for_lock_out_data() -> None:
    """On a new leader, wait for all certificates and host reports: a lock-out must see every host that it affects."""
    await current_services().certificates.actions.wait_until_all_current()
    await current_services().hosts.changes.load_reports()


async def _start_bulk_operations(plan: LockOutPlan, reason: RevocationReason) -> Sequence[BulkOperation]:
    key_compromise = current_services().features.bulk.key_compromise
    revoked = [used.certificate for used in plan.certificates if not (used.needs_key_replacement or used.is_deleted)]
    replaced = [used.certificate for used in plan.certificates if used.needs_key_replacement]
    operations = []
    if revoked:
        operations.append(await key_compromise.revoke_certificates(revoked, reason, describe_operation_creator()))
    if replaced:
        operations.append(await key_compromise.replace_keys(replaced, reason, describe_operation_creator()))
    return operations


@contextmanager
def _continuing_after_revocation(pending: list[RevocationPending]) -> Iterator[None]:
    """Add a pending revocation to `pending`: one CA's outage must not keep the other certificates valid."""
    try:
        with suppress(CertificateNotFound):  # revoked by another request
            yield
    except RevocationPending as error:
        pending.append(error)


async def execute_host_lock_out(plan: LockOutPlan, reason: RevocationReason) -> Sequence[BulkOperation]:
    """Revoke a host's tokens and certificates, record that for the audit log, and return the started operations.

    The tokens are revoked first: otherwise the agent would obtain a new certificate. The host's report is removed last,
    so that the same request can be repeated after a failure. Raises Conflict, NotLeader, StorageUnavailable, and
    RevocationPending for a deleted certificate.
    """
    request = current_request()
    if not plan.report.senders and not plan.tokens:
        raise Conflict(
            f"the server does not know which token the host '{plan.report.report.host}' uses, because the host has "
            "not reported since the server was upgraded. Find out which token the agent on that host is configured "
            "with, and revoke that token on the Tokens page "
            "(`acme-manager token revoke TOKEN`). Then revoke the host's certificates"
        )
    await current_services().features.migrations.store.decline_without_token(plan.report.owner, plan.report.report.host)
    await revoke_tokens_with_audit([used.token for used in plan.tokens])
    deletion = current_services().certificates.deletion
    pending: list[RevocationPending] = []
    for used in plan.certificates:
        if used.deletion_id:  # before a bulk operation occupies the ID
            with _continuing_after_revocation(pending):
                await deletion.revoke_deleted(used.certificate.id, used.deletion_id, None, reason)
    operations = await _start_bulk_operations(plan, reason)
    for used in plan.certificates:
        if used.is_deleted and not used.deletion_id:  # bulk operations select only existing certificates
            with _continuing_after_revocation(pending):
                await deletion.delete(used.certificate.id, revoke=True, reason=reason)
    for id in plan.pending_csrs:  # otherwise, a person would buy a certificate for the host's key
        await current_services().orders.pending_csrs.delete_host_csr(id)
    if pending:
        raise pending[0]
    await current_services().hosts.changes.remove_hosts([plan.report])
    tokens = format_truncated_name_list(used.token.id for used in plan.tokens) or "none"
    certificates = format_truncated_name_list(used.certificate.key for used in plan.certificates) or "none"
    request.owner = plan.report.owner
    request.audit_detail = f"reason: {reason.name}; tokens: {tokens}; certificates: {certificates}"
    if plan.pending_csrs:
        request.audit_detail += f"; canceled CSRs: {format_truncated_name_list(id.key for id in plan.pending_csrs)}"
    return operations
