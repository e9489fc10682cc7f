"""Parses the labels of a certificate, which the API has as one text: `team=web,env=prod`."""

from __future__ import annotations

from collections.abc import Iterator


def split_labels(text: str) -> dict[str, str]:
    """Parse `k=v,k2=v2`. Elements without exactly one `=` are ignored (as in Go); names are not checked."""
    return dict(iter_label_pairs(text))


def iter_label_pairs(text: str) -> Iterator[tuple[str, str]]:
    """Yield the name and value of each label, including repeated names."""
    for part in text.split(","):
        name, _, value = part.partition("=")
        if part.count("=") == 1:
            yield name.strip(), value.strip()
