"""CA failover: picks a fallback CA (`issuer.<name>.fallback`) when the certificate's own CA can't issue.

It applies to failures that another CA can fix (domain/orders/causes.py), and only if CAA records allow that CA. The
certificate keeps its identity, and its next renewal tries its own issuer first. If a user has moved the certificate to
another issuer, that issuer is its own from then on.
"""

from __future__ import annotations

from contextlib import suppress
from functools import reduce
from typing import Literal

import attrs
import structlog
import trio
from dns.rdatatype import TXT
from msgspec.structs import replace

from acme_manager.common.errors import AcmeManagerError, IssuanceFailed, IssuerUnavailable
from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.common.util.concurrency import raise_on_timeout
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.limits.ca_rate_limits import get_ca_capabilities
from acme_manager.domain.orders.causes import CAA, CHALLENGE, classify_issuance_error, is_paused_names_problem
from acme_manager.domain.text.sentences import append_sentence
from acme_manager.server.dns.challenge import build_txt_record_name
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.services.preflight.dns import check_challenge_addresses, evaluate_caa_for_names
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)

_FALLBACK_CHECK_TIMEOUT_SECONDS = 15.0
_DIAGNOSIS_TIMEOUT_SECONDS = 10.0
_MAX_OTHER_TXT_RECORDS = 7  # so many fit beside ours in 512 bytes, the UDP size that all resolvers accept


@attrs.define(eq=False)
class FailoverHistory:
    """The issuers that are ruled out for one order, and why each issuer after the first did not help."""

    tried: set[str]
    _outcomes: list[str] = attrs.field(factory=list, init=False)

    def record(self, issuer: str, outcome: Literal["failed", "was skipped"], reason: str) -> None:
        """Record why the failover to an issuer has produced no certificate."""
        reason = reason.replace(f"issuer '{issuer}': ", "", 1)
        self._outcomes.append(f"failover to '{issuer}' {outcome}: {reason}")

    def add_outcomes_to(self, error: AcmeManagerError) -> None:
        """Extend the message of the first issuer's error. Its class, cause and retry time stay the same."""
        if isinstance(error, IssuanceFailed) and is_paused_names_problem(error.problem):
            sentences = [*self._outcomes, str(error)]  # the long link to unpause survives truncation only at the end
        else:
            sentences = [str(error), *self._outcomes]
        error.args = (reduce(append_sentence, sentences), *error.args[1:])


@attrs.frozen(eq=False, repr=False)
class IssuerFailover:
    """Chooses the fallback issuer, and diagnoses a CA's refusal, since CAs don't say what to change.

    Only the fallback list of the certificate's own issuer applies, not the lists of its fallbacks.
    """

    deps: NodeDeps

    @property
    def _lookup(self) -> DnsLookup:
        return self.deps.solvers.lookup

    async def next_fallback_request(
        self, error: AcmeManagerError, requested: Certificate, history: FailoverHistory
    ) -> Certificate | None:
        """Return the certificate to request from the next issuer, or None if there is none.

        `error` is the last issuer's failure. The chosen issuer and all skipped issuers are added to `history`.
        The certificate's own issuer is a candidate too: an earlier leader may have placed the order elsewhere. Raises
        no errors of its own.
        """
        cause = classify_issuance_error(error)
        if not cause.allows_fallback and not (requested.has_managed_key and _is_bad_csr_error(error)):
            return None
        own_issuer = requested.next_issuer
        former_issuer = requested.issuer if requested.moved_to else None
        config = self.deps.settings.issuers.get(own_issuer)
        for name in (own_issuer, *(config.fallback if config else ())):
            if name in history.tried:
                continue
            history.tried.add(name)
            if name == former_issuer:
                history.record(name, "was skipped", "the certificate was moved away from this issuer")
                continue
            try:
                with trio.fail_after(_FALLBACK_CHECK_TIMEOUT_SECONDS) as scope:
                    adapted = (
                        requested
                        if name == requested.issuer
                        else await self._check_and_adapt_request(name, requested, scope.deadline)
                    )
            except (AcmeManagerError, trio.TooSlowError) as check_error:
                skip_reason = (
                    str(check_error) or f"the check did not finish within {_FALLBACK_CHECK_TIMEOUT_SECONDS:g} s"
                )
                _log.warning(
                    "fallback CA skipped because it can't issue this certificate. Fix the cause given in the reason "
                    "field, or remove this issuer from the 'fallback' setting",
                    key=requested.id.key,
                    issuer=name,
                    reason=skip_reason,
                )
                history.record(name, "was skipped", skip_reason)
                continue
            _log.info(
                "order failed; trying a fallback CA. No action is needed unless the primary CA keeps failing",
                key=requested.id.key,
                issuer=name,
                cause=cause.name,
                error=str(error),
            )
            return adapted
        return None

    async def request_for_moved_certificate(self, requested: Certificate) -> Certificate:
        """Return the certificate to request from the issuer that it was moved to.

        Raises IssuanceFailed if that issuer may not issue it, and any error of the check.
        """
        timeout_error = IssuerUnavailable(
            f"the certificate was not ordered: checking its new issuer '{requested.moved_to}' and the CAA records "
            f"took longer than {_FALLBACK_CHECK_TIMEOUT_SECONDS:g} s. Try again later"
        )
        with raise_on_timeout(_FALLBACK_CHECK_TIMEOUT_SECONDS, timeout_error) as scope:
            return await self._check_and_adapt_request(requested.moved_to, requested, scope.deadline)

    async def add_diagnosis(self, error: AcmeManagerError, ordered: Certificate) -> AcmeManagerError:
        """Return an order's error, extended by its likely cause and its runbook key, if found. Raises no errors."""
        if not isinstance(error, IssuanceFailed):
            return error
        hint = ""
        runbook_key = ""
        with trio.move_on_after(_DIAGNOSIS_TIMEOUT_SECONDS) as scope, suppress(AcmeManagerError):
            cause = classify_issuance_error(error).name
            uses_dns, _ = self.deps.issuers.resolve_challenges(ordered)
            if cause == CAA:
                hint = await self._diagnose_caa(ordered, scope.deadline)
                runbook_key = "CAA record"
            elif cause == CHALLENGE and uses_dns:
                hint = await self._diagnose_excess_txt_records(ordered)
                runbook_key = "stale TXT records"
            elif cause == "dns" and not uses_dns:
                hint = await self._diagnose_missing_addresses(ordered)
                runbook_key = "no address"
        if hint:
            error.args = (append_sentence(error, hint),)  # the error keeps its class, which determines its cause
            error.runbook_key = runbook_key
        return error

    async def _diagnose_caa(self, ordered: Certificate, deadline: float) -> str:
        """Describe the CAA record that forbids a certificate, and the fix; empty if no such record is found."""
        issuer_info = await self.deps.issuers.get(ordered.issuer).fetch_metadata(deadline)
        method = self.deps.issuers.solver_for(ordered).type
        verdicts = await evaluate_caa_for_names(self._lookup, issuer_info, ordered.issued_identifiers, method)
        for verdict in verdicts.values():
            if verdict.allowed is False:
                return f"{verdict.reason}; {verdict.remedy}"
        return ""

    async def _diagnose_missing_addresses(self, ordered: Certificate) -> str:
        """Return the preflight check's finding about names without an address; empty if all names have one."""
        findings = await check_challenge_addresses(self._lookup, ordered.issued_identifiers, "http-01", None)
        return "; ".join(finding.detail for finding in findings if finding.ok is False)

    async def _diagnose_excess_txt_records(self, ordered: Certificate) -> str:
        """Describe a name with so many TXT records that the CA may have missed the challenge; empty if none has."""
        for name in dict.fromkeys(build_txt_record_name(identifier) for identifier in ordered.issued_identifiers):
            if self._lookup.get_query_settings(name).ask_authoritative:  # resolvers would cache a negative response
                txt_records = await self._lookup.fetch_records(name, TXT)
                if len(txt_records.data) > _MAX_OTHER_TXT_RECORDS:
                    return f"{txt_records.name} has {len(txt_records.data)} other TXT records"
        return ""

    async def _check_and_adapt_request(self, issuer_name: str, requested: Certificate, deadline: float) -> Certificate:
        """Adapt a request to another issuer. Raises IssuanceFailed if CAA forbids it, and any error of the check.

        If the CAA check is inconclusive, a fallback issuer is skipped, but an issuer that a user chose is used.
        """
        issuer_info = await self.deps.issuers.get(issuer_name).fetch_metadata(deadline)
        adapted = _drop_unsupported_options(issuer_info, replace(requested, issuer=issuer_name))
        is_chosen_by_user = issuer_name == requested.moved_to
        method = self.deps.issuers.solver_for(adapted).type
        for domain, verdict in (
            await evaluate_caa_for_names(self._lookup, issuer_info, adapted.issued_identifiers, method)
        ).items():
            is_allowed = is_chosen_by_user if verdict.allowed is None else verdict.allowed
            if not is_allowed:
                raise IssuanceFailed(
                    f"the CAA check did not confirm that this CA is allowed to issue for {domain}: {verdict.reason}. "
                    "Allow this CA in the CAA records, or use another issuer"
                )
        return adapted


def _is_bad_csr_error(error: AcmeManagerError) -> bool:
    """Return True if the CA rejected the CSR. Another CA may accept a CSR that the server generated."""
    problem = error.problem if isinstance(error, IssuanceFailed) else None
    return problem is not None and problem.code == "badCSR"


def _drop_unsupported_options(issuer_info: IssuerMetadata, requested: Certificate) -> Certificate:
    """Drop the options that a CA does not support: an unknown profile, or a lifetime if it accepts none."""
    return replace(
        requested,
        profile=requested.profile if requested.profile in issuer_info.profiles else "",
        days=0 if get_ca_capabilities(issuer_info.caa_identities).takes_lifetime is False else requested.days,
    )
