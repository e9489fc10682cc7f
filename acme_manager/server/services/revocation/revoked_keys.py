"""Prevents the reuse of a revoked certificate's key: the agent that generated the key has to generate a new one."""

from __future__ import annotations

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.keys import csrs_have_same_key
from acme_manager.domain.orders.causes import classify_issuance_error, record_renewal_failure
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.collections.batch import WriteBatch
from acme_manager.server.services.limits.order_limits import reset_order_count
from acme_manager.server.services.runtime.dependencies import NodeDeps

_NEW_KEY_ADVICE = (
    "An agent generates a new key at its next run. Without an agent, edit the certificate and send a new CSR"
)


def prevent_key_reuse(
    batch: WriteBatch, deps: NodeDeps, revoked: RevokedSerials, stored: StoredCertificate, *, leaked: bool
) -> None:
    """Record that the key of a certificate that is being revoked needs to be replaced.

    A `leaked` key is refused for all callers. Any other key is refused only for callers that ask for that, as agents
    do, and only if the revoked certificate is the current one: revoking a superseded version says nothing about the
    key.

    Raises NotLeader, NoQuorum, OutcomeUnknown, and InvalidRequest if a stored CSR can't be read.
    """
    if leaked:
        revoked.record_leaked_key(batch, stored)
    certificate = stored.certificate
    current = deps.state.certificates.get(certificate.key)
    if leaked and current is not None and current.serial == certificate.serial:
        reset_order_count(batch, deps.collections, certificate.id)  # the rate limit must not delay its replacement
    if not certificate.is_key_on_host:
        return
    if current is None or current.serial == certificate.serial:
        revoked.retire_key(batch, stored)
        return
    keeps_keys = any(directive.same_key for directive in deps.state.directives.open)
    if leaked and not keeps_keys and current.csr and csrs_have_same_key(current.csr, certificate.csr):
        require_new_key(deps, current, "an earlier certificate with the same key was revoked for key compromise")


def require_new_key(deps: NodeDeps, certificate: Certificate, reason: str) -> None:
    """Report in a certificate's renewal state that its host has to generate a new key. Raises OutcomeUnknown."""
    cause = classify_issuance_error(InvalidRequest(f"{reason}. {_NEW_KEY_ADVICE}", "csr"))
    state = record_renewal_failure(deps.state.get_renewal_state(certificate), certificate, cause, deps.clock.now())
    deps.state.publish_renewal_state(certificate.key, state)
