"""Detects confusable names of owners, issuers, certificates and domains.

Confusable names are distinct to programs, and each has its own storage path. Existing names are therefore never
changed, but a new name is refused if it looks like an existing name. `suggest_typo_correction` handles names that
differ visibly, but perhaps by mistake.
"""

from __future__ import annotations

import difflib
import functools
import unicodedata
from collections.abc import Iterable, Sequence

from acme_manager.domain.certificates.names import Identifier, IdentifierType, get_registered_domain

_INVISIBLE_CHARACTERS = dict.fromkeys(
    [0x034F, 0x115F, 0x1160, 0x17B4, 0x17B5, 0x3164, 0xFFA0, *range(0x180B, 0x1810), *range(0xFE00, 0xFE10)]
)
"""Characters that count as printable but are invisible: fillers, joiners and variation selectors."""

_MAX_CORRECTED_CHARACTERS = 255  # enough for any domain; the time for a correction is quadratic in the length


@functools.lru_cache(maxsize=32768)
def normalize_confusable_name(name: str) -> str:
    """Return a text that is the same for all names that look alike."""
    normalized = unicodedata.normalize("NFKC", unicodedata.normalize("NFKC", name).casefold()).translate(
        _INVISIBLE_CHARACTERS
    )
    return "".join(character for character in normalized if character.isprintable() and not character.isspace())


def find_confusable_name(name: str, existing_names: Iterable[str]) -> str | None:
    """Return an existing name that looks like `name`; None if there is none, or if `name` itself exists."""
    normalized = normalize_confusable_name(name)
    confusable = None
    for existing in existing_names:
        if existing == name:
            return None
        if confusable is None and normalize_confusable_name(existing) == normalized:
            confusable = existing
    return confusable


def group_confusable_names(names: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """Map each name that looks like other names to those other names."""
    by_normalized_name: dict[str, list[str]] = {}
    for name in sorted(set(names)):
        by_normalized_name.setdefault(normalize_confusable_name(name), []).append(name)
    groups = (group for group in by_normalized_name.values() if len(group) > 1)
    return {member: tuple(name for name in group if name != member) for group in groups for member in group}


def suggest_typo_correction(text: str, valid_texts: Iterable[str]) -> str | None:
    """Return the valid text that differs from `text` by one or two wrong letters, or by two swapped letters.

    Return None if there is none, if `text` itself is valid, or if `text` is too long for a typed name.
    """
    if not 0 < len(text) <= _MAX_CORRECTED_CHARACTERS:
        return None
    candidates = set(valid_texts)
    if text in candidates:
        return None
    for index in range(len(text) - 1):
        swapped = text[:index] + text[index + 1] + text[index] + text[index + 2 :]
        if swapped in candidates:
            return swapped
    # A wrong letter takes 1/length from the ratio; in short texts, a second one would make anything similar.
    close_matches = difflib.get_close_matches(text, sorted(candidates), cutoff=max(0.8, 1 - 2.1 / len(text)))
    return close_matches[0] if close_matches else None


def format_did_you_mean(text: str, valid_texts: Iterable[str]) -> str:
    """Return a suffix for an error message that suggests a similar valid text; empty if there is none."""
    suggestion = suggest_typo_correction(text, valid_texts)
    return f"; did you mean '{suggestion}'?" if suggestion else ""


def format_did_you_mean_domain(names: Iterable[str], domains: Iterable[str]) -> str:
    """Return a suffix for an error message that corrects the first name whose domain is a typo of one of `domains`."""
    zones = {get_registered_domain(Identifier(IdentifierType.DNS, domain)) for domain in domains}
    for name in names:
        zone = get_registered_domain(Identifier(IdentifierType.DNS, name))
        is_ip_address = zone[-1:].isdigit() or ":" in zone
        if is_ip_address:
            continue
        suggestion = suggest_typo_correction(zone, zones)
        if suggestion:
            return f"; did you mean '{name.removesuffix(zone)}{suggestion}'?"
    return ""


class ConfusableNameIndex:
    """Finds certificates of the same owner whose names look alike. Unnamed certificates are ignored."""

    def __init__(self) -> None:
        self._names: dict[tuple[str, str], set[str]] = {}  # by owner and normalized name
        self.confusable_keys: set[str] = set()  # of all certificates that have a confusable name

    def add(self, certificate_key: str) -> None:
        """Add a certificate by its key."""
        owner, name = _split_owner_and_name(certificate_key)
        if name:
            similar_names = self._names.setdefault((owner, normalize_confusable_name(name)), set())
            similar_names.add(name)
            if len(similar_names) > 1:
                self.confusable_keys.update(f"{owner}/{similar}" for similar in similar_names)

    def remove(self, certificate_key: str) -> None:
        """Remove a certificate by its key, if it is in the index."""
        owner, name = _split_owner_and_name(certificate_key)
        if similar_names := self._names.get((owner, normalize_confusable_name(name))):
            similar_names.discard(name)
            self.confusable_keys.discard(certificate_key)
            if len(similar_names) == 1:
                self.confusable_keys.difference_update(f"{owner}/{similar}" for similar in similar_names)
            if not similar_names:
                del self._names[owner, normalize_confusable_name(name)]

    def list_confusable_names(self, certificate_key: str) -> Sequence[str]:
        """Return the owner's other certificate names that look like this certificate's name."""
        owner, name = _split_owner_and_name(certificate_key)
        return sorted(self._names.get((owner, normalize_confusable_name(name)), set()) - {name})


def _split_owner_and_name(certificate_key: str) -> tuple[str, str]:
    owner, _, name = certificate_key.partition("/")
    return owner, "" if "/" in name else name
