"""Places the copy of a virtual host so that all sites keep their requests, and disabling the site disables both."""

from __future__ import annotations

import re
import stat
from collections.abc import Callable, Iterable, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import attrs
from msgspec.structs import replace

from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, Replacement, WebServerRefused
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.sites import EditableSite, SiteEdit, group_by_address
from acme_manager.agent.web_config.apache import is_name_pattern, parse_apache_config
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import HTTPS_PORT, Directive, FileReference, walk_directives

_SEPARATE_FILE_INFIX = "_then_"  # `_` sorts after the dot of the preceding file's suffix
_SEPARATE_FILE = """\
# HTTPS for the site in {source}, while that site is enabled.
# Apache prefers the first site, so this file must be loaded after {predecessor}.
<IfFile "{source}">
{copy}</IfFile>
"""


def is_copy_of_disabled_site(files: ConfigFiles, path: Path) -> bool:
    """Return True for a copy's own file that has no effect, although Apache reads it. Raises WebConfigUnreadable."""
    source_file = find_source_file(files.read_text(path), path) if _SEPARATE_FILE_INFIX in path.name else None
    return source_file is not None and not files.exists(source_file)


def find_source_file(text: str, path: Path) -> Path | None:
    """Return the source's file for a copy's own file; None for any other file. Raises WebConfigUnreadable."""
    if _SEPARATE_FILE_INFIX not in path.name:
        return None
    match parse_apache_config(text, path):
        case [section] if section.name == "iffile" and section.words[-1].startswith("/"):
            return Path(section.words[-1])
    return None


def inherit_mode(edit: ConfigFileEdit) -> ConfigFileEdit:
    """Return an edit whose new file only root can read, if the file is a copy of such a file. Raises OSError."""
    source_file = None if edit.before else find_source_file(edit.after, edit.path)
    is_private = source_file is not None and not source_file.stat().st_mode & stat.S_IROTH
    return replace(edit, mode=0o600) if is_private else edit


def list_replaced_defaults(
    sites: Sequence[EditableSite], edit: SiteEdit, new: NewCertificate
) -> Sequence[EditableSite]:
    """Return the default sites of port 443 that the copy of a site on port 80 has to precede, and safely can.

    Such a site has a wildcard that would hide the copy. It also has the copy's certificate and lists all names of that
    certificate, so only the clients that already get a hostname mismatch reach another site afterwards.
    """
    addresses = {(host, HTTPS_PORT) for host in edit.https_hosts}
    defaults = (group[0] for address, group in group_by_address(sites).items() if address in addresses)
    return [
        site
        for site in dict.fromkeys(defaults)
        if _hides_any_name(site.names, edit.site_names)
        and list(site.certificate_files) == [new.file]
        and all(name in site.names or _hides_any_name(site.names, [name]) for name in new.names)
    ]


@attrs.frozen
class CopyPlacer:
    """Places copies among the `sites` of a whole configuration, whose top level is `directives`."""

    files: ConfigFiles
    directives: Sequence[Directive]
    sites: Sequence[EditableSite]
    list_references: Callable[[], Iterable[FileReference]]
    new: NewCertificate

    def place(self, copy: str, edit: SiteEdit, names: Sequence[str]) -> tuple[Path, Replacement]:
        """Return the insertion of a copy with these names, and its file. Raises WebServerRefused.

        The copy precedes the wildcards that would hide it. It follows the default site, and the sites that its own
        wildcards would hide. The copy is in its source's file, unless those sites are in later files.
        """
        source = edit.site
        path = source.block.path
        addresses = {*source.tls_addresses, *((host, HTTPS_PORT) for host in edit.https_hosts)}
        neighbors = [site for site in self.sites if not addresses.isdisjoint(site.tls_addresses)]
        defaults = [group[0] for address, group in group_by_address(neighbors).items() if address in addresses]
        replaced_defaults = list_replaced_defaults(neighbors, edit, self.new)
        defaults = [site for site in defaults if site not in replaced_defaults]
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
                return path, Replacement(site.block.start, site.block.start, f"{copy}\n")
        if predecessors and self.sites.index(predecessors[-1]) > self.sites.index(anchor):
            file = self._name_separate_file(source, predecessors[-1], neighbors, names)
            self._require_same_variables(copy, source, predecessors[-1], file_end=True)
            text = _SEPARATE_FILE.format(source=path, predecessor=predecessors[-1].block.path.name, copy=copy)
            return file, Replacement(0, 0, text)
        self._require_same_variables(copy, source, anchor)
        ends_line = self.files.read_text(path).endswith("\n", 0, anchor.block.end)
        return path, Replacement(anchor.block.end, anchor.block.end, f"\n{copy}" if ends_line else f"\n\n{copy}")

    def _name_separate_file(
        self, source: EditableSite, predecessor: EditableSite, neighbors: Sequence[EditableSite], names: Sequence[str]
    ) -> Path:
        """Return a file for a copy that Apache loads right after the predecessor's file. Raises WebServerRefused."""
        earlier_file = predecessor.block.path
        label = re.sub(r"[^\w.-]", "_", names[0], flags=re.ASCII)
        file = earlier_file.with_stem(f"{earlier_file.stem}{_SEPARATE_FILE_INFIX}{label}")
        patterns = (reference.path for reference in self.list_references() if not reference.site_block)
        is_included = any(pattern == file.parent or file.match(str(pattern)) for pattern in patterns)
        wildcard_files = (site.block.path for site in neighbors if _hides_any_name(set(site.names) - set(names), names))
        is_hidden = any(other.parent != file.parent or other.name < file.name for other in wildcard_files)
        directives = walk_directives(parse_apache_config(self.files.read_text(earlier_file), earlier_file))
        has_macro = any(directive.name == "macro" for directive in directives)  # whose sites may be loaded much later
        if is_hidden or has_macro or not is_included:
            raise WebServerRefused(
                f"an HTTPS site in {source.block.path} would take requests from the site in {earlier_file}: have "
                f"Apache load {source.block.path} later, such as by renaming that file"
            )
        return file

    def _require_earlier_defaults(self, defaults: Sequence[EditableSite], wildcard: EditableSite, name: str) -> None:
        """Raise WebServerRefused if a copy directly before a site with a wildcard would become a default site."""
        for default in defaults:
            if self.sites.index(default) >= self.sites.index(wildcard):
                raise WebServerRefused(
                    f"the HTTPS site for {name} must precede a wildcard in {wildcard.block.path}, where it would "
                    f"replace the default site in {default.block.path}: move the wildcard's `ServerAlias` into a "
                    "separate <VirtualHost> that follows the default site"
                )

    def _require_same_variables(
        self, copy: str, source: EditableSite, anchor: EditableSite, *, file_end: bool = False
    ) -> None:
        """Raise WebServerRefused if a variable of the copy has another value beside the anchor, or after its file."""
        directives = [*self._list_between(source, anchor)]
        if file_end:
            directives += (directive for directive in self.directives if directive.path == anchor.block.path)
        variable = _find_defined_variable(copy, directives)
        if variable:
            raise WebServerRefused(
                f"the HTTPS site can't stand beside its source in {source.block.path}, and elsewhere {variable} has "
                "another value: give each site's variables their own names"
            )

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
