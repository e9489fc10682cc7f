"""Derives the original state of each site from the copies of its file before and after a command."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import product
from pathlib import Path

import attrs

from acme_manager.agent.setup.sites.blocks import Endpoint, SiteBlock, get_setting, parse_sites
from acme_manager.agent.setup.web_servers.apache_copies import has_copy_marker
from acme_manager.agent.web_config.model import Directive


@attrs.frozen(kw_only=True)
class SavedFiles:
    """The texts of a web server's files before and after one command. An empty text stands for a missing file.

    `after` is None if the command was killed. `agent_files` are the certificate and key that the command installed.
    """

    before: Mapping[Path, str]
    after: Mapping[Path, str] | None
    agent_files: Collection[str] = ()


@attrs.frozen(eq=False)
class ChangedSite:
    """A site as a command has left it. `original` is None if the command has added the site."""

    result: SiteBlock
    original: SiteBlock | None
    agent_files: Collection[str]

    @property
    def is_switched(self) -> bool:
        """Whether the command has added the site, or has changed its certificates."""
        return self.original is None or self.original.certificates != self.result.certificates

    @property
    def new_certificates(self) -> frozenset[str]:
        """The certificate files that the command has given to the site. If some are the agent's, only those."""
        files = self.result.certificates.difference(self.original.certificates if self.original else ())
        return files.intersection(self.agent_files) or files

    @property
    def new_endpoints(self) -> frozenset[Endpoint]:
        """The addresses and names that the command has given to the site."""
        return self.result.endpoints.difference(self.original.endpoints if self.original else ())

    @property
    def lost_endpoints(self) -> frozenset[Endpoint]:
        """The addresses and names that the command has taken from the site."""
        return self.original.endpoints - self.result.endpoints if self.original else frozenset()

    @property
    def lost_directives(self) -> Sequence[Directive]:
        """The directives of the original site that the command has replaced or deleted."""
        return subtract_directives(self.original.block.children, self.result.block.children) if self.original else []


@attrs.frozen(eq=False)
class DeletedSite:
    """A site that `service remove` has deleted, with the site before it in its file, or else the site after it."""

    original: SiteBlock
    neighbor: SiteBlock
    follows_neighbor: bool


@attrs.frozen(kw_only=True, eq=False)
class SiteOriginals:
    """What one command has done to the sites of a web server."""

    saved: SavedFiles
    changed: Sequence[ChangedSite]
    deleted: Sequence[DeletedSite]

    def list_handed_over_endpoints(self, change: ChangedSite) -> frozenset[Endpoint]:
        """Return what a site has given to a site that the command added, or has taken from a site that it deleted."""
        added = {endpoint for other in self.changed if other.original is None for endpoint in other.result.endpoints}
        deleted = {endpoint for site in self.deleted for endpoint in site.original.endpoints}
        return (change.lost_endpoints & added) | (change.new_endpoints & deleted)


def derive_originals(web_server: str, saved: SavedFiles) -> SiteOriginals:
    """Compare the sites in the saved copies.

    A file that the command has deleted has no changed sites. Nor has a new file, unless later edits are expected there.
    """
    changed: list[ChangedSite] = []
    deleted: list[DeletedSite] = []
    for path, text in (saved.after or {}).items():
        if not (text and (saved.before[path] or has_copy_marker(text))):
            continue
        originals = parse_sites(web_server, path, saved.before[path])
        results = parse_sites(web_server, path, text)
        original_by_result = _pair_sites(originals, results)
        for result in results:
            original = original_by_result.get(result)
            if original is None or original.text != result.text:
                changed.append(ChangedSite(result, original, saved.agent_files))
        deleted += _list_deleted_sites(originals, original_by_result)
    return SiteOriginals(saved=saved, changed=changed, deleted=deleted)


def subtract_directives(directives: Iterable[Directive], others: Iterable[Directive]) -> Sequence[Directive]:
    """Return the directives that have no equal among the others. Each of the others counts once."""
    unmatched = Counter(map(get_setting, others))
    remaining = []
    for directive in directives:
        unmatched[get_setting(directive)] -= 1
        if unmatched[get_setting(directive)] < 0:
            remaining.append(directive)
    return remaining


def _pair_sites(originals: Sequence[SiteBlock], results: Sequence[SiteBlock]) -> Mapping[SiteBlock, SiteBlock]:
    """Return the original of each result that has one. Of a split site, the part with the old certificate has."""
    unpaired_by_text: dict[str, list[SiteBlock]] = {}
    for original in originals:
        unpaired_by_text.setdefault(original.text, []).append(original)
    pairs = {result: unpaired_by_text[result.text].pop(0) for result in results if unpaired_by_text.get(result.text)}
    unpaired = [original for group in unpaired_by_text.values() for original in group]
    candidates = [
        (original, result)
        for original, result in product(unpaired, [result for result in results if result not in pairs])
        if original.addresses & result.addresses
        and (original.shares_name(result) or not (original.names and result.names))
    ]
    for original, result in sorted(candidates, key=lambda pair: _measure_similarity(*pair), reverse=True):
        if result not in pairs and original in unpaired:
            pairs[result] = original
            unpaired.remove(original)
    return pairs


def _measure_similarity(original: SiteBlock, result: SiteBlock) -> tuple[bool, bool, bool]:
    return (
        original.shares_name(result),
        original.endpoints == result.endpoints,
        original.certificates == result.certificates,
    )


def _list_deleted_sites(originals: Sequence[SiteBlock], pairs: Mapping[SiteBlock, SiteBlock]) -> Iterator[DeletedSite]:
    result_by_original = {original: result for result, original in pairs.items()}
    for index, original in enumerate(originals):
        if original in result_by_original:
            continue
        earlier = [result_by_original[site] for site in originals[:index] if site in result_by_original]
        later = [result_by_original[site] for site in originals[index:] if site in result_by_original]
        if earlier or later:
            yield DeletedSite(original, earlier[-1] if earlier else later[0], follows_neighbor=bool(earlier))
