"""The JSON Schema of the file format, for editors."""

from __future__ import annotations

from typing import Any

from acme_manager.admin_cli.declarative.model import (
    EXTENSION_PREFIX,
    FORMAT_VERSION,
    KINDS,
    MAX_NUMBER,
    Field,
    Kind,
    ValueType,
)

_SCHEMA_BY_TYPE: dict[ValueType, dict[str, Any]] = {
    ValueType.TEXT: {"type": "string"},
    ValueType.NUMBER: {"type": "integer", "minimum": 0, "maximum": MAX_NUMBER},
    ValueType.BOOLEAN: {"type": "boolean"},
    ValueType.LIST: {"type": "array", "items": {"type": "string", "minLength": 1}},
    ValueType.MAPPING: {"type": "object", "additionalProperties": {"type": "string", "pattern": "^[^,=]*$"}},
}
_NON_EMPTY_BY_TYPE = {ValueType.TEXT: {"minLength": 1}, ValueType.LIST: {"minItems": 1}}


def build_json_schema() -> dict[str, Any]:
    """Return the schema, in the draft that editors support best."""
    return {
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "ACME Manager resources",
        "description": "The file of 'acme-manager export', 'acme-manager diff' and 'acme-manager apply'.",
        "type": "object",
        "required": ["version"],
        "properties": {
            "version": {"description": "The version of the file format.", "const": FORMAT_VERSION},
            **{kind.section: _build_section_schema(kind) for kind in KINDS},
        },
        "patternProperties": {f"^{EXTENSION_PREFIX}": {"description": "Ignored: a place for YAML anchors."}},
        "additionalProperties": False,
    }


def _build_section_schema(kind: Kind) -> dict[str, Any]:
    return {
        "description": kind.description,
        "type": "array",
        "items": {
            "type": "object",
            "required": [field.key for field in kind.fields if field.required],
            "properties": {field.key: _build_field_schema(field) for field in kind.file_fields},
            "additionalProperties": False,
        },
    }


def _build_field_schema(field: Field) -> dict[str, Any]:
    non_empty = _NON_EMPTY_BY_TYPE[field.type] if field.required else {}
    items = {"items": {"type": "string"}} if field.allows_blank_items else {}
    return {"description": field.description, **_SCHEMA_BY_TYPE[field.type], **non_empty, **items, **field.schema}
