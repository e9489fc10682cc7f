"""Predicts the result of a renewal without an order: for the dry run, and for the confirmation of a manual renewal."""

from __future__ import annotations

from collections.abc import Sequence

import attrs

from acme_manager.common.errors import AccessDenied, Conflict, InputRejected
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.domain.versions.model import CONFIRMABLE_FLAWS, Flaw, FlawKind, Verdict
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.impact.model import Impact
from acme_manager.server.services.issuers.dns_status import DnsStatusRecords
from acme_manager.server.services.orders.acceptance import OrderAcceptance
from acme_manager.server.services.preflight.check import PreflightChecker
from acme_manager.server.services.settings import Settings


@attrs.frozen(kw_only=True)
class RenewalPreview:
    """The results of the checks. `impact` is what `allow_in_use` would accept; None if there is nothing to accept.

    An impact without `needs_confirmation` comes from the CA's last certificate, and the CA may have been fixed since.
    """

    findings: Sequence[PreflightResult]
    needs_confirmation: bool = False
    lost_names: Sequence[str] = ()
    impact: Impact | None = None


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RenewalPreviewer:
    """Runs a renewal's own validation and version check. Works on any node, but only the leader knows refusals."""

    certificates: CertificateService
    acceptance: OrderAcceptance
    analyzer: ImpactAnalyzer
    preflight: PreflightChecker
    settings: Settings
    dns_status: DnsStatusRecords

    async def preview(self, caller: Token | None, current: Certificate, *, preflight: bool) -> RenewalPreview:
        """Check a renewal for a caller who may change the certificate, or (None) for an administrator.

        `preflight` adds the slow checks of the CA, DNS and the challenge. Raises StorageUnavailable.
        """
        try:
            requested = self.certificates.validate_renewal(current)
            self.certificates.reject_order_on_hold(caller, requested)
        except (AccessDenied, Conflict, InputRejected) as error:
            return RenewalPreview(findings=[PreflightResult(check="renewal", ok=False, detail=str(error))])
        verdict = await self.acceptance.preview(requested)
        refused = self.acceptance.list_refused_flaws(current)
        credentials = self.settings.config.dns_credentials
        findings = await self.preflight.check_renewal(caller, requested, current) if preflight else []
        self.dns_status.record_renewal_test(credentials, findings)
        findings += _describe_version_check(verdict, refused)

        expected = Verdict(flaws=[*verdict.blocking, *verdict.tolerated])
        confirmable = [flaw for flaw in dict.fromkeys((*expected.flaws, *refused)) if flaw.kind in CONFIRMABLE_FLAWS]
        if not (confirmable and verdict.is_confirmable):
            return RenewalPreview(findings=findings)
        return RenewalPreview(
            findings=findings,
            needs_confirmation=bool(expected.flaws),
            lost_names=expected.lost_names,
            impact=await self.analyzer.analyze_verdict(current, Verdict(flaws=confirmable)),
        )


def _suggest_remedy(flaw: Flaw) -> str:
    """Return how to accept a flaw; empty if nobody can accept the flaw."""
    if flaw.kind not in CONFIRMABLE_FLAWS:
        return ""
    confirmation = "renew with 'allow_in_use' (--allow-in-use)"
    if flaw.kind is FlawKind.NAME_IN_USE:
        return f"add the names to the certificate. To drop the names instead, {confirmation}"
    return f"if your clients accept such a certificate, {confirmation}"


def _describe_version_check(verdict: Verdict, refused: Sequence[Flaw]) -> list[PreflightResult]:
    """Return a failure for each expected flaw, also if an automatic renewal would prefer the flaw to an expiry."""
    results = [
        PreflightResult(check="version", ok=False, detail=flaw.reason, remedy=_suggest_remedy(flaw))
        for flaw in (*verdict.blocking, *verdict.tolerated)
    ]
    results += [
        PreflightResult(
            check="version",
            ok=None,
            detail=f"the CA's last certificate was refused: {flaw.reason}",
            remedy=_suggest_remedy(flaw),
        )
        for flaw in refused
    ]
    return results or [PreflightResult(check="version", ok=True, detail="the names, key and CA pass the version check")]
