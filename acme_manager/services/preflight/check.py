"""The preflight check of a certificate request: everything that can be known before an order, as one list of findings.

Nothing is written and nothing is ordered. The checks run in parallel, and none hides what another has found.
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

_PATIENCE = 20.0  # seconds for one certificate
_LOOKED_AT_ONCE = 4


@attrs.define(kw_only=True, eq=False)
class ChallengesAhead:
    """Tries in advance what a CA will ask for again: the challenges of certificates that were issued without one.

    Let's Encrypt accepts an earlier validation of a name for some days. Meanwhile, nobody notices that the credentials
    of a DNS provider no longer work, and a certificate that lives for six days has little time left once the CA asks
    again. The leader checks, and logs each problem once.
    """

    base: Base
    attempts: Attempts
    dns: DnsSolvers
    _told: dict[str, str] = attrs.field(factory=dict, init=False)

    async def run_once(self) -> Figures:
        """Check all challenges that their CA did not ask for the last time."""
        remembering = await self._remembering()
        certificates = self.base.state.certificates
        found = [one async for one in certificates.each() if one.next_issuer in remembering and self._unasked(one)]
        wrong = await together(self._look, found, at_once=_LOOKED_AT_ONCE)
        self._told = {one.id.key: why for one, why in zip(found, wrong, strict=True) if why}
        return {"checked": len(found), "failing": len(self._told)}

    async def _remembering(self) -> set[str]:
        """Return the issuers whose CA is known to accept earlier validations for a while."""
        used = {one.next_issuer async for one in self.base.state.certificates.each()} & set(self.base.issuers.names())
        found = {name: await self.base.issuers.facts_of(name, _PATIENCE) for name in sorted(used)}
        return {name for name, facts in found.items() if facts and known_ca(facts.caa_identities).remembers}

    def _unasked(self, certificate: Certificate) -> bool:
        latest = next(iter(self.attempts.of(certificate.id)), {})
        steps = {one.get("step") for one in latest.get("steps", ())}
        return latest.get("outcome") == ISSUED and Step.VALIDATED in steps and Step.PRESENTED not in steps

    async def _look(self, certificate: Certificate) -> str:
        """Return why the challenge would fail; empty if nothing speaks against it."""
        key, findings = certificate.id.key, []
        with trio.move_on_after(_PATIENCE):
            try:
                ordered = replace(certificate, issuer=certificate.next_issuer)
                findings = await look_at_challenge(ordered, ordered.identifiers, self.base.issuers, self.dns)
            except AcmeManagerError as error:
                _log.debug("challenge not checked", key=key, error=str(error))
        why = "; ".join(one.detail for one in findings if one.ok is False)
        if why and self._told.get(key) != why:
            _log.warning(
                "the next domain validation of this certificate will fail; the last order only succeeded because the "
                "CA reused an earlier validation. Fix the cause shown in the reason field before the next renewal",
                key=key,
                reason=why,
            )
        return why


_log = structlog.get_logger(__name__)

_MANY_ZONES = 100  # to compare names with in a thread

Look = tuple[str, Callable[[], Awaitable[Sequence[Finding]]]]
"""A check: its name, and the function that makes it."""


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Preflight:
    """The preflight check, on any node."""

    base: Base
    dns: DnsSolvers
    limits: LimitServices
    revoked: RevokedSerials
    authorization: Authorization
    leads_here: LeadsHere = leads_here

    async def check(self, caller: Token, params: CertificateParams) -> list[Finding]:
        """Return all findings about a request, in a fixed order. Errors become findings, too."""
        if too_large := complaints("request", check_sizes, params):
            return too_large
        await read_names(params)
        question, issuer = Question.read(caller, params), AskedIssuer(self.base.issuers, params.issuer)
        found = await together(partial(_bounded, self.base.ring.name), self._looks(question, issuer))
        await self.base.state.named.prepare(caller.read_access)
        zones = self._known_zones(question.caller)
        return [
            *look_at_names(question),
            *await aside(len(zones) > _MANY_ZONES, look_at_spelling, question, zones),
            *look_at_fields(question),
            *look_at_key(question, self.base.context.settings.common, self.revoked),
            *look_at_allowed(question, self.authorization),
            *(one for several in found for one in several),
        ]

    def _looks(self, question: Question, issuer: AskedIssuer) -> list[Look]:
        present = self.base.state.certificates.get(question.wanted.id.key)
        hidden = present is not None and not question.caller.read_access.covers(present)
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
            ("budget", partial(self._look_at_budget, question, None if hidden else present)),
            ("certificate", partial(self._look_at_certificate, question, present)),
            ("operation", partial(self._look_at_operation, question)),
            ("names", partial(self._look_at_others, question)),
        ]

    def _known_zones(self, caller: Token) -> set[str]:
        """Return the domains that a caller has certificates or DNS credentials for."""
        config, access = self.base.context.settings.config, caller.read_access
        usable = [one for one in config.dns_credentials.values() if self.dns.allows(one, caller.username)]
        return {zone for one in usable for zone in one.zones} | {
            one.domain for one in self.base.state.named.find(access)
        }

    def _is_refused(self, question: Question) -> bool:
        return any(one.ok is False for one in look_at_allowed(question, self.authorization))

    async def _look_at_challenge(self, question: Question, issuer: AskedIssuer) -> Sequence[Finding]:
        wanted, names = question.wanted, question.names
        asks = None if self._is_refused(question) else self.leads_here  # then no server of these names is asked
        return await look_at_challenge(wanted, names, self.base.issuers, self.dns, issuer, asks)

    async def _look_at_others(self, question: Question) -> Sequence[Finding]:
        """Say which names other owners have, but not who: whoever may not request them is told nothing."""
        found = await shared_names(self.base.state, () if self._is_refused(question) else [question.wanted])
        if not found:
            return []
        detail = f"another owner has a certificate for {listed(dict.fromkeys(one.name for one in found))}"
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
        wanted = self.base.state.order_for(issuer, question.names, present, self.base.clock.now())
        self.limits.rate_limits.check(question.caller, question.wanted)
        seconds, limit = self.limits.budgets.wait(issuer, wanted)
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
        tokens = [one.read_access for _, one in self.base.state.tokens.items() if Scope.READ in one.scope]
        readers = [one for one in tokens if one.covers(present)]
        if not (left_out := sum(not one.covers(question.wanted) for one in readers)):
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
    """Return what one check finds, however it ends, within its time limit."""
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
    """Return a finding for each server that says nothing about a name, or about the place of its dns-01 record.

    The others are enough for a certificate.
    """

    async def one(identifier: Identifier) -> list[tuple[str, Finding]]:
        said: dict[str, None] = {}
        with suppress(DnsFailed):  # what is wrong with the zone is said elsewhere
            if lookup.rules(identifier.base).ask_authoritative:
                for name in (identifier.base, *await lookup.places(record_name(identifier))):
                    said |= dict.fromkeys(await lookup.unfit_servers(name))
        return [
            (identifier.base, Finding(check="name servers", ok=None, detail=f"name server {told}", remedy=_REMEDY))
            for told in said
        ]

    names = {one.base: one for one in question.names[:_MOST_NAMES] if one.type is IdentifierType.DNS}
    return merged(finding for found in await together(one, list(names.values()), at_once=_AT_ONCE) for finding in found)
