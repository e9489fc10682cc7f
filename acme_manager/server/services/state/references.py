"""The index that answers which records depend on an object. It is derived from the tables, and never stored."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, KeysView, Sequence
from collections.abc import Set as AbstractSet
from typing import Any, Generic, TypeVar

import attrs

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.relations import References, Relation, get_indexed_name
from acme_manager.server.services.state.tables import ObservableTable

T = TypeVar("T")


@attrs.frozen(eq=False)
class ReferenceSource(Generic[T]):
    """A table whose records have references. `title` names the records, and `label` one record, for people."""

    title: str
    table: ObservableTable[T]
    label: Callable[[str, T], str] = lambda key, _record: key
    is_complete: Callable[[], bool] = lambda: True


class RelationIndex(Generic[T]):
    """The keys of the records that have one relation, by the name to which they refer."""

    def __init__(self, source: ReferenceSource[T], list_names: Callable[[str, T], Iterable[str]]) -> None:
        self.source = source
        self._list_names = list_names
        self._keys_by_name: dict[str, dict[str, None]] = {}  # sets that keep their order
        self._names_by_key: dict[str, tuple[str, ...]] = {}
        self._unindexed_keys: list[str] | None = None  # None until the first use

    @property
    def names(self) -> KeysView[str]:
        """A view of all names to which a record refers."""
        return self._keys_by_name.keys()

    def get_keys(self, name: str) -> AbstractSet[str]:
        """Return the keys of the records that refer to a name. Don't keep the result across a checkpoint."""
        return self._keys_by_name.get(name, {}).keys()

    @property
    def is_built(self) -> bool:
        """Whether all records are indexed."""
        return self._unindexed_keys == []

    def build_stepwise(self) -> Iterable[None]:
        """Index one record in each step. Concurrent callers share the work, and a cancelled caller loses none."""
        if self._unindexed_keys is None:
            self._unindexed_keys = list(self.source.table.keys())
            self.source.table.add_listener(self._update)
        while self._unindexed_keys:
            self._update(self._unindexed_keys.pop())
            yield

    def _update(self, key: str) -> None:
        for name in self._names_by_key.pop(key, ()):
            del self._keys_by_name[name][key]
            if not self._keys_by_name[name]:
                del self._keys_by_name[name]
        record = self.source.table.get(key)
        listed = () if record is None else self._list_names(key, record)
        if isinstance(listed, str):
            raise TypeError(f"a reference of '{self.source.title}' returns a string: return a list of names")
        names = tuple(set(listed) - {""})
        if names:
            self._names_by_key[key] = names
        for name in names:
            self._keys_by_name.setdefault(name, {})[key] = None


class ReferenceIndex:
    """Finds the dependents of an object. Each relation is indexed at its first use, and then follows its table."""

    def __init__(self) -> None:
        self._indexes: dict[Relation, RelationIndex[Any]] = {}
        self._lookups: dict[Relation, Callable[[str], Sequence[str]]] = {}
        self._storage_lookups: dict[Relation, Callable[[str], Awaitable[Sequence[str]]]] = {}

    def add_source(self, source: ReferenceSource[T], references: References[T]) -> None:
        """Make the references of a table's records available."""
        for relation, list_names in references.items():
            self._indexes[relation] = RelationIndex(source, list_names)

    def add_lookup(self, relation: Relation, list_dependents: Callable[[str], Sequence[str]]) -> None:
        """Answer a relation with a function of the name. This is for the configuration, which is not a table."""
        self._lookups[relation] = list_dependents

    def add_storage_lookup(self, relation: Relation, read_keys: Callable[[str], Awaitable[Sequence[str]]]) -> None:
        """Answer a relation whose records are not in memory. `find_keys` then raises the errors of storage."""
        self._storage_lookups[relation] = read_keys

    def follow(self, relation: Relation) -> RelationIndex[Any]:
        """Return a relation's index for lookups that can't wait. Call this at startup, while the table is empty."""
        index = self._indexes[relation]
        for _ in index.build_stepwise():
            pass
        return index

    async def find_keys(self, relation: Relation, name: str) -> Sequence[str]:
        """Return the keys of the records that have a relation to the object with this name."""
        if relation in self._lookups:
            return self._lookups[relation](name)
        if relation in self._storage_lookups:
            return await self._storage_lookups[relation](name)
        index = self._indexes[relation]
        if not index.is_built:
            async for _ in CooperativeIterator(index.build_stepwise()):
                pass
        return sorted(index.get_keys(get_indexed_name(relation, name)))

    async def find_records(self, relation: Relation, name: str, table: ObservableTable[T]) -> list[T]:
        """Return the records of `table` under the keys that `find_keys` returns."""
        return list(filter(None, map(table.get, await self.find_keys(relation, name))))

    def get_label(self, relation: Relation, key: str) -> str:
        """Return the name of a dependent for people."""
        if relation not in self._indexes:
            return key
        source = self._indexes[relation].source
        record = source.table.get(key)
        return key if record is None else source.label(key, record)

    def list_incomplete_sources(self, relations: Iterable[Relation]) -> list[str]:
        """Return the titles of the tables that may lack records with these relations."""
        sources = (self._indexes[relation].source for relation in relations if relation in self._indexes)
        return sorted({source.title for source in sources if not source.is_complete()})
