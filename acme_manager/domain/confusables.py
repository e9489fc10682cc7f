"""Names that people could take for others: of owners, issuers, certificates and domains.

Such names are different to programs: each has its own path in storage. So none of them changes, but nobody gets a new
one that others would take for an existing one. `mistyped` is for names that differ visibly, but perhaps by mistake.
"""

from __future__ import annotations

import difflib
import functools
import unicodedata
from collections.abc import Iterable, Sequence

from acme_manager.domain.names import Identifier, IdentifierType, registered_domain

_INVISIBLE = dict.fromkeys(
    [0x034F, 0x115F, 0x1160, 0x17B4, 0x17B5, 0x3164, 0xFFA0, *range(0x180B, 0x1810), *range(0xFE00, 0xFE10)]
)
"""Characters that count as printable but that nobody sees: fillers, joiners and variation selectors."""


@functools.lru_cache(maxsize=32768)
def likeness(name: str) -> str:
    """Return a text that is the same for all names that look alike."""
    plain = unicodedata.normalize("NFKC", unicodedata.normalize("NFKC", name).casefold()).translate(_INVISIBLE)
    return "".join(character for character in plain if character.isprintable() and not character.isspace())


def lookalike(name: str, known: Iterable[str]) -> str | None:
    """Return a known name that people would take for this one; None if there is none, or if this name is known too."""
    wanted, found = likeness(name), None
    for one in known:
        if one == name:
            return None
        if found is None and likeness(one) == wanted:
            found = one
    return found


def lookalikes(names: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """Return those of the names that look like others, each with the others."""
    alike: dict[str, list[str]] = {}
    for name in sorted(set(names)):
        alike.setdefault(likeness(name), []).append(name)
    groups = (group for group in alike.values() if len(group) > 1)
    return {one: tuple(name for name in group if name != one) for group in groups for one in group}


def mistyped(text: str, known: Iterable[str]) -> str | None:
    """Return the known text that somebody may have meant, if one or two letters are wrong, or two are swapped.

    None if there is none, or if the text itself is known.
    """
    there = set(known)
    if text in there or not text:
        return None
    for at in range(len(text) - 1):
        if (swapped := text[:at] + text[at + 1] + text[at] + text[at + 2 :]) in there:
            return swapped
    # A wrong letter takes 1/length from the ratio; in short texts, a second one would make anything similar.
    near = difflib.get_close_matches(text, sorted(there), cutoff=max(0.8, 1 - 2.1 / len(text)))
    return near[0] if near else None


def did_you_mean(text: str, known: Iterable[str]) -> str:
    """Return the end of an error message about an unknown text: the known one that may be meant, if there is one."""
    near = mistyped(text, known)
    return f"; did you mean '{near}'?" if near else ""


def did_you_mean_domain(names: Iterable[str], domains: Iterable[str]) -> str:
    """Return the same for names outside of all known domains, for the first that is nearly in one."""
    zones = {registered_domain(Identifier(IdentifierType.DNS, one)) for one in domains}
    for name in names:
        zone = registered_domain(Identifier(IdentifierType.DNS, name))
        if not (zone[-1:].isdigit() or ":" in zone) and (near := mistyped(zone, zones)):  # no IP address
            return f"; did you mean '{name.removesuffix(zone)}{near}'?"
    return ""


class Namesakes:
    """The names of certificates, to find those of one owner that look alike. Certificates without one are ignored."""

    def __init__(self) -> None:
        self._names: dict[tuple[str, str], set[str]] = {}  # by owner and likeness
        self.alike: set[str] = set()  # the keys of all for which `of` finds something

    def add(self, key: str) -> None:
        """Add a certificate by its key."""
        owner, name = _owner_and_name(key)
        if name:
            there = self._names.setdefault((owner, likeness(name)), set())
            there.add(name)
            if len(there) > 1:
                self.alike.update(f"{owner}/{one}" for one in there)

    def remove(self, key: str) -> None:
        """Remove a certificate by its key, if it is there."""
        owner, name = _owner_and_name(key)
        if there := self._names.get((owner, likeness(name))):
            there.discard(name)
            self.alike.discard(key)
            if len(there) == 1:
                self.alike.difference_update(f"{owner}/{one}" for one in there)
            if not there:
                del self._names[owner, likeness(name)]

    def of(self, key: str) -> Sequence[str]:
        """Return the other names of the owner that people could take for that of a certificate."""
        owner, name = _owner_and_name(key)
        return sorted(self._names.get((owner, likeness(name)), set()) - {name})


def _owner_and_name(key: str) -> tuple[str, str]:
    owner, _, name = key.partition("/")
    return owner, "" if "/" in name else name
