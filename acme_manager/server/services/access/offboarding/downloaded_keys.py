"""Finds the certificates that have a downloaded private key, by comparing public keys."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

import attrs
import trio
from cryptography.exceptions import UnsupportedAlgorithm

from acme_manager.common.errors import InvalidRequest, StorageDenied, Unavailable
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.server.services.access.offboarding.access_history import KeyDownload
from acme_manager.server.services.revocation.shared_keys import SharedKeyFinder
from acme_manager.server.services.state.state import ClusterState

_SEARCH_TIMEOUT_SECONDS = 5.0  # the next search continues with the keys that are known by then
_MAX_CONCURRENT_READS = 4


@attrs.define(kw_only=True, eq=False)
class DownloadedKeys:
    """The existing and deleted certificates that have a downloaded key, in the current or another valid version."""

    is_complete: bool = False  # whether all keys were compared
    owners: set[str] = attrs.field(factory=set)  # of the deleted certificates that may be included
    ids_without_uid: set[str] = attrs.field(factory=set)  # `includes` does not cover these IDs
    _uids: set[str] = attrs.field(factory=set, init=False)
    _fingerprints: set[str] = attrs.field(factory=set, init=False)

    def includes(self, certificate: Certificate) -> bool:
        """Return True if the certificate has a downloaded key, or may have a key that could not be compared."""
        return certificate.leaf_sha256 in self._fingerprints or (bool(self._uids) and certificate.ref.uid in self._uids)

    async def search(
        self,
        state: ClusterState,
        finder: SharedKeyFinder,
        downloads: Iterable[KeyDownload],
        is_listed: Callable[[Certificate], bool],
    ) -> None:
        """Search for a limited time. Existing certificates that a review lists anyway (`is_listed`) are not read."""
        comparable = []
        async for download in CooperativeIterator(downloads):
            if download.key_hash:
                comparable.append(download)
            else:
                self._add_without_comparison(download)
        with (
            trio.move_on_after(_SEARCH_TIMEOUT_SECONDS),
            suppress(Unavailable, StorageDenied, InvalidRequest, ValueError, UnsupportedAlgorithm),
        ):
            if comparable:
                await self._compare_keys(state, finder, comparable, is_listed)
            self.is_complete = True
        if not self.is_complete:
            async for download in CooperativeIterator(comparable):
                self._add_without_comparison(download)

    def _add_without_comparison(self, download: KeyDownload) -> None:
        """Include every version of the downloaded certificate, and any import of the downloaded version."""
        if download.fingerprint:
            self._fingerprints.add(download.fingerprint)
        if download.uid:
            self._uids.add(download.uid)
            self.owners.update(download.owners)
        else:
            self.ids_without_uid.add(download.certificate_key)

    async def _compare_keys(
        self,
        state: ClusterState,
        finder: SharedKeyFinder,
        downloads: list[KeyDownload],
        is_listed: Callable[[Certificate], bool],
    ) -> None:
        key_hashes = {download.key_hash for download in downloads}
        downloaded_uids = {download.uid for download in downloads}

        async def compare_versions(certificate: Certificate) -> None:
            hashes = await finder.list_keys_in_use(certificate)
            if hashes & key_hashes or (not hashes and certificate.ref.uid in downloaded_uids):
                self._uids.add(certificate.ref.uid)

        # The server generates no key twice. With `reuse_key`, a key may come from an earlier import.
        to_read = []
        with_csr = []
        async for certificate in state.certificates.iter_records_cooperatively():
            if is_listed(certificate):
                continue
            if certificate.imported or certificate.reuse_key or certificate.ref.uid in downloaded_uids:
                to_read.append(certificate)
            elif certificate.quoted_csr:
                with_csr.append(certificate)
        await map_concurrently(compare_versions, to_read, max_concurrency=_MAX_CONCURRENT_READS)
        async for certificate in CooperativeIterator(with_csr):
            if await finder.hash_current_key(certificate) in key_hashes:
                self._uids.add(certificate.ref.uid)
        for ref in await finder.find_valid_copies(key_hashes):
            self._uids.add(ref.uid)
            self.owners.add(ref.owner)
