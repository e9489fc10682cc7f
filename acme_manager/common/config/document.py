"""YAML files as plain values, with the line number of each value.

Stricter than YAML: duplicate keys are an error, since the first value would be lost silently.
"""

from __future__ import annotations

import hashlib
import pickle
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from shlex import quote
from typing import Any

import attrs
import yaml

from acme_manager.common.config.readers import describe_value_type
from acme_manager.common.errors import ConfigInvalid, ValidationError
from acme_manager.common.portable.text_files import TextEncodingError, decode_text
from acme_manager.common.util.files import describe_read_error
from acme_manager.domain.text.sanitize import contains_private_key

_QUOTED_TEXT_PATTERN = r"('.'|'<[a-z ]+>')|'[^']+'|\"[^\"]{2,}\""  # the first group matches YAML's own quotations

_INTEGER_TAG = "tag:yaml.org,2002:int"
_UNICODE_SPACE_NAMES = {"\xa0": "a no-break space", "\u3000": "an ideographic space"}
_MISPLACED_SPACE_PATTERN = re.compile(r"(?: |- )*(?:[\w.-]+:|-)?([\xa0\u3000])")
"""Matches a Unicode space where YAML needs a normal space. YAML reads a letter there, and often fails a line later."""
_SIMPLE_TEXT_PATTERN = re.compile(r"""(?:[\w \n#:,'"*./@=+$;()-]|\[(?:[\w ,*./@-]|:\w)*+\])*+(?<=\n)""", re.ASCII)
"""Matches a text without the syntax that libyaml reads differently, such as tabs, tags, anchors and block scalars."""

PASTED_KEY_MESSAGE = "contains a private key, which does not belong in this setting: remove the key"

KeyPath = tuple[str | int, ...]
"""The path to a value: keys and indexes from the top."""


@attrs.frozen
class YamlDocument:
    """A parsed YAML file: its content, the line numbers of its values, errors about duplicate keys, and its bytes.

    `number_literals` has the integers as they were written, because YAML reads 0400 as 256. `empty_anchors`
    has the values like `&Secret`, which YAML reads as empty.
    """

    content: Any = attrs.field(repr=False)
    line_numbers: Mapping[KeyPath, int]
    duplicate_key_errors: Sequence[ValidationError]
    raw: bytes = attrs.field(repr=False)
    number_literals: Mapping[KeyPath, str]
    empty_anchors: Sequence[KeyPath]

    @property
    def ends_with_newline(self) -> bool:
        """True if the last line has a line break. A file without a final line break may be truncated."""
        return self.raw.endswith(b"\n")

    def compute_digest(
        self, *ignored_texts: str, folder: Path | None = None, referenced_values: Iterable[str] = ()
    ) -> str:
        """Return the SHA-256 of the file and of the values that it refers to, in hex.

        `ignored_texts` are left out, because they can differ from host to host. So can the file's `folder`, which
        `join` rewrites: paths in that folder count as paths in the default folder.
        """
        raw = self.raw + "\n".join(referenced_values).encode(errors="surrogateescape")
        if folder is not None:
            raw = raw.replace(bytes(folder) + b"/", b"/etc/acme-manager/")
        for text in filter(None, ignored_texts):
            raw = re.sub(re.escape(text.encode()), b"", raw, flags=re.IGNORECASE)
        return hashlib.sha256(raw).hexdigest()

    def make_validation_error(self, key_path: KeyPath, message: str) -> ValidationError:
        """Return an error about a value, with the line number of the value or, if the value is missing, of its section.

        Messages quote invalid values, but never a private key.
        """
        if contains_private_key(message):
            message = PASTED_KEY_MESSAGE
        line = next(
            (
                self.line_numbers[key_path[:end]]
                for end in range(len(key_path), 0, -1)
                if key_path[:end] in self.line_numbers
            ),
            None,
        )
        return ValidationError(format_key_path(key_path), message if line is None else f"{message} (line {line})")


class ParseContext:
    """A file that is being read, and the errors found so far."""

    def __init__(self, document: YamlDocument) -> None:
        self.document = document
        self.errors = list(document.duplicate_key_errors)

    def add_error(self, key_path: KeyPath, message: str) -> None:
        """Report an error about a value."""
        self.errors.append(self.document.make_validation_error(key_path, message))

    def expect_mapping(self, key_path: KeyPath, raw: Any) -> dict[Any, Any]:
        """Return `raw` as a mapping, which is empty if the value is missing. Record an error for any other type."""
        if raw is not None and not isinstance(raw, dict):
            self.add_error(key_path, f"must be a mapping (lines of 'key: value'), not {describe_value_type(raw)}")
            return {}
        return raw or {}


def format_key_path(key_path: KeyPath) -> str:
    """Format a key path for messages, such as `common.plugins[0].path`."""
    text = "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in key_path)
    return text.removeprefix(".")


def read_yaml_document(path: Path, flag: str) -> YamlDocument:
    """Read the YAML file that was specified with a flag. Raises ConfigInvalid."""
    try:
        return _parse_yaml(decode_text(path.read_bytes()))
    except OSError as error:
        init_command = f"acme-manager-server init --{flag}={quote(str(path))}"
        init_hint = "" if flag.startswith("client") else f", or create the file with `{init_command}`"
        remedy = "" if isinstance(error, PermissionError) else f"; set the path with --{flag}{init_hint}"
        reason = f"{describe_read_error(error)}{remedy}"
    except TextEncodingError as error:
        reason = f"is {error}"
    except yaml.MarkedYAMLError as error:
        reason = _format_yaml_error_without_values(error)
    except yaml.YAMLError:
        reason = "is not valid YAML: it contains non-printable characters"
    except RecursionError:
        reason = "is nested too deeply: check the indentation and brackets"
    raise ConfigInvalid(str(path), [ValidationError("", reason)])


@lru_cache(2)  # the agent reads its file again and again
def _parse_yaml(text: str) -> YamlDocument:
    node = _compose_for_construction(text)
    collector = _PositionCollector()
    collector.visit_node(node, ())
    content = None if node is None else _ConfigYamlLoader("").construct_document(node)
    return YamlDocument(
        content,
        collector.line_numbers,
        tuple(collector.duplicate_key_errors),
        text.encode(),
        collector.number_literals,
        tuple(collector.empty_anchors),
    )


class SingleDocumentLoader(yaml.SafeLoader):
    """A safe YAML loader that ignores empty documents, such as the one that a `---` at the end of a file starts."""

    def compose_node(self, parent: yaml.Node | None, index: Any) -> yaml.Node:
        """Read `owner: 33:33` as text. Other keys keep YAML's base 60, because `timeout: 1:30` may mean 90 seconds."""
        node = super().compose_node(parent, index)
        is_owner = isinstance(index, yaml.ScalarNode) and index.value == "owner"
        if is_owner and node.tag == _INTEGER_TAG and ":" in node.value:
            return yaml.ScalarNode(self.DEFAULT_SCALAR_TAG, node.value, node.start_mark, node.end_mark)
        return node

    def get_single_node(self) -> yaml.Node | None:
        """Return the only document with content. Raises YAMLError."""
        document = None
        while self.check_node():
            node = self.get_node()
            if node is None or (isinstance(node, yaml.ScalarNode) and not node.value and not node.style):
                continue
            if document is not None:
                raise yaml.composer.ComposerError(
                    "expected a single document", document.start_mark, "but found another document", node.start_mark
                )
            document = node
        return document


class _LibyamlLoader(SingleDocumentLoader):
    """Gets its events from libyaml, which is ten times as fast as PyYAML's own parser."""

    def __init__(self, text: str) -> None:
        super().__init__("")
        parser = yaml.CSafeLoader(text)
        vars(self).update(check_event=parser.check_event, peek_event=parser.peek_event, get_event=parser.get_event)


def load_yaml_text(text: str) -> Any:
    """Return the unvalidated content of a configuration file's text. Raises YAMLError."""
    return pickle.loads(_load_pickled_content(text))  # noqa: S301 our own bytes; ten times as fast as `deepcopy`


@lru_cache(3)  # an edit reads the text before and after the change several times
def _load_pickled_content(text: str) -> bytes:
    node = _compose_for_construction(text)
    return pickle.dumps(None if node is None else SingleDocumentLoader("").construct_document(node))


@lru_cache(3)  # parsing is slow, and a setup reads the values and the positions of up to three texts in turn
def compose_yaml_text(text: str) -> yaml.Node | None:
    """Return the nodes of a configuration file's text, which callers must not change. Raises YAMLError."""
    if yaml.__with_libyaml__ and _SIMPLE_TEXT_PATTERN.fullmatch(text):
        with suppress(yaml.YAMLError):  # our messages follow from the errors of PyYAML's own parser
            return _LibyamlLoader(text).get_single_node()
    return SingleDocumentLoader(text).get_single_node()


def _compose_for_construction(text: str) -> yaml.Node | None:
    """Return shared nodes, unless the construction of values would change the nodes to apply a merge key."""
    may_merge = "<<" in text or "!" in text  # a tag can make any key a merge key
    return SingleDocumentLoader(text).get_single_node() if may_merge else compose_yaml_text(text)


class _ConfigYamlLoader(SingleDocumentLoader):
    """A safe YAML loader that strips the unintended final line break from a block scalar (`|`) of a single line."""

    def construct_object(self, node: yaml.Node, deep: bool = False) -> Any:
        try:
            return super().construct_object(node, deep)
        except (ValueError, TypeError, ArithmeticError, LookupError, AttributeError):
            message = (
                "a value looks like a date or a number but is not valid: correct the value, or put it in quotes if "
                "it is text"
            )
            raise yaml.constructor.ConstructorError(None, None, message, node.start_mark) from None

    def construct_scalar(self, node: yaml.ScalarNode | yaml.MappingNode) -> Any:
        value = super().construct_scalar(node)
        is_block = isinstance(node, yaml.ScalarNode) and node.style in {"|", ">"}
        return value.strip("\n") if is_block and "\n" not in value.strip("\n") else value


@attrs.define(eq=False)
class _PositionCollector:
    """Records the line of every value, duplicate keys, and how numbers are written."""

    line_numbers: dict[KeyPath, int] = attrs.field(factory=dict)
    number_literals: dict[KeyPath, str] = attrs.field(factory=dict)
    empty_anchors: list[KeyPath] = attrs.field(factory=list)
    duplicate_key_errors: list[ValidationError] = attrs.field(factory=list)
    _visited_node_ids: set[int] = attrs.field(factory=set)  # aliases can make a document infinite

    def visit_node(self, node: yaml.Node | None, key_path: KeyPath) -> None:
        if node is None or id(node) in self._visited_node_ids:
            return
        self._visited_node_ids.add(id(node))
        if isinstance(node, yaml.SequenceNode):
            for index, item in enumerate(node.value):
                self._record_position(key_path, index, item.start_mark.line, item)
        elif isinstance(node, yaml.MappingNode):
            first_line_by_key: dict[str, int] = {}
            for key, value in node.value:
                if not isinstance(key, yaml.ScalarNode) or key.tag == "tag:yaml.org,2002:merge":
                    continue
                line = key.start_mark.line
                if key.value in first_line_by_key:
                    locations = f"first on line {first_line_by_key[key.value] + 1}, again on line {line + 1}"
                    self.duplicate_key_errors.append(
                        ValidationError(
                            format_key_path((*key_path, key.value)), f"is set twice: {locations}. Remove one of the two"
                        )
                    )
                first_line_by_key.setdefault(key.value, line)
                self._record_position(key_path, key.value, line, value)

    def _record_position(self, key_path: KeyPath, step: str | int, line: int, node: yaml.Node) -> None:
        self.line_numbers[(*key_path, step)] = line + 1
        if isinstance(node, yaml.ScalarNode) and node.tag == _INTEGER_TAG:
            self.number_literals[(*key_path, step)] = node.value
        if node.value == "" and node.tag == "tag:yaml.org,2002:null":
            source = (node.start_mark.buffer or "")[node.start_mark.pointer : node.end_mark.pointer]
            if source.startswith("&"):
                self.empty_anchors.append((*key_path, step))
        self.visit_node(node, (*key_path, step))


def _format_yaml_error_without_values(error: yaml.MarkedYAMLError) -> str:
    """Return YAML's error message without the part of the file that it quotes, which may be a secret."""
    message = ", ".join(filter(None, (error.context, error.problem)))
    mark = error.problem_mark or error.context_mark
    if repr("\t") in message:
        message = "a tab where only spaces are allowed"
    if repr("`") in message:
        message = "a value can't begin with `. If you pasted a code block, remove its ``` lines"
    location = f" (line {mark.line + 1}, column {mark.column + 1})" if mark else ""
    lines = mark.buffer.splitlines()[: mark.line + 1] if mark and mark.buffer else []
    for number, line in list(enumerate(lines, 1))[-2:]:
        if match := _MISPLACED_SPACE_PATTERN.match(line):
            message = f"{_UNICODE_SPACE_NAMES[match[1]]} where only a normal space is allowed"
            location = f" (line {number}, column {match.end()})"
    hint = "; replace any placeholder {{…}} with the actual value" if "unhashable" in message else ""
    if re.search("alias|anchor|the tag|cannot start", message):
        hint = "; a value that begins with *, &, !, % or @ must be in quotes"
    return (
        "is not valid YAML: "
        f"{re.sub(_QUOTED_TEXT_PATTERN, lambda quotation: quotation[1] or '…', message)}{location}{hint}"
    )
