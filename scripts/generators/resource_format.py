"""Generates the JSON Schema and the reference page of the file for `acme-manager apply`."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping

from acme_manager.admin_cli.declarative.editor_schema import build_json_schema
from acme_manager.admin_cli.declarative.model import KINDS, Kind, ValueType
from scripts.support.markdown_pages import ROOT

_TYPE_NAMES = {
    ValueType.TEXT: "Text",
    ValueType.NUMBER: "Number",
    ValueType.BOOLEAN: "Boolean",
    ValueType.LIST: "List",
    ValueType.MAPPING: "Mapping",
}
_INTRODUCTION_FILE = ROOT / "scripts/generators/introductions/resource-file.md"


def render_schema() -> str:
    return json.dumps(build_json_schema(), indent=2) + "\n"


def render_reference_page() -> str:
    return "\n".join((_INTRODUCTION_FILE.read_text(encoding="utf-8"), *map(_render_section, KINDS)))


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
