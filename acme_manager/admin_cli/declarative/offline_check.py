"""The checks of `validate` beyond the file format. Rules that depend on a server's state are left to `diff`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from acme_manager.admin_cli.declarative.mistakes import Mistake
from acme_manager.admin_cli.declarative.model import Field
from acme_manager.admin_cli.declarative.parser import Declaration
from acme_manager.common.portable.object_ids import strip_default_owner


def find_offline_mistakes(declarations: Sequence[Declaration]) -> Iterator[Mistake]:
    """Yield the values that contradict the JSON Schema, and the resources that are declared twice."""
    first_by_identity: dict[tuple[object, ...], Declaration] = {}
    for declaration in declarations:
        kind = declaration.kind
        settings = declaration.settings
        for field in kind.fields:
            if not _matches_schema(field, settings[field.key]):
                yield declaration.describe_mistake(field.key, _describe_valid_values(field))
        name = kind.format_name(settings)
        identity = (kind.noun, name, settings.get("server_name"), settings.get("agent"))  # the last two of an endpoint
        first = first_by_identity.setdefault(identity, declaration)
        if first is not declaration:
            yield declaration.describe_mistake(
                "", f"the {kind.noun} {strip_default_owner(name)} is declared twice, first at {first.place}"
            )


def _matches_schema(field: Field, value: object) -> bool:
    if value and isinstance(value, str) and "pattern" in field.schema:
        return re.search(field.schema["pattern"], value) is not None
    choices = field.schema.get("items", {}).get("enum")
    if choices and isinstance(value, list):
        return set(value) <= set(choices)
    return True


def _describe_valid_values(field: Field) -> str:
    rule = f"must match {field.schema['pattern']}" if "pattern" in field.schema else "has an unknown value"
    return f"{rule}. {field.description}"
