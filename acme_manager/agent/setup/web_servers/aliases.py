"""Adds to a site's TLS block the names that only its block for port 80 has. The comparison of the sites selects them.

These edits come first, so that certificates and redirects are planned as if a person had edited both blocks.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import attrs
from msgspec.structs import replace

from acme_manager.agent.setup.web_servers.change import (
    ConfigFileEdit,
    PlannedConfigFiles,
    Replacement,
    WebServerConfigChange,
    build_file_edits,
    merge_edits,
)
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.sites import EditableSite
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import HTTPS_PORT, Directive

_SitesByName = Mapping[str, Sequence[EditableSite]]


@attrs.frozen(kw_only=True)
class AliasPlanner:
    """Plans a certificate with its aliases for one kind of web server.

    `insert_names` gets the text of a file, one of its blocks, and the names that this block needs.
    """

    read_sites: Callable[[ConfigFiles], Sequence[EditableSite]]
    insert_names: Callable[[str, Directive, Sequence[str]], Replacement]
    plan_certificate: Callable[[ConfigFiles, NewCertificate], WebServerConfigChange]

    def plan(self, files: PlannedConfigFiles, new: NewCertificate) -> WebServerConfigChange:
        """Return the change that serves a certificate. A block that can't get the certificate gets no alias either."""
        sites_by_name = dict(self._find_sites(files, new))
        if not sites_by_name:
            return self.plan_certificate(files, new)
        left_out = {name: site.obstacle for name, sites in sites_by_name.items() for site in sites if site.obstacle}
        while True:  # each round leaves out at least one more name
            remaining = {name: sites for name, sites in sites_by_name.items() if name not in left_out}
            edits = self._plan_names(files, remaining)
            change = self.plan_certificate(files.with_edits(edits), new)
            refused = {name: change.left_out[name] for name in remaining if name in change.left_out}
            if not refused:
                return replace(
                    change, edits=merge_edits([*edits, *change.edits]), left_out={**change.left_out, **left_out}
                )
            left_out |= refused

    def _find_sites(self, files: ConfigFiles, new: NewCertificate) -> Iterator[tuple[str, Sequence[EditableSite]]]:
        """Yield each alias that the certificate covers, with its TLS sites, unless the files have changed since."""
        for alias in new.tls_aliases:
            if not new.match(alias.name) or alias.name in new.skipped_names:
                continue
            sites = self.read_sites(files)
            listing_sites = [site for site in sites if alias.name in site.names]
            if not listing_sites or any(site.tls_addresses for site in listing_sites):
                continue
            partners = [
                site
                for site in sites
                if any(port == HTTPS_PORT for _, port in site.tls_addresses)
                and not alias.shared_names.isdisjoint(site.names)
                and site.block.path.resolve() in {file.resolve() for file in alias.files}
            ]
            if partners:
                yield alias.name, partners

    def _plan_names(self, files: ConfigFiles, sites_by_name: _SitesByName) -> Sequence[ConfigFileEdit]:
        names_by_site = defaultdict[EditableSite, list[str]](list)
        for name, sites in sites_by_name.items():
            for site in sites:
                names_by_site[site].append(name)
        replacements = defaultdict[Path, list[Replacement]](list)
        for site, names in names_by_site.items():
            path = site.block.path
            replacements[path].append(self.insert_names(files.read_text(path), site.block, names))
        return build_file_edits(files, replacements)
