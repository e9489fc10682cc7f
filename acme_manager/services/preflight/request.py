"""Checks on a certificate request itself, and of what its CA says and is known for: its profiles and its limits."""

from __future__ import annotations

from collections.abc import Callable, Collection

import attrs
import msgspec
import trio
from msgspec.structs import replace

from acme_manager.config.model import Common
from acme_manager.domain.causes import PRIVATE_CA
from acme_manager.domain.certificate import Certificate, CertificateParams
from acme_manager.domain.confusables import mistyped
from acme_manager.domain.keys import asks_for_client_auth, check_no_hidden_names, parse_csr
from acme_manager.domain.labels import check_labels
from acme_manager.domain.lifetime import days_to_request
from acme_manager.domain.names import Identifier, IdentifierType, parse_identifier, registered_domain
from acme_manager.domain.rate_limits import ClientAuth, known_ca
from acme_manager.domain.request import Finding, listed
from acme_manager.domain.restrictions import check_token_restrictions
from acme_manager.domain.runbook import entry_of
from acme_manager.domain.token import Token
from acme_manager.domain.validation import check_csr_for_private_ca
from acme_manager.errors import (
    IN_FILE,
    AcmeManagerError,
    ApprovalRequired,
    Denied,
    InvalidRequest,
    PrivateCaFault,
    Rejected,
    Unavailable,
)
from acme_manager.ports.issuance import IssuerFacts
from acme_manager.services.access.authorization import Authorization
from acme_manager.services.certificate_store.versions import RevokedSerials
from acme_manager.services.issuers.issuers import Issuers
from acme_manager.services.preflight.validation import check_days, check_key, check_name
from acme_manager.services.settings import Settings

_MOST_NEW = 5  # domains to look for similar ones to


class Question(msgspec.Struct, frozen=True, kw_only=True):
    """A request, as far as it can be parsed.

    `names` are the valid ones, the main one first; `wrong` says what is wrong with the others; `wanted` is the
    certificate for the valid ones.
    """

    caller: Token
    params: CertificateParams
    names: tuple[Identifier, ...]
    wrong: tuple[str, ...]
    wanted: Certificate

    @classmethod
    def read(cls, caller: Token, params: CertificateParams) -> Question:
        """Parse what can be parsed. Raises nothing."""
        texts = [("domain", params.domain), *(("san", part.strip()) for part in params.san.split(",") if part.strip())]
        names: dict[Identifier, None] = {}
        wrong = []
        for where, text in texts:
            try:
                names[parse_identifier(text, where)] = None
            except InvalidRequest as error:
                wrong.append(str(error))
        values = [one.value for one in names]
        wanted = Certificate(
            owner=caller.username,
            issuer=params.issuer,
            domain="".join(values[:1]),
            san=",".join(values[1:]),
            name=params.name,
            dns_challenge=params.dns_challenge,
            http_challenge=params.http_challenge,
        )
        return cls(caller=caller, params=params, names=tuple(names), wrong=tuple(wrong), wanted=wanted)


def look_at_names(question: Question) -> list[Finding]:
    """Check that the names are valid."""
    wrong = [Finding(check="names", ok=False, detail=one) for one in question.wrong]
    return wrong or [Finding(check="names", ok=True, detail=listed(question.names))]


def look_at_spelling(question: Question, known: Collection[str]) -> list[Finding]:
    """Suggest another name for each that is outside of all known domains, but nearly in one."""
    zones = {registered_domain(Identifier(IdentifierType.DNS, one)) for one in known}
    new = {registered_domain(name): name.value for name in question.names if name.type is IdentifierType.DNS}
    found = []
    for zone in [one for one in new if one not in zones][:_MOST_NEW]:
        if near := mistyped(zone, zones):
            detail = (
                f"you have no certificates in the domain of {new[zone]} yet: did you mean "
                f"{new[zone].removesuffix(zone)}{near}?"
            )
            found.append(Finding(check="names", ok=None, detail=detail))
    return found


def look_at_fields(question: Question) -> list[Finding]:
    """Check the fields that no other check covers."""
    found = complaints("request", check_name, question.params.name)
    found += complaints("request", check_labels, question.params.labels)
    return found or [Finding(check="request", ok=True, detail="the certificate's name and labels are valid")]


def look_at_key(question: Question, common: Common, revoked: RevokedSerials) -> list[Finding]:
    """Check that the CSR is valid, strong enough, and for these names; or that the server may create the key."""
    params = question.params
    if params.csr and (question.wrong or not question.names):
        return [Finding(check="key", ok=None, detail="the CSR can't be checked until all names are valid")]
    csr = "the CSR's key is strong enough, and the CSR is for exactly these names"
    usable = Finding(check="key", ok=True, detail=csr if params.csr else "the server generates the private key")
    found = complaints("key", check_key, params, question.names, common)
    return found or complaints("key", revoked.check_key, params.csr) or [usable]


def look_at_allowed(question: Question, authorization: Authorization) -> list[Finding]:
    """Check that the caller may have these names from this issuer. Sends no approval request."""
    caller, issuer = question.caller, question.params.issuer
    # The token's issuers and names are checked apart first, so that both mistakes are reported at once.
    found = complaints("allowed", check_token_restrictions, caller, issuer, ())
    found += complaints("allowed", check_token_restrictions, attrs.evolve(caller, issuers=()), issuer, question.names)
    if found:
        return [
            replace(finding, remedy="ask an administrator for a token that allows this request") for finding in found
        ]
    if question.names:
        found = complaints("allowed", authorization.check, caller, question.wanted)
    return found or [Finding(check="allowed", ok=True, detail="you may request these names from this issuer")]


def complaints(check: str, function: Callable[..., object], *args: object) -> list[Finding]:
    """Run a check that actual requests must pass, and return what it finds wrong."""
    try:
        function(*args)
    except InvalidRequest as error:
        return [Finding(check=check, ok=False, detail=one.message) for one in error.complaints]
    except ApprovalRequired as error:
        remedy = "submit the request to ask for approval, unless the Approvals page already lists it"
        return [Finding(check="approval", ok=False, detail=str(error), remedy=remedy)]
    except (Rejected, Denied) as error:
        return [Finding(check=check, ok=False, detail=str(error))]
    return []


PATIENCE = 8.0  # seconds for each check


class AskedIssuer:
    """The CA of one request. It is asked once, and all checks share the result."""

    def __init__(self, issuers: Issuers, name: str) -> None:
        self._issuers, self._name = issuers, name
        self._outcome: IssuerFacts | AcmeManagerError | None = None
        self._asking = trio.Lock()

    async def ask(self) -> IssuerFacts | AcmeManagerError:
        """Return what the CA says about itself, or the error if it doesn't answer."""
        async with self._asking:
            if self._outcome is None:
                try:
                    self._outcome = await self._ask_issuer()
                except AcmeManagerError as error:
                    self._outcome = error
        return self._outcome

    async def _ask_issuer(self) -> IssuerFacts:
        issuer, until = self._issuers.get(self._name), trio.current_time() + PATIENCE
        facts = await issuer.facts(until)
        if facts.private_ca:  # its facts come from the configuration, and don't show whether it can sign
            await issuer.check(until)
        return facts

    async def facts(self) -> IssuerFacts:
        """Return what the CA says about itself, for checks that need it. Raises Unavailable."""
        outcome = await self.ask()
        if isinstance(outcome, AcmeManagerError):
            raise Unavailable("not checked, because the issuer is unavailable")
        return outcome


async def look_at_issuer(issuer: AskedIssuer) -> list[Finding]:
    """Check that the CA is available and our account there is active."""
    outcome = await issuer.ask()
    if isinstance(outcome, AcmeManagerError):
        remedy = entry_of(PRIVATE_CA).for_everybody if isinstance(outcome, PrivateCaFault) else ""
        return [Finding(check="issuer", ok=False, detail=str(outcome), remedy=remedy)]
    if not outcome.account:
        remedy = f"use another issuer, or ask an administrator to remove 'unregister: true' from this issuer {IN_FILE}"
        return [Finding(check="issuer", ok=False, detail="this issuer's ACME account is deactivated", remedy=remedy)]
    return [Finding(check="issuer", ok=True, detail=f"the CA is available; the issuer's account is {outcome.account}")]


async def look_at_profile(question: Question, issuer: AskedIssuer) -> list[Finding]:
    """Check that the CA offers the profile, and that the profile allows these names and this many of them."""
    facts, profile = await issuer.facts(), question.params.profile
    if profile and profile not in facts.profiles:
        remedy = (
            f"choose one of: {', '.join(facts.profiles)}"
            if facts.profiles
            else ("leave 'profile' empty: this CA has no profiles")
        )
        return [
            Finding(check="profile", ok=False, detail=f"the CA does not offer the profile '{profile}'", remedy=remedy)
        ]
    limits = known_ca(facts.caa_identities).profiles.get(profile)
    if limits is None:
        offered = f"the CA offers the profile '{profile}'" if profile else "the CA's default profile is used"
        return [Finding(check="profile", ok=True, detail=f"{offered}; the profile's limits are not known")]
    found = []
    if len(question.names) > limits.names:
        detail = f"the request has {len(question.names)} names, but the profile allows only {limits.names}"
        found.append(
            Finding(check="profile", ok=False, detail=detail, remedy="split the names across several certificates")
        )
    addresses = [one for one in question.names if one.type is IdentifierType.IP]
    if addresses and not limits.addresses:
        detail = f"the profile does not allow IP addresses: {listed(addresses)}"
        found.append(Finding(check="profile", ok=False, detail=detail, remedy="use the profile 'shortlived'"))
    subject = "a" if limits.common_name else "no"
    detail = f"the profile allows up to {limits.names} names; the certificate will have {subject} common name"
    return found or [Finding(check="profile", ok=True, detail=detail)]


async def look_at_csr(question: Question, issuer: AskedIssuer) -> list[Finding]:
    """Find a key, a common name or a usage that the CA is known to refuse: it would only do so after all challenges."""
    if not question.params.csr or complaints("key", parse_csr, question.params.csr):
        return []  # the server creates only keys that every CA accepts; what is wrong with a CSR is already reported
    facts, csr = await issuer.facts(), parse_csr(question.params.csr)
    if facts.private_ca:
        if complaints("key", check_no_hidden_names, csr.der, question.names):
            return []  # look_at_key reports that
        return complaints("key", check_csr_for_private_ca, csr.der, question.names)
    known, found = known_ca(facts.caa_identities), []
    if known.keys and csr.key not in known.keys:
        remedy = f"create a key of one of these types: {', '.join(sorted(known.keys))}"
        detail = f"the CA does not accept keys of type {csr.key}"
        found.append(Finding(check="key", ok=False, detail=detail, remedy=remedy))
    if csr.has_address_as_common_name and not known.address_as_common_name:
        detail = "the CA accepts no IP address as the common name of a CSR"
        found.append(
            Finding(
                check="key",
                ok=False,
                detail=detail,
                remedy="create a new CSR that has the IP address only in subjectAltName (IP:…)",
            )
        )
    if known.client_auth is not ClientAuth.UNKNOWN and asks_for_client_auth(csr.der):
        refused = known.client_auth is ClientAuth.REFUSED
        detail = "rejects CSRs that request" if refused else "ignores the CSR's request for"
        remedy = "create the CSR without clientAuth, or request client certificates from a private CA"
        found.append(
            Finding(
                check="key",
                ok=False if refused else None,
                detail=f"the CA {detail} the extended key usage clientAuth",
                remedy=remedy,
            )
        )
    return found


async def look_at_lifetime(question: Question, issuer: AskedIssuer, settings: Settings) -> list[Finding]:
    """Check that the number of days is valid, and whether the CA lets clients choose the lifetime."""
    found = complaints("lifetime", check_days, question.params, settings.common)
    requested, config = question.params.days, settings.issuers.get(question.params.issuer)
    days = days_to_request(requested, config.default_days, config.max_days) if config else requested
    if found or not days:
        return found or [Finding(check="lifetime", ok=True, detail="the CA chooses the lifetime")]
    if known_ca((await issuer.facts()).caa_identities).takes_lifetime is False:
        remedy = (
            "remove 'days' from the request ('cert_days' in the agent's configuration): at this CA, the profile "
            "determines the lifetime"
        )
        return [Finding(check="lifetime", ok=False, detail="the CA rejects orders that set a lifetime", remedy=remedy)]
    if days < requested:
        detail = f"the lifetime will be shortened to the issuer's maximum of {days} days"
        return [Finding(check="lifetime", ok=None, detail=detail, remedy=f"set 'days' to {days} or less")]
    return [
        Finding(
            check="lifetime",
            ok=None,
            detail=f"a lifetime of {days} days will be requested; the CA may grant a different lifetime",
        )
    ]
