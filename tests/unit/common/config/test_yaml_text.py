"""One value of a YAML file changes, and nothing else."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from acme_manager.common.config.yaml_text import (
    append_yaml_block_item,
    append_yaml_list_item,
    remove_yaml_key,
    remove_yaml_list_item,
    set_yaml_value,
)
from acme_manager.common.errors import InvalidRequest

FILE = """\
# ours
common:            # shared
  api_key_hash: "ab"   # from the safe
  # ring_keys: []
  nodes:
  - a  # first
  - b

issuer:
    letsencrypt: # the CA
        ca_dir_url: 'https://ca.example/dir'
        contact: me@example.com
        # last words

    other: {ca_dir_url: https://other.example/dir, contact: x}
empty:
storage:
  text: |
    several
    lines
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("steps", "value", "before", "after"),
    [
        (("common", "api_key_hash"), "cd", '"ab"', "cd"),
        (("common", "new"), "x: y", "  - b\n", "  - b\n  new: 'x: y'\n"),
        (("issuer", "letsencrypt", "contact"), "a@b.example", "me@example.com", "a@b.example"),
        (
            ("issuer", "letsencrypt", "dns_challenge"),
            "ovh",
            "me@example.com\n",
            "me@example.com\n        dns_challenge: ovh\n",
        ),
        (("issuer", "other", "eab"), True, "contact: x}", "contact: x, eab: true}"),
        (
            ("issuer", "third"),
            {"a": "1", "b": ["2"]},
            "contact: x}\n",
            "contact: x}\n    third:\n      a: '1'\n      b: ['2']\n",
        ),
        (("empty",), 5, "empty:\n", "empty: 5\n"),
        (("empty", "a", "b"), 5, "empty:\n", "empty:\n  a:\n    b: 5\n"),
        (("storage", "more"), "m", "    lines\n", "    lines\n  more: m\n"),
        (("storage", "text"), "m", "|\n    several\n    lines\n", "m"),
        (("common", "nodes", 0), "c", "- a  #", "- c  #"),
        (("top", "a"), "m", "    lines\n", "    lines\ntop:\n  a: m\n"),
    ],
)
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_one_value_is_written_and_the_rest_of_the_text_stays(
    steps: tuple[str | int, ...], value: object, before: str, after: str, end: str
) -> None:
    assert FILE.count(before) == 1
    written = set_yaml_value(FILE.replace("\n", end), steps, value)
    assert written == FILE.replace(before, after).replace("\n", end)


def test_a_list_gets_one_more_item() -> None:
    assert append_yaml_list_item(FILE, ("common", "nodes"), "c") == FILE.replace("  - b\n", "  - b\n  - c\n")
    assert append_yaml_list_item("a: [x]  # y", ("a",), "z") == "a: [x, z]  # y"
    assert append_yaml_list_item("a: []", ("a",), "z") == "a: [z]"
    assert append_yaml_list_item("", ("a", "b"), "z") == "a:\n  b: [z]\n"


@pytest.mark.parametrize("text", ["", "# nothing yet", "a:", "---\na: 1\n"])
def test_a_file_may_be_nearly_empty(text: str) -> None:
    assert yaml.safe_load(set_yaml_value(text, ("b", "c"), "d"))["b"] == {"c": "d"}


def test_what_would_change_in_two_places_is_refused() -> None:
    shared = "one: &same {a: 1}\ntwo: *same\n"
    with pytest.raises(InvalidRequest, match="without a YAML anchor or alias"):
        set_yaml_value(shared, ("two", "a"), 2)


@pytest.mark.exhaustive
def test_every_key_of_the_example_can_be_changed() -> None:
    text = Path("config/examples/example.yml").read_text()
    for section in ("common", "issuer", "storage"):
        assert yaml.safe_load(set_yaml_value(text, (section, "x", "y"), "z"))[section]["x"] == {"y": "z"}


@pytest.mark.parametrize(
    "text",
    ["a: 1\n", "list:", "list:\n", "list: []\n", "list: null # none yet\n", "list:\n  - {name: first}\n"],
)
def test_mapping_is_added_in_block_style_so_that_the_list_can_be_continued(text: str) -> None:
    written = append_yaml_block_item(text, ("list",), {"name": "second", "formats": ["der"]})
    assert written.endswith("\n  - name: second\n    formats: [der]\n")
    assert yaml.safe_load(f"{written}  - name: third\n")["list"][-1] == {"name": "third"}


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("- a: 1 # kept\n  b: 2\n  c: 3\n", "- a: 1 # kept\n  c: 3\n"),
        ("- a: 1\n  b:\n    - x\n    - y", "- a: 1\n"),
        ("- b: 2\n  c: 3\n", "- c: 3\n"),
        ("- {a: 1, b: [2], c: 3}\n", "- {a: 1, c: 3}\n"),
    ],
)
def test_key_is_removed_and_the_rest_of_the_text_stays(before: str, after: str) -> None:
    assert remove_yaml_key(f"list:\n{before}", ("list", 0, "b")) == f"list:\n{after}"


def test_file_that_ends_with_a_document_marker_can_be_edited() -> None:
    text = "---\na:\n  - 1\n---\n# end\n"
    edited = set_yaml_value(append_yaml_list_item(text, ("a",), 2), ("b",), 3)
    assert edited == "---\na:\n  - 1\n  - 2\nb: 3\n---\n# end\n"


@pytest.mark.parametrize(
    ("before", "index", "after"),
    [
        ("a:\n  - b: 1\n    c: [2]\n  # d\n  - d: 3\n", 0, "a:\n  # d\n  - d: 3\n"),
        ("a:\r\n- b # b\r\n-\r\n  c: 1", 1, "a:\r\n- b # b\r\n"),
        ("a: [b, c] # a\n", 1, "a: [b] # a\n"),
        ("a:\n- b: 1\nc: 2\n", 0, "a: []\nc: 2\n"),
    ],
)
def test_removing_a_list_item_keeps_the_other_lines(before: str, index: int, after: str) -> None:
    assert remove_yaml_list_item(before, ("a",), index) == after
