"""Predicts what stops working if an issuer or a set of DNS credentials is deleted or edited."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial

import attrs
from msgspec.structs import replace

from acme_manager.config.dns_provider_forms import DNS_PROVIDER_FORMS
from acme_manager.config.model import AUTO, Config, DnsCredentials, IssuerConfig
from acme_manager.config.stored_dns_credentials import DnsCredentialsUpdateParams
from acme_manager.dns.challenge import build_txt_record_name, is_within_zone, split_challenge_type_and_provider
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.errors import DnsFailed, InvalidRequest
from acme_manager.services.impact.analysis import ImpactAnalyzer
from acme_manager.services.impact.losses import CertificateLoss
from acme_manager.services.impact.model import Dependent, Impact, build_missing_impact
from acme_manager.services.issuers.dns_status import DnsStatusRecords
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.util.concurrency import CooperativeIterator

_ISSUER_EFFECT = "Its certificate is not renewed until it is moved to another issuer."
_CREDENTIALS_EFFECT = "Its certificate is not renewed, unless other credentials or HTTP-01 can validate the names."


def list_issuer_references(config: Config, name: str) -> list[str]:
    """Return the settings that name an issuer."""
    values = {
        "tls.issuer": config.tls.issuer,
        "acme_server.issuer": config.acme_server.issuer,
        "acme_server.certificate_issuer": config.acme_server.certificate_issuer,
    }
    references = [f"{key} in config.yml" for key, value in values.items() if value == name]
    return references + [
        f"the fallback of the issuer '{issuer.name}'" for issuer in config.issuers.values() if name in issuer.fallback
    ]


def list_credentials_references(config: Config, name: str) -> list[str]:
    """Return the settings that name a set of DNS credentials."""
    return [
        f"the challenge of the issuer '{issuer.name}'"
        for issuer in config.issuers.values()
        if split_challenge_type_and_provider(issuer.dns_challenge)[1] == name
    ]


def describe_references(name: str, references: Sequence[str]) -> str:
    """Return why an entry that other settings name can't be deleted."""
    return f"'{name}' can't be deleted until you change {format_truncated_name_list(references)}"


@attrs.frozen(eq=False, repr=False)
class DeletionImpactAnalyzer:
    """Finds the certificates that depend on an entry, and their holders. Raises StillStarting."""

    _deps: NodeDeps
    _impact: ImpactAnalyzer
    _dns_status: DnsStatusRecords

    async def analyze_issuer(self, name: str, deleted_keys: Collection[str] = ()) -> Impact:
        """Return the impact of deleting an issuer, after the certificates with `deleted_keys`."""
        settings = self._deps.context.settings
        if name not in settings.issuers:
            return build_missing_impact("issuer", name)
        renewed = await self._find_certificates(partial(self._needs_issuer, name), deleted_keys)
        signed = await self._find_certificates(lambda certificate: certificate.actual_issuer == name, deleted_keys)
        references = list_issuer_references(settings.config, name)
        impact = await self._build_impact("issuer", name, renewed, references, _ISSUER_EFFECT)
        warnings = list(impact.warnings)
        ordered = [certificate for certificate in renewed if certificate.acme_account and certificate.issuer == name]
        if ordered:
            warnings.append(f"ACME clients order under this issuer's name, even after a move: {_format_keys(ordered)}.")
        if signed:
            warnings.append(f"These certificates can't be revoked without the issuer: {_format_keys(signed)}.")
        if self._deps.issuers.is_private_ca(name):
            warnings.append("Hosts can no longer download roots and CRLs from this issuer. The CA's keys are kept.")
        if name == settings.chosen_default_issuer:
            warnings.append("This is the default issuer. Requests without an issuer fail until you choose another.")
        if (
            settings.config.acme_server.url
            and not settings.config.acme_server.issuer
            and name == settings.default_issuer_for(None)
        ):
            warnings.append("This is the ACME server's default issuer. The first issuer, if any, becomes the default.")
        return replace(impact, in_use=impact.in_use or bool(signed), warnings=warnings)

    async def describe_issuer_update(self, updated: IssuerConfig) -> str:
        """Return a warning if an issuer's new challenge doesn't cover all of its certificates, or an empty string."""
        issuers = self._deps.issuers
        current = self._deps.context.settings.issuers.get(updated.name)
        if current is None:
            return ""
        if (current.dns_challenge, current.http_challenge) == (updated.dns_challenge, updated.http_challenge):
            return ""
        updated_issuers = issuers.with_config(updated)

        def loses_challenge(certificate: Certificate) -> bool:
            if self._get_renewal_issuer(certificate) != updated.name:
                return False
            renewal = replace(certificate, issuer=updated.name)
            try:
                challenges = updated_issuers.resolve_challenges(renewal)
                is_changed = challenges != issuers.resolve_challenges(renewal)
                return is_changed and not self._challenge_covers(challenges[0], renewal)
            except InvalidRequest:  # the certificate can't be renewed in any case
                return False

        certificates = await self._find_certificates(loses_challenge)
        if not certificates:
            return ""
        return (
            f"Renewals may fail, because the new challenge doesn't cover {_format_keys(certificates)}. Choose another "
            "challenge, or add the zones and owners of these certificates to the DNS credentials."
        )

    async def analyze_dns_credentials(
        self, name: str, deleted_keys: Collection[str] = (), deleted_credentials: Collection[str] = ()
    ) -> Impact:
        """Return the impact of deleting a set of DNS credentials, after the certificates with `deleted_keys`.

        `deleted_credentials` are deleted at the same time, and therefore can't replace these credentials.
        """
        config = self._deps.context.settings.config
        if name not in config.dns_credentials:
            return build_missing_impact("DNS credentials", name)
        credentials = config.dns_credentials[name]
        replacements = [
            other.name
            for other in config.dns_credentials.values()
            if other.name != name and other.name not in deleted_credentials and self._can_replace(other, credentials)
        ]
        certificates = await self._find_certificates(
            partial(self._may_use_credentials, credentials, replacements=replacements), deleted_keys
        )
        references = list_credentials_references(config, name)
        return await self._build_impact("DNS credentials", name, certificates, references, _CREDENTIALS_EFFECT)

    async def analyze_dns_credentials_update(self, update: DnsCredentialsUpdateParams) -> Impact:
        """Return the impact on the certificates that DNS credentials would no longer cover."""
        current = self._deps.context.settings.config.dns_credentials.get(update.id)
        if current is None:
            return build_missing_impact("DNS credentials", update.id)
        losses = await self.find_losses(update)
        certificates = await self._find_certificates(lambda certificate: certificate.key in losses)
        return await self._build_impact(
            "DNS credentials", update.id, certificates, (), _CREDENTIALS_EFFECT, is_update=True
        )

    async def find_losses(self, update: DnsCredentialsUpdateParams) -> dict[str, CertificateLoss]:
        """Return the names that DNS credentials would no longer cover, by certificate key."""
        current = self._deps.context.settings.config.dns_credentials.get(update.id)
        if current is None:
            return {}
        updated = attrs.evolve(current, zones=update.zones, owners=update.owners)
        removed_zones = [zone async for zone in CooperativeIterator(current.zones) if not _covers(updated, zone)]
        losses = {}
        async for certificate in CooperativeIterator(
            await self._find_certificates(partial(self._may_use_credentials, current))
        ):
            keeps_access = self._deps.solvers.can_owner_use_credentials(updated, certificate.owner)
            lost_zones = removed_zones if keeps_access else current.zones
            names: list[str] = []
            for record_name in map(build_txt_record_name, certificate.identifiers):
                if keeps_access and _covers(updated, record_name):
                    continue
                # A name outside the zones may have a CNAME record that leads into a lost zone.
                names += [record_name] if _covers(current, record_name) else lost_zones[:1]
            if names or not keeps_access:
                losses[certificate.key] = CertificateLoss(
                    at=self._deps.clock.now(),
                    serial=certificate.serial,
                    names=tuple(dict.fromkeys(names)),
                    credentials=current.name,
                )
        return losses

    def _get_renewal_issuer(self, certificate: Certificate) -> str:
        return self._deps.state.bulk_requirements_for(certificate).move_to or certificate.next_issuer

    def _needs_issuer(self, name: str, certificate: Certificate) -> bool:
        if certificate.acme_account and certificate.issuer == name:  # the client's directory URL may have the name
            return True
        return name in {certificate.next_issuer, self._get_renewal_issuer(certificate)}

    def _challenge_covers(self, dns_challenge: str, certificate: Certificate) -> bool:
        """Return True if a stored issuer's challenge can validate all names without a CNAME delegation."""
        if not dns_challenge:
            return not any(identifier.wildcard for identifier in certificate.identifiers)
        try:
            names = [build_txt_record_name(identifier) for identifier in certificate.identifiers]
        except DnsFailed:
            return False
        solvers = self._deps.solvers
        if dns_challenge == AUTO:
            return all(solvers.has_credentials_for(name, certificate.owner) for name in names)
        credentials = self._deps.context.settings.config.dns_credentials.get(dns_challenge)
        if credentials is None:  # a plan is about to create the credentials
            return True
        covers_names = not credentials.zones or all(_covers(credentials, name) for name in names)
        return covers_names and solvers.can_owner_use_credentials(credentials, certificate.owner)

    def _can_replace(self, replacement: DnsCredentials, credentials: DnsCredentials) -> bool:
        """Return True if the replacement works, and writes to the same service. Two services may share no data."""
        form = DNS_PROVIDER_FORMS.get(credentials.provider)
        status = self._dns_status.get_status(replacement.name)
        if form is None or replacement.provider != credentials.provider or status is None or not status.ok:
            return False
        return all(
            replacement.env.get(field.name) == credentials.env.get(field.name) for field in form.fields if field.address
        )

    def _may_use_credentials(
        self, credentials: DnsCredentials, certificate: Certificate, replacements: Collection[str] = ()
    ) -> bool:
        """Return True if the credentials may write a record of the certificate that no replacement also writes."""
        solvers = self._deps.solvers
        try:
            challenge, _ = self._deps.issuers.resolve_challenges(replace(certificate, issuer=certificate.next_issuer))
            _, choice = split_challenge_type_and_provider(challenge)
            if choice not in {AUTO, credentials.provider}:
                return choice == credentials.name
            for record_name in map(build_txt_record_name, certificate.identifiers):
                bindings = solvers.select_provider_bindings(choice, record_name, certificate.owner)
                writers = {binding.credentials for binding in bindings}
                if credentials.name in writers and writers.isdisjoint(replacements):
                    return True
        except InvalidRequest:  # the certificate can't be renewed in any case
            return False
        except DnsFailed:  # no credentials cover a name, so a CNAME record may lead into a zone of these credentials
            return solvers.can_owner_use_credentials(credentials, certificate.owner)
        return False

    async def _find_certificates(
        self, matches: Callable[[Certificate], bool], deleted_keys: Collection[str] = ()
    ) -> list[Certificate]:
        self._deps.state.require_loaded()
        certificates = self._deps.state.certificates.iter_records_cooperatively()
        return [
            certificate
            async for certificate in certificates
            if certificate.key not in deleted_keys and matches(certificate)
        ]

    async def _build_impact(
        self,
        kind: str,
        name: str,
        certificates: Sequence[Certificate],
        references: Sequence[str],
        effect: str,
        *,
        is_update: bool = False,
    ) -> Impact:
        now = self._deps.clock.now()
        dependents: list[Dependent] = []
        async for certificate in CooperativeIterator(certificates):
            holders = await self._impact.list_holders(certificate)
            dependents += (holder.to_dependent(effect, holder.get_earliest_expiry(now)) for holder in holders)
        impact = self._impact.summarize(kind, name, dependents)
        relation = "no longer covered by" if is_update else "renewed with"
        summary = "No certificate is affected." if is_update else f"No certificate is renewed with '{name}'."
        if certificates:
            summary = f"Certificates that are {relation} '{name}': {_format_keys(certificates)}."
        return replace(
            impact,
            in_use=bool(certificates or references),
            summary=f"{impact.summary} {summary}" if dependents else summary,
            warnings=[f"{describe_references(name, references)}."] if references else [],
        )


def _covers(credentials: DnsCredentials, name: str) -> bool:
    return any(is_within_zone(name, zone) for zone in credentials.zones)


def _format_keys(certificates: Sequence[Certificate]) -> str:
    return format_truncated_name_list([certificate.key for certificate in certificates])
