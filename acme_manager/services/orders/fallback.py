"""CA failover: picks a fallback CA (`issuer.<name>.fallback`) when the certificate's own CA can't issue.

It applies to failures that another CA can fix (domain/causes.py), and only if CAA records allow that CA. The
certificate keeps its identity, and its next renewal tries its own issuer first. If a user has moved the certificate to
another issuer, that issuer is its own from then on.
"""

from __future__ import annotations

from contextlib import suppress

import attrs
import structlog
import trio
from dns.rdatatype import TXT
from msgspec.structs import replace

from acme_manager.dns.challenge import record_name
from acme_manager.dns.lookup import Lookup
from acme_manager.domain.causes import CAA, CHALLENGE, classify
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.rate_limits import known_ca
from acme_manager.errors import AcmeManagerError, IssuanceFailed, IssuerUnavailable
from acme_manager.ports.issuance import IssuerFacts
from acme_manager.services.preflight.dns import judge_caa, look_at_addresses
from acme_manager.services.runtime.dependencies import Base
from acme_manager.util.concurrency import ending_after

_log = structlog.get_logger(__name__)

_PATIENCE = 15.0
_LOOK_UP = 10.0
_FIT = 7  # so many fit beside ours in 512 bytes, the UDP size that all resolvers accept
_FROM_AFAR = "secondary validation"  # as in the errors of Let's Encrypt
_EVERYWHERE = (
    "the CA validates from several countries: make sure that no firewall or geo-blocking rejects some of these requests"
)


@attrs.frozen(eq=False, repr=False)
class Fallback:
    """Chooses the fallback issuer, and diagnoses a CA's refusal, since CAs don't say what to change.

    Only the fallback list of the certificate's own issuer applies, not the lists of its fallbacks.
    """

    base: Base

    @property
    def _lookup(self) -> Lookup:
        return self.base.solvers.lookup

    async def after(self, error: AcmeManagerError, wanted: Certificate, tried: set[str]) -> Certificate | None:
        """Return the certificate to request from the next issuer, or None if there is none.

        `error` is the last issuer's failure. `tried` holds the issuers that are ruled out, and is updated. The
        certificate's own issuer is a candidate too: an earlier leader may have placed the order elsewhere. Raises no
        errors of its own.
        """
        cause = classify(error)
        if not cause.elsewhere and (wanted.csr or not _is_about_csr(error)):
            return None
        own_issuer = wanted.next_issuer
        former_issuer = wanted.issuer if wanted.moved_to else None
        config = self.base.context.settings.issuers.get(own_issuer)
        for name in (own_issuer, *(config.fallback if config else ())):
            if name in tried or name == former_issuer:
                continue
            tried.add(name)
            try:
                with trio.fail_after(_PATIENCE) as scope:
                    adapted = (
                        wanted if name == wanted.issuer else await self._for_stand_in(name, wanted, scope.deadline)
                    )
            except (AcmeManagerError, trio.TooSlowError) as check_error:
                skip_reason = str(check_error) or f"the check did not finish within {_PATIENCE:g} s"
                _log.warning(
                    "fallback CA skipped because it can't issue this certificate. Fix the cause given in the reason "
                    "field, or remove this issuer from the 'fallback' setting",
                    key=wanted.id.key,
                    issuer=name,
                    reason=skip_reason,
                )
                continue
            _log.info(
                "order failed; trying a fallback CA. No action is needed unless the primary CA keeps failing",
                key=wanted.id.key,
                issuer=name,
                cause=cause.name,
                error=str(error),
            )
            return adapted
        return None

    async def instead(self, wanted: Certificate) -> Certificate:
        """Return the certificate to request from the issuer that it was moved to.

        Raises IssuanceFailed if that issuer may not issue it, and any error of the check.
        """
        timeout_error = IssuerUnavailable(
            f"the certificate was not ordered: checking its new issuer '{wanted.moved_to}' and the CAA records "
            f"took longer than {_PATIENCE:g} s. Try again later"
        )
        with ending_after(_PATIENCE, timeout_error) as scope:
            return await self._for_stand_in(wanted.moved_to, wanted, scope.deadline)

    async def explained(self, error: AcmeManagerError, ordered: Certificate) -> AcmeManagerError:
        """Return an order's error, extended by its likely cause if one is found. Raises no errors."""
        if not isinstance(error, IssuanceFailed):
            return error
        message = ""
        with trio.move_on_after(_LOOK_UP) as scope, suppress(AcmeManagerError):
            cause = classify(error).name
            uses_dns, _ = self.base.issuers.choice(ordered)
            hint = ""
            if cause == CAA:
                message = await self._forbidding(ordered, scope.deadline)
            elif cause == CHALLENGE and uses_dns:
                hint = await self._crowd(ordered)
            elif cause == CHALLENGE and _FROM_AFAR in str(error):
                hint = _EVERYWHERE
            elif cause == "dns" and not uses_dns:
                hint = await self._missing_addresses(ordered)
            if hint:
                message = f"{error}; {hint}"
        return IssuanceFailed(message, error.problem) if message else error

    async def _forbidding(self, ordered: Certificate, until: float) -> str:
        """Describe the CAA record that forbids a certificate, and the fix; empty if no such record is found."""
        issuer_info = await self.base.issuers.get(ordered.issuer).facts(until)
        method = self.base.issuers.solver_for(ordered).type
        for name, verdict in (await judge_caa(self._lookup, issuer_info, ordered.identifiers, method)).items():
            if verdict.allowed is False:
                problem = f"issuer '{ordered.issuer}': CAA records do not allow this CA to issue for {name}"
                return f"{problem}: {verdict.why}; {verdict.remedy}"
        return ""

    async def _missing_addresses(self, ordered: Certificate) -> str:
        """Return the preflight check's finding about names without an address; empty if all names have one."""
        findings = await look_at_addresses(self._lookup, ordered.identifiers, "http-01", None)
        failed = next((finding for finding in findings if finding.ok is False), None)
        return f"{failed.detail}; {failed.remedy}" if failed else ""

    async def _crowd(self, ordered: Certificate) -> str:
        """Describe a name with so many TXT records that the CA may have missed the challenge; empty if none has."""
        for name in dict.fromkeys(record_name(identifier) for identifier in ordered.identifiers):
            if self._lookup.rules(name).ask_authoritative:  # resolvers would cache a negative response
                txt_records = await self._lookup.records(name, TXT)
                if len(txt_records.data) > _FIT:
                    problem = f"{txt_records.name} has {len(txt_records.data)} other TXT records"
                    return f"{problem}: delete the stale records, because the CA may not read that many"
        return ""

    async def _for_stand_in(self, name: str, wanted: Certificate, until: float) -> Certificate:
        """Adapt a request to another issuer. Raises IssuanceFailed if CAA forbids it, and any error of the check.

        If the CAA check is inconclusive, a fallback issuer is skipped, but an issuer that a user chose is used.
        """
        issuer_info = await self.base.issuers.get(name).facts(until)
        adapted = _in_terms_of(issuer_info, replace(wanted, issuer=name))
        is_chosen_by_user = name == wanted.moved_to
        method = self.base.issuers.solver_for(adapted).type
        for domain, verdict in (await judge_caa(self._lookup, issuer_info, adapted.identifiers, method)).items():
            is_allowed = is_chosen_by_user if verdict.allowed is None else verdict.allowed
            if not is_allowed:
                raise IssuanceFailed(
                    f"the CAA check did not confirm that this CA is allowed to issue for {domain}: {verdict.why}. "
                    "Allow this CA in the CAA records, or use another issuer"
                )
        return adapted


def _is_about_csr(error: AcmeManagerError) -> bool:
    """Return True if the CA rejected the CSR. Another CA may accept a CSR that the server generated."""
    problem = error.problem if isinstance(error, IssuanceFailed) else None
    return problem is not None and problem.code == "badCSR"


def _in_terms_of(facts: IssuerFacts, wanted: Certificate) -> Certificate:
    """Drop the options that a CA does not support: an unknown profile, or a lifetime if it accepts none."""
    return replace(
        wanted,
        profile=wanted.profile if wanted.profile in facts.profiles else "",
        days=0 if known_ca(facts.caa_identities).takes_lifetime is False else wanted.days,
    )
