"""Predicts which hosts and clients lose something when a certificate is edited, or a token is narrowed."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import timedelta

import attrs
import trio
from dns.rdatatype import AAAA, A
from msgspec.structs import replace

from acme_manager.common.errors import DnsFailed, InvalidRequest, Unavailable
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.bulk_operations.operation import get_key_type
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate, encode_quoted_text
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.keys import csrs_have_same_key, parse_csr
from acme_manager.domain.certificates.names import (
    Identifier,
    IdentifierType,
    collect_certificate_names,
    parse_identifier,
    parse_san_leniently,
)
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.domain.versions.model import Candidate, Verdict
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.impact.analysis import ImpactAnalyzer, describe_flaws
from acme_manager.server.services.impact.edit_harms import EditHarmFinder
from acme_manager.server.services.impact.holders import Holder, HolderFinder
from acme_manager.server.services.impact.losses import CertificateLoss, CertificateLosses, LossKind
from acme_manager.server.services.impact.model import Dependent, DependentKind, Impact, ImpactAction
from acme_manager.server.services.impact.name_uses import NameUseFinder
from acme_manager.server.services.impact.side_effects import SideEffectFinder
from acme_manager.server.services.impact.token_dependents import TokenDependentFinder
from acme_manager.server.services.impact.version_check import VersionChecker
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.runtime.dependencies import NodeDeps

_DNS_LOOKUP_TIMEOUT_SECONDS = 3.0  # for all names
_UNDO_WINDOW = timedelta(minutes=15)
_UNCOVERED_EDIT_EFFECT = "Its token doesn't allow the new names or issuer, so it gets no further version."
_LOST_KEY_EFFECT = "The server won't have the new private key, so that key can't be downloaded."
_NARROWED_ACCESS_EFFECT = "Its token no longer allows it to get the renewed certificate."


@attrs.frozen(kw_only=True, eq=False, repr=False)
class UpdateAnalyzer:
    """Finds the holders that an edit of a certificate or a token would harm."""

    _deps: NodeDeps
    _analyzer: ImpactAnalyzer
    _holders: HolderFinder
    _name_uses: NameUseFinder
    _edit_harms: EditHarmFinder
    _side_effects: SideEffectFinder
    _token_dependents: TokenDependentFinder
    _version_checker: VersionChecker
    _revocations: RevocationService

    async def analyze_certificate_update(  # noqa: PLR0913 one keyword for each edited setting
        self,
        certificate: Certificate,
        access: CertificateAccessFilter,
        *,
        caller_id: str,
        names: Sequence[str],
        issuer: str,
        key_type: str,
        csr: str,
        reuse_key: bool | None,
        revoke: RevocationReason | None,
        move_to: str = "",
    ) -> Impact:
        """Return the impact of reissuing a certificate. Raises InvalidRequest for an unreadable CSR.

        `key_type` is that of a key which the server generates. If `key_type` and `csr` are empty, the key is not
        edited. `revoke` is the reason for which the current certificate is revoked, if any. If `reuse_key` is None,
        that setting is not edited. If `issuer` is empty, the issuer is not edited.
        """
        is_new_issuer = bool(issuer) and (issuer != certificate.issuer or certificate.renewer is Renewer.PERSON)
        ordering_issuer = issuer if is_new_issuer else certificate.next_issuer
        verdict = self._check_edit(certificate, names, move_to or ordering_issuer, csr)
        dependents = await self._analyzer.list_flaw_dependents(certificate, verdict)
        warnings: list[str] = []
        if revoke is not None:
            dependents = dependents or await self._analyzer.list_dependents(certificate, ImpactAction.REPLACE)
            (warnings,) = await self._side_effects.describe_revocation([[certificate]], access)
        if revoke is RevocationReason.keyCompromise or _changes_key(certificate, key_type, csr):
            warnings += await self._side_effects.describe_key_replacement([certificate])
        elif certificate.reuse_key and reuse_key is False:
            warnings.append(
                f"Without 'reuse_key', the pinned key of {shorten_id(certificate.key)} is replaced when the "
                "certificate is reissued or renewed. TLSA records and key pins that name the old key then stop "
                "matching."
            )
        warnings += describe_flaws(verdict)
        edited = _apply_edit(certificate, names, issuer, csr).with_renewal_issuer(move_to or ordering_issuer)
        cut_off, receiving_hosts = await self._split_holders_by_access(certificate, edited, caller_id)
        cut_off_labels = {dependent.label for dependent in cut_off}
        if revoke is not None:
            cut_off = [replace(dependent, outage_at=self._deps.clock.now()) for dependent in cut_off]
        dependents = [dependent for dependent in dependents if dependent.label not in cut_off_labels] + cut_off
        warnings += _describe_gained_names(certificate, edited, receiving_hosts)
        records = await self._analyzer.describe_unharmed_holders(certificate, dependents)
        impact = self._analyzer.summarize("certificate", certificate.key, dependents, records=records)
        new_names = parse_san_leniently(",".join(names))
        losses = self._name_uses.list_losses(certificate, new_names, move_to or ordering_issuer, caller_id)
        lost_names = sorted({name for loss in losses for name in loss.names})
        harms = self._edit_harms.list_harms(certificate, edited, caller_id, revoke)
        return replace(
            impact,
            serial=certificate.serial,
            warnings=warnings,
            lost_names=lost_names,
            needs_confirmation=bool(lost_names or harms),
        )

    async def analyze_issuer_change(self, certificate: Certificate, issuer: str) -> Impact:
        """Return the impact of reissuing an otherwise unchanged certificate from another issuer."""
        verdict = self._check_edit(certificate, [certificate.domain, certificate.san], issuer)
        return await self._analyzer.analyze_verdict(certificate, verdict)

    async def analyze_finished_renewal(self, previous: Certificate, renewed: Certificate) -> Impact | None:
        """Return the impact of the names and the CA that a requested renewal has accepted, or None."""
        verdict = self._check_edit(previous, [renewed.domain, renewed.san], renewed.actual_issuer)
        return await self._analyzer.analyze_verdict(previous, verdict) if verdict.flaws else None

    async def report_dropped_names(
        self, previous: Certificate, names: Sequence[str], caller: Token, *, is_confirmed: bool, new_key: str
    ) -> Impact | None:
        """Return the impact of an accepted edit that drops names which a holder may need. Otherwise return None.

        An unconfirmed edit raises an alert if a script downloads the certificate, because nothing shows which names a
        script needs. There is no alert if that script is the caller and has the key, or if the edit only removes names
        that were just added or have left DNS. `new_key` is the certificate's key after the edit.

        Raises OutcomeUnknown if the alert can't be stored.
        """
        verdict = self._check_edit(previous, names)
        if not verdict.lost_names:
            return None
        affects_script = any(
            not client.is_manual_copy and not (previous.csr and caller.id in client.token_ids)
            for client in self._holders.iter_api_clients(previous)
        )
        if (
            affects_script
            and not is_confirmed
            and not await self._were_names_just_added(previous, verdict.lost_names)
            and not await self._have_names_left_dns(previous, verdict.lost_names)
        ):
            loss = CertificateLoss(at=self._deps.clock.now(), serial=previous.serial, names=tuple(verdict.lost_names))
            async with write_batch() as batch:
                await CertificateLosses(self._deps, LossKind.NAMES).record(batch, {new_key: loss})
        return await self._analyzer.analyze_verdict(previous, verdict)

    async def analyze_new_rights(self, token: Token, narrowed: Token) -> Impact:
        """Return the impact of giving a token other rights, on the holders that get certificates with that token."""
        now = self._deps.clock.now()
        dependents = [
            holder.to_dependent(_NARROWED_ACCESS_EFFECT, holder.get_earliest_expiry(now))
            async for holder in CooperativeIterator(await self._token_dependents.list_holders(token))
            if _can_get_renewal(holder, token) and not _can_get_renewal(holder, narrowed)
        ]
        return self._analyzer.summarize("token", token.id, dependents)

    async def _split_holders_by_access(
        self, certificate: Certificate, edited: Certificate, caller_id: str
    ) -> tuple[list[Dependent], set[str]]:
        """Return the holders that can't get an edited certificate, and the names of the hosts that can."""
        cut_off = []
        receiving_hosts = set()
        now = self._deps.clock.now()
        loses_key = self._edit_harms.takes_key_from_holders(certificate, edited, caller_id)
        async for holder in CooperativeIterator(await self._analyzer.list_holders(certificate)):
            tokens = filter(None, map(self._deps.state.tokens.get, holder.token_ids))
            is_host = holder.kind is DependentKind.HOST
            is_script = holder.kind is DependentKind.API_CLIENT and not holder.is_manual_copy
            if self._edit_harms.cuts_off_tokens(holder.token_ids, certificate, edited):
                cut_off.append(holder.to_dependent(_UNCOVERED_EDIT_EFFECT, holder.get_earliest_expiry(now)))
            elif loses_key and (is_host or (is_script and holder.may_have_key)):
                cut_off.append(holder.to_dependent(_LOST_KEY_EFFECT, holder.get_earliest_expiry(now)))
            elif is_host and any(_can_get_renewal(holder, token) for token in tokens):
                receiving_hosts.add(holder.name)
        return cut_off, receiving_hosts

    def _check_edit(self, certificate: Certificate, names: Sequence[str], issuer: str = "", csr: str = "") -> Verdict:
        """Run the version check on the result of an edit. Invalid names are skipped: the edit itself reports them."""
        identifiers = []
        for name in parse_san_leniently(",".join(names)):
            with suppress(InvalidRequest):
                identifiers.append(parse_identifier(name))
        checker = self._version_checker
        candidate = Candidate(
            names=identifiers,
            ca=checker.find_configured_ca(issuer),
            public_key=parse_csr(csr).public_key_info if csr else b"",
        )
        return checker.check(StoredCertificate(certificate=certificate), candidate)

    async def _have_names_left_dns(self, certificate: Certificate, names: Collection[str]) -> bool:
        """Return True if these names have no address, although another name of the certificate has an address.

        Only names that the CA has connected to count: other names may exist in a DNS view that this server doesn't see.
        """
        lookup = self._deps.solvers.lookup

        async def has_address(name: Identifier) -> bool:
            for record_type in (A, AAAA):
                if (await lookup.fetch_records(name.value, record_type)).data:
                    return True
            return False

        with trio.move_on_after(_DNS_LOOKUP_TIMEOUT_SECONDS), suppress(DnsFailed, InvalidRequest):
            _, responder = self._deps.issuers.resolve_challenges(certificate)
            if not responder:
                return False
            hostnames = [name for name in certificate.identifiers if name.type is IdentifierType.DNS]
            without_address = {name.value for name in hostnames if not await has_address(name)}
            return without_address.issuperset(names) and len(without_address) < len(hostnames)
        return False

    async def _were_names_just_added(self, certificate: Certificate, names: Collection[str]) -> bool:
        """Return True if a certificate was just issued, and has earlier versions that cover none of the names."""
        if abs(self._deps.clock.now() - from_unix_milliseconds(certificate.issued_at)) >= _UNDO_WINDOW:
            return False
        try:
            versions = await self._revocations.read_own_versions(certificate.id)
        except Unavailable:
            return False
        if any(version.stored is None for version in versions):
            return False
        records = (version.stored.certificate for version in versions if version.stored)
        others = [record for record in records if record.serial != certificate.serial]
        if not any(other.issued_at < certificate.issued_at for other in others):
            return False
        other_names = {name for other in others for name in parse_san_leniently(f"{other.domain},{other.san}")}
        return not any(name in other_names or is_name_covered(other_names, name) for name in names)


def _apply_edit(certificate: Certificate, names: Sequence[str], issuer: str, csr: str) -> Certificate:
    """Return a certificate with the edited fields that decide who can install it. Its ID stays the same."""
    new_names = list(parse_san_leniently(",".join(names)))
    edited = replace(certificate, san=",".join(new_names))
    if certificate.name and new_names:
        edited = replace(edited, domain=new_names[0], san=",".join(new_names[1:]))
    if certificate.name and issuer and certificate.renewer is not Renewer.PERSON:
        edited = replace(edited, issuer=issuer)
    return replace(edited, quoted_csr=encode_quoted_text(csr)) if csr else edited


def _describe_gained_names(certificate: Certificate, edited: Certificate, hosts: set[str]) -> list[str]:
    current_names = collect_certificate_names(certificate.domain, certificate.san)
    gained_names = sorted(collect_certificate_names(edited.domain, edited.san) - current_names)
    if not (gained_names and hosts):
        return []
    names = format_truncated_name_list(gained_names)
    return [f"These hosts get a key that is also valid for {names}: {format_truncated_name_list(sorted(hosts))}."]


def _changes_key(certificate: Certificate, key_type: str, csr: str) -> bool:
    if csr:
        return not (certificate.csr and csrs_have_same_key(certificate.csr, csr))
    return bool(key_type) and (not certificate.has_managed_key or key_type.lower() != get_key_type(certificate))


def _can_get_renewal(holder: Holder, token: Token) -> bool:
    """Return True if a token lets a holder get the next version. The server renews all but ACME clients' orders."""
    if holder.kind is DependentKind.ACME_CLIENT:
        return Scope.CREATE.is_granted_by(token.scope) and token.write_access.covers(holder.certificate)
    return Scope.READ.is_granted_by(token.scope) and token.read_access.covers(holder.certificate)
