"""Generates the JSON Schema and the reference page of the file for `acme-manager apply`."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping

from acme_manager.admin_cli.declarative.editor_schema import build_json_schema
from acme_manager.admin_cli.declarative.model import KINDS, Kind, ValueType
from scripts.manual import ROOT

_TYPE_NAMES = {
    ValueType.TEXT: "Text",
    ValueType.NUMBER: "Number",
    ValueType.BOOLEAN: "`true` or `false`",
    ValueType.LIST: "List",
    ValueType.MAPPING: "Mapping",
}
_INTRODUCTION = """\
# Resource file

This page lists the keys of the YAML file for `acme-manager export`, `diff` and `apply`. For an example, see
[Configuration in Git](../operations/gitops.md). `acme-manager schema` prints the format as a JSON Schema.

- A file has one or more YAML documents, separated by `---`. Each document begins with `version: 1`, and has up to
  six sections. Each section is a list.
- An omitted key is empty, 0 or `false`, also if the resource has another value on the server.
- Text is read as it is written, including `no`, `1e3` and dates. Put a value that begins with `*` in quotes.
- Variables are not expanded. A value such as `${NAME}` is refused, unless it is in quotes.
- Anchors, aliases and `<<` are supported. Top-level keys that begin with `x-` are ignored, and can hold anchors.
- The file is UTF-8, or UTF-16 with a byte order mark. JSON is accepted too.
- A file can have up to 8 MiB and 1,000,000 keys and values, and a resource up to 500 KiB.
"""


def render_schema() -> str:
    return json.dumps(build_json_schema(), indent=2) + "\n"


def render_reference_page() -> str:
    return "\n".join((_INTRODUCTION, *map(_render_section, KINDS)))


def _render_section(kind: Kind) -> str:
    lines = [f"## `{kind.section}`", "", kind.description, "", "| Key | Type | Description |", "|---|---|---|"]
    for field in kind.file_fields:
        required = "Required. " if field.required else ""
        lines.append(f"| `{field.key}` | {_TYPE_NAMES[field.type]} | {required}{field.description.removesuffix('.')} |")
    return "\n".join(lines) + "\n"


GENERATED: Mapping[str, Callable[[], str]] = {
    "config/resources.schema.json": render_schema,
    "docs/reference/resource-file.md": render_reference_page,
}
"""The function that returns each file's text, by the file's path."""

if __name__ == "__main__":
    for path, generate in GENERATED.items():
        (ROOT / path).write_text(generate(), encoding="utf-8")
