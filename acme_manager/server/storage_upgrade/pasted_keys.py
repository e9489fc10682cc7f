"""Removes private keys that users pasted into requests, and that the first release stored with the certificates.

Anyone allowed to list a certificate could read such a key, so the certificate is flagged until it has a new key. New
nodes strip the keys from everything that they read (domain/certificates/certificate.py). Here the leader removes them
from storage:

- from a certificate's secret and its versions, as soon as reconciliation finds a key, which the Go program may have
  written at any time;
- from older versions of all other certificates in one scan.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import attrs
import msgspec
import structlog

from acme_manager.common.errors import OperationInProgress, StaleVersion, StorageDenied
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import WakeupEvent, map_concurrently
from acme_manager.domain.certificates.certificate import CertificateId, certificate_from_json, strip_pasted_private_keys
from acme_manager.domain.certificates.disclosure import derive_key_identifier
from acme_manager.domain.relations import STANDALONE
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificates.disclosures import KeyDisclosures
from acme_manager.server.services.collections.collection import Collection
from acme_manager.server.services.collections.declaration import Declaration, Retention
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.follow_ups import FollowUpKind
from acme_manager.server.services.runtime.jobs import Job

_log = structlog.get_logger(__name__)

# secrets scanned between two saves of the progress
_SCAN_BATCH_SIZE = 200
_MAX_CONCURRENT_READS = 4


class KeySearchProgress(msgspec.Struct, frozen=True, omit_defaults=True):
    """How far the search of old certificate versions has got. `upto` is the last path that was searched."""

    upto: str = ""
    done: bool = False


KEY_SEARCH = Declaration[KeySearchProgress](
    kind=keys.KEY_SEARCH,
    title="Progress of the search for pasted private keys",
    entry_type=KeySearchProgress,
    layout=RecordPerKey(field=None),
    sharing=None,
    retention=Retention("permanently"),
    references=STANDALONE,
    is_optional=True,
)


@attrs.define(kw_only=True, eq=False, repr=False)
class PastedKeyRemover:
    """Removes pasted private keys from storage, on the leader. `wakeup` is signalled when a key is found."""

    deps: NodeDeps
    audit: AuditLog
    disclosures: KeyDisclosures
    revocations: RevocationService
    wakeup: WakeupEvent = attrs.field(factory=WakeupEvent)
    _progress: Collection[KeySearchProgress] = attrs.field(
        default=attrs.Factory(lambda self: self.deps.collections.open(KEY_SEARCH), takes_self=True), init=False
    )
    # Secrets with a key, by their path.
    _pending_removals: dict[str, CertificateId] = attrs.field(factory=dict, init=False)
    _denied: bool = attrs.field(default=False, init=False)  # whether Vault has refused a removal

    def schedule_removal(self, key: str, id: CertificateId) -> None:
        """Schedule the removal of a pasted key from a certificate's secret."""
        self._pending_removals[key] = id
        self.wakeup.notify()

    async def run_once(self) -> Mapping[str, int]:
        """Remove the keys found so far, and scan for more if that was never done. Raises StorageUnavailable."""
        await self.disclosures.clear_replaced_keys()
        removed = await self._process_pending_removals()
        if not self._denied:
            removed += await self._scan_all_versions()
        return {"removed": removed, "waiting": len(self._pending_removals)}

    async def _scan_all_versions(self) -> int:
        """Scan all versions of all certificates, resuming an earlier scan. Do nothing if a scan has finished."""
        removed = 0
        progress = await self._read_progress()
        if progress.done:
            return 0
        all_keys = await self.deps.storage.list(
            self.deps.certificate_prefix, skip=keys.build_internal_records_prefix(self.deps.certificate_prefix)
        )
        remaining_keys = [key for key in all_keys if key > progress.upto]
        _log.info(
            "searching old certificate versions in storage for private keys that were pasted into requests",
            secrets=len(remaining_keys),
        )
        for start in range(0, len(remaining_keys), _SCAN_BATCH_SIZE):
            batch = remaining_keys[start : start + _SCAN_BATCH_SIZE]
            await map_concurrently(self._scan_secret, batch, max_concurrency=_MAX_CONCURRENT_READS)
            removed += await self._process_pending_removals()
            if self._pending_removals:
                return removed  # other jobs are using these certificates: the next run retries
            await self._save_progress(KeySearchProgress(upto=batch[-1]))
        # If Vault denied something, the next process tries everything again, perhaps with a corrected policy.
        await self._save_progress(KeySearchProgress(done=not self._denied))
        _log.info("finished searching old certificate versions for pasted private keys", removed=removed)
        return removed

    async def _scan_secret(self, key: str) -> None:
        id = keys.parse_certificate_path(self.deps.certificate_prefix, key) or keys.parse_legacy_named_certificate_path(
            self.deps.certificate_prefix, key
        )
        if id is not None and await self._find_versions_with_pasted_keys(key, id):
            self._pending_removals[key] = id

    async def _process_pending_removals(self) -> int:
        """Remove the keys found, and return the number of secrets cleaned. Busy certificates are left for later."""
        removed = 0
        for key, id in tuple(self._pending_removals.items()):
            try:
                # Run as a job of that certificate, so that no order for it writes a version at the same time.
                removed += await self.deps.jobs.run_or_join(
                    id.key, "pasted key", partial(self._remove_keys_from_secret, key, id), quiet=True
                )
            except (OperationInProgress, StaleVersion):
                continue
            except StorageDenied as error:
                self._denied = True
                _log.error(
                    "an exposed private key could not be removed from old certificate versions because storage denied "
                    "access; correct the Vault policy and restart the leader",
                    key=key,
                    error=error,
                    alerted_as="undestroyed_keys",
                )
                await self.deps.follow_ups.record(
                    FollowUpKind.UNDESTROYED_KEYS, key, "Storage denied destroying versions with a pasted private key"
                )
            del self._pending_removals[key]
        return removed

    async def _remove_keys_from_secret(self, key: str, id: CertificateId, _job: Job[int]) -> int:
        """Remove pasted keys from a secret: replace its newest version, and destroy those that have one."""
        await self.deps.ring.confirm_leadership()
        versions = await self._find_versions_with_pasted_keys(key, id)
        if not versions:
            return 0
        await self._record_disclosure(id, [value for value in versions.values() if value is not None])
        newest = await self.deps.storage.get(key)
        was_scan_finished = False
        if newest.value is not None and newest.version in versions:
            was_scan_finished = (await self._read_progress()).done
            if was_scan_finished:
                await self._save_progress(KeySearchProgress())  # in case this process dies here
            await self.deps.storage.put(key, strip_pasted_private_keys(newest.value), expected=newest.version)
        await self.revocations.save_copies_for_revocation(id, include_current=False)
        await self.deps.storage.destroy_versions(key, sorted(versions))
        if was_scan_finished:
            await self._save_progress(KeySearchProgress(done=True))
        _log.warning(
            "a private key had been pasted into a certificate's metadata, and has been removed from storage",
            key=id.key,
            versions=sorted(versions),
            remedy=(
                "other users may have read the pasted private key: replace it wherever it is used. If it is this "
                "certificate's own key, follow the steps on the certificate's page in the web UI "
                "(`acme-manager certificate replace-key CERTIFICATE`)"
            ),
        )
        self.audit.record_system_action(
            "key.removed", id, detail="the private key had been pasted into the certificate's metadata"
        )
        return 1

    async def _find_versions_with_pasted_keys(self, key: str, id: CertificateId) -> dict[int, Mapping[str, Any] | None]:
        """Return the versions that contain a pasted key. A deleted version is unreadable and counts as its predecessor.

        Secrets that other programs keep at such a path have no `owner`, and are left alone.
        """
        affected: dict[int, Mapping[str, Any] | None] = {}
        has_key = False
        for info in await self.deps.storage.list_versions(key):
            if info.destroyed:
                continue
            value = (await self.deps.storage.get(key, info.version)).value
            if value is not None:
                has_key = value.get("owner") == id.owner and strip_pasted_private_keys(value) is not value
            if has_key:
                affected[info.version] = value
        return affected

    async def _record_disclosure(self, id: CertificateId, records: list[Mapping[str, Any]]) -> None:
        """Record that a certificate's key was disclosed, unless the key has been replaced since."""
        certificate = self.deps.state.certificates.get(id.key)
        if certificate is None or derive_key_identifier(certificate) not in {
            derive_key_identifier(certificate_from_json(record)) for record in records
        }:
            return
        await self.disclosures.record(certificate)

    async def _read_progress(self) -> KeySearchProgress:
        return await self._progress.stored.read("") or KeySearchProgress()

    async def _save_progress(self, progress: KeySearchProgress) -> None:
        await self._progress.edit("", lambda _stored: progress)
