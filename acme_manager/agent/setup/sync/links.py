"""Links to each site's certificate and key, at paths that a template can derive from the site's name."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from textwrap import indent

import attrs

from acme_manager.agent.config.model import CertificateFileFormat, CommonSection
from acme_manager.agent.files.layout import SITE_CERTIFICATE_LINK_NAME, SITE_LINKS_FOLDER_NAME, get_certificate_paths
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.agent.site_changes.model import SiteComparison
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.hosts.service_snippets import HAPROXY
from acme_manager.domain.hosts.sites import SiteStatus

_KEY_LINK_NAME = "privkey.pem"
_COMBINED_LINK_NAME = "combined.pem"


@attrs.frozen(kw_only=True)
class LinkedSite:
    """A site, the folder of each name that has links, and the site's certificates that the agent does not manage."""

    names: Sequence[str]
    folders: Mapping[str, Path]
    other_files: Sequence[Path]


def plan_site_links(
    common: CommonSection, comparison: SiteComparison, names_by_identity: Mapping[str, Collection[str]]
) -> Mapping[Path, Path | None]:
    """Return the target of each link that is missing or outdated. None removes a link whose file is gone.

    The links of a removed certificate stay with its files, because a web server doesn't load if a site that is enabled
    again names a missing file.
    """
    if common.certificate_dir is None:
        return {}
    folder = common.certificate_dir / SITE_LINKS_FOLDER_NAME
    targets = dict[Path, Path]()
    for site in comparison.sites:
        for name in site.names:
            if is_name_covered(names_by_identity.get(site.identity, ()), name):
                files = _list_linked_files(common, site.identity)
                targets |= {folder / name / link_name: file for link_name, file in files.items()}
    present = {link: link.readlink() for link in folder.glob("*/*.pem") if link.is_symlink()}
    changes: dict[Path, Path | None] = {link: None for link in present if not link.exists()}
    changes |= {link: file for link, file in targets.items() if present.get(link) != file}
    return changes


def list_linked_sites(
    common: CommonSection, comparison: SiteComparison, identities: Collection[str], changes: Mapping[Path, Path | None]
) -> Sequence[LinkedSite]:
    """Return the existing sites, with their links to the installed certificates once `changes` are written."""
    if common.certificate_dir is None:
        return []
    folder = common.certificate_dir / SITE_LINKS_FOLDER_NAME
    installed_keys = {get_certificate_paths(common, identity).key for identity in identities}

    def has_links(name: str) -> bool:
        link = folder / name / _KEY_LINK_NAME
        if link in changes:
            return changes[link] is not None
        return link.is_symlink() and link.readlink() in installed_keys

    return [
        LinkedSite(
            names=site.names,
            folders={name: folder / name for name in site.names if has_links(name)},
            other_files=site.foreign_files,
        )
        for site in comparison.sites
        if site.status is not SiteStatus.REMOVED
    ]


def describe_template_lines(comparison: SiteComparison, linked_sites: Sequence[LinkedSite]) -> Iterator[str]:
    """Yield the lines that a template needs, for each site that has links but names other files or none."""
    folders = {name: folder for site in linked_sites for name, folder in site.folders.items()}
    for site in comparison.sites:
        folder = next((folders[name] for name in site.names if name in folders), None)
        if folder and site.status is SiteStatus.OTHER_FILES:
            snippet = WEB_SERVERS[site.web_server].kind
            link_names = [_COMBINED_LINK_NAME] if snippet is HAPROXY else [SITE_CERTIFICATE_LINK_NAME, _KEY_LINK_NAME]
            yield f"\nThe template of {site.file} needs TLS on port 443 for {site.names[0]}, with these lines:"
            yield indent(snippet.lines.format(*(folder / name for name in link_names)), "  ")


def write_site_links(changes: Mapping[Path, Path | None]) -> None:
    """Create, replace and remove links. Raises OSError."""
    for link, target in changes.items():
        if target is None:
            link.unlink(missing_ok=True)
            with suppress(OSError):  # the folder has further links
                link.parent.rmdir()
            continue
        link.parent.mkdir(parents=True, exist_ok=True)
        temporary = link.with_suffix(".new")
        temporary.unlink(missing_ok=True)
        temporary.symlink_to(target)
        temporary.replace(link)


def _list_linked_files(common: CommonSection, identity: str) -> Mapping[str, Path]:
    """Return a certificate's existing files, by the name of their link."""
    paths = get_certificate_paths(common, identity)
    fullchain = paths.formats.get(CertificateFileFormat.FULLCHAIN)
    files = {
        SITE_CERTIFICATE_LINK_NAME: fullchain if fullchain and fullchain.exists() else paths.certificate,
        _KEY_LINK_NAME: paths.key,
        _COMBINED_LINK_NAME: paths.formats.get(CertificateFileFormat.COMBINED),
    }
    return {name: file for name, file in files.items() if file and file.exists()}
