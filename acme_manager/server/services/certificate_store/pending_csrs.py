"""Stores the CSRs that wait for a person to return with the CA's certificate."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import attrs
import msgspec

from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    certificate_from_json,
    certificate_to_json,
)
from acme_manager.domain.certificates.keys import extract_csr_public_key, extract_leaf_public_key
from acme_manager.domain.limits.sizes import MAX_PENDING_CSRS_PER_OWNER
from acme_manager.domain.relations import NotIndexed
from acme_manager.server.services.collections.declaration import Codec, Declaration, Retention
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen(kw_only=True)
class PendingCsr:
    """A CSR in PEM, and the settings of its certificate. `private_key` is empty if a host has generated the key."""

    certificate: Certificate
    csr: str = attrs.field(repr=False)
    private_key: str = attrs.field(default="", repr=False)
    created_at: int  # Unix milliseconds
    has_new_key: bool = attrs.field(default=False, eq=False)  # set by the store

    @property
    def public_key(self) -> bytes:
        """The SubjectPublicKeyInfo in DER."""
        return extract_csr_public_key(self.csr.encode())


class PendingCsrStore:
    """At most one CSR for each certificate, written in that certificate's job. Methods raise the errors of storage.

    A CSR never expires, because a certificate that was bought for the CSR is worthless without the key. A CSR stops
    being pending with the write of its certificate, even if its own record is left over.
    """

    def __init__(self, deps: NodeDeps) -> None:
        self._deps = deps
        self._csrs = deps.collections.open(PENDING_CSRS)
        self._cleaned_in_term: int | None = None

    async def get(self, id: CertificateId) -> PendingCsr | None:
        """Return a certificate's pending CSR, if there is a readable one."""
        pending = await self._csrs.stored.read_or_skip(keys.PENDING_CSR.build_key(id))
        return None if pending is None or await self._is_answered(pending) else pending

    async def list_of_owner(self, owner: str | None) -> Sequence[PendingCsr]:
        """Return the pending CSRs of an owner, or (None) of all owners."""
        stored = await self._csrs.stored.read_all_or_skip("" if owner is None else keys.PENDING_CSR.build_key(owner))
        return [
            stored[key] async for key in CooperativeIterator(sorted(stored)) if not await self._is_answered(stored[key])
        ]

    async def list_certificate_keys(self, owner: str) -> Sequence[str]:
        """Return the keys of the certificates for which an owner has a pending CSR."""
        return [pending.certificate.key for pending in await self.list_of_owner(owner)]

    async def put(self, pending: PendingCsr) -> None:
        """Store a CSR in place of any other. Raises Conflict if its owner has too many CSRs."""
        owner = pending.certificate.owner
        key = keys.PENDING_CSR.build_key(pending.certificate.id)
        existing = set(await self._csrs.stored.list_names(owner))
        if len(existing) >= MAX_PENDING_CSRS_PER_OWNER:  # some records may be tombstones
            existing = set(await self._csrs.stored.read_all_or_skip(owner))
        if key not in existing and len(existing) >= MAX_PENDING_CSRS_PER_OWNER:
            raise Conflict(
                f"'{owner}' has reached the limit of {MAX_PENDING_CSRS_PER_OWNER} pending CSRs: import their "
                "certificates, or cancel unused CSRs with 'acme-manager certificate cancel-csr CERTIFICATE'"
            )
        current = self._deps.state.certificates.get(key)
        if current is not None:  # if the clock went back, the current version would look like the answer
            pending = attrs.evolve(pending, created_at=max(pending.created_at, current.issued_at))
        pending = attrs.evolve(pending, has_new_key=current is None or not await self._has_current_key(pending))
        await self._csrs.edit(key, lambda _: pending)

    async def delete(self, id: CertificateId) -> None:
        """Destroy a CSR and its private key."""
        try:
            await self._csrs.delete(keys.PENDING_CSR.build_key(id))
        except AcmeManagerError:
            self._cleaned_in_term = None
            raise

    async def delete_host_csr(self, id: CertificateId) -> None:
        """Outside a job, delete a CSR whose key is on a host. A CSR with a server-generated key stays."""
        async with self._deps.jobs.record_locks.hold(id.key):
            await self._csrs.edit(
                keys.PENDING_CSR.build_key(id), lambda pending: pending if pending and pending.private_key else None
            )

    async def delete_answered(self) -> None:
        """Delete the records that interrupted imports have left. Reads storage only if there may be such records."""
        term = self._deps.ring.leader_term()
        if self._cleaned_in_term == term:
            return
        self._cleaned_in_term = term
        try:
            for key, pending in (await self._csrs.stored.read_all_or_skip()).items():
                if await self._is_answered(pending):
                    await self._csrs.edit(key, partial(_keep_if_changed, pending))
        except AcmeManagerError:
            self._cleaned_in_term = None
            raise

    async def _is_answered(self, pending: PendingCsr) -> bool:
        """Return True if the current version was imported after the CSR's creation, with the CSR's key.

        If the key is reused, a version that lacks some of the names answers an earlier CSR.
        """
        current = self._deps.state.certificates.get(pending.certificate.key)
        if current is None or not current.imported or current.issued_at <= pending.created_at:
            return False
        if not pending.has_new_key and not set(pending.certificate.identifiers) <= set(current.identifiers):
            return False
        return await self._has_current_key(pending)

    async def _has_current_key(self, pending: PendingCsr) -> bool:
        path = keys.build_certificate_path(self._deps.certificate_prefix, pending.certificate.id)
        stored = await self._deps.storage.get(path)
        try:
            return extract_leaf_public_key(str((stored.value or {}).get("cert"))) == pending.public_key
        except ValueError:
            return False


def _keep_if_changed(expected: PendingCsr, pending: PendingCsr | None) -> PendingCsr | None:
    return None if pending == expected else pending


class _StoredCsr(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    request: dict[str, Any]
    csr_pem: str
    private_key: str
    created_at: int
    has_new_key: bool = False


def _encode(pending: PendingCsr) -> bytes:
    stored = _StoredCsr(
        request=certificate_to_json(pending.certificate),
        csr_pem=pending.csr,
        private_key=pending.private_key,
        created_at=pending.created_at,
        has_new_key=pending.has_new_key,
    )
    return msgspec.json.encode(stored)


def _decode(_key: str, encoded: bytes) -> PendingCsr:
    stored = msgspec.json.decode(encoded, type=_StoredCsr)
    return PendingCsr(
        certificate=certificate_from_json(stored.request),
        csr=stored.csr_pem,
        private_key=stored.private_key,
        created_at=stored.created_at,
        has_new_key=stored.has_new_key,
    )


PENDING_CSRS = Declaration[PendingCsr](
    kind=keys.PENDING_CSR,
    title="Pending CSRs",
    entry_type=Codec(_decode, _encode),
    layout=RecordPerKey(field=None),
    sharing=None,
    retention=Retention("Until the certificate is imported, or the CSR is canceled"),
    references=NotIndexed("The records are only in storage, where a lookup lists them by owner"),
    has_secrets=True,
)
