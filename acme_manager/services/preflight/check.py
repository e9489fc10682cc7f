"""Runs the preflight checks of a certificate request, and returns all problems that are detectable before an order.

Nothing is written and nothing is ordered. The checks run in parallel, and no failure hides another check's result.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

import attrs
import structlog
import trio
from msgspec.structs import replace

from acme_manager.dns.challenge import PERSIST_TYPE, record_name
from acme_manager.dns.lookup import Lookup
from acme_manager.dns.solver import DnsSolvers
from acme_manager.domain.certificate import Certificate, CertificateParams
from acme_manager.domain.names import Identifier, IdentifierType
from acme_manager.domain.rate_limits import known_ca
from acme_manager.domain.request import Finding, listed, merged
from acme_manager.domain.sizes import check_sizes
from acme_manager.domain.token import Scope, Token
from acme_manager.errors import AcmeManagerError, CertificateExists, DnsFailed, RateLimited, Rejected
from acme_manager.http01.reachability import LeadsHere, leads_here
from acme_manager.ports.issuance import Step
from acme_manager.services.access.authorization import Authorization
from acme_manager.services.activity.attempts import ISSUED, Attempts
from acme_manager.services.certificate_store.shared_names import shared_names
from acme_manager.services.certificate_store.versions import RevokedSerials
from acme_manager.services.limits.wiring import LimitServices
from acme_manager.services.preflight.dns import look_at_caa, look_at_challenge, look_at_dnssec, look_at_persist
from acme_manager.services.preflight.request import (
    PATIENCE,
    AskedIssuer,
    Question,
    complaints,
    look_at_allowed,
    look_at_csr,
    look_at_fields,
    look_at_issuer,
    look_at_key,
    look_at_lifetime,
    look_at_names,
    look_at_profile,
    look_at_spelling,
)
from acme_manager.services.preflight.validation import read_names
from acme_manager.services.runtime.background_tasks import Figures
from acme_manager.services.runtime.dependencies import Base
from acme_manager.util.concurrency import aside, together

_PATIENCE = 20.0  # per certificate
_LOOKED_AT_ONCE = 4


@attrs.define(kw_only=True, eq=False)
class ChallengesAhead:
    """Checks in advance the challenges of certificates whose last order reused an earlier validation.

    Let's Encrypt reuses a name's validation for some days. Meanwhile, broken DNS provider credentials go unnoticed, and
    a six-day certificate has little time left once the CA validates again. Runs on the leader, and logs each problem
    once.
    """

    base: Base
    attempts: Attempts
    dns: DnsSolvers
    _told: dict[str, str] = attrs.field(factory=dict, init=False)

    async def run_once(self) -> Figures:
        """Check the challenges that the CA skipped in each certificate's last order."""
        reusing_issuers = await self._remembering()
        certificates = self.base.state.certificates
        candidates = [
            certificate
            async for certificate in certificates.each()
            if certificate.next_issuer in reusing_issuers and self._unasked(certificate)
        ]
        errors = await together(self._look, candidates, at_once=_LOOKED_AT_ONCE)
        self._told = {certificate.id.key: error for certificate, error in zip(candidates, errors, strict=True) if error}
        return {"checked": len(candidates), "failing": len(self._told)}

    async def _remembering(self) -> set[str]:
        """Return the issuers whose CA is known to accept earlier validations for a while."""
        used = {certificate.next_issuer async for certificate in self.base.state.certificates.each()} & set(
            self.base.issuers.names()
        )
        facts_by_issuer = {name: await self.base.issuers.facts_of(name, _PATIENCE) for name in sorted(used)}
        return {name for name, facts in facts_by_issuer.items() if facts and known_ca(facts.caa_identities).remembers}

    def _unasked(self, certificate: Certificate) -> bool:
        latest = next(iter(self.attempts.of(certificate.id)), {})
        steps = {step.get("step") for step in latest.get("steps", ())}
        return latest.get("outcome") == ISSUED and Step.VALIDATED in steps and Step.PRESENTED not in steps

    async def _look(self, certificate: Certificate) -> str:
        """Return why the challenge would fail, or "" if no problem was found. Logs a problem that is new."""
        key = certificate.id.key
        results = []
        with trio.move_on_after(_PATIENCE):
            try:
                ordered = replace(certificate, issuer=certificate.next_issuer)
                results = await look_at_challenge(ordered, ordered.identifiers, self.base.issuers, self.dns)
            except AcmeManagerError as error:
                _log.debug("challenge not checked", key=key, error=str(error))
        reason = "; ".join(result.detail for result in results if result.ok is False)
        if reason and self._told.get(key) != reason:
            _log.warning(
                "the next domain validation of this certificate will fail; the last order only succeeded because the "
                "CA reused an earlier validation. Fix the cause shown in the reason field before the next renewal",
                key=key,
                reason=reason,
            )
        return reason


_log = structlog.get_logger(__name__)

_MANY_ZONES = 100  # with more zones, names are compared in a thread

Look = tuple[str, Callable[[], Awaitable[Sequence[Finding]]]]
"""A check's name, and the function that runs the check."""


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Preflight:
    """Checks a certificate request without placing an order. Works on any node."""

    base: Base
    dns: DnsSolvers
    limits: LimitServices
    revoked: RevokedSerials
    authorization: Authorization
    leads_here: LeadsHere = leads_here

    async def check(self, caller: Token, params: CertificateParams) -> list[Finding]:
        """Return the results of all checks of a request, in a fixed order. Errors are returned as results too."""
        too_large = complaints("request", check_sizes, params)
        if too_large:
            return too_large
        await read_names(params)
        request = Question.read(caller, params)
        issuer = AskedIssuer(self.base.issuers, params.issuer)
        results_by_check = await together(partial(_bounded, self.base.ring.name), self._looks(request, issuer))
        await self.base.state.named.prepare(caller.read_access)
        zones = self._known_zones(request.caller)
        return [
            *look_at_names(request),
            *await aside(len(zones) > _MANY_ZONES, look_at_spelling, request, zones),
            *look_at_fields(request),
            *look_at_key(request, self.base.context.settings.common, self.revoked),
            *look_at_allowed(request, self.authorization),
            *(result for results in results_by_check for result in results),
        ]

    def _looks(self, question: Question, issuer: AskedIssuer) -> list[Look]:
        existing = self.base.state.certificates.get(question.wanted.id.key)
        hidden = existing is not None and not question.caller.read_access.covers(existing)
        return [
            ("issuer", partial(look_at_issuer, issuer)),
            ("profile", partial(look_at_profile, question, issuer)),
            ("key", partial(look_at_csr, question, issuer)),
            ("lifetime", partial(look_at_lifetime, question, issuer, self.base.context.settings)),
            ("challenge", partial(self._look_at_challenge, question, issuer)),
            (PERSIST_TYPE, partial(look_at_persist, question, issuer, self.base.issuers, self.dns, self.base.clock)),
            ("name servers", partial(look_at_servers, question, self.dns.lookup)),
            ("dnssec", partial(look_at_dnssec, question, self.dns)),
            ("caa", partial(look_at_caa, question, issuer, self.base.issuers, self.dns)),
            ("budget", partial(self._look_at_budget, question, None if hidden else existing)),
            ("certificate", partial(self._look_at_certificate, question, existing)),
            ("operation", partial(self._look_at_operation, question)),
            ("names", partial(self._look_at_others, question)),
        ]

    def _known_zones(self, caller: Token) -> set[str]:
        """Return the domains that a caller has certificates or DNS credentials for."""
        config = self.base.context.settings.config
        access = caller.read_access
        usable = [
            credential for credential in config.dns_credentials.values() if self.dns.allows(credential, caller.username)
        ]
        credential_zones = {zone for credential in usable for zone in credential.zones}
        return credential_zones | {certificate.domain for certificate in self.base.state.named.find(access)}

    def _is_refused(self, question: Question) -> bool:
        return any(result.ok is False for result in look_at_allowed(question, self.authorization))

    async def _look_at_challenge(self, question: Question, issuer: AskedIssuer) -> Sequence[Finding]:
        requested = question.wanted
        names = question.names
        probe = None if self._is_refused(question) else self.leads_here  # never probe unauthorized names
        return await look_at_challenge(requested, names, self.base.issuers, self.dns, issuer, probe)

    async def _look_at_others(self, question: Question) -> Sequence[Finding]:
        """Report the names that other owners have, but not which owners. An unauthorized caller learns nothing."""
        shared = await shared_names(self.base.state, () if self._is_refused(question) else [question.wanted])
        if not shared:
            return []
        detail = f"another owner has a certificate for {listed(dict.fromkeys(entry.name for entry in shared))}"
        remedy = (
            "ask an administrator who the other owner is, and coordinate with them first: they are notified when you "
            "submit this request"
        )
        return [Finding(check="names", ok=None, detail=detail, remedy=remedy)]

    async def _look_at_budget(self, question: Question, present: Certificate | None) -> Sequence[Finding]:
        issuer = question.params.issuer
        if issuer not in self.base.context.settings.issuers:
            return [
                Finding(
                    check="budget", ok=None, detail="rate limits were not checked, because the issuer does not exist"
                )
            ]
        order = self.base.state.order_for(issuer, question.names, present, self.base.clock.now())
        self.limits.rate_limits.check(question.caller, question.wanted)
        seconds, limit = self.limits.budgets.wait(issuer, order)
        if not seconds:
            return [Finding(check="budget", ok=True, detail="the request is within the CA's known rate limits")]
        remedy = f"wait until {self.limits.budgets.end_of(seconds)}, or use another issuer"
        return [Finding(check="budget", ok=False, detail=f"the rate limit has been reached: {limit}", remedy=remedy)]

    async def _look_at_certificate(self, question: Question, present: Certificate | None) -> Sequence[Finding]:
        self.base.state.require_loaded()
        if present is None:
            return [
                Finding(
                    check="certificate",
                    ok=True,
                    detail="this is a new certificate: request it with POST /api/v1/certificate",
                )
            ]
        if not question.caller.read_access.covers(present):
            return [Finding(check="certificate", ok=False, detail=CertificateExists.HIDDEN)]
        detail = f"'{question.wanted.id.key}' already exists: this is an update"
        update = Finding(
            check="certificate",
            ok=True,
            detail=detail,
            remedy="update the certificate with PUT /api/v1/certificate; POST returns 409",
        )
        read_accesses = [token.read_access for _, token in self.base.state.tokens.items() if Scope.READ in token.scope]
        readers = [access for access in read_accesses if access.covers(present)]
        left_out = sum(not access.covers(question.wanted) for access in readers)
        if not left_out:
            return [update]
        detail = (
            f"{left_out} of the {len(readers)} tokens that can read this certificate are not allowed all of its new "
            "names"
        )
        remedy = (
            "first ask an administrator for tokens that allow all names; otherwise hosts that use these tokens keep "
            "the old certificate"
        )
        return [update, Finding(check="certificate", ok=None, detail=detail, remedy=remedy)]

    async def _look_at_operation(self, question: Question) -> Sequence[Finding]:
        if not self.base.ring.leads():
            detail = (
                "operations in progress were not checked: only the cluster leader "
                f"({self.base.ring.leader() or 'currently none'}) tracks them"
            )
            return [Finding(check="operation", ok=None, detail=detail)]
        if self.base.jobs.busy(question.wanted.id.key):
            detail = "another operation on the same certificate is in progress"
            return [
                Finding(
                    check="operation",
                    ok=False,
                    detail=detail,
                    remedy="wait for that operation to finish, then try again",
                )
            ]
        return [Finding(check="operation", ok=True, detail="no other operation on this certificate is in progress")]


async def _bounded(node: str, look: Look) -> Sequence[Finding]:
    """Run one check within its time limit, and turn a timeout or any error into a result."""
    check, function = look
    try:
        with trio.fail_after(PATIENCE):
            return await function()
    except trio.TooSlowError:
        return [Finding(check=check, ok=None, detail=f"the check did not finish within {PATIENCE:g} s; run it again")]
    except (Rejected, RateLimited) as error:
        return [Finding(check=check, ok=False, detail=str(error))]
    except AcmeManagerError as error:
        return [Finding(check=check, ok=None, detail=str(error))]
    except Exception:  # noqa: BLE001 a bug in one check must not hide what the others find
        _log.exception("preflight check failed unexpectedly. Please report this as a bug", check=check)
        return [
            Finding(
                check=check,
                ok=None,
                detail=f"the check failed with an internal error; see the server log on node {node}",
            )
        ]


_AT_ONCE = 16
_MOST_NAMES = 100
_REMEDY = (
    "repair this name server, or remove it from the NS records of the zone and its parent zone: CAs query all of them"
)


async def look_at_servers(question: Question, lookup: Lookup) -> Sequence[Finding]:
    """Return a warning for each name server that fails to answer for a name or its dns-01 record.

    These are not errors, because the remaining name servers are enough for a certificate.
    """

    async def check_servers_of_name(identifier: Identifier) -> list[tuple[str, Finding]]:
        problems: dict[str, None] = {}
        with suppress(DnsFailed):  # other checks report problems with the zone
            if lookup.rules(identifier.base).ask_authoritative:
                for name in (identifier.base, *await lookup.places(record_name(identifier))):
                    problems |= dict.fromkeys(await lookup.unfit_servers(name))
        return [
            (identifier.base, Finding(check="name servers", ok=None, detail=f"name server {problem}", remedy=_REMEDY))
            for problem in problems
        ]

    names = {name.base: name for name in question.names[:_MOST_NAMES] if name.type is IdentifierType.DNS}
    results_by_name = await together(check_servers_of_name, list(names.values()), at_once=_AT_ONCE)
    return merged(result for results in results_by_name for result in results)
