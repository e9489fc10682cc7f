"""Serialized names never change: stored data, other versions and users' programs depend on them."""

import pytest

from tests.support import serialized_names
from tests.support.serialized_names import (
    UPDATE_COMMAND,
    explain_missing,
    find_missing,
    find_names,
    find_unlisted,
    read_snapshot,
)


@pytest.fixture(scope="module")
def places():
    return find_names()


@pytest.mark.exhaustive
def test_serialized_names_match_the_snapshot(places):
    snapshot = read_snapshot()
    problems = [explain_missing(line, snapshot, places) for line in find_missing(snapshot, places)]
    problems += [f"not in the snapshot: {line} (from {places[line][0]})" for line in find_unlisted(snapshot, places)]
    if problems:
        advice = f"Restore each vanished name. To add new names, run `{UPDATE_COMMAND}` (see tests/data/README.md)."
        pytest.fail("\n".join([*problems, advice]), pytrace=False)


@pytest.mark.exhaustive
def test_each_prefix_of_the_shared_map_belongs_to_one_module(places):
    migration = {"acme_manager.server.storage_upgrade.kept_entries"}
    owners = {line: set(modules) - migration for line, modules in places.items() if line.startswith("shared-map ")}
    # These collections use tables of other modules.
    owners["shared-map disclosed/"].remove("acme_manager.server.services.state.state")
    owners["shared-map operation/"].remove("acme_manager.server.services.features.bulk_operations.directives")
    assert not {line: modules for line, modules in owners.items() if len(modules) > 1}, "choose an unused map prefix"


def test_a_class_can_be_pinned_by_its_full_name(places, monkeypatch, tmp_path):
    monkeypatch.setattr(serialized_names, "find_names", lambda: places)
    monkeypatch.setattr(serialized_names, "SNAPSHOT", tmp_path / "names.txt")
    serialized_names.SNAPSHOT.touch()
    serialized_names.update_snapshot(["acme_manager.server.services.features.private_ca.declarations.CrlAddition"])
    assert "record ca_expiry crl_scope pem" in read_snapshot()


def test_a_renamed_field_is_reported_with_its_class():
    snapshot = ["record holder term voters"]
    places = {"record leader term voters": ["ring.Fence"], "record name term": ["ring.Other"]}
    [missing] = find_missing(snapshot, places)
    assert explain_missing(missing, snapshot, places).startswith("ring.Fence has lost holder:")
