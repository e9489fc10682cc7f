"""Finds the names that ACME Manager writes to storage, gossip, files, cookies, responses and logs.

The names are compared with the snapshot tests/data/serialized-names.txt, which has no Python class or module names, so
that classes can be renamed and moved. tests/data/README.md explains its lines. To update the snapshot, run:

    .venv/bin/python -m tests.support.serialized_names [NEW_RECORD_CLASS...]
"""

import ast
import dis
import enum
import importlib
import inspect
import re
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import attrs
import msgspec
from quart import Blueprint, Quart

import acme_manager
from acme_manager.domain.audit.actions import AUDIT_ACTIONS
from acme_manager.server.http_server import openapi

SNAPSHOT = Path(__file__).parents[1] / "data" / "serialized-names.txt"
UPDATE_COMMAND = ".venv/bin/python -m tests.support.serialized_names"

CLASS_KINDS = ("record", "array", "enum", "enum-members", "attributes")
"""Kinds of lines that describe one class each. Only classes that are serialized are listed."""
COMPLETE_KINDS = ("audit-action", "openapi-operation", "openapi-schema", "shared-map", "storage-path")
"""Kinds of names that the snapshot must list completely."""

_AUTOMATIC_KINDS = (*COMPLETE_KINDS, "dict-key", "log-key")  # added by `update_snapshot`
_PACKAGE = Path(acme_manager.__file__).parent
_LOG_METHODS = {"debug", "info", "warning", "error", "exception", "critical", "bind", "bind_contextvars"}
_DICT_KEY = re.compile(r"[A-Za-z]\w*")
_SHARED_MAP_KEY = re.compile(r"ring/[a-z-]+|[a-z][a-z-]*/")


def read_snapshot():
    """Return the lines of the snapshot. A line is repeated if several classes have the same names."""
    return SNAPSHOT.read_text().splitlines()


def kind_of(line):
    """Return the first word of a line, such as `record`."""
    return line.partition(" ")[0]


def find_names():
    """Return a snapshot line for each name and data class in the package, with the places that define it."""
    places = {}
    blueprints = {}
    for path in sorted(_PACKAGE.rglob("*.py")):
        parts = path.relative_to(_PACKAGE.parent).with_suffix("").parts
        if parts[-1] == "__main__":
            continue
        module = importlib.import_module(".".join(parts).removesuffix(".__init__"))
        for line in _describe_source(ast.parse(path.read_text())):
            places.setdefault(line, []).append(module.__name__)
        for name, value in vars(module).items():
            if isinstance(value, Blueprint):
                blueprints[value.name] = value
            elif isinstance(value, type) and (value.__module__, value.__name__) == (module.__name__, name):
                for line in describe_class(value):
                    places.setdefault(line, []).append(f"{module.__name__}.{name}")
            elif module.__name__.endswith("storage.keys") and isinstance(value, msgspec.Struct):
                for path_template in msgspec.structs.astuple(value):
                    places[f"storage-path {path_template}"] = [module.__name__]
    places |= {f"audit-action {action}": ["the table of audit events"] for action in AUDIT_ACTIONS}
    places |= {line: ["the OpenAPI document"] for line in _describe_openapi(blueprints.values())}
    return places


def find_missing(snapshot, places):
    """Return the lines of the snapshot that the package no longer has."""
    present = Counter({line: len(defined_in) for line, defined_in in places.items()})
    return list((Counter(snapshot) - present).elements())


def find_unlisted(snapshot, places):
    """Return the names that the snapshot must list and does not."""
    return sorted(line for line in places.keys() - set(snapshot) if kind_of(line) in COMPLETE_KINDS)


def find_successor(line, snapshot, places):
    """Return the line of the unlisted class that is most like a missing one; None if no class is similar."""
    words = set(line.split())
    listed = Counter(snapshot)
    candidates = [other for other in places if kind_of(other) == kind_of(line) and len(places[other]) > listed[other]]

    def similarity(other):
        return len(words & set(other.split())) / len(words | set(other.split()))

    closest = max(candidates, key=similarity, default=None)
    return closest if closest and len(words & set(closest.split())) > 1 else None


def explain_missing(line, snapshot, places):
    """Return a message that says which name of a missing line has vanished, and from where."""
    kind, _, names = line.partition(" ")
    successor = find_successor(line, snapshot, places) if kind in CLASS_KINDS else None
    if successor is None:
        return f"the {kind} '{names}' has vanished"
    where = " or ".join(places[successor])
    lost = [name for name in line.split() if name not in successor.split()]
    change = f"has lost {', '.join(lost)}" if lost else "has changed"
    return f"{where} {change}:\n    was: {line}\n    now: {successor}"


def describe_class(cls):
    if issubclass(cls, enum.Enum):
        values = [member.value for member in cls]
        if values and all(isinstance(value, str) for value in values):
            yield " ".join(["enum", *sorted(value for value in values if value and " " not in value)])
        elif values:
            yield " ".join(["enum-members", *sorted(cls.__members__)])
    elif issubclass(cls, msgspec.Struct):
        config = cls.__struct_config__
        tag = [] if config.tag is None else [f"tag={config.tag}"]
        if config.array_like:
            types = [_describe_type(field.type) for field in msgspec.inspect.type_info(cls).fields]
            yield " ".join(["array", *tag, *types])
        else:
            yield " ".join(["record", *tag, *sorted(cls.__struct_encode_fields__)])
    elif attrs.has(cls):
        yield " ".join(["record", *sorted(_list_stored_names(cls))])
    elif inspect.isfunction(cls.__init__):
        assigned = {step.argval for step in dis.get_instructions(cls.__init__) if step.opname == "STORE_ATTR"}
        yield " ".join(["attributes", *sorted(assigned)])


def _list_stored_names(cls: type) -> Iterator[str]:
    for field in attrs.fields(cls):
        renamed = re.search(r"rename=['\"](\w+)", str(field.type))  # an annotation for cattrs
        if not field.name.startswith("_"):
            yield renamed[1] if renamed else field.name


def _describe_type(info):
    """Return the type of an array element as text, such as `list[str]`. Arrays have positions instead of names."""
    if isinstance(info, msgspec.inspect.Metadata):
        return _describe_type(info.type)
    name = type(info).__name__.removesuffix("Type").lower()
    inner = [getattr(info, part) for part in ("item_type", "key_type", "value_type") if hasattr(info, part)]
    inner += [*getattr(info, "types", ()), *getattr(info, "item_types", ())]
    return f"{name}[{','.join(map(_describe_type, inner))}]" if inner else name


def _describe_source(tree):
    """Return the lines for the log keys, dictionary keys, shared map keys and other literals of a module."""
    lines = set()
    for node in ast.walk(tree):
        keys = []
        if isinstance(node, ast.Call):
            lines.update(_describe_call(node))
            lines.update(_describe_literals(node.args))
        elif isinstance(node, ast.Dict):
            keys = _strings(node.keys)
        elif isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store):
            keys = _strings([node.slice])
        lines.update(f"dict-key {key}" for key in keys if _DICT_KEY.fullmatch(key))
    for statement in tree.body:
        if isinstance(statement, ast.Assign):
            lines.update(_describe_shared_map_keys(getattr(statement.value, "elts", [statement.value])))
            lines.update(_describe_literals(ast.walk(statement.value)))
    return lines


def _describe_call(call):
    is_method = isinstance(call.func, ast.Attribute)
    if is_method and call.func.attr in _LOG_METHODS and "log" in ast.unparse(call.func.value).lower():
        return [f"log-key {keyword.arg}" for keyword in call.keywords if keyword.arg]
    if getattr(call.func, "id", "") in {"ShareValues", "ShareRevisions"}:
        return [f"shared-map {key.partition('/')[0]}/" for key in _strings(call.args)]
    # Tables of the shared map are constructed from the map and a prefix.
    return [] if is_method else _describe_shared_map_keys(call.args[1:2])


def _describe_shared_map_keys(nodes):
    return [f"shared-map {text}" for text in _strings(nodes) if _SHARED_MAP_KEY.fullmatch(text)]


def _describe_literals(nodes):
    return [f"literal {text}" for text in _strings(nodes)]


def _strings(nodes):
    return [node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)]


def _describe_openapi(blueprints):
    app = Quart(__name__)
    for blueprint in blueprints:
        app.register_blueprint(blueprint)
    document = openapi.build_openapi_document(app)
    for name in document["components"]["schemas"]:
        yield f"openapi-schema {name}"
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            yield f"openapi-operation {operation['operationId']} {method.upper()} {path}"


def update_snapshot(new_classes):
    """Add new names, and the classes with the given names, to the snapshot. Never remove a name."""
    snapshot = read_snapshot()
    places = find_names()
    for line in find_missing(snapshot, places):
        successor = find_successor(line, snapshot, places) if kind_of(line) in CLASS_KINDS else None
        if successor and _extends(successor, line):
            snapshot[snapshot.index(line)] = successor
        else:
            sys.stderr.write(explain_missing(line, snapshot, places) + "\n")
    snapshot += [line for line in places.keys() - set(snapshot) if kind_of(line) in _AUTOMATIC_KINDS]
    for name in new_classes:
        lines = [
            line
            for line, defined_in in places.items()
            if kind_of(line) in CLASS_KINDS and any(f".{place}".endswith(f".{name}") for place in defined_in)
        ]
        if len(lines) != 1:
            sys.exit(f"{len(lines)} data classes are named {name}; give the name with its module, as in token.Token")
        snapshot += lines
    SNAPSHOT.write_text("".join(f"{line}\n" for line in sorted(snapshot)))


def _extends(new_line, old_line):
    if kind_of(old_line) == "array":
        return new_line.startswith(f"{old_line} ")
    return set(old_line.split()) <= set(new_line.split())


if __name__ == "__main__":
    update_snapshot(sys.argv[1:])
