"""Parses YAML into nodes, which keep each value's line and spelling, and writes YAML that reads back unchanged."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import TYPE_CHECKING, Any

import yaml

from acme_manager.admin_cli.declarative.mistakes import MAX_MISTAKES, InvalidFile, Mistake

TYPOGRAPHIC_QUOTES = "\u201c\u201d\u201e\u00ab\u00bb\u2018\u2019\u201a"
PLACEHOLDER = re.compile(r"\$\{\w+\}|\{\{ ?[\w.]+ ?\}\}")
MAX_DEPTH = 20
MAX_VALUES = 1_000_000

# libyaml's classes are several times as fast, but not built on every platform.
_Loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
if TYPE_CHECKING:
    from yaml import SafeDumper as _BaseDumper
else:
    _BaseDumper = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
_FORBIDDEN_CHARACTER = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u2028\u2029\ufffe\uffff]")
_JSON_ESCAPE = re.compile(r"(\\u[dD][89abAB][0-9a-fA-F]{2}\\u[dD][c-fC-F][0-9a-fA-F]{2})|\\.")
_LINE_BREAK = re.compile(r"\r\n?|\n")
_UNICODE_SPACE = re.compile("^[ -]*(?:[\\w-]+:)?[\xa0\u3000]")
_HINT_BY_LINE_PATTERN = {
    r"^(<{7}|={7}|>{7})": "Resolve the merge conflict",
    r"^\s*```": "Remove the ``` lines of the pasted code block",
    r"^[ -]*\t": "Indent with spaces, not with tabs",
    r"[\s\[,]\*[.,\]]|\s\*$": 'Put a value that begins with * in quotes, like "*.example.com"',
    r"\w: .*: ": "Put a value that contains ': ' in quotes",
}
_NUMBER_IN_OTHER_PARSERS = re.compile(r"[-+]?[0-9.][0-9._]*([eE][-+]?[0-9]+)?|0o[0-7]+|[yYnN]")
_MAX_INLINE_LIST_CHARACTERS = 80
_UNLIMITED_LINE_WIDTH = 1 << 30


def parse_yaml_documents(text: str, file_name: str) -> list[yaml.Node]:
    """Return the root node of each document that has content. Aliases are not expanded. Raises InvalidFile."""
    lines = _LINE_BREAK.split(text)
    mistakes = list(islice(_find_character_mistakes(lines, file_name), MAX_MISTAKES))
    if mistakes:
        raise InvalidFile(mistakes)
    if text.lstrip().startswith("{"):
        text = _JSON_ESCAPE.sub(_join_surrogate_pair, text)
    try:
        _check_structure_limits(text, file_name)
        roots = list(yaml.compose_all(text, _Loader))
    except yaml.MarkedYAMLError as error:
        raise InvalidFile([_describe_syntax_error(error, lines, file_name)]) from None
    return [root for root in roots if not (isinstance(root, yaml.ScalarNode) and not root.value and not root.style)]


def _find_character_mistakes(lines: list[str], file_name: str) -> Iterator[Mistake]:
    for number, line in enumerate(lines, 1):
        message = _check_characters(line)
        if message:
            yield Mistake(file_name, number, "", message)


def _join_surrogate_pair(escape: re.Match[str]) -> str:
    """Return the character that JSON writes as two escapes, which YAML doesn't accept. Other escapes stay."""
    return str(json.loads(f'"{escape[0]}"')) if escape[1] else escape[0]


def _check_characters(line: str) -> str:
    """Return a message about a character that the parser would refuse without a line number, or misread."""
    forbidden = _FORBIDDEN_CHARACTER.search(line)
    if forbidden:
        return f"has the control character U+{ord(forbidden[0]):04X}: remove it, and save the file as UTF-8"
    if _UNICODE_SPACE.match(line):
        return "has a no-break or wide space where YAML needs a normal space: type the spaces again"
    return ""


def _check_structure_limits(text: str, file_name: str) -> None:
    """Raise InvalidFile for deep nesting, which would overflow the stack, or for values that would fill the memory."""
    depth = 0
    value_count = 0
    for event in yaml.parse(text, _Loader):
        depth += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
        value_count += isinstance(event, yaml.NodeEvent)
        if depth > MAX_DEPTH:
            message = "is nested too deeply: check the indentation and the brackets"
        elif value_count > MAX_VALUES:
            message = f"the file has more than {MAX_VALUES:,} keys and values, which is the limit: split the file"
        else:
            continue
        assert event.start_mark is not None
        raise InvalidFile([Mistake(file_name, event.start_mark.line + 1, "", message)])


def _describe_syntax_error(error: yaml.MarkedYAMLError, lines: list[str], file_name: str) -> Mistake:
    mark = error.problem_mark or error.context_mark
    index = min(mark.line, len(lines) - 1) if mark else 0
    message = f"is not valid YAML: {error.problem}"
    start_index = index
    if error.context and error.context_mark:
        start_index = min(error.context_mark.line, index)
        message += f" ({error.context}, from line {start_index + 1})"
    for pattern, hint in _HINT_BY_LINE_PATTERN.items():
        if any(re.search(pattern, lines[candidate][:1000]) for candidate in (index, start_index)):
            return Mistake(file_name, index + 1, "", f"{message}. {hint}")
    return Mistake(file_name, index + 1, "", message)


class _Dumper(_BaseDumper):
    """Writes each value, and each short list, on one line."""

    def ignore_aliases(self, data: Any) -> bool:  # noqa: ARG002
        return True

    def represent_text(self, text: str) -> yaml.Node:
        needs_quotes = (
            not text.isprintable()
            or text.startswith(("*", *TYPOGRAPHIC_QUOTES))
            or PLACEHOLDER.fullmatch(text)
            or _NUMBER_IN_OTHER_PARSERS.fullmatch(text)
        )
        return self.represent_scalar("tag:yaml.org,2002:str", text, '"' if needs_quotes else None)

    def represent_items(self, items: list[Any]) -> yaml.Node:
        is_short = all(isinstance(item, str) for item in items) and len(", ".join(items)) <= _MAX_INLINE_LIST_CHARACTERS
        return self.represent_sequence("tag:yaml.org,2002:seq", items, flow_style=is_short)


_Dumper.add_representer(str, _Dumper.represent_text)
_Dumper.add_representer(list, _Dumper.represent_items)


def format_yaml(document: Mapping[str, Any]) -> str:
    """Return a document as YAML, with indented lists, and an empty line between its top-level keys."""
    sections = (
        yaml.dump({key: value}, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=_UNLIMITED_LINE_WIDTH)
        for key, value in document.items()
    )
    return "\n".join("".join(_indent_lists(section)) for section in sections)


def _indent_lists(text: str) -> Iterator[str]:
    """Yield the lines with each list indented below its key, for which libyaml has no option."""
    list_columns: list[int] = []
    for line in text.splitlines(keepends=True):
        content = line.lstrip(" ")
        column = len(line) - len(content)
        list_columns = [outer for outer in list_columns if outer < column]
        if content.startswith("- "):
            list_columns.append(column)
        yield "  " * len(list_columns) + line
