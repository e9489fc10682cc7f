"""Converts YAML's plain values to the classes of sections: which keys exist, and how each value is parsed.

All errors in a value are found at once. A key that is absent, empty or zero means its default, as in the Go original.
The module of a section registers the section's special rules, so that the agent doesn't load the server's sections.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import product
from pathlib import Path
from typing import Any, TypeVar

import attrs
from cattrs import (
    AttributeValidationNote,
    ClassValidationError,
    Converter,
    ForbiddenExtraKeysError,
    IterableValidationError,
    IterableValidationNote,
)
from cattrs.gen import make_dict_structure_fn, override

from acme_manager.common.config import readers
from acme_manager.common.config.document import KeyPath
from acme_manager.common.config.readers import Reader
from acme_manager.common.config.vault import VaultConfig

T = TypeVar("T", bound=attrs.AttrsInstance)
SettingError = tuple[KeyPath, str]
"""A validation error: the path of the key, and a message that says what would be valid."""
SectionWrapper = Callable[[Any, Reader], Any]
"""Parses a section with dependent keys, from its raw value and the reader for a section of independent keys."""


_MISSPELLING_SIMILARITY = 0.85  # a name that is more similar than this to a valid name counts as misspelled
_READERS: dict[type, Mapping[str, Reader]] = {}
_HIDDEN_FIELDS: dict[type, set[str]] = {}
_SECTION_WRAPPERS: dict[type, SectionWrapper] = {}
_REQUIRED_KEY_HINTS = {
    "name": "a unique name",
    "path": "the absolute path of the program",
    "url": "the URL of Vault or OpenBao",
    "role_id": "the role ID of the AppRole",
    "secret_id": "a secret ID of the AppRole",
    "secret_engine": "the mount path of a KV version 2 engine, like secret",
    "certificate_prefix": "the path in the KV engine under which certificates are stored, like certificates",
}


def register_section(
    section: type[attrs.AttrsInstance],
    *,
    readers: Mapping[str, Reader] | None = None,
    hidden_fields: Iterable[str] = (),
    wrapper: SectionWrapper | None = None,
) -> None:
    """Register the rules of a section that the annotations of its class can't express.

    `readers` are for fields from a lower layer. `hidden_fields` are fields that are not keys of the file.
    """
    _READERS[section] = readers or {}
    _HIDDEN_FIELDS[section] = set(hidden_fields)
    if wrapper is not None:
        _SECTION_WRAPPERS[section] = wrapper


def register_required_keys(hints: Mapping[str, str]) -> None:
    """Register what to set for keys without a default. A key has the same hint in all sections."""
    _REQUIRED_KEY_HINTS.update(hints)


def read_nested_section(raw: Any, section: type[T]) -> T:
    """Parse a section inside a reader. `parse_section` reports the errors."""
    return _CONVERTER.structure(raw, section)


def list_section_keys(section: type[attrs.AttrsInstance]) -> list[str]:
    """Return the keys that a section of the file may have, the required keys first."""
    hidden = _HIDDEN_FIELDS.get(section, set())
    fields = sorted(attrs.fields(section), key=lambda field: field.default is not attrs.NOTHING)
    return [field.name for field in fields if field.name not in hidden]


def parse_section(raw: Any, section: type[T], **context_fields: str) -> tuple[T | None, list[SettingError]]:
    """Parse a section, and return it with its errors. The section is None if there are errors.

    `context_fields` are set by the caller, and are not valid keys in the file.
    """
    problems: list[SettingError] = []
    if isinstance(raw, dict):
        problems = [
            ((name,), format_unknown_key_error(name, list_section_keys(section)))
            for name in context_fields
            if name in raw
        ]
        raw = {**raw, **context_fields}
        if section is VaultConfig:
            problems.extend(_check_vault_login_keys(raw))
    try:
        value = _CONVERTER.structure(raw, section)
    except (ClassValidationError, ValueError) as error:
        return None, [*problems, *_flatten_cattrs_errors(error, ())]
    return (None if problems else value), problems


def _check_vault_login_keys(raw: Mapping[str, Any]) -> Iterator[SettingError]:
    """Yield errors unless `storage.vault` has the keys of exactly one login method."""
    if is_unset(raw.get("kubernetes_role")):
        for key in ("role_id", "secret_id"):
            if is_unset(raw.get(key)):
                yield (key,), f"is missing: {_REQUIRED_KEY_HINTS[key]}"
        return
    for key in ("role_id", "secret_id", "secret_id_response_wrapping_path"):
        if not is_unset(raw.get(key)):
            yield (key,), "is for the AppRole login, and can't be used together with 'kubernetes_role': remove one key"


def format_unknown_key_error(key: object, valid_keys: Iterable[str]) -> str:
    """Return the error message for an unknown key."""
    if not str(key).isprintable():
        return "unknown key; it has an invisible character, such as a no-break space: type it again"
    near = difflib.get_close_matches(str(key), valid_keys, n=1)
    return f"unknown key; did you mean '{near[0]}'?" if near else f"unknown key; valid keys: {', '.join(valid_keys)}"


def describe_misspelled_variable(env: Iterable[str], valid_names: Iterable[str]) -> str:
    """Return an error message if a variable in `env` looks like a misspelled valid name, otherwise an empty string."""
    given = set(env)
    possible = set(valid_names)
    for name, intended in product(sorted(given - possible), sorted(possible - given)):
        if _are_names_similar(name.split("_"), intended.split("_")):
            return f"has the unknown variable {name} in 'env'; did you mean {intended}?"
    return ""


def _are_names_similar(parts: Sequence[str], other_parts: Sequence[str]) -> bool:
    """Compare two names by their parts. A common prefix, such as the name of a product, does not count."""
    while parts[1:] and other_parts[1:] and parts[0] == other_parts[0]:
        parts = parts[1:]
        other_parts = other_parts[1:]
    return difflib.SequenceMatcher(None, "_".join(parts), "_".join(other_parts)).ratio() > _MISSPELLING_SIMILARITY


def _flatten_cattrs_errors(error: BaseException, key_path: KeyPath) -> Iterator[SettingError]:
    for note in getattr(error, "__notes__", ()):
        if isinstance(note, AttributeValidationNote):
            key_path = (*key_path, note.name)
        elif isinstance(note, IterableValidationNote):
            key_path = (*key_path, note.index)
    if isinstance(error, ClassValidationError | IterableValidationError):
        for inner in error.exceptions:
            yield from _flatten_cattrs_errors(inner, key_path)
    elif isinstance(error, ForbiddenExtraKeysError):
        for key in sorted(error.extra_fields, key=str):
            yield (*key_path, str(key)), format_unknown_key_error(key, list_section_keys(error.cl))
    elif isinstance(error, KeyError):
        yield key_path, f"is missing: {_REQUIRED_KEY_HINTS[str(key_path[-1])]}"
    else:
        yield key_path, str(error)


def _make_converter() -> Converter:
    converter = Converter(forbid_extra_keys=True, detailed_validation=True)
    converter.register_structure_hook(str, lambda value, _: readers.read_string(value))
    converter.register_structure_hook(bool, lambda value, _: readers.read_boolean(value))
    converter.register_structure_hook(int, lambda value, _: readers.make_integer_reader(-(2**63), 2**63)(value))
    converter.register_structure_hook(Path, lambda value, _: readers.read_path(value))
    converter.register_structure_hook_factory(attrs.has, partial(_make_section_hook, converter))
    return converter


def _make_section_hook(converter: Converter, section: type[attrs.AttrsInstance]) -> Any:
    """Return a cattrs hook for a section: a mapping with only valid keys, in which zero values count as absent."""
    valid_keys = frozenset(list_section_keys(section))

    @cache
    def build_structure_function() -> tuple[Any, Mapping[str, str]]:  # on first use: few files have every section
        overrides = dict[str, Any]()
        type_names = dict[str, str]()
        for field in attrs.fields(attrs.resolve_types(section)):
            field_type: Any = field.type
            annotated_reader = next(iter(getattr(field_type, "__metadata__", ())), None)
            field_type = field_type.__origin__ if annotated_reader else field_type
            type_names[field.name] = str(getattr(field_type, "__name__", field_type))
            if field.name not in valid_keys and field.default is not attrs.NOTHING:
                overrides[field.name] = override(omit=True)
            elif reader := _READERS.get(section, {}).get(field.name, annotated_reader):
                overrides[field.name] = override(struct_hook=partial(_call_reader, reader))
            elif type_names[field.name].startswith(("tuple", "Mapping")):
                overrides[field.name] = override(struct_hook=_make_container_hook(converter))
        return make_dict_structure_fn(section, converter, _cattrs_forbid_extra_keys=True, **overrides), type_names

    def read_section(raw: Any) -> Any:
        if not isinstance(raw, dict):
            raise ValueError(f"must be a mapping (lines of 'key: value'), not {readers.describe_value_type(raw)}")
        read, type_names = build_structure_function()

        def counts_as_absent(key: str, value: Any) -> bool:
            # The comparison with 0 matches `false`.
            if key not in valid_keys or (type_names[key].startswith("bool") and value == 0 and value is not None):
                return False
            return is_unset(value) or (value == "0" and type_names[key].startswith(("int", "float")))

        return read({key: value for key, value in raw.items() if not counts_as_absent(key, value)}, section)

    wrapper = _SECTION_WRAPPERS.get(section)
    return lambda raw, _: wrapper(raw, read_section) if wrapper else read_section(raw)


def _read_vault_section(raw: Any, read_section: Reader) -> Any:
    """Read `storage.vault`, where the default of `mount_path` depends on the login method."""
    if isinstance(raw, dict) and not is_unset(raw.get("kubernetes_role")) and is_unset(raw.get("mount_path")):
        raw = {**raw, "mount_path": "kubernetes"}
    return read_section(raw)


def _call_reader(reader: Reader, value: Any, _: Any) -> Any:
    try:
        return reader(value)
    except readers.UnquotedTextError:
        if not isinstance(value, dict):  # if quotes alone would not fix the value, this call raises the better error
            reader(list(map(str, value)) if isinstance(value, list) else str(value))
        raise


def _make_container_hook(converter: Converter) -> Any:
    def structure_container(value: Any, target_type: Any) -> Any:
        expected = list if target_type.__origin__ is tuple else dict
        if not isinstance(value, expected):
            raise ValueError(
                f"must be {readers.describe_value_type(expected())}, not {readers.describe_value_type(value)}"
            )
        return converter.structure(value, target_type)

    return structure_container


def is_unset(value: Any) -> bool:
    """Return whether a value means the same as an absent key; `false` does not."""
    return value is None or (value in ("", 0) and not isinstance(value, bool))


_CONVERTER = _make_converter()
register_section(VaultConfig, hidden_fields={"namespace", "socket", "member_tls"}, wrapper=_read_vault_section)
