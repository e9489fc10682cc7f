"""Reads certificates on any node: their metadata, PEM text, versions and issuance attempts."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any

import trio
from msgspec.structs import replace

from acme_manager.common.errors import CertificateNotFound, InvalidRequest, StorageUnavailable, Unavailable
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter, OwnerData
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.certificates.chain import ChainCertificate, PemBundle, describe_chain
from acme_manager.domain.certificates.names import (
    Identifier,
    clean_pasted_name,
    collect_certificate_names,
    normalize_name,
)
from acme_manager.domain.certificates.wildcards import get_covering_wildcard
from acme_manager.domain.health.condition import attempt_from_json
from acme_manager.domain.versions.check import list_version_warnings
from acme_manager.server.services.certificate_store.revocation_gaps import RevocationGaps
from acme_manager.server.services.certificate_store.versions import (
    CertificateVersion,
    LoadedVersion,
    distinct_valid_versions,
)
from acme_manager.server.services.orders.wiring import OrderServices
from acme_manager.server.services.revocation.pending import IN_PROGRESS
from acme_manager.server.services.revocation.wiring import RevocationServices
from acme_manager.server.services.runtime.dependencies import NodeDeps

_VERSION_READ_TIMEOUT_SECONDS = 5.0
_MAX_CONCURRENT_READS = 4
_NO_WARNINGS: Mapping[str, Any] = {}
_RECENT_VERSION_COUNT = 10  # versions to show whether or not they are valid


class CertificateReader:
    """Read-only queries on certificates. `access` limits the results to those that a caller may see."""

    def __init__(self, deps: NodeDeps, orders: OrderServices, revocation: RevocationServices) -> None:
        self._deps = deps
        self._state = deps.state
        self._store = orders.store
        self._attempts = orders.attempts
        self._orders = orders.open_orders
        self._revocations = revocation.actions
        self._revoked = revocation.revoked
        self._versions = revocation.versions

    async def get(self, id: CertificateId, access: CertificateAccessFilter = ALL_CERTIFICATES) -> StoredCertificate:
        """Return a certificate. Raises CertificateNotFound, StorageUnavailable."""
        return await self._store.read(self.get_metadata(id, access).id)

    async def existence_matches_storage(self, id: CertificateId) -> bool:
        """Return True if this node and storage agree on whether a certificate exists. Raises the errors of storage."""
        id = self.resolve_id(id)
        try:
            stored, _ = await self._store.read_version(id)
        except InvalidRequest:  # no certificate can have this ID
            return True
        return (stored is not None) == self._store.exists(id)

    async def prepare_name_index(self, access: CertificateAccessFilter) -> None:
        """Prepare the name index for a token's access. Call this before `list`: the first call can be slow."""
        await self._state.access_index.prepare_lookup(access)

    def list(self, access: CertificateAccessFilter, key: str = "") -> Sequence[Certificate]:
        """Return the metadata of all visible certificates, in the order of their keys, or only of that with `key`."""
        self._state.require_loaded(access.owner)
        table = self._state.certificates
        if key:
            certificate = table.get(key)
            return [] if certificate is None or not access.covers(certificate) else [certificate]
        if access.is_restricted:
            return self._state.access_index.find_accessible(access)
        return table.records() if access.owner is None else table.records_of_owner(access.owner)

    def list_page(self, access: CertificateAccessFilter, page_slice: slice) -> tuple[Sequence[Certificate], int]:
        """Return a slice of the result of `list`, and the total count."""
        self._state.require_loaded(access.owner)
        if access.owner is not None and not access.is_restricted:
            return self._state.certificates.page_of_owner(access.owner, page_slice)
        certificates = self.list(access)
        return certificates[page_slice], len(certificates)

    async def find_covering_names(
        self, names: Collection[Identifier], access: CertificateAccessFilter
    ) -> Sequence[Certificate]:
        """Return the visible certificates that are valid for all of these names, also by a wildcard."""
        name_variants = [{name.value, get_covering_wildcard(name.value)} for name in names]
        visible = CooperativeIterator(self.list(access) if name_variants else ())
        return [
            certificate
            async for certificate in visible
            if not any(map(collect_certificate_names(certificate.domain, certificate.san).isdisjoint, name_variants))
        ]

    def is_visible(self, access: CertificateAccessFilter, key: str) -> bool:
        """Return True if the certificate with that key is visible; without a certificate, its latest request."""
        certificate = self._state.certificates.get(key)
        attempts = self._attempts.latest_attempts(CertificateId.from_key(key)) if certificate is None else ()
        if attempts:
            with suppress(ValueError):  # written by a node of another version
                certificate = attempt_from_json(attempts[0]).request
        return certificate is not None and access.covers(certificate)

    def is_key_disclosed(self, certificate: Certificate) -> bool:
        """Return True if the private key was reported as compromised, or was pasted into a request."""
        return self._state.is_key_disclosed(certificate)

    def validate_csr_key(self, csr: str, certificate_key: str) -> None:
        """Raise InvalidRequest for a CSR whose key is or may be compromised."""
        self._revoked.reject_leaked_key(csr, certificate_key)

    def reject_revoked_key(self, csr: str) -> None:
        """Raise InvalidRequest for a CSR with the key of a certificate that was revoked while in use."""
        self._revoked.reject_retired_key(csr)

    def get_warning_fields(self, certificate: Certificate, access: CertificateAccessFilter) -> Mapping[str, Any]:
        """Return the warning fields that a listing adds to a certificate's record; usually none."""
        state = self._state
        if not state.disclosures and not state.namesakes.confusable_keys:
            return _NO_WARNINGS
        if state.disclosures.get(certificate.key) is None and certificate.key not in state.namesakes.confusable_keys:
            return _NO_WARNINGS
        warnings = {
            "key_disclosed": self.is_key_disclosed(certificate),
            "lookalikes": self.find_confusable_names(certificate, access),
        }
        return {name: value for name, value in warnings.items() if value}

    def find_confusable_names(self, certificate: Certificate, access: CertificateAccessFilter) -> Sequence[str]:
        """Return the names of the owner's other visible certificates that could be confused with this one."""
        similar_names = self._state.namesakes.list_confusable_names(certificate.id.key)
        return (
            [name for name in similar_names if self.is_visible(access, f"{certificate.owner}/{name}")]
            if access.is_restricted
            else similar_names
        )

    def count_all(self) -> int:
        """Return how many certificates all owners have."""
        return len(self._state.certificates)

    def count_for_owner(self, owner: str) -> int:
        """Return how many certificates an owner has."""
        return self._state.certificates.page_of_owner(owner, slice(0))[1]

    def get_metadata(self, id: CertificateId, access: CertificateAccessFilter = ALL_CERTIFICATES) -> Certificate:
        """Return the metadata of one certificate. Raises CertificateNotFound, also if it is hidden."""
        certificate = self._store.get_metadata(self.resolve_id(id))
        if not access.covers(certificate):
            raise CertificateNotFound(certificate.id.key)
        return certificate

    def get_attempts(
        self, id: CertificateId, access: CertificateAccessFilter = ALL_CERTIFICATES
    ) -> Sequence[Mapping[str, Any]]:
        """Return the latest issuance attempts. Raises CertificateNotFound if there is no attempt and no certificate."""
        id = self.resolve_id(id)
        attempts = self.get_visible_attempts(id, access)
        if not attempts:
            self.get_metadata(id, access)
        return attempts

    async def get_chain(self, id: CertificateId) -> Sequence[ChainCertificate]:
        """Describe the certificate and its chain, leaf first. Raises the errors of `get`."""
        chain, _ = await self.get_chain_with_warnings(id)
        return chain

    async def get_chain_with_warnings(self, id: CertificateId) -> tuple[Sequence[ChainCertificate], Sequence[str]]:
        """Describe the chain, and why clients may reject the current version. Raises the errors of `get`."""
        stored = await self.get(id)
        try:
            chain = describe_chain(PemBundle.from_stored_certificate(stored).fullchain)
        except ValueError as error:
            raise StorageUnavailable(
                f"the stored certificate '{id.key}' can't be read: {error}. Renew the certificate to replace it"
            ) from error
        return chain, list_version_warnings(stored, self._deps.clock.now())

    async def list_versions(self, id: CertificateId) -> Sequence[CertificateVersion]:
        """Return the newest ten versions, and all that are still valid, newest first, even of a deleted certificate.

        Raises CertificateNotFound, StorageUnavailable, StorageDenied.
        """
        id = self.resolve_id(id)
        all_versions = await self._revocations.read_all_versions(id)
        read_versions = [version for version in all_versions if not version.is_predecessor]
        if not read_versions:
            raise CertificateNotFound(id.key)
        current_serial = read_versions[0].info.serial
        others = self._versions.list_other_certificates(read_versions[0], id)
        revoked_by_number = {other.info.version: other.info for other in others if other.info.revoked}
        versions = [
            replace(
                revoked_by_number[info.version],
                created=info.created,
                deleted=info.deleted,
                destroyed=info.destroyed,
                error=info.error,
            )
            if not info.serial and info.version in revoked_by_number
            else info
            for info in map(self._add_revocation_gap, read_versions)
        ]
        listed_serials = {version.serial for version in versions}
        versions += [other.info for other in others if other.info.revoked and other.info.serial not in listed_serials]
        replaced = [
            version
            for version in read_versions
            if version.info.valid and not version.info.unrevoked and version.info.serial != current_serial
        ]
        being_revoked = await self._orders.find_versions_about_to_be_revoked(id, replaced)
        versions = [
            replace(version, unrevoked=IN_PROGRESS) if version.version in being_revoked else version
            for version in versions
        ]
        return [version for index, version in enumerate(versions) if index < _RECENT_VERSION_COUNT or version.valid]

    def _add_revocation_gap(self, version: LoadedVersion) -> CertificateVersion:
        if not version.info.valid or version.stored is None:
            return version.info
        return replace(version.info, revocation_unknown=RevocationGaps(self._deps).explain_for_version(version.stored))

    async def list_versions_of_many(self, ids: Collection[CertificateId]) -> Sequence[Sequence[CertificateVersion]]:
        """Return the versions of each certificate; none for a missing one. Raises the errors of `list_versions`."""

        async def list_or_empty(id: CertificateId) -> Sequence[CertificateVersion]:
            with suppress(CertificateNotFound):
                return await self.list_versions(id)
            return ()

        return await map_concurrently(list_or_empty, ids, max_concurrency=_MAX_CONCURRENT_READS)

    async def list_valid_versions(self, id: CertificateId) -> Sequence[CertificateVersion]:
        """Return one version for each serial number that is still valid; none if storage is slow or fails."""
        with (
            trio.move_on_after(_VERSION_READ_TIMEOUT_SECONDS),
            suppress(CertificateNotFound, InvalidRequest, Unavailable),
        ):
            return distinct_valid_versions(await self.list_versions(id))
        return ()

    async def get_version(self, id: CertificateId, version: int) -> StoredCertificate:
        """Return one version of a certificate. Raises CertificateNotFound, StorageUnavailable, StorageDenied."""
        stored, _ = await self._store.read_version(self.resolve_id(id), version)
        if stored is None:
            raise CertificateNotFound(id.key)
        return stored

    def get_visible_attempts(self, id: CertificateId, access: CertificateAccessFilter) -> Sequence[Mapping[str, Any]]:
        """Return the latest issuance attempts of a certificate; none if the caller may not see it."""
        is_visible = access.covers(OwnerData(id.owner)) or self.is_visible(access, id.key)
        return self._attempts.latest_attempts(id) if is_visible else ()

    def resolve_id(self, id: CertificateId) -> CertificateId:
        """Return the ID as it is stored: as given if that exists, else in the spelling that new certificates get."""
        if id.name or self._state.certificates.get(id.key) is not None:
            return id
        return replace(id, domain=normalize_name(clean_pasted_name(id.domain)))
