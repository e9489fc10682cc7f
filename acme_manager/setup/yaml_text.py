"""Edits single values in the text of a YAML file, preserving everything else, including comments."""

from __future__ import annotations

import re
from contextlib import suppress
from copy import copy
from typing import Any

import yaml

from acme_manager.config.document import Steps, dotted
from acme_manager.errors import InvalidRequest

_WIDE = 1 << 20
_NULL = "tag:yaml.org,2002:null"


def with_value(text: str, steps: Steps, value: Any) -> str:
    """Return the text with the value at `key_path` set or replaced. An integer in the path is a list index.

    Raises InvalidRequest if the file's YAML style prevents a safe edit.
    """
    return _checked(text, _replaced(text, steps, value), steps, value)


def with_item(text: str, steps: Steps, item: Any) -> str:
    """Return the text with an item appended to the list at `key_path`. Raises InvalidRequest if that is unsafe."""
    existing_items = _at(yaml.safe_load(text), steps)
    node = _find(text, steps)
    if not isinstance(node, yaml.SequenceNode) or not node.value:
        return with_value(text, steps, [item])
    return _checked(text, _inserted(text, node, _inline(item), _inline(item)), steps, [*(existing_items or ()), item])


def with_block_item(text: str, steps: Steps, item: dict[str, Any]) -> str:
    """Append a list item in block style, so that users can easily add more. An existing flow list keeps its style."""
    if _find(text, steps) is None:
        text = with_value(text, steps, None)
    node = _find(text, steps)
    parent = _find(text, steps[:-1])
    if isinstance(node, yaml.SequenceNode) and node.value:
        items = [*_at(yaml.safe_load(text), steps), item]
        return _checked(text, _inserted(text, node, _item_lines(item).removeprefix("- "), _inline(item)), steps, items)
    if node is None or not isinstance(parent, yaml.MappingNode) or parent.flow_style:
        return with_value(text, steps, [item])
    # remove the empty value: `[]`, `null` or nothing
    start = node.start_mark.index
    end = _end(node)
    head = text[:start].rstrip(" ")
    lines = _indented(_item_lines(item), parent.value[0][0].start_mark.column + 2)
    return _checked(text, _after_line(head + text[end:], len(head), lines), steps, [item])


def without_key(text: str, steps: Steps) -> str:
    """Return the text without the key at `key_path`, whose mapping must have other keys. Raises InvalidRequest."""
    parent = _find(text, steps[:-1])
    mapping = _at(yaml.safe_load(text), steps[:-1])
    pairs = parent.value if isinstance(parent, yaml.MappingNode) else []
    keys = [key.value for key, _ in pairs]
    after = text
    if steps[-1] in keys:
        index = keys.index(steps[-1])
        if index == 0:
            start = pairs[0][0].start_mark.index
            end = pairs[1][0].start_mark.index
        elif isinstance(parent, yaml.MappingNode) and parent.flow_style:
            start = _end(pairs[index - 1][1])
            end = _end(pairs[index][1])
        else:
            start = text.rfind("\n", 0, pairs[index][0].start_mark.index) + 1
            end = text.find("\n", _end(pairs[index][1]) - 1) + 1 or len(text)
        after = text[:start] + text[end:]
    return _checked(text, after, steps[:-1], {key: value for key, value in mapping.items() if key != steps[-1]})


def _item_lines(item: Any) -> str:
    """Return an item of a list in block style."""
    return "- " + _indented(as_lines(item), 2).lstrip(" ")


def _checked(before: str, after: str, steps: Steps, value: Any) -> str:
    """Return `after` with the original line endings, or raise InvalidRequest if any other value has changed.

    For example, editing an aliased value would change the document in two places.
    """
    expected = copy(yaml.safe_load(before) or {})
    parent = expected
    for step in steps[:-1]:
        parent[step] = copy(_at(parent, (step,)) or {})
        parent = parent[step]
    parent[steps[-1]] = value
    with suppress(yaml.YAMLError):
        if yaml.safe_load(after) == expected:
            return re.sub("(?<!\r)\n", "\r\n", after) if "\r\n" in before else after
    raise InvalidRequest(
        "can't be updated automatically, so the configuration file was not changed. Rewrite this setting without a "
        "YAML anchor or alias (&name, *name), then run the command again",
        dotted(tuple(steps)),
    )


def _replaced(text: str, steps: Steps, value: Any) -> str:
    """Write the value below the longest existing prefix of `key_path`, without verifying the result."""
    for length in range(len(steps), 0, -1):
        node = _find(text, steps[:length])
        if node is None:
            continue
        nested_value = _nested(steps[length:], value)
        if length < len(steps) and isinstance(node, yaml.MappingNode) and node.value:
            return _inserted(text, node, as_lines(nested_value), _inline(nested_value)[1:-1])
        start = node.start_mark.index
        end = _end(node)
        if length < len(steps) and node.tag == _NULL and start == end:  # a key without a value
            parent = _find(text, steps[: length - 1])
            assert isinstance(parent, yaml.MappingNode)
            column = int(parent.value[0][0].start_mark.column)
            return _after_line(text, end, _indented(as_lines(nested_value), column + 2))
        separator = " " if start == end else ""
        return text[:start] + separator + _inline(nested_value) + text[end:]
    root = yaml.compose(text, yaml.SafeLoader)
    nested_value = _nested(steps, value)
    if isinstance(root, yaml.MappingNode) and root.value:
        return _inserted(text, root, as_lines(nested_value), _inline(nested_value)[1:-1])
    return text + ("" if not text or text.endswith("\n") else "\n") + as_lines(nested_value)


def _nested(steps: Steps, value: Any) -> Any:
    for step in reversed(steps):
        value = {step: value}
    return value


def _at(content: Any, steps: Steps) -> Any:
    for step in steps:
        children = dict(enumerate(content)) if isinstance(content, list) else content
        content = children.get(step) if isinstance(children, dict) else None
    return content


def _find(text: str, steps: Steps) -> yaml.Node | None:
    node = yaml.compose(text, yaml.SafeLoader)
    for step in steps:
        if isinstance(step, int) and isinstance(node, yaml.SequenceNode):
            node = node.value[step]
            continue
        pairs = node.value if isinstance(node, yaml.MappingNode) else ()
        node = next((child for key, child in pairs if key.value == step), None)
    return node


def _inserted(text: str, node: yaml.CollectionNode, block: str, inline: str) -> str:
    """Return the text with an entry added after the last entry of a non-empty mapping or list."""
    if node.flow_style:
        end = _end_of_last(node)
        return f"{text[:end]}, {inline}{text[end:]}"
    dash = "- " if isinstance(node, yaml.SequenceNode) else ""
    return _after_line(text, _end(node), _indented(f"{dash}{block}", node.start_mark.column))


def _after_line(text: str, at: int, lines: str) -> str:
    """Insert whole lines after the line that ends at or after `offset`."""
    if at and text[at - 1] == "\n":  # the end of a multi-line scalar
        return text[:at] + lines + text[at:]
    end = text.find("\n", at) + 1
    return text[:end] + lines + text[end:] if end else f"{text}\n{lines}"


def _indented(block: str, column: int) -> str:
    return "".join(f"{' ' * column}{line}\n" for line in block.splitlines())


def _end(node: yaml.Node) -> int:
    """Return the offset at which a value ends. PyYAML's end mark would include the comments that follow."""
    if isinstance(node, yaml.CollectionNode) and not node.flow_style and node.value:
        return _end_of_last(node)
    return int(node.end_mark.index)


def _end_of_last(node: yaml.CollectionNode) -> int:
    last = node.value[-1]
    return _end(last[1] if isinstance(last, tuple) else last)


def _inline(value: Any) -> str:
    """Return a value as one line of YAML that is also valid inside a flow list."""
    return _dumped([value])[1:-1]


def _dumped(value: Any) -> str:
    text = yaml.safe_dump(value, default_flow_style=True, allow_unicode=True, sort_keys=False, width=_WIDE)
    return text.removesuffix("...\n").strip()


def as_lines(value: Any) -> str:
    """Return a value as YAML with mappings in block style. Each list stays on one line."""
    if not isinstance(value, dict):
        return _inline(value)
    lines = []
    for key, child in value.items():
        if isinstance(child, dict) and child:
            lines += [f"{_inline(key)}:", _indented(as_lines(child), 2).rstrip("\n")]
        else:
            lines.append(f"{_inline(key)}: {_dumped(child)}")
    return "\n".join(lines) + "\n"
