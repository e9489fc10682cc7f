"""Reads the resources of a file, and finds all mistakes that can be found without a server.

The field decides the type of a value, not YAML's guess: `no`, `1e3` and `2027-01-01` in a text field are that text.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import yaml

from acme_manager.admin_cli.declarative.mistakes import InvalidFile, Mistake
from acme_manager.admin_cli.declarative.model import (
    EXTENSION_PREFIX,
    FORMAT_VERSION,
    KINDS,
    MAX_NUMBER,
    Field,
    Kind,
    Settings,
    ValueType,
)
from acme_manager.admin_cli.declarative.yaml_syntax import MAX_DEPTH, TYPOGRAPHIC_QUOTES, parse_yaml_nodes

MAX_FILE_CHARACTERS = 8 * 1024 * 1024  # also with all aliases expanded
_CHARACTERS_PER_NODE = 2  # the least that a value takes in a file
_MAX_MISTAKES = 1000
_STANDARD_TAG_PREFIX = "tag:yaml.org,2002:"
_READABLE_TAGS = {
    _STANDARD_TAG_PREFIX + name for name in ("str", "int", "float", "bool", "timestamp", "value", "null", "seq", "map")
}
_BOOLEAN_BY_WORD = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
_PLACEHOLDER = re.compile(r"\$\{\w+\}|\{\{ ?[\w.]+ ?\}\}")


class Declaration(NamedTuple):
    """A resource in a file. `key_lines` has the line of each key that is written."""

    kind: Kind
    position: int  # in its section, from 0
    settings: Settings
    line: int
    key_lines: Mapping[str, int]

    def describe_mistake(self, key: str, message: str) -> Mistake:
        """Return a mistake in one of the resource's fields, or in the whole resource if `key` is empty."""
        path = f"{self.kind.section}[{self.position}]"
        return Mistake(self.key_lines.get(key, self.line), f"{path}.{key}" if key else path, message)


class ResourceFile(NamedTuple):
    """The resources of a file by section. A section that the file omits is missing, and is never pruned."""

    name: str
    sections: Mapping[str, Sequence[Declaration]]


class _Entry(NamedTuple):
    line: int  # of the key
    value: yaml.Node


def parse_resource_file(text: str, file_name: str) -> ResourceFile:
    """Parse the text of a file. Raises InvalidFile with all mistakes."""
    if len(text) > MAX_FILE_CHARACTERS:
        message = f"the file is larger than {MAX_FILE_CHARACTERS // 2**20} MiB, which is the limit"
        raise InvalidFile(file_name, [Mistake(1, "", message)])
    root = parse_yaml_nodes(text, file_name)
    if root is None:
        raise InvalidFile(file_name, [Mistake(1, "", "the file is empty: create it with 'acme-manager export'")])
    reader = _NodeReader(file_name)
    sections = reader.read_sections(root)
    if reader.mistakes:
        raise InvalidFile(file_name, reader.mistakes)
    return ResourceFile(file_name, sections)


class _NodeReader:
    """Converts nodes to values, and collects the mistakes. After a mistake, a method returns an empty value."""

    def __init__(self, file_name: str) -> None:
        self.mistakes: list[Mistake] = []
        self._file_name = file_name
        self._remaining_characters = MAX_FILE_CHARACTERS

    def read_sections(self, root: yaml.Node) -> dict[str, list[Declaration]]:
        """Return the resources of each section that the file has."""
        entries = self._read_mapping(root, "")
        if not isinstance(root, yaml.MappingNode) or not self._check_version(entries.get("version"), root):
            return {}
        entries = {key: entry for key, entry in entries.items() if not key.startswith(EXTENSION_PREFIX)}
        self._reject_unknown_keys(entries, ["version", *(kind.section for kind in KINDS)], "")
        return {
            kind.section: [
                self._read_declaration(kind, position, node)
                for position, node in enumerate(self._read_sequence(entries[kind.section].value, kind.section))
            ]
            for kind in KINDS
            if kind.section in entries
        }

    def _check_version(self, entry: _Entry | None, root: yaml.Node) -> bool:
        """Return False for a file of another version, in which other keys may be valid."""
        if entry is None:
            self._report(_get_line(root), "version", f"is missing: begin the file with 'version: {FORMAT_VERSION}'")
            return True
        if entry.value.value == str(FORMAT_VERSION):
            return True
        self._report(entry.line, "version", f"must be {FORMAT_VERSION}. For a later version, upgrade acme-manager")
        return False

    def _read_declaration(self, kind: Kind, position: int, node: yaml.Node) -> Declaration:
        path = f"{kind.section}[{position}]"
        entries = self._read_mapping(node, path)
        self._reject_unknown_keys(entries, [field.key for field in kind.fields], path)
        settings = {field.key: field.type.value() for field in kind.fields}
        for field in kind.fields:
            if field.key in entries:
                settings[field.key] = self._read_field(field, entries[field.key], f"{path}.{field.key}")
            elif field.required and isinstance(node, yaml.MappingNode):
                self._report(_get_line(node), f"{path}.{field.key}", f"is missing. {field.description}")
        key_lines = {key: entry.line for key, entry in entries.items()}
        return Declaration(kind, position, settings, _get_line(node), key_lines)

    def _read_field(self, field: Field, entry: _Entry, path: str) -> Any:
        mistake_count = len(self.mistakes)
        read_value = {
            ValueType.TEXT: self._read_text,
            ValueType.NUMBER: self._read_number,
            ValueType.BOOLEAN: self._read_boolean,
            ValueType.LIST: self._read_text_list,
            ValueType.LABELS: self._read_labels,
        }[field.type]
        value = read_value(entry.value, path)
        if field.required and not value and len(self.mistakes) == mistake_count:
            self._report(entry.line, path, f"must not be empty. {field.description}")
        return value

    def _read_text(self, node: yaml.Node, path: str) -> str:
        if not self._expect(node, yaml.ScalarNode, path, "text"):
            return ""
        text: str = node.value
        assert isinstance(node, yaml.ScalarNode)
        if not node.style and text.startswith(tuple(TYPOGRAPHIC_QUOTES)):
            self._report(_get_line(node), path, 'is in typographic quotes, which would be part of the value: use "')
        elif _PLACEHOLDER.fullmatch(text):
            self._report(_get_line(node), path, "is a placeholder, but variables are not expanded: write the value")
        return text.strip("\n") if node.style in {"|", ">"} else text

    def _read_number(self, node: yaml.Node, path: str) -> int:
        expected = f"a whole number from 0 to {MAX_NUMBER}, in digits only and without a leading 0"
        if not self._expect(node, yaml.ScalarNode, path, expected):
            return 0
        if not re.fullmatch("0|[1-9][0-9]{0,9}", node.value) or int(node.value) > MAX_NUMBER:
            self._report(_get_line(node), path, f"must be {expected}")
            return 0
        return int(node.value)

    def _read_boolean(self, node: yaml.Node, path: str) -> bool:
        if not self._expect(node, yaml.ScalarNode, path, "true or false"):
            return False
        if node.value.lower() not in _BOOLEAN_BY_WORD:
            self._report(_get_line(node), path, "must be true or false")
        return _BOOLEAN_BY_WORD.get(node.value.lower(), False)

    def _read_text_list(self, node: yaml.Node, path: str) -> list[str]:
        texts = []
        for position, item in enumerate(self._read_sequence(node, path)):
            texts.append(self._read_text(item, f"{path}[{position}]"))
            if isinstance(item, yaml.ScalarNode) and item.style and not item.value.strip():
                self._report(_get_line(item), f"{path}[{position}]", "must not be empty: remove the entry")
        return texts

    def _read_labels(self, node: yaml.Node, path: str) -> dict[str, str]:
        labels = {}
        for name, entry in self._read_mapping(node, path).items():
            labels[name] = self._read_text(entry.value, f"{path}.{name}")
            if re.search("[,=]", name + labels[name]):
                self._report(entry.line, f"{path}.{name}", "must not contain ',' or '='")
        return labels

    def _read_sequence(self, node: yaml.Node, path: str) -> list[yaml.Node]:
        is_sequence = self._expect(node, yaml.SequenceNode, path, "a list, like [a, b], or [] for an empty list")
        return node.value if is_sequence else []

    def _read_mapping(self, node: yaml.Node, path: str, depth: int = 0) -> dict[str, _Entry]:
        """Return the entries of a mapping. Its own keys take precedence over the keys that `<<` merges."""
        if not self._expect(node, yaml.MappingNode, path, "a mapping (lines of 'key: value')"):
            return {}
        entries: dict[str, _Entry] = {}
        for key_node, value in node.value:
            self._count_characters(key_node)
            line = _get_line(key_node)
            if not isinstance(key_node, yaml.ScalarNode):
                self._report(line, path, "has a key that is not text. If this is a {{ placeholder }}, write the value")
            elif key_node.value in entries:
                first_line = entries[key_node.value].line
                self._report(line, _join_path(path, key_node.value), f"is set twice, first on line {first_line}")
            else:
                entries[key_node.value] = _Entry(line, value)
        merge = entries.pop("<<", None)
        if merge is None:
            return entries
        if depth == MAX_DEPTH:
            raise InvalidFile(self._file_name, [Mistake(merge.line, path, "'<<' merges a mapping into itself")])
        for source in merge.value.value if isinstance(merge.value, yaml.SequenceNode) else [merge.value]:
            for key, entry in self._read_mapping(source, path, depth + 1).items():
                entries.setdefault(key, entry)
        return entries

    def _expect(self, node: yaml.Node, node_class: type[yaml.Node], path: str, expected: str) -> bool:
        """Return True if a node is of this class, or else report a mistake.

        A key without a value is a mistake. As the default, it would remove a restriction or prune a whole section.
        """
        self._count_characters(node)
        if node.tag not in _READABLE_TAGS:
            self._report(_get_line(node), path, "has a YAML tag: remove the tag, or put the value in quotes")
        elif node.tag == f"{_STANDARD_TAG_PREFIX}null":
            self._report(_get_line(node), path, f"has no value: write {expected}. If it is optional, you can remove it")
        elif not isinstance(node, node_class):
            self._report(_get_line(node), path, f"must be {expected}")
        else:
            return True
        return False

    def _count_characters(self, node: yaml.Node) -> None:
        """Raise InvalidFile once aliases have made the file larger than its limit."""
        self._remaining_characters -= _CHARACTERS_PER_NODE + (len(node.value) if isinstance(node.value, str) else 0)
        if self._remaining_characters < 0:
            message = f"aliases expand the file to more than {MAX_FILE_CHARACTERS // 2**20} MiB, which is the limit"
            raise InvalidFile(self._file_name, [Mistake(_get_line(node), "", message)])

    def _reject_unknown_keys(self, entries: Mapping[str, _Entry], valid_keys: Collection[str], path: str) -> None:
        for key, entry in entries.items():
            if key not in valid_keys:
                similar = difflib.get_close_matches(key[:100].lower(), valid_keys, n=1)
                advice = f"did you mean '{similar[0]}'?" if similar else f"the valid keys are {', '.join(valid_keys)}"
                self._report(entry.line, _join_path(path, key[:100]), f"unknown key: {advice}")

    def _report(self, line: int, path: str, message: str) -> None:
        self.mistakes.append(Mistake(line, path, message))
        if len(self.mistakes) == _MAX_MISTAKES:
            raise InvalidFile(self._file_name, self.mistakes)


def _get_line(node: yaml.Node) -> int:
    return int(node.start_mark.line) + 1


def _join_path(path: str, key: str) -> str:
    return f"{path}.{key}" if path else key
