"""Reading certificates on any node: their metadata, their text, and the attempts at them."""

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

_PATIENCE = 5.0  # seconds
_AT_ONCE = 4
_NO_MARKS: Mapping[str, Any] = {}
_MOST = 10  # versions to show whether or not they are valid


class ReadableCertificates:
    """Everything that changes nothing. `access` limits it to what a caller may see."""

    def __init__(self, state: State, store: CertificateStore, attempts: Attempts, orders: OpenOrders) -> None:
        self._state, self._store, self._attempts = state, store, attempts
        self._orders, self._revocations = orders, orders.revocations

    async def get(self, id: CertificateId, access: Access = EVERYTHING) -> StoredCertificate:
        """Return a certificate. Raises CertificateNotFound, StorageUnavailable."""
        return await self._store.read(self.find(id, access).id)

    async def prepare(self, access: Access) -> None:
        """Call this before `list` with the access of a token: the first time, it may have much to do."""
        await self._state.named.prepare(access)

    def list(self, access: Access, key: str = "") -> Sequence[Certificate]:
        """Return the metadata of all visible certificates, in the order of their keys, or only of that with `key`."""
        self._state.require_loaded(access.owner)
        known = self._state.certificates
        if key:
            one = known.get(key)
            return [] if one is None or not access.covers(one) else [one]
        if access.limited:
            return self._state.named.find(access)
        return known.records() if access.owner is None else known.of(access.owner)

    def page(self, access: Access, part: slice) -> tuple[Sequence[Certificate], int]:
        """Return a part of what `list` returns, and how many there are in all."""
        self._state.require_loaded(access.owner)
        if access.owner is not None and not access.limited:
            return self._state.certificates.page(access.owner, part)
        found = self.list(access)
        return found[part], len(found)

    async def covering(self, names: Collection[Identifier], access: Access) -> Sequence[Certificate]:
        """Return the visible certificates that are valid for all of these names, also by a wildcard."""
        wanted = [{one.value, f"*.{one.value.partition('.')[2]}"} for one in names]
        visible = Gently(self.list(access) if wanted else ())
        return [one async for one in visible if not any(map(names_at_once(one.domain, one.san).isdisjoint, wanted))]

    def sees(self, access: Access, key: str) -> bool:
        """Return whether the certificate with that key is visible or, if there is none, what was requested last."""
        about = self._state.certificates.get(key)
        if about is None and (attempts := self._attempts.of(CertificateId.from_key(key))):
            with suppress(ValueError):  # written by a node of another version
                about = attempt_from_json(attempts[0]).request
        return about is not None and access.covers(about)

    def disclosed(self, one: Certificate) -> bool:
        """Return whether others may have seen its private key, because somebody pasted that into a request."""
        return self._state.disclosed(one)

    def was_revoked(self, serial: str) -> bool:
        """Return whether a certificate that would still be valid was revoked here, whatever became of its record."""
        return self._revocations.versions.revoked.has(serial, self._revocations.revoker.base.issuers.names())

    def was_revoked_under(self, authority: str, serial: str) -> bool:
        """Like `was_revoked`, but only for the CA with an authority key identifier, in base64url."""
        revoked, names = self._revocations.versions.revoked, self._revocations.revoker.base.issuers.names()
        return revoked.has(serial, [name for name in names if revoked.may_be_signed_by(serial, name, authority)])

    def check_key(self, csr: str) -> None:
        """Raise InvalidRequest for a CSR that older nodes can't read, or whose key others know.

        The latter counts if a certificate was revoked for that.
        """
        revoker = self._revocations.revoker
        if csr and has_wrong_version(parse_csr(csr).der) and revoker.base.ring.format() < formats.ANY_CSR:
            told = (
                "the CSR has an invalid version number, which nodes of an older release can't read. Generate a "
                "standard (version 1) CSR, or upgrade all nodes"
            )
            raise InvalidRequest(f"invalid 'csr' parameter: {told}", "csr")
        self._revocations.versions.revoked.check_key(csr)

    def refuse_revoked_key(self, csr: str) -> None:
        """Raise InvalidRequest for a CSR with the key of a certificate that was revoked while in use."""
        self._revocations.versions.revoked.refuse_retired_key(csr)

    def marks(self, one: Certificate, access: Access) -> Mapping[str, Any]:
        """Return what a list adds to a certificate's record to warn of it: mostly nothing."""
        state = self._state
        if not state.disclosures and not state.namesakes.alike:
            return _NO_MARKS
        if state.disclosures.get(one.key) is None and one.key not in state.namesakes.alike:
            return _NO_MARKS
        marks = {"key_disclosed": self.disclosed(one), "lookalikes": self.lookalikes(one, access)}
        return {name: value for name, value in marks.items() if value}

    def lookalikes(self, one: Certificate, access: Access) -> Sequence[str]:
        """Return the names of visible certificates, of the same owner, that people could take for this one's name."""
        found = self._state.namesakes.of(one.id.key)
        return [name for name in found if self.sees(access, f"{one.owner}/{name}")] if access.limited else found

    def number(self, owner: str) -> int:
        """Return how many certificates an owner has."""
        return self._state.certificates.page(owner, slice(0))[1]

    def find(self, id: CertificateId, access: Access = EVERYTHING) -> Certificate:
        """Return the metadata of one certificate. Raises CertificateNotFound, also if it is hidden."""
        found = self._store.metadata(self.locate(id))
        if not access.covers(found):
            raise CertificateNotFound(found.id.key)
        return found

    def attempts(self, id: CertificateId, access: Access = EVERYTHING) -> Sequence[Mapping[str, Any]]:
        """Return the latest attempts at a certificate. Raises CertificateNotFound if neither they nor it are there."""
        id = self.locate(id)
        found = self.attempts_within(id, access)
        if not found:
            self.find(id, access)
        return found

    async def chain(self, id: CertificateId) -> Sequence[Link]:
        """Describe the certificate and its chain, leaf first. Raises what `get` raises."""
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
        read = await self._revocations.read(id)
        if not read:
            raise CertificateNotFound(id.key)
        served, found = read[0].facts.serial, [one.facts for one in read]
        replaced = [one for one in read if one.facts.valid and not one.facts.unrevoked and one.facts.serial != served]
        soon = await self._orders.revoked_next(id, replaced)
        found = [replace(one, unrevoked="revocation is in progress") if one.version in soon else one for one in found]
        return [one for number, one in enumerate(found) if number < _MOST or one.valid]

    async def versions_of(self, ids: Collection[CertificateId]) -> Sequence[Sequence[CertificateVersion]]:
        """Return the versions of each certificate; none of one that has just gone. Raises what `versions` raises."""

        async def read(id: CertificateId) -> Sequence[CertificateVersion]:
            with suppress(CertificateNotFound):
                return await self.versions(id)
            return ()

        return await together(read, ids, at_once=_AT_ONCE)

    async def valid_versions(self, id: CertificateId) -> Sequence[CertificateVersion]:
        """Return one version of each certificate that is still valid; none if storage takes longer than seconds."""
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
        """Return the latest attempts at a certificate; none if it is out of reach."""
        within = self.sees(access, id.key) if access.limited else access.owner in {None, id.owner}
        return self._attempts.of(id) if within else ()

    def locate(self, id: CertificateId) -> CertificateId:
        """Return the identity as it is stored: as given, else in the spelling that new certificates get."""
        if id.name or self._state.certificates.get(id.key) is not None:
            return id
        return replace(id, domain=as_stored(bare_name(id.domain)))
