"""Certificate labels, such as `team=web,env=prod`. They also become Prometheus labels in metrics."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.portable.labels import iter_label_pairs, split_labels

_LABEL_NAME = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]*")

LabelFilter = tuple[tuple[str, str | None], ...]
"""Label names, each with the required value, or None for any value."""


def parse_label_filter(texts: Iterable[str]) -> LabelFilter:
    """Parse filter terms: `name=value`, or `name` for any value. Repeated terms count once."""
    parts = (text.partition("=") for text in texts if text.strip())
    terms = ((name.strip(), value.strip() if equals else None) for name, equals, value in parts)
    return tuple(dict.fromkeys(terms))


def matches_label_filter(labels: Mapping[str, str], label_filter: LabelFilter) -> bool:
    """Return True if the labels satisfy every term of the filter."""
    return all(name in labels and value in {None, labels[name]} for name, value in label_filter)


def parse_labels(text: str) -> dict[str, str]:
    """Parse labels that are to be stored. Raises InvalidRequest for names that Prometheus would not accept."""
    labels = split_labels(text)
    errors = [
        f"invalid Label Name '{name}'. Must match the regex '^[a-zA-Z_][a-zA-Z0-9_]*$'"
        for name in labels
        if not _LABEL_NAME.fullmatch(name)
    ]
    # Prometheus reserves names that start with two underscores; a single one breaks every scrape.
    errors += [
        f"invalid Label Name '{name}'. Names that begin with '__' are reserved"
        for name in labels
        if name.startswith("__")
    ]
    if errors:
        # Clients of the Go implementation know the part in brackets.
        advice = "use only letters, digits and underscores in a label's name, such as cost_center"
        raise InvalidRequest(f"[{' '.join(errors)}]: {advice}", "labels")
    return labels


def apply_label_changes(text: str, add: Collection[str], remove: Collection[str]) -> str:
    """Return the labels after a change. `add` has `name=value` pairs, which overwrite labels; `remove` has names."""
    added = split_labels(",".join(add))
    current = split_labels(text)
    if added.items() <= current.items() and not any(name in remove for name in current):
        return text
    unchanged = []
    for part in text.split(","):
        name = part.partition("=")[0].strip()
        if part.strip() and name not in added and name not in remove:
            unchanged.append(part)
    return ",".join([*unchanged, *(f"{name}={value}" for name, value in added.items())])


def validate_labels(text: str) -> None:
    """Check the labels of a new request. Raises InvalidRequest, also for parts that would have no effect."""
    labels = parse_labels(text)
    if not text.isprintable():
        raise InvalidRequest("'labels' must not contain control characters or line breaks", "labels")
    for part in text.split(","):
        if part.strip() and part.count("=") != 1:
            raise InvalidRequest(
                f"'labels' must be like app=web,env=prod: '{part.strip()}' is not a key=value pair", "labels"
            )
    duplicate = next((name for name, value in iter_label_pairs(text) if labels[name] != value), None)
    if duplicate:
        raise InvalidRequest(f"'labels' must not repeat a label name: '{duplicate}' has several values", "labels")
