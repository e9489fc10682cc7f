"""Checks a certificate request's own fields, and checks the request against its CA's profiles and known limits."""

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

_MOST_NEW = 5


class Question(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate request, parsed as far as possible.

    `names` are the valid names, the main name first. `name_errors` has a message for each invalid name. `certificate`
    is the requested certificate with the valid names.
    """

    caller: Token
    params: CertificateParams
    names: tuple[Identifier, ...]
    wrong: tuple[str, ...]
    wanted: Certificate

    @classmethod
    def read(cls, caller: Token, params: CertificateParams) -> Question:
        """Parse a request, and collect the errors of invalid names instead of raising them."""
        texts = [("domain", params.domain), *(("san", part.strip()) for part in params.san.split(",") if part.strip())]
        names: dict[Identifier, None] = {}
        errors = []
        for field, text in texts:
            try:
                names[parse_identifier(text, field)] = None
            except InvalidRequest as error:
                errors.append(str(error))
        values = [name.value for name in names]
        certificate = Certificate(
            owner=caller.username,
            issuer=params.issuer,
            domain="".join(values[:1]),
            san=",".join(values[1:]),
            name=params.name,
            dns_challenge=params.dns_challenge,
            http_challenge=params.http_challenge,
        )
        return cls(caller=caller, params=params, names=tuple(names), wrong=tuple(errors), wanted=certificate)


def look_at_names(question: Question) -> list[Finding]:
    """Check that the names are valid."""
    errors = [Finding(check="names", ok=False, detail=message) for message in question.wrong]
    return errors or [Finding(check="names", ok=True, detail=listed(question.names))]


def look_at_spelling(question: Question, known: Collection[str]) -> list[Finding]:
    """Suggest a correction for each name whose domain is not known, but resembles a known domain."""
    zones = {registered_domain(Identifier(IdentifierType.DNS, domain)) for domain in known}
    names_by_zone = {registered_domain(name): name.value for name in question.names if name.type is IdentifierType.DNS}
    results = []
    for zone in [candidate for candidate in names_by_zone if candidate not in zones][:_MOST_NEW]:
        similar = mistyped(zone, zones)
        if similar:
            detail = (
                f"you have no certificates in the domain of {names_by_zone[zone]} yet: did you mean "
                f"{names_by_zone[zone].removesuffix(zone)}{similar}?"
            )
            results.append(Finding(check="names", ok=None, detail=detail))
    return results


def look_at_fields(question: Question) -> list[Finding]:
    """Check the fields that no other check covers."""
    errors = complaints("request", check_name, question.params.name)
    errors += complaints("request", check_labels, question.params.labels)
    return errors or [Finding(check="request", ok=True, detail="the certificate's name and labels are valid")]


def look_at_key(question: Question, common: Common, revoked: RevokedSerials) -> list[Finding]:
    """Check that the CSR is valid, strong enough, and for these names; or that the server may create the key."""
    params = question.params
    if params.csr and (question.wrong or not question.names):
        return [Finding(check="key", ok=None, detail="the CSR can't be checked until all names are valid")]
    csr_detail = "the CSR's key is strong enough, and the CSR is for exactly these names"
    usable = Finding(check="key", ok=True, detail=csr_detail if params.csr else "the server generates the private key")
    errors = complaints("key", check_key, params, question.names, common)
    return errors or complaints("key", revoked.check_key, params.csr) or [usable]


def look_at_allowed(question: Question, authorization: Authorization) -> list[Finding]:
    """Check that the caller may have these names from this issuer. Sends no approval request."""
    caller = question.caller
    issuer = question.params.issuer
    # The token's issuers and names are checked apart first, so that both mistakes are reported at once.
    errors = complaints("allowed", check_token_restrictions, caller, issuer, ())
    errors += complaints("allowed", check_token_restrictions, attrs.evolve(caller, issuers=()), issuer, question.names)
    if errors:
        return [replace(error, remedy="ask an administrator for a token that allows this request") for error in errors]
    if question.names:
        errors = complaints("allowed", authorization.check, caller, question.wanted)
    return errors or [Finding(check="allowed", ok=True, detail="you may request these names from this issuer")]


def complaints(check: str, function: Callable[..., object], *args: object) -> list[Finding]:
    """Run a validator that real requests must pass, and return its errors as check results."""
    try:
        function(*args)
    except InvalidRequest as error:
        return [Finding(check=check, ok=False, detail=field_error.message) for field_error in error.complaints]
    except ApprovalRequired as error:
        remedy = "submit the request to ask for approval, unless the Approvals page already lists it"
        return [Finding(check="approval", ok=False, detail=str(error), remedy=remedy)]
    except (Rejected, Denied) as error:
        return [Finding(check=check, ok=False, detail=str(error))]
    return []


PATIENCE = 8.0


class AskedIssuer:
    """Queries the CA of one request once, and shares the result among all checks."""

    def __init__(self, issuers: Issuers, name: str) -> None:
        self._issuers = issuers
        self._name = name
        self._outcome: IssuerFacts | AcmeManagerError | None = None
        self._asking = trio.Lock()

    async def ask(self) -> IssuerFacts | AcmeManagerError:
        """Return the CA's metadata, or the error if the CA does not respond."""
        async with self._asking:
            if self._outcome is None:
                try:
                    self._outcome = await self._ask_issuer()
                except AcmeManagerError as error:
                    self._outcome = error
        return self._outcome

    async def _ask_issuer(self) -> IssuerFacts:
        issuer = self._issuers.get(self._name)
        deadline = trio.current_time() + PATIENCE
        facts = await issuer.facts(deadline)
        if facts.private_ca:  # its facts come from the configuration, and don't show whether it can sign
            await issuer.check(deadline)
        return facts

    async def facts(self) -> IssuerFacts:
        """Return the CA's metadata, for checks that need it. Raises Unavailable."""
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
    facts = await issuer.facts()
    profile = question.params.profile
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
    errors = []
    if len(question.names) > limits.names:
        detail = f"the request has {len(question.names)} names, but the profile allows only {limits.names}"
        errors.append(
            Finding(check="profile", ok=False, detail=detail, remedy="split the names across several certificates")
        )
    addresses = [name for name in question.names if name.type is IdentifierType.IP]
    if addresses and not limits.addresses:
        detail = f"the profile does not allow IP addresses: {listed(addresses)}"
        errors.append(Finding(check="profile", ok=False, detail=detail, remedy="use the profile 'shortlived'"))
    subject = "a" if limits.common_name else "no"
    detail = f"the profile allows up to {limits.names} names; the certificate will have {subject} common name"
    return errors or [Finding(check="profile", ok=True, detail=detail)]


async def look_at_csr(question: Question, issuer: AskedIssuer) -> list[Finding]:
    """Report a key, common name or usage that the CA is known to reject, which it does only after all challenges."""
    if not question.params.csr or complaints("key", parse_csr, question.params.csr):
        return []  # server-generated keys suit every CA; an invalid CSR is already reported
    facts = await issuer.facts()
    csr = parse_csr(question.params.csr)
    if facts.private_ca:
        if complaints("key", check_no_hidden_names, csr.der, question.names):
            return []  # check_request_key reports that
        return complaints("key", check_csr_for_private_ca, csr.der, question.names)
    ca_rules = known_ca(facts.caa_identities)
    results = []
    if ca_rules.keys and csr.key not in ca_rules.keys:
        remedy = f"create a key of one of these types: {', '.join(sorted(ca_rules.keys))}"
        detail = f"the CA does not accept keys of type {csr.key}"
        results.append(Finding(check="key", ok=False, detail=detail, remedy=remedy))
    if csr.has_address_as_common_name and not ca_rules.address_as_common_name:
        detail = "the CA accepts no IP address as the common name of a CSR"
        results.append(
            Finding(
                check="key",
                ok=False,
                detail=detail,
                remedy="create a new CSR that has the IP address only in subjectAltName (IP:…)",
            )
        )
    if ca_rules.client_auth is not ClientAuth.UNKNOWN and asks_for_client_auth(csr.der):
        refused = ca_rules.client_auth is ClientAuth.REFUSED
        detail = "rejects CSRs that request" if refused else "ignores the CSR's request for"
        remedy = "create the CSR without clientAuth, or request client certificates from a private CA"
        results.append(
            Finding(
                check="key",
                ok=False if refused else None,
                detail=f"the CA {detail} the extended key usage clientAuth",
                remedy=remedy,
            )
        )
    return results


async def look_at_lifetime(question: Question, issuer: AskedIssuer, settings: Settings) -> list[Finding]:
    """Check that the number of days is valid, and whether the CA lets clients choose the lifetime."""
    errors = complaints("lifetime", check_days, question.params, settings.common)
    requested = question.params.days
    config = settings.issuers.get(question.params.issuer)
    days = days_to_request(requested, config.default_days, config.max_days) if config else requested
    if errors or not days:
        return errors or [Finding(check="lifetime", ok=True, detail="the CA chooses the lifetime")]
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
