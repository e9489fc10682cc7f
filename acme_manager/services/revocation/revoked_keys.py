"""Prevents the reuse of a revoked certificate's key: the agent that generated the key has to generate a new one."""

from __future__ import annotations

from acme_manager.domain.causes import after_failure, classify
from acme_manager.domain.certificate import Certificate, StoredCertificate
from acme_manager.domain.keys import same_key
from acme_manager.errors import InvalidRequest
from acme_manager.services.certificate_store.versions import RevokedSerials
from acme_manager.services.limits.rate_limits import forget_orders
from acme_manager.services.runtime.dependencies import Base

_ADVICE = "An agent generates a new key at its next run. Without an agent, edit the certificate and send a new CSR"


def prevent_key_reuse(base: Base, revoked: RevokedSerials, stored: StoredCertificate, *, leaked: bool) -> None:
    """Record that the key of a certificate that is being revoked needs to be replaced.

    A `leaked` key is refused for all callers. Any other key is refused only for callers that ask for that, as agents
    do, and only if the revoked certificate is the current one: revoking a superseded version says nothing about the
    key.

    Raises NotLeader, NoQuorum, OutcomeUnknown, and InvalidRequest if a stored CSR can't be read.
    """
    if leaked:
        revoked.note_leaked(stored)
    certificate = stored.certificate
    current = base.state.certificates.get(certificate.key)
    if leaked and current is not None and current.serial == certificate.serial:
        forget_orders(base.ring, certificate.id)  # so that the rate limit does not delay its replacement
    if not certificate.csr or certificate.acme_account:
        return
    if current is None or current.serial == certificate.serial:
        revoked.retire_key(stored)
        return
    keeps_keys = any(operation.same_key for operation in base.state.open_operations)
    if leaked and not keeps_keys and current.csr and same_key(current.csr, certificate.csr):
        require_new_key(base, current, "an earlier certificate with the same key was revoked for key compromise")


def require_new_key(base: Base, certificate: Certificate, why: str) -> None:
    """Report in a certificate's renewal state that its host has to generate a new key. Raises OutcomeUnknown."""
    cause = classify(InvalidRequest(f"{why}. {_ADVICE}", "csr"))
    state = after_failure(base.state.renewal(certificate), certificate, cause, base.clock.now())
    base.state.publish_renewal(certificate.key, state)
