"""Places the copy of a virtual host in the file of its source, so that disabling the site disables both."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import attrs

from acme_manager.agent.setup.web_servers.apache_early_includes import (
    format_early_includes,
    has_guard,
    strip_early_loading,
)
from acme_manager.agent.setup.web_servers.change import Replacement, WebServerRefused
from acme_manager.agent.setup.web_servers.sites import EditableSite, SiteEdit, group_by_address
from acme_manager.agent.web_config.apache import is_name_pattern, parse_apache_config
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import HTTPS_PORT, Directive, walk_directives

_ORDER_DEPENDENT_DIRECTIVES = frozenset({"define", "undefine", "macro", "use"})
_ADDITIVE_DIRECTIVES = frozenset({"listen", "define"})


@attrs.frozen
class CopyPlacer:
    """Places copies among the `sites` of a whole configuration, whose top level is `directives`."""

    files: ConfigFiles
    directives: Sequence[Directive]
    sites: Sequence[EditableSite]

    def place(self, copy: str, edit: SiteEdit, names: Sequence[str]) -> Replacement:
        """Return the insertion of a copy with these names into its source's file. Raises WebServerRefused.

        The copy precedes the wildcards that would hide it. It follows the default site, and the sites that its own
        wildcards would hide. If those sites are in later files, the insertion loads these files early.
        """
        source = edit.site
        path = source.block.path
        addresses = {*source.tls_addresses, *((host, HTTPS_PORT) for host in edit.https_hosts)}
        neighbors = [site for site in self.sites if not addresses.isdisjoint(site.tls_addresses)]
        defaults = [group[0] for address, group in group_by_address(neighbors).items() if address in addresses]
        predecessors = [site for site in neighbors if site in defaults or _hides_any_name(names, site.names)]
        in_same_file = [site for site in predecessors if site.block.path == path and not site.obstacle]
        anchor = max([source, *in_same_file], key=self.sites.index)
        for site in neighbors:
            is_earlier = self.sites.index(site) <= self.sites.index(anchor)
            if is_earlier and _hides_any_name(set(site.names) - set(names), names):
                if site.block.path != path or site.obstacle:
                    raise WebServerRefused(
                        f"a wildcard of the site in {site.block.path} would hide the HTTPS site for {names[0]}: "
                        f"have Apache load the site in {path} first, such as by renaming that file"
                    )
                self._require_earlier_defaults(defaults, site, names[0])
                self._require_same_variables(copy, source, site)
                return Replacement(site.block.start, site.block.start, f"{copy}\n")
        self._require_same_variables(copy, source, anchor)
        later_files = dict.fromkeys(site.block.path for site in predecessors if self._may_load_later(site, anchor))
        for file in later_files:
            obstacle = self._explain_fixed_position(file, anchor, later_files)
            if obstacle:
                raise WebServerRefused(
                    f"an HTTPS site in {path} would take requests from the site in {file}, which can't be loaded "
                    f"earlier, because {obstacle}: have Apache load {path} later, such as by renaming that file"
                )
        ends_line = self.files.read_text(path).endswith("\n", 0, anchor.block.end)
        lines = f"{format_early_includes(later_files)}\n{copy}"
        return Replacement(anchor.block.end, anchor.block.end, lines if ends_line else f"\n{lines}")

    def _require_earlier_defaults(self, defaults: Sequence[EditableSite], wildcard: EditableSite, name: str) -> None:
        """Raise WebServerRefused if a copy directly before a site with a wildcard would become a default site."""
        for default in defaults:
            if self.sites.index(default) >= self.sites.index(wildcard):
                raise WebServerRefused(
                    f"the HTTPS site for {name} must precede a wildcard in {wildcard.block.path}, where it would "
                    f"replace the default site in {default.block.path}: move the wildcard's `ServerAlias` into a "
                    "separate <VirtualHost> that follows the default site"
                )

    def _may_load_later(self, site: EditableSite, anchor: EditableSite) -> bool:
        """Return True if a site follows the anchor, or would follow once the site that loads it early is disabled."""
        path = site.block.path
        own_path = anchor.block.path
        if self.sites.index(site) > self.sites.index(anchor):
            return True
        if path == own_path or not has_guard(self.files.read_text(path)):
            return False
        return path.parent != own_path.parent or path.name > own_path.name

    def _require_same_variables(self, copy: str, source: EditableSite, anchor: EditableSite) -> None:
        """Raise WebServerRefused if a variable of the copy has another value beside the anchor than in the source."""
        variable = _find_defined_variable(copy, self._list_between(source, anchor))
        if variable:
            raise WebServerRefused(
                f"the HTTPS site can't stand beside its source in {source.block.path}, and elsewhere {variable} has "
                "another value: give each site's variables their own names"
            )

    def _explain_fixed_position(self, file: Path, anchor: EditableSite, moved_files: Collection[Path]) -> str:
        """Return why loading one of the `moved_files` directly after the anchor is unsafe; empty if it is safe."""
        moved = [site for site in self.sites if site.block.path == file]
        obstacle = next((site.obstacle for site in moved if site.obstacle), "")
        if obstacle:
            return obstacle
        text = strip_early_loading(self.files.read_text(file))
        own_directives = parse_apache_config(text, file)
        has_includes = any(directive.name.startswith("include") for directive in own_directives)
        if has_includes or any(item.name in _ORDER_DEPENDENT_DIRECTIVES for item in walk_directives(own_directives)):
            return "that file has includes, macros or variables"
        if self.sites.index(moved[0]) < self.sites.index(anchor):  # another site already loads the file early
            return ""
        overtaken = [item for item in self._list_between(anchor, moved[0]) if item.path not in moved_files]
        variable = _find_defined_variable(text, overtaken)
        if variable:
            return f"that file uses {variable}"
        settings = {item.name for item in self.directives if item.path == file and not item.body_start}
        for directive in overtaken:
            if directive.name in settings - _ADDITIVE_DIRECTIVES:
                return f"that file overrides `{directive.words[0]}` in {directive.path}"
        rival = self._find_overtaken_rival(moved, anchor, moved_files)
        return f"that file would then take requests from the site in {rival.block.path}" if rival else ""

    def _find_overtaken_rival(
        self, moved: Sequence[EditableSite], anchor: EditableSite, moved_files: Collection[Path]
    ) -> EditableSite | None:
        """Return a site that would lose a name, or its role as the default, if some sites came after the anchor."""
        between = self.sites[self.sites.index(anchor) + 1 : self.sites.index(moved[-1])]
        overtaken = {site for site in between if site.block.path not in moved_files}
        for group in group_by_address(self.sites).values():
            for site in (site for site in moved if site in group):
                for rival in (rival for rival in group[: group.index(site)] if rival in overtaken):
                    shares_name = not set(site.names).isdisjoint(rival.names)
                    if rival is group[0] or shares_name or _hides_any_name(site.names, rival.names):
                        return rival
        return None

    def _list_between(self, site: EditableSite, other: EditableSite) -> Sequence[Directive]:
        """Return the top-level directives from the earlier of two sites up to the later one."""
        positions = [
            position
            for position, directive in enumerate(self.directives)
            if directive is site.block or directive is other.block
        ]
        return self.directives[positions[0] : positions[-1]]


def _find_defined_variable(text: str, directives: Iterable[Directive]) -> str:
    """Return a variable of a text that one of these directives defines, such as `${dir}`; empty if there is none."""
    definitions = (directive for directive in walk_directives(directives) if directive.name == "define")
    variables = (f"${{{directive.words[1]}}}" for directive in definitions)
    return next((variable for variable in variables if variable in text), "")


def _hides_any_name(aliases: Iterable[str], names: Sequence[str]) -> bool:
    return any(fnmatchcase(name, alias) for alias in aliases if is_name_pattern(alias) for name in names)
