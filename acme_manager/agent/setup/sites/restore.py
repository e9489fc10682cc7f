"""Plans the edits that give sites their original state. The planning is pure: facts in, edits and refusals out.

A file that is unchanged since a command gets its saved text. In all other files, a site that has the command's
certificate is recognized by its addresses and names, and only the directives that the command changed are reverted.
"""

from __future__ import annotations

import enum
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import attrs

from acme_manager.agent.setup.sites.blocks import Endpoint, SiteBlock, get_setting, parse_sites
from acme_manager.agent.setup.sites.editing import (
    SiteRefused,
    delete_site,
    insert_site,
    remove_certificate,
    restore_site,
    restore_unchanged_text,
)
from acme_manager.agent.setup.sites.originals import ChangedSite, DeletedSite, SiteOriginals
from acme_manager.agent.setup.web_servers.change import (
    ConfigFileEdit,
    Replacement,
    apply_replacements,
    explain_generated_file,
)
from acme_manager.agent.setup.web_servers.redirect_files import (
    is_redirect_file,
    is_same_redirect,
    list_included_redirect_names,
    list_unused_redirect_files,
    plan_redirect_removal,
)
from acme_manager.agent.web_config.model import HTTPS_PORT
from acme_manager.domain.certificates.wildcards import is_name_covered


@attrs.frozen(kw_only=True)
class SiteFacts:
    """A web server's files as they are now.

    `certificate_names` has the names of the sites' original certificates, by file. `retired_files` are the agent's
    files that lose their renewals.
    """

    web_server: str
    texts: Mapping[Path, str]
    certificate_names: Mapping[str, Collection[str]] = attrs.field(factory=dict)
    retired_files: Collection[str] = ()


@attrs.frozen(kw_only=True)
class SiteRestoration:
    """The edits, which can drop challenge routes, and a `FILE:LINE: reason` for each site that the edits leave out."""

    edits: Sequence[ConfigFileEdit]
    refusals: Sequence[str]


class _Match(enum.IntEnum):
    """What a site has in common with a recorded site, besides the certificate. The highest value wins."""

    NONE = 0
    ONLY_CERTIFICATE = 1
    NAME = 2
    ADDRESS_AND_NAME = 3
    ALL_ADDRESSES_AND_NAMES = 4


def plan_site_restoration(
    facts: SiteFacts, commands: Sequence[SiteOriginals], names_without_https: Collection[str] = ()
) -> SiteRestoration:
    """Return what reverts these commands, most recent first. Sites that no command explains stay as they are.

    The `names_without_https` lose their redirects to HTTPS, as do the names that lose port 443.
    """
    configuration = _Configuration(facts.web_server, facts.texts)
    endpoints_before = [endpoint for site in configuration.list_sites() for endpoint in site.endpoints]
    refusals: list[str] = []
    for index, command in enumerate(commands):
        reversal = _Reversal(facts, configuration, command, commands[index + 1 :])
        reversal.run()
        refusals += reversal.refusals
    added = (endpoint for command in commands for change in command.changed for endpoint in change.new_endpoints)
    deleted = (endpoint for command in commands for site in command.deleted for endpoint in site.original.endpoints)
    former_https_names = _select_https_names([*endpoints_before, *added, *deleted])
    lost_names = former_https_names - _select_https_names(_count_endpoints(configuration.list_sites()))
    _remove_stranded_redirects(configuration, lost_names.union(names_without_https))
    unused_files = list_unused_redirect_files(configuration.texts, configuration.texts.values())
    configuration.update(dict.fromkeys(unused_files, ""))
    edits = [
        ConfigFileEdit(path=path, before=facts.texts.get(path, ""), after=text)
        for path, text in configuration.texts.items()
        if text != facts.texts.get(path, "")
    ]
    return SiteRestoration(edits=edits, refusals=list(dict.fromkeys(refusals)))


def _remove_stranded_redirects(configuration: _Configuration, lost_names: Collection[str]) -> None:
    """Delete the redirect to HTTPS from each site with a name that has lost HTTPS, even if the redirect was edited.

    A redirect stays if it lists only other names, as after the undo of an added name.
    """
    replacements = defaultdict[Path, list[Replacement]](list)
    for site in configuration.list_sites():
        if not any(name in lost_names for _, name in site.endpoints):
            continue
        redirected_names = list_included_redirect_names(site.file_text, site.block, configuration.texts)
        if not (site.names and redirected_names) or any(is_name_covered(redirected_names, name) for name in lost_names):
            replacements[site.block.path] += plan_redirect_removal(site.file_text, site.block)
    for path, deletions in replacements.items():
        configuration.update({path: apply_replacements(configuration.texts[path], deletions)})


def _select_https_names(endpoints: Iterable[Endpoint]) -> set[str]:
    return {name for (_, port), name in endpoints if port == HTTPS_PORT}


class _Configuration:
    """The planned texts of a web server's files, with their sites."""

    def __init__(self, web_server: str, texts: Mapping[Path, str]) -> None:
        self._web_server = web_server
        self._sites_by_file: dict[Path, Sequence[SiteBlock]] = {}
        self.texts: dict[Path, str] = {}
        self.update(texts)

    def list_sites(self) -> Sequence[SiteBlock]:
        return [site for sites in self._sites_by_file.values() for site in sites]

    def update(self, texts: Mapping[Path, str]) -> None:
        for path, text in texts.items():
            if text != self.texts.get(path):
                self.texts[path] = text
                self._sites_by_file[path] = parse_sites(self._web_server, path, text)


class _Reversal:
    """Reverts one command in the planned configuration."""

    def __init__(
        self, facts: SiteFacts, configuration: _Configuration, command: SiteOriginals, earlier: Sequence[SiteOriginals]
    ) -> None:
        self._facts = facts
        self._configuration = configuration
        self._command = command
        self._switched = [change for change in command.changed if change.is_switched]
        self._switched_earlier = [change for other in earlier for change in other.changed if change.is_switched]
        self._sites = configuration.list_sites()  # before this reversal
        self._replacements = defaultdict[Path, list[Replacement]](list)
        self.refusals: list[str] = []

    def run(self) -> None:
        saved = self._command.saved
        if saved.after is None:
            self._refuse_sites_of_killed_command()
            return
        texts = dict(self._configuration.texts)
        restored_texts = {}
        for path, after in saved.after.items():
            text = _restore_unchanged_file(path, texts.get(path, ""), saved.before[path], after)
            if text is not None and after != saved.before[path]:
                restored_texts[path] = text
        for site in self._sites:
            if site.block.path not in restored_texts:
                self._restore_certificate(site)
        for deleted in self._command.deleted:
            if deleted.original.block.path not in restored_texts:
                self._insert_deleted_site(deleted)
        self._configuration.update({path: text for path, text in restored_texts.items() if text})
        self._apply_replacements()
        created_files = [path for path, text in restored_texts.items() if not (text or is_redirect_file(path))]
        if self._facts.web_server == "apache":  # a copy in its own file gives its names back to its source
            created_files += self._list_emptied_files()
            self._delete_unused_files(created_files)
        try:
            self._restore_other_sites(restored_texts.keys())
        except SiteRefused as refusal:  # without this site, a name would have no site, or two
            self.refusals.append(str(refusal))
            self._configuration.update({path: texts.get(path, "") for path in self._configuration.texts})
            return
        self._apply_replacements()
        self._delete_unused_files(created_files)

    def _refuse_sites_of_killed_command(self) -> None:
        saved = self._command.saved
        for site in self._sites:
            before = saved.before.get(site.block.path)
            if before is not None and any(
                file in site.certificates and file not in before for file in saved.agent_files
            ):
                self.refusals.append(
                    f"{site.locate()}: the setup was killed before it recorded its change of this site"
                )

    def _restore_certificate(self, site: SiteBlock) -> None:
        try:
            change = self._recognize(site)
            if change:
                self._add_replacements(site, self._plan_site(site, change))
        except SiteRefused as refusal:
            self.refusals.append(str(refusal))

    def _recognize(self, site: SiteBlock) -> ChangedSite | None:
        """Return this command's change of a site, or of the site that it was copied from. Raises SiteRefused."""
        matches = {change: _match(site, change) for change in self._switched}
        best = max(matches.values(), default=_Match.NONE)
        if not best or any(_match(site, change) > best for change in self._switched_earlier):
            return None
        changes = [change for change, match in matches.items() if match == best]
        if best < _Match.ADDRESS_AND_NAME:
            changes = [change for change in changes if self._applies_elsewhere(site, change, best)]
        original_states = {(change.original is None, *map(get_setting, change.lost_directives)) for change in changes}
        if len(original_states) > 1:
            raise SiteRefused(site, "this site matches several sites that had different certificates before the setup")
        return changes[0] if changes else None

    def _applies_elsewhere(self, site: SiteBlock, change: ChangedSite, match: _Match) -> bool:
        """Return True if a change also applies to a site at another address, or with other names.

        Such a site may be the user's own, which keeps the agent's files as long as the agent renews them.
        """
        is_retired = not change.new_certificates.isdisjoint(self._facts.retired_files)
        if match is _Match.NAME:
            return is_retired or all(_match(other, change) < _Match.ADDRESS_AND_NAME for other in self._sites)
        files = change.original.certificates if change.original else ()
        names = [name for file in files for name in self._facts.certificate_names.get(file, ())]
        return is_retired and bool(site.names) and all(is_name_covered(names, name) for name in site.names)

    def _plan_site(self, site: SiteBlock, change: ChangedSite) -> Sequence[Replacement]:
        original = change.original
        has_other_certificate = bool(site.certificates - change.result.certificates)
        if has_other_certificate and not (site.is_haproxy and original):
            return remove_certificate(site, change.agent_files)
        has_new_address = original is None or change.result.addresses != original.addresses
        if has_new_address and _match(site, change) < _Match.ADDRESS_AND_NAME:
            raise SiteRefused(site, "this site has no original certificate, and is not at the address of the setup")
        if original:
            return restore_site(site, change)
        namesakes = [other for other in self._sites if other.names & site.names and other is not site]
        return [delete_site(site, change, namesakes)]

    def _insert_deleted_site(self, deleted: DeletedSite) -> None:
        """Add a site again, unless its neighbor is gone, or the user has written a new site for its names."""
        taken_over = {endpoint for change in self._command.changed for endpoint in change.new_endpoints}
        if any((site.endpoints & deleted.original.endpoints) - taken_over for site in self._sites):
            return
        neighbor = _find_site(self._sites, deleted.neighbor)
        if neighbor:
            self._replacements[neighbor.block.path].append(insert_site(deleted, neighbor))

    def _restore_other_sites(self, restored_files: Collection[Path]) -> None:
        """Revert the sites that kept their certificates, but gave names to a copy, or made room for another site."""
        sites = self._configuration.list_sites()
        before = _count_endpoints(self._sites)
        after = _count_endpoints(sites)
        is_complete = not self.refusals and not any(change.new_endpoints & after.keys() for change in self._switched)
        for change in self._command.changed:
            if change.is_switched or change.result.block.path in restored_files:
                continue
            site = _find_site(sites, change.result)
            handed_over = self._command.list_handed_over_endpoints(change)
            moved = {endpoint for endpoint in handed_over if before[endpoint] != after[endpoint]}
            if moved and site:
                self._add_replacements(site, restore_site(site, change, needs_names=True))
            elif moved & change.lost_endpoints:
                copy = next(site for site in (*self._sites, *sites) if site.endpoints & moved)
                raise SiteRefused(copy, "the setup took this site's names from another site, which no longer exists")
            elif site and is_complete and not handed_over:
                with suppress(SiteRefused):  # the site works either way
                    self._add_replacements(site, restore_site(site, change))

    def _add_replacements(self, site: SiteBlock, replacements: Sequence[Replacement]) -> None:
        obstacle = explain_generated_file(site.block.path, site.file_text)
        if obstacle:
            raise SiteRefused(site, obstacle)
        self._replacements[site.block.path] += replacements

    def _apply_replacements(self) -> None:
        for path, replacements in self._replacements.items():
            self._configuration.update({path: apply_replacements(self._configuration.texts[path], replacements)})
        self._replacements.clear()

    def _list_emptied_files(self) -> Sequence[Path]:
        """Return the files that the command has created for a site, and that have just lost their last site."""
        created_files = {path for path, text in self._command.saved.before.items() if not text}
        remaining_files = {site.block.path for site in self._configuration.list_sites()}
        return sorted({site.block.path for site in self._sites}.intersection(created_files) - remaining_files)

    def _delete_unused_files(self, created_files: Iterable[Path]) -> None:
        for path in created_files:
            if not any(str(path) in text for text in self._configuration.texts.values()):
                self._configuration.update({path: ""})


def _restore_unchanged_file(path: Path, text: str, before: str, after: str) -> str | None:
    """Return a file's earlier text; None after a later edit. An update of a redirect's rules is no such edit."""
    return before if is_same_redirect(path, text, after) else restore_unchanged_text(text, before, after)


def _match(site: SiteBlock, change: ChangedSite) -> _Match:
    result = change.result
    if change.new_certificates:
        has_certificate = not site.certificates.isdisjoint(change.new_certificates)
    else:  # a removal has left the site with fewer certificates, or with none
        has_certificate = site.certificates == result.certificates and bool(site.endpoints & result.endpoints)
    if not has_certificate or site.block.name != result.block.name:
        return _Match.NONE
    if site.endpoints == result.endpoints:
        return _Match.ALL_ADDRESSES_AND_NAMES
    if site.endpoints & result.endpoints:
        return _Match.ADDRESS_AND_NAME
    return _Match.NAME if site.shares_name(result) else _Match.ONLY_CERTIFICATE


def _find_site(sites: Sequence[SiteBlock], recorded: SiteBlock) -> SiteBlock | None:
    """Return the site that has the most addresses and names of a recorded site, whatever its certificate is now."""
    candidates = [site for site in sites if site.endpoints & recorded.endpoints]
    return max(candidates, key=lambda site: len(site.endpoints & recorded.endpoints), default=None)


def _count_endpoints(sites: Iterable[SiteBlock]) -> Counter[Endpoint]:
    return Counter(endpoint for site in sites for endpoint in site.endpoints)
