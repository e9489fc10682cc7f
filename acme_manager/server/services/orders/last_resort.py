"""Follows up on a version that clients reject, and that was stored because no working version existed."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timedelta

from cryptography import x509
from msgspec.structs import replace

from acme_manager.common.errors import AcmeManagerError, CertificateRejected
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.orders.causes import classify_issuance_error, record_renewal_failure
from acme_manager.domain.renewal.plan import RenewalState, get_validity_period
from acme_manager.domain.versions.model import Flaw, FlawKind, Hold, Verdict
from acme_manager.server.services.runtime.dependencies import NodeDeps

# A bad certificate counts towards the CA's limits. Let's Encrypt issues five a week for the same names.
_PAUSES = (timedelta(hours=1), timedelta(hours=12), timedelta(days=2))  # the last pause repeats
# Values of RenewalState.forced.
_REASON_DEFECTIVE = "the CA issued a certificate that clients reject"
_REASON_POSTDATED = "the CA issued a postdated certificate"


def compute_order_pause(current: Certificate, bad_answers: int, now: datetime) -> timedelta:
    """Return how long automatic orders pause after a CA has issued so many bad certificates in a row."""
    validity = get_validity_period(current)
    if validity is None:
        return timedelta()
    return min(_PAUSES[min(bad_answers, len(_PAUSES)) - 1], (validity.end - now) / 2)


def read_chain_start(chain: str) -> datetime:
    """Return the time at which all certificates of a readable PEM chain have become valid."""
    return max(certificate.not_valid_before_utc for certificate in x509.load_pem_x509_certificates(chain.encode()))


def is_last_resort(renewal: RenewalState) -> bool:
    """Return whether the version was stored with a defect that time does not fix."""
    return renewal.forced == _REASON_DEFECTIVE


def list_defects(verdict: Verdict, replaced: RenewalState, *, is_first_version: bool) -> Sequence[Flaw]:
    """Return the tolerated flaws for which clients reject a candidate. A last resort excuses no repeated flaw.

    A chain that was complete must stay complete. A first version may be from a CA that signs with its root.
    """
    holds = {Hold.WHILE_CURRENT_WORKS, Hold.NEVER} if is_last_resort(replaced) else {Hold.WHILE_CURRENT_WORKS}
    chain_holds = holds if is_first_version else holds | {Hold.UNTIL_DEADLINE}
    return [
        flaw
        for flaw in verdict.tolerated
        if flaw.hold in (chain_holds if flaw.kind is FlawKind.INCOMPLETE_CHAIN else holds)
    ]


def publish_defect(deps: NodeDeps, stored: StoredCertificate, defects: Sequence[Flaw], replaced: RenewalState) -> None:
    """Mark a new version as rejected by clients, and schedule another order. `replaced` is its predecessor's state."""
    certificate = stored.certificate
    is_postdated = all(flaw.kind is FlawKind.NOT_YET_VALID for flaw in defects)
    if is_postdated and certificate.renewer is Renewer.CLIENT:
        return  # the server starts no order that would clear the mark
    now = deps.clock.now()
    validity = get_validity_period(certificate)
    if validity is None or validity.end <= now:
        return  # an expired version has its own status, and is due for renewal
    reason = defects[0].reason
    renewal = replace(
        deps.state.get_renewal_state(certificate),
        defect=reason.removeprefix("TLS clients would reject the new certificate, because "),
        forced=_REASON_POSTDATED if is_postdated else _REASON_DEFECTIVE,
        failures=replaced.failures if replaced.forced in {_REASON_DEFECTIVE, _REASON_POSTDATED} else 0,
    )
    cause = classify_issuance_error(CertificateRejected(f"issuer '{certificate.actual_issuer}': {reason}", ""))
    renewal = record_renewal_failure(renewal, certificate, cause, now)
    retry_at = now + compute_order_pause(certificate, renewal.failures, now)
    if is_postdated:
        retry_at = min(retry_at, read_chain_start(stored.cert + stored.ca_issuer))
    with suppress(AcmeManagerError):  # this node no longer leads
        deps.state.publish_renewal_state(certificate.key, replace(renewal, retry_at=retry_at))


def clear_defect_if_started(deps: NodeDeps, current: StoredCertificate) -> None:
    """Let the version check protect a postdated version that has become valid. Raises OutcomeUnknown."""
    renewal = deps.state.get_renewal_state(current.certificate)
    if renewal.forced == _REASON_POSTDATED and read_chain_start(current.cert + current.ca_issuer) <= deps.clock.now():
        deps.state.publish_renewal_state(current.certificate.key, replace(renewal, defect=""))
