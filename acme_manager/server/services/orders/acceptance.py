"""Applies the version check to orders: before an order is placed, and when its certificate arrives."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import datetime, timedelta

import attrs
import structlog
from msgspec.structs import replace

from acme_manager.common.errors import (
    AcmeManagerError,
    CertificateRejected,
    InvalidRequest,
    IssuerUnavailable,
    NewKeyRequired,
    OrderHeld,
    StaleOrder,
)
from acme_manager.common.ports.issuance import IssuedChain
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.keys import encode_public_key_info, load_der_csr
from acme_manager.domain.renewal.plan import EMPTY_RENEWAL_STATE, RenewalState, get_validity_period
from acme_manager.domain.times import format_utc_time
from acme_manager.domain.versions.model import TRUST_FLAWS, CaKind, Candidate, Flaw, FlawKind, Hold, IssuingCa, Verdict
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.impact.version_check import VersionChecker
from acme_manager.server.services.orders import changes, last_resort
from acme_manager.server.services.orders.records import OrderRecord
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)

_EARLY_CERTIFICATE_RETRY_SECONDS = 60.0
_MAX_WAIT_FOR_START = timedelta(minutes=15)  # a certificate that starts later is refused
_MAX_REMEMBERED_REFUSALS = 5000
# Programs rely on requests that succeed without a confirmation. The web UI and the CLI show the impact first.
_ACCEPTED_BY_REQUEST = frozenset({FlawKind.NAME_IN_USE, FlawKind.OTHER_CA})


@attrs.frozen(kw_only=True)
class AcceptedChain:
    """A chain that has passed the check, with the flaws that nobody has accepted. The IDs are as in Certificate."""

    issued: IssuedChain
    tolerated: Sequence[Flaw]
    ca: str = ""
    primary_ca: str = ""
    defects: Sequence[Flaw] = ()  # why clients reject a chain that passed as a last resort


@attrs.frozen(kw_only=True, repr=False)
class _Refusal:
    """The last of `count` candidates from one issuer that were refused as the successor of a version."""

    requested: Certificate
    directive_ids: tuple[str, ...]
    candidate: Candidate
    flaws: Sequence[Flaw]
    count: int
    at: datetime
    paused_until: datetime


@attrs.frozen(eq=False, repr=False)
class OrderAcceptance:
    """Decides which flaws the requester of an order has accepted, and turns verdicts into errors."""

    _deps: NodeDeps
    _checker: VersionChecker
    _store: CertificateStore
    # By the key and fingerprint of the current version, then by issuer. A new leader orders once more.
    _refusals: dict[tuple[str, str], dict[str, _Refusal]] = attrs.field(factory=dict, init=False)

    async def preview(self, requested: Certificate) -> Verdict:
        """Return the verdict that an automatic order would get before it is placed. Raises StorageUnavailable."""
        current, _ = await self._store.read_version(requested.id)
        return self._checker.check(
            current, self._checker.plan(requested), self._list_implied_flaws(current, requested, requested.next_issuer)
        )

    def list_refused_flaws(self, certificate: Certificate) -> Sequence[Flaw]:
        """Return the flaws for which this leader has refused the last successor of a version."""
        return [flaw for refusal in self._get_refusals(certificate).values() for flaw in refusal.flaws]

    def forget_refusals(self, certificate: Certificate) -> None:
        """Let the next automatic renewal order again, because a person has asked for a retry."""
        self._refusals.pop((certificate.key, certificate.fingerprint), None)

    def list_flaws_accepted_by_renewal(self, certificate: Certificate, *, confirmed: bool) -> frozenset[FlawKind]:
        """Return what a manual renewal accepts. A confirmation covers only the flaws that the person can have seen."""
        if not confirmed:
            return _ACCEPTED_BY_REQUEST
        seen = {flaw.kind for flaw in self.list_refused_flaws(certificate)}
        if last_resort.is_last_resort(self._deps.state.get_renewal_state(certificate)):
            seen |= {FlawKind.INCOMPLETE_CHAIN, FlawKind.UNUSABLE_NAME}  # clients may cope with these defects
        return _ACCEPTED_BY_REQUEST | TRUST_FLAWS | seen

    def get_renewal_state(self, current: StoredCertificate | None) -> RenewalState:
        """Return the renewal state of the version that an order replaces."""
        return self._deps.state.get_renewal_state(current.certificate) if current else EMPTY_RENEWAL_STATE

    def is_replacement_urgent(self, current: StoredCertificate | None) -> bool:
        """Return whether the version that an order replaces is withdrawn or expired."""
        if current is None:
            return False
        validity = get_validity_period(current.certificate)
        is_expired = validity is not None and validity.end <= self._deps.clock.now()
        return is_expired or self._checker.is_withdrawn(current)

    def check_before_order(self, record: OrderRecord, current: StoredCertificate | None) -> None:
        """Raise OrderHeld if the order's certificate would be refused, or InvalidRequest for a compromised key.

        Raises CertificateRejected during the pause after a refused certificate.
        """
        ca = self._checker.find_configured_ca(record.ordered.issuer)
        if ca is None:
            return  # the order reports that its issuer is gone
        verdict = self._check(record, current, _plan(record, ca))
        if not verdict.blocking:
            self._repeat_recent_refusal(record, current)
            return
        first = verdict.blocking[0]
        if first.kind is FlawKind.COMPROMISED_KEY:
            if record.order.url:
                return  # the CA may have issued already, and only a fetched certificate can be refused and revoked
            raise NewKeyRequired(f"nothing was ordered, because {first.reason}")
        raise OrderHeld(f"nothing was ordered: {_describe_refusal(verdict)}")

    def accept(
        self, record: OrderRecord, current: StoredCertificate | None, ca: IssuingCa | None, issued: IssuedChain
    ) -> AcceptedChain:
        """Check an issued chain. Raises the errors of `build_refusal_error`."""
        candidate = with_issued_chain(_plan(record, ca), issued)
        now = self._deps.clock.now()
        verdict = self._check(record, current, candidate)
        if verdict.blocking:
            issuer = record.ordered.issuer
            is_private_ca = ca is not None and ca.kind is CaKind.PRIVATE
            message = f"issuer '{issuer}': {_describe_refusal(verdict)}"
            error = build_refusal_error(verdict, message, issued.chain, now, is_private_ca=is_private_ca)
            if current is not None:
                needs_pause = isinstance(error, CertificateRejected) and error.ca_at_fault and not is_private_ca
                self._remember_refusal(current.certificate, record, candidate, verdict, needs_pause=needs_pause)
            raise error
        defects = last_resort.list_defects(verdict, self.get_renewal_state(current), is_first_version=current is None)
        accepted = AcceptedChain(issued=issued, tolerated=verdict.tolerated, defects=defects)
        if ca is None:
            return accepted
        return attrs.evolve(accepted, ca=ca.id, primary_ca=self._find_primary_ca_id(record, current))

    def _check(self, record: OrderRecord, current: StoredCertificate | None, candidate: Candidate) -> Verdict:
        issuer = candidate.ca.issuer if candidate.ca else record.ordered.issuer
        accepted = record.accepted_flaws.union(self._list_implied_flaws(current, record.certificate, issuer))
        return self._checker.check(current, candidate, accepted, revoke=record.revoke)

    def _list_implied_flaws(
        self, current: StoredCertificate | None, requested: Certificate, issuer: str
    ) -> Collection[FlawKind]:
        """Return what a person has accepted by an edit, a directive or the choice of the issuer."""
        if current is None:
            return ()
        accepted = self._checker.list_flaws_accepted_with_issuer(current.certificate, issuer)
        if (requested.next_issuer, requested.profile) != (current.certificate.next_issuer, current.certificate.profile):
            accepted |= {FlawKind.NOT_FOR_SERVERS}  # the chosen issuer or profile may be for client certificates
        return (
            accepted | _ACCEPTED_BY_REQUEST if self._is_edit_or_directed(current.certificate, requested) else accepted
        )

    def _is_edit_or_directed(self, current: Certificate, requested: Certificate) -> bool:
        if _is_edit(current, requested):
            return True
        state = self._deps.state
        renewal = state.get_renewal_state(current)
        return any(directive.is_pending_for(current, renewal) for directive in state.directives.open)

    def _find_primary_ca_id(self, record: OrderRecord, current: StoredCertificate | None) -> str:
        """Return `Certificate.primary_ca`. A failover must not make an unaccepted change of the CA acceptable."""
        own_issuer = record.certificate.next_issuer
        if record.ordered.issuer == own_issuer:
            return ""
        ca = self._checker.find_configured_ca(own_issuer)
        verdict = self._check(record, current, _plan(record, ca))
        if current is not None and any(flaw.kind in TRUST_FLAWS for flaw in (*verdict.blocking, *verdict.tolerated)):
            ca = self._checker.find_ca_to_compare(current, own_issuer)
        return ca.id if ca else ""

    def _get_refusals(self, certificate: Certificate) -> dict[str, _Refusal]:
        return self._refusals.get((certificate.key, certificate.fingerprint), {})

    def _remember_refusal(
        self, current: Certificate, record: OrderRecord, candidate: Candidate, verdict: Verdict, *, needs_pause: bool
    ) -> None:
        issuer = record.ordered.issuer
        refusals = self._refusals.setdefault((current.key, current.fingerprint), {})
        count = refusals[issuer].count + 1 if issuer in refusals else 1
        now = self._deps.clock.now()
        # A person who has repaired the CA may repeat an edit or a directive once without a pause.
        counted = count - 1 if self._is_edit_or_directed(current, record.certificate) else count
        pause = last_resort.compute_order_pause(current, counted, now) if needs_pause and counted else timedelta()
        refusals[issuer] = _Refusal(
            requested=record.certificate,
            directive_ids=record.directive_ids,
            candidate=candidate,
            flaws=verdict.blocking,
            count=count,
            at=now,
            paused_until=now + pause,
        )
        if len(self._refusals) > _MAX_REMEMBERED_REFUSALS:
            del self._refusals[next(iter(self._refusals))]

    def _repeat_recent_refusal(self, record: OrderRecord, current: StoredCertificate | None) -> None:
        """Raise CertificateRejected instead of an automatic order, if the CA's last answer would be refused again."""
        is_manual_renewal = bool(record.accepted_flaws)
        if current is None or is_manual_renewal or record.order.url:
            return
        issuer = record.ordered.issuer
        refusal = self._get_refusals(current.certificate).get(issuer)
        if refusal is None or not refusal.at <= self._deps.clock.now() < refusal.paused_until:
            return
        has_same_ca = refusal.candidate.ca == self._checker.find_configured_ca(issuer)
        is_same_order = has_same_ca and refusal.candidate.names == record.certificate.issued_identifiers
        has_new_directive = not set(record.directive_ids).issubset(refusal.directive_ids)
        is_new_work = has_new_directive and self._is_edit_or_directed(current.certificate, record.certificate)
        if not is_same_order or is_new_work or _is_edit(refusal.requested, record.certificate):
            return
        verdict = self._check(record, current, refusal.candidate)
        if verdict.blocking and verdict.current_works:
            pause = f"Automatic orders pause until {format_utc_time(refusal.paused_until)}, or until a manual renewal"
            raise CertificateRejected(f"issuer '{issuer}': {_describe_refusal(verdict)}. {pause}", "")


def _is_edit(before: Certificate, requested: Certificate) -> bool:
    # Agents and ACME clients renew by sending a new CSR, which is not an edit.
    return bool(set(changes.fields_requiring_reissue(before, requested)) - {"csr"})


def _plan(record: OrderRecord, ca: IssuingCa | None) -> Candidate:
    try:
        public_key = encode_public_key_info(load_der_csr(record.csr))
    except ValueError as error:
        raise InvalidRequest(f"the CSR of the unfinished order is damaged: {error}. Repeat the request") from error
    return Candidate(
        names=record.certificate.issued_identifiers,
        omitted_names=record.certificate.missing_identifiers,
        ca=ca,
        public_key=public_key,
        csr=record.csr,
    )


def with_issued_chain(planned: Candidate, issued: IssuedChain) -> Candidate:
    """Return a candidate with the CA's answer."""
    return replace(
        planned,
        chain=issued.chain + issued.omitted_root,
        trust=issued.trust,
        reaches_trusted_root=issued.reaches_trusted_root,
    )


def build_refusal_error(
    verdict: Verdict, message: str, chain: str, now: datetime, *, is_private_ca: bool
) -> AcmeManagerError:
    """Return CertificateRejected, or IssuerUnavailable if the same certificate can be downloaded and used soon."""
    kinds = {flaw.kind for flaw in verdict.blocking}
    is_only_early = kinds == {FlawKind.NOT_YET_VALID} and not is_private_ca
    if is_only_early and last_resort.read_chain_start(chain) <= now + _MAX_WAIT_FOR_START:
        return IssuerUnavailable(message, _EARLY_CERTIFICATE_RETRY_SECONDS)  # a new order would be just as early
    is_old = not kinds.isdisjoint({FlawKind.EARLIER_VERSION, FlawKind.REVOKED})
    is_key_compromised = FlawKind.COMPROMISED_KEY in kinds
    # If a name works in the current version, the CA has changed, and not the request.
    adds_unusable_name = any(
        flaw.kind is FlawKind.UNUSABLE_NAME and flaw.hold is Hold.ALWAYS for flaw in verdict.blocking
    )
    ca_at_fault = not (is_key_compromised or adds_unusable_name)
    if is_private_ca:  # hosts may still serve an earlier version, which must not be revoked
        return CertificateRejected(message, "" if is_old else chain, ca_at_fault=ca_at_fault)
    if is_old or FlawKind.WRONG_KEY in kinds:
        return StaleOrder(message, "", ca_at_fault=ca_at_fault)
    return CertificateRejected(message, chain if is_key_compromised else "", ca_at_fault=ca_at_fault)


def _describe_refusal(verdict: Verdict) -> str:
    reasons = "; ".join({flaw.kind: flaw.reason for flaw in verdict.blocking}.values())  # one example of each kind
    return f"{reasons}. The current certificate stays in use" if verdict.current_works else reasons


def log_tolerated_flaws(record: OrderRecord, accepted: AcceptedChain) -> None:
    """Warn about a stored version with a flaw that nobody has accepted."""
    if accepted.tolerated:
        _log.warning(
            "the CA issued a certificate that clients may reject; it was accepted because there is no better "
            "certificate. Fix the cause shown in the reason field, then renew the certificate",
            key=record.certificate.key,
            issuer=record.ordered.issuer,
            reason=accepted.tolerated[0].reason,
        )
