"""Reads certificates on any node: their metadata, PEM text, versions and issuance attempts."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any

import trio
from msgspec.structs import replace

from acme_manager.domain import formats
from acme_manager.domain.access import EVERYTHING, Access
from acme_manager.domain.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.chain import Link, Parts, describe_chain
from acme_manager.domain.condition import attempt_from_json
from acme_manager.domain.keys import has_wrong_version, parse_csr
from acme_manager.domain.names import Identifier, as_stored, bare_name, names_at_once
from acme_manager.errors import CertificateNotFound, InvalidRequest, StorageUnavailable, Unavailable
from acme_manager.services.activity.attempts import Attempts
from acme_manager.services.certificate_store.store import CertificateStore
from acme_manager.services.certificate_store.versions import CertificateVersion, distinct
from acme_manager.services.orders.open_orders import OpenOrders
from acme_manager.services.state.state import State
from acme_manager.util.concurrency import Gently, together

_PATIENCE = 5.0
_AT_ONCE = 4
_NO_MARKS: Mapping[str, Any] = {}
_MOST = 10  # versions to show whether or not they are valid


class ReadableCertificates:
    """Read-only queries on certificates. `access` limits the results to those that a caller may see."""

    def __init__(self, state: State, store: CertificateStore, attempts: Attempts, orders: OpenOrders) -> None:
        self._state = state
        self._store = store
        self._attempts = attempts
        self._orders = orders
        self._revocations = orders.revocations

    async def get(self, id: CertificateId, access: Access = EVERYTHING) -> StoredCertificate:
        """Return a certificate. Raises CertificateNotFound, StorageUnavailable."""
        return await self._store.read(self.find(id, access).id)

    async def prepare(self, access: Access) -> None:
        """Prepare the name index for a token's access. Call this before `list`: the first call can be slow."""
        await self._state.named.prepare(access)

    def list(self, access: Access, key: str = "") -> Sequence[Certificate]:
        """Return the metadata of all visible certificates, in the order of their keys, or only of that with `key`."""
        self._state.require_loaded(access.owner)
        table = self._state.certificates
        if key:
            certificate = table.get(key)
            return [] if certificate is None or not access.covers(certificate) else [certificate]
        if access.limited:
            return self._state.named.find(access)
        return table.records() if access.owner is None else table.of(access.owner)

    def page(self, access: Access, part: slice) -> tuple[Sequence[Certificate], int]:
        """Return a slice of the result of `list`, and the total count."""
        self._state.require_loaded(access.owner)
        if access.owner is not None and not access.limited:
            return self._state.certificates.page(access.owner, part)
        certificates = self.list(access)
        return certificates[part], len(certificates)

    async def covering(self, names: Collection[Identifier], access: Access) -> Sequence[Certificate]:
        """Return the visible certificates that are valid for all of these names, also by a wildcard."""
        name_variants = [{name.value, f"*.{name.value.partition('.')[2]}"} for name in names]
        visible = Gently(self.list(access) if name_variants else ())
        return [
            certificate
            async for certificate in visible
            if not any(map(names_at_once(certificate.domain, certificate.san).isdisjoint, name_variants))
        ]

    def sees(self, access: Access, key: str) -> bool:
        """Return True if the certificate with that key is visible; without a certificate, its latest request."""
        certificate = self._state.certificates.get(key)
        attempts = self._attempts.of(CertificateId.from_key(key)) if certificate is None else ()
        if attempts:
            with suppress(ValueError):  # written by a node of another version
                certificate = attempt_from_json(attempts[0]).request
        return certificate is not None and access.covers(certificate)

    def disclosed(self, one: Certificate) -> bool:
        """Return True if the private key may have been exposed, because a user pasted it into a request."""
        return self._state.disclosed(one)

    def was_revoked(self, serial: str) -> bool:
        """Return whether a certificate that would still be valid was revoked here, whatever became of its record."""
        return self._revocations.versions.revoked.has(serial, self._revocations.revoker.base.issuers.names())

    def was_revoked_under(self, authority: str, serial: str) -> bool:
        """Like `was_revoked`, but only for the CA with an authority key identifier, in base64url."""
        revoked = self._revocations.versions.revoked
        names = self._revocations.revoker.base.issuers.names()
        return revoked.has(serial, [name for name in names if revoked.may_be_signed_by(serial, name, authority)])

    def check_key(self, csr: str) -> None:
        """Raise InvalidRequest for a CSR that older nodes can't read, or whose key was revoked as compromised."""
        revoker = self._revocations.revoker
        if csr and has_wrong_version(parse_csr(csr).der) and revoker.base.ring.format() < formats.ANY_CSR:
            message = (
                "the CSR has an invalid version number, which nodes of an older release can't read. Generate a "
                "standard (version 1) CSR, or upgrade all nodes"
            )
            raise InvalidRequest(f"invalid 'csr' parameter: {message}", "csr")
        self._revocations.versions.revoked.check_key(csr)

    def refuse_revoked_key(self, csr: str) -> None:
        """Raise InvalidRequest for a CSR with the key of a certificate that was revoked while in use."""
        self._revocations.versions.revoked.refuse_retired_key(csr)

    def marks(self, one: Certificate, access: Access) -> Mapping[str, Any]:
        """Return the warning fields that a listing adds to a certificate's record; usually none."""
        state = self._state
        if not state.disclosures and not state.namesakes.alike:
            return _NO_MARKS
        if state.disclosures.get(one.key) is None and one.key not in state.namesakes.alike:
            return _NO_MARKS
        warnings = {"key_disclosed": self.disclosed(one), "lookalikes": self.lookalikes(one, access)}
        return {name: value for name, value in warnings.items() if value}

    def lookalikes(self, one: Certificate, access: Access) -> Sequence[str]:
        """Return the names of the owner's other visible certificates that could be confused with this one."""
        similar_names = self._state.namesakes.of(one.id.key)
        return (
            [name for name in similar_names if self.sees(access, f"{one.owner}/{name}")]
            if access.limited
            else similar_names
        )

    def number(self, owner: str) -> int:
        """Return how many certificates an owner has."""
        return self._state.certificates.page(owner, slice(0))[1]

    def find(self, id: CertificateId, access: Access = EVERYTHING) -> Certificate:
        """Return the metadata of one certificate. Raises CertificateNotFound, also if it is hidden."""
        certificate = self._store.metadata(self.locate(id))
        if not access.covers(certificate):
            raise CertificateNotFound(certificate.id.key)
        return certificate

    def attempts(self, id: CertificateId, access: Access = EVERYTHING) -> Sequence[Mapping[str, Any]]:
        """Return the latest issuance attempts. Raises CertificateNotFound if there is no attempt and no certificate."""
        id = self.locate(id)
        attempts = self.attempts_within(id, access)
        if not attempts:
            self.find(id, access)
        return attempts

    async def chain(self, id: CertificateId) -> Sequence[Link]:
        """Describe the certificate and its chain, leaf first. Raises the errors of `get`."""
        stored = await self.get(id)
        try:
            return describe_chain(Parts.of(stored).fullchain)
        except ValueError as error:
            raise StorageUnavailable(
                f"the stored certificate '{id.key}' can't be read: {error}. Renew the certificate to replace it"
            ) from error

    async def versions(self, id: CertificateId) -> Sequence[CertificateVersion]:
        """Return the newest ten versions, and all that are still valid, newest first, even of a deleted certificate.

        Raises CertificateNotFound, StorageUnavailable, StorageDenied.
        """
        id = self.locate(id)
        read_versions = await self._revocations.read(id)
        if not read_versions:
            raise CertificateNotFound(id.key)
        current_serial = read_versions[0].facts.serial
        versions = [version.facts for version in read_versions]
        replaced = [
            version
            for version in read_versions
            if version.facts.valid and not version.facts.unrevoked and version.facts.serial != current_serial
        ]
        being_revoked = await self._orders.revoked_next(id, replaced)
        versions = [
            replace(version, unrevoked="revocation is in progress") if version.version in being_revoked else version
            for version in versions
        ]
        return [version for index, version in enumerate(versions) if index < _MOST or version.valid]

    async def versions_of(self, ids: Collection[CertificateId]) -> Sequence[Sequence[CertificateVersion]]:
        """Return the versions of each certificate; none for a missing one. Raises the errors of `list_versions`."""

        async def list_or_empty(id: CertificateId) -> Sequence[CertificateVersion]:
            with suppress(CertificateNotFound):
                return await self.versions(id)
            return ()

        return await together(list_or_empty, ids, at_once=_AT_ONCE)

    async def valid_versions(self, id: CertificateId) -> Sequence[CertificateVersion]:
        """Return one version for each serial number that is still valid; none if storage is slow or fails."""
        with trio.move_on_after(_PATIENCE), suppress(CertificateNotFound, InvalidRequest, Unavailable):
            return distinct(await self.versions(id))
        return ()

    async def version(self, id: CertificateId, version: int) -> StoredCertificate:
        """Return one version of a certificate. Raises CertificateNotFound, StorageUnavailable, StorageDenied."""
        stored, _ = await self._store.read_version(self.locate(id), version)
        if stored is None:
            raise CertificateNotFound(id.key)
        return stored

    def attempts_within(self, id: CertificateId, access: Access) -> Sequence[Mapping[str, Any]]:
        """Return the latest issuance attempts of a certificate; none if the caller may not see it."""
        is_visible = self.sees(access, id.key) if access.limited else access.owner in {None, id.owner}
        return self._attempts.of(id) if is_visible else ()

    def locate(self, id: CertificateId) -> CertificateId:
        """Return the ID as it is stored: as given if that exists, else in the spelling that new certificates get."""
        if id.name or self._state.certificates.get(id.key) is not None:
            return id
        return replace(id, domain=as_stored(bare_name(id.domain)))
