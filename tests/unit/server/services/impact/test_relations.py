"""Every kind declares its references, every relation has its effects, and the index follows its table."""

import random
from collections import Counter
from collections.abc import Mapping

import pytest

from acme_manager.domain.relations import CERTIFICATE_REFERENCES, TOKEN_REFERENCES, Relation
from acme_manager.server.services.collections.catalog import list_declarations
from acme_manager.server.services.impact.effects import ACTIONS, EFFECTS
from acme_manager.server.services.state.references import ReferenceSource, RelationIndex
from acme_manager.server.services.state.tables import ObservableTable
from tests.unit.server.services.harness import open_harness


def test_every_kind_says_what_it_refers_to():
    assert [declaration.title for declaration in list_declarations() if not declaration.references] == []


def test_every_relation_has_an_effect_for_each_action():
    assert Counter(relation for relations in EFFECTS.values() for relation in relations) == Counter(Relation)
    for kind, relations in EFFECTS.items():
        for relation, effects in relations.items():
            assert set(effects) == set(ACTIONS[kind]), relation


def test_index_refuses_a_name_outside_a_list():
    table = ObservableTable()
    table.put("note", "alice")
    index = RelationIndex(ReferenceSource("Notes", table), lambda _key, owner: owner)
    with pytest.raises(TypeError, match="return a list of names"):
        list(index.build_stepwise())


async def test_every_relation_has_exactly_one_source():
    declared = [*CERTIFICATE_REFERENCES, *TOKEN_REFERENCES]
    for declaration in list_declarations():
        if isinstance(declaration.references, Mapping):
            declared += declaration.references
    assert len(declared) == len(set(declared))
    async with open_harness() as harness:
        for relation in Relation:
            assert await harness.base.references.find_keys(relation, "missing") == []


def test_index_matches_a_table_that_changes_during_and_after_an_interrupted_build():
    rng = random.Random(0)
    table = ObservableTable()
    read_keys = []

    def list_names(key, names):
        read_keys.append(key)
        return names

    index = RelationIndex(ReferenceSource("Notes", table), list_names)
    for step in range(300):
        table.put(str(rng.randrange(50)), rng.choices(["a", "b", "c", ""], k=2))
        table.remove(str(rng.randrange(100)))
        read_keys.clear()
        if step > 100:
            next(iter(index.build_stepwise()), None)
        if index.is_built:
            for name in "abc":
                assert index.get_keys(name) == {key for key, names in table.items() if name in names}
        assert len(read_keys) <= 1
    assert set(index.names) == set("abc")
