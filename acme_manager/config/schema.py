"""Converts YAML's plain values to the classes of model.py: which keys exist, and how each value is parsed.

All errors in a value are found at once. A key that is absent, empty or zero means its default, as in the Go original.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Iterator, Mapping, Sequence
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

from acme_manager.config import embedded, http_stores, readers, ui
from acme_manager.config.document import Steps
from acme_manager.config.model import DNS_REMEDIES, NOT_IN_FILE, RECEIVER_REMEDIES, IssuerConfig, Receiver, VaultConfig
from acme_manager.config.readers import Reader
from acme_manager.domain.rate_limits import PRESETS, Exempt, LimitKind, Limits
from acme_manager.domain.session import OidcOwner

T = TypeVar("T", bound=attrs.AttrsInstance)
Problem = tuple[Steps, str]
"""A validation error: the path of the key, and a message that says what would be valid."""


def _store(given: tuple[object, Any]) -> http_stores.HttpStoreConfig | None:
    selected = http_stores.store_for(*given)
    return None if selected is None else _CONVERTER.structure(selected[1], http_stores.STORES[selected[0]])


_MISSPELT = 0.85  # a name that is more similar than this to a valid name counts as misspelled
_READERS: dict[type, Mapping[str, Reader]] = {
    IssuerConfig: {"http_challenge_config": _store},
    Limits: {
        "preset": readers.one_of(PRESETS),
        **dict.fromkeys(LimitKind, readers.rate_limit),
        "renewals_exempt": readers.one_of(Exempt),
    },
    OidcOwner: ui.OWNER_READERS,
}
"""Readers of fields whose annotation can't name a reader: the reader needs this module, or the class is in a lower
layer.
"""
_NOT_IN_FILE: dict[type, set[str]] = {
    IssuerConfig: {"name"},
    VaultConfig: {"namespace", "socket"},
    Receiver: {"contact"},
    **embedded.NOT_IN_FILE,
    **NOT_IN_FILE,
}
_NEEDED = {
    "hash": "the SHA-256 of the API key as 64 hex digits: printf %s KEY | sha256sum",
    "purpose": "the holder or purpose of the API key, like 'Anna, laptop'",
    "name": "a unique name",
    "path": "the absolute path of the program",
    **http_stores.REMEDIES,
    **RECEIVER_REMEDIES,
    "preset": f"the preset whose rate limits you want to adjust, one of {', '.join(PRESETS)}",
    **DNS_REMEDIES,
    "url": "the URL of Vault or OpenBao",
    "role_id": "the role ID of the AppRole",
    "secret_id": "a secret ID of the AppRole",
    "secret_engine": "the mount path of a KV version 2 engine, like secret",
    "certificate_prefix": "the path in the KV engine under which certificates are stored, like certificates",
    **ui.REMEDIES,
}


def register(
    section: type[attrs.AttrsInstance],
    readers: Mapping[str, Reader],
    needed: Mapping[str, str],
    hidden: Iterable[str],
) -> None:
    """Add a section of another program's file, whose class inherits fields from a lower layer.

    `required_key_hints` describes the keys without a default. `hidden_fields` are fields that are not keys of the file.
    """
    _READERS[section] = readers
    _NEEDED.update(needed)
    _NOT_IN_FILE[section] = set(hidden)


def keys_of(section: type[attrs.AttrsInstance]) -> list[str]:
    """Return the keys that a section of the file may have, the required keys first."""
    hidden = _NOT_IN_FILE.get(section, set())
    fields = sorted(attrs.fields(section), key=lambda field: field.default is not attrs.NOTHING)
    return [field.name for field in fields if field.name not in hidden]


def structure(raw: Any, section: type[T], **known: str) -> tuple[T | None, list[Problem]]:
    """Parse a section, and return it with its errors. The section is None if there are errors.

    `context_fields` are set by the caller, and are not valid keys in the file.
    """
    problems: list[Problem] = []
    if isinstance(raw, dict):
        problems = [((name,), unknown_key(name, keys_of(section))) for name in known if name in raw]
        raw = {**raw, **known}
    try:
        value = _CONVERTER.structure(raw, section)
    except (ClassValidationError, ValueError) as error:
        return None, [*problems, *_problems(error, ())]
    return (None if problems else value), problems


def unknown_key(key: object, known: Iterable[str]) -> str:
    """Return the error message for an unknown key."""
    if not str(key).isprintable():
        return "unknown key; it has an invisible character, such as a no-break space: type it again"
    near = difflib.get_close_matches(str(key), known, n=1)
    return f"unknown key; did you mean '{near[0]}'?" if near else f"unknown key; valid keys: {', '.join(known)}"


def misspelt(env: Iterable[str], known: Iterable[str]) -> str:
    """Return an error message if a variable in `env` looks like a misspelled valid name, otherwise an empty string."""
    given = set(env)
    possible = set(known)
    for name, intended in product(sorted(given - possible), sorted(possible - given)):
        if _are_alike(name.split("_"), intended.split("_")):
            return f"has the unknown variable {name} in 'env'; did you mean {intended}?"
    return ""


def _are_alike(one: Sequence[str], other: Sequence[str]) -> bool:
    """Compare two names by their parts. A common prefix, such as the name of a product, does not count."""
    while one[1:] and other[1:] and one[0] == other[0]:
        one = one[1:]
        other = other[1:]
    return difflib.SequenceMatcher(None, "_".join(one), "_".join(other)).ratio() > _MISSPELT


def _problems(error: BaseException, steps: Steps) -> Iterator[Problem]:
    for note in getattr(error, "__notes__", ()):
        if isinstance(note, AttributeValidationNote):
            steps = (*steps, note.name)
        elif isinstance(note, IterableValidationNote):
            steps = (*steps, note.index)
    if isinstance(error, ClassValidationError | IterableValidationError):
        for inner in error.exceptions:
            yield from _problems(inner, steps)
    elif isinstance(error, ForbiddenExtraKeysError):
        for key in sorted(error.extra_fields, key=str):
            yield (*steps, str(key)), unknown_key(key, keys_of(error.cl))
    elif isinstance(error, KeyError):
        yield steps, f"is missing: {_NEEDED[str(steps[-1])]}"
    else:
        yield steps, str(error)


def _converter() -> Converter:
    converter = Converter(forbid_extra_keys=True, detailed_validation=True)
    converter.register_structure_hook(str, lambda value, _: readers.text(value))
    converter.register_structure_hook(bool, lambda value, _: readers.truth(value))
    converter.register_structure_hook(int, lambda value, _: readers.whole(-(2**63), 2**63)(value))
    converter.register_structure_hook(Path, lambda value, _: readers.path(value))
    converter.register_structure_hook_factory(attrs.has, partial(_section_hook, converter))
    converter.register_structure_hook(Limits, _limits_hook(converter))
    converter.register_structure_hook(IssuerConfig, _issuer_hook(converter))
    return converter


def _section_hook(converter: Converter, section: type[attrs.AttrsInstance]) -> Any:
    """Return a cattrs hook for a section: a mapping with only valid keys, in which zero values count as absent."""
    valid_keys = frozenset(keys_of(section))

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
                overrides[field.name] = override(struct_hook=partial(_call, reader))
            elif type_names[field.name].startswith(("tuple", "Mapping")):
                overrides[field.name] = override(struct_hook=_container_hook(converter))
        return make_dict_structure_fn(section, converter, _cattrs_forbid_extra_keys=True, **overrides), type_names

    def structure_section(raw: Any, _: Any) -> Any:
        if not isinstance(raw, dict):
            raise ValueError(f"must be a mapping (lines of 'key: value'), not {readers.kind_of(raw)}")
        read, type_names = build_structure_function()

        def counts_as_absent(key: str, value: Any) -> bool:
            if key not in valid_keys or (
                type_names[key].startswith("bool") and value == 0 and value is not None
            ):  # `false`
                return False
            return _is_zero(value) or (value == "0" and type_names[key].startswith(("int", "float")))

        return read({key: value for key, value in raw.items() if not counts_as_absent(key, value)}, section)

    return structure_section


def _issuer_hook(converter: Converter) -> Any:
    """Return a hook that reads an issuer. `http_challenge_config` depends on `http_challenge`: its reader gets both."""
    section = _section_hook(converter, IssuerConfig)

    def structure_issuer(raw: Any, target_type: Any) -> Any:
        key = "http_challenge_config"
        if isinstance(raw, dict) and not _is_zero(raw.get(key)):
            raw = {**raw, key: (raw.get("http_challenge"), raw[key])}
        return section(raw, target_type)

    return structure_issuer


def _limits_hook(converter: Converter) -> Any:
    """Return a hook that reads the name of a preset, or a mapping with a preset and figures that override it."""
    section = _section_hook(converter, Limits)

    def structure_limits(raw: Any, target_type: Any) -> Limits:
        if isinstance(raw, str):
            return PRESETS[readers.one_of(PRESETS)(raw)]
        if not isinstance(raw, dict):
            raise ValueError(f"must be a preset ({', '.join(PRESETS)}) or a mapping, not {readers.kind_of(raw)}")
        limits = section(raw, target_type)
        overrides = {name: getattr(limits, name) for name, value in raw.items() if not _is_zero(value)}
        return attrs.evolve(PRESETS[limits.preset], **overrides)

    return structure_limits


def _call(reader: Reader, value: Any, _: Any) -> Any:
    try:
        return reader(value)
    except readers.Unquoted:
        if not isinstance(value, dict):  # if quotes alone would not fix the value, this call raises the better error
            reader(list(map(str, value)) if isinstance(value, list) else str(value))
        raise


def _container_hook(converter: Converter) -> Any:
    def structure_container(value: Any, target_type: Any) -> Any:
        expected = list if target_type.__origin__ is tuple else dict
        if not isinstance(value, expected):
            raise ValueError(f"must be {readers.kind_of(expected())}, not {readers.kind_of(value)}")
        return converter.structure(value, target_type)

    return structure_container


def _is_zero(value: Any) -> bool:
    """Return whether a value means the same as an absent key; `false` does not."""
    return value is None or (value in ("", 0) and not isinstance(value, bool))


_CONVERTER = _converter()
