"""Finds the private key of an imported certificate by its public key.

Anybody can make a certificate for any public key, so a match proves nothing about the caller. A stored key therefore
stays with its own certificate, and is used only for a caller who may change the version or the CSR that has the key.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import CertificateNotFound, InvalidRequest, NameNotAllowed, StorageDenied
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    StoredCertificate,
    encode_quoted_text,
)
from acme_manager.domain.certificates.custody import KeyHolder
from acme_manager.domain.certificates.issued import IssuedCertificate, parse_stored_previous_certificates
from acme_manager.domain.certificates.keys import extract_leaf_public_key
from acme_manager.domain.imports.chain import ImportedLeaf
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.access.restricted_keys import RestrictedKeys
from acme_manager.server.services.certificate_store.pending_csrs import PendingCsrStore
from acme_manager.server.services.certificate_store.versions import CertificateVersionStore, LoadedVersion
from acme_manager.server.services.features.imports.targets import ImportTarget
from acme_manager.server.services.features.imports.uploads import Upload
from acme_manager.server.services.preflight.validation import check_token_may_modify


@attrs.frozen(kw_only=True)
class KeySource:
    """The key of an imported certificate, and the settings that come with that key."""

    settings: Certificate  # has a CSR if a host has the key
    private_key: str = attrs.field(repr=False)
    is_pending_csr: bool = False
    earlier_version: Certificate | None = None  # set if only that version has the key


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ImportKeyFinder:
    """Searches pending CSRs and stored versions. Methods raise InvalidRequest, and the errors of storage."""

    csrs: PendingCsrStore
    versions: CertificateVersionStore
    restricted_keys: RestrictedKeys

    async def find_certificate_id(self, caller: Token, leaf: ImportedLeaf, default: CertificateId) -> CertificateId:
        """Return the ID of the pending CSR that a leaf answers, or `default` if that ID or no CSR has the key."""
        matches = {
            pending.certificate.key: pending.certificate.id
            async for pending in CooperativeIterator(await self.csrs.list_of_owner(caller.username))
            if pending.public_key == leaf.public_key and _may_change(caller, pending.certificate)
        }
        if not matches or default.key in matches:
            return default
        if _find_version_with_key(caller, leaf, await self.versions.read_newest(default)) is not None:
            return default
        if len(matches) > 1:
            raise InvalidRequest(
                f"the certificate matches several pending CSRs: {format_truncated_name_list(sorted(matches))}. Give "
                "the name of the certificate to import",
                "name",
            )
        (id,) = matches.values()
        return id

    async def find_key(self, caller: Token, leaf: ImportedLeaf, upload: Upload, target: ImportTarget) -> KeySource:
        """Find a leaf's key in the target's pending CSR, its current version, the upload or its earlier versions."""
        if upload.private_keys and leaf.public_key not in upload.private_keys:
            raise InvalidRequest(
                "the private key does not match the certificate: add the key with which the CSR was created", "files"
            )
        current = target.current
        pending = target.pending
        has_current_key = current is not None and extract_leaf_public_key(current.cert) == leaf.public_key
        if pending is not None and pending.public_key == leaf.public_key:
            answers_earlier_csr = has_current_key and leaf.list_missing_names(pending.certificate.identifiers)
            if not answers_earlier_csr:
                settings = _merge_settings(pending.certificate, current)
                return KeySource(settings=settings, private_key=pending.private_key, is_pending_csr=True)
        if current is not None and has_current_key:
            self.restricted_keys.require_access(caller, current.certificate)
            return KeySource(settings=current.certificate, private_key=current.private_key)
        if upload.private_keys:
            settings = replace(current.certificate, quoted_csr=encode_quoted_text("")) if current else Certificate()
            return KeySource(settings=settings, private_key=upload.private_keys[leaf.public_key])
        earlier = _find_version_with_key(caller, leaf, await self._read_history(target))
        if earlier is None:
            raise InvalidRequest(
                "the private key is missing: the certificate matches neither a pending CSR nor a stored version of "
                f"{shorten_id(target.id.key)}. Add the key file, or specify the certificate for which the CSR was "
                "created",
                "files",
            )
        self.restricted_keys.require_access(caller, earlier.certificate)
        return KeySource(
            settings=_merge_settings(earlier.certificate, current),
            private_key=earlier.private_key,
            earlier_version=earlier.certificate,
        )

    async def _read_history(self, target: ImportTarget) -> Sequence[LoadedVersion]:
        if target.current is None:
            return ()
        try:
            return await self.versions.read_all_versions(target.id)
        except StorageDenied as error:  # permission to read the history is optional
            raise InvalidRequest(
                "the private key is missing, and storage denies access to the earlier versions of "
                f"{shorten_id(target.id.key)}. Add the key file, or correct the Vault policy "
                "(needs administrator rights)",
                "files",
            ) from error


def _find_version_with_key(
    caller: Token, leaf: ImportedLeaf, history: Sequence[LoadedVersion]
) -> StoredCertificate | None:
    for stored in _iter_own_versions(history):
        certificate = stored.certificate
        is_key_available = stored.private_key or certificate.key_holder is KeyHolder.HOST
        is_match = extract_leaf_public_key(stored.cert) == leaf.public_key
        if is_key_available and is_match and _may_change(caller, certificate):
            return stored
    return None


def _iter_own_versions(history: Sequence[LoadedVersion]) -> Iterator[StoredCertificate]:
    """Yield the unrevoked versions of the certificate that has a storage path now. `history` is newest first.

    The path also keeps versions of deleted certificates that had the same ID. A deleted version marks that boundary,
    but the cleanup and the restore of a backup remove the mark. A version therefore counts only if a later version
    also lists it as a predecessor.
    """
    predecessors: set[tuple[str, int]] = set()
    for version in history:
        if version.info.deleted:
            return
        if version.stored is None or version.info.error:
            continue
        issued = IssuedCertificate.from_stored_certificate(version.stored, version.info.version)
        if version is not history[0] and (issued.cert, issued.issued_at) not in predecessors:
            continue
        with suppress(ValueError):  # a manual edit has damaged the list
            listed = parse_stored_previous_certificates(version.stored)
            predecessors.update((other.cert, other.issued_at) for other in (issued, *listed))
        if not version.info.revoked:
            yield version.stored


def _may_change(caller: Token, certificate: Certificate) -> bool:
    try:
        check_token_may_modify(caller, certificate)
    except (CertificateNotFound, NameNotAllowed):
        return False
    return True


def _merge_settings(with_key: Certificate, current: StoredCertificate | None) -> Certificate:
    """Return the settings for the key of a CSR or an earlier version: the host's request, or the current settings."""
    if current is None:
        return with_key
    if not with_key.is_key_on_server:
        return replace(with_key, renewal_note=current.certificate.renewal_note)
    return replace(current.certificate, domain=with_key.domain, san=with_key.san, quoted_csr=with_key.quoted_csr)
