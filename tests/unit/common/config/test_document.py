"""A configuration's nodes are the same with libyaml as with PyYAML's own parser."""

from __future__ import annotations

import random

import pytest
import yaml

from acme_manager.common.config import document

_FRAGMENTS = (
    *("a", "b c", "*.example.com", "1:2", "owner: ", "a: ", "a:\n", "\n", "\n", "\n  ", "\n    ", "\n- ", "- ", "---"),
    *" :-#,[]{}'\"*&!|>?\t\r\\é",
)


def describe_node(node):
    if node is None:
        return None
    position = node.tag, node.start_mark.index, node.start_mark.line, node.start_mark.column, node.end_mark.index
    if isinstance(node, yaml.ScalarNode):
        return position, node.value, node.style or None
    children = node.value if isinstance(node, yaml.SequenceNode) else [child for pair in node.value for child in pair]
    return position, bool(node.flow_style), list(map(describe_node, children))


def describe_result(compose, text):
    try:
        return describe_node(compose(text))
    except yaml.YAMLError as error:
        return str(error)


def compose_without_libyaml(text):
    return document.SingleDocumentLoader(text).get_single_node()


@pytest.mark.parametrize("text", ["[a: ]\n", "a:\tb\n", "a:", "a: 'b'#c\n", "owner: 33:33\n", "a: b\n---\n"])
def test_special_text_has_the_same_result_with_libyaml(text):
    assert describe_result(document.compose_yaml_text, text) == describe_result(compose_without_libyaml, text)


@pytest.mark.exhaustive
def test_random_texts_have_the_same_results_with_libyaml():
    generator = random.Random(1)
    for _ in range(2000):
        text = "".join(generator.choices(_FRAGMENTS, k=generator.randint(1, 8))) + "\n"
        assert describe_result(document.compose_yaml_text, text) == describe_result(compose_without_libyaml, text), text


@pytest.mark.skipif(not yaml.__with_libyaml__, reason="PyYAML was built without libyaml")
def test_entries_of_sync_are_read_by_libyaml(monkeypatch):
    monkeypatch.delattr(yaml.parser.Parser, "check_event")
    text = "certificate:\n  - install: le/*.example.com\n    formats: [fullchain]\n    check: [example.com:443]\n"
    entry = {"install": "le/*.example.com", "formats": ["fullchain"], "check": ["example.com:443"]}
    assert document.load_yaml_text(text) == {"certificate": [entry]}
