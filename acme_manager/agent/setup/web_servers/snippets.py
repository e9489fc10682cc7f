"""Decides whether an included file with a certificate is edited, or whether its text is copied into a site."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path

from acme_manager.agent.setup.web_servers.key_types import NameMatch, NewCertificate
from acme_manager.agent.setup.web_servers.sites import SiteEdit
from acme_manager.agent.web_config.client_folders import is_in_client_folder
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import FileReference
from acme_manager.agent.web_config.site_roles import is_generated_file


def find_editable_snippets(
    files: ConfigFiles,
    main_file: Path,
    edits: Iterable[SiteEdit],
    new: NewCertificate,
    *,
    file_directives: Collection[str],
    list_references: Callable[[], Iterable[FileReference]],
) -> Mapping[Path, Sequence[SiteEdit]]:
    """Return the included files that get the new certificate, each with the edits of all the sites that include it.

    `file_directives` name a site's certificate, key and chain. `list_references` reads all includes.
    """
    edits_by_snippet = defaultdict[Path, list[SiteEdit]](list)
    for edit in edits:
        block = edit.site.block
        paths = {directive.path for directive in block.children if directive.name in file_directives}
        is_in_place = bool(edit.site.tls_addresses) and not edit.copy_names
        if is_in_place and len(paths) == 1 and block.path not in paths and _replaces_for_all_names(edit, new):
            edits_by_snippet[paths.pop()].append(edit)
    references = list(list_references()) if edits_by_snippet else []
    return {
        snippet: group
        for snippet, group in edits_by_snippet.items()
        if not (is_generated_file(files.read_text(snippet)) or is_in_client_folder(snippet, main_file))
        and all(edit.previous == group[0].previous for edit in group)
        and _find_users(files, snippet, references) == {(edit.site.block.path, edit.site.block.start) for edit in group}
    }


def _replaces_for_all_names(edit: SiteEdit, new: NewCertificate) -> bool:
    """Return True if a future site that includes the snippet loses no name. A package's placeholder stays as it is."""
    replaced = (certificate for certificate in edit.previous if not certificate.is_retained)
    return all(
        certificate.names
        and certificate.max_precedence is not NameMatch.NONE
        and all(map(new.match, certificate.names))
        for certificate in replaced
    )


def _find_users(
    files: ConfigFiles, snippet: Path, references: Iterable[FileReference]
) -> Collection[tuple[Path, int] | None]:
    """Return the file and offset of each site that includes a snippet, and None for an include outside the sites."""
    target = snippet.resolve()
    includes_snippet: dict[Path, bool] = {}
    users = set[tuple[Path, int] | None]()
    for reference in references:
        if reference.path not in includes_snippet:
            paths = files.expand(reference.path)  # Apache also includes folders
            includes_snippet[reference.path] = any(target.is_relative_to(path.resolve()) for path in paths)
        if includes_snippet[reference.path]:
            block = reference.site_block
            users.add((block.path, block.start) if block else None)
    return users
