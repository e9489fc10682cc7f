"""Chooses the sites of nginx or Apache that receive the challenges of each name, and edits their include lines."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from urllib.parse import quote

import attrs

from acme_manager.agent.setup.challenges.model import (
    INCLUDE_LINE,
    ROUTE_FILE_NAME,
    ROUTE_FILE_PATTERN,
    RoutePlacement,
    RouteRequest,
)
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, Replacement, get_body_indentation
from acme_manager.agent.setup.web_servers.sites import EditableSite, SiteIndexer, find_default_site, group_by_address
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import HTTP_PORT, HTTPS_PORT, Directive, FileReference
from acme_manager.agent.web_config.site_roles import is_generated_file

_ROUTE_FILE_HEADER = (
    "# The HTTP-01 challenge route of ACME Manager's agent. Each install command writes this file again.\n"
    "# The tokens of other ACME clients are left to the site.\n"
)
_EDITED_SITE_LABEL = "# The agent has added the include line for "


@attrs.frozen(kw_only=True)
class RouteFile:
    """The file that has a web server's route, and the line with which a site includes that file."""

    folder: Path
    rules: str
    include_line: str

    @property
    def path(self) -> Path:
        """The file's path."""
        return self.folder / ROUTE_FILE_NAME

    def read_edited_sites(self, files: ConfigFiles) -> set[str]:
        """Return the keys of the sites whose include line is the agent's. The line itself looks like a user's line."""
        return set(re.findall(rf"^{_EDITED_SITE_LABEL}(\S+)$", self._read(files), re.MULTILINE))

    def plan_edits(
        self, files: ConfigFiles, edited_sites: Collection[str], *, is_needed: bool
    ) -> Sequence[ConfigFileEdit]:
        """Return the edit that writes or deletes the file, if any. Without the file, include lines have no effect."""
        before = self._read(files)
        comments = "".join(f"{_EDITED_SITE_LABEL}{key}\n" for key in sorted(edited_sites))
        after = _ROUTE_FILE_HEADER + comments + self.rules if is_needed else ""
        return [ConfigFileEdit(path=self.path, before=before, after=after)] if after != before else []

    def _read(self, files: ConfigFiles) -> str:
        return files.read_text(self.path) if files.exists(self.path) else ""


class RoutedSites:
    """The sites of one configuration, some of which include the route's file.

    A site's `obstacle` says why the user has to add the line. `explain_conflict` says why the line would break a site.
    """

    def __init__(
        self,
        files: ConfigFiles,
        route_file: RouteFile,
        sites: Sequence[EditableSite],
        references: Iterable[FileReference],
        index_sites: SiteIndexer,
        explain_conflict: Callable[[EditableSite], str] = lambda _site: "",
    ) -> None:
        self._explain_conflict = explain_conflict
        self._files = files
        self._route_file = route_file
        self._sites = sites
        pattern = route_file.folder / ROUTE_FILE_PATTERN
        blocks = [reference.site_block for reference in references if reference.path == pattern]
        self._routed_positions = {(block.path, block.start) for block in blocks if block}
        self.has_global_route = None in blocks
        self.has_http_site = any(site.http_addresses for site in sites)
        self._listeners = [
            (address[1], index_sites(group), find_default_site(group, address))
            for address, group in group_by_address(sites).items()
            if address[1] in {HTTP_PORT, HTTPS_PORT}
        ]

    def place_route(self, request: RouteRequest) -> RoutePlacement:
        """Put the include line at the top of each site that answers for a name on port 80 or 443.

        Only port 80 is required. Port 443 is for a CDN or load balancer that redirects to HTTPS, or connects with TLS.
        A line that the user has added is never removed.
        """
        placement = RoutePlacement(edited_sites=self._route_file.read_edited_sites(self._files))
        for name in sorted(request.add):
            own_sites, default_sites = self._find_sites(name)
            http_sites = _select_http_sites(own_sites) or _select_http_sites(default_sites)
            if all(map(self._get_obstacle, http_sites)):
                self._leave_out(placement, name, http_sites)
                continue
            for site in dict.fromkeys([*own_sites, *default_sites]):
                obstacle = self._get_obstacle(site)
                if obstacle:
                    placement.warnings.append(f"One site for {name} gets no challenge route: {obstacle}.")
                elif not self._has_route(site):
                    self._insert_line(placement, site.block)
                    placement.edited_sites |= _list_site_keys(site)
        if request.remove:
            unneeded = self._collect_sites(request.remove) - self._collect_sites([*request.add, *request.keep])
            for site in unneeded:
                if placement.edited_sites & _list_site_keys(site):
                    self.remove_line(placement, site.block.path, site.block.body_start, site.block.end)
            placement.edited_sites &= {key for site in set(self._sites) - unneeded for key in _list_site_keys(site)}
        return placement

    def restore_lines(self, placement: RoutePlacement, earlier: RoutedSites, paths: Collection[Path]) -> None:
        """Give the line to the sites in these files that have a port and name which had the route `earlier`."""
        routed = {key for site in earlier._sites if earlier._has_route(site) for key in _list_site_keys(site)}
        for site in self._sites:
            lacks_line = site.block.path in paths and not (self._has_route(site) or self._get_obstacle(site))
            if lacks_line and routed & _list_site_keys(site):
                self._insert_line(placement, site.block)

    def remove_line(self, placement: RoutePlacement, path: Path, start: int, end: int) -> None:
        """Remove the include line between two offsets of a file, unless another program generates the file."""
        text = self._files.read_text(path)
        line = INCLUDE_LINE.search(text, start, end)
        if line and not is_generated_file(text):
            placement.replacements.setdefault(path, []).append(Replacement(line.start(), line.end(), ""))

    def _insert_line(self, placement: RoutePlacement, block: Directive) -> None:
        """Insert the line. Repeated insertions into the same block count once."""
        text = self._files.read_text(block.path)
        line = self._route_file.include_line
        placement.insert(block.path, text, block.body_start, [line], get_body_indentation(text, block))

    def _has_route(self, site: EditableSite) -> bool:
        return (site.block.path, site.block.start) in self._routed_positions

    def _get_obstacle(self, site: EditableSite) -> str:
        return "" if self._has_route(site) else self._explain_conflict(site) or site.obstacle

    def _find_sites(self, name: str) -> tuple[Sequence[EditableSite], Sequence[EditableSite]]:
        """Return a name's own sites, and the default sites at the addresses where the name has no site."""
        own_sites = [site for _, find_site, _ in self._listeners if (site := find_site(name))]
        default_sites = [
            default
            for port, find_site, default in self._listeners
            if not find_site(name) and (port == HTTP_PORT or default.is_catch_all)
        ]
        return own_sites, default_sites

    def _collect_sites(self, names: Iterable[str]) -> set[EditableSite]:
        return {site for name in names for sites in self._find_sites(name) for site in sites}

    def _leave_out(self, placement: RoutePlacement, name: str, http_sites: Sequence[EditableSite]) -> None:
        """Record why none of a name's sites on port 80 gets the route."""
        conflicts = [conflict for site in http_sites if (conflict := self._explain_conflict(site))]
        if conflicts:
            placement.left_out[name] = conflicts[0]
        elif http_sites:
            placement.leave_to_user([name], http_sites[0].obstacle)
        else:
            placement.left_out[name] = "no site listens on port 80: add such a site for the name, or use DNS-01"


def _select_http_sites(sites: Iterable[EditableSite]) -> Sequence[EditableSite]:
    return [site for site in sites if site.http_addresses]


def _list_site_keys(site: EditableSite) -> set[str]:
    """Return each name of a site with each of its ports. Some of these keys outlast an edit of the site."""
    ports = {port for _, port in (*site.http_addresses, *site.tls_addresses)}
    return {
        f"{quote(name, safe='*', errors='surrogateescape')}:{port}" for port in ports for name in site.names or [""]
    }
