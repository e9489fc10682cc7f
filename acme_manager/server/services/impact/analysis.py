"""Predicts what an action on certificates or tokens does to the hosts and clients that depend on them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from datetime import datetime

import attrs
from msgspec.structs import asdict, replace

from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import CertificateAccessFilter, OwnerData
from acme_manager.domain.access.token import Token, has_token_expired, is_token_short_lived
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.deployments.deployment import UNKNOWN_SERIAL
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.relations import CERTIFICATE_REFERENCES, Relation
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import format_utc_time
from acme_manager.domain.versions.model import FlawKind, Verdict
from acme_manager.server.services.activity.fetches import CertificateFetchLog
from acme_manager.server.services.deployments.downloads import DownloadedCopies
from acme_manager.server.services.hosts.access.inspector import LockOutPlan
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.impact.effects import (
    EFFECTS,
    REVOKED_UNTIL_NEXT_RUN,
    REVOKED_WITHOUT_TOKEN,
    WAITS_FOR_CLONES,
    Notice,
    get_outages,
)
from acme_manager.server.services.impact.holders import Holder, HolderFinder
from acme_manager.server.services.impact.model import (
    AffectedRecords,
    Dependent,
    DependentKind,
    Impact,
    ImpactAction,
    PossibleDependent,
    ReplacedDependent,
    VersionUsage,
    build_impact,
    build_missing_impact,
)
from acme_manager.server.services.impact.side_effects import SideEffectFinder
from acme_manager.server.services.impact.token_dependents import TokenDependentFinder
from acme_manager.server.services.impact.version_check import VersionChecker
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.runtime.dependencies import NodeDeps

_IF_NAME_IS_USED = "The outage occurs only if clients get this certificate for a removed name."

VersionFilter = Callable[[str], bool]  # selects versions of a certificate by their serial numbers


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ImpactAnalyzer:
    """Answers what stops working after an action. Read-only, and works on every node. Callers check access."""

    deps: NodeDeps
    holders: HolderFinder
    token_dependents: TokenDependentFinder
    fetches: CertificateFetchLog
    side_effects: SideEffectFinder
    version_checker: VersionChecker
    reports: HostReportRegistry
    downloads: DownloadedCopies
    revocations: RevocationService

    async def analyze_certificate(
        self, certificate: Certificate, action: ImpactAction, access: CertificateAccessFilter
    ) -> Impact:
        """Return the impact of an action on a certificate. `REPLACE` replaces the key, and revokes all versions."""
        (impact,) = await self.analyze_certificates([certificate], action, access)
        return impact

    async def analyze_certificates(
        self,
        certificates: Sequence[Certificate],
        action: ImpactAction,
        access: CertificateAccessFilter,
        revoked_token_ids: AbstractSet[str] = frozenset(),
    ) -> list[Impact]:
        """Return the impact on each certificate. Warnings name only the other certificates that `access` covers."""
        warning_lists: list[list[str]] = [[] for _ in certificates]
        if certificates and action not in {ImpactAction.DELETE, ImpactAction.RENAME, ImpactAction.TRANSFER}:
            groups = [[certificate] for certificate in certificates]
            warning_lists = await self.side_effects.describe_revocation(groups, access)
        impacts = []
        for certificate, warnings in zip(certificates, warning_lists, strict=True):
            if action is ImpactAction.REPLACE:
                warnings.extend(await self.side_effects.describe_key_replacement([certificate]))
            waits_for_clones = action is ImpactAction.REPLACE and self.side_effects.is_host_key_cloned(certificate)
            dependents = await self.list_dependents(
                certificate, action, revoked_token_ids, waits_for_clones=waits_for_clones
            )
            records = await self.list_affected_records(
                ObjectKind.CERTIFICATE, [certificate.key], action, has_names=access.covers(OwnerData(certificate.owner))
            )
            if action is ImpactAction.RENAME:
                records += await self.describe_unharmed_holders(certificate, dependents)
            impact = self.summarize("certificate", certificate.key, dependents, records=records)
            impacts.append(replace(impact, serial=certificate.serial, warnings=[*warnings, *impact.warnings]))
        return impacts

    async def describe_unharmed_holders(
        self, certificate: Certificate, dependents: Sequence[Dependent]
    ) -> list[AffectedRecords]:
        """Return the summary for a change that affects none of a certificate's hosts and clients, if there are any."""
        holders = [] if dependents else await self.list_holders(certificate)
        names = sorted({holder.name for holder in holders if holder.kind is not DependentKind.ENDPOINT})
        if not names:
            return []
        sentence = f"The change causes no outage for {format_truncated_name_list(names)}."
        return [AffectedRecords(sentence, counts_as_use=False, is_summary=True)]

    async def analyze_transfer(self, certificates: Sequence[Certificate]) -> Impact:
        """Return the combined impact of transferring certificates to another owner."""
        dependents: list[Dependent] = []
        keys = []
        async for certificate in CooperativeIterator(certificates):
            dependents += await self.list_dependents(certificate, ImpactAction.TRANSFER)
            keys.append(certificate.key)
        records = await self.list_affected_records(ObjectKind.CERTIFICATE, keys, ImpactAction.TRANSFER)
        return self.summarize("operation", ImpactAction.TRANSFER, dependents, records=records)

    async def analyze_revocation_after_deletion(self, certificate_id: CertificateId) -> Impact:
        """Return the impact of revoking a certificate that the server no longer has, but hosts may still serve."""
        dependents = await self.list_dependents(Certificate(**asdict(certificate_id)), ImpactAction.REVOKE)
        impact = self.summarize("certificate", certificate_id.key, dependents)
        return replace(impact, exists=False) if impact.in_use else build_missing_impact("certificate", impact.id)

    async def analyze_verdict(self, certificate: Certificate, verdict: Verdict) -> Impact:
        """Return the impact of replacing a certificate's current version with a candidate that has these flaws."""
        impact = self.summarize("certificate", certificate.key, await self.list_flaw_dependents(certificate, verdict))
        return replace(impact, serial=certificate.serial, warnings=describe_flaws(verdict))

    async def list_flaw_dependents(self, certificate: Certificate, verdict: Verdict) -> list[Dependent]:
        """Return the holders that the flaws of a candidate affect."""
        effect = f"The new certificate is not valid for {format_truncated_name_list(verdict.lost_names)}."
        if all(flaw.names for flaw in verdict.flaws):
            holders = await self.list_holders_of_names(certificate, set(verdict.lost_names))
        else:
            holders = await self.list_holders(certificate)
        if not verdict.lost_names:
            effect = "Its peers may reject the new certificate."
        now = self.deps.clock.now()
        loses_only_names = bool(verdict.lost_names) and all(flaw.names for flaw in verdict.flaws)
        dependents = []
        for holder in holders:
            dependent = holder.to_dependent(effect, holder.get_earliest_expiry(now) if holder.is_manual_copy else now)
            if loses_only_names and holder.requested_name not in verdict.lost_names:
                dependent = replace(PossibleDependent(**asdict(dependent)), effect=f"{effect} {_IF_NAME_IS_USED}")
            elif all(flaw.kind is FlawKind.OTHER_CA for flaw in verdict.flaws):  # the peers may trust both CAs
                dependent = PossibleDependent(**asdict(dependent))
            dependents.append(dependent)
        return dependents

    async def list_holders_of_names(self, certificate: Certificate, names: Collection[str]) -> list[Holder]:
        """Return the holders that may need any of these names: all but the endpoints for the other names."""
        if not names:
            return []
        all_names = collect_certificate_names(certificate.domain, certificate.san)
        return [
            holder
            for holder in await self.list_holders(certificate)
            if holder.is_manual_copy
            or holder.requested_name in names
            or not is_name_covered(all_names, holder.requested_name)
        ]

    async def list_affected_records(
        self,
        kind: ObjectKind,
        names: Sequence[str],
        action: ImpactAction,
        *,
        deleted_keys: Collection[str] = (),
        has_names: bool = True,
    ) -> list[AffectedRecords]:
        """Return the notices about an action on objects, once the certificates with `deleted_keys` are gone.

        Without `has_names`, the records are only counted, because the caller may not see all of them.
        """
        references = self.deps.references
        affected = []
        for relation, by_action in EFFECTS[kind].items():
            notice = by_action[action]
            if not isinstance(notice, Notice):
                continue
            keys: list[str] = []
            async for name in CooperativeIterator(names):
                keys += await references.find_keys(relation, name)
            if deleted_keys and relation in CERTIFICATE_REFERENCES:
                keys = [key for key in keys if key not in deleted_keys]
            if keys:
                labels = (shorten_id(references.get_label(relation, key)) for key in keys)
                listing = format_truncated_name_list(labels, len(keys)) if has_names else f"{len(keys)} in total"
                affected.append(
                    AffectedRecords(f"{notice.text.format(name=names[0])} {listing}.", notice.counts_as_use)
                )
        return affected

    def summarize(
        self,
        kind: str,
        object_id: str,
        dependents: Iterable[Dependent],
        *,
        tokens: Sequence[str] = (),
        records: Sequence[AffectedRecords] = (),
    ) -> Impact:
        """Return the impact on these dependents and records."""
        missing_evidence = self._describe_missing_evidence(kind, object_id, tokens)
        now = self.deps.clock.now()
        return build_impact(
            kind, object_id, dependents, now, tokens=tokens, records=records, missing_evidence=missing_evidence
        )

    def _describe_missing_evidence(self, kind: str, object_id: str, token_ids: Sequence[str]) -> str:
        target_kind = ObjectKind.TOKEN if token_ids or kind == "token" else ObjectKind.CERTIFICATE
        incomplete = self.deps.references.list_incomplete_sources(EFFECTS[target_kind])
        if incomplete:
            return f"some records could not be read from storage ({', '.join(incomplete)})"
        token = self.deps.state.tokens.get(object_id) if kind == "token" else None
        if token is not None and has_token_expired(token, self.deps.clock.now()) and is_token_short_lived(token):
            return ""  # lost records of API clients don't matter, because these clients no longer count
        certificate = self.deps.state.certificates.get(object_id) if kind == "certificate" else None
        if certificate is not None and self.downloads.may_miss_scripts(certificate):
            return "the server records only the certificate's latest callers"
        gap_end = self._find_gap_end(kind, object_id, token_ids)
        return f"the records of API clients before {format_utc_time(gap_end)} are incomplete" if gap_end else ""

    def _find_gap_end(self, kind: str, object_id: str, token_ids: Sequence[str]) -> datetime | None:
        state = self.deps.state
        if kind == "token":
            return self.fetches.get_token_use_gap_end(state.tokens.get(object_id))
        if token_ids or kind == "team":
            ends = (self.fetches.get_token_use_gap_end(state.tokens.get(token_id)) for token_id in token_ids)
            return next(filter(None, ends), None)
        return self.fetches.get_download_gap_end(state.certificates.get(object_id) if kind == "certificate" else None)

    async def list_dependents(
        self,
        certificate: Certificate,
        action: ImpactAction,
        revoked_token_ids: AbstractSet[str] = frozenset(),
        *,
        waits_for_clones: bool = False,
    ) -> list[Dependent]:
        """Return the hosts and clients that an action affects. Hosts that also lose a token can't recover."""
        if action is ImpactAction.REVOKE_EARLIER:
            current_serial = certificate.serial_number
            return await self.list_version_dependents(certificate, lambda serial: serial != current_serial, action)
        now = self.deps.clock.now()
        can_follow = action is ImpactAction.RENAME
        holders = await self.holders.group_holders(certificate, now)
        dependents = []
        for relation, outage in get_outages(ObjectKind.CERTIFICATE, action).items():
            async for holder in CooperativeIterator(holders[relation]):
                if can_follow and holder.follows_rename:
                    continue
                gets_new_version = (
                    holder.installs_new_versions if action is ImpactAction.REPLACE else holder.orders_again
                )
                can_recover = gets_new_version and revoked_token_ids.isdisjoint(holder.token_ids)
                if outage.is_immediate and self._is_host_without_token(holder, revoked_token_ids):
                    dependents.append(holder.predict(REVOKED_WITHOUT_TOKEN, now))
                elif waits_for_clones and holder.kind is DependentKind.HOST:
                    dependents.append(holder.to_dependent(WAITS_FOR_CLONES, None))
                elif action is ImpactAction.REPLACE and can_recover and not holder.is_connected:
                    dependents.append(holder.predict(REVOKED_UNTIL_NEXT_RUN, now))
                elif action is ImpactAction.DELETE and self.holders.is_replaced_on_host(holder):
                    effect = outage.recovery if can_recover else outage.text
                    dependents.append(ReplacedDependent(**asdict(holder.to_dependent(effect, None))))
                else:
                    dependents.append(holder.predict(outage, now, can_recover=can_recover))
        return dependents

    def _is_host_without_token(self, holder: Holder, revoked_token_ids: AbstractSet[str]) -> bool:
        if holder.kind is not DependentKind.HOST or not holder.token_ids:
            return False
        return not any(
            self.deps.state.tokens.get(token_id) for token_id in holder.token_ids if token_id not in revoked_token_ids
        )

    async def list_version_dependents(
        self, certificate: Certificate, is_affected: VersionFilter, action: ImpactAction
    ) -> list[Dependent]:
        """Return the holders of unexpired versions that become invalid, through a revocation or a retired root."""
        now = self.deps.clock.now()
        holders = await self.holders.group_holders(certificate, now)
        return [
            holder.predict(outage, now)
            for relation, outage in get_outages(ObjectKind.CERTIFICATE, action).items()
            for holder in holders[relation]
            if any(
                is_affected(serial) and (expiry is None or expiry > now) for serial, expiry in holder.versions.items()
            )
        ]

    async def find_held_serials(self, certificate: Certificate) -> set[str]:
        """Return the serial numbers of the versions of a certificate that hosts and clients have."""
        return {serial for holder in await self.list_holders(certificate) for serial in holder.versions}

    async def find_version_usage(self, certificate_id: CertificateId) -> VersionUsage:
        """Return which stored versions of an existing or deleted certificate are in use."""
        certificate = self.deps.state.certificates.get(certificate_id.key) or Certificate(**asdict(certificate_id))
        missing_evidence = self._describe_missing_evidence("certificate", certificate.key, ())
        # Some agents report only a fingerprint, which only the stored version can resolve.
        identifiers = set(self.reports.identifiers_in_use(certificate_id))
        for holder in await self.list_holders(certificate):
            identifiers.update(holder.versions)
            if UNKNOWN_SERIAL in holder.versions and holder.kind is not DependentKind.HOST:
                missing_evidence = f"the version that {holder.name} has is unknown"
        return VersionUsage(frozenset(identifiers - {UNKNOWN_SERIAL}), missing_evidence)

    async def list_holders(self, certificate: Certificate) -> list[Holder]:
        """Return the hosts and clients that have any version of a certificate."""
        holders = await self.holders.group_holders(certificate, self.deps.clock.now())
        return [
            holder
            for relation in get_outages(ObjectKind.CERTIFICATE, ImpactAction.REVOKE)
            for holder in holders[relation]
        ]

    async def list_other_users(self, certificate: Certificate, host: HostReport) -> list[str]:
        """Return the names of the hosts and clients that share a certificate with a host.

        Monitored endpoints, and downloads with the host's tokens, don't count: both may be the host itself.
        """
        names = set()
        for holder in await self.list_holders(certificate):
            if holder.kind is DependentKind.HOST:
                is_other = holder.name != host.report.host
            else:
                is_other = holder.kind is not DependentKind.ENDPOINT and set(holder.token_ids).isdisjoint(host.senders)
            if is_other:
                names.add(holder.name)
        return sorted(names)

    async def analyze_tokens(
        self, tokens: Sequence[Token], action: ImpactAction, combined_with: Sequence[Impact] = ()
    ) -> list[Impact]:
        """Return the impact on each token. `REPLACE` gives a token a new secret, which ends its ACME accounts.

        The outages in `combined_with`, the impacts of the rest of the action, replace those of the same dependents.
        """
        outages = {
            dependent.key: dependent
            async for impact in CooperativeIterator(combined_with)
            for dependent in impact.dependents
            if dependent.outage_at
        }
        return [
            await self.analyze_loss_of_tokens("token", token.id, [token], action, known_outages=outages)
            async for token in CooperativeIterator(tokens)
        ]

    async def analyze_team_deletions(self, owners: Sequence[str]) -> list[Impact]:
        """Return the impact of deleting each team together with its tokens."""
        impacts = []
        async for owner in CooperativeIterator(owners):
            tokens = await self.deps.references.find_records(Relation.TOKEN_OF_TEAM, owner, self.deps.state.tokens)
            records = await self.list_affected_records(ObjectKind.TEAM, [owner], ImpactAction.DELETE)
            impacts.append(await self.analyze_loss_of_tokens("team", owner, tokens, records=records))
        return impacts

    async def analyze_lock_out(self, plan: LockOutPlan) -> Impact:
        """Return the impact of a lock-out on everything other than the host."""
        tokens = [used.token for used in plan.tokens]
        token_ids = sorted(token.id for token in tokens)
        dependents = await self.token_dependents.list_dependents(tokens, ImpactAction.REVOKE)
        async for used in CooperativeIterator(plan.certificates):
            action = ImpactAction.REPLACE if used.needs_key_replacement else ImpactAction.REVOKE
            dependents += await self.list_dependents(used.certificate, action, set(token_ids))
        host = plan.report.report.host
        others = [
            dependent for dependent in dependents if (dependent.kind, dependent.name) != (DependentKind.HOST, host)
        ]
        deleted_keys = [used.certificate.key for used in plan.certificates if not used.needs_key_replacement]
        records = await self.list_affected_records(ObjectKind.CERTIFICATE, deleted_keys, ImpactAction.REVOKE)
        records += await self.list_affected_records(ObjectKind.TOKEN, token_ids, ImpactAction.REVOKE)
        records += await self.list_affected_records(ObjectKind.HOST, [plan.report.key], ImpactAction.REVOKE)
        return self.summarize("host", host, others, tokens=token_ids, records=records)

    async def analyze_loss_of_tokens(
        self,
        kind: str,
        object_id: str,
        tokens: Sequence[Token],
        action: ImpactAction = ImpactAction.REVOKE,
        records: Sequence[AffectedRecords] = (),
        known_outages: Mapping[tuple[str, ...], Dependent] | None = None,
    ) -> Impact:
        """Return the combined impact of an action on the tokens of one object, such as a host."""
        token_ids = sorted(token.id for token in tokens)
        dependents = await self.token_dependents.list_dependents(tokens, action)
        if known_outages:
            dependents = [known_outages.get(dependent.key, dependent) for dependent in dependents]
        token_records = await self.list_affected_records(ObjectKind.TOKEN, token_ids, action)
        return self.summarize(kind, object_id, dependents, tokens=token_ids, records=[*records, *token_records])


def describe_flaws(verdict: Verdict) -> list[str]:
    """Return the warnings of an impact. Its dependents have the lost names."""
    reasons = verdict.list_reasons(set(FlawKind) - {FlawKind.NAME_IN_USE})
    return [f"{reason[:1].upper()}{reason[1:]}." for reason in reasons]
