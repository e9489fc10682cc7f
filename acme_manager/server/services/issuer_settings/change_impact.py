"""Predicts what stops working if an issuer or a set of DNS credentials is deleted or edited."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from operator import attrgetter
from typing import NamedTuple

import attrs
import trio
from msgspec.structs import replace

from acme_manager.common.config.model import Config, DnsCredentials, IssuerConfig
from acme_manager.common.config.stored_dns_credentials import DnsCredentialsUpdateParams
from acme_manager.common.errors import Unavailable
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.relations import Relation
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.versions.model import TRUST_FLAWS
from acme_manager.server.dns.challenge import split_challenge_type_and_provider
from acme_manager.server.services.certificate_store.versions import CertificateVersionStore
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.impact.effects import BLOCKING_SETTINGS
from acme_manager.server.services.impact.losses import CertificateLoss
from acme_manager.server.services.impact.model import (
    AffectedRecords,
    Dependent,
    Impact,
    ImpactAction,
    build_missing_impact,
)
from acme_manager.server.services.impact.version_check import VersionChecker
from acme_manager.server.services.issuers.ca_identity import identify_ca
from acme_manager.server.services.issuers.dns_status import DnsStatusRecords
from acme_manager.server.services.issuers.renewal_risks import RenewalComparison, RenewalRisk
from acme_manager.server.services.issuers.shared_roots import may_sign_clients
from acme_manager.server.services.runtime.dependencies import NodeDeps

_MAX_LISTED_REASONS = 5
_VERSION_SEARCH_TIMEOUT_SECONDS = 3.0
_MAX_CONCURRENT_READS = 8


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
    return f"{BLOCKING_SETTINGS.text.format(name=name)} {format_truncated_name_list(references)}"


class DnsCredentialsImpact(NamedTuple):
    """The impact of a change, and the `losses` to record once the change is saved, by certificate key."""

    impact: Impact
    losses: Mapping[str, CertificateLoss]


@attrs.frozen(eq=False, repr=False)
class SettingsImpactAnalyzer:
    """Finds the renewals that a change of an entry puts at risk, and their holders. Raises StillStarting."""

    _deps: NodeDeps
    _impact: ImpactAnalyzer
    _dns_status: DnsStatusRecords
    _version_checker: VersionChecker
    _versions: CertificateVersionStore

    async def analyze_issuer(self, name: str, deleted_keys: Collection[str] = ()) -> Impact:
        """Return the impact of deleting an issuer, after the certificates with `deleted_keys`."""
        settings = self._deps.settings
        if name not in settings.issuers:
            return build_missing_impact("issuer", name)
        remaining = {other: issuer for other, issuer in settings.issuers.items() if other != name}
        risks = await self._find_risks(attrs.evolve(settings.config, issuers=remaining), deleted_keys, issuer=name)
        records = await self._impact.list_affected_records(
            ObjectKind.ISSUER, [name], ImpactAction.DELETE, deleted_keys=deleted_keys
        )
        impact = await self._build_impact("issuer", name, risks, "renewed with", records)
        warnings = [*impact.warnings, *await self._describe_earlier_versions(name)]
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
        return replace(impact, warnings=warnings)

    async def analyze_issuer_update(
        self, updated: IssuerConfig, planned_credentials: Collection[DnsCredentials] = ()
    ) -> Impact:
        """Return the impact of an issuer's new settings, once the planned DNS credentials are saved."""
        config = self._deps.settings.config
        if updated.name not in config.issuers:
            return build_missing_impact("issuer", updated.name)
        changed = attrs.evolve(
            config,
            issuers={**config.issuers, updated.name: updated},
            dns_credentials={**config.dns_credentials, **{entry.name: entry for entry in planned_credentials}},
        )
        is_unchanged = updated == config.issuers[updated.name]
        risks = [] if is_unchanged else await self._find_risks(changed, issuer=updated.name)
        impact = await self._build_impact("issuer", updated.name, risks, "affected by the change of")
        if identify_ca(updated) == identify_ca(config.issuers[updated.name]):
            return impact
        renewed = await self._list_renewed_by(updated.name)
        affected = await self._version_checker.preview_renewals(renewed, updated, TRUST_FLAWS)
        if not affected:
            return impact
        warnings = [f"{reason}: {_format_labels(certificates)}." for reason, certificates in affected.items()]
        summary = impact.summary if risks else "No renewal is expected to fail."
        return replace(impact, summary=summary, warnings=[*warnings, *impact.warnings])

    async def analyze_dns_credentials(
        self, name: str, deleted_keys: Collection[str] = (), deleted_credentials: Collection[str] = ()
    ) -> DnsCredentialsImpact:
        """Return the impact of deleting a set of DNS credentials, after the certificates with `deleted_keys`.

        `deleted_credentials` are deleted at the same time, and therefore can't replace these credentials.
        """
        config = self._deps.settings.config
        if name not in config.dns_credentials:
            return DnsCredentialsImpact(build_missing_impact("DNS credentials", name), {})
        deleted = {name, *deleted_credentials}
        remaining = {other: entry for other, entry in config.dns_credentials.items() if other not in deleted}
        risks = await self._find_risks(attrs.evolve(config, dns_credentials=remaining), deleted_keys)
        records = await self._impact.list_affected_records(ObjectKind.DNS_CREDENTIALS, [name], ImpactAction.DELETE)
        result = await self._build_credentials_impact(name, risks, "renewed with", records)
        summary = f"{result.impact.summary} A deletion cancels running orders that use the credentials."
        return DnsCredentialsImpact(replace(result.impact, summary=summary), result.losses)

    async def analyze_dns_credentials_updates(
        self, updates: Sequence[DnsCredentialsUpdateParams]
    ) -> list[DnsCredentialsImpact]:
        """Return the impact of each update of zones and owners, if all updates are saved."""
        config = self._deps.settings.config
        updated = dict(config.dns_credentials)
        for update in updates:
            if update.id in updated:
                updated[update.id] = attrs.evolve(updated[update.id], zones=update.zones, owners=update.owners)
        is_unchanged = updated == config.dns_credentials
        risks = [] if is_unchanged else await self._find_risks(attrs.evolve(config, dns_credentials=updated))
        return [
            await self._build_credentials_impact(update.id, risks, "no longer covered by")
            if update.id in updated
            else DnsCredentialsImpact(build_missing_impact("DNS credentials", update.id), {})
            for update in updates
        ]

    async def analyze_new_issuer(self, issuer: IssuerConfig) -> Impact | None:
        """Return the impact of a new issuer whose clients existing services would admit; None for any other issuer.

        All issuers of a PKI engine share its roots. A service without an agent shows only in its clients' certificates.
        """
        issuers = self._deps.settings.issuers
        ca = identify_ca(issuer)
        if issuer.name in issuers or not may_sign_clients(ca):
            return None
        self._deps.state.require_loaded()
        references = self._deps.references
        used_names = []
        host_names = set[str]()
        for name, other in sorted(issuers.items()):
            other_ca = identify_ca(other)
            if other_ca.authority == ca.authority and may_sign_clients(other_ca):
                host_keys = await references.find_keys(Relation.HOST_INSTALLS_CRLS_OF_ISSUER, name)
                host_names.update(key.partition("/")[2] for key in host_keys)
                if host_keys or await references.find_keys(Relation.CERTIFICATE_SIGNED_BY_ISSUER, name):
                    used_names.append(name)
        if not used_names:
            return None
        summary = (
            f"Every service that admits the clients of {format_truncated_name_list(used_names)} would also admit the "
            f"clients of '{issuer.name}', because these issuers share a root."
        )
        if host_names:
            summary += f" These hosts trust that root: {format_truncated_name_list(sorted(host_names))}."
        return Impact(kind="issuer", id=issuer.name, in_use=True, summary=summary, needs_confirmation=True)

    async def describe_takeovers(self, issuer_names: Collection[str]) -> dict[str, str]:
        """Return a warning for each new issuer that would renew the certificates of a deleted issuer, by name."""
        new_names = set(issuer_names).difference(self._deps.settings.config.issuers)
        certificates_by_issuer = {name: await self._list_renewed_by(name) for name in sorted(new_names)}
        return {
            name: f"'{name}' will renew the certificates of an earlier issuer with this name: "
            f"{_format_labels(adopted)}. "
            "The server can't test whether the CA and the role are the same. If not, clients may reject the renewals."
            for name, adopted in certificates_by_issuer.items()
            if adopted
        }

    async def _find_risks(
        self, changed: Config, deleted_keys: Collection[str] = (), *, issuer: str = ""
    ) -> list[RenewalRisk]:
        """Compare the renewals of all certificates, or of one issuer, under the current and the changed settings."""
        state = self._deps.state
        state.require_loaded()
        monitor = self._deps.renewability
        comparison = RenewalComparison(
            monitor=monitor,
            dns_status=self._dns_status,
            before=monitor.build_rule(self._deps.settings.config),
            after=monitor.build_rule(changed),
        )
        risks = []
        certificates = await self._list_renewed_by(issuer) if issuer else state.certificates.records()
        async for certificate in CooperativeIterator(certificates):
            if certificate.key not in deleted_keys:
                risk = await comparison.find_risk(certificate, state.get_renewal_issuer(certificate))
                if risk is not None:
                    risks.append(risk)
        return risks

    async def _describe_earlier_versions(self, issuer: str) -> list[str]:
        """Return warnings about an issuer's valid versions of certificates that now have another issuer."""
        versions = self._versions
        candidates = [  # only storage has the issuers of earlier versions
            certificate
            async for certificate in self._deps.state.certificates.iter_records_cooperatively()
            if certificate.others and certificate.actual_issuer != issuer
        ]
        candidates.sort(key=lambda certificate: certificate.issuer != issuer)  # moved certificates first
        affected = []

        async def check_versions(certificate: Certificate) -> None:
            for current in await versions.read_newest(certificate.id):
                earlier = versions.list_other_valid_certificates(current, certificate.id)
                if any(version.info.issuer == issuer for version in earlier):
                    affected.append(certificate)

        warnings = ["The search for valid earlier versions, whose revocation needs the issuer, is incomplete."]
        with trio.move_on_after(_VERSION_SEARCH_TIMEOUT_SECONDS), suppress(Unavailable):
            await map_concurrently(check_versions, candidates, max_concurrency=_MAX_CONCURRENT_READS)
            warnings = []
        if affected:
            warnings.append(
                "These certificates have valid earlier versions, which can't be revoked without the issuer: "
                f"{_format_labels(affected)}."
            )
        return warnings

    async def _list_renewed_by(self, issuer: str) -> list[Certificate]:
        state = self._deps.state
        state.require_loaded()
        references = self._deps.references
        if await references.find_keys(Relation.OPERATION_MOVES_TO_ISSUER, issuer):  # a move can select any certificate
            candidates = state.certificates.records()
        else:
            candidates = await references.find_records(
                Relation.CERTIFICATE_RENEWED_BY_ISSUER, issuer, state.certificates
            )
        return [
            certificate
            async for certificate in CooperativeIterator(candidates)
            if state.get_renewal_issuer(certificate) == issuer
        ]

    async def _build_credentials_impact(
        self, name: str, all_risks: Sequence[RenewalRisk], relation: str, records: Sequence[AffectedRecords] = ()
    ) -> DnsCredentialsImpact:
        risks = [risk async for risk in CooperativeIterator(all_risks) if name in risk.lost_names]
        now = self._deps.clock.now()
        losses = {
            risk.certificate.key: CertificateLoss(
                at=now, serial=risk.certificate.serial, names=tuple(risk.lost_names[name]), credentials=name
            )
            async for risk in CooperativeIterator(sorted(risks, key=attrgetter("is_certain")))
        }
        impact = await self._build_impact("DNS credentials", name, risks, relation, records)
        return DnsCredentialsImpact(impact, losses)

    async def _build_impact(
        self, kind: str, name: str, risks: Sequence[RenewalRisk], relation: str, records: Sequence[AffectedRecords] = ()
    ) -> Impact:
        now = self._deps.clock.now()
        dependents: list[Dependent] = []
        certificates_by_effect: dict[str, list[Certificate]] = {}
        async for risk in CooperativeIterator(sorted(risks, key=attrgetter("is_certain"), reverse=True)):
            effect = f"The renewal {'will' if risk.is_certain else 'may'} fail, because {risk.reason}."
            certificates_by_effect.setdefault(effect, []).append(risk.certificate)
            holders = await self._impact.list_holders(risk.certificate)
            dependents += (holder.to_dependent(effect, holder.get_earliest_expiry(now)) for holder in holders)
        summary = "No renewal is affected."
        if risks:
            labels = _format_labels([risk.certificate for risk in risks])
            summary = f"Certificates that are {relation} '{name}': {labels}."
        affected = [AffectedRecords(summary, counts_as_use=bool(risks), is_summary=True), *records]
        for effect, certificates in islice(certificates_by_effect.items(), _MAX_LISTED_REASONS):
            affected.append(AffectedRecords(f"{_format_labels(certificates)}: {effect}", counts_as_use=True))
        return self._impact.summarize(kind, name, dependents, records=affected)


def _format_labels(certificates: Sequence[Certificate]) -> str:
    return format_truncated_name_list((shorten_id(certificate.key) for certificate in certificates), len(certificates))
