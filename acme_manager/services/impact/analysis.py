"""Predicts what an action on certificates or tokens does to the hosts and clients that depend on them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from datetime import datetime

import attrs
from msgspec.structs import asdict, replace

from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.token import Token, has_token_expired
from acme_manager.domain.bulk_operations.operation import normalize_serial
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.hosts.verification import is_name_covered
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import format_utc_time, from_unix_milliseconds
from acme_manager.domain.versions.model import FlawKind, Verdict
from acme_manager.ports.acme_clients import AcmeClientQueries
from acme_manager.services.activity.fetches import CertificateFetchLog
from acme_manager.services.activity.host_report_record import HostReport
from acme_manager.services.activity.host_reports import HostReportRegistry
from acme_manager.services.impact.holders import Holder, HolderFinder, build_acme_client_holder
from acme_manager.services.impact.model import (
    Dependent,
    DependentKind,
    Impact,
    ImpactAction,
    build_impact,
    build_missing_impact,
)
from acme_manager.services.impact.side_effects import SideEffectFinder
from acme_manager.services.impact.version_check import VersionChecker
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.util.concurrency import CooperativeIterator

_REORDER_EFFECTS = {
    DependentKind.HOST: "The agent will request a new certificate while its token is valid.",
    DependentKind.ACME_CLIENT: "The client orders a new certificate at its next renewal.",
}
_DELETION_EFFECTS = {
    DependentKind.HOST: "The agent keeps the installed files, and requests no new certificate.",
    DependentKind.API_CLIENT: "Downloads fail, and the downloaded certificate is not renewed.",
    DependentKind.ENDPOINT: "The served certificate expires, unless another certificate is deployed to the endpoint.",
}
_NEW_KEY_ORDER_EFFECT = "The agent will request a new certificate, with a new key, while its token is valid."
_REVOCATION_EFFECT = "It keeps the revoked certificate, which peers refuse if they check revocation."
_ENDPOINT_REVOCATION_EFFECT = "The endpoint serves the revoked certificate until a new certificate is deployed there."
_REPLACEMENT_EFFECT = "The agent installs the new certificate."
_RETIREMENT_EFFECT = "Hosts refuse its certificate once they have removed the root."
_LOST_ACCESS_EFFECTS = {
    DependentKind.HOST: "The host gets no renewed certificate until it has a valid token.",
    DependentKind.ACME_CLIENT: "The client can't renew until it registers again.",
    DependentKind.API_CLIENT: "Its requests fail until it has a valid token.",
}

VersionFilter = Callable[[str], bool]  # selects versions of a certificate by their serial numbers


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ImpactAnalyzer:
    """Answers what stops working after an action. Read-only, and works on every node. Callers check access."""

    deps: NodeDeps
    holders: HolderFinder
    reports: HostReportRegistry
    fetches: CertificateFetchLog
    acme_clients: AcmeClientQueries
    side_effects: SideEffectFinder
    version_checker: VersionChecker

    async def analyze_certificate(
        self, certificate: Certificate, action: ImpactAction, access: CertificateAccessFilter
    ) -> Impact:
        """Return the impact of an action on a certificate. `REPLACE` replaces the key, and revokes all versions."""
        (impact,) = await self.analyze_certificates([certificate], action, access)
        return impact

    async def analyze_certificates(
        self, certificates: Sequence[Certificate], action: ImpactAction, access: CertificateAccessFilter
    ) -> list[Impact]:
        """Return the impact on each certificate. Warnings name only the other certificates that `access` covers."""
        warning_lists: list[list[str]] = [[] for _ in certificates]
        if certificates and action is not ImpactAction.DELETE:
            groups = [[certificate] for certificate in certificates]
            warning_lists = await self.side_effects.describe_revocation(groups, access)
        impacts = []
        for certificate, warnings in zip(certificates, warning_lists, strict=True):
            if action is ImpactAction.REPLACE:
                warnings.extend(await self.side_effects.describe_key_replacement([certificate]))
            impact = self.summarize("certificate", certificate.key, await self.list_dependents(certificate, action))
            impacts.append(replace(impact, serial=certificate.serial, warnings=warnings))
        return impacts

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
        return [holder.to_dependent(effect, now) for holder in holders]

    async def list_holders_of_names(self, certificate: Certificate, names: Collection[str]) -> list[Holder]:
        """Return the holders that may need any of these names: all but the endpoints for the other names."""
        if not names:
            return []
        all_names = collect_certificate_names(certificate.domain, certificate.san)
        return [
            holder
            for holder in await self.list_holders(certificate)
            if holder.requested_name in names or not is_name_covered(all_names, holder.requested_name)
        ]

    def summarize(
        self, kind: str, object_id: str, dependents: Iterable[Dependent], *, tokens: Sequence[str] = ()
    ) -> Impact:
        """Return the impact on these dependents."""
        missing_evidence = self._describe_missing_evidence(kind, object_id, tokens)
        return build_impact(
            kind, object_id, dependents, self.deps.clock.now(), tokens=tokens, missing_evidence=missing_evidence
        )

    def _describe_missing_evidence(self, kind: str, object_id: str, token_ids: Sequence[str]) -> str:
        if not self.reports.collection.is_complete:
            return "some host reports could not be read from storage"
        if not self.holders.endpoints.is_complete:
            return "some monitored endpoints could not be read from storage"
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

    async def list_dependents(self, certificate: Certificate, action: ImpactAction) -> list[Dependent]:
        """Return the hosts and clients that an action on a certificate affects."""
        if action is ImpactAction.REVOKE_EARLIER:
            current_serial = normalize_serial(certificate.serial)
            return await self.list_version_dependents(certificate, lambda serial: serial != current_serial, action)
        now = self.deps.clock.now()
        holders = CooperativeIterator(await self.list_holders(certificate))
        return [_predict_effect(holder, action, now) async for holder in holders]

    async def list_version_dependents(
        self, certificate: Certificate, is_affected: VersionFilter, action: ImpactAction
    ) -> list[Dependent]:
        """Return the holders of unexpired versions that become invalid, through a revocation or a retired root."""
        now = self.deps.clock.now()
        effect = _RETIREMENT_EFFECT if action is ImpactAction.RETIRE else _REVOCATION_EFFECT
        return [
            holder.to_dependent(effect, now)
            for holder in await self.list_holders(certificate)
            if any(
                is_affected(serial) and (expiry is None or expiry > now) for serial, expiry in holder.versions.items()
            )
        ]

    async def find_held_serials(self, certificate: Certificate) -> set[str]:
        """Return the serial numbers of the versions of a certificate that hosts and clients have."""
        return {serial for holder in await self.list_holders(certificate) for serial in holder.versions}

    async def list_holders(self, certificate: Certificate) -> list[Holder]:
        """Return the hosts and clients that have any version of a certificate."""
        holders = self.holders.iter_holders(certificate, self.deps.clock.now())
        return [holder async for holder in CooperativeIterator(holders)]

    async def analyze_tokens(self, tokens: Sequence[Token], action: ImpactAction) -> list[Impact]:
        """Return the impact on each token. `REPLACE` gives a token a new secret, which its ACME accounts survive."""
        dependents = await self._list_token_dependents(tokens, action)
        return [self._combine("token", token.id, [token], dependents) async for token in CooperativeIterator(tokens)]

    async def analyze_team_deletions(self, owners: Sequence[str]) -> list[Impact]:
        """Return the impact of deleting each team together with its tokens."""
        tokens_by_owner: dict[str, list[Token]] = {owner: [] for owner in owners}
        async for token in self.deps.state.tokens.iter_records_cooperatively():
            if token.username in tokens_by_owner:
                tokens_by_owner[token.username].append(token)
        all_tokens = [token for tokens in tokens_by_owner.values() for token in tokens]
        dependents = await self._list_token_dependents(all_tokens, ImpactAction.REVOKE)
        return [self._combine("team", owner, tokens_by_owner[owner], dependents) for owner in owners]

    async def analyze_revocation_of_tokens(self, kind: str, object_id: str, tokens: Sequence[Token]) -> Impact:
        """Return the combined impact of revoking the tokens of one object, such as a host."""
        return self._combine(kind, object_id, tokens, await self._list_token_dependents(tokens, ImpactAction.REVOKE))

    def _combine(
        self, kind: str, object_id: str, tokens: Sequence[Token], dependents_by_token: Mapping[str, list[Dependent]]
    ) -> Impact:
        dependents = {dependent for token in tokens for dependent in dependents_by_token[token.id]}
        token_ids = sorted(token.id for token in tokens)
        return self.summarize(kind, object_id, dependents, tokens=token_ids)

    async def _list_token_dependents(
        self, tokens: Sequence[Token], action: ImpactAction
    ) -> Mapping[str, list[Dependent]]:
        """Return the dependents by token ID, with one pass over hosts and certificates. Expired tokens have none."""
        now = self.deps.clock.now()
        valid_tokens = {
            token.id: token async for token in CooperativeIterator(tokens) if not has_token_expired(token, now)
        }
        dependents = defaultdict[str, list[Dependent]](list)
        endpoint_counts = await self.holders.endpoints.count_by_agent() if valid_tokens else {}
        async for host in CooperativeIterator(list(self.reports.all_reports().values())):
            for token_id in valid_tokens.keys() & host.senders:
                if valid_tokens[token_id].username == host.owner:
                    endpoint_count = endpoint_counts.get((host.owner, host.report.host), 0)
                    dependents[token_id].append(self._predict_loss_of_token(host, endpoint_count, now))
        async for token_id, dependent in self._iter_acme_dependents(valid_tokens, now):
            if action is not ImpactAction.REPLACE:
                dependents[token_id].append(dependent)
        async for token in CooperativeIterator(valid_tokens.values()):
            last_use = self.fetches.last_token_use(token.id)
            has_acme_accounts = bool(self.acme_clients.get_account_ids_for_token(token.id))
            if last_use is not None and not dependents[token.id] and not has_acme_accounts:
                dependents[token.id].append(_build_api_client_dependent(token, last_use, now))
        return dependents

    def _predict_loss_of_token(self, host: HostReport, endpoint_count: int, now: datetime) -> Dependent:
        """Return a host with the certificate that expires first on the host."""
        effect = _LOST_ACCESS_EFFECTS[DependentKind.HOST]
        if endpoint_count:
            effect += f" The host stops checking its monitored endpoints ({endpoint_count})."
        holders = []
        for installed in host.report.certificates:
            certificate = self.deps.state.certificates.get(installed.build_certificate_key(host.owner))
            if certificate is not None:
                holders.append(self.holders.build_host_holder(host, installed, certificate, now))
        if holders:
            first_to_fail = min(holders, key=lambda holder: holder.get_earliest_expiry(now))
            other_keys = [holder.certificate.key for holder in holders if holder is not first_to_fail]
            if other_keys:
                effect += f" It also has {format_truncated_name_list(other_keys)}."
            return first_to_fail.to_dependent(effect, first_to_fail.get_earliest_expiry(now))
        return Dependent(
            kind=DependentKind.HOST,
            owner=host.owner,
            name=host.report.host,
            last_seen=from_unix_milliseconds(host.at),
            effect=effect,
            outage_at=None,
        )

    async def _iter_acme_dependents(
        self, token_ids: Collection[str], now: datetime
    ) -> AsyncIterator[tuple[str, Dependent]]:
        """Yield each ACME client that is bound to one of the tokens, once for each of its certificates."""
        token_id_by_account = {
            account: token_id
            for token_id in token_ids
            for account in self.acme_clients.get_account_ids_for_token(token_id)
        }
        if not token_id_by_account:
            return
        async for certificate in self.deps.state.certificates.iter_records_cooperatively():
            if certificate.acme_account in token_id_by_account:
                holder = build_acme_client_holder(certificate, now)
                dependent = holder.to_dependent(
                    _LOST_ACCESS_EFFECTS[DependentKind.ACME_CLIENT], holder.get_earliest_expiry(now)
                )
                yield token_id_by_account[certificate.acme_account], dependent


def describe_flaws(verdict: Verdict) -> list[str]:
    """Return the warnings of an impact. Its dependents have the lost names."""
    reasons = verdict.list_reasons(set(FlawKind) - {FlawKind.NAME_IN_USE})
    return [f"{reason[:1].upper()}{reason[1:]}." for reason in reasons]


def _predict_effect(holder: Holder, action: ImpactAction, now: datetime) -> Dependent:
    """Return what deleting, revoking or replacing a certificate does to one of its holders."""
    if action is ImpactAction.DELETE:
        if holder.orders_again:
            return holder.to_dependent(_REORDER_EFFECTS[holder.kind], None)
        return holder.to_dependent(_DELETION_EFFECTS[holder.kind], holder.get_earliest_expiry(now))
    if holder.kind is DependentKind.ENDPOINT:
        return holder.to_dependent(_ENDPOINT_REVOCATION_EFFECT, now)
    agent_orders_again = holder.kind is DependentKind.HOST and holder.orders_again
    if action is ImpactAction.REVOKE and agent_orders_again:
        return holder.to_dependent(_NEW_KEY_ORDER_EFFECT, None)
    if action is ImpactAction.REPLACE and holder.installs_new_versions:
        return holder.to_dependent(_REPLACEMENT_EFFECT, None)
    return holder.to_dependent(_REVOCATION_EFFECT, now)


def _build_api_client_dependent(token: Token, last_use: datetime, now: datetime) -> Dependent:
    return Dependent(
        kind=DependentKind.API_CLIENT,
        owner=token.username,
        name=f"{token.token_name or token.purpose or token.id}, last used on {last_use:%Y-%m-%d}",
        last_seen=last_use,
        effect=_LOST_ACCESS_EFFECTS[DependentKind.API_CLIENT],
        outage_at=now,
    )
