"""Hands out, lists and cancels the CSRs of imported certificates."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import attrs
from cryptography import x509

from acme_manager.common.errors import CertificateExists, Conflict, InvalidRequest, NotFound
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.common.util.concurrency import compute_in_thread
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.disclosure import KeyStatus, hash_public_key
from acme_manager.domain.certificates.keys import (
    DEFAULT_KEY_TYPE,
    PrivateKey,
    create_csr,
    csr_to_pem,
    key_to_pem,
    parse_csr,
    read_private_key,
)
from acme_manager.domain.certificates.names import normalize_name
from acme_manager.domain.imports.requests import CsrParams
from acme_manager.domain.imports.subject import inherit_subject, parse_subject
from acme_manager.domain.limits.sizes import validate_field_sizes
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.certificate_store.pending_csrs import PendingCsr, PendingCsrStore
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.features.imports.orders import build_other_key_conflict, has_unique_key
from acme_manager.server.services.features.imports.targets import ImportTarget, ImportTargets
from acme_manager.server.services.orders.key_reuse import KeyReusePolicy
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CsrService:
    """Provides the CSR for a certificate's next purchase. No method returns a private key."""

    deps: NodeDeps
    targets: ImportTargets
    store: PendingCsrStore
    key_reuse: KeyReusePolicy
    revoked: RevokedSerials

    def has_compromised_key(self, pending: PendingCsr) -> bool:
        """Return True if the CSR's key has leaked, so that a certificate for the CSR could not be imported."""
        return self.revoked.get_key_status(hash_public_key(pending.public_key)) is KeyStatus.COMPROMISED

    async def list_visible(self, access: CertificateAccessFilter) -> Sequence[PendingCsr]:
        """On any node, return the pending CSRs that a caller may see. Raises the errors of storage."""
        all_pending = await self.store.list_of_owner(access.owner)
        return [attrs.evolve(pending, private_key="") for pending in all_pending if access.covers(pending.certificate)]

    async def get_visible(self, id: CertificateId, access: CertificateAccessFilter) -> PendingCsr:
        """On any node, return one pending CSR. Raises NotFound, and the errors of storage."""
        pending = await self.store.get(id)
        if pending is None or not access.covers(pending.certificate):
            raise _build_not_found_error(id)
        return attrs.evolve(pending, private_key="")

    async def get_or_create(self, caller: Token, params: CsrParams) -> PendingCsr:
        """Return the CSR, which keeps its key until an import or a cancellation. Raises as `run_as_job` does."""
        validate_field_sizes(params)
        id = params.to_certificate_id(caller.username)
        try:
            pending = await self.targets.run_as_job(caller, id, partial(self._get_or_create, caller, params))
        except CertificateExists:
            if params.domain:
                raise
            raise _build_missing_domain_error(id) from None  # a hidden certificate looks like a missing one
        return attrs.evolve(pending, private_key="")

    async def cancel(self, caller: Token, id: CertificateId, *, preview: bool = False) -> None:
        """Destroy a pending CSR and its private key. Raises NotFound, and as `run_as_job` does."""

        async def delete(target: ImportTarget) -> None:
            if target.pending is None:
                raise _build_not_found_error(target.id)
            if not preview:
                await self.store.delete(target.id)

        try:
            await self.targets.run_as_job(caller, id, delete)
        except CertificateExists:  # hidden from the caller
            raise _build_not_found_error(id) from None

    async def _get_or_create(self, caller: Token, params: CsrParams, target: ImportTarget) -> PendingCsr:
        existing = target.pending or target.current
        if existing is None and not params.domain:
            raise _build_missing_domain_error(target.id)
        base = existing.certificate if existing else Certificate()
        if base.is_key_on_server:
            pending = await self._create_server_csr(caller, params, base, target)
        else:
            pending = self._get_host_csr(params, base, target)
        if self.has_compromised_key(pending):
            raise _build_compromised_key_error(pending)
        if pending is not target.pending:
            await self.store.put(pending)
        return pending

    def _get_host_csr(self, params: CsrParams, base: Certificate, target: ImportTarget) -> PendingCsr:
        if params.san or params.key_type or params.subject or normalize_name(params.domain) not in {"", base.domain}:
            raise InvalidRequest(
                f"the CSR of {shorten_id(base.key)} can't be changed here, because a host has its key: change the "
                "names or the key type in the agent's configuration"
            )
        now = to_unix_milliseconds(self.deps.clock.now())
        pending = target.pending or PendingCsr(
            certificate=base, csr=csr_to_pem(parse_csr(base.csr).der), created_at=now
        )
        if target.current is not None and not has_unique_key(pending, target.current):
            reason = self.key_reuse.find_reason_to_replace_key(target.current.certificate)
            if reason:
                raise Conflict(
                    f"{shorten_id(base.key)} needs a new key, because {reason}: repeat the request after the host's "
                    "agent has sent a new CSR at its next run"
                )
        return pending

    async def _create_server_csr(
        self, caller: Token, params: CsrParams, base: Certificate, target: ImportTarget
    ) -> PendingCsr:
        given = {"domain": params.domain, "san": params.san, "key_type": params.key_type.lower()}
        changes = {name: value for name, value in given.items() if value}
        requested = await self.targets.validate_settings(caller, target, base, **changes)
        subject = _choose_subject(params, target)
        await self.targets.authorize_names(caller, requested, request_approval=True)
        key = await self._choose_key(requested, target)
        csr = await compute_in_thread(create_csr, key, requested.identifiers, subject)
        if target.pending is not None and _has_same_content(target.pending, csr):
            return target.pending
        now = to_unix_milliseconds(self.deps.clock.now())
        return PendingCsr(certificate=requested, csr=csr_to_pem(csr), private_key=key_to_pem(key), created_at=now)

    async def _choose_key(self, requested: Certificate, target: ImportTarget) -> PrivateKey:
        pending = target.pending
        if pending is None or not has_unique_key(pending, target.current):
            return await self.key_reuse.choose_key(requested, target.current, None)
        key_types = {(settings.key_type or DEFAULT_KEY_TYPE).lower() for settings in (requested, pending.certificate)}
        if len(key_types) > 1:
            raise build_other_key_conflict(pending)
        key = await compute_in_thread(read_private_key, pending.private_key)
        assert isinstance(key, PrivateKey), "the server has generated the key"
        return key


def _choose_subject(params: CsrParams, target: ImportTarget) -> Sequence[x509.NameAttribute[Any]]:
    if params.subject:
        return parse_subject(params.subject)
    if target.pending is not None:
        return inherit_subject(x509.load_pem_x509_csr(target.pending.csr.encode()))
    if target.current is not None:
        return inherit_subject(x509.load_pem_x509_certificate(target.current.cert.encode()))
    return ()


def _has_same_content(pending: PendingCsr, csr: bytes) -> bool:
    pending_content = x509.load_pem_x509_csr(pending.csr.encode()).tbs_certrequest_bytes
    return pending_content == x509.load_der_x509_csr(csr).tbs_certrequest_bytes


def _build_compromised_key_error(pending: PendingCsr) -> Conflict:
    key = pending.certificate.key
    next_step = "repeat the request"
    if not pending.certificate.is_key_on_server:
        next_step = "let the host's agent send a CSR for a new key"
    return Conflict(
        f"the CSR of {shorten_id(key)} can't be used, because its key was reported as compromised: cancel any pending "
        f"CSR in the web UI or with 'acme-manager certificate cancel-csr {shorten_id(key)}', and {next_step}"
    )


def _build_not_found_error(id: CertificateId) -> NotFound:
    return NotFound(f"{shorten_id(id.key)} has no pending CSR: see the list of pending CSRs")


def _build_missing_domain_error(id: CertificateId) -> InvalidRequest:
    return InvalidRequest(
        f"{shorten_id(id.key)} does not exist: check the name, or give the domains of a new certificate", "domain"
    )
