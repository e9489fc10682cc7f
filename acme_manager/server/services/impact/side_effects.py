"""Warns about what an action does to pinned keys, and to certificates other than the selected certificates."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress

import attrs
import trio

from acme_manager.common.errors import InvalidRequest, Unavailable
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.key_exchange import CLONE_ADVICE
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.certificate_store.archive import CertificateArchive, compute_id_digest
from acme_manager.server.services.revocation.shared_keys import SharedKeyFinder
from acme_manager.server.services.revocation.unrevoked import UnrevokedCertificates
from acme_manager.server.services.runtime.dependencies import NodeDeps

_SEARCH_TIMEOUT_SECONDS = 3.0  # a person waits; the next search continues with the keys that are known by then
_MAX_CONCURRENT_READS = 4
_INCOMPLETE_WARNING = (
    "The search for certificates with the same key or the same ID did not finish. Repeat the preview to continue."
)


@attrs.define(kw_only=True, eq=False, repr=False)
class SideEffectFinder:
    """Builds the warnings of an impact analysis. Read-only, and works on every node."""

    deps: NodeDeps
    is_key_pinned: Callable[[Certificate], bool]
    is_host_key_cloned: Callable[[Certificate], bool]
    shared_keys: SharedKeyFinder
    archive: CertificateArchive
    unrevoked: UnrevokedCertificates

    async def describe_key_replacement(self, certificates: Iterable[Certificate]) -> list[str]:
        """Return warnings if any of the certificates that get a new key has a pinned key, or a key on clones."""
        pinned_ids = []
        cloned_ids = []
        async for certificate in CooperativeIterator(certificates):
            if self.is_key_pinned(certificate):
                pinned_ids.append(shorten_id(certificate.key))
            if self.is_host_key_cloned(certificate):
                cloned_ids.append(shorten_id(certificate.key))
        warnings = []
        if pinned_ids:
            warnings.append(
                f"The pinned key of {format_truncated_name_list(pinned_ids)} is replaced. TLSA records and key pins "
                "that name the old key stop matching."
            )
        if cloned_ids:
            warnings.append(
                f"The key of {format_truncated_name_list(cloned_ids)} can't be replaced while several machines have "
                f"that key, so the order will wait. {CLONE_ADVICE}."
            )
        return warnings

    async def describe_revocation(
        self, groups: Sequence[Sequence[Certificate]], access: CertificateAccessFilter
    ) -> list[list[str]]:
        """Return the warnings about revoking each group of certificates. They name only what `access` covers."""
        selected = [certificate for group in groups for certificate in group]
        deleted: Mapping[str, Sequence[str]] = {}
        sharing: Mapping[str, Sequence[str]] = {}
        notes = [_INCOMPLETE_WARNING]
        with trio.move_on_after(_SEARCH_TIMEOUT_SECONDS), suppress(Unavailable, InvalidRequest):
            deleted = await self._find_deleted_with_same_id(selected, access)
            sharing = await self._find_with_same_key(selected, access)
            notes = []
        return [[*_describe_deleted(group, deleted), *_describe_sharing(group, sharing), *notes] for group in groups]

    async def _find_deleted_with_same_id(
        self, selected: Sequence[Certificate], access: CertificateAccessFilter
    ) -> Mapping[str, Sequence[str]]:
        """Return descriptions of the valid deleted certificates, by their former ID."""
        by_digest = {
            compute_id_digest(certificate.id): certificate async for certificate in CooperativeIterator(selected)
        }
        owners = {certificate.owner for certificate in selected}
        descriptions = defaultdict[str, list[str]](list)
        for entry in await self.archive.list_entries(owners.pop() if len(owners) == 1 else None):
            current = by_digest.get(entry.id_digest)
            if current is None:
                continue
            archived = await self.archive.read(entry)
            if archived is None or archived.is_version_of(current) or not access.covers(archived.stored.certificate):
                continue
            if archived.is_valid(self.deps.clock.now()):
                descriptions[current.key].append(f"{shorten_id(current.key)} (deletion ID {entry.deletion_id})")
        for renamed, deleted in await self.unrevoked.find_predecessors_from_former_ids(selected):
            if access.covers(deleted):
                descriptions[renamed.key].append(
                    f"{shorten_id(renamed.key)} before its rename (serial number {deleted.serial})"
                )
        return descriptions

    async def _find_with_same_key(
        self, selected: Sequence[Certificate], access: CertificateAccessFilter
    ) -> Mapping[str, Sequence[str]]:
        """Return the IDs of the unselected certificates with the key of a selected certificate, by the selected ID.

        The server generates no key twice, so at least one of two such certificates was requested with a CSR or
        imported, or both reuse the key of an earlier import.
        """
        certificates = self.deps.state.certificates
        selected_ids = {certificate.key async for certificate in CooperativeIterator(selected)}
        key_types = {certificate.encryption for certificate in selected}
        has_supplied_key = any(certificate.has_supplied_key for certificate in selected)
        reuses_key = any(certificate.reuse_key for certificate in selected)
        others = [
            other
            async for other in certificates.iter_records_cooperatively()
            if other.encryption in key_types
            and (has_supplied_key or other.has_supplied_key or (reuses_key and other.reuse_key))
            and other.key not in selected_ids
            and access.covers(other)
        ]
        if not others:
            return {}
        hash_key = self.shared_keys.hash_current_key
        selected_hashes = await map_concurrently(hash_key, selected, max_concurrency=_MAX_CONCURRENT_READS)
        other_hashes = await map_concurrently(hash_key, others, max_concurrency=_MAX_CONCURRENT_READS)
        ids_by_hash = defaultdict[str, list[str]](list)
        async for other, key_hash in CooperativeIterator(zip(others, other_hashes, strict=True)):
            if key_hash:
                ids_by_hash[key_hash].append(other.key)
        return {
            certificate.key: ids_by_hash[key_hash]
            for certificate, key_hash in zip(selected, selected_hashes, strict=True)
        }


def _list_related(group: Sequence[Certificate], related_by_id: Mapping[str, Sequence[str]]) -> str:
    return format_truncated_name_list(
        sorted({name for certificate in group for name in related_by_id.get(certificate.key, ())})
    )


def _describe_deleted(group: Sequence[Certificate], deleted: Mapping[str, Sequence[str]]) -> Iterable[str]:
    listing = _list_related(group, deleted)
    if listing:
        yield (
            f"Deleted certificates had the same ID: {listing}. These stay valid, except that a revocation for "
            "keyCompromise includes each with the same key, or with the same issuer and no other names."
        )


def _describe_sharing(group: Sequence[Certificate], sharing: Mapping[str, Sequence[str]]) -> Iterable[str]:
    listing = _list_related(group, sharing)
    if listing:
        yield (
            f"Other certificates have the same key: {listing}. The key stays in use until these get a new key too. "
            "After a revocation for keyCompromise, a CA such as Let's Encrypt also revokes them."
        )
