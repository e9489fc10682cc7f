"""Decides whether a certificate's next renewal could be ordered with given settings. Sends no request.

The rule selects the issuer, the challenge and the DNS credentials with the functions that an order calls. Health,
alerts and the previews of changes all use this rule. Fallback CAs are ignored, because no blocker triggers a failover.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache
from urllib.parse import urlsplit

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.config.known_cas import KNOWN_CAS
from acme_manager.common.config.model import AUTO, Config, IssuerConfig
from acme_manager.common.errors import (
    ConfigInvalid,
    DnsCredentialsMissing,
    DnsCredentialsReserved,
    InputRejected,
    InvalidRequest,
)
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.lifetime import compute_lifetime_days_to_request
from acme_manager.domain.certificates.names import IdentifierType
from acme_manager.domain.health.condition import BlockingSetting, SettingsBlocker
from acme_manager.domain.limits.ca_rate_limits import CaCapabilities, get_ca_capabilities
from acme_manager.server.dns.challenge import (
    DNS_01_TYPE,
    build_txt_record_name,
    is_within_zone,
    list_name_and_parent_domains,
    split_challenge_type_and_provider,
)
from acme_manager.server.dns.credentials import DnsProviderBinding, describe_missing_credentials, has_credential_sets
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.services.issuers.issuers import IssuerRegistry

_KNOWN_DIRECTORY_URLS = frozenset(ca.ca_dir_url for ca in KNOWN_CAS.values())


class RenewalOutlook(msgspec.Struct, frozen=True, kw_only=True):
    """How the next renewal would be ordered.

    - `blocker`: why the order is certain to fail.
    - `dns_challenge`, `http_challenge`: the effective challenge; both are empty if the issuer needs none.
    - `writers`: the names of the DNS credentials that write each TXT record.
    - `uncovered_names`: the TXT records outside the usable zones, for which CNAME records decide the result.
    - `doubtful_names`: the TXT records without a known writer, which the order may not need.
    """

    blocker: SettingsBlocker | None = None
    dns_challenge: str = ""
    http_challenge: str = ""
    writers: Mapping[str, Sequence[str]] = {}
    uncovered_names: Sequence[str] = ()
    doubtful_names: Sequence[str] = ()

    @property
    def dns_provider(self) -> str:
        """The provider or credentials that the challenge names, or `auto`."""
        return split_challenge_type_and_provider(self.dns_challenge)[1]


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RenewabilityRule:
    """The rule for one configuration, from which `issuers` and `dns` were built.

    `get_record_targets` returns where a TXT record belongs according to CNAME records; nothing if that is unknown.
    `has_needed_dns_records` returns True if a recent order of the certificate has written a TXT record.
    """

    config: Config
    issuers: IssuerRegistry
    dns: DnsSolverFactory
    get_record_targets: Callable[[str], Sequence[str]]
    has_needed_dns_records: Callable[[Certificate], bool]
    # Setting up a provider reads files, which is too slow to repeat for each certificate.
    _solver_blockers: dict[tuple[str, str], SettingsBlocker | None] = attrs.field(factory=dict, init=False)
    _environment_results: dict[str, bool] = attrs.field(factory=dict, init=False)

    def evaluate(self, certificate: Certificate, issuer_name: str) -> RenewalOutlook:
        """Return the outlook of renewing a certificate at an issuer."""
        if self.issuers.is_manual(issuer_name):
            return RenewalOutlook()
        issuer = self.config.issuers.get(issuer_name)
        if issuer is None:
            reason = f"the issuer '{issuer_name}' is not configured"
            return RenewalOutlook(blocker=SettingsBlocker(BlockingSetting.MISSING_ISSUER, reason))
        try:
            dns_challenge, http_challenge = self.issuers.select_challenges(replace(certificate, issuer=issuer_name))
        except InvalidRequest as error:
            return RenewalOutlook(blocker=SettingsBlocker(BlockingSetting.CHALLENGE, str(error)))
        outlook = RenewalOutlook(dns_challenge=dns_challenge, http_challenge=http_challenge)
        if not (dns_challenge or http_challenge):
            return outlook
        refusal = next(_iter_issuer_refusals(certificate, issuer), "")
        if refusal:
            return replace(outlook, blocker=SettingsBlocker(BlockingSetting.ISSUER, refusal))
        if not dns_challenge:
            return outlook
        blocker = self._find_solver_blocker(dns_challenge, certificate.owner)
        if blocker is not None:
            return replace(outlook, blocker=blocker)
        if outlook.dns_provider == AUTO or has_credential_sets(self.config.dns_credentials, outlook.dns_provider):
            return self._add_writers(outlook, certificate, issuer)
        return outlook

    def can_write(self, credentials_name: str, record_name: str, owner: str) -> bool:
        """Return True if DNS credentials exist, and may write a record for an owner."""
        credentials = self.config.dns_credentials.get(credentials_name)
        if credentials is None or not self.dns.can_owner_use_credentials(credentials, owner):
            return False
        return not credentials.zones or any(is_within_zone(record_name, zone) for zone in credentials.zones)

    def iter_usable_zones(self, provider: str, owner: str) -> Iterator[tuple[str, str]]:
        """Yield the name of the credentials and the zone, for each zone into which a challenge can be delegated."""
        for credentials in self.config.dns_credentials.values():
            is_selected = provider in {AUTO, credentials.name, credentials.provider}
            if is_selected and self.dns.can_owner_use_credentials(credentials, owner):
                yield from ((credentials.name, zone) for zone in credentials.zones)

    def _find_solver_blocker(self, dns_challenge: str, owner: str) -> SettingsBlocker | None:
        if (dns_challenge, owner) not in self._solver_blockers:
            self._solver_blockers[dns_challenge, owner] = self._try_to_create_solver(dns_challenge, owner)
        return self._solver_blockers[dns_challenge, owner]

    def _try_to_create_solver(self, dns_challenge: str, owner: str) -> SettingsBlocker | None:
        try:
            self.issuers.create_dns_solver(dns_challenge, owner)
        except DnsCredentialsReserved as error:
            return SettingsBlocker(BlockingSetting.DNS_CREDENTIALS, str(error))
        except (ConfigInvalid, InputRejected):  # the details of the server's variables are not for owners
            reason = f"the DNS credentials or provider '{dns_challenge}' are missing, or not set up on this server"
            return SettingsBlocker(BlockingSetting.DNS_CREDENTIALS, reason)
        return None

    def _add_writers(self, outlook: RenewalOutlook, certificate: Certificate, issuer: IssuerConfig) -> RenewalOutlook:
        method, provider = split_challenge_type_and_provider(outlook.dns_challenge)
        owner = certificate.owner
        writers = {}
        uncovered_names = []
        doubtful_names = []
        blocker = None
        for name in dict.fromkeys(map(build_txt_record_name, certificate.issued_identifiers)):
            targets: Sequence[str] = (name,)
            if not self._select_bindings(provider, name, owner) and self._may_be_delegated(provider, owner):
                uncovered_names.append(name)
                targets = self.get_record_targets(name) if method == DNS_01_TYPE else ()
            for target in targets:
                bindings = self._select_bindings(provider, target, owner)
                if bindings:
                    writers[target] = [binding.credentials for binding in bindings if binding.credentials]
                    break
            else:
                if not targets or self._may_skip_validation(certificate, issuer):
                    doubtful_names.append(name)
                elif blocker is None:
                    reason = describe_missing_credentials(self.config.dns_credentials, provider, targets[0], owner)
                    blocker = SettingsBlocker(BlockingSetting.DNS_CREDENTIALS, reason)
        return replace(
            outlook, blocker=blocker, writers=writers, uncovered_names=uncovered_names, doubtful_names=doubtful_names
        )

    def _select_bindings(self, provider: str, record_name: str, owner: str) -> Sequence[DnsProviderBinding]:
        if provider == AUTO and not self.dns.has_credentials_for(record_name, owner):
            return ()  # saves the search for a similar zone, which only the error message needs
        try:
            bindings = self.dns.select_provider_bindings(provider, record_name, owner)
        except DnsCredentialsMissing:
            return ()
        return bindings if bindings[0].credentials or self._works_with_environment(provider) else ()

    def _works_with_environment(self, provider: str) -> bool:
        if provider not in self._environment_results:
            try:
                self.dns.create_provider_from_environment(provider)
                self._environment_results[provider] = True
            except (ConfigInvalid, InputRejected):
                self._environment_results[provider] = False
        return self._environment_results[provider]

    def _may_be_delegated(self, provider: str, owner: str) -> bool:
        return self.config.dns.follow_cname and any(self.iter_usable_zones(provider, owner))

    def _may_skip_validation(self, certificate: Certificate, issuer: IssuerConfig) -> bool:
        """Return True for a commercial CA that may have validated the customer's domains in advance.

        An authorization that another CA has cached doesn't count, because that authorization expires within weeks.
        """
        is_customer_account = bool(issuer.kid) and issuer.ca_dir_url not in _KNOWN_DIRECTORY_URLS
        return is_customer_account and not self.has_needed_dns_records(certificate)


@lru_cache(maxsize=256)
def get_directory_capabilities(directory_url: str) -> CaCapabilities:
    """Return the known limits of a CA whose directory is in the domain of its CAA identity."""
    return get_ca_capabilities(list_name_and_parent_domains(urlsplit(directory_url).hostname or ""))


def _iter_issuer_refusals(certificate: Certificate, issuer: IssuerConfig) -> Iterator[str]:
    """Yield the known reasons for which an ACME CA would not get or accept the order."""
    if issuer.unregister:
        yield f"the issuer '{issuer.name}' is disabled with 'unregister: true'"
    capabilities = get_directory_capabilities(issuer.ca_dir_url)
    subject = f"the CA of the issuer '{issuer.name}'"
    own_days = certificate.days if certificate.issuer == issuer.name else 0  # a move drops an unsupported lifetime
    days = compute_lifetime_days_to_request(own_days, issuer.default_days, issuer.max_days)
    if days and capabilities.takes_lifetime is False:
        setting = "the certificate's 'days'" if own_days else "the issuer's 'default_days' and 'max_days'"
        yield f"{subject} rejects orders that set a lifetime: remove {setting}"
    if not certificate.has_managed_key and capabilities.keys and certificate.encryption not in {"", *capabilities.keys}:
        yield f"{subject} does not accept keys of type {certificate.encryption}"
    profile = issuer.choose_profile(certificate.profile)
    limits = capabilities.profiles.get(profile)
    if limits is None:
        return
    with_profile = "with this profile"
    if profile != certificate.profile:
        with_profile = f"with the issuer's default profile '{profile}'"
    if len(certificate.identifiers) > limits.names:
        yield f"{subject} allows only {limits.names} names {with_profile}"
    if not limits.addresses and any(name.type is IdentifierType.IP for name in certificate.identifiers):
        yield f"{subject} allows no IP addresses {with_profile}"
