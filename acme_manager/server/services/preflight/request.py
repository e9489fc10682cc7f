"""Checks a certificate request's own fields, and checks the request against its CA's profiles and known limits."""

from __future__ import annotations

from collections.abc import Callable, Collection

import attrs
import msgspec
import trio
from msgspec.structs import replace

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import (
    IN_CONFIG_FILE_HINT,
    REQUEST_APPROVAL_HINT,
    AccessDenied,
    AcmeManagerError,
    ApprovalRequired,
    InputRejected,
    InvalidRequest,
    IssuerUnavailable,
    PrivateCaFault,
    Unavailable,
)
from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.common.util.concurrency import raise_on_timeout
from acme_manager.domain.access.restrictions import check_token_restrictions
from acme_manager.domain.access.token import Token
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.certificates.certificate import Certificate, CertificateParams
from acme_manager.domain.certificates.confusables import suggest_typo_correction
from acme_manager.domain.certificates.keys import (
    DEFAULT_KEY_TYPE,
    parse_csr,
    parse_key_type,
    reject_hidden_csr_names,
    requests_client_auth,
)
from acme_manager.domain.certificates.labels import validate_labels
from acme_manager.domain.certificates.lifetime import compute_lifetime_days_to_request
from acme_manager.domain.certificates.names import Identifier, IdentifierType, get_registered_domain, parse_identifier
from acme_manager.domain.certificates.validation import check_csr_for_private_ca
from acme_manager.domain.certificates.wildcards import get_covering_wildcard
from acme_manager.domain.limits.ca_rate_limits import ClientAuthSupport, get_ca_capabilities
from acme_manager.domain.orders.causes import PRIVATE_CA
from acme_manager.domain.private_ca.builtin import MAX_LEAF_DAYS
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.dns.preflight import HostedZoneCache
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.issuers.issuers import IssuerRegistry
from acme_manager.server.services.issuers.private_ca_roles import find_builtin_max_days
from acme_manager.server.services.preflight.validation import (
    check_certificate_name,
    check_csr_or_key_type,
    check_lifetime_and_renewal_window,
    check_new_certificate_id,
)
from acme_manager.server.services.settings import Settings

_MAX_TYPO_CHECKED_DOMAINS = 5


class PreflightRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate request, parsed as far as possible.

    `names` are the valid names, the main name first. `name_errors` has a message for each invalid name. `certificate`
    is the requested certificate with the valid names.
    """

    caller: Token
    params: CertificateParams
    names: tuple[Identifier, ...]
    name_errors: tuple[str, ...]
    certificate: Certificate

    @classmethod
    def from_params(cls, caller: Token, params: CertificateParams) -> PreflightRequest:
        """Parse a request, and collect the errors of invalid names instead of raising them."""
        texts = [("domain", params.domain), *(("san", part) for part in split_comma_list(params.san))]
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
        return cls(caller=caller, params=params, names=tuple(names), name_errors=tuple(errors), certificate=certificate)

    def with_key_holder(self, key_token: str) -> PreflightRequest:
        """Return the request for a certificate whose key an agent holds. The order gets its CSR from that agent."""
        certificate = replace(self.certificate, key_token=key_token)
        return replace(self, params=attrs.evolve(self.params, csr=""), certificate=certificate)

    def at_ordering_issuer(self) -> PreflightRequest:
        """Return the request with the issuer that gets the order, which differs from the ID's issuer in a move."""
        issuer = self.params.move_to or self.params.issuer
        return replace(
            self, params=attrs.evolve(self.params, issuer=issuer), certificate=replace(self.certificate, issuer=issuer)
        )


def check_names_valid(request: PreflightRequest) -> list[PreflightResult]:
    """Check that the names are valid."""
    errors = [PreflightResult(check="names", ok=False, detail=message) for message in request.name_errors]
    return errors or [PreflightResult(check="names", ok=True, detail=format_truncated_name_list(request.names))]


def check_domain_typos(request: PreflightRequest, known_domains: Collection[str]) -> list[PreflightResult]:
    """Suggest a correction for each name whose domain is not known, but resembles a known domain."""
    zones = {get_registered_domain(Identifier(IdentifierType.DNS, domain)) for domain in known_domains}
    names_by_zone = {
        get_registered_domain(name): name.value for name in request.names if name.type is IdentifierType.DNS
    }
    results = []
    for zone in [candidate for candidate in names_by_zone if candidate not in zones][:_MAX_TYPO_CHECKED_DOMAINS]:
        similar = suggest_typo_correction(zone, zones)
        if similar:
            detail = (
                f"you have no certificates in the domain of {names_by_zone[zone]} yet: did you mean "
                f"{names_by_zone[zone].removesuffix(zone)}{similar}?"
            )
            results.append(PreflightResult(check="names", ok=None, detail=detail))
    return results


def check_name_and_labels(request: PreflightRequest, *, is_new: bool) -> list[PreflightResult]:
    """Check the fields that no other check covers, and that a new certificate can be stored under its ID."""
    errors = collect_validation_failures("request", check_certificate_name, request.params.name)
    certificate_id = request.certificate.id
    has_complete_id = certificate_id.owner and certificate_id.issuer and request.names and not request.name_errors
    if is_new and has_complete_id and not errors:
        errors += collect_validation_failures("request", check_new_certificate_id, certificate_id)
    errors += collect_validation_failures("request", validate_labels, request.params.labels)
    return errors or [PreflightResult(check="request", ok=True, detail="the certificate's name and labels are valid")]


def check_request_key(
    request: PreflightRequest, common: CommonConfig, revoked: RevokedSerials
) -> list[PreflightResult]:
    """Check that the CSR is valid, strong enough, and for these names; or that the server may create the key."""
    params = request.params
    if request.certificate.key_token:
        errors = collect_validation_failures("key", parse_key_type, params.key_type or DEFAULT_KEY_TYPE)
        return errors or [PreflightResult(check="key", ok=True, detail="the private key stays on its host")]
    if params.csr and (request.name_errors or not request.names):
        return [PreflightResult(check="key", ok=None, detail="the CSR can't be checked until all names are valid")]
    csr_detail = "the CSR's key is strong enough, and the CSR is for exactly these names"
    usable = PreflightResult(
        check="key", ok=True, detail=csr_detail if params.csr else "the server generates the private key"
    )
    errors = collect_validation_failures("key", check_csr_or_key_type, params, request.names, common)
    if errors:
        return errors
    return collect_validation_failures("key", revoked.reject_leaked_key, params.csr, request.certificate.key) or [
        usable
    ]


def check_caller_authorized(request: PreflightRequest, authorization: CertificateAuthorizer) -> list[PreflightResult]:
    """Check that the caller may have these names from this issuer. Sends no approval request."""
    caller = request.caller
    issuer = request.params.issuer
    # The token's issuers and names are checked apart first, so that both mistakes are reported at once.
    errors = collect_validation_failures("allowed", check_token_restrictions, caller, issuer, ())
    errors += collect_validation_failures(
        "allowed", check_token_restrictions, attrs.evolve(caller, issuers=()), issuer, request.names
    )
    if errors:
        return [replace(error, remedy="ask an administrator for a token that allows this request") for error in errors]
    if request.names:
        errors = collect_validation_failures(
            "allowed", authorization.authorize_certificate, caller, request.certificate
        )
    return errors or [PreflightResult(check="allowed", ok=True, detail="you may request these names from this issuer")]


def collect_validation_failures(
    check_name: str, validator: Callable[..., object], *args: object
) -> list[PreflightResult]:
    """Run a validator that real requests must pass, and return its errors as check results."""
    try:
        validator(*args)
    except InvalidRequest as error:
        return [
            PreflightResult(check=check_name, ok=False, detail=field_error.message)
            for field_error in error.validation_errors
        ]
    except ApprovalRequired as error:
        remedy = (
            "submit the request to ask for approval, unless the Approvals page already lists it "
            "(`acme-manager approval list`)"
        )
        detail = str(error).removesuffix(REQUEST_APPROVAL_HINT)
        return [PreflightResult(check="approval", ok=False, detail=detail, remedy=remedy)]
    except (InputRejected, AccessDenied) as error:
        return [PreflightResult(check=check_name, ok=False, detail=str(error))]
    return []


CHECK_TIMEOUT_SECONDS = 8.0
_CA_TIMEOUT_SECONDS = CHECK_TIMEOUT_SECONDS - 1  # a CA that doesn't respond fails its check, before the check times out


class IssuerMetadataCache:
    """Queries the CA of one request once, and shares the result among all checks.

    The issuer's metadata can be an hour old. With `checks_account`, the CA must also respond now.
    """

    def __init__(self, issuers: IssuerRegistry, name: str, *, checks_account: bool = False) -> None:
        self._issuers = issuers
        self._name = name
        self._checks_account = checks_account
        self._outcome: IssuerMetadata | AcmeManagerError | None = None
        self._lock = trio.Lock()

    async def get_metadata_or_error(self) -> IssuerMetadata | AcmeManagerError:
        """Return the CA's metadata, or the error if the CA does not respond."""
        async with self._lock:
            if self._outcome is None:
                try:
                    self._outcome = await self._fetch_metadata()
                except AcmeManagerError as error:
                    self._outcome = error
        return self._outcome

    async def _fetch_metadata(self) -> IssuerMetadata:
        issuer = self._issuers.get(self._name)
        timeout_error = IssuerUnavailable(
            f"issuer '{self._name}': the CA did not respond within {_CA_TIMEOUT_SECONDS:g} s: try again later"
        )
        with raise_on_timeout(_CA_TIMEOUT_SECONDS, timeout_error) as scope:
            facts = await issuer.fetch_metadata(scope.deadline)
            # A private CA's facts come from the configuration, and don't show whether it can sign.
            if facts.private_ca or (self._checks_account and facts.account):
                await issuer.check_account(scope.deadline)
        return facts

    async def require_metadata(self) -> IssuerMetadata:
        """Return the CA's metadata, for checks that need it. Raises Unavailable."""
        outcome = await self.get_metadata_or_error()
        if isinstance(outcome, AcmeManagerError):
            raise Unavailable("not checked, because the issuer is unavailable")
        return outcome


@attrs.frozen(kw_only=True, eq=False, repr=False)
class SharedAnswers:
    """The answers of CAs and DNS providers, which the tests of several renewals share."""

    issuers: dict[str, IssuerMetadataCache] = attrs.field(factory=dict)
    hosted_zones: HostedZoneCache = attrs.field(factory=HostedZoneCache)
    checks_accounts: bool = False  # the daily tests leave that to the issuers' health checks


async def check_issuer_available(issuer: IssuerMetadataCache, *, is_admin: bool) -> list[PreflightResult]:
    """Check that the CA is available and our account there is active."""
    outcome = await issuer.get_metadata_or_error()
    if isinstance(outcome, AcmeManagerError):
        remedy = ""
        if isinstance(outcome, PrivateCaFault):
            entry = get_runbook_entry(PRIVATE_CA)
            remedy = entry.advice if is_admin else entry.combined_advice
        return [PreflightResult(check="issuer", ok=False, detail=str(outcome), remedy=remedy)]
    if not outcome.account:
        action = "remove" if is_admin else "ask an administrator to remove"
        remedy = f"use another issuer, or {action} 'unregister: true' from this issuer {IN_CONFIG_FILE_HINT}"
        return [
            PreflightResult(check="issuer", ok=False, detail="this issuer's ACME account is deactivated", remedy=remedy)
        ]
    return [
        PreflightResult(
            check="issuer", ok=True, detail=f"the CA is available; the issuer's account is {outcome.account}"
        )
    ]


async def check_profile(
    request: PreflightRequest, issuer: IssuerMetadataCache, settings: Settings
) -> list[PreflightResult]:
    """Check that the CA offers the profile, and that the profile allows these names and this many of them."""
    facts = await issuer.require_metadata()
    config = settings.issuers.get(request.params.issuer)
    profile = config.choose_profile(request.params.profile) if config else request.params.profile
    if profile and profile not in facts.profiles:
        remedy = "leave 'profile' empty: this CA has no profiles"
        if not request.params.profile:
            remedy = "an administrator must correct or remove the issuer's 'default_profile'"
        elif facts.profiles:
            remedy = f"choose one of: {', '.join(facts.profiles)}"
        return [
            PreflightResult(
                check="profile", ok=False, detail=f"the CA does not offer the profile '{profile}'", remedy=remedy
            )
        ]
    capabilities = get_ca_capabilities(facts.caa_identities)
    limits = capabilities.profiles.get(profile)
    address_advice = capabilities.suggest_profile_for_addresses(request.names, profile, facts.profiles)
    if limits is None and address_advice and not profile and not facts.private_ca:
        detail = "it is not known whether the CA's default profile allows IP addresses"
        return [PreflightResult(check="profile", ok=None, detail=detail, remedy=address_advice)]
    if limits is None:
        offered = f"the CA offers the profile '{profile}'" if profile else "the CA's default profile is used"
        return [PreflightResult(check="profile", ok=True, detail=f"{offered}; the profile's limits are not known")]
    label = "the profile" if profile == request.params.profile else f"the issuer's default profile '{profile}'"
    errors = []
    if len(request.names) > limits.names:
        detail = f"the request has {len(request.names)} names, but {label} allows only {limits.names}"
        errors.append(
            PreflightResult(
                check="profile", ok=False, detail=detail, remedy="split the names across several certificates"
            )
        )
    addresses = [name for name in request.names if name.type is IdentifierType.IP]
    if addresses and not limits.addresses:
        detail = f"{label} does not allow IP addresses: {format_truncated_name_list(addresses)}"
        errors.append(PreflightResult(check="profile", ok=False, detail=detail, remedy=address_advice))
    subject = "a" if limits.common_name else "no"
    detail = f"{label} allows up to {limits.names} names; the certificate will have {subject} common name"
    return errors or [PreflightResult(check="profile", ok=True, detail=detail)]


async def check_redundant_names(request: PreflightRequest, issuer: IssuerMetadataCache) -> list[PreflightResult]:
    """Report names that a wildcard in the same request covers, if the CA is known to refuse them."""
    wildcards = {name.value for name in request.names if name.wildcard}
    domains = [name for name in request.names if name.type is IdentifierType.DNS and not name.wildcard]
    redundant = [name for name in domains if get_covering_wildcard(name.value) in wildcards]
    if not redundant or get_ca_capabilities((await issuer.require_metadata()).caa_identities).redundant_names:
        return []
    detail = f"the CA refuses names that a wildcard in the request covers: {format_truncated_name_list(redundant)}"
    return [PreflightResult(check="names", ok=False, detail=detail, remedy="remove these names, or the wildcard")]


async def check_csr_accepted_by_ca(request: PreflightRequest, issuer: IssuerMetadataCache) -> list[PreflightResult]:
    """Report a key, common name or usage that the CA is known to reject, which it does only after all challenges."""
    if not request.params.csr or collect_validation_failures("key", parse_csr, request.params.csr):
        return []  # server-generated keys suit every CA; an invalid CSR is already reported
    facts = await issuer.require_metadata()
    csr = parse_csr(request.params.csr)
    if facts.private_ca:
        if collect_validation_failures("key", reject_hidden_csr_names, csr.der, request.names):
            return []  # check_request_key reports that
        return collect_validation_failures("key", check_csr_for_private_ca, csr.der, request.names)
    ca_rules = get_ca_capabilities(facts.caa_identities)
    results = []
    if ca_rules.keys and csr.key not in ca_rules.keys:
        remedy = f"create a key of one of these types: {', '.join(sorted(ca_rules.keys))}"
        detail = f"the CA does not accept keys of type {csr.key}"
        results.append(PreflightResult(check="key", ok=False, detail=detail, remedy=remedy))
    if csr.has_address_as_common_name and not ca_rules.address_as_common_name:
        detail = "the CA accepts no IP address as the common name of a CSR"
        results.append(
            PreflightResult(
                check="key",
                ok=False,
                detail=detail,
                remedy="create a new CSR that has the IP address only in subjectAltName (IP:…)",
            )
        )
    if ca_rules.client_auth is not ClientAuthSupport.UNKNOWN and requests_client_auth(csr.der):
        refused = ca_rules.client_auth is ClientAuthSupport.REFUSED
        detail = "rejects CSRs that request" if refused else "ignores the CSR's request for"
        remedy = "create the CSR without clientAuth, or request client certificates from a private CA"
        results.append(
            PreflightResult(
                check="key",
                ok=False if refused else None,
                detail=f"the CA {detail} the extended key usage clientAuth",
                remedy=remedy,
            )
        )
    return results


async def check_requested_lifetime(
    request: PreflightRequest, issuer: IssuerMetadataCache, settings: Settings
) -> list[PreflightResult]:
    """Check that the number of days is valid, and whether the CA lets clients choose the lifetime."""
    errors = collect_validation_failures("lifetime", check_lifetime_and_renewal_window, request.params, settings.common)
    requested = request.params.days
    config = settings.issuers.get(request.params.issuer)
    days = compute_lifetime_days_to_request(requested, config.default_days, config.max_days) if config else requested
    if errors or not days:
        return errors or [PreflightResult(check="lifetime", ok=True, detail="the CA chooses the lifetime")]
    builtin_max_days = find_builtin_max_days(settings.config, request.params.issuer)
    if builtin_max_days:
        return [_check_builtin_lifetime(requested or days, builtin_max_days)]
    if get_ca_capabilities((await issuer.require_metadata()).caa_identities).takes_lifetime is False:
        remedy = (
            "request no lifetime ('days' in the CLI and the API, 'cert_days' in the agent's configuration): at this "
            "CA, the profile determines the lifetime"
        )
        return [
            PreflightResult(
                check="lifetime", ok=False, detail="the CA rejects orders that set a lifetime", remedy=remedy
            )
        ]
    if days < requested:
        detail = f"the lifetime will be shortened to the issuer's maximum of {days} days"
        return [PreflightResult(check="lifetime", ok=None, detail=detail, remedy=f"set 'days' to {days} or less")]
    return [
        PreflightResult(
            check="lifetime",
            ok=None,
            detail=f"a lifetime of {days} days will be requested; the CA may grant a different lifetime",
        )
    ]


def _check_builtin_lifetime(days: int, max_days: int) -> PreflightResult:
    if days <= max_days:
        return PreflightResult(check="lifetime", ok=True, detail=f"the private CA allows a lifetime of {days} days")
    remedy = f"set 'days' to {max_days} or less"
    if max_days < MAX_LEAF_DAYS:
        remedy += f". An administrator can raise the issuer's maximum lifetime, up to {MAX_LEAF_DAYS} days"
    detail = f"the lifetime will be shortened to the issuer's maximum of {max_days} days"
    return PreflightResult(check="lifetime", ok=None, detail=detail, remedy=remedy)
