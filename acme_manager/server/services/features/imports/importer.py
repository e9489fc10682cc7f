"""Imports uploaded files as a new certificate, or as the next version of a certificate."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import attrs
import structlog
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest, Unavailable
from acme_manager.common.net.system_roots import read_system_roots
from acme_manager.common.util.concurrency import compute_in_thread
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.certificates.keys import (
    KeyType,
    describe_public_key,
    encryption_to_key_type,
    split_chain,
)
from acme_manager.domain.certificates.names import normalize_name
from acme_manager.domain.imports.chain import ImportedChain, ImportedLeaf, build_chain, find_leaf
from acme_manager.domain.imports.requests import ImportOptions
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.activity.attempts import IssuanceAttemptLog
from acme_manager.server.services.audit.certificates import CertificateAudit
from acme_manager.server.services.certificate_store.pending_csrs import PendingCsrStore
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.features.imports.keys import ImportKeyFinder, KeySource
from acme_manager.server.services.features.imports.orders import ManualOrders
from acme_manager.server.services.features.imports.review import ImportReview, ImportReviewer
from acme_manager.server.services.features.imports.targets import ImportTarget, ImportTargets
from acme_manager.server.services.features.imports.uploads import Upload, UploadedFile, UploadReader
from acme_manager.server.services.orders.open_orders import OpenOrders
from acme_manager.server.services.revocation.revocation import report_unrevoked_import
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)


@attrs.frozen(kw_only=True)
class ImportResult:
    """The imported certificate. `notices` need no confirmation."""

    certificate: Certificate
    review: ImportReview
    notices: Sequence[str]
    previous_needs_revocation: bool


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CertificateImporter:
    """Validates an import completely, and then stores the certificate with a single write. Runs on the leader."""

    deps: NodeDeps
    targets: ImportTargets
    keys: ImportKeyFinder
    reviewer: ImportReviewer
    orders: ManualOrders
    revoked: RevokedSerials
    authorization: CertificateAuthorizer
    store: CertificateStore
    pending_csrs: PendingCsrStore
    open_orders: OpenOrders
    attempts: IssuanceAttemptLog
    audit: CertificateAudit
    _reader: UploadReader = attrs.field(factory=UploadReader, init=False)

    async def import_files(
        self,
        caller: Token,
        files: Sequence[UploadedFile],
        password: str,
        options: ImportOptions,
        *,
        bundle_if_new: bool = False,
    ) -> ImportResult:
        """Import a certificate. Raises ImportNotConfirmed, and the errors of `ImportTargets.run_as_job`.

        `bundle_if_new` makes `bundle` the default for a new certificate, unless an agent has requested the certificate.
        """
        upload = await self._reader.read(files, password)
        leaf = await compute_in_thread(find_leaf, upload.certificates, upload.private_keys)
        id = options.to_certificate_id(caller.username, leaf.names[0].value)
        if not (options.name or options.domain):
            id = await self._find_predecessor_id(caller, leaf, id)
            if not upload.private_keys:
                id = await self.keys.find_certificate_id(caller, leaf, id)
        work = partial(self._import, caller, upload, leaf, options, bundle_if_new=bundle_if_new)
        return await self.targets.run_as_job(caller, id, work)

    async def _find_predecessor_id(self, caller: Token, leaf: ImportedLeaf, default: CertificateId) -> CertificateId:
        """Return the ID of the unnamed import with a leaf's names, whose order the CA may change; or else `default`."""
        await self.targets.certificates.wait_until_request_can_be_validated(default)
        certificates = self.deps.state.certificates
        if certificates.get(default.key) is not None:
            return default
        names = set(leaf.names)
        for name in leaf.names:
            other = certificates.get(replace(default, domain=name.value).key)
            if other is not None and caller.read_access.covers(other) and set(other.identifiers) == names:
                return other.id
        return default

    async def _import(
        self,
        caller: Token,
        upload: Upload,
        leaf: ImportedLeaf,
        options: ImportOptions,
        target: ImportTarget,
        *,
        bundle_if_new: bool,
    ) -> ImportResult:
        key = await self.keys.find_key(caller, leaf, upload, target)
        chain = await compute_in_thread(self._build_chain, leaf, upload, target)
        settings = _choose_settings(leaf, chain, key, options, target)
        if bundle_if_new and target.current is None and key.settings.is_key_on_server:
            settings.setdefault("bundle", True)
        requested = await self.targets.validate_settings(caller, target, key.settings, **settings)
        review = await self.reviewer.review(leaf, chain, key, target.current, caller.id)
        # The record of a host's key has the names of its CSR, to which the CA may have added names.
        all_names = ",".join(name.value for name in (*requested.identifiers, *leaf.names))
        await self.targets.authorize_names(
            caller, replace(requested, san=all_names), request_approval=not options.preview
        )
        review.require_confirmation(options)

        current = target.current
        if current is not None and current.certificate.imported and chain.has_leaf_of(current.cert):
            revocation_reason = None
            stored = self.orders.build_edited_version(requested, chain.pem, current, target.version)
        else:
            requested = replace(requested, renewal_count=current.certificate.renewal_count + 1 if current else 0)
            stored = self.orders.build_new_version(requested, chain.pem, key.private_key, target.version)
            revocation_reason = (
                self.deps.state.directives.get_requirements(current.certificate).revoke if current else None
            )
        result = ImportResult(
            certificate=stored.certificate,
            review=review,
            notices=list(_iter_notices(upload, chain, key, target)),
            previous_needs_revocation=revocation_reason is not None,
        )
        if options.preview:
            return result
        if current is not None and revocation_reason is RevocationReason.keyCompromise:
            async with self.revoked.store_facts() as batch:  # first: no operation selects the key after the import
                self.revoked.record_leaked_key(batch, current)
        await self._store(stored, target)
        if current is not None and current.certificate.imported and result.previous_needs_revocation:
            await report_unrevoked_import(self.deps.follow_ups, current.certificate)
        if key.is_pending_csr:
            with suppress(Unavailable):  # the CSR is no longer pending, and the leader deletes its record later
                await self.pending_csrs.delete(target.id)
        return result

    def _build_chain(self, leaf: ImportedLeaf, upload: Upload, target: ImportTarget) -> ImportedChain:
        return build_chain(
            leaf.certificate,
            upload.certificates,
            current_chain=target.current.ca_issuer if target.current else "",
            system_roots=read_system_roots(),
            now=self.deps.clock.now(),
        )

    async def _store(self, stored: StoredCertificate, target: ImportTarget) -> None:
        certificate = stored.certificate
        with self.authorization.reserve_quota(certificate):
            await self.deps.ring.confirm_leadership()
            await self.open_orders.withdraw(certificate.id)  # of a failed switch to automatic renewal
            await self.store.write(stored, expected=target.version)
        self.audit.record_issuance(stored, self.audit.find_order_origin(certificate), "imported")
        with suppress(Unavailable):
            self.attempts.delete_attempts(certificate.id)
        _log.info("certificate imported", key=certificate.key, serial=certificate.serial, expires=certificate.expires)


def _choose_settings(
    leaf: ImportedLeaf, chain: ImportedChain, key: KeySource, options: ImportOptions, target: ImportTarget
) -> dict[str, Any]:
    """Return the settings that the certificate and the options determine. Raises InvalidRequest."""
    given = {name: getattr(options, name) for name in ("labels", "renewal_days", "renewal_note", "bundle")}
    settings = {name: value for name, value in given.items() if value not in {"", None}}
    # An agent requests another certificate if the record differs from its configuration.
    if not key.settings.is_key_on_server:
        missing = leaf.list_missing_names(key.settings.identifiers)
        if missing:
            raise InvalidRequest(
                f"the certificate does not cover {format_truncated_name_list(missing)}, which its host has requested. "
                "Ask the CA for a certificate with all names, or first remove these names from the agent's "
                "configuration",
                "files",
            )
        return settings
    names = [name.value for name in leaf.names]
    domain = target.id.domain or normalize_name(options.domain)
    if domain and domain not in names:
        message = (
            f"the certificate is for {format_truncated_name_list(names)}, not for {domain}: check the files, or import "
            "them as a separate certificate"
        )
        if chain.unused_subjects:
            message += (
                f". No key was found for {format_truncated_name_list(chain.unused_subjects)}. Only the first key of a "
                "PKCS#12 file is read: export another entry with 'keytool -importkeystore -srckeystore FILE "
                "-srcalias ALIAS -destkeystore entry.p12'"
            )
        raise InvalidRequest(message, "files")
    if not domain:
        domain = key.settings.domain if key.settings.domain in names else names[0]
    key_type = encryption_to_key_type(describe_public_key(leaf.certificate.public_key()))
    return settings | {
        "domain": domain,
        "san": ",".join(name for name in names if name != domain),
        "key_type": key_type if key_type.upper() in KeyType.__members__ else "",
    }


def _iter_notices(upload: Upload, chain: ImportedChain, key: KeySource, target: ImportTarget) -> Iterator[str]:
    if upload.skipped_files:
        yield f"files without a certificate or key were skipped: {format_truncated_name_list(upload.skipped_files)}"
    if chain.unused_subjects:
        yield f"certificates outside the chain were skipped: {format_truncated_name_list(chain.unused_subjects)}"
    if len(upload.private_keys) > 1:
        yield "private keys of other certificates were skipped"
    if upload.private_keys and not key.private_key:
        yield "the private key was not stored, because the host that generated the key keeps it"
    if target.current is not None and chain.has_leaf_of(target.current.cert):
        yield "this certificate is already the current version, so the import does not renew it"
        if not target.current.certificate.bundle and target.current.ca_issuer != split_chain(chain.pem)[1]:
            yield (
                "only the chain has changed. Without 'bundle', only current agents install the chain, and only if it "
                "extends the certificate's validity. With 'bundle', all agents and destinations get the chain"
            )
    if target.pending is not None and not key.is_pending_csr:
        yield "the certificate does not answer the pending CSR, which stays pending"
