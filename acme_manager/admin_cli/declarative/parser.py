"""Reads the resources of a file, and finds all mistakes that can be found without a server.

The field decides the type of a value, not YAML's guess: `no`, `1e3` and `2027-01-01` in a text field are that text.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import yaml

from acme_manager.admin_cli.declarative.mistakes import MAX_MISTAKES, InvalidFile, Mistake
from acme_manager.admin_cli.declarative.model import (
    EXTENSION_PREFIX,
    FORMAT_VERSION,
    KINDS,
    MAX_NUMBER,
    MOVED_FROM,
    Field,
    Kind,
    Settings,
    ValueType,
)
from acme_manager.admin_cli.declarative.yaml_syntax import (
    MAX_DEPTH,
    PLACEHOLDER,
    TYPOGRAPHIC_QUOTES,
    parse_yaml_documents,
)

MAX_FILE_CHARACTERS = 8 * 1024 * 1024  # also with all aliases expanded
_CHARACTERS_PER_NODE = 2  # the least that a value takes in a file
_STANDARD_TAG_PREFIX = "tag:yaml.org,2002:"
_READABLE_TAGS = {
    _STANDARD_TAG_PREFIX + name for name in ("str", "int", "float", "bool", "timestamp", "value", "null", "seq", "map")
}
_BOOLEAN_BY_WORD = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
_MERGE_TAG = f"{_STANDARD_TAG_PREFIX}merge"


class Declaration(NamedTuple):
    """A resource in a file. `key_lines` has the line of each key that is written."""

    kind: Kind
    position: int  # in its section of its document, from 0
    settings: Settings
    moved_from: str
    file_name: str
    line: int
    key_lines: Mapping[str, int]

    @property
    def place(self) -> str:
        """`FILE:LINE`."""
        return f"{self.file_name}:{self.line}"

    def describe_mistake(self, key: str, message: str) -> Mistake:
        """Return a mistake in one of the resource's fields, or in the whole resource if `key` is empty."""
        path = f"{self.kind.section}[{self.position}]"
        return Mistake(self.file_name, self.key_lines.get(key, self.line), f"{path}.{key}" if key else path, message)


Sections = Mapping[str, Sequence[Declaration]]
"""Resources by section. A section that no document has is missing, and is never pruned."""


class _Entry(NamedTuple):
    line: int  # of the key
    value: yaml.Node


def parse_resource_file(text: str, file_name: str) -> Sections:
    """Return the resources of all documents in the text of a file. Raises InvalidFile with all mistakes."""
    if len(text) > MAX_FILE_CHARACTERS:
        message = f"the file is larger than {MAX_FILE_CHARACTERS // 2**20} MiB, which is the limit: split the file"
        raise InvalidFile([Mistake(file_name, 1, "", message)])
    roots = parse_yaml_documents(text, file_name)
    if not roots:
        raise InvalidFile([Mistake(file_name, 1, "", "the file is empty: create it with 'acme-manager export'")])
    reader = _NodeReader(file_name)
    sections: dict[str, list[Declaration]] = {}
    for root in roots:
        for section, declarations in reader.read_sections(root).items():
            sections.setdefault(section, []).extend(declarations)
    if reader.mistakes:
        raise InvalidFile(reader.mistakes)
    return sections


class _NodeReader:
    """Converts nodes to values, and collects the mistakes. After a mistake, a method returns an empty value."""

    def __init__(self, file_name: str) -> None:
        self.mistakes: list[Mistake] = []
        self._file_name = file_name
        self._remaining_characters = MAX_FILE_CHARACTERS

    def read_sections(self, root: yaml.Node) -> dict[str, list[Declaration]]:
        """Return the resources of each section that a document has."""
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
            message = f"is missing: begin the file, and each document after '---', with 'version: {FORMAT_VERSION}'"
            self._report(_get_line(root), "version", message)
            return True
        if entry.value.value == str(FORMAT_VERSION):
            return True
        self._report(entry.line, "version", f"must be {FORMAT_VERSION}. For a later version, upgrade acme-manager")
        return False

    def _read_declaration(self, kind: Kind, position: int, node: yaml.Node) -> Declaration:
        path = f"{kind.section}[{position}]"
        entries = self._read_mapping(node, path)
        self._reject_unknown_keys(entries, [field.key for field in kind.file_fields], path)
        settings = {field.key: field.type.value() for field in kind.fields}
        for field in kind.file_fields:
            if field.key in entries:
                settings[field.key] = self._read_field(field, entries[field.key], f"{path}.{field.key}")
            elif field.required and isinstance(node, yaml.MappingNode):
                self._report(_get_line(node), f"{path}.{field.key}", f"is missing. {field.description}")
        key_lines = {key: entry.line for key, entry in entries.items()}
        moved_from = settings.pop(MOVED_FROM.key, "")
        if moved_from and not re.fullmatch(MOVED_FROM.schema["pattern"], moved_from):
            message = f"must begin with the owner, as in '{settings['owner'] or 'OWNER'}/{moved_from}'"
            self._report(key_lines[MOVED_FROM.key], f"{path}.{MOVED_FROM.key}", message)
        return Declaration(kind, position, settings, moved_from, self._file_name, _get_line(node), key_lines)

    def _read_field(self, field: Field, entry: _Entry, path: str) -> Any:
        mistake_count = len(self.mistakes)
        reader_by_type: dict[ValueType, Callable[[yaml.Node, str], Any]] = {
            ValueType.TEXT: self._read_text,
            ValueType.NUMBER: self._read_number,
            ValueType.BOOLEAN: self._read_boolean,
            ValueType.LIST: partial(self._read_text_list, allows_blank_items=field.allows_blank_items),
            ValueType.MAPPING: partial(self._read_text_mapping, are_labels=field.key == "labels"),
        }
        value = reader_by_type[field.type](entry.value, path)
        if (field.required or field.key == "owner") and not value and len(self.mistakes) == mistake_count:
            self._report(entry.line, path, f"must not be empty. {field.description}")
        return value

    def _read_text(self, node: yaml.Node, path: str) -> str:
        if not self._expect(node, yaml.ScalarNode, path, "text"):
            return ""
        text: str = node.value
        assert isinstance(node, yaml.ScalarNode)
        if not node.style and text.startswith(tuple(TYPOGRAPHIC_QUOTES)):
            self._report(_get_line(node), path, 'is in typographic quotes, which would be part of the value: use "')
        elif not node.style and PLACEHOLDER.fullmatch(text):
            message = "is a placeholder, but variables are not expanded: write the value, or put the text in quotes"
            self._report(_get_line(node), path, message)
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

    def _read_text_list(self, node: yaml.Node, path: str, *, allows_blank_items: bool) -> list[str]:
        texts = []
        for position, item in enumerate(self._read_sequence(node, path)):
            texts.append(self._read_text(item, f"{path}[{position}]"))
            is_blank = isinstance(item, yaml.ScalarNode) and item.style and not item.value.strip()
            if is_blank and not allows_blank_items:
                self._report(_get_line(item), f"{path}[{position}]", "must not be empty: remove the entry")
        return texts

    def _read_text_mapping(self, node: yaml.Node, path: str, *, are_labels: bool) -> dict[str, str]:
        texts = {}
        for name, entry in self._read_mapping(node, path).items():
            texts[name] = self._read_text(entry.value, f"{path}.{name}")
            if are_labels and re.search("[,=]", name + texts[name]):
                self._report(entry.line, f"{path}.{name}", "must not contain ',' or '='")
        return texts

    def _read_sequence(self, node: yaml.Node, path: str) -> list[yaml.Node]:
        is_sequence = self._expect(node, yaml.SequenceNode, path, "a list, like [a, b], or [] for an empty list")
        return node.value if is_sequence else []

    def _read_mapping(self, node: yaml.Node, path: str, depth: int = 0) -> dict[str, _Entry]:
        """Return the entries of a mapping. Its own keys take precedence over the keys that `<<` merges."""
        if not self._expect(node, yaml.MappingNode, path, "a mapping (lines of 'key: value')"):
            return {}
        entries: dict[str, _Entry] = {}
        has_merge = False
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
                has_merge = has_merge or key_node.tag == _MERGE_TAG
        merge = entries.pop("<<", None) if has_merge else None
        if merge is None:
            return entries
        if depth == MAX_DEPTH:
            raise InvalidFile([Mistake(self._file_name, merge.line, path, "'<<' merges a mapping into itself")])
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
            raise InvalidFile([Mistake(self._file_name, _get_line(node), "", message)])

    def _reject_unknown_keys(self, entries: Mapping[str, _Entry], valid_keys: Collection[str], path: str) -> None:
        for key, entry in entries.items():
            if key not in valid_keys:
                similar = difflib.get_close_matches(key[:100].lower(), valid_keys, n=1)
                advice = f"did you mean '{similar[0]}'?" if similar else f"the valid keys are {', '.join(valid_keys)}"
                self._report(entry.line, _join_path(path, key[:100]), f"unknown key: {advice}")

    def _report(self, line: int, path: str, message: str) -> None:
        self.mistakes.append(Mistake(self._file_name, line, path, message))
        if len(self.mistakes) == MAX_MISTAKES:
            raise InvalidFile(self.mistakes)


def _get_line(node: yaml.Node) -> int:
    return int(node.start_mark.line) + 1


def _join_path(path: str, key: str) -> str:
    return f"{path}.{key}" if path else key
