"""Removes private keys that people pasted into requests, and that the first release stored with the certificates.

Whoever may list a certificate could read such a key, so the certificate is marked until it has another one. New nodes
leave the keys out of everything that they read (domain/certificate.py); here the leader removes them from storage:

- from a certificate's secret and its versions, as soon as a comparison with storage finds one, whoever wrote it;
- from older versions of all others in one search, once no node of a release that accepts them can lead any more.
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

_TOGETHER, _AT_ONCE = 200, 4  # secrets between two notes of the progress, and read at the same time


@attrs.define(kw_only=True, eq=False, repr=False)
class PastedKeys:
    """The leader's removal of pasted keys. `bell` rings when there is one to remove."""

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
        """Have a pasted key removed from a certificate's secret."""
        self._found[key] = id
        self.bell.ring()

    async def run_once(self) -> Mapping[str, int]:
        """Remove what has been found, and search for more if that was never done. Raises StorageUnavailable."""
        if not self._loaded:
            await self._load()
        await self._forget_replaced()
        removed = await self._remove_found()
        if not self._denied and self.base.ring.format() >= formats.WITHOUT_PASTED_KEYS:
            removed += await self._search()
        return {"removed": removed, "waiting": len(self._found)}

    async def _load(self) -> None:
        """Tell every node of the disclosed keys that are noted in storage."""
        for disclosure in (await self._disclosures.all()).values():
            self.base.state.disclosures.publish(disclosure.certificate, disclosure)
        self._loaded = True

    async def _forget_replaced(self) -> None:
        """Forget disclosed keys once their certificates have others."""
        for key, disclosure in list(self.base.state.disclosures.items()):
            certificate = self.base.state.certificates.get(key)
            if certificate is not None and not disclosure.is_about(certificate):
                await self._disclosures.forget(certificate.id)
                self.base.state.disclosures.withdraw(key)
                _log.info("the certificate's exposed private key has been replaced. No action is needed", key=key)

    async def _search(self) -> int:
        """Search all versions of all certificates, from where an earlier search ended; nothing if one has finished."""
        place, removed = keys.KEY_SEARCH.at(self.base.prefix), 0
        noted = await self.base.storage.get(place)
        progress, version = noted.value or {}, noted.version
        if progress.get("done"):
            return 0
        there = await self.base.storage.list(self.base.prefix, skip=keys.ours_prefix(self.base.prefix))
        left = [key for key in there if key > progress.get("upto", "")]
        _log.info(
            "searching old certificate versions in storage for private keys that were pasted into requests",
            secrets=len(left),
        )
        for start in range(0, len(left), _TOGETHER):
            batch = left[start : start + _TOGETHER]
            await together(self._look, batch, at_once=_AT_ONCE)
            removed += await self._remove_found()
            if self._found:
                return removed  # somebody is working on these certificates: the next round looks again
            version = await self.base.storage.put(place, {"upto": batch[-1]}, expected=version)
        # If Vault denied something, the next process tries everything again, perhaps with a corrected policy.
        await self.base.storage.put(place, {"upto": ""} if self._denied else {"done": True}, expected=version)
        _log.info("finished searching old certificate versions for pasted private keys", removed=removed)
        return removed

    async def _look(self, key: str) -> None:
        id = keys.certificate_id_from_key(self.base.prefix, key) or keys.old_named_id_from_key(self.base.prefix, key)
        if id is not None and await self._versions_with_keys(key, id):
            self._found[key] = id

    async def _remove_found(self) -> int:
        """Return from how many secrets keys were removed. Those that somebody is working on are left for later."""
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
        newest, noted = await self.base.storage.get(key), 0
        if newest.value is not None and newest.version in versions:
            noted = await self._search_again()  # if this process ends here
            await self.base.storage.put(key, without_pasted_keys(newest.value), expected=newest.version)
        await self.revocations.keep_versions(id, newest=False)
        await self.base.storage.destroy(key, sorted(versions))
        if noted:
            await self.base.storage.put(keys.KEY_SEARCH.at(self.base.prefix), {"done": True}, expected=noted)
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
        """Return the versions that have a pasted key. A deleted one can't be read, and counts like the one before.

        What others keep at such a path has no `owner`, and is not ours to change.
        """
        found: dict[int, Mapping[str, Any] | None] = {}
        has_key = False
        for info in await self.base.storage.versions(key):
            if info.destroyed:
                continue
            value = (await self.base.storage.get(key, info.version)).value
            if value is not None:
                has_key = value.get("owner") == id.owner and without_pasted_keys(value) is not value
            if has_key:
                found[info.version] = value
        return found

    async def _mark(self, id: CertificateId, records: list[Mapping[str, Any]]) -> None:
        """Note that a certificate's key was disclosed, unless it has another one by now."""
        certificate = self.base.state.certificates.get(id.key)
        if certificate is None or key_of(certificate) not in {key_of(certificate_from_json(one)) for one in records}:
            return
        disclosure = Disclosure(
            certificate=id.key, key=key_of(certificate), found_at=milliseconds(self.base.clock.now())
        )
        await self._disclosures.put(disclosure, id)
        self.base.state.disclosures.publish(id.key, disclosure)

    async def _search_again(self) -> int:
        """Have everything searched once more if that was done; return the version of the note, otherwise 0."""
        place = keys.KEY_SEARCH.at(self.base.prefix)
        noted = await self.base.storage.get(place)
        if noted.value and noted.value.get("done"):
            return await self.base.storage.put(place, {"upto": ""}, expected=noted.version)
        return 0
