"""Runs the version check for an import, and decides which confirmation the import needs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import attrs
from cryptography.x509.oid import ExtendedKeyUsageOID
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest, ValidationError
from acme_manager.domain.certificates.certificate import StoredCertificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.disclosure import hash_public_key
from acme_manager.domain.certificates.keys import compute_effective_expiry, extract_leaf_public_key, has_purpose
from acme_manager.domain.imports.chain import ImportedChain, ImportedLeaf
from acme_manager.domain.imports.requests import ImportOptions
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.times import format_utc_time
from acme_manager.domain.versions.model import CONFIRMABLE_FLAWS, Candidate, Flaw, FlawKind, Verdict
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.features.imports.keys import KeySource
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.impact.edit_harms import EditHarmFinder
from acme_manager.server.services.impact.model import Impact
from acme_manager.server.services.impact.version_check import VersionChecker
from acme_manager.server.services.orders.key_reuse import KeyReusePolicy
from acme_manager.server.services.runtime.dependencies import NodeDeps

# Scripts send `accept_warnings` with every import, and rely on the refusal of a certificate that no client accepts.
_FLAWS_ACCEPTED_AS_WARNINGS = frozenset(
    {FlawKind.MISSING_NAME, FlawKind.NAME_IN_USE, FlawKind.EARLIER_VERSION, FlawKind.LESS_TRUSTED}
)


@attrs.frozen(kw_only=True)
class ImportReview:
    """What a person has to confirm. `defects` and `harms` are the `warnings` that only `allow_in_use` accepts."""

    warnings: Sequence[str]
    defects: Sequence[str]
    harms: Sequence[str]  # to holders other than the caller
    lost_names: Sequence[str]
    impact: Impact | None  # None for a new certificate

    def require_confirmation(self, options: ImportOptions) -> None:
        """Raise ImportNotConfirmed unless the options accept all warnings. A preview fails only for defects."""
        if options.allow_in_use:
            return
        if self.defects or (self.harms and not options.preview):
            advice = "To import the certificate anyway, set 'allow_in_use' (--allow-in-use)"
            raise ImportNotConfirmed(self, [*self.defects, *self.harms], "files", advice)
        if self.warnings and not (options.accept_warnings or options.preview):
            advice = "To import the certificate anyway, set 'accept_warnings'"
            raise ImportNotConfirmed(self, self.warnings, "accept_warnings", advice)


class ImportNotConfirmed(InvalidRequest):
    """An import has warnings that the caller has not accepted."""

    def __init__(self, review: ImportReview, reasons: Sequence[str], field: str, advice: str) -> None:
        errors = [ValidationError(field, reason) for reason in reasons]
        super().__init__(f"nothing was imported: {'; '.join(reasons)}. {advice}", field, errors)
        self.review = review


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ImportReviewer:
    """Collects the flaws that the version check finds in an import, and the import's side effects."""

    deps: NodeDeps
    analyzer: ImpactAnalyzer
    edit_harms: EditHarmFinder
    key_reuse: KeyReusePolicy
    version_checker: VersionChecker
    revoked: RevokedSerials

    async def review(
        self,
        leaf: ImportedLeaf,
        chain: ImportedChain,
        key: KeySource,
        current: StoredCertificate | None,
        caller_id: str,
    ) -> ImportReview:
        """Review an import. Raises InvalidRequest for a flaw that nobody can confirm."""
        expected_names = list(key.settings.identifiers) if key.is_pending_csr else []
        if current is not None:
            expected_names += current.certificate.identifiers
        candidate = Candidate(names=tuple(dict.fromkeys(expected_names)), chain=chain.pem, trust=chain.trust)
        verdict = self.version_checker.check(current, candidate, CONFIRMABLE_FLAWS)
        if verdict.blocking:
            raise InvalidRequest("; ".join(flaw.reason for flaw in verdict.blocking), "files")
        self._reject_replaced_key(leaf, key, current)

        flaws = [flaw for flaw in verdict.flaws if not _is_expected(flaw, leaf, chain, current)]
        defects = [flaw.reason for flaw in flaws if flaw.kind not in _FLAWS_ACCEPTED_AS_WARNINGS]
        harm = None
        if current is not None and not _keeps_ca(current, chain):
            harm = self.edit_harms.find_import_harm(current, chain.pem, chain.ca, caller_id)
        if harm is not None:
            flaws.append(harm)
        warnings = [*(flaw.reason for flaw in flaws), *_iter_file_warnings(leaf, chain)]
        harmful = Verdict(flaws=[flaw for flaw in flaws if flaw.kind is not FlawKind.EARLIER_VERSION])
        impact = None
        if current is not None:
            warnings += self._iter_side_effects(leaf, chain, key, current)
            impact = await self.analyzer.analyze_verdict(current.certificate, harmful)
            impact = replace(impact, warnings=(), needs_confirmation=harm is not None)
        return ImportReview(
            warnings=warnings,
            defects=defects,
            harms=[harm.reason] if harm else [],
            lost_names=harmful.lost_names,
            impact=impact,
        )

    def _reject_replaced_key(self, leaf: ImportedLeaf, key: KeySource, current: StoredCertificate | None) -> None:
        """Apply the rule for reusing keys, which orders follow when they choose a key."""
        version_with_key = key.earlier_version
        if current is not None and extract_leaf_public_key(current.cert) == leaf.public_key:
            version_with_key = current.certificate
        elif not key.is_pending_csr:
            self.revoked.require_known_key_status(hash_public_key(leaf.public_key), "files")
        reason = self.key_reuse.find_reason_to_replace_key(version_with_key) if version_with_key else ""
        if reason:
            raise InvalidRequest(
                f"the certificate's key can't be used again, because {reason}: get a certificate for a new CSR", "files"
            )

    def _iter_side_effects(
        self, leaf: ImportedLeaf, chain: ImportedChain, key: KeySource, current: StoredCertificate
    ) -> Iterator[str]:
        """Yield the changes to the next renewal and to the handling of the key."""
        expires = compute_effective_expiry(chain.pem, self.deps.clock.now())
        validity = get_validity_period(current.certificate)
        if validity is not None and expires < validity.end:
            yield (
                f"the new certificate expires on {format_utc_time(expires)}, sooner than the current certificate "
                f"({format_utc_time(validity.end)})"
            )
        if current.certificate.renewer is not Renewer.PERSON:
            yield f"automatic renewal by the issuer '{current.certificate.next_issuer}' stops"
        if not current.certificate.is_key_on_server and key.private_key:
            yield "the current key exists only on its host, but the server will store the new key"
        if key.earlier_version is not None and not key.private_key:
            yield "the server never had this earlier key, so only a host that still has the key can use the certificate"
        has_new_key = extract_leaf_public_key(current.cert) != leaf.public_key
        if has_new_key and self.key_reuse.is_pinned(current.certificate):
            yield "the key changes although key reuse is on, so TLSA records and key pins stop matching"


def _is_expected(flaw: Flaw, leaf: ImportedLeaf, chain: ImportedChain, current: StoredCertificate | None) -> bool:
    """Return True for a repeated import, and for the name under which a certificate without SANs is listed."""
    if flaw.kind is FlawKind.EXPIRES_SOON:
        return True  # an import warns about every earlier expiry, as a side effect
    if flaw.kind is FlawKind.EARLIER_VERSION:
        return current is not None and chain.has_leaf_of(current.cert)
    return not leaf.has_alternative_names and flaw.names == (leaf.names[0].value,)


def _keeps_ca(current: StoredCertificate, chain: ImportedChain) -> bool:
    return chain.has_leaf_of(current.cert) or chain.has_root_of(f"{current.cert}\n{current.ca_issuer}")


def _iter_file_warnings(leaf: ImportedLeaf, chain: ImportedChain) -> Iterator[str]:
    if chain.warning:
        yield chain.warning
    if not leaf.has_alternative_names and has_purpose(leaf.certificate, ExtendedKeyUsageOID.SERVER_AUTH):
        yield "the certificate has no subject alternative names (SANs), so browsers reject it on a server"
