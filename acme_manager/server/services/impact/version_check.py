"""Gathers the inputs of the version check (domain/versions/check.py) from the cluster's state."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress

import attrs
from msgspec.structs import replace

from acme_manager.common.config.model import IssuerConfig
from acme_manager.common.errors import InvalidRequest
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.disclosure import KeyStatus, derive_key_identifier, hash_public_key
from acme_manager.domain.certificates.keys import (
    UNREADABLE_X509,
    extract_leaf_public_key,
    parse_csr,
    parse_leaf_certificate,
)
from acme_manager.domain.certificates.names import parse_san_leniently
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.relations import Relation
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.versions.check import check_version, read_leaf_names
from acme_manager.domain.versions.model import TRUST_FLAWS, Candidate, CurrentVersion, FlawKind, IssuingCa, Verdict
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.deployments.downloads import DownloadedCopies
from acme_manager.server.services.impact.effects import get_outages
from acme_manager.server.services.impact.model import ImpactAction
from acme_manager.server.services.impact.name_uses import NameUseFinder
from acme_manager.server.services.issuers.ca_identity import identify_ca, parse_ca_id
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen(kw_only=True, eq=False, repr=False)
class VersionChecker:
    """Runs the version check. Read-only, uses no storage, and works on every node."""

    deps: NodeDeps
    revoked: RevokedSerials
    name_uses: NameUseFinder
    downloads: DownloadedCopies

    def check(
        self,
        current: StoredCertificate | None,
        candidate: Candidate,
        accepted: Collection[FlawKind] = (),
        *,
        revoke: RevocationReason | None = None,
    ) -> Verdict:
        """Check a candidate, with what the cluster knows about keys, revocations and hosts.

        In a preview, `current` may have only its metadata. `revoke` is the reason for which `current` will be revoked.
        """
        now = self.deps.clock.now()
        candidate = self._add_revocation_status(candidate, current)
        if current is None:
            return check_version(None, candidate, (), now, accepted)
        version = CurrentVersion(
            certificate=current.certificate,
            chain=f"{current.cert}\n{current.ca_issuer}".strip(),
            ca=self.find_ca_to_compare(current, candidate.ca.issuer) if candidate.ca else None,
            is_withdrawn=revoke is RevocationReason.keyCompromise or self.is_withdrawn(current),
        )
        return check_version(version, candidate, self._list_names_in_use(current, candidate), now, accepted)

    def plan(self, requested: Certificate) -> Candidate:
        """Return the candidate that an order for a request is expected to yield. Raises InvalidRequest."""
        return Candidate(
            names=requested.identifiers,
            ca=self.find_configured_ca(requested.next_issuer),
            public_key=parse_csr(requested.csr).public_key_info if requested.csr else b"",
        )

    async def preview_renewals(
        self, certificates: Iterable[Certificate], issuer: IssuerConfig | None, kinds: Collection[FlawKind]
    ) -> dict[str, list[Certificate]]:
        """Group certificates by the reasons of the flaws that a renewal at `issuer`, or else at their own, has."""
        affected: dict[str, list[Certificate]] = {}
        async for certificate in CooperativeIterator(certificates):
            current = StoredCertificate(certificate=certificate)
            with suppress(InvalidRequest):  # invalid names in a record of another program
                candidate = Candidate(
                    names=certificate.identifiers,
                    ca=identify_ca(issuer) if issuer else self.find_configured_ca(certificate.next_issuer),
                    is_key_compromised=not certificate.has_managed_key and self.has_compromised_key(current),
                )
                for reason in self.check(current, candidate).list_reasons(kinds):
                    affected.setdefault(reason, []).append(certificate)
        return affected

    def find_configured_ca(self, issuer: str) -> IssuingCa | None:
        """Return the CA that an issuer uses now; None if the issuer is not configured."""
        config = self.deps.settings.issuers.get(issuer)
        return identify_ca(config) if config else None

    def find_ca_to_compare(self, current: StoredCertificate, issuer: str) -> IssuingCa | None:
        """Return the CA with which a candidate from an issuer is compared: usually the CA of the current version.

        A return from a fallback is compared with the CA that the certificate's own issuer had before the failover.
        """
        certificate = current.certificate
        if issuer == certificate.next_issuer != certificate.actual_issuer:
            ca_id = certificate.primary_ca
        else:
            issuer = certificate.actual_issuer
            ca_id = certificate.ca
        return parse_ca_id(ca_id, issuer) if ca_id else self.find_configured_ca(issuer)

    def list_flaws_accepted_with_issuer(self, current: Certificate, issuer: str) -> frozenset[FlawKind]:
        """Return the flaws that a person has accepted by choosing an issuer, or by configuring it as a fallback.

        An administrator who saves a stored issuer gets the impact. Only a change in config.yml has no such preview.
        """
        config = self.deps.settings.issuers.get(issuer)
        is_chosen = issuer != current.next_issuer or (config is not None and config.is_stored)
        return TRUST_FLAWS if is_chosen else frozenset()

    def _add_revocation_status(self, candidate: Candidate, current: StoredCertificate | None) -> Candidate:
        public_key = candidate.public_key
        if candidate.chain:
            issuers = self.deps.issuers
            # The CA of an import is unknown, but the serial numbers of private CAs are random.
            signers = [candidate.ca.issuer] if candidate.ca else filter(issuers.is_private_ca, issuers.names())
            with suppress(*UNREADABLE_X509, InvalidRequest):  # the check reports an unreadable chain
                public_key = public_key or extract_leaf_public_key(candidate.chain)
                if self.deps.state.serials.look_up(parse_leaf_certificate(candidate.chain).serial, signers).is_revoked:
                    candidate = replace(candidate, is_revoked=True)
        if not public_key:
            return candidate
        key_hash = hash_public_key(public_key)
        holder = current.certificate if current is not None and key_hash == _hash_key(current) else None
        status = self.revoked.get_key_status(key_hash, holder)
        return replace(candidate, is_key_compromised=status is KeyStatus.COMPROMISED)

    def has_compromised_key(self, current: StoredCertificate) -> bool:
        """Return whether the key of a version is known to be compromised."""
        return self.revoked.get_key_status(_hash_key(current), current.certificate) is KeyStatus.COMPROMISED

    def is_withdrawn(self, current: StoredCertificate) -> bool:
        """Return whether a version is revoked or untrusted, or has a compromised key."""
        certificate = current.certificate
        renewal = self.deps.state.get_renewal_state(certificate)
        return (
            self.deps.state.serials.look_up(certificate).is_revoked
            or bool(renewal.defect)
            or self.has_compromised_key(current)
        )

    def _list_names_in_use(self, current: StoredCertificate, candidate: Candidate) -> set[str]:
        """Return the names that holders may need. Only agents and monitored endpoints say which names they need."""
        certificate = current.certificate
        requested_names = parse_san_leniently(f"{certificate.domain},{certificate.san}")
        # Whether the CA adds the same names again shows only in an issued candidate.
        valid_names = requested_names | read_leaf_names(current.cert) if candidate.chain else requested_names
        # After a wrong version, only the candidate may be valid for an endpoint's name.
        valid_names = valid_names | read_leaf_names(candidate.chain or "")
        names = {name for use in self.name_uses.iter_uses(certificate, valid_names) for name in use.names}
        needs_all_names_by_relation = {
            Relation.HOST_HAS_CERTIFICATE: False,
            Relation.ACME_CLIENT_HAS_CERTIFICATE: certificate.renewer is Renewer.CLIENT,
            Relation.API_CLIENT_HAS_CERTIFICATE: any(
                not fetch.is_manual for fetch in self.downloads.list_callers(certificate)
            ),
            Relation.ENDPOINT_SERVES_CERTIFICATE: False,
            Relation.PERSON_HAS_CERTIFICATE: False,
        }
        for relation in get_outages(ObjectKind.CERTIFICATE, ImpactAction.REVOKE):  # fails for an omitted relation
            if needs_all_names_by_relation[relation]:
                names |= requested_names
        return names


def _hash_key(stored: StoredCertificate) -> str:
    """Return the hash of a version's public key; empty if the key is unknown."""
    if stored.certificate.csr:
        return derive_key_identifier(stored.certificate)
    with suppress(*UNREADABLE_X509):
        return hash_public_key(extract_leaf_public_key(stored.cert))
    return ""
