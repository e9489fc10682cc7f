"""Another CA when the certificate's own can't issue: `issuer.<name>.fallback`.

Used for failures that another CA can fix (domain/causes.py), and only if CAA records allow it. The certificate keeps
its identity, and its next renewal tries its own issuer first. If people have moved it to another issuer, that is its
own from then on.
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

_PATIENCE = 15.0  # seconds to check whether an issuer can be used as a fallback
_LOOK_UP = 10.0  # seconds to find out more
_FIT = 7  # TXT records beside ours in a DNS response of 512 bytes, the most that every program takes over UDP
_FROM_AFAR = "secondary validation"  # the words of Let's Encrypt
_EVERYWHERE = (
    "the CA validates from several countries: make sure that no firewall or geo-blocking rejects some of these requests"
)


@attrs.frozen(eq=False, repr=False)
class Fallback:
    """Finds the likely reason of a CA's refusal, since CAs don't say what to change, and the fallback issuer.

    Only the list of the certificate's own issuer applies, not those of its fallbacks.
    """

    base: Base

    @property
    def _lookup(self) -> Lookup:
        return self.base.solvers.lookup

    async def after(self, error: AcmeManagerError, wanted: Certificate, tried: set[str]) -> Certificate | None:
        """Return the certificate to request from the next issuer, None if there is none.

        `error` is what the last issuer raised. `tried` contains the issuers that are ruled out; it grows. The
        certificate's own issuer is a candidate too: an earlier leader may have placed the order elsewhere. Raises no
        errors of its own.
        """
        cause = classify(error)
        if not cause.elsewhere and (wanted.csr or not _is_about_csr(error)):
            return None
        own = wanted.next_issuer
        former = wanted.issuer if wanted.moved_to else None
        config = self.base.context.settings.issuers.get(own)
        for name in (own, *(config.fallback if config else ())):
            if name in tried or name == former:
                continue
            tried.add(name)
            try:
                with trio.fail_after(_PATIENCE) as scope:
                    found = wanted if name == wanted.issuer else await self._for_stand_in(name, wanted, scope.deadline)
            except (AcmeManagerError, trio.TooSlowError) as reason:
                why = str(reason) or f"the check did not finish within {_PATIENCE:g} s"
                _log.warning(
                    "fallback CA skipped because it can't issue this certificate. Fix the cause given in the reason "
                    "field, or remove this issuer from the 'fallback' setting",
                    key=wanted.id.key,
                    issuer=name,
                    reason=why,
                )
                continue
            _log.info(
                "order failed; trying a fallback CA. No action is needed unless the primary CA keeps failing",
                key=wanted.id.key,
                issuer=name,
                cause=cause.name,
                error=str(error),
            )
            return found
        return None

    async def instead(self, wanted: Certificate) -> Certificate:
        """Return the certificate to request from the issuer that it was moved to.

        Raises IssuanceFailed if that issuer may not issue it, and any error of the check.
        """
        slow = IssuerUnavailable(
            f"the certificate was not ordered: checking its new issuer '{wanted.moved_to}' and the CAA records "
            f"took longer than {_PATIENCE:g} s. Try again later"
        )
        with ending_after(_PATIENCE, slow) as scope:
            return await self._for_stand_in(wanted.moved_to, wanted, scope.deadline)

    async def explained(self, error: AcmeManagerError, ordered: Certificate) -> AcmeManagerError:
        """Return an error of the order for a certificate, with its likely reason. Raises no errors."""
        told = ""
        if isinstance(error, IssuanceFailed):
            with trio.move_on_after(_LOOK_UP) as scope, suppress(AcmeManagerError):
                cause, (by_dns, _) = classify(error).name, self.base.issuers.choice(ordered)
                if cause == CAA:
                    told = await self._forbidding(ordered, scope.deadline)
                elif cause == CHALLENGE and by_dns and (crowd := await self._crowd(ordered)):
                    told = f"{error}; {crowd}"
                elif cause == CHALLENGE and not by_dns and _FROM_AFAR in str(error):
                    told = f"{error}; {_EVERYWHERE}"
                elif cause == "dns" and not by_dns and (missing := await self._missing_addresses(ordered)):
                    told = f"{error}; {missing}"
        return IssuanceFailed(told, error.problem) if told and isinstance(error, IssuanceFailed) else error

    async def _forbidding(self, ordered: Certificate, until: float) -> str:
        """Return which CAA record forbids a certificate, and what to change; empty if we see none that does."""
        facts = await self.base.issuers.get(ordered.issuer).facts(until)
        method = self.base.issuers.solver_for(ordered).type
        for name, one in (await judge_caa(self._lookup, facts, ordered.identifiers, method)).items():
            if one.allowed is False:
                told = f"issuer '{ordered.issuer}': CAA records do not allow this CA to issue for {name}"
                return f"{told}: {one.why}; {one.remedy}"
        return ""

    async def _missing_addresses(self, ordered: Certificate) -> str:
        """Return the preflight check's finding about names without an address; empty if all names have one."""
        findings = await look_at_addresses(self._lookup, ordered.identifiers, "http-01", None)
        failed = next((finding for finding in findings if finding.ok is False), None)
        return f"{failed.detail}; {failed.remedy}" if failed else ""

    async def _crowd(self, ordered: Certificate) -> str:
        """Return which name has so many other records that a CA may not have read ours; empty if none has."""
        for name in dict.fromkeys(record_name(one) for one in ordered.identifiers):
            if self._lookup.rules(name).ask_authoritative:  # resolvers would remember if there is none
                found = await self._lookup.records(name, TXT)
                if len(found.data) > _FIT:
                    told = f"{found.name} has {len(found.data)} other TXT records"
                    return f"{told}: delete the stale records, because the CA may not read that many"
        return ""

    async def _for_stand_in(self, name: str, wanted: Certificate, until: float) -> Certificate:
        """Adapt the request to another issuer. Raises IssuanceFailed if that may not issue, and any error of the check.

        Where nobody can tell, a fallback is not asked, but one that somebody has moved the certificate to is.
        """
        facts = await self.base.issuers.get(name).facts(until)
        found = _in_terms_of(facts, replace(wanted, issuer=name))
        chosen = name == wanted.moved_to
        method = self.base.issuers.solver_for(found).type
        for one, verdict in (await judge_caa(self._lookup, facts, found.identifiers, method)).items():
            if not (chosen if verdict.allowed is None else verdict.allowed):
                raise IssuanceFailed(
                    f"the CAA check did not confirm that this CA is allowed to issue for {one}: {verdict.why}. "
                    "Allow this CA in the CAA records, or use another issuer"
                )
        return found


def _is_about_csr(error: AcmeManagerError) -> bool:
    """Return whether a CA has refused a CSR: others may accept one that we have made."""
    problem = error.problem if isinstance(error, IssuanceFailed) else None
    return problem is not None and problem.code == "badCSR"


def _in_terms_of(facts: IssuerFacts, wanted: Certificate) -> Certificate:
    """Drop what this CA does not support: a profile that it lacks, a lifetime if it accepts none."""
    return replace(
        wanted,
        profile=wanted.profile if wanted.profile in facts.profiles else "",
        days=0 if known_ca(facts.caa_identities).takes_lifetime is False else wanted.days,
    )
