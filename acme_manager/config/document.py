"""YAML files as plain values, with the line number of each value.

Stricter than YAML: duplicate keys are an error, since the first value would be lost silently.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from shlex import quote
from typing import Any

import attrs
import yaml

from acme_manager.config.readers import kind_of
from acme_manager.domain.sanitize import holds_private_key
from acme_manager.errors import Complaint, ConfigInvalid
from acme_manager.util.files import in_utf8, unreadable

_QUOTED = r"('.'|'<[a-z ]+>')|'[^']+'|\"[^\"]{2,}\""  # the first group matches YAML's own quotations

_ODD_SPACES = {"\xa0": "a no-break space", "\u3000": "an ideographic space"}
_MISPLACED = re.compile(r"(?: |- )*(?:[\w.-]+:|-)?([\xa0\u3000])")
"""Matches a Unicode space where YAML needs a normal space. YAML reads a letter there, and often fails a line later."""

PASTED_KEY = "contains a private key, which does not belong in this setting: remove the key"

Steps = tuple[str | int, ...]
"""The path to a value: keys and indexes from the top."""


@attrs.frozen
class Document:
    """A parsed YAML file: its content, the line numbers of its values, errors about duplicate keys, and its bytes.

    `number_literals` has the integers as they were written, because YAML reads 0400 as 256.
    """

    content: Any = attrs.field(repr=False)
    lines: Mapping[Steps, int]
    doubled: Sequence[Complaint]
    raw: bytes = attrs.field(repr=False)
    numbers: Mapping[Steps, str]

    @property
    def ended(self) -> bool:
        """True if the last line has a line break. A file without a final line break may be truncated."""
        return self.raw.endswith(b"\n")

    def digest(self, *without: str) -> str:
        """Return the SHA-256 of the file in hex, without texts that can differ from host to host."""
        raw = self.raw
        for text in filter(None, without):
            raw = re.sub(re.escape(text.encode()), b"", raw, flags=re.IGNORECASE)
        return hashlib.sha256(raw).hexdigest()

    def complaint(self, steps: Steps, message: str) -> Complaint:
        """Return an error about a value, with the line number of the value or, if the value is missing, of its section.

        Messages quote invalid values, but never a private key.
        """
        if holds_private_key(message):
            message = PASTED_KEY
        line = next((self.lines[steps[:end]] for end in range(len(steps), 0, -1) if steps[:end] in self.lines), None)
        return Complaint(dotted(steps), message if line is None else f"{message} (line {line})")


class Reading:
    """A file that is being read, and the errors found so far."""

    def __init__(self, document: Document) -> None:
        self.document = document
        self.complaints = list(document.doubled)

    def complain(self, steps: Steps, message: str) -> None:
        """Report an error about a value."""
        self.complaints.append(self.document.complaint(steps, message))

    def mapping(self, steps: Steps, raw: Any) -> dict[Any, Any]:
        """Return `raw` as a mapping, which is empty if the value is missing. Record an error for any other type."""
        if raw is not None and not isinstance(raw, dict):
            self.complain(steps, f"must be a mapping (lines of 'key: value'), not {kind_of(raw)}")
            return {}
        return raw or {}


def dotted(steps: Steps) -> str:
    """Format a key path for messages, such as `common.plugins[0].path`."""
    text = "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in steps)
    return text.removeprefix(".")


def read_document(path: Path, flag: str) -> Document:
    """Read the YAML file that was specified with a flag. Raises ConfigInvalid."""
    try:
        return _parse(in_utf8(path.read_bytes()))
    except OSError as error:
        init_command = f"acme-manager-server init -{flag}={quote(str(path))}"
        init_hint = "" if flag.startswith("client") else f", or create the file with `{init_command}`"
        remedy = "" if isinstance(error, PermissionError) else f"; set the path with -{flag}{init_hint}"
        reason = f"{unreadable(error)}{remedy}"
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        reason = f"is not valid UTF-8 (line {line}): save the file as UTF-8"
    except yaml.MarkedYAMLError as error:
        reason = _without_values(error)
    except yaml.YAMLError:
        reason = "is not valid YAML: it contains non-printable characters"
    except RecursionError:
        reason = "is nested too deeply: check the indentation and brackets"
    raise ConfigInvalid(str(path), [Complaint("", reason)])


@lru_cache(2)  # the agent reads its file again and again
def _parse(raw: bytes) -> Document:
    loader = _Loader(raw.decode("utf-8-sig"))
    node = loader.get_single_node()
    collector = _Walk()
    collector.visit(node, ())
    content = None if node is None else loader.construct_document(node)
    return Document(content, collector.lines, tuple(collector.doubled), raw, collector.numbers)


class _Loader(yaml.SafeLoader):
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
class _Walk:
    """Records the line of every value, duplicate keys, and how numbers are written."""

    lines: dict[Steps, int] = attrs.field(factory=dict)
    numbers: dict[Steps, str] = attrs.field(factory=dict)
    doubled: list[Complaint] = attrs.field(factory=list)
    _seen: set[int] = attrs.field(factory=set)  # aliases can make a document infinite

    def visit(self, node: yaml.Node | None, steps: Steps) -> None:
        if node is None or id(node) in self._seen:
            return
        self._seen.add(id(node))
        if isinstance(node, yaml.SequenceNode):
            for index, item in enumerate(node.value):
                self._note(steps, index, item.start_mark.line, item)
        elif isinstance(node, yaml.MappingNode):
            first_line_by_key: dict[str, int] = {}
            for key, value in node.value:
                if not isinstance(key, yaml.ScalarNode) or key.tag == "tag:yaml.org,2002:merge":
                    continue
                line = key.start_mark.line
                if key.value in first_line_by_key:
                    locations = f"first on line {first_line_by_key[key.value] + 1}, again on line {line + 1}"
                    self.doubled.append(
                        Complaint(dotted((*steps, key.value)), f"is set twice: {locations}. Remove one of the two")
                    )
                first_line_by_key.setdefault(key.value, line)
                self._note(steps, key.value, line, value)

    def _note(self, steps: Steps, step: str | int, line: int, node: yaml.Node) -> None:
        self.lines[(*steps, step)] = line + 1
        if isinstance(node, yaml.ScalarNode) and node.tag == "tag:yaml.org,2002:int":
            self.numbers[(*steps, step)] = node.value
        self.visit(node, (*steps, step))


def _without_values(error: yaml.MarkedYAMLError) -> str:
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
        if match := _MISPLACED.match(line):
            message = f"{_ODD_SPACES[match[1]]} where only a normal space is allowed"
            location = f" (line {number}, column {match.end()})"
    hint = "; replace any placeholder {{…}} with the actual value" if "unhashable" in message else ""
    if re.search("alias|anchor|the tag|cannot start", message):
        hint = "; a value that begins with *, &, !, % or @ must be in quotes"
    return f"is not valid YAML: {re.sub(_QUOTED, lambda quotation: quotation[1] or '…', message)}{location}{hint}"
