"""Edits single values in the text of a YAML file, preserving everything else, including comments."""

from __future__ import annotations

import re
from contextlib import suppress
from copy import copy
from typing import Any

import yaml

from acme_manager.common.config.document import (
    KeyPath,
    compose_yaml_text,
    format_key_path,
    load_yaml_text,
)
from acme_manager.common.errors import InvalidRequest

_UNLIMITED_LINE_WIDTH = 1 << 20
_NULL_TAG = "tag:yaml.org,2002:null"


def set_yaml_value(text: str, key_path: KeyPath, value: Any) -> str:
    """Return the text with the value at `key_path` set or replaced. An integer in the path is a list index.

    Raises InvalidRequest if the file's YAML style prevents a safe edit.
    """
    return _verify_only_value_changed(text, _splice_value_into_text(text, key_path, value), key_path, value)


def append_yaml_list_item(text: str, key_path: KeyPath, item: Any) -> str:
    """Return the text with an item appended to the list at `key_path`. Raises InvalidRequest if that is unsafe."""
    existing_items = _get_value_at_path(load_yaml_text(text), key_path)
    node = _find_yaml_node(text, key_path)
    if not isinstance(node, yaml.SequenceNode) or not node.value:
        return set_yaml_value(text, key_path, [item])
    return _verify_only_value_changed(
        text,
        _append_collection_entry(text, node, _format_inline_yaml(item), _format_inline_yaml(item)),
        key_path,
        [*(existing_items or ()), item],
    )


def append_yaml_block_item(text: str, key_path: KeyPath, *items: dict[str, Any]) -> str:
    """Append list items in block style, so that users can easily add more. An existing flow list keeps its style."""
    if _find_yaml_node(text, key_path) is None:
        text = set_yaml_value(text, key_path, None)
    node = _find_yaml_node(text, key_path)
    parent = _find_yaml_node(text, key_path[:-1])
    block = "".join(map(_format_block_list_item, items))
    if isinstance(node, yaml.SequenceNode) and node.value:
        after = _append_collection_entry(
            text, node, block.removeprefix("- "), ", ".join(map(_format_inline_yaml, items))
        )
        return _verify_only_value_changed(
            text, after, key_path, [*_get_value_at_path(load_yaml_text(text), key_path), *items]
        )
    if node is None or not isinstance(parent, yaml.MappingNode) or parent.flow_style:
        return set_yaml_value(text, key_path, list(items))
    # remove the empty value: `[]`, `null` or nothing
    start = node.start_mark.index
    end = _get_node_end_offset(node)
    head = text[:start].rstrip(" ")
    lines = _indent_lines(block, parent.value[0][0].start_mark.column + 2)
    return _verify_only_value_changed(
        text, _insert_after_line(head + text[end:], len(head), lines), key_path, list(items)
    )


def remove_yaml_key(text: str, key_path: KeyPath) -> str:
    """Return the text without the key at `key_path`, whose mapping must have other keys. Raises InvalidRequest."""
    parent = _find_yaml_node(text, key_path[:-1])
    mapping = _get_value_at_path(load_yaml_text(text), key_path[:-1])
    pairs = parent.value if isinstance(parent, yaml.MappingNode) else []
    keys = [key.value for key, _ in pairs]
    after = text
    if key_path[-1] in keys:
        index = keys.index(key_path[-1])
        if index == 0:
            start = pairs[0][0].start_mark.index
            end = pairs[1][0].start_mark.index
        elif isinstance(parent, yaml.MappingNode) and parent.flow_style:
            start = _get_node_end_offset(pairs[index - 1][1])
            end = _get_node_end_offset(pairs[index][1])
        else:
            start = text.rfind("\n", 0, pairs[index][0].start_mark.index) + 1
            end = text.find("\n", _get_node_end_offset(pairs[index][1]) - 1) + 1 or len(text)
        after = text[:start] + text[end:]
    return _verify_only_value_changed(
        text, after, key_path[:-1], {key: value for key, value in mapping.items() if key != key_path[-1]}
    )


def remove_yaml_list_item(text: str, key_path: KeyPath, index: int) -> str:
    """Return the text without an item of the list at `key_path`. Raises InvalidRequest if that is unsafe."""
    items = list(_get_value_at_path(load_yaml_text(text), key_path))
    del items[index]
    node = _find_yaml_node(text, key_path)
    if not items or not isinstance(node, yaml.SequenceNode) or node.flow_style:
        return set_yaml_value(text, key_path, items)
    item = node.value[index]
    dashes = re.finditer(r"^ *-\s", text[: item.start_mark.index], re.MULTILINE)
    start = max((dash.start() for dash in dashes), default=0)
    end = text.find("\n", _get_node_end_offset(item) - 1) + 1 or len(text)
    return _verify_only_value_changed(text, text[:start] + text[end:], key_path, items)


def _format_block_list_item(item: Any) -> str:
    """Return an item of a list in block style."""
    return "- " + _indent_lines(format_block_yaml(item), 2).lstrip(" ")


def _verify_only_value_changed(before: str, after: str, key_path: KeyPath, value: Any) -> str:
    """Return `after` with the original line endings, or raise InvalidRequest if any other value has changed.

    For example, editing an aliased value would change the document in two places.
    """
    expected = copy(load_yaml_text(before) or {})
    parent = expected
    for step in key_path[:-1]:
        parent[step] = copy(_get_value_at_path(parent, (step,)) or {})
        parent = parent[step]
    parent[key_path[-1]] = value
    with suppress(yaml.YAMLError):
        if load_yaml_text(after) == expected:
            return re.sub("(?<!\r)\n", "\r\n", after) if "\r\n" in before else after
    raise InvalidRequest(
        "can't be updated automatically, so the configuration file was not changed. Rewrite this setting without a "
        "YAML anchor or alias (&name, *name), then run the command again",
        format_key_path(tuple(key_path)),
    )


def _splice_value_into_text(text: str, key_path: KeyPath, value: Any) -> str:
    """Write the value below the longest existing prefix of `key_path`, without verifying the result."""
    for length in range(len(key_path), 0, -1):
        node = _find_yaml_node(text, key_path[:length])
        if node is None:
            continue
        nested_value = _nest_value_under_keys(key_path[length:], value)
        if length < len(key_path) and isinstance(node, yaml.MappingNode) and node.value:
            return _append_collection_entry(
                text, node, format_block_yaml(nested_value), _format_inline_yaml(nested_value)[1:-1]
            )
        start = node.start_mark.index
        end = _get_node_end_offset(node)
        if length < len(key_path) and node.tag == _NULL_TAG and start == end:  # a key without a value
            parent = _find_yaml_node(text, key_path[: length - 1])
            assert isinstance(parent, yaml.MappingNode)
            column = int(parent.value[0][0].start_mark.column)
            return _insert_after_line(text, end, _indent_lines(format_block_yaml(nested_value), column + 2))
        if isinstance(node, yaml.CollectionNode) and not node.flow_style and not isinstance(key_path[length - 1], int):
            return _replace_block_value(text, start, end, _format_inline_yaml(nested_value))
        separator = " " if start == end else ""
        return text[:start] + separator + _format_inline_yaml(nested_value) + text[end:]
    root = compose_yaml_text(text)
    nested_value = _nest_value_under_keys(key_path, value)
    if isinstance(root, yaml.MappingNode) and root.value:
        return _append_collection_entry(
            text, root, format_block_yaml(nested_value), _format_inline_yaml(nested_value)[1:-1]
        )
    return text + ("" if not text or text.endswith("\n") else "\n") + format_block_yaml(nested_value)


def _replace_block_value(text: str, start: int, end: int, inline_value: str) -> str:
    """Replace the block list or mapping of a key. The value goes on the key's line, unless a comment is in between."""
    head = text[:start].rstrip()
    if "#" in head.rpartition("\n")[2]:
        return f"{text[:start]}  {inline_value}{text[end:]}"  # a list may have the same indentation as its key
    return f"{head} {inline_value}{text[end:]}"


def _nest_value_under_keys(key_path: KeyPath, value: Any) -> Any:
    for step in reversed(key_path):
        value = {step: value}
    return value


def _get_value_at_path(content: Any, key_path: KeyPath) -> Any:
    for step in key_path:
        children = dict(enumerate(content)) if isinstance(content, list) else content
        content = children.get(step) if isinstance(children, dict) else None
    return content


def _find_yaml_node(text: str, key_path: KeyPath) -> yaml.Node | None:
    node = compose_yaml_text(text)
    for step in key_path:
        if isinstance(step, int) and isinstance(node, yaml.SequenceNode):
            node = node.value[step]
            continue
        pairs = node.value if isinstance(node, yaml.MappingNode) else ()
        node = next((child for key, child in pairs if key.value == step), None)
    return node


def _append_collection_entry(text: str, node: yaml.CollectionNode, block_form: str, inline_form: str) -> str:
    """Return the text with an entry added after the last entry of a non-empty mapping or list."""
    if node.flow_style:
        end = _get_last_entry_end_offset(node)
        return f"{text[:end]}, {inline_form}{text[end:]}"
    dash = "- " if isinstance(node, yaml.SequenceNode) else ""
    return _insert_after_line(
        text, _get_node_end_offset(node), _indent_lines(f"{dash}{block_form}", node.start_mark.column)
    )


def _insert_after_line(text: str, offset: int, lines: str) -> str:
    """Insert whole lines after the line that ends at or after `offset`."""
    if offset and text[offset - 1] == "\n":  # the end of a multi-line scalar
        return text[:offset] + lines + text[offset:]
    end = text.find("\n", offset) + 1
    return text[:end] + lines + text[end:] if end else f"{text}\n{lines}"


def _indent_lines(block: str, column: int) -> str:
    return "".join(f"{' ' * column}{line}\n" for line in block.splitlines())


def _get_node_end_offset(node: yaml.Node) -> int:
    """Return the offset at which a value ends. PyYAML's end mark would include the comments that follow."""
    if isinstance(node, yaml.CollectionNode) and not node.flow_style and node.value:
        return _get_last_entry_end_offset(node)
    return int(node.end_mark.index)


def _get_last_entry_end_offset(node: yaml.CollectionNode) -> int:
    last = node.value[-1]
    return _get_node_end_offset(last[1] if isinstance(last, tuple) else last)


def _format_inline_yaml(value: Any) -> str:
    """Return a value as one line of YAML that is also valid inside a flow list."""
    return _dump_flow_style_yaml([value])[1:-1]


def _dump_flow_style_yaml(value: Any) -> str:
    text = yaml.safe_dump(
        value, default_flow_style=True, allow_unicode=True, sort_keys=False, width=_UNLIMITED_LINE_WIDTH
    )
    return text.removesuffix("...\n").strip()


def format_block_yaml(value: Any) -> str:
    """Return a value as YAML with mappings in block style. Each list stays on one line."""
    if not isinstance(value, dict):
        return _format_inline_yaml(value)
    lines = []
    for key, child in value.items():
        if isinstance(child, dict) and child:
            lines += [f"{_format_inline_yaml(key)}:", _indent_lines(format_block_yaml(child), 2).rstrip("\n")]
        else:
            lines.append(f"{_format_inline_yaml(key)}: {_dump_flow_style_yaml(child)}")
    return "\n".join(lines) + "\n"
