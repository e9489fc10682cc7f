"""Removes private keys that users pasted into requests, and that the first release stored with the certificates.

Anyone allowed to list a certificate could read such a key, so the certificate is flagged until it has a new key. New
nodes strip the keys from everything that they read (domain/certificate.py). Here the leader removes them from storage:

- from a certificate's secret and its versions, as soon as reconciliation finds a key, whichever node wrote it;
- from older versions of all other certificates in one scan, once no node that accepts such keys can become leader.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import attrs
import structlog

from acme_manager.domain import formats
from acme_manager.domain.certificate import CertificateId, certificate_from_json, without_pasted_keys
from acme_manager.domain.disclosure import Disclosure, key_of
from acme_manager.domain.times import milliseconds
from acme_manager.errors import OperationInProgress, StaleVersion, StorageDenied
from acme_manager.services.audit.log import Audit
from acme_manager.services.revocation.revocation import Revocations
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.runtime.jobs import Job
from acme_manager.storage import keys
from acme_manager.storage.records import Records
from acme_manager.util.concurrency import Bell, together

_log = structlog.get_logger(__name__)

# secrets scanned between two saves of the progress
_TOGETHER = 200
_AT_ONCE = 4


@attrs.define(kw_only=True, eq=False, repr=False)
class PastedKeys:
    """Removes pasted private keys from storage, on the leader. `wakeup` is signalled when a key is found."""

    base: Base
    audit: Audit
    revocations: Revocations
    bell: Bell = attrs.field(factory=Bell)
    _found: dict[str, CertificateId] = attrs.field(factory=dict, init=False)  # secrets with a key, by their path
    _loaded: bool = attrs.field(default=False, init=False)
    _denied: bool = attrs.field(default=False, init=False)  # whether Vault has refused a removal

    @property
    def _disclosures(self) -> Records[Disclosure]:
        return self.base.records(keys.DISCLOSURE, Disclosure)

    def found(self, key: str, id: CertificateId) -> None:
        """Schedule the removal of a pasted key from a certificate's secret."""
        self._found[key] = id
        self.bell.ring()

    async def run_once(self) -> Mapping[str, int]:
        """Remove the keys found so far, and scan for more if that was never done. Raises StorageUnavailable."""
        if not self._loaded:
            await self._load()
        await self._forget_replaced()
        removed = await self._remove_found()
        if not self._denied and self.base.ring.format() >= formats.WITHOUT_PASTED_KEYS:
            removed += await self._search()
        return {"removed": removed, "waiting": len(self._found)}

    async def _load(self) -> None:
        """Publish the stored key disclosures to all nodes."""
        for disclosure in (await self._disclosures.all()).values():
            self.base.state.disclosures.publish(disclosure.certificate, disclosure)
        self._loaded = True

    async def _forget_replaced(self) -> None:
        """Remove the disclosures of certificates that now have a different key."""
        for key, disclosure in list(self.base.state.disclosures.items()):
            certificate = self.base.state.certificates.get(key)
            if certificate is not None and not disclosure.is_about(certificate):
                await self._disclosures.forget(certificate.id)
                self.base.state.disclosures.withdraw(key)
                _log.info("the certificate's exposed private key has been replaced. No action is needed", key=key)

    async def _search(self) -> int:
        """Scan all versions of all certificates, resuming an earlier scan. Do nothing if a scan has finished."""
        progress_path = keys.KEY_SEARCH.at(self.base.prefix)
        removed = 0
        progress_entry = await self.base.storage.get(progress_path)
        progress = progress_entry.value or {}
        version = progress_entry.version
        if progress.get("done"):
            return 0
        all_keys = await self.base.storage.list(self.base.prefix, skip=keys.ours_prefix(self.base.prefix))
        remaining_keys = [key for key in all_keys if key > progress.get("upto", "")]
        _log.info(
            "searching old certificate versions in storage for private keys that were pasted into requests",
            secrets=len(remaining_keys),
        )
        for start in range(0, len(remaining_keys), _TOGETHER):
            batch = remaining_keys[start : start + _TOGETHER]
            await together(self._look, batch, at_once=_AT_ONCE)
            removed += await self._remove_found()
            if self._found:
                return removed  # other jobs are using these certificates: the next run retries
            version = await self.base.storage.put(progress_path, {"upto": batch[-1]}, expected=version)
        # If Vault denied something, the next process tries everything again, perhaps with a corrected policy.
        await self.base.storage.put(progress_path, {"upto": ""} if self._denied else {"done": True}, expected=version)
        _log.info("finished searching old certificate versions for pasted private keys", removed=removed)
        return removed

    async def _look(self, key: str) -> None:
        id = keys.certificate_id_from_key(self.base.prefix, key) or keys.old_named_id_from_key(self.base.prefix, key)
        if id is not None and await self._versions_with_keys(key, id):
            self._found[key] = id

    async def _remove_found(self) -> int:
        """Remove the keys found, and return the number of secrets cleaned. Busy certificates are left for later."""
        removed = 0
        for key, id in tuple(self._found.items()):
            try:
                # Run as a job of that certificate, so that no order for it writes a version at the same time.
                removed += await self.base.jobs.run(id.key, "pasted key", partial(self._remove, key, id), quiet=True)
            except (OperationInProgress, StaleVersion):
                continue
            except StorageDenied as error:
                self._denied = True
                _log.error(
                    "an exposed private key could not be removed from old certificate versions because storage denied "
                    "access; correct the Vault policy and restart the leader",
                    key=key,
                    error=error,
                )
            del self._found[key]
        return removed

    async def _remove(self, key: str, id: CertificateId, _job: Job[int]) -> int:
        """Remove pasted keys from a secret: replace its newest version, and destroy those that have one."""
        await self.base.ring.confirm()
        versions = await self._versions_with_keys(key, id)
        if not versions:
            return 0
        await self._mark(id, [value for value in versions.values() if value is not None])
        newest = await self.base.storage.get(key)
        progress_version = 0
        if newest.value is not None and newest.version in versions:
            progress_version = await self._search_again()  # in case this process dies here
            await self.base.storage.put(key, without_pasted_keys(newest.value), expected=newest.version)
        await self.revocations.keep_versions(id, newest=False)
        await self.base.storage.destroy(key, sorted(versions))
        if progress_version:
            await self.base.storage.put(keys.KEY_SEARCH.at(self.base.prefix), {"done": True}, expected=progress_version)
        _log.warning(
            "a private key had been pasted into a certificate's metadata, and has been removed from storage",
            key=id.key,
            versions=sorted(versions),
            remedy=(
                "other users may have read the pasted private key: replace it wherever it is used. If it is this "
                "certificate's own key, follow the steps on the certificate's page in the web UI"
            ),
        )
        self.audit.note_own(
            "key.removed", id.key, detail="the private key had been pasted into the certificate's metadata"
        )
        return 1

    async def _versions_with_keys(self, key: str, id: CertificateId) -> dict[int, Mapping[str, Any] | None]:
        """Return the versions that contain a pasted key. A deleted version is unreadable and counts as its predecessor.

        Secrets that other programs keep at such a path have no `owner`, and are left alone.
        """
        affected: dict[int, Mapping[str, Any] | None] = {}
        has_key = False
        for info in await self.base.storage.versions(key):
            if info.destroyed:
                continue
            value = (await self.base.storage.get(key, info.version)).value
            if value is not None:
                has_key = value.get("owner") == id.owner and without_pasted_keys(value) is not value
            if has_key:
                affected[info.version] = value
        return affected

    async def _mark(self, id: CertificateId, records: list[Mapping[str, Any]]) -> None:
        """Record that a certificate's key was disclosed, unless the key has been replaced since."""
        certificate = self.base.state.certificates.get(id.key)
        if certificate is None or key_of(certificate) not in {
            key_of(certificate_from_json(record)) for record in records
        }:
            return
        disclosure = Disclosure(
            certificate=id.key, key=key_of(certificate), found_at=milliseconds(self.base.clock.now())
        )
        await self._disclosures.put(disclosure, id)
        self.base.state.disclosures.publish(id.key, disclosure)

    async def _search_again(self) -> int:
        """If the scan has finished, reset it and return the new version of its progress record. Otherwise return 0."""
        progress_path = keys.KEY_SEARCH.at(self.base.prefix)
        progress_entry = await self.base.storage.get(progress_path)
        if progress_entry.value and progress_entry.value.get("done"):
            return await self.base.storage.put(progress_path, {"upto": ""}, expected=progress_entry.version)
        return 0
