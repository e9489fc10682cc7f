"""Finds any version of a certificate by its serial number, by a fingerprint, or by a name that an edit has removed."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from datetime import datetime

import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest, StorageDenied
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import CertificateAccessFilter, Owner
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, stored_certificate_from_json
from acme_manager.domain.certificates.issued import get_metadata_for_serial
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.text.search import is_unique_identifier
from acme_manager.domain.times import parse_timestamp
from acme_manager.server.services.certificate_store.versions import LoadedVersion
from acme_manager.server.services.certificates.deleted_list import DeletedCertificateList
from acme_manager.server.services.features.search.identifiers import (
    collect_identifiers,
    contains_any_digest,
    digest_identifier,
    pack_identifier_digests,
)
from acme_manager.server.services.features.search.storage_index import SearchCoverage, StorageIndex
from acme_manager.server.services.revocation.wiring import RevocationServices
from acme_manager.server.services.runtime.dependencies import NodeDeps


class VersionMatch(msgspec.Struct, frozen=True, kw_only=True):
    """A version that has an identifier. `record` is the current record with its ID, or else the version's record."""

    record: Certificate
    serial: str
    expires_at: datetime | None
    is_deleted: bool = False
    is_revoked: bool = False


class VersionSearch:
    """Searches memory, then the newest record of each certificate, and only then the histories, which cost most."""

    def __init__(self, deps: NodeDeps, revocation: RevocationServices, deleted: DeletedCertificateList) -> None:
        self._deps = deps
        self._revocations = revocation.actions
        self._versions = revocation.versions
        self._copies = revocation.unrevoked
        self._deleted = deleted
        self._records = StorageIndex("Fingerprints", self._list_current_keys, self._summarize_newest_record)
        self._histories = StorageIndex("Earlier versions", self._list_all_keys, self._summarize_history)
        self._removed_names = StorageIndex("Removed names", self._list_all_keys, self._summarize_removed_names)
        for index in (self._records, self._histories, self._removed_names):
            deps.state.certificates.add_listener(index.invalidate_source)
            deps.tasks.on_every_node.add_loops(index.run_update_loop)

    async def find(
        self, access: CertificateAccessFilter, identifiers: AbstractSet[str], coverage: SearchCoverage
    ) -> Sequence[VersionMatch]:
        """Return the matching versions. Whoever may see a certificate may see its whole history."""
        digests = list(map(digest_identifier, identifiers))

        def is_candidate(key: str, packed: bytes) -> bool:
            return contains_any_digest(packed, digests) and access.covers(Owner(CertificateId.from_key(key).owner))

        matches = await self._find_listed_serials(access, identifiers, coverage)
        for index in (self._records, self._histories):
            if matches and is_unique_identifier(identifiers):
                break
            candidate_keys = await index.find_sources(is_candidate, coverage)
            with coverage.limit_storage_step(index.subject):
                for key in candidate_keys:
                    matches.update(await self._read_matches(key, access, identifiers))
        return [matches[identity] for identity in sorted(matches)]

    async def find_by_removed_name(
        self, access: CertificateAccessFilter, names: AbstractSet[str], coverage: SearchCoverage
    ) -> Sequence[VersionMatch]:
        """Return the earlier versions that are still valid for one of the names, which the latest version lacks."""
        digests = list(map(digest_identifier, names))
        candidate_keys = await self._removed_names.find_sources(
            lambda _key, packed: contains_any_digest(packed, digests), coverage
        )
        matches = {}
        with coverage.limit_storage_step(self._removed_names.subject):
            for key in candidate_keys:
                current = self._deps.state.certificates.get(key)
                versions = [
                    version for version in await self._read_accessible_history(key) if not version.is_predecessor
                ]
                latest = current or _get_latest_record(versions)
                if latest is None or not access.covers(latest):
                    continue
                for version in versions:
                    if version.info.valid and names & _collect_removed_names(version, latest):
                        matches[key, version.info.serial] = VersionMatch(
                            record=latest,
                            serial=version.info.serial,
                            expires_at=version.info.not_after,
                            is_deleted=current is None,
                        )
        return [matches[identity] for identity in sorted(matches)]

    async def _find_listed_serials(
        self, access: CertificateAccessFilter, serials: AbstractSet[str], coverage: SearchCoverage
    ) -> dict[tuple[str, str], VersionMatch]:
        """Return the versions that the shared map lists, by key and serial number. Also works without storage."""
        matches = {}
        for serial in serials:
            status = self._deps.state.serials.look_up(serial)
            for record in filter(access.covers, await status.find_records()):
                matches[record.key, serial] = VersionMatch(
                    record=record,
                    serial=serial,
                    expires_at=parse_timestamp(get_metadata_for_serial(record, serial).expires),
                    is_revoked=status.is_revoked,
                )
        # After a restart of all nodes, only the history shows that a listed version was revoked.
        with coverage.limit_storage_step("Revocations"):
            for (key, serial), match in matches.items():
                history = await self._read_accessible_history(key)
                is_valid = any(version.info.valid and version.info.serial == serial for version in history)
                matches[key, serial] = replace(match, is_revoked=not is_valid and self._is_future(match.expires_at))
        return matches

    async def _read_matches(
        self, key: str, access: CertificateAccessFilter, identifiers: AbstractSet[str]
    ) -> Mapping[tuple[str, str], VersionMatch]:
        matches: dict[tuple[str, str], VersionMatch] = {}
        for version in await self._read_accessible_history(key):
            if version.stored is None or identifiers.isdisjoint(collect_identifiers(version.stored)):
                continue
            current = None if version.is_predecessor else self._deps.state.certificates.get(key)
            match = VersionMatch(
                record=current or version.stored.certificate,
                serial=version.info.serial,
                expires_at=version.info.not_after,
                is_deleted=current is None,
                is_revoked=version.info.revoked and self._is_future(version.info.not_after),
            )
            if access.covers(match.record):
                matches.setdefault((key, match.serial), match)
        return matches

    def _is_future(self, at: datetime | None) -> bool:
        return at is not None and at > self._deps.clock.now()

    async def _list_current_keys(self) -> Collection[str]:
        return tuple(self._deps.state.certificates.keys())

    async def _list_all_keys(self) -> Collection[str]:
        current_keys = await self._list_current_keys()
        deleted_keys = [id.key async for id in CooperativeIterator(await self._deleted.list_unused_paths(None))]
        return [*current_keys, *deleted_keys]

    async def _summarize_newest_record(self, key: str) -> bytes:
        with suppress(InvalidRequest):  # no storage path can have this key
            return pack_identifier_digests(version.stored for version in await self._read_newest_record(key))
        return b""

    async def _summarize_removed_names(self, key: str) -> bytes:
        current = self._deps.state.certificates.get(key)
        if current is not None and not current.others:  # there is no valid earlier version, so nothing is read
            return b""
        with suppress(InvalidRequest):  # no storage path can have this key
            versions = await (self._read_newest_record(key) if current else self._read_valid_copies(key))
            latest = current or _get_latest_record(versions)
            if latest is not None:
                names = {name for version in versions for name in _collect_removed_names(version, latest)}
                return b"".join(map(digest_identifier, names))
        return b""

    async def _read_valid_copies(self, key: str) -> Sequence[LoadedVersion]:
        return await self._copies.list_valid_copies(CertificateId.from_key(key))

    async def _summarize_history(self, key: str) -> bytes:
        with suppress(InvalidRequest):  # no storage path can have this key
            history = await self._revocations.read_all_versions(CertificateId.from_key(key))
            return pack_identifier_digests(version.stored for version in history)
        return b""

    async def _read_accessible_history(self, key: str) -> Sequence[LoadedVersion]:
        try:
            return await self._revocations.read_all_versions(CertificateId.from_key(key))
        except StorageDenied:  # permission to read the history is optional
            return await self._read_newest_record(key)

    async def _read_newest_record(self, key: str) -> Sequence[LoadedVersion]:
        """Return the current version and the valid earlier versions, which one record holds."""
        current = self._deps.state.certificates.get(key)
        if current is None:
            return ()
        path = keys.build_certificate_path(self._deps.certificate_prefix, current.id)
        secret = await self._deps.storage.get(path)
        if secret.value is None or secret.value.get("fingerprint", "") != current.fingerprint:
            secret = await self._deps.storage.get_consistent(path)  # this node's storage may be behind
        versions = self._versions
        try:
            newest = versions.wrap_stored_version(secret.version, stored_certificate_from_json(secret.value or {}))
            return [newest, *versions.list_other_valid_certificates(newest, current.id)]
        except ValueError:  # a damaged record must not stop the indexing of the other records
            return ()


def _get_latest_record(versions: Sequence[LoadedVersion]) -> Certificate | None:
    latest = max(versions, key=lambda version: version.info.version, default=None)
    return latest.stored.certificate if latest and latest.stored else None


def _collect_removed_names(version: LoadedVersion, current: Certificate) -> AbstractSet[str]:
    if version.stored is None:
        return frozenset()
    earlier = version.stored.certificate
    current_names = collect_certificate_names(current.domain, current.san)
    return collect_certificate_names(earlier.domain, earlier.san) - current_names
