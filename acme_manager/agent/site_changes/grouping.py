"""Groups the blocks of a web server into sites. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import attrs

from acme_manager.agent.site_changes.model import SiteBlock
from acme_manager.agent.site_changes.names import select_site_names, toggle_www
from acme_manager.domain.certificates.wildcards import is_name_covered


@attrs.frozen(eq=False)
class BlockGroup:
    """One site: the blocks that list each of its names. Names and blocks are in the order of the configuration."""

    blocks_by_name: dict[str, list[SiteBlock]] = attrs.field(factory=dict)

    @property
    def names(self) -> Sequence[str]:
        """The names that a certificate can have."""
        return list(self.blocks_by_name)

    @property
    def blocks(self) -> Sequence[SiteBlock]:
        """All blocks, those with TLS first."""
        blocks = dict.fromkeys(block for blocks in self.blocks_by_name.values() for block in blocks)
        return sorted(blocks, key=lambda block: not block.has_tls)


class _NameSets:
    """Disjoint sets of names, each with the blocks with TLS that list its names."""

    def __init__(self) -> None:
        self._parents: dict[str, str] = {}
        self._tls_blocks: dict[str, list[SiteBlock]] = {}

    def find(self, name: str) -> str:
        """Return the name that stands for a name's set."""
        while name in self._parents:
            name = self._parents[name]
        return name

    def join(self, names: Sequence[str], tls_block: SiteBlock | None = None) -> None:
        """Merge the sets of some names."""
        first, *others = dict.fromkeys(map(self.find, names))
        tls_blocks = self._tls_blocks.setdefault(first, [])
        for other in others:
            self._parents[other] = first
            tls_blocks += self._tls_blocks.pop(other, [])
        if tls_block:
            tls_blocks.append(tls_block)

    def list_own_files(self, name: str) -> frozenset[str]:
        """Return the certificates of a name's set that cover a name of their block. A copied block has none."""
        return frozenset(
            file.identity or str(file.path)
            for block in self._tls_blocks.get(self.find(name), ())
            for file in block.certificates
            if any(is_name_covered(file.names, block_name) for block_name in block.names)
        )


def group_blocks(blocks: Iterable[SiteBlock]) -> Sequence[BlockGroup]:
    """Return the sites that the blocks of one web server form.

    Blocks belong together if they share a name, or if their names differ only in `www.`. Sites with different
    certificates stay apart, and so do the sites that only share one redirect to HTTPS.
    """
    selected_names = {block: select_site_names(block.names) for block in blocks}
    names_by_block = {block: names for block, names in selected_names.items() if names}
    sets = _NameSets()
    for block, names in names_by_block.items():
        if block.has_tls:
            sets.join(names, block)
    tls_names = {name for block, names in names_by_block.items() if block.has_tls for name in names}
    all_names = dict.fromkeys(name for names in names_by_block.values() for name in names)
    for name in all_names:
        if toggle_www(name) in all_names:
            _join_unless_certificates_differ(sets, [name, toggle_www(name)])
    for block, names in names_by_block.items():
        if block.has_tls:
            continue
        tls_sites = {sets.find(name) for name in names if name in tls_names}
        if len(tls_sites) <= 1:
            _join_unless_certificates_differ(sets, names)
        elif not block.redirects_to_https:
            _join_unless_certificates_differ(sets, [name for name in names if sets.find(name) not in tls_sites])
    return _build_groups(names_by_block, sets)


def _join_unless_certificates_differ(sets: _NameSets, names: Sequence[str]) -> None:
    certificates = {sets.list_own_files(name) for name in set(map(sets.find, names))} - {frozenset()}
    if names and len(certificates) <= 1:
        sets.join(names)


def _build_groups(names_by_block: dict[SiteBlock, Sequence[str]], sets: _NameSets) -> Sequence[BlockGroup]:
    groups: dict[str, BlockGroup] = {}
    for block, names in names_by_block.items():
        for name in names:
            group = groups.setdefault(sets.find(name), BlockGroup())
            group.blocks_by_name.setdefault(name, []).append(block)
    return list(groups.values())
