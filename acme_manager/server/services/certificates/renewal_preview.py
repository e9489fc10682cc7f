"""Predicts the result of a renewal without an order: for the dry run, and for the confirmation of a manual renewal."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence

import attrs
import trio

from acme_manager.common.errors import AccessDenied, Conflict, InputRejected, RateLimited
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.renewal.name_readiness import exempt_missing_names
from acme_manager.domain.renewal.renewal_tests import TakenName
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.domain.versions.model import CONFIRMABLE_FLAWS, Flaw, FlawKind, Verdict
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.impact.model import Impact
from acme_manager.server.services.issuers.dns_status import DnsStatusRecords
from acme_manager.server.services.orders.acceptance import OrderAcceptance
from acme_manager.server.services.preflight.check import PreflightChecker
from acme_manager.server.services.preflight.request import SharedAnswers
from acme_manager.server.services.preflight.responders import ChallengeResponders
from acme_manager.server.services.preflight.results import RenewalTestResults
from acme_manager.server.services.settings import Settings

_MAX_CONCURRENT_AGENT_TESTS = 8
_AGENT_TEST_TIMEOUT_SECONDS = 12.0  # with the wait for other agents' tests
_PUBLIC_CHECKS = frozenset({"http-01", "tls-alpn-01", "caa", "dnssec"})  # anybody can query what these checks report
_RATE_LIMIT_CHECK = "budget"

NameRecorder = Callable[[Certificate, Sequence[PreflightResult], Sequence[TakenName]], None]
"""Records what the findings of a test say about each of a certificate's names."""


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
    responders: ChallengeResponders
    results: RenewalTestResults
    record_names: NameRecorder
    _agent_tests: trio.Semaphore = attrs.field(factory=lambda: trio.Semaphore(_MAX_CONCURRENT_AGENT_TESTS), init=False)

    async def list_failures_for_agent(self, current: Certificate) -> Sequence[PreflightResult]:
        """Return the failed checks of an automatic renewal, with only the details that a host may know.

        Rate limits are left out, because a renewal waits for them. Raises RateLimited and StorageUnavailable.
        """
        with trio.move_on_after(_AGENT_TEST_TIMEOUT_SECONDS):
            async with self._agent_tests:
                preview = await self.preview(None, current, preflight=True)
            failures = (item for item in preview.findings if item.ok is False and item.check != _RATE_LIMIT_CHECK)
            return list(dict.fromkeys(_hide_private_details(failure, current) for failure in failures))
        raise RateLimited("too many agents are testing renewals: try again later", _AGENT_TEST_TIMEOUT_SECONDS)

    async def preview(self, caller: Token | None, current: Certificate, *, preflight: bool) -> RenewalPreview:
        """Check a renewal for a caller who may change the certificate, or (None) for an administrator.

        `preflight` adds the slow checks of the CA, DNS and the challenge, and makes the leader record the result.
        Raises StorageUnavailable.
        """
        credentials = self.settings.config.dns_credentials
        preview = await self._run_checks(caller, current, SharedAnswers(checks_accounts=True) if preflight else None)
        if preflight:
            self.dns_status.record_renewal_test(credentials, preview.findings)
            await self._record(current, preview, is_manual=True)
        return attrs.evolve(preview, findings=exempt_missing_names(current, preview.findings))

    async def test_in_background(self, current: Certificate, shared: SharedAnswers) -> None:
        """Test an automatic renewal, and record the result. Raises StorageUnavailable."""
        preview = await self._run_checks(None, current, shared)
        await self._record(current, preview, is_manual=False)

    async def _record(self, current: Certificate, preview: RenewalPreview, *, is_manual: bool) -> None:
        findings = exempt_missing_names(current, preview.findings)
        taken_names = await self.responders.find_taken_names(current, findings)
        self.record_names(current, preview.findings, taken_names)
        self.results.record(current, findings, taken_names, is_manual=is_manual)

    async def _run_checks(
        self, caller: Token | None, current: Certificate, shared: SharedAnswers | None
    ) -> RenewalPreview:
        """Run the version check, and with `shared` also the preflight checks."""
        try:
            requested = self.certificates.validate_renewal(current)
            self.certificates.reject_order_on_hold(caller, requested)
        except (AccessDenied, Conflict, InputRejected) as error:
            return RenewalPreview(findings=[PreflightResult(check="renewal", ok=False, detail=str(error))])
        verdict = await self.acceptance.preview(requested)
        refused = self.acceptance.list_refused_flaws(current)
        findings = await self.preflight.check_renewal(caller, requested, current, shared) if shared else []
        findings = await self.responders.explain(current, findings)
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


def _hide_private_details(failure: PreflightResult, certificate: Certificate) -> PreflightResult:
    """Return a failure without what it may say about the CA's account, DNS credentials or other hosts."""
    if failure.check in _PUBLIC_CHECKS:
        return failure
    return PreflightResult(
        check=failure.check,
        ok=False,
        detail=f"the check '{failure.check}' has failed",
        remedy=f"to see the cause, run `acme-manager certificate renew {shlex.quote(certificate.key)} --dry-run`",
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
