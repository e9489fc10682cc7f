"""Serialized names never change: stored data, other versions and users' programs depend on them."""

import json

import pytest

from acme_manager.http_server import openapi
from tests.parts.serialized_names import (
    UPDATE_COMMAND,
    explain_missing,
    find_missing,
    find_names,
    find_unlisted,
    read_snapshot,
)
from tests.unit.api.world import open_api


def test_serialized_names_match_the_snapshot():
    snapshot = read_snapshot()
    places = find_names()
    problems = [explain_missing(line, snapshot, places) for line in find_missing(snapshot, places)]
    problems += [f"not in the snapshot: {line} (from {places[line][0]})" for line in find_unlisted(snapshot, places)]
    if problems:
        advice = f"Restore each vanished name. To add new names, run `{UPDATE_COMMAND}` (see tests/data/README.md)."
        pytest.fail("\n".join([*problems, advice]), pytrace=False)


def test_a_renamed_field_is_reported_with_its_class():
    snapshot = ["record holder term voters"]
    places = {"record leader term voters": ["ring.Fence"], "record name term": ["ring.Other"]}
    [missing] = find_missing(snapshot, places)
    assert explain_missing(missing, snapshot, places).startswith("ring.Fence has lost holder:")


async def test_a_published_schema_name_replaces_the_class_name_everywhere(monkeypatch):
    async with open_api() as api:
        before = openapi.build_openapi_document(api.app)
        class_names = {published: name for name, published in openapi.PUBLISHED_SCHEMA_NAMES.items()}
        renamed = {class_names.get(name, name): name for name in before["components"]["schemas"]}
        renamed[class_names.get("TokenParams", "TokenParams")] = "PublishedParams"
        monkeypatch.setattr(openapi, "PUBLISHED_SCHEMA_NAMES", renamed)
        after = openapi.build_openapi_document(api.app)
    assert "PublishedParams" in after["components"]["schemas"]
    assert json.dumps(after) == json.dumps(before).replace("TokenParams", "PublishedParams")
