"""Links to each site's certificate and key, at paths that a template can derive from the site's name."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

from acme_manager.agent.config.model import CertificateFileFormat, CommonSection
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.site_changes.model import SiteComparison
from acme_manager.domain.certificates.wildcards import is_name_covered

SITE_LINKS_FOLDER_NAME = "sites"


def plan_site_links(
    common: CommonSection, comparison: SiteComparison, names_by_identity: Mapping[str, Collection[str]]
) -> Mapping[Path, Path | None]:
    """Return the target of each link that is missing or outdated. None removes the link of a removed certificate."""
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
    renewed_files = {file for identity in names_by_identity for file in _list_linked_files(common, identity).values()}
    changes: dict[Path, Path | None] = {link: None for link, file in present.items() if file not in renewed_files}
    changes |= {link: file for link, file in targets.items() if present.get(link) != file}
    return changes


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
        "fullchain.pem": fullchain if fullchain and fullchain.exists() else paths.certificate,
        "privkey.pem": paths.key,
        "combined.pem": paths.formats.get(CertificateFileFormat.COMBINED),
    }
    return {name: file for name, file in files.items() if file and file.exists()}
