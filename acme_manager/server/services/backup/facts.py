"""Carries the facts that stay true through a restore: the result is the union of the old and the restored entries."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage.keys import PRIVATE_CA_REVOKED
from acme_manager.server.services.backup.offline_root import OFFLINE_CRLS, read_imported_crls, update_restored_crls
from acme_manager.server.services.backup.revoked_credentials import REVOKED_CREDENTIALS, revoke_restored_credentials
from acme_manager.server.services.collections.catalog import list_declarations
from acme_manager.server.services.collections.declaration import Declaration
from acme_manager.server.services.collections.layouts import Entries, RecordValue
from acme_manager.server.services.collections.offline import OfflineCollection
from acme_manager.server.storage_upgrade.kept_entries import move_kept_entries, read_kept_entries

Facts = Mapping[Declaration[Any], Entries]


class StoredFacts:
    """All collections of facts in one storage. Methods that wait raise the errors of storage."""

    def __init__(self, storage: Storage, certificate_prefix: str) -> None:
        self._storage = storage
        self._prefix = certificate_prefix
        self._restored_paths = set[str]()
        self._overwritten_crls: Entries = {}
        self._collections = {
            declaration: OfflineCollection(declaration, storage, certificate_prefix)
            for declaration in list_declarations()
            if declaration.holds_facts
        }

    def has_path(self, path: str) -> bool:
        """Return whether a path belongs to a collection of facts."""
        return any(stored.parse_path(path) is not None for stored in self._collections.values())

    async def read(self) -> Facts:
        """Return all readable facts."""
        facts = {}
        unmoved = await read_kept_entries(self._storage, self._prefix)
        for declaration, stored in self._collections.items():
            entries = (await stored.read_all()).encoded
            for key, value in unmoved.select(declaration).items():
                entries[key] = declaration.merge_encoded(key, entries.get(key), value) or value
            facts[declaration] = entries
        facts[OFFLINE_CRLS] |= await read_imported_crls(self._storage, self._prefix)
        return facts

    async def list_unreadable_paths(self) -> list[str]:
        """Return the paths of the records with facts that a restore can't keep."""
        paths = list((await read_kept_entries(self._storage, self._prefix)).unreadable_paths)
        for stored in self._collections.values():
            paths.extend((await stored.read_all()).unreadable_paths)
        return paths

    async def merge(self, facts: Facts) -> None:
        """Add facts to storage. Also raises Conflict."""
        for declaration, entries in facts.items():
            await self._collections[declaration].merge_entries(entries)

    async def prepare_for_restore(self) -> None:
        """Remove damaged entries, and copy the facts out of the records that a restore erases."""
        for stored in self._collections.values():
            contents = await stored.read_all()
            for path in contents.unreadable_paths:
                await self._storage.purge(path)
            if contents.unreadable_paths:
                await stored.merge_entries(contents.encoded)
        await move_kept_entries(self._storage, self._prefix)
        self._overwritten_crls = await read_imported_crls(self._storage, self._prefix)
        await self.merge({OFFLINE_CRLS: self._overwritten_crls})

    async def apply_to_restored_data(self, token_prefix: str) -> None:
        """Correct the restored tokens, ACME accounts and CRLs that contradict a fact."""
        revoked = await self._collections[REVOKED_CREDENTIALS].read_all()
        await revoke_restored_credentials(self._storage, self._prefix, token_prefix, revoked.encoded)
        await update_restored_crls(self._storage, self._prefix, self._overwritten_crls)

    async def merge_record(self, path: str, value: RecordValue) -> None:
        """Add the facts in a record of a backup. Raises ValueError if the record is unreadable."""
        for stored in self._collections.values():
            name = stored.parse_path(path)
            if name is not None:
                await stored.merge_record(name, value)
        self._restored_paths.add(path)

    async def list_later_revocations(self) -> frozenset[str]:
        """Return the serial numbers that a private CA has revoked, but that `merge_record` has not seen."""
        paths = await self._storage.list(PRIVATE_CA_REVOKED.build_path(self._prefix))
        return frozenset(path.rpartition("/")[2] for path in paths if path not in self._restored_paths)
